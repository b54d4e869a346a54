//! The record of a server, and the only function that changes it: [`ServerRecord::after`]. ARCHITECTURE.md draws its phases.

use aws_lc_rs::digest::{SHA256, digest};
use quartermaster_proto::choria::token::{ProvisioningClaims, StandardClaims, parse_server};
use quartermaster_proto::choria::{Identity, certificate};
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};

use super::failure::{RecordFailure, RecordFailureKind};
use crate::model::HostState;
use crate::rollout::Percent;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordPhase {
    /// Called back or updating itself, so it is expected in provisioning mode.
    Called,
    /// Back in provisioning mode after a call, but its cycles fail or the helper defers it.
    Returned,
    /// `configure` may be sent at any moment.
    Configuring,
    /// Configured, and expected to serve.
    Restarting,
    /// It has answered through the login `fleet`. Without that login, its startup event was seen.
    #[default]
    Serving,
    /// Not seen in time by an instance without the login `fleet`, which may be unable to see it.
    Unverified,
    /// Not seen in time after we configured or called it.
    Lost,
    /// It was serving, and has been silent for long through no change of ours.
    Absent,
}

impl RecordPhase {
    /// Whether a change has begun and its result is open.
    pub const fn is_pending(self) -> bool {
        matches!(self, Self::Called | Self::Configuring | Self::Restarting)
    }

    /// Whether the server is out of service since we changed it.
    pub const fn is_stranded(self) -> bool {
        matches!(self, Self::Returned | Self::Lost)
    }

    pub const fn state(self) -> HostState {
        match self {
            // The instance whose cycle is running shows more.
            Self::Called | Self::Configuring | Self::Restarting => HostState::Restarting,
            Self::Serving => HostState::Serving,
            Self::Returned | Self::Unverified | Self::Lost => HostState::Unconfirmed,
            Self::Absent => HostState::Absent,
        }
    }
}

/// What is known of a server's token or certificate. Contains no secret. Times are Unix seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerCredential {
    pub issued: i64,
    pub expires: Option<i64>,
    /// Expiry of the server's provisioning.jwt: `i64::MAX` for never, `None` if unknown.
    pub provisioning_expires: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_expires: Option<i64>,
    /// It resulted from a renewal, but expires no later than the one before, and not because of the CA.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub not_extended: bool,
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
    pub fn discovered(claims: &StandardClaims) -> Option<Self> {
        Some(Self { issued: claims.iat?, expires: token_expiry(claims), ..Self::default() })
    }

    /// The time at which this share of its life is over.
    pub fn at(&self, share: Percent) -> Option<i64> {
        let life = self.expires?.saturating_sub(self.issued).max(0);
        Some(self.issued.saturating_add(life.saturating_mul(share.0.into()) / 100))
    }
}

/// A token is also refused once the token of its signer has expired.
fn token_expiry(claims: &StandardClaims) -> Option<i64> {
    claims.exp.into_iter().chain(claims.issexp).min()
}

pub fn token_digest(token: &str) -> String {
    hex::encode(digest(&SHA256, token.as_bytes()))
}

/// The permission to configure a new machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagingSlot {
    /// In a governor, the sequence number of its message.
    pub number: u64,
    /// Only instances of earlier releases use it, and they need it.
    pub resumes: u64,
}

/// The latest change of a server: a call or a first cycle, and what follows until it serves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerChange {
    /// Unix milliseconds.
    pub started: i64,
    pub revision: String,
    /// The instance that made it.
    pub by: String,
    pub is_renewal: bool,
    /// It tests whether a pause may end.
    pub is_probe: bool,
    /// Its revision was proven when it began.
    pub is_proven: bool,
}

/// What a cycle is about to give to its server.
#[derive(Debug, Clone, Default)]
pub struct PlannedChange {
    pub revision: String,
    pub credential: ServerCredential,
    /// Digest of the token with which the server will sign its replies.
    pub token: Option<String>,
    /// The `identity` in its new configuration.
    pub serves_as: Option<Identity>,
}

impl PlannedChange {
    pub fn new(revision: String, credential: ServerCredential, token: Option<&str>) -> Self {
        Self { revision, credential, token: token.map(token_digest), serves_as: None }
    }
}

