//! The *record* of a server: everything that is stored about it from its first `configure` request on. All loops of
//! the tracker read records, and `events.rs` has the state machine that changes them. There is no I/O here.
//!
//! A new server goes from the phase `Configuring` through `Restarting` to `Serving`. A renewal begins with a
//! reprovision request (`Expected`), and continues in the same way. The other phases describe servers that have left
//! this path; ARCHITECTURE.md has the diagram.

mod events;

use std::time::Duration;

use quartermaster_proto::choria::Identity;
use serde::{Deserialize, Serialize};

pub(crate) use self::events::RecordEvent;
use super::credential::{ServerCredential, token_digest, token_id};
use super::failure::RecordFailureKind;
use super::once::OnceSteps;
use super::out_of_service::OutOfService;
use crate::canary::lockout::ServerRescue;
use crate::model::HostState;
use crate::model::network::Placement;
use crate::renewal::authorization_schedule::AuthorizationResult;
use crate::renewal::diffs::ReplyDiff;
use crate::renewal::rollback::Rollback;
use crate::servers::time::{DAY, UnixMillis, UnixSeconds};
use crate::snapshot::{SealedFacts, SealedSnapshot};

/// How long `--force` can start a renewal. The operator only accepted the risks that were known at the time.
const FORCED_FOR: Duration = DAY;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RecordPhase {
    /// Expected to enter provisioning mode.
    #[serde(rename = "called")]
    Expected,
    /// In provisioning mode after a reprovision request, but its attempts fail or the helper defers it.
    Returned,
    /// `configure` may be sent at any moment.
    Configuring,
    /// Configured, and expected to come into service.
    Restarting,
    /// In service: the server has answered through the fleet connection. Without that connection, its startup event
    /// was seen.
    #[default]
    Serving,
    /// Not seen in time by an instance without the fleet connection, which may be unable to see it. Also the phase of
    /// every configured server in a network that is not monitored.
    Unverified,
    /// Did not come back: not seen in time after we configured it or sent it a reprovision request.
    Lost,
    /// The server was in service, and has not responded for a long time. No change of ours is the cause.
    Absent,
}

impl RecordPhase {
    /// Whether a provisioning has begun and its result is open.
    pub(crate) const fn is_under_way(self) -> bool {
        matches!(self, Self::Expected | Self::Configuring | Self::Restarting)
    }

    /// Whether the server is out of service since we changed it.
    pub(crate) const fn is_stuck_out_of_service(self) -> bool {
        matches!(self, Self::Returned | Self::Lost)
    }

    /// The coarser state that operators see.
    pub(crate) const fn state(self) -> HostState {
        match self {
            // The instance that runs the provisioning attempt shows more detail.
            Self::Expected | Self::Configuring | Self::Restarting => HostState::Restarting,
            Self::Serving => HostState::Serving,
            Self::Returned | Self::Unverified | Self::Lost => HostState::Unconfirmed,
            Self::Absent => HostState::Absent,
        }
    }
}

/// The canary rollout's permission to configure a new server. Slots are limited, and each is held until the result is
/// known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CanarySlot {
    /// In a cluster, the sequence number of the slot's message in the governor, a shared semaphore.
    pub number: u64,
    /// This release writes 0. The field is only stored because earlier releases require it.
    pub resumes: u64,
}

