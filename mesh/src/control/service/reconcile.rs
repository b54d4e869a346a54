//! Keeps the broker's buckets and the entries of all machines as the state says, whatever was interrupted or
//! lost.
//!
//! `serve` repairs the broker from its copy of the state on disk. Reading a module's entries and rewriting
//! those that differ is costly, so the counters of the buckets are watched, which show writes and losses
//! without reading entries. [`Deliveries`] decides when the entries of each module are compared.
//!
//! Instead of single machines, the whole module is read if more than 64 machines have changed or more than 64
//! entries were written, if an entry was not written from the state, and in a rollout.
//!
//! The vault's batches are compared with the declaration periodically, and after a change, a new connection
//! or a start of the vault. The declaration always wins, so no machine waits for a batch that a restored
//! vault or broker has lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use async_nats::Message;
use async_nats::jetstream::stream::RawMessageErrorKind;
use futures::StreamExt as _;
use quartermaster_mesh_proto::accounts::kv_stream;
use quartermaster_mesh_proto::esc;
use quartermaster_mesh_proto::join::RenewRequest;
use quartermaster_mesh_proto::key::{ASSIGNMENTS, CONFIG, DECLARED, RENEW, kv_subject};
use quartermaster_mesh_proto::message::decode;
use tokio::time::sleep;

use super::deliveries::{BrokerEpoch, BucketCounters, Counters, Deliveries, Delivery, DeliveryResult};
use super::{FailureLog, Service, TICK, stream_info};
use crate::broker::entries::{MARK, read_entries};
use crate::broker::request::stream;
use crate::broker::{BrokerConnection, BrokerError};
use crate::control::copies::{copy_archives, restore_copies};
use crate::control::setup::create_missing_stores;
use crate::control::state::{
    ComparedModule, EntryScope, MAX_READ_SINGLY, Snapshot, activate_batches, deliver, setting_of_key,
    vault_batches,
};
use crate::error::MeshError;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;

/// Up to this many waiting requests cause only one update of the copy.
const MAX_BATCH: usize = 1_024;
/// How often the vault's batches are compared while neither the state nor the vault's run changes.
const BATCHES_EVERY: Duration = Duration::from_secs(15);
/// How long a round waits until the members are known.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(5);

impl Service {
    pub(super) async fn reconcile_state(&self) -> Result<(), TaskError> {
        let mut deliveries = Deliveries::default();
        let mut compared = BTreeMap::new();
        let mut failures = FailureLog::default();

        loop {
            let result = self.reconcile_once(&mut deliveries, &mut compared).await;
            let has_succeeded = failures.note("synchronize the broker with the declared state", result);
            if !has_succeeded {
                deliveries.note_failure();
                sleep(TICK).await;
            }
            sleep(TICK).await;
        }
    }

    /// Has the vault activate the batches that the state names. It is a task of its own, because the rest
    /// must not wait for a vault.
    pub(super) async fn reconcile_batches(&self) -> Result<(), TaskError> {
        let mut failures = FailureLog::default();
        // The state, connection and run of the vault with which the batches last agreed, and when.
        let mut last_agreement: Option<(_, Instant)> = None;

        loop {
            let snapshot = self.store.latest();
            let current = (snapshot.changed_at_ms(), self.connection_number(), *self.vault_runs.borrow());
            let is_due =
                last_agreement.is_none_or(|(known, at)| known != current || at.elapsed() > BATCHES_EVERY);

            // A mesh needn't have a vault, and `status` reports one that is down.
            if is_due
                && let Some(vault) =
                    vault_batches(&self.connections).await.or_log("list the vault's batches of secrets")
            {
                if snapshot.activations(&vault).is_empty() {
                    last_agreement = Some((current, Instant::now()));
                } else {
                    let activated = activate_batches(&self.connections, &self.store).await;
                    failures.note("activate new secrets in the vault", activated.map(drop));
                }
            }
            sleep(2 * TICK).await;
        }
    }

    /// Copies the broker's state and its templates, or writes the state back if the broker has an older one.
    pub(super) async fn update_copy(&self) -> Result<(), MeshError> {
        self.store.load().await?;
        copy_archives(&self.connections.mesh, &self.store).await;
        Ok(())
    }

    /// Only one `serve` answers a command that asks for [`Self::update_copy`]. The others listen in and do
    /// the same, because any of them may be the first to repair the brokers.
    pub(super) async fn follow_commands(&self) -> Result<(), TaskError> {
        let requests = self.connections.mesh.client().subscribe(RENEW).await?;
        let is_from_command = |request: &Message| {
            // Commands ask with a request to renew credentials that names no machine.
            decode::<RenewRequest>(&request.payload).is_ok_and(|asked| asked.node.is_empty())
        };

        let mut batches = requests.ready_chunks(MAX_BATCH);
        while let Some(batch) = batches.next().await {
            if batch.iter().any(is_from_command) {
                // `reconcile_state` reports a failure and tries again.
                self.update_copy().await.or_log("copy the state");
            }
        }
        Err(TaskError::SubscriptionEnded)
    }

