//! The *journal* is an instance's local database. It has each server's history of provisioning attempts, and the
//! state that must survive a restart of the process: retry delays, an operator's pause, and the running attempts
//! with their provider steps. Other modules can also save JSON *values* under keys of their own, such as the
//! servers' records. All of them use a [`JournalHandle`].
//!
//! The state in memory is authoritative, and the file follows it. Only the methods that say so wait for the disk,
//! such as [`JournalHandle::record_intent`], which precedes every request that changes a server. Facts, details (what a
//! server reported and was sent) and finished attempts are not kept in memory: `reader.rs` reads them from the
//! file.
//!
//! `journal.rs` has the state and the changes to write, without side effects. `keeper.rs` writes the changes in
//! batches to the file in `store.rs`, and `state_dir.rs` manages the state directory. At startup, `migrate.rs`
//! converts the file of an earlier release, and `unreadable.rs` handles rows that can't be read.
//!
//! A disk error doesn't stop provisioning. The file is *set aside* (renamed), and the journal continues in memory
//! until all of it can be written to a new file. Meanwhile, the methods that wait for the disk return although their
//! entry is not saved.
//!
//! A journal that comes from a backup may be older than the state of the servers, so the instance then starts paused.
//! `origin.rs` detects that by the *stamp* of the file (its birth time or inode), which the journal stores and a copy
//! doesn't keep, or by a *marker*: a file named `restored` that an operator creates in the state directory.

pub(crate) mod attempts;
mod details;
mod entry;
mod facts;
mod inspect;
#[expect(clippy::module_inception, reason = "the file has the journal itself")]
mod journal;
mod keeper;
mod migrate;
pub(crate) mod origin;
mod reader;
mod secrets;
mod state_dir;
mod store;
#[cfg(test)]
mod tests;
mod unreadable;
mod value;

pub use self::attempts::ExplainedAttempt;
pub use self::origin::MOVED_FILE;
pub use attempts::{AttemptRecord, HelperRecord, HistoryLimits, StepRecord};
pub use details::ServerDetails;
pub(crate) use entry::{AttemptFailure, LastCommand};
pub use entry::{AttemptStarted, Clocks, Intent, SavedServer, SavedState, ServerHistory, Unfinished};
pub(crate) use facts::{DEPLOYMENT_KEYS, SNAPSHOT};
pub(crate) use journal::{InterruptedAttempt, Journal, RowChange};
pub(crate) use keeper::JournalKeeper;
pub use secrets::Seal;
pub(crate) use state_dir::existing_key;
pub use state_dir::{StateDirError, examine, is_in_use, read_key};
pub(crate) use store::StoreError;
pub(crate) use unreadable::UNREADABLE_CAUSE;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::supervise::Slot;
use quartermaster_common::text::chain;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_providers::steps::{Ledger, LedgerRecord};
use tokio::sync::{oneshot, watch};
use zeroize::Zeroizing;

use self::facts::SplitSnapshot;
use self::keeper::{WritesDue, log_unwritable};
use self::reader::JournalReader;
use self::secrets::{decode_ledger, encode_record};
use self::state_dir::{FILE, StateDirectory, is_full, journal_format};
use self::store::{FORMAT, JournalFile};
use self::unreadable::server_awaiting_operator;
use self::value::StoredValue;
use crate::model::PausedBy;
use crate::model::shutdowns::HostShutdown;

/// Maximum number of queued changes. Beyond that, new attempts and steps that change a host wait for the disk.
const MAX_QUEUED: usize = 8192;

/// A host as the journal had it at the start. In the names of these types, *restored* means loaded, and doesn't imply
/// a backup.
#[derive(Debug)]
pub struct RestoredServer {
    pub host: Identity,
    pub server: SavedServer,
    /// The host's interrupted attempt, if the instance ended during it.
    pub interrupted: Option<InterruptedAttempt>,
    /// The input of `configure`, the request with the host's settings and credentials, if it may have to be
    /// sent again and can be decrypted.
    pub material: Option<Zeroizing<String>>,
    /// The *ledger* of the host: the state of its unfinished provider steps. `None` if there are none.
    pub steps: Option<Ledger>,
}

