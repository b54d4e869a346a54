//! Works out, in memory, the files that follow from a site's description.
//!
//! This is the core of `init`, `site` and `rotate`. It compares the description that the files follow (`applied`)
//! with the new one, refuses harmful changes, and stages the credentials, the generated files and the site's own
//! records. Nothing is written here, so an error leaves the directory as it was.
//!
//! `history.generated` always has the generated texts without the operator's edits, because they are the base
//! of the next merge. The site's state is staged last, after every step that changes it.

use std::collections::{BTreeMap, BTreeSet};

use super::install::ORIGIN;
use super::merge::{self, Conflicts, Side};
use super::operators::RULES;
use super::state::{self, STATE, SecretText, StoredSite};
use super::{DESCRIPTION, Description, Site, SiteError, texts};
use crate::config::PROVISIONER_YAML;

impl Site {
    /// Stages all files. Returns the names of the generated files that have edits of the operator.
    pub(super) fn update(&mut self) -> Result<BTreeSet<String>, SiteError> {
        if self.description.kubernetes || self.description.instances.len() > 1 {
            self.description.cluster = true;
        }

        self.description.check().map_err(|error| SiteError::Usage(error.to_string()))?;
        self.check_change()
            .map_err(|why| SiteError::Refused(format!("nothing was written, because {why}")))?;

        // A service from an earlier release has no record of its first files yet. It was installed from the
        // files as they are now, so record them before they change.
        if self.applied_description.service {
            self.record_origin();
        }

        // A key rotation must not wait for instances that have left.
        let removed = &mut self.history.removed_instances;
        removed.extend(self.applied_description.instances.iter().cloned());
        removed.retain(|name| !self.description.instances.contains(name));

        self.update_networks()?;
        self.update_brokers()?;
        self.update_operators()?;
        self.update_credentials()?;
        let merged = self.update_generated()?;
        self.refuse_brokers_of_declared_networks()?;
        self.add_gitignore()?;

        // A new service starts with the files that were just generated. An existing record stays as it is.
        if self.description.service {
            self.record_origin();
        }
        self.stage_description_and_state()?;
        Ok(merged)
    }

    /// Refuses changes that can't work, and without `--force` those that lose data. The error says why.
    fn check_change(&self) -> Result<(), &'static str> {
        let Self { applied_description: before, description: after, .. } = self;

        let kind = |site: &Description| (site.certificates, site.joined, site.vault.is_some());
        if kind(before) != kind(after) {
            return Err(
                "`certificates`, `joined` and the use of `vault` can't be changed after `init`: the existing \
                 keys would no longer work",
            );
        }
        if self.shared.has_foreign_provisioning_jwt && after.srv_domain.is_some() {
            return Err(
                "`srv_domain` has no effect on a provisioning.jwt that you create yourself; set the SRV \
                 domain when you create that file",
            );
        }
        if self.shared.has_foreign_provisioning_jwt && after.upgrades {
            return Err(
                "`upgrades` has no effect on a provisioning.jwt that you create yourself; create it with \
                 `choria jwt prov --upgrade`",
            );
        }

        if self.is_forced {
            return Ok(());
        }

        if after.has_colliding_brokers(&self.dir) && !before.has_colliding_brokers(&self.dir) {
            return Err(
                "brokers on the same host would share their configuration or data directory. Put each broker on \
                 its own host, or first run `quartermaster site set broker_folder=here broker_data=`",
            );
        }

        if before.cluster && !after.cluster {
            return Err(
                "turning off `cluster` would lose the server records that are stored in JetStream. Keep \
                 `cluster: true`, which also works with a single instance, or add --force to start without the \
                 records",
            );
        }

