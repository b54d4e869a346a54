//! `quartermaster-mesh serve`: lets machines join and runs rollouts. Its state is on the broker, so several can run at once.
//!
//! It has neither the controller's key nor any secret of the vault.

use std::sync::Arc;
use std::time::Duration;

use async_nats::Message;
use futures::StreamExt as _;
use quartermaster_proto::choria::subject::is_inbox;
use quartermaster_runtime::clock::now;
use quartermaster_runtime::supervise::Heartbeat;
use quartermaster_runtime::text::causes;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::bus::entries::{get, load, save};
use crate::bus::login::{Connections, MachineRole};
use crate::bus::{Bus, StreamEvent, StreamFilter, watch};
use crate::error::MeshError;
use crate::operator::{ServeSettings, member_key, pending_key, prepare_service};
use crate::rollout::run_rollouts;
use crate::tasks::Tasks;
use crate::wire::join::{JoinReply, JoinRequest, MachineKeys, MeshMember, RenewRequest, is_host_name};
use crate::wire::key;
use crate::wire::key::MEMBERS;
use crate::wire::message::{decode, encode};
use crate::wire::plan::read_assignment;
use crate::wire::rollout::{ServiceReply, ServiceRequest};

/// Maximum number of concurrent requests of each kind. Further ones wait in the NATS client.
const MAX_REQUESTS: usize = 64;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a machine that joins waits for the vault to register its key.
const VAULT_LIMIT: Duration = Duration::from_secs(2);
const STOP_LIMIT: Duration = Duration::from_secs(5);

struct JoinService {
    settings: ServeSettings,
    connections: Connections,
    login_seconds: i64,
}

/// Runs the service on the current actix system until `stop` resolves. The broker may be unavailable.
pub async fn run(
    settings: ServeSettings,
    login_seconds: i64,
    begun: impl FnOnce(Heartbeat, Bus),
    stop: impl Future<Output = ()>,
) -> Result<(), MeshError> {
    let connections = settings.connect(true).await?;
    let service = Arc::new(JoinService { settings, connections: connections.clone(), login_seconds });
    let mut tasks = Tasks::default();
    tasks.add("joining", &service, async |service| {
        while let Err(error) = prepare_service(&service.connections, service.settings.replicas).await {
            tracing::warn!(error = causes(&error), "could not create the buckets and streams, will retry");
            sleep(10 * RETRY_DELAY).await;
        }
        tracing::info!("machines can join");
        tokio::select! {
            ended = service.serve(key::JOIN) => ended,
            ended = service.serve(key::RENEW) => ended,
            () = service.follow_members() => Ok(()),
        }
    });
    tasks.add("rollouts", &connections, run_rollouts);
    let overseer = tasks.supervise("service");
    begun(overseer.heartbeat(), connections.mesh);
    let ended = tokio::select! {
        () = stop => Ok(()),
        ended = overseer.ended() => Err(MeshError::Fatal(ended.to_string())),
    };
    overseer.stop(STOP_LIMIT).await;
    ended
}

impl JoinService {
    /// Answers requests. Those that fail get no reply and are sent again.
    async fn serve(&self, subject: &'static str) -> Result<(), String> {
        let client = self.connections.mesh.client();
        let requests =
            client.queue_subscribe(subject, "serve".to_owned()).await.map_err(|error| error.to_string())?;
        let answer = async |Message { reply, payload, .. }: Message| {
            // This login may write to buckets, so it must not reply to any subject.
            let Some(reply_to) = reply.filter(|reply| is_inbox(reply)) else { return };
            let reply = async {
                if subject == key::JOIN {
                    self.join(decode(&payload)?).await
                } else {
                    self.renew(decode(&payload)?).await
                }
            };
            let reply = match reply.await {
                Ok(reply) => reply,
                Err(MeshError::Fault(fault)) => JoinReply::Refused(fault.to_string()),
                Err(error) => return tracing::warn!(error = causes(&error), "a request was not answered"),
            };
            let _ = client.publish(reply_to, encode(&reply).into()).await;
        };
        requests.for_each_concurrent(MAX_REQUESTS, answer).await;
        Err("the subscription ended".to_owned())
    }

