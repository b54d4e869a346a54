//! Edits the provisioner's YAML configuration for a benchmark run, writes scripts, and builds the commands
//! that name these files.

use std::path::Path;

use tokio::process::Command;

use crate::stage::LabError;

/// The command of these words with the placeholders replaced.
pub(super) fn command_with_values(words: &[String], values: &[(&str, &str)]) -> Command {
    let mut words = words.iter().map(|word| {
        values.iter().fold(word.clone(), |word, (placeholder, value)| word.replace(placeholder, value))
    });
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words);
    command
}

/// Sets a top-level key of the provisioner's configuration. Null removes it.
pub(crate) fn set_key(file: &Path, key: &str, value: &serde_json::Value) -> Result<(), LabError> {
    // The old entry is the key's line and the indented lines after it. The new one is appended as JSON, which
    // is valid YAML.
    let mut is_in_old_entry = false;
    let is_kept = |line: &&str| {
        is_in_old_entry = (is_in_old_entry && line.starts_with(' '))
            || line.strip_prefix(key).is_some_and(|rest| rest.starts_with(':'));
        !is_in_old_entry
    };
    let changed = std::fs::read_to_string(file).map(|text| {
        let kept_lines: Vec<&str> = text.lines().filter(is_kept).collect();
        kept_lines.join("\n") + &if value.is_null() { "\n".to_owned() } else { format!("\n{key}: {value}\n") }
    });
    changed.and_then(|text| std::fs::write(file, text)).map_err(LabError::setup("the configuration"))
}

/// Replaces text in a file that `init` has written. It is an error if the file doesn't contain it.
pub(super) fn replace_in(file: &Path, old: &str, new: &str) -> Result<(), LabError> {
    let replaced = std::fs::read_to_string(file).and_then(|text| {
        if !text.contains(old) {
            return Err(std::io::Error::other(format!("{} does not contain {old:?}", file.display())));
        }
        std::fs::write(file, text.replace(old, new))
    });
    replaced.map_err(LabError::setup("the configuration"))
}

pub(super) fn write_script(file: &Path, text: &str) -> Result<(), LabError> {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::write(file, format!("#!/bin/sh\n{text}\n"))
        .and_then(|()| std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o755)))
        .map_err(LabError::setup("the helper"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_given_the_files() {
        let words = ["/opt/the peer", "--config", "{config}", "--choria-config={choria_config}"];
        let words = words.map(str::to_owned);
        let command =
            command_with_values(&words, &[("{config}", "/net/a b.yaml"), ("{choria_config}", "/net/c.cfg")]);
        let arguments: Vec<_> =
            command.as_std().get_args().map(|word| word.to_string_lossy().into_owned()).collect();
        assert_eq!(command.as_std().get_program(), "/opt/the peer");
        assert_eq!(arguments, ["--config", "/net/a b.yaml", "--choria-config=/net/c.cfg"]);
    }

    #[test]
    fn a_key_is_replaced_or_added() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a.yaml");
        std::fs::write(&file, "helper: /a\nhelper_timeout: 1s\n").unwrap();
        set_key(&file, "helper", &"/b c".into()).unwrap();
        set_key(&file, "state_dir", &"/s".into()).unwrap();
        let text = std::fs::read_to_string(&file).unwrap();
        assert_eq!(text, "helper_timeout: 1s\nhelper: \"/b c\"\nstate_dir: \"/s\"\n");
    }
}
