//! Tests a shared canary rollout with real brokers that have no JetStream, or have lost their peers.

use super::canary::FLEET_LOGIN;
use crate::cluster::site::members;
use crate::support::site::{PATIENCE, Site};
use crate::support::{BrokerOptions, eventually, free_port};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn missing_jetstream_fails_check_and_readiness() {
    let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
    let mut member = members(&site, &dir, 1, &format!("{FLEET_LOGIN}\nstaging: {{shared: true}}")).remove(0);
    let check = member.command(&["check", "--connect"]).await;
    assert!(check.code == Some(1) && check.out.contains("provisioning would be blocked"), "{check:?}");
    member.start();
    eventually("it says why it is not ready", || {
        member.readiness().is_some_and(|(is_ready, page)| !is_ready && page.to_string().contains("JetStream"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn check_tries_the_store_over_control() {
    // Only the broker for provisioning has JetStream.
    let site = Site::with(BrokerOptions::new().jetstream());
    let control = BrokerOptions::new().start();
    let dir = tempfile::tempdir().unwrap();
    let yaml = format!(
        "staging: {{shared: true}}\ncluster: {{connection: control}}\ncontrol: {{server: '{}'}}",
        control.url()
    );

    let member = members(&site, &dir, 1, &yaml).remove(0);
    let check = member.command(&["check", "--connect"]).await;
    assert!(check.code == Some(1) && check.out.contains("provisioning would be blocked"), "{check:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn instance_leaves_a_broker_without_peers() {
    let routes = [(); 3].map(|()| free_port());
    let options = |number: usize| BrokerOptions::new().jetstream().cluster(routes[number], &routes);
    let [mut alone, second, mut third] = [0, 1, 2].map(|number| options(number).start());
    let (mut site, dir) = (Site::at(second), tempfile::tempdir().unwrap());
    let yaml = format!("cluster: {{mode: shared, ttl: 6s, connection: fleet}}\n{FLEET_LOGIN}");
    let mut member = members(&site, &dir, 1, &yaml).remove(0);
    member.connect_to(&[alone.url(), site.broker.url(), third.url()]);
    member.start();
    member.process().ready().await;
    // Brokers that are killed while they create a stream may never accept a write to it again.
    let _first = site.servers("db", 1, |_| ()).await;
    eventually("the streams are in use", || member.process().fleet("serving") == 1).await;
    site.broker.stop();
    third.stop();
    alone.stop();
    eventually("both logins have lost their broker", || {
        let status = member.process().status();
        status["link"]["connected"] == false
            && status["warnings"].to_string().contains("the fleet connection is down")
    })
    .await;
    alone.restart_with(options(0).cut_off());
    eventually("both logins use the broker that is cut off", || {
        let status = member.process().status();
        status["link"]["connected"] == true
            && !status["warnings"].to_string().contains("the fleet connection is down")
    })
    .await;
    site.broker.restart();
    third.restart();
    let done = site.servers("web", 3, |_| ()).await.wait_until_all_provisioned(3 * PATIENCE).await;
    assert!(done.is_ok(), "{done:?}\n{}", member.log());
}
