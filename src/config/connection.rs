//! Loads a configuration for the commands that only need its connection settings, so that a mistake elsewhere in the
//! file doesn't keep an operator from pausing the instance.
//!
//! They come from the section `control`, or else from choria.cfg, whose keys are `identity` and `plugin.*`.

use std::path::Path;

use quartermaster_common::config::{Fault, Faults, yaml};
use quartermaster_common::file::{SMALL_FILE, read_text};
use quartermaster_common::suggest::find_misspelled;

use super::keys::KEYS;
use super::schema;
use crate::config::loading::{Loaded, complete, read_root, read_yaml};
use crate::config::settings::Config;
use crate::environment::SystemContext;

/// The top-level keys of the YAML file that decide where a command connects, and how.
const CONNECTION_KEYS: [&str; 5] = [
    "control",
    "choria_cfg",
    "choria_insecure",
    "broker_provisioning_password",
    "broker_provisioning_password_file",
];

/// Returns the configuration with the problems of its connection settings, and the number of other errors.
pub(crate) fn load_connection(
    file: &Path,
    choria: Option<&Path>,
    system: &SystemContext<'_>,
) -> (Loaded, usize) {
    let mut faults = schema::faults(file, Path::new(""));
    let mut config = read_yaml(file, &mut faults);

    let mut syntax_errors = None;
    if config.is_none()
        && let Some((part, part_faults)) = read_connection_part(file)
    {
        syntax_errors = Some(faults.errors().count());
        config = Some(part);
        faults = part_faults;
    }

    let Loaded { config, faults } = complete(config, faults, file, choria, system);
    let has_own_broker = config.as_ref().is_some_and(|config| config.control.server.is_some());
    let matters = |fault: &Fault| config.is_none() || concerns_connection(fault, has_own_broker);

    let other_errors =
        syntax_errors.unwrap_or_else(|| faults.errors().filter(|fault| !matters(fault)).count());
    let faults = faults.only(matters);
    (Loaded { config, faults }, other_errors)
}

/// Whether a fault can affect how a command connects. A command with its own broker doesn't use choria.cfg.
fn concerns_connection(fault: &Fault, has_own_broker: bool) -> bool {
    let Some(key) = &fault.key else { return true };
    match key.split(['.', '[']).next().unwrap_or_default() {
        "plugin"
        | "identity"
        | "choria_insecure"
        | "broker_provisioning_password"
        | "broker_provisioning_password_file" => !has_own_broker,
        // A connection key inside another section may only be indented by mistake.
        section => is_connection_key(section) || key.split('.').any(|part| CONNECTION_KEYS.contains(&part)),
    }
}

/// Includes keys that are misspelled or have slipped out of `control`. Without them, a command could reach
/// other instances than those that were meant.
fn is_connection_key(key: &str) -> bool {
    if KEYS.iter().any(|known| known.path == key) {
        return CONNECTION_KEYS.contains(&key);
    }
    find_misspelled(key, CONNECTION_KEYS).is_some()
        || KEYS.iter().any(|known| known.path.strip_prefix("control.") == Some(key))
}

/// Reads the keys of the connection from a file that is not valid YAML as a whole.
fn read_connection_part(file: &Path) -> Option<(Config, Faults)> {
    let text = read_text(file, SMALL_FILE).ok()?;
    if yaml::parse(&text).is_ok() {
        return None;
    }

    let part = connection_lines(&text)?;
    let root = yaml::parse(&part).ok()?.root?;
    let mut faults = schema::faults(file, Path::new(""));
    faults.add_text(file, &part);
    Some((read_root(root, &mut faults)?, faults))
}

/// Empties the lines of all other top-level keys, which keeps the line numbers for messages. `None` if one of those
/// lines may belong to the connection. That includes `subject_prefix`, the key of `control` that selects which
/// instances a command reaches.
fn connection_lines(text: &str) -> Option<zeroize::Zeroizing<String>> {
    const STRICT_LINE: &str = "strict: true\n";
    let mut part = zeroize::Zeroizing::new(String::with_capacity(text.len() + STRICT_LINE.len() + 1));

    let mut is_kept = false;
    for line in text.lines() {
        let content = line.split('#').next().unwrap_or_default().trim();
        let words: Vec<_> = content
            .split([':', ' ', '\t', '"', '\'', '{', ',', '='])
            .filter(|word| !word.is_empty())
            .collect();
        if let Some(key) = words.first()
            && !line.starts_with([' ', '\t'])
        {
            is_kept = is_connection_key(key);
        }

        if is_kept {
            part.push_str(line);
        } else if words.iter().any(|word| CONNECTION_KEYS.contains(word) || *word == "subject_prefix") {
            return None;
        }
        part.push('\n');
    }

    // In a damaged file, an unknown key may be a mangled connection key, so make it an error.
    part.push_str(STRICT_LINE);
    Some(part)
}
