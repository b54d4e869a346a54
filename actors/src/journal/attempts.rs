//! The history of finished provisioning attempts, which the journal stores and operators read. The history always stays
//! within [`HistoryLimits`] on number, size and age.
//!
//! The key of an attempt is a number that is unique across all hosts. An attempt counts as *lost* if the process or its
//! actor ended during the attempt. Methods that remove attempts return their numbers, so that the caller can delete
//! them on disk too.

use std::collections::{BTreeMap, HashMap};

use quartermaster_proto::choria::identity::Identity;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::AttemptResult;
use crate::model::shutdowns::HostShutdown;

/// One attempt to provision a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttemptRecord {
    /// Number of the attempt, starting at 1 after each success. Only failed and lost attempts increase it.
    pub attempt: u32,
    /// Number of the provisioning attempt, unique within the instance.
    #[serde(rename = "cycle")]
    pub attempt_id: u64,
    /// Start time, as Unix time in milliseconds.
    pub began_ms: i64,
    /// Duration in milliseconds. For an attempt in progress, the time so far.
    pub took_ms: u64,
    /// Result of the attempt.
    pub ending: AttemptResult,
    /// Cause of the failure, one of a fixed set. Missing if the attempt did not fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// Full error message, limited in length and without control characters. Missing if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Steps of the attempt, in order of execution.
    #[serde(default)]
    pub steps: Vec<StepRecord>,
    /// Run of the helper. Missing if the helper was not run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub helper: Option<HelperRecord>,
}

/// An attempt, with the explanations of its failed provider steps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ExplainedAttempt {
    /// The attempt itself.
    #[serde(flatten)]
    pub record: AttemptRecord,
    /// What providers have said about failed steps, beside the errors in `steps`. Missing if there is nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_steps: Vec<StepFailure>,
}

impl From<AttemptRecord> for ExplainedAttempt {
    fn from(record: AttemptRecord) -> Self {
        Self { record, failed_steps: Vec::new() }
    }
}

/// A provider's explanation of a failed step. Secrets are masked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StepFailure {
    /// Name of the step, as in `steps`.
    pub step: String,
    /// Last lines of the `detail` of the provider's error. Missing if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// Last lines of the step's standard error, oldest first. Escaped and limited in length.
    #[serde(default)]
    pub stderr: Vec<String>,
}

impl StepFailure {
    /// The lines of `detail`, followed by those of standard error.
    pub fn lines(&self) -> impl Iterator<Item = &str> {
        self.detail.iter().flat_map(|detail| detail.lines()).chain(self.stderr.iter().map(String::as_str))
    }
}

/// One step of an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StepRecord {
    /// Name of the step, as in logs and failure causes.
    pub step: String,
    /// Number of times the step was tried.
    pub tries: u32,
    /// Start time, as Unix time in milliseconds.
    pub began_ms: i64,
    /// Duration in milliseconds. For a step in progress, the time so far.
    pub took_ms: u64,
    /// Error of the last failed try, even if a later one succeeded. Missing if no try failed. If the attempt was lost,
    /// it may say that no reply is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// One run of the helper.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HelperRecord {
    /// Exit status. Missing if the helper did not exit by itself, for example because it was killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<i32>,
    /// How the run ended, as text: for example `exited with status 1`, `killed by signal 9` or `timed out`.
    pub ending: String,
    /// Duration in milliseconds. If the helper returned no decision, this includes the time before its start.
    pub took_ms: u64,
    /// Last lines of the helper's standard error, oldest first. Escaped and limited in length.
    #[serde(default)]
    pub stderr: Vec<String>,
}

/// How much history to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Maximum number of attempts per host.
    pub max_per_host: usize,
    /// Maximum number of attempts of all hosts.
    pub max_total: usize,
    /// Maximum size of all attempts as JSON, in bytes. This limit is reached first if helpers write long error
    /// messages.
    pub bytes: usize,
    /// Maximum age of an attempt since its start, in milliseconds.
    pub age_ms: i64,
}

impl HistoryLimits {
    /// 20 attempts per host, 50,000 attempts and 32 MiB in total, and 30 days.
    pub const STANDARD: Self =
        Self { max_per_host: 20, max_total: 50_000, bytes: 32 << 20, age_ms: 30 * 24 * 3600 * 1000 };
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self::STANDARD
    }
}

