//! Stores the facts of servers separately from their records, so that they need not all be in memory.
//!
//! An attempt *attaches* the facts to its snapshot. They go to the journal when the record is stored, and in a cluster
//! from there to the bucket (`shared_facts.rs`). Each has one value for each server, so new facts replace the old
//! ones. Facts are only used if the key in the snapshot decrypts them, which shows that they belong to it.
//!
//! While a server is being reprovisioned and may be rolled back, its facts are *inside* the snapshot in its record.
//! The rollback then depends on no other stored value.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::text::chain;
use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use super::SnapshotStore;
use crate::cluster::mirror::BucketError;
use crate::journal::StoreError;
use crate::servers::record::ServerRecord;
use crate::servers::state::TrackerState;
use crate::servers::store::ServerStore;
use crate::snapshot::{SealedFacts, SealedSnapshot, ServerSnapshot};

/// How many records one step of a [`ConversionPass`] visits.
const BATCH: usize = 128;
/// How long a failed read is shown as a warning. Preflight checks retry sooner, so a lasting failure stays visible.
const ERROR_LASTS: Duration = Duration::from_mins(1);

const UNSUPPORTED_RENEWER: &str = "the instance that renews servers runs a release before 0.6.0, which cannot read \
    stored facts and so cannot roll some servers back: stop or upgrade that instance";

/// The store of the facts could not be read, so it is unknown whether it has them.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FactsUnreadable {
    #[error("stored facts cannot be read: journal: {}", chain(.0))]
    Journal(Arc<StoreError>),
    #[error("stored facts cannot be read: {0}")]
    Bucket(BucketError),
}

/// The position of one pass over all records, in name order, that moves facts out of them.
#[derive(Default)]
pub(crate) struct ConversionPass {
    last: Option<Identity>,
    has_ended: bool,
}

impl ConversionPass {
    fn next_batch(&mut self, state: &TrackerState) -> Vec<Identity> {
        if self.has_ended {
            return Vec::new();
        }

        let start = self.last.take().map_or(Bound::Unbounded, Bound::Excluded);
        let later = state.records.all().range((start, Bound::Unbounded));
        let batch: Vec<_> = later.take(BATCH).map(|(host, _)| host.clone()).collect();
        self.last = batch.last().cloned();
        self.has_ended = batch.len() < BATCH;
        batch
    }
}

