//! Tracks in a server's record which provider steps with `once: true` are done, and which are outstanding.
//!
//! Such a step must succeed once for each server, and is skipped at renewal. Because the record has this state, any
//! instance can skip, finish or report the step. `host/once.rs` reads and changes it. The state has its own version,
//! so that `bucket.rs` can keep the newer one when two instances write the same record.

use quartermaster_proto::choria::Identity;

use super::ServerStore;
use crate::servers::once::OnceSteps;
use crate::servers::record::{RecordEvent, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::time::UnixMillis;

impl ServerStore {
    /// Whether the configuration has a step of this name with `once: true`.
    pub(crate) fn runs_once(&self, step: &str) -> bool {
        self.settings.once_steps.contains(step)
    }

    pub(crate) fn has_once_steps(&self) -> bool {
        !self.settings.once_steps.is_empty()
    }

    pub(crate) fn once_steps(&self, host: &Identity) -> Option<OnceSteps> {
        self.lock().records.get(host)?.once.as_deref().cloned()
    }

    /// The names of all configured steps with `once: true`.
    pub(crate) fn once_step_names(&self) -> impl Iterator<Item = &str> {
        self.settings.once_steps.iter().map(String::as_str)
    }

    /// Since when the server's steps have been outstanding or, if that is unknown, when its previous provisioning
    /// started.
    ///
    /// The caller disregards older attempts in the journal, because they were for a machine that has been forgotten, or
    /// for steps that were undone.
    pub(crate) fn once_steps_since(&self, host: &Identity) -> Option<UnixMillis> {
        let state = self.lock();
        let record = state.records.get(host)?;
        match &record.once {
            Some(once) => Some(once.outstanding_since),
            None => Some(record.before_attempt().provisioning.as_ref()?.started),
        }
    }

    /// Changes the state of a server's `once` steps, and stores it with a higher version. Does nothing for a server
    /// without a record.
    pub(crate) fn change_once_steps(&self, host: &Identity, change: impl FnOnce(&mut OnceSteps)) {
        let state = &mut *self.lock_mut();
        let Some(record) = state.records.get(host) else { return };
        let old = record.once.clone().unwrap_or_default();
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return;
        }

        // The version is the current time, but rises even if the clock is behind.
        new.version = self.now_ms().max(UnixMillis(old.version.0.saturating_add(1)));
        if !new.outstanding().is_subset(old.outstanding()) {
            new.outstanding_since = new.version;
        }
        self.apply(state, host, RecordEvent::OnceStepsChanged(new));
    }

    /// The first step that is outstanding for this server although it is in service. Steps that are no longer
    /// configured don't count.
    pub(super) fn outstanding_step<'a>(
        &self,
        state: &'a TrackerState,
        host: &Identity,
    ) -> Option<&'a String> {
        let record = state.records.get(state.records.with_outstanding_steps().get(host)?)?;
        record.once.as_ref()?.outstanding().iter().find(|step| self.runs_once(step))
    }

    /// The servers in service that have an outstanding step, sorted by name.
    pub(crate) fn with_outstanding_steps(&self) -> Vec<Identity> {
        let state = self.lock();
        state
            .records
            .with_outstanding_steps()
            .iter()
            .filter(|host| self.outstanding_step(&state, host).is_some())
            .cloned()
            .collect()
    }
}

pub(super) fn steps_version(record: &ServerRecord) -> Option<UnixMillis> {
    record.once.as_ref().map(|once| once.version)
}

/// Copies the state of the `once` steps from our record into one that has arrived from the bucket, if that is at least
/// as new as a whole but has older steps.
///
/// This happens if the other instance wrote at the same time as we did, or runs an earlier release, which drops the
/// steps. Returns our state if the caller should write it to the bucket now, which is only needed if the two records
/// differ in their outstanding steps.
pub(super) fn carry_over_newer_steps(own: &ServerRecord, other: &mut ServerRecord) -> Option<Box<OnceSteps>> {
    // If `other` has no steps, either an earlier release has dropped them, or the server was forgotten and must run
    // them all again. They count as dropped only if both records say that the server has been in service.
    let is_same_server = other.once.is_some() || (own.has_served() && other.has_served());
    if other.version < own.version || steps_version(other) >= steps_version(own) || !is_same_server {
        return None;
    }

    let outstanding_steps =
        |record: &ServerRecord| record.once.as_ref().map_or_default(|once| once.outstanding().clone());
    let has_other_outstanding = outstanding_steps(other) != outstanding_steps(own);
    other.once.clone_from(&own.once);

    // A write must not interfere with a running attempt, or replace the record's encrypted part if we can't decrypt
    // it. `sealed` is only set in that case.
    let is_at_rest = !other.phase().is_under_way() && other.sealed.is_none();
    own.once.clone().filter(|_| has_other_outstanding && is_at_rest)
}
