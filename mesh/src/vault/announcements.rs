//! Announcements of changed values, each addressed to an account that may read the value.
//!
//! Before all assignments are loaded, it isn't known who has to be notified of a change. The announcements are then created later.

use quartermaster_proto::mesh::key::{SECRET_CHANGED, secret_changed_subject};
use quartermaster_proto::mesh::vault::SecretChanged;
use quartermaster_proto::time::WallClock;

use super::core::Vault;
use super::policy::{AssignmentIndex, readers};
use super::store::{Announcement, StorageError};

/// Every change is also announced with this as account and name, so that a store restored from a backup can detect that it is out
/// of date. No real account has this name.
pub(super) const LAST_CHANGE: &str = "last";
/// Prefix of the entries for changes whose readers aren't known yet, followed by the value's name. No NATS subject of the vault
/// starts with it.
const UNADDRESSED: char = '?';
/// Number of changes processed at a time.
const AT_ONCE: usize = 64;

impl Vault {
    /// Clears the assignments. Changes are not announced until they are loaded again.
    pub fn forget_assignments(&mut self) {
        self.assignments = AssignmentIndex::default();
        self.assignments_loaded = false;
    }

    /// Call when all assignments are loaded. Creates the announcements for changes made in the meantime.
    pub fn know_assignments(&mut self, now: WallClock) -> Result<(), StorageError> {
        self.assignments_loaded = true;
        loop {
            let waiting = self.store.unsent(&UNADDRESSED.to_string(), AT_ONCE)?;
            if waiting.is_empty() {
                return Ok(());
            }
            for (change, entry) in waiting {
                let name = entry.subject.trim_start_matches(UNADDRESSED);
                let announcements = self.announcements_of(name, change, now);
                self.store.address(&entry.subject, change, &announcements)?;
            }
        }
    }

    /// The announcements for the next change of a value.
    pub(super) fn announcements(&self, name: &str, now: WallClock) -> Vec<Announcement> {
        if !self.assignments_loaded {
            return vec![Announcement { subject: format!("{UNADDRESSED}{name}"), payload: Vec::new() }];
        }
        self.announcements_of(name, self.store.next_change(now), now)
    }

    /// The announcements for a change with this number.
    fn announcements_of(&self, name: &str, version: u64, now: WallClock) -> Vec<Announcement> {
        let readers = readers(&self.rules, &self.assignments, name).into_iter();
        let readers = readers.map(|(account, name)| (account.name(), name));
        let last = (LAST_CHANGE.to_owned(), LAST_CHANGE.to_owned());
        let announcement = |(account, name): (String, String)| Announcement {
            subject: secret_changed_subject(SECRET_CHANGED, &account, &name),
            payload: SecretChanged { name, version, at: now }.encode(),
        };
        readers.chain([last]).map(announcement).collect()
    }
}
