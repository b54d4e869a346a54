//! Finds out which machine is behind a name, and whether it may have it.

use std::time::Duration;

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
    /// Whether anything depends on the machine's key.
    pub(super) fn needs_evidence(&self) -> bool {
        let settings = &self.context.settings;
        settings.features.admission || self.context.helper.reads_machine() || settings.steps.read_machine()
    }

    /// Fetches the facts with the evidence, and ends the cycle if the machine may not have its name.
    pub(super) async fn identify_machine(&mut self) -> Result<(), CycleStop> {
        let applicant = self.await_evidence().await?;
        let rollout = &self.context.rollout;
        let mut labels = Labels::new();
        if let Some(admissions) = rollout.admissions() {
            self.unless_stopped(rollout.census.look_for_ephemeral(&self.identity)).await?;
            let examined = self.unless_stopped(admissions.examine(&applicant)).await?;
            if matches!(examined, Err(Refusal::Removed(_))) {
                rollout.census.dismiss_removed(&self.identity);
            }
            labels = examined.map_err(|refusal| not_admitted(&applicant, refusal))?;
            if applicant.key.as_ref().ok() == admissions.binding(&self.identity).key.as_ref() {
                rollout.census.ephemeral_seen(&mut rollout.records.lock(), &self.identity);
            }
            rollout.census.machine_admitted(&self.identity);
            self.report(CycleEvent::Admitted);
        }
        self.server.machine = Some(VerifiedMachine::new(applicant.key.clone().ok(), labels));
        self.server.applicant = Some(applicant);
        Ok(())
    }

    /// Repeats `inventory` until the evidence names the key that the server has made in this cycle.
    async fn await_evidence(&mut self) -> Result<Applicant, CycleStop> {
        let fresh = self.server.key.as_ref().map(|key| FreshKey::of_ed25519(&key.proven));
        let fresh = fresh.or_else(|| self.server.csr_key.clone());
        let admissions = self.context.rollout.admissions();
        let end = Instant::now() + admissions.map_or(EVIDENCE_WITHIN, |it| it.settings.evidence_within);
        let mut pause = FIRST_PAUSE;
        loop {
            let facts = self.inventory().await?;
            let key = fresh
                .as_ref()
                .map_or(Err(EvidenceError::Missing), |fresh| facts.verify(&self.identity, fresh));
            let left = end.saturating_duration_since(Instant::now());
            if fresh.is_none() || left.is_zero() || !key.as_ref().is_err_and(EvidenceError::may_pass) {
                if pause > FIRST_PAUSE {
                    self.report(CycleEvent::Answered);
                }
                self.server.mark = facts.claim().map(|(_, mark)| mark);
                let is_called = self.context.rollout.records.is_called_back(&self.identity);
                return Ok(Applicant {
                    name: self.identity.clone(),
                    key,
                    invitation: facts.invitation,
                    is_called,
                });
            }
            // Otherwise machines without evidence would keep all others waiting.
            if pause == FIRST_PAUSE {
                self.report(CycleEvent::Silent);
            }
            self.unless_stopped(sleep(pause.min(left))).await?;
            pause = (pause * 3 / 2).min(LONGEST_PAUSE);
        }
    }

    /// Binds the name to the machine, now that the helper has decided to configure it.
    pub(super) async fn bind_name(&self, decision: &HelperReply) -> Result<(), CycleStop> {
        let (Some(admissions), Some(applicant), Some(machine)) =
            (self.context.rollout.admissions(), &self.server.applicant, &self.server.machine)
        else {
            return Ok(());
        };
        let serves_as = decision.serves_as();
        let has_mark = applicant.key.is_ok() && keeps_evidence(decision);
        let mark = if has_mark { self.server.mark.as_ref() } else { None };
        match admissions.admit(applicant, &machine.labels, serves_as.as_ref(), mark).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(CycleOutcome::Interrupted.into()),
            Err(refusal) => Err(not_admitted(applicant, refusal)),
        }
    }

    /// Starts over if the machine has lost its name since it was admitted, in this cycle or in an earlier one.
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
    let files = decision.configuration.get("plugin.yaml");
    files.is_some_and(|files| files.split(':').any(|file| file == EVIDENCE_FILE))
}

fn not_admitted(applicant: &Applicant, refusal: Refusal) -> CycleStop {
    match refusal {
        Refusal::Removed(reason) => {
            let key = applicant.key.clone().ok();
            CycleOutcome::Pending(PendingMachine { reason, key, is_known: applicant.is_called }).into()
        }
        Refusal::NotAdmitted(NotAdmitted::Pending(reason)) => {
            let (key, is_known) = (applicant.key.clone().ok(), applicant.is_called || reason.is_bound());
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
