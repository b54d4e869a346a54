//! Finishes the cycle of a server that we have called back with the reply that it had, if it gets no new one.
//!
//! This must admit no machine that a decision would have kept out, and give no right that the server didn't have
//! when it was called. So the cycle has passed its checks of provisioning.jwt, key, admission and duplicates
//! before it comes here, and the new credentials end when the old ones did. The record decides whether the call
//! has a way back at all (`Records::way_back`), and [`ReturnedMachine::refusal`] whether this machine may
//! take it. `proof.rs` says after which failures it needs the server's host key for that.

use std::sync::Arc;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::evidence::MachineKey;
use quartermaster_proto::helper::{HelperReply, VerifiedMachine};
use quartermaster_providers::steps::EntryState;
use secrecy::{ExposeSecret as _, SecretString};

use super::cycle::{Cycle, CycleStop};
use super::proof::{ProofNeed, Setback};
use crate::model::{CallFailure, CycleError, CycleOutcome, Step};
use crate::rollout::{ServerCredential, UnixSeconds};
use crate::snapshot::{KeptReply, ServerSnapshot, Signer};
use crate::vault::KnownNetwork;

/// Why a server is not put back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum PutBackRefusal {
    #[error("no previous configuration is stored for the server")]
    NoReply,
    #[error("the stored configuration predates a restore from backup, and may be out of date")]
    Restored,
    #[error("the server's credentials have expired")]
    Expired,
    #[error("the stored configuration is for a different identity")]
    OtherName,
    #[error("the machine was not admitted with the same labels as before")]
    NotAdmitted,
    #[error("the machine has not attested the SSH host key that the server had before")]
    OtherMachine,
    #[error("{0}, and the machine has not attested a previously verified SSH host key")]
    Unproven(ProofNeed),
    #[error("a running server has the same name")]
    Duplicate,
    #[error("the stored configuration lists none of the current brokers")]
    OtherBrokers,
    #[error("the stored configuration is no longer valid for this Choria network")]
    Unfit,
    #[error("the server's network is unreachable")]
    NetworkUnreachable,
}

/// What is known of a machine that has returned under the name of a called server.
#[derive(Clone, Copy)]
struct ReturnedMachine<'a> {
    name: &'a Identity,
    /// The name under which the snapshot was sealed.
    called_as: &'a Identity,
    /// All that it has proven in this cycle.
    host_keys: &'a [MachineKey],
    /// What admission has made of it. `None` if it has not got that far.
    machine: Option<&'a VerifiedMachine>,
    has_admission: bool,
    /// `None` if the failure is the site's own.
    need_of_proof: Option<ProofNeed>,
    restored: UnixSeconds,
    now: UnixSeconds,
}

impl ReturnedMachine<'_> {
    /// `None` if this machine may get the reply in `last`.
    fn refusal(self, last: &ServerSnapshot, network: &KnownNetwork) -> Option<PutBackRefusal> {
        let Some(kept) = &last.reply else { return Some(PutBackRefusal::NoReply) };
        let reply = kept.reply();
        let earlier = last.input.machine.as_ref();

        let has_its_labels = self.machine.zip(earlier).is_some_and(|(now, then)| now.labels == then.labels);
        let earlier_key = earlier.and_then(|machine| machine.key.as_ref());
        let is_proven = earlier_key.is_some_and(|key| self.host_keys.contains(key));
        let may_be_same_machine = is_proven || earlier_key.is_none() || self.host_keys.is_empty();
        let has_its_name = self.name == self.called_as || reply.serves_as().as_ref() == Some(self.name);
        // Brokers with other names than ours have worked until the call, and count while ours stay the same.
        let has_our_brokers =
            kept.own_brokers == network.brokers_digest() || network.of_reply(&reply).is_reached_by(&reply);

        let guards = [
            (UnixSeconds(last.taken) >= self.restored, PutBackRefusal::Restored),
            (UnixSeconds(kept.expires) > self.now, PutBackRefusal::Expired),
            (has_its_name, PutBackRefusal::OtherName),
            (has_its_labels || !self.has_admission, PutBackRefusal::NotAdmitted),
            (may_be_same_machine, PutBackRefusal::OtherMachine),
            (has_our_brokers, PutBackRefusal::OtherBrokers),
        ];
        let broken = guards.into_iter().find(|(holds, _)| !holds).map(|(_, refusal)| refusal);
        broken.or_else(|| self.need_of_proof.filter(|_| !is_proven).map(PutBackRefusal::Unproven))
    }
}