/// Everything that is stored of a server. Instances of earlier releases read and write a part of its members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerRecord {
    /// Of two records of a server, the one with the higher version counts. A change begins with the Unix time in milliseconds,
    /// and each later event adds one, so an instance that was frozen can't overwrite a newer change. 0: not stored.
    pub version: i64,
    /// Missing in the records of earlier releases; see [`Self::upgraded`].
    pub phase: Option<RecordPhase>,
    /// Start of the phase, in Unix milliseconds.
    pub since: i64,
    /// When it last answered, in Unix milliseconds. An answer alone doesn't cause a write.
    pub seen: i64,
    #[serde(flatten)]
    pub credential: ServerCredential,
    /// It was called back and has not been configured since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub called_back: bool,
    /// For earlier releases: the phase is `lost`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lost: bool,
    pub slot: Option<StagingSlot>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<ServerChange>,
    /// After a renewal: its change as a new machine, and when that was confirmed. It still counts for its revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admitted: Option<(ServerChange, i64)>,
    /// Digest of the token that its replies must carry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The name under which it serves, if the helper gave it another.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serves_as: Option<Identity>,
    /// Why it is stranded, or why the last call failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_kind: Option<RecordFailureKind>,
    /// While it is `configuring` or `called`: the record to go back to if nothing is changed.
    #[serde(skip)]
    before: Option<Box<Self>>,
}

#[derive(Debug, Clone)]
pub enum RecordEvent {
    /// `reprovision` is about to be sent.
    Calling(ServerChange),
    /// `configure` is about to be sent.
    Configuring(ServerChange, PlannedChange, Option<StagingSlot>),
    /// The call or the cycle has changed nothing.
    Unchanged,
    /// It was told to update itself instead of being configured.
    Updating,
    /// It was configured, or may have been.
    Configured,
    /// Its time is over, and there is no way to ask it.
    Unseen,
    /// It waits in provisioning mode after a call, for this reason.
    Returned(RecordFailure),
    /// It has answered as a server.
    Answered,
    /// It has shown a token that it got elsewhere.
    Discovered(ServerCredential),
    Lost(RecordFailure),
    /// It has been silent for long.
    Silent,
    /// The same, but only since its credentials have expired.
    Expired,
}

impl ServerRecord {
    pub fn phase(&self) -> RecordPhase {
        self.phase.unwrap_or_default()
    }

    /// Whether it is out of service through a change of ours, or its credentials have expired. `now` is in Unix seconds.
    pub fn is_stranded(&self, now: i64) -> bool {
        let has_expired = self.credential.expires.is_some_and(|expires| expires <= now);
        self.phase().is_stranded() || (has_expired && self.phase() != RecordPhase::Absent)
    }

    /// Whether a cycle of this process is configuring it.
    pub fn is_in_cycle(&self) -> bool {
        self.phase() == RecordPhase::Configuring && self.before.is_some()
    }

    /// Whether we have taken it out of service, and it has not served since.
    pub fn is_in_renewal(&self) -> bool {
        let is_open = self.phase().is_pending() || self.phase().is_stranded();
        self.called_back || (is_open && self.change.as_ref().is_some_and(|change| change.is_renewal))
    }

    /// Whether the server has come into service since `old`. A change that was cancelled only brings back an earlier record.
    pub fn confirms(&self, old: &Self) -> bool {
        let was_open = !matches!(old.phase(), RecordPhase::Serving | RecordPhase::Absent);
        was_open
            && self.phase() == RecordPhase::Serving
            && (self.change == old.change || self.since > old.since)
    }

