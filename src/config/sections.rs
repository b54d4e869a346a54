//! The smaller sections of the YAML file, and the types of values that have a format of their own.
//!
//! In `section!`, a field reads `key: Type = default`, optionally with a range or an example. Its doc comment
//! is shown to users, in the default file and in the reference.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_actors::broker::{ServerAddress, ServerAddressError};
use quartermaster_actors::vault::ClientTls;
use quartermaster_common::config::fault::Faults;
use quartermaster_common::config::setting::{SettingType, text};
use quartermaster_common::config::yaml::{YamlNode, YamlValue};
use quartermaster_common::{choices, section, shell};
use secrecy::SecretString;
use serde_json::Value as Json;

section! {
    /// How several instances cooperate.
    #[derive(Debug)]
    pub struct ClusterConfig {
        /// With `off`, instances don't coordinate. `election` equals `leader_election: true`. With `shared`, all
        /// instances work, and claim each server first. The other keys apply to `shared`.
        mode: ClusterMode = ClusterMode::Off, example "shared";
        /// The JetStream bucket for claims, the same on all instances. It is created if necessary.
        bucket: String = "QUARTERMASTER_CLAIMS".to_owned();
        /// The connection that reaches the bucket: `provisioning`, `control` or `fleet`.
        connection: ClaimsConnection = ClaimsConnection::Provisioning;
        /// How long a claim lasts if its instance stops renewing it.
        ttl: Duration = Duration::from_mins(1), in Duration::from_secs(5)..=Duration::from_hours(1);
        /// Replicas of the bucket. 0 means three with clustered brokers, and otherwise one.
        replicas: usize = 0, in 0..=5;
        /// Add a token to reply subjects, so that instances with the same credentials don't receive each other's
        /// replies, also with `election`. Disable it if servers may only publish to `COLLECTIVE.reply.*.*`.
        own_replies: bool = true;
    }
}

choices! {
    pub enum ClusterMode {
        /// A single instance, or several that don't know of each other.
        "off" => Off,
        /// One leader at a time, compatible with the election of the Choria Provisioner.
        "election" => Election,
        /// All instances work and share the servers.
        "shared" => Shared,
    }
    /// The connection over which servers are claimed.
    pub enum ClaimsConnection { "provisioning" => Provisioning, "control" => Control, "fleet" => Fleet }
    /// How Quartermaster talks to the helper.
    pub enum HelperProtocol {
        /// One process per server with JSON on standard input and output.
        "exec" => Exec,
        /// A long-running provider that uses JSON Lines.
        "provider" => Provider,
    }
}

section! {
    /// The control service over NATS, and how commands connect to it. By default, it shares the provisioning connection.
    #[derive(Debug)]
    pub struct ControlConfig {
        /// Accept control commands over NATS.
        enabled: bool = true;
        /// Prefix of the commands' NATS subjects.
        subject_prefix: String = "quartermaster".to_owned();
        /// Comma-separated brokers for the control connection. Default: the brokers in choria.cfg.
        server: Option<Brokers> = None, example "tls://broker.example.net:4222";
        /// NATS credentials file.
        credentials: Option<PathBuf> = None, example "/etc/quartermaster/control.creds";
        /// User name, instead of a credentials file.
        user: Option<String> = None, example "provisioner-control";
        /// Password of `control.user`.
        password: Option<SecretString> = None, example "secret";
        /// File that contains `control.password`. The path is relative to this file.
        password_file: Option<PathBuf> = None, example "control.password";
        /// CA file that verifies the broker. Default: the system's trust store.
        ca: Option<PathBuf> = None, example "/etc/quartermaster/control-ca.pem";
        /// Client certificate file.
        certificate: Option<PathBuf> = None, example "/etc/quartermaster/control.pem";
        /// Private key file for `control.certificate`.
        key: Option<PathBuf> = None, example "/etc/quartermaster/control.key";
        /// File with an admin's or reader's key, only for that operator's control.yaml. The path is relative to this
        /// file.
        operator_key: Option<PathBuf> = None, example "control.key";
    }
}

impl ControlConfig {
    pub const fn has_own_connection(&self) -> bool {
        self.server.is_some()
            || self.credentials.is_some()
            || self.user.is_some()
            || self.password.is_some()
            || self.password_file.is_some()
            || self.has_tls()
    }

    pub(crate) const fn has_tls(&self) -> bool {
        self.ca.is_some() || self.certificate.is_some() || self.key.is_some()
    }

    pub fn tls(&self) -> ClientTls {
        ClientTls { certificate: self.certificate.clone(), key: self.key.clone(), ca: self.ca.clone() }
    }
}

/// Addresses of brokers, separated by commas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Brokers(pub Vec<ServerAddress>);

impl Brokers {
    pub fn parse(text: &str) -> Result<Self, ServerAddressError> {
        let addresses = text.split(',').filter(|one| !one.trim().is_empty()).map(ServerAddress::parse);
        addresses
            .collect::<Result<Vec<_>, _>>()
            .map(Self)
            .map_err(|error| credentials_error(text).unwrap_or(error))
    }
}

