//! Reads a named unit together with its related units, and compares them with the record from before a change.
//!
//! Related units are those that are part of the named one, and those that require it. systemd stops and
//! restarts them along with it, so an action can break them while the named unit stays active.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::health::UnitCondition;

use super::state::{UnitState, problem};
use super::systemctl::{ShowError, Systemctl};
use crate::engine::database::{ExpectedUnit, SentJob, UnitFault, UnitRecord, UnitRole};

/// Maximum number of related units. Their names must fit into a machine's reply to a rollout.
const MAX_RELATED: usize = 128;
/// The properties that list the units which systemd stops with a unit.
const PARTS: &str = "ConsistsOf";
const DEPENDENTS: [&str; 3] = ["RequiredBy", "RequisiteOf", "BoundBy"];

/// Which related units are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FamilyScope {
    /// Those in the record, and the parts of a group.
    Recorded,
    All,
}

pub(super) struct FamilyMember {
    pub name: String,
    pub role: UnitRole,
    pub state: UnitState,
}

pub(super) struct UnitFamily {
    pub named: FamilyMember,
    pub related: Vec<FamilyMember>,
}

impl FamilyMember {
    /// The units that systemd stops with this one.
    pub(super) fn followers(&self, scope: FamilyScope) -> Vec<(String, UnitRole)> {
        let is_all = scope == FamilyScope::All;
        let role = if self.role == UnitRole::Dependent { UnitRole::Dependent } else { UnitRole::Part };

        let mut followers = Vec::new();
        if is_all || (role == UnitRole::Part && self.state.is_group()) {
            followers.extend(self.state.units(PARTS).map(|unit| (unit, role)));
        }
        if is_all {
            let dependents = DEPENDENTS.into_iter().flat_map(|property| self.state.units(property));
            followers.extend(dependents.map(|unit| (unit, UnitRole::Dependent)));
        }
        followers
    }

    /// The ID of its present run, if it is active.
    pub(super) fn active_run(&self) -> Option<String> {
        self.state.is_active().then(|| self.state.get("InvocationID").to_owned())
    }

    pub(super) fn has_lost_processes(&self, record: &UnitRecord) -> bool {
        let had_processes = record.expected.get(&self.name).is_some_and(|unit| unit.had_processes);
        had_processes && self.state.has_exited() && !self.state.has_processes()
    }

    /// The recorded fault, unless the unit has run or reloaded since, or an operator has reset or masked it.
    pub(super) fn fault<'a>(&self, record: &'a UnitRecord) -> Option<&'a UnitFault> {
        let fault = record.expected.get(&self.name)?.fault.as_ref()?;
        let now = self.state.mark();
        // systemd forgets the ID of an inactive unit that nothing refers to.
        let is_same_run = now.invocation.is_empty() || now.invocation == fault.seen.invocation;

        let lasts = if fault.is_reload {
            now.is_active && (now.changed_at == fault.seen.changed_at || self.has_rejected_reload())
        } else {
            let was_reset = fault.seen.has_failed && self.state.get("ActiveState") == "inactive";
            let is_down = !now.is_active || self.has_lost_processes(record);
            is_down && !was_reset && self.state.get("LoadState") == "loaded"
        };
        (is_same_run && lasts).then_some(fault)
    }

    pub(super) fn has_outage(&self, record: &UnitRecord) -> bool {
        self.fault(record).is_some_and(|fault| !fault.is_reload)
    }

    fn has_rejected_reload(&self) -> bool {
        !matches!(self.state.get("ReloadResult"), "" | "success")
    }

    /// `action_has_start` means that the action has `start`.
    pub(super) fn condition(&self, record: &UnitRecord, action_has_start: bool) -> UnitCondition {
        match self.fault(record) {
            Some(fault) => UnitCondition::Died(fault.reason.clone()),
            None => self.present_condition(record, action_has_start),
        }
    }

    /// The condition without a recorded fault.
    pub(super) fn present_condition(&self, record: &UnitRecord, action_has_start: bool) -> UnitCondition {
        if self.has_lost_processes(record) {
            return UnitCondition::Died(problem(&self.name, "has no running processes left"));
        }

        // A dependent that no other unit starts is not a service of the machine, but a job that somebody runs.
        let is_job = self.role == UnitRole::Dependent
            && ["WantedBy", "RequiredBy"].iter().all(|property| self.state.get(property).is_empty());
        let may_end =
            if self.role == UnitRole::Named { action_has_start } else { is_job || self.state.is_task() };
        match self.state.condition(&self.name, may_end) {
            UnitCondition::Stopped if is_job => UnitCondition::Finished,
            condition => condition,
        }
    }

    pub(super) fn outage(&self, reason: String) -> UnitFault {
        UnitFault { is_reload: false, reason, seen: self.state.mark() }
    }

    /// What the job has done to a unit in the record. `error` is that of `systemctl`.
    pub(crate) fn fault_after(
        &self,
        record: &UnitRecord,
        job: &SentJob,
        error: Option<&str>,
    ) -> Option<UnitFault> {
        let expected = record.expected.get(&self.name)?;
        let is_named = self.role == UnitRole::Named;
        let error = error.filter(|_| is_named);

        if let UnitCondition::Died(reason) = self.present_condition(record, job.is_started) {
            return Some(self.outage(reason));
        }

        if self.state.is_active() {
            let mark = self.state.mark();
            let was_reloaded = job.is_reload && mark.changed_at != expected.changed_at;
            let has_failed =
                (job.is_reload && error.is_some()) || (was_reloaded && self.has_rejected_reload());
            let reason = problem(&self.name, "could not be reloaded");
            return has_failed.then_some(UnitFault { is_reload: true, reason, seen: mark });
        }

        if let Some(error) = error {
            return Some(self.outage(problem(&self.name, &format!("could not be started ({error})"))));
        }

        let should_run = !is_named || job.before.is_active || expected.fault.is_some();
        let has_finished = self.role == UnitRole::Dependent && self.state.has_exited_cleanly();
        let is_at_rest = self.state.has_active_trigger || self.state.is_task() || has_finished;
        let is_down = should_run && self.state.is_inactive() && !is_at_rest;
        is_down.then(|| self.outage(problem(&self.name, "did not start again after the change")))
    }
}

