//! Finds out which machine is behind a name, and whether it may have it.
//!
//! The evidence is among the server's facts: a script signs the key that the server has made in this cycle
//! with the machine's SSH host keys. A machine without evidence costs `evidence_within` of waiting in each
//! attempt. Its cycle counts as silent meanwhile, so that it doesn't delay others. If the key only serves
//! `renewal.put_back`, the cycle waits just for a machine that has shown evidence before.
//!
//! A machine that may not have the name is pending. Its cycle ends before the helper runs, and takes no slot
//! of staging. With admission, the name is bound after the helper has decided to configure the server, and
//! before it is configured.

use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::{EvidenceError, FreshKey};
use quartermaster_proto::helper::{HelperReply, VerifiedMachine};
use tokio::time::{Instant, sleep};

use super::CycleEvent;
use super::cycle::{Cycle, CycleStop};
use crate::admission::{Applicant, EVIDENCE_WITHIN, Labels, NotAdmitted, Refusal};
use crate::model::{CycleError, CycleOutcome, PendingMachine, Step};

/// The first and the longest pause between two calls of `inventory`. The script takes 50 to 500 ms.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// Where the script of `init` writes the evidence.
const EVIDENCE_FILE: &str = "/etc/choria/evidence.json";

impl Cycle {
    /// Whether anything depends on the machine's key: admission, the site's steps, or the helper.
    fn needs_evidence(&self) -> bool {
        let settings = &self.context.settings;
        settings.features.admission || self.context.helper.reads_machine() || settings.steps.read("machine")
    }

    /// Whether the machine's key is of any use. Some put-backs need it.
    pub(super) fn reads_evidence(&self) -> bool {
        self.needs_evidence() || self.context.rollout.records.puts_back()
    }

    /// Whether it is worth waiting for evidence although the facts have none.
    fn expects_evidence(&self) -> bool {
        let has_proven_a_key = || self.context.rollout.outlook.proven_key(&self.identity).is_some();
        self.needs_evidence() || (self.is_in_renewal() && has_proven_a_key())
    }

    /// The key that the server has made in this cycle, which its evidence has to sign.
    pub(super) fn fresh_key(&self) -> Option<FreshKey> {
        match &self.server.key {
            Some(key) => Some(FreshKey::of_ed25519(&key.proven)),
            None => self.server.csr_key.clone(),
        }
    }

    /// Fetches the facts with the evidence, and ends the cycle if the machine may not have its name.
    pub(super) async fn identify_machine(&mut self) -> Result<(), CycleStop> {
        let mut applicant = self.await_evidence().await?;

        let rollout = &self.context.rollout;
        rollout.outlook.look_for_renamed(&self.identity, &self.server.host_keys);

        let mut labels = Labels::new();
        if let Some(admissions) = rollout.admissions() {
            self.choose_key(&mut applicant, &self.identity).await?;
            // An ephemeral machine loses its name when it stays away, so it gets a last chance to answer.
            self.unless_stopped(rollout.census.look_for_ephemeral(&self.identity)).await?;

            let examined = self.unless_stopped(admissions.examine(&applicant)).await?;
            if matches!(examined, Err(Refusal::Removed(_))) {
                // If it waits under the name of its running replacement, this shuts it down. Operators would
                // otherwise see the replacement as pending.
                rollout.census.dismiss_removed(&self.identity);
            }
            labels = examined.map_err(|refusal| not_admitted(&applicant, refusal))?;

            // Only the machine that owns the name can end that name's time away.
            let is_bound_key = applicant.key.as_ref().ok() == admissions.binding(&self.identity).key.as_ref();
            if is_bound_key {
                rollout.census.ephemeral_seen(&mut rollout.records.change(), &self.identity);
            }
            // If a machine under this name came back unconfigured after a restart, that only counts now that
            // it has shown its right to the name.
            rollout.census.machine_admitted(&self.identity);
            self.report(CycleEvent::Admitted);
        }

        // If the cycle has not waited for evidence, the machine is not known to lack it.
        if applicant.key.is_ok() || self.needs_evidence() {
            self.server.machine = Some(VerifiedMachine::new(applicant.key.clone().ok(), labels));
        }
        self.server.applicant = Some(applicant);
        Ok(())
    }

    /// Chooses the one of the machine's host keys by which it is judged: a revoked one, or else the one bound
    /// to `name`, a removed one, or one that had the name before. So adding a key neither costs a machine its
    /// name nor hides its removal.
    async fn choose_key(&self, applicant: &mut Applicant, name: &Identity) -> Result<(), CycleStop> {
        let Some(admissions) = self.context.rollout.admissions() else { return Ok(()) };

        let chosen = self.unless_stopped(admissions.deciding_key(name, &self.server.host_keys)).await?;
        if let Some(key) = chosen.map_err(|error| not_admitted(applicant, error.into()))? {
            applicant.key = Ok(key);
        }
        Ok(())
    }

    /// The helper may give the server another name, the `alias`. If the name that it came with is not bound,
    /// its key is chosen again for the alias, which may be bound to any of its keys.
    async fn choose_key_for_alias(&mut self, alias: &Identity) -> Result<(), CycleStop> {
        let Some(admissions) = self.context.rollout.admissions() else { return Ok(()) };
        let Some(mut applicant) = self.server.applicant.clone() else { return Ok(()) };
        if *alias == self.identity || admissions.binding(&self.identity).key.is_some() {
            return Ok(());
        }

        self.choose_key(&mut applicant, alias).await?;
        if let Some(machine) = &mut self.server.machine {
            machine.key = applicant.key.clone().ok();
        }
        self.server.applicant = Some(applicant);
        Ok(())
    }

