//! One month with the real program and a cluster of nats-server, in real time and with shortened timeouts. It has
//! what a simulation can't show: TLS, Raft, signals, threads and the web page.

mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use quartermaster_emulator::emulate::{EmulatedHistory, EmulatorSettings, Fleet, ReceivedReprovision};
use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::process::KillOnDrop;
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use serde_json::{Value, json};
use tokio::task::{block_in_place, spawn_blocking};

use self::network::{Network, Node};
use super::files::Files;
use super::plan::Plan;
use super::timing::timing;
use crate::stage::{CALLER, Dialler, Fault, InstanceFiles, Power, Servers, Stage};

const PROGRAM: &str = env!("CARGO_BIN_EXE_quartermaster");
const PLAN: &str = "0 shared 3 certificates rules admission put_back BadHelper:0+3 LoginExpires:0+3 Maintenance:0+3 FillDisk:0+3 \
    Burst:0+1@0 Freeze:0+10@2 BrokerCutOff:0+15@5 PowerCut:0+10@25 LoseDisk:2+5@35 BrokerLosesDisk:0+5@45 \
    InstanceCutOff:3+20@50 Retire:0+8@75";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long: minutes in real time, with little else running"]
async fn programs_survive_a_month_slow() {
    let plan = Plan::parse(PLAN);
    let folder = tempfile::tempdir().unwrap().keep();
    eprintln!("After a failure, the logs are in {}", folder.display());
    let files = Files::new(&folder, plan.layout);

    // The brokers verify the certificate of the instances. Machines and operators connect without TLS.
    let [certificate, key, ca] = ["broker.pem", "leaf.key", "root.pem"].map(|name| json!(files.path(name)));
    let tls = format!(
        "allow_non_tls: true\ntls {{ cert_file: {certificate}, key_file: {key}, ca_file: {ca}, verify: true, timeout: 10 }}"
    );
    let network = Network::start(plan.layout.brokers, plan.layout.instances(), &tls).await;
    let stage = RealStage { network, ports: [(); 3].map(|()| free_port()), processes: BTreeMap::new() };

    super::live(&plan, files, Box::new(stage)).await;
    std::fs::remove_dir_all(folder).unwrap();
}

struct RealStage {
    network: Network,
    /// Those of the web listeners.
    ports: [u16; 3],
    processes: BTreeMap<usize, KillOnDrop>,
}

/// The body of a page; `None` unless it is served with the status 200.
fn get(port: u16, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).ok()?;

    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    (head.split(' ').nth(1)? == "200").then(|| body.to_owned())
}

impl RealStage {
    fn pid(&self, instance: usize) -> Pid {
        Pid::from_child(&self.processes[&instance].0)
    }

    async fn fetch(&self, instance: usize, path: String) -> Option<String> {
        let port = self.ports[instance];
        spawn_blocking(move || get(port, &path)).await.unwrap()
    }

    fn cut_off_broker(&self, broker: usize, is_cut_off: bool) {
        if !is_cut_off {
            let hears_peer = block_in_place(|| futures_executor::block_on(self.network.hears_peer(broker)));
            assert!(!hears_peer, "the brokers bypass the relays");
        }
        self.network.set_cut_off(Node::Broker(broker), is_cut_off);
    }
}

fn only_simulated() {
    panic!("this event only happens in a simulation");
}

impl Stage for RealStage {
    fn urls(&self, dialler: Dialler) -> Vec<String> {
        match dialler {
            Dialler::Anybody | Dialler::OldImage => self.network.urls(),
            Dialler::Instance(instance) => self.network.urls_for(Node::Instance(instance)),
        }
    }

    fn settings(&self, instance: usize) -> Value {
        json!({
            "listen": format!("127.0.0.1:{}", self.ports[instance]),
            "web": {"anonymous_read": true},
            "renewal": {"rate": 1200},
            "staging": {"confirm_within": format!("{}s", timing().confirm_within.as_secs())},
            "retry": {"first": "3s", "cap": "12s"},
            "cluster": {"ttl": "6s"},
        })
    }

    fn clients_of(&self, broker: usize) -> BTreeSet<String> {
        self.network.brokers[broker].pid().map_or_default(|_| self.network.clients_of(broker))
    }

