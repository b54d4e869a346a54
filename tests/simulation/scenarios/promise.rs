//! "Can be renewed" needs evidence, and the question that gets it does nothing else.

use std::time::Duration;

use quartermaster_emulator::emulate::FaultPlan;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site};
use super::steps::renew;
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::files::merge;
use crate::stage::{Dialler, Stage as _};

const RULES: Layout = Layout { has_rules: true, rolls_back: true, ..PLAIN };
const DAY: i64 = 86_400;

/// Its tokens last for 100 days.
fn site(layout: Layout, settings: Value) -> Site {
    let mut site = Site::of(layout);
    site.files.settings["server_jwt_validity"] = json!("2400h");
    merge(&mut site.files.settings, settings);
    site
}

fn set_faults(fleet: &Fleet, faults: &str) {
    fleet.servers.alter(&|settings| settings.faults = FaultPlan::parse(faults).unwrap());
}

fn resets(fleet: &Fleet) -> u32 {
    fleet.records().map(|record| record.resets).sum()
}

fn was_asked(fleet: &Fleet) -> bool {
    fleet.records().any(|record| record.last_action.as_deref() == Some("reprovision"))
}

async fn promises(site: &Site, instance: usize) -> bool {
    site.status(instance).await["verdict"]["headline"].as_str().unwrap().contains("ready for renewal")
}

async fn condition(site: &Site, kind: &str) -> Value {
    let host = site.host(0, WEB1).await;
    host["conditions"]
        .as_array()
        .unwrap()
        .iter()
        .find(|condition| condition["kind"] == kind)
        .cloned()
        .unwrap_or_default()
}

/// Waits for this condition, which decides the promise.
async fn becomes(site: &Site, kind: &str, status: &str, reason: &str) {
    let look = async || {
        let found = condition(site, kind).await;
        json!([found["status"], found["reason"]])
    };
    until_equal(2 * SOON, kind, json!([status, reason]), look).await;

    sleep(SOON).await;
    assert_eq!(promises(site, 0).await, status == "true", "{}", site.status(0).await["verdict"]);
    if status == "unknown" {
        assert_eq!(site.command("status --fail-on bad").await.code, 0);
        assert_eq!(site.status(0).await["verdict"]["is_good"], true);
    }
}

async fn follow_fix(site: &Site, kind: &str) {
    let found = condition(site, kind).await;
    let (_, command) = found["remedy"].as_str().unwrap().rsplit_once("quartermaster ").unwrap();
    assert_eq!(site.command(command).await.code, 0, "{command}");
}

#[test]
fn three_answers_are_told_apart_and_restart_nobody() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        let fleet = site.serve(1).await;
        becomes(&site, "obeys", "true", "answered").await;
        assert!(
            site.command(&format!("host {WEB1}"))
                .await
                .out
                .contains("yes     Accepts reprovision requests: passed the authorization check (20")
        );

        for (fault, status, reason, code) in [
            ("denies_calls=all", "false", "would_refuse", 1),
            ("silence/reprovision=all", "unknown", "no_answer", 0),
        ] {
            set_faults(&fleet, fault);
            assert_eq!(site.command("diff --exit-code").await.code, code);
            becomes(&site, "obeys", status, reason).await;

            set_faults(&fleet, "");
            follow_fix(&site, "obeys").await;
            becomes(&site, "obeys", "true", "answered").await;
        }
        assert_eq!(resets(&fleet), 0);
    });
}

#[test]
fn edited_policy_shows_after_about_a_day_slow() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        let fleet = site.serve(1).await;
        becomes(&site, "obeys", "true", "answered").await;
        set_faults(&fleet, "denies_calls=all");

        for (hours, status, reason) in [(19, "true", "answered"), (9, "false", "would_refuse")] {
            site.stop(0).await;
            sleep(Duration::from_hours(hours)).await;
            site.start(0).await;
            becomes(&site, "obeys", status, reason).await;
        }
    });
}

