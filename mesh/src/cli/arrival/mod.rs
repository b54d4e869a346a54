//! `--wait`: waits until machines have a change, by the states that `status` shows.
//!
//! It repeats a status poll, and asks the machines that have the files how their programs are doing. `apply --wait`
//! is strict, and fails unless the whole change has arrived and is healthy ([`Arrival`]). Commands that make a
//! single change only warn of machines that are offline, or whose changed module waits for a value
//! ([`wait_for_single_change`]).
//!
//! A finding is *settled* if nothing on its way will change it, *expected* if the machine only waits for a
//! rollout or has skipped an action, and a leftover if the module should be gone.

mod originals;
mod programs;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::exit::Exit;
use quartermaster_common::text::counted;
use quartermaster_mesh_proto::vault::SecretName;

use self::originals::restore_hints;
use self::programs::{Interest, ProgramWatch};
use super::rollout::{Following, follow_rollouts, retry_during_failover};
use super::site::{CommandResult, SiteArgs, escaped, fail, warn};
use super::status::gather;
use crate::control::members::members;
use crate::control::state::{ALL, DeclaredState, MachineState, RolloutView};
use crate::control::status_poll::{
    Finding, MachineReplies, MachineView, MeshStatus, PolledState, SILENCE, status_poll,
};
use crate::error::MeshError;
use crate::operator::{ChangeOutcome, Operator, StartedRollout};

/// Number of machines that are named when a change hasn't arrived.
const MAX_NAMED: usize = 10;
/// How long commands without `--timeout` wait for machines that are applying a change.
const APPLY_TIMEOUT: Duration = Duration::from_mins(2);
/// How long they wait for machines that lack templates, a provider or another service.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long they wait for members that are not connected. A machine that renews its credentials or loses its
/// broker tries to connect again within this time.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long they wait for machines that are connected but silent, or that have stopped answering.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long they wait even for a settled finding: a status poll can't see that a secret is on its way to a
/// machine that has no version of it yet.
const SECRET_TIME: Duration = Duration::from_secs(2);

/// The option of all commands that have `--wait`.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct UncheckedArgs {
    /// Also exit with 1 if a module's health cannot be checked because its unit is stopped or the machine has
    /// no systemd
    #[arg(long, requires = "wait")]
    pub fail_on_unchecked: bool,
}

impl UncheckedArgs {
    fn allows(self, found: &Finding) -> bool {
        found.is_skipped() && !self.fail_on_unchecked
    }
}

/// What `apply --wait` waits for.
pub(super) struct Arrival<'a> {
    pub done: &'a ChangeOutcome,
    /// Secrets were set, and have reached their machines at once.
    pub has_unstaged_secrets: bool,
    /// The modules that count on all machines. These are all of the directory if secrets were set, or if
    /// nothing has changed, because an earlier `apply` may not have arrived. Otherwise there are none.
    pub modules: BTreeSet<String>,
    /// Every unfinished removal counts, even that of an earlier command.
    pub is_pruned: bool,
    pub allows_offline: bool,
    pub unchecked: UncheckedArgs,
    pub timeout: Duration,
}

