//! Orders the actions of a scenario so that each comes after those on which it depends: a topological sort by
//! Kahn's algorithm. Actions are numbered by their position in the file.

use std::collections::{BTreeMap, BTreeSet};

/// Returns the numbers of all actions in order. `before[n]` has the actions that must precede action `n`. If
/// several can be next, the lowest is. Fails with the numbers of a cycle, each of which must precede the
/// next.
pub fn order(before: &[BTreeSet<usize>]) -> Result<Vec<usize>, Vec<usize>> {
    // For each action that isn't placed yet, how many others it still waits for.
    let mut waiting: BTreeMap<usize, usize> = before.iter().map(BTreeSet::len).enumerate().collect();
    let mut after: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (number, earlier) in before.iter().enumerate() {
        for first in earlier {
            after.entry(*first).or_default().push(number);
        }
    }

    let mut ready: BTreeSet<usize> =
        waiting.iter().filter(|(_, count)| **count == 0).map(|(number, _)| *number).collect();
    let mut order = Vec::with_capacity(before.len());
    while let Some(number) = ready.pop_first() {
        waiting.remove(&number);
        order.push(number);

        for next in after.remove(&number).unwrap_or_default() {
            let Some(count) = waiting.get_mut(&next) else { continue };
            *count -= 1;
            if *count == 0 {
                ready.insert(next);
            }
        }
    }

    match find_cycle(before, &waiting) {
        Some(cycle) => Err(cycle),
        None => Ok(order),
    }
}

/// Finds a cycle among the actions that could not be placed. Each of them waits for another one, so following
/// their dependencies leads into a cycle.
fn find_cycle(before: &[BTreeSet<usize>], waiting: &BTreeMap<usize, usize>) -> Option<Vec<usize>> {
    let mut path = Vec::new();
    let mut next = waiting.keys().next().copied();
    while let Some(number) = next {
        if let Some(start) = path.iter().position(|seen| *seen == number) {
            return Some(path.into_iter().skip(start).rev().collect());
        }
        path.push(number);
        next = before.get(number)?.iter().copied().find(|earlier| waiting.contains_key(earlier));
    }
    None
}