/// The contents of the journal at the start.
#[derive(Debug, Default)]
pub struct RestoredState {
    pub hosts: Vec<RestoredServer>,
    pub paused: Option<PausedBy>,
    /// Hosts of which only provider steps are known.
    pub hosts_with_only_steps: Vec<(Identity, Ledger)>,
    /// The first unused attempt ID; at least 1.
    pub next_attempt_id: u64,
}

/// The journal and its queue of changes to write. Survives restarts of the actor.
#[derive(Debug, Default)]
struct JournalState {
    journal: Journal,
    queue: Vec<RowChange>,
    /// Callers that wait for the next commit. Each of them receives whether its entry is on disk.
    waiters: Vec<oneshot::Sender<bool>>,
    /// Callers that wait for the batch being written. They are stored here so that they don't depend on an
    /// actor that blocks.
    batch_waiters: Vec<oneshot::Sender<bool>>,
    /// Number of the actor instance that may write. An older instance that was blocked must not.
    generation: u64,
    /// Whether changes are queued for the disk. False without a state directory, and after a disk error. True again
    /// as soon as the actor begins a new file, so that the file misses no later change.
    is_queueing: bool,
    /// The last write has failed, or there is no file. This is what `is_durable` reports. Unlike `is_queueing`, it only
    /// changes back once a new file has been written.
    has_failed: bool,
    /// The file opened at the start, for the first instance of the actor.
    file: Option<JournalFile>,
    /// Reads the rows that are not kept in memory. After a disk error, it reads the file that was set aside.
    reader: JournalReader,
}

/// A handle of the journal. Clones share the same journal. Only the methods that say so wait for the disk.
#[derive(Debug, Clone)]
pub struct JournalHandle {
    state: Arc<Mutex<JournalState>>,
    /// The address of the actor that writes the file. It stays valid when the actor is restarted.
    slot: Slot<JournalKeeper>,
    /// `None` for a journal that is never saved.
    directory: Option<Arc<StateDirectory>>,
    /// Whether there is room in the queue.
    room: watch::Sender<bool>,
}

impl JournalHandle {
    /// Creates a journal that is not saved to disk.
    pub fn in_memory() -> Self {
        Self::new(Journal::default(), None, None)
    }

    /// Locks the state directory at `path`, and loads its journal. The public `open` (`snapshot/in_journal.rs`) calls
    /// this. `split` moves the facts out of a snapshot that an earlier release has stored.
    pub(crate) fn open_with(
        path: &Path,
        limits: HistoryLimits,
        now_ms: i64,
        split: SplitSnapshot,
    ) -> Result<(Self, RestoredState), StateDirError> {
        let directory = StateDirectory::acquire(path)?;
        let old_format = journal_format(path)?.filter(|format| *format < FORMAT);
        // Look at the file before a conversion changes it. Old releases don't remove the marker, so if one of them
        // has used the file since the marker was created, the marker is a leftover and means no new restore.
        let found = origin::FileBeforeOpening {
            stamp: origin::stamp(&path.join(FILE)),
            has_run_since_marker: old_format.is_some() && origin::has_run_since_restore(path),
        };

        let conversion_error = |source| StateDirError::Conversion { path: path.join(FILE), source };
        if let Some(old) = old_format {
            migrate::convert(&directory, old, split).map_err(conversion_error)?;
        }
        if directory.seal.is_none() {
            tracing::error!(
                "could not save the journal's encryption key in {}: after a crash, the helper has to run again for \
                 interrupted servers",
                path.display()
            );
        }

        let (mut journal, file) = match read_state(&directory, limits, now_ms, split) {
            Ok(found) => found,
            // `journal_format` could not tell the format above. The file is not damaged, so it must not be
            // set aside.
            Err(found @ StoreError::Format(format)) if format > FORMAT => {
                return Err(StateDirError::Newer { path: path.join(FILE), found });
            }
            Err(source @ StoreError::Format(_)) => return Err(conversion_error(source)),
            Err(error) => (journal_after_damage(limits, now_ms), start_over(&directory, &error, now_ms)),
        };

        origin::pause_if_restored(&mut journal, path, &found, file.as_ref(), now_ms);

        let in_doubt = journal.hosts_in_doubt();
        // Attempts that were running when the last process ended are recorded as lost.
        let mut interrupted = journal.interrupt_attempts(now_ms);
        interrupted.retain(|host, _| !in_doubt.contains(host));
        journal.fail_until_operator_decides(&in_doubt, now_ms);
        journal.expire(now_ms);

        let restored = restored_state(&journal, interrupted, directory.seal.as_ref(), now_ms);
        Ok((Self::new(journal, Some(directory), file), restored))
    }

