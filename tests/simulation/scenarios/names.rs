//! A confirmed server keeps its name, with the default settings. `impostors.rs` plays random sequences of such events.

use std::time::Duration;

use quartermaster_emulator::emulate::ServerPhase;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::Site;
use super::wait::{LATER, SOON, until};
use crate::model::launch::simulate;
use crate::stage::{Fault, Stage as _};

pub const ATTESTS: Option<Duration> = Some(Duration::ZERO);
/// What the install script leaves in a machine's facts.
const ANNOUNCEMENT: &str =
    r#"{"quartermaster_evidence":{"kind":"ssh","statement":"announced -","signature":""}}"#;

/// Starts a machine named `<prefix>1.example.net`. Each seed has a host key of its own.
pub async fn machine(site: &mut Site, prefix: &str, seed: u64, attestation: Option<Duration>) -> Fleet {
    let machine = site
        .servers_with(prefix, 1, |settings| {
            settings.seed = seed;
            settings.attestation = attestation;
        })
        .await;
    // A paused instance refuses this.
    site.command("discover --reason test").await;
    machine
}

pub async fn is_in_state(site: &Site, name: &str, state: &str) {
    let shown = async || site.command(&format!("hosts --state {state}")).await.out.contains(name);
    until(LATER, &format!("{name} is {state}"), shown).await;
}

/// Runs the `accept` command that `status` shows.
pub async fn accept_as_advised(site: &Site) {
    let status = site.command("status").await.out.replace("\\\n", " ");
    let (_, command) = status.split_once("quartermaster accept").unwrap_or_else(|| panic!("{status}"));
    let (arguments, _) = command.split_once("--reason").unwrap();
    site.order(&format!("accept {arguments}")).await;
}

pub fn damage_journal(site: &mut Site, instance: usize) {
    site.kill(instance);
    let file = site.files.state_of(instance).join("journal.redb");
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[..4096].fill(0);
    std::fs::write(file, bytes).unwrap();
}

pub async fn cluster() -> Site {
    let mut site = Site::shared(json!({"facts_key_file": "shared.key"})).with_journals();
    site.share(2).await;
    site
}

/// A deployment whose only server, web1, has been confirmed and is now switched off.
async fn switched_off(settings: Value, attestation: Option<Duration>) -> Site {
    let (site, original) = Site::running(settings, 1, |settings| settings.attestation = attestation).await;
    sleep(SOON).await;
    original.power_off(WEB1);
    site
}

async fn is_refused(site: &mut Site, attestation: Option<Duration>) -> Fleet {
    let other = machine(site, "web", 2, attestation).await;
    is_in_state(site, WEB1, "pending").await;
    sleep(LATER).await;
    assert_eq!(other.configures(), 0);
    other
}

#[test]
fn name_without_host_key_is_free_when_the_credentials_expire() {
    simulate(async {
        let mut site = switched_off(json!({"server_jwt_validity": "1h"}), None).await;
        let other = is_refused(&mut site, None).await;

        sleep(Duration::from_mins(45)).await;
        assert_eq!(other.configures(), 0);
        other.serves(Duration::from_mins(40)).await;
    });
}

#[test]
fn name_with_host_key_outlasts_the_credentials() {
    simulate(async {
        let mut site = switched_off(json!({"server_jwt_validity": "10m"}), ATTESTS).await;
        sleep(Duration::from_mins(45)).await;
        is_refused(&mut site, None).await;
    });
}

#[test]
fn allowed_duplicates_get_any_name() {
    simulate(async {
        let mut site = switched_off(json!({"duplicates": "allow"}), ATTESTS).await;
        machine(&mut site, "web", 2, ATTESTS).await.serves(LATER).await;
    });
}

#[test]
fn protection_begins_with_the_servers_that_are_known() {
    simulate(async {
        let mut site = switched_off(json!({"duplicates": "allow"}), ATTESTS).await;
        site.files.settings["duplicates"] = Value::Null;
        site.restart(0).await;
        is_refused(&mut site, ATTESTS).await;
    });
}

