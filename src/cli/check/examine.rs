//! Checks what the configuration refers to: helper, providers, keys, tokens, directories and the web listener.
//!
//! The checks use the permissions of the current user. Each adds what it finds to `Faults`, under the configuration
//! key concerned and with a fix, so that one run reports all problems.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quartermaster_actors::journal::StateDirError;
use quartermaster_actors::vault::{Security, examine_keys};
use quartermaster_actors::{journal, vault};
use quartermaster_common::child::{SETPRIV, find_program, lacks_interpreter_line, missing_interpreter};
use quartermaster_common::config::{FaultKind, Faults, Severity};
use quartermaster_common::telemetry::LogTarget;
use quartermaster_common::{clock, text};
use quartermaster_kit::provider::Schema;
use quartermaster_providers::provider::{ProviderSettings, ProviderSource};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_reuseaddr;
use rustix::net::{AddressFamily, SocketType, socket};
use rustix::thread::{CapabilitySet, capabilities};

use super::service::how_to_allow_writes;
use super::{steps, wrapper};
use crate::config::settings::Config;
use crate::config::{FleetConfig, ListenAddress, SECRET_KEYS};
use crate::daemon::web::{read_certificate, read_token};
use crate::daemon::{fleet_networks, settings};
use crate::environment::SystemContext;
use crate::unix_account::{UnixAccount, how_to_close, how_to_read, user_name};

const WORLD_WRITABLE: u32 = 0o002;
/// The permission bits of users who are neither the owner nor in the group.
const WORLD_ACCESSIBLE: u32 = 0o007;
/// The permission bits that a private file must not have. Its group may only read it.
const NOT_PRIVATE: u32 = 0o027;

/// Checks everything the configuration refers to, except the rules, without changing or connecting to
/// anything; providers are only asked for their schemas. Returns the schemas of the providers used in steps.
pub(crate) fn examine(
    config: &Config,
    system: &SystemContext<'_>,
    faults: &mut Faults,
) -> BTreeMap<String, Arc<Schema>> {
    let search_path = OsString::from(system.env.get("PATH").unwrap_or_default());
    match &config.helper_runs.user {
        None => examine_helper(config, &search_path, faults),
        Some(user) => {
            // The service manager sets this variable. In the service itself, a missing permission is final,
            // while a user who runs `check` may just lack the capabilities that the service will have.
            let is_service = system.env.get("STATE_DIRECTORY").is_some();
            let severity = if is_service { Severity::Error } else { Severity::Warning };
            examine_helper_as(user, config, &search_path, severity, faults);
        }
    }

    examine_secrets(config, faults);
    examine_caller_name(config, faults);

    for provider in config.providers.values() {
        examine_provider_program(config, provider, &search_path, faults);
    }
    // A wrong step is a mistake in the configuration's text, unlike the other problems, which are about
    // files.
    let schemas = faults.with_kind(FaultKind::Config, |faults| steps::examine(config, faults));

    examine_log_file(config, system, faults);
    examine_state_dir(config, faults);
    examine_web_files(config, faults);
    warn_of_readable_secret(&config.yaml_file, faults);
    warn_of_readable_secret(&config.choria_file, faults);
    for (key, file) in config.secret_files() {
        if let Some(mode) = mode_if_granting(WORLD_ACCESSIBLE, file) {
            let what = format!("every user on this machine can read `{}` (mode {mode:04o})", file.display());
            faults.warning(&key, what, &how_to_close(file));
        }
    }
    schemas
}

/// Loads only the keys, tokens and certificates.
pub(crate) fn examine_credentials(config: &Config, faults: &mut Faults) {
    examine_secrets(config, faults);
    examine_web_files(config, faults);
}

fn examine_state_dir(config: &Config, faults: &mut Faults) {
    let Some(folder) = &config.state_dir else { return };
    let Err(error) = journal::examine(folder) else { return };

    let help = match &error {
        StateDirError::Unusable { source, .. } => {
            let command = if folder.exists() { "chown -R" } else { "install -d -m 0700 -o" };
            let fix = format!("{command} {} {}", user_name(), folder.display());
            how_to_write(folder, source, &fix)
        }
        StateDirError::Taken { .. } | StateDirError::Newer { .. } | StateDirError::Conversion { .. } => {
            String::new()
        }
    };
    faults.error("state_dir", text::chain(&error), &help);
}

