//! The broker networks of a deployment, and the rule that assigns a server's configuration to one of them. The
//! result is a `Placement`, which the server's record stores so that Quartermaster knows where to look for the
//! server.
//!
//! Provisioning attempts, preflight checks, the rules and `check` all ask the same [`NetworkDirectory`]. The
//! directory compares addresses as text and never resolves them, so its answer is the same on every instance and
//! during an outage.
//!
//! A network is *declared* if it is `default` or an entry of `fleet.networks`, and a broker is declared if such a
//! network lists its address. In a network that is not *monitored*, servers are neither confirmed nor renewed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::sync::{Arc, LazyLock};

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};

use crate::digest::short_digest;

pub(crate) const BROKERS: &str = "plugin.choria.middleware_hosts";
pub(crate) const SRV_DOMAIN: &str = "plugin.choria.srv_domain";
const MAX_NAME_BYTES: usize = 32;
/// Maximum length of the undeclared brokers in a record or a message, in characters.
const MAX_BROKERS_CHARS: usize = 600;

/// A key of `fleet.networks`, or `default` for the network of the section `fleet` itself.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NetworkName(Arc<str>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the name of a network must have 1 to {MAX_NAME_BYTES} lower-case letters, digits, `-` or `_`")]
pub struct InvalidNetworkName;

impl NetworkName {
    pub(crate) fn default_network() -> &'static Self {
        static DEFAULT: LazyLock<NetworkName> = LazyLock::new(|| NetworkName("default".into()));
        &DEFAULT
    }

    pub fn is_default(&self) -> bool {
        self == Self::default_network()
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The name of the network whose entry in `fleet.networks` has this configuration key.
    pub(crate) fn in_config_key(key: &str) -> Option<&str> {
        key.strip_prefix("fleet.networks.")?.split('.').next()
    }

    /// The section of the configuration that declares the network.
    pub fn section(&self) -> String {
        if self.is_default() { "fleet".to_owned() } else { format!("fleet.networks.{self}") }
    }
}

impl TryFrom<String> for NetworkName {
    type Error = InvalidNetworkName;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_allowed =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
        let is_valid = (1..=MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(is_allowed);
        if is_valid { Ok(Self(text.into())) } else { Err(InvalidNetworkName) }
    }
}

impl From<NetworkName> for String {
    fn from(name: NetworkName) -> Self {
        name.as_str().to_owned()
    }
}

impl fmt::Display for NetworkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The settings of a server's configuration that say where it connects.
#[derive(Debug, Clone, Copy, Default)]
pub struct BrokerSettings<'a> {
    pub brokers: Option<&'a str>,
    pub srv_domain: Option<&'a str>,
}

impl<'a> BrokerSettings<'a> {
    /// Choria ignores a setting without a value.
    pub fn read(setting: impl Fn(&str) -> Option<&'a str>) -> Self {
        let value = |key| setting(key).map(str::trim).filter(|value| !value.is_empty());
        Self { brokers: value(BROKERS), srv_domain: value(SRV_DOMAIN) }
    }

    pub fn of(reply: &'a HelperReply) -> Self {
        Self::read(|key| reply.configuration.get(key).map(String::as_str))
    }

    /// A digest of the set of broker addresses, or of the SRV domain if no brokers are listed.
    pub fn digest(self) -> u64 {
        let destination = match self.brokers {
            Some(brokers) => broker_set(&addresses(brokers).collect::<Vec<_>>().join(",")),
            None => self.srv_domain.map_or_default(host_name),
        };
        short_digest(destination.as_bytes())
    }
}

/// What is known about where a running server connects.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PresentBrokers<'a> {
    Unknown,
    Known(BrokerSettings<'a>),
    /// Only the digest of the list is stored, and the new configuration has another.
    Different,
}

impl<'a> From<BrokerSettings<'a>> for PresentBrokers<'a> {
    fn from(settings: BrokerSettings<'a>) -> Self {
        if settings.brokers.or(settings.srv_domain).is_some() { Self::Known(settings) } else { Self::Unknown }
    }
}

