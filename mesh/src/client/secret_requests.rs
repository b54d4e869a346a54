//! Decides when values are requested from the vault: once per run, and again when the vault announces a
//! change.
//!
//! [`SecretRequests`] is a state machine without I/O: it takes events and returns effects, which the caller
//! carries out. It limits the number of open requests, retries with backoff, and never goes back to an older
//! version of a secret.
//!
//! A request has the revision of the assignment whose plan names the secret, so that the vault doesn't answer
//! before it knows the plan too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::vault::SecretName;

use super::Moment;
use super::lookup::{StoredValue, ValueState};
use super::vault::VaultReply;
use crate::broker::backoff::RetryDelays;

/// Maximum number of concurrent requests.
const MAX_OPEN: usize = 16;

/// Input of [`SecretRequests`].
#[derive(Debug, Clone)]
pub(super) enum SecretEvent {
    /// Modules start to want these values, or their plans have changed.
    Want(BTreeMap<SecretName, Wanted>),
    /// No module wants these values any more.
    Unwant(BTreeSet<SecretName>),
    /// The result of a request.
    Answered(SecretName, VaultReply),
    /// The result of a request can't be used, because the vault's store or the declaration is from a backup.
    Lost(SecretName),
    /// The vault announced this version of a value.
    Changed(SecretName, u64),
    /// The last answer doesn't fit the other inputs of a module.
    Again(SecretName),
    /// The NATS connection is back.
    Reconnected,
    /// The time returned by [`SecretRequests::due`] has come.
    Due,
}

/// Details of a value that modules want.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    /// Highest revision among the assignments whose plans name the value.
    pub(super) revision: u64,
    /// The last version that an earlier run used.
    pub(super) version: Option<u64>,
}

/// Output of [`SecretRequests`], for the caller to carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SecretEffect {
    /// Request this value, as of this revision of the assignments bucket.
    Ask(SecretName, u64),
    /// Send this to every module that wants the value.
    Tell(SecretName, ValueState),
    /// A response was ignored because a newer version is or was in use. This happens after the vault's store
    /// was restored from a backup.
    Older {
        name: SecretName,
        version: u64,
        /// Highest version used so far.
        held: u64,
    },
    /// The vault has withheld an outdated value.
    Lost(SecretName),
    /// This version is in use from now on.
    Use(SecretName, u64),
}

/// State of all values that were wanted in this run.
#[derive(Debug, Default)]
pub(super) struct SecretRequests {
    entries: BTreeMap<SecretName, RequestState>,
    queue: VecDeque<SecretName>,
    /// Number of open requests.
    open: usize,
}

/// The state of one secret.
#[derive(Debug, Default)]
struct RequestState {
    /// At least one module reads it.
    wanted: bool,
    /// The revision of the assignments bucket to name in requests.
    revision: u64,
    /// The last value that was sent to the modules.
    current: Option<ValueState>,
    /// Value from the time before the last module stopped wanting it. It is reused only if the vault gives no
    /// usable response.
    earlier: Option<ValueState>,
    /// The highest version ever held.
    version: Option<u64>,
    /// A request is running.
    open: bool,
    queued: bool,
    /// A newer plan arrived while a request was running.
    has_newer_plan: bool,
    /// If the response is older than this version, the value is requested again.
    announced_during_request: Option<u64>,
    /// The highest version that the vault has announced.
    announced: Option<u64>,
    /// When to retry.
    due: Option<Duration>,
    /// Number of consecutive answers that led to a retry.
    failures: u32,
}

/// What follows from an answer of the vault.
struct AnswerOutcome {
    /// What modules get from now on; `None` if they keep what they have.
    value: Option<ValueState>,
    /// `None` if there is no retry.
    backoff: Option<RetryDelays>,
}

impl AnswerOutcome {
    const fn done(value: Option<ValueState>) -> Self {
        Self { value, backoff: None }
    }

    const fn retry(value: Option<ValueState>, backoff: RetryDelays) -> Self {
        Self { value, backoff: Some(backoff) }
    }
}

impl SecretRequests {
    /// Returns what is known of a value, for a module that starts to want it.
    pub(super) fn known(&self, name: &SecretName) -> Option<&ValueState> {
        self.entries.get(name)?.current.as_ref()
    }

    pub(super) fn is_open(&self, name: &SecretName) -> bool {
        self.entries.get(name).is_some_and(|entry| entry.open)
    }

