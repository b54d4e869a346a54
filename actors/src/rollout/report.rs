//! Reports on staging and on the servers' credentials.

use std::collections::BTreeSet;
use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::Identity;

use super::records::RolloutState;
use super::records::record::{RecordPhase, ServerRecord};
use super::renewal::schedule::DAY;
use super::{Rollout, seconds};
use crate::model::{CredentialsView, EXPIRY_DAYS, OwnCredential, RENEW_LOGIN, RolloutView, expiry_remedy};
use crate::vault::CA_CERTIFICATE;

const REPORT_EVERY: Duration = Duration::from_secs(2);
const WEEKS: usize = 53;
/// Number of servers that [`RolloutView::not_serving`] names.
const MAX_NOT_SERVING: usize = 50;
/// How long before its expiry a credential of our own is warned about, in seconds.
const WARN_BEFORE: i64 = 30 * DAY;

fn span(seconds: i64) -> String {
    rounded(Duration::from_secs(seconds.unsigned_abs()))
}

impl Rollout {
    pub fn view(&self) -> RolloutView {
        let (digest, staging) = (self.digest(), &self.settings.staging);
        let state = &mut *self.records.lock();
        let revision = state.records.brakes.latest(&digest);
        let summary = state.summary.take().filter(|(generation, _)| *generation == state.records.generation);
        let credentials = summary.map_or_else(|| self.summarize(state), |(_, summary)| summary);
        state.summary = Some((state.records.generation, credentials.clone()));
        let lost = self.staging.applied_brake(state, &digest).into_iter().flat_map(|(brake, _)| brake.lost());
        let pending = state.records.awaited_records().filter(|(_, record)| record.phase().is_pending());
        let renewing = pending.filter(|(_, record)| record.slot.is_none() && record.is_in_renewal()).count();
        let limit = state
            .records
            .brakes
            .get(&revision)
            .map_or(staging.canary.min(staging.max_unconfirmed), |brake| brake.limit);
        let has_work =
            (self.settings.renewal.enabled && credentials.known > 0) || !state.records.requested.is_empty();
        RolloutView {
            limit: staging.has_brake().then_some(limit),
            unconfirmed: state.records.slots().len().max(state.bucket.used) + renewing,
            not_serving: lost.take(MAX_NOT_SERVING).map(|(host, _)| host.to_string()).collect(),
            requested: state.records.requested.len(),
            renewal_held: if has_work { self.renewal_hold(state, &digest) } else { None },
            is_partial: self.settings.is_partial,
            has_admission: self.admissions().is_some(),
            pending_after_call: state.pending_after_call().count(),
            revision,
            credentials,
        }
    }

    /// Why renewal is slowed down or stopped.
    fn renewal_hold(&self, state: &RolloutState, digest: &str) -> Option<String> {
        let (revision, staging) = (state.records.brakes.latest(digest), &self.settings.staging);
        let hold =
            state.records.pace.hold(&revision, self.records.now_ms(), staging).map(|hold| hold.to_string());
        let signer = state
            .renewal
            .signer_error
            .as_ref()
            .map(|error| format!("renewal calls no server while no token can be issued: {error}"));
        let suspect = self.staging.applied_brake(state, digest).filter(|(brake, _)| !brake.is_proven);
        let suspect = suspect.map(|_| {
            "renewal only calls servers that are about to expire while this revision is paused".to_owned()
        });
        let pending = state.stops_renewal().map(|host| {
            format!("renewal has stopped, because {host} is pending since it was called back: see `quartermaster host {host}`")
        });
        signer.or(pending).or(hold).or(suspect)
    }

    fn summarize(&self, state: &RolloutState) -> CredentialsView {
        let (now, [_, overdue_at]) = (self.records.now(), self.settings.renewal.between.0);
        let mut view = CredentialsView {
            expiring: vec![0; EXPIRY_DAYS.len()],
            by_week: vec![0; WEEKS],
            signer_expires: state.records.schedule.signer_expires,
            ca_expires: state.records.schedule.ca.map(|(_, expires)| expires),
            logins: state.renewal.logins.clone(),
            ..CredentialsView::default()
        };
        for record in state.records.all().values() {
            let credential = &record.credential;
            view.expiry_unknown += usize::from(self.records.has_unknown_expiry(record));
            view.known += usize::from(credential.expires.is_some());
            if record.is_stranded(now) {
                view.stranded += 1;
                continue;
            }
            let Some(expires) = credential.expires.filter(|_| record.phase() != RecordPhase::Absent) else {
                continue;
            };
            view.token_unknown += usize::from(credential.provisioning_expires.is_none());
            view.overdue += usize::from(credential.at(overdue_at) < Some(now));
            view.next_expiry = Some(view.next_expiry.unwrap_or(expires).min(expires));
            let left = expires.saturating_sub(now);
            for (count, days) in view.expiring.iter_mut().zip(EXPIRY_DAYS) {
                *count += usize::from(left <= days * DAY);
            }
            if let Some(count) =
                usize::try_from(left / (7 * DAY)).ok().and_then(|week| view.by_week.get_mut(week))
            {
                *count += 1;
            }
        }
        view
    }

