//! Sends a restart or reload to systemd as a job, and follows that job to its result.
//!
//! The engine never interrupts a job, and never repeats one that systemd has accepted. The job is recorded before
//! it is sent, so this also holds if the job restarts the engine itself. Units that it leaves down are passed on
//! to `retry`.

use std::pin::pin;
use std::time::Duration;

use futures::future::BoxFuture;
use quartermaster_common::clock::now;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::health::UnitCondition;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::UnitManager;
use super::family::{FamilyMember, FamilyScope, UnitFamily};
use super::state::UnitState;
use super::systemctl::{ShowError, SystemctlError};
use crate::engine::database::{DatabaseError, SentJob, UnitMark, UnitRecord, UnitWatch};
use crate::engine::program::ActionError;
use crate::logged::OrLog as _;

/// After waiting this long for systemd, the job is reported as slow.
const SLOW_JOB: Duration = Duration::from_secs(10);
/// How long units must keep running before their job counts as a success.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The shortest and the longest pause between two looks at a running job.
const MIN_POLL: Duration = Duration::from_millis(100);
const MAX_POLL: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub(in crate::engine) enum NotifyError {
    #[error(transparent)]
    Action(#[from] ActionError),
    /// Nothing was sent, and nothing has failed.
    #[error(transparent)]
    Postponed(#[from] ShowError),
}

fn failed(reason: String) -> NotifyError {
    ActionError::Failed(reason).into()
}

/// Writes the record of the unit to the database.
pub(in crate::engine) type SaveRecord<'a> =
    &'a (dyn Fn(UnitRecord) -> BoxFuture<'static, Result<(), DatabaseError>> + Sync);

pub(super) async fn store(save: SaveRecord<'_>, unit: &str, record: &UnitRecord) -> Result<(), NotifyError> {
    let saved = save(record.clone()).await;
    saved.map_err(|error| failed(format!("could not record the systemd job of {unit}: {}", causes(&error))))
}

/// A pending restart or reload.
pub(in crate::engine) struct UnitJob<'a> {
    pub units: &'a UnitManager,
    /// With its type, such as `.service`.
    pub unit: &'a str,
    pub is_restart: bool,
    /// Start the unit if it is stopped. Otherwise it reads its files when somebody else starts it.
    pub start: bool,
    /// The module and the number of the pending action.
    pub module: &'a str,
    pub number: u64,
    pub record: UnitRecord,
    pub save: SaveRecord<'a>,
    /// Notified when systemd takes long.
    pub slow: &'a Notify,
}

/// Waits for systemd without a limit, and notifies `slow` if that takes long.
pub(super) async fn wait_for<T>(slow: &Notify, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Ok(result) = timeout(SLOW_JOB, &mut work).await {
        return result;
    }

    slow.notify_one();
    work.await
}

async fn pause(began: Instant) {
    sleep((began.elapsed() / 4).clamp(MIN_POLL, MAX_POLL)).await;
}

/// Whether systemd has accepted the job: the unit still has it, or is no longer as it was.
fn is_accepted(job: &SentJob, state: &UnitState) -> bool {
    state.job().is_some() || state.mark() != job.before
}

