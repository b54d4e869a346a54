//! Caches and rate-limits *trials*: requests to HashiCorp Vault for a short-lived certificate with a throwaway key.
//!
//! Only Vault knows what its policies and roles allow, so a trial is the only way to learn whether it signs for a
//! name. Vault stores and audits each certificate, so `remote.rs` consults [`TrialLog`] before each trial. A real
//! certificate counts as a successful trial.
//!
//! If a name has no result and the rate limit allows no trial, the name is assumed to work.
//!
//! Preflight checks ask for trials. A trial is *urgent* if the server is about to be reprovisioned, or if `remote.rs`
//! is testing whether Vault signs at all. A refusal by a role or a policy only counts for its name. Any other failure
//! is an *outage*, which counts for all names.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use quartermaster_common::text::chain;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::throwaway::ThrowawayError;
use quartermaster_vault_client::RequestError;
use tokio::time::Instant;

use crate::vault::VaultError;

/// How long any result is reused. After that, a refusal may be retried, and an urgent check gets a new trial.
const RESULT_LIFETIME: Duration = Duration::from_secs(30);
/// How long a successful result is reused by checks that are not urgent.
const SUCCESS_LIFETIME: Duration = Duration::from_hours(1);
/// After the first `BURST`, a new name that is not urgent only gets a trial if Vault has signed nothing for this
/// long.
pub(super) const TRIAL_EVERY: Duration = Duration::from_hours(1);
/// After startup, or a change of role or CAs, this many names get a trial certificate within `BURST_DURATION`. The same
/// number limits the requests in each `REQUEST_WINDOW`.
const BURST: u16 = 16;
const BURST_DURATION: Duration = Duration::from_mins(5);
/// The first delay after a certificate that can't be used. It grows to `TRIAL_EVERY`.
const UNUSABLE_DELAY: Duration = Duration::from_mins(5);
/// How often old results are dropped.
const PRUNE_EVERY: Duration = Duration::from_mins(1);
/// Once Vault has been asked `BURST` times in this time, trials that are not urgent have to wait.
const REQUEST_WINDOW: Duration = Duration::from_secs(10);

/// Why Vault has signed no usable certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct TrialRefusal {
    /// `None` unless Vault has answered with an error.
    status: Option<u16>,
    /// Vault has signed a certificate, but it can't be used.
    is_signed: bool,
    message: String,
}

impl From<VaultError> for TrialRefusal {
    fn from(error: VaultError) -> Self {
        let status = if let VaultError::PkiRefused { status, .. } = error { Some(status) } else { None };
        Self { status, is_signed: matches!(error, VaultError::PkiAnswer(_)), message: chain(&error) }
    }
}

impl From<TrialRefusal> for VaultError {
    fn from(refusal: TrialRefusal) -> Self {
        Self::PkiRequest(RequestError(refusal.message))
    }
}

impl TrialRefusal {
    /// The result of a trial that never reached Vault, because its throwaway key or request could not be created.
    pub(super) fn of_request(error: &ThrowawayError) -> Self {
        Self { status: None, is_signed: false, message: chain(error) }
    }

    /// Whether Vault's role has rejected the request (status 400).
    pub(crate) fn is_bad_request(&self) -> bool {
        self.status == Some(400)
    }

    /// Whether the refusal comes from a role or a policy, which may treat other names differently.
    pub(super) fn may_depend_on_name(&self) -> bool {
        matches!(self.status, Some(400 | 403))
    }
}

pub(super) type TrialResult = Result<(), TrialRefusal>;

/// Whether to ask Vault about a name, or to use this result instead.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TrialPlan {
    Ask,
    Use(TrialResult),
}

/// A refusal that concerns every name.
struct Outage {
    refusal: TrialRefusal,
    began: Instant,
    last_trial: Instant,
}

impl Outage {
    fn next_trial(&self) -> Instant {
        if !self.refusal.is_signed {
            return self.last_trial + RESULT_LIFETIME;
        }

        // Vault stores unusable certificates too, so back off exponentially.
        let lasted = self.last_trial.duration_since(self.began);
        self.last_trial + lasted.clamp(UNUSABLE_DELAY, TRIAL_EVERY)
    }
}

