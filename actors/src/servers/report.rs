//! Reports on the canary rollout and on credential expiry, for operator commands and for the metrics. Reports never
//! change a server's record.
//!
//! [`ServerTracker::view`] has the figures, and `summarize` explains those about credentials. Messages have three levels:
//! *obstacles* stop provisioning, *warnings* include the obstacles and need a fix, and *advice* can wait.

use std::collections::BTreeSet;
use std::time::Duration;

use quartermaster_common::text::counted;
use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::time::{DAY, UnixSeconds, summary_lifetime};
use super::{ServerTracker, seconds};
use crate::canary::limit::CanaryPause;
use crate::model::{
    CredentialsView, EXPIRY_DAYS, OwnCredential, RENEW_CREDENTIALS_FIX, TrackerView, VAULT_CA, expiry_fix,
};
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::store::ServerStore;
use crate::vault::CA_CERTIFICATE;

const REPORT_EVERY: Duration = Duration::from_secs(2);
/// Number of weeks for which expiries are counted.
const WEEKS: usize = 53;
/// Number of servers that [`TrackerView::not_serving`] names.
const MAX_NOT_SERVING: usize = 50;
/// How long before its expiry a credential of our own is warned about, in seconds.
const WARN_BEFORE: i64 = 30 * 86_400;

impl TrackerState {
    /// Whether the server's credentials expire within this time, the server is out of service, or its credentials
    /// expired while it was absent and it won't enter provisioning mode by itself.
    pub(crate) fn needs_renewal_within(
        &self,
        record: &ServerRecord,
        within: Duration,
        now: UnixSeconds,
    ) -> bool {
        // Unlike the record's method of this name, this ignores records that predate a restore from a backup.
        ServerStore::is_stuck_out_of_service(self, record, now)
            || self.is_locked_out(record, now)
            || (record.credential.has_expired(now + within) && record.phase() != RecordPhase::Absent)
    }
}

/// A credential on which this instance depends: one of its own tokens or certificates, or a CA.
struct CredentialLifetime {
    /// The credential's name in messages.
    what: String,
    /// Seconds until it expires; negative afterwards.
    left: i64,
    /// The fix that messages suggest.
    fix: &'static str,
}

/// The last summary of the servers' credentials.
pub(crate) struct CachedCredentials {
    /// The generation of the records from which the summary was computed. It grows whenever a record changes.
    generation: u64,
    /// Until this time, the summary is reused even if records change.
    fresh_until: Instant,
    summary: CredentialsView,
    /// The renewals per hour that the servers need.
    needed_renewals: f64,
}

/// Formats a number of seconds without its sign.
fn span(seconds: i64) -> String {
    rounded(Duration::from_secs(seconds.unsigned_abs()))
}

impl ServerTracker {
    /// The current figures of the canary rollout and of renewal.
    pub fn view(&self) -> TrackerView {
        let digest = self.store.digest();
        let canary = &self.settings.canary;
        let now = self.store.now_ms();
        let state = &*self.store.lock();
        let revision = state.records.canary_limits().latest(&digest);
        let (credentials, _) = self.cached_summary(state);

        // During an automatic pause: the lost servers of the revision that has caused it.
        let not_serving = match state.canary_pause(&digest, now) {
            Some(applied) => {
                applied.canary_limit.lost().take(MAX_NOT_SERVING).map(|(host, _)| host.to_string()).collect()
            }
            None => Vec::new(),
        };
        // How many servers may be unconfirmed at once.
        let limit = match state.records.canary_limits().get(&revision) {
            Some(canary_limit) => canary_limit.limit(now, canary),
            None => canary.initial_limit(),
        };

        // Each unconfirmed new server holds a slot, which in a cluster comes from a shared governor. Renewals
        // take no slots, but their servers are unconfirmed too.
        let under_way = state.records.awaited_records().filter(|(_, record)| record.phase().is_under_way());
        let renewing =
            under_way.filter(|(_, record)| record.slot.is_none() && record.is_in_renewal()).count();

        TrackerView {
            limit: canary.is_enabled().then_some(limit),
            // The governor's last count also includes slots that no record here names yet.
            unconfirmed: state.records.slots().len().max(state.governor.used) + renewing,
            not_serving,
            requested: state.records.requested().len(),
            renewal_held: self.fleet_wait_reason(state, &digest, &credentials),
            is_partial: self.settings.is_partial,
            has_admission: self.store.has_admission_section(),
            pending_after_call: state
                .records
                .awaited_records()
                .filter(|(_, record)| record.is_pending_admission())
                .count(),
            revision,
            credentials,
        }
    }

