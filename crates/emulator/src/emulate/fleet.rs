//! Starts a fleet of emulated servers and controls it.
//!
//! The servers are distributed over *groups*, each with one broker connection and one task. A server stays in its
//! group, and only that task starts it, cuts its power or resets it. So the methods for these only queue a
//! command, and return before it has taken effect.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::identity::{Identity, IdentityError};
use serde::Serialize;
use serde_json::value::RawValue;
use tokio::sync::{Barrier, mpsc};
use tokio::task::JoinSet;

use super::connection::{Connector, FleetConnectError};
use super::fault::FaultPlan;
use super::group::{Group, GroupTask, PowerCommand};
use super::network::{KeyPool, Network};
use super::record::{EmulatedHistory, FleetStats, FleetTimes, ReceivedReprovision, ServerPhase, Totals};
use super::server::EmulatedServer;

/// Per connection.
const MAX_QUEUED_COMMANDS: usize = 1024;

/// The settings of a fleet. Start with [`EmulatorSettings::new`] and change what you need.
#[derive(Debug, Clone)]
pub struct EmulatorSettings {
    pub network: Network,
    /// NATS URLs.
    pub brokers: Vec<String>,
    /// Use TLS. Like real servers, the fleet doesn't verify certificates.
    pub tls: bool,
    pub servers: usize,
    /// Number of connections they share. With as many as servers, each has its own, like real servers.
    pub connections: usize,
    /// Names of the servers: `{}` is the number, starting at 1; `{:05}` pads it to five digits.
    pub identity_format: String,
    /// The facts, as a JSON object.
    pub facts: String,
    /// How long a machine takes to sign its server's new key with its SSH host key, which proves to the
    /// provisioner who it is. `None`: it never does.
    pub attestation: Option<Duration>,
    /// The secret that all machines show to be allowed a new name.
    pub invitation: Option<String>,
    pub version: String,
    pub faults: FaultPlan,
    pub reply_delay: Duration,
    /// Replaces the delays of restart and shutdown. `None` keeps the real ones: 2 s plus a splay of 0 to 9 s.
    pub restart_delay: Option<Duration>,
    /// How long a server refuses other provisioners after a request of one. Real servers: 2 minutes.
    pub lock_time: Duration,
    /// User and password for the broker, instead of those in the provisioning token.
    pub user: Option<(String, String)>,
    /// Time limit of one connection attempt, and ping interval.
    pub connect_timeout: Duration,
    /// Spreads the start of the servers over this time. Zero starts all at once.
    pub ramp: Duration,
    /// Start servers only after all connections are established.
    pub together: bool,
    /// Start no servers. Use [`Fleet::power_on`] for each.
    pub powered_off: bool,
    /// Seed for keys, delays and faults.
    pub seed: u64,
    /// The keys of all certificate requests.
    pub keys: Arc<KeyPool>,
}

