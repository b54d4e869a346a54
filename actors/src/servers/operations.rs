//! What the daemon and operators' commands ask of [`ServerTracker`]: reading the records of servers in service, repeating
//! their preflight checks, and controlling renewal.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_proto::choria::Identity;

use crate::broker::LinkHandle;
use crate::model::clock_skew::{ClockSkew, ClockSkewSummary};
use crate::model::skew_table::ClockSkews;
use crate::preflight::forecast::port::{Decider, PreflightPort};
use crate::servers::store::bucket::SharedStoreError;
use crate::servers::{ServerTracker, UnixMillis};
use crate::snapshot::SealedSnapshot;
use crate::snapshot::store::FactsUnreadable;

/// What the command `resume` has done on this instance.
#[derive(Debug, Clone, Copy)]
pub struct Resumed {
    pub has_changed: bool,
    /// An operator's pause or the automatic one has ended.
    pub ended_pause: bool,
    /// Number of servers that no longer count toward the failure limit.
    pub cleared_failures: usize,
    pub allowed_shutdowns: usize,
    /// The failure limit still stops renewal.
    pub is_stopped: bool,
    /// Number of reprovision requests that are queued.
    pub requests: usize,
}

impl ServerTracker {
    /// The table of servers with clock skew, which discovery fills.
    pub fn clock_skew_table(&self) -> Arc<ClockSkews> {
        Arc::clone(&self.clock_skews)
    }

    /// Removes a server from the table of clock skews whenever it answers on `link`.
    pub fn clear_clock_skew_on_answer(&self, link: &LinkHandle) {
        link.clear_skews_on_answer(&self.clock_skews);
    }

    pub fn clock_skews(&self) -> ClockSkewSummary {
        self.clock_skews.summary(tokio::time::Instant::now().into_std())
    }

    pub fn clock_skew_of(&self, host: &Identity) -> Option<ClockSkew> {
        self.clock_skews.of(host, tokio::time::Instant::now().into_std())
    }

    /// Whether this server got a reprovision request, and its record allows a rollback.
    pub fn has_rollback_target(&self, host: &Identity) -> bool {
        self.store.rollback_target(host).is_some()
    }

    /// The server's stored snapshot with its facts, encrypted again for the operator's command that has asked for it.
    pub async fn snapshot(&self, host: &Identity) -> Result<Option<SealedSnapshot>, FactsUnreadable> {
        let snapshots = self.store.snapshots();
        let loaded = snapshots.load(host).await?;
        Ok(snapshots.for_command(host, loaded))
    }

    /// Like [`Self::snapshot`], without the facts that are stored separately.
    pub fn snapshot_without_facts(&self, host: &Identity) -> Option<SealedSnapshot> {
        let snapshots = self.store.snapshots();
        snapshots.for_command(host, snapshots.sealed(host))
    }

    /// Like [`Self::snapshot`], but for the server's latest attempt, even if that has failed.
    pub async fn latest_snapshot(&self, host: &Identity) -> Result<Option<SealedSnapshot>, FactsUnreadable> {
        let snapshots = self.store.snapshots();
        match snapshots.for_command(host, snapshots.recent(host)) {
            Some(recent) => Ok(Some(recent)),
            None => self.snapshot(host).await,
        }
    }

    /// Ends an operator's pause or, without one, an automatic pause and a stop of renewal. In that case, it also allows
    /// the shutdowns that are withheld.
    ///
    /// `is_for_all` means that the command was sent to every instance. `sent_ms` is when it was sent, and identifies
    /// it, so that one instance doesn't clear failures because another has already ended the pause. Returns what has
    /// changed, and whether that change is stored for the other instances.
    pub async fn resume(
        &self,
        is_for_all: bool,
        sent_ms: Option<u64>,
    ) -> (Resumed, Result<(), SharedStoreError>) {
        let pause = self.settings.control.state().paused;
        let is_paused = pause.as_ref().is_some_and(|pause| !pause.automatic);
        let is_other_paused =
            is_for_all && self.store.is_shared() && self.store.lock().orders().is_pause_ended_by(sent_ms);
        let failed = self.store.lock().renewal_tally().failed();

        let (has_changed, stored) = self.canary.handle_resume(is_for_all, sent_ms).await;
        let (allowed_shutdowns, shared) =
            if is_paused || is_other_paused { (0, Ok(())) } else { self.allow_withheld_shutdowns().await };

        let ended_pause = is_paused || (pause.is_some() && self.settings.control.state().paused.is_none());
        let state = self.store.lock();
        let resumed = Resumed {
            has_changed: has_changed || allowed_shutdowns > 0,
            ended_pause,
            cleared_failures: failed.saturating_sub(state.renewal_tally().failed()),
            allowed_shutdowns,
            is_stopped: state.reported_stop().is_some(),
            requests: state.records.requested().len(),
        };
        (resumed, stored.and(shared.map_err(SharedStoreError::Bucket)))
    }

    /// The names of these servers' records, which differ for a server that its configuration has renamed.
    pub fn with_recorded_names(&self, names: &[Identity]) -> BTreeSet<Identity> {
        let records = &self.store.lock().records;
        names.iter().map(|name| records.recorded_name(name).clone()).collect()
    }

    /// Repeats the stale preflight checks of these servers for at most `time`, and returns how many are left.
    ///
    /// We can't notice when a helper or an HTTP inventory changes its answers. With either, every result from before
    /// `since_ms` (Unix milliseconds) therefore counts as stale too.
    pub async fn refresh_preflight_since(
        &self,
        hosts: &BTreeSet<Identity>,
        since_ms: i64,
        time: Duration,
    ) -> usize {
        let since =
            if self.forecaster.uses_helper_or_http() { UnixMillis(since_ms) } else { UnixMillis::default() };
        self.forecaster.refresh_older(hosts, since, time).await
    }

    /// Gives all later calls of providers new processes, which have the current code and credentials.
    pub fn reload_providers(&self) {
        if let Some(programs) = self.forecaster.preflight_checker() {
            programs.reload_providers();
        }
    }

    /// Why the rules in use are not those in the files.
    pub async fn unapplied_rules(&self) -> Option<String> {
        self.forecaster.preflight_for_snapshots()?.unapplied_rules().await
    }

    /// Whether rules decide what servers get, and not a helper.
    pub fn has_rules(&self) -> bool {
        let decider = self.forecaster.preflight_for_snapshots().map(PreflightPort::decider);
        matches!(decider, Some(Decider::Rules | Decider::RulesOverHttp))
    }

    /// The verified host key of a server, and a sentence for operators that says in which cases it can be rolled back.
    pub fn host_key_and_rollback_note(&self, host: &Identity) -> (Option<String>, Option<String>) {
        let key = self.store.snapshots().verified_key(host).map(|key| key.to_string());
        (key, self.forecaster.rollback_note(host))
    }
}
