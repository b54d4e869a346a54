//! What lets a site directory be a git repository: the files that keep the secrets out of provisioner.yaml, and the
//! `.gitignore`. See docs/git.md.
//!
//! The `.gitignore` is an allow-list, so a file that a later release or the operator adds is ignored until somebody
//! lists it. No generated file in that list may contain a secret.

use std::path::{Path, PathBuf};

use super::merge::{settings, yaml};
use super::state::STATE;
use super::{DESCRIPTION, Site, SiteError};
use crate::config::PROVISIONER_YAML;

pub(super) const GITIGNORE: &str = ".gitignore";
/// The files with secrets, in `provisioner/`.
pub(super) const TOKEN_FILE: &str = "provisioning.token";
pub(super) const PREVIOUS_TOKEN_FILE: &str = "previous.token";
pub(super) const PASSWORD_FILE: &str = "broker.password";

/// The keys of provisioner.yaml that have a `*_file` form, as JSON pointers, and those below each provider.
const SECRET_KEYS: [&str; 4] =
    ["/token", "/previous_token", "/broker_provisioning_password", "/control/password"];
const PROVIDER_SECRET_KEYS: [&str; 2] = ["/config", "/env/set"];
const CHORIA_SECRET_KEY: &str = "plugin.nats.pass";

const ALLOW_LIST: &str = "\
# This directory contains keys and passwords, so git ignores every file that is not listed here. See docs/git.md.
*
!/.gitignore
!/site.yaml
!/provisioner/
!/provisioner/provisioner.yaml
!/provisioner/choria.cfg
!/provisioner/rules.yaml
!/provisioner/hosts.csv
";

/// Whether this directory has a site's description, but neither its records nor its secrets.
pub(crate) fn is_clone(dir: &Path) -> bool {
    let lacks = |name| matches!(dir.join(name).try_exists(), Ok(false));
    dir.join(DESCRIPTION).is_file() && lacks(STATE) && lacks("provisioner/admin.token")
}

impl Site {
    /// Whether the generated provisioner.yaml names files with its secrets. That of a directory from before 0.7.0
    /// contains them, until the operator asks for a `.gitignore`: instances that are not upgraded yet refuse the keys.
    pub(super) fn has_secret_files(&self) -> bool {
        match self.history.generated.get(PROVISIONER_YAML) {
            Some(earlier) => earlier.0.contains("\ntoken_file: ") || self.asks_for_gitignore(),
            // False while a directory without a description is adopted.
            None => self.history.serves_operators,
        }
    }

    fn asks_for_gitignore(&self) -> bool {
        self.paths_to_recreate.iter().any(|path| Path::new(GITIGNORE).starts_with(path))
    }

    /// Stages the `.gitignore` of a new site, or one that the operator asks for. After that, the file is the operator's.
    pub(super) fn add_gitignore(&mut self) -> Result<(), SiteError> {
        if !self.asks_for_gitignore() {
            return Ok(());
        }

        let inline = self.inline_secrets()?;
        if !inline.is_empty() && !self.is_forced {
            return Err(SiteError::Refused(format!(
                "nothing was written, because git would commit the values of {}. Move each to a file, as described \
                 in docs/git.md, or add --force if none of them is secret",
                inline.join(", ")
            )));
        }

        if self.files.path(GITIGNORE).symlink_metadata().is_err() {
            self.files.put_public(GITIGNORE, ALLOW_LIST.to_owned());
        } else {
            let note = "Warning: your .gitignore was left as it is, so git may commit the keys in this directory. To \
                 get one that ignores them, remove yours and run `quartermaster site apply --missing .gitignore`.";
            self.notes.push(note.to_owned());
        }
        Ok(())
    }

    /// The keys of the staged provisioner.yaml and choria.cfg whose values may be secrets.
    pub(super) fn inline_secrets(&self) -> Result<Vec<String>, SiteError> {
        let values =
            self.files.get(PROVISIONER_YAML)?.and_then(|text| yaml::values(&text).ok()).unwrap_or_default();
        let providers = values.get("providers").and_then(|providers| providers.as_object());
        let of_providers = providers
            .into_iter()
            .flatten()
            .flat_map(|(name, _)| PROVIDER_SECRET_KEYS.map(|key| format!("/providers/{name}{key}")));

        let pointers = SECRET_KEYS.map(str::to_owned).into_iter().chain(of_providers);
        let set = pointers.filter(|pointer| values.pointer(pointer).is_some_and(|value| !value.is_null()));
        let mut keys: Vec<_> = set.map(|pointer| pointer.trim_start_matches('/').replace('/', ".")).collect();

        let choria_cfg = self.files.get("provisioner/choria.cfg")?.unwrap_or_default();
        keys.extend(settings::value(&choria_cfg, CHORIA_SECRET_KEY).map(|_| CHORIA_SECRET_KEY.to_owned()));
        Ok(keys)
    }

    /// Whether an edit makes the instances read the provisioning token from elsewhere than the site's file.
    pub(super) fn has_foreign_token_source(&self) -> Result<bool, SiteError> {
        let Some(Ok(values)) = self.files.get(PROVISIONER_YAML)?.map(|text| yaml::values(&text)) else {
            return Ok(false);
        };
        let file = values.get("token_file").and_then(|file| file.as_str());
        Ok(self.has_secret_files() && !file.is_some_and(|file| self.is_own_file(file, TOKEN_FILE)))
    }

    /// Whether a path in provisioner.yaml leads to the file `name` of `provisioner/`, once that is installed.
    pub(super) fn is_own_file(&self, path: &str, name: &str) -> bool {
        let folder = PathBuf::from(self.applied_description.provisioner_install_dir(&self.dir));
        folder.join(path) == folder.join(name)
    }
}
