//! A machine can't cause its own put-back, unless it proves the host key of the called server.

use std::fs;
use std::time::Duration;

use quartermaster_emulator::emulate::FaultPlan;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::rollback::{call, stays_out};
use super::site::{PLAIN, Site};
use super::wait::{SOON, until};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::rules::BROKER;
use crate::stage::{Dialler, Stage as _};

const HELPER: Layout = Layout { rolls_back: true, has_certificates: true, ..PLAIN };
const RULES: Layout = Layout { has_rules: true, ..HELPER };

const BY_NAME: &str = "{names: ['*.example.net']}";
const WITH_ROLE: &str = "{names: ['*.example.net'], configuration: {role: '${server.facts.role}'}}";
const ONLY_WEB: &str = r#"{names: ['*.example.net'], when: '${server.facts.role == "web"}'}"#;

/// The evidence appears after the first cycle has ended.
const SLOW_SCRIPT: Option<Duration> = Some(Duration::from_secs(1));
const TWO_MINUTES: Duration = Duration::from_mins(2);

fn with_rule(layout: Layout, rule: &str) -> Site {
    let site = Site::of(layout);
    let all = format!("{{configuration: {{plugin.choria.middleware_hosts: '{BROKER}'}}}}");
    site.files.write("rules.yaml", &format!("all: {all}\nrules: [{rule}]\n"));
    site
}

/// The step before `configure` reads the fact `role`.
fn with_step(layout: Layout) -> Site {
    let mut site = with_rule(Layout { has_steps: true, ..layout }, BY_NAME);
    site.files.settings["steps"]["before"][0]["attrs"]["line"] = json!("${server.facts.role}");
    site
}

async fn serve(site: &mut Site, attestation: Option<Duration>) -> Fleet {
    site.files.name_attestation_in_image();
    site.start(0).await;
    // A cycle would wait for the first census.
    sleep(SOON).await;

    let fleet = site.servers_with("web", 1, |settings| settings.attestation = attestation).await;
    site.counts(0, "serving", 1).await;
    sleep(SOON).await;
    fleet
}

async fn call_with_facts(site: &Site, fleet: &Fleet, facts: &Value) {
    fleet.servers.alter(&|settings| settings.facts = facts.to_string());
    call(site, fleet, "", "").await;
}

async fn is_rolled_back(site: &Site, fleet: &Fleet) {
    fleet.serves_after(TWO_MINUTES, 2).await;
    site.shows(SOON, 0, "/outlook/reasons/0/reason", "put_back").await;
}

async fn large_facts_stay_out(mut site: Site) {
    let fleet = serve(&mut site, None).await;
    fleet.servers.alter(&|settings| settings.faults = FaultPlan::parse("facts=2MiB").unwrap());

    call(&site, &fleet, "", "").await;
    stays_out(&fleet).await;
}

#[test]
fn unreadable_facts_skip_no_helper() {
    simulate(async { large_facts_stay_out(Site::of(HELPER)).await });
}

#[test]
fn unreadable_facts_skip_no_rule_slow() {
    simulate(async { large_facts_stay_out(with_rule(RULES, ONLY_WEB)).await });
}

#[test]
fn unreadable_facts_skip_no_step_slow() {
    simulate(async { large_facts_stay_out(with_step(RULES)).await });
}

async fn changed_facts_need_the_key(mut site: Site, facts: Value, attestation: Option<Duration>) {
    let fleet = serve(&mut site, attestation).await;
    call_with_facts(&site, &fleet, &facts).await;

    if attestation.is_some() { is_rolled_back(&site, &fleet).await } else { stays_out(&fleet).await }
}

#[test]
fn missing_fact_of_a_rule_stays_out() {
    simulate(async { changed_facts_need_the_key(with_rule(RULES, WITH_ROLE), json!({}), None).await });
}

#[test]
fn host_key_excuses_a_missing_fact() {
    simulate(async { changed_facts_need_the_key(with_rule(RULES, WITH_ROLE), json!({}), SLOW_SCRIPT).await });
}

