//! The installed systemd service: its user, capabilities, environment and writable directories.
//!
//! Root can read files that the service can't. So `check` asks systemd how the service runs, and examines the
//! configuration under the same conditions.

use std::collections::BTreeMap;
use std::path::Path;

use quartermaster_common::child::system_tool;
use quartermaster_common::config::Faults;
use quartermaster_common::file::{SMALL_FILE, read_text};
use quartermaster_common::shell::split;
use quartermaster_common::telemetry::LogTarget;
use rustix::thread::CapabilitySet;

use crate::config::settings::Config;
use crate::environment::Environment;
use crate::unix_account::{AccountError, UnixAccount};

const UNIT: &str = "quartermaster.service";
const USER: &str = "quartermaster";
/// The PATH that systemd gives to services.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Capabilities that a unit may grant to the program (see docs/helpers.md and docs/install.md#from-a-package). Used if
/// there is no unit to read them from.
const PACKAGED_CAPABILITIES: CapabilitySet = CapabilitySet::SETUID
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::NET_BIND_SERVICE);
/// Properties that list writable directories, and the directory to which their names are relative.
const WRITABLE: [(&str, &str); 5] = [
    ("ReadWritePaths", "/"),
    ("StateDirectory", "/var/lib"),
    ("LogsDirectory", "/var/log"),
    ("RuntimeDirectory", "/run"),
    ("CacheDirectory", "/var/cache"),
];
/// Directories hidden by `ProtectHome=`.
const HOMES: [&str; 3] = ["/home", "/root", "/run/user"];

/// The user and environment with which a configuration is checked.
#[derive(Debug)]
pub(crate) struct InstalledService {
    pub account: UnixAccount,
    pub capabilities: CapabilitySet,
    /// The environment variables that affect the configuration.
    pub environment: BTreeMap<String, String>,
    /// The unit's properties; empty without systemd. Those with several values have one in each line.
    unit: BTreeMap<String, String>,
}

impl InstalledService {
    /// The service installed on this machine. `None` if there is neither a unit nor the packaged user.
    pub(crate) fn installed() -> Result<Option<Self>, AccountError> {
        let unit = unit_properties();
        let get = |name: &str| unit.get(name).map(String::as_str).filter(|value| !value.is_empty());

        let (user, capabilities) = match get("LoadState") {
            Some("loaded") => {
                let capabilities = parse_capabilities(get("AmbientCapabilities").unwrap_or_default());
                (get("User").unwrap_or("root"), capabilities)
            }
            _ if UnixAccount::find(USER, None, &[]).is_ok() => (USER, PACKAGED_CAPABILITIES),
            _ => return Ok(None),
        };

        let groups: Vec<&str> = get("SupplementaryGroups").unwrap_or_default().split_whitespace().collect();
        let account = UnixAccount::find(user, get("Group"), &groups)?;

        let mut environment = base_environment(&account, PATH);
        // Without systemd, assume the packaged state directory, which has the name of the user.
        let state = if unit.contains_key("StateDirectory") { get("StateDirectory") } else { Some(USER) };
        if let Some(folder) = state.and_then(|folders| folders.split_whitespace().next()) {
            environment.insert("STATE_DIRECTORY".to_owned(), format!("/var/lib/{folder}"));
        }

        // As in systemd, the files override `Environment=`.
        environment.extend(parse_assignments(get("Environment").unwrap_or_default()));
        for file in get("EnvironmentFiles").unwrap_or_default().lines() {
            // A line looks like `/etc/default/quartermaster (ignore_errors=yes)`.
            let file = file.split(" (").next().unwrap_or(file);
            environment.extend(parse_environment_file(&read_text(file, SMALL_FILE).unwrap_or_default()));
        }

        Ok(Some(Self { account, capabilities, environment, unit }))
    }

    /// The environment if `user` started the program from the current shell.
    pub(crate) fn of_user(user: &str, env: &dyn Environment) -> Result<Self, AccountError> {
        let account = UnixAccount::find(user, None, &[])?;
        let mut environment = base_environment(&account, &env.get("PATH").unwrap_or_default());
        if let Some(folder) = env.get("STATE_DIRECTORY") {
            environment.insert("STATE_DIRECTORY".to_owned(), folder);
        }

        Ok(Self { account, capabilities: PACKAGED_CAPABILITIES, environment, unit: BTreeMap::new() })
    }

    /// Reports directories that the unit's sandbox closes although file permissions would allow access.
    pub(super) fn examine(&self, config: &Config, faults: &mut Faults) {
        let unit_has = |name: &str, value: &str| self.unit.get(name).is_some_and(|set| set == value);

        let log = match &config.logfile {
            LogTarget::File(file) => file.parent(),
            _ => None,
        };
        for (key, folder) in [("logfile", log), ("state_dir", config.state_dir.as_deref())] {
            let Some(folder) = folder else { continue };
            if unit_has("ProtectSystem", "strict") && !self.may_write_to(folder) {
                let what = format!("{UNIT} is not allowed to write to `{}`", folder.display());
                faults.error(key, what, &how_to_allow_writes(folder));
            }
        }

        let helper = Path::new(&config.helper.program);
        let hides_homes = unit_has("ProtectHome", "yes") || unit_has("ProtectHome", "tmpfs");
        if hides_homes && HOMES.iter().any(|home| helper.starts_with(home)) {
            let what = format!("{UNIT} cannot access `{}`", helper.display());
            let help = format!(
                "move the helper, or allow access to home directories with `systemctl edit {UNIT}`: [Service] ProtectHome=read-only"
            );
            faults.error("helper", what, &help);
        }
    }