    /// Repeats `inventory` until the evidence names the key that the server has made in this cycle.
    async fn await_evidence(&mut self) -> Result<Applicant, CycleStop> {
        let fresh = self.fresh_key();
        let is_expected = self.expects_evidence();

        let admissions = self.context.rollout.admissions();
        let timeout = admissions.map_or(EVIDENCE_WITHIN, |admissions| admissions.settings().evidence_within);
        let deadline = Instant::now() + timeout;
        let mut pause = FIRST_PAUSE;
        let mut reported_silent = false;

        loop {
            let facts = self.inventory().await?;
            let keys = match &fresh {
                Some(fresh) => facts.verify_all(&self.identity, fresh),
                None => Err(EvidenceError::Missing),
            };

            let left = deadline.saturating_duration_since(Instant::now());
            // Evidence for an earlier key shows that the machine has the script.
            let is_coming = is_expected || keys == Err(EvidenceError::OtherKey);
            let may_come_later =
                is_coming && fresh.is_some() && keys.as_ref().is_err_and(EvidenceError::may_pass);
            if !may_come_later || left.is_zero() {
                if reported_silent {
                    self.report(CycleEvent::Answered);
                }
                self.server.mark = facts.claim().map(|(_, mark)| mark);
                self.server.host_keys = keys.clone().unwrap_or_default();

                let key = keys.and_then(|keys| keys.into_iter().next().ok_or(EvidenceError::Missing));
                let is_called = self.context.rollout.records.is_called_back(&self.identity);
                return Ok(Applicant {
                    name: self.identity.clone(),
                    key,
                    invitation: facts.invitation,
                    is_called,
                });
            }

            // Let another cycle start meanwhile, or machines without evidence would keep all others waiting.
            if !reported_silent {
                self.report(CycleEvent::Silent);
                reported_silent = true;
            }
            self.unless_stopped(sleep(pause.min(left))).await?;
            pause = (pause * 3 / 2).min(LONGEST_PAUSE);
        }
    }

    /// Binds the name to the machine, now that the helper has decided to configure it.
    pub(super) async fn bind_name(&mut self, decision: &HelperReply) -> Result<(), CycleStop> {
        let serves_as = decision.serves_as();
        if let Some(alias) = &serves_as {
            self.choose_key_for_alias(alias).await?;
        }

        let (Some(admissions), Some(applicant), Some(machine)) =
            (self.context.rollout.admissions(), &self.server.applicant, &self.server.machine)
        else {
            return Ok(());
        };

        // The mark is a piece of the evidence. Requests filter on it to exclude earlier machines with this
        // name, which only works if the running server still has that fact.
        let has_mark = applicant.key.is_ok() && keeps_evidence(decision);
        let mark = if has_mark { self.server.mark.as_ref() } else { None };
        match admissions.admit(applicant, &machine.labels, serves_as.as_ref(), mark).await {
            Ok(true) => Ok(()),
            // The machine's labels have changed since the helper saw them, so it has to decide again.
            Ok(false) => Err(CycleOutcome::Interrupted.into()),
            Err(refusal) => Err(not_admitted(applicant, refusal)),
        }
    }

    /// Starts over if the machine has lost its name since it was admitted, in this cycle or in an earlier
    /// one. The name is then vacant.
    pub(super) async fn check_name_is_kept(&self) -> Result<(), CycleStop> {
        let Some(admissions) = self.context.rollout.admissions() else { return Ok(()) };

        // This instance may have been away since the earlier cycle.
        let is_resumed = self.server.applicant.is_none();
        let is_unknown = is_resumed && admissions.refresh(&self.identity).await.is_err();
        if is_unknown || admissions.is_vacant(&self.identity) {
            return Err(CycleOutcome::Interrupted.into());
        }
        Ok(())
    }
}

/// Whether the running server will have the evidence among its facts.
fn keeps_evidence(decision: &HelperReply) -> bool {
    decision.configuration.get("plugin.yaml").is_some_and(|files| has_evidence_file(files))
}

/// `files` is a list of files with facts, as Choria takes it.
pub(super) fn has_evidence_file(files: &str) -> bool {
    files.split(':').any(|file| file == EVIDENCE_FILE)
}

/// Only so many pending machines are listed. `is_known` exempts those that may be servers of ours: we have
/// called them back into provisioning mode, or their name is bound.
fn not_admitted(applicant: &Applicant, refusal: Refusal) -> CycleStop {
    match refusal {
        Refusal::Removed(reason) => {
            let key = applicant.key.clone().ok();
            CycleOutcome::Pending(PendingMachine { reason, key, is_known: applicant.is_called }).into()
        }
        Refusal::NotAdmitted(NotAdmitted::Pending(reason)) => {
            let key = applicant.key.clone().ok();
            let is_known = applicant.is_called || reason.is_bound();
            CycleOutcome::Pending(PendingMachine { reason: reason.to_string(), key, is_known }).into()
        }
        Refusal::NotAdmitted(NotAdmitted::Bucket(error)) => CycleError::Connection {
            step: Step::Configure,
            reason: error.to_string(),
            may_have_arrived: false,
        }
        .into(),
    }
}
