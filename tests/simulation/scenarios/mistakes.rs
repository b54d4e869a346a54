//! A mistake hits a part of the fleet while nobody watches. The failure limit bounds the number of servers that
//! it locks out.

use std::time::Duration;

use quartermaster_emulator::emulate::{FaultPlan, ServerPhase};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::Fleet;
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::files::{CANARY, merge};
use crate::month::rules::BROKER;
use crate::stage::Power;

const RULES: Layout = Layout { has_rules: true, ..HELPER };
const HELPER: Layout = Layout { rolls_back: true, ..PLAIN };

/// The default of `renewal.max_failures`.
const MAX_FAILURES: usize = CANARY;
const STOPPED: &str = "renewal is stopped";
/// One address is that of the working broker, so renewal goes ahead. Its protocol is wrong.
const MISSPELT: &str = "nats://london.invalid:4222,ws://broker.example.net:4222";
const ROLLBACK_WITHIN_MS: i64 = 90_000;
/// With credentials of an hour, all servers are due by then, and have had the time for their calls.
const ALL_DUE: Duration = Duration::from_mins(30);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Calls {
    WhenDue,
    /// By `reprovision --all`, long before they are due.
    AtOnce,
}

/// The mistakes hit `london`.
struct Locations {
    site: Site,
    amsterdam: Fleet,
    london: Fleet,
    calls: Calls,
}

impl Locations {
    async fn serving(layout: Layout, [others, hit]: [usize; 2], calls: Calls, settings: Value) -> Self {
        let mut site = Site::of(layout);
        if layout.rolls_back {
            site.files.settings["renewal"]["put_back_within"] = json!("90s");
        }
        if calls == Calls::AtOnce {
            site.files.settings["server_jwt_validity"] = json!("2400h");
        }
        merge(&mut site.files.settings, settings);
        write_rules(&site, &json!({}), &json!({}));

        site.start(0).await;
        let amsterdam = site.servers("ams", others).await;
        let london = site.servers("lon", hit).await;
        site.shows(LATER, 0, "/fleet/serving", others + hit).await;
        // So that new credentials would end later.
        sleep(SOON).await;
        Self { site, amsterdam, london, calls }
    }

    /// The rules begin a revision with it, and the helper doesn't.
    fn set_broker(&self, broker: &str) {
        write_rules(&self.site, &json!({}), &json!({"plugin.choria.middleware_hosts": broker}));
        self.site.set_helper_line(&format!("case $identity in lon*) broker={broker} ;; esac"));
    }

    async fn call(&self) {
        if self.calls == Calls::AtOnce {
            self.site.order("reprovision --all").await;
        }
    }

    fn locked_out(&self) -> usize {
        self.london.count(ServerPhase::Vanished)
    }

    async fn hold(&self) -> String {
        self.site.status(0).await["rollout"]["renewal_held"].as_str().unwrap_or_default().to_owned()
    }

    async fn holds(&self, text: &str) {
        until(ALL_DUE, text, async || self.hold().await.contains(text)).await;
    }

    /// The number of reprovision requests that all servers have accepted.
    fn reprovisioned(&self) -> u32 {
        self.amsterdam.records().chain(self.london.records()).map(|record| record.resets).sum()
    }

    /// Renewal is stopped with so many servers locked out, and stays so.
    async fn stops_at(&self, locked_out: usize) {
        until_equal(LATER, "servers that are locked out", locked_out, async || self.locked_out()).await;
        self.holds(STOPPED).await;
        let before = self.reprovisioned();

        sleep(4 * SOON).await;
        assert_eq!((self.locked_out(), self.reprovisioned()), (locked_out, before));
        assert!(self.hold().await.starts_with(STOPPED));
    }

    fn lost_server(&self) -> &String {
        let is_lost = |name: &&String| self.london.servers.record(name).phase == ServerPhase::Vanished;
        self.london.names.iter().find(is_lost).unwrap()
    }

