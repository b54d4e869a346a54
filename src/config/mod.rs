//! Reads and checks the configuration files, which are compatible with the Choria Provisioner.
//!
//! Each key of the YAML file is defined once, as a field of a struct in `keys` or `sections`, or in the
//! settings of the part that uses it; [`quartermaster_runtime::config`] explains how. `rules` checks
//! combinations of keys. `choria_cfg` reads choria.cfg and the files it includes, and `network` checks its
//! values. [`load`] does all of this.

#[cfg(test)]
mod added_tests;
mod admission;
mod callers;
pub mod choria_cfg;
pub mod compat;
mod decisions;
mod facts;
pub mod keys;
mod login;
mod network;
mod pattern;
#[cfg(test)]
mod providers_tests;
#[cfg(test)]
mod recorded_tests;
mod rollout;
mod rules;
mod schema;
mod sections;
#[cfg(test)]
mod steps_tests;
#[cfg(test)]
#[path = "load_tests.rs"]
mod tests;
mod unused;
mod written;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde_json::json;

pub use self::keys::Config;
use self::keys::KEYS;
pub(crate) use self::keys::default_file;
pub(crate) use self::login::load_login;
pub(crate) use self::network::BrokerConfig;
pub(crate) use self::rollout::FleetConfig;
pub(crate) use self::schema::SECRET_KEYS;
pub use self::sections::ListenAddress;
pub(crate) use self::sections::{
    Brokers, ClaimsConnection, ClusterMode, ControlConfig, HelperCommand, HelperProtocol, ListenTls,
};
use self::written::WrittenKeys;
use crate::account::{how_to_read, user_name};
use quartermaster_actors::internal::{AddedSettings, AddedStep};
use quartermaster_runtime::config::yaml::{YamlNode, YamlValue};
use quartermaster_runtime::file::{NotUnicode, SMALL_FILE, decode, read_bytes};
use quartermaster_runtime::internal::{read_both, show_both};

// Paths of earlier releases.
mod old_paths;
#[doc(hidden)]
pub use crate::machine::SystemContext;
#[doc(hidden)]
pub use old_paths::*;
#[doc(hidden)]
pub use quartermaster_runtime::config::{Fault, Faults, Severity};

/// The configuration of the packaged service, which commands use by default.
pub(crate) const PACKAGED_FILE: &str = "/etc/quartermaster/provisioner.yaml";
/// The choria.cfg of the packaged service.
pub(crate) const PACKAGED_CHORIA_FILE: &str = "/etc/quartermaster/choria.cfg";

/// Where `init` writes the configuration.
pub(crate) const INITIALISED_FILE: &str = "provisioner/provisioner.yaml";

/// The configuration that `init` wrote in the working directory. That of another user is ignored, because it
/// can name programs.
pub(crate) fn initialised_file(system: &SystemContext<'_>) -> Option<PathBuf> {
    let file = system.absolute(Path::new(INITIALISED_FILE));
    let is_own = |path: &Path| {
        path.symlink_metadata().is_ok_and(|meta| meta.uid() == rustix::process::geteuid().as_raw())
    };

    // Check both the file and its folder.
    file.ancestors().take(2).all(is_own).then_some(file)
}

/// Why the default configuration can't be used, if it is for lack of rights. The default is the user's own
/// file from `init`, or else that of the packaged service.
pub(crate) fn closed_default(system: &SystemContext<'_>) -> Option<String> {
    if initialised_file(system).is_some() {
        return None;
    }

    let user = user_name();
    let packaged = Path::new(PACKAGED_FILE);
    // `how_to_read` only has advice if permissions deny access.
    if how_to_read(packaged).is_some() {
        return Some(format!("the user `{user}` has no permission to read {PACKAGED_FILE}: use sudo"));
    }

    // A file from `init` can only be another user's here. In a closed folder, `exists` can't see it.
    let local = system.absolute(Path::new(INITIALISED_FILE));
    let is_closed = local.parent().is_some_and(Path::is_dir) && how_to_read(&local).is_some();
    let is_foreign = is_closed || local.exists();
    (is_foreign && !packaged.exists()).then(|| {
        format!("the user `{user}` has no permission to use {INITIALISED_FILE}: run the command as its owner")
    })
}