    /// Returns when to send [`SecretEvent::Due`], as time since the client started.
    pub(super) fn due(&self) -> Option<Duration> {
        self.entries.values().filter(|entry| entry.wanted).filter_map(|entry| entry.due).min()
    }

    /// Processes an event and returns the effects in order.
    pub(super) fn handle(&mut self, now: Moment, event: SecretEvent) -> Vec<SecretEffect> {
        let mut effects = Vec::new();
        match event {
            SecretEvent::Want(wants) => self.want(&wants),
            SecretEvent::Unwant(names) => self.unwant(&names),
            SecretEvent::Answered(name, answer) => self.answered(now, &name, Some(answer), &mut effects),
            SecretEvent::Lost(name) => self.answered(now, &name, None, &mut effects),
            SecretEvent::Changed(name, version) => self.changed(&name, version),
            SecretEvent::Again(name) => {
                if let Some(entry) = self.entries.get_mut(&name).filter(|entry| entry.wanted) {
                    entry.enqueue(&name, &mut self.queue);
                }
            }
            SecretEvent::Reconnected => {
                // Requests that may have failed for lack of a connection needn't wait for their backoff.
                for (name, entry) in &mut self.entries {
                    if entry.wanted && entry.due.is_some() && !entry.has_definite_answer() {
                        entry.failures = 0;
                        entry.enqueue(name, &mut self.queue);
                    }
                }
            }
            SecretEvent::Due => {
                for (name, entry) in &mut self.entries {
                    if entry.wanted && entry.due.is_some_and(|due| due <= now.mono) {
                        entry.enqueue(name, &mut self.queue);
                    }
                }
            }
        }

        self.ask_next(&mut effects);
        effects
    }

    fn want(&mut self, wants: &BTreeMap<SecretName, Wanted>) {
        for (name, Wanted { revision, version }) in wants {
            let entry = self.entries.entry(name.clone()).or_default();
            entry.version = entry.version.max(*version);

            let is_newly_wanted = !entry.wanted;
            entry.wanted = true;

            // Any different revision counts, not only a higher one: after a bucket is restored from a backup,
            // its revisions continue from those of the backup.
            let has_plan_changed = entry.revision != *revision;
            entry.revision = *revision;

            // The vault announces changes only to nodes whose plans name the value. So one that no module has
            // wanted for a while may be out of date.
            if is_newly_wanted && matches!(entry.current, Some(ValueState::Available(_))) {
                entry.earlier = entry.current.take();
            }

            // A refusal may refer to the older plan.
            let is_refused = matches!(entry.current, Some(ValueState::Refused { .. }));
            let needs_request = is_newly_wanted || (is_refused && has_plan_changed);
            if !needs_request {
                continue;
            }

            if entry.open {
                entry.has_newer_plan |= has_plan_changed;
            } else {
                entry.enqueue(name, &mut self.queue);
            }
        }
    }

    fn unwant(&mut self, names: &BTreeSet<SecretName>) {
        for name in names {
            if let Some(entry) = self.entries.get_mut(name) {
                entry.wanted = false;
                entry.queued = false;
            }
        }
        self.queue.retain(|name| !names.contains(name));
    }

    fn changed(&mut self, name: &SecretName, version: u64) {
        let Some(entry) = self.entries.get_mut(name) else { return };
        if entry.version.is_some_and(|held| version <= held) {
            return;
        }

        entry.failures = 0;
        entry.announced = entry.announced.max(Some(version));

        if entry.open {
            entry.announced_during_request = entry.announced_during_request.max(Some(version));
        } else if entry.wanted {
            entry.enqueue(name, &mut self.queue);
        } else {
            // The stored value is out of date for the next module that wants it.
            entry.current = None;
            entry.earlier = None;
        }
    }

    /// Starts queued requests while there is room.
    fn ask_next(&mut self, effects: &mut Vec<SecretEffect>) {
        while self.open < MAX_OPEN
            && let Some(name) = self.queue.pop_front()
        {
            if let Some(entry) = self.entries.get_mut(&name) {
                entry.queued = false;
                entry.open = true;
                self.open += 1;
                effects.push(SecretEffect::Ask(name, entry.revision));
            }
        }
    }

