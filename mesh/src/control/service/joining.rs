//! Gives JWTs to the machines that prove their name, and renews them.
//!
//! A name belongs to the first machine that joins with it. A request with other keys is pending until an
//! operator accepts it. Only the name of an ephemeral machine passes on by itself, once that machine has been
//! offline for a while.
//!
//! Requests wait until the vault was asked for its copy of the members, and the broker has all cached members.
//! Before that, a name whose record the broker has lost would look free.

use std::time::Duration;

use async_nats::Message;
use futures::StreamExt as _;
use quartermaster_common::clock::now;
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::join::{JoinReply, JoinRequest, MeshMember, RenewRequest, is_host_name};
use quartermaster_mesh_proto::key::{self, MEMBERS};
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::plan::read_assignment;
use quartermaster_mesh_proto::rollout::ServiceRequest;
use quartermaster_proto::choria::subject::is_inbox;
use tokio::time::timeout;

use super::Service;
use crate::broker::auth::MachineRole;
use crate::broker::entries::{get, load, save};
use crate::control::members::{member_key, pending_key, save_member};
use crate::error::MeshError;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// Maximum number of concurrent requests of each kind. Further ones wait in the NATS client.
const MAX_REQUESTS: usize = 64;
/// How long a machine that joins waits for the vault to register its key.
const VAULT_LIMIT: Duration = Duration::from_secs(2);
/// How long a request waits until the broker has all known members.
const READY_LIMIT: Duration = Duration::from_secs(4);

impl Service {
    pub(super) async fn let_machines_join(&self) -> Result<(), TaskError> {
        let announce = async {
            self.wait_for_members().await;
            tracing::info!("machines can join");
            std::future::pending().await
        };

        tokio::select! {
            ended = self.answer_requests(key::JOIN) => ended,
            ended = self.answer_requests(key::RENEW) => ended,
            ended = announce => ended,
        }
    }

    async fn wait_for_members(&self) {
        let _ = self.has_asked_vault_for_members.subscribe().wait_for(|has| *has).await;
        let _ = self.are_members_synced.subscribe().wait_for(|has| *has).await;
    }

    /// Answers requests. Those that fail get no reply and are sent again.
    async fn answer_requests(&self, subject: &'static str) -> Result<(), TaskError> {
        let client = self.connections.mesh.client();
        let requests = client.queue_subscribe(subject, "serve".to_owned()).await?;

        requests.for_each_concurrent(MAX_REQUESTS, |message| self.answer(subject, message)).await;
        Err(TaskError::SubscriptionEnded)
    }

    async fn answer(&self, subject: &str, message: Message) {
        // This account may write to buckets, so it must only reply to inboxes.
        let Some(reply_to) = message.reply.filter(|reply| is_inbox(reply)) else { return };
        if timeout(READY_LIMIT, self.wait_for_members()).await.or_log("wait for the members").is_none() {
            return;
        }

        let reply = match self.join_or_renew(subject, &message.payload).await {
            Ok(reply) => reply,
            Err(MeshError::Invalid(fault)) => JoinReply::Refused(fault.to_string()),
            Err(error) => {
                tracing::warn!(
                    error = causes(&error),
                    "could not answer a request to join the mesh or to renew credentials"
                );
                return;
            }
        };

        let client = self.connections.mesh.client();
        client.publish(reply_to, encode(&reply).into()).await.or_log("send a reply");
    }

    async fn join_or_renew(&self, subject: &str, payload: &[u8]) -> Result<JoinReply, MeshError> {
        if subject == key::JOIN {
            self.join(decode(payload)?).await
        } else {
            self.renew(decode(payload)?).await
        }
    }

    /// The newest record of a name, and the revision of its entry.
    async fn member(&self, node: &str) -> Result<(Option<MeshMember>, u64), MeshError> {
        let (stored, revision) =
            load::<MeshMember>(&self.connections.state, MEMBERS, &member_key(node)).await?;

        let mut member_cache = self.member_cache();
        let member = match stored {
            Some(stored) => Some(member_cache.offer(&stored).unwrap_or(stored)),
            // A deletion would have left a marker, so the broker may have lost the entry.
            None if revision == 0 => member_cache.members.get(node).cloned(),
            None => None,
        };
        Ok((member, revision))
    }

