//! Looks at all machines again and again. The leader also records when they were seen, helps those that have missed a change, and
//! forgets ephemeral ones that stay away.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use quartermaster_runtime::text::causes;
use tokio::time::{Instant, sleep};

use super::{Complaint, Service};
use crate::bus::entries::{EntryWrite, load};
use crate::error::MeshError;
use crate::lock;
use crate::members::{delete_records, erase, member_key};
use crate::rollout::ask_health;
use crate::state::{Scope, Snapshot, deliver};
use crate::survey::{Condition, MeshStatus, Standing, last_seen, online, save_last_seen};
use crate::wire::join::MeshMember;
use crate::wire::key::MEMBERS;
use crate::wire::rollout::{ExpectedInput, HealthRequest, ServiceRequest};

/// The pause between two surveys is this, plus `PER_MACHINE` for each machine.
const PAUSE: Duration = Duration::from_secs(2);
const PER_MACHINE: Duration = Duration::from_millis(5);
/// Number of machines that are asked at once to fetch a secret.
const AT_ONCE: usize = 16;
/// How often the brokers are made to check their connections while a removed machine has one.
const RECHECK_EVERY: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Memory {
    /// In how many surveys in a row a module was not up to date on a machine.
    stuck: BTreeMap<(String, String), u32>,
    /// The ephemeral machines that were forgotten in the last round. The other services have seen their markers by now.
    forgotten: Vec<String>,
    connection: u64,
    /// When the brokers were last made to check their connections.
    rechecked: Option<Instant>,
}

impl Service {
    pub(super) async fn watch_machines(&self) -> Result<(), String> {
        let (mut memory, mut complaint) = (Memory::default(), Complaint::default());
        let _ = self.has_members.subscribe().wait_for(|has| *has).await;
        loop {
            let members: BTreeMap<_, _> = self
                .roll()
                .members
                .iter()
                .map(|(node, member)| (node.clone(), Standing::of(member)))
                .collect();
            let looked = MeshStatus::gather(&self.connections, &self.store, &members, self.settings.replicas)
                .await
                .map(Arc::new);
            *lock(&self.status) = looked.as_ref().map(Arc::clone).map_err(|error| causes(error));
            let is_unbroken =
                std::mem::replace(&mut memory.connection, self.connection_number()) == memory.connection;
            lock(&self.away).retain(|node, _| {
                is_unbroken && looked.as_ref().is_ok_and(|status| status.away.contains_key(node))
            });
            if let Ok(status) = looked {
                for node in status.away.keys() {
                    lock(&self.away).entry(node.clone()).or_insert_with(Instant::now);
                }
                if *self.is_leader.borrow() {
                    complaint.note(
                        "look after the machines",
                        self.look_after(&self.store.latest(), &status, &mut memory).await,
                    );
                }
            }
            sleep(PAUSE + PER_MACHINE * u32::try_from(members.len()).unwrap_or_default()).await;
        }
    }

    async fn look_after(
        &self,
        snapshot: &Snapshot,
        status: &MeshStatus,
        memory: &mut Memory,
    ) -> Result<(), MeshError> {
        if status.has_intruder && memory.rechecked.is_none_or(|at| at.elapsed() > RECHECK_EVERY) {
            memory.rechecked = Some(Instant::now());
            tracing::warn!("a machine that was removed is connected, so the revoked keys are sent again");
            self.recheck_connections().await?;
        }
        let state = &self.connections.state;
        for node in memory.forgotten.drain(..) {
            if !self.roll().members.contains_key(&node) {
                erase(state, &member_key(&node)).await?;
            }
        }
        for node in status.away.keys() {
            let member = self.roll().members.get(node).cloned();
            if let Some(member) = member
                && self.forget_if_away(&member, self.options.forget_after).await?
            {
                memory.forgotten.push(node.clone());
            }
        }
        let mut seen = last_seen(state).await?;
        seen.retain(|node, _| {
            status.views.contains_key(node)
                || status.away.contains_key(node) && !memory.forgotten.contains(node)
        });
        seen.extend(
            status.views.iter().filter(|(_, view)| view.is_online).map(|(node, _)| (node.clone(), status.at)),
        );
        save_last_seen(state, &seen).await?;
        self.repair(snapshot, status, memory).await
    }