#[test]
fn refusal_fails_the_wait_unless_forced_and_holds_no_call() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        let fleet = site.serve(1).await;

        for (round, option, code) in [(1, "", 1), (2, "--force", 0)] {
            set_faults(&fleet, "");
            let edit = async {
                until(SOON, "the call", async || resets(&fleet) == round).await;
                set_faults(&fleet, "denies_calls=all");
            };
            let line = format!("reprovision {WEB1} --wait --reason test {option}");
            let (waited, ()) = tokio::join!(site.command(&line), edit);

            assert_eq!(waited.code, code, "{waited:?}");
            becomes(&site, "obeys", "false", "would_refuse").await;
            assert_eq!(site.status(0).await["rollout"]["renewal_held"], Value::Null);
        }
    });
}

#[test]
fn sent_policy_is_the_attestation_where_nobody_is_asked() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        site.start(0).await;
        let old = site.servers_with("web", 1, |settings| settings.version = "0.28.0".to_owned()).await;
        site.counts(0, "serving", 1).await;
        site.command("diff").await;
        becomes(&site, "obeys", "true", "sent_policy").await;

        site.files.settings["renewal"]["ask_servers"] = json!(false);
        site.restart(0).await;
        let new = site.servers("db", 1).await;
        site.counts(0, "serving", 2).await;
        becomes(&site, "obeys", "true", "sent_policy").await;
        assert!(!was_asked(&old) && !was_asked(&new));
    });
}

#[test]
fn own_policy_is_unknown_until_the_pause_ends() {
    simulate(async {
        let mut site =
            site(Layout { has_dry_runs: true, ..PLAIN }, json!({"renewal": {"ask_servers": false}}));
        let fleet = site.serve(1).await;
        becomes(&site, "obeys", "unknown", "not_observed").await;

        site.order("pause").await;
        site.files.settings["renewal"]["ask_servers"] = json!(true);
        site.stop(0).await;
        site.launch(0);
        sleep(SOON).await;
        site.command("diff").await;
        assert!(!was_asked(&fleet));

        site.order("resume").await;
        follow_fix(&site, "obeys").await;
        becomes(&site, "obeys", "true", "answered").await;
        assert!(was_asked(&fleet));
    });
}

#[test]
fn nobody_is_asked_during_an_automatic_pause() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        let fleet = site.serve(1).await;
        becomes(&site, "obeys", "true", "answered").await;

        site.servers_with("db", 10, |settings| settings.faults = FaultPlan::parse("no_return=all").unwrap())
            .await;
        site.shows(LATER, 0, "/run_state/paused/who", "staged provisioning").await;

        set_faults(&fleet, "denies_calls=all");
        site.command("diff").await;
        sleep(SOON).await;
        assert_eq!(condition(&site, "obeys").await["reason"], "answered");
    });
}

#[test]
fn server_that_obeys_the_authorization_check_ends_all_asking() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        site.start(0).await;
        let fleet = site.servers("web", 5).await;
        set_faults(&fleet, "ignores_arguments=all");
        fleet.serves_after(LATER, 6).await;

        sleep(SOON).await;
        site.restart(0).await;
        site.command("diff").await;
        sleep(SOON).await;
        site.warns(SOON, 0, "treated one as a real reprovision request").await;
        assert_eq!(resets(&fleet), 1);
    });
}

#[test]
fn all_instances_know_the_answer() {
    simulate(async {
        let mut site = site(Layout { mode: "shared", ..RULES }, json!({}));
        site.share(2).await;
        let fleet = site.servers("web", 3).await;
        until(2 * SOON, "the promise", async || promises(&site, 0).await && promises(&site, 1).await).await;

        set_faults(&fleet, "denies_calls=all");
        site.command("diff").await;
        for instance in 0..2 {
            site.shows(SOON, instance, "/outlook/would_fail", 3).await;
        }
    });
}

