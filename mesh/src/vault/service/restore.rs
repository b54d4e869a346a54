//! Finds out whether the store is from a backup, by comparing it with the changes that the broker knows.
//!
//! No machine gets a secret, and no staged or prepared value is used, before that. Nothing is announced
//! either, because that would overwrite the evidence.
//!
//! The comparison is made at the start and after each new connection, and the marks that the broker lacks are
//! then written. If they can't be read five times, the vault answers without them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::jetstream;
use quartermaster_common::text::causes;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::key::{CHANGED_STREAM, SECRET_CHANGED, secret_changed_subject};
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::restore::{RestoreRequest, set_again_command};
use quartermaster_mesh_proto::revision::module_of;
use quartermaster_mesh_proto::stamp;
use quartermaster_mesh_proto::vault::SecretChanged;
use tokio::time::{sleep, timeout};

use super::announcements::publish_confirmed;
use super::operations::VaultService;
use crate::broker::{BrokerConnection, ConsumerError, DeliverPolicy, StreamEntry, StreamFilter, read_all};
use crate::logged::OrLog as _;
use crate::vault::record::ChangeEvent;
use crate::vault::restore::{ChangeMark, MarkComparison};
use crate::vault::{Announcement, LAST_CHANGE, SecretError};

/// Maximum size of all marks, in bytes.
const MAX_MARKS: usize = 256 << 20;
/// Changes are numbered by their time in milliseconds since 1970. Only a new store has a lower number than
/// this, a time in 2001.
const EARLIEST_CHANGE_TIME: u64 = 1_000_000_000_000;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a request waits for the comparison.
const REQUEST_WAIT: Duration = Duration::from_secs(2);
/// How often the marks may be unreadable although the assignments are loaded, before the vault answers
/// without them.
const MAX_FAILURES: usize = 5;
/// Number of lost secrets that the log names.
pub(super) const MAX_NAMED: usize = 100;

impl VaultService {
    pub(super) async fn require_comparison(&self) -> Result<(), SecretError> {
        let mut is_compared = self.is_compared.subscribe();
        let waited = timeout(REQUEST_WAIT, is_compared.wait_for(|is_compared| *is_compared)).await;
        waited.map(drop).map_err(|_| SecretError::NotLoaded)
    }

    /// Waits briefly for a comparison that is under way. After the first one, a slow broker must not stop the
    /// vault.
    pub(super) async fn wait_for_comparison(&self) {
        let mut is_comparing = self.is_comparing.subscribe();
        let ended = is_comparing.wait_for(|is_comparing| !*is_comparing);
        timeout(REQUEST_WAIT, ended).await.or_log("wait for the comparison with the broker");
    }

    /// Drops what the records have for these secrets.
    async fn forget_changes(self: &Arc<Self>, names: BTreeSet<String>) -> Result<(), SecretError> {
        for (module, names) in by_module(names) {
            self.edit_without_finishing(&module).await?.apply(ChangeEvent::Outdated(names)).await?;
        }
        Ok(())
    }

    /// Withholds these secrets of modules, which also tells the machines that have them. Credentials are part
    /// of no revision, so machines go on using those.
    async fn withhold(self: &Arc<Self>, names: Vec<String>) -> Result<(), SecretError> {
        for (module, mut names) in by_module(names).into_iter().filter(|(module, _)| !module.is_empty()) {
            let mut editor = self.edit_without_finishing(&module).await?;
            // An operator may have set one again in the meantime.
            names.retain(|name| self.vault().is_older_than_mark(name));
            editor.apply(ChangeEvent::Lost(names)).await?;
        }
        Ok(())
    }

    /// See [`RestoreRequest::FindLost`].
    pub(super) async fn answer_restore(
        self: &Arc<Self>,
        RestoreRequest::FindLost(used): RestoreRequest,
    ) -> Result<Vec<Option<String>>, SecretError> {
        self.require_comparison().await?;
        self.on_vault(move |vault| used.iter().map(|used| Ok(vault.find_lost(used)?)).collect()).await
    }

    /// Like [`Self::problem`], with the command that ends the effects of a restore.
    pub(super) fn problem_with_fix(&self) -> Option<String> {
        let names: Vec<_> = self.vault().withheld_secrets().take(MAX_NAMED).cloned().collect();
        if names.is_empty() {
            return self.problem().map(str::to_owned);
        }

        let command = set_again_command(&names);
        Some(format!(
            "the vault withholds secrets, because its store or the declared state was restored from a backup: \
             run `{command}`"
        ))
    }

    /// Drops the staged secrets whose rollout has ended, according to a store that vaults share.
    async fn drop_ended_shared_values(self: &Arc<Self>) -> Result<(), SecretError> {
        let records = self.on_vault(|vault| Ok(vault.all_module_records()?)).await?;

        for (module, _) in records.iter().filter(|(_, record)| !record.staged.is_empty()) {
            let mut editor = self.edit_without_finishing(module).await?;
            let Some(shared) = self.values(self.now()).shared().await? else { return Ok(()) };

            // An interrupted change may have shared its values already.
            let mut ended: BTreeSet<_> = editor.record().staged.keys().cloned().collect();
            for new in editor.record().writing.iter().flat_map(|intent| &intent.values) {
                ended.remove(&new.name);
            }

            for (name, value) in shared {
                if ended.contains(&name) && editor.latest(&name).await? == value {
                    ended.remove(&name);
                }
            }
            editor.apply(ChangeEvent::Outdated(ended)).await?;
        }
        Ok(())
    }