impl SnapshotStore<'_> {
    /// Stores the facts that were attached to the server's present record.
    pub(crate) fn store_facts(self, state: &TrackerState, host: &Identity, facts: SealedFacts) {
        let journal = self.journal();
        let snapshot = state.records.get(host).and_then(|record| record.snapshot.as_ref());
        let Some(snapshot) = snapshot else { return };

        // A cluster's records are in the bucket. The journal gets a copy of the snapshot, because it could not decrypt
        // the facts without one.
        if let Some(keys) = self.keys().filter(|_| self.store.is_shared()) {
            journal.put_shared_snapshot(host, snapshot, keys);
        }
        journal.put_facts(host, facts);
        if self.store.is_shared() {
            self.shared_facts().enqueue(host);
        }
    }

    /// The snapshot with its stored facts attached. It is returned unchanged if it already contains them, or if they
    /// are missing. A read error is remembered for operators.
    pub(crate) async fn with_facts(
        self,
        host: &Identity,
        sealed: SealedSnapshot,
    ) -> Result<SealedSnapshot, FactsUnreadable> {
        let loaded = self.attach_facts(host, sealed).await;
        *self.state().read_error.lock() = loaded.as_ref().err().map(|error| (error.clone(), Instant::now()));
        loaded
    }

    /// The snapshot in the server's record, with its facts attached.
    pub(crate) async fn load(self, host: &Identity) -> Result<Option<SealedSnapshot>, FactsUnreadable> {
        let Some(sealed) = self.sealed(host) else { return Ok(None) };
        self.with_facts(host, sealed).await.map(Some)
    }

    /// Looks for the snapshot's facts in the journal, and then in the cluster's bucket.
    async fn attach_facts(
        self,
        host: &Identity,
        sealed: SealedSnapshot,
    ) -> Result<SealedSnapshot, FactsUnreadable> {
        let opened = self.open(host, &sealed);
        let Some(snapshot) = opened.filter(ServerSnapshot::has_separate_facts) else {
            return Ok(sealed);
        };

        let owned = |facts: Option<SealedFacts>| facts.filter(|facts| snapshot.owns(facts));
        let stored = self.journal().facts(host).map_err(|error| FactsUnreadable::Journal(Arc::new(error)));
        let mut found = stored.map(owned);
        if !matches!(found, Ok(Some(_)))
            && let Some(shared) = &self.store.settings.shared
        {
            found = shared.read_facts(host).await.map(owned).map_err(FactsUnreadable::Bucket);
        }

        Ok(sealed.with_facts(found?))
    }

    /// The facts that the server had before its current provisioning attempt. `None` unless they are stored
    /// separately and can be read.
    pub(crate) async fn earlier_facts(self, host: &Identity) -> Option<SealedFacts> {
        let sealed =
            self.store.lock().records.get(host).map(ServerRecord::before_attempt)?.snapshot.clone()?;
        self.attach_facts(host, sealed).await.ok()?.take_facts()
    }

    /// Puts the facts that are attached to `loaded` into the server's record, in preparation for a rollback.
    pub(crate) fn move_facts_into_record(
        self,
        state: &mut TrackerState,
        host: &Identity,
        loaded: &SealedSnapshot,
    ) {
        if let Some(whole) = self.keys().and_then(|keys| keys.with_facts_inside(host, loaded)) {
            self.replace(state, host, loaded, whole);
        }
    }

    /// Moves facts out of the records of the `changed` servers, and of the next batch of `pass`. An earlier release
    /// or a renewal may have left them there.
    ///
    /// In a cluster, only the instance that renews does this, because it has to be able to find the facts afterwards.
    pub(crate) fn move_facts_out_of_records(self, changed: &[Identity], pass: &mut ConversionPass) {
        let Some(keys) = self.keys() else { return };
        let may_convert = self.store.is_responsible() || !self.store.is_shared();
        if !may_convert || !self.accepts_more_facts() {
            *pass = ConversionPass::default();
            return;
        }

        let next = pass.next_batch(&self.store.lock());
        for host in changed.iter().chain(&next) {
            let Some(whole) = self.sealed(host) else { continue };
            let Some(split) = keys.split(host, &whole) else { continue };

            let state = &mut *self.store.lock_mut();
            // A server that is being changed may still be rolled back, so its facts stay in the record.
            let is_changing = |record: &ServerRecord| record.phase().is_under_way() || record.is_in_renewal();
            if !state.records.get(host).is_some_and(is_changing) {
                self.replace(state, host, &whole, split);
            }
        }
    }
}

impl ServerStore {
    /// Warnings for operators about facts that can't be read or written.
    pub(crate) fn facts_warnings(&self) -> Vec<String> {
        let recent =
            self.snapshot_state.read_error.lock().clone().filter(|(_, at)| at.elapsed() < ERROR_LASTS);
        let unreadable = recent.map(|(error, _)| {
            format!("{error}; servers whose preflight check needs stored facts are not reprovisioned until this is fixed")
        });
        // The responsible instance is the one that renews. If that is this one, the unsupported one no longer does.
        let is_unsupported =
            self.snapshot_state.shared_facts.has_unsupported_renewer() && !self.is_responsible();
        let unsupported = is_unsupported.then(|| UNSUPPORTED_RENEWER.to_owned());

        self.snapshot_state.shared_facts.warning().into_iter().chain(unreadable).chain(unsupported).collect()
    }
}
