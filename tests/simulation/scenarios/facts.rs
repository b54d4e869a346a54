//! Preflight checks use the current facts of running servers, and fall back on the stored ones.

use std::time::Duration;

use quartermaster_emulator::emulate::{FaultPlan, ServerPhase};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::files::merge;

const RULES: Layout = Layout { has_rules: true, ..PLAIN };
const HELPER: Layout = Layout { has_dry_runs: true, ..PLAIN };
const GRANTED: &str = "allow\t*\tinventory\t*\t*\n";
const DENIED: &str = "allow\tchoria=admin\t*\t*\t*\n";
const ONLY_EL8: &str = r#"${server.facts.os == "el8"}"#;
/// Longer than the time until the facts of a blocked server are fetched again.
const REFETCHED: Duration = Duration::from_mins(2);

/// Its tokens last for 100 days, so no renewal is due.
fn site(layout: Layout) -> Site {
    let mut site = Site::of(layout);
    site.files.settings["server_jwt_validity"] = json!("2400h");
    site
}

fn write_rules(site: &Site, policy: &str, rules: &Value) {
    let mut file: Value = serde_json::from_str(&site.files.rules.rules()).unwrap();
    file["lookup"] = Value::Null;
    let all = json!({
        "configuration": {"plugin.choria.middleware_hosts": crate::month::rules::BROKER},
        "ca": site.files.rules.ca,
        "action_policies": {"rpcutil.policy": policy},
    });
    merge(&mut file, json!({"all": all, "rules": rules}));
    site.files.write("rules.yaml", &file.to_string());
}

fn site_for_el8(policy: &str) -> Site {
    let site = site(RULES);
    write_rules(&site, policy, &json!([{"names": ["*.example.net"], "when": ONLY_EL8}]));
    site
}