    /// Unless it is locked out, no server has waited longer for a configuration than `put_back_within`.
    fn outages_were_short(&self) {
        for fleet in [&self.amsterdam, &self.london] {
            for name in &fleet.names {
                let configured = fleet.servers.record(name).configured;
                for call in fleet.servers.reprovisions(name).iter().filter(|call| call.was_accepted) {
                    let next = configured.iter().find(|request| request.at_ms >= call.at_ms);
                    let end = next.map_or_else(quartermaster_common::clock::unix_ms, |request| request.at_ms);
                    assert!(
                        end - call.at_ms <= ROLLBACK_WITHIN_MS,
                        "{name} was out for {} ms",
                        end - call.at_ms
                    );
                }
            }
        }
    }
}

fn write_rules(site: &Site, amsterdam: &Value, london: &Value) {
    let rules = json!({
        "all": {
            "configuration": {"plugin.choria.middleware_hosts": BROKER},
            "ssldir": "/etc/choria/ssl",
            "certificate": site.files.rules.certificate,
            "ca": site.files.rules.ca,
        },
        "rules": [
            {"names": ["lon*"], "configuration": london},
            {"names": ["*.example.net"], "configuration": amsterdam},
        ],
    });
    site.files.write("rules.yaml", &rules.to_string());
}

/// The number of servers that serve with later credentials than their first.
fn renewed(fleet: &Fleet) -> usize {
    let is_renewed = |name: &&String| {
        let record = fleet.servers.record(name);
        let first_call = fleet.servers.reprovisions(name).into_iter().find(|call| call.was_accepted);
        record.phase != ServerPhase::Vanished && first_call.is_some_and(|call| record.expires > call.expires)
    };
    fleet.names.iter().filter(is_renewed).count()
}

async fn are_renewed(fleet: &Fleet, count: usize) {
    until_equal(ALL_DUE, "renewed servers", count, async || renewed(fleet)).await;
}

async fn misspelt_broker(layout: Layout, hit: usize, all: usize, calls: Calls) {
    let locations = Locations::serving(layout, [all - hit, hit], calls, json!({})).await;
    locations.set_broker(MISSPELT);
    locations.call().await;

    locations.holds(&format!("plugin.choria.middleware_hosts (new brokers: {MISSPELT})")).await;
    locations.stops_at(MAX_FAILURES).await;
    if layout.has_rules {
        shows_known_bad_change(&locations).await;
    }

    // The correction alone clears no failure.
    locations.set_broker(BROKER);
    locations.stops_at(MAX_FAILURES).await;

    locations.site.order("resume").await;
    are_renewed(&locations.amsterdam, all - hit).await;
    are_renewed(&locations.london, hit - MAX_FAILURES).await;
    locations.outages_were_short();
}

/// Only the servers that would get the misspelt broker have the reason `change_is_held`.
async fn shows_known_bad_change(locations: &Locations) {
    let Locations { site, amsterdam, london, .. } = locations;
    assert_eq!(london.records().filter(|record| record.resets > 0).count(), MAX_FAILURES);

    let spared = london.names.iter().find(|name| london.servers.record(name).resets == 0).unwrap();
    let [spared_host, other_host] = [site.host(0, spared).await, site.host(0, &amsterdam.names[0]).await];
    assert!(spared_host["conditions"].to_string().contains("change_is_held"), "{spared_host}");
    assert!(!other_host["conditions"].to_string().contains("change_is_held"), "{other_host}");

    let listed = site.command(&format!("hosts {spared}")).await.out;
    assert!(
        listed.contains("failed with the configuration change") && listed.ends_with("\tblocked\n"),
        "{listed}"
    );
}