impl Arrival<'_> {
    /// `is_declared` says whether the mesh's desired state still has the change, which another operator or a
    /// rollback may undo meanwhile.
    pub(super) async fn wait(
        &self,
        operator: &Operator,
        is_declared: impl Fn(DeclaredState) -> bool,
    ) -> CommandResult {
        let began = Instant::now();
        let mut programs = ProgramWatch::default();
        loop {
            let mut status = retry_during_failover(true, async || gather(operator).await).await?;
            let is_late = began.elapsed() >= self.timeout;
            programs
                .update(operator, &mut status.views, |node, module| self.interest(node, module, is_late))
                .await?;

            if !is_declared(operator.store.latest().declared()) {
                return Ok(fail(
                    "the declared state was changed or rolled back while this command was waiting: see \
                     `quartermaster-mesh diff DIR`",
                ));
            }

            let (allowed, problems): (Vec<_>, Vec<_>) = self
                .problems(&status)
                .into_iter()
                .partition(|problem| problem.is_skipped && !self.unchecked.fail_on_unchecked);
            if problems.is_empty() {
                warn(allowed.iter().take(MAX_NAMED).map(|problem| &problem.line));
                say(&match self.reached_machines(&status) {
                    0 => "the change is stored, but none of the affected machines is online\n".to_owned(),
                    reached_machines => {
                        format!(
                            "the change has arrived on {}\n",
                            counted(reached_machines, "machine", "machines")
                        )
                    }
                });
                return Ok(Exit::Success);
            }

            // Once a machine has failed, only those that are still at work are worth waiting for.
            let is_decided = problems.iter().any(|problem| problem.is_final)
                && problems.iter().all(|problem| problem.is_settled);
            if is_late || is_decided {
                return Ok(report_not_arrived(&problems, self.done));
            }
            pause(status.views.len()).await;
        }
    }

    fn concerns(&self, node: &str, module: &str) -> bool {
        self.modules.contains(module) || has_machine(&self.done.affected, node, module)
    }

    /// When the time is up, a machine that is healthy so far counts as healthy.
    fn interest(&self, node: &str, module: &str, is_late: bool) -> Interest {
        let is_fresh = self.has_unstaged_secrets || self.done.updated.contains(node);
        if !self.concerns(node, module) {
            Interest::None
        } else if is_fresh && !is_late {
            Interest::Fresh
        } else {
            Interest::Settled
        }
    }

    /// The machines that don't have the change, with a line for each of their modules.
    fn problems<'a>(&self, status: &'a MeshStatus) -> Vec<ArrivalProblem<'a>> {
        let is_served = |module: &str| {
            status.views.values().any(|view| view.is_online && view.modules.contains_key(module))
        };

        let mut problems = Vec::new();
        for (node, view) in status.views.iter().chain(&status.away) {
            if self.allows_offline && !view.is_online {
                continue;
            }

            // Machines that were invited to come and go are `away` while offline. They are only missed if no
            // other has the module.
            let is_away = status.away.contains_key(node);
            for (module, found) in
                view.modules.iter().filter(|(_, found)| found.state != PolledState::Applied)
            {
                let counts = self.concerns(node, module) || (self.is_pruned && found.is_leftover);
                if counts && !(is_away && is_served(module)) {
                    problems.push(ArrivalProblem::of_module(node, module, found));
                }
            }

            let removals = unconfirmed_removals(&self.done.affected, node, view);
            if view.is_starting && (self.is_pruned || !removals.is_empty()) {
                problems.push(ArrivalProblem::new(node, starting_line(node)));
            } else if !is_away {
                problems.extend(removals.into_iter().map(|line| ArrivalProblem::new(node, line)));
            }
        }
        problems
    }

    /// The number of machines that are online and that the change concerns.
    fn reached_machines(&self, status: &MeshStatus) -> usize {
        let reached_machines = status.views.iter().filter(|(node, view)| {
            let mut modules = view.modules.keys().chain(self.done.affected.keys());
            let has_change = |module: &String| {
                let is_changed = has_machine(&self.done.affected, node, module);
                is_changed || self.modules.contains(module) && view.modules.contains_key(module)
            };
            view.is_online && modules.any(has_change)
        });
        reached_machines.count()
    }
}

/// For the commands that make one change: follows the rollouts, and waits for the machines that got it at
/// once.
pub(super) async fn wait_for_single_change<'a>(
    operator: &Operator,
    done: &ChangeOutcome,
    modules: impl IntoIterator<Item = &'a String>,
    unchecked: UncheckedArgs,
    json: bool,
    out: &mut Out,
) -> CommandResult {
    let exit = follow_rollouts(operator, done, modules, Following::ToEnd, unchecked, json, out).await?;
    if exit != Exit::Success {
        return Ok(exit);
    }

    let exit = refuse_kept_files(operator, done).await?;
    if exit != Exit::Success {
        return Ok(exit);
    }

    let mut nodes = done.updated.clone();
    let mut affected_modules: BTreeSet<_> = done.affected.keys().cloned().collect();
    for started in &done.rollouts {
        nodes.extend(untried_machines(operator, started).await?);
        affected_modules.insert(started.module.clone());
    }
    wait_until_settled(operator, &nodes, &affected_modules, done, unchecked).await
}