    /// With a `directory` but no `file`, the disk has failed at startup, and the actor keeps trying to write a new
    /// file.
    fn new(mut journal: Journal, directory: Option<StateDirectory>, file: Option<JournalFile>) -> Self {
        let has_file = file.is_some();
        let writes = journal.take_writes();
        if has_file {
            journal.release_loaded_rows(&writes);
        }
        let queue = if has_file { writes } else { Vec::new() };
        let reader = match &directory {
            Some(directory) if !has_file => directory.open_latest_read_only(),
            _ => JournalReader::of(file.as_ref()),
        };
        let state = JournalState {
            journal,
            queue,
            is_queueing: has_file,
            has_failed: !has_file,
            file,
            reader,
            ..JournalState::default()
        };

        Self {
            state: Arc::new(Mutex::new(state)),
            // The number limits the callers that wait for a response from the actor. `flush` only sends wake-ups.
            slot: Slot::new("journal", 1),
            directory: directory.map(Arc::new),
            room: watch::Sender::new(true),
        }
    }

    fn lock(&self) -> MutexGuard<'_, JournalState> {
        // After a panic, the data is still usable. At worst, one entry is missing.
        self.state.lock()
    }

    /// Publishes whether there is room in the queue.
    fn publish_room(&self, state: &JournalState) {
        let has_room = state.queue.len() < MAX_QUEUED;
        self.room.send_if_modified(|room| std::mem::replace(room, has_room) != has_room);
    }

    /// The supervisor's slot for the actor.
    pub fn slot(&self) -> &Slot<JournalKeeper> {
        &self.slot
    }

    /// True while there is a state directory, but entries can't be saved there.
    pub(crate) fn is_unwritable(&self) -> bool {
        self.directory.is_some() && !self.is_durable()
    }

    /// True while entries are saved to disk.
    pub fn is_durable(&self) -> bool {
        !self.lock().has_failed
    }

    /// Waits like [`Self::flushed`]. Returns true if the journal has a state directory, and could not write to it.
    pub async fn flush_and_check_failure(&self) -> bool {
        self.directory.is_some() && !self.flushed().await
    }

    /// Returns a receiver that tells whether there is room for the entries of new attempts.
    pub fn room(&self) -> watch::Receiver<bool> {
        self.room.subscribe()
    }

    /// Changes the journal. The change is written soon.
    pub fn change(&self, change: impl FnOnce(&mut Journal)) {
        let mut state = self.lock();
        change(&mut state.journal);

        let writes = state.journal.take_writes();
        if state.is_queueing {
            state.queue.extend(writes);
            self.publish_room(&state);
        }
    }

    /// Records that a step is about to change the host. `secret` is the input of `configure`; it is encrypted before
    /// it is written.
    ///
    /// Waits, without a time limit, until the entry is on disk or the write has failed. The caller isn't told which,
    /// because provisioning continues from memory after a disk error.
    pub async fn record_intent(
        &self,
        host: &Identity,
        attempt_id: u64,
        intent: Intent,
        secret: Option<&str>,
    ) {
        let material = match (self.seal(), secret) {
            (Some(seal), Some(secret)) => seal.encrypt(host.as_str(), secret),
            _ => None,
        };
        self.commit(|journal| journal.record_intent(attempt_id, intent, material)).await;
    }

    /// Records a provider step, before or after its execution. Secrets are encrypted before they are written.
    ///
    /// Waits like `record_intent`: until the entry is on disk or the write has failed, without telling which.
    pub(crate) async fn commit_step(&self, host: &Identity, record: &LedgerRecord) {
        let text = encode_record(record, host.as_str(), self.seal());
        self.commit(|journal| journal.add_step(host.clone(), text)).await;
    }

    /// Like [`Self::commit_step`], but does not wait.
    pub(crate) fn add_step(&self, host: &Identity, record: &LedgerRecord) {
        let text = encode_record(record, host.as_str(), self.seal());
        self.change(|journal| journal.add_step(host.clone(), text));
    }

    /// Removes a host. Returns true if it had a history.
    pub fn forget(&self, host: &Identity) -> bool {
        let mut is_known = false;
        self.change(|journal| is_known = journal.forget(host));
        is_known
    }

    /// Saves an operator's pause, or its end, and waits for the write. Returns false if the change is in memory only.
    pub async fn pause(&self, pause: Option<PausedBy>) -> bool {
        // Changes the state immediately, so that the pause is written later even if the caller stops waiting.
        self.change(|journal| journal.pause(pause));
        self.flushed().await
    }

    pub fn paused(&self) -> Option<PausedBy> {
        self.lock().journal.paused.clone()
    }

    /// When this journal was last found to be from a backup, in Unix milliseconds.
    pub(crate) fn restored_at(&self) -> Option<i64> {
        self.values(origin::RESTORED_AT).pop().map(|(_, at)| at)
    }

    /// When this journal was last found to lack changes that could not be written before a stop, in Unix
    /// milliseconds.
    pub(crate) fn outdated_at(&self) -> Option<i64> {
        self.values(origin::OUTDATED_AT).pop().map(|(_, at)| at)
    }

    /// Saves a value for the next start of the process. The value is written soon.
    pub fn put(&self, key: String, value: &impl serde::Serialize) {
        if self.directory.is_some() {
            let text = serde_json::to_string(value).ok();
            self.change(|journal| journal.set_value(key, text));
        }
    }

    /// Like [`Self::put`], for an encrypted snapshot that the caller keeps too. The caller and the journal share
    /// the memory.
    pub(crate) fn put_binary(&self, key: String, bytes: Arc<[u8]>) {
        if self.directory.is_some() {
            self.change(|journal| journal.set_stored_value(key, Some(StoredValue::Binary(bytes))));
        }
    }

    pub fn delete(&self, key: &str) {
        self.change(|journal| journal.set_value(key.to_owned(), None));
    }

    /// The saved values whose key starts with `prefix`, each with the rest of its key. Keeps a copy of those
    /// that can't be read.
    pub fn values<T: serde::de::DeserializeOwned>(&self, prefix: &str) -> Vec<(String, T)> {
        self.iter_values(prefix).collect()
    }

    /// Like [`Self::values`], but parses one value at a time.
    pub(crate) fn iter_values<T: serde::de::DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> impl Iterator<Item = (String, T)> {
        self.keys(prefix).into_iter().filter_map(move |rest| {
            let key = format!("{prefix}{rest}");
            let text = self.text(&key)?;
            match serde_json::from_str(&text) {
                Ok(value) => Some((rest, value)),
                Err(error) => {
                    tracing::error!(key, "a value in the journal cannot be read and is ignored: {error}");
                    self.change(|journal| {
                        let copy = journal.keep_copy("values", &key, &text);
                        journal.writes.extend(copy);
                    });
                    None
                }
            }
        })
    }

    pub(crate) fn has_value(&self, key: &str) -> bool {
        self.lock().journal.values.contains_key(key)
    }

    /// The bytes of a value that [`Self::put_binary`] has saved. They share the journal's memory.
    pub(crate) fn binary(&self, key: &str) -> Option<Arc<[u8]>> {
        match self.lock().journal.values.get(key)? {
            StoredValue::Binary(bytes) => Some(Arc::clone(bytes)),
            StoredValue::Text(_) | StoredValue::OnDisk { .. } => None,
        }
    }

    /// The rest of each key that starts with `prefix`.
    pub(crate) fn keys(&self, prefix: &str) -> Vec<String> {
        let values = &self.lock().journal.values;
        let from_prefix = values.range(prefix.to_owned()..);
        from_prefix.map_while(|(key, _)| key.strip_prefix(prefix)).map(str::to_owned).collect()
    }

    /// The changes that wait for the disk.
    #[cfg(test)]
    pub(crate) fn queued(&self) -> Vec<RowChange> {
        self.lock().queue.clone()
    }

    /// The saved values whose key starts with `prefix`, as JSON, each with its whole key.
    pub(crate) fn texts(&self, prefix: &str) -> Vec<(String, String)> {
        let keys = self.keys(prefix).into_iter().map(|rest| format!("{prefix}{rest}"));
        keys.filter_map(|key| self.text(&key).map(|text| (key, text.to_string()))).collect()
    }

    /// The finished attempts of a host, oldest first.
    pub fn history(&self, host: &Identity) -> Vec<AttemptRecord> {
        self.attempts(host)
    }

    /// Like `history`, with what providers have said about failed steps.
    pub fn explained_history(&self, host: &Identity) -> Vec<attempts::ExplainedAttempt> {
        self.attempts(host)
    }

    /// The selected hosts among those that have a history.
    pub(crate) fn hosts_with_history(&self, select: impl Fn(&Identity) -> bool) -> Vec<Identity> {
        self.lock().journal.history.hosts().filter(|host| select(host)).cloned().collect()
    }

    /// The message of a host's shutdown, if its latest attempt ended in one.
    pub(crate) fn shutdown_message(&self, host: &Identity) -> Option<String> {
        self.lock().journal.history.shutdown_of(host)?.message.clone()
    }

    /// The shutdowns after this time, of the hosts that have had no attempt since.
    pub(crate) fn shutdowns_since(&self, since_ms: i64) -> Vec<HostShutdown> {
        self.lock().journal.history.shutdowns_since(since_ms)
    }

    /// The encryption key. `None` without a state directory, or if no key could be created and saved.
    pub(crate) fn seal(&self) -> Option<&Seal> {
        self.directory.as_ref()?.seal.as_ref()
    }

    /// Waits for room in the queue, changes the journal, and waits for the write. Returns false if the change is in
    /// memory only.
    async fn commit(&self, change: impl FnOnce(&mut Journal)) -> bool {
        let mut room = self.room();
        // Waiting can't fail, because this handle keeps the sender alive.
        drop(room.wait_for(|room| *room).await);
        self.change(change);
        self.flushed().await
    }

    /// Wakes the actor to write the queue within milliseconds. The receiver gets whether it is on disk. Returns
    /// `None` if there is no state directory.
    fn flush(&self) -> Option<oneshot::Receiver<bool>> {
        self.directory.as_ref()?;
        let (waiter, written) = oneshot::channel();
        self.lock().waiters.push(waiter);

        // A failure is harmless: an actor that is down writes the queue when it starts, and a full mailbox already
        // contains a wake-up.
        let _ = self.slot.try_send(WritesDue);
        Some(written)
    }

    /// Waits until all changes so far are on disk, or writing them has failed. Returns false if they are in memory
    /// only.
    pub async fn flushed(&self) -> bool {
        while let Some(written) = self.flush() {
            if let Ok(durable) = written.await {
                return durable;
            }
            // The actor ended before it had written the entry. Its next instance writes the whole state.
        }
        false
    }
}

