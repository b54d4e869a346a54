//! Learns whether HashiCorp Vault signs for a name by letting it sign: a short-lived trial certificate for a
//! throwaway key. Only Vault knows what its policies and roles allow.
//!
//! Vault stores and audits each certificate, so [`TrialLog`] remembers the results and limits the rate. Where
//! it has no result and allows no trial, nothing is held against a server.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::internal::ThrowawayError;
use quartermaster_runtime::text::chain;
use quartermaster_vault_client::RequestError;
use tokio::time::Instant;

use crate::vault::VaultError;

/// How long a result is used without another trial: a refusal, and any result before a call.
const FRESH: Duration = Duration::from_secs(30);
/// The same for a certificate otherwise.
const SIGNED_FRESH: Duration = Duration::from_hours(1);
/// Apart from those before calls, Vault signs this many certificates at once, and then one in each period.
const BURST: u16 = 16;
const SIGNING_PERIOD: Duration = Duration::from_mins(5);
/// It is asked at most `BURST` times in this time.
const ASKING_WINDOW: Duration = Duration::from_secs(10);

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
    pub(super) fn of_request(error: &ThrowawayError) -> Self {
        Self { status: None, is_signed: false, message: chain(error) }
    }

    /// The role has refused it.
    pub fn is_bad_request(&self) -> bool {
        self.status == Some(400)
    }

    /// A role or a policy may treat other names differently.
    pub(super) fn may_depend_on_name(&self) -> bool {
        matches!(self.status, Some(400 | 403))
    }
}

pub(super) type TrialResult = Result<(), TrialRefusal>;

/// What to do about a name.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum TrialPlan {
    Ask,
    Use(TrialResult),
}

/// The latest results, for one state of role and CAs.
#[derive(Default)]
pub(super) struct TrialLog {
    /// A digest of that state.
    edition: u64,
    results: HashMap<Identity, (Instant, TrialResult)>,
    /// The latest result, if it concerns every name.
    outage: Option<(Instant, TrialRefusal)>,
    /// When Vault was last asked, the latest `BURST` times.
    asked: VecDeque<Instant>,
    /// When all certificates so far will have been paid for, at one in each `SIGNING_PERIOD`.
    paid_until: Option<Instant>,
}

impl TrialLog {
    /// Forgets all results if role or CAs have changed.
    pub fn follow(&mut self, edition: u64) {
        if edition != self.edition {
            *self = Self { edition, asked: std::mem::take(&mut self.asked), ..Self::default() };
        }
    }

    /// `is_urgent` is for callers that have a rate of their own.
    pub fn plan(&self, name: &Identity, is_urgent: bool, now: Instant) -> TrialPlan {
        if let Some((at, refusal)) = &self.outage {
            let wait = if refusal.is_signed { SIGNING_PERIOD } else { FRESH };
            return if now < *at + wait { TrialPlan::Use(Err(refusal.clone())) } else { TrialPlan::Ask };
        }

        let is_rate_exceeded = self.asked.len() >= usize::from(BURST)
            && self.asked.front().is_some_and(|first| now < *first + ASKING_WINDOW);
        let may_sign =
            self.paid_until.is_none_or(|until| until <= now + SIGNING_PERIOD * u32::from(BURST - 1));

        match self.results.get(name) {
            Some((at, result)) if now < *at + FRESH => TrialPlan::Use(result.clone()),
            _ if is_urgent => TrialPlan::Ask,
            // The more names are refused, the longer each waits, so that all get their turn.
            Some((at, Err(_))) if !is_rate_exceeded && now >= *at + self.round() => TrialPlan::Ask,
            Some((_, Err(refusal))) => TrialPlan::Use(Err(refusal.clone())),
            Some((at, Ok(()))) if now < *at + SIGNED_FRESH => TrialPlan::Use(Ok(())),
            _ if may_sign && !is_rate_exceeded => TrialPlan::Ask,
            _ => TrialPlan::Use(Ok(())),
        }
    }

    /// How long it takes to ask again about all names that were refused.
    fn round(&self) -> Duration {
        let refused = self.results.values().filter(|(_, result)| result.is_err()).count();
        let windows = u32::try_from(refused / usize::from(BURST)).unwrap_or(u32::MAX);
        ASKING_WINDOW.saturating_mul(windows).min(SIGNED_FRESH)
    }

    pub fn note_trial(&mut self, name: &Identity, result: &TrialResult, now: Instant) {
        self.asked.push_back(now);
        if self.asked.len() > usize::from(BURST) {
            self.asked.pop_front();
        }
        if result.is_ok() {
            let most = now + SIGNING_PERIOD * u32::from(BURST);
            self.paid_until =
                Some((self.paid_until.map_or(now, |until| until.max(now)) + SIGNING_PERIOD).min(most));
        }

        self.results.retain(|_, (at, _)| now < *at + SIGNED_FRESH);
        self.outage = None;
        match result {
            Err(refusal) if !refusal.may_depend_on_name() => self.outage = Some((now, refusal.clone())),
            _ => drop(self.results.insert(name.clone(), (now, result.clone()))),
        }
    }

    /// Notes a real certificate, which refutes all that was held against its name.
    pub fn note_issued(&mut self, name: &Identity) {
        self.outage = None;
        self.results.remove(name);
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

    /// How often Vault is asked if another server is rehearsed in each second.
    fn trials_in_an_hour(result: &TrialResult, per_second: u32) -> usize {
        let (mut log, start, mut trials) = (TrialLog::default(), Instant::now(), 0);
        for number in 0..3600 * per_second {
            let now = start + SECOND * number / per_second;
            if log.plan(&name(number), false, now) == TrialPlan::Ask {
                log.note_trial(&name(number), result, now);
                trials += 1;
            }
        }
        trials
    }

    #[test]
    fn rate_is_bounded() {
        assert_eq!(trials_in_an_hour(&Ok(()), 1), 16 + 11);
        assert_eq!(trials_in_an_hour(&refusal(400), 4), 16 * 360);
        assert_eq!(trials_in_an_hour(&refusal(503), 1), 120);

        let unusable = TrialRefusal { status: None, is_signed: true, message: String::new() };
        assert_eq!(trials_in_an_hour(&Err(unusable), 1), 12);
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

        log.follow(1);
        assert_eq!(log.plan(&name(0), false, later + 10 * SECOND), TrialPlan::Ask);
    }
}
