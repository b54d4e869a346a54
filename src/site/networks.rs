//! The broker networks of a site: `default`, through which servers are provisioned, and further ones for servers in
//! service. See docs/networks.md.
//!
//! All networks have the same issuer or CA, so the credentials of instances and operators are valid in each. The
//! brokers of a further network get no secret of `default`. A broker belongs to one network for as long as it exists.

use quartermaster_actors::broker::ServerAddress;
use serde_json::{Value, json};

use super::description::{host_and_port, parse_address};
use super::merge::yaml::{self, flow_style};
use super::state::{NetworkHistory, SecretText};
use super::{Description, Site, SiteError, keys, occupancy};
use crate::config::PROVISIONER_YAML;

pub(super) const DEFAULT_NETWORK: &str = "default";

impl Description {
    /// `default` comes first.
    pub(super) fn network_names(&self) -> impl Iterator<Item = &str> {
        std::iter::once(DEFAULT_NETWORK).chain(self.networks.keys().map(String::as_str))
    }

    /// Empty if there is no such network.
    pub(super) fn brokers_in(&self, network: &str) -> &[ServerAddress] {
        match network {
            DEFAULT_NETWORK => &self.brokers,
            _ => self.networks.get(network).map_or(&[], Vec::as_slice),
        }
    }

    /// The brokers of a network whose files are in the site directory.
    pub(super) fn own_brokers_in(&self, network: &str) -> &[ServerAddress] {
        if self.joined && network == DEFAULT_NETWORK { &[] } else { self.brokers_in(network) }
    }

    pub(super) fn all_brokers(&self) -> impl Iterator<Item = &ServerAddress> {
        self.network_names().flat_map(|network| self.brokers_in(network))
    }

    /// The brokers of all networks whose files are in the site directory.
    pub(super) fn own_brokers(&self) -> impl Iterator<Item = &ServerAddress> {
        self.network_names().flat_map(|network| self.own_brokers_in(network))
    }

    pub(super) fn has_broker(&self, address: &ServerAddress) -> bool {
        self.all_brokers().any(|broker| broker == address)
    }

    /// Whether the broker existed before `init`, so that others manage its files.
    pub(super) fn is_foreign(&self, broker: &ServerAddress) -> bool {
        self.joined && self.network_of(broker) == DEFAULT_NETWORK
    }

    /// The network of a present or former address. An unknown address counts as one of `default`.
    pub(super) fn network_of(&self, address: &ServerAddress) -> &str {
        let broker = self.former_brokers.get(address).unwrap_or(address);
        let found = self.networks.iter().find(|(_, brokers)| brokers.contains(broker));
        found.map_or(DEFAULT_NETWORK, |(name, _)| name)
    }

    /// All brokers of this broker's network, including itself.
    pub(super) fn peers_of(&self, broker: &ServerAddress) -> &[ServerAddress] {
        self.brokers_in(self.network_of(broker))
    }

    /// The addresses at which servers can reach a network: its brokers, and their former host names.
    fn addresses_of(&self, network: &str) -> impl Iterator<Item = &ServerAddress> {
        let brokers = self.brokers_in(network);
        let former = self.former_brokers.iter();
        let reachable = former.filter(|(old, new)| brokers.contains(new) && old.port() == new.port());
        brokers.iter().chain(reachable.map(|(old, _)| old))
    }
}

impl Site {
    pub(super) fn removed_networks(&self) -> impl Iterator<Item = &str> {
        let before = self.applied_description.networks.keys();
        before.filter(|name| !self.description.networks.contains_key(*name)).map(String::as_str)
    }

    /// Checks the change of the networks, and gives each new one its own password.
    pub(super) fn update_networks(&mut self) -> Result<(), SiteError> {
        let Self { applied_description: before, description: after, .. } = &*self;
        let changes_network = |broker: &&ServerAddress| {
            after.has_broker(broker) && before.network_of(broker) != after.network_of(broker)
        };
        if let Some(broker) = before.all_brokers().find(changes_network) {
            return Err(SiteError::Refused(format!(
                "nothing was written, because {} is a broker of the network {}, and its servers would change \
                 networks with it. Remove the broker first",
                host_and_port(broker),
                before.network_of(broker)
            )));
        }

        if !after.networks.is_empty() && self.shared.trusted.is_none() {
            return Err(SiteError::Refused(
                "nothing was written, because this site has no CA that could sign the certificates of brokers. \
                 Set them up like your other brokers, and declare the network in provisioner.yaml; see \
                 docs/networks.md#declare-an-existing-network"
                    .to_owned(),
            ));
        }

        let removed: Vec<_> = self.removed_networks().collect();
        if !removed.is_empty() && !self.is_forced {
            occupancy::require_no_servers(&removed, self.control_config_path())?;
        }

        for name in self.description.networks.keys() {
            if !self.history.networks.contains_key(name) {
                let system_password = SecretText(keys::random_password()?);
                self.history
                    .networks
                    .insert(name.clone(), NetworkHistory { system_password, storage_resets: 0 });
            }
        }
        Ok(())
    }

    /// Refuses a new broker that the staged provisioner.yaml also lists in a network that was declared by hand,
    /// because Quartermaster would not start with that file.
    pub(super) fn refuse_brokers_of_declared_networks(&self) -> Result<(), SiteError> {
        let values = self.files.get(PROVISIONER_YAML)?.and_then(|text| yaml::values(&text).ok());
        let declared = values.as_ref().and_then(|values| values.pointer("/fleet/networks")?.as_object());

        for (name, network) in declared.into_iter().flatten() {
            let list = network.get("server").and_then(Value::as_str).unwrap_or_default();
            let mut addresses = list.split(',').filter_map(|text| parse_address(text.trim()).ok());
            let is_new_elsewhere = |address: &ServerAddress| {
                let is_new =
                    self.description.has_broker(address) && !self.applied_description.has_broker(address);
                is_new && self.description.network_of(address) != name
            };

            if let Some(address) = addresses.find(is_new_elsewhere) {
                return Err(SiteError::Refused(format!(
                    "nothing was written, because provisioner.yaml already lists {} in `fleet.networks.{name}`. \
                     Use that name for the network, or remove that entry",
                    host_and_port(&address)
                )));
            }
        }
        Ok(())
    }
}

/// The key `networks` of the section `fleet` in provisioner.yaml.
pub(super) fn fleet_lines(site: &Site) -> Vec<String> {
    if site.history.networks.is_empty() {
        return Vec::new();
    }
    // The key outlasts the last network, so that the merge keeps those that were declared by hand.
    if site.description.networks.is_empty() {
        return vec!["  networks: {}".to_owned()];
    }

    let entries = site.description.networks.keys().map(|name| {
        let urls: Vec<_> = site.description.addresses_of(name).map(ToString::to_string).collect();
        format!("    {}:\n      server: {}", flow_style(&json!(name)), json!(urls.join(",")))
    });
    std::iter::once("  networks:".to_owned()).chain(entries).collect()
}

/// The names of the Choria configuration for a network in an operator's directory, and of the script that uses it.
pub(super) fn client_files(network: &str) -> [String; 2] {
    match network {
        DEFAULT_NETWORK => ["client.conf".to_owned(), "choria".to_owned()],
        _ => [format!("client-{network}.conf"), format!("choria-{network}")],
    }
}
