//! The smaller sections of the YAML file, and the types of values that have a format of their own.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use quartermaster_actors::link::{ServerAddress, ServerAddressError};
use quartermaster_actors::vault::ClientTls;
use quartermaster_runtime::config::fault::Faults;
use quartermaster_runtime::config::setting::{SettingType, text};
use quartermaster_runtime::config::yaml::{YamlNode, YamlValue};
use quartermaster_runtime::{choices, section, shell};
use secrecy::SecretString;
use serde_json::Value as Json;

section! {
    /// How several instances cooperate.
    #[derive(Debug)]
    pub struct ClusterConfig {
        /// `off`, `election` (the same as `leader_election: true`), or `shared`: every instance works, and claims its servers in
        /// a JetStream bucket. The keys below are for `shared`.
        mode: ClusterMode = ClusterMode::Off, example "shared";
        /// The bucket for claims, the same for all instances that work together. It is created if it is missing.
        bucket: String = "QUARTERMASTER_CLAIMS".to_owned();
        /// The login that reaches the bucket: that for provisioning, or that of the section `control` or `fleet`.
        connection: ClaimsConnection = ClaimsConnection::Provisioning;
        /// When a claim expires that its instance doesn't renew.
        ttl: Duration = Duration::from_mins(1), in Duration::from_secs(5)..=Duration::from_hours(1);
        /// Replicas of the bucket. 0: three in a cluster of brokers, otherwise one.
        replicas: usize = 0, in 0..=5;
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
    /// The control service over NATS, and the login of commands that use it. Without a login, the provisioning connection is used.
    #[derive(Debug)]
    pub struct ControlConfig {
        /// Answer requests over NATS.
        enabled: bool = true;
        /// First words of the subjects of these requests.
        subject_prefix: String = "quartermaster".to_owned();
        /// Brokers for control, separated by commas, if it uses another broker or account than provisioning. Default: those of
        /// choria.cfg.
        server: Option<Brokers> = None, example "tls://broker.example.net:4222";
        /// A NATS credentials file, if control has its own login.
        credentials: Option<PathBuf> = None, example "/etc/quartermaster/control.creds";
        /// A user name instead of a credentials file.
        user: Option<String> = None, example "provisioner-control";
        /// The password of that user.
        password: Option<SecretString> = None, example "secret";
        /// File with the certificate authorities that verify the broker. Default: those of the system.
        ca: Option<PathBuf> = None, example "/etc/quartermaster/control-ca.pem";
        /// File with the client certificate.
        certificate: Option<PathBuf> = None, example "/etc/quartermaster/control.pem";
        /// File with the private key of the client certificate.
        key: Option<PathBuf> = None, example "/etc/quartermaster/control.key";
        /// Only in the control.yaml of an admin or reader: the file with the key for their commands, relative to that
        /// file.
        operator_key: Option<PathBuf> = None, example "control.key";
    }
}

impl ControlConfig {
    /// True if control has a connection of its own.
    pub const fn has_login(&self) -> bool {
        self.server.is_some()
            || self.credentials.is_some()
            || self.user.is_some()
            || self.password.is_some()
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
        addresses.collect::<Result<Vec<_>, _>>().map(Self)
    }
}

impl SettingType for Brokers {
    const KIND: &'static str = "text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let place = node.place;
        let text = text(key, node, faults)?;
        if text.contains('@') {
            faults.hide(place);
            return faults.reject(
                key,
                "it must not contain a user or password",
                "use the keys `user` and `password` of the same section",
            );
        }
        match Self::parse(&text) {
            Ok(brokers) => Some(brokers),
            Err(error) => faults.reject(key, error.to_string(), "use nats://host:port or tls://host:port"),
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
        /// File with the certificate and its intermediate certificates.
        certificate: PathBuf = PathBuf::new(), example "/etc/quartermaster/web.pem";
        /// File with the private key of the certificate.
        key: PathBuf = PathBuf::new(), example "/etc/quartermaster/web.key";
    }
}

section! {
    /// Access to the web listener.
    #[derive(Debug)]
    pub struct WebConfig {
        /// File with the token for changes, such as pause and retry. Without it, nothing can be changed there.
        admin_token_file: Option<PathBuf> = None, example "/etc/quartermaster/admin.token";
        /// File with the token for read access; the admin token works too. Without it, everybody who reaches the listener can read.
        read_token_file: Option<PathBuf> = None, example "/etc/quartermaster/read.token";
        /// Host names under which the page is opened, besides addresses, localhost and the instance's identity.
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
        // A port without an address, optionally after a colon, means the loopback address.
        let port = || text.strip_prefix(':').unwrap_or(&text).parse().ok();
        let on_loopback = || Some(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port()?));
        let ip = || text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().ok();
        let address = text.parse().ok().or_else(on_loopback).or_else(|| Some(SocketAddr::new(ip()?, 0)));
        let help = "for example 127.0.0.1:8322 or [::1]:8322";
        address.map(Self::At).or_else(|| faults.reject(key, format!("{text:?} is not a valid address"), help))
    }

    fn show(&self) -> Json {
        match self {
            Self::Everywhere { port } => format!("all addresses, port {port}").into(),
            Self::At(address) => address.to_string().into(),
        }
    }
}

/// The helper's command line, split like in a shell; no shell runs it. Only a configuration with errors has an empty `program`.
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
        let program = words.next().filter(|program| !program.is_empty());
        if program.is_none() {
            faults.error(key, "it has no program", "set it to the path of your helper, see docs/helpers.md");
        }
        Some(Self { program: program?, arguments: words.collect() })
    }

    /// Without the arguments, because they may contain secrets.
    fn show(&self) -> Json {
        match self.arguments.len() {
            0 => self.program.clone().into(),
            count => format!("{} ({count} arguments)", self.program).into(),
        }
    }
}
