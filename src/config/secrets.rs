//! Reads the secrets that the YAML file keeps in other files, so that it can be committed. See docs/git.md.
//!
//! Each `KEY_file` fills `KEY` before anything else looks at it. The rest of the program, including the redacted view
//! and the masks for the output of child processes, therefore treats both forms alike. No message quotes such a file.

use std::path::{Path, PathBuf};

use quartermaster_common::config::{FaultKind, Faults, HiddenMembers, SettingType as _, yaml};
use quartermaster_common::file::{SMALL_FILE, read_text};
use quartermaster_kit::provider::Members;
use quartermaster_providers::provider::{ProviderEnv, ProviderSettings};
use secrecy::SecretString;
use zeroize::Zeroizing;

use super::settings::Config;
use crate::unix_account::how_to_read;

const REMOVE_ONE: &str = "remove one of the two";

impl Config {
    /// Reads all secret files, and makes their paths absolute.
    pub(super) fn read_secret_files(&mut self, faults: &mut Faults) {
        let folder = self.folder();
        let attempt = &mut self.attempt;

        for (key, file, secret) in [
            ("token", &mut attempt.token_file, &mut attempt.token),
            ("previous_token", &mut attempt.previous_token_file, &mut attempt.previous_token),
            (
                "broker_provisioning_password",
                &mut self.broker_provisioning_password_file,
                &mut self.broker_provisioning_password,
            ),
        ] {
            if let Some(found) = read_instead_of(key, file, &folder, faults) {
                *secret = found;
            }
        }
        if let Some(found) =
            read_instead_of("control.password", &mut self.control.password_file, &folder, faults)
        {
            self.control.password = Some(found);
        }

        self.read_secret_files_of_providers(faults);
    }

    pub(super) fn read_secret_files_of_providers(&mut self, faults: &mut Faults) {
        let folder = self.folder();
        for (name, provider) in &mut self.providers {
            read_provider_config(&format!("providers.{name}.config_file"), provider, &folder, faults);
            read_variables(&format!("providers.{name}.env"), &mut provider.env, &folder, faults);
        }
    }

    /// Each key that names a secret file, with that file.
    pub(crate) fn secret_files(&self) -> Vec<(String, &Path)> {
        let mut files = Vec::new();
        for (key, file) in [
            ("token_file", &self.attempt.token_file),
            ("previous_token_file", &self.attempt.previous_token_file),
            ("broker_provisioning_password_file", &self.broker_provisioning_password_file),
            ("control.password_file", &self.control.password_file),
        ] {
            files.extend(file.as_deref().map(|file| (key.to_owned(), file)));
        }

        for (name, provider) in &self.providers {
            let key = |key: &str| format!("providers.{name}.{key}");
            files.extend(provider.config_file.as_deref().map(|file| (key("config_file"), file)));
            for (variable, file) in &provider.env.set_file {
                files.push((key(&format!("env.set_file.{variable}")), file));
            }
        }
        files
    }
}

/// The secret in `file`, which is the value of `KEY_file`.
fn read_instead_of(
    key: &str,
    file: &mut Option<PathBuf>,
    folder: &Path,
    faults: &mut Faults,
) -> Option<SecretString> {
    let file = file.as_mut()?;
    *file = folder.join(&file);

    let file_key = format!("{key}_file");
    if faults.is_set(key) {
        return faults.reject(
            &file_key,
            format!("this key cannot be used together with `{key}`"),
            REMOVE_ONE,
        );
    }

    let text = read(&file_key, file, faults)?;
    let secret = text.trim();
    if secret.contains(char::is_control) {
        let what = format!("{} has several lines or a control character", file.display());
        return reject_file(&file_key, what, "write only the secret to the file, on one line", faults);
    }
    Some(secret.into())
}

/// Adds the variables of `set_file` to `set`. Their values may have several lines, as a key in PEM has.
fn read_variables(section: &str, env: &mut ProviderEnv, folder: &Path, faults: &mut Faults) {
    for (name, file) in &mut env.set_file {
        *file = folder.join(&file);

        let key = format!("{section}.set_file.{name}");
        if env.set.contains_key(name) {
            faults.error(&key, format!("this variable is also in `{section}.set`"), REMOVE_ONE);
        } else if let Some(text) = read(&key, file, faults) {
            env.set.insert(name.clone(), text.trim().into());
        }
    }
}

/// Adds the keys of `config_file` to `config`.
fn read_provider_config(
    key: &str,
    provider: &mut ProviderSettings,
    folder: &Path,
    faults: &mut Faults,
) -> Option<()> {
    let file = provider.config_file.as_mut()?;
    *file = folder.join(&file);

    let members = match parse_mapping(&read(key, file, faults)?) {
        Ok(members) => members,
        Err(problem) => {
            return reject_file(
                key,
                format!("{}: {problem}", file.display()),
                "write `key: value` lines",
                faults,
            );
        }
    };

    for (name, value) in members {
        if provider.config.0.insert(name.clone(), value).is_some() {
            faults.error(
                key,
                format!("`{name}` is set both in {} and in `config`", file.display()),
                REMOVE_ONE,
            );
        }
    }
    Some(())
}

/// The parser's own messages could quote a secret, so the error only names a line.
fn parse_mapping(text: &str) -> Result<Members, String> {
    let document =
        yaml::parse(text).map_err(|error| format!("line {} is not valid YAML", error.place.line))?;

    let mut faults = Faults::default();
    match document.root.and_then(|root| HiddenMembers::read("config", root, &mut faults)) {
        Some(HiddenMembers(members)) if faults.list().is_empty() && document.second.is_none() => Ok(members),
        _ => Err("it must contain one YAML mapping, with each key once".to_owned()),
    }
}

/// The text of a secret file. An empty one is an error, because it would turn the secret off.
fn read(key: &str, file: &Path, faults: &mut Faults) -> Option<Zeroizing<String>> {
    let (what, help) = match read_text(file, SMALL_FILE) {
        Ok(text) if !text.trim().is_empty() => return Some(text),
        Ok(_) => (format!("{} is empty", file.display()), "write the secret to it".to_owned()),
        Err(error) => (
            format!("cannot read {}: {error}", file.display()),
            how_to_read(file).unwrap_or_else(|| "correct the path, or copy the file there".to_owned()),
        ),
    };
    reject_file(key, what, &help, faults)
}

fn reject_file<T>(key: &str, what: String, help: &str, faults: &mut Faults) -> Option<T> {
    faults.with_kind(FaultKind::Files, |faults| faults.reject(key, what, help))
}