/// The machines for which a rollout has only stored the change, because they were offline or wait for a value.
async fn untried_machines(operator: &Operator, started: &StartedRollout) -> Result<Vec<String>, MeshError> {
    let store = &operator.store;
    let load =
        async || RolloutView::load(store, &store.latest(), &started.module, Some(&started.rollout.id)).await;
    let Some(mut view) = retry_during_failover(true, load).await? else { return Ok(Vec::new()) };

    let mut nodes = view.machines.remove(&MachineState::Unchecked).unwrap_or_default();
    nodes.retain(|node| !view.unchecked.contains_key(node));
    Ok(nodes)
}

/// Fails if a machine has kept its files in one of the rollouts, because of a restore. A rollout passes it
/// like one that lacks a value.
async fn refuse_kept_files(operator: &Operator, done: &ChangeOutcome) -> CommandResult {
    let Operator { connections, store, .. } = operator;
    let snapshot = store.latest();
    let modules: BTreeSet<_> = done.rollouts.iter().map(|started| &started.module).collect();
    let revisions = modules.iter().filter_map(|module| snapshot.modules.get(*module));
    let nodes: BTreeSet<_> = revisions.flat_map(|module| module.target.machines.keys()).cloned().collect();
    if nodes.is_empty() {
        return Ok(Exit::Success);
    }

    let views = retry_during_failover(true, async || {
        status_poll(connections, store, &nodes, &mut MachineReplies::default()).await
    })
    .await?;

    let mut problems = Vec::new();
    for (node, view) in &views {
        for (module, found) in &view.modules {
            if modules.contains(module) && found.restore_command().is_some() {
                problems.push(ArrivalProblem::of_module(node, module, found));
            }
        }
    }
    Ok(if problems.is_empty() { Exit::Success } else { report_not_arrived(&problems, done) })
}

/// Waits for the machines that get these secrets of modules without a rollout.
pub(super) async fn wait_for_secrets(
    site_args: &SiteArgs,
    names: &[impl AsRef<str>],
    unchecked: UncheckedArgs,
) -> CommandResult {
    let operator = site_args.connect_to_read().await?;
    let declared = operator.store.load().await?.declared();

    let mut nodes = BTreeSet::new();
    let mut modules = BTreeSet::new();
    for name in names {
        if let Ok(SecretName::Own { module, node: target, .. }) = name.as_ref().parse() {
            nodes.extend(declared.machines(target.as_deref().unwrap_or(ALL)));
            modules.insert(module);
        }
    }
    wait_until_settled(&operator, &nodes, &modules, &ChangeOutcome::default(), unchecked).await
}

/// Fails if one of these modules fails, stays behind, or is unchecked and that is not allowed. Other states
/// are only a warning, because the next command may set what a module waits for, and existing scripts
/// expect success while a machine is offline.
async fn wait_until_settled(
    operator: &Operator,
    nodes: &BTreeSet<String>,
    modules: &BTreeSet<String>,
    done: &ChangeOutcome,
    unchecked: UncheckedArgs,
) -> CommandResult {
    if nodes.is_empty() {
        return Ok(Exit::Success);
    }

    let began = Instant::now();
    let mut change_wait =
        SingleChangeWait { modules, done, unchecked, members: None, answers: BTreeMap::new() };
    let mut programs = ProgramWatch::default();
    loop {
        let polled_at = began.elapsed();
        let Operator { connections, store, .. } = operator;
        let mut views = retry_during_failover(true, async || {
            status_poll(connections, store, nodes, &mut MachineReplies::default()).await
        })
        .await?;

        // A status poll gives up after `SILENCE` without a reply, and only a connected machine makes it wait
        // that long. That machine counts as offline, but may just be busy with the change.
        let may_be_busy = began.elapsed() >= polled_at + SILENCE;

        let interest =
            |_: &str, module: &str| if modules.contains(module) { Interest::Fresh } else { Interest::None };
        programs.update(operator, &mut views, interest).await?;

        if change_wait.members.is_none() && views.values().any(|view| !view.is_online) {
            let (joined, _) =
                retry_during_failover(true, async || members(&operator.connections.state).await).await?;
            let present = joined.iter().filter(|member| member.removed.is_none());
            change_wait.members = Some(present.map(|member| member.node().to_owned()).collect());
        }

        if let Some(ArrivalVerdict { faults, warnings, skipped }) =
            change_wait.judge(&views, polled_at, may_be_busy)
        {
            warn(skipped.iter().take(MAX_NAMED).map(|problem| &problem.line));
            warn_unconfirmed(&warnings);
            return Ok(if faults.is_empty() { Exit::Success } else { report_not_arrived(&faults, done) });
        }
        pause(nodes.len()).await;
    }
}

