//! `quartermaster-mesh rollout …`: shows and controls rollouts.
//!
//! `quartermaster-mesh serve` runs the rollouts; these commands only read and edit their records. A new
//! secret is first staged in the vault, and its rollout starts a moment later. So the commands start that
//! rollout, or wait for it, before they read the records.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use quartermaster_common::suggest::{hint, near};
use quartermaster_common::text::counted;
use quartermaster_mesh_proto::rollout::{MaxParallel, ServiceReply, ServiceRequest};
use serde_json::json;

use super::arrival::UncheckedArgs;
use super::site::{CommandResult, SiteArgs, escaped, fail, print};
use crate::control::rollout::{has_staged_secrets, start_staged_secrets};
use crate::control::state::{
    MachineState, ModuleRevisions, ModuleRolloutState, ModuleRollouts, RolloutView, Snapshot,
};
use crate::error::MeshError;
use crate::logged::OrLog as _;
use crate::operator::{ChangeOutcome, Intent, Operator};

/// How long a command that waits tolerates a broker or vault that doesn't respond.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(5);
/// How long `rollout status` gives the service to notice a secret that was just set.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);
const NOTICE_POLL: Duration = Duration::from_millis(100);
/// How long machines must stay offline before they are skipped. After a failover, they only need a moment.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, clap::Subcommand)]
pub enum RolloutCommand {
    /// Show the last rollout of each module
    Status {
        /// Only this module
        module: Option<String>,
        /// Show the rollout with this ID instead of the last one
        #[arg(long, value_name = "ID", requires = "module")]
        id: Option<String>,
        /// Follow the rollout until it ends; exit with 1 if it was rolled back or replaced
        #[arg(long, requires = "module")]
        watch: bool,
        /// Print JSON, one line for each rollout
        #[arg(long)]
        json: bool,
    },
    /// Pause a rollout, so that no more machines are updated
    Pause(RolloutArgs),
    /// Resume a paused rollout, or change its speed
    Resume {
        #[command(flatten)]
        args: RolloutArgs,
        /// How many machines this rollout may update at the same time
        #[arg(long, value_name = "N|N%")]
        max_parallel: Option<MaxParallel>,
    },
    /// Roll all updated machines back to the previous revision
    Undo(RolloutArgs),
    /// Stop waiting for offline machines; they get the change when they return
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
    let operator = site_args.connect_operator(if is_change { Intent::Change } else { Intent::Read }).await?;
    let store = &operator.store;
    if is_change {
        // The broker may have been restored, so the service first writes back what it has lost.
        operator.recover_from_restore().await?;
    }

    let is_serve_running = sync_with_serve_or_warn(&operator).await;
    if let Status { module: Some(module), id: None, watch: true, .. } = command {
        wait_for_secret_rollout(&operator, module).await?;
    } else if is_change {
        // The service may not have noticed a secret that was just set. It retries if this fails.
        start_staged_secrets(&operator.connections, store).await.or_log("start the rollouts of secrets");
    } else if is_serve_running {
        let noticed =
            tokio::time::timeout(NOTICE_TIMEOUT, wait_until_rollouts_match_vault(&operator, None)).await;
        if noticed.is_err() {
            tracing::warn!(
                component = "mesh",
                "`serve` or the vault is slow to respond, so the rollout of a new secret may be missing here"
            );
        }
    }

    match command {
        Status { module: Some(module), id, watch, json } => {
            show_one(&operator, module, id.as_deref(), *watch, *json, out).await
        }
        Status { module: None, json, .. } => show_all(&operator, *json, out).await,
        Pause(args) | Resume { args, .. } | Undo(args) | Finish(args) => {
            change_rollout(&operator, command, &args.module, out).await
        }
    }
}

/// Shows the module's rollout with this ID, or its last one.
async fn show_one(
    operator: &Operator,
    module: &str,
    id: Option<&str>,
    watch: bool,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let snapshot = retry_during_failover(watch, async || operator.store.load().await).await?;
    check_declared(&snapshot, module)?;

    let last = snapshot.rollouts(module).last;
    let Some(wanted) = id.or(last.as_ref().map(|last| last.id.as_str())) else {
        say(&format!(
            "{} has had no rollout; `quartermaster-mesh report` shows the state of the module\n",
            escaped(module)
        ));
        return Ok(Exit::Success);
    };

    let following = if watch { Following::ToEnd } else { Following::No };
    let (exit, _) = follow(operator, module, wanted, following, json, out).await?;
    // Without an ID, the user asks about the module's last change. An older rollout's failure must not become
    // its exit code.
    if watch && id.is_none() && last.as_ref().is_some_and(|last| last.is_superseded) {
        say("the module was changed again after this rollout, and that change had no rollout\n");
        return Ok(Exit::Success);
    }
    Ok(exit)
}