    /// The record after an event at this Unix time in milliseconds. `None` if nothing is left to know of the server.
    pub fn after(&self, event: RecordEvent, now: i64) -> Option<Self> {
        let version = self.version.saturating_add(1);
        let same = Self {
            version,
            since: now,
            slot: None,
            failure: None,
            failure_kind: None,
            before: None,
            ..self.clone()
        };
        let before = || {
            Some(Box::new(
                self.before
                    .as_deref()
                    .filter(|_| self.phase() == RecordPhase::Configuring)
                    .unwrap_or(self)
                    .clone(),
            ))
        };
        let (phase, record) = match event {
            RecordEvent::Calling(change) => {
                let first =
                    self.change.clone().filter(|first| !first.is_renewal && !self.phase().is_stranded());
                let admitted = first.map(|first| (first, self.since)).or_else(|| self.admitted.clone());
                let (version, change) = (version.max(now), Some(change));
                (
                    RecordPhase::Called,
                    Self {
                        version,
                        change,
                        admitted,
                        called_back: true,
                        seen: now,
                        before: before(),
                        ..same
                    },
                )
            }
            RecordEvent::Configuring(
                change,
                PlannedChange { mut credential, token, serves_as, .. },
                slot,
            ) => {
                let before = before();
                let old =
                    before.as_ref().filter(|old| old.called_back).and_then(|old| old.credential.expires);
                credential.issued = now / 1000;
                credential.not_extended =
                    old.is_some() && credential.expires <= old && credential.expires != credential.ca_expires;
                let (version, change) = (version.max(now), Some(change));
                let record =
                    Self { version, change, credential, token, serves_as, slot, seen: now, before, ..same };
                (RecordPhase::Configuring, Self { called_back: false, ..record })
            }
            RecordEvent::Unchanged => match self.before.as_deref() {
                Some(before) if before.phase.is_none() => return None,
                // The slot of an update ended with this attempt.
                Some(before) => (before.phase(), Self { version, slot: None, ..before.clone() }),
                // Another process has called it.
                None => (RecordPhase::Serving, Self { called_back: false, change: None, ..same }),
            },
            RecordEvent::Updating => {
                let Self { credential, called_back, .. } =
                    self.before.as_deref().cloned().unwrap_or_default();
                (RecordPhase::Called, Self { credential, called_back, slot: self.slot, token: None, ..same })
            }
            RecordEvent::Configured => (RecordPhase::Restarting, Self { slot: self.slot, ..same }),
            RecordEvent::Unseen => {
                // An update says nothing about the revision.
                let change = self.change.clone().filter(|_| self.phase() != RecordPhase::Called);
                (RecordPhase::Unverified, Self { change, ..same })
            }
            RecordEvent::Returned(why) => (RecordPhase::Returned, Self { seen: now, ..same }.failed(why)),
            RecordEvent::Answered => {
                (RecordPhase::Serving, Self { called_back: false, token: None, seen: now, ..same })
            }
            RecordEvent::Discovered(credential) => {
                let version = version.max(credential.issued.saturating_mul(1000));
                (RecordPhase::Serving, Self { version, since: now, seen: now, credential, ..Self::default() })
            }
            RecordEvent::Lost(why) => (RecordPhase::Lost, same.failed(why)),
            RecordEvent::Silent => (RecordPhase::Absent, same),
            RecordEvent::Expired => {
                let failure = RecordFailure::other("no answer since its credentials expired");
                (RecordPhase::Lost, Self { change: None, ..same }.failed(failure))
            }
        };
        Some(Self { phase: Some(phase), lost: phase == RecordPhase::Lost, ..record })
    }

    fn failed(self, failure: RecordFailure) -> Self {
        Self { failure: Some(failure.text), failure_kind: Some(failure.kind), ..self }
    }

    /// Learns of a record that another instance wrote just before this cycle's own. If the cycle changes nothing, that one counts.
    pub fn follows(&mut self, other: Self) {
        if let Some(before) = self
            .before
            .as_mut()
            .filter(|before| before.version < other.version && other.version < self.version)
        {
            **before = other;
        }
    }

    /// A running server of which nothing else is known. It is not stored.
    pub fn sighted(now: i64) -> Self {
        Self { phase: Some(RecordPhase::Serving), since: now, seen: now, ..Self::default() }
    }

    /// Completes the record of an earlier release. These keep their slot after they are confirmed, so it only counts if the
    /// change began after `recent`. `unchanged` is the phase of a server that is neither called nor lost.
    pub fn upgraded(mut self, recent: i64, unchanged: RecordPhase) -> Self {
        if self.failure_kind.is_none() {
            self.failure_kind = self.failure.as_deref().map(RecordFailureKind::of_old_text);
        }

        if self.phase.is_none() {
            self.slot = self.slot.filter(|_| self.version > recent && !self.lost);
            (self.since, self.seen) = (self.version, self.version);
            self.phase = Some(match self {
                Self { lost: true, .. } => RecordPhase::Lost,
                Self { called_back: true, .. } => RecordPhase::Called,
                Self { slot: Some(_), .. } if unchanged == RecordPhase::Serving => RecordPhase::Restarting,
                _ => unchanged,
            });
            self.slot = self.slot.filter(|_| self.phase().is_pending());
        }
        self
    }
}
