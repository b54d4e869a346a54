//! Checks the settings from choria.cfg: identity, security provider and brokers.
//!
//! `choria_cfg` parses the file. Here its values are combined with the YAML file and the environment, and stored in
//! the [`Config`]. Of Choria's security providers, `file`, `puppet` and `certmanager` use certificates, and
//! `choria` uses tokens.
//!
//! Certificates go with version 1 of Choria's protocol, and tokens with version 2. Defaults follow those of
//! Choria.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_actors::broker::{ServerAddress, Servers};
use quartermaster_actors::vault::{ClientTls, LegacyNames, PROVISIONER_USER, Security, own_certificate};
use quartermaster_common::config::fault::Faults;
use quartermaster_common::suggest::near;
use quartermaster_proto::choria::{Generation, Identity};
use secrecy::{ExposeSecret as _, SecretString};

use super::callers::certified_name;
use super::choria_cfg::{ChoriaCfg, may_be_password, without_credentials};
use crate::config::settings::Config;
use crate::environment::SystemContext;

/// How to connect to the broker for provisioning.
#[derive(Debug, Clone)]
pub struct BrokerConfig {
    /// `plugin.choria.middleware_hosts`, or where to find SRV records.
    pub servers: Servers,
    /// `provisioner` if `broker_provisioning_password` is set, otherwise `plugin.nats.user`.
    pub user: Option<String>,
    /// `broker_provisioning_password`, or else `plugin.nats.pass`.
    pub password: Option<SecretString>,
    /// Timeout of a connection attempt (`plugin.choria.network.connect_timeout`).
    pub connect_timeout: Duration,
    /// The longest duration of a discovery (`discovery_timeout`). It is also added to the timeout of every
    /// request.
    pub discovery_timeout: Duration,
    /// Validity of requests in seconds (`ttl`).
    pub ttl: u32,
}

impl Default for BrokerConfig {
    fn default() -> Self {
        Self {
            servers: Servers::List(Vec::new()),
            user: None,
            password: None,
            connect_timeout: Duration::from_secs(2),
            discovery_timeout: Duration::from_secs(2),
            ttl: 60,
        }
    }
}

const MAX_CONNECT_TIMEOUT: Duration = Duration::from_mins(2);
/// In seconds.
const MAX_DISCOVERY_TIMEOUT: u32 = 300;
/// Choria servers reject protocol 1 requests with a shorter TTL.
const MIN_V1_TTL: u32 = 30;
const SRV_SERVICES: [&str; 2] = ["_mcollective-server._tcp", "_x-puppet-mcollective._tcp"];
const PUPPET_SSL_DIR: &str = "/etc/puppetlabs/puppet/ssl";

/// Derives settings from choria.cfg. A method that finds a fault reports it and returns a fallback, so that
/// one run shows all faults.
struct CfgChecker<'a, 'e> {
    cfg: &'a ChoriaCfg,
    system: &'a SystemContext<'e>,
    faults: &'a mut Faults,
}

/// Sets identity, security and broker. Returns false if the identity is invalid.
pub(super) fn complete(
    config: &mut Config,
    cfg: ChoriaCfg,
    system: &SystemContext<'_>,
    faults: &mut Faults,
) -> bool {
    let mut check = CfgChecker { cfg: &cfg, system, faults };
    check.refuse_federation();

    let identity = check.identity();
    config.identity = identity.as_ref().map_or_default(ToString::to_string);
    (config.security, config.certname) = check.security(config);
    config.broker = check.broker(config);
    config.vault.legacy_names = check.legacy_names(config);
    config.vault.nats_credentials = cfg.path("plugin.nats.credentials").map(|path| system.absolute(&path));

    config.choria = cfg;
    identity.is_some()
}

impl Config {
    /// The Choria protocol version, which depends on the security provider.
    pub const fn generation(&self) -> Generation {
        match self.security {
            Security::Choria { .. } => Generation::V2,
            Security::Insecure | Security::File { .. } => Generation::V1,
        }
    }
}

impl CfgChecker<'_, '_> {
    fn refuse_federation(&mut self) {
        const KEY: &str = "plugin.choria.federation.collectives";
        let from_env = self.system.variable("CHORIA_FED_COLLECTIVE");
        let from_file = self.cfg.list(KEY).iter().any(|name| !name.is_empty());
        if from_env.is_some() || from_file {
            let what = if from_env.is_some() {
                "the environment variable CHORIA_FED_COLLECTIVE is set, but provisioning is not possible through federation collectives"
            } else {
                "provisioning is not possible through federation collectives"
            };
            self.faults.error(KEY, what, "remove it and connect directly to the broker of the fleet");
        }
    }