    /// The servers whose credentials expire within this time, and those that are stranded or locked out.
    pub fn expiring(&self, within: Duration) -> BTreeSet<Identity> {
        let (now, until) = (self.records.now(), self.records.now().saturating_add(seconds(within)));
        let expires =
            |record: &ServerRecord| record.credential.expires.is_some_and(|expires| expires <= until);
        self.select(|record| {
            record.is_stranded(now)
                || self.records.is_locked_out(record, now)
                || (expires(record) && record.phase() != RecordPhase::Absent)
        })
    }

    /// The running servers that are not renewed, because their expiry or that of their provisioning.jwt is unknown.
    pub fn with_unknown_expiry(&self) -> BTreeSet<Identity> {
        let has_unknown_jwt = |record: &ServerRecord| {
            let is_discovered = record.credential.expires.is_some() && record.change.is_none();
            (is_discovered || self.settings.renewal.enabled)
                && record.credential.provisioning_expires.is_none()
                && record.phase() == RecordPhase::Serving
        };
        self.select(|record| self.records.has_unknown_expiry(record) || has_unknown_jwt(record))
    }

    fn select(&self, matches: impl Fn(&ServerRecord) -> bool) -> BTreeSet<Identity> {
        self.records
            .lock()
            .records
            .all()
            .iter()
            .filter(|(_, record)| matches(record))
            .map(|(host, _)| host.clone())
            .collect()
    }

    /// Number of servers that this instance has called back and that have not returned yet.
    pub fn called(&self) -> usize {
        let state = self.records.lock();
        let is_called = |record: &ServerRecord| {
            record.phase() == RecordPhase::Called && record.called_back && self.records.is_own(record)
        };
        state.records.awaited_records().filter(|(_, record)| is_called(record)).count()
    }

    /// Why nothing can be provisioned.
    pub fn obstacles(&self) -> Vec<String> {
        let login = self.settings.servers.as_ref().and_then(|servers| servers.problem());
        let login = login.map(|error| {
            format!("no server can be confirmed or renewed, because `fleet` is not connected: {error}")
        });
        let state = self.records.lock();
        let store = state
            .bucket
            .error()
            .map(|error| format!("no server is configured until JetStream can be used: {error}"));
        let signer = state.renewal.signer_error.as_ref().filter(|_| self.settings.token_validity.is_some());
        let signer = signer.map(|error| format!("no token can be issued: {error}"));
        [login, store]
            .into_iter()
            .flatten()
            .filter(|_| self.settings.staging.has_brake())
            .chain(signer)
            .collect()
    }

    /// Whether the token or the CA has expired with which the credentials of servers are signed.
    fn has_expired_signer(&self) -> bool {
        let now = self.records.now();
        let state = self.records.lock();
        let token = self.settings.token_validity.and(state.records.schedule.signer_expires);
        let ca = state.renewal.logins.iter().find(|login| login.key == CA_CERTIFICATE).map(|ca| ca.expires);

        token.into_iter().chain(ca).any(|expires| expires <= now)
    }

