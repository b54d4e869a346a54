//! When the credentials of servers expire, and which server is renewed next. Times are Unix seconds.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest::{SHA256, digest};
use quartermaster_proto::choria::token::{ProvisioningClaims, StandardClaims, parse_server};
use quartermaster_proto::choria::{Identity, certificate};
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};

use super::stages::StagingSlot;
use super::{Percent, RenewalSettings};

/// Maximum number of servers.
const MAX_SERVERS: usize = 500_000;
pub(super) const DAY: i64 = 86_400;

/// What is known of a server's token or certificate. Contains no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerCredential {
    /// Of two records of a server, the one with the higher version counts. Unix milliseconds of the change.
    pub(super) version: i64,
    pub(super) issued: i64,
    pub(super) expires: Option<i64>,
    /// Expiry of the server's provisioning.jwt: `i64::MAX` for never, `None` if unknown.
    pub(super) provisioning_expires: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ca_expires: Option<i64>,
    /// It resulted from a renewal, but expires no later than the one before.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) not_extended: bool,
    /// The server was called back and has not been configured since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) called_back: bool,
    /// The server was not seen serving after the change.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) lost: bool,
    /// The slot of the change. If another instance finds a server that was called back, it takes over this slot.
    pub(super) slot: Option<StagingSlot>,
    /// Why the last call failed.
    #[serde(skip)]
    pub(super) error: Option<Box<str>>,
}

impl ServerCredential {
    /// Describes what a server is about to get.
    pub fn new(reply: &HelperReply, token: Option<&str>, provisioning: Option<&ProvisioningClaims>) -> Self {
        let token = token.and_then(|token| token_expiry(&parse_server(token).ok()?.standard));
        let mut chain = certificate::expiry_dates(&reply.certificate);
        let certificate = chain.next();
        // A bundle may still contain the old CA next to the new one.
        let ca = certificate.and_then(|_| chain.chain(certificate::expiry_dates(&reply.ca).max()).min());
        Self {
            expires: [token, certificate, ca].into_iter().flatten().min(),
            provisioning_expires: provisioning
                .map(|claims| token_expiry(&claims.standard).unwrap_or(i64::MAX)),
            ca_expires: ca,
            ..Self::default()
        }
    }

    /// Describes the token of a running server.
    pub(super) fn discovered(claims: &StandardClaims) -> Option<Self> {
        let (issued, expires) = (claims.iat?, token_expiry(claims));
        Some(Self { version: issued.saturating_mul(1000), issued, expires, ..Self::default() })
    }

    /// The time at which this share of its life is over.
    pub(super) fn at(&self, share: Percent) -> Option<i64> {
        let life = self.expires?.saturating_sub(self.issued).max(0);
        Some(self.issued.saturating_add(life.saturating_mul(share.0.into()) / 100))
    }
}

/// A token is also refused once the token of its signer has expired.
fn token_expiry(claims: &StandardClaims) -> Option<i64> {
    claims.exp.into_iter().chain(claims.issexp).min()
}

/// Why a server is not called back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum RenewalObstacle {
    #[error(
        "its provisioning.jwt has expired or is about to, so it could not return; replace the file on the server"
    )]
    ProvisioningExpired,
    #[error("the expiry of its provisioning.jwt is unknown; run `quartermaster reprovision` for it once")]
    ProvisioningUnknown,
    #[error(
        "a new token would not last longer; check the expiry of `jwt_signing_token`, and `server_jwt_validity`"
    )]
    SignerEndsFirst,
    #[error("a new certificate would not last longer, because the CA expires; give the helper a new CA")]
    CaEndsFirst,
    #[error(
        "its last renewal did not extend its credentials; correct the helper, then run `quartermaster reprovision`"
    )]
    NotExtended,
    #[error("it is being provisioned")]
    InProgress,
}

