//! Routes each ping to the broker network that the server's record names, and tracks which networks are reachable.
//! The fleet scan, renewal and preflight checks all ping through [`ServerStore::ping`].
//!
//! A deployment can have several separate broker networks. Every other request uses the connection on which a ping
//! was answered, so the provisioning token is only sent to the server's own network. A server whose network is not
//! known yet is pinged in all of them, and its first reply decides. An *unmonitored* network is one to which servers
//! are sent, but to which we have no connection.
//!
//! A ping is `Silent` if no valid reply arrives in time, and `Unknown` if it fails for a reason that says nothing about
//! the server, such as a connection that is down. A removed server, or one in an unmonitored network, is `Silent`
//! without being pinged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use quartermaster_proto::choria::Identity;
use tokio::time::sleep;

use super::ServerStore;
use crate::broker::Addressee;
use crate::model::network::{BrokerSettings, NetworkFigures, NetworkName, NetworkProblem, Placement};
use crate::servers::credential::token_digest;
use crate::servers::networks::ScanCoverage;
use crate::servers::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::servers::running::{PingResult, RunningServers};
use crate::servers::state::TrackerState;

const WATCH_EVERY: Duration = Duration::from_millis(500);
/// After the instance starts, provisioning attempts wait this long for a network that is not connected yet.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Maximum number of problems that are reported about brokers that belong to no declared network.
const MAX_UNDECLARED: usize = 5;

impl ServerStore {
    /// The monitored networks, `default` first. Empty without the section `fleet`.
    pub(crate) fn connections(&self) -> impl Iterator<Item = (&NetworkName, &Arc<dyn RunningServers>)> {
        let default = self.settings.servers.iter().map(|servers| (NetworkName::default_network(), servers));
        default.chain(&self.settings.networks)
    }

    fn connection(&self, network: &NetworkName) -> Option<&Arc<dyn RunningServers>> {
        if network.is_default() {
            self.settings.servers.as_ref()
        } else {
            self.settings.networks.get(network)
        }
    }

    /// The connection to the network of this server. `None` if that is unknown or not monitored.
    pub(crate) fn connection_to(&self, host: &Identity) -> Option<Arc<dyn RunningServers>> {
        let state = self.lock();
        self.connection(state.networks.of(state.records.get(host)?)?).cloned()
    }

    pub(crate) fn has_several_networks(&self) -> bool {
        self.settings.directory.has_several()
    }

    /// The first connection error if no network at all is reachable, and otherwise `None`.
    pub(crate) fn fleet_connection_problem(&self) -> Option<String> {
        let problems: Option<Vec<_>> = self.connections().map(|(_, servers)| servers.problem()).collect();
        problems?.into_iter().next()
    }

    /// Why this network is unreachable. The outage of a deployment's only network is a
    /// [`Self::fleet_connection_problem`].
    pub(crate) fn network_problem(&self, network: &NetworkName) -> Option<String> {
        self.connection(network).filter(|_| self.has_several_networks())?.problem()
    }

    /// Whether the server's network is unreachable or no longer declared, while other networks may work.
    pub(crate) fn is_network_unreachable(&self, record: &ServerRecord) -> bool {
        match &record.placement.network {
            Some(network) => {
                !self.settings.directory.is_declared(network) || self.network_problem(network).is_some()
            }
            // The server may be in any network, so every outage may concern it.
            None => self.connections().any(|(network, _)| self.network_problem(network).is_some()),
        }
    }

    /// Why no server may be configured for this network now. Just after startup, this waits for the connection.
    pub(crate) async fn refusal_of(&self, network: &NetworkName) -> Option<String> {
        while self.network_problem(network).is_some() && self.opened_at.elapsed() < CONNECT_WITHIN {
            sleep(WATCH_EVERY).await;
        }
        self.network_problem(network).map(|_| format!("the server's network `{network}` is unreachable"))
    }

    /// The coverage of a fleet scan of these networks, which says whether they are all that we monitor.
    pub(crate) fn coverage(&self, networks: BTreeSet<NetworkName>) -> ScanCoverage {
        let has_all_networks = self.connections().all(|(network, _)| networks.contains(network));
        ScanCoverage { networks, has_all_networks }
    }

    /// The network that operators see for a server, if there are several.
    pub(crate) fn network_of(&self, host: &Identity) -> Option<NetworkName> {
        self.lock().records.get(host)?.placement.network.clone()
    }

    /// The number of servers that have been sent to unmonitored networks.
    pub(crate) fn count_unmonitored(&self) -> usize {
        let records = &self.lock().records;
        let has_any =
            records.servers_by_network().keys().any(|name| self.settings.directory.is_unmonitored(name));
        // Servers that are still being configured for such a network don't count yet.
        if has_any {
            records.all().values().filter(|record| record.was_sent_to_unmonitored_network()).count()
        } else {
            0
        }
    }

