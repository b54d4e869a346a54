//! Saves what a provisioning attempt has learned about its server and sent to it, as an encrypted *snapshot* in the
//! server's record.
//!
//! The preflight check and rollback work from the snapshot, and so does `helper test`, which tries the helper on a
//! real server's input. `canary_slot.rs` takes it before `configure`, so a record describes what the server may hold
//! even if the attempt is interrupted.

use quartermaster_proto::helper::{HelperInput, HelperReply, ReprovisionAuthority};

use super::attempt::Attempt;
use crate::servers::ServerCredential;
use crate::snapshot::{FACTS_LIMIT, SealedSnapshot, SentParts, ServerSnapshot, Signer};

impl Attempt {
    fn snapshot_of_reported_data(&self) -> ServerSnapshot {
        let server = &self.server;
        let mut snapshot = ServerSnapshot::default();
        snapshot.taken = (self.context.wall_ms)() / 1000;
        snapshot.provisioning_jwt.clone_from(&server.provisioning_jwt);
        snapshot.input = HelperInput {
            identity: self.identity.to_string(),
            csr: server.csr.clone(),
            ed25519_pubkey: server.key.as_ref().map(|key| key.reply.clone()),
            machine: server.machine.clone(),
            ..HelperInput::default()
        };

        if let Some(inventory) = &server.inventory {
            inventory.raw.get().clone_into(&mut snapshot.input.inventory);
            snapshot.version.clone_from(&inventory.version);
            snapshot.is_upgradable = inventory.upgradable;
        }
        snapshot
    }

    /// The snapshot for the record of a server that is about to get this configuration and token.
    ///
    /// `None` if no preflight check could use it, because we can't reprovision servers and the helper has no dry run.
    pub(super) async fn snapshot(
        &mut self,
        reply: &HelperReply,
        token: Option<&str>,
        credential: &ServerCredential,
    ) -> Option<SealedSnapshot> {
        let forecaster = &self.context.tracker.forecaster;
        let checker = forecaster.preflight_for_snapshots()?;

        let mut snapshot = self.snapshot_of_reported_data();
        snapshot.sent = SentParts::of(reply);
        snapshot.sent.set_signer(token.and_then(Signer::of_token));
        snapshot.is_certified = self.server.is_certified;
        snapshot.set_authority(ReprovisionAuthority::of(reply));
        snapshot.reply = self.rollback_configuration(credential);
        // Note whether the server's provisioning.jwt leads to our brokers. That only matters if we can reach running
        // servers, and so can reprovision this one.
        if let Some(claims) = &self.server.claims
            && self.context.tracker.store.has_fleet_connection()
        {
            snapshot.route = checker.route(claims).await;
        }

        // The snapshot has the helper's input, so `remember_helper_input` need not keep it.
        self.server.has_unrecorded_input = false;
        let has_facts = snapshot.has_facts();
        let sealed = self.seal(&mut snapshot)?;
        if snapshot.has_oversized_facts {
            tracing::warn!(host = %self.identity, "the server's facts are not stored, because they exceed {FACTS_LIMIT}");
        }

        // If the journal can read the facts from this snapshot, it needs no copy of its own.
        let is_readable_by_journal =
            self.context.tracker.store.snapshots().prepare_journal(&self.identity, &sealed);
        self.server.has_facts_in_snapshot =
            is_readable_by_journal && has_facts && !snapshot.has_oversized_facts;
        Some(sealed)
    }

    /// Encrypts the snapshot for the server's record.
    pub(super) fn seal(&self, snapshot: &mut ServerSnapshot) -> Option<SealedSnapshot> {
        let keys = self.context.tracker.forecaster.preflight_for_snapshots()?.keys();
        // Facts are encrypted apart from the rest, so that they can be stored outside the record.
        keys.seal_apart(&self.identity, snapshot)
    }

    /// Keeps the helper's input in memory when an attempt has asked the helper, but ends without a snapshot. So
    /// `helper test` also finds the input of a server that was not configured.
    pub(super) fn remember_helper_input(&self) {
        if self.server.has_unrecorded_input {
            self.context
                .tracker
                .store
                .snapshots()
                .keep_recent(&self.identity, self.snapshot_of_reported_data());
        }
    }

    /// When the attempt ends, adds the server's facts to the attempt's *details*, which operators see. A provisioned
    /// server needs no such copy if the journal can read the facts from its snapshot.
    pub(super) fn add_facts_to_details(&self, is_provisioned: bool) {
        if is_provisioned && self.server.has_facts_in_snapshot {
            return;
        }

        if let Some(inventory) = &self.server.inventory
            && let Some(details) = self.progress.take_details()
        {
            // `at` is the time at which the attempt accepted the server's report, just before it asked the helper. If
            // the attempt has ended earlier, the details are put back without facts.
            let is_reported = details.at != 0;
            self.progress.note_details(if is_reported {
                details.with_facts(inventory.raw.get())
            } else {
                details
            });
        }
    }
}
