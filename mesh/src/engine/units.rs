//! Restarts and reloads the units of systemd, and finds out whether they work afterwards.
//!
//! `job` carries out an action, `family` compares units with their state before it, `retry` starts those that it
//! has left down, and `crashes` judges restarts by systemd. This file has what the engine remembers between them.
//!
//! systemd refuses to start a unit more often than `StartLimitBurst` times in an interval, so a quick series
//! of changes could leave a service down. The engine therefore remembers its own starts, and waits for room.
//! A unit that has failed may have used up the limit by itself, and is reset before the engine starts it.

mod activity;
mod crashes;
mod family;
mod job;
mod retry;
mod state;
mod systemctl;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

pub(super) use job::{NotifyError, UnitJob};
use parking_lot::Mutex;
use quartermaster_mesh_proto::health::UnitCondition;
pub(super) use retry::UnitRetry;
pub(super) use systemctl::ShowError;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use self::activity::Activity;
use self::crashes::CrashWatch;
use self::family::{FamilyMember, FamilyScope, UnitFamily};
use self::job::wait_for;
use self::state::{UnitState, problem, time_span};
use self::systemctl::{Systemctl, SystemctlError};
use super::database::UnitRecord;
use super::program::ActionError;
use crate::logged::OrLog as _;

/// The longest wait for a start limit. Beyond that the action fails, and is tried again later.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Number of starts within a limit that are left to others, such as an operator.
const SPARE_STARTS: usize = 2;
/// If leaving them would mean a longer wait than this, the engine uses them itself.
const MAX_WAIT_FOR_SPARE_STARTS: Duration = Duration::from_secs(10);

/// The recent starts of a unit: the engine's own, and those by systemd.
#[derive(Default)]
struct UnitHistory {
    starts: VecDeque<Instant>,
    crashes: CrashWatch,
}

impl UnitHistory {
    /// Returns how long to wait for the next start if `burst` starts are allowed per `interval`. The start is
    /// counted, unless the wait is longer than [`MAX_WAIT`].
    fn reserve_start(&mut self, interval: Duration, burst: usize) -> Duration {
        let has_limit = burst > 0;
        self.starts.retain(|start| has_limit && start.elapsed() < interval);

        let mut wait = self.wait_for_room(interval, burst.saturating_sub(SPARE_STARTS));
        if wait > MAX_WAIT_FOR_SPARE_STARTS {
            wait = self.wait_for_room(interval, burst);
        }

        if wait <= MAX_WAIT {
            self.starts.push_back(Instant::now() + wait);
        }
        wait
    }

    /// The time until fewer than `allowed` starts are within the interval. One start is always allowed.
    fn wait_for_room(&self, interval: Duration, allowed: usize) -> Duration {
        let oldest = self.starts.len().checked_sub(allowed.max(1)).and_then(|at| self.starts.get(at));
        oldest.map_or(Duration::ZERO, |oldest| interval.saturating_sub(oldest.elapsed()))
    }
}

pub(super) struct UnitManager {
    systemctl: Systemctl,
    history: Mutex<BTreeMap<String, UnitHistory>>,
    pub activity: Activity,
}

/// A named unit and its related units at one moment.
pub(super) struct ObservedUnits {
    pub named: UnitCondition,
    pub related: BTreeMap<String, UnitCondition>,
    /// The record without the faults that have ended.
    pub record: UnitRecord,
}

/// The units that have died, when a module's files have just changed.
pub(super) struct DeadUnits {
    /// Why the named unit needs its action, even if none of its own files has changed.
    pub reason: Option<String>,
    pub record: UnitRecord,
}

impl UnitManager {
    pub(super) fn new(is_user: bool) -> Self {
        Self { systemctl: Systemctl { is_user }, history: Mutex::default(), activity: Activity::default() }
    }

    fn with_history<T>(&self, unit: &str, act: impl FnOnce(&mut UnitHistory) -> T) -> T {
        act(self.history.lock().entry(unit.to_owned()).or_default())
    }

    pub(crate) fn require_systemd(&self) -> Result<(), ActionError> {
        if self.systemctl.is_available() {
            Ok(())
        } else {
            Err(ActionError::Skipped("this machine does not run systemd".to_owned()))
        }
    }

