//! What the instances of a cluster share in JetStream. A governor (Choria's semaphore) limits how many servers are changed
//! at once. A bucket holds the state of staging and a record of each server's credential: dates and status, but no secret.

use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join_all, try_join_all};
use quartermaster_proto::choria::Identity;
use tokio::time::sleep;

use super::credentials::ServerCredential;
use super::stages::Stages;
use super::{CREDENTIAL, Rollout, STAGES};
use crate::link::{
    BucketSpec, CasFault, CasKey, GovernorSpec, GovernorUsage, KvSeen, LinkHandle, watch_rebuilding,
};
use crate::stored::{StoredError, decode, encode};

/// Timeout of one request to the broker.
const LIMIT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent requests.
const BATCH: usize = 128;
const WRITE_EVERY: Duration = Duration::from_millis(200);

pub struct SharedStore {
    pub link: LinkHandle,
    pub governor: GovernorSpec,
    pub bucket: BucketSpec,
}

impl SharedStore {
    pub(super) async fn usage(&self) -> Result<GovernorUsage, String> {
        self.link.governor_usage(&self.governor, LIMIT).await
    }

    /// Takes the slot after number `last`. Returns false if another instance was faster, or the governor is full.
    pub(super) async fn take_slot(&self, host: &Identity, last: u64) -> Result<bool, String> {
        self.link.governor_enter(&self.governor, host.as_str(), last, LIMIT).await
    }

    pub(super) async fn free_slots(&self, slots: &[u64]) -> Result<(), String> {
        for slots in slots.chunks(BATCH) {
            try_join_all(slots.iter().map(|slot| self.link.governor_leave(&self.governor, *slot, LIMIT)))
                .await?;
        }
        Ok(())
    }

    pub(super) async fn update_stages(&self, change: impl Fn(&mut Stages)) -> Result<Stages, String> {
        let mut stages = Stages::default();
        self.update(STAGES.to_owned(), |stored| {
            stages = decode(stored).unwrap_or_else(|_| {
                let mut stages = Stages::default();
                let reason = "the shared state of staging cannot be read; `quartermaster resume` replaces it";
                stages.paused = (!stored.is_empty()).then(|| reason.to_owned());
                stages
            });
            let before = stages.clone();
            change(&mut stages);
            encode(&stages).ok().filter(|_| stages != before)
        })
        .await?;
        Ok(stages)
    }

    /// Changes a value with compare-and-set, unless `change` returns `None`. A missing value is empty, and one of a newer
    /// format is an error.
    async fn update(
        &self,
        key: String,
        mut change: impl FnMut(&[u8]) -> Option<Vec<u8>>,
    ) -> Result<(), String> {
        let key = CasKey { prefix: String::new(), bucket: self.bucket.name.clone(), key };
        let failed = |error: &dyn std::fmt::Display| format!("bucket {}: {error}", key.bucket);
        loop {
            let mut read = self.link.cas_read(&key, LIMIT).await;
            if matches!(read, Err(CasFault::NoBucket { .. })) {
                self.link.open_bucket(&self.bucket, LIMIT).await.map_err(|error| failed(&error))?;
                read = self.link.cas_read(&key, LIMIT).await;
            }
            let (revision, stored) = read.map_err(|error| failed(&error))?.unwrap_or_default();
            if let Err(error @ StoredError::Newer(_)) = decode::<serde::de::IgnoredAny>(&stored) {
                return Err(failed(&format!("key {}: {error}", key.key)));
            }
            let Some(value) = change(&stored) else { return Ok(()) };
            match self.link.cas_write(&key, &value, revision, LIMIT).await {
                Err(CasFault::Conflict { .. }) => {}
                written => return written.map(drop).map_err(|error| failed(&error)),
            }
        }
    }
}

impl Rollout {
    /// Writes changed credential records to the bucket, and follows the changes of other instances.
    pub(super) async fn share_credentials(&self) {
        let Some(shared) = &self.settings.shared else { return };
        let write = async {
            loop {
                let hosts: Vec<_> = self.lock().unshared.iter().take(BATCH).cloned().collect();
                let written = join_all(hosts.iter().map(|host| self.share(host))).await;
                if written.iter().any(Result::is_err) {
                    sleep(LIMIT).await;
                } else if hosts.len() < BATCH {
                    sleep(WRITE_EVERY).await;
                }
            }
        };
        let changes =
            watch_rebuilding(shared.link.watch_client(), &shared.bucket.name, format!("{CREDENTIAL}>"));
        let follow = changes.for_each(async |seen| {
            if let KvSeen::Entry(entry) = seen
                && let Some(Ok(host)) = entry.key.strip_prefix(CREDENTIAL).map(Identity::parse)
            {
                self.changed_elsewhere(&host, &entry.value);
            }
        });
        tokio::join!(write, follow);
    }

    /// Moves the record of a server's credential from the journal to the bucket.
    pub(super) async fn share(&self, host: &Identity) -> Result<(), String> {
        let Some(shared) = &self.settings.shared else { return Ok(()) };
        let own = self.lock().credentials.servers.get(host).cloned();
        let key = format!("{CREDENTIAL}{host}");
        let change = |stored: &[u8]| {
            let Some(own) = &own else { return Some(Vec::new()) };
            let stored = decode::<ServerCredential>(stored).unwrap_or_default();
            encode(own).ok().filter(|_| own.version > stored.version)
        };
        shared.update(key.clone(), change).await?;
        let mut state = self.lock();
        if state.credentials.servers.get(host) == own.as_ref() {
            state.unshared.remove(host);
            self.settings.journal.delete(&key);
        }
        Ok(())
    }

    fn changed_elsewhere(&self, host: &Identity, value: &[u8]) {
        let state = &mut *self.lock();
        state.summary = None;
        if value.is_empty() && !state.unshared.contains(host) {
            state.credentials.servers.remove(host);
        }
        let Ok(credential) = decode::<ServerCredential>(value) else { return };
        state.credentials.insert(host, &credential);
        self.schedule_changed.notify_one();
        // Another instance has changed the server since, and may have taken over its slot.
        if let Some(change) = state.pending.get_mut(host)
            && change.credential.version < credential.version
        {
            let taken = credential.slot.map(|slot| slot.number);
            change.credential.slot.take_if(|own| Some(own.number) == taken);
            self.abandon(state, host);
        }
    }
}