/// Checks keys, tokens and certificates by loading them as the vault does.
fn examine_secrets(config: &Config, faults: &mut Faults) {
    const PROVIDER: &str = "plugin.security.provider";
    // A signing key whose tokens our own brokers refuse does no harm if servers are sent to another network.
    let foreign_signer = if settings::servers_join_own_network(config) {
        vault::VaultSeverity::Refuse
    } else {
        vault::VaultSeverity::Warn
    };

    let mut found = examine_keys(&settings::vault(config), foreign_signer, clock::now());

    if let Some(file) = &config.operators
        && let Err(what) =
            crate::daemon::operators::read_operators(&config.yaml_file.with_file_name("").join(file))
    {
        faults.warning(
            "operators",
            what.to_string(),
            "admins and readers are refused until you copy this file from the site directory",
        );
    }

    if config.control.has_own_connection() {
        let own = settings::plain_vault(&config.control, &config.identity);
        found.extend(examine_keys(&own, vault::VaultSeverity::Refuse, clock::now()));
    }
    if let Some(FleetConfig { token_file: Some(token), seed_file: Some(seed), .. }) = &config.fleet {
        found.extend(vault::examine_fleet(token, seed, config.canary.shared, clock::now()));
    }
    found.extend(fleet_networks::monitored(config).flat_map(|network| network.examine()));

    // Without a security provider, Choria's default is Puppet's files. If these don't exist, the real mistake
    // is the missing setting, so one error about it replaces those about each file.
    if let Security::File { certificate, .. } = &config.security
        && !faults.is_set(PROVIDER)
        && matches!(certificate.try_exists(), Ok(false))
    {
        found.retain(|fault| !fault.key.starts_with("plugin.security.file."));
        let what = format!(
            "no security provider is set, and the default Puppet certificate `{}` does not exist",
            certificate.display()
        );
        let help = format!(
            "if the network uses no TLS or certificates, set `choria_insecure: true` in {}; otherwise set \
             `{PROVIDER}` and the paths of its files",
            config.yaml_file.display()
        );
        faults.error(PROVIDER, what, &help);
    }

    report_vault_faults(found, faults);
}

/// Adds the vault's problems to `faults`, each with its file and a fix.
fn report_vault_faults(found: Vec<vault::VaultFault>, faults: &mut Faults) {
    let mut refused = BTreeSet::new();
    for fault in found {
        // A path that isn't set has been reported already.
        if fault.path.as_ref().is_some_and(|path| path.as_os_str().is_empty()) {
            continue;
        }

        // A file can be used twice, and one error for its key is enough.
        if fault.severity == vault::VaultSeverity::Refuse {
            let is_first = refused.insert(fault.key);
            if !is_first {
                continue;
            }
        }

        let (severity, help) = match fault.severity {
            vault::VaultSeverity::Warn => (Severity::Warning, String::new()),
            vault::VaultSeverity::Refuse => (Severity::Error, fix_for_unloadable(&fault.path)),
        };
        let shown = fault.path.map_or_default(|path| path.display().to_string());
        let what = if fault.message.contains(&shown) {
            fault.message
        } else {
            format!("`{shown}`: {}", fault.message)
        };
        faults.about(severity, fault.key, what, &help);
    }
}

/// Running servers only accept a request if the certificate has the name of its caller.
fn examine_caller_name(config: &Config, faults: &mut Faults) {
    let Security::File { certificate, .. } = &config.security else { return };
    let Some(own) = vault::own_certificate(certificate) else { return };
    if own.has_name(&config.certname) {
        return;
    }

    // Choria lets a privileged certificate act as any caller.
    let name = own.common_name.unwrap_or(own.subject);
    if name.ends_with(".privileged.mcollective") || name.ends_with(".privileged.choria") {
        return;
    }

    let what = format!(
        "the certificate is for {name}, but requests are signed as {}, so running servers refuse them",
        config.certname
    );
    // Only the fleet connection sends requests to running servers.
    let severity = if config.fleet.is_some() { Severity::Error } else { Severity::Warning };
    faults.about(
        severity,
        "identity",
        what,
        &format!("set `identity = {name}`, or the environment variable MCOLLECTIVE_CERTNAME"),
    );
}

