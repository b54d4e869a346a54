//! Decides when values are requested from the vault: once per run, and again when the vault announces a change.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::Moment;
use super::lookup::{StoredValue, ValueState};
use super::vault::VaultReply;
use crate::backoff::RetryDelays;
use crate::wire::report::MissingReason;
use crate::wire::vault::SecretName;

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
    /// The vault announced this version of a value.
    Changed(SecretName, u64),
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
    /// A response was ignored because a newer version is or was in use. This happens after the vault's store was restored from a
    /// backup.
    Older {
        name: SecretName,
        version: u64,
        /// Highest version used so far.
        held: u64,
    },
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

#[derive(Debug, Default)]
struct RequestState {
    wanted: bool,
    revision: u64,
    /// The last value that was sent to the modules.
    current: Option<ValueState>,
    /// Value from the time before the last module stopped wanting it. It is reused only if the vault gives no usable response.
    earlier: Option<ValueState>,
    /// The highest version ever held.
    version: Option<u64>,
    open: bool,
    queued: bool,
    /// A newer plan arrived while a request was running.
    again: bool,
    /// Version that the vault announced while a request was running. If the response is older, the value is requested again.
    changed: Option<u64>,
    /// The highest version that the vault has announced.
    announced: Option<u64>,
    due: Option<Duration>,
    failed: u32,
}