/// A list of brokers, sorted and without duplicates. Choria may connect to any of them, so their order is no difference.
pub(crate) fn broker_set(brokers: &str) -> String {
    let set: BTreeSet<_> = brokers.split(',').map(str::trim).collect();
    Vec::from_iter(set).join(",")
}

/// The network of a server, as its record has it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    /// `None` if the deployment has only one network, or until the server's first answer has shown its network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<NetworkName>,
    /// The brokers in its configuration, if no network lists any of them. The server is then expected in `default`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undeclared_brokers: Option<String>,
    /// Follows from this instance's configuration, so it is not stored.
    #[serde(skip)]
    pub is_unmonitored: bool,
}

/// The declared networks and the addresses of their brokers.
#[derive(Debug, Clone, Default)]
pub struct NetworkDirectory {
    /// The entries of `fleet.networks`, and whether each is monitored.
    declared: BTreeMap<NetworkName, bool>,
    /// By `host:port`.
    brokers: HashMap<String, NetworkName>,
    /// The domain in whose SRV records the fleet connection finds the brokers of `default`.
    srv_domain: Option<String>,
    /// Without the section `fleet`, no network is declared, and so no destination is undeclared.
    has_fleet: bool,
    /// The brokers of `default` are those of `fleet.server`, which need not be the provisioning brokers.
    pub has_fleet_server: bool,
}