#[test]
fn server_that_took_an_unprotected_name_is_not_locked_out() {
    simulate(async {
        let mut site = switched_off(json!({}), ATTESTS).await;
        site.files.settings["duplicates"] = json!("allow");
        site.restart(0).await;
        let replacement = machine(&mut site, "web", 2, ATTESTS).await;
        replacement.serves(LATER).await;
        sleep(SOON).await;

        site.files.settings["duplicates"] = Value::Null;
        site.restart(0).await;
        sleep(SOON).await;
        site.order(&format!("reprovision {WEB1}")).await;
        replacement.serves_after(LATER, 2).await;
    });
}

#[test]
fn admission_reserves_the_name_too_and_forget_does_not_free_it() {
    simulate(async {
        let open = json!({"admission": {"new": "anyone", "machine_keys": "optional"}});
        let mut site = switched_off(open, None).await;
        site.order(&format!("forget {WEB1}")).await;
        is_refused(&mut site, ATTESTS).await;
    });
}

#[test]
fn forgetting_pending_machines_frees_no_name() {
    simulate(async {
        let mut site = switched_off(json!({}), None).await;
        let other = is_refused(&mut site, None).await;

        site.order("forget --state pending").await;
        sleep(LATER).await;
        assert_eq!(other.configures(), 0);
    });
}

#[test]
fn refused_request_opens_no_name() {
    simulate(async {
        let (mut site, original) = Site::running(json!({}), 1, |_| ()).await;
        site.files.settings["token"] = json!("n3w-token");
        site.restart(0).await;
        sleep(SOON).await;
        site.command(&format!("reprovision {WEB1} --force --reason test")).await;
        until(LATER, "it refuses", async || original.servers.record(WEB1).token_refusals > 0).await;
        site.order("reprovision --cancel").await;

        original.power_off(WEB1);
        site.files.settings["token"] = json!(crate::stage::TOKEN);
        site.restart(0).await;
        is_refused(&mut site, None).await;
    });
}

#[test]
fn deleted_buckets_free_no_name() {
    simulate(async {
        let mut site = cluster().await;
        let original = machine(&mut site, "web", 1, None).await;
        is_in_state(&site, WEB1, "serving").await;
        sleep(SOON).await;

        original.power_off(WEB1);
        site.stage.lose_buckets();
        is_refused(&mut site, None).await;
    });
}

#[test]
fn forged_record_binds_no_other_name() {
    simulate(async {
        let mut site = cluster().await;
        let original = machine(&mut site, "web", 1, None).await;
        is_in_state(&site, WEB1, "serving").await;
        sleep(SOON).await;
        machine(&mut site, "db", 1, ATTESTS).await.serves(SOON).await;
        sleep(SOON).await;
        original.power_off(WEB1);

        // The record of db1 now says that db1 runs as web1.
        let key = "credential.db1.example.net";
        let mut record = site.client().records(key).await.remove(key).unwrap();
        record["serves_as"] = json!(WEB1);
        record["phase"] = json!("absent");
        record["version"] = json!(record["version"].as_i64().unwrap() + 1);
        site.client().request(&format!("$KV.QUARTERMASTER_FLEET.{key}"), record).await;

        sleep(SOON).await;
        let entry = format!("admission.name.{WEB1}");
        let entry = &site.client().records(&entry).await[&entry]["entry"];
        assert!(entry["key"].is_null() && entry["protection"].is_object(), "{entry}");
    });
}

