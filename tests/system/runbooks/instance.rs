//! Drills for an instance that doesn't start, reaches a limit, or loses its broker.

use quartermaster_common::supervise::{Ending, ExitCause, Force};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use super::machine::fault;
use super::scene::Scene;
use crate::control::site::{client, heard};
use crate::support::BrokerOptions;
use crate::support::site::PATIENCE;

pub async fn down(scene: &mut Scene) {
    scene.set("workers: many");
    let code = scene.spawn().wait(PATIENCE).await.code().unwrap();

    let runbook = scene.consult("Down");
    runbook.says(&format!("Exit code {code}: run `quartermaster check`"));
    scene.exits_with(1, &runbook.command("check")).await.says("workers");

    scene.restart("workers: 2").await;
    let machine = scene.boot(|_| ()).await;
    scene.recovers(&machine, 1).await;
}

/// Only an instance inside the test can be made to panic.
pub async fn part_ended(scene: &mut Scene) {
    let faulty = scene.site.inside(|config| config.state_dir = None).await;
    scene.until("the part runs", || faulty.positions.helper.addr().is_some()).await;
    faulty.positions.helper.addr().unwrap().do_send(Force(Ending::Panic));

    let panics =
        || faulty.supervisor.snapshot().child("helper").unwrap().endings[ExitCause::Panicked.index()];
    scene.until("the ending is counted", || panics() > 0).await;

    scene.consult("PartEnded").says("restart the instance");
    drop(faulty);
    let machine = scene.boot(|_| ()).await;
    scene.recovers(&machine, 1).await;
}

pub async fn files_run_out(scene: &mut Scene) {
    let percent_used = |scene: &Scene| {
        100 * scene.process().metric("process_open_fds") / scene.process().metric("process_max_fds")
    };
    scene.start().await;
    let pid = Pid::from_raw(scene.process().pid().try_into().unwrap());
    let current = Some(scene.process().metric("process_open_fds") + 4);
    let usual = prlimit(pid, Resource::Nofile, Rlimit { current, ..getrlimit(Resource::Nofile) }).unwrap();
    scene.until("few files are left", || percent_used(scene) > 80).await;

    scene.consult("FilesRunOut").says("raise `LimitNOFILE`");
    prlimit(pid, Resource::Nofile, usual).unwrap();
    scene.until("enough files are left", || percent_used(scene) < 80).await;

    let machine = scene.boot(|_| ()).await;
    scene.recovers(&machine, 1).await;
}

pub async fn too_few_workers(scene: &mut Scene) {
    // The first server keeps its helper busy for the whole drill.
    scene.write("mood", "case $identity in web-slow*) sleep 600 ;; esac");
    scene.restart("workers: 1\nin_flight: 1\nqueue: 1\nhelper_timeout: 10m").await;
    let slow = scene.boot_as("web-slow.example.net", |_| ()).await;
    scene.until("the helper is busy", || scene.host(&slow)["step"] == "helper").await;
    let machines = [scene.boot(|_| ()).await, scene.boot(|_| ()).await, scene.boot(|_| ()).await];

    scene.alerts("SightingsDropped").await.says("Raise `queue`");
    scene.alerts("Stalled").await.says("the web UI shows the slowest step");
    let page = || scene.process().get("/").unwrap().1;
    scene.until("the page names the slowest server", || page().contains(&slow.name)).await;
    assert!(machines.iter().all(|machine| machine.configures() == 0));

    let runbook = scene.consult("QueueIsOld");
    runbook.says("Raise `workers`");
    runbook.says("concurrent attempts has reached `in_flight`, raise that setting");
    scene.restart("workers: 2\nin_flight: 4\nqueue: 10").await;
    for machine in &machines {
        scene.serves(machine, 1).await;
    }
    assert_eq!(scene.process().metric("quartermaster_dropped_sightings_total"), 0);

    scene.write("mood", "");
    scene.restart("").await;
    scene.recovers(&slow, 1).await;
}

pub async fn long_drain(scene: &mut Scene) {
    scene.write("mood", r#"touch "${0%/*}/busy"; sleep 600"#);
    scene.restart("helper_timeout: 10m").await;
    let machine = scene.boot(|_| ()).await;
    scene.until("the helper is busy", || scene.path("busy").exists()).await;
    scene.run("quartermaster drain --all --reason 'a new version'").await;

    let runbook = scene.alerts("DrainingForLong").await;
    scene.run(&runbook.command("hosts")).await.says(&machine.name);

    runbook.says("run `systemctl restart quartermaster`");
    scene.write("mood", "");
    scene.restart("").await;
    scene.recovers(&machine, 1).await;
}

pub async fn full_disk(scene: &mut Scene) {
    scene.start().await;
    scene.process().limit_files(Some(1));
    let machine = scene.serving().await;

    scene.alerts("NotDurable").await.says("Free some space; no restart is needed");
    scene.process().limit_files(None);
    scene.recovers(&machine, 1).await;

    scene.restart("").await;
    assert_eq!(scene.host(&machine)["credential"]["expires"], machine.expires());
}

pub async fn connection(scene: &mut Scene) {
    let machine = scene.boot(fault("silence/gen25519")).await;
    scene.until("a call is open", || scene.host(&machine)["step"] == "gen25519").await;
    scene.site.broker.stop();
    machine.repair();

    let runbook = scene.alerts("NotConnected").await;
    runbook.says("`/readyz` shows the reason");
    scene.exits_with(1, &runbook.command("check")).await.says("plugin.choria.middleware_hosts");
    assert!(scene.process().get("/readyz").unwrap().1.contains(&scene.site.broker.address()));

    let fix = scene.reports("connection").await;
    scene.alerts("DiscoveryFails").await.says("`Could not discover hosts`");
    scene.until("it is logged", || scene.process().log().contains("Could not discover hosts")).await;

    scene.site.broker.restart();
    scene.run(&fix.command("check")).await;
    scene.until("it is ready", || scene.process().get("/readyz").unwrap().0 == 200).await;
    heard(&client(&scene.site).await).await;
    scene.retry("connection").await;
    scene.recovers(&machine, 1).await;
}

pub async fn network(scene: &mut Scene) {
    let mut east = BrokerOptions::new().start();
    scene.set(&format!("fleet: {{networks: {{east: {{server: '{}'}}}}}}", east.url()));
    let machine = scene.serving().await;
    let connected = || scene.process().metric("quartermaster_network_connected");
    scene.until("both networks are connected", || connected() == 2).await;
    east.stop();

    let runbook = scene.alerts("NetworkUnreachable").await;
    assert_eq!(scene.process().metric_with("quartermaster_network_connected", r#"network="default""#), 1);
    scene.run_status(&runbook.command("status")).await.says("the network `east` is unreachable");
    scene.exits_with(1, &runbook.command("check")).await.says("network `east`");

    east.restart();
    scene.run(&runbook.command("check")).await;
    scene.recovers(&machine, 1).await;
}