    /// Why renewal is slowed down or stopped.
    fn fleet_wait_reason(
        &self,
        state: &TrackerState,
        digest: &str,
        credentials: &CredentialsView,
    ) -> Option<String> {
        if let Some(stop) = state.reported_stop() {
            return Some(stop.to_string());
        }

        let has_work =
            (self.settings.renewal.enabled && credentials.known > 0) || !state.records.requested().is_empty();
        if !has_work {
            return None;
        }
        if let Some(error) = state.signer_error() {
            return Some(format!("renewal is suspended, because server tokens cannot be issued: {error}"));
        }

        // A pause is no reason to report here, so ask as if the instance were not paused.
        let wait_reasons = state.fleet_state(digest, false, self.store.now_ms()).pace.wait_reasons;
        wait_reasons.first().map(ToString::to_string)
    }

    /// The summary of credentials and the renewals per hour that they need. Both are cached, because computing them
    /// visits every record.
    ///
    /// It is always reused until `fresh_until`, for 50 ms per thousand servers. After that, it is reused while no
    /// record has changed, until the next round of `report` discards it.
    fn cached_summary(&self, state: &TrackerState) -> (CredentialsView, f64) {
        let mut last = self.credentials.lock();
        let generation = state.records.generation();
        if let Some(cached) = &*last
            && (cached.generation == generation || Instant::now() < cached.fresh_until)
        {
            return (cached.summary.clone(), cached.needed_renewals);
        }

        let summary = self.summarize(state);
        let needed_renewals = state.needed_renewals();
        let fresh_until = Instant::now() + summary_lifetime(state.records.all().len());
        *last =
            Some(CachedCredentials { generation, fresh_until, summary: summary.clone(), needed_renewals });
        (summary, needed_renewals)
    }

    /// Counts the servers by the state of their credentials, except those in networks that we don't monitor.
    fn summarize(&self, state: &TrackerState) -> CredentialsView {
        let now = self.store.now();
        let schedule = state.records.schedule();
        let mut view = CredentialsView {
            expiring: vec![0; EXPIRY_DAYS.len()],
            by_week: vec![0; WEEKS],
            signer_expires: schedule.signer_expires.map(|expires| expires.0),
            ca_expires: schedule.ca.map(|ca| ca.expires.0),
            logins: state.own_credentials().to_vec(),
            ..CredentialsView::default()
        };

        for (host, record) in state.records.all().iter().filter(|(_, record)| !record.is_unmonitored()) {
            let credential = &record.credential;
            if self.store.has_unknown_expiry(state, record) {
                view.expiry_unknown += 1;
            }
            if credential.expires.is_some() {
                view.known += 1;
            }
            // The record predates a restore from a backup, so its dates count for none of the figures below.
            if state.may_be_outdated(record) {
                continue;
            }

            if record.is_stuck_out_of_service(now) {
                view.stranded += 1;
                view.expired += usize::from(!record.phase().is_stuck_out_of_service());
                continue;
            }
            if record.phase() == RecordPhase::Absent {
                continue;
            }
            let Some(expires) = credential.expires else { continue };

            if credential.provisioning_jwt_expires.is_none() {
                view.token_unknown += 1;
            }
            if schedule.is_overdue(host, credential, now) {
                view.overdue += 1;
            }
            count_expiry(&mut view, expires, now);
        }
        view
    }

    /// The servers that need renewal within this time.
    pub fn expiring(&self, within: Duration) -> BTreeSet<Identity> {
        let now = self.store.now();
        self.select(|state, record| state.needs_renewal_within(record, within, now))
    }

