//! Finds the broker and the credentials of a command, in its options or in the configuration of an instance.
//!
//! The first of these counts: `--server`, `--config`, the configuration of a site or an operator in the working
//! directory, and that of the packaged service. An operator's directory has control.yaml and the key that encrypts
//! their commands.

use std::io::IsTerminal as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quartermaster_actors::vault::Security;
use quartermaster_common::exit::Exit;
use quartermaster_common::file::{SMALL_FILE, read_text};
use secrecy::SecretString;

use super::AccessArgs;
use crate::cli::check::{Style, render};
use crate::config::settings::Config;
use crate::config::{
    Brokers, ControlConfig, PACKAGED_CHORIA_FILE, PACKAGED_FILE, initialised_file, load_connection,
    why_default_is_inaccessible,
};
use crate::daemon::Route;
use crate::daemon::operators::REQUESTS;
use crate::environment::SystemContext;
use crate::site::install::control_file;

/// Determines how to connect, and the prefix of the subjects. Returns the exit code and a message if the
/// options are invalid.
pub(crate) fn route(
    access: &AccessArgs,
    system: &SystemContext<'_>,
    warn: impl Fn(&str),
) -> Result<(Route, String), (Exit, String)> {
    let prefix_or = |default: &str| access.prefix.clone().unwrap_or_else(|| default.to_owned());

    if let Some(list) = &access.server {
        let brokers = Brokers::parse(list);
        let brokers = brokers.map_err(|error| (Exit::Usage, format!("error: --server: {error}\n")))?;
        let control = ControlConfig { server: Some(brokers), ..control_from_options(access)? };
        return Ok((Route::Server(Box::new(control)), prefix_or("quartermaster")));
    }

    let packaged = Path::new(PACKAGED_FILE);
    let chosen = access.config.clone().or_else(|| local_file(system));
    let (file, choria) = match chosen {
        Some(file) => (file, access.choria_config.as_deref()),
        // A default file exists or may exist, but this user is not allowed to read it.
        None if let Some(why) = why_default_is_inaccessible(system) => {
            let exit = if packaged.exists() { Exit::Failure } else { Exit::Usage };
            return Err((exit, format!("error: {why}, or use --server or --config\n")));
        }
        None if packaged.exists() => (packaged.to_owned(), Some(Path::new(PACKAGED_CHORIA_FILE))),
        None => {
            let why = format!("error: {PACKAGED_FILE} does not exist: use --server or --config\n");
            return Err((Exit::Usage, why));
        }
    };

    // A command only needs to connect, so errors in the rest of the configuration don't stop it.
    let (loaded, other_errors) = load_connection(&file, choria, system);
    match loaded.usable() {
        // The encrypted requests of operators have fixed subjects, so `--prefix` doesn't apply.
        Ok((mut config, _)) if config.control.operator_key.is_some() => {
            prefer_files_beside_config(&mut config);
            Ok((Route::Instance(Arc::new(config)), REQUESTS.to_owned()))
        }
        Ok((config, _)) => {
            if other_errors > 0 {
                let file = file.display();
                warn(&format!(
                    "warning: {file} has errors that would prevent an instance from starting: run \
                     `quartermaster check`\n"
                ));
            }
            let prefix = prefix_or(&config.control.subject_prefix);
            Ok((Route::Instance(Arc::new(config)), prefix))
        }
        Err(faults) => {
            let style = Style::of_terminal(std::io::stderr().is_terminal(), system.env);
            Err((Exit::Failure, render(&faults, style)))
        }
    }
}

/// The configuration in the working directory, if that is a site directory, or the user's own as an operator.
fn local_file(system: &SystemContext<'_>) -> Option<PathBuf> {
    if let Some(file) = initialised_file(system) {
        // This is the site's provisioner.yaml, or an admin's file if the provisioner's key can't be opened.
        return Some(control_file(file));
    }

    let file = system.absolute(Path::new("control.yaml"));
    // Another user's file is ignored, because it would decide where the command connects.
    let is_own = file.symlink_metadata().is_ok_and(|meta| meta.uid() == rustix::process::geteuid().as_raw());
    (is_own && file.with_extension("key").exists()).then_some(file)
}

/// Prefers the keys and certificates beside an operator's configuration to those that it names. Its paths lead to the
/// directory in which it was written, which may be on another machine.
fn prefer_files_beside_config(config: &mut Config) {
    let folder = config.yaml_file.with_file_name("");
    if let Some(file) = &mut config.control.operator_key {
        *file = folder.join(&*file);
    }

    let files = match &mut config.security {
        Security::File { certificate, key, ca } => vec![certificate, key, ca],
        Security::Choria { token_file, seed_file, tls } => {
            [token_file, seed_file].into_iter().chain(&mut tls.ca).collect()
        }
        Security::Insecure => Vec::new(),
    };
    for file in files {
        let beside = folder.join(file.file_name().unwrap_or_default());
        if beside.is_file() {
            *file = beside;
        }
    }
}

/// The credentials that the options beside `--server` describe.
fn control_from_options(access: &AccessArgs) -> Result<ControlConfig, (Exit, String)> {
    let unreadable = |file: &Path, error: &std::io::Error| {
        (Exit::Failure, format!("error: failed to read `{}`: {error}\n", file.display()))
    };

    let password = match &access.password_file {
        None => None,
        Some(file) => match read_text(file, SMALL_FILE) {
            Ok(text) => Some(SecretString::from(text.trim_end_matches(['\r', '\n']))),
            Err(error) => return Err(unreadable(file, &error)),
        },
    };

    // These files are read later. Opening them now gives an error that names the file.
    for file in [&access.creds, &access.tls_ca, &access.tls_cert, &access.tls_key].into_iter().flatten() {
        std::fs::File::open(file).map_err(|error| unreadable(file, &error))?;
    }

    Ok(ControlConfig {
        credentials: access.creds.clone(),
        user: access.user.clone(),
        password,
        certificate: access.tls_cert.clone(),
        key: access.tls_key.clone(),
        ca: access.tls_ca.clone(),
        ..ControlConfig::default()
    })
}