    async fn join(&self, request: JoinRequest) -> Result<JoinReply, MeshError> {
        let state = &self.connections.state;
        let keys = request.keys.clone();
        let machine = if is_host_name(&keys.node) { keys.node.as_str() } else { "(invalid name)" };
        if let Err(error) = self.settings.trust.verify(&request, &[self.settings.pin], now()) {
            let reason = error.to_string();
            tracing::warn!(machine, reason, "refused a request to join the mesh");
            return Ok(JoinReply::Refused(reason));
        }

        let (mut known, mut revision) = self.member(machine).await?;
        if let Some(owner) = &known
            && owner.request.keys != keys
            && request.is_ephemeral()
        {
            let is_forgotten = self.forget_if_away(owner, self.options.reuse_after).await?;
            if is_forgotten {
                (known, revision) = self.member(machine).await?;
            }
        }

        let member = match known {
            None => {
                let member =
                    MeshMember { request, accepted: None, removed: None, joined: Some(now().seconds()) };
                save_member(state, &member, revision).await?;
                self.member_cache().offer(&member);
                tracing::info!(machine, key = %keys.client, "a machine has joined");
                member
            }
            Some(member) if member.request.keys != keys => {
                self.save_pending(machine, &request).await?;
                return Ok(JoinReply::Pending);
            }
            Some(member) => member,
        };

        // The vault learns of the member at once, so that the machine's first request for a secret succeeds.
        // If this fails, the member is sent again later.
        let registered = self.connections.ask_vault(ServiceRequest::Member(Box::new(member.clone())));
        timeout(VAULT_LIMIT, registered).await.or_log("send a member to the vault");

        Ok(self.issue_jwts(&member, MachineRole::Client))
    }

    /// Stores a request for an operator to accept. The machine repeats it, so only new keys cause a warning.
    async fn save_pending(&self, machine: &str, request: &JoinRequest) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let keys = &request.keys;

        let (earlier, _) = load::<JoinRequest>(state, MEMBERS, &pending_key(machine)).await?;
        save(state, MEMBERS, &pending_key(machine), request, None).await?;

        if earlier.is_none_or(|earlier| earlier.keys != *keys) {
            tracing::warn!(machine, key = %keys.client, "a known machine asks to join with new keys: if the machine \
                 was reinstalled, run `quartermaster-mesh accept NODE --key KEY`");
        }
        Ok(())
    }

    /// Issues new JWTs. The request needs no proof, because they only work with the member's private keys.
    async fn renew(&self, RenewRequest { node, provider }: RenewRequest) -> Result<JoinReply, MeshError> {
        // A request without a name comes from an operator's command. Before a change, it makes `serve` write
        // back its copy of the state, and afterwards copy the change. The command reports a lasting fault
        // itself.
        if node.is_empty()
            && let Err(error) = self.update_copy().await
        {
            if error.is_transient() {
                return Err(error);
            }
            tracing::debug!(error = causes(&error), "could not copy the state");
        }

        let member = if is_host_name(&node) { self.member(&node).await?.0 } else { None };
        let Some(member) = member else { return Ok(JoinReply::Removed) };

        // The JWT of a provider's machine may read all assignments, so the machine's claim is checked.
        let mut role = MachineRole::Client;
        if let Some(module) = provider {
            let key = key::module_key(&node, &module)?;
            let (value, _) = get(&self.connections.mesh, key::ASSIGNMENTS, &key).await?;
            if let Ok((assignment, _)) = read_assignment(&key, &value.unwrap_or_default())
                && assignment.plan().is_some_and(|plan| !plan.contents.provides.is_empty())
            {
                role = MachineRole::Provider;
            }
        }
        Ok(self.issue_jwts(&member, role))
    }

    /// Signs the JWTs of a machine's client and engine.
    fn issue_jwts(&self, member: &MeshMember, client: MachineRole) -> JoinReply {
        let keys = &member.request.keys;
        let member_cache = self.member_cache();
        if member.removed.is_some() || member_cache.is_revoked(&keys.client) {
            return JoinReply::Removed;
        }

        let mut seconds = self.options.jwt_seconds;
        if member.is_ephemeral() {
            // Its JWTs have expired by the time another machine can have its name, so they need no
            // revocation.
            seconds = seconds.min(self.options.reuse_after.as_secs().try_into().unwrap_or(seconds));
            // For the same reason, its time offline counts again from now.
            self.away.lock().remove(&keys.node);
        }

        let access = member_cache.newest_access().map(|access| &access.list);
        // The epoch selects the signing keys that the broker accepts now. A succession tells the machine that
        // the operator's key is being replaced.
        let epoch = access.map_or(0, |list| list.epoch);
        let jwt = |role: MachineRole, key| role.sign_jwt(&self.settings, epoch, &keys.node, key, seconds);
        JoinReply::Logins {
            client: jwt(client, keys.client),
            engine: jwt(MachineRole::Engine, keys.engine),
            succession: access.and_then(|list| list.succession.clone()).map(Box::new),
        }
    }
}
