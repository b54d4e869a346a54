//! Starts the units again that an action of the engine has left down, for a limited time and with backoff.
//!
//! After each job, its units are watched until they have lasted from one observation to the next. One that dies
//! before that is retried, because the cause may pass, as when its database is away. The engine never retries a
//! `Type=oneshot` unit, or one that somebody has stopped, killed, masked or reset.

use std::collections::BTreeMap;

use quartermaster_common::clock::now;
use quartermaster_mesh_proto::health::UnitCondition;
use quartermaster_mesh_proto::plan::OnChange;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::UnitManager;
use super::family::{FamilyMember, FamilyScope, UnitFamily};
use super::job::{NotifyError, SETTLE_TIME, SaveRecord, store, wait_for};
use super::state::problem;
use crate::engine::database::{UnitRecord, UnitWatch};
use crate::logged::OrLog as _;

/// For how many seconds after a job its units are retried.
const RETRY_SECONDS: i64 = 15 * 60;
/// Seconds between two observations, and the shortest delay before a retry.
const OBSERVE_SECONDS: i64 = 10;
const MAX_DELAY_SECONDS: i64 = 60;

/// What an observation says about a watched unit.
#[derive(Debug, PartialEq, Eq)]
enum Recovery {
    /// It has lasted, has finished its work, or is not the engine's to start.
    Over,
    /// It has only just started, or systemd is working on it.
    Open,
    Down(String),
}

impl UnitWatch {
    /// Watches the units of a job that has just ended.
    pub(super) fn begin(family: &UnitFamily, record: &UnitRecord, is_started: bool, now: i64) -> Self {
        let watched = family.members().filter(|member| record.expected.contains_key(&member.name));
        let runs = watched.map(|member| (member.name.clone(), member.active_run())).collect();
        Self { began_at: now, retried_at: now, observed_at: now, is_started, runs }
    }

    /// A clock that was set back doesn't postpone the observation.
    pub(crate) fn is_due(&self, now: i64) -> bool {
        !(0..OBSERVE_SECONDS).contains(&now.saturating_sub(self.observed_at))
    }

    fn has_expired(&self, now: i64) -> bool {
        now.saturating_sub(self.began_at).saturating_abs() > RETRY_SECONDS
    }

    /// Each delay is as long as all earlier ones together.
    fn may_retry(&self, now: i64) -> bool {
        let delay = self.retried_at.saturating_sub(self.began_at).clamp(OBSERVE_SECONDS, MAX_DELAY_SECONDS);
        !(0..delay).contains(&now.saturating_sub(self.retried_at))
    }

    fn recovery(&self, family: &UnitFamily, member: &FamilyMember, record: &UnitRecord) -> Recovery {
        let FamilyMember { name, state, .. } = member;
        let Some(last_run) = self.runs.get(name) else { return Recovery::Over };
        if state.get("Type") == "oneshot" || state.get("LoadState") != "loaded" || state.was_killed() {
            return Recovery::Over;
        }
        if state.job().is_some() || !(state.is_active() || state.is_inactive()) {
            return Recovery::Open;
        }

        match member.condition(record, self.is_started) {
            UnitCondition::Died(reason) if state.is_inactive() || member.has_lost_processes(record) => {
                Recovery::Down(reason)
            }
            _ if family.was_stopped_by_crash(member, record) => {
                Recovery::Down(problem(name, "was stopped, because a unit that it is bound to has failed"))
            }
            _ if member.active_run().is_some_and(|run| Some(&run) != last_run.as_ref()) => Recovery::Open,
            _ => Recovery::Over,
        }
    }

    /// Records the outages of related units that have begun since the last observation, so that the next job starts
    /// those units again.
    pub(super) fn record_outages(&self, family: &UnitFamily, record: &mut UnitRecord, now: i64) {
        for member in family.related.iter().filter(|_| !self.has_expired(now)) {
            if self.recovery(family, member, record) != Recovery::Over
                && !member.has_outage(record)
                && let UnitCondition::Died(reason) = member.condition(record, false)
            {
                record.set_fault(&member.name, Some(member.outage(reason)));
            }
        }
    }

    /// Takes an observation, and returns the units to start now. A new outage is only recorded, so that a
    /// rollout sees it before a retry hides it.
    fn observe<'a>(
        &mut self,
        family: &'a UnitFamily,
        record: &mut UnitRecord,
        now: i64,
    ) -> Vec<&'a FamilyMember> {
        let found: Vec<_> =
            family.members().map(|member| (member, self.recovery(family, member, record))).collect();
        // Starting a unit would also start those that it requires.
        let stays_down = |(other, recovery): &&(&FamilyMember, Recovery)| {
            *recovery == Recovery::Over && other.state.is_inactive() && !other.state.has_active_trigger
        };
        let excluded: Vec<_> = found
            .iter()
            .filter(stays_down)
            .flat_map(|(other, _)| other.followers(FamilyScope::All))
            .collect();

        let mut runs = BTreeMap::new();
        let mut down = Vec::new();
        for (member, recovery) in found {
            let is_excluded = excluded.iter().any(|(name, _)| *name == member.name);
            match recovery {
                Recovery::Over => continue,
                _ if is_excluded => continue,
                Recovery::Open => {}
                Recovery::Down(_) if member.has_outage(record) => down.push(member),
                Recovery::Down(reason) => record.set_fault(&member.name, Some(member.outage(reason))),
            }
            runs.insert(member.name.clone(), member.active_run());
        }

        self.runs = runs;
        self.observed_at = now;
        if self.may_retry(now) { down } else { Vec::new() }
    }
}