    /// One round: creates missing streams, loads the state, restores the other stores, and delivers modules.
    /// Apart from loading, each part only runs when `deliveries` says that it is due.
    async fn reconcile_once(
        &self,
        deliveries: &mut Deliveries,
        compared: &mut BTreeMap<String, ComparedModule>,
    ) -> Result<(), MeshError> {
        let connections = &self.connections;
        let now = Instant::now();
        // After a new connection or a restore, anything may be lost, so a new epoch makes everything due.
        let mut epoch = BrokerEpoch {
            connection: self.connection_number(),
            written_back_at_ms: self.store.latest().written_back_at_ms(),
        };
        if deliveries.needs_stores(epoch, now) {
            create_missing_stores(connections, self.settings.replicas).await?;
        }

        // Loading writes the copy back if the broker has lost the state, which changes the epoch.
        let snapshot = self.store.load().await?;
        epoch.written_back_at_ms = snapshot.written_back_at_ms();

        // Declared entries without a state are in the format of an earlier release.
        let may_have_old_format = !snapshot.exists() && deliveries.needs_stores(epoch, now);
        if may_have_old_format && !read_entries(&connections.state, DECLARED, "*.*").await?.is_empty() {
            return Err(MeshError::NotConverted);
        }

        if deliveries.needs_counters(now) || deliveries.needs_stores(epoch, now) {
            deliveries.note_counters(all_counters(&connections.mesh).await?, now);
        }

        let versions = snapshot.modules.keys().map(|name| (name.clone(), snapshot.version_of(name)));
        let round = deliveries.next_round(epoch, versions.collect(), now);
        if round.checks_stores {
            let has_new_bucket = restore_copies(&connections.mesh, &self.store).await?;
            if has_new_bucket {
                // The stream that machines read must copy the new bucket too.
                create_missing_stores(connections, self.settings.replicas).await?;
            }
            copy_archives(&connections.mesh, &self.store).await;
        }

        // Without the members, it isn't known which machines were removed.
        let mut are_members_synced = self.are_members_synced.subscribe();
        if tokio::time::timeout(MEMBERS_TIMEOUT, are_members_synced.wait_for(|has| *has)).await.is_err() {
            return Err(MeshError::NoAnswer("reading the members".to_owned()));
        }

        for (name, delivery) in &round.modules {
            let scope = self.scope_of(&snapshot, name, delivery, compared.get(name)).await?;
            let result = self.deliver_module(name, &scope).await?;
            deliveries.done(name, result, Instant::now());

            // If the module has changed meanwhile, it isn't known with which version the entries were compared.
            let is_current = self.store.latest().version_of(name) == snapshot.version_of(name);
            match ComparedModule::of(&snapshot, name) {
                Some(module) if is_current => compared.insert(name.clone(), module),
                _ => compared.remove(name),
            };
        }
        Ok(())
    }

    /// The machines whose entries may differ from the state.
    async fn scope_of(
        &self,
        snapshot: &Snapshot,
        name: &str,
        delivery: &Delivery,
        compared: Option<&ComparedModule>,
    ) -> Result<EntryScope, BrokerError> {
        let all = EntryScope::default();
        let Delivery::ChangesSince(since) = delivery else { return Ok(all) };
        let declared = compared.and_then(|module| module.changes(snapshot, name));
        let Some(mut machines) = declared.filter(|machines| machines.len() <= MAX_READ_SINGLY) else {
            return Ok(all);
        };

        let Some(written) = written_since(&self.connections.mesh, name, since).await? else { return Ok(all) };
        for (node, setting) in written {
            machines.entry(node).or_default().insert(setting);
        }

        // In a rollout, the entries also depend on whose turn it has been.
        if !machines.is_empty() && snapshot.rollouts(name).active().is_some() {
            return Ok(all);
        }
        Ok(EntryScope { only: Some(machines), is_forced: false })
    }

    async fn deliver_module(&self, name: &str, scope: &EntryScope) -> Result<DeliveryResult, MeshError> {
        if scope.only.as_ref().is_some_and(BTreeMap::is_empty) {
            return Ok(DeliveryResult::Unchanged);
        }

        let written = deliver(&self.connections, &self.store, name, scope).await?;
        if written.is_empty() {
            return Ok(DeliveryResult::Right);
        }

        tracing::info!(
            module = name,
            machines = written.len(),
            "rewrote assignments or config values that were missing or out of date on the broker"
        );
        Ok(DeliveryResult::Repaired)
    }
}

async fn all_counters(mesh: &BrokerConnection) -> Result<Counters, BrokerError> {
    Ok([counters(mesh, ASSIGNMENTS).await?, counters(mesh, CONFIG).await?])
}

async fn counters(mesh: &BrokerConnection, bucket: &str) -> Result<BucketCounters, BrokerError> {
    let info = stream_info(mesh, &kv_stream(bucket)).await?;
    Ok(BucketCounters {
        created: info.created.unix_timestamp_nanos(),
        last_sequence: info.state.last_sequence,
        entries: info.state.messages,
    })
}

/// The machines and settings of a module's entries that are newer than these counters. `None` if there are more
/// than a few, or if one was not written from the state.
async fn written_since(
    mesh: &BrokerConnection,
    module: &str,
    since: &Counters,
) -> Result<Option<BTreeSet<(String, String)>>, BrokerError> {
    let module = esc(module);
    let filters = [(ASSIGNMENTS, format!("*.{module}")), (CONFIG, format!("*.{module}.*"))];
    let mut written = BTreeSet::new();

    for ((bucket, keys), since) in filters.into_iter().zip(since) {
        let entries = stream(mesh, &kv_stream(bucket)).await?;
        let subjects = kv_subject(bucket, &keys);
        let mut next = since.last_sequence + 1;

        for count in 0.. {
            let entry = match entries.get_first_raw_message_by_subject(&subjects, next).await {
                Ok(entry) => entry,
                Err(error) if error.kind() == RawMessageErrorKind::NoMessageFound => break,
                Err(error) => return Err(BrokerError::no_answer(format!("reading {bucket}"), &error)),
            };
            if count == MAX_READ_SINGLY || entry.headers.get(MARK).is_none() {
                return Ok(None);
            }

            written.extend(entry.subject.strip_prefix(&kv_subject(bucket, "")).and_then(setting_of_key));
            next = entry.sequence + 1;
        }
    }
    Ok(Some(written))
}
