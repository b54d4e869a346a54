//! A mistake hits a part of the fleet while nobody watches. The bounds are those of docs/reference/renewal.md#held-changes.

use std::time::Duration;

use quartermaster_lab::emulate::{FaultPlan, ServerPhase};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::Fleet;
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::files::{CANARY, merge};
use crate::month::rules::BROKER;

const RULES: Layout = Layout { has_rules: true, ..HELPER };
const HELPER: Layout = Layout { puts_back: true, ..PLAIN };

const PROBES: usize = 2;
const MISSPELT: &str = "nats://london.invalid:4222";
const PUT_BACK_WITHIN_MS: i64 = 90_000;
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
        if layout.puts_back {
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

    /// Unless it is locked out, no server has waited longer for a configuration than `put_back_within`.
    fn outages_were_short(&self) {
        for fleet in [&self.amsterdam, &self.london] {
            for name in &fleet.names {
                let configured = fleet.servers.record(name).configured;
                for call in fleet.servers.call_backs(name).iter().filter(|call| call.is_obeyed) {
                    let next = configured.iter().find(|request| request.at_ms >= call.at_ms);
                    let end =
                        next.map_or_else(quartermaster_runtime::clock::unix_ms, |request| request.at_ms);
                    assert!(
                        end - call.at_ms <= PUT_BACK_WITHIN_MS,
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
        let first_call = fleet.servers.call_backs(name).into_iter().find(|call| call.is_obeyed);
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
    are_renewed(&locations.amsterdam, all - hit).await;
    sleep(Duration::from_mins(4)).await;

    let locked_out = locations.locked_out();
    assert!(locked_out <= CANARY + PROBES && locked_out < hit, "{locked_out} are locked out");
    locations.outages_were_short();
    if !layout.has_rules {
        return;
    }

    assert_eq!(locations.london.records().filter(|record| record.resets > 0).count(), locked_out);
    let is_spared = |name: &&String| locations.london.servers.record(name).resets == 0;
    let spared = locations.site.host(0, locations.london.names.iter().find(is_spared).unwrap()).await;
    assert!(spared["conditions"].to_string().contains("change_is_held"), "{spared}");
    let name = spared["host"].as_str().unwrap();
    let listed = locations.site.command(&format!("hosts {name} ams1.example.net")).await.out;
    let (other, held) = listed.split_once('\n').unwrap();
    assert!(held.contains("\tits change is held, because") && held.ends_with("\tblocked\n"), "{listed}");
    assert!(!other.contains("held") && !other.contains("blocked"), "{listed}");

    locations.set_broker(BROKER);
    until(LATER, "the end of the hold", async || locations.hold().await.is_empty()).await;
    until(LATER, "the next renewal there", async || renewed(&locations.london) > 0).await;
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
    one_location_costs_the_canaries: RULES, 10 of 20, AtOnce;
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
    helper_without_dry_runs_puts_the_others_back: HELPER, 10 of 20, AtOnce;
    #[ignore = "long: 300 servers"]
    helper_hits_half_when_due_slow: HELPER, 150 of 300, WhenDue;
}

#[test]
fn change_that_works_for_some_is_held_slow() {
    simulate(async {
        // So 12 servers are called within `confirm_within`.
        let locations =
            Locations::serving(RULES, [10, 40], Calls::AtOnce, json!({"renewal": {"rate": 6}})).await;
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

        assert!(locations.hold().await.contains("the change of loglevel is held"));
        let locked_out = london.names.iter().filter(has_new_value).count();
        assert!(locked_out <= CANARY + PROBES + 12, "{locked_out} are locked out");
    });
}

#[test]
fn loss_counts_until_its_server_is_forgotten_or_an_operator_resumes() {
    simulate(async {
        let settings = json!({"staging": {"canary": 2, "confirm_within": "20s"}});
        let mut locations = Locations::serving(RULES, [1, 8], Calls::AtOnce, settings).await;
        locations.set_broker(MISSPELT);
        locations.call().await;
        let stops_at = async |locations: &Locations, count: usize| {
            sleep(4 * SOON).await;
            assert_eq!(locations.locked_out(), count);
            assert!(locations.hold().await.contains(MISSPELT));
        };
        stops_at(&locations, 2).await;

        locations.site.restart(0).await;
        stops_at(&locations, 2).await;

        let is_lost = |name: &&String| locations.london.servers.record(name).phase == ServerPhase::Vanished;
        let lost = locations.london.names.iter().find(is_lost).unwrap();
        locations.site.order(&format!("forget {lost}")).await;
        stops_at(&locations, 3).await;

        locations.site.order("resume").await;
        stops_at(&locations, 5).await;
    });
}

#[test]
fn new_value_in_each_reply_corrects_nothing() {
    simulate(async {
        let settings = json!({"staging": {"canary": 2, "confirm_within": "20s"}});
        let layout = Layout { has_dry_runs: true, ..HELPER };
        let locations = Locations::serving(layout, [1, 6], Calls::AtOnce, settings).await;
        // The helper puts this variable between quotes.
        locations.site.set_helper_line(&format!(r#"broker='{MISSPELT}", "plugin.site.run": "'$$"#));
        locations.site.order("reprovision 'lon*'").await;

        sleep(6 * SOON).await;
        assert_eq!(locations.locked_out(), 2);
    });
}

#[test]
fn waiting_server_holds_all_and_a_new_revision_gets_two_probes() {
    simulate(async {
        let settings = json!({"staging": {"confirm_within": "20s"}});
        let locations = Locations::serving(PLAIN, [2, 12], Calls::AtOnce, settings).await;
        locations.set_broker(MISSPELT);
        locations.site.order("reprovision 'lon*'").await;
        locations.holds("waits in provisioning mode and must not get the change").await;

        locations.site.order("reprovision 'ams*'").await;
        sleep(4 * SOON).await;
        assert_eq!((locations.locked_out(), locations.amsterdam.configures()), (CANARY, 2));
        assert_eq!(locations.london.count(ServerPhase::Provisioning), 1);

        let helper = std::fs::read_to_string(locations.site.files.path("helper")).unwrap();
        locations.site.files.write("helper", &format!("{helper}# reviewed\n"));
        sleep(LATER).await;
        assert_eq!(locations.locked_out(), CANARY + PROBES);

        locations.set_broker(BROKER);
        are_renewed(&locations.london, 12 - CANARY - PROBES).await;
        are_renewed(&locations.amsterdam, 2).await;
    });
}

#[test]
fn closed_firewall_holds_all_renewal_despite_good_renewals() {
    simulate(async {
        let settings = json!({"staging": {"canary": 1, "confirm_within": "20s"}});
        let locations = Locations::serving(RULES, [6, 6], Calls::AtOnce, settings).await;
        locations
            .london
            .servers
            .alter(&|settings| settings.faults = FaultPlan::parse("no_return=all").unwrap());

        for name in locations.amsterdam.names.iter().zip(&locations.london.names).flat_map(<[_; 2]>::from) {
            locations.site.order(&format!("reprovision {name}")).await;
            sleep(2 * SOON).await;
        }

        assert_eq!((locations.locked_out(), renewed(&locations.amsterdam)), (4, 4));
        assert!(locations.hold().await.contains("4 servers did not serve again"));
    });
}

#[test]
fn held_servers_wait_in_provisioning_mode_instead_of_expiring() {
    simulate(async {
        let settings =
            json!({"server_jwt_validity": "20m", "staging": {"canary": 2, "confirm_within": "20s"}});
        let locations = Locations::serving(RULES, [1, 5], Calls::WhenDue, settings).await;
        locations.set_broker(MISSPELT);

        sleep(Duration::from_mins(17)).await;
        assert_eq!((locations.locked_out(), locations.london.serving()), (2, 3));

        locations.london.reaches(Duration::from_secs(140), ServerPhase::Provisioning, 3).await;
        sleep(4 * SOON).await;
        assert_eq!(locations.locked_out(), 2);

        locations.set_broker(BROKER);
        are_renewed(&locations.london, 3).await;
    });
}