/// Checks that the current user can start the helper.
fn examine_helper(config: &Config, search_path: &OsString, faults: &mut Faults) {
    let program = config.helper.program.as_str();
    if program.is_empty() {
        return;
    }

    let found = find_program(Path::new(program), search_path);
    if found.is_none() && !program.contains('/') {
        let what = format!("`{program}` is not in the PATH ({})", search_path.to_string_lossy());
        faults.error("helper", what, "use the absolute path of the helper");
        return;
    }

    let file = found.unwrap_or_else(|| program.into());
    let can_start =
        examine_executable("helper", &file, search_path, "install the helper, or correct the path", faults);

    // `setpriv`, which starts the helper as another user, passes a script without `#!` to the shell.
    if can_start && config.helper_runs.user.is_none() {
        require_interpreter_line("helper", &file, faults);
    }
    wrapper::examine(config, search_path, faults);
}

/// Checks the helper with the permissions of the user that runs it. `severity` applies if this process can't
/// switch to that user.
fn examine_helper_as(
    user: &str,
    config: &Config,
    search_path: &OsString,
    severity: Severity,
    faults: &mut Faults,
) {
    const KEY: &str = "helper_user";
    if find_program(Path::new(SETPRIV), search_path).is_none() {
        let what =
            format!("running the helper as another user requires `{SETPRIV}`, which is not in the PATH");
        faults.error(KEY, what, "install util-linux");
    }

    let account = match UnixAccount::parse(user) {
        Ok(account) => account,
        Err(error) => {
            let help = "create the account (docs/helpers.md shows how), or write USER:GROUP if the group has another \
                 name. For an account from a directory service such as LDAP, check that `getent` finds it";
            return faults.error(KEY, error.to_string(), help);
        }
    };

    let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::KILL;
    let may_switch_user = capabilities(None).is_ok_and(|sets| sets.effective.contains(needed));
    if may_switch_user {
        // The check runs as that user, without capabilities.
        let checked = account.run_as(CapabilitySet::empty(), || examine_helper(config, search_path, faults));
        if checked.is_ok() {
            return;
        }
    }

    let what = format!("the user `{}` is not allowed to start the helper as another user", user_name());
    faults.about(severity, KEY, what, "docs/helpers.md shows what to add to the systemd unit");
}

/// Reports why the current user can't start this program, or that other users can modify it. Returns true if
/// it can be started.
pub(super) fn examine_executable(
    key: &str,
    program: &Path,
    search_path: &OsString,
    hint: &str,
    faults: &mut Faults,
) -> bool {
    let shown = program.display();
    let user = user_name();

    let (what, help) = match std::fs::metadata(program) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => (
            format!("the user `{user}` cannot access `{shown}`"),
            how_to_read(program).unwrap_or_else(|| hint.to_owned()),
        ),
        Err(error) => (format!("`{shown}` cannot be found: {error}"), hint.to_owned()),
        Ok(metadata) if !metadata.is_file() => {
            (format!("`{shown}` is not a file"), "use the path of an executable".to_owned())
        }
        Ok(_) if access(program, Access::EXEC_OK).is_err() => {
            (format!("`{shown}` is not executable by the user `{user}`"), format!("chmod 0755 {shown}"))
        }
        Ok(metadata) => {
            if let Some(why) = missing_interpreter(program, search_path) {
                let help = "install the interpreter, or correct the first line of the script";
                faults.error(key, format!("`{shown}` cannot be started by the user `{user}`: {why}"), help);
                return false;
            }

            if access(program, Access::READ_OK).is_err() {
                let what = format!(
                    "the user `{user}` can execute `{shown}` but not read it, which is necessary for scripts"
                );
                faults.warning(key, what, &format!("chmod 0755 {shown}"));
            }
            warn_if_world_writable(key, program, &metadata, faults);
            return true;
        }
    };

    faults.error(key, what, &help);
    false
}

pub(super) fn warn_if_world_writable(
    key: &str,
    program: &Path,
    metadata: &std::fs::Metadata,
    faults: &mut Faults,
) {
    if metadata.permissions().mode() & WORLD_WRITABLE != 0 {
        let shown = program.display();
        let what = format!("every user on this machine can modify `{shown}`");
        faults.warning(key, what, &format!("chmod o-w {shown}"));
    }
}