        // An installed instance keeps its state outside this directory, so assume that it has some.
        let may_have_state = before.service || before.provisioner_folder.is_some() || self.has_local_state();
        let moves_to_kubernetes = after.kubernetes && !before.kubernetes;
        if moves_to_kubernetes && !before.cluster && may_have_state {
            return Err("the pods would start without the server records and host key bindings. First run \
                 `quartermaster site set cluster=true` and restart the instance, which copies them to \
                 JetStream. To start without them, add --force");
        }
        Ok(())
    }

    pub(super) fn has_local_state(&self) -> bool {
        self.files.has("provisioner/state/journal.redb")
    }

    /// False if the configuration is known to name a helper or other rules.
    pub(super) fn uses_rules(&self) -> Result<bool, SiteError> {
        let values = self.files.get(PROVISIONER_YAML)?.and_then(|text| merge::yaml::values(&text).ok());
        Ok(values.is_none_or(|values| values.get("rules").is_some_and(|file| file == "rules.yaml")))
    }

    /// Refuses to change a configuration of the provisioner that is missing from the site directory, because a new one
    /// would lack its edits. The user can still ask for a new one with `--missing`.
    pub(super) fn require_editable(&self, name: &str) -> Result<(), SiteError> {
        let is_needed = [PROVISIONER_YAML, "provisioner/choria.cfg"].contains(&name)
            || (name == RULES && self.uses_rules()?);
        if is_needed && !self.files.has(name) && !self.should_recreate(name) {
            return Err(SiteError::Refused(format!(
                "nothing was written, because {name} has to be updated but is missing. Copy it back into the \
                 site directory"
            )));
        }
        Ok(())
    }

    /// Generates the configurations and merges the operator's edits in. Returns the names of those with
    /// edits.
    fn update_generated(&mut self) -> Result<BTreeSet<String>, SiteError> {
        let files = texts::generate(self)?;
        let mut earlier = std::mem::take(&mut self.history.generated);
        let mut conflicts = Conflicts::new(&self.args.conflicts);
        let mut merged = BTreeSet::new();

        for file in files {
            // The text that was generated last time is the base of a three-way merge.
            let base = earlier.remove(&file.name).map(|text| text.0);
            let is_unchanged = base.as_ref() == Some(&file.text);

            match self.files.get(&file.name)? {
                // The file has probably been moved to where it is used, and is still right there.
                None if is_unchanged && !self.should_recreate(&file.name) => {}
                None => {
                    self.require_editable(&file.name)?;
                    self.files.put(&file.name, file.text.clone(), file.mode);
                }
                Some(found) => {
                    let text = conflicts.merge(&file.name, &base.unwrap_or_default(), &found, &file.text);
                    if text != file.text {
                        merged.insert(file.name.clone());
                    }
                    self.files.put(&file.name, text, file.mode);
                }
            }
            self.history.generated.insert(file.name, SecretText(file.text));
        }

        // What is left was generated before, and is no longer needed.
        for name in earlier.keys() {
            self.files.remove(name);
        }

        conflicts.require_none()?;
        Ok(merged)
    }

    /// Keeps the first files of a service. If they are copied by hand, `site install` can still tell what was
    /// edited in the copy.
    fn record_origin(&mut self) {
        let name = format!("provisioner/{ORIGIN}");
        let generated = self.history.generated.iter();
        let origin: BTreeMap<_, _> =
            generated.filter_map(|(name, text)| Some((name.strip_prefix("provisioner/")?, text))).collect();

        if !origin.is_empty() && !self.files.has(&name) {
            self.files.put_secret(name, state::encode(&origin));
        }
    }

    fn stage_description_and_state(&mut self) -> Result<(), SiteError> {
        let applied = self.description.text();

        // Only the changed keys are written, so that comments stay.
        let text = match self.files.get(DESCRIPTION)? {
            Some(found) => {
                let base = Description::parse(&found).map_or_default(|found| found.text());
                let text = merge::merge(DESCRIPTION, &base, &found, &applied, Side::New).text;
                let matches_description =
                    Description::parse(&text).is_ok_and(|merged| merged == self.description);
                if matches_description { text } else { applied.clone() }
            }
            None => applied.clone(),
        };
        self.files.put_public(DESCRIPTION, text);

        let stored = StoredSite { applied, shared: self.shared.clone(), history: self.history.clone() };
        self.files.put_secret(STATE, stored.encode(self.has_secret_files()));
        Ok(())
    }
}
