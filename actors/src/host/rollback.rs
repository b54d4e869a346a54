//! Renewal rollback: gives a reprovisioned server its previous configuration again if it gets no new one.
//!
//! A rollback must admit no machine that the rules or helper would have kept out, and grant nothing that the server
//! didn't have before. So `rollback_gate.rs` only leads here after the checks of provisioning.jwt, key, admission and
//! duplicate names, and the new credentials expire when the old ones did.
//!
//! The server's record says whether there is a snapshot to roll back to, and [`ReturnedMachine::refusal`] whether this
//! machine may have it.
//!
//! A rollback issues credentials without a decision of the rules or helper. Another machine could provoke a failure in
//! order to get them, for example by reporting other facts. So after any failure that the machine may have caused, it
//! must attest the SSH host key that the server had before. `rollback_trigger.rs` derives this `AttestationNeed` from
//! the kind of failure, the `RollbackTrigger`.

use std::sync::Arc;

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;
use quartermaster_proto::helper::{HelperReply, VerifiedMachine};
use secrecy::{ExposeSecret as _, SecretString};

use super::attempt::{Attempt, AttemptStop};
use super::credentials::IssuedConfiguration;
use super::rollback_gate::recoverable_failure;
use super::rollback_trigger::{AttestationNeed, RollbackTrigger};
use crate::model::AttemptOutcome;
use crate::renewal::rollback::Rollback;
use crate::servers::{ServerCredential, UnixSeconds};
use crate::snapshot::{RollbackConfiguration, ServerSnapshot, Signer};
use crate::vault::KnownNetwork;

/// Why a server is not rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum RollbackRefusal {
    #[error("no previous configuration is stored for the server")]
    NoStoredConfiguration,
    #[error("the stored configuration predates a restore from backup, and may be out of date")]
    PredatesRestore,
    #[error("the server's credentials have expired")]
    Expired,
    #[error("the stored configuration is for a different identity")]
    OtherName,
    #[error("the machine was not admitted with the same labels as before")]
    NotAdmitted,
    #[error("the machine has not attested the SSH host key that the server had before")]
    OtherMachine,
    #[error("{0}, and the machine has not attested a previously verified SSH host key")]
    Unattested(AttestationNeed),
    #[error("a running server has the same name")]
    Duplicate,
    #[error("the stored configuration lists none of the current brokers")]
    OtherBrokers,
    #[error("the stored configuration is no longer valid for this Choria network")]
    Unusable,
    #[error("the server's network is unreachable")]
    NetworkUnreachable,
}

/// What is known of a machine that is in provisioning mode under the name of a reprovisioned server.
#[derive(Clone, Copy)]
struct ReturnedMachine<'a> {
    name: &'a Identity,
    /// The name under which the server was reprovisioned and its snapshot was encrypted. It can differ from `name`,
    /// because a configuration may rename its server with the setting `identity`.
    reprovisioned_as: &'a Identity,
    /// All host keys that the machine has attested in this attempt.
    host_keys: &'a [MachineKey],
    /// The machine's verified key and labels. `None` if the attempt has not got that far.
    machine: Option<&'a VerifiedMachine>,
    /// Admission is enabled, which binds names to host keys and gives machines their labels.
    has_admission: bool,
    /// Why the machine must attest the server's earlier host key. `None` if the machine can't have caused the failure.
    attestation_need: Option<AttestationNeed>,
    /// When the records were last restored from a backup. An older snapshot may be out of date.
    backup_restored_at: UnixSeconds,
    now: UnixSeconds,
}

