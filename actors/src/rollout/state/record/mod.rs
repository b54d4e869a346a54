//! The record of a server. `events.rs` has all that changes it.
//!
//! A new machine goes from `configuring` through `restarting` to `serving`. A renewal begins with a call, and
//! then takes the same way. The other phases say how a server has left that way; ARCHITECTURE.md draws them
//! all. This file has no I/O and no clock.
//!
//! Of two records of a server, the one with the higher `version` counts. A change begins with the current
//! time as its version, and each later event adds one, so an instance that was frozen can't overwrite a newer
//! change.

mod events;

use std::time::Duration;

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};

pub use self::events::RecordEvent;
use super::away::Away;
use super::credential::{ServerCredential, token_digest, token_id};
use super::diffs::ReplyDiff;
use super::failure::RecordFailureKind;
use super::once::OnceSteps;
use super::put_back::PutBack;
use super::questions::ServerAnswer;
use super::rescue::ServerRescue;
use crate::model::HostState;
use crate::model::network::Placement;
use crate::rollout::time::{DAY, UnixMillis, UnixSeconds};
use crate::snapshot::{SealedFacts, SealedSnapshot};

/// How long `--force` holds. Whoever gave it knew the site as it was then.
const FORCED_FOR: Duration = DAY;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordPhase {
    /// Expected in provisioning mode. [`Away`] says why.
    #[serde(rename = "called")]
    Expected,
    /// Back in provisioning mode after a call, but its cycles fail or the helper defers it.
    Returned,
    /// `configure` may be sent at any moment.
    Configuring,
    /// Configured, and expected to serve.
    Restarting,
    /// It has answered through `fleet`, the optional login for running servers. Without that login, its
    /// startup event was seen.
    #[default]
    Serving,
    /// Not seen in time by an instance without the login `fleet`, which may be unable to see it. Also the phase of
    /// every configured server in a network that is not monitored.
    Unverified,
    /// Not seen in time after we configured or called it.
    Lost,
    /// It was serving, and has been silent for long through no change of ours.
    Absent,
}

impl RecordPhase {
    /// Whether a change has begun and its result is open.
    pub const fn is_under_way(self) -> bool {
        matches!(self, Self::Expected | Self::Configuring | Self::Restarting)
    }

    /// Whether the server is out of service since we changed it.
    pub const fn is_stranded(self) -> bool {
        matches!(self, Self::Returned | Self::Lost)
    }

    /// The coarser state that operators see.
    pub const fn state(self) -> HostState {
        match self {
            // The instance whose cycle is running shows more.
            Self::Expected | Self::Configuring | Self::Restarting => HostState::Restarting,
            Self::Serving => HostState::Serving,
            Self::Returned | Self::Unverified | Self::Lost => HostState::Unconfirmed,
            Self::Absent => HostState::Absent,
        }
    }
}

/// The permission to configure a new machine. Slots are limited, and each is held until the result is known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagingSlot {
    /// In a cluster, the sequence number of its message in the shared semaphore.
    pub number: u64,
    /// This release writes 0. It is only stored because instances of earlier releases need the member.
    pub resumes: u64,
}

