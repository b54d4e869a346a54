//! Runs one fault test: brokers, proxies, emulated servers and a provisioner process, with something failing in each round.
//!
//! `QM_FAULT_SEED`, `QM_FAULT_ROUNDS` and `QM_FAULT_SERVERS` repeat or change a run; `make test-long` runs more rounds and
//! servers. A failure prints the seed.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quartermaster_emulator::emulate::{
    EmulatorSettings, FaultPlan, Fleet, Network, PrepareSettings, prepare,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;

use super::child::{ENDINGS, Held, PARTS, Program, Provisioner};
use crate::support::proxy::{Proxy, Witness, now_ms};
use crate::support::{Broker, BrokerOptions, append, eventually, free_port, sized};

/// Time limit for provisioning all servers after the last round.
pub const CALM: Duration = Duration::from_mins(3);
/// Time limit for giving up a server that has stopped answering: it is gone, or has booted with its new
/// configuration after a power cut. The shipped program starts cycles for two more intervals of a minute. The
/// last cycle makes five attempts of 22 s, with pauses of up to 3 s.
const LAST_ATTEMPT: Duration = Duration::from_secs(2 * 60 + 5 * (22 + 3));
/// Connections shared by the servers.
pub const CONNECTIONS: usize = 5;
/// Servers provisioned before the first round.
const WARM: usize = 20;
/// Maximum number of servers that disappear permanently.
const GONE: usize = 10;

/// Settings of a fault test.
pub struct Row {
    pub name: &'static str,
    /// One broker, or two that the provisioner can choose from.
    pub brokers: Vec<BrokerOptions>,
    /// Protocol 2 over TLS with an organisation issuer, instead of protocol 1 without TLS.
    pub issuer: bool,
    /// Servers create keys and receive tokens for them.
    pub keys: bool,
    /// Faults of the servers.
    pub faults: &'static str,
    /// The servers' user and password at the broker.
    pub user: Option<(String, String)>,
    /// Lines added to the YAML file.
    pub yaml: &'static str,
    /// Lines added to `choria.cfg`; `DIR` is replaced by the directory of [`Stage::path`].
    pub choria: &'static str,
    /// The initial contents of `ca.pem` in that directory.
    pub authority: Option<String>,
    /// Shell lines that the helper runs first; `DIR` is replaced as well.
    pub helper: &'static str,
    /// Also kill the broker at random.
    pub kill_broker: bool,
    /// The test freezes its brokers.
    pub freezes: bool,
    /// Number of first rounds that use the shipped program; `None` for half of them.
    pub shipped: Option<usize>,
}

impl Row {
    /// Settings with one broker in a plain network and servers without faults.
    pub fn new(name: &'static str) -> Self {
        Self {
            name,
            brokers: vec![BrokerOptions::new().extra("max_pending: 256MB")],
            issuer: false,
            keys: true,
            faults: "",
            user: None,
            yaml: "",
            choria: "",
            authority: None,
            helper: "",
            kill_broker: true,
            freezes: false,
            shipped: None,
        }
    }
}

/// The end of something that may have lost a reply.
#[derive(Debug, Clone, Copy)]
pub struct End {
    /// Unix milliseconds.
    pub at_ms: i64,
    pub cause: Cause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A part of the provisioner that may have been handling the reply.
    Part,
    Process,
    /// The broker, or all connections to it.
    Broker,
}

/// A running fault test.
pub struct Stage {
    pub row: Row,
    pub seed: u64,
    pub rng: StdRng,
    pub rounds: usize,
    pub servers: usize,
    pub brokers: Vec<Broker>,
    pub proxies: Vec<Proxy>,
    pub witness: Witness,
    pub provisioner: Provisioner,
    pub fleet: Fleet,
    /// Servers that were removed permanently.
    pub gone: BTreeSet<String>,
    pub ends: Vec<End>,
    /// Resources of the idle provisioner before the first round.
    pub before: Held,
    monitor: u16,
    folder: PathBuf,
    round: usize,
    /// The provisioner's current program.
    program: Program,
    /// The round in which the current process was started.
    pub started: usize,
    /// How often the provisioner was killed, by program: the one that takes orders, and the shipped one.
    pub kills: [usize; 2],
    on: usize,
    dir: TempDir,
}

/// A number from an environment variable.
pub fn asked<T: std::str::FromStr>(name: &str) -> Option<T> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