impl UnitFamily {
    pub(super) async fn read(
        systemctl: Systemctl,
        name: &str,
        record: &UnitRecord,
        scope: FamilyScope,
    ) -> Result<Self, ShowError> {
        let named =
            FamilyMember { name: name.to_owned(), role: UnitRole::Named, state: systemctl.show(name).await? };
        let mut next: Vec<_> =
            record.expected.iter().map(|(unit, expected)| (unit.clone(), expected.role)).collect();
        next.extend(named.followers(scope));

        let mut family = Self { named, related: Vec::new() };
        while !next.is_empty() {
            let new = family.not_yet_read(std::mem::take(&mut next));
            let units: Vec<_> = new.iter().map(|(unit, _)| unit.as_str()).collect();
            let states = systemctl.show_all(&units).await?;

            for ((name, role), state) in new.into_iter().zip(states) {
                let member = FamilyMember { name, role, state };
                if !member.state.is_inactive() {
                    next.extend(member.followers(scope));
                }
                family.related.push(member);
            }
        }

        for FamilyMember { state, .. } in family.related.iter_mut().chain([&mut family.named]) {
            state.has_leftover_processes = state.has_exited() && state.is_group_populated();
            if state.is_inactive() {
                let triggers: Vec<_> = state.units("TriggeredBy").collect();
                let triggers: Vec<_> = triggers.iter().map(String::as_str).collect();
                state.has_active_trigger =
                    systemctl.show_all(&triggers).await?.iter().any(UnitState::is_active);
            }
        }
        Ok(family)
    }

    /// Those of these units that have not been read yet, as far as there is room. The first role of each counts.
    fn not_yet_read(&self, units: Vec<(String, UnitRole)>) -> Vec<(String, UnitRole)> {
        let mut new: Vec<(String, UnitRole)> = Vec::new();
        for (unit, role) in units {
            // The action may name an alias.
            let is_known = self.members().any(|member| member.name == unit || member.state.get("Id") == unit)
                || new.iter().any(|(other, _)| *other == unit);
            if !is_known && self.related.len() + new.len() < MAX_RELATED {
                new.push((unit, role));
            }
        }
        new
    }

    /// The named unit comes first.
    pub(super) fn members(&self) -> impl Iterator<Item = &FamilyMember> {
        std::iter::once(&self.named).chain(&self.related)
    }

    /// The condition of the named unit. A group is always active, so it only runs if one of its parts does.
    pub(super) fn condition(&self, record: &UnitRecord, action_has_start: bool) -> UnitCondition {
        let own = self.named.condition(record, action_has_start);
        if !self.named.state.is_group() || !matches!(own, UnitCondition::Running(_)) {
            return own;
        }

        let is_service = |member: &&FamilyMember| {
            member.role == UnitRole::Part && !member.state.is_group() && !member.state.is_task()
        };
        let mut parts: Vec<_> =
            self.related.iter().filter(is_service).map(|part| part.condition(record, false)).collect();
        let is_down = |part: &UnitCondition| matches!(part, UnitCondition::Died(_) | UnitCondition::Stopped);
        if !parts.iter().all(is_down) {
            return own;
        }

        parts.sort_by_key(|part| *part == UnitCondition::Stopped);
        parts.into_iter().next().unwrap_or(own)
    }

    /// Whether systemd has stopped a unit because one that it is bound to has died.
    pub(crate) fn was_stopped_by_crash(&self, member: &FamilyMember, record: &UnitRecord) -> bool {
        let is_cause = |other: &FamilyMember| {
            let died_at = other.state.time_of("ActiveExit");
            member.state.units("BindsTo").any(|unit| unit == other.state.get("Id"))
                && matches!(other.condition(record, false), UnitCondition::Died(_))
                && died_at.is_some()
                && member.state.time_of("ActiveExit") >= died_at
        };
        member.state.is_inactive() && self.members().any(is_cause)
    }

    /// The units that must run after the next action: those that run now, and those that the last one took down.
    pub(super) fn expected(&self, record: &UnitRecord) -> BTreeMap<String, ExpectedUnit> {
        let mut expected = BTreeMap::new();
        for member in self.members() {
            let fault = member.fault(record).filter(|fault| !fault.is_reload).cloned();
            let is_running = matches!(member.present_condition(record, false), UnitCondition::Running(_));

            if is_running || fault.is_some() || member.role == UnitRole::Named {
                let had_processes = record.expected.get(&member.name).is_some_and(|unit| unit.had_processes);
                let had_processes = if is_running { member.state.has_processes() } else { had_processes };
                let changed_at = member.state.mark().changed_at;
                expected.insert(
                    member.name.clone(),
                    ExpectedUnit { role: member.role, had_processes, changed_at, fault },
                );
            }
        }
        expected
    }
}
