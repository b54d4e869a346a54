//! What the daemon and operators' commands ask of [`Rollout`]: reading the records of servers in service, repeating
//! their preflight checks, and controlling renewal.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_proto::choria::Identity;

use crate::broker::LinkHandle;
use crate::model::PreflightReason;
use crate::model::clock_skew::{ClockSkew, ClockSkewSummary};
use crate::model::conditions::RenewalCondition;
use crate::model::network::NetworkProblem;
use crate::model::skew_table::ClockSkews;
use crate::preflight::forecast::port::{Decider, PreflightPort};
use crate::servers::{Rollout, UnixMillis};
use crate::snapshot::SealedSnapshot;

impl Rollout {
    /// The table of servers with clock skew, which discovery fills.
    pub fn clock_skew_table(&self) -> Arc<ClockSkews> {
        Arc::clone(&self.clock_skews)
    }

    /// Removes a server from the table of clock skews whenever it answers on `link`.
    pub fn clear_clock_skew_on_answer(&self, link: &LinkHandle) {
        link.report_answers(&self.clock_skews);
    }

    /// Whether the records are in a cluster's bucket.
    pub fn shares_records(&self) -> bool {
        self.records.is_shared()
    }

    pub fn clock_skews(&self) -> ClockSkewSummary {
        self.clock_skews.summary(tokio::time::Instant::now().into_std())
    }

    pub fn clock_skew_of(&self, host: &Identity) -> Option<ClockSkew> {
        self.clock_skews.of(host, tokio::time::Instant::now().into_std())
    }

    /// Whether this server got a reprovision request, and its record allows a rollback.
    pub fn has_rollback_target(&self, host: &Identity) -> bool {
        self.records.rollback_target(host).is_some()
    }

    /// The server's stored snapshot with its facts, encrypted again for the operator's command that has asked for it.
    /// The error says why the facts can't be read.
    pub async fn snapshot(&self, host: &Identity) -> Result<Option<SealedSnapshot>, String> {
        self.forecaster.snapshot_for_command(host).await.map_err(|error| error.to_string())
    }

    /// Like [`Self::snapshot`], but for the server's latest attempt, even if that has failed.
    pub async fn latest_snapshot(&self, host: &Identity) -> Result<Option<SealedSnapshot>, String> {
        match self.forecaster.recent_snapshot(host) {
            Some(recent) => Ok(Some(recent)),
            None => self.snapshot(host).await,
        }
    }

    /// Notes that an operator has paused this instance, so that all instances take the next `resume` as the end of
    /// that pause.
    pub fn note_pause(&self) {
        self.canary.note_pause();
    }

    /// Ends an operator's pause or, without one, an automatic pause and a stop of renewal. In that case, it also allows
    /// the shutdowns that are withheld.
    ///
    /// `is_for_all` means that the command was sent to every instance. `sent_ms` is when it was sent, and identifies
    /// it, so that one instance doesn't clear failures because another has already ended the pause. Returns whether
    /// anything has changed, and whether that change is stored for the other instances.
    pub async fn resume(&self, is_for_all: bool, sent_ms: Option<u64>) -> (bool, Result<(), String>) {
        let is_paused = self.settings.control.state().paused.is_some_and(|pause| !pause.automatic);
        let is_other_paused =
            is_for_all && self.records.is_shared() && self.records.lock().orders().is_pause_ended_by(sent_ms);
        let has_allowed = !is_paused && !is_other_paused && self.allow_withheld_shutdowns();

        let (has_changed, stored) = self.canary.handle_resume(is_for_all, sent_ms).await;
        (has_changed || has_allowed, stored)
    }

    /// The names of these servers' records, which differ for a server that its configuration has renamed.
    pub fn with_recorded_names(&self, names: &[Identity]) -> BTreeSet<Identity> {
        let records = &self.records.lock().records;
        names.iter().map(|name| records.recorded_name(name).clone()).collect()
    }

    /// Deletes the stored configuration from a server's snapshot, so that the server can't be rolled back to it.
    pub fn discard_reply(&self, name: &Identity) {
        self.forecaster.discard_reply(name);
    }

    pub fn network_health_problems(&self) -> Vec<NetworkProblem> {
        self.records.network_health_problems()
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

    /// The servers whose preflight result has this reason, among those that have the configuration that we last sent.
    pub fn servers_with_reason(&self, reason: PreflightReason) -> Vec<Identity> {
        self.forecaster.with_reason(reason)
    }

    /// The servers that `quartermaster diff` or the health summary lists under this reason.
    ///
    /// Unlike `servers_with_reason`, this also matches the reason in the renewal forecast, which counts a rate-limited
    /// lookup as not checked yet.
    pub fn servers_listed_under(&self, reason: PreflightReason) -> BTreeSet<Identity> {
        self.forecaster.listed_under(reason)
    }

    /// The servers for which `quartermaster host` shows this reason among the conditions for their renewal.
    pub fn servers_with_condition(&self, reason: &str) -> BTreeSet<Identity> {
        self.forecaster.with_condition(reason)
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
    pub fn protection_of(&self, host: &Identity) -> (Option<String>, Option<String>) {
        let key = self.forecaster.proven_key(host).map(|key| key.to_string());
        (key, self.forecaster.protection(host))
    }

    /// What must be true for this server's renewal, as `quartermaster host` lists it.
    pub fn conditions_of(&self, host: &Identity) -> Vec<RenewalCondition> {
        self.forecaster.conditions(host)
    }

    /// What the latest preflight checks of these servers have found about their policies.
    pub fn policy_warnings_of<'a>(&self, hosts: impl IntoIterator<Item = &'a Identity>) -> Vec<String> {
        self.forecaster.policy_warnings(hosts)
    }

    /// Fetches the current facts of these servers, for their next preflight checks.
    pub async fn fetch_facts(&self, hosts: &[Identity]) {
        self.forecaster.fetch_facts(hosts).await;
    }

    /// A warning for each of these servers whose current facts were needed, but could not be read.
    pub fn stored_facts_warnings(&self, hosts: &[Identity]) -> Vec<String> {
        self.forecaster.stored_facts_warnings(hosts)
    }

    /// Sends the authorization check to these servers again.
    pub async fn recheck_authorization(&self, hosts: &[Identity], timeout: Duration) {
        self.renewal.recheck_authorization(hosts, timeout).await;
    }
}
