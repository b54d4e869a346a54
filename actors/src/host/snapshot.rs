//! Keeps what a cycle has learned of its server, for rehearsals and `helper test`.

use quartermaster_proto::helper::{HelperInput, HelperReply};

use super::cycle::Cycle;
use crate::snapshot::{SealedSnapshot, SentParts, ServerSnapshot, Signer};

impl Cycle {
    fn reported(&self) -> ServerSnapshot {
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

    /// The snapshot for the record of a server that is about to get this reply and this token.
    pub(super) async fn snapshot(
        &mut self,
        reply: &HelperReply,
        token: Option<&str>,
    ) -> Option<SealedSnapshot> {
        let outlook = &self.context.rollout.outlook;
        let rehearser = outlook.rehearser_for_records()?;

        let mut snapshot = self.reported();
        snapshot.sent = SentParts::of(reply);
        snapshot.sent.set_signer(token.and_then(Signer::of_token));
        snapshot.is_certified = self.server.is_certified;
        snapshot.policy = reply.call_back_policy().map(str::to_owned);
        if let Some(claims) = &self.server.claims
            && self.context.rollout.records.sees_servers()
        {
            snapshot.route = rehearser.route(claims).await;
        }
        if !outlook.has_room_for_facts() {
            snapshot.drop_facts();
        }

        self.server.has_unrecorded_input = false;
        rehearser.keys().seal(&self.identity, snapshot)
    }

    /// Keeps the helper's input for a while, unless the server's record has it.
    pub(super) fn keep_input(&self) {
        if self.server.has_unrecorded_input {
            self.context.rollout.outlook.keep_recent(&self.identity, self.reported());
        }
    }
}
