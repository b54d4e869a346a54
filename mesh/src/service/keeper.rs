//! Keeps the broker's buckets and the entries of all machines as the state says, whatever was interrupted or lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use async_nats::Message;
use futures::StreamExt as _;
use tokio::time::{Instant, sleep};

use super::{Complaint, Service, TICK};
use crate::bus::entries::read_entries;
use crate::error::MeshError;
use crate::operator::{keep_archives, prepare_service, restore_kept};
use crate::state::{ModuleVersion, Scope, deliver};
use crate::wire::join::RenewRequest;
use crate::wire::key::{DECLARED, RENEW};
use crate::wire::message::decode;

/// How often everything is compared.
const FULL_ROUND: Duration = Duration::from_mins(1);
/// How long the command that has changed a module has to write its entries itself.
const HEAD_START: Duration = Duration::from_secs(2);
/// Up to this many waiting requests cause only one update of the copy.
const MAX_BATCH: usize = 1_024;

/// What was done on one connection to the broker.
#[derive(Default)]
struct Round {
    /// The connection and [`crate::state::Snapshot::restored`], and when the round began.
    began: Option<((u64, u64), Instant)>,
    /// The last version of each module, and since when it waits to be delivered.
    modules: BTreeMap<String, (ModuleVersion, Option<Instant>)>,
}

impl Service {
    pub(super) async fn keep_state(&self) -> Result<(), String> {
        let (mut round, mut complaint) = (Round::default(), Complaint::default());
        loop {
            if !complaint.note("bring the broker up to date", self.keep_once(&mut round).await) {
                round = Round::default();
                sleep(TICK).await;
            }
            sleep(TICK).await;
        }
    }

    /// Copies the broker's state and its templates, or writes the state back if the broker has an older one.
    pub(super) async fn update_copy(&self) -> Result<(), MeshError> {
        self.store.load().await?;
        keep_archives(&self.connections.mesh, &self.store).await;
        Ok(())
    }

    /// Only one `serve` answers a command that asks for [`Self::update_copy`]. The others listen in and do the same,
    /// because any of them may be the first to repair the brokers.
    pub(super) async fn follow_commands(&self) -> Result<(), String> {
        let requests =
            self.connections.mesh.client().subscribe(RENEW).await.map_err(|error| error.to_string())?;
        let is_from_command = |request: &Message| {
            decode::<RenewRequest>(&request.payload).is_ok_and(|asked| asked.node.is_empty())
        };

        let mut batches = requests.ready_chunks(MAX_BATCH);
        while let Some(batch) = batches.next().await {
            if batch.iter().any(is_from_command) {
                // `keep_state` reports a failure and tries again.
                let _ = self.update_copy().await;
            }
        }
        Err("the subscription ended".to_owned())
    }

    async fn keep_once(&self, round: &mut Round) -> Result<(), MeshError> {
        let (connections, connection) = (&self.connections, self.connection_number());
        let is_new = |restored| {
            round.began.is_none_or(|(known, at)| known != (connection, restored) || at.elapsed() > FULL_ROUND)
        };
        if is_new(self.store.latest().restored()) {
            prepare_service(connections, self.settings.replicas).await?;
        }
        let snapshot = self.store.load().await?;
        let is_new = is_new(snapshot.restored());
        if is_new {
            if !snapshot.exists() && !read_entries(&connections.state, DECLARED, "*.*").await?.is_empty() {
                return Err(MeshError::NotConverted);
            }
            *round = Round {
                began: Some(((connection, snapshot.restored()), Instant::now())),
                ..Round::default()
            };
        }
        let (mut due, mut has_changed) = (BTreeSet::new(), is_new);
        for name in snapshot.modules.keys() {
            let version = snapshot.version_of(name);
            if round.modules.get(name).is_none_or(|(known, _)| *known != version) {
                round.modules.insert(name.clone(), (version, Some(Instant::now())));
                has_changed = true;
            }
            let waiting = round.modules.get_mut(name).map(|(_, since)| since);
            if waiting
                .is_some_and(|since| since.take_if(|since| is_new || since.elapsed() > HEAD_START).is_some())
            {
                due.insert(name);
            }
        }
        if has_changed {
            if restore_kept(&connections.mesh, &self.store).await? {
                prepare_service(connections, self.settings.replicas).await?;
            }
            keep_archives(&connections.mesh, &self.store).await;
        }
        // Until then, it isn't known which machines were removed.
        if tokio::time::timeout(10 * TICK, self.has_members.subscribe().wait_for(|has| *has)).await.is_err() {
            return Err(MeshError::NoAnswer("reading the members".to_owned()));
        }
        for name in due {
            let written = deliver(connections, &self.store, name, &Scope::default()).await?;
            if !written.is_empty() {
                tracing::info!(
                    module = name,
                    machines = written.len(),
                    "wrote entries that were missing or out of date"
                );
            }
        }
        Ok(())
    }
}