/// One provisioning of a new server, or one renewal: from the first attempt or the reprovision request until the server
/// is in service. It may span several attempts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ServerProvisioning {
    pub started: UnixMillis,
    /// Identifies the rules or the helper, and our own settings, with which the server was provisioned.
    pub revision: String,
    /// The instance that started the provisioning.
    pub by: String,
    /// The result counts for the limits of renewal, and not for the canary limit of new servers.
    pub is_renewal: bool,
    /// The provisioning tests whether an automatic pause may end.
    pub is_probe: bool,
    /// The revision had already worked for enough servers to get probes during a pause when the provisioning began.
    /// This is stored so that the canary limit can be rebuilt from the records.
    pub is_proven: bool,
    /// The server is not expected to come back into service, so slow start ignores the provisioning. The server is to
    /// be shut down, or to wait in provisioning mode.
    #[serde(rename = "is_foreseen", skip_serializing_if = "std::ops::Not::not")]
    pub is_expected_to_stay_out: bool,
    /// The operator's request that this provisioning fulfills, identified by its `ReprovisionRequest::at`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<UnixMillis>,
    /// That request was made with `--force`, which was still valid when the provisioning started.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_forced: bool,
    /// Set if the server was locked out, and has entered provisioning mode without a reprovision request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rescue: Option<ServerRescue>,
    /// Set if the server may be rolled back: its name when the provisioning began. The snapshot with the previous
    /// configuration can only be decrypted with that name, and the record may move to another name meanwhile.
    #[serde(rename = "way_back", skip_serializing_if = "Option::is_none")]
    pub rollback_identity: Option<Identity>,
    /// A digest of the set of brokers in the new configuration. `None` in an unmonitored network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub brokers: Option<u64>,
    /// What a renewal changes. Until the attempt has produced a configuration, this is the prediction of the
    /// preflight check. `None` if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diff: Option<ReplyDiff>,
    /// The server has reached provisioning mode in an emergency renewal, and waits there: as predicted, or because the
    /// configuration with `diff` was not sent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_withheld: bool,
    /// The renewal only succeeds when the server accepts an authorization check, or when that times out.
    #[serde(rename = "needs_check", skip_serializing_if = "std::ops::Not::not")]
    pub needs_authorization_check: bool,
    /// What is known about the cause, if the server did not come back.
    #[serde(rename = "insight", skip_serializing_if = "Option::is_none")]
    pub loss_cause: Option<LossCause>,
    /// The server's network is unreachable, so the provisioning has no result yet. It only counts toward the failure
    /// limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_suspended: bool,
}

/// What is known about why a server did not come back. It decides how the failure counts for the canary rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LossCause {
    /// Other servers are in service with the same configuration, so the machine itself may be the cause.
    #[serde(rename = "reply_works")]
    ConfigurationWorksElsewhere,
    /// The server did not answer `configure`, or a later step has failed. So it was never told to restart with its
    /// new configuration.
    NotRestarted,
    /// Only in records of releases up to 0.6.0: the loss has not counted since this time, because the server would get
    /// other settings.
    Corrected(UnixMillis),
}

/// An operator's request to reprovision the server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReprovisionRequest {
    /// When the request was made. All servers of one command have the same time, which identifies the command.
    pub at: UnixMillis,
    pub is_forced: bool,
    /// The operator has given the server's exact name, so the rules or the helper may shut it down.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_named: bool,
    /// The operator was shown that the server would be shut down, so that doesn't count as a failure.
    pub expects_shutdown: bool,
    /// `--max-failures`, which replaces the failure limit for this server. It is stored in the record's encrypted part
    /// (`private.rs`), so that nobody can raise the limit by writing to a cluster's bucket.
    #[serde(skip)]
    pub max_failures: Option<usize>,
}

impl ReprovisionRequest {
    /// Whether the rules or the helper may shut the server down, even without `--force`.
    pub(crate) const fn allows_shutdown(self) -> bool {
        self.is_named || self.expects_shutdown
    }

    /// Whether `--force` still applies, so that the server is reprovisioned even if that is expected to fail.
    pub(crate) fn forces(self, now: UnixSeconds) -> bool {
        self.is_forced && now < self.at.seconds() + FORCED_FOR
    }
}