    /// `answer` is `None` if the vault has lost the value.
    fn answered(
        &mut self,
        now: Moment,
        name: &SecretName,
        answer: Option<VaultReply>,
        effects: &mut Vec<SecretEffect>,
    ) {
        let Some(entry) = self.entries.get_mut(name).filter(|entry| entry.open) else { return };
        entry.open = false;
        self.open = self.open.saturating_sub(1);

        // The announcement of a change may arrive after a response that already includes the change.
        let is_behind = match (&answer, entry.announced_during_request.take()) {
            (Some(VaultReply::Value(_, version)), Some(changed)) => *version < changed,
            (_, changed) => changed.is_some(),
        };

        let AnswerOutcome { value, backoff } = entry.take_answer(now, name, answer, effects);
        entry.due = backoff.map(|backoff| now.mono + backoff.delay(entry.failures));
        entry.failures = if backoff.is_some() { entry.failures + 1 } else { 0 };

        if let Some(value) = value
            && entry.current.as_ref() != Some(&value)
        {
            entry.current = Some(value.clone());
            effects.push(SecretEffect::Tell(name.clone(), value));
        }

        let has_newer_plan = std::mem::take(&mut entry.has_newer_plan);
        if (has_newer_plan || is_behind) && entry.wanted {
            entry.enqueue(name, &mut self.queue);
        } else if is_behind {
            // The value is out of date for the next module that wants it.
            entry.current = None;
        }
    }
}

impl RequestState {
    /// Decides what an answer means for this secret, and records a new version.
    fn take_answer(
        &mut self,
        now: Moment,
        name: &SecretName,
        answer: Option<VaultReply>,
        effects: &mut Vec<SecretEffect>,
    ) -> AnswerOutcome {
        // If the vault has nothing better, the held value stays in use, and so does one that was held
        // earlier.
        let earlier = self.earlier.take();
        let has_fallback = earlier.is_some() || matches!(self.current, Some(ValueState::Available(_)));

        let outdated = |earlier| {
            if has_fallback {
                return AnswerOutcome::done(earlier);
            }
            AnswerOutcome::retry(Some(ValueState::Missing(MissingReason::Outdated)), RetryDelays::ABSENT)
        };
        let Some(answer) = answer else {
            effects.push(SecretEffect::Lost(name.clone()));
            return outdated(earlier);
        };

        match answer {
            VaultReply::Value(value, version) => {
                if let Some(held) = self.version
                    && version < held
                {
                    effects.push(SecretEffect::Older { name: name.clone(), version, held });
                    return outdated(earlier);
                }

                if self.version != Some(version) {
                    self.version = Some(version);
                    effects.push(SecretEffect::Use(name.clone(), version));
                }
                AnswerOutcome::done(Some(ValueState::Available(StoredValue::Secret(value))))
            }
            VaultReply::Absent => {
                AnswerOutcome::retry(Some(ValueState::Missing(MissingReason::Absent)), RetryDelays::ABSENT)
            }
            VaultReply::Refused(reason) => {
                let delay = RetryDelays::REFUSED.delay(0);
                let retry_at = Some(now.wall_at(now.mono + delay));
                AnswerOutcome::retry(Some(ValueState::Refused { reason, retry_at }), RetryDelays::REFUSED)
            }
            // The vault can't verify this node's signature, which says nothing about the secret itself.
            VaultReply::Unproven(reason) => {
                let value = if self.is_superseded() {
                    // The held value is known to be out of date, so the module must not look applied.
                    Some(ValueState::Refused { reason, retry_at: None })
                } else if has_fallback {
                    earlier
                } else {
                    Some(ValueState::Unproven(reason))
                };
                AnswerOutcome::retry(value, RetryDelays::ABSENT)
            }
            VaultReply::NoReply => {
                let value =
                    if has_fallback { earlier } else { Some(ValueState::Missing(MissingReason::NoAnswer)) };
                AnswerOutcome::retry(value, RetryDelays::NO_ANSWER)
            }
        }
    }

    /// Whether the vault has announced a newer version than the one that is held.
    fn is_superseded(&self) -> bool {
        self.version.zip(self.announced).is_some_and(|(held, announced)| announced > held)
    }

    fn enqueue(&mut self, name: &SecretName, queue: &mut VecDeque<SecretName>) {
        if !self.open && !self.queued {
            self.queued = true;
            self.due = None;
            queue.push_back(name.clone());
        }
    }

    /// Returns true if the vault gave an answer that only a change at the vault, or time, can alter.
    const fn has_definite_answer(&self) -> bool {
        matches!(
            self.current,
            Some(
                ValueState::Refused { .. }
                    | ValueState::Unproven(_)
                    | ValueState::Missing(MissingReason::Absent | MissingReason::Outdated)
            )
        )
    }
}

#[cfg(test)]
mod tests;
