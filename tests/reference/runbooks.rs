//! What to do about each reason and each alert, from the comments beside their definitions.

use std::fmt::Write as _;
use std::fs;

use quartermaster_actors::model::{FailureReason, PreflightReason};
use quartermaster_test_support::repository;

use super::check_file;

const REASONS: &str = "# Why a server needs attention

`quartermaster status` and the web UI group servers by these reasons. `quartermaster host NAME` shows one
server's attempts and errors.

Failed servers are retried with exponential backoff. To retry all with one reason now, run for example
`quartermaster retry --cause helper --reason TEXT`. `--cause` also works for `hosts` and `forget`.

The reasons from [broker_silent](#broker_silent) on come from preflight checks, which `quartermaster diff` lists.
These servers stay in service, and are renewed once the cause is fixed. Where Quartermaster can't detect a repair,
the fix ends with `reprovision --force`.

Restart Quartermaster after you change a setting. The rules, their lookup table and the signing keys are
reloaded automatically.
";
/// The rest of troubleshooting.md is written by hand.
const ALERTS: &str = "\n## Alerts\n";

fn read(file: &str) -> String {
    fs::read_to_string(repository().join(file)).unwrap()
}

/// The comment above the last line of `source` that ends with `ending`, without its `marker`.
fn comment_above(source: &str, ending: &str, marker: &str) -> String {
    let mut above = source.lines().rev().map(str::trim_start).skip_while(|line| !line.ends_with(ending));
    assert!(above.next().is_some(), "no line ends with {ending}");

    let comments =
        above.skip_while(|line| line.starts_with("#[")).map_while(|line| line.strip_prefix(marker));
    let mut lines: Vec<_> = comments.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
    assert!(!lines.is_empty(), "there is no comment above {ending}");

    lines.reverse();
    lines.join("\n")
}

#[test]
fn reasons() {
    let failures = read("actors/src/model/reason.rs");
    let preflight_results = read("actors/src/model/preflight.rs");
    let mut checked = PreflightReason::ALL.to_vec();
    checked.sort_by_key(|reason| !reason.is_failure());

    let mut page = REASONS.to_owned();
    let failures = FailureReason::ALL.iter().map(|reason| (reason.name(), &failures));
    for (name, source) in failures.chain(checked.iter().map(|reason| (reason.name(), &preflight_results))) {
        let text = comment_above(source, &format!(" = \"{name}\","), "///");
        write!(page, "\n## {name}\n\n{text}\n").unwrap();
    }

    check_file("docs/reasons.md", &page);
}

#[test]
fn alerts() {
    let source = read("monitoring/alerts.yaml");
    let mut page = read("docs/troubleshooting.md").split_once(ALERTS).unwrap().0.to_owned() + ALERTS;

    for name in source.lines().filter_map(|line| line.trim_start().strip_prefix("- alert: ")) {
        let text = comment_above(&source, &format!("- alert: {name}"), "#");
        write!(page, "\n### {name}\n\n{text}\n").unwrap();
    }

    check_file("docs/troubleshooting.md", &page);
}