/// What a provisioning attempt is about to send to its server.
#[derive(Debug, Clone, Default)]
pub(crate) struct PlannedProvisioning {
    pub revision: String,
    /// The dates of the new token or certificate.
    pub credential: ServerCredential,
    /// Digest of the token with which the server will sign its replies.
    pub token: Option<String>,
    /// The `identity` in the new configuration, which may differ from the name that the server was provisioned under.
    pub serves_as: Option<Identity>,
    /// The network to which the new configuration sends the server.
    pub placement: Placement,
    pub snapshot: Option<SealedSnapshot>,
    /// The server's previous facts, which are encrypted separately from its snapshot. Those of `snapshot` replace
    /// them, and they are stored again if the attempt changes nothing.
    pub earlier_facts: Option<SealedFacts>,
    pub rescue: Option<ServerRescue>,
    /// See [`ServerProvisioning::brokers`].
    pub brokers: Option<u64>,
    /// See [`ServerProvisioning::diff`].
    pub diff: Option<ReplyDiff>,
    /// Set if this is a rollback to the server's previous configuration.
    pub rollback: Option<Rollback>,
    /// The server's version of Choria can be sent an authorization check.
    pub accepts_checks: bool,
    /// An operator has accepted that the server may refuse our requests afterwards. It must still come into service.
    pub skips_authorization_check: bool,
}

impl PlannedProvisioning {
    pub(crate) fn new(revision: String, credential: ServerCredential, token: Option<&str>) -> Self {
        let credential = ServerCredential { token_id: token.map(token_id), ..credential };
        Self { revision, credential, token: token.map(token_digest), ..Self::default() }
    }
}

/// Everything that is stored about a server. Earlier releases read and write a subset of these fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ServerRecord {
    /// Of two records of a server, the one with the higher version counts. A provisioning begins with the Unix time in
    /// milliseconds, and each later event adds one, so an instance that was frozen can't overwrite a newer
    /// provisioning. 0: not stored.
    pub version: i64,
    /// Missing in the records of earlier releases; see [`Self::migrated`].
    pub phase: Option<RecordPhase>,
    /// When the present phase began.
    #[serde(rename = "since")]
    pub phase_since: UnixMillis,
    /// When the server last answered. An answer alone doesn't cause a write.
    #[serde(rename = "seen")]
    pub last_seen: UnixMillis,
    /// When the running server presented its token, if the record was created from that token or was in doubt, for
    /// example after a restore from a backup.
    #[serde(rename = "verified", skip_serializing_if = "UnixSeconds::is_unset")]
    pub token_verified_at: UnixSeconds,
    #[serde(flatten)]
    pub credential: ServerCredential,
    /// Why we have taken the server out of service, and the record from before that.
    #[serde(flatten)]
    pub out_of_service: OutOfService,
    /// The broker network in which the server is expected.
    #[serde(flatten)]
    pub placement: Placement,
    /// The server was in service before its present phase.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    served_before: bool,
    /// For earlier releases: the phase is `lost`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    lost: bool,
    pub slot: Option<CanarySlot>,
    #[serde(rename = "change", skip_serializing_if = "Option::is_none")]
    pub provisioning: Option<ServerProvisioning>,
    /// After a renewal: the server's first provisioning, and when that was confirmed. It still counts for the canary
    /// limit of its revision.
    #[serde(rename = "admitted", skip_serializing_if = "Option::is_none")]
    pub first_provisioning: Option<Box<(ServerProvisioning, UnixMillis)>>,
    /// Digest of the token that the server's replies must carry to confirm the provisioning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The name under which the server runs, if the helper has renamed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub serves_as: Option<Identity>,
    /// Why the server is out of service, or why the last reprovision request failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The kind of `failure`. Decisions use the kind, and operators read the text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure_kind: Option<RecordFailureKind>,
    /// When the server failed a renewal. The time stays until the server works again; see [`Self::failed_at`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<UnixMillis>,
    /// An encrypted copy of what the server reported and was sent in its last provisioning attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SealedSnapshot>,
    /// An operator's open reprovision request. It stays until the server is configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<ReprovisionRequest>,
    /// The server's latest answer to an authorization check since it was configured.
    #[serde(rename = "answer", skip_serializing_if = "Option::is_none")]
    pub authorization_result: Option<AuthorizationResult>,
    /// The server's refusal of its last reprovision request. Unlike `failure`, it stays when the phase changes, until
    /// the server is configured again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    /// Set if the server's last renewal was rolled back.
    #[serde(rename = "put_back", skip_serializing_if = "Option::is_none")]
    pub rollback: Option<Rollback>,
    /// The state of the provider steps with `once`. `None` if the server has had none, or nothing is known of them.
    #[serde(skip)]
    pub once: Option<Box<OnceSteps>>,
    /// The encrypted part of the record (`private.rs`), as it is stored. In memory, it only stays if it can't be
    /// decrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sealed: Option<String>,
    /// Set if `sealed` contains an outstanding step: the `credential.issued` with which `sealed` was encrypted, and
    /// which is needed to decrypt it.
    ///
    /// An instance that can't decrypt `sealed` reports the step and keeps the data. Anybody could have written this
    /// field, so it never starts a step.
    #[serde(rename = "sealed_debt", skip_serializing_if = "Option::is_none")]
    pub outstanding_step_sealed_at: Option<UnixSeconds>,
}

