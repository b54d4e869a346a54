//! When each server is renewed, and why one can't be.
//!
//! Each server has its own moment within `renewal.between` of its credential's life. It is *planned* until
//! then, and *due* afterwards. An *obstacle* is a reason why calling it back into provisioning mode would be
//! useless or would lose it. This file has no I/O and no clock; times are Unix seconds.
//!
//! A server needs its provisioning.jwt to log in after a call. It then gets a token, which ends no later than
//! that of our signer, or a certificate, whose CA is in the reply of the site's *helper* program or rules.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest::{SHA256, digest};
use quartermaster_proto::choria::Identity;

use super::pace::Urgency;
use crate::rollout::records::record::{RecordPhase, ServerCredential, ServerRecord};
use crate::rollout::{Percent, RenewalSettings};

pub const DAY: i64 = 86_400;
/// The shortest time between two attempts to renew a server.
const MIN_RETRY_DELAY: i64 = 5;
/// The longest time between two looks at an obstacle. It is short, because looking sends nothing.
const MAX_OBSTACLE_DELAY: i64 = 300;
/// How long the lead times are reused, because working them out visits every record.
const LEAD_TIMES_KEPT: u64 = 30;

/// Why a server is not called back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum RenewalObstacle {
    #[error(
        "its provisioning.jwt has expired or is about to, so it could not return; replace the file on the server"
    )]
    ProvisioningExpired,
    #[error(
        "the expiry of its provisioning.jwt is unknown; run `quartermaster reprovision NAME --why REASON` once"
    )]
    ProvisioningUnknown,
    #[error(
        "a new token would not last longer; check the expiry of `jwt_signing_token`, and `server_jwt_validity`"
    )]
    SignerEndsFirst,
    #[error(
        "a new certificate would not last longer, because the CA expires; replace the CA, see docs/rotation.md"
    )]
    CaEndsFirst,
    #[error(
        "its last renewal did not extend its credentials; correct the helper, then run `quartermaster reprovision NAME --why REASON`"
    )]
    NotExtended,
    #[error("it is being provisioned")]
    InProgress,
}

/// A CA that the helper has returned. The order is that of `seen`, and then that of `expires`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KnownCa {
    /// When the credential that came with it was issued.
    seen: i64,
    pub expires: i64,
}

/// The CA with which this instance signs certificates, from a file or in HashiCorp Vault.
#[derive(Debug, Clone, Copy)]
struct OwnCa {
    /// When this instance first saw this expiry. Until then, another CA may have signed.
    since: i64,
    expires: i64,
}

#[derive(Debug, Default)]
pub struct RenewalSchedule {
    settings: RenewalSettings,
    /// When to consider each server. May contain outdated entries.
    planned: BTreeSet<(i64, Identity)>,
    /// Servers whose time has come, by expiry.
    due: BTreeSet<(i64, Identity)>,
    /// The time of the last [`Self::take_due`], by which a clock that was set back is noticed.
    last_checked: i64,
    /// For each expiry, how long before it the calls must begin so that all servers get their turn.
    lead_times: BTreeMap<i64, i64>,
    /// When `lead_times` was worked out.
    lead_times_at: i64,
    /// The CA that the helper has returned last.
    pub ca: Option<KnownCa>,
    own_ca: Option<OwnCa>,
    /// Expiry of `jwt_signing_token`.
    pub signer_expires: Option<i64>,
    /// `server_jwt_validity` in seconds; `None` if no tokens are issued.
    pub token_validity: Option<i64>,
    /// The seconds that a server has to come up after a call (`staging.confirm_within`). Its provisioning.jwt
    /// must be valid for at least that long.
    margin: i64,
}

impl RenewalSchedule {
    pub fn new(settings: RenewalSettings, token_validity: Option<i64>, margin: i64) -> Self {
        Self { settings, token_validity, margin, ..Self::default() }
    }

    /// Plans the renewal of a server whose record has changed.
    pub fn add(&mut self, host: &Identity, record: &ServerRecord) {
        let credential = &record.credential;
        if let Some(expires) = credential.ca_expires {
            let ca = KnownCa { seen: credential.issued, expires };
            if self.ca.is_none_or(|known| known < ca) {
                self.ca = Some(ca);
            }
        }

        if is_running(record)
            && let Some(at) = self.renews(host, credential)
        {
            self.planned.insert((at, host.clone()));
        }
    }

    /// Notes when the CA expires with which this instance signs now.
    pub fn note_own_ca(&mut self, expires: i64, now: i64) {
        if self.own_ca.is_none_or(|known| known.expires != expires) {
            self.own_ca = Some(OwnCa { since: now, expires });
        }
    }

    /// Lets some time pass after a call that has failed.
    pub fn postpone(&mut self, host: &Identity, credential: &ServerCredential, now: i64) {
        let Some(at) = self.renews(host, credential) else { return };
        let Some(expires) = credential.expires else { return };

        let retry_at = now.saturating_add(retry_delay(expires, now, DAY));
        self.planned.remove(&(at, host.clone()));
        self.planned.insert((at.max(retry_at), host.clone()));
    }

