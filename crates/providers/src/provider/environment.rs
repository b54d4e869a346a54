//! The environment variables of a provider's processes, which must not inherit our credentials.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use quartermaster_common::child::{WITHHELD_VARIABLES, is_listed};
use quartermaster_common::config::Faults;
use quartermaster_common::{choices, section};
use secrecy::{ExposeSecret as _, SecretString};

/// The variables of [`Inherit::Clean`].
const COMMON_VARIABLES: [&str; 17] = [
    "PATH",
    "HOME",
    "USER",
    "LANG",
    "LC_ALL",
    "TZ",
    "TMPDIR",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "ALL_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "all_proxy",
];

/// Variables that providers never get, in addition to [`WITHHELD_VARIABLES`]. A `*` at the end matches any suffix.
/// The first three may have our credentials for the broker, and we set `X_PROVIDER_*` ourselves.
const NOT_FOR_PROVIDERS: [&str; 4] = ["CHORIA_*", "MCOLLECTIVE_*", "NATS_*", "X_PROVIDER_*"];

/// How much of our environment a provider inherits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inherit {
    /// All variables except our own secrets. Used on the command line.
    All,
    /// Only common variables, such as `PATH` and those for proxies. Used in a service.
    Clean,
}

choices! {
    Inherit { "clean" => Clean, "inherit" => All }
}

section! {
    #[derive(Debug)]
    pub struct ProviderEnv {
        /// `clean` passes on only common variables, such as `PATH` and proxy settings. `inherit` passes on all except
        /// Quartermaster's secrets.
        mode: Inherit = Inherit::Clean;
        /// Additional environment variables to pass on.
        pass: Vec<String> = Vec::new(), example "[AWS_PROFILE]";
        /// Environment variables to set.
        set: BTreeMap<String, SecretString> = BTreeMap::new(), example "{TZ: UTC}";
        /// Environment variables to set from files. Paths are relative to this file.
        set_file: BTreeMap<String, PathBuf> = BTreeMap::new(), example "{DNS_TOKEN: dns.token}";
    }
}

impl ProviderEnv {
    /// The variables that a provider gets if we have these.
    pub fn apply(
        &self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Vec<(OsString, OsString)> {
        let passes = |name: &OsStr| match self.mode {
            Inherit::All => true,
            Inherit::Clean => is_listed(name, &COMMON_VARIABLES) || is_listed(name, &self.pass),
        };
        let is_removed = |name: &OsStr| {
            is_listed(name, &WITHHELD_VARIABLES)
                || is_listed(name, &NOT_FOR_PROVIDERS)
                || self.set.keys().any(|set| name == set.as_str())
        };

        let kept = variables.into_iter().filter(|(name, _)| passes(name) && !is_removed(name));
        kept.chain(self.set.iter().map(|(name, value)| (name.into(), value.expose_secret().into()))).collect()
    }
}

pub(super) fn is_variable_name(name: &str) -> bool {
    name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
        && name.bytes().next().is_some_and(|b| !b.is_ascii_digit())
}

/// Checks a list of environment variables to pass on. Our own are always left out; it is only an error to
/// list one explicitly.
pub fn check_variables(key: &str, names: &[String], faults: &mut Faults) {
    for (index, name) in names.iter().enumerate() {
        let key = format!("{key}[{index}]");
        if name != "*" && !is_variable_name(name.strip_suffix('*').unwrap_or(name)) {
            let help = "use a name such as TZ, a prefix such as SITE_*, or * for all variables";
            faults.error(&key, format!("{name:?} is not a valid variable name"), help);
        } else if is_listed(name.as_ref(), &WITHHELD_VARIABLES) {
            let what = format!(
                "{name} may contain the provisioner's own credentials, which are never passed to child \
                    processes"
            );
            faults.error(&key, what, "remove the variable from the list, and use separate credentials");
        }
    }
}
