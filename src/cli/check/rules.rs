//! `quartermaster check --rules FILE`: validates rules and their inventory without a configuration, for use in CI.

use std::io::IsTerminal as _;
use std::path::Path;

use quartermaster_actors::rules::{RowCounts, validate_rules};
use quartermaster_common::cli::out::Out;
use quartermaster_common::config::{Fault, Faults, Severity};
use quartermaster_common::exit::Exit;
use quartermaster_common::fold::fold_for_stdout;
use serde::Serialize;

use super::{Style, exit_for, problem_count, render};
use crate::environment;

#[derive(Serialize)]
struct RulesReport<'a> {
    ok: bool,
    /// The exit code of the command.
    exit: u8,
    faults: &'a [Fault],
    /// `None` if no rows were evaluated.
    rows: Option<RowCounts>,
}

pub(super) fn run(file: &Path, prints_json: bool, out: &mut Out) -> Exit {
    let (rows, faults) = validate_rules(file);
    let ok = faults.may_start();

    if prints_json {
        let report = RulesReport { ok, exit: exit_for(ok).code(), faults: faults.list(), rows };
        out.escaped(&format!("{}\n", serde_json::to_string_pretty(&report).unwrap_or_default()));
        return exit_for(ok);
    }

    let style = Style::of_terminal(std::io::stdout().is_terminal(), environment::system_context().env);
    let rows = match rows {
        Some(rows) => format!("rows: {}\n", describe(rows)),
        None if ok => "note: no rows were evaluated, because the rules don't set `lookup.file`\n".to_owned(),
        None => String::new(),
    };
    out.text(&fold_for_stdout(&format!("{}{rows}{}.\n", render(&faults, style), problem_count(&faults))));
    exit_for(ok)
}

/// Evaluates valid rules for each row of their inventory, and returns the errors.
pub(super) fn row_errors(file: &Path) -> Faults {
    let (_, faults) = validate_rules(file);
    faults.only(|fault| fault.severity == Severity::Error)
}

fn describe(rows: RowCounts) -> String {
    let counts = [
        (rows.configured, "configured"),
        (rows.deferred, "deferred"),
        (rows.shut_down, "shut down"),
        (rows.failed, "failed"),
        (rows.undecided, "undecided without the server's facts"),
        (rows.skipped, "skipped (not a host name)"),
    ];

    let present = counts.iter().filter(|(count, _)| *count > 0);
    let parts: Vec<_> = present.map(|(count, result)| format!("{count} {result}")).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}
