//! `quartermaster-mesh rollout …`: shows and controls rollouts.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::exit::Exit;
use serde_json::{Value, json};

use super::site::{CommandResult, SiteArgs, escaped, print};
use crate::bus::Bus;
use crate::bus::request::request;
use crate::error::MeshError;
use crate::rollout::{MachineState, ModuleRollout, ModuleRolloutState, start_staged_secrets};
use crate::wire::join::{JoinReply, RenewRequest};
use crate::wire::key;
use crate::wire::rollout::MaxParallel;

/// Number of machines that are named in the text.
const MAX_NAMED: usize = 10;

#[derive(Debug, Clone, clap::Subcommand)]
pub enum RolloutCommand {
    /// Show the last rollout of each module
    Status {
        /// Only this module
        module: Option<String>,
        /// Follow it to its end; the exit code is 1 if it was rolled back
        #[arg(long, requires = "module")]
        watch: bool,
        /// Print JSON, one line for each rollout
        #[arg(long)]
        json: bool,
    },
    /// Change no further machines
    Pause(RolloutArgs),
    /// Continue after a pause, or change the speed
    Resume {
        #[command(flatten)]
        args: RolloutArgs,
        /// A new limit for this rollout
        #[arg(long, value_name = "N|N%")]
        max_parallel: Option<MaxParallel>,
    },
    /// Give all changed machines their old state
    Undo(RolloutArgs),
    /// Don't wait for machines that are offline; they get the change when they return
    Finish(RolloutArgs),
}

#[derive(Debug, Clone, clap::Args)]
pub struct RolloutArgs {
    /// The module
    module: String,
}

pub(super) async fn rollout(site_args: &SiteArgs, command: &RolloutCommand, out: &mut Out) -> CommandResult {
    use RolloutCommand::{Finish, Pause, Resume, Status, Undo};
    let (_, connections) = site_args.connect_service().await?;
    // The service may not have noticed a secret that was just set. It retries if this fails.
    let _ = start_staged_secrets(&connections).await;
    let probe = RenewRequest { node: String::new(), provider: None };
    if request::<JoinReply>(&connections.mesh, key::RENEW, &probe).await.is_err() {
        say("warning: `quartermaster-mesh serve` does not respond, so rollouts make no progress\n");
    }
    match command {
        Status { module: Some(module), watch, json } => {
            return status(&connections.state, module, *watch, *json, out).await;
        }
        Status { module: None, json, .. } => {
            let all = ModuleRollout::all(&connections.state).await?;
            if all.is_empty() {
                say("there are no rollouts\n");
            }
            for rollout in all {
                let (value, text) = describe(&connections.state, &rollout).await?;
                print(out, *json, &value, &text);
            }
        }
        Pause(args) | Resume { args, .. } | Undo(args) | Finish(args) => {
            let change = |rollout: &mut ModuleRollout| control(command, rollout);
            let changed = ModuleRollout::update(&connections.state, &args.module, change).await?;
            let changed =
                changed.ok_or_else(|| MeshError::refused(format!("{} has no rollout", args.module)))?;
            out.text(&describe(&connections.state, &changed).await?.1);
        }
    }
    Ok(Exit::Success)
}

fn control(command: &RolloutCommand, rollout: &mut ModuleRollout) -> Result<(), MeshError> {
    use ModuleRolloutState::{Done, Paused, RollingBack, Running};
    use RolloutCommand::{Finish, Pause, Resume, Undo};
    match (command, rollout.state.phase()) {
        (Pause(_), Running) => rollout.state = Paused,
        (Resume { max_parallel, .. }, phase @ (Running | RollingBack)) => {
            rollout.state = phase;
            rollout.policy.max_parallel = max_parallel.unwrap_or(rollout.policy.max_parallel);
        }
        (Finish(_), Running) => rollout.skips_offline = true,
        (Undo(_), Done) if rollout.secret.is_some() => {
            return Err(MeshError::refused("the vault no longer has the old value: set it again"));
        }
        (Undo(_), Done) if rollout.is_superseded => {
            return Err(MeshError::refused(
                "the module was changed after this rollout: assign or set the old state again",
            ));
        }
        (Undo(_), Running | Done) => {
            (rollout.state, rollout.reason) = (RollingBack, Some("undone by an operator".to_owned()));
        }
        (_, state) => return Err(MeshError::refused(format!("the rollout is already {}", state.name()))),
    }
    Ok(())
}

async fn status(bus: &Bus, module: &str, watch: bool, json: bool, out: &mut Out) -> CommandResult {
    let mut last = String::new();
    loop {
        let Some(rollout) = ModuleRollout::load(bus, module).await? else {
            let module = escaped(module);
            say(&format!("{module} has had no rollout; `quartermaster-mesh report` shows its state\n"));
            return Ok(Exit::Success);
        };
        let (value, text) = describe(bus, &rollout).await?;
        if text != last {
            print(out, json, &value, &text);
        }
        if !watch || !rollout.state.is_active() {
            let has_failed = watch && rollout.state == ModuleRolloutState::RolledBack;
            return Ok(if has_failed { Exit::Failure } else { Exit::Success });
        }
        last = text;
        tokio::time::sleep(Duration::from_millis(250 + rollout.machines as u64 / 2)).await;
    }
}

async fn describe(bus: &Bus, rollout: &ModuleRollout) -> Result<(Value, String), MeshError> {
    let ModuleRollout { module, what, state, reason, .. } = rollout;
    let machines = rollout.progress(bus).await?;
    let mut by_state: BTreeMap<MachineState, Vec<&str>> = BTreeMap::new();
    for machine in &machines {
        by_state.entry(machine.state).or_default().push(&machine.node);
    }
    let failures: BTreeMap<_, _> =
        machines.iter().filter_map(|machine| Some((&machine.node, machine.reason.as_ref()?))).collect();
    let label = |of: MachineState| {
        if of == MachineState::Waiting && reason.is_some() { "untouched" } else { of.name() }
    };
    let counts: Vec<_> =
        by_state.iter().map(|(state, nodes)| format!("{} {}", nodes.len(), label(*state))).collect();
    let mut lines = vec![format!("{module} ({what}): {}; {}", state.name(), counts.join(", "))];
    lines.extend(failures.iter().take(MAX_NAMED).map(|(node, reason)| format!("  {node}: {reason}")));
    lines.extend(reason.iter().filter(|_| failures.is_empty()).map(|reason| format!("  {reason}")));
    if let Some(offline) =
        by_state.get(&MachineState::Offline).filter(|_| *state == ModuleRolloutState::Running)
    {
        let names = offline.get(..MAX_NAMED).unwrap_or(offline).join(" ");
        lines.push(format!(
            "  offline: {names}; to stop waiting, run `quartermaster-mesh rollout finish {module}`"
        ));
    }
    let value = json!({
        "module": module, "what": what, "state": state, "reason": reason, "max_parallel": rollout.limit(),
        "machines": by_state, "failures": failures,
    });
    Ok((value, lines.iter().map(|line| escaped(line) + "\n").collect()))
}
