//! Follows a change of the admins and readers.

use super::state::SecretText;
use super::{Site, SiteError, callers, keys};

pub(super) const RULES: &str = "provisioner/rules.yaml";

impl Site {
    pub(super) fn update_operators(&mut self) -> Result<(), SiteError> {
        let before = self.applied.operators();
        let after = self.description.operators();

        for old in before.iter().filter(|old| !after.contains(old)) {
            for ending in ["jwt", "seed", "pem", "key"] {
                self.files.remove(&format!("{}.{ending}", old.stem()));
            }
            if after.iter().all(|new| new.name != old.name) {
                self.history.control_keys.remove(&old.name);
                self.history.removed_operators.insert(old.name.clone());
            }
            self.notes.push(format!(
                "Choria can't revoke a login: brokers accept the old one of {} until it expires. \
                 See docs/site.md#admins-and-readers.",
                old.name
            ));
        }

        for operator in &after {
            let name = &operator.name;
            if self.history.removed_operators.remove(name) && !self.is_forced {
                return Err(SiteError::Refused(format!(
                    "nothing was written, because servers would also obey the login that {name} had before it was \
                     removed. Choose another name, or add --force if that login has expired or is in safe hands"
                )));
            }

            let ending = if self.description.uses_tokens() { "seed" } else { "key" };
            let is_lost = self.is_wanted(&format!("{}.{ending}", operator.stem()));
            if is_lost || !self.history.control_keys.contains_key(name) {
                self.history.control_keys.insert(name.clone(), SecretText(keys::control_key()?));
            }
        }

        if before == after { Ok(()) } else { self.update_policies() }
    }

    /// Most sites write their own rules, so the callers are changed wherever they are, and not by a merge.
    fn update_policies(&mut self) -> Result<(), SiteError> {
        self.require_editable(RULES)?;

        if let Some(generated) = self.history.generated.get_mut(RULES) {
            generated.0 =
                callers::update(&generated.0, &self.applied, &self.description, &self.renames).into();
        }

        if let Some(rules) = self.files.get(RULES)? {
            let rules = callers::update(&rules, &self.applied, &self.description, &self.renames);
            self.notes.extend(callers::advice(&rules, &self.applied, &self.description));
            self.files.secret(RULES, rules);
        }

        if !self.uses_rules()? {
            self.notes.push(format!(
                "The configuration doesn't name rules.yaml, so change the policies of servers yourself. \
                 This one admits the operators:\n  \"{}\"",
                callers::default_policy(&self.description)
            ));
        }
        Ok(())
    }
}
