//! `quartermaster-mesh rollout …`: shows and controls rollouts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::suggest::{hint, near};
use serde_json::json;

use super::site::{CommandResult, SiteArgs, escaped, print};
use crate::error::MeshError;
use crate::operator::{Declared, Intent, Operator};
use crate::rollout::{has_staged_secrets, start_staged_secrets};
use crate::state::{ModuleRevisions, ModuleRolloutState, ModuleRollouts, RolloutView, Snapshot};
use crate::wire::rollout::{MaxParallel, ServiceReply, ServiceRequest};

/// How long a command that waits tolerates a broker or vault that doesn't respond.
const OUTAGE_LIMIT: Duration = Duration::from_mins(5);
/// How long `rollout status` gives the service to notice a secret that was just set.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);
const NOTICE_POLL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, clap::Subcommand)]
pub enum RolloutCommand {
    /// Show the last rollout of each module
    Status {
        /// Only this module
        module: Option<String>,
        /// This rollout instead of the last one
        #[arg(long, value_name = "ID", requires = "module")]
        id: Option<String>,
        /// Follow it to its end; the exit code is 1 if it was rolled back or replaced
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
    let is_change = !matches!(command, Status { .. });
    let operator = site_args.session(if is_change { Intent::Change } else { Intent::Read }).await?;
    let store = &operator.store;
    if is_change {
        operator.catch_up().await?;
    }
    let has_service = warn_without_service(&operator).await;
    if let Status { module: Some(module), id: None, watch: true, .. } = command {
        wait_for_secret_rollout(&operator, module).await?;
    } else if is_change {
        // The service may not have noticed a secret that was just set. It retries if this fails.
        let _ = start_staged_secrets(&operator.connections, store).await;
    } else if has_service {
        let noticed = tokio::time::timeout(NOTICE_TIMEOUT, wait_until_noticed(&operator, None)).await;
        if noticed.is_err() {
            tracing::warn!(
                component = "mesh",
                "`serve` or the vault is slow to respond, so the rollout of a new secret may be missing here"
            );
        }
    }
    match command {
        Status { module: Some(module), id, watch, json } => {
            let snapshot = patiently(*watch, async || store.load().await).await?;
            check_declared(&snapshot, module)?;
            let last = snapshot.rollouts(module).last;
            let Some(wanted) = id.as_ref().or(last.as_ref().map(|last| &last.id)) else {
                say(&format!(
                    "{} has had no rollout; `quartermaster-mesh report` shows its state\n",
                    escaped(module)
                ));
                return Ok(Exit::Success);
            };
            let exit = follow(&operator, module, wanted, *watch, *json, out).await?;
            if *watch && id.is_none() && last.as_ref().is_some_and(|last| last.is_superseded) {
                say("the module was changed after this rollout, without another one\n");
                return Ok(Exit::Success);
            }
            return Ok(exit);
        }
        Status { module: None, json, .. } => {
            let (snapshot, mut is_empty) = (store.load().await?, true);
            for module in snapshot.modules.keys() {
                if let Some(view) = RolloutView::load(store, &snapshot, module, None).await? {
                    print(out, *json, &json!(view), &text(&view));
                    is_empty = false;
                }
            }
            if is_empty {
                say("there are no rollouts\n");
            }
        }
        Pause(args) | Resume { args, .. } | Undo(args) | Finish(args) => {
            check_declared(&*store.load().await?, &args.module)?;
            let snapshot = store
                .update_rollouts(&args.module, |rollouts, module| {
                    control(command, &args.module, rollouts, module)
                })
                .await?;
            operator.wait_for_copy().await;
            out.text(
                &RolloutView::load(store, &snapshot, &args.module, None)
                    .await?
                    .as_ref()
                    .map(text)
                    .unwrap_or_default(),
            );
        }
    }
    Ok(Exit::Success)
}

fn check_declared(snapshot: &Snapshot, module: &str) -> Result<(), MeshError> {
    if snapshot.modules.contains_key(module) {
        return Ok(());
    }
    let similar = near(module, snapshot.modules.keys().map(String::as_str));
    Err(MeshError::refused(format!("there is no module {module}{}", hint(similar))))
}

/// If the vault has a new secret for the module, waits until its rollout has begun, so that an earlier one isn't taken for it.
async fn wait_for_secret_rollout(operator: &Operator, name: &str) -> Result<(), MeshError> {
    let (connections, store) = (&operator.connections, &operator.store);
    let start = async || {
        // Without the service, the state may be an older copy.
        while !connections.has_service().await {
            if !has_staged_secrets(connections, name).await? {
                return Ok(());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        wait_until_noticed(operator, Some(name)).await
    };
    match patiently(true, &start).await {
        Err(MeshError::NoVault) => {}
        Err(error) if error.is_transient() => return Err(error),
        // The service tries again if this has failed.
        _ => return Ok(()),
    }
    let snapshot = patiently(true, async || store.load().await).await?;
    let rolls_out_secrets = snapshot.modules.get(name).is_some_and(|module| {
        module.policy_for(module.target.machines.keys()).is_some()
            && module.plans().values().any(|plan| !plan.contents.secrets.is_empty())
    });
    if !rolls_out_secrets {
        return Ok(());
    }
    if snapshot.rollouts(name).active().is_some() {
        say("warning: the vault may have a new secret that this rollout doesn't include\n");
        return Ok(());
    }
    say(
        "waiting for the vault, which may have a new secret to roll out; with --id, this command doesn't need it\n",
    );
    retry_during(|error| matches!(error, MeshError::NoVault) || error.is_transient(), start).await
}

/// Waits until the service has brought the rollouts of one module, or of all, in step with the staged secrets.
async fn wait_until_noticed(operator: &Operator, only: Option<&str>) -> Result<(), MeshError> {
    loop {
        let reply = operator.connections.ask_vault(ServiceRequest::ListStaged).await?;
        let ServiceReply::Staged(staged, held) = reply else { return Ok(()) };
        let snapshot = operator.store.load().await?;

        let is_behind = |module: &String| {
            let last = snapshot.rollouts(module).last;
            let is_known = |secret| {
                last.iter().any(|last| last.secrets.contains(secret) || last.discarded.contains(secret))
            };
            let mut own = staged.iter().filter(|secret| secret.parts().0 == module);
            let has_new = own.any(|secret| !held.contains(&secret.name) && !is_known(secret));

            let running = last.iter().filter(|last| last.state == ModuleRolloutState::Running);
            let mut rolled_out = running.flat_map(|last| &last.secrets);
            let has_lost = rolled_out.any(|secret| staged.iter().all(|other| other.name != secret.name));
            has_new || has_lost
        };
        let mut modules = snapshot.modules.keys().filter(|module| only.is_none_or(|only| only == *module));
        if !modules.any(is_behind) {
            return Ok(());
        }
        tokio::time::sleep(NOTICE_POLL).await;
    }
}

/// Returns whether the service responds.
async fn warn_without_service(operator: &Operator) -> bool {
    let has_service = operator.connections.has_service().await;
    if !has_service {
        say("warning: `quartermaster-mesh serve` does not respond, so rollouts make no progress\n");
    }
    has_service
}

fn control(
    command: &RolloutCommand,
    name: &str,
    rollouts: &mut ModuleRollouts,
    module: &ModuleRevisions,
) -> Result<(), MeshError> {
    use ModuleRolloutState::{Done, Paused, RollingBack, Running};
    use RolloutCommand::{Finish, Pause, Resume, Undo};
    let rollout =
        rollouts.last.as_mut().ok_or_else(|| MeshError::refused(format!("{name} has no rollout")))?;
    match (command, rollout.state.phase()) {
        (Pause(_), Running) => rollout.state = Paused,
        (Resume { max_parallel, .. }, phase @ (Running | RollingBack)) => {
            rollout.state = phase;
            rollout.policy.max_parallel = max_parallel.unwrap_or(rollout.policy.max_parallel);
        }
        (Finish(_), Running) => rollout.skips_offline = true,
        (Undo(_), Done) if !rollout.secrets.is_empty() => {
            return Err(MeshError::refused("the vault no longer has the old value: set it again"));
        }
        (Undo(_), Done) if rollout.is_superseded || module.base.is_none() => {
            return Err(MeshError::refused(
                "the module was changed after this rollout: assign or set the old state again",
            ));
        }
        (Undo(_), Running | Done) => rollouts.roll_back("undone by an operator".to_owned(), Some(module)),
        (_, state) => return Err(MeshError::refused(format!("the rollout is already {}", state.name()))),
    }
    Ok(())
}

pub(super) fn text(view: &RolloutView) -> String {
    view.lines().iter().map(|line| escaped(line) + "\n").collect()
}

/// Repeats an attempt while the broker may be failing over, if `is_patient`.
pub(super) async fn patiently<T>(
    is_patient: bool,
    attempt: impl AsyncFn() -> Result<T, MeshError>,
) -> Result<T, MeshError> {
    retry_during(|error| is_patient && error.is_transient(), attempt).await
}

async fn retry_during<T>(
    is_outage: impl Fn(&MeshError) -> bool,
    attempt: impl AsyncFn() -> Result<T, MeshError>,
) -> Result<T, MeshError> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(error) if is_outage(&error) && began.elapsed() < OUTAGE_LIMIT => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Shows a rollout, and with `watch` each change of it until its end.
pub(super) async fn follow(
    operator: &Operator,
    module: &str,
    id: &str,
    watch: bool,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let mut last = String::new();
    loop {
        let load = async || {
            RolloutView::load(&operator.store, &*operator.store.load().await?, module, Some(id)).await
        };
        let unknown = || MeshError::refused(format!("{id} is not one of the last rollouts of {module}"));
        let view = patiently(watch, load).await?.ok_or_else(unknown)?;
        let text = text(&view);
        if text != last {
            print(out, json, &json!(view), &text);
        }
        if !watch || !view.state.is_active() {
            return Ok(if watch && view.state != ModuleRolloutState::Done {
                Exit::Failure
            } else {
                Exit::Success
            });
        }
        last = text;
        tokio::time::sleep(Duration::from_millis(
            250 + view.machines.values().map(Vec::len).sum::<usize>() as u64 / 2,
        ))
        .await;
    }
}

/// Follows the rollouts that a change has started, and those that these modules had then.
pub(super) async fn follow_active<'a>(
    operator: &Operator,
    done: &Declared,
    modules: impl IntoIterator<Item = &'a String>,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let snapshot = operator.store.latest();
    let active = |module: &String| {
        Some((
            module.clone(),
            snapshot.rollouts(module).active().filter(|one| !one.state.is_undone())?.id.clone(),
        ))
    };
    let mut ids: BTreeMap<_, _> = modules.into_iter().filter_map(active).collect();
    ids.extend(done.rollouts.iter().map(|started| (started.module.clone(), started.rollout.id.clone())));
    if !ids.is_empty() {
        warn_without_service(operator).await;
    }
    let mut exit = Exit::Success;
    for (module, id) in ids {
        if follow(operator, &module, &id, true, json, out).await? != Exit::Success {
            exit = Exit::Failure;
        }
    }
    Ok(exit)
}