/// The credentials of all servers.
#[derive(Debug, Default)]
pub(super) struct FleetCredentials {
    settings: RenewalSettings,
    pub servers: BTreeMap<Identity, ServerCredential>,
    /// When to consider each server. May contain outdated entries.
    schedule: BTreeSet<(i64, Identity)>,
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

impl FleetCredentials {
    pub fn new(settings: RenewalSettings, token_validity: Option<i64>, margin: i64) -> Self {
        Self { settings, token_validity, margin, ..Self::default() }
    }

    /// Returns false if this or a newer version is known, or the list is full.
    pub fn insert(&mut self, host: &Identity, credential: &ServerCredential) -> bool {
        match self.servers.get(host) {
            Some(known) if known.version >= credential.version => return false,
            None if self.is_full() => return false,
            Some(known) if known.issued == credential.issued && known.expires == credential.expires => {}
            _ => self.schedule.extend(self.renews(host, credential).map(|at| (at, host.clone()))),
        }
        self.ca = self.ca.max(credential.ca_expires.map(|expires| (credential.issued, expires)));
        self.servers.insert(host.clone(), credential.clone());
        true
    }

    pub fn is_full(&self) -> bool {
        self.servers.len() >= MAX_SERVERS
    }

    /// The version for a change of this server's record.
    pub(crate) fn next_version(&self, host: &Identity, now_ms: i64) -> i64 {
        self.servers.get(host).map_or(0, |known| known.version.saturating_add(1)).max(now_ms)
    }

    /// When the server is renewed. A hash of its name selects the moment, so it is the same on all instances.
    pub fn renews(&self, host: &Identity, credential: &ServerCredential) -> Option<i64> {
        let [first, last] = self.settings.enabled.then_some(self.settings.between.0)?;
        let (first, last) = (credential.at(first)?, credential.at(last)?);
        let hash = i64::from_be_bytes(*digest(&SHA256, host.as_str().as_bytes()).as_ref().first_chunk()?);
        Some(first.saturating_add(hash.rem_euclid(last.saturating_sub(first).max(1))))
    }

    /// `requested`: an operator has asked for this server.
    pub(crate) fn obstacle(
        &self,
        credential: &ServerCredential,
        requested: bool,
        now: i64,
    ) -> Option<RenewalObstacle> {
        let soon = now.saturating_add(self.margin);
        let old = credential.expires.unwrap_or(now).max(now);
        let new_token = self
            .token_validity
            .map(|validity| now.saturating_add(validity).min(self.signer_expires.unwrap_or(i64::MAX)));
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

    /// When [`Self::take_due`] may have another server.
    pub(crate) fn next_due(&self) -> Option<i64> {
        self.schedule.first().map(|(at, _)| *at)
    }

    /// Returns the due server that expires first. It becomes due again later unless it gets new credentials.
    pub(crate) fn take_due(&mut self, now: i64) -> Option<Identity> {
        if now < std::mem::replace(&mut self.last_checked, now) {
            // The clock was set back, so postponed servers may be scheduled far too late.
            let all = self.servers.iter();
            self.schedule =
                all.filter_map(|(host, known)| Some((self.renews(host, known)?, host.clone()))).collect();
        }
        while self.next_due().is_some_and(|at| at <= now) {
            let (_, host) = self.schedule.pop_first()?;
            let expires = self.servers.get(&host).and_then(|credential| credential.expires);
            self.due.extend(expires.map(|expires| (expires, host)));
        }
        loop {
            let (expires, host) = self.due.pop_first()?;
            let Some(credential) = self.servers.get(&host) else { continue };
            if self.renews(&host, credential).is_none_or(|at| at > now) {
                continue;
            }
            let is_possible = self.obstacle(credential, false, now).is_none();
            // Attempts are most frequent around the expiry. Looking for an obstacle again sends nothing.
            let wait = (expires.saturating_sub(now) / 10).abs().clamp(5, if is_possible { DAY } else { 300 });
            self.schedule.insert((now.saturating_add(wait), host.clone()));
            if is_possible {
                return Some(host);
            }
        }
    }
}