/// The outcome of a cycle that ends because the site has no usable decision, although the server and our keys
/// are in order. `None` for any other end.
fn failed_decision(stop: &CycleStop, is_committed: bool) -> Option<CycleOutcome> {
    let error = match stop {
        CycleStop::End(deferred @ CycleOutcome::Deferred { .. }) if !is_committed => {
            return Some(deferred.clone());
        }
        CycleStop::Failed(error, _) => error,
        _ => return None,
    };

    let is_about_the_decision = match error {
        // It was never sent.
        CycleError::Call { step: Step::Configure, kind: CallFailure::TooLarge, .. }
        // After `configure`, the server would otherwise stay out of service until the step works.
        | CycleError::ProviderStep { .. }
        | CycleError::ProviderStepUnknown { .. } => true,
        CycleError::Call { step: Step::Inventory, .. }
        | CycleError::InvalidReply { step: Step::Inventory, .. }
        | CycleError::Helper { .. }
        | CycleError::EmptyConfiguration
        | CycleError::UnfitReply(_)
        | CycleError::SealKey(_)
        | CycleError::Update { .. } => !is_committed,
        _ => false,
    };
    is_about_the_decision.then(|| CycleOutcome::Failed(error.clone()))
}

impl Cycle {
    /// The reply to seal for a server that is about to get these credentials. Only what we sign can be put back.
    pub(super) fn reply_to_keep(&self, credential: &ServerCredential) -> Option<KeptReply> {
        let settings = &self.context.settings;
        let is_signed_here = self.server.is_certified || settings.features.ed25519;
        if !is_signed_here || !self.context.rollout.records.keeps_reply(&self.identity) {
            return None;
        }

        let own_brokers = settings.replies.network.brokers_digest();
        Some(KeptReply::new(self.decision.as_ref()?, credential.expires?.0, own_brokers))
    }

    /// Ends the cycle at a failure to get the facts, unless the server may be put back after the remaining checks.
    pub(super) fn unless_hopeless(
        &self,
        facts: Result<(), CycleStop>,
    ) -> Result<Result<(), CycleStop>, CycleStop> {
        let may_put_back = |stop: &CycleStop| {
            failed_decision(stop, self.is_committed()).is_some()
                && self.context.rollout.records.way_back(&self.identity).is_some()
        };

        match facts {
            Err(stop) if !may_put_back(&stop) => Err(stop),
            facts => Ok(facts),
        }
    }

    /// The failure of a step that an earlier process sent and got no result for. Undoing such a step may need an
    /// operator, so the server is put back instead. `None` also if it has no way back.
    pub(super) fn interrupted_step(&self) -> Option<CycleError> {
        self.context.rollout.records.way_back(&self.identity)?;

        let step = self.steps.look(|ledger| {
            let sent = ledger.entries().iter().find(|entry| entry.state == EntryState::Sent);
            sent.filter(|_| ledger.undo_reason().is_none()).map(|entry| entry.step.clone())
        })?;
        Some(CycleError::ProviderStepUnknown {
            step,
            error: "the instance stopped before the step returned a result".to_owned(),
        })
    }

    pub(super) fn can_be_put_back(&self) -> bool {
        matches!(self.last_cycle(Setback::Decision), Some(Ok(_)))
    }