/// The latest change of a server: a call or a first cycle, and what follows until it serves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerChange {
    pub started: UnixMillis,
    /// Identifies the helper and the configuration with which it was made.
    pub revision: String,
    /// The instance that made it.
    pub by: String,
    /// Its result counts for the pace of renewal, and not for the brake of new machines.
    pub is_renewal: bool,
    /// It tests whether a pause may end.
    pub is_probe: bool,
    /// Its revision had already worked for enough servers when it began.
    pub is_proven: bool,
    /// Its server is not expected to come back into service, so slow start ignores it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_foreseen: bool,
    /// The operator's request that this change fulfils, identified by its `CallRequest::at`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<UnixMillis>,
    /// That request was made with `--force`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_forced: bool,
    /// Set if the server was locked out, and has returned to provisioning mode without a call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rescue: Option<ServerRescue>,
    /// The name under which the reply is sealed that the server held when it was called, if it may get that again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub way_back: Option<Identity>,
    /// A digest of the settings in its reply that hold no secrets, without the server's own name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings: Option<u64>,
    /// What a renewal changes. Until its cycle has decided, it is that of the rehearsal. `None` if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diff: Option<ReplyDiff>,
    /// A preflight check that passed has shown the server's change before it was reprovisioned.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_dry_run: bool,
    /// An emergency renewal did not send that diff, so the server waits in provisioning mode.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_withheld: bool,
    /// The renewal only succeeds when the server accepts an authorization check, or when that times out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_check: bool,
    /// What is known about the cause, if its server is lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub insight: Option<LossInsight>,
    /// The server's network is unreachable, so the change counts against no limit until it can have a result.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_suspended: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossInsight {
    /// Other servers serve with the same reply, so the machine itself may be the cause.
    ReplyWorks,
    /// It did not answer `configure`, or a step after it has failed. So it was never told to restart with its reply.
    NotRestarted,
    /// Since this time, the site is known to give other settings.
    Corrected(UnixMillis),
}

/// An operator wants the server called back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CallRequest {
    /// It is the same for all servers of one command.
    pub at: UnixMillis,
    pub is_forced: bool,
    /// The operator was shown that the rules would shut the server down.
    pub expects_shutdown: bool,
}

impl CallRequest {
    /// Whether the call is made even if it would fail.
    pub fn forces(self, now: UnixSeconds) -> bool {
        self.is_forced && now < self.at.seconds() + FORCED_FOR
    }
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
    /// The network to which its new configuration sends it.
    pub placement: Placement,
    pub snapshot: Option<SealedSnapshot>,
    /// The facts that those of `snapshot` replace. They are stored again if the cycle changes nothing.
    pub earlier_facts: Option<SealedFacts>,
    pub rescue: Option<ServerRescue>,
    /// See [`ServerChange::settings`].
    pub settings: Option<u64>,
    /// See [`ServerChange::diff`].
    pub diff: Option<ReplyDiff>,
    /// Set if the server gets its last reply again.
    pub put_back: Option<PutBack>,
    /// The server's version of Choria can be sent an authorization check.
    pub accepts_checks: bool,
    /// `--force` has let through a configuration that is known to take the server out of our reach.
    pub is_handover: bool,
}

impl PlannedChange {
    pub fn new(revision: String, credential: ServerCredential, token: Option<&str>) -> Self {
        let credential = ServerCredential { token_id: token.map(token_id), ..credential };
        Self { revision, credential, token: token.map(token_digest), ..Self::default() }
    }
}

/// Everything that is stored of a server. Instances of earlier releases read and write a part of its members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerRecord {
    /// Of two records of a server, the one with the higher version counts. A change begins with the Unix time
    /// in milliseconds, and each later event adds one, so an instance that was frozen can't overwrite a newer
    /// change. 0: not stored.
    pub version: i64,
    /// Missing in the records of earlier releases; see [`Self::upgraded`].
    pub phase: Option<RecordPhase>,
    /// Start of the phase.
    pub since: UnixMillis,
    /// When it last answered. An answer alone doesn't cause a write.
    pub seen: UnixMillis,
    /// When it showed its token, if the record was made from that or was in doubt.
    #[serde(skip_serializing_if = "UnixSeconds::is_unset")]
    pub verified: UnixSeconds,
    #[serde(flatten)]
    pub credential: ServerCredential,
    #[serde(flatten)]
    pub away: Away,
    #[serde(flatten)]
    pub placement: Placement,
    /// It was in service before its present phase.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    served_before: bool,
    /// For earlier releases: the phase is `lost`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lost: bool,
    pub slot: Option<StagingSlot>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<ServerChange>,
    /// After a renewal: its change as a new machine, and when that was confirmed. It still counts for its
    /// revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admitted: Option<Box<(ServerChange, UnixMillis)>>,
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
    /// When a renewal left it out of working order. It stays until the server works again; see [`Self::failed_at`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<UnixMillis>,
    /// What it reported in its last cycle, and what it was sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SealedSnapshot>,
    /// An operator's open request for a call. It stays until the server is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<CallRequest>,
    /// What it has said since it was configured, when it was asked whether it would obey a call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answer: Option<ServerAnswer>,
    /// Why its last call had no effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// Set if it was last configured with its previous reply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub put_back: Option<PutBack>,
    /// `None` if it has had no such steps, or nothing is known of them.
    #[serde(skip)]
    pub once: Option<Box<OnceSteps>>,
    /// Its private part, as it is stored. In memory, this only stays if it can't be opened.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sealed: Option<String>,
    /// Set if the seal has an owed step: the time of the provisioning to which it is bound. Whoever can't open
    /// the seal reports and keeps it. Anybody could have written this, so it starts no step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sealed_debt: Option<UnixSeconds>,
}

