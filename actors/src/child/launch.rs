//! A program to start, and the environment variables that it may get.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::PathBuf;

/// A program and its surroundings. Don't put secrets in `arguments`: every user of the machine can read them.
#[derive(Clone)]
pub struct Launch {
    /// A path, or a name that is searched in the child's `PATH`.
    pub program: OsString,
    pub arguments: Vec<OsString>,
    /// The complete environment; nothing is inherited.
    pub environment: Vec<(OsString, OsString)>,
    /// The working directory. `None` uses our own.
    pub directory: Option<PathBuf>,
    /// The user to run as: `USER` or `USER:GROUP`. `None` keeps our own.
    pub user: Option<String>,
}

impl fmt::Debug for Launch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.environment.iter().map(|(name, _)| name).collect();
        f.debug_struct("Launch")
            .field("program", &self.program)
            .field("arguments", &self.arguments)
            .field("environment", &names)
            .field("directory", &self.directory)
            .field("user", &self.user)
            .finish()
    }
}

/// Variables that contain or point to our own secrets, and those that systemd uses to communicate with us. Helpers and providers
/// never get them.
pub const WITHHELD_VARIABLES: [&str; 9] = [
    "QUARTERMASTER_*",
    "QM_*",
    "MCOLLECTIVE_NATS_*",
    "CREDENTIALS_DIRECTORY",
    "NOTIFY_SOCKET",
    "WATCHDOG_*",
    "LISTEN_*",
    "OTEL_EXPORTER_OTLP_HEADERS",
    "OTEL_EXPORTER_OTLP_TRACES_HEADERS",
];

/// Whether the list contains `name`. An entry that ends in `*` matches every name with that prefix.
pub fn is_listed(name: &OsStr, list: &[impl AsRef<str>]) -> bool {
    let name = name.as_encoded_bytes();
    list.iter().any(|entry| match entry.as_ref().strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix.as_bytes()),
        None => name == entry.as_ref().as_bytes(),
    })
}

/// Selects the variables in `allowed`, except those in [`WITHHELD_VARIABLES`].
pub fn allowed_environment(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    allowed: &[impl AsRef<str>],
) -> Vec<(OsString, OsString)> {
    let passes = |name: &OsStr| is_listed(name, allowed) && !is_listed(name, &WITHHELD_VARIABLES);
    variables.into_iter().filter(|(name, _)| passes(name)).collect()
}