    /// The snapshot with which the server would be put back if its cycle came to this end.
    pub(super) fn way_back_after(&self, stop: &CycleStop) -> Option<ServerSnapshot> {
        let failure = failed_decision(stop, self.is_committed())?;
        self.last_cycle(Setback::of(&failure))?.ok()
    }

    /// The snapshot of the cycle whose reply the server may get again. `None` if its call has no way back.
    fn last_cycle(&self, setback: Setback) -> Option<Result<ServerSnapshot, PutBackRefusal>> {
        let rollout = &self.context.rollout;
        let settings = &self.context.settings;
        let way_back = rollout.records.way_back(&self.identity)?;
        let sealed = way_back.snapshot.with_facts(self.server.earlier_facts.clone());
        let last = rollout.outlook.rehearser_for_records()?.keys().open(&way_back.name, &sealed)?;

        let returned = ReturnedMachine {
            name: &self.identity,
            called_as: &way_back.name,
            host_keys: &self.server.host_keys,
            machine: self.server.machine.as_ref(),
            has_admission: rollout.admissions().is_some(),
            need_of_proof: self.need_of_proof(setback, &last),
            restored: way_back.restored,
            now: rollout.records.now(),
        };
        if let Some(refusal) = returned.refusal(&last, &settings.replies.network) {
            return Some(Err(refusal));
        }

        let reply = last.reply.as_ref()?.reply();
        let network = settings.replies.network.placement_of(&reply).network;
        if network.is_some_and(|network| rollout.records.network_problem(&network).is_some()) {
            return Some(Err(PutBackRefusal::NetworkUnreachable));
        }

        let can_sign = settings.features.ed25519 || settings.certifies(&self.identity, &reply) == Ok(true);
        let fits = can_sign && settings.require_to_come_up(&reply, self.recipient(), returned.now.0).is_ok();
        Some(if fits { Ok(last) } else { Err(PutBackRefusal::Unfit) })
    }

    /// Puts the server back if it can be. Otherwise, the cycle ends with `stop`.
    pub(super) async fn put_back(&mut self, stop: CycleStop) -> Result<CycleOutcome, CycleStop> {
        let Some(failure) = failed_decision(&stop, self.is_committed()) else { return Err(stop) };
        let is_deferred = failure.error().is_none();
        let setback = self.setback(&failure).await?;

        // Read the stored reply after the ping, because an operator may discard it in those seconds.
        let rollout = &self.context.rollout;
        let is_duplicate = rollout.records.way_back(&self.identity).is_some()
            && self.unless_stopped(rollout.census.original_still_runs(&self.identity)).await?;
        let last = if is_duplicate { Some(Err(PutBackRefusal::Duplicate)) } else { self.last_cycle(setback) };

        let last = match last {
            Some(Ok(last)) => last,
            Some(Err(refusal)) => {
                tracing::warn!(host = %self.identity, "cannot roll back the server: {refusal}");
                return Err(stop);
            }
            None => return Err(stop),
        };
        let Some(kept) = last.reply.clone() else { return Err(stop) };

        let (reply, token) = match self.sign_again(&kept).await {
            Ok(signed) => signed,
            Err(CycleStop::Failed(error, _)) if error.is_ours() => {
                tracing::warn!(host = %self.identity, "cannot roll back the server: {}", error.message());
                return Err(stop);
            }
            Err(other) => return Err(other),
        };

        let message = failure.message().unwrap_or_default();
        let cause = if is_deferred { format!("the server was deferred: {message}") } else { message };
        tracing::warn!(host = %self.identity, "rolling the server back to its previous configuration, because {cause}");
        self.record_put_back(last, &reply, token.as_ref(), cause).await?;
        self.progress.note_put_back(failure);

        let material = self.material(&reply, token.as_ref(), None);
        self.configure_and_restart(material).await
    }