impl ServerRecord {
    pub fn phase(&self) -> RecordPhase {
        self.phase.unwrap_or_default()
    }

    /// Whether nothing is known of the server except that it is running. See [`Self::sighted`].
    pub const fn is_only_sighted(&self) -> bool {
        self.version == 0
    }

    /// Whether the record belongs in the journal or the bucket.
    pub const fn is_stored(&self) -> bool {
        self.version > 0
    }

    /// Whether it is out of service through a change of ours, or its credentials have expired.
    pub fn is_stranded(&self, now: UnixSeconds) -> bool {
        let has_expired = self.credential.has_expired(now);
        self.phase().is_stranded()
            || (has_expired && self.phase() != RecordPhase::Absent && !self.is_unmonitored())
    }

    pub fn is_retired(&self) -> bool {
        self.failure_kind == Some(RecordFailureKind::Retired)
    }

    /// Whether it has what we last sent it, as far as we know. It may be switched off.
    pub fn is_configured(&self) -> bool {
        use RecordPhase::{Absent, Restarting, Serving, Unverified};
        matches!(self.phase(), Restarting | Serving | Unverified | Absent)
            && !self.is_retired()
            && !self.is_unmonitored()
    }

    pub const fn is_unmonitored(&self) -> bool {
        self.placement.is_unmonitored
    }

    /// Whether it has been sent to an unmonitored network, so that we will hear no more of it.
    pub fn is_out_of_sight(&self) -> bool {
        self.is_unmonitored() && self.phase() == RecordPhase::Unverified
    }

    /// Once it is configured, nothing is known about a server in an unmonitored network, so it can neither succeed
    /// nor fail.
    pub fn unverified_if_unmonitored(self) -> Self {
        let is_configured = !matches!(self.phase(), RecordPhase::Expected | RecordPhase::Configuring)
            && !self.is_called()
            && !self.is_retired();
        if !self.is_unmonitored() || !is_configured {
            return self;
        }

        Self {
            phase: Some(RecordPhase::Unverified),
            away: Away::No,
            lost: false,
            slot: None,
            failure: None,
            failure_kind: None,
            failed_at: None,
            request: None,
            ..self
        }
    }

    /// See [`ServerChange::is_suspended`].
    pub fn is_suspended(&self) -> bool {
        self.phase().is_under_way() && self.change.as_ref().is_some_and(|change| change.is_suspended)
    }

    pub fn is_foreseen(&self) -> bool {
        self.change.as_ref().is_some_and(|change| change.is_foreseen)
    }

    /// Whether it was last configured with its previous reply, and has not been called since.
    pub const fn is_put_back(&self) -> bool {
        self.put_back.is_some() && !self.is_called()
    }

    /// What operators read about a server that was put back.
    pub fn put_back_failure(&self) -> Option<String> {
        let put_back = self.put_back.as_ref().filter(|_| !self.is_called())?;
        Some(format!("the server was rolled back instead of renewed: {}", put_back.cause))
    }