    fn may_write_to(&self, folder: &Path) -> bool {
        let allows = |(property, base): (&str, &str)| {
            let mut names = self.unit.get(property).map_or("", String::as_str).split_whitespace();
            // A leading `-` or `+` is an option of systemd, and no part of the path.
            names.any(|name| folder.starts_with(Path::new(base).join(name.trim_start_matches(['-', '+']))))
        };
        // `ProtectSystem=strict` exempts /dev, so a log to /dev/stderr works.
        folder.starts_with("/dev") || WRITABLE.into_iter().any(allows)
    }
}

/// How to let the service write to a directory that its unit closes.
pub(super) fn how_to_allow_writes(folder: &Path) -> String {
    format!(
        "make the directory writable with `systemctl edit {UNIT}`: [Service] ReadWritePaths={}",
        folder.display()
    )
}

/// The unit's properties from `systemctl show`; empty without systemd.
fn unit_properties() -> BTreeMap<String, String> {
    let wanted = "LoadState,User,Group,SupplementaryGroups,AmbientCapabilities,Environment,EnvironmentFiles,StateDirectory,\
                  LogsDirectory,RuntimeDirectory,CacheDirectory,ReadWritePaths,ProtectSystem,ProtectHome";
    let output = system_tool("systemctl").args(["show", "--property", wanted, UNIT]).output();

    match output {
        Ok(output) if output.status.success() => parse_properties(&String::from_utf8_lossy(&output.stdout)),
        _ => BTreeMap::new(),
    }
}

/// Parses `Name=value` lines. The values of a repeated name are joined by line breaks.
fn parse_properties(text: &str) -> BTreeMap<String, String> {
    let mut properties: BTreeMap<String, String> = BTreeMap::new();
    for (name, value) in text.lines().filter_map(|line| line.split_once('=')) {
        let known = properties.entry(name.to_owned()).or_default();
        if !known.is_empty() {
            known.push('\n');
        }
        known.push_str(value);
    }
    properties
}

/// The environment variables that every process of this account starts with.
fn base_environment(account: &UnixAccount, path: &str) -> BTreeMap<String, String> {
    let home = account.home.to_string_lossy();
    [("USER", account.name.as_str()), ("LOGNAME", &account.name), ("HOME", &home), ("PATH", path)]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
}

/// Parses `NAME=value` words with shell quoting.
fn parse_assignments(text: &str) -> Vec<(String, String)> {
    let words = split(text).unwrap_or_default();
    words
        .iter()
        .filter_map(|word| word.split_once('='))
        .map(|(name, value)| (name.into(), value.into()))
        .collect()
}

/// Parses an environment file. Unlike in a shell, a value without quotes may contain spaces.
fn parse_environment_file(text: &str) -> Vec<(String, String)> {
    // A backslash at the end of a line continues it.
    let text = text.replace("\\\n", "");

    text.lines()
        .map(str::trim)
        .filter(|line| !line.starts_with(['#', ';']))
        .filter_map(|line| line.split_once('='))
        .map(|(name, value)| (name.trim_end().to_owned(), unquote(value.trim_start())))
        .collect()
}

/// Removes the quotes or the backslashes from a value in an environment file.
fn unquote(value: &str) -> String {
    if value.starts_with(['"', '\''])
        && let Ok(words) = split(value)
    {
        return words.join(" ");
    }
    value.replace('\\', "")
}

/// Parses a list like `cap_setuid cap_kill`, ignoring unknown names.
fn parse_capabilities(names: &str) -> CapabilitySet {
    let known = |name: &str| CapabilitySet::from_name(name.to_uppercase().strip_prefix("CAP_")?);
    names.split_whitespace().filter_map(known).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::sections::HelperCommand;

    #[test]
    fn every_environment_file_is_read_and_spaces_stay() {
        let unit = parse_properties(
            "User=ann\nEnvironmentFiles=/a (ignore_errors=no)\nEnvironmentFiles=/b (ignore_errors=yes)\n",
        );
        assert_eq!(unit["EnvironmentFiles"], "/a (ignore_errors=no)\n/b (ignore_errors=yes)");
        assert_eq!(unit["User"], "ann");
        let text = "# A=1\n; B=2\n\nCONFIG=/etc/my site/p.yaml \n C = \"x  y\"\nD='z'\nE=a\\\nb\nnothing\n";
        let pairs = [("CONFIG", "/etc/my site/p.yaml"), ("C", "x  y"), ("D", "z"), ("E", "ab")];
        assert_eq!(
            parse_environment_file(text),
            pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))
        );
    }

    #[test]
    fn a_helper_in_a_hidden_home_folder_is_an_error() {
        for (protect, errors) in [("yes", 1), ("tmpfs", 1), ("read-only", 0), ("no", 0)] {
            let service = InstalledService {
                account: UnixAccount::find("root", None, &[]).unwrap(),
                capabilities: PACKAGED_CAPABILITIES,
                environment: BTreeMap::new(),
                unit: parse_properties(&format!("ProtectHome={protect}\n")),
            };
            let helper = HelperCommand { program: "/home/ann/helper".to_owned(), arguments: Vec::new() };
            let mut faults = Faults::default();
            service.examine(&Config { helper, ..Config::default() }, &mut faults);
            assert_eq!(faults.errors().count(), errors, "{protect}");
        }
    }
}
