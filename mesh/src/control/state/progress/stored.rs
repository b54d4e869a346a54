//! Reads and writes the progress on the broker and in the copy. Layers are written before the record that
//! names them, and deleted after it was replaced.
//!
//! The record is changed by compare-and-swap, and layers never change. A layer that the broker has lost is
//! written back from the copy on disk. Without a copy, reading the progress fails.

use std::io;

use quartermaster_mesh_proto::accounts::kv_stream;
use quartermaster_mesh_proto::esc;
use quartermaster_mesh_proto::key::{ROLLOUTS, kv_subject};
use quartermaster_mesh_proto::rollout::ShortDigest;

use super::layers::{Layer, ProgressRecord};
use super::{Progress, ProgressUpdate, StoredProgress};
use crate::broker::BrokerError;
use crate::broker::entries::{get, pack, put, unpack};
use crate::broker::request::purge;
use crate::control::state::copy::PROGRESS;
use crate::control::state::store::CHUNK;
use crate::control::state::{PartName, StateStore};
use crate::error::MeshError;
use crate::format::PROGRESS_KEYS;
use crate::logged::OrLog as _;

fn record_file(module: &str) -> String {
    format!("{PROGRESS}/{:016x}", ShortDigest::of(module).0)
}

fn layer_directory(module: &str) -> String {
    format!("layers/{:016x}", ShortDigest::of(module).0)
}

fn record_key(module: &str) -> String {
    format!("{PROGRESS_KEYS}{}", esc(module))
}

fn layer_key(name: &PartName, chunk: impl std::fmt::Display) -> String {
    format!("{PROGRESS_KEYS}layer.{}.{chunk}", name.sha256)
}

/// The error for a record that names a layer which can't be read.
fn incomplete(what: String, record: &str) -> BrokerError {
    let fix = format!(
        "a part of the record is missing: start an instance of `serve` that has a complete copy, or delete \
         {record}; after a deletion, machines in an active rollout may all revert to the previous revision \
         at once"
    );
    BrokerError::Damaged { what, source: io::Error::other(fix) }
}

impl StateStore {
    /// Reads the progress of a module, and writes it back if the broker has lost it. It may belong to an
    /// earlier rollout; see [`Progress::sync_with`].
    pub(crate) async fn progress(&self, module: &str) -> Result<(Progress, StoredProgress), MeshError> {
        loop {
            match self.read_progress(module).await {
                Err(BrokerError::Changed(_)) => {}
                Err(error) => return Err(error.into()),
                Ok(stored) => return Ok((stored.progress(), stored)),
            }
        }
    }

    async fn read_progress(&self, module: &str) -> Result<StoredProgress, BrokerError> {
        let what = format!("the rollout progress of {module}");
        let key = record_key(module);

        // The copy is read before the broker, so that a change in between doesn't look like a loss.
        let file = record_file(module);
        let packed = self.copy.read(&file);
        let copied = packed
            .as_deref()
            .and_then(|bytes| unpack::<ProgressRecord>(bytes, &what).or_log("read the copy of the progress"));

        let (value, revision) = get(&self.connection, ROLLOUTS, &key).await?;
        let record = value.as_deref().map(|value| unpack(value, &what)).transpose()?.unwrap_or_default();
        let stored = self.with_layers(record, revision).await?;
        let record = &stored.record;

        let has_all_layers = stored.layers.len() == record.layers.len();
        if !has_all_layers {
            // A worker may have replaced the record, and deleted its layers, while they were being read.
            let (_, current_revision) = get(&self.connection, ROLLOUTS, &key).await?;
            if current_revision != revision {
                return Err(BrokerError::Changed(what));
            }
        }

        // The record with the higher count of `changes` is normally the newer. But the count goes back with a
        // restored broker, so the copy of an earlier rollout can have a higher one. Such a copy never
        // replaces a record of the module's last rollout.
        let is_of_last_rollout =
            self.latest().rollouts(module).last.is_some_and(|last| last.id == record.recent.rollout);
        let is_same_as_copy = copied.as_ref() == Some(record);
        let is_better = |copied: &ProgressRecord| {
            let is_of_earlier_rollout = is_of_last_rollout && copied.recent.rollout != record.recent.rollout;
            let is_newer = copied.changes > record.changes;
            let has_lost_layers = is_same_as_copy && !has_all_layers;
            !is_of_earlier_rollout && (is_newer || has_lost_layers)
        };

        if let Some(better) = copied.filter(is_better) {
            let Some(from_copy) = self.with_copied_layers(module, better) else {
                // Another program may have changed the copy meanwhile.
                if self.copy.read(&file) != packed {
                    return Err(BrokerError::Changed(what));
                }
                return Err(incomplete(what, &format!("{file} in the local copy of the state")));
            };
            if self.copy.is_read_only() {
                return Ok(from_copy);
            }

            // The broker may have lost any layer, so none is reused.
            let next = StoredProgress::anew(&from_copy.progress(), from_copy.record.changes);
            return self.swap_progress(module, &stored, next).await;
        }

        if !has_all_layers {
            return Err(incomplete(what, &format!("{key} in {ROLLOUTS}")));
        }

        if value.is_some() {
            self.repair_copied_layers(module, &stored);
            self.copy_progress(module, &stored, is_same_as_copy);
        }
        Ok(stored)
    }