#[test]
fn missing_fact_of_a_step_stays_out() {
    simulate(async { changed_facts_need_the_key(with_step(HELPER), json!({}), None).await });
}

#[test]
fn host_key_excuses_a_failed_step() {
    simulate(async { changed_facts_need_the_key(with_step(HELPER), json!({}), SLOW_SCRIPT).await });
}

#[test]
fn server_that_no_rule_matches_is_rolled_back_with_its_key() {
    simulate(async {
        changed_facts_need_the_key(with_rule(RULES, ONLY_WEB), json!({"role": "db"}), SLOW_SCRIPT).await;
    });
}

#[test]
fn other_host_key_excuses_nothing() {
    simulate(async {
        let mut site = with_rule(RULES, WITH_ROLE);
        let fleet = serve(&mut site, SLOW_SCRIPT).await;

        fleet.servers.alter(&|settings| settings.seed = 2);
        call_with_facts(&site, &fleet, &json!({})).await;
        stays_out(&fleet).await;
    });
}

#[test]
fn facts_that_nothing_reads_may_change() {
    simulate(async {
        let mut site = with_step(RULES);
        let fleet = serve(&mut site, None).await;

        let folder = site.files.path("steps/records");
        fs::remove_dir_all(&folder).unwrap();
        fs::write(folder, "").unwrap();
        call_with_facts(&site, &fleet, &json!({"role": "web", "cores": 64})).await;
        is_rolled_back(&site, &fleet).await;
    });
}

#[test]
fn machine_that_makes_the_helper_fail_stays_out() {
    simulate(async {
        let mut site = Site::of(HELPER);
        let fleet = serve(&mut site, None).await;

        fleet.servers.alter(&|settings| settings.facts = json!({"serial": "SN-9999"}).to_string());
        call(&site, &fleet, "exit 1", "").await;
        stays_out(&fleet).await;
    });
}

#[test]
fn other_provisioning_jwt_gets_no_rollback_from_a_helper() {
    simulate(async {
        let mut site = Site::of(HELPER);
        let fleet = serve(&mut site, None).await;

        let network = site.files.network_for(86_400, &site.stage.urls(Dialler::Anybody));
        fleet.servers.alter(&|settings| settings.network = network.clone());
        call(&site, &fleet, "exit 1", "").await;
        stays_out(&fleet).await;
    });
}

#[test]
fn bound_server_with_unreadable_facts_is_rolled_back() {
    simulate(async {
        let mut site = with_rule(RULES, BY_NAME);
        let fleet = serve(&mut site, Some(Duration::ZERO)).await;
        fleet.servers.alter(&|settings| settings.faults = FaultPlan::parse("facts=2MiB").unwrap());

        call(&site, &fleet, "", "").await;
        is_rolled_back(&site, &fleet).await;
    });
}

#[test]
fn rollback_records_no_new_key() {
    simulate(async {
        let mut site = Site::of(HELPER);
        let fleet = serve(&mut site, None).await;

        fleet.servers.alter(&|settings| settings.attestation = SLOW_SCRIPT);
        call(&site, &fleet, "exit 1", "").await;
        is_rolled_back(&site, &fleet).await;
        assert_eq!(site.host(0, WEB1).await["proven_key"], Value::Null);
    });
}

/// Returns what `host` says after a first provisioning, which must not have waited.
async fn first_provisioning(attestation: Option<Duration>) -> String {
    let mut site = with_rule(RULES, BY_NAME);
    let _fleet = serve(&mut site, attestation).await;

    let host = site.host(0, WEB1).await;
    assert!(host["history"][0]["took_ms"].as_u64().unwrap() < 700, "{host}");
    assert_eq!(host["proven_key"].is_string(), attestation.is_some(), "{host}");
    site.command(&format!("host {WEB1}")).await.out
}

#[test]
fn first_key_is_proven_without_waiting() {
    simulate(async {
        let said = first_provisioning(SLOW_SCRIPT).await;
        assert!(said.contains("has the verified SSH host key SHA256:"), "{said}");
    });
}