    /// The configured identity, or else this machine's name. An invalid one is repaired if possible.
    fn identity(&mut self) -> Option<Identity> {
        let configured = self.cfg.text("identity").map(str::to_owned);
        let text = configured.unwrap_or_else(|| {
            let hostname = self.system.names.hostname();
            // A name with fewer than two dots may lack a part of its domain, so the full one is looked up.
            if hostname.matches('.').count() > 1 {
                hostname
            } else {
                self.system.names.full_name().unwrap_or(hostname)
            }
        });

        let error = match Identity::parse(&text) {
            Ok(identity) => return Some(identity),
            Err(error) => error,
        };

        let help = "set `identity` to the full name of this machine";
        let Ok(identity) = Identity::parse(&usable_name(&text)) else {
            return self.faults.reject("identity", error.to_string(), help);
        };
        let what =
            format!("{text:?} cannot be part of a NATS subject, so this instance uses the name {identity}");
        self.faults.warning("identity", what, "use only letters, digits, `.`, `-` and `_`");
        Some(identity)
    }

    /// The name in a protocol 1 caller ID. Puppet uses the user name even for root.
    fn certname(&mut self, identity: &str, uses_user_for_root: bool) -> String {
        if let Some(name) = self.system.variable("MCOLLECTIVE_CERTNAME") {
            return name;
        }

        let user = self.system.variable("USER");
        match user {
            Some(user) if uses_user_for_root || !self.system.is_root => format!("{user}.mcollective"),
            None if uses_user_for_root => {
                let what = "neither MCOLLECTIVE_CERTNAME nor USER is set, so the name of the client certificate is unknown";
                self.faults.error("plugin.security.provider", what, "set MCOLLECTIVE_CERTNAME");
                identity.to_owned()
            }
            _ => identity.to_owned(),
        }
    }

    /// The security provider, and the name in the caller ID.
    fn security(&mut self, config: &Config) -> (Security, String) {
        const KEY: &str = "plugin.security.provider";
        let identity = config.identity.as_str();
        if config.choria_insecure {
            return (Security::Insecure, self.certname(identity, false));
        }

        match self.cfg.text(KEY).unwrap_or("puppet") {
            "file" => {
                let certificate = self.required_path("plugin.security.file.certificate");
                let derived = self.certname(identity, false);
                let certname = self.name_in_certificate(&certificate, derived, identity);

                let security = Security::File {
                    certificate,
                    key: self.required_path("plugin.security.file.key"),
                    ca: self.required_path("plugin.security.file.ca"),
                };
                (security, certname)
            }
            "puppet" => self.puppet(identity),
            "choria" => (self.choria(), identity.to_owned()),
            "certmanager" => {
                self.certmanager(identity).unwrap_or_else(|| (Security::Insecure, identity.to_owned()))
            }
            "pkcs11" => {
                let what = "the security provider `pkcs11` is not supported";
                self.faults.error(KEY, what, "use `file` with the same certificate, or `choria`");
                (Security::Insecure, identity.to_owned())
            }
            other => {
                let near = near(other, ["file", "choria", "puppet", "certmanager"]);
                let help = near
                    .map_or("use `file` or `choria`".to_owned(), |near| format!("did you mean `{near}`?"));
                self.faults.error(KEY, format!("unknown security provider {other:?}"), &help);
                (Security::Insecure, identity.to_owned())
            }
        }
    }

    /// A name that was only derived from the user or the identity may not be in the certificate, and servers
    /// would refuse it. Then a name from the certificate is used.
    fn name_in_certificate(&self, certificate: &Path, certname: String, identity: &str) -> String {
        let is_derived = self.system.variable("MCOLLECTIVE_CERTNAME").is_none();
        match own_certificate(certificate) {
            Some(own) if is_derived => certified_name(&own, &certname, identity).to_owned(),
            _ => certname,
        }
    }

    /// Uses the files of an earlier enrollment with cert-manager. Choria would enroll if one is missing.
    fn certmanager(&mut self, identity: &str) -> Option<(Security, String)> {
        const KEY: &str = "plugin.choria.ssldir";
        let Some(directory) = self.cfg.path(KEY) else {
            let help = "set it to the directory that has cert.pem, key.pem and ca.pem";
            return self.faults.reject(
                KEY,
                "this key is not set, but the security provider `certmanager` needs it",
                help,
            );
        };

        let files = ["cert.pem", "key.pem", "ca.pem"].map(|name| directory.join(name));
        if let Some(missing) = files.iter().find(|file| matches!(file.try_exists(), Ok(false))) {
            let what = format!(
                "`{}` does not exist, and Quartermaster cannot enroll with cert-manager",
                missing.display()
            );
            let help = "run `choria enroll` with this choria.cfg first, for example in an init container";
            return self.faults.reject(KEY, what, help);
        }

        let [certificate, key, ca] = files;
        let configured = self.system.variable("MCOLLECTIVE_CERTNAME").unwrap_or_else(|| identity.to_owned());
        let certname = self.name_in_certificate(&certificate, configured, identity);
        Some((Security::File { certificate, key, ca }, certname))
    }