    /// Compares the store with the broker's marks, and returns the rows that lack one.
    async fn compare(self: &Arc<Self>, entries: &[StreamEntry]) -> Result<Vec<String>, SecretError> {
        let bodies = entries.iter().filter_map(|entry| entry.body.as_ref());
        let marks: Vec<ChangeMark> = bodies.filter_map(|body| decode(body).ok()).collect();
        let compared = self.on_vault(move |vault| Ok(vault.compare_marks(&marks)?));
        let MarkComparison { outdated, unmarked } = compared.await?;

        let lost: Vec<_> = self.vault().lost_secrets().cloned().collect();
        for name in lost.iter().take(MAX_NAMED) {
            tracing::error!(
                name,
                lost = lost.len(),
                "the vault's store is older than the last change of this secret, so the secret is withheld \
                 from all machines: set or delete it again"
            );
        }

        self.forget_changes(outdated).await?;
        self.withhold(lost).await?;
        self.drop_ended_shared_values().await?;
        Ok(unmarked)
    }
}

fn by_module(names: impl IntoIterator<Item = String>) -> BTreeMap<String, BTreeSet<String>> {
    let mut modules = BTreeMap::<String, BTreeSet<String>>::new();
    for name in names {
        modules.entry(module_of(&name).to_owned()).or_default().insert(name);
    }
    modules
}

/// The mark of each secret, and the announcement of the last change.
async fn read_marks(connection: &BrokerConnection) -> Result<Vec<StreamEntry>, ConsumerError> {
    let filter = format!("{SECRET_CHANGED}.{LAST_CHANGE}.>");
    let target = StreamFilter { stream: CHANGED_STREAM.to_owned(), filter, is_bucket: false };
    read_all(connection, &target, DeliverPolicy::LastPerSubject, u64::MAX, MAX_MARKS).await
}

/// Retries until the store is compared. Returns the rows for which the broker lacks a mark.
pub(super) async fn compare_with_broker(
    service: &Arc<VaultService>,
    connection: &BrokerConnection,
) -> Vec<String> {
    let mut failures = 0;
    service.is_comparing.send_replace(true);

    loop {
        match read_marks(connection).await {
            Ok(entries) => {
                report_restore(service, &entries);
                match service.compare(&entries).await {
                    Ok(unmarked) => {
                        service.is_compared.send_replace(true);
                        service.is_comparing.send_replace(false);
                        return unmarked;
                    }
                    Err(error) => tracing::debug!(
                        error = causes(&error),
                        "could not compare the vault's \
                        store with the changes recorded on the broker"
                    ),
                }
                failures += 1;
            }
            // Without the stream, the broker knows no change.
            Err(ConsumerError::NoStream) => failures = MAX_FAILURES,
            Err(error) => {
                tracing::debug!(%error, "could not read the published changes, will retry");
                failures += usize::from(service.assignments_revision.borrow().is_some());
            }
        }

        if failures >= MAX_FAILURES {
            service.is_compared.send_replace(true);
            service.is_comparing.send_replace(false);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Gives the broker the marks that it lacks, now and after each new connection, because it may have lost
/// its data meanwhile. Never ends.
pub(super) async fn publish_marks(
    service: &Arc<VaultService>,
    connection: &BrokerConnection,
    mut unmarked: Vec<String>,
) {
    let jetstream = jetstream::new(connection.client().clone());
    let mut connects = connection.connects();
    connects.mark_unchanged();

    loop {
        while let Some(row) = unmarked.last() {
            let mark = service.vault().current_mark(row);
            if let Some(Announcement { subject, payload }) = mark
                && publish_confirmed(&jetstream, subject, payload)
                    .await
                    .or_log(
                        "publish a secret's version \
                    marker",
                    )
                    .is_none()
            {
                sleep(RETRY_DELAY).await;
                continue;
            }
            unmarked.pop();
        }

        if connects.changed().await.is_err() {
            return;
        }
        unmarked = compare_with_broker(service, connection).await;
    }
}

/// Logs the period that the store lacks, if its last change is older than the last one that was announced.
fn report_restore(service: &VaultService, entries: &[StreamEntry]) {
    // `u64::MAX` makes only the first comparison count, because a later one would find this run's own
    // announcements.
    let last = service.last_change.swap(u64::MAX, Ordering::Relaxed);
    let is_new_store = last < EARLIEST_CHANGE_TIME;

    let subject = secret_changed_subject(SECRET_CHANGED, LAST_CHANGE, LAST_CHANGE);
    let body = entries.iter().find(|entry| entry.subject == subject).and_then(|entry| entry.body.as_ref());
    let announced = body.and_then(|body| SecretChanged::read(body).or_log("read the last change"));

    if let Some(announced) = announced
        && !is_new_store
        && announced.version > last
    {
        tracing::error!(
            from = time_of(last),
            to = time_of(announced.version),
            "the vault's store was restored from a backup: set every secret that was changed between these \
             times again, and then restart the vault"
        );
        service.is_restored.store(true, Ordering::Relaxed);
    }
}

/// Formats the time of a change, which is also its number.
fn time_of(change: u64) -> String {
    let millis = i64::try_from(change).unwrap_or(i64::MAX);
    stamp::text(WallClock::from_nanos(millis.saturating_mul(1_000_000)))
}