/// Decides when the wait for a single change ends. A machine that is offline is only a warning, so one missed
/// status poll must not make it count as offline. Times count from the start of the wait.
struct SingleChangeWait<'a> {
    modules: &'a BTreeSet<String>,
    done: &'a ChangeOutcome,
    unchecked: UncheckedArgs,
    /// The machines that have joined. They are only read once a machine doesn't answer.
    members: Option<BTreeSet<String>>,
    /// The last answer of each machine, with the time of its status poll.
    answers: BTreeMap<String, (Duration, MachineView)>,
}

#[derive(Default)]
struct ArrivalVerdict<'a> {
    faults: Vec<ArrivalProblem<'a>>,
    warnings: Vec<ArrivalProblem<'a>>,
    skipped: Vec<ArrivalProblem<'a>>,
}

impl SingleChangeWait<'_> {
    /// Returns `None` if another status poll is needed.
    fn judge<'v>(
        &mut self,
        views: &'v BTreeMap<String, MachineView>,
        polled_at: Duration,
        may_be_busy: bool,
    ) -> Option<ArrivalVerdict<'v>> {
        for (node, view) in views.iter().filter(|(_, view)| view.is_online) {
            self.answers.insert(node.clone(), (polled_at, view.clone()));
        }

        let mut verdict = ArrivalVerdict::default();
        let mut timeout = Duration::ZERO;
        for (node, view) in views {
            let view = self.last_answer(node, polled_at).unwrap_or(view);
            if !view.is_online {
                timeout = timeout.max(self.offline_timeout(node, may_be_busy));
            }

            let omits_module = self.modules.iter().any(|module| !view.modules.contains_key(module));
            if view.is_starting && omits_module {
                timeout = timeout.max(APPLY_TIMEOUT);
                verdict.faults.push(ArrivalProblem::new(node, starting_line(node)));
            } else {
                let removals = unconfirmed_removals(&self.done.changed, node, view);
                verdict.warnings.extend(removals.into_iter().map(|line| ArrivalProblem::new(node, line)));
            }

            for (module, found) in self.open_findings(view) {
                timeout = timeout.max(timeout_for(found));
                // The failure may still be the one that `--restore` or `--keep-files` is about to end.
                if has_machine(&self.done.removal_choice_machines, node, module) {
                    timeout = timeout.max(SERVICE_TIMEOUT);
                }
                // While a collector waits, the item of the changed module can't be tried.
                let is_collector = has_machine(&self.done.affected, node, module)
                    && !has_machine(&self.done.changed, node, module);
                let holds_item = is_collector && found.state == PolledState::Waiting;
                let list = if self.unchecked.allows(found) {
                    &mut verdict.skipped
                } else if is_fault(found) || holds_item {
                    &mut verdict.faults
                } else {
                    &mut verdict.warnings
                };
                list.push(ArrivalProblem::of_module(node, module, found));
            }
        }
        (polled_at >= timeout).then_some(verdict)
    }

    /// An answer holds for a while. A failure holds until the machine says something else.
    fn last_answer(&self, node: &str, polled_at: Duration) -> Option<&MachineView> {
        let (answered, view) = self.answers.get(node)?;
        let is_recent = polled_at < *answered + BUSY_TIMEOUT;
        let has_failed = self
            .open_findings(view)
            .any(|(_, found)| found.is_settled && is_fault(found) && !self.unchecked.allows(found));
        (is_recent || has_failed).then_some(view)
    }

    fn offline_timeout(&self, node: &str, may_be_busy: bool) -> Duration {
        if may_be_busy {
            return BUSY_TIMEOUT;
        }

        let has_joined = self.members.as_ref().is_some_and(|members| members.contains(node));
        if has_joined { RECONNECT_TIMEOUT } else { Duration::ZERO }
    }

    /// The modules of the change that a machine hasn't applied, although it should have.
    fn open_findings<'v>(&self, view: &'v MachineView) -> impl Iterator<Item = (&'v String, &'v Finding)> {
        view.modules.iter().filter(|(module, found)| {
            let is_open = found.state != PolledState::Applied && (!found.is_expected || found.is_skipped());
            self.modules.contains(*module) && is_open
        })
    }
}

