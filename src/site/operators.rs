//! Follows a change of a site's operators, its admins and readers.
//!
//! Each has Choria credentials, a *control key* that encrypts commands to the instances, and lines in the action
//! policies of servers. Credentials can't be revoked, so a removal takes effect through the other two.
//!
//! Files are only staged. Servers get the policies in rules.yaml when they are provisioned.

use std::path::PathBuf;

use super::layout::SiteOperator;
use super::state::SecretText;
use super::{Site, SiteError, callers, keys};

pub(super) const RULES: &str = "provisioner/rules.yaml";

/// Given the names of admins and a configuration with credentials, asks the instances for the valid invitations of
/// those admins, and describes them.
pub(crate) type DescribeInvitations = fn(&[String], PathBuf) -> String;

impl Site {
    /// Adds a note on the invitations of those who stop being admins. These still admit machines afterwards.
    pub(super) fn note_invitations(&mut self, describe: DescribeInvitations) -> Result<(), SiteError> {
        let mut former_admins = self.applied_description.admins.clone();
        former_admins.retain(|name| !self.description.admins.contains(name));
        if former_admins.is_empty() {
            return Ok(());
        }

        // An edit of provisioner.yaml may have turned admission on.
        let is_admission_overridden = self.overrides()?.iter().any(|edit| edit.key == "admission");
        if self.applied_description.admission || is_admission_overridden {
            let note = describe(&former_admins, self.control_config_path());
            self.notes.push(note);
        }
        Ok(())
    }

    /// Stages what follows from the operators that were added, removed, renamed or given another role.
    pub(super) fn update_operators(&mut self) -> Result<(), SiteError> {
        let before = self.applied_description.operators();
        let after = self.description.operators();

        for old in before.iter().filter(|old| !after.contains(old)) {
            let has_other_role = after.iter().any(|new| new.name == old.name);
            if !has_other_role {
                self.history.control_keys.remove(&old.name);
                self.history.removed_operators.insert(old.name.clone());
            }
            self.remove_credentials(old);
        }

        for operator in &after {
            self.register_operator(operator)?;
        }

        if before == after { Ok(()) } else { self.update_policies() }
    }

    fn remove_credentials(&mut self, old: &SiteOperator) {
        for ending in ["jwt", "seed", "pem", "key"] {
            self.files.remove(&format!("{}.{ending}", old.stem()));
        }

        self.notes.push(format!(
            "Choria can't revoke credentials, so brokers accept the old credentials of {} until they expire. \
             See docs/site.md#admins-and-readers.",
            old.name
        ));
    }

    /// Refuses the name of a removed operator, and makes a control key if the operator needs one.
    fn register_operator(&mut self, operator: &SiteOperator) -> Result<(), SiteError> {
        let name = &operator.name;
        let was_removed = self.history.removed_operators.remove(name);
        if was_removed && !self.is_forced {
            return Err(SiteError::Refused(format!(
                "nothing was written, because an operator named {name} was removed earlier, and servers would \
                 accept that operator's old credentials again. Choose another name, or add --force if the old \
                 credentials have expired or can't be misused"
            )));
        }

        // The control key lies beside the credentials, so it is replaced when those have been lost. The user says so
        // with `site apply --missing`.
        let ending = if self.description.uses_tokens() { "seed" } else { "key" };
        let has_lost_credentials = self.should_recreate(&format!("{}.{ending}", operator.stem()));
        if has_lost_credentials || !self.history.control_keys.contains_key(name) {
            self.history.control_keys.insert(name.clone(), SecretText(keys::random_control_key()?));
        }
        Ok(())
    }

    /// Changes the callers in the action policies of rules.yaml. Most sites write their own rules,
    /// into which a newly generated file can't be merged, so the names are changed in place.
    fn update_policies(&mut self) -> Result<(), SiteError> {
        self.require_editable(RULES)?;

        // Edits are found by comparing the file with the text that was generated last. That text changes too,
        // so that this doesn't look like an edit by the operator.
        if let Some(generated) = self.history.generated.get_mut(RULES) {
            generated.0 =
                callers::update(&generated.0, &self.applied_description, &self.description, &self.renames)
                    .into();
        }

        if let Some(rules) = self.files.get(RULES)? {
            let rules = callers::update(&rules, &self.applied_description, &self.description, &self.renames);
            self.notes.extend(callers::advice(&rules, &self.applied_description, &self.description));
            self.files.put_secret(RULES, rules);
        }

        if !self.uses_rules()? {
            self.notes.push(format!(
                "provisioner.yaml doesn't use rules.yaml, so update the servers' action policies yourself. This \
                 policy gives the current admins and readers access:\n  \"{}\"",
                callers::default_policy(&self.description)
            ));
        }
        Ok(())
    }
}