/// Returns the saved state and its open file. There is no file if the disk is full, or if a file that was set aside
/// can't be replaced yet.
fn read_state(
    directory: &StateDirectory,
    limits: HistoryLimits,
    now_ms: i64,
    split: SplitSnapshot,
) -> Result<(Journal, Option<JournalFile>), StoreError> {
    // After a disk error, the last run may have renamed the file without creating a new one.
    if let Some(outdated) = directory.read_set_aside(limits, split) {
        let mut journal = salvage(outdated, limits);
        journal.set_value(origin::OUTDATED_AT.to_owned(), Some(now_ms.to_string()));
        let file = directory.rewrite(&journal.all_rows(), &directory.open_latest_read_only()).ok();
        return Ok((journal, file));
    }

    let is_lost = directory.has_lost_journal();
    let file = match directory.open() {
        Err(StoreError::Io(error)) if is_full(&error) => {
            // Opening a database writes to it. `inspect` reads it without doing so.
            let Ok(journal) = inspect::contents(&directory.path.join(FILE), limits) else {
                return Err(StoreError::Io(error));
            };
            log_unwritable(&StoreError::Io(error), &directory.set_aside(now_ms));
            return Ok((journal, None));
        }
        opened => opened?,
    };

    let mut journal = if is_lost { journal_after_damage(limits, now_ms) } else { Journal::new(limits) };
    file.read(&mut journal)?;
    Ok((journal, Some(file)))
}

