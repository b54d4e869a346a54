//! Orders actions so that each comes after those on which it depends.

use std::collections::{BTreeMap, BTreeSet};

/// Orders the numbers of the items of `before`, each of which lists the numbers that must precede it. If several can be next, the
/// lowest is. Fails with the numbers of a cycle, each of which must precede the next.
pub fn order(before: &[BTreeSet<usize>]) -> Result<Vec<usize>, Vec<usize>> {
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
    // Each number that is left waits for another one that is left, so following them leads into a cycle.
    let (mut path, mut next) = (Vec::new(), waiting.keys().next().copied());
    while let Some(number) = next {
        if let Some(start) = path.iter().position(|seen| *seen == number) {
            return Err(path.into_iter().skip(start).rev().collect());
        }
        path.push(number);
        next = before.get(number).into_iter().flatten().copied().find(|first| waiting.contains_key(first));
    }
    Ok(order)
}
