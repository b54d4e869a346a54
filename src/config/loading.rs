//! Reads the YAML file and choria.cfg, and runs all checks on them.

use std::path::Path;

use quartermaster_common::config::yaml::{self, YamlNode, YamlValue};
use quartermaster_common::config::{Fault, Faults, SettingType as _, Severity};
use quartermaster_common::file::{NotUnicode, SMALL_FILE, decode, read_bytes};

use super::keys::KEYS;
use super::settings::Config;
use super::written::WrittenKeys;
use super::{choria_cfg, network, schema};
use crate::environment::SystemContext;
use crate::unix_account::how_to_read;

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
pub(super) fn complete(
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
        config.read_secret_files(&mut faults);
        let has_identity = network::complete(&mut config, cfg, system, &mut faults);
        config.complete(system, &mut faults);
        config.downgrade_unused_errors(&mut faults);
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
        config.read_secret_files_of_providers(&mut faults);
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

/// Reads the YAML file alone, and fails only if it isn't a map. Invalid values are replaced by defaults.
pub(crate) fn load_yaml_only(yaml: &Path) -> Result<Config, Faults> {
    let mut faults = schema::faults(yaml, Path::new(""));
    read_yaml(yaml, &mut faults).ok_or(faults)
}

/// Reads the YAML file without checks across keys. Returns `None` and adds an error if it isn't a map.
pub(super) fn read_yaml(file: &Path, faults: &mut Faults) -> Option<Config> {
    let refuse = |faults: &mut Faults, what: String, place, help: &str| {
        faults.about_file(Severity::Error, file, place, what, help);
        None
    };

    let bytes = match read_bytes(file, SMALL_FILE) {
        Ok(bytes) => bytes,
        Err(error) => {
            let help =
                how_to_read(file).unwrap_or_else(|| "set the path of the YAML file with --config".to_owned());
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
        let what = "a second YAML document starts here and is ignored";
        faults.about_file(Severity::Warning, file, document.second, what, "keep one document in the file");
    }

    read_root(root, faults)
}

/// Reads the map at the top level of the YAML file.
pub(super) fn read_root(root: YamlNode, faults: &mut Faults) -> Option<Config> {
    // `strict` decides how unknown keys are reported, so it is looked up before any key is read.
    faults.strict = match &root.value {
        YamlValue::Map(entries) => {
            entries.iter().any(|(key, node)| key.text == "strict" && node.value == YamlValue::Bool(true))
        }
        _ => false,
    };

    let written_keys = WrittenKeys::of(&root);
    Some(Config { written_keys, ..Config::read("", root, faults)? })
}