impl ServerRecord {
    pub(crate) fn phase(&self) -> RecordPhase {
        self.phase.unwrap_or_default()
    }

    /// Whether nothing is known of the server except that it is running. See [`Self::seen_running`].
    pub(crate) const fn is_only_seen_running(&self) -> bool {
        self.version == 0
    }

    /// Whether the record belongs in the journal or the bucket.
    pub(crate) const fn is_stored(&self) -> bool {
        self.version > 0
    }

    /// Whether the server is out of service through a change of ours, or its credentials have expired.
    pub(crate) fn is_stuck_out_of_service(&self, now: UnixSeconds) -> bool {
        let has_expired = self.credential.has_expired(now);
        self.phase().is_stuck_out_of_service()
            || (has_expired && self.phase() != RecordPhase::Absent && !self.is_unmonitored())
    }

    /// Whether the rules or the helper have shut the server down after a reprovision request.
    pub(crate) fn is_retired(&self) -> bool {
        self.failure_kind == Some(RecordFailureKind::Retired)
    }

    /// Whether the server has the configuration that we last sent it, as far as we know. It may be switched off.
    pub(crate) fn is_configured(&self) -> bool {
        use RecordPhase::{Absent, Restarting, Serving, Unverified};
        matches!(self.phase(), Restarting | Serving | Unverified | Absent)
            && !self.is_retired()
            && !self.is_unmonitored()
    }

    pub(crate) const fn is_unmonitored(&self) -> bool {
        self.placement.is_unmonitored
    }

    /// Whether the server has been sent to an unmonitored network, so that we will hear no more of it.
    pub(crate) fn was_sent_to_unmonitored_network(&self) -> bool {
        self.is_unmonitored() && self.phase() == RecordPhase::Unverified
    }

    /// Moves a configured server in an unmonitored network to `Unverified`. Nothing is known about such a server, so
    /// its provisioning can neither succeed nor fail.
    pub(crate) fn unverified_if_unmonitored(self) -> Self {
        let is_configured = !matches!(self.phase(), RecordPhase::Expected | RecordPhase::Configuring)
            && !self.is_reprovisioning()
            && !self.is_retired();
        if !self.is_unmonitored() || !is_configured {
            return self;
        }

        Self {
            phase: Some(RecordPhase::Unverified),
            out_of_service: OutOfService::No,
            lost: false,
            slot: None,
            failure: None,
            failure_kind: None,
            failed_at: None,
            request: None,
            ..self
        }
    }

    /// See [`ServerProvisioning::is_suspended`].
    pub(crate) fn is_suspended(&self) -> bool {
        self.phase().is_under_way()
            && self.provisioning.as_ref().is_some_and(|provisioning| provisioning.is_suspended)
    }