impl UnitJob<'_> {
    /// Can be repeated. Once the job is delivered, this only returns whether its units have recovered.
    pub(crate) async fn run(mut self) -> Result<(), NotifyError> {
        self.units.require_systemd()?;
        self.resume().await?;

        if self.record.delivered.get(self.module).is_some_and(|number| *number >= self.number) {
            let family = self.read(FamilyScope::Recorded).await?;
            let fault = family.members().find_map(|member| member.fault(&self.record));
            return fault.map_or(Ok(()), |fault| Err(failed(fault.reason.clone())));
        }

        self.prepare().await?;
        let family = self.read(FamilyScope::All).await?;
        if let Some(watch) = self.record.watch.clone() {
            watch.record_outages(&family, &mut self.record, now().seconds());
        }

        let Some(verb) = self.verb(&family) else {
            self.record.expected.clear();
            self.record.watch = None;
            return self.store().await;
        };

        let state = &family.named.state;
        let is_reload = verb != "restart" && !self.is_restart && state.is_active();

        // A unit that was already in a crash loop says nothing about the change.
        let mut expected = family.expected(&self.record);
        expected
            .retain(|name, unit| name == self.unit || unit.fault.is_some() || !self.units.has_crashed(name));
        self.record.expected = expected;

        let before = if is_reload { state.mark() } else { self.prepare_start(&family.named).await? };
        let job = SentJob {
            module: self.module.to_owned(),
            number: self.number,
            is_reload,
            is_started: self.start,
            before,
        };
        self.record.job = Some(job.clone());
        self.store().await?;

        let sent = wait_for(self.slow, self.units.send(verb, self.unit)).await;
        self.finish(job, sent.err()).await
    }

    /// Follows a job that an earlier run of the engine has sent, for whichever module.
    async fn resume(&mut self) -> Result<(), NotifyError> {
        let Some(job) = self.record.job.clone() else { return Ok(()) };

        if is_accepted(&job, &self.units.systemctl.show(self.unit).await?) {
            // The record keeps a failure for the job's module.
            self.finish(job, None).await.or_log("wait for a systemd job from the engine's previous run");
        }
        self.record.job = None;
        Ok(())
    }

    /// Waits for the job that the unit already has, and makes sure that systemd knows the unit's current file.
    async fn prepare(&self) -> Result<(), NotifyError> {
        let systemctl = self.units.systemctl;
        let mut state = systemctl.show(self.unit).await?;

        // A unit that has yet to start will read the new files, and so will the next run of a task.
        let needs_action = self.start || !(state.is_inactive() || state.is_task());
        if let Some(job) = state.job().filter(|_| needs_action).map(str::to_owned) {
            let began = Instant::now();
            let ended = async {
                loop {
                    pause(began).await;
                    let state = systemctl.show(self.unit).await?;
                    if state.job() != Some(&job) {
                        return Ok::<_, ShowError>(state);
                    }
                }
            };
            state = wait_for(self.slow, ended).await?;
        }

        if state.get("NeedDaemonReload") == "yes" {
            self.units.reload_all().await?;
            state = systemctl.show(self.unit).await?;
        }
        if state.get("LoadState") == "not-found" {
            return Err(failed(format!("the unit {} does not exist", self.unit)));
        }
        Ok(())
    }

    /// Returns `None` if the unit is to be left alone.
    fn verb(&self, family: &UnitFamily) -> Option<&'static str> {
        let state = &family.named.state;
        let start = match family.condition(&self.record, false) {
            // This change may repair it. One that has lost its processes is still active, but can't reload.
            UnitCondition::Died(_) if state.has_exited() && !state.is_group() => return Some("restart"),
            UnitCondition::Stopped | UnitCondition::Finished if !self.start => return None,
            UnitCondition::Changing if !self.start && state.get("ActiveState") == "deactivating" => {
                return None;
            }
            UnitCondition::Died(_) | UnitCondition::Changing => true,
            _ => self.start,
        };

        Some(match (self.is_restart, start) {
            (true, true) => "restart",
            (true, false) => "try-restart",
            (false, true) => "reload-or-restart",
            (false, false) => "reload",
        })
    }

    /// Makes sure that the unit's start limit allows a start. Returns the state of the unit after that.
    async fn prepare_start(&mut self, named: &FamilyMember) -> Result<UnitMark, NotifyError> {
        if !named.state.needs_reset() {
            self.units.wait_for_limit(self.unit, &named.state).await?;
            self.units.reset(named).await;
            return Ok(named.state.mark());
        }

        // After the reset, only the record tells this unit from one that somebody has stopped.
        if let UnitCondition::Died(reason) = named.condition(&self.record, false) {
            self.record.set_fault(self.unit, Some(named.outage(reason)));
            self.record.expect_reset(self.unit);
            self.store().await?;
        }
        self.units.reset(named).await;

        let state = self.units.systemctl.show(self.unit).await?;
        self.units.wait_for_limit(self.unit, &state).await?;
        Ok(state.mark())
    }

    /// Waits for the rest of the job, and records its result. `error` is that of `systemctl`.
    async fn finish(&mut self, job: SentJob, error: Option<SystemctlError>) -> Result<(), NotifyError> {
        let first = wait_for(self.slow, self.read_until_known()).await;
        let state = &first.named.state;
        if let Some(error) = error.as_ref().filter(|_| !is_accepted(&job, state)) {
            self.record.job = None;
            self.store().await?;
            return Err(failed(error.to_string()));
        }

        // If `systemctl` was killed or lost its connection, only the units can tell the result.
        let is_still_running = state.job().is_some() && state.restarts() == 0 && !state.has_failed();
        let error =
            error.filter(|error| !error.was_killed && !is_still_running).map(|error| error.to_string());

        let mut ended = wait_for(self.slow, self.wait_for_jobs(first)).await;
        if error.is_none() && ended.named.state.is_active() {
            ended = wait_for(self.slow, self.start_related(ended)).await;
        }
        for member in ended.members() {
            self.units.watch_from(member);
        }

        sleep(SETTLE_TIME).await;
        let later = wait_for(self.slow, self.read_until_known()).await;
        let failure = self.judge(&later, &job, error).await;

        self.record.watch = Some(UnitWatch::begin(&later, &self.record, job.is_started, now().seconds()));
        self.record.job = None;
        self.record.delivered.insert(job.module, job.number);
        self.store().await?;
        failure.map_or(Ok(()), |reason| Err(failed(reason)))
    }

    /// Records which units the job has broken. Returns the first failure.
    async fn judge(&mut self, family: &UnitFamily, job: &SentJob, error: Option<String>) -> Option<String> {
        // An operator has stopped the unit meanwhile, and the others with it.
        if family.named.state.was_stopped_after(&job.before) {
            self.record.expected.clear();
            return None;
        }

        let mut failure = None;
        for member in family.members() {
            let fault = member.fault_after(&self.record, job, error.as_deref());
            let Some(expected) = self.record.expected.get_mut(&member.name) else { continue };
            failure = failure.or_else(|| Some(fault.as_ref()?.reason.clone()));
            expected.fault = fault;

            let condition = member.condition(&self.record, job.is_started);
            if let UnitCondition::Died(reason) = self.units.watch(member, condition).await {
                failure.get_or_insert(reason);
            }
        }
        failure.or(error)
    }

    /// `systemctl` doesn't wait for the jobs that systemd has added for related units. A start that follows a
    /// crash is no longer part of the action.
    async fn wait_for_jobs(&self, first: UnitFamily) -> UnitFamily {
        let is_busy = |member: &FamilyMember| {
            let has_crashed = member.state.has_failed()
                || first
                    .members()
                    .any(|old| old.name == member.name && old.state.restarts() < member.state.restarts());
            member.state.job().is_some() && !has_crashed && self.record.expected.contains_key(&member.name)
        };
        if !first.members().any(is_busy) {
            return first;
        }

        let began = Instant::now();
        loop {
            pause(began).await;
            let family = self.read_until_known().await;
            if !family.members().any(is_busy) {
                return family;
            }
        }
    }

    /// Starts the related units that an earlier action took down, or that this one drove into their start limit.
    async fn start_related(&self, family: UnitFamily) -> UnitFamily {
        let is_down = |member: &&FamilyMember| {
            let state = &member.state;
            // A crash loop that ends at the limit keeps the result of its last run.
            let is_limited = state.get("Result") == "start-limit-hit"
                || (state.get("ActiveState") == "failed" && state.restarts() > 0);
            member.has_outage(&self.record) || (is_limited && self.record.expected.contains_key(&member.name))
        };
        let down: Vec<_> = family.related.iter().filter(is_down).collect();
        if down.is_empty() {
            return family;
        }

        for member in down {
            // One may have been started by another meanwhile. A failure shows in the unit's state.
            self.units.start_again(member).await.or_log("start a unit again");
        }
        self.read_until_known().await
    }

    async fn read(&self, scope: FamilyScope) -> Result<UnitFamily, ShowError> {
        UnitFamily::read(self.units.systemctl, self.unit, &self.record, scope).await
    }

    async fn read_until_known(&self) -> UnitFamily {
        loop {
            if let Some(family) = self.read(FamilyScope::Recorded).await.or_log("wait for a systemd job") {
                return family;
            }
            sleep(MAX_POLL).await;
        }
    }

    async fn store(&self) -> Result<(), NotifyError> {
        store(self.save, self.unit, &self.record).await
    }
}
