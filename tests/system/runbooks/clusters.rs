//! Drills for elections and claims.

use std::time::Duration;

use quartermaster_emulator::emulate::EmulatorSettings;
use rustix::process::Signal;

use super::machine::fault;
use super::scene::Scene;
use crate::cluster::election::{ACCOUNTS, make_bucket};
use crate::cluster::site::members;
use crate::support::BrokerOptions;
use crate::support::site::{Process, Site};

const TTL: Duration = Duration::from_secs(8);

fn broker_with_accounts() -> BrokerOptions {
    BrokerOptions::new().jetstream().extra(ACCOUNTS)
}

fn log_in(settings: &mut EmulatorSettings) {
    settings.user = Some(("anybody".to_owned(), "anybody".to_owned()));
}

fn leads(process: &Process) -> bool {
    process.get("/metrics").is_some() && process.metric("choria_election_leader") == 1
}

pub async fn no_leader(scene: &mut Scene) {
    scene.site.broker.restart_with(broker_with_accounts());
    scene.set("leader_election: true\nfleet: null\nrenewal: null");
    scene.spawn();
    let machine = scene.boot(log_in).await;

    let names_bucket = |(_, body): (u16, String)| body.contains("CHORIA_LEADER_ELECTION");
    scene.until("the bucket is named", || scene.process().get("/readyz").is_some_and(names_bucket)).await;
    scene.alerts("NoLeader").await.says("`/readyz` on each instance shows why the leader election fails");
    assert_eq!(machine.configures(), 0);

    make_bucket(&scene.site.broker, TTL, 1).await;
    scene.recovers(&machine, 1).await;
}

/// Continues with the leader of [`no_leader`].
pub async fn two_leaders(scene: &mut Scene) {
    let cut_off = Site::with(broker_with_accounts());
    make_bucket(&cut_off.broker, TTL, 1).await;
    let folder = tempfile::tempdir().unwrap();
    let mut other = members(&cut_off, &folder, 1, "leader_election: true").remove(0);
    other.start();
    scene.until("both lead", || leads(scene.process()) && leads(other.process())).await;

    scene.consult("TwoLeaders").says("Stop one of the leaders");
    other.kill();

    let machine = scene.boot(log_in).await;
    scene.recovers(&machine, 1).await;
}

pub async fn claim_lost(scene: &mut Scene) {
    scene.site.broker.restart_with(BrokerOptions::new().jetstream());
    scene
        .set(&format!("cluster: {{mode: shared, ttl: {}s}}\nstaging: {{confirm_within: 1m}}", TTL.as_secs()));
    let machine = scene.boot(fault("late:8s/configure")).await;
    scene.until("it is configured", || machine.configures() == 1).await;

    scene.process().signal(Signal::STOP);
    tokio::time::sleep(TTL + Duration::from_secs(2)).await;
    machine.repair();
    scene.process().signal(Signal::CONT);

    scene.alerts("ClaimsLost").await.says("a frozen or overloaded machine");
    scene.reports("internal").await.says("unless the instance has just lost leadership or its claim");
    scene.retry("internal").await;
    scene.recovers(&machine, 1).await;
}