    /// The running servers that are not renewed, because their expiry or that of their provisioning.jwt is
    /// unknown.
    pub fn with_unknown_expiry(&self) -> BTreeSet<Identity> {
        let has_unknown_jwt = |record: &ServerRecord| {
            // We have seen the server's token, but have no record of configuring the server.
            let is_discovered = record.credential.expires.is_some() && record.provisioning.is_none();
            (is_discovered || self.settings.renewal.enabled)
                && record.credential.provisioning_jwt_expires.is_none()
                && record.phase() == RecordPhase::Serving
        };
        self.select(|state, record| self.store.has_unknown_expiry(state, record) || has_unknown_jwt(record))
    }

    fn select(&self, matches: impl Fn(&TrackerState, &ServerRecord) -> bool) -> BTreeSet<Identity> {
        let state = self.store.lock();
        let selected = state.records.all().iter().filter(|(_, record)| matches(&state, record));
        selected.map(|(host, _)| host.clone()).collect()
    }

    /// Number of servers that this instance has sent a reprovision request, and that have not entered provisioning
    /// mode yet.
    pub fn reprovisioned(&self) -> usize {
        let state = self.store.lock();
        let is_reprovisioning = |record: &ServerRecord| {
            record.phase() == RecordPhase::Expected
                && record.is_reprovisioning()
                && self.store.is_own_provisioning(record)
        };
        state.records.awaited_records().filter(|(_, record)| is_reprovisioning(record)).count()
    }

    /// Why nothing can be provisioned.
    pub fn obstacles(&self) -> Vec<String> {
        let connection_problem = self.store.fleet_connection_problem();
        let state = self.store.lock();
        let mut obstacles = Vec::new();

        // Unless the canary rollout is enforced, provisioning waits neither for JetStream nor for confirmations,
        // which need the fleet connection.
        if self.settings.canary.is_enabled() {
            if let Some(error) = connection_problem {
                obstacles.push(format!(
                    "no server can be confirmed or renewed, because the fleet connection is down: {error}"
                ));
            }
            if let Some(error) = state.bucket.error() {
                obstacles.push(format!("no server is configured until JetStream can be used: {error}"));
            }
        }
        // An unreadable record may belong to a server whose failure has paused provisioning.
        if let Some(name) = state.bucket.unreadable.first() {
            let records = counted(state.bucket.unreadable.len(), "record", "records");
            obstacles.push(format!(
                "the record of {name} in JetStream cannot be read ({records} in total): upgrade this instance, or \
                 run `quartermaster forget {name} --reason unreadable`"
            ));
        }

        let issues_tokens = self.settings.token_validity.is_some();
        if issues_tokens && let Some(error) = state.signer_error() {
            obstacles.push(format!("server tokens cannot be issued: {error}"));
        }
        obstacles
    }

    /// Whether the signing token or the CA that signs the credentials of servers has expired.
    fn has_expired_signer(&self) -> bool {
        let now = self.store.now();
        let state = self.store.lock();
        let token = self.settings.token_validity.and(state.records.schedule().signer_expires);
        let ca = state
            .own_credentials()
            .iter()
            .find(|own| own.key == CA_CERTIFICATE)
            .map(|ca| UnixSeconds(ca.expires));

        token.into_iter().chain(ca).any(|expires| expires <= now)
    }

