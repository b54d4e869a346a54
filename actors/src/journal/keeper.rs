//! [`JournalKeeper`] is the actor that writes the journal to disk. Callers of [`JournalHandle`] change the state in
//! memory and queue their entries, and the actor commits them in batches on its own thread. A waiting caller is told
//! that its entry is durable only after the commit.
//!
//! After a disk error, the journal continues in memory until the actor can write all of it to a new file. A
//! supervisor replaces an actor that blocks, so each instance of the actor has a *generation*, and only the latest
//! generation writes. A replacement also writes a new file, because a batch may have been lost with its
//! predecessor.

use parking_lot::MutexGuard;
use std::time::Duration;

use actix::{Actor, AsyncContext as _, Context, Handler};
use quartermaster_common::supervise::{ChildSpec, ExitNotice, RestartPolicy};
use quartermaster_common::text::chain;
use tokio::time::Instant;

use super::reader::JournalReader;
use super::store::{JournalFile, StoreError};
use super::{JournalHandle, JournalState, RowChange};
use crate::metrics::Recorder;

/// Mailbox capacity. One wake-up is enough, however many entries there are.
const MAILBOX: usize = 4;
/// How long to collect entries for one commit when a caller is waiting.
const GATHER_FOR: Duration = Duration::from_millis(2);
/// The shortest time between the starts of two commits for callers. A commit costs far more than its entries.
const COMMIT_GAP: Duration = Duration::from_millis(10);
/// Commit interval for entries that no caller is waiting for.
const FLUSH_EVERY: Duration = Duration::from_millis(250);
/// After a disk error, each commit tries a new file. A large state takes long to write, so the next attempt
/// waits for this multiple of that time.
const REWRITE_BACKOFF_FACTOR: u32 = 10;
/// How often failures to write a new file are logged and counted. Also the longest wait between two tries.
const REPORT_EVERY: Duration = Duration::from_secs(30);

pub struct JournalKeeper {
    journal: JournalHandle,
    recorder: Recorder,
    /// Returns the Unix time in milliseconds, for the name of a file that is set aside (renamed) after an error.
    wall_ms: fn() -> i64,
    /// `None` while there is no usable file. Each commit then tries to write a new one.
    file: Option<JournalFile>,
    generation: u64,
    is_commit_scheduled: bool,
    last_commit: Instant,
    next_rewrite: Instant,
    /// The earliest time at which another failure to write a new file is reported.
    next_report: Instant,
    /// Tells the supervisor that the actor has ended, when it is dropped.
    _notice: ExitNotice,
}

impl JournalHandle {
    /// The supervised actor: restarted at once after the first failure, then with exponential backoff, without a
    /// limit.
    pub fn owned(&self, recorder: &Recorder, wall_ms: fn() -> i64) -> ChildSpec<JournalKeeper> {
        let journal = self.clone();
        let recorder = recorder.clone();

        ChildSpec::new(self.slot().clone(), RestartPolicy::standard().at_once(), move |notice| {
            JournalKeeper {
                journal: journal.clone(),
                recorder: recorder.clone(),
                wall_ms,
                file: None,
                generation: 0,
                is_commit_scheduled: false,
                last_commit: Instant::now(),
                next_rewrite: Instant::now(),
                next_report: Instant::now(),
                _notice: notice,
            }
        })
    }
}

impl JournalKeeper {
    /// Locks the state, and moves all waiting callers to the batch that is about to be written.
    ///
    /// Returns `None` if this instance was replaced while it was blocked. A replaced instance must not change
    /// anything.
    fn begin_batch(&self) -> Option<MutexGuard<'_, JournalState>> {
        let mut state = self.journal.lock();
        if state.generation != self.generation {
            return None;
        }