impl Stage {
    /// Starts everything and provisions [`WARM`] servers.
    pub async fn start(row: Row) -> Self {
        let seed = asked("QM_FAULT_SEED").unwrap_or_else(rand::random);
        let (rounds, servers) = (
            asked("QM_FAULT_ROUNDS").unwrap_or(sized(4, 50)),
            asked("QM_FAULT_SERVERS").unwrap_or(sized(40, 500)),
        );
        eprintln!("{}: QM_FAULT_SEED={seed}, {rounds} rounds, {servers} servers", row.name);
        let mut brokers = Vec::new();
        for options in &row.brokers {
            brokers.push(options.clone().start());
        }
        let witness = Witness::default();
        let mut proxies = Vec::new();
        for broker in &brokers {
            proxies.push(Proxy::start(broker.port(), (!row.issuer).then(|| witness.clone())).await);
        }
        let dir = tempfile::tempdir().unwrap();
        let address = |port: u16| format!("127.0.0.1:{port}");
        let settings = PrepareSettings {
            broker: address(proxies[0].port()),
            workers: Some(4),
            ..PrepareSettings::default()
        };
        let prepared = prepare(dir.path(), &settings).unwrap();
        let files = if row.issuer { prepared.issuer } else { prepared.plain };
        let monitor = free_port();
        append(
            &files.config,
            &format!(
                "listen: 127.0.0.1:{monitor}\nweb: {{anonymous_read: true}}\nstate_dir: {}\nretry: {{first: 300ms, cap: 1s}}\n{}\n",
                dir.path().join("state").display(),
                row.yaml
            ),
        );
        if !row.keys {
            crate::support::replace(&files.config, "  ed25519: true\n", "");
        }
        let hosts: Vec<String> = proxies.iter().map(|proxy| address(proxy.port())).collect();
        crate::support::replace(
            &files.choria_config,
            &format!("nats://{}", hosts[0]),
            &hosts.iter().map(|host| format!("nats://{host}")).collect::<Vec<_>>().join(","),
        );
        let text = std::fs::read_to_string(&files.helper).unwrap();
        let of_dir = |text: &str| text.replace("DIR", dir.path().to_str().unwrap());
        append(&files.choria_config, &format!("{}\n", of_dir(row.choria)));
        if let Some(authority) = &row.authority {
            std::fs::write(dir.path().join("ca.pem"), authority).unwrap();
        }
        let also = of_dir(row.helper);
        std::fs::write(&files.helper, text.replacen("printf", &format!("{also}\nprintf"), 1)).unwrap();
        let log = dir.path().join("log");
        let mut provisioner = Provisioner::start(Program::Obeying, &files.dir, monitor, &log);
        provisioner.connected().await;

        let mut fleet = EmulatorSettings::new(Network::load(&files.dir).unwrap(), "", servers + WARM);
        fleet.brokers = brokers.iter().map(Broker::url).collect();
        fleet.tls = row.issuer;
        fleet.connections = CONNECTIONS;
        fleet.restart_delay = Some(Duration::from_millis(50));
        fleet.connect_timeout = Duration::from_millis(if row.issuer { 1000 } else { 300 });
        fleet.user.clone_from(&row.user);
        fleet.faults = FaultPlan::parse(row.faults).unwrap();
        fleet.powered_off = true;
        fleet.seed = seed;
        let fleet = Fleet::start(fleet).await.unwrap();
        let before = provisioner.held();
        let mut stage = Self {
            row,
            seed,
            rng: StdRng::seed_from_u64(seed),
            rounds,
            servers: servers + WARM,
            brokers,
            proxies,
            witness,
            provisioner,
            fleet,
            gone: BTreeSet::new(),
            ends: Vec::new(),
            before,
            monitor,
            folder: files.dir.clone(),
            round: 0,
            program: Program::Obeying,
            started: 0,
            kills: [0; 2],
            on: 0,
            dir,
        };
        stage.power_on(WARM).await;
        let done = |stats: &quartermaster_emulator::emulate::FleetStats| stats.provisioned == WARM as u64;
        if let Err(error) = stage.fleet.wait_until(CALM, done).await {
            panic!("{}: {error}\n{}", stage.told(), stage.provisioner.tail());
        }
        stage.idle().await;
        stage.before = stage.provisioner.held();
        stage
    }

    /// How to repeat this run.
    pub fn told(&self) -> String {
        format!("{} with QM_FAULT_SEED={}", self.row.name, self.seed)
    }

    /// The path of a file in the test's directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Switches on the next servers.
    pub async fn power_on(&mut self, count: usize) {
        for _ in 0..count.min(self.servers - self.on) {
            self.on += 1;
            let name = server(self.on);
            eventually("the order is taken", || self.fleet.power_on(&name)).await;
        }
    }

    /// Runs the rounds. Each switches on servers, calls `disturb`, and breaks something else.
    pub async fn rounds(&mut self, mut disturb: impl AsyncFnMut(&mut Self, usize)) {
        for round in 0..self.rounds {
            let left = self.servers - self.on;
            self.power_on(left.div_ceil(self.rounds - round)).await;
            self.round = round;
            if self.program() != self.program {
                self.kill_provisioner();
                self.provisioner.connected().await;
            }
            disturb(self, round).await;
            self.break_something();
            self.provisioner.assert_alive();
            self.breathe().await;
        }
    }

    /// Waits a moment for some servers to be configured.
    async fn breathe(&self) {
        let before = self.fleet.stats().configures;
        let _ =
            self.fleet.wait_until(Duration::from_millis(300), |stats| stats.configures >= before + 5).await;
    }