fn has_machine(nodes_by_module: &BTreeMap<String, BTreeSet<String>>, node: &str, module: &str) -> bool {
    nodes_by_module.get(module).is_some_and(|nodes| nodes.contains(node))
}

fn is_fault(found: &Finding) -> bool {
    let is_bad = matches!(found.state, PolledState::Failed | PolledState::Behind | PolledState::Unchecked);
    is_bad || found.is_leftover || found.restore_command().is_some()
}

fn timeout_for(found: &Finding) -> Duration {
    match found.state {
        PolledState::Offline | PolledState::Unknown => Duration::ZERO,
        _ if found.is_settled => SECRET_TIME,
        _ if is_fault(found) => APPLY_TIMEOUT,
        _ => SERVICE_TIMEOUT,
    }
}

fn starting_line(node: &str) -> String {
    format!(
        "{node}: the client does not know yet which modules are still installed: check that the engine \
         (quartermaster-engine) is running there"
    )
}

/// A line for each module that a change has taken from a machine that can't say whether it is gone.
fn unconfirmed_removals(
    changed: &BTreeMap<String, BTreeSet<String>>,
    node: &str,
    view: &MachineView,
) -> Vec<String> {
    // A complete view lists all modules that the machine has.
    if view.is_complete {
        return Vec::new();
    }

    let state = if view.is_online { PolledState::Unknown } else { PolledState::Offline };
    let removed =
        changed.iter().filter(|(module, nodes)| nodes.contains(node) && !view.modules.contains_key(*module));
    removed
        .map(|(module, _)| {
            format!("{node} {module}: {}: the machine may still have the module", state.name())
        })
        .collect()
}

/// Why a change is not confirmed on a machine.
struct ArrivalProblem<'a> {
    node: &'a str,
    line: String,
    /// The module, if it has failed or its programs don't come up.
    failed_module: Option<String>,
    /// The files have arrived, and their programs have been judged.
    is_final: bool,
    is_settled: bool,
    is_skipped: bool,
}

impl<'a> ArrivalProblem<'a> {
    const fn new(node: &'a str, line: String) -> Self {
        Self { node, line, failed_module: None, is_final: false, is_settled: false, is_skipped: false }
    }

    fn of_module(node: &'a str, module: &str, found: &Finding) -> Self {
        let is_harmful =
            found.state == PolledState::Failed || (found.has_files && found.state == PolledState::Behind);
        Self {
            node,
            line: format!("{node} {module}: {}: {}", found.state.name(), found.reason),
            failed_module: is_harmful.then(|| module.to_owned()),
            is_final: found.has_files && found.is_settled,
            is_settled: found.is_settled,
            is_skipped: found.is_skipped(),
        }
    }
}

