//! Rehearsals with a helper that allows them.

use std::fs;

use serde_json::Value;
use tokio::time::sleep;

use super::fleet::WEB1;
use super::site::{PLAIN, Site};
use super::wait::{LATER, SOON};
use crate::model::launch::simulate;
use crate::month::deck::Layout;

const TOKENS: Layout = Layout { has_dry_runs: true, ..PLAIN };
const RECORD: &str = r#"printf '%s\n' "$request" >> "${0%/*}/inputs""#;

/// The inputs of real runs, and those of dry runs.
fn inputs(site: &Site) -> (Vec<Value>, Vec<Value>) {
    let lines = fs::read_to_string(site.files.path("inputs")).unwrap();
    lines
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .partition(|input| input.get("dry_run").is_none())
}

async fn gets_a_throwaway_key(layout: Layout, member: &str, key: &str) {
    let mut site = Site::of(layout);
    site.set_helper_line(RECORD);
    let _fleet = site.serve(1).await;
    assert_eq!(site.command("diff --exit-code").await.code, 0);

    let (mut real, mut dry) = inputs(&site);
    let (mut real, mut dry) = (real.pop().unwrap(), dry.pop().unwrap());
    assert_eq!(dry.as_object_mut().unwrap().remove("dry_run"), Some(true.into()));

    let [own, throwaway] = [&mut real, &mut dry].map(|input| input[member].take());
    assert!(throwaway[key].is_string() && throwaway[key] != own[key], "{throwaway}");
    assert_eq!(dry, real);
}

#[test]
fn input_differs_in_sign_and_ed25519_key() {
    simulate(gets_a_throwaway_key(TOKENS, "ed25519_pubkey", "public_key"));
}

#[test]
fn input_differs_in_sign_and_csr() {
    simulate(gets_a_throwaway_key(Layout { has_certificates: true, ..TOKENS }, "csr", "public_key"));
}

#[test]
fn helper_is_not_run_without_the_key() {
    simulate(async {
        let mut site = Site::of(PLAIN);
        site.set_helper_line(RECORD);
        let _fleet = site.serve(1).await;

        for command in ["diff --exit-code", "hosts --outdated", "diff --helper /bin/true"] {
            let output = site.command(command).await;
            let names_key = output.out.contains("helper_dry_run") || output.err.contains("helper_dry_run");
            assert!(output.code == 1 && names_key, "{command}: {output:?}");
        }
        sleep(LATER).await;
        assert_eq!(inputs(&site).1.len(), 0);
    });
}

#[test]
fn change_is_seen_and_applied() {
    simulate(async {
        let mut site = Site::of(TOKENS);
        let fleet = site.serve(2).await;

        let line = format!(
            "[ $identity != {WEB1} ] || broker=nats://broker.example.net:4222,nats://other.example.net:4222\n"
        );
        let helper = fs::read_to_string(site.files.path("helper")).unwrap();
        site.files.write(
            "new",
            &helper.replace("IFS= read -r certificates", &format!("{line}IFS= read -r certificates")),
        );
        let tried =
            site.command(&format!("diff --helper '/bin/sh {}'", site.files.path("new").display())).await;
        assert!(
            tried.out.contains("→ nats://broker.example.net:4222,nats://other.example.net:4222")
                && tried.out.contains(WEB1),
            "{tried:?}"
        );
        assert_eq!(site.command("diff --exit-code").await.code, 0);

        site.set_helper_line(&line);
        site.shows(LATER, 0, "/outlook/outdated", 1).await;
        let listed = site.command("hosts --outdated").await.out;
        assert!(listed.contains(WEB1) && !listed.contains("web2"), "{listed}");

        site.order("reprovision --outdated").await;
        fleet.serves_after(2 * SOON, 3).await;
        site.shows(SOON, 0, "/outlook/outdated", 0).await;
    });
}

#[test]
fn diff_shows_no_token_in_an_address() {
    simulate(async {
        let mut site = Site::of(TOKENS);
        let _fleet = site.serve(1).await;

        site.set_helper_line("broker=nats://T0KEN@other.example.net:4222");
        let shown = site.command("diff").await.out;
        assert!(shown.contains("middleware_hosts") && !shown.contains("T0KEN"), "{shown}");
    });
}

#[test]
fn background_rate_is_bounded() {
    simulate(async {
        let mut site = Site::of(TOKENS);
        let _fleet = site.serve(40).await;
        sleep(SOON).await;

        // A changed file makes all servers due. Two workers allow two dry runs a second.
        site.files.write("inputs", "");
        site.set_helper_line(RECORD);
        site.files.set_broker_in_code(Some("nats://other.example.net:4222"));
        let mut runs = 0;
        while runs < 40 {
            sleep(SOON / 6).await;
            let earlier = std::mem::replace(&mut runs, inputs(&site).1.len());
            assert!(runs - earlier <= 12, "{earlier} and then {runs} after 5 s");
        }
    });
}
