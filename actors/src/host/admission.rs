//! Verifies which machine is behind a server's name, and whether that machine may have the name.
//!
//! The host key attestation is among the server's facts: a script signs the key that the server has created in this
//! attempt with the machine's SSH host keys. A machine without an attestation costs `evidence_within` of waiting in
//! each attempt, and other attempts may start meanwhile. If the host key is only needed for rollback or to protect
//! the name, the attempt waits only for a machine that has attested a key before, or whose facts announce the
//! attestation. The install script announces it with an attestation that covers no key.
//!
//! `Attempt::provision` has two steps here. A machine that may not have the name becomes *pending* before the helper
//! runs, and takes no canary slot. With admission, the name is bound to the host key after the helper has returned a
//! configuration, and before `configure`.

use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::{AttestationError, FreshKey};
use quartermaster_proto::helper::{HelperReply, VerifiedMachine};
use tokio::time::{Instant, sleep};

use super::AttemptEvent;
use super::attempt::{Attempt, AttemptStop};
use crate::admission::{ATTESTATION_WITHIN, Applicant, Labels, NotAdmitted, PendingReason, Refusal};
use crate::model::{AttemptError, AttemptOutcome, PendingMachine, Step};

/// The first and the longest pause between two calls of `inventory`. The script takes 50 to 500 ms.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(100);
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);
/// Where the script of `init` writes the attestation.
const ATTESTATION_FILE: &str = "/etc/choria/evidence.json";

impl Attempt {
    /// Whether admission, the provider steps or the rules depend on the machine's host key.
    fn needs_attestation(&self) -> bool {
        let settings = &self.context.settings;
        settings.features.admission
            || self.context.helper.reads_machine()
            || settings.steps.refer_to("machine")
    }

    /// Whether the machine's host key is of any use. It protects the name, and some rollbacks need it.
    pub(super) fn uses_attestation(&self) -> bool {
        let store = &self.context.tracker.store;
        self.needs_attestation() || store.admissions().is_some() || store.is_rollback_enabled()
    }

    /// Whether it is worth waiting for an attestation although the facts have none yet.
    fn expects_attestation(&self) -> bool {
        let has_attested_before =
            || self.context.tracker.store.snapshots().verified_key(&self.identity).is_some();
        self.needs_attestation()
            || self.context.tracker.store.is_bound(&self.identity)
            || (self.is_in_renewal() && has_attested_before())
    }

    /// The Choria key that the server has created in this attempt, which its attestation has to sign.
    pub(super) fn fresh_key(&self) -> Option<FreshKey> {
        match &self.server.key {
            Some(key) => Some(FreshKey::of_ed25519(&key.verified_public_key)),
            None => self.server.csr_key.clone(),
        }
    }