    /// See [`ServerProvisioning::brokers`].
    pub(crate) fn brokers(&self) -> Option<u64> {
        self.provisioning.as_ref()?.brokers
    }

    /// See [`ServerProvisioning::is_expected_to_stay_out`].
    pub(crate) fn is_expected_to_stay_out(&self) -> bool {
        self.provisioning.as_ref().is_some_and(|provisioning| provisioning.is_expected_to_stay_out)
    }

    /// Whether the server was rolled back, and has not been sent a reprovision request since.
    pub(crate) const fn is_rolled_back(&self) -> bool {
        self.rollback.is_some() && !self.is_reprovisioning()
    }

    /// The message for operators about a server that was rolled back.
    pub(crate) fn rollback_message(&self) -> Option<String> {
        let rollback = self.rollback.as_ref().filter(|_| !self.is_reprovisioning())?;
        Some(format!("the server was rolled back instead of renewed: {}", rollback.cause))
    }

    /// The record as it was before the attempt that is configuring the server. Without such an attempt, this record.
    pub(crate) fn before_attempt(&self) -> &Self {
        match &self.out_of_service {
            OutOfService::InAttempt { before, .. }
            | OutOfService::Reconfigured { reprovision: Some(before) } => before,
            _ => self,
        }
    }

    /// Whether the server was sent a reprovision request, and has not been configured since.
    pub(crate) const fn is_reprovisioning(&self) -> bool {
        matches!(self.out_of_service, OutOfService::ReprovisionSent { .. })
    }

    /// The rollback target; see [`ServerProvisioning::rollback_identity`].
    pub(crate) fn rollback_identity(&self) -> Option<&Identity> {
        self.provisioning.as_ref()?.rollback_identity.as_ref()
    }

    /// Builds the field `out_of_service` for the record that replaces this one when an attempt begins to configure the
    /// server.
    ///
    /// The result contains this record, with its separately stored `facts`, so that it can be restored. This record is
    /// also written to storage, so that another process can roll the server back, if it has a rollback target and both
    /// snapshots fit into one record.
    fn in_attempt(&self, snapshot: Option<&SealedSnapshot>, facts: Option<SealedFacts>) -> OutOfService {
        let has_rollback_target = self.is_reprovisioning() && self.rollback_identity().is_some();
        let has_room = self.snapshot.as_ref().zip(snapshot).is_none_or(|(old, new)| old.fits_beside(new));

        let mut before = Box::new(self.clone());
        before.snapshot = before.snapshot.take().map(|snapshot| snapshot.with_facts(facts));
        OutOfService::InAttempt { before, stores_before: has_rollback_target && has_room }
    }

    /// Whether an emergency renewal keeps the server in provisioning mode, instead of sending its configuration.
    pub(crate) fn is_withheld(&self) -> bool {
        self.is_reprovisioning()
            && self.provisioning.as_ref().is_some_and(|provisioning| provisioning.is_withheld)
    }

    /// Whether waiting in provisioning mode is the intended result of the server's emergency renewal. The only other
    /// intended result of a reprovision request is a shutdown that an operator has asked for.
    fn is_meant_to_wait_in_provisioning_mode(&self) -> bool {
        let expects_shutdown = self.request.is_some_and(|request| request.expects_shutdown);
        self.is_withheld()
            || (self.is_reprovisioning() && self.is_expected_to_stay_out() && !expects_shutdown)
    }

    /// Whether `--force` has shut the server down or, in a record of 0.6.0 or older, has taken it out of our reach.
    fn is_forced_out_of_reach(&self) -> bool {
        !self.is_reprovisioning()
            && self
                .provisioning
                .as_ref()
                .is_some_and(|provisioning| provisioning.is_forced && provisioning.is_expected_to_stay_out)
    }

    /// Whether the server is confirmed after its renewal, and its first authorization check has no result yet.
    pub(crate) fn awaits_authorization_check(&self) -> bool {
        self.phase() == RecordPhase::Serving
            && self.provisioning.as_ref().is_some_and(|provisioning| provisioning.needs_authorization_check)
    }