    /// When the server is renewed. A hash of its name selects the moment, so it is the same on all instances.
    pub fn renews(&self, host: &Identity, credential: &ServerCredential) -> Option<i64> {
        if !self.settings.enabled {
            return None;
        }

        let [start, end] = self.settings.between.0;
        let earliest = credential.at(start)?;
        let latest = credential.at(end)?;
        let window = latest.saturating_sub(earliest).max(1);

        let hash = digest(&SHA256, host.as_str().as_bytes());
        let offset = i64::from_be_bytes(*hash.as_ref().first_chunk()?).rem_euclid(window);
        Some(earliest.saturating_add(offset))
    }

    /// A server counts as expiring from halfway between the end of `renewal.between` and its expiry.
    pub fn urgency(&self, credential: &ServerCredential, is_requested: bool, now: i64) -> Urgency {
        let [_, end] = self.settings.between.0;
        let expiring_from = credential.at(Percent(end.0.midpoint(100)));

        if expiring_from.is_some_and(|at| at <= now) {
            Urgency::Expiring
        } else if is_requested {
            Urgency::Hurried
        } else {
            Urgency::Due
        }
    }

    /// Whether it is better to wait in provisioning mode than to serve on: in the last 2 % of a credential's
    /// life. That is extended to the time that a few calls take, or to the lead time, but not beyond 10 %.
    pub fn is_about_to_expire(&self, credential: &ServerCredential, now: i64) -> bool {
        let Some(expires) = credential.expires else { return false };
        let life = expires.saturating_sub(credential.issued);
        let last_stretch = (life / 50).max(3 * self.margin).max(self.lead_time(expires)).min(life / 10);

        expires.saturating_sub(now) <= last_stretch
    }

    /// Whether so many servers expire with this one or soon after it that their calls have to begin.
    pub fn is_short_of_time(&self, credential: &ServerCredential, now: i64) -> bool {
        credential.expires.is_some_and(|expires| expires.saturating_sub(now) <= self.lead_time(expires))
    }

    fn lead_time(&self, expires: i64) -> i64 {
        self.lead_times.get(&expires).copied().unwrap_or(0)
    }

    /// The milliseconds to allow for this many calls. It is twice what `renewal.rate` needs, because checks
    /// take time too, and a server that was passed over is only looked at now and then.
    fn millis_for(&self, calls: usize) -> i64 {
        let calls = i64::try_from(calls).unwrap_or(i64::MAX);
        calls.saturating_mul(2 * 60_000) / i64::from(self.settings.rate.max(1))
    }

    /// Plans backwards from the last expiry, so that only servers that expire close together add up.
    fn update_lead_times(&mut self, servers: &BTreeMap<Identity, ServerRecord>, now: i64) {
        // Servers that wait after their last call still count, so that they remain about to expire.
        let counted = servers.values().filter(|record| is_running(record) || record.called_back);
        let mut counts = BTreeMap::<i64, usize>::new();
        for expires in counted.filter_map(|record| record.credential.expires) {
            *counts.entry(expires).or_default() += 1;
        }

        self.lead_times.clear();
        self.lead_times_at = now;

        let mut start_ms = i64::MAX;
        for (&expires, &count) in counts.range(now..).rev() {
            let expires_ms = expires.saturating_mul(1000);
            start_ms = start_ms.min(expires_ms).saturating_sub(self.millis_for(count));
            self.lead_times.insert(expires, expires_ms.saturating_sub(start_ms) / 1000);
        }
    }

    /// Whether it is about to be locked out: once its certificate has expired, it can't connect, and so can't
    /// be called. A server whose token has expired only needs a restart.
    pub fn has_ending_certificate(&self, credential: &ServerCredential, now: i64) -> bool {
        self.settings.enabled && self.token_validity.is_none() && self.is_about_to_expire(credential, now)
    }

    /// Whether it is called back only to wait in provisioning mode, since a new certificate would probably
    /// end no later.
    pub fn is_called_to_wait(&self, credential: &ServerCredential, now: i64) -> bool {
        let obstacle = self.obstacle(credential, false, now);
        matches!(obstacle, Some(RenewalObstacle::CaEndsFirst | RenewalObstacle::NotExtended))
            && self.has_ending_certificate(credential, now)
    }

