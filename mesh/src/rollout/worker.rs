//! Runs the active rollouts: fills their queues, takes machines from them, and decides when a phase is over.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use async_nats::jetstream::consumer;
use async_nats::jetstream::stream::ConsumerErrorKind;
use async_nats::{HeaderMap, Message};
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _, stream};
use quartermaster_runtime::text::causes;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::ModuleRolloutState::{Done, Finishing, Paused, RolledBack, RollingBack, Running};
use super::{ALL_ROLLOUTS, MachineProgress, MachineState, ModuleRollout, ModuleRolloutState};
use crate::bus::entries::{load_all, publish};
use crate::bus::login::Connections;
use crate::bus::request::purge;
use crate::bus::{StreamEvent, StreamFilter, request, watch};
use crate::error::MeshError;
use crate::wire::esc;
use crate::wire::key::{ROLLOUT_QUEUE, ROLLOUTS};
use crate::wire::message::{decode, encode};
use crate::wire::rollout::{ServiceReply, ServiceRequest, StagingAction};
use crate::wire::vault::SecretName;

/// How often a rollout's record is read.
pub(super) const POLL: Duration = Duration::from_millis(250);
/// How often a worker asks for machines and confirms those that it has.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// Without a confirmation for this long, the broker gives a machine to another worker. It keeps counting towards the limit.
const ACK_WAIT: Duration = Duration::from_secs(4);
/// Delay before machines that are offline are tried again: this, plus a millisecond for each machine of the rollout.
const OFFLINE_RETRY: Duration = Duration::from_secs(1);

pub(crate) async fn run_rollouts(connections: Connections) -> Result<(), String> {
    let (sender, mut events) = mpsc::channel(64);
    let run = async {
        let (mut running, mut names) = (FuturesUnordered::new(), HashSet::new());
        loop {
            tokio::select! {
                Some(event) = events.recv() => {
                    if let StreamEvent::Entry(entry) = event
                        && let Ok(rollout) = decode::<ModuleRollout>(&entry.body.unwrap_or_default())
                        && rollout.state.is_active()
                        && let phase = RolloutPhase::new(&connections, rollout)
                        && names.insert(phase.name.clone())
                    {
                        running.push(phase.run());
                    }
                }
                Some(name) = running.next() => drop(names.remove(&name)),
                else => return,
            }
        }
    };
    let secrets = async {
        loop {
            // A mesh needn't have a vault.
            if let Err(error) = start_staged_secrets(&connections).await {
                tracing::debug!(error = causes(&error), "could not start the rollouts of secrets");
            }
            sleep(HEARTBEAT).await;
        }
    };
    tokio::select! {
        () = watch(connections.state.clone(), StreamFilter::bucket(ROLLOUTS, ALL_ROLLOUTS), sender) => Ok(()),
        () = run => Ok(()),
        ended = secrets => ended,
    }
}

/// Starts a rollout for each staged secret in the vault. One whose module has an active rollout has to wait.
pub(crate) async fn start_staged_secrets(connections: &Connections) -> Result<(), MeshError> {
    let ServiceReply::Staged(secrets) = connections.ask_vault(ServiceRequest::ListStaged).await? else {
        return Ok(());
    };
    for secret in secrets {
        let Ok(SecretName::Own { module, name, .. }) = secret.name.parse() else { continue };
        if ModuleRollout::load(&connections.state, &module).await?.is_some_and(|last| last.state.is_active())
        {
            continue;
        }
        let ask = |action| connections.ask_vault(ServiceRequest::Staged(secret.clone(), action));
        match ask(StagingAction::ListMachines).await? {
            ServiceReply::Machines(nodes, policy) => {
                let mut rollout = ModuleRollout::new(&module, format!("secret {name}"), policy, nodes.len());
                rollout.secret = Some(secret.clone());
                let changes = nodes.into_iter().map(|node| (node, Vec::new())).collect();
                rollout.start(&connections.state, changes).await?;
            }
            // The module no longer has a policy.
            ServiceReply::Done => drop(ask(StagingAction::Commit).await?),
            _ => {}
        }
    }
    Ok(())
}

/// A rollout while it is running, finishing or rolling back.
pub(super) struct RolloutPhase<'a> {
    pub(super) connections: &'a Connections,
    /// As it was when the phase began.
    pub(super) rollout: ModuleRollout,
    pub(super) phase: ModuleRolloutState,
    /// The name of the consumer.
    name: String,
}

/// Since when only machines that are offline are left, and when to try them again.
#[derive(Default)]
struct OfflineWait {
    since: Option<Instant>,
    retry: Option<Instant>,
}