impl SecretRequests {
    /// Returns what is known of a value, for a module that starts to want it.
    pub(super) fn known(&self, name: &SecretName) -> Option<&ValueState> {
        self.entries.get(name)?.current.as_ref()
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
            SecretEvent::Unwant(names) => {
                for name in &names {
                    if let Some(entry) = self.entries.get_mut(name) {
                        (entry.wanted, entry.queued) = (false, false);
                    }
                }
                self.queue.retain(|name| !names.contains(name));
            }
            SecretEvent::Answered(name, answer) => self.answered(now, &name, answer, &mut effects),
            SecretEvent::Changed(name, version) => {
                let is_news = |entry: &&mut RequestState| entry.version.is_none_or(|held| version > held);
                if let Some(entry) = self.entries.get_mut(&name).filter(is_news) {
                    (entry.failed, entry.announced) = (0, entry.announced.max(Some(version)));
                    if entry.open {
                        entry.changed = entry.changed.max(Some(version));
                    } else if entry.wanted {
                        entry.enqueue(&name, &mut self.queue);
                    } else {
                        // The stored value is out of date for the next module that wants it.
                        (entry.current, entry.earlier) = (None, None);
                    }
                }
            }
            SecretEvent::Reconnected => {
                for (name, entry) in &mut self.entries {
                    if entry.wanted && entry.due.is_some() && !entry.is_settled() {
                        entry.failed = 0;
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
            let is_newly_wanted = !std::mem::replace(&mut entry.wanted, true);
            // Any different revision counts, not only a higher one: after a bucket is restored from a backup, its revisions
            // continue from those of the backup.
            let is_newer_plan = std::mem::replace(&mut entry.revision, *revision) != *revision;
            // A refusal may refer to the older plan, so ask again. A value that is held is requested again only if no module
            // wanted it for a while: the vault announces changes only to nodes whose plans name the value, so it may be out of
            // date.
            if is_newly_wanted && matches!(entry.current, Some(ValueState::Here(_))) {
                entry.earlier = entry.current.take();
            }
            let is_refused = matches!(entry.current, Some(ValueState::Refused { .. }));
            let is_worth_it = is_newly_wanted || (is_refused && is_newer_plan);
            match (is_worth_it, entry.open) {
                (true, true) => entry.again |= is_newer_plan,
                (true, false) => entry.enqueue(name, &mut self.queue),
                (false, _) => {}
            }
        }
    }

    fn ask_next(&mut self, effects: &mut Vec<SecretEffect>) {
        while self.open < MAX_OPEN
            && let Some(name) = self.queue.pop_front()
        {
            if let Some(entry) = self.entries.get_mut(&name) {
                (entry.queued, entry.open) = (false, true);
                self.open += 1;
                effects.push(SecretEffect::Ask(name, entry.revision));
            }
        }
    }

    fn answered(
        &mut self,
        now: Moment,
        name: &SecretName,
        answer: VaultReply,
        effects: &mut Vec<SecretEffect>,
    ) {
        let Some(entry) = self.entries.get_mut(name).filter(|entry| entry.open) else { return };
        entry.open = false;
        self.open = self.open.saturating_sub(1);
        // The announcement of a change may arrive after a response that already includes the change.
        let is_behind = match (&answer, entry.changed.take()) {
            (VaultReply::Value(_, version), Some(changed)) => *version < changed,
            (_, changed) => changed.is_some(),
        };
        // If the vault has nothing better, the held value stays in use, and so does one that was held earlier.
        let is_held = matches!(entry.current, Some(ValueState::Here(_)));
        let earlier = entry.earlier.take();
        let (found, backoff) = match answer {
            VaultReply::Value(value, version) => {
                if let Some(held) = entry.version.filter(|held| version < *held) {
                    effects.push(SecretEffect::Older { name: name.clone(), version, held });
                    match earlier {
                        None if !is_held => {
                            (Some(ValueState::Missing(MissingReason::Outdated)), Some(RetryDelays::ABSENT))
                        }
                        earlier => (earlier, None),
                    }
                } else {
                    if entry.version.replace(version) != Some(version) {
                        effects.push(SecretEffect::Use(name.clone(), version));
                    }
                    (Some(ValueState::Here(StoredValue::Secret(value))), None)
                }
            }
            VaultReply::Absent => {
                (Some(ValueState::Missing(MissingReason::Absent)), Some(RetryDelays::ABSENT))
            }
            VaultReply::Refused(reason) => {
                let delay = RetryDelays::REFUSED.delay(0);
                let retry_at = Some(now.wall_at(now.mono + delay));
                (Some(ValueState::Refused { reason, retry_at }), Some(RetryDelays::REFUSED))
            }
            // The held value is known to be out of date, so the module must not look applied.
            VaultReply::Unproven(reason) if entry.version.is_some() && entry.announced > entry.version => {
                (Some(ValueState::Refused { reason, retry_at: None }), Some(RetryDelays::ABSENT))
            }
            VaultReply::Unproven(reason) => {
                let found = earlier.or_else(|| (!is_held).then_some(ValueState::Unproven(reason)));
                (found, Some(RetryDelays::ABSENT))
            }
            VaultReply::NoReply => {
                let found =
                    earlier.or_else(|| (!is_held).then_some(ValueState::Missing(MissingReason::NoAnswer)));
                (found, Some(RetryDelays::NO_ANSWER))
            }
        };
        entry.due = backoff.map(|backoff| now.mono + backoff.delay(entry.failed));
        entry.failed = if backoff.is_some() { entry.failed + 1 } else { 0 };
        if let Some(found) = found
            && entry.current.as_ref() != Some(&found)
        {
            entry.current = Some(found.clone());
            effects.push(SecretEffect::Tell(name.clone(), found));
        }
        if (std::mem::take(&mut entry.again) || is_behind) && entry.wanted {
            entry.enqueue(name, &mut self.queue);
        } else if is_behind {
            // The value is out of date for the next module that wants it.
            entry.current = None;
        }
    }
}

impl RequestState {
    fn enqueue(&mut self, name: &SecretName, queue: &mut VecDeque<SecretName>) {
        if !self.open && !self.queued {
            (self.queued, self.due) = (true, None);
            queue.push_back(name.clone());
        }
    }

    /// Returns true if the vault gave an answer that only a change at the vault, or time, can alter.
    const fn is_settled(&self) -> bool {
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