/// The latest results, for one state of role and CAs.
#[derive(Default)]
pub(super) struct TrialLog {
    /// A digest of the role and the CAs, and when it was first seen.
    config_digest: Option<(u64, Instant)>,
    results: HashMap<Identity, (Instant, TrialResult)>,
    pruned_at: Option<Instant>,
    outage: Option<Outage>,
    /// Of the latest `BURST` requests.
    request_times: VecDeque<Instant>,
    /// These two only count usable certificates.
    signed_count: u16,
    signed_at: Option<Instant>,
    /// The name in the last usable certificate. `remote.rs` tries it first when it tests whether Vault signs at all, so
    /// it is kept when the role or the CAs change.
    last_name: Option<Identity>,
}

impl TrialLog {
    /// Forgets all results if role or CAs have changed.
    pub(crate) fn reset_if_changed(&mut self, config_digest: u64, now: Instant) {
        if self.config_digest.is_some_and(|(known, _)| known == config_digest) {
            return;
        }

        let Self { request_times, last_name, .. } = std::mem::take(self);
        *self =
            Self { config_digest: Some((config_digest, now)), request_times, last_name, ..Self::default() };
    }

    /// Whether Vault has signed a usable certificate within `age`, and has had no outage since.
    pub(crate) fn has_signed_within(&self, age: Duration, now: Instant) -> bool {
        self.outage.is_none() && self.signed_at.is_some_and(|at| now < at + age)
    }

    pub(crate) const fn last_name(&self) -> Option<&Identity> {
        self.last_name.as_ref()
    }

    /// Decides whether this name gets a trial now. The first rule that applies decides:
    ///
    /// 1. During an outage, every name gets the outage's refusal until the next trial is due.
    /// 2. A result that is younger than `RESULT_LIFETIME` is reused.
    /// 3. An urgent trial goes ahead, because its caller has a rate limit of its own.
    /// 4. A refused name is asked again in its turn, and stays refused until then.
    /// 5. A success is reused for `SUCCESS_LIFETIME`.
    /// 6. Any other name gets a trial if the limits allow one, and is otherwise assumed to work.
    pub(super) fn plan(&self, name: &Identity, is_urgent: bool, now: Instant) -> TrialPlan {
        if let Some(outage) = &self.outage {
            let is_trial_due = now >= outage.next_trial();
            return if is_trial_due { TrialPlan::Ask } else { TrialPlan::Use(Err(outage.refusal.clone())) };
        }

        let is_rate_exceeded = self.request_times.len() >= usize::from(BURST)
            && self.request_times.front().is_some_and(|first| now < *first + REQUEST_WINDOW);
        let is_new_config = self.config_digest.is_some_and(|(_, since)| now < since + BURST_DURATION);
        // Whether another trial certificate may be added to those that Vault stores.
        let may_sign =
            (is_new_config && self.signed_count < BURST) || !self.has_signed_within(TRIAL_EVERY, now);

        match self.results.get(name) {
            Some((at, result)) if now < *at + RESULT_LIFETIME => TrialPlan::Use(result.clone()),
            _ if is_urgent => TrialPlan::Ask,
            // The more names are refused, the longer each waits, so that all get their turn.
            Some((at, Err(_))) if !is_rate_exceeded && now >= *at + self.refusal_retry_interval() => {
                TrialPlan::Ask
            }
            Some((_, Err(refusal))) => TrialPlan::Use(Err(refusal.clone())),
            Some((at, Ok(()))) if now < *at + SUCCESS_LIFETIME => TrialPlan::Use(Ok(())),
            _ if may_sign && !is_rate_exceeded => TrialPlan::Ask,
            _ => TrialPlan::Use(Ok(())),
        }
    }

    /// How long it takes to ask again about all names that were refused.
    fn refusal_retry_interval(&self) -> Duration {
        let refused = self.results.values().filter(|(_, result)| result.is_err()).count();
        let windows = u32::try_from(refused / usize::from(BURST)).unwrap_or(u32::MAX);
        REQUEST_WINDOW.saturating_mul(windows).min(SUCCESS_LIFETIME)
    }

    pub(crate) fn note_trial(&mut self, name: &Identity, result: &TrialResult, now: Instant) {
        self.request_times.push_back(now);
        if self.request_times.len() > usize::from(BURST) {
            self.request_times.pop_front();
        }

        match result {
            Ok(()) => self.note_signed(name, now),
            Err(refusal) if refusal.may_depend_on_name() => self.store_result(name, result.clone(), now),
            Err(refusal) => {
                let began = self.outage.as_ref().map_or(now, |outage| outage.began);
                self.outage = Some(Outage { refusal: refusal.clone(), began, last_trial: now });
            }
        }
    }