/// The empty journal that replaces a damaged one.
fn journal_after_damage(limits: HistoryLimits, now_ms: i64) -> Journal {
    let mut journal = Journal::new(limits);
    journal.set_value(origin::DAMAGED_AT.to_owned(), Some(now_ms.to_string()));
    journal
}

/// Takes the values and the pause from a file that was set aside. Its attempts and provider steps may have ended
/// since, but expiry dates and a pause are better than none.
fn salvage(outdated: Journal, limits: HistoryLimits) -> Journal {
    tracing::warn!(
        "the journal could not be written before the last stop; expiry dates and any pause are recovered from the \
         last journal file"
    );

    let mut journal = Journal::new(limits);
    journal.values = outdated.values;
    journal.paused = outdated.paused;
    journal
}

/// Sets an unusable file aside and creates an empty one. Returns `None` if that fails too; it is then retried later.
fn start_over(directory: &StateDirectory, error: &StoreError, now_ms: i64) -> Option<JournalFile> {
    let old_file_note = directory.set_aside(now_ms);
    tracing::error!(
        "the journal in {} cannot be used: {}; {old_file_note}; servers will be discovered again, and an earlier \
         pause is lost",
        directory.path.display(),
        chain(error)
    );

    let log_failure = |error: &StoreError| {
        tracing::error!("could not create a new journal: {}; the state is kept in memory only", chain(error));
    };
    directory.open().inspect_err(log_failure).ok()
}

