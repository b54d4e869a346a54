//! Loads the facts that were stored when a server was provisioned, for preflight checks and commands. Also moves
//! facts into and out of records.
//!
//! Facts are large, so they are normally stored apart from the server's record (`snapshot/store/facts.rs`). But while a
//! server is being reprovisioned and may be rolled back, its record contains them. The rollback then depends on no
//! other stored value, and instances of earlier releases can carry it out. The background loop in `mod.rs` separates
//! the facts again afterwards.
//!
//! A *case* is the input of a preflight check: a server's name and its encrypted (*sealed*) snapshot. Facts are either
//! *inside* a snapshot, and so stored with the record, or *attached* to it in memory and stored separately.
//! `rehearser.keys()` encrypts snapshots: its `joined` moves attached facts inside, and `split` does the reverse. The
//! event `Resealed` only replaces the snapshot in a record. `records.lock_mut()` takes the lock on the rollout's state.

use std::ops::Bound;

use futures::future::join_all;
use quartermaster_proto::choria::Identity;

use super::port::PreflightInput;
use super::{BATCH, Forecaster};
use crate::servers::record::RecordEvent;
use crate::servers::state::RolloutState;
use crate::snapshot::SealedSnapshot;
use crate::snapshot::store::facts::FactsUnreadable;

/// The position of one pass over all records, in name order, that moves facts out of them.
#[derive(Default)]
pub(super) struct ConversionPass {
    last: Option<Identity>,
    has_ended: bool,
}

impl ConversionPass {
    fn next_batch(&mut self, state: &RolloutState) -> Vec<Identity> {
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

impl Forecaster {
    /// Attaches the stored facts to each case. The second list has the cases whose facts can't be read.
    pub(super) async fn load_facts(
        &self,
        cases: Vec<PreflightInput>,
    ) -> (Vec<PreflightInput>, Vec<(PreflightInput, FactsUnreadable)>) {
        let loads: Vec<_> =
            cases.iter().map(|case| self.with_facts(&case.host, case.snapshot.clone())).collect();
        let snapshots = join_all(loads).await;

        let mut loaded = Vec::new();
        let mut unreadable = Vec::new();
        for (case, snapshot) in cases.into_iter().zip(snapshots) {
            match snapshot {
                Ok(snapshot) => loaded.push(PreflightInput { snapshot, ..case }),
                Err(error) => unreadable.push((case, error)),
            }
        }
        (loaded, unreadable)
    }

    /// The snapshot in the server's record, with its facts attached.
    pub(crate) async fn snapshot_with_facts(
        &self,
        host: &Identity,
    ) -> Result<Option<SealedSnapshot>, FactsUnreadable> {
        self.with_facts(host, self.sealed_snapshot(host)).await
    }

    async fn with_facts(
        &self,
        host: &Identity,
        sealed: Option<SealedSnapshot>,
    ) -> Result<Option<SealedSnapshot>, FactsUnreadable> {
        let Some(sealed) = sealed else { return Ok(None) };
        self.records.with_facts(host, sealed).await.map(Some)
    }

    /// The server's snapshot with its facts, encrypted again with a key that a CLI command has.
    ///
    /// [`Self::snapshot`] only finds facts in the journal. This also reads those that only a cluster's bucket has.
    pub(crate) async fn snapshot_for_command(
        &self,
        host: &Identity,
    ) -> Result<Option<SealedSnapshot>, FactsUnreadable> {
        let sealed = self.snapshot_with_facts(host).await?;
        Ok(sealed
            .zip(self.preflight_checker())
            .and_then(|(sealed, port)| port.keys().reseal_for_command(host, &sealed)))
    }

    /// Puts the facts that are attached to `loaded` into the server's record, in preparation for a rollback. Does
    /// nothing if the record's snapshot was replaced while the facts were being loaded.
    pub(crate) fn move_facts_into_record(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        loaded: &SealedSnapshot,
    ) {
        let is_current =
            state.records.get(host).is_some_and(|record| record.snapshot.as_ref() == Some(loaded));
        if is_current
            && let Some(whole) = self.preflight_checker().and_then(|port| port.keys().joined(host, loaded))
        {
            self.records.apply(state, host, RecordEvent::Resealed(whole));
        }
    }

    /// Moves facts out of the records of the `changed` servers, and of the next batch of `pass`. An earlier release
    /// or a renewal may have left them there.
    ///
    /// In a cluster, only the instance that renews does this, because it has to be able to find the facts afterwards.
    pub(super) fn move_facts_out_of_records(&self, changed: &[Identity], pass: &mut ConversionPass) {
        let Some(preflight_checker) = &self.settings.preflight_checker else { return };
        let may_convert = self.records.is_responsible() || !self.records.is_shared();
        // `accepts_more_facts` is false while a cluster's bucket is being read, or a write of facts has failed. The
        // pass then starts again later.
        if !may_convert || !self.records.accepts_more_facts() {
            *pass = ConversionPass::default();
            return;
        }

        let next = pass.next_batch(&self.records.lock());
        for host in changed.iter().chain(&next) {
            let Some(whole) = self.sealed_snapshot(host) else { continue };
            let Some(split) = preflight_checker.keys().split(host, &whole) else { continue };

            let state = &mut *self.records.lock_mut();
            // A server that is being changed may still be rolled back, so its facts stay in the record. The snapshot is
            // compared because it was split without the lock, and may have been replaced since.
            let is_at_rest = state.records.get(host).is_some_and(|record| {
                let is_changing = record.phase().is_under_way() || record.is_in_renewal();
                !is_changing && record.snapshot.as_ref() == Some(&whole)
            });
            if is_at_rest {
                self.records.apply(state, host, RecordEvent::Resealed(split));
            }
        }
    }
}
