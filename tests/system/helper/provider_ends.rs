//! Tests a long-running helper (provider) when the provisioner pauses, stops or crashes: no server is lost and no process
//! remains.

use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::provider_site::Provided;
use crate::control::site::{Instance, by, client, good};
use crate::support::site::PATIENCE;
use crate::support::{eventually, sized};

fn there(pid: &str) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|rest| !rest.is_empty() && !rest.trim_start().starts_with(['Z', 'X']))
}

#[tokio::test]
async fn a_paused_instance_asks_its_provider_nothing_and_starts_none() {
    let body = "\
def slow(host, attrs):
    time.sleep(0.2)
    return decide(host, attrs)
serve(decide=slow)";
    let provided = Provided::new(body);
    provided.site.yaml("workers: 2\nin_flight: 8\ninterval: 1h");
    let client = client(&provided.site).await;
    let mut instance = Instance::start(&provided.site, "prov1.example.net", "");
    instance.answers(&client).await;
    let fleet = provided.site.servers("web", 40, |_| ()).await;
    eventually("it is asked", || provided.noted("asked").len() >= 4).await;
    // A process that is slow to start would otherwise seem to have been started during the pause.
    eventually("each worker has a process", || provided.noted("started").len() == 2).await;
    good(&client, "quartermaster.pause", by("ann", "a test")).await;
    let in_flight =
        async || good(&client, "quartermaster.status", json!({})).await["fleet"]["provisioning"].clone();
    while in_flight().await != 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let asked = provided.noted("asked").len();
    assert!(asked < 40 && fleet.stats().provisioned < 40, "{asked}");
    // Kill its process. Nobody needs a new one yet.
    let started = provided.noted("started");
    for pid in &started {
        kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    }
    eventually("the deaths are noticed", || {
        instance.log().matches("Provider crashed: ").count() == started.len()
    })
    .await;
    let more = provided.site.servers("late", 5, |_| ()).await;
    while good(&client, "quartermaster.status", json!({})).await["fleet"]["waiting"].as_u64().unwrap() < 5 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!((provided.noted("asked").len(), provided.noted("started").len()), (asked, started.len()));

    good(&client, "quartermaster.resume", by("ann", "a test")).await;
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
    more.wait_until_all_provisioned(PATIENCE).await.unwrap();
    assert!(provided.noted("started").len() > started.len());
    assert_eq!(fleet.report().duplicate_configures + more.report().duplicate_configures, 0);
}

/// Ends the provisioner with this signal while its provider has a sleeping child process.
async fn ends(shutdown: &str, signal: Signal) {
    let body = format!("note('child', str(subprocess.Popen(['sleep', '600']).pid))\n{shutdown}\n");
    let provided = Provided::new(&body);
    let mut process = provided.site.run();
    process.ready().await;
    let fleet = provided.site.servers("web", 5, |_| ()).await;
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
    let left: Vec<String> = [provided.noted("started"), provided.noted("child")].concat();
    assert!(left.len() >= 2 && left.iter().all(|pid| there(pid)));
    process.signal(signal);
    assert_eq!(process.wait(PATIENCE).await.code(), Some(0), "{}", process.log());
    assert!(
        left.iter().all(|pid| !Path::new(&format!("/proc/{pid}")).exists()),
        "nothing is left, not even defunct"
    );
}

#[tokio::test]
async fn stopped_daemon_leaves_no_provider_or_descendant() {
    ends("serve()", Signal::TERM).await;
}

#[tokio::test]
async fn unresponsive_provider_is_killed_before_daemon_exits() {
    let deaf = "import signal\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\ntry:\n    serve()\nfinally:\n    time.sleep(600)";
    ends(deaf, Signal::TERM).await;
}

#[tokio::test]
async fn repeated_kills_lose_no_server_and_configure_none_twice() {
    let body = "\
def slow(host, attrs):
    time.sleep(0.02)
    return decide(host, attrs)
serve(dict(SCHEMA, x_extensions={'max_in_flight': 8}), slow, threads=True)";
    let provided = Provided::new(body);
    let state = provided.site.path("state");
    provided.site.yaml(&format!("workers: 8\nin_flight: 16\nstate_dir: {}", state.display()));
    let servers = sized(80, 300);
    let fleet = provided.site.servers("web", servers, |_| ()).await;
    for round in 0..sized(2, 5) {
        let before = provided.noted("asked").len();
        let mut process = provided.site.run();
        let asked = || provided.noted("asked").len();
        eventually("it is at work", || asked() >= before + 20 + round * 7 || asked() >= servers).await;
        process.signal(Signal::KILL);
        process.wait(PATIENCE).await;
        // Its standard input was closed.
        eventually("no provider is left", || provided.processes().iter().all(|pid| !there(pid))).await;
    }
    let mut process = provided.site.run();
    process.ready().await;
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap();
    let report = fleet.report();
    let lost: u32 = report.servers.values().map(|server| server.record.configures.saturating_sub(1)).sum();
    assert!(lost <= 30, "only those whose reply was lost: {lost}");
}
