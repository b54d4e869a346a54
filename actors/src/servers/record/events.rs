//! The state machine of a server's record: [`ServerRecord::after`] returns the record that follows from a
//! [`RecordEvent`].
//!
//! `ServerStore::apply` calls it for provisioning attempts and for the tracker's loops, and stores the result. The
//! function is pure, and every event raises the record's version. It also decides when a server begins and ceases to
//! count against the failure limit of renewal.
//!
//! Of two copies of a record, the higher version wins. An event that begins a provisioning or makes a request raises
//! the version to the current time in milliseconds, and most others only add one. So an instance that was frozen during
//! an old provisioning can't overwrite a newer one.

use quartermaster_proto::choria::authorization_check::AuthorizationAnswer;

use super::{
    CanarySlot, LossCause, PlannedProvisioning, RecordPhase, ReprovisionRequest, ServerProvisioning,
    ServerRecord,
};
use crate::model::network::Placement;
use crate::renewal::authorization_schedule::AuthorizationResult;
use crate::renewal::diffs::ReplyDiff;
use crate::renewal::rollback::Rollback;
use crate::servers::credential::ServerCredential;
use crate::servers::failure::RecordFailure;
use crate::servers::once::OnceSteps;
use crate::servers::out_of_service::OutOfService;
use crate::servers::time::UnixMillis;
use crate::snapshot::SealedSnapshot;

/// Something that has happened to a server.
#[derive(Debug, Clone)]
pub(crate) enum RecordEvent {
    /// `reprovision` is about to be sent.
    Reprovisioning(ServerProvisioning),
    /// An emergency renewal does not send the configuration with this diff now, so the server waits in provisioning
    /// mode.
    Withheld(ReplyDiff),
    /// `configure` is about to be sent.
    Configuring(ServerProvisioning, Box<PlannedProvisioning>, Option<CanarySlot>),
    /// The reprovision request or the provisioning attempt has changed nothing, so the earlier record is restored.
    HadNoEffect,
    /// The server was told to upgrade Choria instead of being configured.
    Updating,
    /// The server was configured, or may have been.
    Configured,
    /// The server may have been configured, but has not answered `configure`, and so is not told to restart.
    ConfigureUnanswered,
    /// The server was not seen in time, and this instance can't ping it. So it becomes `Unverified`, and not `Lost`.
    Unverifiable,
    /// The server is stuck in provisioning mode after a reprovision request, for this reason.
    Returned(RecordFailure),
    /// The server has answered as a running server.
    Answered,
    /// The server has presented a token that it got elsewhere.
    OtherTokenShown(ServerCredential),
    /// The server did not come back after a change of ours, for this reason.
    Lost(RecordFailure),
    /// The server has not responded for a long time.
    WentAbsent,
    /// Like `WentAbsent`, but only since the server's credentials have expired. The broker has most likely refused it,
    /// so it counts as lost instead of switched off.
    Expired,
    /// The rules or the helper have shut the server down after a reprovision request.
    Retired,
    /// An operator has requested that the server be reprovisioned.
    Requested(ReprovisionRequest),
    /// The operator's request was canceled. All instances may record this, so the resulting version must lose against
    /// any provisioning that one of them has begun.
    RequestCancelled,
    /// The reprovision request had no effect, for this reason.
    Refused(String),
    /// The snapshot was rewritten: with another key, without its configuration, or with its facts in another place.
    Resealed(SealedSnapshot),
    /// The server has presented the token that its record describes.
    TokenVerified,
    /// The server must not be rolled back, for example because it is about to be shut down.
    RollbackRuledOut,
    /// More is known about why the server did not come back.
    LossExplained(LossCause),
    /// An authorization check has a result.
    AuthorizationChecked(AuthorizationResult),
    /// The first authorization check after a renewal could not be sent, or got no answer.
    CheckTimedOut,
    /// A step with `once` has become outstanding, or was done or undone.
    OnceStepsChanged(Box<OnceSteps>),
    /// A fleet scan has shown the server's network.
    NetworkFound(Placement),
    /// The server's network has become unreachable during a provisioning, or with `false`, reachable again.
    Suspended(bool),
}