    fn required_path(&mut self, key: &str) -> PathBuf {
        let path = self.cfg.path(key);
        if path.is_none() {
            self.faults.error(key, "it is not set", "the security provider requires this file");
        }
        path.unwrap_or_default()
    }

    fn puppet(&mut self, identity: &str) -> (Security, String) {
        let certname = self.certname(identity, true);
        let folder = self.cfg.path("plugin.choria.ssldir").unwrap_or_else(|| match self.system.home() {
            Some(home) if !self.system.is_root => Path::new(&home).join(".puppetlabs/etc/puppet/ssl"),
            _ => PathBuf::from(PUPPET_SSL_DIR),
        });

        let pem = format!("{certname}.pem");
        let security = Security::File {
            certificate: folder.join("certs").join(&pem),
            key: folder.join("private_keys").join(&pem),
            ca: folder.join("certs/ca.pem"),
        };
        (security, certname)
    }

    fn choria(&mut self) -> Security {
        let token_file = self.required_path("plugin.security.choria.token_file");
        let seed_file = self.required_path("plugin.security.choria.seed_file");
        Security::Choria { token_file, seed_file, tls: self.choria_tls() }
    }

    /// The TLS files of the provider `choria`. An incomplete pair of certificate and key is left out.
    fn choria_tls(&mut self) -> ClientTls {
        let mut tls = ClientTls {
            certificate: self.cfg.path("plugin.security.choria.certificate"),
            key: self.cfg.path("plugin.security.choria.key"),
            ca: self.cfg.path("plugin.security.choria.ca"),
        };

        let files = [("certificate", &tls.certificate), ("key", &tls.key)];
        let missing = files
            .into_iter()
            .find(|(_, path)| path.as_ref().is_some_and(|path| matches!(path.try_exists(), Ok(false))));
        if let Some((name, _)) = missing {
            let what = "the file does not exist, so no client certificate is presented to the broker";
            self.faults.warning(
                &format!("plugin.security.choria.{name}"),
                what,
                "correct the path, or remove the line",
            );
            tls.certificate = None;
            tls.key = None;
        } else if tls.certificate.is_some() != tls.key.is_some() {
            let (set, unset) =
                if tls.key.is_some() { ("key", "certificate") } else { ("certificate", "key") };
            let what = format!("it has no effect without `plugin.security.choria.{unset}`");
            self.faults.warning(&format!("plugin.security.choria.{set}"), what, "set both or none");
            tls.certificate = None;
            tls.key = None;
        }

        if tls.ca.is_none() {
            self.faults.warning(
                "plugin.security.choria.ca",
                "it is not set, so the broker's certificate is not verified and another server could \
                 intercept the provisioning password and the client token",
                "set it to the CA that signed the broker's certificate",
            );
        }

        tls
    }

    fn broker(&mut self, config: &Config) -> BrokerConfig {
        let is_insecure = matches!(config.security, Security::Insecure);
        let password = &config.broker_provisioning_password;
        let (user, password) = if password.expose_secret().is_empty() {
            // A file that can't be read has been reported already.
            if !is_insecure && config.broker_provisioning_password_file.is_none() {
                self.faults.warning(
                    "broker_provisioning_password",
                    "it is not set, so a Choria broker will not let this instance reach servers in provisioning mode",
                    "set it to the broker's plugin.choria.network.provisioning.client_password",
                );
            }
            let text = |key| self.cfg.text(key).map(str::to_owned);
            (text("plugin.nats.user"), text("plugin.nats.pass").map(SecretString::from))
        } else {
            (Some(PROVISIONER_USER.to_owned()), Some(password.clone()))
        };

        if password.is_some() && config.choria_insecure {
            let key = if user.as_deref() == Some(PROVISIONER_USER) {
                "broker_provisioning_password"
            } else {
                "plugin.nats.pass"
            };
            let what = "the password is sent without TLS, because choria_insecure is true, so others on the network \
                can read it";
            self.faults.warning(key, what, "remove choria_insecure; it is only meant for test networks");
        }

        BrokerConfig {
            servers: self.servers(),
            user,
            password,
            connect_timeout: self.connect_timeout(),
            discovery_timeout: self.discovery_timeout(),
            ttl: self.ttl(matches!(config.security, Security::Choria { .. })),
        }
    }