/// The result of reading a configuration, with all its errors and warnings.
#[derive(Debug)]
pub struct Loaded {
    /// `None` if a file can't be read or has no valid identity. Otherwise present even if there are errors;
    /// invalid values are replaced by defaults, so that the files it refers to can be checked, too.
    pub config: Option<Config>,
    pub faults: Faults,
}

impl Loaded {
    /// Returns the configuration if there are no errors.
    ///
    /// # Errors
    /// All errors and warnings.
    pub fn usable(self) -> Result<(Config, Faults), Faults> {
        match self.config {
            Some(config) if self.faults.may_start() => Ok((config, self.faults)),
            _ => Err(self.faults),
        }
    }
}

/// Reads the YAML file and choria.cfg (by default the one that it names, or the standard one) with the files
/// it includes.
pub fn load(yaml: &Path, choria: Option<&Path>, system: &SystemContext<'_>) -> Loaded {
    let mut faults = schema::faults(yaml, Path::new(""));
    let config = read_yaml(yaml, &mut faults);
    complete(config, faults, yaml, choria, system)
}

/// Adds choria.cfg to what was read from the YAML file, and checks both.
fn complete(
    config: Option<Config>,
    mut faults: Faults,
    yaml: &Path,
    choria: Option<&Path>,
    system: &SystemContext<'_>,
) -> Loaded {
    let named_in_yaml = || {
        let file = config.as_ref()?.choria_cfg.as_ref()?;
        Some(yaml.parent()?.join(file))
    };
    let choria =
        choria.map(Path::to_owned).or_else(named_in_yaml).unwrap_or_else(|| choria_cfg::default_path(system));
    faults.use_choria_file(&choria);
    let cfg = choria_cfg::read(&choria, system, &mut faults);

    let config = if let (Some(mut config), Some(cfg)) = (config, cfg) {
        config.yaml_file = system.absolute(yaml);
        config.choria_file = system.absolute(&choria);
        let has_identity = network::complete(&mut config, cfg, system, &mut faults);
        config.complete(system, &mut faults);
        // Errors in settings that no enabled feature uses become warnings.
        config.excuse_unused(&mut faults);
        has_identity.then_some(config)
    } else {
        None
    };

    faults.sort();
    Loaded { config, faults }
}

/// Loads a file of which only `providers` and `steps` are used. The other settings of a provisioner may be
/// missing or invalid.
pub(crate) fn load_steps(yaml: &Path, system: &SystemContext<'_>) -> Loaded {
    let mut faults = schema::faults(yaml, Path::new(""));
    let mut config = read_yaml(yaml, &mut faults);
    if let Some(config) = &mut config {
        config.yaml_file = system.absolute(yaml);
        config.complete_steps(&mut faults);
    }

    let concerns_steps = |fault: &Fault| {
        let key = fault.key.as_deref().unwrap_or_default();
        let section = key.split('.').next().unwrap_or_default();
        let is_known = KEYS.iter().any(|known| known.path == section);
        // An unknown key may be a misspelling of one of the two.
        !is_known || key.starts_with("providers") || key.starts_with("steps")
    };
    let mut faults = faults.only(concerns_steps);
    faults.sort();
    Loaded { config, faults }
}

