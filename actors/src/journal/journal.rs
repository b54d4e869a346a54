//! The in-memory state of the journal, without I/O. Callers change it through `JournalHandle::change`. Each change also
//! queues [`RowChange`]s for `keeper.rs` to write, and replaying these rows restores the same state.
//!
//! A provisioning attempt records its *intent* before each request that changes its host, so that the next process
//! knows what may have happened. *Material* is the encrypted input of the `configure` request, which is kept for as
//! long as the request may have to be sent again.
//!
//! Provider steps are recorded so that they can be undone. An attempt is recorded as lost if its actor or the
//! process ended before the attempt had a result.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_proto::choria::identity::Identity;

use super::attempts::{AttemptHistory, AttemptRecord, ExplainedAttempt, HistoryLimits};
use super::entry::{AttemptStarted, Intent, SavedServer, Unfinished};
use super::value::StoredValue;
use crate::model::{AttemptResult, PausedBy};

/// Once this step is about to start, the host may be configured.
const CONFIGURE: &str = "configure";
/// Error of a step that may have been executed.
const NO_REPLY: &str = "no reply was recorded";
/// The last step of an attempt.
const RESTART: &str = "restart";

/// A change of the file, or a row that was read from it. Texts are JSON, and `None` deletes a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RowChange {
    /// An entry of a running attempt. `number` is its position within the attempt, from 0.
    Entry { attempt_id: u64, number: u32, text: String },
    /// Deletes the entries of a finished attempt. `entries` is their number.
    DropEntries { attempt_id: u64, entries: u32 },
    /// What is known of a host.
    Server { host: Identity, text: Option<String> },
    /// A finished attempt.
    Attempt { attempt_id: u64, host: Identity, text: String },
    /// Deletes an attempt.
    DropAttempt { attempt_id: u64 },
    /// The encrypted input of `configure` for a host.
    Material { host: Identity, sealed: Option<Vec<u8>> },
    /// A record of a provider step, with its secrets encrypted. `number` is its position among the host's,
    /// from 0.
    Step { host: Identity, number: u32, text: String },
    /// Deletes the records of the host's provider steps. `entries` is their number.
    DropSteps { host: Identity, entries: u32 },
    /// A value that another module stores under a key of its choice.
    Value { key: String, text: Option<Arc<str>> },
    /// The encrypted facts of a host.
    Facts { host: Identity, sealed: Option<Arc<[u8]>> },
    /// The operator's pause of provisioning.
    Pause(Option<String>),
    /// A copy of a row that can't be read. The copy is kept even if the row itself is overwritten.
    Unreadable { table: String, key: String, text: String },
}

impl RowChange {
    fn is_server(&self, name: &Identity) -> bool {
        matches!(self, Self::Server { host, .. } if host == name)
    }
}

/// The stored form of an entry of a running attempt.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(tag = "entry", rename_all = "snake_case")]
enum AttemptEntry {
    Started { host: Identity, started: AttemptStarted },
    Intended(Intent),
    Done { step: String },
}

/// A running attempt.
#[derive(Debug, Clone)]
pub(super) struct OpenAttempt {
    pub(super) host: Identity,
    started: AttemptStarted,
    /// The last step that was about to change the host.
    intent: Option<Intent>,
    /// The last such step that the host has confirmed.
    confirmed_step: Option<String>,
    /// The attempt's entries as they are stored.
    stored_entries: Vec<String>,
    /// One of the attempt's stored entries could not be parsed at startup, so its progress is uncertain.
    has_unreadable_entry: bool,
}

impl OpenAttempt {
    /// What the next attempt would have to finish if the instance ended now.
    fn unfinished(&self) -> Option<Unfinished> {
        let is_confirmed = |step: &str| self.confirmed_step.as_deref() == Some(step);
        match self.intent.as_ref().map(|intent| intent.step.as_str()) {
            Some(CONFIGURE) if is_confirmed(CONFIGURE) => Some(Unfinished::Restart),
            Some(CONFIGURE) => Some(Unfinished::Configure),
            Some(RESTART) => Some(Unfinished::Restarted),
            // The unreadable entry may have been the intent to configure.
            _ if self.has_unreadable_entry => Some(Unfinished::Configure),
            // This attempt has not changed the host yet, so what an earlier one left still applies.
            _ => self.started.server.unfinished,
        }
    }