impl NetworkDirectory {
    /// A deployment whose network `default` has these brokers, or those of this SRV domain.
    pub fn new<'a>(brokers: impl IntoIterator<Item = (&'a str, u16)>, srv_domain: Option<&str>) -> Self {
        let mut directory =
            Self { srv_domain: srv_domain.map(host_name), has_fleet: true, ..Self::default() };
        directory.add_brokers(NetworkName::default_network(), brokers);
        directory
    }

    /// Adds an entry of `fleet.networks`. Returns one of its addresses that another network has, with that network.
    pub fn declare<'a>(
        &mut self,
        name: &NetworkName,
        brokers: impl IntoIterator<Item = (&'a str, u16)>,
        is_monitored: bool,
    ) -> Option<(String, NetworkName)> {
        self.declared.insert(name.clone(), is_monitored);
        self.add_brokers(name, brokers)
    }

    fn add_brokers<'a>(
        &mut self,
        name: &NetworkName,
        brokers: impl IntoIterator<Item = (&'a str, u16)>,
    ) -> Option<(String, NetworkName)> {
        let mut conflict = None;
        for (host, port) in brokers {
            let address = address(host, port);
            let owner = self.brokers.entry(address.clone()).or_insert_with(|| name.clone());
            if owner != name {
                conflict.get_or_insert((address, owner.clone()));
            }
        }
        conflict
    }

    pub(crate) fn has_several(&self) -> bool {
        !self.declared.is_empty()
    }

    /// All networks, `default` first.
    pub(crate) fn names(&self) -> impl Iterator<Item = &NetworkName> {
        std::iter::once(NetworkName::default_network()).chain(self.declared.keys())
    }

    pub(crate) fn is_declared(&self, name: &NetworkName) -> bool {
        name.is_default() || self.declared.contains_key(name)
    }

    pub(crate) fn is_unmonitored(&self, name: &NetworkName) -> bool {
        self.declared.get(name) == Some(&false)
    }

    /// The addresses of `fleet.server` and of the monitored entries of `fleet.networks`, as `host:port`, each with its
    /// network.
    pub(crate) fn further_monitored_brokers(&self) -> BTreeMap<String, String> {
        let is_monitored = |name| self.declared.get(name).copied().unwrap_or(self.has_fleet_server);
        let monitored = self.brokers.iter().filter(|(_, name)| is_monitored(*name));
        monitored.map(|(address, name)| (address.clone(), name.to_string())).collect()
    }

    /// The network in which a server is expected. `None` if it may be in any.
    pub fn network_of<'a>(&self, placement: &'a Placement) -> Option<&'a NetworkName> {
        placement.network.as_ref().or_else(|| (!self.has_several()).then(NetworkName::default_network))
    }

    /// Searches a comma-separated list of brokers for the first declared one, and returns its network.
    pub fn find(&self, brokers: &str) -> Option<&NetworkName> {
        addresses(brokers).find_map(|address| self.brokers.get(&address))
    }

    /// The network whose brokers or SRV domain a configuration names. For undeclared brokers the result is `None`,
    /// whereas [`Self::place`] assumes `default`.
    pub(crate) fn network_named_in(&self, settings: BrokerSettings<'_>) -> Option<&NetworkName> {
        match settings.brokers {
            Some(brokers) => self.find(brokers),
            None => self.has_own_srv_domain(settings).then(NetworkName::default_network),
        }
    }

    fn has_own_srv_domain(&self, settings: BrokerSettings<'_>) -> bool {
        self.srv_domain.is_some() && settings.srv_domain.map(host_name) == self.srv_domain
    }

    /// Assigns a configuration to the network of its first declared broker, or to `default` if none is declared.
    ///
    /// A configuration without brokers is in `default` if it has the SRV domain of the fleet connection. With any
    /// other domain, its network stays unknown until the server answers.
    pub fn place(&self, settings: BrokerSettings<'_>) -> Placement {
        let Some(brokers) = settings.brokers.filter(|_| self.has_fleet) else {
            return if self.has_own_srv_domain(settings) {
                self.placement_in(NetworkName::default_network())
            } else {
                Placement::default()
            };
        };

        match self.find(brokers) {
            Some(name) => self.placement_in(name),
            None => Placement {
                undeclared_brokers: Some(displayable_brokers(brokers)),
                ..self.placement_in(NetworkName::default_network())
            },
        }
    }

    /// The placement of a server that is known to be in this network. It names no network if `default` is the only one.
    pub(crate) fn placement_in(&self, name: &NetworkName) -> Placement {
        let is_implied = name.is_default() && !self.has_several();
        // All records of a network share one allocation.
        let shared = match self.declared.get_key_value(name) {
            Some((declared, _)) => declared,
            None if name.is_default() => NetworkName::default_network(),
            None => name,
        };

        Placement {
            network: (!is_implied).then(|| shared.clone()),
            undeclared_brokers: None,
            is_unmonitored: self.is_unmonitored(name),
        }
    }

    /// Recomputes a stored placement, because networks may have been added, renamed or removed since it was written.
    ///
    /// `sent_placement` is that of the configuration that the server was last sent, if that is known. It is only called
    /// if the record names no declared network.
    pub fn update(
        &self,
        stored: &Placement,
        sent_placement: impl FnOnce() -> Option<Placement>,
    ) -> Placement {
        if let Some(brokers) = &stored.undeclared_brokers {
            return self.place(BrokerSettings { brokers: Some(brokers), srv_domain: None });
        }

        match &stored.network {
            Some(name) if self.is_declared(name) => self.placement_in(name),
            // The recorded network is not declared. If it was renamed, the server's brokers lead to its new name.
            // Otherwise it was removed: the record keeps the old name, and the server cannot be monitored.
            Some(name) => {
                let is_declared = |found: &Placement| {
                    found.undeclared_brokers.is_none() && (found.network.is_some() || !self.has_several())
                };
                sent_placement().filter(is_declared).unwrap_or_else(|| self.placement_in(name))
            }
            // The record is from an earlier release or a time with one network, or its network is still unknown.
            None if self.has_several() => sent_placement().unwrap_or_default(),
            None => Placement::default(),
        }
    }

    /// How this configuration would take a running server out of our reach.
    pub(crate) fn departure(
        &self,
        settings: BrokerSettings<'_>,
        present: PresentBrokers<'_>,
    ) -> Option<Departure> {
        let placement = self.place(settings);
        if placement.is_unmonitored {
            return placement.network.map(Departure::Unmonitored);
        }

        let present = match present {
            PresentBrokers::Unknown => return None,
            PresentBrokers::Known(present) => Some(present),
            PresentBrokers::Different => None,
        };
        if settings.brokers.is_none() {
            let digest = settings.digest();
            let is_unknown =
                Some(digest) != present.map(BrokerSettings::digest) && !self.has_own_srv_domain(settings);
            return is_unknown.then(|| match settings.srv_domain {
                Some(domain) => {
                    Departure::UnknownSrvDomain { domain: escape_bounded(domain, MAX_BROKERS_CHARS), digest }
                }
                None => Departure::NoBrokers { digest },
            });
        }

        let brokers = placement.undeclared_brokers?;
        let keeps_one =
            present.and_then(|present| present.brokers).is_some_and(|old| share_a_broker(&brokers, old));
        (!keeps_one).then_some(Departure::UnknownBrokers(brokers))
    }

    /// Why a server with this configuration may not be found, for `check` and `helper test`.
    pub fn warning(&self, settings: BrokerSettings<'_>) -> Option<String> {
        if let Some(brokers) = self.place(settings).undeclared_brokers {
            return Some(format!(
                "no configured network has the broker {brokers}, so Quartermaster can only confirm that the server \
                 is in service if the fleet connection reaches the same network. If that address is right, {}",
                how_to_declare(&brokers)
            ));
        }

        let mut networks = addresses(settings.brokers?).filter_map(|address| self.brokers.get(&address));
        let first = networks.next()?;
        let other = networks.find(|other| *other != first)?;
        Some(format!(
            "`{BROKERS}` lists brokers of two networks, `{first}` and `{other}`, but Quartermaster only looks for \
             the server in `{first}`; list the brokers of one network"
        ))
    }
}