impl ReturnedMachine<'_> {
    /// Why this machine may not get the configuration in the snapshot. `None` if it may.
    fn refusal(self, snapshot: &ServerSnapshot, network: &KnownNetwork) -> Option<RollbackRefusal> {
        let Some(stored_config) = &snapshot.reply else {
            return Some(RollbackRefusal::NoStoredConfiguration);
        };
        let reply = stored_config.reply();
        let earlier_machine = snapshot.input.machine.as_ref();

        let has_same_labels =
            self.machine.zip(earlier_machine).is_some_and(|(now, then)| now.labels == then.labels);
        let earlier_key = earlier_machine.and_then(|machine| machine.key.as_ref());
        let is_attested = earlier_key.is_some_and(|key| self.host_keys.contains(key));
        // Only two attestations with different keys show that this is another machine.
        let may_be_same_machine = is_attested || earlier_key.is_none() || self.host_keys.is_empty();
        let has_same_name =
            self.name == self.reprovisioned_as || reply.serves_as().as_ref() == Some(self.name);
        // `own_brokers` is a digest of our own list of brokers when the configuration was sent. If that list is
        // unchanged, the configuration is accepted whichever brokers it names, because it has worked until the
        // reprovision request. Otherwise, it must lead to one of our current brokers.
        let has_our_brokers = stored_config.own_brokers == network.brokers_digest()
            || network.destination_of(&reply).shares_a_broker_with(&reply);

        // Each condition must hold. The first one that doesn't gives the reason.
        let conditions = [
            (UnixSeconds(snapshot.taken) >= self.backup_restored_at, RollbackRefusal::PredatesRestore),
            (UnixSeconds(stored_config.expires) > self.now, RollbackRefusal::Expired),
            (has_same_name, RollbackRefusal::OtherName),
            (has_same_labels || !self.has_admission, RollbackRefusal::NotAdmitted),
            (may_be_same_machine, RollbackRefusal::OtherMachine),
            (has_our_brokers, RollbackRefusal::OtherBrokers),
        ];
        let first_refusal = conditions.into_iter().find(|(holds, _)| !holds).map(|(_, refusal)| refusal);
        first_refusal
            .or_else(|| self.attestation_need.filter(|_| !is_attested).map(RollbackRefusal::Unattested))
    }
}

impl Attempt {
    /// The configuration to store for a later rollback. `None` unless we sign the server's credentials, because a
    /// rollback has to sign new ones.
    pub(super) fn rollback_configuration(
        &self,
        credential: &ServerCredential,
    ) -> Option<RollbackConfiguration> {
        let settings = &self.context.settings;
        let is_signed_here = self.server.is_certified || settings.features.ed25519;
        if !is_signed_here || !self.context.tracker.store.stores_rollback_configuration(&self.identity) {
            return None;
        }

        let own_brokers = settings.replies.network.brokers_digest();
        Some(RollbackConfiguration::new(self.reply.as_ref()?, credential.expires?.0, own_brokers))
    }

    /// Whether this machine could be rolled back if the rules or helper produced no usable configuration.
    pub(super) fn has_rollback_snapshot(&self) -> bool {
        matches!(self.checked_rollback_snapshot(RollbackTrigger::Decision), Some(Ok(_)))
    }

    /// The snapshot to which the server would be rolled back if the attempt ended with `stop`.
    pub(super) fn rollback_snapshot_after(&self, stop: &AttemptStop) -> Option<ServerSnapshot> {
        let failure = recoverable_failure(stop, self.is_committed())?;
        self.checked_rollback_snapshot(RollbackTrigger::of(&failure))?.ok()
    }

    /// The snapshot with the server's previous configuration, or why this machine may not have it. `None` if the
    /// record has no snapshot to roll back to.
    fn checked_rollback_snapshot(
        &self,
        trigger: RollbackTrigger,
    ) -> Option<Result<ServerSnapshot, RollbackRefusal>> {
        let tracker = &self.context.tracker;
        let settings = &self.context.settings;
        let target = tracker.store.rollback_target(&self.identity)?;
        let sealed = target.snapshot.with_facts(self.server.earlier_facts.clone());
        // The preflight checker has the keys that decrypt snapshots.
        let snapshot = tracker.forecaster.preflight_for_snapshots()?.keys().open(&target.name, &sealed)?;

        let returned = ReturnedMachine {
            name: &self.identity,
            reprovisioned_as: &target.name,
            host_keys: &self.server.host_keys,
            machine: self.server.machine.as_ref(),
            has_admission: tracker.store.has_admission_section(),
            attestation_need: self.attestation_need(trigger, &snapshot),
            backup_restored_at: target.restored,
            now: tracker.store.now(),
        };
        if let Some(refusal) = returned.refusal(&snapshot, &settings.replies.network) {
            return Some(Err(refusal));
        }

        let reply = snapshot.reply.as_ref()?.reply();
        let network = settings.replies.network.placement_of(&reply).network;
        if network.is_some_and(|network| tracker.store.network_problem(&network).is_some()) {
            return Some(Err(RollbackRefusal::NetworkUnreachable));
        }

        let can_sign = settings.features.ed25519 || settings.certifies(&self.identity, &reply) == Ok(true);
        let is_usable = can_sign && settings.require_usable(&reply, self.recipient(), returned.now.0).is_ok();
        Some(if is_usable { Ok(snapshot) } else { Err(RollbackRefusal::Unusable) })
    }