/// Shows the last rollout of each module.
async fn show_all(operator: &Operator, json: bool, out: &mut Out) -> CommandResult {
    let snapshot = operator.store.load().await?;

    let mut is_empty = true;
    for module in snapshot.modules.keys() {
        if let Some(view) = RolloutView::load(&operator.store, &snapshot, module, None).await? {
            print(out, json, &json!(view), &text(&view));
            is_empty = false;
        }
    }

    if is_empty {
        say("there are no rollouts\n");
    }
    Ok(Exit::Success)
}

/// Pauses, resumes, undoes or finishes the last rollout of a module, and shows the result.
async fn change_rollout(
    operator: &Operator,
    command: &RolloutCommand,
    name: &str,
    out: &mut Out,
) -> CommandResult {
    let store = &operator.store;
    check_declared(&*store.load().await?, name)?;

    let change = |rollouts: &mut ModuleRollouts, module: &ModuleRevisions| {
        let was_done = rollouts.last.as_ref().is_some_and(|last| last.state == ModuleRolloutState::Done);
        apply_command(command, name, rollouts, module)?;
        // `undo` is the only command that is accepted after the end.
        if was_done { check_linked_undo(&store.latest(), name) } else { Ok(()) }
    };
    let snapshot = store.update_rollouts(name, change).await?;
    // The brokers may lose the change, so wait until the service has a copy of it.
    operator.wait_for_copy().await;

    if let Some(view) = RolloutView::load(store, &snapshot, name, None).await? {
        out.text(&text(&view));
    }
    Ok(Exit::Success)
}

/// Refuses to undo a finished rollout if a module that was changed together with it can't follow.
fn check_linked_undo(snapshot: &Snapshot, module: &str) -> Result<(), MeshError> {
    let linked = snapshot.linked_rollouts(module);
    let can_follow = |name: &String| {
        linked
            .get(name)
            .is_some_and(|other| other.state.is_rollback() || other.can_roll_back(snapshot.has_base(name)))
    };

    let named_links = snapshot.rollouts(module).last.map_or_default(|last| last.linked);
    match named_links.iter().chain(linked.keys().copied()).find(|name| !can_follow(name)) {
        None => Ok(()),
        Some(other) => Err(MeshError::refused(format!(
            "{module} can only be rolled back together with {other}, which has new secrets or was changed \
             after the rollout: apply the previous version of the directory instead"
        ))),
    }
}

fn check_declared(snapshot: &Snapshot, module: &str) -> Result<(), MeshError> {
    if snapshot.modules.contains_key(module) {
        return Ok(());
    }
    let similar = near(module, snapshot.modules.keys().map(String::as_str));
    Err(MeshError::refused(format!("there is no module {module}{}", hint(similar))))
}