    /// Choria's rules for the names of brokers in Puppet networks, if they apply. They accept a certificate
    /// that has the broker's name only as its common name.
    fn legacy_names(&mut self, config: &Config) -> Option<LegacyNames> {
        let is_legacy = self.cfg.text("plugin.security.provider").is_none_or(|provider| provider == "puppet")
            || self.cfg.boolean("plugin.security.support_legacy_certificates") == Some(true);
        if !is_legacy || !matches!(config.security, Security::File { .. }) {
            return None;
        }

        let listed = if let Servers::List(listed) = &config.broker.servers { listed.as_slice() } else { &[] };
        let addresses: Vec<IpAddr> =
            listed.iter().filter_map(|address| address.host().parse().ok()).collect();
        let has_certificate =
            matches!(&config.security, Security::File { certificate, .. } if certificate.exists());
        if has_certificate && let Some(address) = addresses.first() {
            let what = format!(
                "any certificate that the CA has signed is accepted for the broker {address}, because Choria's \
                 legacy verification does not check IP addresses"
            );
            self.faults.warning(
                "plugin.choria.middleware_hosts",
                what,
                "use the host name in the broker's certificate",
            );
        }

        Some(LegacyNames { addresses })
    }

    /// The listed brokers, or else those of SRV records, or else `puppet:4222`.
    fn servers(&mut self) -> Servers {
        const KEY: &str = "plugin.choria.middleware_hosts";
        let mut hosts = Vec::new();
        let entries = self.cfg.list(KEY);
        for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| !entry.is_empty()) {
            match parse_address(entry) {
                Ok(address) => hosts.push(address),
                Err(_) if may_be_password(entries, index) => {
                    let what =
                        format!("entry {} is not a valid address, and may be part of a password", index + 1);
                    self.faults.error(KEY, what, "use host:port, without user and password");
                }
                Err(what) => self.faults.error(KEY, what, "use host:port, and separate brokers with commas"),
            }
        }
        if !hosts.is_empty() {
            return Servers::List(hosts);
        }

        let fallback = ServerAddress::new("puppet", 4222);
        if self.cfg.boolean("plugin.choria.use_srv") == Some(false) {
            return Servers::List(vec![fallback]);
        }

        let from_file = self.cfg.text("plugin.choria.srv_domain").map(str::to_owned);
        let configured = self.system.env.get("CHORIA_SRV_DOMAIN").or(from_file);
        let domain = configured.filter(|domain| !domain.is_empty()).or_else(|| self.system.names.domain());
        if domain.is_none() {
            let what = "this key is not set and the domain of this machine is unknown, so nats://puppet:4222 is \
                used until the domain can be determined";
            self.faults.warning(
                "plugin.choria.srv_domain",
                what,
                "set it, or set plugin.choria.middleware_hosts",
            );
        }

        Servers::Srv {
            domain: domain.unwrap_or_default(),
            services: SRV_SERVICES.map(str::to_owned).to_vec(),
            fallback: vec![fallback],
        }
    }

    fn connect_timeout(&mut self) -> Duration {
        const KEY: &str = "plugin.choria.network.connect_timeout";
        let default = BrokerConfig::default().connect_timeout;
        match self.cfg.duration(KEY) {
            None => default,
            Some(Duration::ZERO) => {
                self.faults.warning(
                    KEY,
                    "the timeout must be greater than zero; 2s is used",
                    "for example 5s",
                );
                default
            }
            Some(timeout) if timeout > MAX_CONNECT_TIMEOUT => {
                self.faults.warning(
                    KEY,
                    "the timeout is longer than two minutes; 120s is used",
                    "use 120s or less",
                );
                MAX_CONNECT_TIMEOUT
            }
            Some(timeout) => timeout,
        }
    }

    fn discovery_timeout(&mut self) -> Duration {
        const KEY: &str = "discovery_timeout";
        let Some(seconds) = self.cfg.int(KEY) else { return BrokerConfig::default().discovery_timeout };
        if let Ok(seconds @ 1..=MAX_DISCOVERY_TIMEOUT) = u32::try_from(seconds) {
            return Duration::from_secs(seconds.into());
        }

        let what =
            format!("{seconds} is not a number of seconds between 1 and {MAX_DISCOVERY_TIMEOUT}; 2 is used");
        self.faults.warning(KEY, what, "set the number of seconds to wait for replies");
        BrokerConfig::default().discovery_timeout
    }

    fn ttl(&mut self, is_protocol_2: bool) -> u32 {
        let default = BrokerConfig::default().ttl;
        let Some(seconds) = self.cfg.int("ttl") else { return default };
        let Some(ttl) = u32::try_from(seconds).ok().filter(|ttl| *ttl > 0) else {
            let what = format!("{seconds} is not a number of seconds; {default} is used");
            self.faults.warning("ttl", what, "set the number of seconds for which a request is valid");
            return default;
        };

        if !is_protocol_2 && ttl < MIN_V1_TTL {
            let what = format!(
                "with version 1 of the Choria protocol, servers ignore requests that are valid for less than \
                 {MIN_V1_TTL} seconds"
            );
            self.faults.warning("ttl", what, "set it to 60");
        }
        ttl
    }
}

