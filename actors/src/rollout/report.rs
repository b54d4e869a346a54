//! Reports on staging and on the servers' credentials.

use std::collections::BTreeSet;
use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::Identity;

use super::confirm::ChangePhase;
use super::credentials::{DAY, ServerCredential};
use super::{Rollout, RolloutState, seconds};
use crate::model::{CredentialView, CredentialsView, EXPIRY_DAYS, RolloutView};

const REPORT_EVERY: Duration = Duration::from_secs(2);
const WEEKS: usize = 53;

impl Rollout {
    pub fn view(&self) -> RolloutView {
        let (digest, staging) = (self.digest(), &self.settings.staging);
        let state = &mut *self.lock();
        let revision = state.stages.latest(&digest);
        let credentials = state.summary.clone().unwrap_or_else(|| self.summarize(state));
        state.summary = Some(credentials.clone());
        let not_serving = state.stages.bad_hosts().filter(|_| state.stages.paused.is_some());
        RolloutView {
            limit: staging.enabled.then(|| state.stages.limit(&revision, staging)),
            unconfirmed: state.used,
            not_serving: not_serving.map(Identity::to_string).collect(),
            requested: state.requested.len(),
            revision,
            credentials,
        }
    }

    fn summarize(&self, state: &RolloutState) -> CredentialsView {
        let (now, [_, overdue_at]) = (self.now(), self.settings.renewal.between.0);
        let mut view = CredentialsView {
            expiring: vec![0; EXPIRY_DAYS.len()],
            by_week: vec![0; WEEKS],
            signer_expires: state.credentials.signer_expires,
            ca_expires: state.credentials.ca.map(|(_, expires)| expires),
            ..CredentialsView::default()
        };
        for (host, credential) in &state.credentials.servers {
            let Some(expires) = credential.expires else { continue };
            view.known += 1;
            if expires <= now || self.is_lost(state, host, credential) {
                view.stranded += 1;
                continue;
            }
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

    fn is_lost(&self, state: &RolloutState, host: &Identity, credential: &ServerCredential) -> bool {
        let is_expected = state
            .phase(host)
            .map_or_else(|| self.is_returning(credential), |phase| phase != ChangePhase::Undecided);
        credential.lost || (credential.called_back && !is_expected)
    }

    pub fn credential(&self, host: &Identity) -> Option<CredentialView> {
        let (state, now) = (self.lock(), self.now());
        let credential = state.credentials.servers.get(host)?;
        let (expires, is_lost) = (credential.expires?, self.is_lost(&state, host, credential));
        let renews = state.credentials.renews(host, credential);
        // What will prevent the renewal when it is due.
        let obstacle = renews.and_then(|at| state.credentials.obstacle(credential, false, at.max(now)));
        let problem = if is_lost {
            Some("it has not been seen serving since it was configured or called back".to_owned())
        } else {
            obstacle
                .map(|obstacle| obstacle.to_string())
                .or_else(|| credential.error.as_deref().map(str::to_owned))
        };
        Some(CredentialView {
            issued: credential.issued,
            expires,
            renews,
            stranded: is_lost || expires <= now,
            problem,
        })
    }

    /// The servers whose credentials expire within this time, and those that are stranded.
    pub fn expiring(&self, within: Duration) -> BTreeSet<Identity> {
        let (state, until) = (self.lock(), self.now().saturating_add(seconds(within)));
        let matches = |(host, known): &(&Identity, &ServerCredential)| {
            known.expires.is_some_and(|expires| expires <= until || self.is_lost(&state, host, known))
        };
        state.credentials.servers.iter().filter(matches).map(|(host, _)| host.clone()).collect()
    }

    /// Problems that an operator should fix.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(error) = self.settings.servers.as_ref().and_then(|servers| servers.problem()) {
            warnings.push(format!(
                "no server can be confirmed or renewed, because `fleet` is not connected: {error}"
            ));
        }
        let state = self.lock();
        if let Some(error) = &state.jetstream_error {
            warnings.push(format!("no server is configured until JetStream can be used: {error}"));
        }
        if state.slow_renewals() >= self.settings.staging.canary {
            warnings.push(
                "no more servers are called back until earlier ones serve again: see `quartermaster hosts`"
                    .to_owned(),
            );
        }
        if state.credentials.is_full() {
            warnings.push(
                "the list of credentials is full, so new servers are not renewed: forget old ones".to_owned(),
            );
        }
        let left = state.credentials.signer_expires.map(|expires| expires.saturating_sub(self.now()));
        match left.filter(|left| Some(*left) < state.credentials.token_validity) {
            Some(..=0) => warnings.push("`jwt_signing_token` has expired, and so have all tokens that it signed: renew it".to_owned()),
            Some(left) => warnings.push(format!(
                "`jwt_signing_token` expires in {}, and all new server tokens expire with it: renew it, or shorten \
                 `server_jwt_validity`",
                rounded(Duration::from_secs(left.unsigned_abs()))
            )),
            None => {}
        }
        warnings
    }

    /// Keeps the metrics up to date.
    pub(super) async fn report(&self) {
        let mut run_state = self.settings.control.subscribe();
        loop {
            // Cycles report a signing token that can't be read.
            drop(self.read_signer().await);
            self.lock().summary = None;
            self.settings.recorder.rollout_counted(
                &self.view(),
                self.settings.control.state().paused.as_deref(),
                self.now(),
            );
            let _ = tokio::time::timeout(REPORT_EVERY, run_state.changed()).await;
        }
    }
}