    /// `stopped_part` names the instance or task that stopped, for the error message.
    fn record_as_lost(&self, attempt_id: u64, stopped_part: &str) -> AttemptRecord {
        let intent = self.intent.as_ref();
        let mut steps = intent.map_or_default(|intent| intent.steps.clone());
        if let Some(intent) = intent
            && let Some(last) = steps.last_mut()
            && self.confirmed_step.as_ref() != Some(&intent.step)
        {
            last.error.get_or_insert_with(|| NO_REPLY.to_owned());
        }

        // Steps are only recorded once the first one is about to change the host.
        let unknown = if intent.is_none() { "; its completed steps were not recorded" } else { "" };
        let last_ms = intent.map_or(self.started.at_ms, |intent| intent.at_ms);
        AttemptRecord {
            attempt: self.started.attempt,
            attempt_id,
            began_ms: self.started.at_ms,
            took_ms: u64::try_from(last_ms.saturating_sub(self.started.at_ms)).unwrap_or(0),
            ending: AttemptResult::Lost,
            cause: None,
            error: Some(format!("{stopped_part} stopped during the provisioning attempt{unknown}")),
            steps,
            helper: intent.and_then(|intent| intent.helper.clone()),
        }
    }
}

/// A host's attempt that was interrupted by the end of the instance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterruptedAttempt {
    /// The last step that was about to change the host, and when (Unix milliseconds).
    pub last_change: Option<(String, i64)>,
}

/// The state of the journal.
#[derive(Debug, Default)]
pub struct Journal {
    /// The saved part of the roster: the state and the failures of each server.
    pub(super) servers: BTreeMap<Identity, SavedServer>,
    /// The running attempts, by number. `history` has the finished ones.
    pub(super) open_attempts: BTreeMap<u64, OpenAttempt>,
    materials: BTreeMap<Identity, Vec<u8>>,
    pub(super) history: AttemptHistory,
    /// The encoded records of each host's provider steps, by position, until the steps are finished or
    /// undone.
    pub(super) steps: BTreeMap<Identity, BTreeMap<u32, String>>,
    /// What other modules store by key, as JSON. The values include the *details*: what each server has reported
    /// and was sent.
    pub(super) values: BTreeMap<String, StoredValue>,
    /// The encrypted facts that are not in the file yet. `None` is a deletion.
    pub(super) unwritten_facts: BTreeMap<Identity, Option<Arc<[u8]>>>,
    /// How many bytes of details may be written before their size is checked.
    pub(super) details_bytes_until_check: usize,
    pub(super) paused: Option<PausedBy>,
    /// The highest attempt number that has been used.
    last_attempt_id: u64,
    /// Rows that can't be read and are still in their own tables. A new file gets them, too.
    pub(super) unreadable: Vec<RowChange>,
    /// Copies of all rows that ever were unreadable, by table and key. Unlike `unreadable`, they outlast the row.
    pub(super) copies: BTreeMap<(String, String), String>,
    /// Changes that are not in the file yet.
    pub(super) writes: Vec<RowChange>,
}

impl Journal {
    pub fn new(limits: HistoryLimits) -> Self {
        Self { history: AttemptHistory::new(limits), ..Self::default() }
    }

    /// Returns and clears the changes to write to the file.
    pub(super) fn take_writes(&mut self) -> Vec<RowChange> {
        std::mem::take(&mut self.writes)
    }

    /// The first unused attempt ID.
    pub const fn next_attempt_id(&self) -> u64 {
        self.last_attempt_id.saturating_add(1)
    }

    /// All saved hosts.
    pub fn servers(&self) -> impl Iterator<Item = (&Identity, &SavedServer)> {
        self.servers.iter()
    }