#[test]
fn machine_without_attestation_does_not_wait() {
    simulate(async {
        let said = first_provisioning(None).await;
        assert!(
            said.contains("no verified SSH host key") && said.contains("Install quartermaster-evidence"),
            "{said}"
        );
    });
}

/// The lines of `status` about limited rollback. The health summary must be good.
async fn rollback_advice(site: &Site) -> Vec<String> {
    sleep(SOON).await;
    let said = site.command("status").await.out;

    assert!(said.contains("verdict: ✓"), "{said}");
    said.lines().filter(|line| line.contains("host key")).map(str::to_owned).collect()
}

#[test]
fn status_counts_servers_without_a_host_key_until_they_are_fixed() {
    simulate(async {
        let mut site = with_rule(RULES, BY_NAME);
        let fleet = serve(&mut site, None).await;
        let _attested = site.servers_with("db", 2, |settings| settings.attestation = SLOW_SCRIPT).await;
        site.counts(0, "serving", 3).await;

        let [advice] = rollback_advice(&site).await.try_into().unwrap();
        assert!(advice.starts_with("advice: rollback is limited for 1 server without"), "{advice}");

        fleet.servers.alter(&|settings| settings.attestation = SLOW_SCRIPT);
        let fix = advice.split('`').nth(1).unwrap().strip_prefix("quartermaster ").unwrap();
        assert_eq!(site.command(&format!("{fix} --wait")).await.code, 0, "{fix}");
        assert_eq!(rollback_advice(&site).await, [""; 0]);
    });
}

#[test]
fn status_ignores_host_keys_where_nothing_is_rolled_back() {
    simulate(async {
        let mut site = with_rule(RULES, BY_NAME);
        let _fleet = serve(&mut site, None).await;
        assert_eq!(rollback_advice(&site).await.len(), 1);

        // The first server still has its stored configuration.
        site.files.settings["renewal"] = json!({"enabled": true, "put_back": false});
        site.restart(0).await;
        let _later = site.servers("db", 1).await;
        site.counts(0, "serving", 2).await;
        assert_eq!(rollback_advice(&site).await, [""; 0]);

        // The second server has none, so a host key would not help it.
        site.files.settings["renewal"]["put_back"] = json!(true);
        site.restart(0).await;
        let [advice] = rollback_advice(&site).await.try_into().unwrap();
        assert!(advice.contains("for 1 server without") && advice.contains(WEB1), "{advice}");
    });
}

/// web1.example.net is called, and a machine with this seed appears as web1. Returns the notes on both names.
async fn return_without_domain(seed: Option<u64>) -> [String; 2] {
    let mut site = with_rule(RULES, BY_NAME);
    let fleet = serve(&mut site, SLOW_SCRIPT).await;
    call(&site, &fleet, "", "").await;
    fleet.power_off(WEB1);

    let renamed = site
        .servers_with("web", 1, |settings| {
            "web{}".clone_into(&mut settings.identity_format);
            settings.attestation = Some(Duration::ZERO);
            settings.powered_off = true;
            settings.seed = seed.unwrap_or(settings.seed);
        })
        .await;
    renamed.power_on("web1");

    until(SOON, "it is deferred", async || site.host(0, "web1").await["now"]["state"] == "deferred").await;
    let notes =
        [site.host(0, WEB1).await, site.host(0, "web1").await].map(|host| host["now"]["note"].to_string());

    sleep(TWO_MINUTES).await;
    assert_eq!(renamed.servers.record("web1").configures, 0);
    notes
}

#[test]
fn renamed_machine_is_named_and_gets_nothing() {
    simulate(async {
        let [old, new] = return_without_domain(None).await;
        assert!(
            old.contains("came back under the name web1;") && old.contains("forget web1.example.net"),
            "{old}"
        );
        assert!(new.contains("no rule matches") && new.contains("missing server web1.example.net"), "{new}");
    });
}

#[test]
fn other_machine_is_not_the_missing_server() {
    simulate(async {
        let [old, new] = return_without_domain(Some(2)).await;
        assert!(!old.contains("came back under the name") && !new.contains("missing server"), "{old} {new}");
    });
}