    /// Fetches the facts with the host key attestation, and ends the attempt if the machine may not have its name.
    pub(super) async fn inventory_and_admission(&mut self) -> Result<(), AttemptStop> {
        let mut applicant = self.await_attestation().await?;

        let tracker = &self.context.tracker;
        // This only warns, if the host key is that of a reprovisioned server that is missing under another name.
        tracker.forecaster.warn_if_renamed(&self.identity, &self.server.host_keys);

        let mut labels = Labels::new();
        if let Some(admissions) = tracker.store.admissions() {
            self.update_protection(&applicant, &self.identity).await?;
            self.choose_host_key(&mut applicant, &self.identity).await?;
            // If the name belongs to an ephemeral machine that has long been silent, the applicant may take it. So that
            // owner is pinged one last time.
            self.unless_stopped(tracker.fleet_scan.ping_ephemeral_owner(&self.identity)).await?;

            // This binds nothing yet.
            let admission_result = self.unless_stopped(admissions.examine(&applicant)).await?;
            if matches!(admission_result, Err(Refusal::Removed(_))) {
                // If the removed machine waits under the name of its running replacement, this shuts it down.
                // Operators would otherwise see the replacement as pending.
                tracker.fleet_scan.shut_down_removed_machine(&self.identity);
            }
            labels = match admission_result {
                Ok(labels) => labels,
                // A clone of a running server is handled as `duplicates` says, so that check comes first.
                Err(Refusal::NotAdmitted(NotAdmitted::Pending(reason)))
                    if admissions.settings.is_implicit || matches!(reason, PendingReason::Reserved(_)) =>
                {
                    self.server.protected_name_refusal = Some(pending_machine(&applicant, &reason));
                    return Ok(());
                }
                Err(refusal) => return Err(stop_for_refusal(&applicant, refusal)),
            };

            // Only the machine that owns the name can end the absence that is recorded for the name.
            let is_bound_key = applicant.key.as_ref().ok() == admissions.binding(&self.identity).key.as_ref();
            if is_bound_key {
                tracker.fleet_scan.reset_ephemeral_silence(&mut tracker.store.lock_mut(), &self.identity);
            }
            // If a machine under this name came back unconfigured after a restart, that only counts now that
            // it has shown its right to the name.
            tracker.fleet_scan.machine_admitted(&self.identity);
            self.report(AttemptEvent::Admitted);
        }

        // `machine` without a key tells the rules and the steps that the machine has no attestation. If the attempt has
        // not waited for one, that is not known, and `machine` stays unset.
        if applicant.key.is_ok() || self.needs_attestation() {
            self.server.machine = Some(VerifiedMachine::new(applicant.key.clone().ok(), labels));
        }
        self.server.applicant = Some(applicant);
        Ok(())
    }

    /// Protects this name now if its server has just been confirmed, or was confirmed by an earlier release.
    async fn update_protection(&self, applicant: &Applicant, name: &Identity) -> Result<(), AttemptStop> {
        let protected = self.unless_stopped(self.context.tracker.store.protect_name(name)).await?;
        protected.map_err(|error| stop_for_refusal(applicant, error.into()))
    }

    /// Ends the attempt if the name belongs to a confirmed server, and this may be another machine.
    pub(super) async fn refuse_protected_name(&mut self) -> Result<(), AttemptStop> {
        if let Some(machine) = self.server.protected_name_refusal.take() {
            return Err(AttemptOutcome::Pending(machine).into());
        }

        // A server that has not replied to its reprovision request may never have received it.
        let tracker = &self.context.tracker;
        let running_name = tracker.store.lock().records.running_name(&self.identity);
        let is_unanswered = tracker
            .store
            .admissions()
            .is_some_and(|admissions| admissions.has_unanswered_request(&running_name));
        if is_unanswered
            && self.unless_stopped(tracker.fleet_scan.original_still_runs(&self.identity)).await?
        {
            return Err(AttemptError::Duplicate.into());
        }
        Ok(())
    }

    /// Whether a machine whose facts can't be read may have its name.
    pub(super) async fn is_admitted_without_facts(&self) -> Result<bool, AttemptStop> {
        let Some(admissions) = self.context.tracker.store.admissions() else { return Ok(true) };
        if !admissions.settings.is_implicit {
            return Ok(false);
        }

        let running_name = self.context.tracker.store.lock().records.running_name(&self.identity);
        let key = match admissions.binding(&running_name).key {
            Some(bound) => self.unless_stopped(self.ask_whether_attests(&bound)).await?.then_some(bound),
            None => None,
        };
        let applicant = Applicant {
            name: running_name,
            key: key.ok_or(AttestationError::Missing),
            invitation: None,
            is_reprovisioned: self.is_expected_back(),
        };
        Ok(self.unless_stopped(admissions.examine(&applicant)).await?.is_ok())
    }

    /// Whether the server's record says that we have reprovisioned it, so that a machine is expected under its name.
    fn is_expected_back(&self) -> bool {
        let store = &self.context.tracker.store;
        store.is_out_after_reprovision(&self.identity)
            || (!store.has_admission_section() && store.is_in_renewal_as(&self.identity))
    }