/// Starts servers with the fact `os: el8`, and waits until this many serve in all.
async fn el8_servers(site: &mut Site, prefix: &str, count: usize, total: usize) -> Fleet {
    let fleet =
        site.servers_with(prefix, count, |settings| r#"{"os":"el8"}"#.clone_into(&mut settings.facts)).await;
    site.shows(LATER, 0, "/fleet/serving", total).await;
    fleet
}

async fn serve_el8(site: &mut Site) -> Fleet {
    site.start(0).await;
    let fleet = el8_servers(site, "web", 1, 1).await;
    site.shows(SOON, 0, "/outlook/same", 1).await;
    fleet
}

fn set_facts(fleet: &Fleet, facts: &Value) {
    fleet.servers.alter(&|settings| settings.facts = facts.to_string());
}

fn resets(fleet: &Fleet) -> u32 {
    fleet.records().map(|record| record.resets).sum()
}

async fn reason(site: &Site) -> Value {
    site.host(0, WEB1).await["rehearsal"]["reason"].clone()
}

async fn condition(site: &Site, kind: &str) -> String {
    let host = site.host(0, WEB1).await;
    let found = host["conditions"].as_array().unwrap().iter().find(|condition| condition["kind"] == kind);
    found.unwrap()["detail"].as_str().unwrap().to_owned()
}

fn today() -> String {
    quartermaster_common::clock::rfc3339(quartermaster_common::clock::now().seconds())[..10].to_owned()
}

#[test]
fn changed_facts_block_until_they_are_corrected() {
    simulate(async {
        let mut site = site_for_el8(GRANTED);
        let fleet = serve_el8(&mut site).await;

        set_facts(&fleet, &json!({"os": "el9"}));
        let output = site.command("reprovision --all --wait --reason test").await;
        assert!(
            output.code == 1 && format!("{output:?}").contains("the server's facts have changed"),
            "{output:?}"
        );

        // Neither samples nor the sweep after an unrelated edit go back to the stored facts.
        write_rules(
            &site,
            GRANTED,
            &json!([{"names": ["*.example.net"], "when": ONLY_EL8}, {"names": ["x"]}]),
        );
        for _ in 0..120 {
            sleep(Duration::from_secs(5)).await;
            assert_eq!(reason(&site).await, "facts_changed");
        }
        let health_summary = site.status(0).await["verdict"].to_string();
        assert!(
            !health_summary.contains("ready for renewal") && health_summary.contains("facts"),
            "{health_summary}"
        );
        assert_eq!(resets(&fleet), 0);

        set_facts(&fleet, &json!({"os": "el8"}));
        fleet.serves_after(REFETCHED, 2).await;
    });
}

#[test]
fn diff_fetches_facts_and_corrected_rules_unblock() {
    simulate(async {
        let mut site = site_for_el8(GRANTED);
        let fleet = serve_el8(&mut site).await;

        set_facts(&fleet, &json!({"os": "el9"}));
        let output = site.command("diff --exit-code").await;
        assert!(output.code == 1 && output.out.contains("the server's facts have changed"), "{output:?}");

        // A lost reply doesn't undo what is known.
        fleet.servers.alter(&|settings| settings.faults = FaultPlan::parse("silence/inventory=all").unwrap());
        sleep(2 * REFETCHED).await;
        assert_eq!(site.command("diff --exit-code").await.code, 1);

        write_rules(&site, GRANTED, &json!([{"names": ["*"], "when": r#"${server.facts.os == "el9"}"#}]));
        until_equal(SOON, "the reason", Value::Null, async || reason(&site).await).await;
    });
}

#[test]
fn current_facts_are_never_stored() {
    simulate(async {
        let mut site = site_for_el8(GRANTED);
        site.files.settings["facts_key_file"] = json!(site.files.path("shared.key"));
        let fleet = serve_el8(&mut site).await;

        set_facts(&fleet, &json!({"os": "el9"}));
        assert_eq!(site.command("diff --exit-code").await.code, 1);

        // With `--rules`, the command checks the snapshot that the instance has stored.
        let with_stored = format!("diff --exit-code --rules {}", site.files.path("rules.yaml").display());
        let output = site.command(&with_stored).await;
        assert!(output.out.contains("1 server") && !output.out.contains("deferred"), "{output:?}");
        site.restart(0).await;
        site.shows(SOON, 0, "/outlook/same", 1).await;

        assert_eq!(site.command("reprovision --all --wait --reason test").await.code, 1);
        assert_eq!(resets(&fleet), 0);
    });
}

#[test]
fn new_fact_lets_a_step_pass() {
    simulate(async {
        let mut site = site(Layout { has_steps: true, ..PLAIN });
        let fleet = serve_with_helper(&mut site).await;

        set_facts(&fleet, &json!({"rack": "r12"}));
        site.files.settings["steps"]["before"][0]["attrs"]["line"] = json!("${server.facts.rack}");
        site.restart(0).await;
        site.order("reprovision --all --wait").await;

        let written = std::fs::read_to_string(site.files.path(&format!("steps/records/{WEB1}"))).unwrap();
        assert!(written.contains("r12"), "{written}");
    });
}

async fn serve_with_helper(site: &mut Site) -> Fleet {
    site.start(0).await;
    el8_servers(site, "web", 1, 1).await
}

#[test]
fn failure_on_stored_facts_says_so() {
    simulate(async {
        let mut site = site_for_el8(DENIED);
        let provisioned = today();
        let fleet = serve_el8(&mut site).await;
        site.stop(0).await;
        sleep(Duration::from_hours(48)).await;

        set_facts(&fleet, &json!({"os": "el9"}));
        let for_el9 = json!([{"names": ["*.example.net"], "when": r#"${server.facts.os == "el9"}"#}]);
        write_rules(&site, DENIED, &for_el9);
        site.start(0).await;

        let output = site.command(&format!("diff {WEB1}")).await;
        assert!(output.out.contains("stored facts") && output.out.contains("--force"), "{output:?}");
        assert!(output.err.contains(&format!("stored facts of {provisioned}")), "{output:?}");
        assert_eq!(reason(&site).await, "would_defer");

        let decided = condition(&site, "decided").await;
        assert!(decided.contains(&provisioned) && decided.contains("--force"), "{decided}");
        site.order("reprovision --all --force --wait").await;
    });
}

#[test]
fn host_shows_the_date_of_what_it_has_checked() {
    simulate(async {
        let mut site = site_for_el8(GRANTED);
        let provisioned = today();
        let _fleet = serve_el8(&mut site).await;
        site.stop(0).await;
        sleep(Duration::from_hours(48)).await;
        site.start(0).await;
        site.shows(SOON, 0, "/outlook/same", 1).await;

        let stored_facts = format!("stored facts as of {provisioned}");
        assert!(condition(&site, "decided").await.contains(&stored_facts));

        assert_eq!(site.command("diff --exit-code").await.code, 0);
        let decided = condition(&site, "decided").await;
        assert!(decided.contains(&today()) && !decided.contains("stored"), "{decided}");
        let returns = condition(&site, "returns").await;
        assert!(returns.contains(&format!("provisioning.jwt as of {provisioned}")), "{returns}");
    });
}

/// The time that it takes to renew ten servers at a high rate.
async fn renewal_time(site: &Site, prefix: &str) -> Duration {
    let began = Instant::now();
    site.order(&format!("reprovision '{prefix}*' --wait")).await;
    began.elapsed()
}

#[test]
fn refusal_and_silence_delay_no_renewal() {
    simulate(async {
        let mut site = site(RULES);
        site.files.settings["renewal"]["rate"] = json!(6000);
        let rules = json!([
            {"names": ["first*", "plain*"]},
            {"names": ["denying*"], "when": ONLY_EL8, "action_policies": {"rpcutil.policy": DENIED}},
            {"names": ["late*"], "when": ONLY_EL8},
        ]);
        write_rules(&site, GRANTED, &rules);
        site.start(0).await;

        let mut fleets = Vec::new();
        for (number, prefix) in (1..).zip(["first", "plain", "denying", "late"]) {
            let fleet = el8_servers(&mut site, prefix, 10, 10 * number).await;
            fleet.servers.alter(&|settings| settings.restart_delay = Some(Duration::from_secs(2)));
            fleets.push(fleet);
        }
        fleets[3]
            .servers
            .alter(&|settings| settings.faults = FaultPlan::parse("late:3s/inventory=all").unwrap());

        // The first group ends the slow start.
        renewal_time(&site, "first").await;
        let without_facts = renewal_time(&site, "plain").await;
        let denying = renewal_time(&site, "denying").await;
        let late = renewal_time(&site, "late").await;

        assert!(denying < without_facts + Duration::from_secs(3), "{denying:?}, {without_facts:?}");
        // These servers are also late in their cycles. Waiting for each in turn would take 20 seconds.
        assert!(late < without_facts + Duration::from_secs(15), "{late:?}, {without_facts:?}");
        assert!(fleets.iter().all(|fleet| fleet.configures() == 20));
    });
}

#[test]
fn facts_are_not_requested_unless_something_reads_them() {
    simulate(async {
        let mut site = site(RULES);
        write_rules(&site, DENIED, &json!([{"names": ["*.example.net"]}]));
        let fleet = serve_el8(&mut site).await;
        let is_refused =
            || fleet.servers.record(WEB1).last_error.is_some_and(|error| error.contains("not authorized"));
        site.files.settings["renewal"]["ask_servers"] = json!(false);
        site.restart(0).await;

        assert_eq!(site.command("diff --exit-code").await.code, 0);
        site.order("reprovision --all --wait").await;
        assert!(!is_refused());

        write_rules(&site, DENIED, &json!([{"names": ["*.example.net"], "when": ONLY_EL8}]));
        assert_eq!(site.command("diff --exit-code").await.code, 0);
        assert!(is_refused());
    });
}

#[test]
fn facts_of_one_server_affect_no_other() {
    simulate(async {
        let mut site = site(HELPER);
        site.set_helper_line(
            r#"echo "$identity" >> "${0%/*}/runs"
            case $request in *el9*) exit 1 ;; *el10*) broker=nats://broker.example.net:4222,nats://other.example.net:4222 ;; esac"#,
        );
        let web = serve_with_helper(&mut site).await;
        let others = el8_servers(&mut site, "db", 10, 11).await;
        site.shows(LATER, 0, "/outlook/same", 11).await;
        let runs_for_others = || site.helper_runs().iter().filter(|name| name.starts_with("db")).count();

        for (os, count) in [("el10", "/outlook/outdated"), ("el9", "/outlook/would_fail")] {
            let before = runs_for_others();
            set_facts(&web, &json!({"os": os}));
            assert_eq!(site.command(&format!("diff {WEB1} --exit-code")).await.code, 1);

            // In this time, the background checks one server as a sample.
            sleep(SOON).await;
            assert!(runs_for_others() <= before + 2, "{os}");
            site.shows(SOON, 0, count, 1).await;
        }

        assert_eq!(reason(&site).await, "facts_changed");
        assert!(!site.status(0).await["verdict"].to_string().contains("the helper fails"));
        site.order("reprovision 'db*' --wait").await;
        assert_eq!((others.configures(), resets(&web)), (20, 0));

        // A helper that fails with any facts is still named.
        site.set_helper_line("exit 1");
        site.command(&format!("diff {WEB1}")).await;
        assert_eq!(reason(&site).await, "helper_fails");
    });
}

async fn is_renewed_in_an_emergency(otherwise: Value, outcome: ServerPhase) {
    let mut site = Site::of(Layout { rolls_back: true, ..RULES });
    write_rules(&site, GRANTED, &json!([{"names": ["*.example.net"], "when": ONLY_EL8}, otherwise]));
    let fleet = serve_el8(&mut site).await;
    set_facts(&fleet, &json!({"os": "el9"}));

    // Its token lasts an hour, and is due after 18 minutes at the latest.
    sleep(Duration::from_mins(40)).await;
    assert_eq!((reason(&site).await, resets(&fleet)), (json!("facts_changed"), 0));

    until(Duration::from_mins(20), "the emergency renewal", async || resets(&fleet) == 1).await;
    fleet.reaches(LATER, outcome, 1).await;
}

#[test]
fn deferral_by_current_facts_allows_emergency_renewal() {
    simulate(is_renewed_in_an_emergency(json!({"defer": "unknown system"}), ServerPhase::Provisioning));
}

#[test]
fn shutdown_by_current_facts_allows_emergency_renewal() {
    simulate(is_renewed_in_an_emergency(json!({"shutdown": true}), ServerPhase::Provisioning));
}

#[test]
fn rego_without_files_is_reported_and_not_sent() {
    simulate(async {
        let mut site = site(Layout { rolls_back: true, ..PLAIN });
        let fleet = serve_with_helper(&mut site).await;
        let helper = std::fs::read_to_string(site.files.path("helper")).unwrap();
        let with_rego = r#"printf '{"action_policies": {"a.policy": "x"}, %s "configuration": {"rpcauthprovider": "rego_policy", "#;
        site.files.write("helper", &helper.replace(r#"printf '{%s "configuration": {"#, with_rego));

        // Without dry runs, only the cycle sees the response.
        let output = site.command("reprovision --all --wait --reason test").await;
        assert!(output.code == 1 && format!("{output:?}").contains("Rego files"), "{output:?}");
        fleet.serves(LATER).await;
        assert_eq!(fleet.servers.policy(WEB1, "a.policy"), None);
    });
}
