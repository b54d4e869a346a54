//! `quartermaster-mesh report` and `needs`: show the reports of the machines' clients.
//!
//! The broker only stores each client's last report on a module. That may be outdated, so `report` also asks
//! the machines for their present state, if the mesh has its own broker.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use quartermaster_common::cli::out::Out;
use quartermaster_common::cli::{list, table};
use quartermaster_common::clock::rfc3339;
use quartermaster_common::exit::Exit;
use quartermaster_common::text::counted;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::report::{MissingValue, Outcome, ProgramResult, Report};
use serde_json::{Value, json};

use super::site::{CommandResult, SiteArgs, escaped, print_json, warn};
use super::status::Findings;
use crate::broker::{BrokerConnection, BrokerError};
use crate::control::status_poll::{Finding, PolledState};
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::operator::{Selection, needs as read_needs, reports};

/// The NATS subjects on which clients publish their reports.
const SUBJECTS: &str = "prov.applied.>";

#[derive(Debug, Clone, clap::Args)]
pub struct ReportArgs {
    #[command(flatten)]
    selection: Selection,
    /// Show new reports until Ctrl-C
    #[arg(long)]
    watch: bool,
    /// Exit with 1 if a module is in one of these states; with --watch, as soon as a report has such a state
    #[arg(long, value_name = "STATE,...", value_delimiter = ',', value_parser = ["applied", "waiting", "failed", "removed", "behind", "offline", "unknown", "unchecked"])]
    fail_on: Vec<String>,
    /// JSON output: one list, or with --watch a line for each report
    #[arg(long)]
    json: bool,
}

