//! `fleet.networks`. The helper or the rules send web3 and web6 to the network `east`, and the other servers up to
//! web9 to the network `default`. Servers are due for renewal after 12 to 18 minutes.

use std::fs;
use std::time::Duration;

use quartermaster_emulator::emulate::ServerPhase;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::instance::copy_folder;
use crate::model::launch::simulate;
use crate::month::account::names_network;
use crate::month::deck::Layout;
use crate::stage::BrokerNetwork::{self, East, Main, West};
use crate::stage::{Fault, Stage as _};

const TWO_NETWORKS: Layout = Layout { has_second_network: true, ..PLAIN };
const WEB3: &str = "web3.example.net";
/// Longer than two fleet scans, after which a silent server is absent. All servers become due in this time.
const LONG: Duration = Duration::from_mins(25);
/// One more than `staging.canary`.
const MANY: usize = 6;

/// Makes the helper send all servers whose names begin like this to one network.
fn send(site: &Site, prefix: &str, network: BrokerNetwork) {
    site.set_helper_line(&format!("case $identity in {prefix}*) broker={} ;; esac", network.url()));
}

async fn listed(site: &Site, name: &str) -> Value {
    let list = site.ask(0, "hosts", json!({})).await;
    let mut hosts = list["hosts"].as_array().unwrap().iter();
    hosts.find(|host| host["identity"] == name).cloned().unwrap_or_default()
}

async fn is_serving_in(site: &Site, name: &str, network: &str) {
    until_equal(SOON, name, json!(["serving", network]), async || {
        let host = listed(site, name).await;
        json!([host["state"], host["network"]])
    })
    .await;
}

async fn reports_outage(site: &Site, network: &str) {
    until(SOON, "the health summary names the network", async || {
        names_network(&site.status(0).await, network)
    })
    .await;
}

async fn assert_nothing_is_blamed(site: &Site) {
    let status = site.status(0).await;
    assert_eq!(status["run_state"]["paused"], Value::Null);
    assert_eq!(status["outlook"]["is_stopped"], false, "{status}");
    assert_eq!([&status["fleet"]["absent"], &status["fleet"]["failed"]], [0, 0], "{status}");
    assert_eq!(site.metric(0, "quartermaster_hosts_stranded", "").await, 0, "{status}");
}

fn renewals(fleet: &Fleet, name: &str) -> u32 {
    fleet.servers.record(name).resets
}

/// The networks into which requests for this server have gone since the last call of `take_requests`.
fn networks_asked(site: &Site, name: &str) -> Vec<BrokerNetwork> {
    let requests = site.stage.take_requests().into_iter().filter(|request| request.server == name);
    let mut networks: Vec<_> = requests.map(|request| request.network).collect();
    networks.dedup();
    networks
}

/// The outage begins while as many servers are on their way to that network as the canary rollout allows.
async fn outlasts(outage: Fault) {
    let mut site = Site::of(TWO_NETWORKS);
    send(&site, "tokyo", East);
    let web = site.serve(3).await;

    let delay = Some(Duration::from_secs(20));
    let sent = site.servers_with("tokyo", MANY - 1, |settings| settings.restart_delay = delay).await;
    sent.reaches(SOON, ServerPhase::Restarting, MANY - 1).await;
    site.stage.set(outage, true);
    reports_outage(&site, "east").await;

    let waiting = site.servers("tokyo-late", 1).await;
    sleep(LONG).await;
    assert_nothing_is_blamed(&site).await;
    reports_outage(&site, "east").await;
    assert_eq!((waiting.configures(), renewals(&web, WEB3)), (0, 0));
    for name in &sent.names {
        assert_ne!(listed(&site, name).await["state"], "serving");
    }

    assert!(renewals(&web, WEB1) > 0, "renewal has not continued in the other network");
    site.servers("db", 1).await;
    is_serving_in(&site, "db1.example.net", "default").await;

    site.stage.set(outage, false);
    until(2 * LATER, "all are in service, and the overdue server is renewed", async || {
        let status = site.status(0).await;
        status["fleet"]["serving"] == 10 && status["verdict"]["is_good"] == true && renewals(&web, WEB3) > 0
    })
    .await;
}

#[test]
fn stopped_network_affects_only_its_servers() {
    simulate(outlasts(Fault::NetworkDown(East)));
}

#[test]
fn silent_network_affects_only_its_servers() {
    simulate(outlasts(Fault::NetworkCutOff(East)));
}

#[test]
fn default_network_is_not_needed_by_the_others() {
    simulate(async {
        let mut site = Site::of(TWO_NETWORKS);
        site.files.settings["fleet"]["server"] = json!(West.url());
        site.set_helper_line(&format!("[ $broker = {} ] || broker={}", East.url(), West.url()));
        let web = site.serve(3).await;

        site.stage.set(Fault::NetworkDown(West), true);
        site.kill(0);
        site.launch(0);
        reports_outage(&site, "default").await;

        let db = site.servers("db", 3).await;
        db.reaches(LATER, ServerPhase::Provisioned, 1).await;
        is_serving_in(&site, "db3.example.net", "east").await;
        sleep(LONG).await;
        assert_nothing_is_blamed(&site).await;
        assert!(renewals(&web, WEB3) > 0, "renewal has not continued in the other network");
        assert_eq!(db.servers.record("db1.example.net").configures, 0);
    });
}