/// How a new configuration would take a running server out of our reach. That needs an operator's `--force`.
///
/// All but `Unmonitored` are acceptable after all if a confirmed server uses the same destination, which only the
/// records can tell.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum Departure {
    #[error(
        "the server would move to the network `{0}`, which is not monitored; if that is intended, use `reprovision --force`"
    )]
    Unmonitored(NetworkName),
    #[error("the new configuration names an unknown broker, {} (if that address is right, {})", .0, how_to_declare(.0))]
    UnknownBrokers(String),
    #[error(
        "no confirmed server finds its brokers through the SRV domain {domain}; correct `{SRV_DOMAIN}` if it is wrong, or \
         try it on one server with `reprovision --force`"
    )]
    UnknownSrvDomain { domain: String, digest: u64 },
    #[error(
        "the configuration would no longer name any broker; set `{BROKERS}`, or try it on one server with \
         `reprovision --force`"
    )]
    NoBrokers { digest: u64 },
}

/// Whether these comma-separated lists of brokers have an address in common.
pub(crate) fn share_a_broker(one: &str, other: &str) -> bool {
    addresses(one).any(|address| addresses(other).any(|known| known == address))
}

/// The fix for undeclared brokers whose addresses are right. It continues a sentence.
pub fn how_to_declare(brokers: &str) -> String {
    format!(
        "add it to Quartermaster's setting `fleet.server`, or for a separate Choria network, set \
         `fleet.networks.NAME.server: {brokers}`"
    )
}

/// The connection and the numbers of servers of one network, for the metrics.
#[derive(Debug, Default)]
pub struct NetworkFigures {
    /// `None` if the network is not monitored.
    pub is_connected: Option<bool>,
    pub serving: usize,
    pub changing: usize,
    pub unconfirmed: usize,
    pub out_of_service: usize,
    pub absent: usize,
}