    /// The record as it was before the cycle that is configuring its server, if there is one.
    pub fn before_cycle(&self) -> &Self {
        match &self.away {
            Away::InCycle { before, .. } | Away::Reconfigured { call: Some(before) } => before,
            _ => self,
        }
    }

    /// Whether it was called back, and has not been configured since.
    pub const fn is_called(&self) -> bool {
        matches!(self.away, Away::Called { .. })
    }

    /// See [`ServerChange::way_back`].
    pub fn way_back(&self) -> Option<&Identity> {
        self.change.as_ref()?.way_back.as_ref()
    }

    /// The state of a successor that a cycle gives `snapshot`. It keeps this record if that has a way back, and both
    /// snapshots fit. `facts` are those of this record.
    fn in_cycle(&self, snapshot: Option<&SealedSnapshot>, facts: Option<SealedFacts>) -> Away {
        let has_way_back = self.is_called() && self.way_back().is_some();
        let has_room = self.snapshot.as_ref().zip(snapshot).is_none_or(|(old, new)| old.fits_beside(new));

        let mut before = Box::new(self.clone());
        before.snapshot = before.snapshot.take().map(|snapshot| snapshot.with_facts(facts));
        Away::InCycle { before, keeps_call: has_way_back && has_room }
    }

    /// Whether an emergency renewal keeps the server in provisioning mode, instead of sending its change.
    pub fn is_withheld(&self) -> bool {
        self.is_called() && self.change.as_ref().is_some_and(|change| change.is_withheld)
    }

    /// See [`PlannedChange::is_handover`].
    pub fn is_handed_over(&self) -> bool {
        !self.is_called() && self.change.as_ref().is_some_and(|change| change.is_forced && change.is_foreseen)
    }

    /// Whether the server is confirmed after its renewal, and its first authorization check has no result yet.
    pub fn awaits_check(&self) -> bool {
        self.phase() == RecordPhase::Serving && self.change.as_ref().is_some_and(|change| change.needs_check)
    }

    /// When the server failed its renewal. `None` if it has worked since.
    ///
    /// Releases up to 0.5.0 don't store that time. Their servers have failed if they are out of service after a
    /// renewal, unless the loss is marked as corrected.
    pub fn failed_at(&self) -> Option<UnixMillis> {
        let is_waiting = self.phase() == RecordPhase::Returned && self.is_withheld();
        let is_lost = self.phase().is_stranded()
            && self.counts_as_renewal()
            && self.corrected_at().is_none()
            && !is_waiting
            && !self.is_handed_over();
        self.failed_at.or(is_lost.then_some(self.since))
    }

    pub fn insight(&self) -> Option<LossInsight> {
        self.change.as_ref()?.insight
    }

    /// When the site was found to give other settings than those with which this server was lost.
    pub fn corrected_at(&self) -> Option<UnixMillis> {
        match self.insight()? {
            LossInsight::Corrected(at) if self.phase() == RecordPhase::Lost => Some(at),
            _ => None,
        }
    }

    /// The server's slot, if a cycle may use it for `revision`. A server that was restarted with another
    /// revision has used its slot up, so it must pass the brake again. That slot stays taken until the
    /// restart times out.
    pub(crate) fn slot_for(&self, revision: &str) -> Option<StagingSlot> {
        let has_other_revision = self.change.as_ref().is_some_and(|change| change.revision != revision);
        let is_used_up = self.phase() == RecordPhase::Restarting && has_other_revision;

        if is_used_up { None } else { self.slot }
    }

    /// Whether a cycle of this process is configuring it.
    pub const fn is_in_cycle(&self) -> bool {
        matches!(self.away, Away::InCycle { .. })
    }

    /// Whether we have taken it out of service, and it has not served since.
    pub fn is_in_renewal(&self) -> bool {
        match self.away {
            Away::No | Away::Updating => false,
            Away::Called { .. } | Away::Reconfigured { .. } => true,
            Away::InCycle { .. } => self.counts_as_renewal(),
        }
    }

