//! What a test can do to a site, whether its instances, brokers and machines are simulated or real.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use quartermaster_emulator::emulate::{EmulatedHistory, EmulatorSettings, ReceivedReprovision};
use serde_json::Value;

/// All instances call under one name, because the policy that rules write permits only one.
pub const CALLER: (&str, &str) = ("MCOLLECTIVE_CERTNAME", "p1.example.net");
pub const BROKER_SETTING: &str = "plugin.choria.middleware_hosts";
/// The provisioning token.
pub const TOKEN: &str = "s3cret";

/// Instances and brokers are numbered from 0.
pub fn identity(instance: usize) -> String {
    format!("p{}.example.net", instance + 1)
}

/// Broker networks exchange no messages with each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BrokerNetwork {
    /// It has the numbered brokers, JetStream, and all servers in provisioning mode.
    Main,
    /// These two have one broker each, and exist only in a simulation.
    East,
    West,
}

impl BrokerNetwork {
    /// The address of its first broker. No host name contains the name of a network.
    pub const fn url(self) -> &'static str {
        match self {
            Self::Main => "nats://broker.example.net:4000",
            Self::East => "nats://tokyo.example.net:4108",
            Self::West => "nats://denver.example.net:4109",
        }
    }

    /// The network that a server joins with these settings. Any unknown address stands for the main network.
    pub fn of(settings: &BTreeMap<String, String>) -> Self {
        let is_named = |network: &Self| settings.get(BROKER_SETTING).is_some_and(|url| url == network.url());
        [Self::East, Self::West].into_iter().find(is_named).unwrap_or(Self::Main)
    }
}

/// A request that an instance has sent to running servers, whether or not it has arrived.
#[derive(Debug)]
pub struct FleetRequest {
    pub by: String,
    /// In Unix milliseconds.
    pub at_ms: i64,
    pub network: BrokerNetwork,
    pub server: String,
    pub agent: String,
    /// Whether it contains the provisioning token. An authorization check doesn't.
    pub has_token: bool,
}

/// A condition that lasts until it is repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Frozen(usize),
    FullDisk(usize),
    /// An instance's connections stay open, and their data arrives when the partition ends.
    CutOff(usize),
    /// A third of the replies to this instance are lost.
    LosesReplies(usize),
    /// An instance's clock is so many seconds ahead.
    Skew(usize, i64),
    BrokerDown(usize),
    /// A broker has lost its peers, but keeps its clients.
    BrokerCutOff(usize),
    OldAddressesClosed,
    /// They lead to the broker of another network.
    OldAddressesReused,
    /// The broker of a network other than the main one is down.
    NetworkDown(BrokerNetwork),
    /// The instances can't reach it, but its servers can. As with `CutOff`, connections stay open at first.
    NetworkCutOff(BrokerNetwork),
}

/// Who uses a set of the brokers' addresses.
#[derive(Debug, Clone, Copy)]
pub enum Dialler {
    /// Machines and operators.
    Anybody,
    /// The machines with an older provisioning.jwt.
    OldImage,
    Instance(usize),
}

pub struct InstanceFiles {
    pub yaml: PathBuf,
    pub choria: PathBuf,
    pub state: PathBuf,
}

pub trait Stage {
    fn urls(&self, dialler: Dialler) -> Vec<String>;
    /// What it adds to the configuration of an instance.
    fn settings(&self, instance: usize) -> Value;
    /// The names of the instances and machines that are connected to this broker.
    fn clients_of(&self, broker: usize) -> BTreeSet<String>;

    fn start(&mut self, instance: usize, files: InstanceFiles);
    fn kill(&mut self, instance: usize);
    /// Whether it has exited with 0; `None` while it runs.
    fn exited(&mut self, instance: usize) -> Option<bool>;
    fn add_servers(&mut self, settings: EmulatorSettings) -> LocalBoxFuture<'_, Box<dyn Servers>>;

    fn set(&mut self, fault: Fault, is_present: bool);
    /// Makes all instances log in again.
    fn hang_up_instances(&mut self);
    /// Empties the disk of a broker that is down.
    fn wipe_broker(&mut self, broker: usize);
    /// Deletes all streams and buckets, while the connections stay.
    fn lose_buckets(&mut self);
    fn back_up_buckets(&mut self);
    fn restore_buckets(&mut self);
    /// Gives the brokers new addresses for instances.
    fn rename_brokers(&mut self);

    /// The requests to single servers since the last call, except for pings. Recording begins with the first call,
    /// and only in a simulation.
    fn take_requests(&self) -> Vec<FleetRequest> {
        Vec::new()
    }

    /// What the HTTP API of an instance answers.
    fn ask(
        &self,
        instance: usize,
        operation: &'static str,
        fields: Value,
    ) -> LocalBoxFuture<'_, Option<Value>>;
    fn metrics(&self, instance: usize) -> LocalBoxFuture<'_, Option<String>>;
    /// The headline of its web page; `None` if it serves none.
    fn headline(&self, instance: usize) -> Option<String>;
    /// Runs an operator's command. Returns its exit code and standard output.
    fn command(&self, arguments: Vec<String>) -> LocalBoxFuture<'_, (i32, String)>;
}

#[derive(Debug, Clone, Copy)]
pub enum Power {
    On,
    /// For this time, or for good.
    Cut(Option<Duration>),
    Restore,
    /// The server loses its configuration, and starts in provisioning mode.
    Reset,
}

/// Emulated servers with the same settings.
pub trait Servers {
    fn switch(&self, name: &str, power: Power);
    /// Changes the machines, as their administrator would.
    fn alter(&self, change: &dyn Fn(&mut EmulatorSettings));
    fn record(&self, name: &str) -> EmulatedHistory;
    fn reprovisions(&self, name: &str) -> Vec<ReceivedReprovision>;
    fn policy(&self, name: &str, file: &str) -> Option<String>;

    /// The settings in its configuration file. Only a simulation can read them.
    fn configuration(&self, _name: &str) -> Option<BTreeMap<String, String>> {
        None
    }
}