/// Reads the section `providers` from JSON, as if it were in the file with this absolute path. Unknown keys
/// are errors.
pub(crate) fn load_providers(json: &str, file: &Path) -> Loaded {
    let mut faults = schema::faults(file, Path::new(""));
    let parsed = yaml::parse(&format!(r#"{{"strict":true,"providers":{json}}}"#));
    let root = match parsed {
        Ok(document) => document.root,
        Err(error) => faults.reject("providers", error.what, ""),
    };

    let mut config = root.and_then(|root| read_root(root, &mut faults));
    if let Some(config) = &mut config {
        file.clone_into(&mut config.yaml_file);
        config.complete_steps(&mut faults);
    }

    let faults = faults.only(|fault| fault.key.as_deref().is_some_and(|key| key.starts_with("providers")));
    Loaded { config, faults }
}

impl Config {
    /// The keys that have no field in a released struct.
    pub(crate) fn added(&self) -> &AddedSettings {
        &self.cluster.added
    }

    /// Whether this step has `once: true`.
    pub(crate) fn runs_once(&self, step: &StepConfig) -> bool {
        let added = &self.added().steps;
        let has_once = |list: &str, steps: &[AddedStep]| {
            steps
                .iter()
                .enumerate()
                .any(|(index, added)| added.once && step.path == format!("steps.{list}[{index}]"))
        };
        has_once("before", &added.before) || has_once("after", &added.after)
    }

    /// The part of [`Self::redacted`] that the YAML file sets.
    pub(crate) fn written(&self) -> serde_json::Value {
        self.cluster.written.select(self.redacted())
    }

    /// The configuration in force, without secrets: the keys of the YAML file, `choria_config` with those of
    /// choria.cfg, the identity and the paths of both files.
    pub fn redacted(&self) -> serde_json::Value {
        let others = json!({
            "choria_config": self.choria.show(),
            "identity": self.identity,
            "files": [self.yaml_file, self.choria_file],
        });
        let mut config = show_both(self, self.added());
        redact_wrapper_arguments(&mut config);

        let shown = [config, others].into_iter().filter_map(|part| part.as_object().cloned());
        serde_json::Value::Object(shown.flatten().collect())
    }
}

/// Hides the arguments of each provider's `wrapper`, which can contain secrets. The program stays visible.
fn redact_wrapper_arguments(config: &mut serde_json::Value) {
    let Some(serde_json::Value::Object(providers)) = config.get_mut("providers") else { return };
    for provider in providers.values_mut() {
        let Some(serde_json::Value::Array(words)) = provider.get_mut("wrapper") else { continue };
        for argument in words.iter_mut().skip(1) {
            *argument = "[redacted]".into();
        }
    }
}

/// Reads the YAML file without checks across keys. Returns `None` and adds an error if it isn't a map.
fn read_yaml(file: &Path, faults: &mut Faults) -> Option<Config> {
    let refuse = |faults: &mut Faults, what: String, place, help: &str| {
        faults.about_file(Severity::Error, file, place, what, help);
        None
    };

    let bytes = match read_bytes(file, SMALL_FILE) {
        Ok(bytes) => bytes,
        Err(error) => {
            let help = how_to_read(file).unwrap_or_else(|| "name the YAML file with --config".to_owned());
            return refuse(faults, format!("it cannot be read: {error}"), None, &help);
        }
    };
    let text = match decode(&bytes) {
        Ok(text) => text,
        Err(NotUnicode { line }) => {
            return refuse(faults, format!("line {line} is not UTF-8"), None, "save it as UTF-8");
        }
    };
    let text = text.as_str();
    faults.add_text(file, text);

    let document = match yaml::parse(text) {
        Ok(document) => document,
        Err(error) => {
            let help = error.help.unwrap_or("indent with spaces, and close all quotes and brackets");
            return refuse(faults, error.what, Some(error.place), help);
        }
    };

    let root = match document.root {
        None | Some(YamlNode { value: YamlValue::Null, .. }) => {
            let help = "`quartermaster check --print-default` prints a commented file to start with";
            return refuse(faults, "the file is empty".to_owned(), None, help);
        }
        Some(YamlNode { place, value, .. }) if !matches!(value, YamlValue::Map(_)) => {
            let what = format!("the file must be a map but is {}", value.kind());
            return refuse(faults, what, Some(place), "write `key: value` lines");
        }
        Some(root) => root,
    };
    if document.second.is_some() {
        let what = "a second document begins here; it is ignored";
        faults.about_file(Severity::Warning, file, document.second, what, "keep one document in the file");
    }

    read_root(root, faults)
}

/// Reads the map at the top level of the YAML file.
fn read_root(root: YamlNode, faults: &mut Faults) -> Option<Config> {
    // `strict` decides how unknown keys are reported, so it is looked up before any key is read.
    faults.strict = match &root.value {
        YamlValue::Map(entries) => {
            entries.iter().any(|(key, node)| key.text == "strict" && node.value == YamlValue::Bool(true))
        }
        _ => false,
    };

    let written = WrittenKeys::of(&root);
    let (mut config, added) = read_both::<Config, AddedSettings>(root, faults)?;
    config.cluster.added = added;
    config.cluster.written = written;
    Some(config)
}
