//! Stores the facts of servers separately from their records, so that they need not all be in memory. Preflight
//! checks and rollbacks load them from here.
//!
//! A provisioning attempt attaches the facts to its snapshot, the encrypted copy of what the server reported and was
//! sent. They go to the journal when the record is stored. In a cluster (`is_shared`), `shared_facts.rs` then copies
//! them to the bucket. Each store has one value for each server, so new facts replace the old ones.
//!
//! Two kinds of keys are involved. `keys()` decrypt snapshots, and each snapshot contains the key of its own facts.
//! Facts are only used if that key decrypts them (`owns`), which shows that they belong to this snapshot.

use std::time::Duration;

use quartermaster_common::text::chain;
use quartermaster_proto::choria::Identity;
use tokio::time::Instant;

use crate::servers::record::ServerRecord;
use crate::servers::state::RolloutState;
use crate::servers::store::ServerStore;
use crate::snapshot::{SealedFacts, SealedSnapshot, ServerSnapshot};

/// How long a failed read is shown as a warning. Preflight checks retry sooner, so a lasting failure stays visible.
const ERROR_LASTS: Duration = Duration::from_mins(1);

const UNSUPPORTED_RENEWER: &str = "the instance that renews servers runs a release before 0.6.0, which cannot read \
    stored facts and so cannot roll some servers back: stop or upgrade that instance";

/// The store of the facts could not be read, so it is unknown whether it has them.
#[derive(Debug, Clone, thiserror::Error)]
#[error("stored facts cannot be read: {0}")]
pub(crate) struct FactsUnreadable(String);

impl ServerStore {
    /// Stores the facts that were attached to the server's present record.
    pub(crate) fn store_facts(&self, state: &RolloutState, host: &Identity, facts: SealedFacts) {
        let journal = &self.settings.journal;
        let snapshot = state.records.get(host).and_then(|record| record.snapshot.as_ref());
        let Some(snapshot) = snapshot else { return };

        // A cluster's records are in the bucket. The journal gets a copy of the snapshot, because it could not decrypt
        // the facts without one.
        if let Some(keys) = self.keys().filter(|_| self.is_shared()) {
            journal.put_shared_snapshot(host, snapshot, keys);
        }
        journal.put_facts(host, facts);
        if self.is_shared() {
            self.shared_facts.enqueue(host);
        }
    }

    /// The snapshot with its stored facts attached. It is returned unchanged if it already contains them, or if they
    /// are missing. A read error is remembered for operators.
    pub(crate) async fn with_facts(
        &self,
        host: &Identity,
        sealed: SealedSnapshot,
    ) -> Result<SealedSnapshot, FactsUnreadable> {
        let loaded = self.attach_facts(host, sealed).await;
        *self.facts_read_error.lock() = loaded.as_ref().err().map(|error| (error.clone(), Instant::now()));
        loaded
    }

    /// Looks for the snapshot's facts in the journal, and then in the cluster's bucket.
    async fn attach_facts(
        &self,
        host: &Identity,
        sealed: SealedSnapshot,
    ) -> Result<SealedSnapshot, FactsUnreadable> {
        // `has_separate_facts` is false if the facts are inside the snapshot.
        let opened = self.keys().and_then(|keys| keys.open(host, &sealed));
        let Some(snapshot) = opened.filter(ServerSnapshot::has_separate_facts) else {
            return Ok(sealed);
        };

        let mut found =
            self.settings.journal.facts(host).map_err(|error| format!("journal: {}", chain(&error)));
        let is_found = matches!(&found, Ok(Some(facts)) if snapshot.owns(facts));
        if !is_found && let Some(shared) = &self.settings.shared {
            found = shared.read_facts(host).await;
        }

        Ok(sealed.with_facts(found.map_err(FactsUnreadable)?.filter(|facts| snapshot.owns(facts))))
    }

    /// The facts that the server had before its current provisioning attempt. `None` unless they are stored
    /// separately and can be read.
    pub(crate) async fn earlier_facts(&self, host: &Identity) -> Option<SealedFacts> {
        let sealed = self.lock().records.get(host).map(ServerRecord::before_attempt)?.snapshot.clone()?;
        self.attach_facts(host, sealed).await.ok()?.take_facts()
    }

    /// Warnings for operators about facts that can't be read or written.
    pub(crate) fn facts_warnings(&self) -> Vec<String> {
        let recent = self.facts_read_error.lock().clone().filter(|(_, at)| at.elapsed() < ERROR_LASTS);
        let unreadable = recent.map(|(error, _)| {
            format!("{error}; servers whose preflight check needs stored facts are not reprovisioned until this is fixed")
        });
        // The responsible instance is the one that renews. If that is this one, the unsupported one no longer does.
        let is_unsupported = self.shared_facts.has_unsupported_renewer() && !self.is_responsible();
        let unsupported = is_unsupported.then(|| UNSUPPORTED_RENEWER.to_owned());

        self.shared_facts.warning().into_iter().chain(unreadable).chain(unsupported).collect()
    }
}