    /// Problems that an operator should fix.
    pub fn warnings(&self) -> Vec<String> {
        let (view, digest, mut warnings) = (self.view(), self.digest(), self.obstacles());
        let state = self.records.lock();
        warnings.extend(view.renewal_held);
        if view.has_admission && !self.records.is_shared() && !self.settings.journal.is_durable() {
            warnings.push(
                "the bindings of names are in memory only, so a restart frees all names: check `state_dir`"
                    .to_owned(),
            );
        }
        if !self.settings.staging.has_brake() && self.settings.staging.enabled {
            warnings.extend(self.staging.applied_brake(&state, &digest).map(|(_, finding)| {
                format!("{finding}. With a section `staging`, this would pause provisioning")
            }));
        }
        if let Some(error) = state.census.error.as_ref().filter(|_| warnings.is_empty()) {
            warnings.push(format!("running servers cannot be counted: {error}"));
        }
        warnings.extend(state.census.cloned.first().map(|name| {
            let count = state.census.cloned.len();
            format!("several running machines answer to one name, such as {name} ({count} names in all): switch the clones off")
        }));
        let CredentialsView { expiry_unknown, token_unknown, .. } = view.credentials;
        if expiry_unknown > 0 {
            warnings.push(format!(
                "expiry unknown for {expiry_unknown} running servers, so they are not renewed: run `quartermaster reprovision --expiry-unknown --why REASON`"
            ));
        }
        if token_unknown > 0 && self.settings.renewal.enabled {
            warnings.push(format!(
                "{token_unknown} servers are not renewed, because somebody else provisioned them: run `quartermaster reprovision --expiry-unknown --why REASON`"
            ));
        }
        if state.records.is_full() {
            warnings
                .push("the list of servers is full, so new ones are not renewed: forget old ones".to_owned());
        }
        if state.records.schedule.signer_expires.is_some_and(|expires| expires <= self.records.now()) {
            warnings.push(format!(
                "`jwt_signing_token` has expired, and so have all tokens that it signed: {RENEW_LOGIN}"
            ));
        }
        let expired = self.lifetimes(&state).into_iter().filter(|(_, left, _)| *left <= 0);
        warnings.extend(
            expired.map(|(what, left, remedy)| format!("{what} expired {} ago: {remedy}", span(left))),
        );
        warnings
    }

    /// What an operator should know or do soon, although nothing is wrong now.
    pub fn advice(&self) -> Vec<String> {
        let (state, mut advice) = (self.records.lock(), Vec::new());
        if self.settings.is_partial {
            advice.push("this instance only knows its own part of the fleet; with `fleet`, instances share what they know".to_owned());
        }
        advice.extend(state.census.ousted.first().map(|name| {
            let count = state.census.ousted.len();
            format!(
                "a machine that was removed or replaced still answers as {name} ({count} names in all). It is not renewed, \
                 but Choria cannot disconnect it: see docs/removal.md"
            )
        }));
        let schedule = &state.records.schedule;
        let left = schedule.signer_expires.map(|expires| expires.saturating_sub(self.records.now()));
        advice.extend(left.filter(|left| *left > 0 && Some(*left) < schedule.token_validity).map(|left| {
            format!(
                "`jwt_signing_token` expires in {}, and all new server tokens expire with it: {RENEW_LOGIN}, or shorten \
                 `server_jwt_validity`",
                span(left)
            )
        }));
        let expiring =
            self.lifetimes(&state).into_iter().filter(|(_, left, _)| (1..WARN_BEFORE).contains(left));
        advice.extend(
            expiring.map(|(what, left, remedy)| format!("{what} expires in {}: {remedy}", span(left))),
        );
        advice
    }

    /// The instance's logins and the helper's CA, each with the seconds until it expires, and the remedy.
    fn lifetimes(&self, state: &RolloutState) -> Vec<(String, i64, &'static str)> {
        let ca = state
            .records
            .schedule
            .ca
            .map(|(_, expires)| ("the CA that the helper returns".to_owned(), expires, "replace it"));
        let logins = state
            .renewal
            .logins
            .iter()
            .map(|OwnCredential { key, expires }| (format!("`{key}`"), *expires, expiry_remedy(key)));
        logins
            .chain(ca)
            .map(|(what, expires, remedy)| (what, expires.saturating_sub(self.records.now()), remedy))
            .collect()
    }

    /// Keeps the metrics up to date, and lets helpers run during a pause while servers that were called back need them.
    pub(super) async fn report(&self) {
        let (control, mut run_state) = (&self.settings.control, self.settings.control.subscribe());
        loop {
            // `obstacles` has the error.
            drop(self.renewal.read_signer().await);
            let logins = self.settings.instance.logins();
            {
                let state = &mut *self.records.lock();
                (state.renewal.logins, state.summary) = (logins, None);
                control.finish_called(state.records.awaited_records().any(|(_, record)| record.called_back));
            }
            let is_blocked = !self.obstacles().is_empty()
                || self.has_expired_signer()
                || !self.settings.instance.can_provision();
            self.settings.recorder.rollout_counted(
                &self.view(),
                control.state().paused.as_deref(),
                is_blocked,
                self.records.now(),
            );
            self.settings.recorder.outlook_counted(&self.outlook.summary());
            let _ = tokio::time::timeout(REPORT_EVERY, run_state.changed()).await;
        }
    }
}