    fn start(&mut self, instance: usize, files: InstanceFiles) {
        let log =
            OpenOptions::new().create(true).append(true).open(files.yaml.with_extension("log")).unwrap();
        // A limit on the size of its files must not kill it. Reading the system's CAs is slow.
        let mut command = Command::new("sh");
        command.args(["-c", r#"trap '' XFSZ; exec "$0" run --config "$1" --choria-config "$2""#, PROGRAM]);
        command
            .args([files.yaml, files.choria])
            .envs([CALLER, ("SSL_CERT_FILE", "/dev/null")])
            .env_remove("SSL_CERT_DIR");

        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
        self.processes.insert(instance, KillOnDrop(process));
    }

    fn kill(&mut self, instance: usize) {
        self.processes.remove(&instance);
    }

    fn exited(&mut self, instance: usize) -> Option<bool> {
        Some(self.processes.get_mut(&instance)?.0.try_wait().unwrap()?.success())
    }

    fn add_servers(&mut self, settings: EmulatorSettings) -> LocalBoxFuture<'_, Box<dyn Servers>> {
        Box::pin(async { Box::new(Fleet::start(settings).await.unwrap()) as _ })
    }

    fn set(&mut self, fault: Fault, is_present: bool) {
        match fault {
            Fault::Frozen(instance) => {
                kill_process(self.pid(instance), if is_present { Signal::STOP } else { Signal::CONT })
                    .unwrap();
            }
            Fault::FullDisk(instance) => {
                let limit = Rlimit { current: is_present.then_some(1), maximum: None };
                prlimit(Some(self.pid(instance)), Resource::Fsize, limit).unwrap();
            }
            Fault::CutOff(instance) => self.network.set_cut_off(Node::Instance(instance), is_present),
            Fault::BrokerDown(broker) if is_present => self.network.brokers[broker].stop(),
            Fault::BrokerDown(broker) => self.network.brokers[broker].restart(),
            Fault::BrokerCutOff(broker) => self.cut_off_broker(broker, is_present),
            _ => only_simulated(),
        }
    }

    fn hang_up_instances(&mut self) {
        self.network.hang_up_instances();
    }

    fn wipe_broker(&mut self, broker: usize) {
        std::fs::remove_dir_all(self.network.brokers[broker].store()).unwrap();
    }

    fn lose_buckets(&mut self) {
        only_simulated();
    }

    fn back_up_buckets(&mut self) {
        only_simulated();
    }

    fn restore_buckets(&mut self) {
        only_simulated();
    }

    fn rename_brokers(&mut self) {
        only_simulated();
    }

    fn ask(
        &self,
        instance: usize,
        operation: &'static str,
        fields: Value,
    ) -> LocalBoxFuture<'_, Option<Value>> {
        let query: Vec<_> =
            fields.as_object().unwrap().iter().map(|(key, value)| format!("{key}={value}")).collect();
        let path = format!("/api/v1/{operation}?{}", query.join("&"));
        Box::pin(async move { serde_json::from_str(&self.fetch(instance, path).await?).ok() })
    }

    fn metrics(&self, instance: usize) -> LocalBoxFuture<'_, Option<String>> {
        Box::pin(self.fetch(instance, "/metrics".to_owned()))
    }

    fn headline(&self, instance: usize) -> Option<String> {
        let page = get(self.ports[instance], "/").unwrap_or_default();
        let (_, headline) = page.split_once("class=\"headline\">").unwrap_or_default();
        headline.split('<').next().map(str::to_owned)
    }

    fn command(&self, arguments: Vec<String>) -> LocalBoxFuture<'_, (i32, String)> {
        Box::pin(async {
            let output = tokio::process::Command::new(PROGRAM).args(arguments).output().await.unwrap();
            (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
        })
    }
}

impl Servers for Fleet {
    fn switch(&self, name: &str, power: Power) {
        assert!(match power {
            Power::On => self.power_on(name),
            Power::Cut(down) => self.cut_power(name, down),
            Power::Restore => self.restore_power(name),
            Power::Reset => self.reset(name),
        });
    }

    fn alter(&self, change: &dyn Fn(&mut EmulatorSettings)) {
        Self::alter(self, change);
    }

    fn record(&self, name: &str) -> EmulatedHistory {
        self.server(name).unwrap().record
    }

    fn reprovisions(&self, name: &str) -> Vec<ReceivedReprovision> {
        Self::reprovisions(self, name)
    }

    fn policy(&self, name: &str, file: &str) -> Option<String> {
        Self::policy(self, name, file)
    }
}