    /// When the server failed its renewal. `None` if it has worked since.
    ///
    /// Releases up to 0.5.0 don't store that time. Without it, a server counts as failed since the start of its phase
    /// if it is out of service after a renewal. The exceptions are a server whose settings have been corrected since,
    /// one that an emergency renewal keeps waiting, and one that an operator has forced out of our reach.
    pub(crate) fn failed_at(&self) -> Option<UnixMillis> {
        let is_lost = self.phase().is_stuck_out_of_service()
            && self.counts_as_renewal()
            && self.corrected_at().is_none()
            && !self.is_withheld()
            && !self.is_forced_out_of_reach();
        self.failed_at.or(is_lost.then_some(self.phase_since))
    }

    /// What is known about why the server did not come back from its latest provisioning.
    pub(crate) fn loss_cause(&self) -> Option<LossCause> {
        self.provisioning.as_ref()?.loss_cause
    }

    /// See [`LossCause::Corrected`].
    pub(crate) fn corrected_at(&self) -> Option<UnixMillis> {
        match self.loss_cause()? {
            LossCause::Corrected(at) if self.phase() == RecordPhase::Lost => Some(at),
            _ => None,
        }
    }

    /// The server's slot, if an attempt may use it for `revision`.
    ///
    /// A server that was restarted with another revision has used its slot up, so it must pass the canary limit
    /// again. That slot stays taken until the restart times out.
    pub(crate) fn slot_for(&self, revision: &str) -> Option<CanarySlot> {
        let has_other_revision =
            self.provisioning.as_ref().is_some_and(|provisioning| provisioning.revision != revision);
        let is_used_up = self.phase() == RecordPhase::Restarting && has_other_revision;

        if is_used_up { None } else { self.slot }
    }

    /// Whether a provisioning attempt of this process is configuring the server.
    pub(crate) const fn is_in_attempt(&self) -> bool {
        matches!(self.out_of_service, OutOfService::InAttempt { .. })
    }

    /// Whether we have reprovisioned the server, and it has not been in service since.
    pub(crate) fn is_in_renewal(&self) -> bool {
        match self.out_of_service {
            OutOfService::No | OutOfService::Updating => false,
            OutOfService::ReprovisionSent { .. } | OutOfService::Reconfigured { .. } => true,
            OutOfService::InAttempt { .. } => self.counts_as_renewal(),
        }
    }

    fn counts_as_renewal(&self) -> bool {
        self.provisioning.as_ref().is_some_and(|provisioning| provisioning.is_renewal)
    }

    /// Derives the variants of `out_of_service` that have no stored field of their own from the phase and the
    /// provisioning.
    ///
    /// `ReprovisionSent` is stored, so an unfinished renewal without it must have configured the server. Any other
    /// server that is expected in provisioning mode, or has not appeared there in time (`NoReturn`), must have been
    /// told to upgrade.
    fn with_derived_out_of_service(mut self) -> Self {
        if self.out_of_service != OutOfService::No {
            return self;
        }

        let is_open = self.phase().is_under_way() || self.phase().is_stuck_out_of_service();
        if is_open && self.counts_as_renewal() {
            self.out_of_service = OutOfService::Reconfigured { reprovision: None };
        } else if self.phase() == RecordPhase::Expected
            || self.failure_kind == Some(RecordFailureKind::NoReturn)
        {
            self.out_of_service = OutOfService::Updating;
        }
        self
    }

    /// Whether a machine has ever been in service under this record's name.
    pub(crate) fn has_served(&self) -> bool {
        let is_in_service = matches!(self.phase, Some(RecordPhase::Serving | RecordPhase::Absent));
        // An unverified server is assumed to be in service if we have configured it. Without a provisioning, it was
        // only told to upgrade Choria.
        let is_assumed = self.phase == Some(RecordPhase::Unverified) && self.provisioning.is_some();
        is_in_service || is_assumed || self.served_before || self.is_in_renewal()
    }