    /// True if the host is saved, but can't be read.
    pub fn is_unreadable(&self, host: &Identity) -> bool {
        self.unreadable.iter().any(|row| row.is_server(host))
    }

    /// The encrypted input of `configure` for this host.
    pub fn material(&self, host: &Identity) -> Option<&[u8]> {
        self.materials.get(host).map(Vec::as_slice)
    }

    /// Records the start of an attempt.
    pub fn start_attempt(&mut self, host: Identity, started: AttemptStarted) {
        let attempt_id = started.attempt_id;
        self.last_attempt_id = self.last_attempt_id.max(attempt_id);

        let entry = AttemptEntry::Started { host: host.clone(), started: started.clone() };
        let open = OpenAttempt {
            host,
            started,
            intent: None,
            confirmed_step: None,
            stored_entries: Vec::new(),
            has_unreadable_entry: false,
        };
        self.open_attempts.insert(attempt_id, open);
        self.append_entry(attempt_id, entry);
    }

    /// Records that an attempt is about to execute a step that changes the host. `material` is the encrypted input
    /// of `configure`, so that it can be sent again if the reply is lost.
    pub fn record_intent(&mut self, attempt_id: u64, intent: Intent, material: Option<Vec<u8>>) {
        if let Some(material) = material
            && let Some(open) = self.open_attempts.get(&attempt_id)
        {
            self.materials.insert(open.host.clone(), material.clone());
            self.writes.push(RowChange::Material { host: open.host.clone(), sealed: Some(material) });
        }
        self.append_entry(attempt_id, AttemptEntry::Intended(intent));
    }

    /// Records that the host confirmed a step that changes it.
    pub(crate) fn confirm(&mut self, attempt_id: u64, step: &str) {
        self.append_entry(attempt_id, AttemptEntry::Done { step: step.to_owned() });
    }

    /// Records the end of an attempt, and what is known of the host now; `None` if there is nothing to save.
    pub(crate) fn end_attempt(
        &mut self,
        host: Identity,
        attempt: impl Into<ExplainedAttempt>,
        server: Option<SavedServer>,
        now_ms: i64,
    ) {
        let attempt = attempt.into();
        self.drop_attempt(attempt.record.attempt_id);
        self.add_attempt(&host, &attempt, now_ms);
        self.save(host, server);
    }

    /// Records that an attempt was lost because its actor ended unexpectedly.
    pub(crate) fn lose_attempt(
        &mut self,
        host: Identity,
        attempt_id: u64,
        server: Option<SavedServer>,
        now_ms: i64,
    ) {
        if let Some(open) = self.drop_attempt(attempt_id) {
            self.add_attempt(&host, &open.record_as_lost(attempt_id, "an internal task").into(), now_ms);
        }
        self.save(host, server);
    }

    /// Removes an attempt whose host never answered, without adding it to the history. Also removes the host's saved
    /// state and material.
    pub(crate) fn drop_unanswered_attempt(&mut self, host: Identity, attempt_id: u64) {
        self.drop_attempt(attempt_id);
        self.save(host, None);
    }

    /// Saves what is known of a host now; `None` deletes its row. Either replaces an unreadable row of the host. The
    /// material is deleted too, unless `configure` may have to be sent again.
    pub fn save(&mut self, host: Identity, server: Option<SavedServer>) {
        let needs_material =
            server.as_ref().is_some_and(|server| server.unfinished == Some(Unfinished::Configure));
        if !needs_material && self.materials.remove(&host).is_some() {
            self.writes.push(RowChange::Material { host: host.clone(), sealed: None });
        }

        let count_before = self.unreadable.len();
        self.unreadable.retain(|row| !row.is_server(&host));
        let was_unreadable = self.unreadable.len() < count_before;

        if let Some(server) = server {
            self.writes.push(RowChange::Server { host: host.clone(), text: to_json(&server) });
            self.servers.insert(host, server);
        } else {
            let was_saved = self.servers.remove(&host).is_some();
            if was_saved || was_unreadable {
                self.writes.push(RowChange::Server { host, text: None });
            }
        }
    }