/// A host whose saved state can't be read. The host is marked as failed, so that an operator sees it.
fn unreadable_server(host: Identity, steps: Ledger, now_ms: i64) -> RestoredServer {
    let server = server_awaiting_operator(None, now_ms);
    RestoredServer { host, server, interrupted: None, material: None, steps: Some(steps) }
}

/// Collects what is needed to continue with each host after a start, with its secrets decrypted.
fn restored_state(
    journal: &Journal,
    mut interrupted: BTreeMap<Identity, InterruptedAttempt>,
    seal: Option<&Seal>,
    now_ms: i64,
) -> RestoredState {
    let records = journal.steps.iter();
    let mut ledgers: BTreeMap<Identity, Ledger> = records
        .map(|(host, records)| (host.clone(), decode_ledger(records.values(), host.as_str(), seal)))
        .collect();

    let mut hosts = Vec::new();
    for (host, server) in journal.servers() {
        let needs_material = server.unfinished == Some(Unfinished::Configure);
        let material = match (journal.material(host), seal) {
            (Some(sealed), Some(seal)) if needs_material => seal.decrypt(host.as_str(), sealed),
            _ => None,
        };

        hosts.push(RestoredServer {
            host: host.clone(),
            server: server.clone(),
            interrupted: interrupted.remove(host),
            material,
            steps: ledgers.remove(host),
        });
    }

    // These hosts may already use the results of their provider steps, so don't undo anything without an
    // operator.
    let (unreadable, hosts_with_only_steps): (Vec<_>, Vec<_>) =
        ledgers.into_iter().partition(|(host, _)| journal.is_unreadable(host));
    hosts.extend(unreadable.into_iter().map(|(host, steps)| unreadable_server(host, steps, now_ms)));

    let paused = journal.paused.clone();
    RestoredState { hosts, paused, hosts_with_only_steps, next_attempt_id: journal.next_attempt_id() }
}