    pub(crate) async fn reload_all(&self) -> Result<(), ActionError> {
        self.require_systemd()?;
        if !self.systemctl.may_reload_all() {
            return Err(ActionError::Skipped("only root may reload systemd".to_owned()));
        }
        self.systemctl.reload_all().await.map_err(|error| ActionError::Failed(error.to_string()))
    }

    /// Notifies `slow` if the stop takes long.
    pub(super) async fn stop(&self, unit: &str, slow: &Notify) -> Result<(), ActionError> {
        self.require_systemd()?;
        self.history.lock().remove(unit);
        if self.is_stopped(unit).await {
            return Ok(());
        }

        let stopped = wait_for(slow, self.systemctl.run("stop", unit)).await;
        stopped.map_err(|error| ActionError::Failed(error.to_string()))
    }

    /// Whether the unit is inactive or has failed. False if that can't be found out.
    pub(super) async fn is_stopped(&self, unit: &str) -> bool {
        self.systemctl.is_available()
            && self.systemctl.show(unit).await.is_ok_and(|state| state.is_inactive())
    }

    /// Whether the unit is inactive without having failed. False if that can't be found out.
    pub(super) async fn is_idle(&self, unit: &str) -> bool {
        self.systemctl.show(unit).await.is_ok_and(|state| state.get("ActiveState") == "inactive")
    }

    /// Whether the unit has no file. It may still be running.
    pub(super) async fn is_missing(&self, unit: &str) -> bool {
        self.try_is_missing(unit).await.unwrap_or(false)
    }

    /// Like [`Self::is_missing`], but fails if systemd doesn't say.
    pub(super) async fn try_is_missing(&self, unit: &str) -> Result<bool, ShowError> {
        Ok(self.systemctl.is_available() && self.systemctl.show(unit).await?.get("LoadState") == "not-found")
    }

    /// An ID that changes with each start of the unit; `None` if it isn't active.
    pub(super) async fn invocation(&self, unit: &str) -> Option<String> {
        let state = self.systemctl.show(unit).await.or_log("read the state of a unit")?;
        state.is_active().then(|| state.get("InvocationID").to_owned())
    }

    /// Waits until one more start leaves room within the unit's limit, and counts it.
    async fn wait_for_limit(&self, unit: &str, state: &UnitState) -> Result<(), ActionError> {
        let interval = time_span(state.get("StartLimitIntervalUSec"));
        let burst = state.get("StartLimitBurst").parse().unwrap_or(0_usize);
        let wait = self.with_history(unit, |history| history.reserve_start(interval, burst));

        if wait > MAX_WAIT {
            return Err(ActionError::Failed(format!(
                "the unit has reached its systemd start limit, which allows the next start in {} s",
                wait.as_secs()
            )));
        }
        sleep(wait).await;
        Ok(())
    }

    /// Makes systemd forget the failures of a unit, and with them the starts that count toward its limit. The
    /// same goes for the failed units that it requires, because systemd starts those with it.
    async fn reset(&self, member: &FamilyMember) {
        let FamilyMember { name, state, .. } = member;
        if state.needs_reset() {
            self.systemctl.run("reset-failed", name).await.or_log("reset a unit");
            self.with_history(name, |history| history.starts.clear());
        }
        if state.is_active() {
            return;
        }

        let required: Vec<_> = state.units("Requires").chain(state.units("BindsTo")).collect();
        let required: Vec<_> = required.iter().map(String::as_str).collect();
        let states = self.systemctl.show_all(&required).await.or_log("read the state of a unit");
        for (unit, state) in required.into_iter().zip(states.unwrap_or_default()) {
            if state.get("ActiveState") == "failed" {
                self.systemctl.run("reset-failed", unit).await.or_log("reset a unit");
            }
        }
    }