    /// Records a provider step, before or after its execution. Its secrets are already encrypted.
    pub(crate) fn add_step(&mut self, host: Identity, text: String) {
        let records = self.steps.entry(host.clone()).or_default();
        let number = next_step_position(records);
        records.insert(number, text.clone());
        self.writes.push(RowChange::Step { host, number, text });
    }

    /// Records that the provider steps of a host are finished or undone.
    pub(crate) fn drop_steps(&mut self, host: &Identity) {
        if let Some(records) = self.steps.remove(host) {
            self.writes
                .push(RowChange::DropSteps { host: host.clone(), entries: next_step_position(&records) });
        }
    }

    /// Removes a host and its history. Returns true if it had a history.
    pub fn forget(&mut self, host: &Identity) -> bool {
        let removed_ids = self.history.forget(host);
        let had_history = !removed_ids.is_empty();
        self.writes.extend(removed_ids.into_iter().map(|attempt_id| RowChange::DropAttempt { attempt_id }));

        let open = self.open_attempts.iter().filter(|(_, open)| open.host == *host);
        for attempt_id in open.map(|(attempt_id, _)| *attempt_id).collect::<Vec<_>>() {
            self.drop_attempt(attempt_id);
        }

        self.drop_steps(host);
        self.forget_details(host);
        self.save(host.clone(), None);
        had_history
    }

    /// Saves an operator's pause, or its end.
    pub fn pause(&mut self, pause: Option<PausedBy>) {
        self.unreadable.retain(|row| !matches!(row, RowChange::Pause(_)));
        self.writes.push(RowChange::Pause(pause.as_ref().and_then(to_json)));
        self.paused = pause;
    }

    /// Stores a JSON text under this key. `None` deletes the value.
    pub(crate) fn set_value(&mut self, key: String, text: Option<String>) {
        let value = text.map(|text| StoredValue::new(&key, text.into()));
        self.set_stored_value(key, value);
    }

    /// Like [`Self::set_value`], for a value whose memory the caller may share, as a server's record does with its
    /// snapshot. An unchanged value is not written.
    pub(super) fn set_stored_value(&mut self, key: String, value: Option<StoredValue>) {
        if self.values.get(&key) != value.as_ref() {
            let text = value.as_ref().and_then(StoredValue::text);
            self.writes.push(RowChange::Value { key: key.clone(), text });
        }

        match value {
            Some(value) => self.values.insert(key, value),
            None => self.values.remove(&key),
        };
    }

    fn drop_attempt(&mut self, attempt_id: u64) -> Option<OpenAttempt> {
        let open = self.open_attempts.remove(&attempt_id)?;
        let entries = u32::try_from(open.stored_entries.len()).unwrap_or(u32::MAX);
        self.writes.push(RowChange::DropEntries { attempt_id, entries });
        Some(open)
    }

    /// Appends an entry to a running attempt.
    fn append_entry(&mut self, attempt_id: u64, entry: AttemptEntry) {
        // Ignore entries of attempts that have ended or never started.
        let Some(open) = self.open_attempts.get_mut(&attempt_id) else { return };
        let Some(text) = to_json(&entry) else { return };

        let number = u32::try_from(open.stored_entries.len()).unwrap_or(u32::MAX);
        open.stored_entries.push(text.clone());

        match entry {
            AttemptEntry::Started { .. } => {}
            AttemptEntry::Intended(intent) => open.intent = Some(intent),
            AttemptEntry::Done { step } => {
                // A confirmed `configure` is never sent again, so its input is no longer needed.
                if step == CONFIGURE && self.materials.remove(&open.host).is_some() {
                    self.writes.push(RowChange::Material { host: open.host.clone(), sealed: None });
                }
                open.confirmed_step = Some(step);
            }
        }
        self.writes.push(RowChange::Entry { attempt_id, number, text });
    }