    /// Problems that an operator should fix.
    pub fn warnings(&self) -> Vec<String> {
        let view = self.view();
        let digest = self.store.digest();
        let mut warnings = self.obstacles();

        let state = self.store.lock();
        warnings.extend(self.settings.instance.pki_problem());
        warnings.extend(view.renewal_held);
        warnings.extend(self.store.facts_warnings());
        if view.has_admission && !self.store.is_shared() && !self.settings.journal.is_durable() {
            warnings.push(
                "host key bindings are only in memory, so after a restart any machine could claim any name: check \
                 `state_dir`"
                    .to_owned(),
            );
        }

        let only_warns = self.settings.canary.enabled && !self.settings.canary.is_enabled();
        if only_warns
            && let Some(CanaryPause { pause_cause, .. }) = state.canary_pause(&digest, self.store.now_ms())
        {
            warnings.push(format!(
                "{pause_cause}. If the configuration had a `staging` section, this would pause \
                provisioning"
            ));
        }

        warnings.extend(self.fleet_scan.incomplete_scan_warnings());
        // A failed fleet scan may merely be a consequence of the problems above. With several networks, each is
        // reported separately.
        if warnings.is_empty()
            && !self.store.has_several_networks()
            && let Some(error) = &state.fleet_scan.error
        {
            warnings.push(format!("the fleet scan failed: {error}"));
        }
        if let Some(name) = state.fleet_scan.cloned.first() {
            let names = counted(state.fleet_scan.cloned.len(), "name", "names");
            warnings.push(format!(
                "several running machines answer to the same name, such as {name} ({names} in total): switch the \
                 clones off"
            ));
        }

        if let Some(name) = state.records.authorization_checks.reprovisioned_by_check() {
            warnings.push(format!(
                "authorization checks are suspended, because {name} treated one as a real reprovision request: set \
                 `renewal.ask_servers: false`, or upgrade Choria on that server and run \
                 `quartermaster forget {name} --reason upgraded`"
            ));
        }
        // An outstanding step only matters while the configuration has steps with `once`.
        warnings.extend(unreadable_steps_warning(&state).filter(|_| self.store.has_once_steps()));
        warnings.extend(self.credential_warnings(&state, &view.credentials));
        let (_, needed_renewals) = self.cached_summary(&state);
        warnings.extend(state.capacity_warning(needed_renewals));
        warnings
    }

    /// Warns of servers that are not renewed, and of expired credentials on which this instance depends.
    fn credential_warnings(&self, state: &TrackerState, credentials: &CredentialsView) -> Vec<String> {
        let unknown_jwt = credentials.unknown_jwt().filter(|_| self.settings.renewal.enabled);
        let unknown = credentials.unknown_expiry().into_iter().chain(unknown_jwt);
        let mut warnings: Vec<_> = unknown.map(|unknown| unknown.warning()).collect();

        if state.records.is_full() {
            warnings.push(
                "the limit on server records is reached, so new servers are not renewed: delete old records \
                    with `quartermaster forget --state absent --reason gone`"
                    .to_owned(),
            );
        }

        if state.records.schedule().signer_expires.is_some_and(|expires| expires <= self.store.now()) {
            warnings.push(format!(
                "`jwt_signing_token` has expired, and so have all tokens that it signed: {RENEW_CREDENTIALS_FIX}"
            ));
        }
        for CredentialLifetime { what, left, fix } in self.lifetimes(state) {
            if left <= 0 {
                warnings.push(format!("{what} expired {} ago: {fix}", span(left)));
            }
        }
        warnings
    }

    /// What an operator should know or do soon, although nothing is wrong now.
    pub fn advice(&self) -> Vec<String> {
        let running_former_owners = self.store.names_with_running_former_owner();
        let state = self.store.lock();
        let mut advice = Vec::new();

        if self.settings.is_partial {
            advice.push(
                "this instance only knows the servers that it provisioned itself; add the section `fleet`, \
                so that instances share their server records"
                    .to_owned(),
            );
        }
        if let Some(name) = running_former_owners.first() {
            let names = counted(running_former_owners.len(), "name", "names");
            advice.push(format!(
                "a machine that was removed or replaced still answers as {name} ({names} in total). Its \
                 credentials are not renewed, but Choria cannot revoke them: see docs/admission.md#decommission-a-server"
            ));
        }

        let schedule = state.records.schedule();
        if let Some(expires) = schedule.signer_expires
            && let Some(validity) = schedule.token_validity
        {
            let left = seconds(expires.since(self.store.now()));
            if (1..seconds(validity)).contains(&left) {
                advice.push(format!(
                    "`jwt_signing_token` expires in {}, and all new server tokens expire with it: {RENEW_CREDENTIALS_FIX}, or shorten \
                     `server_jwt_validity`",
                    span(left)
                ));
            }
        }

        for CredentialLifetime { what, left, fix } in self.lifetimes(&state) {
            if (1..WARN_BEFORE).contains(&left) {
                advice.push(format!("{what} expires in {}: {fix}", span(left)));
            }
        }
        advice
    }