/// The nearest name to `text` that is a valid identity: without a comment and empty labels, and with `_` for
/// other characters.
fn usable_name(text: &str) -> String {
    let without_comment = text.split(" #").next().unwrap_or(text);
    let name = without_comment.trim().trim_matches(['"', '\'']).trim_start_matches('-');
    let name = name.replace(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '-'), "_");
    name.split('.').filter(|label| !label.is_empty()).collect::<Vec<_>>().join(".")
}

/// Parses `[scheme://]host:port` like the Choria Provisioner: not without a port, and with any scheme. Only
/// `ws` and `wss` have an effect.
fn parse_address(text: &str) -> Result<ServerAddress, String> {
    // The credentials are dropped before the path, because a password may contain `/`, `?` and `#`.
    let host_port = match text.split_once("://") {
        Some((_, rest)) => without_credentials(rest).split(['/', '?', '#']).next().unwrap_or_default(),
        None => without_credentials(text),
    };
    let shown = format!("{host_port:?}");

    let (host, port) = if let Some(v6) = host_port.strip_prefix('[') {
        let (host, port) = v6.split_once("]:").ok_or_else(|| format!("{shown} has no port"))?;
        if host.parse::<std::net::Ipv6Addr>().is_err() {
            return Err(format!("{shown} is not a valid IPv6 address"));
        }
        (host, port)
    } else {
        let (host, port) = host_port.split_once(':').ok_or_else(|| format!("{shown} has no port"))?;
        if port.contains(':') {
            return Err(format!("{shown} has too many colons; write an IPv6 address in brackets"));
        }
        (host, port)
    };

    let number = port.parse::<u16>().ok().filter(|port| *port > 0);
    let port = number.ok_or_else(|| format!("the port of {shown} is not a number between 1 and 65535"))?;
    if host.is_empty() || host.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(format!("{shown} has no host"));
    }

    match text.split_once("://") {
        Some((scheme, _)) if ["ws", "wss"].contains(&scheme.to_ascii_lowercase().as_str()) => {
            ServerAddress::parse(&format!("{scheme}://{host_port}")).map_err(|error| error.to_string())
        }
        _ => Ok(ServerAddress::new(host, port)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str, expected: &str) {
        assert_eq!(parse_address(text).map(|address| address.to_string()).as_deref(), Ok(expected), "{text}");
    }

    fn refused(text: &str, words: &str) {
        let error = parse_address(text).unwrap_err();
        assert!(error.contains(words), "{text}: {error}");
    }

    #[rustfmt::skip]
    mod addresses {
        use super::*;
        #[test] fn plain() { address("broker.example.net:4222", "nats://broker.example.net:4222") }
        #[test] fn with_scheme() { address("tls://b:1", "nats://b:1"); address("nats://b:1/", "nats://b:1") }
        #[test] fn ipv6() { address("[::1]:4222", "nats://[::1]:4222"); address("nats://[fe80::1]:1", "nats://[fe80::1]:1") }
        #[test] fn a_password_is_dropped_not_shown() { address("nats://u:secret@b:1", "nats://b:1"); assert!(!parse_address("nats://u:secret@b").unwrap_err().contains("secret")) }
        #[test] fn websockets() { address("wss://u:secret@b:443/x", "wss://b:443"); address("WS://b:80", "ws://b:80"); refused("wss://b", "no port") }
        #[test] fn no_port() { refused("broker", "no port"); refused("nats://broker", "no port") }
        #[test] fn no_number() { refused("b:x", "not a number"); refused("b:0", "not a number"); refused("b:70000", "not a number") }
        #[test] fn bare_ipv6() { refused("::1:4222", "brackets"); refused("[x]:1", "IPv6") }
        #[test] fn no_host() { refused(":4222", "no host"); refused("a b:1", "no host") }
    }
}
