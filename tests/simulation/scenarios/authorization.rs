//! The authorization check is only sent to the machine whose Choria version is known. Another machine with that
//! name may take the check for a reprovision request, and discard its configuration.

use std::time::Duration;

use std::fs;

use quartermaster_emulator::emulate::FaultPlan;
use serde_json::json;
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON, until};
use crate::model::instance::copy_folder;
use crate::model::launch::simulate;
use crate::month::deck::Layout;

const TOKENS: Layout = Layout { has_rules: true, ..PLAIN };
const CERTIFICATES: Layout = Layout { has_certificates: true, ..TOKENS };

/// Returns a deployment that allows duplicates, and its only server after its first authorization check.
async fn checked_server(layout: Layout) -> (Site, Fleet) {
    let mut site = Site::of(layout);
    site.files.settings["duplicates"] = json!("allow");
    // No renewal falls into a scenario.
    if layout.has_certificates {
        site.files.settings["certificates"]["validity"] = json!("2400h");
    } else {
        site.files.settings["server_jwt_validity"] = json!("2400h");
    }

    let fleet = site.serve(1).await;
    let was_checked = async || fleet.servers.record(WEB1).last_action.as_deref() == Some("reprovision");
    until(2 * SOON, "the first authorization check", was_checked).await;
    (site, fleet)
}

/// From now on, an authorization check resets this machine.
fn misread_checks(machine: &Fleet) {
    machine.servers.alter(&|settings| settings.faults = FaultPlan::parse("ignores_arguments=all").unwrap());
}

/// Provisions another machine with the same name.
async fn second_machine(site: &mut Site) -> Fleet {
    let machine = site.servers_with("web", 1, |settings| settings.seed = 2).await;
    site.order("discover").await;
    machine.serves(LATER).await;
    machine
}

/// Requests a check of all servers, and returns how often these machines have been reset.
async fn resets_after_check(site: &Site, machines: &[&Fleet]) -> u32 {
    site.command("diff").await;
    sleep(SOON).await;
    machines.iter().map(|machine| machine.servers.record(WEB1).resets).sum()
}

#[test]
fn known_machine_is_checked() {
    simulate(async {
        let (site, original) = checked_server(TOKENS).await;
        misread_checks(&original);
        assert_eq!(resets_after_check(&site, &[&original]).await, 1);
    });
}

async fn cloned_name_is_not_checked(layout: Layout) {
    let (mut site, original) = checked_server(layout).await;
    misread_checks(&original);
    let clone = second_machine(&mut site).await;
    misread_checks(&clone);
    assert_eq!(resets_after_check(&site, &[&original, &clone]).await, 0);

    // The next fleet scan replaces the list of cloned names.
    sleep(2 * LATER).await;
    assert_eq!(resets_after_check(&site, &[&original, &clone]).await, 0);
}

#[test]
fn clone_with_a_token_is_not_checked() {
    simulate(cloned_name_is_not_checked(TOKENS));
}

#[test]
fn clone_with_a_certificate_is_not_checked() {
    simulate(cloned_name_is_not_checked(CERTIFICATES));
}

/// After a restore, the record describes the former machine.
#[test]
fn machine_replaced_since_the_backup_is_not_checked() {
    simulate(async {
        let (mut site, former) = checked_server(TOKENS).await;
        let (state, backup) = (site.files.state_of(0), site.files.path("backup"));
        site.stop(0).await;
        copy_folder(&state, &backup);
        former.power_off(WEB1);

        site.start(0).await;
        let successor = second_machine(&mut site).await;
        sleep(SOON).await;

        site.stop(0).await;
        misread_checks(&successor);
        copy_folder(&backup, &state);
        fs::write(state.join("restored"), "").unwrap();
        site.launch(0);
        sleep(SOON).await;
        site.order("resume").await;
        assert_eq!(resets_after_check(&site, &[&successor]).await, 0);
    });
}

#[test]
fn clone_is_not_checked_after_a_restart() {
    simulate(async {
        let (mut site, original) = checked_server(TOKENS).await;
        misread_checks(&original);
        let clone = second_machine(&mut site).await;
        misread_checks(&clone);
        assert_eq!(resets_after_check(&site, &[&original, &clone]).await, 0);

        site.restart(0).await;
        assert_eq!(resets_after_check(&site, &[&original, &clone]).await, 0);
    });
}

#[test]
fn replaced_machine_that_still_runs_is_not_checked() {
    simulate(async {
        let (mut site, former) = checked_server(Layout { has_admission: true, ..TOKENS }).await;
        misread_checks(&former);

        let attestation = Some(Duration::ZERO);
        let successor = site
            .servers_with("web", 1, |settings| (settings.seed, settings.attestation) = (2, attestation))
            .await;
        site.order("discover").await;
        site.counts(0, "pending", 1).await;
        let host = site.command(&format!("host {WEB1}")).await.out;
        let (_, accept) = host.split_once("quartermaster accept ").unwrap_or_else(|| panic!("{host}"));
        let output = site.command(&format!("accept {}", accept.lines().next().unwrap())).await;
        assert_eq!(output.code, 0, "{output:?}");
        successor.serves(LATER).await;
        site.counts(0, "serving", 1).await;
        assert_eq!(resets_after_check(&site, &[&former]).await, 0);

        successor.power_off(WEB1);
        assert_eq!(resets_after_check(&site, &[&former]).await, 0);
    });
}
