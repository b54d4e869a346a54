//! site.yaml, the description: the brokers, instances and operators of a site, and how they are set up.
//!
//! All generated files follow from it and from the keys; it has no secrets itself. Values from the file and
//! from the command line both go through [`Description::set`], so they get the same checks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use quartermaster_actors::broker::{ServerAddress, ServerAddressError};
use quartermaster_actors::model::NetworkName;
use quartermaster_common::config::yaml::{self, YamlError, YamlNode, YamlValue};
use quartermaster_common::duration::{DurationError, parse_duration, show_duration};
use quartermaster_common::suggest::{hint, near};
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::network::PEER_PORT_OFFSET;
use quartermaster_proto::choria::trust::NameCoverage;
use quartermaster_vault_client::is_confidential;
use serde_json::{Value, json};

use super::merge::yaml::flow_style;
use super::networks::DEFAULT_NETWORK;
use super::overrides::Override;

pub(crate) const DESCRIPTION: &str = "site.yaml";
/// As `broker_folder`: the brokers run from the site's own directory.
pub(super) const HERE: &str = "here";
pub(super) const FIRST_ADMIN: &str = "admin";
/// The keys that the file must have. If a forgotten list got its default, operators would lose their credentials.
const REQUIRED: [&str; 4] = ["names", "brokers", "admins", "readers"];
/// Names that no operator may have: those of the provisioner's own client identities, and the one that stands for no
/// caller in a server's access policy.
const RESERVED: [&str; 4] = ["quartermaster", "provisioner", "provisioner_signer", "nobody"];
const MAX_OPERATOR_NAME: usize = 48;
/// In seconds.
const DAY: u64 = 24 * 3600;