macro_rules! misspelt_brokers {
    ($($(#[$attribute:meta])* $name:ident: $layout:ident, $hit:literal of $all:literal, $calls:ident;)*) => {
        $(#[test]
        $(#[$attribute])*
        fn $name() {
            simulate(misspelt_broker($layout, $hit, $all, Calls::$calls));
        })*
    };
}

misspelt_brokers! {
    one_location_costs_the_failure_limit: RULES, 10 of 20, AtOnce;
    #[ignore = "long: 300 servers"]
    two_percent_when_due_slow: RULES, 6 of 300, WhenDue;
    #[ignore = "long: 300 servers"]
    two_percent_at_once_slow: RULES, 6 of 300, AtOnce;
    #[ignore = "long: 300 servers"]
    ten_percent_when_due_slow: RULES, 30 of 300, WhenDue;
    #[ignore = "long: 300 servers"]
    ten_percent_at_once_slow: RULES, 30 of 300, AtOnce;
    #[ignore = "long: 300 servers"]
    half_when_due_slow: RULES, 150 of 300, WhenDue;
    #[ignore = "long: 300 servers"]
    half_at_once_slow: RULES, 150 of 300, AtOnce;
    helper_without_dry_runs_costs_the_failure_limit: HELPER, 10 of 20, AtOnce;
    #[ignore = "long: 300 servers"]
    helper_hits_half_when_due_slow: HELPER, 150 of 300, WhenDue;
}

#[test]
fn change_that_works_for_some_costs_the_failure_limit_slow() {
    simulate(async {
        let locations = Locations::serving(RULES, [10, 40], Calls::AtOnce, json!({})).await;
        write_rules(&locations.site, &json!({"loglevel": "error"}), &json!({"loglevel": "debug"}));
        locations.site.order("reprovision 'ams*' --wait").await;
        locations.site.order("reprovision 'lon*'").await;

        // In London, no server starts with its new value.
        let london = &locations.london;
        let has_new_value = |name: &&String| london.servers.record(name).configures > 1;
        for _ in 0..LATER.as_secs() {
            london.names.iter().filter(has_new_value).for_each(|name| london.power_off(name));
            sleep(Duration::from_secs(1)).await;
        }

        assert!(locations.hold().await.starts_with(STOPPED));
        let locked_out = london.names.iter().filter(has_new_value).count();
        assert_eq!(locked_out, MAX_FAILURES);
    });
}

#[test]
fn limit_of_a_request_survives_a_restart_and_its_failures_stop_renewal() {
    simulate(async {
        let mut locations = Locations::serving(HELPER, [2, 12], Calls::AtOnce, json!({})).await;
        locations.set_broker(MISSPELT);
        let refused = locations.site.command("reprovision --all --max-failures 0 --reason test").await;
        assert!(refused.code == 1 && refused.err.contains("from 1 to"), "{refused:?}");

        locations.site.order("reprovision 'lon*' --max-failures 7").await;
        until_equal(LATER, "servers that are locked out", 1, async || locations.locked_out()).await;
        locations.site.kill(0);
        locations.site.start(0).await;

        sleep(ALL_DUE).await;
        locations.stops_at(7).await;
        assert_eq!(locations.site.command("reprovision 'ams*' --reason test").await.code, 1);
    });
}

/// A limit of two, which is reached quickly.
fn low_limit() -> Value {
    json!({"renewal": {"max_failures": 2}, "staging": {"confirm_within": "20s"}})
}

#[test]
fn failure_counts_until_its_server_is_forgotten_or_an_operator_resumes() {
    simulate(async {
        let mut locations = Locations::serving(RULES, [1, 8], Calls::AtOnce, low_limit()).await;
        locations.set_broker(MISSPELT);
        locations.call().await;
        locations.stops_at(2).await;

        locations.site.restart(0).await;
        locations.stops_at(2).await;

        locations.site.order(&format!("forget {}", locations.lost_server())).await;
        locations.stops_at(3).await;

        locations.site.order("resume").await;
        locations.stops_at(5).await;
    });
}

#[test]
fn new_value_in_each_response_clears_no_failure() {
    simulate(async {
        let layout = Layout { has_dry_runs: true, ..HELPER };
        let locations = Locations::serving(layout, [1, 6], Calls::AtOnce, low_limit()).await;
        // The helper puts this variable between quotes.
        locations.site.set_helper_line(&format!(r#"broker='{MISSPELT}", "plugin.site.run": "'$$"#));
        locations.site.order("reprovision 'lon*'").await;

        locations.stops_at(2).await;
    });
}

#[test]
fn new_revision_clears_no_failure_but_a_working_server_does() {
    simulate(async {
        let locations = Locations::serving(PLAIN, [2, 6], Calls::AtOnce, low_limit()).await;
        locations.set_broker(MISSPELT);
        locations.site.order("reprovision 'lon*'").await;
        locations.stops_at(2).await;

        let helper = std::fs::read_to_string(locations.site.files.path("helper")).unwrap();
        locations.site.files.write("helper", &format!("{helper}# reviewed\n"));
        locations.set_broker(BROKER);
        locations.stops_at(2).await;

        locations.london.servers.switch(locations.lost_server(), Power::Reset);
        are_renewed(&locations.london, 5).await;
    });
}

#[test]
fn successes_elsewhere_clear_no_failure() {
    simulate(async {
        let locations = Locations::serving(RULES, [4, 4], Calls::AtOnce, low_limit()).await;
        let Locations { site, amsterdam, london, .. } = &locations;
        london.servers.alter(&|settings| settings.faults = FaultPlan::parse("no_return=all").unwrap());

        // The later commands may report the stop.
        for name in amsterdam.names.iter().zip(&london.names).flat_map(<[_; 2]>::from) {
            site.command(&format!("reprovision {name} --reason 'a test'")).await;
            sleep(2 * SOON).await;
        }

        locations.stops_at(2).await;
        assert_eq!(renewed(amsterdam), 2);
    });
}

#[test]
fn emergency_renewal_withholds_only_the_known_bad_change() {
    simulate(async {
        let mut settings = low_limit();
        settings["server_jwt_validity"] = json!("20m");
        let locations = Locations::serving(RULES, [3, 5], Calls::WhenDue, settings).await;
        let Locations { site, amsterdam, london, .. } = &locations;
        locations.set_broker(MISSPELT);
        site.order("reprovision 'lon*'").await;

        sleep(Duration::from_mins(17)).await;
        assert_eq!((locations.locked_out(), london.serving(), renewed(amsterdam)), (2, 3, 0));

        london.reaches(Duration::from_secs(140), ServerPhase::Provisioning, 3).await;
        sleep(4 * SOON).await;
        assert_eq!((locations.locked_out(), renewed(amsterdam)), (2, 3));
        assert_eq!(site.status(0).await["outlook"]["failed"], 2);

        locations.set_broker(BROKER);
        are_renewed(london, 3).await;
    });
}

#[test]
fn commands_during_a_stop_say_what_is_queued() {
    simulate(async {
        let locations = Locations::serving(RULES, [2, 8], Calls::AtOnce, json!({})).await;
        let site = &locations.site;
        locations.set_broker(MISSPELT);
        site.order("reprovision lon*").await;
        until(ALL_DUE, "the stop", async || locations.hold().await.starts_with(STOPPED)).await;
        locations.stops_at(MAX_FAILURES).await;
        locations.set_broker(BROKER);
        assert!(site.order("reprovision --cancel").await.contains(": 3 requests canceled"));

        let said = site.command("reprovision ams1.example.net --reason test").await.out;
        assert!(said.contains(": 1 request queued, but no server can be reprovisioned now"), "{said}");
        assert!(said.contains("1 server blocked for now") && !said.contains("skipped"), "{said}");
        assert!(said.contains("reprovisioning is stopped, because 5 servers failed"), "{said}");

        let said = site.command("reprovision lon1.example.net --dry-run --reason test").await.out;
        assert!(said.contains("(lon1.example.net): the server is out of service"), "{said}");

        site.order("pause").await;
        assert!(site.order("resume").await.contains(": pause ended; renewal is still stopped"));
        let said = site.order("resume").await;
        let expected =
            ": 5 failed servers no longer count toward the failure limit; 1 reprovision request is queued";
        assert!(said.contains(expected), "{said}");
        are_renewed(&locations.amsterdam, 1).await;
    });
}