    /// Why a server with this credential should not be called now. `requested`: an operator has asked for it.
    pub fn obstacle(
        &self,
        credential: &ServerCredential,
        requested: bool,
        now: i64,
    ) -> Option<RenewalObstacle> {
        let soon = now.saturating_add(self.margin);
        let old_expiry = credential.expires.unwrap_or(now).max(now);
        let signer_ends = self.signer_expires.unwrap_or(i64::MAX);
        // An operator may call a server for a new configuration, even if its next token is shorter.
        let new_token_expiry = self.token_validity.map(|validity| {
            if requested { signer_ends } else { now.saturating_add(validity).min(signer_ends) }
        });

        if credential.provisioning_expires.is_some_and(|expires| expires <= soon) {
            Some(RenewalObstacle::ProvisioningExpired)
        } else if new_token_expiry.is_some_and(|expiry| expiry <= old_expiry) {
            Some(RenewalObstacle::SignerEndsFirst)
        } else if credential.ca_expires.is_some()
            && self.ca.is_some_and(|ca| credential.ends_with(ca.expires))
        {
            Some(RenewalObstacle::CaEndsFirst)
        // Such a server may be unable to return, so only an operator can take that risk.
        } else if credential.provisioning_expires.is_none() && !requested {
            Some(RenewalObstacle::ProvisioningUnknown)
        } else if credential.not_extended && !requested {
            Some(RenewalObstacle::NotExtended)
        } else {
            None
        }
    }

    /// Like [`Self::obstacle`], with two exceptions. Servers that are called only to wait are let through,
    /// and so are those that may get a new CA.
    pub fn blocks(
        &self,
        credential: &ServerCredential,
        requested: bool,
        now: i64,
    ) -> Option<RenewalObstacle> {
        if self.is_called_to_wait(credential, now) {
            return None;
        }

        match self.obstacle(credential, requested, now) {
            Some(RenewalObstacle::CaEndsFirst) if self.may_have_new_ca(now) => None,
            obstacle => obstacle,
        }
    }

    /// Only a renewal shows the whole chain. One is tried when our own CA is unused and lasts longer, and
    /// whenever a quarter of the time is over that the old CA had left when it was last seen. That renewal
    /// updates `seen`, which holds the other servers back again if it has gained nothing.
    fn may_have_new_ca(&self, now: i64) -> bool {
        let Some(KnownCa { seen, expires }) = self.ca else { return false };

        let has_better_signer = self.own_ca.is_some_and(|own| own.since >= seen && own.expires > expires);
        let wait = (expires.saturating_sub(seen) / 4).max(self.margin);
        let has_waited = now >= seen.saturating_add(wait);
        let can_return = now < expires.saturating_sub(self.margin);

        has_better_signer || (can_return && has_waited)
    }

    /// The number of servers that [`Self::take_due`] still holds back.
    pub fn backlog(&self) -> usize {
        self.due.len()
    }

    /// When [`Self::take_due`] may have another server.
    pub fn next_due(&self) -> Option<i64> {
        if self.due.is_empty() { self.planned.first().map(|(at, _)| *at) } else { Some(0) }
    }

    /// Returns the due server that expires first. It becomes due again later unless it gets new credentials.
    pub fn take_due(&mut self, servers: &BTreeMap<Identity, ServerRecord>, now: i64) -> Option<Identity> {
        let was_clock_set_back = now < self.last_checked;
        self.last_checked = now;
        if was_clock_set_back {
            // Postponed servers may now be planned far too late.
            self.planned.clear();
            for (host, record) in servers {
                self.add(host, record);
            }
        }

        while self.planned.first().is_some_and(|(at, _)| *at <= now) {
            let (_, host) = self.planned.pop_first()?;
            let expires = servers.get(&host).and_then(|record| record.credential.expires);
            if let Some(expires) = expires {
                self.due.insert((expires, host));
            }
        }

        loop {
            let (expires, host) = self.due.pop_first()?;

            // The entry is outdated if the server has been changed or renewed since it was planned.
            let Some(record) = servers.get(&host) else { continue };
            let credential = &record.credential;
            if !is_running(record) || self.renews(&host, credential).is_none_or(|at| at > now) {
                continue;
            }

            // Lead times don't matter while there is time to call the whole fleet.
            let longest_lead = self.millis_for(servers.len()) / 1000;
            let is_near = (0..=longest_lead).contains(&expires.saturating_sub(now));
            if is_near && now.abs_diff(self.lead_times_at) >= LEAD_TIMES_KEPT {
                self.update_lead_times(servers, now);
            }

            let is_possible = self.blocks(credential, false, now).is_none();
            let max_delay = if is_possible { DAY } else { MAX_OBSTACLE_DELAY };
            let retry_at = now.saturating_add(retry_delay(expires, now, max_delay));
            self.planned.insert((retry_at, host.clone()));
            if is_possible {
                return Some(host);
            }
        }
    }
}

/// The time until the next attempt. Attempts are most frequent around the expiry.
fn retry_delay(expires: i64, now: i64, max_delay: i64) -> i64 {
    (expires.saturating_sub(now) / 10).abs().clamp(MIN_RETRY_DELAY, max_delay)
}

/// An `Unverified` server is assumed to run: it was configured by an instance that could not ping it.
fn is_running(record: &ServerRecord) -> bool {
    matches!(record.phase(), RecordPhase::Serving | RecordPhase::Unverified)
}