/// One observation of the units of an earlier job, with a retry if that is due.
pub(in crate::engine) struct UnitRetry<'a> {
    pub units: &'a UnitManager,
    /// The unit that the job named.
    pub unit: &'a str,
    pub record: UnitRecord,
    pub save: SaveRecord<'a>,
    /// Notified when systemd takes long.
    pub slow: &'a Notify,
}

impl UnitRetry<'_> {
    /// Returns whether it has tried to start a unit.
    pub(crate) async fn run(mut self) -> Result<bool, NotifyError> {
        let Some(mut watch) = self.record.watch.clone() else { return Ok(false) };
        // The result of a job that is still open begins a new watch.
        if watch.has_expired(now().seconds()) || self.record.job.is_some() {
            self.record.watch = None;
            return store(self.save, self.unit, &self.record).await.map(|()| false);
        }

        let family = self.read().await?;
        let down = watch.observe(&family, &mut self.record, now().seconds());
        if !down.is_empty() {
            wait_for(self.slow, self.start_all(&down, &mut watch)).await?;
            watch.retried_at = now().seconds();
            watch.observed_at = watch.retried_at;
        }

        self.record.watch = Some(watch).filter(|watch| !watch.runs.is_empty());
        store(self.save, self.unit, &self.record).await?;
        Ok(!down.is_empty())
    }

    async fn start_all(&mut self, down: &[&FamilyMember], watch: &mut UnitWatch) -> Result<(), NotifyError> {
        let action = OnChange::Restart { unit: self.unit.to_owned(), start: true };
        let _running = self.units.activity.begin(&action);

        for member in down {
            let run = self.start(member, watch.is_started).await?;
            // The other units depend on the named one.
            let is_named_unit_down = run.is_none() && member.name == self.unit;
            watch.runs.insert(member.name.clone(), run);
            if is_named_unit_down {
                break;
            }
        }
        Ok(())
    }

    /// Starts a unit and records the result. Returns the ID of its run if it is active.
    async fn start(&mut self, old: &FamilyMember, is_started: bool) -> Result<Option<String>, NotifyError> {
        let name = &old.name;
        tracing::info!(unit = name, "starting a unit again that is down after a change");
        self.record.expect_reset(name);
        store(self.save, self.unit, &self.record).await?;
        let has_failed = self.units.start_again(old).await.or_log("start a unit again").is_none();

        sleep(SETTLE_TIME).await;
        let family = self.read().await?;
        let Some(member) = family.members().find(|member| member.name == *name) else { return Ok(None) };
        self.units.watch_from(member);

        let reason = match member.present_condition(&self.record, is_started) {
            UnitCondition::Died(reason) => Some(reason),
            _ if !has_failed || !member.state.is_inactive() => None,
            _ if member.state.was_stopped_after(&old.state.mark()) => None,
            _ => Some(problem(name, "did not start again after the change")),
        };
        self.record.set_fault(name, reason.map(|reason| member.outage(reason)));
        Ok(member.active_run())
    }

    async fn read(&self) -> Result<UnitFamily, NotifyError> {
        Ok(UnitFamily::read(self.units.systemctl, self.unit, &self.record, FamilyScope::Recorded).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::super::state::tests::state;
    use super::*;
    use crate::engine::database::UnitRole;

    const RUNNING: &str = "LoadState=loaded ActiveState=active InvocationID=1";
    const FAILED: &str = "LoadState=loaded ActiveState=failed Result=exit-code InvocationID=1";

    /// `app` and `web`, which requires it.
    fn family([app, web]: [&str; 2]) -> UnitFamily {
        let member =
            |name: &str, role, text: &str| FamilyMember { name: name.to_owned(), role, state: state(text) };
        UnitFamily {
            named: member("app", UnitRole::Named, &format!("{app} RequiredBy=web")),
            related: vec![member("web", UnitRole::Dependent, &format!("{web} WantedBy=all"))],
        }
    }

    /// Both units run after a job at second 0. Returns the seconds at which each is started, if `states` has
    /// their states at a second.
    fn retries(states: impl Fn(i64) -> [&'static str; 2]) -> [Vec<i64>; 2] {
        let first = family([RUNNING; 2]);
        let mut record =
            UnitRecord { expected: first.expected(&UnitRecord::default()), ..UnitRecord::default() };
        let mut watch = UnitWatch::begin(&first, &record, false, 0);

        let mut started = [Vec::new(), Vec::new()];
        for now in 0..2_000 {
            if !watch.is_due(now) || watch.has_expired(now) {
                continue;
            }
            for member in watch.observe(&family(states(now)), &mut record, now) {
                started[usize::from(member.name == "web")].push(now);
                watch.retried_at = now;
            }
        }
        started
    }

    #[test]
    fn delays_grow_and_end_after_15_minutes() {
        let expected: Vec<_> = [20, 40].into_iter().chain((80..=860).step_by(60)).collect();
        assert_eq!(retries(|_| [FAILED, RUNNING]), [expected.clone(), vec![]]);
        assert_eq!(retries(|_| [RUNNING, FAILED]), [vec![], expected]);
    }

    #[test]
    fn unit_that_has_lasted_is_left_alone() {
        assert_eq!(retries(|now| if now <= 10 { [RUNNING; 2] } else { [FAILED; 2] }), [[0; 0]; 2]);
    }

    #[test]
    fn unit_is_not_started_through_another() {
        for app in [
            "LoadState=loaded ActiveState=failed Result=exit-code Type=oneshot",
            "LoadState=masked ActiveState=failed Result=exit-code",
            "LoadState=loaded ActiveState=inactive",
            "LoadState=loaded ActiveState=failed Result=signal ExecMainCode=2 ExecMainStatus=9",
        ] {
            assert_eq!(retries(|_| [app, FAILED]), [[0; 0]; 2], "{app}");
        }
    }
}