fn count_machines(problems: &[ArrivalProblem<'_>]) -> String {
    let machines: BTreeSet<_> = problems.iter().map(|problem| problem.node).collect();
    counted(machines.len(), "machine", "machines")
}

fn warn_unconfirmed(problems: &[ArrivalProblem<'_>]) {
    if problems.is_empty() {
        return;
    }

    warn(problems.iter().take(MAX_NAMED).map(|problem| &problem.line));
    warn([format!(
        "the change is stored, but not confirmed on {}: to require confirmation, use \
         `quartermaster-mesh apply DIR --wait`",
        count_machines(problems)
    )]);
}

fn report_not_arrived(problems: &[ArrivalProblem<'_>], done: &ChangeOutcome) -> Exit {
    for problem in problems.iter().take(MAX_NAMED) {
        say(&format!("{}\n", escaped(&problem.line)));
    }

    let failed =
        problems.iter().filter_map(|problem| Some((problem.node, problem.failed_module.as_deref()?)));
    for hint in restore_hints(&done.before.declared(), &done.after, failed) {
        say(&format!("{}\n", escaped(&hint)));
    }

    let machines = count_machines(problems);
    if problems.iter().all(|problem| problem.is_final) {
        fail(&format!("the files were written, but the change is not healthy on {machines}"))
    } else {
        fail(&format!("the change has not arrived on {machines}"))
    }
}

/// Waits before the next status poll. Larger meshes are asked less often.
async fn pause(machines: usize) {
    tokio::time::sleep(Duration::from_millis(300 + machines as u64)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a status poll finds on a machine that should lose `app`.
    #[derive(Clone, Copy)]
    enum Seen {
        NotJoined,
        Disconnected,
        Silent,
        Starting,
        Removing,
        Failed,
        Removed,
    }

    use Seen::{Disconnected, Failed, NotJoined, Removed, Removing, Silent, Starting};

    fn view(seen: Seen) -> MachineView {
        let state = match seen {
            NotJoined | Disconnected | Silent => return MachineView::default(),
            Starting => return MachineView { is_online: true, is_starting: true, ..MachineView::default() },
            Removing => Some(PolledState::Waiting),
            Failed => Some(PolledState::Failed),
            Removed => None,
        };

        let found = state.map(|state| Finding {
            state,
            reason: String::new(),
            is_expected: false,
            is_settled: state == PolledState::Failed,
            is_leftover: true,
            has_files: false,
            repair: None,
        });
        let modules = found.into_iter().map(|found| ("app".to_owned(), found)).collect();
        MachineView { is_online: true, is_complete: true, modules, ..MachineView::default() }
    }

    /// The second at which the wait ends after status polls at these seconds, and how.
    fn end(status_polls: &[(u64, Seen)]) -> Option<(u64, &'static str)> {
        let nodes = BTreeSet::from(["web1".to_owned()]);
        let modules = ["app".to_owned()].into();
        let changed = [("app".to_owned(), nodes.clone())].into();
        let done = ChangeOutcome { changed, ..ChangeOutcome::default() };
        let members = Some(if matches!(status_polls, [(_, NotJoined)]) { BTreeSet::new() } else { nodes });
        let mut change_wait = SingleChangeWait {
            modules: &modules,
            done: &done,
            unchecked: UncheckedArgs::default(),
            members,
            answers: BTreeMap::new(),
        };

        status_polls.iter().find_map(|(second, seen)| {
            let views = [("web1".to_owned(), view(*seen))].into();
            let verdict = change_wait.judge(&views, Duration::from_secs(*second), matches!(seen, Silent))?;
            let how = match (verdict.faults.len(), verdict.warnings.len()) {
                (0, 0) => "confirmed",
                (0, _) => "unconfirmed",
                _ => "failed",
            };
            Some((*second, how))
        })
    }

    #[test]
    fn missed_poll_hides_no_failure() {
        assert_eq!(end(&[(0, Disconnected), (2, Failed)]), Some((2, "failed")));
        assert_eq!(end(&[(0, Removing), (9, Disconnected), (10, Failed)]), Some((10, "failed")));
        assert_eq!(end(&[(29, Removing), (31, Silent), (35, Failed)]), Some((35, "failed")));
        assert_eq!(end(&[(0, Failed), (40, Disconnected)]), Some((40, "failed")));
    }

    #[test]
    fn starting_client_is_awaited() {
        assert_eq!(end(&[(0, Starting), (5, Failed)]), Some((5, "failed")));
        assert_eq!(end(&[(0, Starting), (1, Removed)]), Some((1, "confirmed")));
        assert_eq!(end(&[(119, Starting), (120, Starting)]), Some((120, "failed")));
    }

    #[test]
    fn lasting_absence_is_a_warning() {
        assert_eq!(end(&[(0, NotJoined)]), Some((0, "unconfirmed")));
        assert_eq!(end(&[(2, Disconnected), (3, Disconnected)]), Some((3, "unconfirmed")));
        assert_eq!(end(&[(29, Silent), (30, Silent)]), Some((30, "unconfirmed")));
        assert_eq!(end(&[(5, Removing), (34, Silent), (35, Silent)]), Some((35, "unconfirmed")));
    }
}