    /// Runs `systemctl VERB UNIT`, and doesn't let the start limit keep the unit down.
    async fn send(&self, verb: &str, unit: &str) -> Result<(), SystemctlError> {
        let systemctl = self.systemctl;
        let Err(error) = systemctl.run(verb, unit).await else { return Ok(()) };
        if !systemctl.show(unit).await.is_ok_and(|state| state.get("Result") == "start-limit-hit") {
            return Err(error);
        }

        // Others have used up the limit while the unit ran, and the restart has only stopped it.
        systemctl.run("reset-failed", unit).await?;
        systemctl.run("start", unit).await
    }

    /// Starts a unit that is down. One that has lost its processes is still active, and needs a restart.
    async fn start_again(&self, member: &FamilyMember) -> Result<(), SystemctlError> {
        self.reset(member).await;
        self.send(if member.state.is_active() { "restart" } else { "start" }, &member.name).await
    }

    /// Forgets the crashes of a unit up to this state.
    fn watch_from(&self, member: &FamilyMember) {
        self.with_history(&member.name, |history| history.crashes = CrashWatch::starting_at(&member.state));
    }

    fn has_crashed(&self, unit: &str) -> bool {
        self.history.lock().get(unit).is_some_and(|history| history.crashes.has_crashed(Instant::now()))
    }

    /// Corrects the present condition of a unit by its restarts since the last observation.
    async fn watch(&self, member: &FamilyMember, condition: UnitCondition) -> UnitCondition {
        let FamilyMember { name, state, .. } = member;
        let has_failed = match self.with_history(name, |history| history.crashes.run_to_look_up(state)) {
            Some(invocation) => self.systemctl.has_logged_failure(&invocation).await,
            None => false,
        };

        self.with_history(name, |history| {
            let now = Instant::now();
            history.crashes.update(state, has_failed, now);
            history.crashes.judge(name, condition, now)
        })
    }

    pub(super) async fn observe(
        &self,
        unit: &str,
        mut record: UnitRecord,
        action_has_start: bool,
    ) -> Result<ObservedUnits, ShowError> {
        let family = UnitFamily::read(self.systemctl, unit, &record, FamilyScope::Recorded).await?;

        let mut named = self.watch(&family.named, family.condition(&record, action_has_start)).await;
        // The action is skipped for such a unit.
        let is_outdated =
            family.named.state.get("NeedDaemonReload") == "yes" && !self.systemctl.may_reload_all();
        if is_outdated && matches!(named, UnitCondition::Running(_)) {
            named = UnitCondition::Unknown(
                "the unit file has changed, and only root may reload systemd".to_owned(),
            );
        }

        let mut related = BTreeMap::new();
        for member in family.related.iter().filter(|member| record.expected.contains_key(&member.name)) {
            related.insert(member.name.clone(), self.watch(member, member.condition(&record, false)).await);
        }

        for member in family.members() {
            if member.fault(&record).is_none()
                && let Some(expected) = record.expected.get_mut(&member.name)
            {
                expected.fault = None;
            }
        }
        Ok(ObservedUnits { named, related, record })
    }

    /// Finds out whether the named unit has died, or the last action has taken a related one down. A rollback
    /// also blames that action for the related units that have died since its job.
    pub(crate) async fn find_dead_units(
        &self,
        unit: &str,
        mut record: UnitRecord,
        action_has_start: bool,
        is_rollback: bool,
    ) -> Option<DeadUnits> {
        self.require_systemd().ok()?;
        let family = UnitFamily::read(self.systemctl, unit, &record, FamilyScope::Recorded).await;
        let family = family.or_log("read the state of a unit")?;

        for member in &family.related {
            let reason = match member.condition(&record, false) {
                _ if member.fault(&record).is_some() => continue,
                UnitCondition::Died(reason) if is_rollback => reason,
                _ if family.was_stopped_by_crash(member, &record) => {
                    problem(&member.name, "was stopped, because a unit that it is bound to has failed")
                }
                _ => continue,
            };
            if let Some(expected) = record.expected.get_mut(&member.name) {
                expected.fault = Some(member.outage(reason));
            }
        }

        let reason = match family.condition(&record, action_has_start) {
            UnitCondition::Died(reason) => Some(reason),
            _ => family.related.iter().find_map(|member| Some(member.fault(&record)?.reason.clone())),
        };
        Some(DeadUnits { reason, record })
    }
}