    fn counts_as_renewal(&self) -> bool {
        self.change.as_ref().is_some_and(|change| change.is_renewal)
    }

    /// Sets the kinds of [`Away`] that have no member of their own.
    fn settled(mut self) -> Self {
        if self.away != Away::No {
            return self;
        }

        let is_open = self.phase().is_under_way() || self.phase().is_stranded();
        if is_open && self.counts_as_renewal() {
            self.away = Away::Reconfigured { call: None };
        } else if self.phase() == RecordPhase::Expected
            || self.failure_kind == Some(RecordFailureKind::NoReturn)
        {
            self.away = Away::Updating;
        }
        self
    }

    /// Whether a machine has ever been in service under its name.
    pub fn has_served(&self) -> bool {
        let is_in_service = matches!(self.phase, Some(RecordPhase::Serving | RecordPhase::Absent));
        // Without a change, it was only told to update itself.
        let is_assumed = self.phase == Some(RecordPhase::Unverified) && self.change.is_some();
        is_in_service || is_assumed || self.served_before || self.is_in_renewal()
    }

    /// Whether the server has come into service since `old`. A change that was cancelled only brings back an
    /// earlier record.
    pub fn confirms(&self, old: &Self) -> bool {
        let was_open = !matches!(old.phase(), RecordPhase::Serving | RecordPhase::Absent);
        was_open
            && self.phase() == RecordPhase::Serving
            && (self.change == old.change || self.since > old.since)
    }

    /// Whether its only cycle has ended before `configure`, and could not undo its steps with `once`.
    pub fn is_only_for_steps(&self) -> bool {
        let was_never_configured =
            self.seen == UnixMillis::default() && self.credential == ServerCredential::default();
        self.phase() == RecordPhase::Unverified && self.once.is_some() && was_never_configured
    }

    /// Learns of a record that another instance wrote just before this cycle's own. If the cycle changes
    /// nothing, that one counts.
    pub fn follows(&mut self, other: Self) {
        if let Some((own, theirs)) = self.once.as_mut().zip(other.once.as_ref())
            && own.version < theirs.version
        {
            own.clone_from(theirs);
        }

        let is_between = self
            .away
            .before()
            .is_some_and(|before| before.version < other.version && other.version < self.version);
        if !is_between {
            return;
        }

        self.away = if self.is_in_cycle() {
            let facts = self.away.before_mut().and_then(|before| before.snapshot.as_mut()?.take_facts());
            let has_same_facts = self.before_cycle().snapshot == other.snapshot;
            other.in_cycle(self.snapshot.as_ref(), facts.filter(|_| has_same_facts))
        } else {
            Away::Called { before: Some(Box::new(other)) }
        };
    }

    /// A running server of which nothing else is known. It is not stored.
    pub fn sighted(now: UnixMillis) -> Self {
        Self { phase: Some(RecordPhase::Serving), since: now, seen: now, ..Self::default() }
    }

    /// Completes the record of an earlier release. These keep their slot after they are confirmed, so it only
    /// counts if the change began after `recent`. `unchanged` is the phase of a server that is neither called
    /// nor lost.
    pub fn upgraded(mut self, recent: UnixMillis, unchanged: RecordPhase) -> Self {
        if self.failure_kind.is_none() {
            self.failure_kind = self.failure.as_deref().map(RecordFailureKind::of_old_text);
        }

        if self.phase.is_some() {
            return self.settled();
        }

        // Such a record has no times, but its version began as one.
        self.since = UnixMillis(self.version);
        self.seen = self.since;

        let holds_slot = self.slot.is_some() && self.since > recent;
        let phase = if self.lost {
            RecordPhase::Lost
        } else if self.is_called() {
            RecordPhase::Expected
        } else if holds_slot && unchanged == RecordPhase::Serving {
            RecordPhase::Restarting
        } else {
            unchanged
        };

        self.phase = Some(phase);
        if !holds_slot || !phase.is_under_way() {
            self.slot = None;
        }
        self
    }
}