    /// Updates the metrics of each network. Servers whose network is unknown or no longer declared count in none.
    pub(crate) fn report_networks(&self) {
        let connection_only = |network| {
            let is_connected = self.connection(network).map(|servers| servers.problem().is_none());
            (network, NetworkFigures { is_connected, ..NetworkFigures::default() })
        };
        let mut networks: BTreeMap<_, _> = self.settings.directory.names().map(connection_only).collect();

        let state = self.lock();
        for record in state.records.all().values() {
            let network = state.networks.of(record);
            let Some(figures) = network.and_then(|network| networks.get_mut(network)) else { continue };
            *match record.phase() {
                RecordPhase::Serving => &mut figures.serving,
                RecordPhase::Expected | RecordPhase::Configuring | RecordPhase::Restarting => {
                    &mut figures.changing
                }
                RecordPhase::Unverified => &mut figures.unconfirmed,
                RecordPhase::Returned | RecordPhase::Lost => &mut figures.out_of_service,
                RecordPhase::Absent => &mut figures.absent,
            } += 1;
        }

        for (network, figures) in networks {
            self.settings.recorder.network_counted(network.as_str(), &figures);
        }
    }

    /// Updates a record's network according to this instance's `fleet.networks`.
    ///
    /// A stored record may lack its network. The broker addresses in its snapshot then restore it.
    pub(super) fn with_current_network(&self, host: &Identity, mut record: ServerRecord) -> ServerRecord {
        let directory = &self.settings.directory;
        let sent = || {
            let snapshot = self.snapshots().open(host, record.snapshot.as_ref()?)?;
            Some(directory.place(BrokerSettings::read(|key| snapshot.sent.setting(key))))
        };

        record.placement = directory.update(&record.placement, sent);
        record.unverified_if_unmonitored()
    }

    /// Records the network in which a fleet scan has found a server whose network was not known.
    pub(crate) fn assign_network(&self, state: &mut TrackerState, host: &Identity, network: &NetworkName) {
        let Some(record) = state.records.get(host) else { return };
        // While a provisioning is under way, the reply may come from another machine with this name.
        // `adopt_network_of_reply` then sets the network, because it checks the token in the reply.
        if record.placement.network.is_some() || record.phase().is_under_way() {
            return;
        }

        let placement = self.settings.directory.placement_in(network);
        // If we only know that a server is running, its record is not stored, and is only changed in memory.
        if record.is_stored() {
            self.apply(state, host, RecordEvent::NetworkFound(placement));
        } else {
            state.records.note_placement(host, placement);
        }
    }

    /// Pings a running server in its network. Replies from former owners of its name are ignored, as far as they can
    /// be recognized.
    pub(crate) async fn ping(&self, name: &Identity) -> PingResult {
        // An operator has removed this machine from admission, so no reply counts.
        if self.is_removed(name) {
            return PingResult::Silent;
        }

        let addressee = self.addressee(name).unwrap_or_default();
        let placement = {
            let records = &self.lock().records;
            let record = records.get(records.recorded_name(name));
            // Until it is configured, a server that is being moved can only answer in its old network.
            let record =
                record.map(|record| if record.is_in_attempt() { record.before_attempt() } else { record });
            record.map_or_default(|record| record.placement.clone())
        };
        match self.settings.directory.network_of(&placement) {
            Some(_) if placement.is_unmonitored => PingResult::Silent,
            Some(network) => self.ping_in(network, name, addressee).await,
            None => Box::pin(self.ping_everywhere(name, addressee)).await,
        }
    }

    /// Whether any machine answers under this name, in any reachable network. The reply changes no record.
    pub(crate) async fn any_machine_answers(&self, name: &Identity) -> bool {
        let pings = self.connections().map(|(network, _)| self.ping_in(network, name, Addressee::default()));
        join_all(pings).await.iter().any(|result| matches!(result, PingResult::Answered { .. }))
    }

    async fn ping_in(&self, network: &NetworkName, name: &Identity, addressee: Addressee) -> PingResult {
        // A ping would wait for the link to reconnect, and so hold up the pings in other networks.
        match self.connection(network).filter(|_| self.network_problem(network).is_none()) {
            Some(servers) => servers.ping_addressee(name, addressee).await,
            None => PingResult::Unknown,
        }
    }

    /// Pings a server whose network is unknown in all networks, and returns the first reply that is accepted as its
    /// own.
    async fn ping_everywhere(&self, name: &Identity, addressee: Addressee) -> PingResult {
        let mut pings = FuturesUnordered::new();
        for (network, _) in self.connections() {
            let addressee = addressee.clone();
            pings.push(async move { (network, self.ping_in(network, name, addressee).await) });
        }

        let mut result = PingResult::Silent;
        while let Some((network, found)) = pings.next().await {
            match &found {
                PingResult::Answered { token, .. }
                    if self.adopt_network_of_reply(name, network, token.as_deref()) =>
                {
                    return found;
                }
                PingResult::Unknown => result = PingResult::Unknown,
                PingResult::Answered { .. } | PingResult::Silent => {}
            }
        }
        result
    }