/// An index of the finished attempts. The JSON of an attempt stays in memory only until it is written to the file,
/// from which `reader.rs` then reads it.
#[derive(Debug, Default)]
pub(crate) struct AttemptHistory {
    limits: HistoryLimits,
    /// By attempt number, so the oldest comes first.
    attempts: BTreeMap<u64, StoredAttempt>,
    /// The numbers of each host's attempts, in ascending order.
    attempt_ids_by_host: HashMap<Identity, Vec<u64>>,
    /// The attempts that ended in a shutdown, by number, so that they can be found without parsing all.
    shutdowns: BTreeMap<u64, HostShutdown>,
    bytes: usize,
}

#[derive(Debug)]
struct StoredAttempt {
    host: Identity,
    began_ms: i64,
    /// The length of the attempt's JSON.
    bytes: usize,
    /// `None` once the attempt is in the file.
    json: Option<Box<str>>,
}

impl AttemptHistory {
    pub(crate) fn new(limits: HistoryLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Adds a finished attempt. Returns the numbers of the attempts that were removed to make room.
    pub(crate) fn add(&mut self, host: &Identity, attempt: &ExplainedAttempt, now_ms: i64) -> Vec<u64> {
        let Ok(json) = serde_json::to_string(attempt) else { return Vec::new() };
        self.put(host, attempt.record.attempt_id, &attempt.record, json);

        let mut removed_ids = Vec::new();
        while let Some(attempt_ids) = self.attempt_ids_by_host.get(host)
            && attempt_ids.len() > self.limits.max_per_host
            && let Some(oldest) = attempt_ids.first().copied()
        {
            self.remove_attempt(oldest, &mut removed_ids);
        }

        removed_ids.append(&mut self.expire(now_ms));
        removed_ids
    }

    /// Adds an attempt without applying the limits, as is needed for those that are read from the file.
    pub(crate) fn put(&mut self, host: &Identity, attempt_id: u64, attempt: &AttemptRecord, json: String) {
        let began_ms = attempt.began_ms;
        if attempt.ending == AttemptResult::ShutDown {
            let at_ms = began_ms.saturating_add_unsigned(attempt.took_ms);
            self.shutdowns.insert(
                attempt_id,
                HostShutdown { name: host.clone(), at_ms, message: attempt.error.clone() },
            );
        }

        let stored = StoredAttempt {
            host: host.clone(),
            began_ms,
            bytes: json.len(),
            json: Some(json.into_boxed_str()),
        };
        self.bytes = self.bytes.saturating_add(stored.bytes);

        if let Some(replaced) = self.attempts.insert(attempt_id, stored) {
            self.bytes = self.bytes.saturating_sub(replaced.bytes);
        } else {
            let attempt_ids = self.attempt_ids_by_host.entry(host.clone()).or_default();
            let position = attempt_ids.partition_point(|known| *known < attempt_id);
            attempt_ids.insert(position, attempt_id);
        }
    }

    /// The JSON of an attempt, if it is in memory.
    pub(crate) fn json_in_memory(&self, attempt_id: u64) -> Option<&str> {
        self.attempts.get(&attempt_id)?.json.as_deref()
    }

    /// All attempts that are in memory: number, host and stored JSON.
    pub(crate) fn all_in_memory(&self) -> impl Iterator<Item = (u64, &Identity, &str)> {
        self.attempts
            .iter()
            .filter_map(|(attempt_id, stored)| Some((*attempt_id, &stored.host, stored.json.as_deref()?)))
    }

    /// The numbers and hosts of the attempts that only the file has.
    pub(super) fn all_on_disk(&self) -> Vec<(u64, Identity)> {
        let on_disk = self.attempts.iter().filter(|(_, stored)| stored.json.is_none());
        on_disk.map(|(attempt_id, stored)| (*attempt_id, stored.host.clone())).collect()
    }

    /// The attempts of a host that are in memory, oldest first.
    #[cfg(test)]
    pub(crate) fn of(&self, host: &Identity) -> Vec<AttemptRecord> {
        self.texts(host).into_iter().filter_map(|(_, text)| serde_json::from_str(&text?).ok()).collect()
    }

    /// The numbers of a host's attempts, oldest first, each with its JSON if that is in memory.
    pub(super) fn texts(&self, host: &Identity) -> Vec<(u64, Option<Box<str>>)> {
        let attempt_ids = self.attempt_ids_by_host.get(host).map_or_default(Vec::as_slice);
        attempt_ids
            .iter()
            .map(|attempt_id| (*attempt_id, self.json_in_memory(*attempt_id).map(Box::from)))
            .collect()
    }

    /// Frees the memory of an attempt that is in the file.
    pub(super) fn release(&mut self, attempt_id: u64) {
        if let Some(stored) = self.attempts.get_mut(&attempt_id) {
            stored.json = None;
        }
    }

    /// Loads the JSON that `release` has freed back into memory, and drops the attempts that `read` doesn't find.
    ///
    /// The journal calls this before it writes a new file from memory, to replace a damaged one.
    pub(super) fn reload(&mut self, read: impl Fn(u64) -> Option<Box<str>>) {
        let mut missing = Vec::new();
        for (attempt_id, stored) in self.attempts.iter_mut().filter(|(_, stored)| stored.json.is_none()) {
            stored.json = read(*attempt_id);
            if stored.json.is_none() {
                missing.push(*attempt_id);
            }
        }

        for attempt_id in missing {
            self.remove_attempt(attempt_id, &mut Vec::new());
        }
    }

    /// The shutdown of a host, if its latest attempt ended in one.
    pub(crate) fn shutdown_of(&self, host: &Identity) -> Option<&HostShutdown> {
        self.shutdowns.get(self.attempt_ids_by_host.get(host)?.last()?)
    }

    /// The shutdowns after this time, of the hosts that have had no attempt since.
    pub(crate) fn shutdowns_since(&self, since_ms: i64) -> Vec<HostShutdown> {
        let is_latest = |attempt_id: u64, host: &Identity| {
            self.attempt_ids_by_host
                .get(host)
                .is_some_and(|attempt_ids| attempt_ids.last() == Some(&attempt_id))
        };

        let recent = self.shutdowns.iter().filter(|(_, shutdown)| shutdown.at_ms > since_ms);
        let latest = recent.filter(|(attempt_id, shutdown)| is_latest(**attempt_id, &shutdown.name));
        latest.map(|(_, shutdown)| shutdown.clone()).collect()
    }

    /// The hosts that have attempts.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &Identity> {
        self.attempt_ids_by_host.keys()
    }