fn require_interpreter_line(key: &str, program: &Path, faults: &mut Faults) {
    if lacks_interpreter_line(program) {
        let what = format!("`{}` cannot be started: it does not begin with `#!`", program.display());
        faults.error(
            key,
            what,
            "start the script with a shebang line such as `#!/bin/sh`, without a byte order mark",
        );
    }
}

/// Checks that a provider's program exists, is executable and matches the pinned digest, without starting it.
fn examine_provider_program(
    config: &Config,
    provider: &ProviderSettings,
    search_path: &OsString,
    faults: &mut Faults,
) {
    let key = format!("providers.{}.source", provider.name);
    if let ProviderSource::Builtin(builtin) = provider.source {
        let allowed = &config.allowed_providers;
        let is_restricted = allowed.directory.is_some() || allowed.digests.is_some();
        if builtin.starts_programs() && is_restricted {
            let what = format!(
                "{builtin} can run any command, which would bypass the restriction set by providers_dir or \
                 providers_allow"
            );
            let help = "remove providers_dir and providers_allow, or use a provider of your own";
            faults.with_kind(FaultKind::Config, |faults| faults.error(&key, what, help));
        }
        return;
    }

    let hint = provider.missing_hint().unwrap_or("install the provider, or correct the path");
    let program = provider.program();
    if program.as_os_str().is_empty() {
        // The missing path has been reported already.
        return;
    }

    let can_start = examine_executable(&key, program, search_path, hint, faults);
    if can_start && let Err(error) = provider.trust().verify(program) {
        let help = "check who changed the executable, or correct sha256, providers_dir or providers_allow";
        faults.error(&key, error.to_string(), help);
    }
}

/// Checks that the current user can write the log file, and that other users can't read it.
fn examine_log_file(config: &Config, system: &SystemContext<'_>, faults: &mut Faults) {
    const KEY: &str = "logfile";
    let LogTarget::File(file) = &config.logfile else { return };
    let file = system.absolute(file);
    let metadata = std::fs::metadata(&file);
    if metadata.as_ref().is_ok_and(std::fs::Metadata::is_dir) {
        return faults.error(KEY, format!("`{}` is a directory", file.display()), "use the path of a file");
    }

    // A file that doesn't exist yet needs a directory in which it can be created.
    let (place, wanted, fix) = match (&metadata, file.parent()) {
        (Err(_), Some(folder)) => {
            let fix =
                "use a directory that this user can write to, such as /var/log/quartermaster".to_owned();
            (folder, Access::WRITE_OK | Access::EXEC_OK, fix)
        }
        _ => (file.as_path(), Access::WRITE_OK, format!("chown {} {}", user_name(), file.display())),
    };
    if let Err(error) = access(place, wanted) {
        let what = format!("the user `{}` cannot write to `{}`: {error}", user_name(), place.display());
        return faults.error(KEY, what, &how_to_write(place, &error.into(), &fix));
    }

    if metadata.is_ok_and(|metadata| metadata.is_file())
        && let Some(mode) = mode_if_granting(NOT_PRIVATE, &file)
    {
        let what =
            format!("other users can read or change the log file `{}` (mode {mode:04o})", file.display());
        faults.warning(KEY, what, &format!("chmod 0640 {}", file.display()));
    }
}

fn fix_for_unloadable<'a>(files: impl IntoIterator<Item = &'a PathBuf>) -> String {
    let help = files.into_iter().find_map(|file| how_to_read(file));
    help.unwrap_or_else(|| "correct the path or the file".to_owned())
}

/// How to give the current user write access to this file or directory after `error`.
fn how_to_write(path: &Path, error: &std::io::Error, otherwise: &str) -> String {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => how_to_allow_writes(path),
        ErrorKind::NotFound => format!("install -d -o {} {}", user_name(), path.display()),
        _ => otherwise.to_owned(),
    }
}

/// The mode of the file if it grants any of these permissions.
fn mode_if_granting(permissions: u32, file: &Path) -> Option<u32> {
    let mode = std::fs::metadata(file).ok()?.permissions().mode() & 0o7777;
    (mode & permissions != 0).then_some(mode)
}

/// Warns if everybody can read a configuration file that contains a secret.
fn warn_of_readable_secret(file: &Path, faults: &mut Faults) {
    let is_set_here = |key: &str| faults.place(key).is_some_and(|(at, _)| at.file_name() == file.file_name());
    let Some(key) = SECRET_KEYS.iter().find(|key| is_set_here(key)) else { return };

    if let Some(mode) = mode_if_granting(WORLD_ACCESSIBLE, file) {
        let what = format!(
            "this value is a secret, but every user on this machine can read the file (mode {mode:04o})"
        );
        faults.warning(key, what, &how_to_close(file));
    }
}