impl<'a> RolloutPhase<'a> {
    fn new(connections: &'a Connections, rollout: ModuleRollout) -> Self {
        let phase = rollout.state.phase();
        Self { name: format!("{}-{}", rollout.id, phase.name()), connections, rollout, phase }
    }

    /// Returns its name when the phase is over.
    async fn run(self) -> String {
        let ModuleRollout { module, what, machines, .. } = &self.rollout;
        tracing::info!(module, what, machines, "a rollout is {}", self.phase.name());
        let coordinate = async {
            let (mut offline, mut has_failed) = (OfflineWait::default(), false);
            loop {
                let result = match self.current().await {
                    Ok(Some(rollout)) => self.coordinate(&rollout, &mut offline).await,
                    Ok(None) => return,
                    Err(error) => Err(error),
                };
                if result.is_err() {
                    offline = OfflineWait::default();
                }
                if let (false, Err(error)) = (std::mem::replace(&mut has_failed, result.is_err()), result) {
                    tracing::warn!(module, error = causes(&error), "a rollout cannot continue, will retry");
                }
                sleep(POLL).await;
            }
        };
        tokio::select! {
            () = coordinate => {}
            () = self.work() => {}
        }
        // A failure only wastes space.
        let state = &self.connections.state;
        let _ = state.jetstream().delete_consumer_from_stream(&self.name, ROLLOUT_QUEUE).await;
        let _ = purge(state, ROLLOUT_QUEUE, self.subject("*")).await;
        self.name
    }

    fn subject(&self, token: &str) -> String {
        format!("{ROLLOUT_QUEUE}.{}.{token}", self.name)
    }

    /// Creates the consumer of this phase, or changes its limit.
    async fn consumer(&self, limit: usize) -> Result<consumer::Info, MeshError> {
        let state = &self.connections.state;
        let max_ack_pending = i64::try_from(limit).unwrap_or(i64::MAX);
        let known = request::stream(state, ROLLOUT_QUEUE).await?.consumer_info(&self.name).await;
        if let Some(info) = known.ok().filter(|info| info.config.max_ack_pending == max_ack_pending) {
            return Ok(info);
        }
        let config = consumer::pull::Config {
            durable_name: Some(self.name.clone()),
            filter_subject: self.subject("*"),
            ack_wait: ACK_WAIT,
            max_ack_pending,
            ..consumer::pull::Config::default()
        };
        let created = state.jetstream().create_consumer_on_stream(config, ROLLOUT_QUEUE).await;
        created.map(|consumer| consumer.cached_info().clone()).map_err(|error| {
            let refusal = if let ConsumerErrorKind::JetStream(why) = error.kind() { Some(why) } else { None };
            request::failed("the queue of a rollout".to_owned(), refusal)
        })
    }

    pub(super) fn is_current(&self, rollout: &ModuleRollout) -> bool {
        rollout.id == self.rollout.id && rollout.state.phase() == self.phase
    }

    /// Reads the rollout. Returns `None` if this phase is over.
    pub(super) async fn current(&self) -> Result<Option<ModuleRollout>, MeshError> {
        Ok(ModuleRollout::load(&self.connections.state, &self.rollout.module)
            .await?
            .filter(|rollout| self.is_current(rollout)))
    }

    /// Ends this phase, unless somebody else has.
    pub(super) async fn end(
        &self,
        next: ModuleRolloutState,
        reason: Option<String>,
    ) -> Result<(), MeshError> {
        let ModuleRollout { module, what, .. } = &self.rollout;
        let change = |rollout: &mut ModuleRollout| {
            if self.is_current(rollout) {
                rollout.state = next;
                rollout.reason = reason.clone().or(rollout.reason.take());
            }
            Ok(())
        };
        ModuleRollout::update(&self.connections.state, module, change).await?;
        if !next.is_active() {
            tracing::info!(module, what, "a rollout is {}", next.name());
        }
        Ok(())
    }

    /// Whether this phase has something to do for a machine.
    pub(super) const fn needs(&self, machine: &MachineProgress) -> bool {
        use MachineState::{Changing, Failed, Healthy, NeverSeen, Offline, Unchecked, Waiting};
        match self.phase {
            RollingBack => {
                matches!(machine.state, Changing | Failed | Healthy | Unchecked)
            }
            _ => matches!(machine.state, Waiting | Changing | Offline | NeverSeen),
        }
    }