impl ReportArgs {
    fn fails_on(&self, state: &str) -> bool {
        self.fail_on.iter().any(|named| named == state)
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct NeedsArgs {
    #[command(flatten)]
    selection: Selection,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn report(site_args: &SiteArgs, args: &ReportArgs, out: &mut Out) -> CommandResult {
    let (_, connection) = site_args.connect(&Account::Controller).await?;
    if args.watch {
        return watch(&connection, args, out).await;
    }

    let found = reports(&connection, &args.selection).await?;
    let nodes = found.iter().map(|report| &report.node).chain(&args.selection.node).cloned().collect();
    let present = site_args.mesh()?.poll_findings(&args.selection, nodes, true).await?;

    let is_unknown = args.selection.node.is_some() && found.is_empty() && present.is_empty();
    if is_unknown {
        let mismatch = args.selection.explain_no_match(&connection).await?;
        warn([mismatch.as_deref().unwrap_or("the machine's client has sent no report yet")]);
    }

    let current = |report: &Report| present.get(&(report.node.clone(), report.module.clone()));
    if args.json {
        let row = |report| {
            let mut row = json!(report);
            if let Value::Object(members) = &mut row
                && let Some(current) = current(report)
            {
                members.insert("current".to_owned(), json!(current));
            }
            row
        };
        print_json(out, &found.iter().map(row).collect());
    } else {
        out.text(&overview(&found, &present));
    }

    // A stored `applied` is overridden by any present state. A stored problem is only overridden by files
    // that are applied now, so it still counts while the machine is offline.
    let fails_by_report = found.iter().any(|report| {
        let is_outdated = current(report)
            .is_some_and(|current| matches!(report.outcome, Outcome::Applied { .. }) || current.has_files);
        args.fails_on(report.outcome.as_str()) && !is_outdated
    });
    let fails_now = present.values().any(|finding| {
        // An ephemeral machine is expected to be offline.
        let may_be_offline = finding.is_expected && finding.state == PolledState::Offline;
        args.fails_on(finding.state.name()) && !may_be_offline
    });
    let fails_as_unknown = is_unknown && args.fails_on(PolledState::Unknown.name());
    Ok(if fails_by_report || fails_now || fails_as_unknown { Exit::Failure } else { Exit::Success })
}

/// The state and its explanation. What the machine says now takes precedence over its last report, which has
/// more details if they agree.
pub(super) fn state_now(report: Option<&Report>, present: &Finding) -> (String, String) {
    let state = present.state.name();
    let explanation = match report {
        Some(report) if report.outcome.as_str() == state => summarize(report),
        _ => escaped(&present.reason),
    };
    (state.to_owned(), explanation)
}

fn overview(reports: &[Report], present: &Findings) -> String {
    let mut rows: BTreeMap<_, _> = present.keys().map(|place| (place.clone(), None)).collect();
    rows.extend(reports.iter().map(|report| ((report.node.clone(), report.module.clone()), Some(report))));

    let mut table = table(&["machine", "module", "state", "at", "what"]);
    for (place, report) in rows {
        let (state, what) = match (present.get(&place), report) {
            (Some(present), _) => state_now(report, present),
            (None, Some(report)) => (report.outcome.as_str().to_owned(), summarize(report)),
            (None, None) => (String::new(), String::new()),
        };
        let at = report.map_or_default(|report| rfc3339(report.at.seconds()));
        let (node, module) = &place;
        table.add_row([escaped(node), escaped(module), state, at, what]);
    }
    list(table)
}

/// Summarizes a report in one line.
pub fn summarize(report: &Report) -> String {
    match &report.outcome {
        Outcome::Applied { files, programs } => {
            let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
            for file in files {
                *counts.entry(file.action.name()).or_default() += 1;
            }
            let mut parts: Vec<String> =
                counts.iter().map(|(action, count)| format!("{count} {action}")).collect();

            for (result, word) in [
                (ProgramResult::Done, "notified"),
                (ProgramResult::Skipped, "cannot be notified here"),
                (ProgramResult::Failed, "not notified"),
            ] {
                let count = programs.iter().filter(|program| program.result == result).count();
                if count > 0 {
                    parts.push(format!("{} {word}", counted(count, "program", "programs")));
                }
            }

            for file in files {
                if let Some(note) = &file.note {
                    parts.push(escaped(&format!("{}: {note}", file.path)));
                }
            }
            if parts.is_empty() { "no files".to_owned() } else { parts.join(", ") }
        }
        Outcome::Waiting { waiting } => {
            let describe = |MissingValue { kind, name, why, .. }: &MissingValue| {
                let space = if name.is_empty() { "" } else { " " };
                format!("{}{space}{} ({})", escaped(kind), escaped(name), why.name())
            };
            waiting.iter().map(describe).collect::<Vec<_>>().join(", ")
        }
        Outcome::Failed { reason, retry_at: None } => escaped(reason),
        Outcome::Failed { reason, retry_at: Some(at) } => {
            format!("{}, next attempt at {}", escaped(reason), rfc3339(at.seconds()))
        }
        Outcome::Removed => String::new(),
    }
}

/// Prints the latest reports, then each new one. After a reconnect, reads the latest reports again to catch
/// up on missed ones.
async fn watch(connection: &BrokerConnection, args: &ReportArgs, out: &mut Out) -> CommandResult {
    let subscribed = connection.client().subscribe(SUBJECTS).await;
    let mut messages = subscribed.map_err(|error| BrokerError::no_answer(SUBJECTS, &error))?;
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    let mut connects = connection.connects();
    connects.mark_unchanged();

    let mut shown: BTreeMap<(String, String), Report> = BTreeMap::new();
    let mut received = reports(connection, &args.selection).await?;
    if received.is_empty()
        && let Some(mismatch) = args.selection.explain_no_match(connection).await?
    {
        warn([mismatch]);
        if args.fails_on(PolledState::Unknown.name()) {
            return Ok(Exit::Failure);
        }
    }

    loop {
        for report in received.drain(..) {
            let key = (report.node.clone(), report.module.clone());
            if shown.get(&key) == Some(&report) {
                continue;
            }

            if args.json {
                print_json(out, &json!(report));
            } else {
                out.text(&line(&report));
            }
            if args.fails_on(report.outcome.as_str()) {
                return Ok(Exit::Failure);
            }
            shown.insert(key, report);
        }

        if out.is_closed() {
            return Ok(Exit::Success);
        }
        tokio::select! {
            _ = &mut interrupt => return Ok(Exit::Success),
            message = messages.next() => {
                let Some(message) = message else { return Err(MeshError::NoAnswer(SUBJECTS.to_owned())) };
                received.extend(Report::read(&message.payload).or_log("read a report"));
                received.retain(|report| args.selection.includes(&report.node, &report.module));
            }
            _ = connects.changed() => received = reports(connection, &args.selection).await?,
        }
    }
}

fn line(report: &Report) -> String {
    let at = rfc3339(report.at.seconds());
    let node = escaped(&report.node);
    let module = escaped(&report.module);
    format!("{at} {node} {module}: {} {}\n", report.outcome.as_str(), summarize(report))
}

pub(super) async fn needs(site_args: &SiteArgs, args: &NeedsArgs, out: &mut Out) -> CommandResult {
    let (_, connection) = site_args.connect(&Account::Controller).await?;
    let found = read_needs(&connection, &args.selection).await?;
    if found.is_empty() {
        warn(args.selection.explain_no_match(&connection).await?);
    }

    if args.json {
        print_json(out, &json!(found));
        return Ok(Exit::Success);
    }

    let mut table = table(&["machine", "module", "kind", "name", "owner", "used by"]);
    for need in found {
        let owner = need.owner.as_deref().map_or_else(|| "nobody".to_owned(), escaped);
        let by: Vec<String> = need.by.iter().map(|by| escaped(by)).collect();
        let names = [need.node, need.module, need.kind, need.name].map(|name| escaped(&name));
        table.add_row(names.into_iter().chain([owner, by.join(", ")]));
    }
    out.text(&list(table));
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {

    use super::*;

    fn check(outcome: &str, expected: &str) {
        let report = format!(
            r#"{{"node":"web1","module":"forge","run":"r","revision":1,"at":"2026-11-29T18:00:00Z",{outcome}}}"#
        );
        assert_eq!(summarize(&Report::read(report.as_bytes()).unwrap()), expected);
    }

    #[test]
    fn a_report_is_said_in_a_line() {
        check(
            r#""state":"applied","files":[{"path":"/a","action":"written","digest":""},{"path":"/a","action":"kept","digest":""},{"path":"/a","action":"written","digest":""}],"programs":[{"restart":"u","result":"done"},{"restart":"u","result":"failed"}]"#,
            "1 kept, 2 written, 1 program notified, 1 program not notified",
        );
        check(r#""state":"applied","files":[]"#, "no files");
        check(
            r#""state":"waiting","waiting":[{"kind":"secret","name":"pw","why":"absent","since":"2026-11-29T18:00:00Z"},{"kind":"engine","name":"","why":"no-answer","since":"2026-11-29T18:00:00Z"}]"#,
            "secret pw (absent), engine (no-answer)",
        );
        check(r#""state":"failed","reason":"a\u001b[2J""#, r"a\u{1b}[2J");
        check(r#""state":"removed""#, "");
    }
}
