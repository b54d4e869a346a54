//! Admission on several instances.

use std::time::Duration;

use quartermaster_emulator::emulate::ServerPhase;
use serde_json::{Value, json};

use super::fleet::{Fleet, WEB1};
use super::site::Site;
use super::wait::{SOON, until};
use crate::model::launch::simulate;

const BINDING: &str = "admission.name.web1.example.net";

async fn cluster(instances: usize) -> Site {
    let mut site =
        Site::shared(json!({"admission": {"new": "invited", "key_file": "shared.key"}})).with_journals();
    site.share(instances).await;
    site
}

#[test]
fn instances_count_uses_together() {
    simulate(async {
        let mut site = cluster(3).await;
        let file: Value = serde_json::from_str(&site.command("invite web* --uses 20").await.out).unwrap();
        let fleet = site
            .servers_with("web", 30, |settings| {
                settings.attestation = Some(Duration::from_millis(150));
                settings.invitation = file["quartermaster_invitation"].as_str().map(str::to_owned);
            })
            .await;
        site.counts(0, "serving", 20).await;
        site.counts(0, "pending", 10).await;
        assert_eq!(fleet.configures(), 20);

        // The command that `hosts` prints works, whichever instance has the machine.
        let advice = site.command("hosts --state pending").await.err;
        let (_, command) = advice.lines().next().unwrap().split_once("quartermaster ").unwrap();
        assert_eq!(site.command(command).await.code, 0);
        fleet.reaches(SOON, ServerPhase::Provisioned, 21).await;

        let request = json!({"who": "ann", "why": "a test", "name": "db*"});
        let replies = site.client().request_all("quartermaster.invite", request).await;
        let invitations = replies.iter().filter(|reply| reply["invited"]["file"].is_string());
        assert_eq!((replies.len(), invitations.count()), (3, 1), "{replies:?}");
    });
}

async fn serves_and_admission_ends(site: &Site, fleet: &Fleet, configures: u32) {
    until(SOON, "it serves", async || {
        fleet.configures() == configures && site.host(0, WEB1).await["now"]["state"] == "serving"
    })
    .await;

    let client = site.client();
    until(SOON, "its admission has ended", async || {
        let entry = &client.records(BINDING).await[BINDING]["entry"];
        entry["open_until"] == 0 && entry["is_called"] == false
    })
    .await;
}

#[test]
fn unbound_server_is_admitted_only_while_it_is_reprovisioned() {
    simulate(async {
        let mut site = cluster(2).await;
        let fleet = site.servers("web", 1).await;
        until(SOON, "it is pending for lack of evidence", async || {
            let host = &site.host(0, WEB1).await["now"];
            host["state"] == "pending" && host["note"].to_string().contains("sent no host key attestation")
        })
        .await;

        site.order(&format!("accept {WEB1} --without-key")).await;
        serves_and_admission_ends(&site, &fleet, 1).await;

        site.order(&format!("reprovision {WEB1}")).await;
        serves_and_admission_ends(&site, &fleet, 2).await;
    });
}