    /// Removes a host. Returns the numbers of its attempts.
    pub(crate) fn forget(&mut self, host: &Identity) -> Vec<u64> {
        let attempt_ids = self.attempt_ids_by_host.remove(host).unwrap_or_default();
        for attempt_id in &attempt_ids {
            self.shutdowns.remove(attempt_id);
            if let Some(stored) = self.attempts.remove(attempt_id) {
                self.bytes = self.bytes.saturating_sub(stored.bytes);
            }
        }
        attempt_ids
    }

    /// Removes attempts that exceed the limits for all hosts. Returns their numbers.
    pub(crate) fn expire(&mut self, now_ms: i64) -> Vec<u64> {
        let mut removed_ids = Vec::new();
        while let Some((attempt_id, oldest)) = self.attempts.first_key_value() {
            let is_over_limit = self.attempts.len() > self.limits.max_total || self.bytes > self.limits.bytes;
            let is_too_old = now_ms.saturating_sub(oldest.began_ms) > self.limits.age_ms;
            if !is_over_limit && !is_too_old {
                break;
            }

            self.remove_attempt(*attempt_id, &mut removed_ids);
        }
        removed_ids
    }

    fn remove_attempt(&mut self, attempt_id: u64, removed_ids: &mut Vec<u64>) {
        let Some(stored) = self.attempts.remove(&attempt_id) else { return };
        self.bytes = self.bytes.saturating_sub(stored.bytes);
        self.shutdowns.remove(&attempt_id);
        removed_ids.push(attempt_id);

        if let Some(attempt_ids) = self.attempt_ids_by_host.get_mut(&stored.host) {
            attempt_ids.retain(|known| *known != attempt_id);
            if attempt_ids.is_empty() {
                self.attempt_ids_by_host.remove(&stored.host);
            }
        }
    }
}