#[test]
fn announced_attestation_is_awaited_and_delays_no_other_machine() {
    simulate(async {
        let mut site = Site::new(json!({})).with_journals();
        site.start(0).await;
        sleep(SOON).await;

        let late = Some(Duration::from_secs(4));
        let announcing = site
            .servers_with("web", 1, |settings| {
                settings.attestation = late;
                settings.facts = ANNOUNCEMENT.to_owned();
            })
            .await;
        let other = site.servers_with("db", 1, |settings| settings.attestation = late).await;
        until(Duration::from_secs(3), "the other one is configured", async || other.configures() == 1).await;
        assert_eq!(announcing.configures(), 0);

        site.counts(0, "serving", 2).await;
        announcing.power_off(WEB1);
        sleep(SOON).await;
        is_refused(&mut site, ATTESTS).await;
        let shown = site.host(0, WEB1).await;
        assert!(shown["now"]["machine"]["key"].is_string(), "{shown}");
    });
}

#[test]
fn removal_and_ephemeral_invitation_need_no_admission_section() {
    simulate(async {
        let (mut site, original) =
            Site::running(json!({}), 1, |settings| settings.attestation = ATTESTS).await;
        site.order(&format!("remove {WEB1} --revoke")).await;
        original.servers.switch(WEB1, crate::stage::Power::Reset);
        is_in_state(&site, WEB1, "pending").await;
        assert_eq!(original.count(ServerPhase::Provisioning), 1);
        assert!(!site.command("status").await.out.contains("quartermaster accept"));
        assert_eq!(site.command("remove rakc7-* --reason test").await.code, 1);

        let file: Value = serde_json::from_str(&site.command("invite spot* --ephemeral").await.out).unwrap();
        let mut machines = Vec::new();
        for seed in [1, 2] {
            let spot = site
                .servers_with("spot", 1, |settings| {
                    settings.seed = seed;
                    settings.attestation = ATTESTS;
                    settings.invitation = file["quartermaster_invitation"].as_str().map(str::to_owned);
                })
                .await;
            spot.serves(Duration::from_mins(25)).await;
            sleep(SOON).await;
            spot.power_off("spot1.example.net");
            machines.push(spot);
        }
    });
}

#[test]
fn change_that_cannot_be_stored_takes_effect_and_fails() {
    simulate(async {
        let (mut site, _) = Site::running(json!({}), 2, |settings| settings.attestation = ATTESTS).await;
        site.stage.set(Fault::FullDisk(0), true);

        for command in ["remove web1.example.net", "forget web2.example.net", "pause", "resume"] {
            let output = site.command(&format!("{command} --reason test")).await;
            assert_eq!(output.code, 1, "{command}: {output:?}");
            assert!(output.out.contains("restart of this instance would lose it"), "{command}: {output:?}");
        }
        assert!(site.command("removed").await.out.contains(WEB1));
    });
}

#[test]
fn damaged_journal_pauses_a_cluster_that_has_lost_its_bucket() {
    simulate(async {
        let mut site = cluster().await;
        machine(&mut site, "web", 1, ATTESTS).await.serves(SOON).await;
        sleep(SOON).await;

        site.kill(1);
        damage_journal(&mut site, 0);
        site.stage.lose_buckets();
        site.launch(0);
        sleep(LATER).await;
        let why = &site.status(0).await["run_state"]["paused"]["why"];
        assert!(why.as_str().is_some_and(|why| why.contains("removals")), "{why}");
    });
}

#[test]
fn unconfirmed_server_has_a_verified_key_but_no_binding() {
    simulate(async {
        let mut site = Site::new(json!({})).with_journals();
        site.start(0).await;
        sleep(SOON).await;

        let fleet = site.servers_with("web", 1, |settings| settings.attestation = ATTESTS).await;
        until(SOON, "it restarts", async || site.host(0, WEB1).await["now"]["state"] == "restarting").await;
        fleet.power_off(WEB1);

        let shown = site.host(0, WEB1).await;
        assert!(shown["proven_key"].is_string(), "{shown}");
        let said = site.command(&format!("host {WEB1}")).await.out;
        assert!(said.contains("the name is not bound to a host key"), "{said}");
    });
}