    /// Breaks one randomly selected thing.
    pub fn break_something(&mut self) {
        match self.rng.random_range(0..12) {
            0 if self.row.kill_broker => {
                let which = self.rng.random_range(0..self.brokers.len());
                self.restart_broker(which);
            }
            1 | 2 => {
                self.provisioner.kill_helpers(3);
            }
            3..6 => {
                let part = PARTS[self.rng.random_range(0..PARTS.len())];
                let ending = ENDINGS[self.rng.random_range(0..ENDINGS.len())];
                if !self.provisioner.obeys() {
                    return self.kill_provisioner();
                }
                self.provisioner.strike(part, ending);
                // The other parts can't lose a reply to `configure`.
                if ["link", "fleet", "hosts"].contains(&part) {
                    self.ends.push(End { at_ms: now_ms(), cause: Cause::Part });
                }
            }
            6..9 => {
                for _ in 0..self.rng.random_range(1..=5) {
                    let victim = server(self.rng.random_range(1..=self.on));
                    let down = Duration::from_millis(self.rng.random_range(100..2000));
                    self.fleet.cut_power(&victim, Some(down));
                }
            }
            9 if self.gone.len() < GONE => {
                let victim = server(self.rng.random_range(1..=self.on));
                if self.fleet.cut_power(&victim, None) {
                    self.gone.insert(victim);
                }
            }
            10 => self.kill_provisioner(),
            _ => {}
        }
    }

    /// The provisioner's program in this round.
    fn program(&self) -> Program {
        let shipped = self.row.shipped.unwrap_or(self.rounds / 2);
        if self.round < shipped { Program::Shipped } else { Program::Obeying }
    }

    /// Kills the provisioner with SIGKILL and starts a new one with the same files.
    fn kill_provisioner(&mut self) {
        let began = now_ms();
        self.provisioner.kill();
        // It may still receive a reply until it has ended, which takes a while on a busy machine.
        self.was_out_of_service(Cause::Process, began);
        let (program, log) = (self.program(), self.dir.path().join("log"));
        self.provisioner = Provisioner::start(program, &self.folder, self.monitor, &log);
        self.kills[usize::from(self.program == Program::Shipped)] += 1;
        self.program = program;
        self.started = self.round;
    }

    /// Records an interruption of the broker.
    pub fn note_broker(&mut self) {
        self.ends.push(End { at_ms: now_ms(), cause: Cause::Broker });
    }

    /// Kills the broker with SIGKILL and starts a new one on the same ports.
    pub fn restart_broker(&mut self, which: usize) {
        let began = now_ms();
        tokio::task::block_in_place(|| self.brokers[which].restart());
        self.was_out_of_service(Cause::Broker, began);
    }

    /// Like [`Self::restart_broker`], with a new configuration.
    pub fn restart_broker_with(&mut self, which: usize, options: BrokerOptions) {
        let began = now_ms();
        tokio::task::block_in_place(|| self.brokers[which].restart_with(options));
        self.was_out_of_service(Cause::Broker, began);
    }

    /// Records an end at an unknown time between `began` and now.
    fn was_out_of_service(&mut self, cause: Cause, began: i64) {
        self.ends.extend([began, now_ms()].map(|at_ms| End { at_ms, cause }));
    }

    /// Waits until all remaining servers run in normal mode.
    pub async fn calm_down(&self) {
        let servers = self.servers as u64;
        let done = |stats: &quartermaster_emulator::emulate::FleetStats| {
            stats.provisioned + stats.vanished == servers
        };
        if let Err(error) = self.fleet.wait_until(CALM, done).await {
            let status = self.provisioner.status().unwrap_or_default();
            panic!("{}: {error}\n{status:#}\n{}", self.told(), self.provisioner.tail());
        }
    }

    /// Waits until the provisioner has no work and no child processes.
    pub async fn idle(&mut self) {
        let end = Instant::now() + LAST_ATTEMPT;
        loop {
            self.provisioner.assert_alive();
            let status = self.provisioner.status().unwrap_or_default();
            let fleet = &status["fleet"];
            let children = self.provisioner.held().children;
            if fleet["provisioning"] == 0 && fleet["waiting"] == 0 && children == 0 {
                return;
            }

            assert!(
                Instant::now() < end,
                "{}: not idle within {LAST_ATTEMPT:?}: {children} child processes, {fleet}\n{}",
                self.told(),
                self.provisioner.tail()
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits for a condition, with a longer time limit than [`eventually`].
    pub async fn in_time(&self, what: &str, limit: Duration, mut condition: impl FnMut(&Self) -> bool) {
        let end = Instant::now() + limit;
        while !condition(self) {
            assert!(
                Instant::now() < end,
                "{}: not within {limit:?}: {what}\n{}",
                self.told(),
                self.provisioner.tail()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// The name of a server; numbers start at 1.
pub fn server(number: usize) -> String {
    format!("node{number}.example.net")
}
