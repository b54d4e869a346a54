//! Ends the pause with which an instance starts after a damaged journal (`journal/origin.rs`), if the instance is part
//! of a cluster whose bucket still has the state. `ServerStore::run` runs this once. The pause comes first, because the
//! bucket may have been lost too.

use std::time::Duration;

use tokio::time::sleep;

use super::ServerStore;
use crate::admission::Admissions;

/// How often to check whether the cluster's bucket has been read.
const BUCKET_POLL: Duration = Duration::from_millis(100);

impl ServerStore {
    /// Ends the pause after a damaged journal if the cluster's bucket still has what the journal has lost.
    pub(super) async fn resume_if_bucket_has_state(&self) {
        let journal = &self.settings.journal;
        if !self.is_shared() || !journal.is_paused_for_damage() {
            return;
        }
        while !self.lock().bucket.is_read() {
            sleep(BUCKET_POLL).await;
        }

        // A fleet scan also creates records, but none with a provisioning.
        let has_records = self.lock().records.all().values().any(|record| record.provisioning.is_some());
        let has_state = has_records || self.admissions().is_some_and(Admissions::has_entries);
        if !has_state || !journal.is_paused_for_damage() {
            return;
        }

        tracing::info!(
            component = "rollout",
            "the cluster's bucket has the state that the damaged journal has lost"
        );
        let ordered = self.lock().orders().pause.clone();
        let control = &self.settings.control;
        if let Some(pause) = ordered {
            control.pause(pause.who, pause.why, pause.since).await;
        } else {
            control.resume().await;
            self.lock_mut().change_orders(|orders| orders.note_pause_ended_elsewhere(self.now_ms()));
        }
    }
}