#[test]
fn move_waits_for_its_destination() {
    simulate(async {
        let mut site = Site::of(Layout { has_rules: true, ..TWO_NETWORKS });
        let web = site.serve(3).await;
        site.stage.set(Fault::NetworkDown(East), true);
        reports_outage(&site, "east").await;

        // From now on, web1 belongs in the unreachable network.
        site.files.set_moves(1);
        site.command(&format!("reprovision {WEB1} --reason 'a test'")).await;
        sleep(Duration::from_mins(3)).await;
        assert_eq!(renewals(&web, WEB1), 0);

        site.stage.take_requests();
        site.stage.set(Fault::NetworkDown(East), false);
        web.serves_after(LATER, 4).await;
        is_serving_in(&site, WEB1, "east").await;

        site.order(&format!("reprovision {WEB1}")).await;
        web.serves_after(LATER, 5).await;
        assert_eq!(networks_asked(&site, WEB1), [Main, East]);
    });
}

#[test]
fn first_scan_finds_the_network() {
    simulate(async {
        let mut site = Site::of(TWO_NETWORKS);
        let web = site.serve(3).await;

        site.lose_disk(0);
        site.stage.take_requests();
        site.start(0).await;
        is_serving_in(&site, WEB1, "default").await;
        is_serving_in(&site, WEB3, "east").await;

        site.order("reprovision --expiry-unknown").await;
        web.serves_after(LATER, 6).await;
        assert_eq!(networks_asked(&site, WEB3), [East]);
    });
}

#[test]
fn restored_record_follows_a_later_move() {
    simulate(async {
        let mut site = Site::of(TWO_NETWORKS);
        let web = site.serve(3).await;
        let [state, backup] = [site.files.state_of(0), site.files.path("backup")];
        site.stop(0).await;
        copy_folder(&state, &backup);

        site.start(0).await;
        site.files.set_moves(1);
        site.order(&format!("reprovision {WEB1}")).await;
        web.serves_after(SOON, 4).await;
        is_serving_in(&site, WEB1, "east").await;

        site.kill(0);
        copy_folder(&backup, &state);
        fs::File::create(state.join("restored")).unwrap();
        site.start(0).await;
        is_serving_in(&site, WEB1, "east").await;
        is_serving_in(&site, WEB3, "east").await;

        site.order("resume").await;
        site.order("reprovision --expiry-unknown").await;
        web.serves_after(LATER, 7).await;
    });
}

#[test]
fn answer_from_another_network_does_not_count() {
    simulate(async {
        let mut site = Site::of(TWO_NETWORKS);
        site.start(0).await;
        site.stage.take_requests();

        // It is configured for the default network, but connects to the other one.
        let stray =
            site.servers_with("web", 1, |settings| settings.brokers = vec![East.url().to_owned()]).await;
        stray.serves(SOON).await;
        until(2 * LATER, "the name and its network are reported", async || {
            assert_ne!(listed(&site, WEB1).await["state"], "serving");
            let status = site.status(0).await;
            let remarks = [&status["verdict"]["findings"], &status["warnings"], &status["advice"]];
            let mut remarks = remarks.into_iter().filter_map(Value::as_array).flatten().map(Value::to_string);
            remarks.any(|remark| remark.contains(WEB1) && remark.replace("least", "").contains("east"))
        })
        .await;

        site.command(&format!("reprovision {WEB1} --force --reason 'a test'")).await;
        sleep(Duration::from_mins(2)).await;
        assert!(!networks_asked(&site, WEB1).contains(&East));
        assert_eq!(listed(&site, WEB1).await["network"], "default");
    });
}

#[test]
fn unmonitored_network_is_left_alone() {
    simulate(async {
        let mut site = Site::of(TWO_NETWORKS);
        site.files.settings["fleet"]["networks"]["customer"] =
            json!({"server": West.url(), "monitored": false});
        send(&site, "shop", West);
        site.serve(1).await;

        let shops = site.servers("shop", 2 * MANY).await;
        shops.serves(LATER).await;
        sleep(LONG).await;
        assert_nothing_is_blamed(&site).await;
        assert_eq!(site.status(0).await["verdict"]["is_bad"], false);
        for name in &shops.names {
            let host = listed(&site, name).await;
            assert_eq!([&host["state"], &host["network"]], ["unconfirmed", "customer"]);
        }

        let refused = site.command("reprovision shop1.example.net --reason 'a test'").await;
        assert_eq!(refused.code, 1, "{refused:?}");
        site.servers("db", 1).await;
        is_serving_in(&site, "db1.example.net", "default").await;
        assert!(!site.stage.brokers.lock().visited.contains(&West));
    });
}

async fn pauses_for_undeclared_network(layout: Layout) {
    let mut site = Site::of(layout);
    send(&site, "shop", West);
    site.start(0).await;

    let shops = site.servers("shop", MANY).await;
    until(LATER, "the pause", async || site.status(0).await["run_state"]["paused"].is_object()).await;
    assert_eq!(shops.serving(), MANY - 1);

    let status = site.command("status").await;
    for words in ["denver.example.net:4109", "fleet.networks"] {
        assert!(status.out.contains(words), "{words} is missing: {status:?}");
    }
}

#[test]
fn undeclared_network_is_named() {
    simulate(pauses_for_undeclared_network(TWO_NETWORKS));
}

#[test]
fn undeclared_network_is_named_without_the_key() {
    simulate(pauses_for_undeclared_network(PLAIN));
}

#[test]
fn single_network_is_not_shown() {
    simulate(async {
        let (site, _) = Site::running(json!({}), 1, |_| ()).await;

        assert_eq!(listed(&site, WEB1).await["network"], Value::Null);
    });
}