impl ServerRecord {
    /// The phase and record after an attempt that changed nothing. `None` if the record is to be deleted.
    ///
    /// A record that tracks provider steps with `once` is kept even if the server had no record before.
    fn after_no_effect(&self, has_steps: bool, base: Self, now: UnixMillis) -> Option<(RecordPhase, Self)> {
        let version = base.version;
        Some(match self.out_of_service.before() {
            // The server had no record before this provisioning.
            Some(before) if before.phase.is_none() && !has_steps => return None,
            Some(before) if before.phase.is_none() => {
                (RecordPhase::Unverified, Self { version, phase_since: now, ..Self::default() })
            }
            // The slot of an upgrade ended with this attempt.
            Some(before) => (before.phase(), Self { version, slot: None, ..before.clone() }),
            // `before` is not stored, so it is missing if another process sent the reprovision request. The
            // server is still in service.
            None => {
                (RecordPhase::Serving, Self { out_of_service: OutOfService::No, provisioning: None, ..base })
            }
        })
    }

    /// This record without what belongs to its present phase.
    fn in_next_phase(&self, version: i64, now: UnixMillis) -> Self {
        Self {
            version,
            phase_since: now,
            slot: None,
            failure: None,
            failure_kind: None,
            out_of_service: self.out_of_service.in_next_phase(),
            ..self.clone()
        }
    }