#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is a key of the file")]
pub(crate) struct Description {
    /// The network uses certificates instead of tokens.
    pub certificates: bool,
    /// The site has joined an existing network, so it doesn't make the files of the brokers.
    pub joined: bool,
    /// The address of the Vault that signs the certificates of servers.
    pub vault: Option<String>,
    /// Patterns for the names of the servers that may join.
    pub names: Vec<String>,
    /// Each name is bound to one machine, and new machines need an invitation.
    pub admission: bool,
    /// provisioning.jwt lets the provisioner replace Choria's program on a server.
    pub upgrades: bool,
    /// How long the credentials of provisioner, brokers and operators are valid.
    pub validity: Duration,
    /// The brokers of the network `default`, through which servers are provisioned.
    pub brokers: Vec<ServerAddress>,
    /// The brokers of each further network, by its name.
    pub networks: BTreeMap<String, Vec<ServerAddress>>,
    /// Maps the former address of each renamed broker, which servers may still use, to its present one.
    pub former_brokers: BTreeMap<ServerAddress, ServerAddress>,
    /// The domain whose SRV records name the brokers for servers in provisioning mode.
    pub srv_domain: Option<String>,
    /// Where brokers have their files, if not in the default place.
    pub broker_folder: Option<String>,
    /// Where JetStream has its data, if not in the default place.
    pub broker_data: Option<String>,
    /// The machines that run Quartermaster.
    pub instances: Vec<String>,
    /// The instances share their records in JetStream.
    pub cluster: bool,
    /// The instances run as the packaged service.
    pub service: bool,
    /// The instances run as the pods of the Helm chart.
    pub kubernetes: bool,
    /// Where instances have their files, if not in the default place.
    pub provisioner_folder: Option<String>,
    /// The address of the web UI.
    pub listen: SocketAddr,
    pub admins: Vec<String>,
    pub readers: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{key}`: {why}")]
pub(crate) struct DescriptionError {
    pub key: String,
    pub why: String,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum DocumentError {
    #[error("line {}: {source}", source.place.line)]
    Syntax { source: YamlError },
    #[error("line {line}: a second YAML document starts here; keep only one")]
    SecondDocument { line: usize },
    #[error(
        "it must consist of `key: value` lines. Correct it, or move it away and run `quartermaster site \
         apply` to restore the last applied version"
    )]
    NotAMap,
    #[error("line {line}: `{key}` is listed twice; keep one")]
    RepeatedKey { line: usize, key: String },
    #[error("line {line}: {source}")]
    Value { line: usize, source: DescriptionError },
    #[error("`{0}` is missing; add it as a list")]
    MissingKey(&'static str),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    /// Doesn't quote the address, which may contain a password.
    #[error("write a host name or an IP address, optionally with a port, and without a user or password")]
    NotHostAndPort,
    #[error(transparent)]
    Address(#[from] ServerAddressError),
    #[error("a site directory does not support WebSocket addresses; use the broker's NATS port")]
    WebSocket,
    #[error("write each entry as FORMER=CURRENT, with the broker's former and current address")]
    Renaming,
    #[error("write each network as NAME=BROKER,BROKER, or in site.yaml as `NAME: [BROKER, BROKER]`")]
    Network,
    #[error(transparent)]
    NetworkName(<NetworkName as TryFrom<String>>::Error),
    #[error("the network {0} is listed twice")]
    RepeatedNetwork(String),
    #[error("{0:?} is not a host name")]
    Host(String),
    #[error(
        "{0:?} is not a valid name; start with a letter, and use up to 48 lowercase letters, digits, - and _"
    )]
    Operator(String),
    #[error("the name {0} is reserved; choose another one")]
    Reserved(String),
    #[error(transparent)]
    Duration(#[from] DurationError),
    #[error("the validity must be at least one second")]
    ShortValidity,
}

impl Default for Description {
    fn default() -> Self {
        Self {
            certificates: false,
            joined: false,
            vault: None,
            names: Vec::new(),
            admission: false,
            upgrades: false,
            validity: Duration::from_secs(2 * 365 * DAY),
            brokers: Vec::new(),
            networks: BTreeMap::new(),
            former_brokers: BTreeMap::new(),
            srv_domain: None,
            broker_folder: None,
            broker_data: None,
            instances: vec![this_machine()],
            cluster: false,
            service: false,
            kubernetes: false,
            provisioner_folder: None,
            listen: (Ipv4Addr::LOCALHOST, 8322).into(),
            admins: vec![FIRST_ADMIN.to_owned()],
            readers: Vec::new(),
        }
    }
}

impl Description {
    pub(crate) const fn uses_tokens(&self) -> bool {
        !self.certificates
    }

    /// The comment, key and value of each line. Only the first key of a group has a comment.
    fn entries(&self) -> [(&'static str, &'static str, Value); 21] {
        let brokers: Vec<_> = self.brokers.iter().map(host_and_port).collect();
        let networks: BTreeMap<_, Vec<_>> = self
            .networks
            .iter()
            .map(|(name, list)| (name, list.iter().map(host_and_port).collect()))
            .collect();
        let former: BTreeMap<_, _> =
            self.former_brokers.iter().map(|(old, new)| (host_and_port(old), host_and_port(new))).collect();
        let validity = match self.validity.as_secs() {
            seconds if seconds.is_multiple_of(DAY) => format!("{}d", seconds / DAY),
            _ => show_duration(self.validity),
        };

        [
            ("The kind of network, which can't be changed.", "certificates", json!(self.certificates)),
            ("", "joined", json!(self.joined)),
            ("", "vault", json!(self.vault)),
            ("Servers.", "names", json!(self.names)),
            ("", "admission", json!(self.admission)),
            ("", "upgrades", json!(self.upgrades)),
            ("", "srv_domain", json!(self.srv_domain)),
            ("Brokers.", "brokers", json!(brokers)),
            ("", "former_brokers", json!(former)),
            ("", "broker_folder", json!(self.broker_folder)),
            ("", "broker_data", json!(self.broker_data)),
            ("", "networks", json!(networks)),
            ("Quartermaster.", "instances", json!(self.instances)),
            ("", "cluster", json!(self.cluster)),
            ("", "service", json!(self.service)),
            ("", "kubernetes", json!(self.kubernetes)),
            ("", "provisioner_folder", json!(self.provisioner_folder)),
            ("", "listen", json!(self.listen.to_string())),
            ("Credentials and operators.", "validity", json!(validity)),
            ("", "admins", json!(self.admins)),
            ("", "readers", json!(self.readers)),
        ]
    }

    /// The text of site.yaml.
    pub(super) fn text(&self) -> String {
        // Earlier releases refuse these keys, so only a site that uses them has them.
        self.text_with(&[]).replace("\nupgrades: false\n", "\n").replace("\nnetworks: {}\n", "\n")
    }

    /// Like [`Self::text`], but an overridden key has the value that is in effect, and a comment that says where it is
    /// set.
    pub(super) fn text_with(&self, overrides: &[Override]) -> String {
        let mut lines =
            vec!["# After a change, run `quartermaster site apply`. See docs/site.md.".to_owned()];
        for (comment, key, value) in self.entries() {
            if !comment.is_empty() {
                lines.push(format!("\n# {comment}"));
            }
            lines.push(match overrides.iter().find(|found| found.key == key) {
                Some(Override { value: real, file, .. }) => {
                    format!(
                        "{key}: {}    # set in {file}; {DESCRIPTION} has {}",
                        flow_style(real),
                        flow_style(&value)
                    )
                }
                None => format!("{key}: {}", flow_style(&value)),
            });
        }
        lines.join("\n") + "\n"
    }

    pub(crate) fn parse(text: &str) -> Result<Self, DocumentError> {
        Self::default().with_edits(text)
    }

    /// Parses site.yaml on top of this description. A key that the text lacks keeps its value, because its line may
    /// have been deleted by accident. `networks` is the exception: reverting the first `site add network` deletes its
    /// line, and removing a network has a check of its own.
    pub(super) fn with_edits(&self, text: &str) -> Result<Self, DocumentError> {
        let document = yaml::parse(text).map_err(|source| DocumentError::Syntax { source })?;
        if let Some(second) = document.second {
            return Err(DocumentError::SecondDocument { line: second.line });
        }

        let mut root = document.root;
        if let Some(root) = &mut root {
            // YAML would otherwise change values such as `1.10` and `no`, which may be names here.
            root.keep_as_written(text);
        }
        let Some(YamlValue::Map(entries)) = root.map(|root| root.value) else {
            return Err(DocumentError::NotAMap);
        };

        let mut description = Self { networks: BTreeMap::new(), ..self.clone() };
        let mut seen = BTreeSet::new();
        for (key, node) in &entries {
            let line = key.place.line;
            if !seen.insert(key.text.as_str()) {
                return Err(DocumentError::RepeatedKey { line, key: key.text.clone() });
            }
            description
                .set(&key.text, &to_command_line_value(node))
                .map_err(|source| DocumentError::Value { line, source })?;
        }

        match REQUIRED.iter().find(|key| !seen.contains(**key)) {
            Some(key) => Err(DocumentError::MissingKey(key)),
            None => Ok(description),
        }
    }

    /// Sets a key to a value in command-line syntax: list items are separated by commas, and an empty value selects the
    /// default.
    pub(crate) fn set(&mut self, key: &str, value: &str) -> Result<(), DescriptionError> {
        self.set_value(key, value.trim()).map_err(|why| DescriptionError { key: key.to_owned(), why })
    }

    fn set_value(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key {
            "certificates" => self.certificates = parse_boolean(value)?,
            "joined" => self.joined = parse_boolean(value)?,
            "vault" => self.vault = parse_optional(value, parse_vault_url)?,
            "names" => self.names = parse_list(value, parse_name_pattern)?,
            "admission" => self.admission = parse_boolean(value)?,
            "upgrades" => self.upgrades = parse_boolean(value)?,
            "srv_domain" => self.srv_domain = parse_optional(value.trim_end_matches('.'), parse_host)?,
            // A password may contain the separators, so the error for one item could quote a part of it.
            "brokers" | "networks" | "former_brokers" if value.contains('@') => {
                return Err(ValueError::NotHostAndPort.to_string());
            }
            "brokers" => self.brokers = parse_list(value, parse_address)?,
            "networks" => self.networks = parse_networks(value).map_err(|error| error.to_string())?,
            "former_brokers" => {
                self.former_brokers = parse_list(value, parse_renaming)?.into_iter().collect();
            }
            "broker_folder" if value == HERE => self.broker_folder = Some(HERE.to_owned()),
            "broker_folder" => self.broker_folder = parse_optional(value, parse_directory)?,
            "broker_data" => self.broker_data = parse_optional(value, parse_directory)?,
            "instances" => self.instances = parse_list(value, parse_host)?,
            "cluster" => self.cluster = parse_boolean(value)?,
            "service" => self.service = parse_boolean(value)?,
            "kubernetes" => self.kubernetes = parse_boolean(value)?,
            "provisioner_folder" => self.provisioner_folder = parse_optional(value, parse_directory)?,
            "listen" => {
                self.listen =
                    value.parse().map_err(|_| "expected an IP address and a port, such as 127.0.0.1:8322")?;
            }
            "validity" => self.validity = Self::parse_validity(value).map_err(|error| error.to_string())?,
            "admins" => self.admins = parse_list(value, parse_operator_name)?,
            "readers" => self.readers = parse_list(value, parse_operator_name)?,
            _ => {
                let similar = hint(near(key, self.entries().map(|(_, key, _)| key)));
                return Err(format!("there is no such key{similar}"));
            }
        }
        Ok(())
    }

    pub(crate) fn parse_validity(text: &str) -> Result<Duration, ValueError> {
        let validity = parse_duration(text)?;
        if validity.as_secs() == 0 { Err(ValueError::ShortValidity) } else { Ok(validity) }
    }

    /// The ways in which this protects the site less than `before`.
    pub(super) fn weakenings(&self, before: &Self) -> Vec<String> {
        let mut found = Vec::new();
        if before.admission && !self.admission {
            found.push(
                "admission is turned off, so any machine with provisioning.jwt can enroll under any \
                 allowed name"
                    .to_owned(),
            );
        }
        if self.upgrades && !before.upgrades {
            found.push("the provisioner can replace the `choria` binary on servers".to_owned());
        }

        let was_allowed = |pattern: &&String| NameCoverage::of(pattern, &before.names) == NameCoverage::All;
        for pattern in self.names.iter().filter(|pattern| !was_allowed(pattern)) {
            found.push(format!("servers may also enroll under names that match {pattern}"));
        }

        for name in self.admins.iter().filter(|name| before.readers.contains(name)) {
            found.push(format!("the reader {name} becomes an admin"));
        }
        if before.listen.ip().is_loopback() && !self.listen.ip().is_loopback() {
            found.push(format!("other machines can reach the web UI at {}", self.listen));
        }
        if self.validity > before.validity {
            found.push(
                "new credentials for the provisioner, brokers and operators are valid for longer, and \
                 can't be revoked"
                    .to_owned(),
            );
        }
        found
    }

    /// Checks the constraints between keys.
    pub(crate) fn check(&self) -> Result<(), DescriptionError> {
        let refuse =
            |key: &str, why: &str| Err(DescriptionError { key: key.to_owned(), why: why.to_owned() });

        for (key, count) in
            [("names", self.names.len()), ("instances", self.instances.len()), ("admins", self.admins.len())]
        {
            if count == 0 {
                return refuse(key, "the list is empty; add at least one entry");
            }
        }

        if let Some(name) = first_duplicate(&self.instances) {
            return refuse("instances", &format!("{name} is listed twice"));
        }
        if let Some(name) = first_duplicate(self.admins.iter().chain(&self.readers)) {
            return refuse("admins", &format!("{name} is listed twice among admins and readers"));
        }

        if self.kubernetes && self.provisioner_folder.is_some() {
            return refuse(
                "provisioner_folder",
                "leave it empty, because pods have their files in /etc/quartermaster",
            );
        }

        check_broker_list(&self.brokers, !self.joined).or_else(|why| refuse("brokers", &why))?;
        for (name, brokers) in &self.networks {
            if name == DEFAULT_NETWORK {
                return refuse(
                    "networks",
                    "`default` is the network of the key `brokers`; choose another name",
                );
            }
            check_broker_list(brokers, true).or_else(|why| refuse(&format!("networks.{name}"), &why))?;
        }
        if let Some(broker) = first_duplicate(self.all_brokers()) {
            let why =
                format!("{} is in two networks; give each network its own brokers", host_and_port(broker));
            return refuse("networks", &why);
        }

        for (old, new) in &self.former_brokers {
            if self.has_broker(old) || !self.has_broker(new) {
                let why = format!(
                    "`brokers` must list the current address {}, and not the former address {}",
                    host_and_port(new),
                    host_and_port(old)
                );
                return refuse("former_brokers", &why);
            }
        }
        Ok(())
    }
}

/// Checks the brokers of one network. `is_generated`: the site makes their files, and so connects them.
fn check_broker_list(brokers: &[ServerAddress], is_generated: bool) -> Result<(), String> {
    let has_peers = is_generated && brokers.len() > 1;
    let lacks_peer_port = |broker: &ServerAddress| broker.port().checked_add(PEER_PORT_OFFSET).is_none();

    if brokers.is_empty() {
        Err("the list is empty; add at least one entry".to_owned())
    } else if first_duplicate(brokers).is_some() {
        Err("one broker is listed twice".to_owned())
    } else if has_peers && brokers.len() == 2 {
        Err("list one broker or three; with two, JetStream stops working when either is down".to_owned())
    } else if has_peers && brokers.iter().any(lacks_peer_port) {
        Err(format!(
            "the port is too high, because brokers connect to each other on that port plus \
             {PEER_PORT_OFFSET}; choose a lower one"
        ))
    } else {
        Ok(())
    }
}

fn first_duplicate<'a, T: Ord + 'a>(items: impl IntoIterator<Item = &'a T>) -> Option<&'a T> {
    let mut seen = BTreeSet::new();
    items.into_iter().find(|item| !seen.insert(*item))
}

pub(super) fn this_machine() -> String {
    parse_host(&crate::environment::system_context().names.hostname())
        .unwrap_or_else(|_| "localhost".to_owned())
}

fn to_command_line_value(node: &YamlNode) -> String {
    match &node.value {
        YamlValue::Null => String::new(),
        YamlValue::Bool(flag) => flag.to_string(),
        YamlValue::Integer(number) => number.to_string(),
        YamlValue::Float(number) => number.to_string(),
        YamlValue::Text(text) => text.clone(),
        YamlValue::List(items) => items.iter().map(to_command_line_value).collect::<Vec<_>>().join(","),
        YamlValue::Map(entries) => {
            let pairs =
                entries.iter().map(|(key, node)| format!("{}={}", key.text, to_command_line_value(node)));
            pairs.collect::<Vec<_>>().join(",")
        }
    }
}

fn parse_list<T, E: ToString>(value: &str, parse: fn(&str) -> Result<T, E>) -> Result<Vec<T>, String> {
    let items = value.split(',').map(str::trim).filter(|item| !item.is_empty());
    items.map(|item| parse(item).map_err(|error| error.to_string())).collect()
}

fn parse_optional<E: ToString>(
    value: &str,
    parse: fn(&str) -> Result<String, E>,
) -> Result<Option<String>, String> {
    if matches!(value, "" | "null") {
        Ok(None)
    } else {
        parse(value).map(Some).map_err(|error| error.to_string())
    }
}

fn parse_boolean(value: &str) -> Result<bool, String> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Ok(true),
        "false" | "no" | "off" => Ok(false),
        _ => Err(format!("write true or false, not {value:?}")),
    }
}

pub(super) fn host_and_port(address: &ServerAddress) -> String {
    address.to_string().trim_start_matches("nats://").to_owned()
}

/// Parses the address of a broker, which must not contain credentials.
pub(super) fn parse_address(text: &str) -> Result<ServerAddress, ValueError> {
    if text.contains('@') {
        return Err(ValueError::NotHostAndPort);
    }

    let address = ServerAddress::parse(text)?;
    if address.is_websocket() {
        return Err(ValueError::WebSocket);
    }

    let name = parse_host(address.host()).map_err(|_| ValueError::NotHostAndPort)?;
    Ok(ServerAddress::new(name, address.port()))
}

/// Parses `NAME=BROKER,BROKER,NAME=BROKER`: each broker belongs to the last name before it.
fn parse_networks(value: &str) -> Result<BTreeMap<String, Vec<ServerAddress>>, ValueError> {
    let mut networks = BTreeMap::new();
    let mut current = None;

    for item in value.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let mut broker = item;
        if let Some((name, rest)) = item.split_once('=') {
            let name = parse_network_name(name.trim())?;
            if networks.insert(name.clone(), Vec::new()).is_some() {
                return Err(ValueError::RepeatedNetwork(name));
            }
            current = Some(name);
            broker = rest.trim();
        }

        let brokers = current.as_ref().and_then(|name| networks.get_mut(name)).ok_or(ValueError::Network)?;
        if !broker.is_empty() {
            brokers.push(parse_address(broker)?);
        }
    }
    Ok(networks)
}

pub(super) fn parse_network_name(text: &str) -> Result<String, ValueError> {
    Ok(NetworkName::try_from(text.to_owned()).map_err(ValueError::NetworkName)?.into())
}

/// Parses `FORMER=PRESENT`, two addresses of one broker.
fn parse_renaming(text: &str) -> Result<(ServerAddress, ServerAddress), ValueError> {
    let (old, new) = text.split_once('=').ok_or(ValueError::Renaming)?;
    Ok((parse_address(old)?, parse_address(new)?))
}

/// Checks a host name or an IP address, and returns it in lower case.
pub(super) fn parse_host(text: &str) -> Result<String, ValueError> {
    if text.parse::<IpAddr>().is_err() && Identity::parse(text).is_err() {
        return Err(ValueError::Host(text.to_owned()));
    }
    Ok(text.to_ascii_lowercase())
}

fn parse_name_pattern(text: &str) -> Result<String, String> {
    if !Identity::is_pattern(text) {
        return Err(format!("no server can match {text:?}; write a host name, with * as a wildcard"));
    }
    Ok(text.to_owned())
}

/// Checks the name of an admin or reader. It has no dots, because Choria lets `NAME.privileged.mcollective`
/// act as any other caller.
pub(super) fn parse_operator_name(text: &str) -> Result<String, ValueError> {
    let is_plain = text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c));
    let begins_with_letter = text.starts_with(|c: char| c.is_ascii_lowercase());
    if !is_plain || !begins_with_letter || text.len() > MAX_OPERATOR_NAME {
        return Err(ValueError::Operator(text.to_owned()));
    }
    if RESERVED.contains(&text) {
        return Err(ValueError::Reserved(text.to_owned()));
    }
    Ok(text.to_owned())
}

fn parse_directory(text: &str) -> Result<String, String> {
    if !text.starts_with('/') {
        return Err("the path must be absolute (start with /)".to_owned());
    }
    if text.contains(char::is_control) {
        return Err(
            "the path contains control characters, which Choria's configuration cannot hold".to_owned()
        );
    }
    Ok(format!("/{}", text.trim_matches('/')))
}

fn parse_vault_url(text: &str) -> Result<String, String> {
    if text.contains('@') || !text.parse().is_ok_and(|url| is_confidential(&url)) {
        return Err(
            "write https://HOST:PORT, without a user or password; http:// is only allowed for a Vault on \
             this machine"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_list_hides_password_with_comma() {
        for (key, value) in [
            ("brokers", "joe:hunter,two@b:1"),
            ("networks", "east=joe:hunter,two@b:1"),
            ("former_brokers", "joe:hunter=two@a:1=b:1"),
        ] {
            let error = Description::default().set(key, value).unwrap_err().to_string();
            assert!(error.contains("write a host name") && !error.contains("hunter"), "{error}");
        }
    }
}
