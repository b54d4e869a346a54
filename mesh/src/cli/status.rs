//! `quartermaster-mesh status` and `watch`, and what `report` and `show` learn from the machines themselves.
//!
//! These commands ask the machines what they have, instead of relying on stored reports. [`MeshStatus`] draws
//! the verdict; this file only prints it, as a screen for a terminal or as plain text.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quartermaster_common::cli::out::Out;
use quartermaster_common::cli::screen::{ProblemRow, REDRAW, Screen, Terminal};
use quartermaster_common::cli::{list, table};
use quartermaster_common::clock::{now, rfc3339};
use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::exit::Exit;
use serde_json::json;

use super::rollout;
use super::site::{CommandResult, SiteArgs, escaped, print};
use crate::control::members::members;
use crate::control::state::{RolloutView, removed_machines};
use crate::control::status_poll::{
    Finding, MachineReplies, MemberState, MeshStatus, PolledState, status_poll,
};
use crate::error::MeshError;
use crate::operator::{Operator, Selection};

/// Number of findings in the text.
const MAX_FINDINGS: usize = 15;

#[derive(Debug, Clone, clap::Args)]
pub struct StatusArgs {
    /// Exit with 1 if a module is in one of these states. `failed` also matches a secret that was rolled back,
    /// `services` matches a problem with the mesh's own services, and `any` matches every problem. Stopped
    /// units and machines without systemd only match `unchecked`
    #[arg(long, value_name = "STATE,...", value_delimiter = ',', value_parser = ["failed", "offline", "waiting", "behind", "unknown", "unchecked", "services", "any"])]
    fail_on: Vec<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct WatchArgs {
    /// Time between status polls, at least 1s. Each poll queries all machines
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_cfg_duration)]
    every: Duration,
    /// Print JSON, one line for each status poll
    #[arg(long)]
    json: bool,
}

/// Shows the status until Ctrl-C. If it can't be gathered, the error is shown until the next attempt.
pub(super) async fn watch(site_args: &SiteArgs, args: &WatchArgs, out: &mut Out) -> CommandResult {
    let operator = site_args.connect_to_read().await?;
    let refresh = async {
        while !out.is_closed() {
            let (value, shown) = match gather(&operator).await {
                Ok(status) => (json!(status), text(&status)),
                Err(error) => {
                    let verdict = format!(
                        "the state of the mesh is not known: {}",
                        quartermaster_common::text::chain(&error)
                    );
                    (json!({"ok": false, "verdict": verdict}), format!("✗ {verdict}\n"))
                }
            };

            let time = rfc3339(now().seconds());
            let shown = match Terminal::of_stdout() {
                Some(_) => format!("{REDRAW}{shown}\n{time}   Ctrl-C to quit\n"),
                None => format!("{time}\n{shown}\n"),
            };
            print(out, args.json, &value, &shown);
            tokio::time::sleep(args.every.max(Duration::from_secs(1))).await;
        }
    };

    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        () = refresh => {}
    }
    Ok(Exit::Success)
}

pub(super) async fn gather(operator: &Operator) -> Result<MeshStatus, MeshError> {
    let (members, _) = members(&operator.connections.state).await?;
    let members = members.iter().map(|member| (member.node().to_owned(), MemberState::of(member))).collect();
    let replicas = operator.broker.settings.replicas;
    MeshStatus::gather(
        &operator.connections,
        &operator.store,
        &members,
        replicas,
        &mut MachineReplies::default(),
    )
    .await
}

pub(super) async fn status(site_args: &SiteArgs, args: &StatusArgs, out: &mut Out) -> CommandResult {
    let status = gather(&site_args.connect_to_read().await?).await?;
    print(out, args.json, &json!(status), &text(&status));

    let is_met = |name: &String| match name.as_str() {
        "any" => !status.ok,
        "services" => status.services.values().any(Option::is_some),
        // `views` lacks the ephemeral machines that are offline. They only count if no other machine is left.
        "offline" => status.are_all_machines_away() || status.views.values().any(|view| !view.is_online),
        "failed" if !status.rolled_back_secrets.is_empty() => true,
        name => status.modules.iter().any(|(state, count)| state.name() == name && *count > 0),
    };
    Ok(if args.fail_on.iter().any(is_met) { Exit::Failure } else { Exit::Success })
}

/// For example `applied 12 failed 1`. Only the first state is shown even with a count of zero.
fn count_line<'a>(counts: impl IntoIterator<Item = (&'a str, usize)>) -> String {
    let mut shown = Vec::new();
    for (name, count) in counts {
        if shown.is_empty() || count > 0 {
            shown.push(format!("{name} {count}"));
        }
    }
    shown.join("   ")
}