    /// Returns the reply with a certificate for the server's new key, or a token for it.
    async fn sign_again(
        &mut self,
        kept: &KeptReply,
    ) -> Result<(Arc<HelperReply>, Option<SecretString>), CycleStop> {
        let reply = Arc::new(kept.reply());
        self.bind_name(&reply).await?;

        let reply = self.with_certificate(reply, Some(kept.expires)).await?;
        let token = self.issue_token(&reply, Some(kept.expires)).await?;

        // Only the certificate shows whether the reply's own roots still go with today's signer.
        let now = self.context.rollout.records.now();
        self.context.settings.require_to_come_up(&reply, self.recipient(), now.0)?;
        Ok((reply, token))
    }

    /// The snapshot stays that of the last decision, except for the keys, which are today's.
    async fn record_put_back(
        &mut self,
        mut snapshot: ServerSnapshot,
        reply: &HelperReply,
        token: Option<&SecretString>,
        cause: String,
    ) -> Result<(), CycleStop> {
        // This snapshot has the facts of an earlier cycle.
        self.server.has_facts_in_snapshot = false;

        let rollout = &self.context.rollout;
        let token = token.map(SecretString::expose_secret);
        // A renamed server may have returned under its other name, which is also in its certificate request.
        snapshot.input.identity = self.identity.to_string();
        snapshot.input.csr.clone_from(&self.server.csr);
        // The version decides whether it is safe to ask the server if it would obey a call.
        if let Some(inventory) = &self.server.inventory {
            snapshot.version.clone_from(&inventory.version);
        }
        snapshot.sent.set_roots(&reply.ca);
        snapshot.sent.set_signer(Signer::of_certificate(&reply.certificate));
        snapshot.sent.set_signer(token.and_then(Signer::of_token));

        let put_back = rollout.records.next_put_back(&self.identity, cause);
        let mut change = self.plan_change(put_back.revision.clone(), reply, token);
        change.put_back = Some(put_back);
        change.snapshot = self.seal(&mut snapshot);
        self.record_change(change).await
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_proto::helper::OwnBrokers;

    use super::*;

    fn key(letter: &str) -> MachineKey {
        serde_json::from_value(format!("SHA256:{}", letter.repeat(43)).into()).unwrap()
    }

    fn machine(key: Option<MachineKey>, role: &str) -> VerifiedMachine {
        VerifiedMachine::new(key, [("role".to_owned(), role.to_owned())].into())
    }

    fn network(broker: &str) -> KnownNetwork {
        let addresses = vec![(broker.to_owned(), 4222)];
        KnownNetwork::default().with_brokers(OwnBrokers { addresses, srv_domain: None })
    }

    /// Taken at 100 with our broker `a`, with credentials until 900.
    fn last(machine: Option<VerifiedMachine>) -> ServerSnapshot {
        let settings = [("identity", "ams-web1"), ("plugin.choria.middleware_hosts", "a:4222,b:4222")];
        let configuration = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();

        let mut snapshot = ServerSnapshot::default();
        snapshot.taken = 100;
        snapshot.input.machine = machine;
        let reply = HelperReply { configuration, ..HelperReply::default() };
        snapshot.reply = Some(KeptReply::new(&reply, 900, network("a").brokers_digest()));
        snapshot
    }

    #[test]
    fn each_guard_refuses_by_itself() {
        use PutBackRefusal::*;
        let [name, renamed, other] = ["web1", "ams-web1", "db1"].map(|name| Identity::parse(name).unwrap());
        let (known, relabelled) = (machine(Some(key("A")), "web"), machine(Some(key("A")), "db"));
        let (own_keys, other_keys) = ([key("E"), key("A")], [key("E")]);
        let good = ReturnedMachine {
            name: &name,
            called_as: &name,
            host_keys: &own_keys,
            machine: Some(&known),
            has_admission: true,
            need_of_proof: Some(ProofNeed::Deferred),
            restored: UnixSeconds(100),
            now: UnixSeconds(899),
        };
        let last = last(Some(known.clone()));

        for (returned, expected) in [
            (good, None),
            (ReturnedMachine { restored: UnixSeconds(101), ..good }, Some(Restored)),
            (ReturnedMachine { now: UnixSeconds(900), ..good }, Some(Expired)),
            (ReturnedMachine { name: &renamed, ..good }, None),
            (ReturnedMachine { name: &other, ..good }, Some(OtherName)),
            (ReturnedMachine { machine: None, ..good }, Some(NotAdmitted)),
            (ReturnedMachine { machine: Some(&relabelled), ..good }, Some(NotAdmitted)),
            (ReturnedMachine { host_keys: &other_keys, ..good }, Some(OtherMachine)),
            (ReturnedMachine { host_keys: &other_keys, need_of_proof: None, ..good }, Some(OtherMachine)),
            (
                ReturnedMachine { host_keys: &[], has_admission: false, ..good },
                Some(Unproven(ProofNeed::Deferred)),
            ),
            (ReturnedMachine { host_keys: &[], has_admission: false, need_of_proof: None, ..good }, None),
        ] {
            assert_eq!(returned.refusal(&last, &network("a")), expected);
        }
        assert_eq!(good.refusal(&last, &network("b")), None);
        assert_eq!(good.refusal(&last, &network("c")), Some(OtherBrokers));
        assert_eq!(good.refusal(&ServerSnapshot::default(), &network("a")), Some(NoReply));

        let unproven = ReturnedMachine { host_keys: &[], machine: None, has_admission: false, ..good };
        assert_eq!(unproven.refusal(&self::last(None), &network("a")), Some(Unproven(ProofNeed::Deferred)));
        assert_eq!(
            ReturnedMachine { need_of_proof: None, ..unproven }.refusal(&self::last(None), &network("a")),
            None
        );
    }

    #[test]
    fn only_a_missing_decision_counts() {
        let text = String::new;
        let call = |step, kind| CycleError::Call { step, tries: 1, reason: text(), kind };

        for (error, before_configure, afterwards) in [
            (call(Step::Inventory, CallFailure::NoReply), true, false),
            (CycleError::UnfitReply(text()), true, false),
            (CycleError::ProviderStep { step: text(), error: text() }, true, true),
            (call(Step::Configure, CallFailure::TooLarge), true, true),
            (call(Step::Configure, CallFailure::NoReply), false, false),
            (call(Step::Shutdown, CallFailure::Refused), false, false),
            (CycleError::Token(text()), false, false),
            (CycleError::KeyProof(text()), false, false),
            (CycleError::Csr(text()), false, false),
            (CycleError::Duplicate, false, false),
            (CycleError::Conflict, false, false),
        ] {
            let stop = CycleStop::Failed(error, None);
            let found = [false, true].map(|is_committed| failed_decision(&stop, is_committed).is_some());
            assert_eq!(found, [before_configure, afterwards], "{stop:?}");
        }
    }

    #[test]
    fn kept_reply_has_no_key_certificate_upgrade_or_expiry() {
        let json = r#"{"key": "KEY", "certificate": "CERT", "upgrade": "9.9.9", "ca": "ROOTS",
            "server_claims": {"exp": 4102444800, "ou": "acme"}, "configuration": {"loglevel": "warn"}}"#;
        let reply = quartermaster_proto::helper::decode_reply(json.as_bytes()).unwrap();

        let stored = serde_json::to_string(&KeptReply::new(&reply, 900, 0)).unwrap();
        let again = serde_json::from_str::<KeptReply>(&stored).unwrap().reply();

        assert!(["KEY", "CERT", "9.9.9", "4102444800"].iter().all(|part| !stored.contains(part)), "{stored}");
        assert_eq!((again.ca.as_str(), &again.configuration), ("ROOTS", &reply.configuration));
        assert_eq!(again.server_claims.unwrap().ou.as_deref(), Some("acme"));
    }
}