const TCP_LISTEN_STATE: &str = "0A";

/// Loads the tokens and the certificate as the listener does.
fn examine_web_files(config: &Config, faults: &mut Faults) {
    let web = &config.web;
    examine_token_file("web.admin_token_file", web.admin_token_file.as_deref(), faults);
    examine_token_file("web.read_token_file", web.read_token_file.as_deref(), faults);

    if let Some(files) = &config.listen_tls {
        if let Err(error) = read_certificate(files) {
            let help = fix_for_unloadable([&files.certificate, &files.key]);
            faults.error("listen_tls.certificate", text::chain(&error), &help);
        }
        warn_of_exposed_key(&files.key, "listen_tls.key", faults);
    }
}

/// Checks whether the service can listen on its address. A port used by the running instance counts as free.
pub(super) fn examine_web_listener(config: &Config, faults: &mut Faults) {
    let Some(listen) = config.listen else { return };
    let (key, address, bound) = match listen {
        ListenAddress::At(address) => ("listen", address, try_bind(address)),
        ListenAddress::Everywhere { port } => {
            let ipv4 = SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
            let bound = try_bind((Ipv6Addr::UNSPECIFIED, port).into()).or_else(|_| try_bind(ipv4));
            ("monitor_port", ipv4, bound)
        }
    };
    let Err(error) = bound else { return };

    let port = address.port();
    let is_used_by_instance =
        || config.state_dir.as_deref().is_some_and(journal::is_in_use) && current_user_listens_on(port);
    let help = match error {
        Errno::ADDRINUSE if is_used_by_instance() => return,
        Errno::ADDRINUSE => format!(
            "stop the process that uses the port (`ss -ltnp sport = :{port}` shows it), or choose another port"
        ),
        Errno::ACCESS => {
            "choose a port above 1023, or add to the systemd unit: AmbientCapabilities=CAP_NET_BIND_SERVICE, \
                          CapabilityBoundingSet=CAP_NET_BIND_SERVICE"
                .to_owned()
        }
        _ => "choose an address of this machine".to_owned(),
    };
    faults.error(key, format!("cannot listen on {address}: {error}"), &help);
}

/// Fails if another program listens on the address. The socket never listens, so it doesn't disturb anyone.
fn try_bind(address: SocketAddr) -> rustix::io::Result<()> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket(family, SocketType::STREAM, None)?;
    set_socket_reuseaddr(&socket, true)?;
    rustix::net::bind(&socket, &address)
}

fn current_user_listens_on(port: u16) -> bool {
    let port_suffix = format!(":{port:04X}");
    let user = rustix::process::geteuid().to_string();

    let is_own_listener = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local_address, _, state, _, _, _, uid, ..] = fields[..] else { return false };
        state == TCP_LISTEN_STATE && local_address.ends_with(&port_suffix) && uid == user
    };

    ["/proc/net/tcp", "/proc/net/tcp6"].iter().any(|file| {
        let sockets = std::fs::read_to_string(file).unwrap_or_default();
        sockets.lines().any(is_own_listener)
    })
}

fn examine_token_file(key: &str, path: Option<&Path>, faults: &mut Faults) {
    let Some(file) = path else { return };
    if let Err(error) = read_token(file) {
        let path = file.display();
        let what = format!("`{path}` cannot be used: {}", text::chain(&error));
        let help = how_to_read(file).unwrap_or_else(|| {
            format!(
                "the file must contain one line of at least 16 characters and be readable by the service's group: \
                 openssl rand -hex 32 | install -m 0640 -g quartermaster /dev/stdin {path}"
            )
        });
        faults.error(key, what, &help);
    }
}

/// Warns if a private key is writable by its group or accessible for everybody.
fn warn_of_exposed_key(path: &Path, key: &str, faults: &mut Faults) {
    if let Some(mode) = mode_if_granting(NOT_PRIVATE, path) {
        let what =
            format!("other users can read or change the private key `{}` (mode {mode:04o})", path.display());
        faults.warning(key, what, &how_to_close(path));
    }
}
