//! The headline of the health summary: the root cause or, if there is none, what is known to work.
//!
//! Its counts never overlap. It has one count of the servers that need attention, which includes all of them, and
//! names only the first of several notes. The list of problems has the details.

use quartermaster_common::text::counted;

use super::problem::AffectedServers;
use super::servers::ServerFigures;
use super::{HealthProblem, ProblemKind, ProblemLevel, by_number, distinct, readiness, servers};

/// `problems` must be sorted.
pub(super) fn headline(problems: &[HealthProblem], figures: &ServerFigures<'_>) -> String {
    let parts = match problems.first() {
        Some(root) if root.level == ProblemLevel::Bad => unhealthy(root, problems, figures),
        Some(root) if root.level == ProblemLevel::Unproven => {
            [root.summary.clone()].into_iter().chain(notes(problems, figures)).collect()
        }
        _ => [readiness::summary(figures, problems)].into_iter().chain(notes(problems, figures)).collect(),
    };

    match parts.split_first() {
        Some((start, rest)) if !rest.is_empty() => format!("{start}; {}", rest.join(", ")),
        _ => parts.concat(),
    }
}

/// Such as `2 of 9 servers need attention`.
pub(super) fn attention(count: usize, figures: &ServerFigures<'_>) -> String {
    let need = by_number(count, "needs", "need");
    format!("{count} of {} {need} attention", servers(figures.server_count().max(count)))
}

fn unhealthy(root: &HealthProblem, problems: &[HealthProblem], figures: &ServerFigures<'_>) -> Vec<String> {
    let count = figures.count_needing_attention(problems);
    let is_stopped = figures.any_forecast(|forecast| forecast.is_stopped);
    let mut parts = match root.affected {
        // The root cause would be a second count that seems to contradict the first.
        Some(affected) if affected.hosts < count => {
            vec![format!("{} ({})", attention(count, figures), breakdown(count, problems, figures))]
        }
        None if count > 0 && root.kind == ProblemKind::Renewal && is_stopped => {
            vec!["renewal is stopped".to_owned(), attention(count, figures)]
        }
        None if count > 0 => vec![root.summary.clone(), attention(count, figures)],
        _ => vec![root.summary.clone()],
    };

    // A stop of renewal lasts until the operator acts, even after its cause is fixed.
    if root.kind != ProblemKind::Renewal && is_stopped {
        parts.push("renewal is stopped".to_owned());
    }
    parts.extend(shutdowns(figures));
    parts
}

/// What is wrong with the `count` servers that need attention, in the order of the problems. The kinds of problems
/// only get numbers if these add up to `count`, so that no server is in two of them.
fn breakdown(count: usize, problems: &[HealthProblem], figures: &ServerFigures<'_>) -> String {
    let bad = || problems.iter().filter(|problem| problem.level == ProblemLevel::Bad);
    let failing: Vec<_> = figures.failing_groups().collect();
    let others: Vec<_> = bad()
        .filter(|problem| problem.kind != ProblemKind::Failing)
        .filter_map(|problem| problem.affected)
        .collect();

    let all = bad().filter_map(|problem| problem.affected).chain(failing.iter().copied());
    let labels = distinct(all.map(|group| group.label));
    let sum = |groups: &[AffectedServers], label: &str| -> usize {
        groups.iter().filter(|group| group.label == label).map(|group| group.hosts).sum()
    };
    // A server that did not come back is in both lists.
    let numbers: Vec<_> = labels.iter().map(|label| sum(&failing, label).max(sum(&others, label))).collect();

    if labels.len() == 1 || numbers.contains(&0) || numbers.iter().sum::<usize>() != count {
        return labels.join(", ");
    }
    numbers
        .iter()
        .zip(&labels)
        .map(|(number, label)| format!("{number} {label}"))
        .collect::<Vec<_>>()
        .join(", ")
}

/// The first note, and the number of the others.
fn notes(problems: &[HealthProblem], figures: &ServerFigures<'_>) -> Vec<String> {
    let notes = problems.iter().filter(|problem| problem.level == ProblemLevel::Note);
    let summaries = distinct(notes.map(|note| note.summary.clone()));

    let mut named = distinct(summaries.first().cloned().into_iter().chain(shutdowns(figures)));
    let others = summaries.len().saturating_sub(named.len());
    if others > 0 {
        named.push(format!("and {}", counted(others, "more note", "more notes")));
    }
    named
}

/// Shutdowns are in every headline, because they would otherwise continue unnoticed.
fn shutdowns(figures: &ServerFigures<'_>) -> Option<String> {
    figures.shut_down().map(|problem| problem.summary)
}
