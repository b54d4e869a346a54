//! Follows a change of the brokers, so that servers still find one and JetStream loses nothing.
//!
//! A broker that is renamed keeps its keys, the operator's edits and its name in the cluster, and its former address
//! stays valid.
//!
//! Changes are only staged; the caller writes all of them at the end.

use std::collections::BTreeMap;

use quartermaster_actors::broker::ServerAddress;

use super::description::{host_and_port, parse_address};
use super::networks::DEFAULT_NETWORK;
use super::{Description, Site, SiteError};

const BROKER_FILES: [&str; 7] =
    ["broker.conf", "broker.pem", "broker.key", "broker.seed", "broker.jwt", "ca.pem", "image.public"];

impl Description {
    fn is_reachable_at_any(&self, list: &[String]) -> bool {
        list.iter().filter_map(|text| parse_address(text).ok()).any(|known| {
            // A former host name still leads to the renamed broker, but nothing listens on a former port.
            let is_former_name =
                self.former_brokers.get(&known).is_some_and(|new| new.port() == known.port());
            is_former_name || self.has_broker(&known)
        })
    }
}

impl Site {
    /// The address that this broker had before the change. `None` if it is new.
    pub(super) fn previous_address(&self, broker: &ServerAddress) -> Option<&ServerAddress> {
        let before = self.applied_description.brokers_in(self.description.network_of(broker));
        let was_renamed = |old: &&ServerAddress| self.description.former_brokers.get(old) == Some(broker);
        before.iter().find(|old| *old == broker).or_else(|| before.iter().find(was_renamed))
    }

    fn removed_brokers(&self) -> Vec<ServerAddress> {
        let kept: Vec<_> =
            self.description.all_brokers().filter_map(|new| self.previous_address(new)).collect();
        self.applied_description.own_brokers().filter(|old| !kept.contains(old)).cloned().collect()
    }

    /// Whether a network's brokers must begin with empty storage. A cluster would delete the streams of a single
    /// broker, and would go on counting a member that has left.
    pub(super) fn resets_storage(&self, network: &str) -> bool {
        let before = self.applied_description.own_brokers_in(network);
        let becomes_cluster = before.len() == 1 && self.description.brokers_in(network).len() > 1;
        becomes_cluster || self.removed_brokers().iter().any(|old| before.contains(old))
    }

    /// How often a network's brokers have begun with empty storage.
    pub(super) fn storage_resets(&self, network: &str) -> u32 {
        self.history.networks.get(network).map_or(self.history.storage_resets, |known| known.storage_resets)
    }

    pub(super) fn name_in_cluster(&self, broker: &ServerAddress) -> String {
        let known = self.history.members.get(&host_and_port(broker));
        known.cloned().unwrap_or_else(|| self.description.short_name(broker))
    }

    /// Checks the change, and stages the removal and the moves of the brokers' files.
    pub(super) fn update_brokers(&mut self) -> Result<(), SiteError> {
        self.update_known_broker_lists()?;
        self.assign_cluster_names();
        // The count is part of the name of JetStream's directory, so the brokers get a new one.
        if self.resets_storage(DEFAULT_NETWORK) {
            self.history.storage_resets += 1;
        }
        for network in self.applied_description.networks.keys() {
            if self.resets_storage(network)
                && let Some(known) = self.history.networks.get_mut(network)
            {
                known.storage_resets += 1;
            }
        }

        for old in self.removed_brokers() {
            for file in BROKER_FILES {
                let name = format!("{}/{file}", self.applied_description.broker_subdirectory(&old));
                self.files.remove(&name);
                self.history.generated.remove(&name);
            }
        }
        self.move_broker_files()
    }

    /// Records the new lists of brokers. Unless the change is forced, it is refused if a list that servers may still
    /// have would no longer contain a reachable broker.
    fn update_known_broker_lists(&mut self) -> Result<(), SiteError> {
        let mut lists = std::mem::take(&mut self.history.broker_lists);
        let becomes_unreachable = |list: &Vec<String>| {
            self.applied_description.is_reachable_at_any(list) && !self.description.is_reachable_at_any(list)
        };

        // A network is only removed when it has no servers.
        let is_of_removed_network = |list: &Vec<String>| {
            let mut brokers = list.iter().filter_map(|text| parse_address(text).ok());
            brokers.any(|broker| {
                self.removed_networks().any(|name| name == self.applied_description.network_of(&broker))
            })
        };

        if !self.is_forced
            && let Some(list) =
                lists.iter().find(|list| becomes_unreachable(list) && !is_of_removed_network(list))
        {
            return Err(SiteError::Refused(format!(
                "nothing was written, because servers that only know {} would find no broker. To change a \
                 broker's host name, keep its port and use `quartermaster site rename broker OLD NEW`, which \
                 keeps the old name valid. If every server and machine image has a newer provisioning.jwt and \
                 `quartermaster diff` shows no outdated server, add --force",
                list.join(", ")
            )));
        }

        lists.retain(|list| !becomes_unreachable(list));
        for network in self.description.network_names() {
            lists.insert(self.description.brokers_in(network).iter().map(host_and_port).collect());
        }
        self.history.broker_lists = lists;
        Ok(())
    }

    /// Gives each broker a unique name in its cluster. Existing brokers keep theirs.
    fn assign_cluster_names(&mut self) {
        let mut members = BTreeMap::new();
        let mut new = Vec::new();
        for broker in self.description.own_brokers() {
            match self.previous_address(broker).and_then(|old| self.history.members.get(&host_and_port(old)))
            {
                Some(name) => {
                    members.insert(host_and_port(broker), name.clone());
                }
                None => new.push(broker),
            }
        }

        for broker in new {
            // A renamed broker may still have this name.
            let mut name = self.description.short_name(broker);
            let peers = self.description.peers_of(broker);
            while peers.iter().any(|peer| members.get(&host_and_port(peer)) == Some(&name)) {
                name.insert_str(0, "new-");
            }
            members.insert(host_and_port(broker), name);
        }
        self.history.members = members;
    }

    /// Takes the keys and the edits of each broker along to its new directory.
    fn move_broker_files(&mut self) -> Result<(), SiteError> {
        let mut moves = Vec::new();
        for broker in self.description.own_brokers() {
            let Some(old) = self.previous_address(broker) else { continue };
            let from = self.applied_description.broker_subdirectory(old);
            let to = self.description.broker_subdirectory(broker);
            if from != to {
                moves.extend(BROKER_FILES.map(|file| (format!("{from}/{file}"), format!("{to}/{file}"))));
            }
        }

        // In two steps, because one broker may get the directory of another.
        let temporary_name = |name: &str| format!(".site/{name}");
        for (from, to) in &moves {
            self.move_file(from, &temporary_name(to))?;
        }
        for (_, to) in &moves {
            self.move_file(&temporary_name(to), to)?;
        }
        Ok(())
    }

    /// Stages the move of a file if it exists, together with the record of what was generated for it.
    fn move_file(&mut self, from: &str, to: &str) -> Result<(), SiteError> {
        if self.files.has(from) {
            self.files.rename(from, to)?;
        }
        if let Some(generated) = self.history.generated.remove(from) {
            self.history.generated.insert(to.to_owned(), generated);
        }
        Ok(())
    }
}
