//! Which server is renewed next, and why one can't be. Times are Unix seconds.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest::{SHA256, digest};
use quartermaster_proto::choria::Identity;

use super::pace::Urgency;
use crate::rollout::records::record::{RecordPhase, ServerCredential, ServerRecord};
use crate::rollout::{Percent, RenewalSettings};

pub const DAY: i64 = 86_400;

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
    #[error("a new certificate would not last longer, because the CA expires; give the helper a new CA")]
    CaEndsFirst,
    #[error(
        "its last renewal did not extend its credentials; correct the helper, then run `quartermaster reprovision NAME --why REASON`"
    )]
    NotExtended,
    #[error("it is being provisioned")]
    InProgress,
}

#[derive(Debug, Default)]
pub struct RenewalSchedule {
    settings: RenewalSettings,
    /// When to consider each server. May contain outdated entries.
    planned: BTreeSet<(i64, Identity)>,
    /// Servers whose time has come, by expiry.
    due: BTreeSet<(i64, Identity)>,
    last_checked: i64,
    /// When the helper last returned a CA, and its expiry.
    pub ca: Option<(i64, i64)>,
    /// Expiry of `jwt_signing_token`.
    pub signer_expires: Option<i64>,
    /// `server_jwt_validity` in seconds; `None` if no tokens are issued.
    pub token_validity: Option<i64>,
    /// For how many more seconds a provisioning.jwt must be valid.
    margin: i64,
}

impl RenewalSchedule {
    pub fn new(settings: RenewalSettings, token_validity: Option<i64>, margin: i64) -> Self {
        Self { settings, token_validity, margin, ..Self::default() }
    }

    /// Plans the renewal of a server whose record has changed.
    pub fn add(&mut self, host: &Identity, record: &ServerRecord) {
        let credential = &record.credential;
        self.ca = self.ca.max(credential.ca_expires.map(|expires| (credential.issued, expires)));
        if is_running(record) {
            self.planned.extend(self.renews(host, credential).map(|at| (at, host.clone())));
        }
    }

    pub fn postpone(&mut self, host: &Identity, credential: &ServerCredential, now: i64) {
        if let Some((at, expires)) = self.renews(host, credential).zip(credential.expires) {
            self.planned.remove(&(at, host.clone()));
            self.planned.insert((at.max(now.saturating_add(wait(expires, now, DAY))), host.clone()));
        }
    }

    /// When the server is renewed. A hash of its name selects the moment, so it is the same on all instances.
    pub fn renews(&self, host: &Identity, credential: &ServerCredential) -> Option<i64> {
        let [first, last] = self.settings.enabled.then_some(self.settings.between.0)?;
        let (first, last) = (credential.at(first)?, credential.at(last)?);
        let hash = i64::from_be_bytes(*digest(&SHA256, host.as_str().as_bytes()).as_ref().first_chunk()?);
        Some(first.saturating_add(hash.rem_euclid(last.saturating_sub(first).max(1))))
    }

    pub fn urgency(&self, credential: &ServerCredential, is_requested: bool, now: i64) -> Urgency {
        let [_, end] = self.settings.between.0;
        let is_past = |share| credential.at(share).is_some_and(|at| at <= now);
        if is_past(Percent(end.0.midpoint(100))) {
            Urgency::Expiring
        } else if is_requested {
            Urgency::Hurried
        } else {
            Urgency::Due
        }
    }

    /// Whether it is better to wait in provisioning mode than to serve on: in the last 2 % of a credential's life. That
    /// is extended to the time that a few calls take, but not beyond 10 %.
    pub fn is_about_to_expire(&self, credential: &ServerCredential, now: i64) -> bool {
        let Some(expires) = credential.expires else { return false };
        let life = expires.saturating_sub(credential.issued);
        let last_stretch = (life / 50).max(3 * self.margin).min(life / 10);

        expires.saturating_sub(now) <= last_stretch
    }

    /// Whether it is about to be locked out. A server whose token has expired only needs a restart.
    pub fn has_ending_certificate(&self, credential: &ServerCredential, now: i64) -> bool {
        self.settings.enabled && self.token_validity.is_none() && self.is_about_to_expire(credential, now)
    }