    /// Whether this record, which replaces `old`, shows that the server has come into service.
    ///
    /// A canceled provisioning doesn't count. It restores an earlier record, which has another `provisioning` than
    /// `old` and no later `phase_since`.
    pub(crate) fn confirms(&self, old: &Self) -> bool {
        let was_open = !matches!(old.phase(), RecordPhase::Serving | RecordPhase::Absent);
        was_open
            && self.phase() == RecordPhase::Serving
            && (self.provisioning == old.provisioning || self.phase_since > old.phase_since)
    }

    /// Whether the record only exists to remember steps with `once`: the server's only attempt ended before
    /// `configure`, and could not undo them.
    pub(crate) fn only_tracks_once_steps(&self) -> bool {
        let was_never_configured =
            self.last_seen == UnixMillis::default() && self.credential == ServerCredential::default();
        self.phase() == RecordPhase::Unverified && self.once.is_some() && was_never_configured
    }

    /// Takes in a record that another instance wrote just before this process began its provisioning. If the
    /// provisioning has no effect, that record is restored.
    ///
    /// For example, we begin a provisioning from version 10, while another instance writes version 11. Our record wins
    /// because its version is the current time, but `other` (11) must replace version 10 as the record to restore.
    pub(crate) fn update_record_to_restore(&mut self, other: Self) {
        if let Some((own, theirs)) = self.once.as_mut().zip(other.once.as_ref())
            && own.version < theirs.version
        {
            own.clone_from(theirs);
        }

        // `other` only replaces the record to restore if it is newer than that record, and older than our provisioning.
        let is_between = self
            .out_of_service
            .before()
            .is_some_and(|before| before.version < other.version && other.version < self.version);
        if !is_between {
            return;
        }

        // The facts that were kept with the previous record to restore are only valid for the same snapshot.
        self.out_of_service = if self.is_in_attempt() {
            let facts =
                self.out_of_service.before_mut().and_then(|before| before.snapshot.as_mut()?.take_facts());
            let has_same_facts = self.before_attempt().snapshot == other.snapshot;
            other.in_attempt(self.snapshot.as_ref(), facts.filter(|_| has_same_facts))
        } else {
            OutOfService::ReprovisionSent { before: Some(Box::new(other)) }
        };
    }

    /// The record of a running server of which nothing else is known. Such a record is not stored.
    pub(crate) fn seen_running(now: UnixMillis) -> Self {
        Self { phase: Some(RecordPhase::Serving), phase_since: now, last_seen: now, ..Self::default() }
    }

    /// Completes a record that an earlier release has written.
    ///
    /// Such records keep their slot after they are confirmed, so the slot only counts if the provisioning began after
    /// `recent`. `unchanged` is the phase of a server that is neither being reprovisioned nor `lost`.
    pub(crate) fn migrated(mut self, recent: UnixMillis, unchanged: RecordPhase) -> Self {
        if self.failure_kind.is_none() {
            self.failure_kind = self.failure.as_deref().map(RecordFailureKind::of_old_text);
        }

        if self.phase.is_some() {
            return self.with_derived_out_of_service();
        }

        // Such a record has no times, but its version began as one.
        self.phase_since = UnixMillis(self.version);
        self.last_seen = self.phase_since;

        let holds_slot = self.slot.is_some() && self.phase_since > recent;
        let phase = if self.lost {
            RecordPhase::Lost
        } else if self.is_reprovisioning() {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_request_and_postponed_move_are_read() {
        let sample = include_bytes!("../../../../tests/upgrades/stored/next/record.json");
        let record: ServerRecord = crate::cluster::stored::decode(sample).unwrap();

        assert!(record.request.unwrap().allows_shutdown());
        assert_eq!(record.rollback.unwrap().unreachable_network.unwrap().to_string(), "east");
    }
}