/// The error for a list of addresses that has credentials. A password may contain commas, so the error for a single
/// item could quote a part of it. This one only shows the host after the last `@`.
fn credentials_error(list: &str) -> Option<ServerAddressError> {
    let (_, rest) = list.rsplit_once('@')?;
    let host = rest.split(',').next()?;
    ServerAddress::parse(&format!("user@{host}")).err()
}

impl SettingType for Brokers {
    const KIND: &'static str = "text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let place = node.place;
        let text = text(key, node, faults)?;
        if text.contains('@') {
            // Errors quote their line of the file, which must not show the password.
            faults.hide(place);
            return faults.reject(
                key,
                "a broker address must not contain a user name or password",
                "use the keys `user` and `password` of the same section",
            );
        }

        match Self::parse(&text) {
            Ok(brokers) => Some(brokers),
            Err(error) => faults.reject(
                key,
                error.to_string(),
                "use nats://host:port, tls://host:port or wss://host:port",
            ),
        }
    }

    fn show(&self) -> Json {
        self.0.iter().map(ToString::to_string).collect::<Vec<_>>().join(",").into()
    }
}

section! {
    /// The certificate of the web listener, reloaded when its files change.
    #[derive(Debug)]
    pub struct ListenTls {
        /// Certificate file, including any intermediate certificates.
        certificate: PathBuf = PathBuf::new(), example "/etc/quartermaster/web.pem";
        /// Private key file for `listen_tls.certificate`.
        key: PathBuf = PathBuf::new(), example "/etc/quartermaster/web.key";
    }
}

section! {
    /// Access to the web listener.
    #[derive(Debug)]
    pub struct WebConfig {
        /// File with the token that authorizes reading and changes. Without it, access is read-only.
        admin_token_file: Option<PathBuf> = None, example "/etc/quartermaster/admin.token";
        /// File with the token for reading. Without a token, only the metrics, the health checks and the manual are
        /// served.
        read_token_file: Option<PathBuf> = None, example "/etc/quartermaster/read.token";
        /// Let anyone read without a token, including the facts of servers and the output of helpers.
        anonymous_read: bool = false;
        /// Host names of the web UI, besides IP addresses, localhost and the instance's identity.
        names: Vec<String> = Vec::new(), example "[quartermaster.example.net]";
    }
}

/// The address of the web listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenAddress {
    /// `monitor_port` without `listen`: this port on all IPv4 and, if available, IPv6 addresses.
    Everywhere { port: u16 },
    /// `listen`. Port 0 means any free port.
    At(SocketAddr),
}

impl ListenAddress {
    /// True if other machines can reach the listener.
    pub const fn is_open(self) -> bool {
        match self {
            Self::Everywhere { .. } => true,
            Self::At(address) => !address.ip().is_loopback(),
        }
    }
}

impl SettingType for ListenAddress {
    const KIND: &'static str = "text or number";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let text = match node.value {
            YamlValue::Integer(port) => port.to_string(),
            _ => text(key, node, faults)?,
        };

        if let Some(address) = parse_listen_address(&text) {
            return Some(Self::At(address));
        }
        let help = "for example 127.0.0.1:8322 or [::1]:8322";
        faults.reject(key, format!("{text:?} is not a valid address"), help)
    }

    fn show(&self) -> Json {
        match self {
            Self::Everywhere { port } => format!("all addresses, port {port}").into(),
            Self::At(address) => address.to_string().into(),
        }
    }
}

/// Parses an address with a port, a port alone, or an address alone, which gets port 0.
fn parse_listen_address(text: &str) -> Option<SocketAddr> {
    if let Ok(address) = text.parse() {
        return Some(address);
    }

    // A port without an address, optionally after a colon, means the loopback address.
    if let Ok(port) = text.strip_prefix(':').unwrap_or(text).parse() {
        return Some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port));
    }

    let ip: IpAddr = text.trim_start_matches('[').trim_end_matches(']').parse().ok()?;
    Some(SocketAddr::new(ip, 0))
}

/// The helper's command line, split like in a shell; no shell runs it. Only a configuration with errors has
/// an empty `program`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HelperCommand {
    /// A path, or a name to look up in PATH.
    pub program: String,
    pub arguments: Vec<String>,
}

impl SettingType for HelperCommand {
    const KIND: &'static str = "text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let mut words = match shell::split(&text(key, node, faults)?) {
            Ok(words) => words.into_iter(),
            Err(error) => {
                return faults.reject(
                    key,
                    error.to_string(),
                    "close the quote, or escape it with a backslash",
                );
            }
        };

        let Some(program) = words.next().filter(|program| !program.is_empty()) else {
            faults.error(
                key,
                "the command is empty",
                "set it to the path of your helper, see docs/helpers.md",
            );
            return None;
        };
        Some(Self { program, arguments: words.collect() })
    }

    /// Without the arguments, because they may contain secrets.
    fn show(&self) -> Json {
        match self.arguments.len() {
            0 => self.program.clone().into(),
            count => format!("{} ({count} arguments)", self.program).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Brokers;

    #[test]
    fn password_with_commas_is_not_quoted() {
        for list in ["nats://u:pa,ss@host", "nats://u:p@a,ss@host", "nats://a:1,tls://u:pa,ss@host,b:1"] {
            assert_eq!(
                Brokers::parse(list).unwrap_err().to_string(),
                "`[redacted]@host` is not a valid broker address: it must not contain user and password"
            );
        }
    }
}