    async fn join(&self, request: JoinRequest) -> Result<JoinReply, MeshError> {
        let (keys, state) = (request.keys.clone(), &self.connections.state);
        let machine = if is_host_name(&keys.node) { keys.node.as_str() } else { "(invalid name)" };
        if let Err(reason) = self.settings.trust.verify(&request, &[self.settings.pin], now()) {
            tracing::warn!(machine, reason, "refused a request to join");
            return Ok(JoinReply::Refused(reason));
        }
        let member = match load::<MeshMember>(state, MEMBERS, &member_key(machine)).await? {
            (None, revision) => {
                let member = MeshMember { request, accepted: None, removed: None };
                save(state, MEMBERS, &member_key(machine), &member, Some(revision)).await?;
                tracing::info!(machine, key = %keys.client, "a machine has joined");
                member
            }
            (Some(member), _) if member.request.keys != keys => {
                let (known, _) = load::<JoinRequest>(state, MEMBERS, &pending_key(machine)).await?;
                save(state, MEMBERS, &pending_key(machine), &request, None).await?;
                if known.is_none_or(|known| known.keys != keys) {
                    tracing::warn!(machine, key = %keys.client, "a known machine has new keys: if it was reinstalled, run `quartermaster-mesh accept`");
                }
                return Ok(JoinReply::Pending);
            }
            (Some(MeshMember { removed: Some(_), .. }), _) => return Ok(JoinReply::Removed),
            (Some(member), _) => member,
        };
        // So that the machine's first request for a secret succeeds. If this fails, `follow_members` retries.
        let _ =
            timeout(VAULT_LIMIT, self.connections.ask_vault(ServiceRequest::Member(Box::new(member)))).await;
        Ok(self.logins(&keys, MachineRole::Client))
    }

    async fn renew(&self, RenewRequest { node, provider }: RenewRequest) -> Result<JoinReply, MeshError> {
        if !is_host_name(&node) {
            return Ok(JoinReply::Removed);
        }
        let (Some(MeshMember { request, removed: None, .. }), _) =
            load(&self.connections.state, MEMBERS, &member_key(&node)).await?
        else {
            return Ok(JoinReply::Removed);
        };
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
        Ok(self.logins(&request.keys, role))
    }

    fn logins(&self, keys: &MachineKeys, client: MachineRole) -> JoinReply {
        let login = |role: MachineRole, key| role.login(&self.settings, &keys.node, key, self.login_seconds);
        JoinReply::Logins {
            client: login(client, keys.client),
            engine: login(MachineRole::Engine, keys.engine),
        }
    }

    /// Sends all members to the vault, and then each change.
    async fn follow_members(&self) {
        let (sender, mut events) = mpsc::channel(MAX_REQUESTS);
        let forward = async {
            while let Some(event) = events.recv().await {
                let StreamEvent::Entry(entry) = event else { continue };
                let Ok(member) = decode::<Box<MeshMember>>(&entry.body.unwrap_or_default()) else { continue };
                let reply = loop {
                    match self.connections.ask_vault(ServiceRequest::Member(member.clone())).await {
                        Ok(reply) => break reply,
                        Err(_) => sleep(RETRY_DELAY).await,
                    }
                };
                if let ServiceReply::Refused(reason) = reply {
                    let MachineKeys { node, client, .. } = member.request.keys;
                    tracing::warn!(
                        reason,
                        "the vault refuses a machine: check the vault's --issuer and --ca, or run `quartermaster-mesh accept {node} --key {client}`"
                    );
                }
            }
        };
        tokio::join!(
            watch(self.connections.state.clone(), StreamFilter::bucket(MEMBERS, "member.*"), sender),
            forward
        );
    }
}