    /// Rolls the server back if that is allowed. Otherwise, the attempt ends with `stop`.
    pub(super) async fn roll_back(&mut self, stop: AttemptStop) -> Result<AttemptOutcome, AttemptStop> {
        // The outcome has no error if the server was deferred.
        let Some(failure) = recoverable_failure(&stop, self.is_committed()) else { return Err(stop) };
        let is_deferred = failure.error().is_none();
        let trigger = self.rollback_trigger(&failure).await?;

        // If the reprovisioned server answers a ping, this is another machine. Read the stored configuration after the
        // ping, because an operator may discard it in those seconds.
        let tracker = &self.context.tracker;
        let is_duplicate = tracker.store.rollback_target(&self.identity).is_some()
            && self.unless_stopped(tracker.fleet_scan.original_still_runs(&self.identity)).await?;
        let snapshot = if is_duplicate {
            Some(Err(RollbackRefusal::Duplicate))
        } else {
            self.checked_rollback_snapshot(trigger)
        };

        let snapshot = match snapshot {
            Some(Ok(snapshot)) => snapshot,
            Some(Err(refusal)) => {
                tracing::warn!(host = %self.identity, "cannot roll back the server: {refusal}");
                return Err(stop);
            }
            None => return Err(stop),
        };
        let Some(stored_config) = snapshot.reply.clone() else { return Err(stop) };

        let (reply, token) = match self.reissue_credentials(&stored_config).await {
            Ok(signed) => signed,
            // Our keys or the stored configuration are at fault, so the original failure is the one to report.
            Err(AttemptStop::Failed(error)) if error.is_ours() => {
                tracing::warn!(host = %self.identity, "cannot roll back the server: {}", error.message());
                return Err(stop);
            }
            Err(other) => return Err(other),
        };

        let message = failure.message().unwrap_or_default();
        let cause = if is_deferred { format!("the server was deferred: {message}") } else { message };
        tracing::warn!(host = %self.identity, "rolling the server back to its previous configuration, because {cause}");
        let destination = self.unreachable_destination().filter(|_| is_deferred);
        let rollback = self.context.tracker.store.next_rollback(&self.identity, cause, destination);
        self.record_rollback_change(snapshot, &reply, token.as_ref(), rollback).await?;
        self.progress.note_rollback_cause(failure);

        let material = self.material(&IssuedConfiguration { reply, token, key: None });
        self.configure(material).await?;
        self.run_steps_and_restart().await
    }

    /// Returns the stored configuration with a certificate or a token for the server's new key.
    async fn reissue_credentials(
        &mut self,
        stored_config: &RollbackConfiguration,
    ) -> Result<(Arc<HelperReply>, Option<SecretString>), AttemptStop> {
        let reply = Arc::new(stored_config.reply());
        // As for a new configuration, admission binds the name to the machine's host key before anything is signed.
        self.bind_name(&reply).await?;

        let reply = self.with_certificate(reply, Some(stored_config.expires)).await?;
        let token = self.issue_token(&reply, Some(stored_config.expires)).await?;

        // Only the certificate shows whether the stored CA bundle still trusts the CA that signs now.
        let now = self.context.tracker.store.now();
        self.context.settings.require_usable(&reply, self.recipient(), now.0)?;
        Ok((reply, token))
    }