    /// Chooses the host key by which admission judges the machine.
    ///
    /// A machine can attest several host keys. In order of preference, the choice is a revoked key, the key that is
    /// bound to `name`, the key of a removed machine, or a key that had the name before. So adding a key neither costs
    /// a machine its name nor hides its removal.
    async fn choose_host_key(&self, applicant: &mut Applicant, name: &Identity) -> Result<(), AttemptStop> {
        let Some(admissions) = self.context.tracker.store.admissions() else { return Ok(()) };

        let chosen = self.unless_stopped(admissions.identifying_key(name, &self.server.host_keys)).await?;
        if let Some(key) = chosen.map_err(|error| stop_for_refusal(applicant, error.into()))? {
            applicant.key = Ok(key);
        }
        Ok(())
    }

    /// Chooses the host key again for `alias`, the name that the helper gives the server, which may be bound to any
    /// of its keys. Does nothing if the server's original name is bound.
    async fn choose_host_key_for_alias(&mut self, alias: &Identity) -> Result<(), AttemptStop> {
        let Some(admissions) = self.context.tracker.store.admissions() else { return Ok(()) };
        let Some(mut applicant) = self.server.applicant.clone() else { return Ok(()) };
        if *alias == self.identity || admissions.binding(&self.identity).key.is_some() {
            return Ok(());
        }

        self.update_protection(&applicant, alias).await?;
        self.choose_host_key(&mut applicant, alias).await?;
        if let Some(machine) = &mut self.server.machine {
            machine.key = applicant.key.clone().ok();
        }
        self.server.applicant = Some(applicant);
        Ok(())
    }

    /// Repeats `inventory` until the attestation names the key that the server has created in this attempt.
    async fn await_attestation(&mut self) -> Result<Applicant, AttemptStop> {
        let fresh = self.fresh_key();
        let is_expected = self.expects_attestation();

        let admissions = self.context.tracker.store.admissions();
        let timeout =
            admissions.map_or(ATTESTATION_WITHIN, |admissions| admissions.settings.attestation_within);
        let deadline = Instant::now() + timeout;
        let uses_invitations = admissions.is_some();
        let mut poll_delay = FIRST_POLL_DELAY;
        let mut reported_silent = false;

        loop {
            let facts = self.inventory_with_attestation().await?;
            let keys = match &fresh {
                Some(fresh) => facts.verify_all(&self.identity, fresh),
                None => Err(AttestationError::Missing),
            };

            let time_left = deadline.saturating_duration_since(Instant::now());
            // An attestation for an earlier key, or for none, shows that the machine has the script. An invitation only
            // counts with an attestation.
            let is_invited = uses_invitations && facts.invitation.is_some();
            let is_attestation_coming = is_expected || is_invited || keys == Err(AttestationError::OtherKey);
            let may_come_later = is_attestation_coming
                && fresh.is_some()
                && keys.as_ref().is_err_and(AttestationError::may_be_fixed_by_retry);
            if !may_come_later || time_left.is_zero() {
                if reported_silent {
                    self.report(AttemptEvent::Answered);
                }
                self.server.mark = facts.claim().map(|(_, mark)| mark);
                self.server.host_keys = keys.clone().unwrap_or_default();

                let key = keys.and_then(|keys| keys.into_iter().next().ok_or(AttestationError::Missing));
                let is_reprovisioned = self.is_expected_back();
                return Ok(Applicant {
                    name: self.identity.clone(),
                    key,
                    invitation: facts.invitation,
                    is_reprovisioned,
                });
            }

            // Let another attempt start meanwhile, or machines without an attestation would keep all others waiting.
            if !reported_silent {
                self.report(AttemptEvent::Silent);
                reported_silent = true;
            }
            self.unless_stopped(sleep(poll_delay.min(time_left))).await?;
            poll_delay = (poll_delay * 3 / 2).min(MAX_POLL_DELAY);
        }
    }