#[test]
fn distant_end_of_a_provisioning_jwt_is_an_obstacle() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        site.start(0).await;
        let ending = site.files.network_for(2 * DAY, &site.stage.urls(Dialler::Anybody));
        let fleet = site.servers_with("web", 1, |settings| settings.network = ending).await;
        site.counts(0, "serving", 1).await;
        becomes(&site, "returns", "false", "provisioning_jwt").await;

        let lasting = site.files.network(&site.stage.urls(Dialler::Anybody));
        fleet.servers.alter(&|settings| settings.network = lasting.clone());
        follow_fix(&site, "returns").await;
        becomes(&site, "returns", "true", "rehearsed").await;
    });
}

#[test]
fn ending_signer_refuses_no_first_call() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        site.files.write_signer(90 * DAY);
        let fleet = site.serve(1).await;
        becomes(&site, "signed", "false", "gains_no_time").await;

        site.lose_disk(0);
        site.start(0).await;
        site.counts(0, "serving", 1).await;
        let said = site.order("reprovision --expiry-unknown --wait").await;
        assert!(said.contains("reprovisioning replaces all action policies"), "{said}");
        assert_eq!(fleet.configures(), 2);

        site.files.write_signer(900 * DAY);
        becomes(&site, "signed", "true", "rehearsed").await;
    });
}

/// Its certificates last for 100 days, and are renewed after 20 to 30 % of their life.
fn site_with_certificates() -> Site {
    let settings = json!({"server_jwt_validity": null, "certificates": {"validity": "2400h"}});
    site(Layout { has_certificates: true, ..RULES }, settings)
}

#[test]
fn ending_login_is_an_obstacle_until_it_is_renewed() {
    simulate(async {
        let mut site = site_with_certificates();
        site.files.write_login(15 * DAY);
        let _fleet = site.serve(1).await;
        becomes(&site, "signed", "false", "login_ends").await;

        site.files.write_login(900 * DAY);
        becomes(&site, "signed", "true", "rehearsed").await;
    });
}

#[test]
fn ending_ca_is_an_obstacle_until_it_is_replaced() {
    simulate(async {
        let mut site = site_with_certificates();
        site.files.write_signer(90 * DAY);
        let _fleet = site.serve(1).await;
        becomes(&site, "signed", "false", "gains_no_time").await;

        // A rotation replaces the CA, and then calls the servers.
        site.files.write_signer(900 * DAY);
        sleep(2 * SOON).await;
        renew(&site).await;
        becomes(&site, "signed", "true", "rehearsed").await;
    });
}

#[test]
fn foreseen_shutdown_is_an_obstacle_until_it_is_corrected() {
    simulate(async {
        let mut site = site(Layout { has_dry_runs: true, ..PLAIN }, json!({}));
        let fleet = site.serve(1).await;
        site.set_helper_line(r#"echo '{"shutdown": true}'; exit"#);
        becomes(&site, "decided", "false", "shuts_down").await;

        site.set_helper_line("");
        follow_fix(&site, "decided").await;
        becomes(&site, "decided", "true", "rehearsed").await;
        assert_eq!(resets(&fleet), 0);
    });
}

#[test]
fn refusal_outlasts_the_authorization_check_until_the_next_renewal() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        let fleet = site.serve(1).await;
        set_faults(&fleet, "denies_calls=all");
        site.command("diff").await;
        becomes(&site, "obeys", "false", "would_refuse").await;

        site.files.settings["renewal"]["ask_servers"] = json!(false);
        site.restart(0).await;
        becomes(&site, "obeys", "unknown", "did_not_agree").await;

        fleet.servers.alter(&|settings| settings.faults = FaultPlan::default());
        follow_fix(&site, "obeys").await;
        becomes(&site, "obeys", "true", "sent_policy").await;
    });
}