    /// Stores the rollback in the server's record. The snapshot stays that of the previous configuration, except for
    /// the keys, which are the current ones.
    async fn record_rollback_change(
        &mut self,
        mut snapshot: ServerSnapshot,
        reply: &HelperReply,
        token: Option<&SecretString>,
        rollback: Rollback,
    ) -> Result<(), AttemptStop> {
        // This snapshot has the facts of an earlier attempt. The journal therefore has to store this attempt's facts
        // separately, for operators to see.
        self.server.has_facts_in_snapshot = false;

        let token = token.map(SecretString::expose_secret);
        // A renamed server may have returned under its other name, which is also in its certificate request.
        snapshot.input.identity = self.identity.to_string();
        snapshot.input.csr.clone_from(&self.server.csr);
        // The version decides whether an authorization check is safe on this server.
        if let Some(inventory) = &self.server.inventory {
            snapshot.version.clone_from(&inventory.version);
        }
        snapshot.sent.set_roots(&reply.ca);
        snapshot.sent.set_signer(Signer::of_certificate(&reply.certificate));
        snapshot.sent.set_signer(token.and_then(Signer::of_token));

        let mut change = self.plan_change(rollback.revision.clone(), reply, token);
        change.rollback = Some(rollback);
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

    /// A snapshot taken at time 100 with our broker `a`, whose credentials expire at 900.
    fn snapshot(machine: Option<VerifiedMachine>) -> ServerSnapshot {
        let settings = [("identity", "ams-web1"), ("plugin.choria.middleware_hosts", "a:4222,b:4222")];
        let configuration = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();

        let mut snapshot = ServerSnapshot::default();
        snapshot.taken = 100;
        snapshot.input.machine = machine;
        let reply = HelperReply { configuration, ..HelperReply::default() };
        snapshot.reply = Some(RollbackConfiguration::new(&reply, 900, network("a").brokers_digest()));
        snapshot
    }

    #[test]
    fn each_guard_refuses_by_itself() {
        use RollbackRefusal::*;
        let [name, renamed, other] = ["web1", "ams-web1", "db1"].map(|name| Identity::parse(name).unwrap());
        let (known, relabelled) = (machine(Some(key("A")), "web"), machine(Some(key("A")), "db"));
        let (own_keys, other_keys) = ([key("E"), key("A")], [key("E")]);
        let good = ReturnedMachine {
            name: &name,
            reprovisioned_as: &name,
            host_keys: &own_keys,
            machine: Some(&known),
            has_admission: true,
            attestation_need: Some(AttestationNeed::Deferred),
            backup_restored_at: UnixSeconds(100),
            now: UnixSeconds(899),
        };
        let snapshot = snapshot(Some(known.clone()));

        for (returned, expected) in [
            (good, None),
            (ReturnedMachine { backup_restored_at: UnixSeconds(101), ..good }, Some(PredatesRestore)),
            (ReturnedMachine { now: UnixSeconds(900), ..good }, Some(Expired)),
            (ReturnedMachine { name: &renamed, ..good }, None),
            (ReturnedMachine { name: &other, ..good }, Some(OtherName)),
            (ReturnedMachine { machine: None, ..good }, Some(NotAdmitted)),
            (ReturnedMachine { machine: Some(&relabelled), ..good }, Some(NotAdmitted)),
            (ReturnedMachine { host_keys: &other_keys, ..good }, Some(OtherMachine)),
            (ReturnedMachine { host_keys: &other_keys, attestation_need: None, ..good }, Some(OtherMachine)),
            (
                ReturnedMachine { host_keys: &[], has_admission: false, ..good },
                Some(Unattested(AttestationNeed::Deferred)),
            ),
            (ReturnedMachine { host_keys: &[], has_admission: false, attestation_need: None, ..good }, None),
        ] {
            assert_eq!(returned.refusal(&snapshot, &network("a")), expected);
        }
        assert_eq!(good.refusal(&snapshot, &network("b")), None);
        assert_eq!(good.refusal(&snapshot, &network("c")), Some(OtherBrokers));
        assert_eq!(good.refusal(&ServerSnapshot::default(), &network("a")), Some(NoStoredConfiguration));

        let unattested = ReturnedMachine { host_keys: &[], machine: None, has_admission: false, ..good };
        assert_eq!(
            unattested.refusal(&self::snapshot(None), &network("a")),
            Some(Unattested(AttestationNeed::Deferred))
        );
        assert_eq!(
            ReturnedMachine { attestation_need: None, ..unattested }
                .refusal(&self::snapshot(None), &network("a")),
            None
        );
    }

    #[test]
    fn kept_reply_has_no_key_certificate_upgrade_or_expiry() {
        let json = r#"{"key": "KEY", "certificate": "CERT", "upgrade": "9.9.9", "ca": "ROOTS",
            "server_claims": {"exp": 4102444800, "ou": "acme"}, "configuration": {"loglevel": "warn"}}"#;
        let reply = quartermaster_proto::helper::decode_reply(json.as_bytes()).unwrap();

        let stored = serde_json::to_string(&RollbackConfiguration::new(&reply, 900, 0)).unwrap();
        let again = serde_json::from_str::<RollbackConfiguration>(&stored).unwrap().reply();

        assert!(["KEY", "CERT", "9.9.9", "4102444800"].iter().all(|part| !stored.contains(part)), "{stored}");
        assert_eq!((again.ca.as_str(), &again.configuration), ("ROOTS", &reply.configuration));
        assert_eq!(again.server_claims.unwrap().ou.as_deref(), Some("acme"));
    }
}