    fn add_attempt(&mut self, host: &Identity, explained: &ExplainedAttempt, now_ms: i64) {
        let attempt = &explained.record;
        self.last_attempt_id = self.last_attempt_id.max(attempt.attempt_id);
        let removed_ids = self.history.add(host, explained, now_ms);

        if let Some(text) = self.history.json_in_memory(attempt.attempt_id) {
            self.writes.push(RowChange::Attempt {
                attempt_id: attempt.attempt_id,
                host: host.clone(),
                text: text.to_owned(),
            });
        }
        self.writes.extend(removed_ids.into_iter().map(|attempt_id| RowChange::DropAttempt { attempt_id }));
    }

    /// Restores a row from the file. Returns an error if it can't be read. What the row describes then counts as
    /// unknown, never as not done.
    pub(super) fn restore(&mut self, row: RowChange) -> Result<(), String> {
        let restored = self.load_row(&row);
        // The rows are already in the file.
        self.writes.clear();
        if restored.is_err() {
            self.unreadable.push(row);
        }
        restored
    }

    fn load_row(&mut self, row: &RowChange) -> Result<(), String> {
        match row {
            RowChange::Entry { attempt_id, text, .. } => self.read_attempt_entry(*attempt_id, text)?,
            RowChange::Server { host, text: Some(text) } => {
                self.servers.insert(host.clone(), parse("the state of a server", text)?);
            }
            RowChange::Attempt { attempt_id, host, text } => {
                self.last_attempt_id = self.last_attempt_id.max(*attempt_id);
                let attempt: AttemptRecord = parse("the record of a finished provisioning attempt", text)?;
                // Unlike `add`, this applies no limits. `expire` does that once all rows are read.
                self.history.put(host, *attempt_id, &attempt, text.clone());
            }
            RowChange::Material { host, sealed: Some(sealed) } => {
                self.materials.insert(host.clone(), sealed.clone());
            }
            RowChange::Step { host, number, text } => {
                self.steps.entry(host.clone()).or_default().insert(*number, text.clone());
            }
            RowChange::Pause(Some(text)) => {
                // This default pause remains if the row can't be parsed, so that the instance stays paused.
                let why =
                    "the pause record in the journal cannot be read, so provisioning stays paused".to_owned();
                self.paused = Some(PausedBy { who: "unknown".to_owned(), why, since: 0, automatic: false });
                self.paused = Some(parse("the pause record", text)?);
            }
            RowChange::Value { key, text: Some(text) } => {
                self.values.insert(key.clone(), StoredValue::new(key, Arc::clone(text)));
            }
            RowChange::Value { key, text: None } => drop(self.values.remove(key)),
            RowChange::Unreadable { table, key, text } => {
                self.copies.insert((table.clone(), key.clone()), text.clone());
            }
            RowChange::DropEntries { .. }
            | RowChange::DropAttempt { .. }
            | RowChange::DropSteps { .. }
            | RowChange::Facts { .. }
            | RowChange::Server { text: None, .. }
            | RowChange::Material { sealed: None, .. }
            | RowChange::Pause(None) => {}
        }
        Ok(())
    }

    fn read_attempt_entry(&mut self, attempt_id: u64, text: &str) -> Result<(), String> {
        self.last_attempt_id = self.last_attempt_id.max(attempt_id);

        match parse("the record of a provisioning attempt in progress", text) {
            Ok(AttemptEntry::Started { host, started }) => self.start_attempt(host, started),
            Ok(_) if !self.open_attempts.contains_key(&attempt_id) => {
                return Err("the start record of this provisioning attempt cannot be read".to_owned());
            }
            Ok(entry) => self.append_entry(attempt_id, entry),
            Err(why) => {
                if let Some(open) = self.open_attempts.get_mut(&attempt_id) {
                    open.stored_entries.push(text.to_owned());
                    open.has_unreadable_entry = true;
                }
                return Err(why);
            }
        }
        Ok(())
    }

    /// Removes the oldest finished attempts, as far as they exceed the limits on age, total number and size.
    pub(super) fn expire(&mut self, now_ms: i64) {
        let removed_ids = self.history.expire(now_ms);
        self.writes.extend(removed_ids.into_iter().map(|attempt_id| RowChange::DropAttempt { attempt_id }));
    }

