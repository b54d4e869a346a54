//! A server that was called back gets no new reply.

use std::fs;
use std::time::Duration;

use quartermaster_emulator::emulate::{FaultPlan, ServerPhase};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON, until};
use crate::model::instance::copy_folder;
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::files::YEAR;
use crate::stage::{Dialler, Power, Stage as _};

const TOKENS: Layout = Layout { rolls_back: true, ..PLAIN };
const CERTIFICATES: Layout = Layout { has_certificates: true, ..TOKENS };
const ADMISSION: Layout = Layout { has_admission: true, ..TOKENS };

const FAIL: &str = "echo 'the database is down' >&2; exit 1";
const DEFER: &str = r#"echo '{"defer": true, "msg": "not yet"}'; exit"#;
const TWO_MINUTES: Duration = Duration::from_mins(2);

async fn serving(layout: Layout) -> (Site, Fleet) {
    let mut site = Site::of(layout);
    let fleet = serve(&mut site).await;
    (site, fleet)
}

async fn serve(site: &mut Site) -> Fleet {
    let fleet = site.serve(1).await;
    // So that new credentials would end later.
    sleep(SOON).await;
    fleet
}

/// Calls the server back while the helper runs this line.
pub(super) async fn call(site: &Site, fleet: &Fleet, line: &str, options: &str) {
    let resets = fleet.servers.record(WEB1).resets;
    site.set_helper_line(line);
    site.order(&format!("reprovision {WEB1} {options}")).await;

    until(SOON, "it is called", async || fleet.servers.record(WEB1).resets > resets).await;
}

pub(super) async fn stays_out(fleet: &Fleet) {
    let configures = fleet.configures();
    sleep(2 * TWO_MINUTES).await;

    assert_eq!((fleet.configures(), fleet.count(ServerPhase::Provisioning)), (configures, 1));
}

async fn problem(site: &Site) -> String {
    site.host(0, WEB1).await["now"]["credential"]["problem"].to_string()
}

async fn is_rolled_back_without_success(layout: Layout) {
    let (site, fleet) = serving(layout).await;
    let expires = fleet.servers.record(WEB1).expires;

    site.set_helper_line(FAIL);
    let waited = site.command(&format!("reprovision {WEB1} --wait --reason test")).await;
    assert_eq!(waited.code, 1, "{waited:?}");
    fleet.serves_after(SOON, 2).await;
    assert_eq!(fleet.servers.record(WEB1).expires, expires);

    site.shows(SOON, 0, "/outlook/reasons/0/reason", "put_back").await;
    let status = site.status(0).await;
    assert_eq!((&status["verdict"]["is_bad"], &status["rollout"]["requested"]), (&json!(true), &json!(1)));
    assert!(status["rollout"]["renewal_held"].to_string().contains("rolled back"), "{status}");
    assert!(problem(&site).await.contains("the database is down"));

    site.set_helper_line("");
    fleet.serves_after(LATER, 3).await;
    assert!(fleet.servers.record(WEB1).expires > expires);
    site.shows(SOON, 0, "/verdict/is_good", true).await;
    site.shows(SOON, 0, "/rollout/requested", 0).await;
}

#[test]
fn token_is_rolled_back() {
    simulate(is_rolled_back_without_success(TOKENS));
}

#[test]
fn certificate_is_rolled_back() {
    simulate(is_rolled_back_without_success(CERTIFICATES));
}

#[test]
fn four_attempts_are_followed_by_an_emergency_renewal_without_rollback_target() {
    simulate(async {
        let mut site = Site::of(TOKENS);
        site.files.settings["server_jwt_validity"] = json!("3h");
        let fleet = serve(&mut site).await;
        site.set_helper_line(FAIL);

        sleep(Duration::from_mins(170)).await;
        let calls = fleet.servers.reprovisions(WEB1);
        let minutes: Vec<_> = calls.windows(2).map(|pair| (pair[1].at_ms - pair[0].at_ms) / 60_000).collect();
        assert_eq!((minutes, fleet.serving()), (vec![2, 8, 32], 1));

        fleet.reaches(LATER, ServerPhase::Provisioning, 1).await;
        stays_out(&fleet).await;
    });
}