    /// Notes a usable certificate, of a trial or a real one. That ends an outage, and replaces an earlier refusal of
    /// this name.
    pub(crate) fn note_signed(&mut self, name: &Identity, now: Instant) {
        self.signed_count = self.signed_count.saturating_add(1);
        self.signed_at = Some(now);
        self.last_name = Some(name.clone());
        self.store_result(name, Ok(()), now);
    }

    /// Stores the result for one name. Vault has decided about that name, so any outage is over.
    fn store_result(&mut self, name: &Identity, result: TrialResult, now: Instant) {
        if self.pruned_at.is_none_or(|at| now >= at + PRUNE_EVERY) {
            self.results.retain(|_, (at, _)| now < *at + SUCCESS_LIFETIME);
            self.pruned_at = Some(now);
        }

        self.outage = None;
        self.results.insert(name.clone(), (now, result));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn name(number: u32) -> Identity {
        Identity::parse(&format!("web{number}")).unwrap()
    }

    fn refusal(status: u16) -> TrialResult {
        Err(TrialRefusal { status: Some(status), is_signed: false, message: String::new() })
    }

    /// How often Vault is asked in each hour, if preflight checks of other servers run all the time.
    fn trials<const HOURS: usize>(result: &TrialResult, per_second: u32) -> [usize; HOURS] {
        let (mut log, start, mut numbers) = (TrialLog::default(), Instant::now(), 0..);
        log.reset_if_changed(0, start);

        [0; HOURS].map(|mut trials| {
            for number in numbers.by_ref().take(3600 * per_second as usize) {
                let now = start + SECOND * number / per_second;
                if log.plan(&name(number), false, now) == TrialPlan::Ask {
                    log.note_trial(&name(number), result, now);
                    trials += 1;
                }
            }
            trials
        })
    }

    #[test]
    fn rate_is_bounded() {
        assert_eq!(trials(&Ok(()), 1), [16, 1, 1, 1]);
        assert_eq!(trials(&refusal(400), 4), [16 * 360]);
        assert_eq!(trials(&refusal(503), 1), [120]);

        // After 0, 5, 10, 20, 40, 80, 140 and 200 minutes.
        let unusable = TrialRefusal { status: None, is_signed: true, message: String::new() };
        assert_eq!(trials(&Err(unusable), 1), [5, 1, 1, 1]);
    }

    #[test]
    fn real_certificate_counts_as_a_trial() {
        let (mut log, start) = (TrialLog::default(), Instant::now());
        log.reset_if_changed(0, start);
        log.note_trial(&name(0), &refusal(403), start);
        log.note_signed(&name(0), start);
        assert_eq!(log.plan(&name(0), false, start + 60 * SECOND), TrialPlan::Use(Ok(())));
        assert_eq!(log.plan(&name(1), false, start + 60 * SECOND), TrialPlan::Ask);

        log.note_signed(&name(2), start + 3000 * SECOND);
        assert_eq!(log.plan(&name(1), false, start + 6599 * SECOND), TrialPlan::Use(Ok(())));
        assert_eq!(log.plan(&name(1), true, start + 6599 * SECOND), TrialPlan::Ask);
        assert_eq!(log.plan(&name(1), false, start + 6600 * SECOND), TrialPlan::Ask);

        log.reset_if_changed(1, start + 3001 * SECOND);
        assert_eq!(log.plan(&name(2), false, start + 3001 * SECOND), TrialPlan::Ask);
    }

    #[test]
    fn refusal_holds_only_its_name_and_not_for_long() {
        let (mut log, now) = (TrialLog::default(), Instant::now());
        for number in 0..16 {
            log.note_trial(&name(number), &refusal(403), now);
        }

        assert_eq!(log.plan(&name(0), false, now), TrialPlan::Use(refusal(403)));
        assert_eq!(log.plan(&name(99), false, now), TrialPlan::Use(Ok(())));
        assert_eq!(log.plan(&name(99), true, now), TrialPlan::Ask);
        assert_eq!(log.plan(&name(0), false, now + 30 * SECOND), TrialPlan::Ask);

        // A refusal never turns into a success without an answer.
        let later = now + 600 * SECOND;
        for number in 100..116 {
            log.note_trial(&name(number), &refusal(403), later);
        }
        assert_eq!(log.plan(&name(0), false, later), TrialPlan::Use(refusal(403)));

        log.reset_if_changed(1, later);
        assert_eq!(log.plan(&name(0), false, later + 10 * SECOND), TrialPlan::Ask);
    }
}
