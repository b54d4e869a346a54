//! Every fault of emulated servers.

use std::fmt::Write as _;

use clap::ValueEnum as _;
use quartermaster_emulator::emulate::{FAULTS, Malformation};

use super::check_page;

const INTRODUCTION: &str = "# Faults of emulated servers

Every kind of fault for `--fault KIND[:ARGUMENT][/ACTION]=WHO` of `quartermaster-lab` [emulate](../emulator.md#faults), demo and bench.

| kind | argument | the server | per action |
|---|---|---|---|
";

#[test]
fn faults() {
    let mut page = INTRODUCTION.to_owned();
    for kind in FAULTS {
        let per_action = if kind.per_action { "yes" } else { "" };
        writeln!(page, "| `{}` | {} | {} | {per_action} |", kind.name, kind.expects(), kind.description)
            .unwrap();
    }
    page.push_str(
        "\n## Malformed replies\n\nUse the name as kind, or as argument of `malformed`.\n\n| name | in replies to | the reply |\n|---|---|---|\n",
    );
    for kind in Malformation::value_variants() {
        let value = kind.to_possible_value().unwrap();
        let description = value.get_help().unwrap();
        writeln!(page, "| `{}` | {} | {description} |", kind.name(), kind.action().unwrap_or("all")).unwrap();
    }
    check_page("faults", &page);
}