    /// Whether it gets its last call although a new certificate would probably end no later.
    pub fn is_called_to_wait(&self, credential: &ServerCredential, now: i64) -> bool {
        let obstacle = self.obstacle(credential, false, now);
        matches!(obstacle, Some(RenewalObstacle::CaEndsFirst | RenewalObstacle::NotExtended))
            && self.has_ending_certificate(credential, now)
    }

    /// `requested`: an operator has asked for this server.
    pub fn obstacle(
        &self,
        credential: &ServerCredential,
        requested: bool,
        now: i64,
    ) -> Option<RenewalObstacle> {
        let soon = now.saturating_add(self.margin);
        let old = credential.expires.unwrap_or(now).max(now);
        let signer_ends = self.signer_expires.unwrap_or(i64::MAX);
        // An operator may call a server for a new configuration, even if its next token is shorter.
        let new_token = self.token_validity.map(|validity| {
            if requested { signer_ends } else { now.saturating_add(validity).min(signer_ends) }
        });

        if credential.provisioning_expires.is_some_and(|expires| expires <= soon) {
            Some(RenewalObstacle::ProvisioningExpired)
        } else if new_token.is_some_and(|new| new <= old) {
            Some(RenewalObstacle::SignerEndsFirst)
        } else if credential.ca_expires.and(self.ca).is_some_and(|(_, ca)| ca <= old) {
            Some(RenewalObstacle::CaEndsFirst)
        } else if credential.provisioning_expires.is_none() && !requested {
            Some(RenewalObstacle::ProvisioningUnknown)
        } else {
            (credential.not_extended && !requested).then_some(RenewalObstacle::NotExtended)
        }
    }

    /// Like [`Self::obstacle`], but lets one server through now and then to see whether the helper has a new CA: whenever a
    /// quarter of the time is over that the old one had left. It also lets last calls through.
    pub fn blocks(
        &self,
        credential: &ServerCredential,
        requested: bool,
        now: i64,
    ) -> Option<RenewalObstacle> {
        if self.is_called_to_wait(credential, now) {
            return None;
        }

        let is_worth_a_try = self.ca.is_some_and(|(seen, expires)| {
            let wait = (expires.saturating_sub(seen) / 4).max(self.margin);
            (seen.saturating_add(wait)..expires.saturating_sub(self.margin)).contains(&now)
        });
        self.obstacle(credential, requested, now)
            .filter(|obstacle| !is_worth_a_try || *obstacle != RenewalObstacle::CaEndsFirst)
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
        if now < std::mem::replace(&mut self.last_checked, now) {
            // The clock was set back, so postponed servers may be planned far too late.
            self.planned.clear();
            for (host, record) in servers {
                self.add(host, record);
            }
        }
        while self.planned.first().is_some_and(|(at, _)| *at <= now) {
            let (_, host) = self.planned.pop_first()?;
            let expires = servers.get(&host).and_then(|record| record.credential.expires);
            self.due.extend(expires.map(|expires| (expires, host)));
        }
        loop {
            let (expires, host) = self.due.pop_first()?;
            let Some(ServerRecord { credential, .. }) =
                servers.get(&host).filter(|record| is_running(record))
            else {
                continue;
            };
            if self.renews(&host, credential).is_none_or(|at| at > now) {
                continue;
            }
            let is_possible = self.blocks(credential, false, now).is_none();
            // Looking for an obstacle again sends nothing.
            let wait = wait(expires, now, if is_possible { DAY } else { 300 });
            self.planned.insert((now.saturating_add(wait), host.clone()));
            if is_possible {
                return Some(host);
            }
        }
    }
}

/// The time until the next attempt. Attempts are most frequent around the expiry.
fn wait(expires: i64, now: i64, most: i64) -> i64 {
    (expires.saturating_sub(now) / 10).abs().clamp(5, most)
}

fn is_running(record: &ServerRecord) -> bool {
    matches!(record.phase(), RecordPhase::Serving | RecordPhase::Unverified)
}