    /// Whether this reply comes from the recorded server. The first such reply sets the record's network, which is
    /// stored with the record's next change.
    fn adopt_network_of_reply(&self, name: &Identity, network: &NetworkName, token: Option<&str>) -> bool {
        let state = &mut *self.lock_mut();
        let host = state.records.recorded_name(name).clone();
        let Some(record) = state.records.get(&host) else { return true };

        if let Some(known) = &record.placement.network {
            return known == network;
        }
        let has_its_token = record.token.is_none() || record.token == token.map(token_digest);
        if has_its_token {
            state.records.note_placement(&host, self.settings.directory.placement_in(network));
        }
        has_its_token
    }

    /// Keeps the set of unreachable networks current, for renewal. Returns at once with a single network.
    ///
    /// A network that was unreachable stays so until it is connected and has been scanned at least once since this
    /// process started, because only a scan shows its clones: machines that answer under the same name.
    pub(crate) async fn watch_networks(&self) {
        while self.has_several_networks() {
            sleep(WATCH_EVERY).await;

            let state = &mut *self.lock_mut();
            // No server is reprovisioned before the first fleet scan anyway.
            if state.fleet_scan.is_first_scan_pending {
                continue;
            }

            let is_unreachable = |network: &&NetworkName| {
                let awaits_scan = state.networks.unreachable().contains(*network)
                    && !state.networks.scanned.contains(*network);
                awaits_scan || self.network_problem(network).is_some()
            };
            let networks = self.connections().map(|(network, _)| network);
            let unreachable = networks.filter(is_unreachable).cloned().collect();
            state.set_unreachable(unreachable, self.now_ms());
        }
    }

    /// The problems with networks, for the health summary.
    pub fn network_health_problems(&self) -> Vec<NetworkProblem> {
        let directory = &self.settings.directory;
        let state = self.lock();
        let mut problems = Vec::new();

        for (network, _) in self.connections().filter(|_| directory.has_several()) {
            let network = network.clone();
            if let Some(error) = self.network_problem(&network) {
                problems.push(NetworkProblem::Unreachable { network, error });
            } else if let Some(error) = state.networks.scan_errors.get(&network).cloned() {
                problems.push(NetworkProblem::ScanFailed { network, error });
            }
        }

        for (network, &servers) in state.records.servers_by_network() {
            let network = network.clone();
            if !directory.is_declared(&network) {
                problems.push(NetworkProblem::Removed { network, servers });
            } else if directory.is_unmonitored(&network) {
                problems.push(NetworkProblem::Unmonitored { network, servers });
            }
        }

        let joined = state.networks.joined.iter().cloned();
        problems.extend(joined.map(|(first, second)| NetworkProblem::Joined { first, second }));
        problems.extend(foreign_names(&state));
        problems.extend(undeclared(&state));
        problems
    }
}

/// For each network, one name that replied there although its record names another network. This is checked again,
/// because the record may have been forgotten or moved since the scan.
fn foreign_names(state: &TrackerState) -> impl Iterator<Item = NetworkProblem> {
    state.networks.foreign_names.iter().filter_map(|(found_in, names)| {
        names.iter().find_map(|name| {
            let Placement { network, .. } = &state.records.get(state.records.recorded_name(name))?.placement;
            let recorded_in = network.clone().filter(|network| network != found_in)?;
            Some(NetworkProblem::ForeignName { host: name.clone(), found_in: found_in.clone(), recorded_in })
        })
    })
}

/// The broker addresses that belong to no declared network, and whose servers are lost. Without losses, such an
/// address may just be an alias.
fn undeclared(state: &TrackerState) -> Vec<NetworkProblem> {
    let mut by_brokers = BTreeMap::new();
    for (host, record) in state.records.awaited_records() {
        // A server that is still being reprovisioned was lost before it got these brokers.
        if let Some(brokers) = &record.placement.undeclared_brokers
            && record.phase() == RecordPhase::Lost
            && !record.is_reprovisioning()
            && record.provisioning.is_some()
        {
            let (servers, example) = by_brokers.entry(brokers).or_insert((0, host));
            *servers += 1;
            *example = host.min(*example);
        }
    }

    let to_problem = |(brokers, (servers, example)): (&String, (usize, &Identity))| {
        NetworkProblem::Undeclared { brokers: brokers.clone(), servers, example: example.clone() }
    };
    by_brokers.into_iter().take(MAX_UNDECLARED).map(to_problem).collect()
}