impl EmulatorSettings {
    /// `servers` servers without faults on one connection to `broker`.
    pub fn new(network: Network, broker: impl Into<String>, servers: usize) -> Self {
        Self {
            network,
            brokers: vec![broker.into()],
            tls: true,
            servers,
            connections: 1,
            identity_format: "node{}.example.net".to_owned(),
            facts: r#"{"cores":2,"role":"web"}"#.to_owned(),
            attestation: None,
            invitation: None,
            version: "0.29.4".to_owned(),
            faults: FaultPlan::default(),
            reply_delay: Duration::ZERO,
            restart_delay: None,
            lock_time: Duration::from_mins(2),
            user: None,
            connect_timeout: Duration::from_secs(10),
            ramp: Duration::ZERO,
            together: false,
            powered_off: false,
            seed: 1,
            keys: Arc::default(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum FleetError {
    #[error("`{name}` is not a valid server name")]
    Identity { name: String, source: IdentityError },
    #[error("the identity format `{format}` gives every server the same name: add {{}} for the number")]
    SameName { format: String },
    #[error("the facts are not a JSON object")]
    Facts(#[source] serde_json::Error),
    #[error("no broker is configured: use --server")]
    NoBroker,
    #[error("the emulator lost a connection to the broker")]
    Connection(#[source] FleetConnectError),
    #[error("the emulated servers did not reach the expected state within {}: {stats:?}; for example \
        {examples:?}", rounded(*.waited))]
    TimedOut {
        waited: Duration,
        stats: Box<FleetStats>,
        /// Some servers that were not provisioned, with phase and last error.
        examples: Vec<String>,
    },
}

/// A running fleet. Dropping it stops the fleet: closes all connections without further events.
pub struct Fleet {
    groups: Vec<Arc<Group>>,
    totals: Arc<Totals>,
    tasks: JoinSet<Result<(), FleetConnectError>>,
}

impl Fleet {
    /// Starts the fleet on the current Tokio runtime. The servers connect, subscribe and announce themselves
    /// in the background, and wait for the broker if it isn't running yet.
    #[expect(
        clippy::unused_async,
        clippy::unused_async_trait_impl,
        reason = "must be called inside a runtime, and callers await the start"
    )]
    pub async fn start(settings: EmulatorSettings) -> Result<Self, FleetError> {
        serde_json::from_str::<BTreeMap<String, &RawValue>>(&settings.facts).map_err(FleetError::Facts)?;
        if settings.brokers.is_empty() {
            return Err(FleetError::NoBroker);
        }
        let identities = identities(&settings.identity_format, settings.servers)?;
        let settings = Arc::new(settings);
        let totals = Arc::new(Totals::new(settings.servers));
        let connector = Connector::new(Arc::clone(&settings), Arc::clone(&totals));
        let connections = settings.connections.clamp(1, settings.servers.max(1));
        let mut servers_by_group: Vec<Vec<EmulatedServer>> = (0..connections).map(|_| Vec::new()).collect();
        for (number, identity) in identities.into_iter().enumerate() {
            if let Some(group_servers) = servers_by_group.get_mut(number % connections) {
                group_servers.push(EmulatedServer::new(identity, Arc::clone(&settings)));
            }
        }
        let is_single_server = connections == settings.servers;
        let together = settings.together.then(|| Arc::new(Barrier::new(connections)));
        let count = u32::try_from(connections).unwrap_or(u32::MAX);
        let (mut groups, mut tasks) = (Vec::with_capacity(connections), JoinSet::new());
        for (number, servers) in (0..count).zip(servers_by_group) {
            let (sender, commands) = mpsc::channel(MAX_QUEUED_COMMANDS);
            let group = Arc::new(Group::new(servers, sender));
            groups.push(Arc::clone(&group));
            // With one connection per server, the ramp spreads the connections; otherwise it spreads the
            // starts on the connection.
            let (delay, ramp) = if is_single_server {
                (settings.ramp * number / count, Duration::ZERO)
            } else {
                (Duration::ZERO, settings.ramp)
            };
            let task = GroupTask {
                group,
                totals: Arc::clone(&totals),
                connector: connector.clone(),
                // A connection with all servers needs only one subscription for their names.
                uses_wildcard: connections == 1 && !is_single_server,
                is_single_server,
                delay,
                ramp: (!settings.powered_off).then_some(ramp),
                together: together.clone(),
                commands,
            };
            tasks.spawn(async move { Box::pin(task.run()).await });
        }
        Ok(Self { groups, totals, tasks })
    }

    pub fn stats(&self) -> FleetStats {
        self.totals.figures().stats
    }

    pub fn times(&self) -> FleetTimes {
        self.totals.figures().times()
    }

    pub fn server(&self, identity: &str) -> Option<ServerReport> {
        self.groups.iter().find_map(|group| group.with_server(identity, ServerReport::of))
    }

    /// The reprovision requests that a server has received, oldest first.
    pub fn reprovisions(&self, identity: &str) -> Vec<ReceivedReprovision> {
        let read = |server: &EmulatedServer| server.reprovisions.clone();
        self.groups.iter().find_map(|group| group.with_server(identity, read)).unwrap_or_default()
    }

    /// The action policy that a server has in this file, such as `rpcutil.policy`.
    pub fn policy(&self, identity: &str, file: &str) -> Option<String> {
        let read = |server: &EmulatedServer| server.disk.policies.get(file).cloned();
        self.groups.iter().find_map(|group| group.with_server(identity, read))?
    }

    /// Cuts a server's power and restores it after `down`, or never if `None`. Returns false if there is no
    /// such server or the queue is full.
    pub fn cut_power(&self, identity: &str, down: Option<Duration>) -> bool {
        self.groups.iter().any(|group| group.command(identity, PowerCommand::CutPower(down)))
    }

    /// Ends a server's power cut early. Returns false in the same cases as [`Self::cut_power`].
    pub fn restore_power(&self, identity: &str) -> bool {
        self.groups.iter().any(|group| group.command(identity, PowerCommand::RestorePower))
    }

    /// Starts a server that has not been started yet. Returns false in the same cases as [`Self::cut_power`].
    pub fn power_on(&self, identity: &str) -> bool {
        self.groups.iter().any(|group| group.command(identity, PowerCommand::Start))
    }

    /// Deletes a server's configuration and starts it in provisioning mode, even if the network can't reach
    /// it. Returns false in the same cases as [`Self::cut_power`].
    pub fn reset(&self, identity: &str) -> bool {
        self.groups.iter().any(|group| group.command(identity, PowerCommand::Reset))
    }

    /// The name and the last error of a server that has vanished.
    pub(super) fn first_defect(&self) -> Option<String> {
        let mut found = None;
        for group in &self.groups {
            group.for_each_server(|server| {
                let EmulatedHistory { phase, last_error, .. } = server.record();
                if found.is_none() && *phase == ServerPhase::Vanished {
                    found = last_error.as_ref().map(|error| format!("{}: {error}", server.identity()));
                }
            });
        }
        found
    }

    pub fn report(&self) -> FleetReport {
        let mut servers = BTreeMap::new();
        for group in &self.groups {
            group.for_each_server(|server| {
                servers.insert(server.identity().to_string(), ServerReport::of(server));
            });
        }
        FleetReport {
            totals: self.stats(),
            times: self.times(),
            duplicate_configures: servers.values().map(|server| u64::from(server.duplicate_configures)).sum(),
            servers,
        }
    }

    /// Changes the machines, as their administrator would: their provisioning.jwt, facts, host keys or
    /// faults. They keep their configuration and their connections.
    pub fn alter(&self, change: impl Fn(&mut EmulatorSettings)) {
        for group in &self.groups {
            group.for_each_server_mut(|server| server.alter(&change));
        }
    }

    /// Writes [`Self::report`] to a file, replacing it atomically.
    pub fn write_report(&self, file: &Path) -> std::io::Result<()> {
        let text = serde_json::to_vec_pretty(&self.report())?;
        let temporary = file.with_extension("tmp");
        std::fs::write(&temporary, text)?;
        std::fs::rename(&temporary, file)
    }

    /// Waits until `reached` returns true, at most `limit`.
    pub async fn wait_until(
        &self,
        limit: Duration,
        reached: impl Fn(&FleetStats) -> bool,
    ) -> Result<FleetStats, FleetError> {
        let reached = async {
            loop {
                // Created before the counters are read, so that no change is missed.
                let changed = self.totals.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                let stats = self.stats();
                if reached(&stats) {
                    return stats;
                }
                changed.await;
            }
        };
        tokio::time::timeout(limit, reached).await.map_err(|_| FleetError::TimedOut {
            waited: limit,
            stats: Box::new(self.stats()),
            examples: self.unfinished(5),
        })
    }

    /// Waits until every server has sent its startup event. The broker processes these events after the
    /// subscriptions, but a moment later. To be sure that it has, wait for the event itself.
    pub async fn wait_until_announced(&self, limit: Duration) -> Result<FleetStats, FleetError> {
        self.wait_until(limit, |stats| stats.down == 0).await
    }

    /// Waits until every server runs in normal mode.
    pub async fn wait_until_all_provisioned(&self, limit: Duration) -> Result<FleetStats, FleetError> {
        self.wait_until(limit, |stats| stats.provisioned == stats.servers).await
    }

    /// Up to `limit` servers that are not provisioned, each with phase and last error.
    pub fn unfinished(&self, limit: usize) -> Vec<String> {
        let mut found = Vec::new();
        for group in &self.groups {
            group.for_each_server(|server| {
                let record = server.record();
                if record.phase != ServerPhase::Provisioned && found.len() < limit {
                    let error = record.last_error.as_deref().unwrap_or("no error");
                    found.push(format!("{}: {:?}, {error}", server.identity(), record.phase));
                }
            });
        }
        found
    }

    /// Completes when a connection has failed permanently. Never completes otherwise.
    pub async fn failed(&mut self) -> FleetError {
        while let Some(ended) = self.tasks.join_next().await {
            if let Ok(Err(error)) = ended {
                return FleetError::Connection(error);
            }
        }
        std::future::pending().await
    }

    /// Stops the fleet and waits until all connections are closed.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

fn identities(format: &str, servers: usize) -> Result<Vec<Identity>, FleetError> {
    let name = |number: usize| -> Option<String> {
        let (before, rest) = format.split_once('{')?;
        let (spec, after) = rest.split_once('}')?;
        let width = if spec.is_empty() { 0 } else { spec.strip_prefix(":0")?.parse().ok()? };
        Some(format!("{before}{number:0width$}{after}"))
    };
    (1..=servers)
        .map(|number| {
            let name = match name(number) {
                Some(name) => name,
                None if servers == 1 => format.to_owned(),
                None => return Err(FleetError::SameName { format: format.to_owned() }),
            };
            Identity::parse(&name).map_err(|source| FleetError::Identity { name, source })
        })
        .collect()
}

#[derive(Debug, Clone, Serialize)]
pub struct ServerReport {
    #[serde(flatten)]
    pub record: EmulatedHistory,
    /// `configure` calls after the first one, except those after a return to provisioning mode.
    pub duplicate_configures: u32,
    /// The server's faults, as text.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<String>,
}

impl ServerReport {
    fn of(server: &EmulatedServer) -> Self {
        let record = server.record().clone();
        Self { duplicate_configures: record.duplicate_configures(), record, faults: server.faults() }
    }
}

#[derive(Debug, Clone, Serialize)]
pub struct FleetReport {
    pub totals: FleetStats,
    #[serde(flatten)]
    pub times: FleetTimes,
    /// Sum over all servers.
    pub duplicate_configures: u64,
    /// By name.
    pub servers: BTreeMap<String, ServerReport>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(format: &str, expected: &str) {
        let names = identities(format, 12).map(|all| all.last().map_or_default(ToString::to_string));
        assert_eq!(names.unwrap_or_else(|error| error.to_string()), expected);
    }

    #[test]
    fn names_are_numbered() {
        check("node{}.example.net", "node12.example.net");
        check("n{:05}.example.net", "n00012.example.net");
    }

    #[test]
    fn a_format_without_a_number_is_refused() {
        check(
            "node.example.net",
            "the identity format `node.example.net` gives every server the same name: add {} for the number",
        );
    }

    #[test]
    fn a_name_that_is_no_identity_is_refused() {
        check("bad name {}", "`bad name 1` is not a valid server name");
    }
}