        let mut waiters = std::mem::take(&mut state.waiters);
        state.batch_waiters.append(&mut waiters);
        Some(state)
    }

    /// Tells the callers that wait for the batch whether their entries are on disk.
    fn end_batch(&self, is_durable: bool) {
        let waiters = {
            let mut state = self.journal.lock();
            if state.generation != self.generation {
                return;
            }
            state.has_failed = !is_durable;
            std::mem::take(&mut state.batch_waiters)
        };

        for waiter in waiters {
            // The caller may have stopped waiting.
            let _ = waiter.send(is_durable);
        }
    }

    /// Writes all queued entries, or the whole state if there is no open file.
    fn commit(&mut self) {
        self.is_commit_scheduled = false;
        let Some(file) = &self.file else { return self.rewrite() };

        let writes = self.begin_batch().map(|mut state| {
            let writes = std::mem::take(&mut state.queue);
            // Callers may be waiting because the queue was full.
            self.journal.publish_room(&state);
            writes
        });
        let Some(writes) = writes else {
            // The file now belongs to the new instance.
            self.file = None;
            return;
        };

        if writes.is_empty() {
            return self.end_batch(true);
        }

        let began = Instant::now();
        self.last_commit = began;
        match file.write(&writes) {
            Ok(()) => {
                self.recorder.journal_committed(writes.len(), began.elapsed());
                self.release_written_rows(&writes);
                self.end_batch(true);
            }
            Err(error) => self.handle_disk_error(&error.into()),
        }
    }

    /// Frees the memory of the written facts, details and finished attempts, which are read from the file from now
    /// on.
    fn release_written_rows(&self, writes: &[RowChange]) {
        self.change_if_current(|state| state.journal.release_written_rows(writes));
    }

    /// Changes the state, unless this instance has been replaced.
    fn change_if_current(&self, change: impl FnOnce(&mut JournalState)) {
        let mut state = self.journal.lock();
        if state.generation == self.generation {
            change(&mut state);
        }
    }

    /// Replaces the reader. The previous file is closed after the lock is released, because closing writes to the
    /// disk.
    fn set_reader(&self, mut file: JournalReader) {
        self.change_if_current(|state| std::mem::swap(&mut state.reader, &mut file));
    }

    /// Switches to memory only. Returns false if this instance has been replaced.
    fn continue_in_memory(&mut self) -> bool {
        self.file = None;
        let Some(mut state) = self.begin_batch() else { return false };
        // Stop queuing changes. A new file gets the whole state instead.
        state.is_queueing = false;
        state.queue.clear();
        self.journal.publish_room(&state);
        drop(state);

        self.end_batch(false);
        true
    }

    /// Handles a disk error: continues in memory, and renames the old file, because it is no longer up to
    /// date.
    fn handle_disk_error(&mut self, error: &StoreError) {
        let is_current = self.continue_in_memory();
        if !is_current {
            return;
        }

        self.report(error);
        if let Some(directory) = &self.journal.directory {
            // After an error, the database refuses reads too, so the file has to be opened again.
            self.set_reader(JournalReader::Closed);
            log_unwritable(error, &directory.set_aside((self.wall_ms)()));
            self.set_reader(directory.open_latest_read_only());
        }
    }

    fn report(&mut self, error: &StoreError) {
        self.recorder.journal_failed(&chain(error));
        self.next_report = Instant::now() + REPORT_EVERY;
    }

    /// Writes the whole state to a new file, after a disk error, or if an earlier instance of this actor
    /// ended before it had written its batch.
    fn rewrite(&mut self) {
        let began = Instant::now();
        if began < self.next_rewrite {
            self.continue_in_memory();
            return;
        }
        let Some(directory) = &self.journal.directory else { return };

        let mut reader = self.journal.lock().reader.clone();
        if !matches!(reader, JournalReader::Open(_)) {
            reader = directory.open_latest_read_only();
            self.set_reader(reader.clone());
        }

        let writes = self.begin_batch().map(|mut state| {
            // Load the details and attempts that only the old file has, so that `all_rows` includes them.
            state.journal.reload(&reader);
            // Queue changes again from here on. Callers are only told of success by `end_batch`.
            state.is_queueing = true;
            state.queue.clear();
            state.journal.all_rows()
        });
        let Some(writes) = writes else { return };

        let rewritten = directory.rewrite(&writes, &reader);
        self.next_rewrite = Instant::now() + (began.elapsed() * REWRITE_BACKOFF_FACTOR).min(REPORT_EVERY);
        match rewritten {
            Ok(file) => {
                self.set_reader(JournalReader::of(Some(&file)));
                self.release_written_rows(&writes);
                self.file = Some(file);
                self.end_batch(true);
                self.recorder.journal_durable(true);
                tracing::warn!(
                    entries = writes.len(),
                    "the journal is being saved to disk again, in a new file"
                );
            }
            Err(error) => {
                let is_current = self.continue_in_memory();
                if is_current && began >= self.next_report {
                    self.report(&error);
                }
            }
        }
    }
}

/// Logs that the journal can't be written.
pub(super) fn log_unwritable(error: &StoreError, old_file_note: &str) {
    tracing::error!(
        "the journal in `state_dir` cannot be written: {}; {old_file_note}; provisioning continues with the \
         state in memory until a new file can be written",
        chain(error)
    );
}

impl Actor for JournalKeeper {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX);

        {
            let mut state = self.journal.lock();
            state.generation += 1;
            self.generation = state.generation;
            // Only the first instance finds a file here. A later one writes a new file, because a batch may
            // have been lost with its predecessor.
            self.file = state.file.take();

            // Take over the callers of an earlier instance that ended before it had written its batch.
            let mut waiters = std::mem::take(&mut state.batch_waiters);
            state.waiters.append(&mut waiters);
        }

        self.recorder.journal_durable(self.file.is_some());
        if self.journal.directory.is_none() {
            return;
        }

        self.commit();
        ctx.run_interval(FLUSH_EVERY, |me, _| me.commit());
    }

    fn stopped(&mut self, _: &mut Self::Context) {
        // After a panic, the next instance writes the whole state.
        if !std::thread::panicking() {
            self.next_rewrite = Instant::now();
            self.commit();
            // A database that is still open when the process ends needs a repair.
            if self.journal.directory.is_some() {
                self.set_reader(JournalReader::Closed);
            }
        }
    }
}

/// Wakes the actor up because there are entries to write.
#[derive(Debug, actix::Message)]
#[rtype(result = "()")]
pub(super) struct WritesDue;

impl Handler<WritesDue> for JournalKeeper {
    type Result = ();

    fn handle(&mut self, _: WritesDue, ctx: &mut Self::Context) {
        if !self.is_commit_scheduled {
            self.is_commit_scheduled = true;
            let delay = COMMIT_GAP.saturating_sub(self.last_commit.elapsed()).max(GATHER_FOR);
            ctx.run_later(delay, |me, _| me.commit());
        }
    }
}

quartermaster_common::supervised!(JournalKeeper);
