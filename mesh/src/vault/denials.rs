//! Tells machines when one of the site's `deny` rules takes a secret away from them.
//!
//! The client on each machine keeps secrets in memory, so it would not notice a new rule. The vault knows
//! what each machine uses from the plans of its assigned modules. After loading these, it announces a change
//! of every secret that a plan uses and a rule denies.

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::plan::Plan;
use quartermaster_mesh_proto::vault::{Binding, SecretName};

use super::{Announcement, StorageError, Vault};

impl Vault {
    /// Announces a version that no machine has. Clients then ask for it, and report the refusal.
    pub(super) fn announce_denials(&mut self, now: WallClock) -> Result<(), StorageError> {
        if !self.rules.has_denials() {
            return Ok(());
        }

        let version = self.store.next_change(now);
        let mut announcements = Vec::new();
        for (node, module, plan) in self.assignments.plans() {
            for (reader, name) in self.uses(node, module, plan) {
                let account = Account::Client { node: reader.to_owned() }.name();
                let name = name.to_string();
                if self.rules.denies(&account, &name) {
                    announcements.push(Announcement::secret_changed(&account, name, version, now));
                }
            }
        }

        // This queues the announcements in place of a pending one. None has an empty subject, so nothing is
        // removed.
        self.store.replace_unsent("", version, &announcements)
    }

    /// The machines that ask for a value because of this plan, each with the name that it asks for.
    fn uses<'a>(&'a self, node: &'a str, module: &str, plan: &'a Plan) -> Vec<(&'a str, SecretName)> {
        let mut uses = Vec::new();
        for secret in &plan.contents.secrets {
            let name = SecretName::Own { module: module.to_owned(), name: secret.name.clone(), node: None };
            uses.push((node, name));
        }

        for entry in &plan.contents.provisions {
            let binding = Binding {
                provider: entry.provider.clone(),
                provision: entry.provision.clone(),
                node: node.to_owned(),
                module: module.to_owned(),
                local: entry.local.clone(),
            };

            // Both sides read the credential, under different names: this machine, and those with the
            // providing module, or only the one that `at` names.
            for provider in self.assignments.select(&entry.provider, entry.at.as_deref()) {
                uses.push((provider, SecretName::Pair(binding.clone())));
            }
            uses.push((node, SecretName::Provision(binding)));
        }
        uses
    }
}