/// What is wrong with the networks, for the health summary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkProblem {
    Unreachable {
        network: NetworkName,
        error: String,
    },
    /// The network is connected, but its last fleet scan failed.
    ScanFailed {
        network: NetworkName,
        error: String,
    },
    /// Records name a network that the configuration no longer has.
    Removed {
        network: NetworkName,
        servers: usize,
    },
    /// The brokers of two networks are connected. `second` is never `default`.
    Joined {
        first: NetworkName,
        second: NetworkName,
    },
    /// A name answers in `found_in`, although its server is in `recorded_in`.
    ForeignName {
        host: Identity,
        found_in: NetworkName,
        recorded_in: NetworkName,
    },
    /// Servers were sent to these undeclared brokers, and did not come into service.
    Undeclared {
        brokers: String,
        servers: usize,
        example: Identity,
    },
    Unmonitored {
        network: NetworkName,
        servers: usize,
    },
}

fn host_name(host: &str) -> String {
    host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase()
}

fn address(host: &str, port: impl fmt::Display) -> String {
    let host = host_name(host);
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Reduces `[scheme://][user@]host:port[/path]` to `host:port`.
fn address_of(broker: &str) -> String {
    let without_user = broker.trim().rsplit('@').next().unwrap_or_default();
    let without_scheme = without_user.split_once("://").map_or(without_user, |(_, rest)| rest);
    let authority = without_scheme.split('/').next().unwrap_or_default();

    authority.rsplit_once(':').map_or_else(|| host_name(authority), |(host, port)| address(host, port))
}

fn addresses(brokers: &str) -> impl Iterator<Item = String> {
    brokers.split(',').map(address_of)
}

/// The addresses without credentials. A password may contain `,` and `@`, so everything up to the last `@` is left
/// out, even if it has other addresses.
fn displayable_brokers(brokers: &str) -> String {
    let after_credentials = brokers.rsplit('@').next().unwrap_or_default();
    escape_bounded(
        &broker_set(&addresses(after_credentials).collect::<Vec<_>>().join(",")),
        MAX_BROKERS_CHARS,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NetworkName {
        text.to_owned().try_into().unwrap()
    }

    fn single() -> NetworkDirectory {
        NetworkDirectory::new([("west.example.net", 4222)], Some("example.net"))
    }

    fn several() -> NetworkDirectory {
        let mut directory = single();
        directory.declare(&name("east"), [("east.example.net", 4222), ("2001:db8::1", 4222)], true);
        directory.declare(&name("customer"), [("east.example.net", 4333)], false);
        directory
    }

    fn listing(brokers: &str) -> BrokerSettings<'_> {
        BrokerSettings { brokers: Some(brokers), srv_domain: None }
    }

    fn placed(network: Option<&str>, undeclared: Option<&str>) -> Placement {
        Placement {
            network: network.map(name),
            undeclared_brokers: undeclared.map(str::to_owned),
            is_unmonitored: network == Some("customer"),
        }
    }

    #[test]
    fn first_declared_broker_decides() {
        for (brokers, network, undeclared) in [
            ("nats://west.example.net:4222", "default", None),
            ("wss://user:secret@East.Example.NET.:4222/path", "east", None),
            ("[2001:DB8::1]:4222", "east", None),
            ("alias:4222, east.example.net:4222, west.example.net:4222", "east", None),
            ("east.example.net:4333", "customer", None),
            ("nats://east.example.net:4223, b:1", "default", Some("b:1,east.example.net:4223")),
            ("nats://user:sec,r/et@other:4222", "default", Some("other:4222")),
            ("nats://user:se@cr,et@other:4222, b:1", "default", Some("b:1,other:4222")),
        ] {
            assert_eq!(several().place(listing(brokers)), placed(Some(network), undeclared), "{brokers}");
        }
    }

    #[test]
    fn foreign_srv_domain_leaves_the_network_open() {
        let place = |srv_domain| several().place(BrokerSettings { brokers: None, srv_domain });

        assert_eq!(place(Some("Example.net.")), placed(Some("default"), None));
        assert_eq!(place(Some("east.example.net")), placed(None, None));
        assert_eq!(place(None), placed(None, None));
    }

    #[test]
    fn single_network_only_records_undeclared_brokers() {
        assert_eq!(single().place(listing("west.example.net:4222")), placed(None, None));
        assert_eq!(single().place(listing("typo:4222")), placed(None, Some("typo:4222")));
        assert_eq!(NetworkDirectory::default().place(listing("typo:4222")), placed(None, None));
    }

    #[test]
    fn stored_placement_follows_the_declarations() {
        for (stored, sent, expected) in [
            (placed(Some("east"), None), Some("west.example.net:4222"), placed(Some("east"), None)),
            (placed(None, Some("east.example.net:4333")), None, placed(Some("customer"), None)),
            (placed(None, Some("typo:1")), None, placed(Some("default"), Some("typo:1"))),
            // An earlier release has written these.
            (placed(None, None), Some("east.example.net:4222"), placed(Some("east"), None)),
            (placed(None, None), None, placed(None, None)),
            // The network was renamed, or removed.
            (placed(Some("asia"), None), Some("east.example.net:4222"), placed(Some("east"), None)),
            (placed(Some("asia"), None), Some("asia.example.net:4222"), placed(Some("asia"), None)),
        ] {
            let directory = several();
            let updated = directory.update(&stored, || sent.map(|brokers| directory.place(listing(brokers))));
            assert_eq!(updated, expected, "{stored:?} {sent:?}");
        }
    }

    #[test]
    fn departure_needs_an_unmonitored_network_or_unknown_brokers() {
        let unknown = Some(Departure::UnknownBrokers("typo:4222".to_owned()));

        for (brokers, current_settings, expected) in [
            ("east.example.net:4222", Some("alias:4222"), None),
            ("typo:4222,east.example.net:4222", Some("alias:4222"), None),
            ("typo:4222, nats://ALIAS:4222", Some("other:4222,alias:4222"), None),
            ("nats://typo:4222", Some("alias:4222"), unknown),
            ("nats://typo:4222", None, None),
            ("east.example.net:4333", None, Some(Departure::Unmonitored(name("customer")))),
        ] {
            let current_settings = BrokerSettings { brokers: current_settings, srv_domain: None };
            assert_eq!(
                several().departure(listing(brokers), current_settings.into()),
                expected,
                "{brokers} {current_settings:?}"
            );
        }
    }

    #[test]
    fn another_srv_domain_or_no_broker_is_a_departure() {
        let directory = NetworkDirectory::new([], Some("example.net"));
        let through = |domain| BrokerSettings { brokers: None, srv_domain: Some(domain) };
        let nothing = BrokerSettings::default();

        for (new, current_settings, is_departure) in [
            (through("exmaple.net"), through("example.net"), true),
            (through("east.example.net"), listing("east:4222"), true),
            (nothing, listing("east:4222"), true),
            (nothing, through("example.net"), true),
            (listing("typo:4222"), through("example.net"), true),
            (through("EAST.example.net"), through("east.example.net"), false),
            (through("example.net"), listing("east:4222"), false),
            (through("exmaple.net"), nothing, false),
            (nothing, nothing, false),
        ] {
            assert_eq!(
                directory.departure(new, current_settings.into()).is_some(),
                is_departure,
                "{new:?} {current_settings:?}"
            );
        }
    }

    #[test]
    fn warns_of_undeclared_and_mixed_brokers() {
        let warning = |brokers| several().warning(listing(brokers));

        assert_eq!(warning("east.example.net:4222,alias:4222"), None);
        assert!(warning("nats://typo:4222").unwrap().contains("`fleet.networks.NAME.server: typo:4222`"));
        assert!(
            warning("east.example.net:4222,west.example.net:4222").unwrap().contains("`east` and `default`")
        );
    }
}
