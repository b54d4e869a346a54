//! Tests `fleet.networks` with emulated servers and two unconnected brokers.

use std::net::TcpListener;

use quartermaster_emulator::emulate::{FaultPlan, Fleet};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::canary::set_broker;
use crate::cluster::site::{Member, members};
use crate::support::site::Site;
use crate::support::{Broker, BrokerOptions, eventually, free_port};

const WEST: &str = "west1.example.net";
const EAST: &str = "east1.example.net";

/// The helper gives each server the broker in the file that has its name, or else that of `default`.
struct Deployment {
    site: Site,
    east: Broker,
    dir: TempDir,
}

impl Deployment {
    fn new(options: BrokerOptions) -> Self {
        let site = Site::with(options);
        let dir = tempfile::tempdir().unwrap();
        let file = format!("\"{}/$identity\"", dir.path().display());
        set_broker(&site, &format!("[ ! -f {file} ] || read -r broker < {file}"));

        let deployment = Self { site, east: BrokerOptions::new().start(), dir };
        deployment.direct(EAST, &deployment.east.url());
        deployment
    }

    fn direct(&self, host: &str, broker: &str) {
        std::fs::write(self.dir.path().join(host), format!("{broker}\n")).unwrap();
    }

    /// `east` is always declared. `others` are further entries of `fleet.networks`.
    fn instances(&self, count: usize, others: &str, yaml: &str) -> Vec<Member> {
        let fleet = format!("fleet: {{networks: {{east: {{server: '{}'}}, {others}}}}}", self.east.url());
        members(&self.site, &self.dir, count, &format!("{fleet}\nhelper_dry_run: true\n{yaml}"))
    }

    async fn servers(&self, prefix: &str, count: usize) -> Fleet {
        let dials = FaultPlan::parse("dials_brokers=all").unwrap();
        self.site.servers(prefix, count, |settings| settings.faults = dials).await
    }
}

fn view(instance: &mut Member, host: &str) -> Value {
    let page = instance.process().get(&format!("/api/v1/hosts/{host}"));
    page.and_then(|(_, body)| serde_json::from_str::<Value>(&body).ok()).unwrap_or_default()["now"].clone()
}

async fn reaches(instance: &mut Member, host: &str, state: &str, network: &str) {
    eventually(&format!("{host} is {state} in {network}"), || {
        let view = view(instance, host);
        view["state"] == state && view["network"] == network
    })
    .await;
}