    /// The record after an event. `None` if the record is to be deleted, because nothing is left to know of the
    /// server.
    pub(crate) fn after(&self, event: RecordEvent, now: UnixMillis) -> Option<Self> {
        let version = self.version.saturating_add(1);
        let base = self.in_next_phase(version, now);

        // What steps have done stays, even if the record goes back to an earlier one.
        let mut once = self.once.clone();
        let failed_at = self.failed_at_after(&event, now);

        let (phase, record) = match event {
            RecordEvent::OnceStepsChanged(steps) => {
                once = Some(steps);
                (self.phase(), Self { version, ..self.clone() })
            }
            RecordEvent::Reprovisioning(provisioning) => {
                (RecordPhase::Expected, self.reprovisioning(provisioning, base, now))
            }
            RecordEvent::Configuring(provisioning, planned, slot) if planned.rollback.is_some() => (
                RecordPhase::Configuring,
                self.rolling_back(provisioning, *planned, Self { slot, ..base }, now),
            ),
            RecordEvent::Configuring(provisioning, planned, slot) => (
                RecordPhase::Configuring,
                self.configuring(provisioning, *planned, Self { slot, ..base }, now),
            ),
            RecordEvent::HadNoEffect => self.after_no_effect(once.is_some(), base, now)?,
            RecordEvent::Updating => (RecordPhase::Expected, self.updating(base)),
            RecordEvent::Configured => (
                RecordPhase::Restarting,
                Self { slot: self.slot, provisioning: self.provisioning_with_loss_cause(None), ..base },
            ),
            // The server was not restarted, so a rollback target stays stored, and a loss is not blamed on the
            // configuration.
            RecordEvent::ConfigureUnanswered => {
                let provisioning = self.provisioning_with_loss_cause(Some(LossCause::NotRestarted));
                (
                    RecordPhase::Restarting,
                    Self {
                        slot: self.slot,
                        provisioning,
                        out_of_service: self.out_of_service.as_stored(),
                        ..base
                    },
                )
            }
            RecordEvent::Unverifiable => {
                // In `Expected`, the server was only told to upgrade, which says nothing about the revision.
                let provisioning =
                    if self.phase() == RecordPhase::Expected { None } else { self.provisioning.clone() };
                (RecordPhase::Unverified, Self { provisioning, ..base })
            }
            RecordEvent::Returned(why) => (RecordPhase::Returned, self.returned(base).failed(why)),
            RecordEvent::Answered => (
                RecordPhase::Serving,
                Self { out_of_service: OutOfService::No, token: None, last_seen: now, ..base },
            ),
            RecordEvent::OtherTokenShown(credential) => {
                (RecordPhase::Serving, self.discovered(credential, version, now))
            }
            RecordEvent::Lost(why) => (
                RecordPhase::Lost,
                Self { out_of_service: self.out_of_service.as_stored(), ..base }.failed(why),
            ),
            RecordEvent::WentAbsent => (RecordPhase::Absent, base),
            RecordEvent::Expired => {
                // No change of ours is the cause, so the loss must not count against a revision.
                let failure = RecordFailure::other("no answer since its credentials expired");
                (RecordPhase::Lost, Self { provisioning: None, ..base }.failed(failure))
            }
            RecordEvent::Retired => (RecordPhase::Absent, self.retired(base)),
            RecordEvent::Requested(request) => {
                // A request grants new retries after a rollback.
                let rollback = self.rollback.clone().map(|rollback| Rollback { times: 0, ..rollback });
                let version = version.max(now.0);
                (self.phase(), Self { version, request: Some(request), rollback, ..self.clone() })
            }
            RecordEvent::RequestCancelled => (self.phase(), Self { version, ..self.without_request() }),
            RecordEvent::Refused(why) => (self.phase(), Self { version, refusal: Some(why), ..self.clone() }),
            RecordEvent::Resealed(new) => {
                (self.phase(), Self { version, snapshot: Some(new), ..self.clone() })
            }
            RecordEvent::TokenVerified => {
                (self.phase(), Self { version, token_verified_at: now.seconds(), ..self.clone() })
            }
            RecordEvent::AuthorizationChecked(answer) => (
                self.phase(),
                Self { version, authorization_result: Some(answer), ..self.after_authorization_check() },
            ),
            RecordEvent::CheckTimedOut => {
                (self.phase(), Self { version, ..self.after_authorization_check() })
            }
            RecordEvent::Withheld(diff) => (self.phase(), self.withheld(diff, version)),
            RecordEvent::NetworkFound(placement) => {
                (self.phase(), Self { version, placement, ..self.clone() })
            }
            RecordEvent::Suspended(is_suspended) => (self.phase(), self.suspended(is_suspended, version)),
            RecordEvent::RollbackRuledOut => {
                (self.phase(), Self { version, ..self.without_rollback_target() })
            }
            RecordEvent::LossExplained(loss_cause) => {
                let provisioning = self.provisioning_with_loss_cause(Some(loss_cause));
                (self.phase(), Self { version, provisioning, ..self.clone() })
            }
        };

        self.complete_next_record(Self { phase: Some(phase), once, failed_at, ..record })
    }

    /// The value of `failed_at` after this event. All that counts against the failure limit is decided here.
    fn failed_at_after(&self, event: &RecordEvent, now: UnixMillis) -> Option<UnixMillis> {
        let earlier = self.failed_at();
        let renewal = self.provisioning.as_ref().filter(|provisioning| provisioning.is_renewal);
        // One renewal fails only once, so a failure that `resume` has cleared doesn't return.
        let failed = match renewal {
            Some(renewal) => earlier.filter(|at| *at >= renewal.started).or(Some(now)),
            None => earlier,
        };

        match event {
            // We have sent the server to wait in provisioning mode, where it may also be switched off, or we knew that
            // it would be shut down.
            RecordEvent::Returned(_) if self.is_meant_to_wait_in_provisioning_mode() => earlier,
            RecordEvent::Lost(_) if self.is_withheld() => earlier,
            RecordEvent::Retired if self.is_expected_to_stay_out() => earlier,
            RecordEvent::Lost(_) | RecordEvent::Returned(_) | RecordEvent::Retired => failed,
            RecordEvent::AuthorizationChecked(answer) => match answer.says {
                // Only the first authorization check after a renewal can fail that renewal.
                AuthorizationAnswer::Refuses if self.awaits_authorization_check() => failed,
                AuthorizationAnswer::Allows => None,
                // An inconclusive answer to that first check lets the renewal succeed, as its timeout does.
                _ if self.awaits_authorization_check() => None,
                _ => earlier,
            },
            RecordEvent::Answered => {
                let needs_authorization_check = self
                    .provisioning
                    .as_ref()
                    .is_some_and(|provisioning| provisioning.needs_authorization_check);
                // An answer normally clears the failure. It doesn't if the renewal still needs its authorization check,
                // or if the server was only absent: a server that refuses requests is not repaired by being switched
                // off and on.
                let was_switched_off = self.phase() == RecordPhase::Absent && !self.is_retired();
                earlier.filter(|_| needs_authorization_check || was_switched_off)
            }
            RecordEvent::CheckTimedOut | RecordEvent::OtherTokenShown(_) => None,
            _ => earlier,
        }
    }

