//! Remembers which servers have stopped responding, and since when.
//!
//! The fleet scan and the renewal loop add servers, and one that stays in this set for long is marked as absent.
//! Every change is also written to the journal (this instance's local database), so that a restart doesn't reset the
//! times.

use std::collections::HashMap;

use quartermaster_proto::choria::Identity;

use crate::journal::JournalHandle;
use crate::servers::time::UnixMillis;

/// The prefix of the keys in the journal. The server's name follows.
pub(crate) const SILENT: &str = "silent.";

#[derive(Default)]
pub(crate) struct SilentServers {
    since: HashMap<Identity, UnixMillis>,
    /// `None` until the stored times have been restored.
    journal: Option<JournalHandle>,
}

impl SilentServers {
    pub(crate) const fn from_journal(since: HashMap<Identity, UnixMillis>, journal: JournalHandle) -> Self {
        Self { since, journal: Some(journal) }
    }

    pub(crate) const fn all(&self) -> &HashMap<Identity, UnixMillis> {
        &self.since
    }

    pub(crate) fn contains(&self, host: &Identity) -> bool {
        self.since.contains_key(host)
    }

    pub(crate) fn since(&self, host: &Identity) -> Option<UnixMillis> {
        self.since.get(host).copied()
    }

    /// Notes that a server has not answered at this time. Returns since when it has not been responding.
    pub(crate) fn note(&mut self, host: &Identity, at: UnixMillis) -> UnixMillis {
        *self.since.entry(host.clone()).or_insert_with(|| {
            if let Some(journal) = &self.journal {
                journal.put(format!("{SILENT}{host}"), &at);
            }
            at
        })
    }

    /// Removes a server. Returns whether it was in the set.
    pub(crate) fn remove(&mut self, host: &Identity) -> bool {
        let was_silent = self.since.remove(host).is_some();
        if was_silent && let Some(journal) = &self.journal {
            journal.delete(&format!("{SILENT}{host}"));
        }
        was_silent
    }

    /// Keeps the servers for which `keep` is true, given their name and the start of their silence.
    pub(crate) fn retain(&mut self, keep: impl Fn(&Identity, UnixMillis) -> bool) {
        let ended = self.since.iter().filter(|(host, since)| !keep(host, **since));
        for host in ended.map(|(host, _)| host.clone()).collect::<Vec<_>>() {
            self.remove(&host);
        }
    }
}