async fn facts_grow(layout: Layout) {
    let (site, fleet) = serving(layout).await;
    fleet.servers.alter(&|settings| settings.faults = FaultPlan::parse("facts=2MiB").unwrap());
    call(&site, &fleet, "", "").await;

    if layout.has_admission {
        return stays_out(&fleet).await;
    }
    fleet.serves_after(TWO_MINUTES, 2).await;
    until(SOON, "the cause", async || problem(&site).await.contains("facts may exceed")).await;
}

#[test]
fn large_facts_are_named() {
    simulate(facts_grow(Layout { has_rules: true, ..TOKENS }));
}

#[test]
fn unreadable_facts_stay_out_with_admission() {
    simulate(facts_grow(Layout { has_rules: true, ..ADMISSION }));
}

fn deny_calls(site: &Site) {
    add_policy(site, "policy default deny");
}

fn add_policy(site: &Site, text: &str) {
    let policy = format!(r#""action_policies": {}, "#, json!({"choria_provision.policy": text}));
    let members = fs::read_to_string(site.files.path("certificates")).unwrap();
    site.files.write("certificates", &format!("{policy}{members}"));
}

#[test]
fn reply_that_locks_us_out_needs_force() {
    simulate(async {
        let (site, fleet) = serving(TOKENS).await;
        deny_calls(&site);

        call(&site, &fleet, "", "").await;
        fleet.serves_after(SOON, 2).await;
        assert_eq!(fleet.servers.policy(WEB1, "choria_provision.policy"), None);

        site.counts(0, "serving", 1).await;
        call(&site, &fleet, "", "--force").await;
        fleet.serves_after(SOON, 3).await;
        assert!(fleet.servers.policy(WEB1, "choria_provision.policy").is_some());
    });
}

#[test]
fn server_that_obeys_despite_its_policy_gets_it_again() {
    simulate(async {
        let mut site = Site::of(TOKENS);
        site.files.settings["server_jwt_validity"] = json!("10m");
        // Its answer would show beforehand that it obeys.
        site.files.settings["renewal"]["ask_servers"] = json!(false);
        deny_calls(&site);

        let fleet = serve(&mut site).await;
        fleet.servers.alter(&|settings| settings.faults = FaultPlan::parse("allows_calls=all").unwrap());
        let expires = fleet.servers.record(WEB1).expires;
        fleet.serves_after(LATER + SOON, 2).await;
        assert!(fleet.servers.record(WEB1).expires > expires);
    });
}

#[test]
fn new_caller_in_the_cluster_keeps_nobody_out() {
    simulate(async {
        let mut site = Site::of(TOKENS);
        add_policy(&site, "policy default deny\nallow\t/p1/\t*\t*\t*\n");
        let fleet = serve(&mut site).await;

        site.files.settings["fleet"]["callers"] = json!(["choria=p2.mcollective"]);
        site.restart(0).await;
        call(&site, &fleet, FAIL, "").await;
        fleet.serves_after(SOON, 2).await;
    });
}

/// The instance is killed so long after a `configure` without an answer, before which the helper ran this line.
async fn rollback_target_outlives_the_instance(line: &str, killed_after: Duration) {
    let mut site = Site::of(Layout { mode: "shared", ..TOKENS });
    // It counts as lost before the lock of the first instance ends.
    site.files.settings["staging"]["confirm_within"] = json!("30s");
    site.share(1).await;
    let fleet = site.servers("web", 1).await;
    site.counts(0, "serving", 1).await;

    fleet.servers.alter(&|settings| settings.faults = FaultPlan::parse("silence/configure=all").unwrap());
    call(&site, &fleet, line, "").await;
    site.shows(SOON, 0, "/overview/slowest_step/step", "configure").await;
    sleep(killed_after).await;
    site.kill(0);

    let configures = fleet.configures();
    fleet.servers.alter(&|settings| settings.faults = FaultPlan::default());
    site.set_helper_line(FAIL);
    site.launch(1);
    fleet.serves_after(2 * TWO_MINUTES, configures + 1).await;
}

#[test]
fn crash_during_configure_leaves_the_rollback_target() {
    simulate(rollback_target_outlives_the_instance("", Duration::ZERO));
}

#[test]
fn crash_after_an_unanswered_configure_leaves_the_rollback_target() {
    simulate(rollback_target_outlives_the_instance("", TWO_MINUTES + SOON));
}

#[test]
fn crash_while_putting_back_leaves_the_rollback_target() {
    simulate(rollback_target_outlives_the_instance(FAIL, Duration::ZERO));
}

#[test]
fn renamed_server_is_renewed_after_it_was_rollback() {
    simulate(async {
        let mut site = Site::of(CERTIFICATES);
        site.start(0).await;
        let old = site.servers("old", 1).await;
        site.counts(0, "serving", 1).await;

        site.set_helper_line(FAIL);
        site.order("reprovision --all").await;
        old.reaches(SOON, ServerPhase::Restarting, 1).await;

        // It returns under the name that its configuration gave it.
        old.power_off("old1.example.net");
        let renamed = site.servers("ams-old", 1).await;
        renamed.serves(TWO_MINUTES).await;

        site.set_helper_line("");
        renamed.serves_after(LATER, 2).await;
    });
}

#[test]
fn it_is_off_by_default() {
    simulate(async {
        let (site, fleet) = serving(PLAIN).await;
        call(&site, &fleet, FAIL, "").await;
        stays_out(&fleet).await;
    });
}

#[test]
fn server_that_we_did_not_call_stays_out() {
    simulate(async {
        let (site, fleet) = serving(TOKENS).await;
        site.set_helper_line(FAIL);
        fleet.servers.switch(WEB1, Power::Reset);
        stays_out(&fleet).await;
    });
}

#[test]
fn forced_server_stays_out() {
    simulate(async {
        let (site, fleet) = serving(TOKENS).await;
        call(&site, &fleet, FAIL, "--force").await;
        stays_out(&fleet).await;
    });
}

#[test]
fn server_that_was_to_shut_down_stays_out() {
    simulate(async {
        let (site, fleet) = serving(TOKENS).await;
        fleet
            .servers
            .alter(&|settings| settings.faults = FaultPlan::parse("wrong_token/shutdown=all").unwrap());

        let once =
            r#"[ -e "$0.ran" ] && exit 1; : > "$0.ran"; echo '{"shutdown": true, "msg": "gone"}'; exit"#;
        call(&site, &fleet, once, "").await;
        sleep(LATER).await;

        assert!(site.host(0, WEB1).await.to_string().contains(r#""cause":"helper""#));
        assert_eq!(fleet.configures(), 1);
    });
}

async fn helper_defers(layout: Layout) {
    let (site, fleet) = serving(layout).await;
    call(&site, &fleet, DEFER, "").await;

    if layout.has_admission { fleet.serves_after(SOON, 2).await } else { stays_out(&fleet).await }
}

#[test]
fn deferred_server_stays_out() {
    simulate(helper_defers(TOKENS));
}

#[test]
fn host_key_overrules_a_defer() {
    simulate(helper_defers(ADMISSION));
}

#[test]
fn other_machine_stays_out() {
    simulate(async {
        let (mut site, fleet) = serving(ADMISSION).await;
        call(&site, &fleet, FAIL, "").await;
        fleet.power_off(WEB1);

        let other = site
            .servers_with("web", 1, |settings| {
                settings.seed = 2;
                settings.attestation = Some(Duration::ZERO);
            })
            .await;
        stays_out(&other).await;
    });
}

#[test]
fn duplicate_of_a_reprovisioned_server_stays_out() {
    simulate(async {
        let (mut site, fleet) = serving(TOKENS).await;
        fleet.servers.alter(&|settings| settings.restart_delay = Some(LATER));
        site.set_helper_line(FAIL);
        site.order(&format!("reprovision {WEB1}")).await;
        until(SOON, "it is called", async || !fleet.servers.reprovisions(WEB1).is_empty()).await;

        let clone = site.servers_with("web", 1, |settings| settings.seed = 2).await;
        site.order("discover").await;
        stays_out(&clone).await;
        assert!(site.host(0, WEB1).await.to_string().contains(r#""cause":"helper""#));
    });
}

#[test]
fn original_does_not_get_the_reply_of_its_clone() {
    simulate(async {
        let mut site = Site::of(CERTIFICATES);
        site.files.settings["duplicates"] = json!("allow");
        let original = serve(&mut site).await;

        let clone = site.servers_with("web", 1, |settings| settings.seed = 2).await;
        clone.serves(LATER).await;
        sleep(SOON).await;
        clone.power_off(WEB1);

        call(&site, &original, FAIL, "").await;
        stays_out(&original).await;
    });
}

#[test]
fn refused_provisioning_jwt_stays_out() {
    simulate(async {
        let (site, fleet) = serving(TOKENS).await;
        call(&site, &fleet, FAIL, "").await;
        site.files.write_verify_key(false);
        stays_out(&fleet).await;
    });
}

#[test]
fn accept_discards_the_reply() {
    simulate(async {
        let (site, fleet) = serving(ADMISSION).await;
        let host = site.host(0, WEB1).await;
        site.order(&format!("accept {WEB1} --key {}", host["now"]["machine"]["key"])).await;

        call(&site, &fleet, FAIL, "").await;
        stays_out(&fleet).await;
    });
}

async fn is_dropped_after_its_call(layout: Layout, command: &str) {
    let (site, fleet) = serving(layout).await;
    call(&site, &fleet, FAIL, "").await;
    fleet.servers.switch(WEB1, Power::Cut(Some(SOON)));

    site.order(&format!("{command} {WEB1}")).await;
    stays_out(&fleet).await;
}

#[test]
fn forget_discards_the_reply() {
    simulate(is_dropped_after_its_call(TOKENS, "forget"));
}

#[test]
fn remove_discards_the_reply() {
    simulate(is_dropped_after_its_call(ADMISSION, "remove"));
}

#[test]
fn restore_pauses_and_discards_the_reply() {
    simulate(async {
        let (mut site, fleet) = serving(TOKENS).await;
        site.stop(0).await;
        let state = site.files.state_of(0);
        copy_folder(&state, &state.with_extension("backup"));
        copy_folder(&state.with_extension("backup"), &state);

        site.launch(0);
        site.becomes(0, "paused").await;
        site.order("resume").await;

        site.warns(SOON, 0, "credential expiry is unknown for 1 ").await;
        call(&site, &fleet, FAIL, "").await;
        stays_out(&fleet).await;
    });
}

#[test]
fn certificate_of_the_helper_cannot_be_rolled_back() {
    simulate(async {
        let mut site = Site::of(TOKENS);
        site.files.settings["features"]["ed25519"] = json!(false);
        site.files.write_ca(2 * YEAR);
        let fleet = serve(&mut site).await;

        call(&site, &fleet, FAIL, "").await;
        stays_out(&fleet).await;
    });
}

async fn helper_names_the_roots(has_new_root: bool) {
    let mut site = Site::of(CERTIFICATES);
    let read = |site: &Site, name| fs::read_to_string(site.files.path(name)).unwrap();
    let root = read(&site, "root.pem");

    // The helper names our broker, and the roots.
    let broker = format!("broker={}", site.stage.urls(Dialler::Instance(0))[0]);
    site.files.write("certificates", &format!("\"ca\": {},\n", Value::from(root)));
    site.files.write("helper", &read(&site, "helper").replace(r#"[ -n "$certificates" ] || "#, ""));
    site.set_helper_line(&broker);
    let fleet = serve(&mut site).await;

    if has_new_root {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let new = params.self_signed(&KeyPair::from_pem(&read(&site, "leaf.key")).unwrap()).unwrap();
        site.files.write("signer", &new.pem());
        site.files.write("root.pem", &new.pem());
        site.restart(0).await;
    }
    call(&site, &fleet, FAIL, "").await;

    if has_new_root { stays_out(&fleet).await } else { fleet.serves_after(SOON, 2).await }
}

#[test]
fn reply_with_the_same_roots_is_used() {
    simulate(helper_names_the_roots(false));
}

#[test]
fn reply_with_old_roots_is_not_used() {
    simulate(helper_names_the_roots(true));
}