    /// This record, no longer waiting for the first authorization check after its renewal.
    fn after_authorization_check(&self) -> Self {
        let mut record = self.clone();
        if self.awaits_authorization_check()
            && let Some(provisioning) = &mut record.provisioning
        {
            provisioning.needs_authorization_check = false;
        }
        record
    }

    /// Completes the next record with what follows from its phase.
    fn complete_next_record(&self, mut next: Self) -> Option<Self> {
        let has_done_steps = next.once.as_ref().is_some_and(|once| !once.done().is_empty());
        // A server that was never configured needs no record, unless a step with `once` was done for it.
        if next.only_tracks_once_steps() && !has_done_steps {
            return None;
        }

        // The server took an authorization check for a real request. Keeping that answer suspends all checks until an
        // operator has seen it.
        if self.was_reprovisioned_by_check() {
            next.authorization_result = self.authorization_result;
        }
        // The outstanding steps that we know of replace those that we can't decrypt.
        if next.has_outstanding_steps() {
            next.outstanding_step_sealed_at = None;
        }

        let is_in_service = matches!(next.phase(), RecordPhase::Serving | RecordPhase::Absent);
        next.served_before = self.has_served() && !is_in_service;
        next.lost = next.phase() == RecordPhase::Lost;
        if next.has_served()
            && !next.is_in_attempt()
            && let Some(once) = &mut next.once
        {
            once.wipe_outputs_unless_needed();
        }
        Some(next.with_derived_out_of_service())
    }

    fn retired(&self, next: Self) -> Self {
        let provisioning =
            self.provisioning.clone().map(|provisioning| self.with_fulfilled_request(provisioning));
        let record = Self {
            provisioning,
            out_of_service: OutOfService::No,
            snapshot: None,
            request: None,
            rollback: None,
            ..next
        };
        record.failed(RecordFailure::retired())
    }

    fn withheld(&self, diff: ReplyDiff, version: i64) -> Self {
        let withheld =
            |reprovision| ServerProvisioning { diff: Some(diff), is_withheld: true, ..reprovision };
        Self { version, provisioning: self.provisioning.clone().map(withheld), ..self.clone() }
    }

    /// The slot is given up, so that servers for other networks can use it.
    fn suspended(&self, is_suspended: bool, version: i64) -> Self {
        let provisioning =
            self.provisioning.clone().map(|provisioning| ServerProvisioning { is_suspended, ..provisioning });
        Self { version, provisioning, slot: None, ..self.clone() }
    }

    /// The latest provisioning, with this explanation for the case that the server does not come back.
    fn provisioning_with_loss_cause(&self, loss_cause: Option<LossCause>) -> Option<ServerProvisioning> {
        self.provisioning.clone().map(|provisioning| ServerProvisioning { loss_cause, ..provisioning })
    }

