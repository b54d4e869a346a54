//! Defines `fleet.networks`, the additional broker networks of running servers, and checks it (docs/networks.md).

use std::path::PathBuf;

use quartermaster_actors::broker::{ServerAddress, Servers};
use quartermaster_actors::model::{NetworkDirectory, NetworkName};
use quartermaster_actors::vault::Security;
use quartermaster_common::config::fault::Faults;
use quartermaster_common::section;

use super::fleet::{FleetConfig, check_collectives};
use super::sections::Brokers;
use super::settings::Config;

/// Each monitored network needs connections and signing threads of its own.
const MAX_MONITORED: usize = 64;

section! {
    /// One broker network besides that of the section `fleet`.
    #[derive(Debug)]
    pub struct NetworkConfig {
        /// Comma-separated brokers, with every address that this network's servers are configured with. Required.
        server: Option<Brokers> = None, example "nats://east.example.net:4222";
        /// Connect to this network. Otherwise, its servers are neither confirmed nor renewed.
        monitored: bool = true;
        /// This network's collectives. Default: `fleet.collectives`.
        collectives: Vec<String> = Vec::new(), example "[east]";
        /// Client token file, in issuer networks. Default: `fleet.token_file`.
        token_file: Option<PathBuf> = None, example "/etc/quartermaster/east.jwt";
        /// Seed file for `token_file`. Default: `fleet.seed_file`.
        seed_file: Option<PathBuf> = None, example "/etc/quartermaster/east.seed";
        /// Client certificate file. Default: from choria.cfg.
        certificate: Option<PathBuf> = None, example "/etc/quartermaster/east.pem";
        /// Private key file for `certificate`. Default: from choria.cfg.
        key: Option<PathBuf> = None, example "/etc/quartermaster/east.key";
        /// CA file that verifies the brokers. Default: from choria.cfg.
        ca: Option<PathBuf> = None, example "/etc/quartermaster/east-ca.pem";
    }
}

impl NetworkConfig {
    pub fn addresses(&self) -> &[ServerAddress] {
        self.server.as_ref().map_or(&[], |brokers| &brokers.0)
    }

    /// The keys that name credentials, each with whether it is set.
    const fn credential_keys(&self) -> [(&'static str, bool); 5] {
        [
            ("token_file", self.token_file.is_some()),
            ("seed_file", self.seed_file.is_some()),
            ("certificate", self.certificate.is_some()),
            ("key", self.key.is_some()),
            ("ca", self.ca.is_some()),
        ]
    }

    pub(crate) fn sets_credential(&self, key: &str) -> bool {
        self.credential_keys().contains(&(key, true))
    }

    fn check(&self, section: &str, security: &Security, faults: &mut Faults) {
        if self.addresses().is_empty()
            && !faults.errors().any(|fault| fault.key == Some(format!("{section}.server")))
        {
            let help = "list the network's brokers, such as `server: nats://east.example.net:4222`";
            faults.error(section, "this network has no `server`", help);
        }
        check_collectives(section, &self.collectives, faults);

        let keys = self.credential_keys().into_iter().chain([("collectives", !self.collectives.is_empty())]);
        for (key, _) in keys.filter(|(_, is_set)| *is_set) {
            let path = format!("{section}.{key}");
            if !self.monitored {
                faults.warning(&path, "it has no effect, because the network is not monitored", "remove it");
            } else if let Some(why) = why_unused(key, security) {
                faults.error(&path, why, "remove it");
            } else if let Some(other) = counterpart(key).filter(|other| !self.sets_credential(other)) {
                faults.error(&path, format!("it is set without `{other}`"), "set both, or neither");
            }
        }
    }
}

/// All networks use the same kind of credentials, which choria.cfg selects.
fn why_unused(key: &str, security: &Security) -> Option<&'static str> {
    match (key, security) {
        ("token_file" | "seed_file", Security::File { .. } | Security::Insecure) => {
            Some("this key is only used in issuer networks")
        }
        ("certificate" | "key" | "ca", Security::Insecure) => Some("`choria_insecure` turns TLS off"),
        _ => None,
    }
}

fn counterpart(key: &str) -> Option<&'static str> {
    match key {
        "token_file" => Some("seed_file"),
        "seed_file" => Some("token_file"),
        "certificate" => Some("key"),
        "key" => Some("certificate"),
        _ => None,
    }
}

fn hosts_and_ports(addresses: &[ServerAddress]) -> impl Iterator<Item = (&str, u16)> {
    addresses.iter().map(|address| (address.host(), address.port()))
}

impl FleetConfig {
    /// The entries of `fleet.networks` whose names are valid.
    pub(crate) fn declared_networks(&self) -> impl Iterator<Item = (NetworkName, &NetworkConfig)> {
        let named =
            self.networks.iter().filter_map(|(name, network)| Some((name.clone().try_into().ok()?, network)));
        named.filter(|(name, _): &(NetworkName, _)| !name.is_default())
    }

    pub(crate) fn monitored_networks(&self) -> impl Iterator<Item = (NetworkName, &NetworkConfig)> {
        self.declared_networks().filter(|(_, network)| network.monitored)
    }
}

impl Config {
    pub(crate) fn network_directory(&self) -> NetworkDirectory {
        self.declare_networks(&mut Faults::default())
    }

    /// Reports each address that is listed in two networks.
    fn declare_networks(&self, faults: &mut Faults) -> NetworkDirectory {
        let Some(fleet) = &self.fleet else { return NetworkDirectory::default() };
        let mut directory = match (&fleet.server, &self.broker.servers) {
            (Some(Brokers(addresses)), _) | (None, Servers::List(addresses)) => {
                NetworkDirectory::new(hosts_and_ports(addresses), None)
            }
            (None, Servers::Srv { domain, .. }) => NetworkDirectory::new([], Some(domain)),
        };
        directory.has_fleet_server = fleet.server.is_some();

        for (name, network) in fleet.declared_networks() {
            let conflict = directory.declare(&name, hosts_and_ports(network.addresses()), network.monitored);
            if let Some((address, other)) = conflict {
                let what = format!("{address} is also a broker of the network `{other}`");
                let help = "list each broker in only one network; the network `default` has the brokers in \
                    `fleet.server`, or else those in choria.cfg";
                faults.error(&format!("{}.server", name.section()), what, help);
            }
        }
        directory
    }

    pub(super) fn check_networks(&self, faults: &mut Faults) {
        let Some(fleet) = &self.fleet else { return };

        for (name, network) in &fleet.networks {
            let section = format!("fleet.networks.{name}");
            match NetworkName::try_from(name.clone()) {
                Ok(name) if name.is_default() => {
                    let what =
                        "this name is reserved for the network that the `fleet` section itself configures";
                    faults.error(&section, what, "choose another name, or move the keys to `fleet`");
                }
                Ok(_) => network.check(&section, &self.security, faults),
                Err(error) => faults.error(&section, error.to_string(), "choose another name"),
            }
        }

        if fleet.monitored_networks().count() > MAX_MONITORED {
            let what = format!("there are more than {MAX_MONITORED} monitored networks");
            faults.error("fleet.networks", what, "divide them among several deployments");
        }
        self.declare_networks(faults);
    }
}