    /// Keeps the consumer's limit up to date. When the queue is empty, adds the machines that are left or ends the phase.
    async fn coordinate(&self, rollout: &ModuleRollout, offline: &mut OfflineWait) -> Result<(), MeshError> {
        let state = &self.connections.state;
        let queue = self.consumer(rollout.limit()).await?;
        let is_empty = queue.num_pending == 0 && queue.num_ack_pending == 0;
        if rollout.state == Paused {
            *offline = OfflineWait::default();
            return Ok(());
        }
        if !is_empty || offline.retry.is_some_and(|retry| Instant::now() < retry) {
            return Ok(());
        }
        let machines = rollout.progress(state).await?;
        let has = |state| machines.iter().any(|machine| machine.state == state);
        let left: Vec<_> = machines.iter().filter(|machine| self.needs(machine)).collect();
        if self.phase != Running && left.is_empty() {
            return self.complete().await;
        }
        if self.phase == Running && !has(MachineState::Waiting) && !has(MachineState::Changing) {
            if has(MachineState::Failed) && !has(MachineState::Healthy) {
                return self.end(RollingBack, Some("no machine is healthy".to_owned())).await;
            }
            let is_late =
                offline.since.get_or_insert_with(Instant::now).elapsed() >= rollout.policy.offline_timeout.0;
            let may_finish =
                !has(MachineState::Offline) || rollout.skips_offline || is_late && has(MachineState::Healthy);
            // Those that are left must have just been tried again.
            if left.is_empty() || may_finish && offline.retry.is_some() {
                return self.end(Finishing, None).await;
            }
            offline.retry =
                Some(Instant::now() + OFFLINE_RETRY + Duration::from_millis(machines.len() as u64));
        }
        // Another worker may have added them already. Those that are missing are added in the next round.
        let add = |MachineProgress { node, .. }: &MachineProgress| {
            publish(state, self.subject(&esc(node)), HeaderMap::new(), node.clone().into(), "a rollout")
        };
        stream::iter(left).map(add).buffered(64).count().await;
        Ok(())
    }

    async fn complete(&self) -> Result<(), MeshError> {
        let Connections { mesh, state } = self.connections;
        if self.phase == Finishing {
            self.ask_vault(StagingAction::Commit).await?;
            // The command that started the rollout may have been interrupted.
            if let Some(declared) = &self.rollout.declared {
                self.write(state, &declared.apply).await?;
            }
            return self.end(Done, None).await;
        }
        self.ask_vault(StagingAction::Discard).await?;
        for undo in load_all(state, ROLLOUTS, &self.rollout.unstaged_key("*")).await? {
            self.write(mesh, &undo).await?;
        }
        if let Some(declared) = &self.rollout.declared {
            self.write(state, &declared.undo).await?;
        }
        self.end(RolledBack, None).await
    }

    /// Processes the machines that the broker hands out. One that fails with an error isn't acknowledged, so it comes again.
    async fn work(&self) {
        let client = self.connections.state.client();
        let inbox = client.new_inbox();
        let Ok(mut messages) = client.subscribe(inbox.clone()).await else { return };
        let pull = format!("$JS.API.CONSUMER.MSG.NEXT.{ROLLOUT_QUEUE}.{}", self.name);
        let batch =
            Bytes::from(encode(&json!({"batch": self.rollout.machines, "expires": HEARTBEAT.as_nanos()})));
        // The subjects for acknowledgements, by machine.
        let mut open = HashMap::new();
        let mut running = FuturesUnordered::new();
        let mut heartbeat = interval(HEARTBEAT);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The consumer is being created.
        heartbeat.reset_after(POLL / 2);
        loop {
            tokio::select! {
                Some(Message { reply, payload, .. }) = messages.next() => {
                    let node = String::from_utf8_lossy(&payload).into_owned();
                    if let Some(reply) = reply && open.insert(node.clone(), reply).is_none() {
                        running.push(self.process(node.clone()).map(|result| (node, result)));
                    }
                }
                Some((node, result)) = running.next() => match (open.remove(&node), result) {
                    (Some(reply), Ok(())) => drop(client.publish(reply, "+ACK".into()).await),
                    (None, _) | (_, Err(MeshError::Changed(_))) => {}
                    (_, Err(error)) => tracing::warn!(machine = node, error = causes(&error), "could not change a machine, will retry"),
                },
                _ = heartbeat.tick() => if self.connections.state.is_connected() {
                    let _ = client.publish_with_reply(pull.clone(), inbox.clone(), batch.clone()).await;
                    for reply in open.values() {
                        let _ = client.publish(reply.clone(), "+WPI".into()).await;
                    }
                }
            }
        }
    }
}
