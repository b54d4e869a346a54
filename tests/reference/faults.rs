//! Every fault of emulated servers, at the end of docs/benchmarks.md.

use std::fmt::Write as _;
use std::fs;

use clap::ValueEnum as _;
use quartermaster_emulator::emulate::{FAULTS, Malformation};
use quartermaster_test_support::repository;

use super::check_file;

const PAGE: &str = "docs/benchmarks.md";
const HEADING: &str = "\n## Faults\n";
/// Everything before this table is written by hand.
const TABLE: &str = "\n| Fault | The server |\n|---|---|\n";
const MALFORMED: &str = "
Use the name of a malformed reply as a fault, or as the argument of `malformed`.

| Action | Malformed replies |
|---|---|
";

#[test]
fn faults() {
    let old = fs::read_to_string(repository().join(PAGE)).unwrap();
    let (before, section) = old.split_once(HEADING).unwrap();
    let introduction = section.split(TABLE).next().unwrap();
    let mut page = format!("{before}{HEADING}{introduction}").trim_end().to_owned() + "\n" + TABLE;

    for kind in FAULTS {
        // The noun of a text such as "a duration such as 25s".
        let argument = kind.expects().split(' ').nth(1).map(|noun| format!("[:{}]", noun.to_uppercase()));
        let argument = argument.unwrap_or_default();
        let action = if kind.per_action { "[/ACTION]" } else { "" };
        writeln!(page, "| `{}{argument}{action}` | {} |", kind.name, kind.description).unwrap();
    }

    page.push_str(MALFORMED);
    for kinds in Malformation::value_variants().chunk_by(|a, b| a.action() == b.action()) {
        let names = kinds.iter().map(|kind| format!("`{}`", kind.name()));
        let action = kinds[0].action().map_or_else(|| "any".to_owned(), |name| format!("`{name}`"));
        writeln!(page, "| {action} | {} |", Vec::from_iter(names).join(", ")).unwrap();
    }
    check_file(PAGE, &page);
}