    /// The record for [`RecordEvent::Reprovisioning`]. Here and in the other events, `next` is the result of
    /// [`Self::in_next_phase`].
    fn reprovisioning(&self, provisioning: ServerProvisioning, next: Self, now: UnixMillis) -> Self {
        // The result of the first provisioning is kept, because it still counts for the canary limit of its revision.
        let first_provisioning = match &self.provisioning {
            Some(first) if !first.is_renewal && !self.phase().is_stuck_out_of_service() => {
                Some(Box::new((first.clone(), self.phase_since)))
            }
            _ => self.first_provisioning.clone(),
        };

        Self {
            version: next.version.max(now.0),
            provisioning: Some(provisioning),
            first_provisioning,
            out_of_service: OutOfService::ReprovisionSent {
                before: Some(Box::new(self.before_attempt().clone())),
            },
            last_seen: now,
            ..next
        }
    }

    /// The record for [`RecordEvent::Configuring`], unless that is a rollback.
    fn configuring(
        &self,
        provisioning: ServerProvisioning,
        planned: PlannedProvisioning,
        next: Self,
        now: UnixMillis,
    ) -> Self {
        let PlannedProvisioning {
            mut credential, token, serves_as, placement, snapshot, earlier_facts, ..
        } = planned;
        let before = self.before_attempt();

        credential.issued = now.seconds();

        // `not_extended` stops automatic renewals that gain no time. Only the same expiry shows that: an earlier one
        // means a shorter validity, and an operator may reprovision a server for other reasons than its expiry.
        let old_expiry = before.credential.expires;
        let has_same_end =
            before.is_reprovisioning() && old_expiry.is_some() && credential.expires == old_expiry;
        // The renewal was automatic, or an operator has requested it while the flag was already set.
        let was_to_extend = before.request.is_none() || before.credential.not_extended;
        // A certificate that expires with its CA is no fault of the helper, and a new CA fixes that.
        let is_cut_short = credential.ca_expires.is_some_and(|ca| credential.ends_with(ca));
        credential.not_extended = has_same_end && was_to_extend && !is_cut_short;

        let out_of_service = before.in_attempt(snapshot.as_ref(), earlier_facts);

        Self {
            version: next.version.max(now.0),
            provisioning: Some(self.with_fulfilled_request(provisioning)),
            credential,
            token,
            serves_as,
            placement,
            snapshot,
            request: None,
            refusal: None,
            authorization_result: None,
            sealed: self.sealed.clone().filter(|_| self.has_unreadable_steps()),
            rollback: None,
            last_seen: now,
            out_of_service,
            ..next
        }
    }

    /// The record for a rollback. The new credentials continue the lifetime of the old ones, and an operator's request
    /// stays open, because the rollback has not fulfilled it.
    fn rolling_back(
        &self,
        provisioning: ServerProvisioning,
        planned: PlannedProvisioning,
        next: Self,
        now: UnixMillis,
    ) -> Self {
        let PlannedProvisioning {
            credential,
            token,
            serves_as,
            placement,
            snapshot,
            earlier_facts,
            rollback,
            ..
        } = planned;
        let before = self.before_attempt();

        let out_of_service = before.in_attempt(snapshot.as_ref(), earlier_facts);

        let old = before.credential;
        let credential = ServerCredential {
            issued: now.seconds(),
            first_issued: Some(old.began()),
            ca_expires: old.ca_expires,
            not_extended: old.not_extended,
            returns_by_itself: credential.returns_by_itself.or(old.returns_by_itself),
            ..credential
        };

        Self {
            version: next.version.max(now.0),
            provisioning: Some(provisioning),
            credential,
            token,
            serves_as,
            placement,
            snapshot,
            request: self.request.or(before.request),
            refusal: None,
            authorization_result: None,
            sealed: self.sealed.clone().filter(|_| self.has_unreadable_steps()),
            rollback,
            last_seen: now,
            out_of_service,
            ..next
        }
    }

