//! Computes how long a token for HashiCorp Vault lasts, and when `session.rs` should renew it.
//!
//! A timer in the background renews the token early, and a request only does so if the token is about to expire. A
//! periodic token can be renewed indefinitely, unless it has an explicit maximum. Other tokens stop at the server's
//! maximum.

use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::Instant;
use zeroize::Zeroizing;

/// The timer renews at least this often, so that nearly the whole period is left when an outage begins.
const RENEW_EVERY: Duration = Duration::from_mins(5);

/// How long a token can be kept valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenLife {
    /// It may neither look itself up nor renew itself, or is not valid.
    Unknown,
    /// It doesn't expire.
    Endless,
    /// Each renewal extends it by this period.
    Periodic(Duration),
    /// Renewals extend it so far, but may stop at a maximum that the server doesn't show.
    Renewed,
    /// No renewal extends it beyond this time from now.
    EndsIn(Duration),
}

/// The response of `auth/token/lookup-self`. All times are in seconds, and 0 if they don't apply.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct TokenProperties {
    pub ttl: u64,
    pub renewable: bool,
    pub period: u64,
    pub creation_ttl: u64,
    /// Unix time.
    pub creation_time: i64,
    pub explicit_max_ttl: u64,
}

#[derive(Clone)]
pub(crate) struct TokenLease {
    pub token: Arc<Zeroizing<String>>,
    /// As of the login. `None` if the token may not look itself up.
    pub properties: Option<TokenProperties>,
    /// When the server last said how long it lasts.
    pub since: Instant,
    /// Counted from `since`. Zero if it doesn't expire, or if that is unknown.
    pub ttl: Duration,
    pub renewal: LastRenewal,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LastRenewal {
    NotTried,
    Granted,
    Refused,
}

impl TokenLease {
    pub(crate) fn new(token: Zeroizing<String>, properties: Option<TokenProperties>) -> Self {
        Self {
            token: Arc::new(token),
            properties,
            since: Instant::now(),
            ttl: Duration::from_secs(properties.map_or(0, |properties| properties.ttl)),
            renewal: LastRenewal::NotTried,
        }
    }

    pub(crate) fn may_be_renewable(&self) -> bool {
        self.properties.is_none_or(|properties| properties.renewable)
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.ttl.saturating_sub(self.since.elapsed())
    }

    /// Whether a request has to renew it first.
    pub(crate) fn is_about_to_expire(&self) -> bool {
        self.time_left() < self.ttl / 3
    }

    /// Whether the timer renews it now, or logs in again if it can't be renewed. A new token is renewed at
    /// once, because only that shows whether renewal works.
    pub(crate) fn is_renewal_due(&self) -> bool {
        if !self.may_be_renewable() {
            return self.is_about_to_expire();
        }

        let is_third_used = self.time_left() < self.ttl / 3 * 2;
        self.renewal == LastRenewal::NotTried || is_third_used || self.since.elapsed() >= RENEW_EVERY
    }

    /// Predicts the token's end. Unless its last renewal was granted, only the time that it has left is
    /// certain. `now` is in Unix seconds.
    pub(crate) fn life(&self, now: i64) -> TokenLife {
        let is_renewed = self.renewal == LastRenewal::Granted;
        let Some(properties) = self.properties else {
            return if is_renewed { TokenLife::Renewed } else { TokenLife::Unknown };
        };

        // Close to its maximum, a renewal grants less time than the token had at first.
        let has_reached_maximum = properties.period == 0 && self.ttl.as_secs() < properties.creation_ttl;
        if self.ttl.is_zero() && properties.creation_ttl == 0 {
            TokenLife::Endless
        } else if !is_renewed || has_reached_maximum {
            TokenLife::EndsIn(self.time_left())
        } else if properties.explicit_max_ttl > 0 {
            let age = u64::try_from(now.saturating_sub(properties.creation_time)).unwrap_or(0);
            TokenLife::EndsIn(Duration::from_secs(properties.explicit_max_ttl.saturating_sub(age)))
        } else if properties.period > 0 {
            TokenLife::Periodic(self.ttl)
        } else {
            TokenLife::Renewed
        }
    }
}