    /// The remaining lifetimes of this instance's own credentials, and of the CA that the helper returns.
    fn lifetimes(&self, state: &TrackerState) -> Vec<CredentialLifetime> {
        let UnixSeconds(now) = self.store.now();
        let mut lifetimes = Vec::new();

        for OwnCredential { key, expires } in state.own_credentials() {
            let what = if key == VAULT_CA { "the CA in Vault".to_owned() } else { format!("`{key}`") };
            lifetimes.push(CredentialLifetime {
                what,
                left: expires.saturating_sub(now),
                fix: expiry_fix(key),
            });
        }

        if let Some(ca) = state.records.schedule().ca {
            lifetimes.push(CredentialLifetime {
                what: "the CA that the helper returns".to_owned(),
                left: ca.expires.0.saturating_sub(now),
                fix: "replace it",
            });
        }
        lifetimes
    }

    /// The loop that keeps the metrics up to date. It also lets helpers run during a pause while servers that are
    /// being reprovisioned need them.
    pub(crate) async fn report(&self) {
        let control = &self.settings.control;
        let mut run_state = control.subscribe();

        loop {
            // An error is kept in the state, where `obstacles` finds it.
            drop(self.renewal.refresh_signer_expiry().await);
            self.renewal.refresh_own_credentials();
            self.renewal.refresh_journal_state();
            // The counts depend on the time too, so the summary is recomputed even if no record has changed.
            self.credentials.lock().take_if(|cached| Instant::now() >= cached.fresh_until);
            {
                // The lock prevents a reprovision request from being recorded between this check and
                // `set_reprovision_in_progress`.
                let state = self.store.lock();
                let mut awaited = state.records.awaited_records();
                control.set_reprovision_in_progress(
                    awaited.any(|(_, record)| record.before_attempt().is_reprovisioning()),
                );
            }

            let is_blocked = !self.obstacles().is_empty()
                || self.has_expired_signer()
                || self.settings.instance.pki_problem().is_some()
                || !self.settings.instance.can_provision();
            self.settings.recorder.tracker_counted(
                &self.view(),
                control.state().paused.as_deref(),
                is_blocked,
                self.store.now().0,
            );
            self.settings.recorder.forecast_counted(&self.forecaster.summary());
            self.settings.recorder.unmonitored_counted(self.store.count_unmonitored());
            self.store.report_networks();

            let _ = tokio::time::timeout(REPORT_EVERY, run_state.changed()).await;
        }
    }
}

/// Adds one server's expiry to `next_expiry` (the earliest), `expiring` (within 1, 7 and 30 days, cumulative) and
/// `by_week` (one count for each week from now).
fn count_expiry(view: &mut CredentialsView, expires: UnixSeconds, now: UnixSeconds) {
    view.next_expiry = Some(view.next_expiry.unwrap_or(expires.0).min(expires.0));

    let left = seconds(expires.since(now));
    for (count, days) in view.expiring.iter_mut().zip(EXPIRY_DAYS) {
        if left <= days * seconds(DAY) {
            *count += 1;
        }
    }

    if let Ok(week) = usize::try_from(left / seconds(7 * DAY))
        && let Some(count) = view.by_week.get_mut(week)
    {
        *count += 1;
    }
}

/// The warning about servers with an outstanding `once` step whose data this instance can't decrypt.
fn unreadable_steps_warning(state: &TrackerState) -> Option<String> {
    let is_unreadable =
        |host: &&Identity| state.records.get(host).is_some_and(ServerRecord::has_unreadable_steps);
    let mut hosts = state.records.with_outstanding_steps().iter().filter(is_unreadable);
    let name = hosts.next()?;

    let servers = counted(hosts.count() + 1, "server", "servers");
    Some(format!(
        "{name} has an outstanding step whose data is encrypted with a different key ({servers} in total): give \
         all instances the `facts_key_file` with that key, or perform the step manually and run \
         `quartermaster forget {name} --reason done`"
    ))
}