fn text(status: &MeshStatus) -> String {
    let machines = count_line(
        MeshStatus::MACHINE_STATES
            .map(|state| (state, status.machines.get(state).copied().unwrap_or_default())),
    );
    // Reversed, so that `applied` comes first.
    let modules = count_line(status.modules.iter().rev().map(|(state, count)| (state.name(), *count)));
    if let Some(terminal) = Terminal::of_stdout() {
        let counts = vec![format!("machines  {machines}"), format!("modules   {modules}")];
        return Screen { counts, ..screen(status) }.render(terminal);
    }

    let mut parts = vec![
        format!("{} {}\n", if status.ok { "✓" } else { "✗" }, status.verdict),
        format!("machines  {machines}\nmodules   {modules}\n"),
    ];

    let mut findings = table(&["machines", "module", "state", "example"]);
    for group in status.findings.iter().take(MAX_FINDINGS) {
        let example = format!("{}: {}", group.machines.first().map_or("", String::as_str), group.reason);
        findings.add_row(
            [&group.machines.len().to_string(), &group.module, group.state.name(), &example].map(escaped),
        );
    }
    let more = status.findings.len().saturating_sub(MAX_FINDINGS);
    let footer =
        if more > 0 { format!("and {more} more: see `quartermaster-mesh show`\n") } else { String::new() };
    parts.push(list(findings) + &footer);

    parts.push(status.rollouts.iter().map(rollout::text).collect());
    let rollbacks = secret_rollbacks(status).map(|(what, fix)| escaped(&format!("{what}: {fix}")) + "\n");
    parts.push(rollbacks.collect());
    let service = |(name, problem): (&&str, &Option<String>)| {
        format!("{name:<10}{}\n", problem.as_deref().map_or_else(|| status.remark(name).to_owned(), escaped))
    };
    parts.push(status.services.iter().map(service).collect::<Vec<_>>().concat());

    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

/// What has happened to each secret that was rolled back, and the fix.
fn secret_rollbacks(status: &MeshStatus) -> impl Iterator<Item = (String, String)> {
    status.rolled_back_secrets.iter().take(MAX_FINDINGS).map(|name| {
        let fix = format!("set it again, or keep the old value with `quartermaster-mesh vault undo {name}`");
        (format!("the secret {name} was rolled back"), fix)
    })
}

fn screen(status: &MeshStatus) -> Screen {
    let problems = status.findings.iter().take(MAX_FINDINGS).map(|group| ProblemRow {
        count: group.machines.len(),
        labels: [group.module.clone(), group.state.name().to_owned()],
        example: format!("{}: {}", group.machines.first().map_or("", String::as_str), group.reason),
        fix: group.fix.clone(),
    });

    let mut notes = Vec::new();
    let more = status.findings.len().saturating_sub(MAX_FINDINGS);
    if more > 0 {
        notes.push(("more", format!("{more} more problems: see `quartermaster-mesh show`")));
    }
    notes.extend(status.rollouts.iter().flat_map(RolloutView::lines).map(|line| ("rollout", line)));

    let mut troubles: Vec<_> = secret_rollbacks(status).collect();
    for name in status.services.keys().copied() {
        let Some(problem) = status.problems.get(name) else {
            notes.push((name, status.remark(name).to_owned()));
            continue;
        };
        let command = problem.command.as_deref().unwrap_or(match name {
            "serve" => "where `serve` runs: systemctl status quartermaster-mesh",
            "vault" => "where the vault runs: systemctl status quartermaster-vault",
            _ => "read the logs of the brokers",
        });
        troubles.push((format!("{name}: {}", problem.what), command.to_owned()));
    }

    Screen {
        is_good: status.ok,
        headline: status.verdict.clone(),
        context: "mesh".to_owned(),
        troubles,
        counts: Vec::new(),
        columns: ["machines", "module", "state"],
        problems: problems.collect(),
        notes,
    }
}

/// The present states of modules, by machine and module.
pub(super) type Findings = BTreeMap<(String, String), Finding>;

/// Asks these machines, and with `with_members` all that have joined, about the selected modules.
pub(super) async fn poll_findings(
    operator: &Operator,
    selection: &Selection,
    mut nodes: BTreeSet<String>,
    with_members: bool,
) -> Result<Findings, MeshError> {
    let state = &operator.connections.state;
    let mut ephemeral = BTreeSet::new();
    if with_members {
        let (joined, _) = members(state).await?;
        for member in joined.into_iter().filter(|member| member.removed.is_none()) {
            if member.is_ephemeral() {
                ephemeral.insert(member.node().to_owned());
            }
            nodes.insert(member.request.keys.node);
        }
    }
    nodes.retain(|node| selection.node.as_ref().is_none_or(|wanted| wanted == node));

    let views =
        status_poll(&operator.connections, &operator.store, &nodes, &mut MachineReplies::default()).await?;
    let removed = removed_machines(state).await?;

    let mut findings = Findings::new();
    for (node, view) in views {
        for (module, mut found) in view.modules {
            if !selection.includes(&node, &module) {
                continue;
            }

            let is_offline = found.state == PolledState::Offline;
            if is_offline && removed.contains(&node) {
                "the machine was removed from the mesh".clone_into(&mut found.reason);
            }
            // Such a machine was invited to come and go, so being offline is no problem.
            if is_offline && ephemeral.contains(&node) {
                found.is_expected = true;
            }
            findings.insert((node.clone(), module), found);
        }
    }
    Ok(findings)
}