    /// Reads the layers of a record from the broker. Those that are missing or damaged are left out.
    async fn with_layers(
        &self,
        record: ProgressRecord,
        revision: u64,
    ) -> Result<StoredProgress, BrokerError> {
        // The newest is read first, because a worker replaces it soonest.
        let mut found = Vec::new();
        for name in record.layers.iter().rev() {
            let mut bytes = Vec::new();
            for chunk in 0..name.chunks {
                let (Some(more), _) = get(&self.connection, ROLLOUTS, &layer_key(name, chunk)).await? else {
                    break;
                };
                bytes.extend(more);
            }
            found.push((name, bytes));
        }

        let layers = found.into_iter().rev().filter_map(|(name, bytes)| Layer::read(name, bytes)).collect();
        Ok(StoredProgress { record, layers, revision })
    }

    fn with_copied_layers(&self, module: &str, record: ProgressRecord) -> Option<StoredProgress> {
        let directory = layer_directory(module);
        let read = |name: &PartName| Layer::read(name, self.copy.read_checked(&directory, &name.sha256)?);
        let layers = record.layers.iter().map(read).collect::<Option<_>>()?;
        Some(StoredProgress { record, layers, revision: 0 })
    }

    /// Replaces damaged layers in the copy with those from the broker.
    fn repair_copied_layers(&self, module: &str, stored: &StoredProgress) {
        for layer in &stored.layers {
            let file = format!("{}/{}", layer_directory(module), layer.name.sha256);
            if self.copy.read(&file).is_some_and(|bytes| bytes != layer.bytes) {
                self.copy.write(&file, &layer.bytes, || true);
            }
        }
    }

    /// Writes the layers that the copy lacks, and the record unless the copy has it already.
    fn copy_progress(&self, module: &str, stored: &StoredProgress, has_record: bool) {
        if self.copy.is_read_only() {
            return;
        }

        let directory = layer_directory(module);
        for layer in &stored.layers {
            let file = format!("{directory}/{}", layer.name.sha256);
            if !self.copy.has(&file) {
                self.copy.write(&file, &layer.bytes, || true);
            }
        }

        if !has_record {
            self.copy.write(&record_file(module), &pack(&stored.record), || true);
            self.copy.sweep(&directory, |file| stored.record.layers.iter().any(|name| name.sha256 == file));
        }
    }

    /// Stores an update, unless somebody else has changed the progress since `stored`.
    pub(crate) async fn save_progress(
        &self,
        module: &str,
        stored: &StoredProgress,
        update: &ProgressUpdate,
    ) -> Result<StoredProgress, MeshError> {
        Ok(self.swap_progress(module, stored, stored.after(update)).await?)
    }

    pub(crate) async fn replace_progress(&self, module: &str, progress: &Progress) -> Result<(), MeshError> {
        let (_, stored) = self.progress(module).await?;
        self.swap_progress(module, &stored, StoredProgress::anew(progress, stored.record.changes)).await?;
        Ok(())
    }

    /// Replaces `stored` with `next` by compare-and-swap.
    async fn swap_progress(
        &self,
        module: &str,
        stored: &StoredProgress,
        mut next: StoredProgress,
    ) -> Result<StoredProgress, BrokerError> {
        for layer in next.layers_except(&stored.record.layers) {
            for (number, chunk) in layer.bytes.chunks(CHUNK).enumerate() {
                put(&self.connection, ROLLOUTS, &layer_key(&layer.name, number), chunk.to_vec(), None, None)
                    .await?;
            }
        }

        let written = put(
            &self.connection,
            ROLLOUTS,
            &record_key(module),
            pack(&next.record),
            None,
            Some(stored.revision),
        )
        .await;
        // If another writer was first, our new layers are unused. After any other error, the record may have
        // been stored, so they stay.
        if matches!(written, Err(BrokerError::Changed(_))) {
            self.delete_layers(&next.record, &stored.record).await;
        }
        next.revision = written?;

        self.copy_progress(module, &next, false);
        self.delete_layers(&stored.record, &next.record).await;
        Ok(next)
    }

    /// Deletes the layers of `unused` that `used` doesn't have. A failure only wastes space.
    async fn delete_layers(&self, unused: &ProgressRecord, used: &ProgressRecord) {
        for name in unused.layers.iter().filter(|name| !used.layers.contains(name)) {
            let chunks = kv_subject(ROLLOUTS, &layer_key(name, "*"));
            purge(&self.connection, &kv_stream(ROLLOUTS), chunks)
                .await
                .or_log("delete an unused part of a rollout's progress");
        }
    }
}