    /// Gives machines their entries and the vault's notifications again if they stay behind. They may have seen newer ones before a
    /// broker was restored, or missed one.
    async fn repair(
        &self,
        snapshot: &Snapshot,
        status: &MeshStatus,
        memory: &mut Memory,
    ) -> Result<(), MeshError> {
        let (before, mut again, mut requests) =
            (std::mem::take(&mut memory.stuck), BTreeMap::<_, BTreeSet<_>>::new(), Vec::new());
        for (node, view) in &status.views {
            for (module, found) in view.modules.iter().filter(|(_, found)| !found.is_expected) {
                let is_replayed =
                    found.state == Condition::Failed && found.reason.contains("restored from a backup");
                if found.state != Condition::Behind && !is_replayed {
                    continue;
                }
                let place = (node.clone(), module.clone());
                let count = before.get(&place).map_or(1, |count| count.saturating_add(1));
                memory.stuck.insert(place, count);
                // Ever more rarely, in case it doesn't help.
                if count > 1 && count.is_power_of_two() && snapshot.rollouts(module).active().is_none() {
                    let expected: Vec<_> = found
                        .secrets
                        .iter()
                        .cloned()
                        .map(|(name, version)| ExpectedInput::Secret { name, version })
                        .collect();
                    if expected.is_empty() {
                        again.entry(module).or_default().insert(node);
                    } else {
                        requests.push((
                            node,
                            HealthRequest { module: module.clone(), expected, ..HealthRequest::default() },
                        ));
                    }
                }
            }
        }
        for (name, nodes) in again {
            let Some(module) = snapshot.modules.get(name) else { continue };
            let mut scope = Scope { is_forced: true, ..Scope::machines(module, nodes) };
            for (node, names) in scope.only.iter_mut().flatten() {
                names.extend(status.views.get(node).and_then(|view| view.modules.get(name)?.value.clone()));
            }
            deliver(&self.connections, &self.store, name, &scope).await?;
        }
        stream::iter(&requests)
            .map(|(node, request)| ask_health(&self.connections.mesh, node, request))
            .buffer_unordered(AT_ONCE)
            .count()
            .await;
        Ok(())
    }

    /// Deletes an ephemeral machine with its records and credentials, if it has been offline for this long. Returns true then.
    pub(super) async fn forget_if_away(
        &self,
        member: &MeshMember,
        limit: Duration,
    ) -> Result<bool, MeshError> {
        let (node, state) = (&member.request.keys.node, &self.connections.state);
        let is_away = lock(&self.away).get(node).is_some_and(|since| since.elapsed() >= limit);
        if !member.is_ephemeral() || !is_away || !online(&self.connections.mesh, [node]).await?.is_empty() {
            return Ok(false);
        }
        let (stored, revision) = load::<MeshMember>(state, MEMBERS, &member_key(node)).await?;
        if stored.as_ref() != Some(member) {
            return Ok(false);
        }
        // Without a vault there are no credentials, but one that is only down must get its chance.
        let forgotten = self.connections.ask_vault(ServiceRequest::Forget(node.clone())).await;
        if forgotten.is_err() && self.store.latest().needs_vault() {
            return Err(MeshError::NoVault);
        }
        delete_records(&self.connections, node).await?;
        EntryWrite::new(MEMBERS, &member_key(node), None, None).write(state, Some(revision)).await?;
        self.roll().forget(node);
        lock(&self.away).remove(node);
        tracing::info!(machine = node, "an ephemeral machine has stayed away, and is forgotten");
        Ok(true)
    }
}