    /// The record for [`RecordEvent::Returned`].
    fn returned(&self, next: Self) -> Self {
        let is_withheld = self.is_meant_to_wait_in_provisioning_mode();
        let provisioning =
            self.provisioning.clone().map(|provisioning| ServerProvisioning { is_withheld, ..provisioning });
        Self { last_seen: next.phase_since, provisioning, ..next }
    }

    /// The record for `RecordEvent::Updating`.
    ///
    /// `Configuring` has already recorded the planned credentials and snapshot. A server that upgrades Choria is not
    /// sent these, so those from before this attempt are restored.
    fn updating(&self, next: Self) -> Self {
        let Self {
            credential,
            out_of_service,
            snapshot,
            request,
            rollback,
            placement,
            provisioning: reprovision,
            ..
        } = self.out_of_service.before().cloned().unwrap_or_default();
        let rollback_identity = reprovision.and_then(|reprovision| reprovision.rollback_identity);
        let provisioning = self
            .provisioning
            .clone()
            .map(|provisioning| ServerProvisioning { rollback_identity, ..provisioning });

        Self {
            credential,
            placement: if placement == Placement::default() { self.placement.clone() } else { placement },
            out_of_service: out_of_service.in_next_phase(),
            snapshot,
            request,
            rollback,
            provisioning,
            slot: self.slot,
            token: None,
            ..next
        }
    }

    /// The server was provisioned elsewhere, so its record starts afresh. Only a request made since then is kept.
    fn discovered(&self, credential: ServerCredential, version: i64, now: UnixMillis) -> Self {
        let version = version.max(credential.issued.millis().0);
        let request = self.request.filter(|request| credential.issued <= request.at.seconds());
        Self {
            version,
            phase_since: now,
            last_seen: now,
            token_verified_at: now.seconds(),
            credential,
            request,
            placement: Placement { undeclared_brokers: None, ..self.placement.clone() },
            ..Self::default()
        }
    }

    /// Notes in `provisioning` which operator's request it fulfills: the open one, or else that of the previous
    /// provisioning.
    fn with_fulfilled_request(&self, provisioning: ServerProvisioning) -> ServerProvisioning {
        let earlier = self.provisioning.as_ref().and_then(|provisioning| provisioning.request);
        let was_forced = self.provisioning.as_ref().is_some_and(|provisioning| provisioning.is_forced);
        let is_forced =
            self.request.map_or(was_forced, |request| request.forces(provisioning.started.seconds()));
        ServerProvisioning {
            request: self.request.map(|request| request.at).or(earlier),
            is_forced,
            ..provisioning
        }
    }

    fn failed(self, failure: RecordFailure) -> Self {
        Self { failure: Some(failure.text), failure_kind: Some(failure.kind), ..self }
    }

    /// This record without the operator's request. The earlier record inside it loses the request too, or `HadNoEffect`
    /// would bring it back.
    fn without_request(&self) -> Self {
        let mut record = Self { request: None, ..self.clone() };
        if let Some(before) = record.out_of_service.before_mut() {
            before.request = None;
        }
        record
    }

    /// This record, and the earlier one inside it, without the previous configuration as a rollback target.
    fn without_rollback_target(&self) -> Self {
        let without_target = |before: &Self| Box::new(before.without_rollback_target());
        let out_of_service = match &self.out_of_service {
            OutOfService::ReprovisionSent { before } => {
                OutOfService::ReprovisionSent { before: before.as_deref().map(without_target) }
            }
            OutOfService::InAttempt { before, .. } => {
                OutOfService::InAttempt { before: without_target(before), stores_before: false }
            }
            OutOfService::Reconfigured { .. } => OutOfService::Reconfigured { reprovision: None },
            other => other.clone(),
        };

        let provisioning = self
            .provisioning
            .clone()
            .map(|provisioning| ServerProvisioning { rollback_identity: None, ..provisioning });
        Self { out_of_service, provisioning, ..self.clone() }
    }
}