#[test]
fn failing_step_shows_without_dry_runs() {
    simulate(async {
        let mut site = site(Layout { has_steps: true, ..PLAIN }, json!({}));
        let steps = &mut site.files.settings["steps"];
        steps["before"][0]["once"] = json!(true);
        steps["after"][0]["once"] = json!(false);
        steps["after"][0]["attrs"]["line"] = json!("changed: ${steps.records.changed}");
        let fleet = site.serve(1).await;

        becomes(&site, "steps", "false", "step_fails").await;
        assert_eq!(site.command("reprovision --all --wait --reason test").await.code, 1);
        assert_eq!(resets(&fleet), 0);
    });
}

#[test]
fn requested_shutdown_is_an_obstacle() {
    simulate(async {
        let mut site = site(Layout { has_dry_runs: true, ..PLAIN }, json!({}));
        let _fleet = site.serve(1).await;
        site.set_helper_line(r#"echo '{"shutdown": true}'; exit"#);
        site.command("diff").await;

        // The request stays open, because no server is called during a pause.
        site.order("pause").await;
        site.order(&format!("reprovision {WEB1}")).await;
        site.shows(SOON, 0, "/outlook/gaps/0/condition/reason", "shuts_down").await;
    });
}

#[test]
fn server_that_is_rolled_back_with_an_early_version_is_not_asked() {
    simulate(async {
        let mut site = site(Layout { has_dry_runs: true, rolls_back: true, ..PLAIN }, json!({}));
        let fleet = site.serve(1).await;
        becomes(&site, "obeys", "true", "answered").await;

        site.set_helper_line("case $request in *dry_run*) ;; *) exit 1 ;; esac");
        fleet.servers.alter(&|settings| settings.version = "0.28.0".to_owned());
        site.command("reprovision --all --wait --reason test").await;
        site.order("reprovision --cancel").await;
        fleet.serves_after(SOON, 2).await;

        site.command("diff").await;
        sleep(SOON).await;
        assert_eq!(condition(&site, "obeys").await["reason"], "not_observed");
    });
}

#[test]
fn rollback_stays_an_obstacle_without_a_request() {
    simulate(async {
        let mut site = site(Layout { has_dry_runs: true, rolls_back: true, ..PLAIN }, json!({}));
        let _fleet = site.serve(1).await;
        site.set_helper_line("case $request in *dry_run*) ;; *) exit 1 ;; esac");
        site.command("reprovision --all --wait --reason test").await;
        site.order("reprovision --cancel").await;
        sleep(LATER).await;
        becomes(&site, "last_attempt", "false", "put_back").await;

        site.set_helper_line("");
        renew(&site).await;
        becomes(&site, "last_attempt", "true", "confirmed").await;
    });
}

#[test]
fn reply_without_our_policy_holds_the_call() {
    simulate(async {
        let mut site = site(RULES, json!({}));
        let fleet = site.serve(1).await;
        let mut rules: Value =
            serde_json::from_slice(&std::fs::read(site.files.path("rules.yaml")).unwrap()).unwrap();
        rules["all"]["action_policies"] =
            json!({"choria_provision.policy": null, "rpcutil.policy": "deny * * * *"});
        site.files.write("rules.yaml", &rules.to_string());

        becomes(&site, "decided", "false", "reply_unfit").await;
        assert!(site.command("diff").await.err.contains("line 1 of `rpcutil.policy` is skipped"));
        assert_eq!(site.command("reprovision --all --wait --reason test").await.code, 1);
        assert_eq!(resets(&fleet), 0);

        site.order("reprovision --all --force --wait").await;
        assert_eq!(fleet.servers.policy(WEB1, "choria_provision.policy"), None);
        becomes(&site, "obeys", "false", "caller_denied").await;

        // The server knows better than the policy that it was sent.
        site.files.change_rules(|_| ());
        set_faults(&fleet, "allows_calls=all");
        site.command("diff").await;
        becomes(&site, "obeys", "true", "answered").await;
        renew(&site).await;
    });
}