    /// Binds the name to the machine, now that the helper has decided to configure it.
    pub(super) async fn bind_name(&mut self, reply: &HelperReply) -> Result<(), AttemptStop> {
        // The configuration may rename the server with its setting `identity`.
        let serves_as = reply.serves_as();
        if let Some(alias) = &serves_as {
            self.choose_host_key_for_alias(alias).await?;
        }

        let (Some(admissions), Some(applicant)) =
            (self.context.tracker.store.admissions(), &self.server.applicant)
        else {
            return Ok(());
        };
        // `machine` is unset if the attempt has not waited for an attestation. The helper has then seen no labels.
        let labels = match &self.server.machine {
            Some(machine) => machine.labels.clone(),
            None => admissions.binding(&self.identity).labels,
        };

        // Requests filter on the mark to exclude earlier machines with this name, which only works if the new
        // configuration keeps the attestation among the server's facts.
        let has_mark = applicant.key.is_ok() && keeps_attestation(reply);
        let mark = if has_mark { self.server.mark.as_ref() } else { None };
        match admissions.admit(applicant, &labels, serves_as.as_ref(), mark).await {
            Ok(true) => Ok(()),
            // The machine's labels have changed since the helper saw them, so the helper has to run again.
            Ok(false) => Err(AttemptOutcome::Interrupted.into()),
            Err(refusal) => Err(stop_for_refusal(applicant, refusal)),
        }
    }

    /// Ends the attempt if the machine has lost its name since it was admitted, in this attempt or an earlier one.
    /// The name is then *vacant*, and the next attempt starts over.
    pub(super) async fn require_name_not_lost(&self) -> Result<(), AttemptStop> {
        let Some(admissions) = self.context.tracker.store.admissions() else { return Ok(()) };

        // An attempt that resumes an earlier one has skipped admission, so it has no applicant. Another instance may
        // have changed the binding since, so it is read again. If that fails, the attempt ends too.
        let is_resumed = self.server.applicant.is_none();
        let is_binding_unknown = is_resumed && admissions.refresh(&self.identity).await.is_err();
        if is_binding_unknown || admissions.is_vacant(&self.identity) {
            return Err(AttemptOutcome::Interrupted.into());
        }
        Ok(())
    }
}

/// Whether the running server will have the attestation among its facts.
fn keeps_attestation(reply: &HelperReply) -> bool {
    reply.configuration.get("plugin.yaml").is_some_and(|files| has_attestation_file(files))
}

/// Whether the attestation is in `files`, a list of fact files that Choria separates with colons.
pub(super) fn has_attestation_file(files: &str) -> bool {
    files.split(':').any(|file| file == ATTESTATION_FILE)
}

fn pending_machine(applicant: &Applicant, reason: &PendingReason) -> PendingMachine {
    let is_known = applicant.is_reprovisioned || reason.is_bound();
    PendingMachine { reason: reason.to_string(), key: applicant.key.clone().ok(), is_known }
}

/// The end of the attempt for a machine that admission has refused.
///
/// The list of pending machines is limited. `is_known` exempts those that may be servers of ours, because we have
/// reprovisioned them or their name is bound.
fn stop_for_refusal(applicant: &Applicant, refusal: Refusal) -> AttemptStop {
    match refusal {
        Refusal::Removed(reason) => {
            let key = applicant.key.clone().ok();
            AttemptOutcome::Pending(PendingMachine { reason, key, is_known: applicant.is_reprovisioned })
                .into()
        }
        Refusal::NotAdmitted(NotAdmitted::Pending(reason)) => {
            AttemptOutcome::Pending(pending_machine(applicant, &reason)).into()
        }
        // The store of the bindings has failed, which says nothing about the machine.
        Refusal::NotAdmitted(NotAdmitted::Bucket(error)) => AttemptError::Connection {
            step: Step::Configure,
            reason: error.to_string(),
            may_have_arrived: false,
        }
        .into(),
    }
}
