//! Extends [`KnownNetwork`] to deployments with several broker networks (`fleet.networks`).
//!
//! A `KnownNetwork` is what our own files say about one network: its collectives, its CA or issuer, and our client
//! identity there. The rules and the checks of a configuration (`reply`) call these methods to pick the network to
//! which that configuration sends its server. In them, `self` is the network `default`, which holds the others in
//! `declared` and is also the fallback.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_proto::helper::{HelperReply, unreachable_collectives_problem};

use super::KnownNetwork;
use crate::model::network::{BrokerSettings, NetworkDirectory, NetworkName, Placement};

/// The networks of `fleet.networks`.
#[derive(Debug, Default)]
pub struct DeclaredNetworks {
    pub directory: Arc<NetworkDirectory>,
    /// The monitored entries of `fleet.networks`.
    pub monitored: BTreeMap<NetworkName, KnownNetwork>,
}

impl KnownNetwork {
    /// Adds the entries of `fleet.networks` to the network `default`.
    #[must_use]
    pub fn with_declared(mut self, declared: DeclaredNetworks) -> Self {
        self.declared = declared;
        self
    }

    pub(crate) fn directory(&self) -> &NetworkDirectory {
        &self.declared.directory
    }

    /// The network to which this configuration sends its server.
    pub(crate) fn placement_of(&self, reply: &HelperReply) -> Placement {
        self.directory().place(BrokerSettings::of(reply))
    }

    /// The monitored network with this name, or else `default`.
    pub(crate) fn named(&self, name: Option<&NetworkName>) -> &Self {
        name.and_then(|name| self.declared.monitored.get(name)).unwrap_or(self)
    }

    /// The monitored network that lists one of these brokers, or else `default`.
    pub(crate) fn of_brokers(&self, brokers: Option<&str>) -> &Self {
        let brokers = brokers.filter(|_| self.directory().has_several());
        self.named(brokers.and_then(|brokers| self.directory().find(brokers)))
    }

    /// The monitored network that lists one of this configuration's brokers, or else `default`.
    pub fn destination_of(&self, reply: &HelperReply) -> &Self {
        self.of_brokers(BrokerSettings::of(reply).brokers)
    }

    /// Whether this configuration sends its server to a network that is not monitored.
    pub fn is_destination_unmonitored(&self, reply: &HelperReply) -> bool {
        self.placement_of(reply).is_unmonitored
    }

    /// Why a server with this configuration may not be found in any declared network.
    pub fn destination_warning(&self, reply: &HelperReply) -> Option<String> {
        self.directory().warning(BrokerSettings::of(reply))
    }

    /// `default`, followed by the other monitored networks.
    pub(crate) fn monitored(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.declared.monitored.values())
    }

    /// Why a server with this configuration would be outside the collectives of its network. `None` also if that
    /// network is unknown or not monitored.
    pub fn outside_collectives(&self, reply: &HelperReply) -> Option<String> {
        let directory = self.directory();
        let name = directory
            .network_named_in(BrokerSettings::of(reply))
            .filter(|name| !directory.is_unmonitored(name))?;

        let problem = unreachable_collectives_problem(reply, &self.named(Some(name)).current())?;
        Some(if name.is_default() {
            problem
        } else {
            format!("{problem} (for the network in `{}`)", name.section())
        })
    }

    /// Why a server with this configuration could not be renewed in its network. `None` also if that network is not
    /// monitored, because its servers are not meant to be renewed.
    pub fn renewal_obstacle(&self, reply: &HelperReply) -> Option<String> {
        if !self.directory().has_several() {
            return self.reprovision_obstacle(reply);
        }

        let placement = self.placement_of(reply);
        match placement.network.filter(|name| !name.is_default()) {
            _ if placement.is_unmonitored => None,
            Some(name) => {
                let obstacle = self.named(Some(&name)).reprovision_obstacle(reply)?;
                Some(format!("{obstacle} (for the network in `{}`)", name.section()))
            }
            // The configuration lists no brokers, so any network may turn out to be the server's. An obstacle is only
            // certain if all networks have one.
            None if BrokerSettings::of(reply).brokers.is_none() => {
                let obstacles: Option<Vec<_>> =
                    self.monitored().map(|network| network.reprovision_obstacle(reply)).collect();
                obstacles?.into_iter().next()
            }
            None => self.reprovision_obstacle(reply),
        }
    }
}
