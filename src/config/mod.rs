//! Reads and validates the configuration files, which are compatible with those of Choria Provisioner. The daemon
//! and the commands load them the same way.
//!
//! Each key of the YAML file is defined once, as a field of a struct in `settings` or `sections`, or in the
//! settings of the part that uses it; [`quartermaster_common::config`] explains how. `combinations` checks combinations
//! of keys. `choria_cfg` reads choria.cfg and the files it includes, and `network` checks its values. `loading`
//! runs all of these.

mod admission;
mod callers;
pub mod choria_cfg;
mod combinations;
mod connection;
mod facts;
mod fleet;
pub mod keys;
pub(crate) mod loading;
mod network;
mod networks;
mod pattern;
#[cfg(test)]
mod providers_tests;
#[cfg(test)]
mod recorded_tests;
mod rules_and_certificates;
mod schema;
mod secrets;
#[cfg(test)]
mod secrets_tests;
pub(crate) mod sections;
pub(crate) mod settings;
#[cfg(test)]
mod steps_tests;
#[cfg(test)]
#[path = "load_tests.rs"]
mod tests;
mod unused;
mod written;

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub(crate) use self::connection::load_connection;
pub(crate) use self::fleet::FleetConfig;
pub(crate) use self::keys::default_file;
pub use self::loading::load;
pub(crate) use self::networks::NetworkConfig;
pub(crate) use self::rules_and_certificates::ISSUED_CERTIFICATES_FILE;
pub(crate) use self::schema::SECRET_KEYS;
pub(crate) use self::sections::{
    Brokers, ClaimsConnection, ClusterMode, ControlConfig, HelperProtocol, ListenAddress, ListenTls,
};
pub use self::settings::Config;
use crate::environment::SystemContext;
use crate::unix_account::{how_to_read, user_name};

/// The configuration of the packaged service, which commands use by default.
pub(crate) const PACKAGED_FILE: &str = "/etc/quartermaster/provisioner.yaml";
/// The choria.cfg of the packaged service.
pub(crate) const PACKAGED_CHORIA_FILE: &str = "/etc/quartermaster/choria.cfg";

/// Where `init` writes the configuration.
pub(crate) const PROVISIONER_YAML: &str = "provisioner/provisioner.yaml";

/// The configuration that `init` wrote in the working directory. That of another user is ignored, because it
/// can name programs.
pub(crate) fn initialised_file(system: &SystemContext<'_>) -> Option<PathBuf> {
    let file = system.absolute(Path::new(PROVISIONER_YAML));
    let is_own = |path: &Path| {
        path.symlink_metadata().is_ok_and(|meta| meta.uid() == rustix::process::geteuid().as_raw())
    };

    // Check both the file and its directory.
    file.ancestors().take(2).all(is_own).then_some(file)
}

/// Why the default configuration can't be used, if the user lacks permission for it. The default is the user's own file
/// from `init`, or else that of the packaged service.
pub(crate) fn why_default_is_inaccessible(system: &SystemContext<'_>) -> Option<String> {
    if initialised_file(system).is_some() {
        return None;
    }

    let user = user_name();
    let packaged = Path::new(PACKAGED_FILE);
    if how_to_read(packaged).is_some() {
        return Some(format!("the user `{user}` has no permission to read {PACKAGED_FILE}: use sudo"));
    }

    // At this point, a file from `init` can only be another user's. `exists` can't see it in a directory that this user
    // may not enter.
    let local = system.absolute(Path::new(PROVISIONER_YAML));
    let is_closed = local.parent().is_some_and(Path::is_dir) && how_to_read(&local).is_some();
    let is_foreign = is_closed || local.exists();
    (is_foreign && !packaged.exists()).then(|| {
        format!("the user `{user}` has no permission to use {PROVISIONER_YAML}: run the command as its owner")
    })
}