/// Waits until the metrics show these numbers of servers in service.
async fn counts(instance: &mut Member, default: u64, east: u64) {
    eventually("the servers of each network are counted", || {
        let series = instance.process().series();
        [("default", default), ("east", east)].iter().all(|(network, count)| {
            let start = format!(r#"quartermaster_network_hosts{{network="{network}","#);
            let end = format!(r#"state="serving"}} {count}"#);
            series.iter().any(|line| line.starts_with(&start) && line.ends_with(&end))
        })
    })
    .await;
}

async fn reports(instance: &mut Member, text: &str) {
    eventually(text, || instance.process().status()["findings"].to_string().contains(text)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn servers_are_confirmed_shown_and_moved() {
    let deployment = Deployment::new(BrokerOptions::new());
    let mut instance = deployment.instances(1, "", "").remove(0);
    instance.start();
    instance.process().ready().await;
    let _west = deployment.servers("west", 1).await;
    let east = deployment.servers("east", 1).await;
    reaches(&mut instance, WEST, "serving", "default").await;
    reaches(&mut instance, EAST, "serving", "east").await;

    counts(&mut instance, 1, 1).await;

    let hosts = instance.command(&["hosts"]).await.out;
    assert!(hosts.lines().any(|row| row.starts_with(EAST) && row.trim_end().ends_with("east")), "{hosts}");
    assert!(instance.command(&["host", EAST]).await.out.contains("  network: east\n"));
    assert!(instance.process().get("/hosts").unwrap().1.contains(r#"<td class="network">east</td>"#));

    deployment.direct(EAST, &deployment.site.broker.url());
    let moved = instance.command(&["reprovision", EAST, "--wait", "--reason", "move"]).await;
    assert_eq!(moved.code, Some(0), "{moved:?}");
    assert_eq!(view(&mut instance, EAST)["network"], "default");
    assert_eq!(east.stats().configures, 2);
    counts(&mut instance, 2, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn joined_networks_are_reported_instead_of_their_servers() {
    const JOINED: &str = "the networks `default` and `east` are one broker network";
    let ports = [free_port(), free_port()];
    let mut deployment = Deployment::new(BrokerOptions::new().cluster(ports[0], &ports));
    deployment.east.restart_with(BrokerOptions::new().cluster(ports[1], &ports));
    eventually("the brokers are peers", || {
        deployment.east.monitor("/routez")["num_routes"].as_u64() > Some(0)
    })
    .await;

    let mut instance = deployment.instances(1, "", "staging: {confirm_within: 2s}").remove(0);
    instance.start();
    instance.process().ready().await;
    let _servers = (deployment.servers("west", 1).await, deployment.servers("east", 1).await);
    reaches(&mut instance, WEST, "serving", "default").await;
    reaches(&mut instance, EAST, "serving", "east").await;

    // This instance has no journal, so its first scan after the restart finds both servers without a record.
    instance.kill();
    instance.start();
    instance.process().ready().await;
    reports(&mut instance, JOINED).await;
    reaches(&mut instance, WEST, "serving", "default").await;
    let problems = instance.process().status()["findings"].to_string();
    assert!(
        problems.contains("remove `fleet.networks.east`") && !problems.contains("1.example.net responds"),
        "{problems}"
    );

    // A cluster of the same name that is not connected is another network.
    deployment.east.restart_with(BrokerOptions::new().cluster(free_port(), &[free_port()]));
    eventually("the networks are separate", || {
        let problems = instance.process().status()["findings"].to_string();
        !problems.contains(JOINED) && !problems.contains("is unreachable")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn no_server_is_sent_to_an_unreachable_network() {
    let mut deployment = Deployment::new(BrokerOptions::new());
    deployment.east.stop();
    let mut instance = deployment.instances(1, "", "").remove(0);
    instance.start();
    instance.process().ready().await;
    let east = deployment.servers("east", 1).await;
    let _west = deployment.servers("west", 1).await;

    reaches(&mut instance, WEST, "serving", "default").await;
    eventually("it is deferred", || view(&mut instance, EAST)["state"] == "deferred").await;
    assert_eq!(east.stats().configures, 0);
    let status = instance.command(&["status"]).await;
    assert!(status.out.contains("the network `east` is unreachable"), "{status:?}");

    deployment.east.restart();
    eventually("it is connected", || !instance.process().status()["findings"].to_string().contains("`east`"))
        .await;
    instance.command(&["retry", EAST, "--reason", "reachable"]).await;
    reaches(&mut instance, EAST, "serving", "east").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn outage_during_a_step_keeps_the_server_back() {
    let mut deployment = Deployment::new(BrokerOptions::new());
    let [started, go, undone] = ["started", "go", "undone"].map(|name| deployment.dir.path().join(name));
    let wait = r#"touch "$0"; until [ -e "$1" ]; do sleep 0.1; done"#;
    let attrs = json!({"command": ["sh", "-c", wait, started, go], "undo": ["touch", undone]});
    let steps = json!({"before": [{"name": "wait", "provider": "run", "action": "run", "once": false, "attrs": attrs}]});
    let yaml = format!("providers: {{run: {{source: builtin/exec}}}}\nsteps: {steps}");
    let mut instance = deployment.instances(1, "", &yaml).remove(0);
    instance.start();
    instance.process().ready().await;
    let east = deployment.servers("east", 1).await;

    eventually("the step runs", || started.exists()).await;
    deployment.east.stop();
    reports(&mut instance, "`east`").await;
    std::fs::write(&go, "").unwrap();

    eventually("the step is undone, or the server configured", || {
        undone.exists() || east.stats().configures > 0
    })
    .await;
    assert_eq!(east.stats().configures, 0);
    eventually("it is deferred", || view(&mut instance, EAST)["state"] == "deferred").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unmonitored_network_is_never_contacted() {
    let deployment = Deployment::new(BrokerOptions::new());
    let customer = TcpListener::bind("127.0.0.1:0").unwrap();
    customer.set_nonblocking(true).unwrap();
    let brokers = format!("{},customer.invalid:4222", customer.local_addr().unwrap());
    deployment.direct("shop1.example.net", "customer.invalid:4222");

    let mut instance = deployment
        .instances(1, &format!("customer: {{server: '{brokers}', monitored: false}}"), "")
        .remove(0);
    let check = instance.command(&["check", "--connect"]).await;
    assert!(check.out.contains("ok: network east: connected to"), "{check:?}");
    assert!(check.out.contains("ok: network customer: not monitored"), "{check:?}");

    instance.start();
    instance.process().ready().await;
    let _servers = (deployment.servers("shop", 1).await, deployment.servers("west", 1).await);
    reaches(&mut instance, "shop1.example.net", "unconfirmed", "customer").await;
    quartermaster_test_support::wait::eventually_equals(true, || async {
        let status = instance.command(&["status"]).await.out;
        status.contains('✓') && status.contains("1 not monitored in `customer`")
    })
    .await;
    eventually("it is counted", || instance.process().metric("quartermaster_hosts_unmonitored") == 1).await;
    assert!(customer.accept().is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn undeclared_broker_is_named_with_its_key() {
    let deployment = Deployment::new(BrokerOptions::new());
    let key = format!("`fleet.networks.NAME.server: {}`", deployment.east.address());
    let yaml = "fleet: {collectives: [mcollective]}\nstaging: {confirm_within: 1s}";
    let mut instance = members(&deployment.site, &deployment.dir, 1, yaml).remove(0);
    instance.start();
    instance.process().ready().await;
    let _east = deployment.servers("east", 1).await;

    reports(&mut instance, &key).await;
    assert_eq!(view(&mut instance, EAST).get("network"), None);
    let test = instance.command(&["helper", "test", "--identity", EAST]).await;
    assert!(test.out.split_whitespace().collect::<Vec<_>>().join(" ").contains(&key), "{test:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn check_reports_each_network() {
    let mut deployment = Deployment::new(BrokerOptions::new());
    deployment.east.restart_with(BrokerOptions::new().user("somebody", "else"));
    let instance = deployment.instances(1, "", "").remove(0);

    let check = instance.command(&["check", "--connect"]).await;
    assert!(check.code == Some(1) && check.out.contains("network `east`: "), "{check:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn rules_use_the_collective_of_their_network() {
    let site = Site::new();
    let dir = tempfile::tempdir().unwrap();
    let rule = |name, broker| json!({"names": [name], "configuration": {"plugin.choria.middleware_hosts": [broker]}});
    let rules = json!({"rules": [rule("east*", "nats://east.invalid:4222"), rule("asia*", "nats://asia.invalid:4222")]});
    std::fs::write(site.path("rules.yaml"), rules.to_string()).unwrap();
    let fleet = "fleet: {networks: {east: {server: 'east.invalid:4222', collectives: [eastern]}}}";
    let yaml = format!("helper:\nrules: {}\n{fleet}", site.path("rules.yaml").display());
    let instance = members(&site, &dir, 1, &yaml).remove(0);

    let check = instance.command(&["check", "--json"]).await.out;
    assert!(check.contains("`fleet.networks.NAME.server: asia.invalid:4222`"), "{check}");
    assert!(!check.contains("east.invalid"), "{check}");
    let test = instance.command(&["helper", "test", "--identity", EAST]).await;
    assert!(test.out.contains("eastern"), "{test:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn cluster_shares_networks_and_foreign_names() {
    let deployment = Deployment::new(BrokerOptions::new().jetstream());
    let yaml = "cluster: {mode: shared, connection: fleet}\nstaging: {confirm_within: 2s}";
    let mut instances = deployment.instances(2, "", yaml);
    for instance in &mut instances {
        instance.start();
        instance.process().ready().await;
    }
    let _servers = (deployment.servers("west", 1).await, deployment.servers("east", 1).await);
    for instance in &mut instances {
        reaches(instance, EAST, "serving", "east").await;
        reaches(instance, WEST, "serving", "default").await;
    }

    // Another provisioner puts a machine with the name of the western server into the east.
    let other = Site::at(deployment.east);
    let mut provisioner = other.run();
    provisioner.ready().await;
    let _impostor = other.servers("west", 1, |_| ()).await;
    for instance in &mut instances {
        reports(instance, "west1.example.net responds in the network `east`, but belongs to `default`").await;
        assert_eq!(view(instance, WEST)["network"], "default");
    }
}