/// If the vault has a new secret for the module, waits until its rollout has begun, so that an earlier one
/// isn't taken for it.
async fn wait_for_secret_rollout(operator: &Operator, name: &str) -> Result<(), MeshError> {
    let Operator { connections, store, .. } = operator;
    let start = async || {
        // Without the service, the broker may have outdated rollouts from a backup, so only the vault is
        // asked.
        while !connections.sync_with_serve().await {
            if !has_staged_secrets(connections, name).await? {
                return Ok(());
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        wait_until_rollouts_match_vault(operator, Some(name)).await
    };

    match retry_during_failover(true, &start).await {
        Err(MeshError::NoVault) => {}
        Err(error) if error.is_transient() => return Err(error),
        // The service tries again if this has failed.
        result => {
            result.or_log("wait for the rollout of a secret");
            return Ok(());
        }
    }

    // The vault doesn't respond. That only matters if the module's secrets are rolled out.
    let snapshot = retry_during_failover(true, async || store.load().await).await?;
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

    say("waiting for the vault, which may have a new secret to roll out; to follow a known rollout without \
         the vault, use --id\n");
    retry_during(|error| matches!(error, MeshError::NoVault) || error.is_transient(), start).await
}

/// Waits until the service has brought the rollouts of one module, or of all, in step with the staged
/// secrets.
async fn wait_until_rollouts_match_vault(operator: &Operator, only: Option<&str>) -> Result<(), MeshError> {
    loop {
        let reply = operator.connections.ask_vault(ServiceRequest::ListStaged).await?;
        let ServiceReply::Staged(staged, held_for_command) = reply else { return Ok(()) };
        let snapshot = operator.store.load().await?;

        // The service is behind if a staged secret is in no rollout yet, or if a running rollout still has
        // one that is no longer staged. `discarded` has those of a rollback that this rollout has cut short.
        let is_behind = |module: &String| {
            let last = snapshot.rollouts(module).last;
            let is_known = |secret| {
                last.iter().any(|last| last.secrets.contains(secret) || last.discarded.contains(secret))
            };
            let mut module_secrets = staged.iter().filter(|secret| secret.parts().0 == module);
            // The command that has set a `held_for_command` secret starts its rollout itself.
            let has_new =
                module_secrets.any(|secret| !held_for_command.contains(&secret.name) && !is_known(secret));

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
async fn sync_with_serve_or_warn(operator: &Operator) -> bool {
    let is_serve_running = operator.connections.sync_with_serve().await;
    if !is_serve_running {
        say("warning: `quartermaster-mesh serve` does not respond, so rollouts make no progress\n");
    }
    is_serve_running
}

/// Applies a command to the record of the module's last rollout.
fn apply_command(
    command: &RolloutCommand,
    name: &str,
    rollouts: &mut ModuleRollouts,
    module: &ModuleRevisions,
) -> Result<(), MeshError> {
    use ModuleRolloutState::{Done, Paused, RollingBack, Running};
    use RolloutCommand::{Finish, Pause, Resume, Undo};

    let rollout =
        rollouts.last.as_mut().ok_or_else(|| MeshError::refused(format!("{name} has no rollout")))?;

    // `phase` counts a paused rollout as running, so storing the phase ends the pause.
    match (command, rollout.state.phase()) {
        (Pause(_), Running) => rollout.state = Paused,
        (Resume { max_parallel, .. }, phase @ (Running | RollingBack)) => {
            rollout.state = phase;
            rollout.has_chosen_limit |= max_parallel.is_some();
            rollout.policy.max_parallel = max_parallel.unwrap_or(rollout.policy.max_parallel);
        }
        (Finish(_), Running) => rollout.skips_offline = true,
        (Undo(_), Done) if !rollout.secrets.is_empty() => {
            let names: Vec<_> = rollout.secrets.iter().map(|secret| secret.name.as_str()).collect();
            return Err(MeshError::refused(format!(
                "cannot undo a completed rollout of secrets: restore their previous values with \
                 `quartermaster-mesh vault undo {}`",
                names.join(" ")
            )));
        }
        // The base revision is only kept until the module's next change.
        (Undo(_), Done) if rollout.is_superseded || module.base.is_none() => {
            return Err(MeshError::refused(
                "cannot undo the rollout, because the module was changed after this rollout: restore the \
                 previous revision with `apply`, `assign` or `config set`",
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
pub(super) async fn retry_during_failover<T>(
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
            Err(error) if is_outage(&error) && began.elapsed() < OUTAGE_TIMEOUT => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Whether a command keeps showing a rollout while it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Following {
    No,
    ToEnd,
    /// Finish it when only machines that are offline are left. Return when it waits for linked rollouts, because
    /// those may need the same.
    WithoutOffline,
}

fn count(view: &RolloutView, state: MachineState) -> usize {
    view.machines.get(&state).map_or(0, Vec::len)
}

fn waits_only_for_offline(view: &RolloutView) -> bool {
    let is_busy = count(view, MachineState::Waiting) + count(view, MachineState::Changing) > 0;
    view.state == ModuleRolloutState::Running && !is_busy && count(view, MachineState::Offline) > 0
}

/// Does what `rollout finish` does, unless more than `max_parallel` machines would get a change that none has
/// tried. Returns whether the rollout will finish.
async fn skip_offline(operator: &Operator, view: &RolloutView) -> Result<bool, MeshError> {
    if count(view, MachineState::Healthy) == 0 && count(view, MachineState::Offline) > view.max_parallel {
        // The default policy stores the change by itself, if no machine returns in time.
        return Ok(view.default_policy);
    }

    let skip = |rollouts: &mut ModuleRollouts, _: &ModuleRevisions| {
        if let Some(last) = rollouts.last.as_mut().filter(|last| last.id == view.id) {
            last.skips_offline = true;
        }
        Ok(())
    };
    retry_during_failover(true, async || operator.store.update_rollouts(&view.module, skip).await).await?;
    Ok(true)
}

/// Shows a rollout, and each change of it while it is followed. Returns its last view too.
async fn follow(
    operator: &Operator,
    module: &str,
    id: &str,
    following: Following,
    json: bool,
    out: &mut Out,
) -> Result<(Exit, RolloutView), MeshError> {
    let watch = following != Following::No;
    let mut last_text = String::new();
    let mut stalled_since = None;

    loop {
        let load = async || {
            RolloutView::load(&operator.store, &*operator.store.load().await?, module, Some(id)).await
        };
        let unknown = || MeshError::refused(format!("{id} is not one of the last rollouts of {module}"));
        let view = retry_during_failover(watch, load).await?.ok_or_else(unknown)?;

        let text = text(&view);
        if text != last_text {
            print(out, json, &json!(view), &text);
        }
        if !watch || view.state == ModuleRolloutState::Done {
            return Ok((Exit::Success, view));
        }
        if !view.state.is_active() {
            return Ok((Exit::Failure, view));
        }

        if following == Following::WithoutOffline && !view.waits_for.is_empty() {
            return Ok((Exit::Success, view));
        }
        if following == Following::WithoutOffline && waits_only_for_offline(&view) {
            let since = *stalled_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= RECONNECT_TIME {
                let will_finish = skip_offline(operator, &view).await?;
                if !will_finish {
                    let exit = fail(&format!(
                        "no machine is online to test the change, so the rollout keeps waiting; to release \
                         the change without a health check, run `quartermaster-mesh rollout finish {module}`"
                    ));
                    return Ok((exit, view));
                }
            }
        } else {
            stalled_since = None;
        }

        last_text = text;
        tokio::time::sleep(poll_interval(&view)).await;
    }
}

/// Larger rollouts are read less often.
fn poll_interval(view: &RolloutView) -> Duration {
    let machines: usize = view.machines.values().map(Vec::len).sum();
    Duration::from_millis(250 + machines as u64 / 2)
}

/// Follows the rollouts that a change has started, and those that these modules had then. Fails
/// unless they end well, and every machine that was online and had its values could try the change or
/// has only skipped its action.
pub(super) async fn follow_rollouts<'a>(
    operator: &Operator,
    done: &ChangeOutcome,
    modules: impl IntoIterator<Item = &'a String>,
    following: Following,
    unchecked: UncheckedArgs,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let snapshot = operator.store.latest();
    let mut ids = BTreeMap::new();
    for module in modules {
        if let Some(active) = snapshot.rollouts(module).active()
            && !active.state.is_rollback()
        {
            ids.insert(module.clone(), active.id.clone());
        }
    }
    ids.extend(done.rollouts.iter().map(|started| (started.module.clone(), started.rollout.id.clone())));

    if !ids.is_empty() {
        sync_with_serve_or_warn(operator).await;
    }

    let mut exit = Exit::Success;
    let mut queue: VecDeque<_> = ids.into_iter().map(|(module, id)| (module, id, following)).collect();
    while let Some((module, id, following)) = queue.pop_front() {
        let (ending, view) = follow(operator, &module, &id, following, json, out).await?;
        let allowed = if unchecked.fail_on_unchecked { 0 } else { view.skipped };
        if ending != Exit::Success {
            exit = Exit::Failure;
            // A rollout that keeps waiting for its machines also keeps the linked ones from ending.
            if view.state.is_active() {
                queue.retain(|(other, ..)| !view.linked.contains(other));
            }
        } else if view.state.is_active() {
            queue.push_back((module, id, Following::ToEnd));
        } else if view.unchecked.len() > allowed {
            let machines = counted(view.unchecked.len(), "machine", "machines");
            exit = fail(&format!(
                "the change of {} is stored, but its health could not be checked on {machines}",
                escaped(&module)
            ));
        }
    }
    Ok(exit)
}
