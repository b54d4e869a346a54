//! Records what a restore has lost after each status poll, and tells commands which machines the record may lack.
//!
//! Every instance adds its reports to the one record on the broker. A machine counts as *heard* once its report
//! is stored. Brokers and vault can only be restored while they are stopped, so a machine stays heard until
//! `serve` connects again or the vault restarts.

use std::collections::BTreeSet;

use async_nats::Message;
use futures::StreamExt as _;
use quartermaster_mesh_proto::key::{SERVE_LOSSES, UNHEARD, VAULT_SERVICE};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::restore::{
    APPLY_NOW, LossesAnswer, LossesRequest, UnpolledMachinesReply, UnpolledMachinesRequest,
};
use quartermaster_proto::choria::subject::is_inbox;

use super::Service;
use crate::control::status_poll::{MeshStatus, RestoreLosses, module_losses};
use crate::error::MeshError;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// Number of machines in a reply. With more, the command asks all machines.
const MAX_UNPOLLED: usize = 2_000;
/// Number of concurrent requests. Further ones wait in the NATS client.
const MAX_REQUESTS: usize = 16;

/// While this stays the same, neither the brokers nor the vault were restored.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RestoreEpoch {
    connection: u64,
    vault_run: u64,
}

#[derive(Debug, Default)]
pub(super) struct HeardMachines {
    epoch: RestoreEpoch,
    names: BTreeSet<String>,
}

impl HeardMachines {
    /// Adds the machines that have replied to a status poll which began in this epoch.
    fn add<'a>(&mut self, epoch: RestoreEpoch, nodes: impl Iterator<Item = &'a String>) {
        if self.epoch != epoch {
            *self = Self { epoch, names: BTreeSet::new() };
        }
        for node in nodes {
            if !self.names.contains(node) {
                self.names.insert(node.clone());
            }
        }
    }

    fn unheard(&self, epoch: RestoreEpoch, mut nodes: BTreeSet<String>) -> UnpolledMachinesReply {
        if self.epoch == epoch {
            nodes.retain(|node| !self.names.contains(node));
        }
        UnpolledMachinesReply { machines: (nodes.len() <= MAX_UNPOLLED).then_some(nodes) }
    }
}

impl Service {
    pub(super) fn restore_epoch(&self) -> RestoreEpoch {
        RestoreEpoch { connection: self.connection_number(), vault_run: *self.vault_runs.borrow() }
    }

    /// Stores the losses that a status poll has `reported`. `last_record` is this instance's copy of the
    /// record, which is written back if the broker loses it.
    pub(super) async fn record_losses(
        &self,
        epoch: RestoreEpoch,
        status: &MeshStatus,
        reported: &RestoreLosses,
        last_record: &mut RestoreLosses,
    ) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let (stored, revision) = RestoreLosses::load(state).await?;

        let snapshot = self.store.latest();
        last_record.drop_replaced_revisions(&snapshot);
        let mut record = stored.clone().unwrap_or_default();
        record.merge(last_record);
        record.merge(reported);
        record.drop_ended(&self.connections, &snapshot).await?;

        if stored.as_ref() != Some(&record) {
            match record.save(state, revision).await {
                // Another instance was faster. The next status poll adds what its record lacks.
                Err(MeshError::Changed(_)) => return Ok(()),
                saved => saved?,
            }
        }
        log_new_losses(last_record, &record);
        *last_record = record;

        let mut heard = self.heard.lock();
        heard.names.retain(|node| status.views.contains_key(node) || status.away.contains_key(node));
        heard.add(epoch, status.views.iter().filter(|(_, view)| view.is_conclusive()).map(|(node, _)| node));
        Ok(())
    }

    pub(super) async fn tell_unheard_machines(&self) -> Result<(), TaskError> {
        let subscribed = self.connections.state.client().queue_subscribe(UNHEARD, "serve".to_owned()).await;
        let requests = subscribed?;

        let answer = async |request| {
            // Without a reply, the command asks all machines.
            self.answer_unheard_request(request)
                .await
                .or_log("list the machines that have not answered a status poll");
        };
        requests.for_each_concurrent(MAX_REQUESTS, answer).await;
        Err(TaskError::SubscriptionEnded)
    }

    pub(super) async fn tell_vault_losses(&self) -> Result<(), TaskError> {
        let subscribed =
            self.connections.mesh.client().queue_subscribe(SERVE_LOSSES, "serve".to_owned()).await;
        let requests = subscribed?;

        let answer = async |request: Message| {
            let Some(LossesRequest { id, modules }) = decode(&request.payload).or_log("read a request")
            else {
                return;
            };
            let losses = Box::pin(module_losses(&self.connections, &self.store, &modules, true)).await;
            let answer = LossesAnswer { id, losses: losses.or_log("find out what a restore has lost") };
            let sent = self.connections.mesh.client().publish(VAULT_SERVICE, encode(&answer).into());
            sent.await.or_log("send a reply");
        };
        requests.for_each_concurrent(MAX_REQUESTS, answer).await;
        Err(TaskError::SubscriptionEnded)
    }

    async fn answer_unheard_request(&self, request: Message) -> Result<(), MeshError> {
        // This account may write to buckets, so it must only reply to inboxes.
        let Some(reply_to) = request.reply.filter(|reply| is_inbox(reply)) else { return Ok(()) };
        let UnpolledMachinesRequest { modules } = decode(&request.payload)?;

        // Loading writes back what only the broker has lost, so that the command doesn't mistake it for a
        // loss.
        let machines = self.store.load().await?.machines_of(&modules);
        let reply = self.heard.lock().unheard(self.restore_epoch(), machines);

        self.connections.state.client().publish(reply_to, encode(&reply).into()).await.or_log("send a reply");
        Ok(())
    }
}

fn log_new_losses(last_record: &RestoreLosses, record: &RestoreLosses) {
    for module in record.revisions.keys().filter(|module| !last_record.revisions.contains_key(*module)) {
        tracing::warn!(
            module,
            "a backup was restored that lacks the module's newest revision, so changes to the module are \
             refused: run `{APPLY_NOW}`"
        );
    }
    for name in record.secrets.keys().filter(|name| !last_record.secrets.contains_key(*name)) {
        tracing::warn!(
            name,
            "a backup was restored that lacks the newest value of a secret: run the command that \
             `quartermaster-mesh status` shows"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> BTreeSet<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn machines_are_heard_for_one_epoch() {
        let first = RestoreEpoch::default();
        let reconnected = RestoreEpoch { connection: 1, ..first };
        let new_vault = RestoreEpoch { vault_run: 1, ..first };
        let mut heard = HeardMachines::default();
        let unheard = |heard: &HeardMachines, epoch| heard.unheard(epoch, names("a b c")).machines.unwrap();

        heard.add(first, names("a").iter());
        heard.add(first, names("b").iter());
        assert_eq!(unheard(&heard, first), names("c"));
        assert_eq!(unheard(&heard, reconnected), names("a b c"));
        assert_eq!(unheard(&heard, new_vault), names("a b c"));

        heard.add(reconnected, names("c").iter());
        assert_eq!(unheard(&heard, reconnected), names("a b"));

        let many = (0..2_001).map(|number| format!("web{number}")).collect();
        assert_eq!(heard.unheard(reconnected, many).machines, None);
    }
}
