//! Tells machines that have entered or left a group to request their secrets again.
//!
//! Machines request a secret by its shared name, `own/MODULE/NAME`, and the members of a group get
//! `own/MODULE/NAME/@GROUP` if that exists. So a machine's value can change although nothing in the store
//! has. Clients of earlier releases don't ask again by themselves.

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::accounts::Account;

use super::{Announcement, StorageError, UNADDRESSED, Vault};

impl Vault {
    /// Whether any group has its own value of this secret.
    pub(super) fn has_group_values(&self, shared: &str) -> bool {
        self.store.list_below(&format!("{shared}/@")).next().is_some()
    }

    /// Announces the secrets that depend on groups. `regrouped` has the machine and module of each assignment
    /// whose groups have changed.
    ///
    /// No stored version rises. Machines recognise the values of a store that was restored from a backup by
    /// their low versions, and must still be able to.
    pub(super) fn announce_groups(
        &mut self,
        regrouped: &[(String, String)],
        now: WallClock,
    ) -> Result<(), StorageError> {
        // No machine has this version yet, so each one asks again.
        let version = self.store.next_change(now);
        let mut announcements = Vec::new();

        for (node, module) in regrouped {
            let Some(plan) = self.assignments.plan(node, module) else { continue };
            let account = Account::Client { node: node.clone() }.name();

            for secret in &plan.contents.secrets {
                let name = format!("own/{module}/{}", secret.name);
                if self.has_group_values(&name) {
                    announcements.push(Announcement::secret_changed(&account, name, version, now));
                }
            }
        }

        if announcements.is_empty() {
            return Ok(());
        }

        // This queues the announcements in place of a pending one. `UNADDRESSED` is only a prefix of
        // subjects, never a whole one, so nothing is removed.
        self.store.replace_unsent(&UNADDRESSED.to_string(), self.store.last_change(), &announcements)
    }
}