    /// The whole state, to write to an empty file. Rows that are only on disk, such as facts, are not included.
    pub(super) fn all_rows(&self) -> Vec<RowChange> {
        let values = self.values.iter();
        let values = values.map(|(key, value)| RowChange::Value { key: key.clone(), text: value.text() });
        values.chain(self.rows_except_values()).collect()
    }

    pub(super) fn rows_except_values(&self) -> Vec<RowChange> {
        let mut writes = Vec::new();
        for (attempt_id, open) in &self.open_attempts {
            for (number, text) in (0..).zip(&open.stored_entries) {
                writes.push(RowChange::Entry { attempt_id: *attempt_id, number, text: text.clone() });
            }
        }

        for (host, server) in &self.servers {
            writes.push(RowChange::Server { host: host.clone(), text: to_json(server) });
        }
        for (attempt_id, host, json) in self.history.all_in_memory() {
            writes.push(RowChange::Attempt { attempt_id, host: host.clone(), text: json.to_owned() });
        }
        for (host, sealed) in &self.materials {
            writes.push(RowChange::Material { host: host.clone(), sealed: Some(sealed.clone()) });
        }

        for (host, records) in &self.steps {
            for (number, text) in records {
                writes.push(RowChange::Step { host: host.clone(), number: *number, text: text.clone() });
            }
        }
        for (host, sealed) in &self.unwritten_facts {
            writes.push(RowChange::Facts { host: host.clone(), sealed: sealed.clone() });
        }
        for ((table, key), text) in &self.copies {
            writes.push(RowChange::Unreadable { table: table.clone(), key: key.clone(), text: text.clone() });
        }

        writes.push(RowChange::Pause(self.paused.as_ref().and_then(to_json)));
        // These come last, so that an unreadable pause row overwrites the default pause that was substituted for
        // it.
        writes.extend(self.unreadable.iter().cloned());
        writes
    }

    /// Ends the attempts that were running when the instance ended.
    ///
    /// Each is recorded as lost, and the host's saved state says what the next attempt has to finish. Returns the
    /// interrupted attempts by host.
    pub(crate) fn interrupt_attempts(&mut self, now_ms: i64) -> BTreeMap<Identity, InterruptedAttempt> {
        // The unreadable rows of these attempts needn't be kept any longer. `unfinished` takes them into account
        // through `has_unreadable_entry`, and they are deleted with their attempt.
        let is_open = |attempt_id: &u64| self.open_attempts.contains_key(attempt_id);
        self.unreadable
            .retain(|row| !matches!(row, RowChange::Entry { attempt_id, .. } if is_open(attempt_id)));

        let mut interrupted = BTreeMap::new();
        for attempt_id in self.open_attempts.keys().copied().collect::<Vec<_>>() {
            let Some(open) = self.drop_attempt(attempt_id) else { continue };
            let unfinished = open.unfinished();
            let attempt = open.record_as_lost(attempt_id, "the instance");
            let OpenAttempt { host, started: AttemptStarted { mut server, .. }, intent, .. } = open;
            self.add_attempt(&host, &attempt.into(), now_ms);

            // Counted apart from `failures`, because a lost attempt doesn't lengthen the retry delay.
            server.history.lost = server.history.lost.saturating_add(1);
            server.unfinished = unfinished;
            self.save(host.clone(), Some(server));

            let last_change = intent.map(|intent| (intent.step, intent.at_ms));
            interrupted.insert(host, InterruptedAttempt { last_change });
        }
        interrupted
    }
}

/// The number of a host's provider step records, which is also the position of the next one. It follows from the last
/// position, so that it includes records that could not be read.
fn next_step_position(records: &BTreeMap<u32, String>) -> u32 {
    records.last_key_value().map_or(0, |(last, _)| last.saturating_add(1))
}

fn to_json(value: &impl serde::Serialize) -> Option<String> {
    // These types contain only strings and numbers, so this can't fail.
    serde_json::to_string(value).ok()
}

fn parse<T: serde::de::DeserializeOwned>(what: &str, text: &str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| format!("{what} cannot be read: {error}"))
}
