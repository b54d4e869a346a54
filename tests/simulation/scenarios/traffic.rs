//! Instances don't repeat each other's work or their own, and keep traffic between brokers low.

use std::collections::BTreeSet;
use std::time::Duration;

use quartermaster_emulator::emulate::FaultPlan;
use quartermaster_proto::choria::envelope::open_request;
use serde_json::json;
use tokio::time::sleep;

use super::client::{COUNT_SLOTS, CREDENTIALS, Client, TAKE_SLOT, Tap};
use super::fleet::WEB1;
use super::site::{PLAIN, Site, log};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::stage::{Stage as _, identity};

const FLEET_SCAN: &str = "mcollective.broadcast.agent.discovery";
const CLAIMS: &str = "$KV.QUARTERMASTER_CLAIMS.host.>";

/// Who has sent the requests since the last call.
fn senders(requests: &mut Tap) -> Vec<String> {
    requests.arrived().iter().map(|message| open_request(&message.payload).unwrap().request.sender).collect()
}

async fn slots_become_free(client: &Client) {
    until_equal(SOON, "slots in use", Some(0), async || client.slots_in_use().await).await;
}

#[test]
fn records_are_written_once() {
    simulate(async {
        let mut site = Site::new(json!({"staging": {"shared": true, "canary": 500}}));
        site.start(0).await;
        let client = site.client();
        let mut writes = client.tap(CREDENTIALS);

        site.servers("web", 40).await;
        site.counts(0, "serving", 40).await;

        let mut versions = BTreeSet::new();
        for write in writes.arrived() {
            assert!(versions.insert((write.subject.to_string(), write.payload)), "{} twice", write.subject);
        }
        assert!(versions.len() >= 40);

        // This includes the spare slots of the last block.
        slots_become_free(&client).await;
    });
}

#[test]
fn cluster_shares_a_few_small_values_for_a_server() {
    const SERVERS: usize = 12;

    simulate(async {
        let mut site = Site::shared(json!({"staging": {"canary": 500}, "renewal": {"ask_servers": false}}));
        site.share(3).await;
        let client = site.client();
        let [mut claims, mut records, mut stored_facts, mut requests] =
            [CLAIMS, CREDENTIALS, "$KV.QUARTERMASTER_FLEET.facts.>", "mcollective.node.>"]
                .map(|subject| client.tap(subject));

        let facts = FaultPlan::parse("facter=all").unwrap();
        site.servers_with("web", SERVERS, |settings| settings.faults = facts).await;
        for instance in 0..3 {
            site.counts(instance, "serving", SERVERS).await;
        }

        // A claim is taken, checked before `configure`, and ended.
        let claims = claims.arrived();
        assert_eq!(claims.len(), 3 * SERVERS);
        assert!(claims.iter().all(|claim| claim.payload.len() < 128));

        // A record is written as `configuring`, `restarting` and `serving`.
        let sizes: Vec<_> = records.arrived().iter().map(|record| record.payload.len()).collect();
        assert_eq!(sizes.len(), 3 * SERVERS);
        assert!(sizes.iter().all(|size| *size < 2_500), "{sizes:?}");

        // Its 9 kB of facts are compressed, and written once.
        let sizes: Vec<_> = stored_facts.arrived().iter().map(|facts| facts.payload.len()).collect();
        assert_eq!(sizes.len(), SERVERS);
        assert!(sizes.iter().all(|size| (2_000..5_000).contains(size)), "{sizes:?}");

        // Only the instance that has configured a server pings it.
        let mut askers = BTreeSet::new();
        for message in requests.arrived() {
            let sender = open_request(&message.payload).unwrap().request.sender;
            askers.insert((message.subject.to_string(), sender));
        }
        assert_eq!(askers.len(), SERVERS, "{askers:?}");
    });
}

#[test]
fn servers_at_rest_cause_no_writes() {
    simulate(async {
        let mut site = Site::shared(json!({"renewal": {"ask_servers": false}}));
        site.share(2).await;
        site.servers("web", 3).await;
        for instance in 0..2 {
            site.counts(instance, "serving", 3).await;
        }

        let client = site.client();
        let [mut claims, mut records, mut fleet_scans] =
            [CLAIMS, CREDENTIALS, FLEET_SCAN].map(|subject| client.tap(subject));
        sleep(2 * LATER).await;

        assert!(!fleet_scans.arrived().is_empty());
        assert_eq!([claims.arrived().len(), records.arrived().len()], [0, 0]);
    });
}

#[test]
fn renewed_server_is_confirmed_at_once_and_by_one_ping() {
    simulate(async {
        // It is looked for in provisioning mode before it is there, and serves again before that ping times out.
        let delay = Some(Duration::from_secs(3));
        let settings = json!({"renewal": {"ask_servers": false}});
        let (site, fleet) = Site::running(settings, 1, |settings| settings.restart_delay = delay).await;
        sleep(SOON).await;
        let client = site.client();
        let mut requests = client.tap("mcollective.node.>");

        site.order(&format!("reprovision {WEB1}")).await;
        fleet.serves_after(SOON, 2).await;
        site.shows(Duration::from_secs(1), 0, "/fleet/serving", 1).await;

        // A ping for the candidate, one before its call, the call, and the confirmation.
        sleep(SOON).await;
        assert_eq!(requests.arrived().len(), 4);
    });
}

#[test]
fn governor_is_only_asked_for_a_server() {
    simulate(async {
        let mut site = Site::new(json!({"staging": {"shared": true, "canary": 1}}));
        site.start(0).await;
        let client = site.client();

        let mut counts = client.tap(COUNT_SLOTS);
        until(SOON, "the governor is not polled", async || {
            sleep(Duration::from_secs(3)).await;
            counts.arrived().is_empty()
        })
        .await;

        // An instance has died with the only slot.
        slots_become_free(&client).await;
        assert_eq!(client.request(TAKE_SLOT, json!("orphan")).await["seq"], 1);

        let fleet = site.servers("web", 1).await;
        until_equal(LATER, "configurations", 1, async || fleet.configures()).await;
        let governor = client.request(COUNT_SLOTS, json!({})).await;
        assert!(governor["state"]["first_seq"].as_u64() > Some(1), "{governor}");
    });
}

#[test]
fn fleet_scan_reaches_the_other_instance() {
    simulate(async {
        // No periodic census is due during the test.
        let mut site = Site::shared(json!({"staging": {"confirm_within": "1h"}}));
        site.share(2).await;
        let fleet = site.servers("web", 3).await;
        for instance in 0..2 {
            site.counts(instance, "serving", 3).await;
            site.shows(SOON, instance, "/outlook/has_census", true).await;
        }

        // The records show neither a silent server, nor one that runs although it was forgotten.
        let client = site.client();
        let mut fleet_scans = client.tap(FLEET_SCAN);
        fleet.power_off(WEB1);
        site.order("forget web2.example.net").await;
        site.restart(0).await;

        until(LATER, "the second instance knows both", async || {
            let status = site.status(1).await;
            status["outlook"]["silent"] == 1 && status["fleet"]["serving"] == 3
        })
        .await;
        assert_eq!(BTreeSet::from_iter(senders(&mut fleet_scans)), [identity(0)].into());

        // Whoever becomes responsible asks the servers itself.
        site.stop(0).await;
        until(SOON, "its own census", async || senders(&mut fleet_scans).contains(&identity(1))).await;
    });
}

#[test]
fn missing_report_leads_to_own_fleet_scan() {
    simulate(async {
        // A dead instance stays responsible until its key expires, which must take longer than some censuses.
        let mut site = Site::shared(json!({"cluster": {"ttl": "5m"}, "staging": {"confirm_within": "1s"}}));
        site.share(2).await;
        let client = site.client();
        let mut fleet_scans = client.tap(FLEET_SCAN);

        let mut all = Vec::new();
        until(LATER, "three censuses in a row by the first instance", async || {
            all.extend(senders(&mut fleet_scans));
            all.ends_with(&[0; 3].map(identity))
        })
        .await;

        site.kill(0);
        until(SOON, "its own census", async || senders(&mut fleet_scans).contains(&identity(1))).await;
    });
}

#[test]
fn only_clusters_lengthen_reply_subjects() {
    simulate(async {
        let cases = [
            (json!({}), 4),
            (json!({"mode": "shared"}), 5),
            (json!({"mode": "shared", "own_replies": false}), 4),
        ];
        for (cluster, tokens) in cases {
            let mut site = Site::new(json!({"cluster": cluster}));
            let client = site.client();
            let mut fleet_scans = client.tap(FLEET_SCAN);

            site.launch(0);
            let subject = open_request(&fleet_scans.receive().await.payload).unwrap().reply_to;
            assert_eq!(subject.split('.').count(), tokens, "{cluster}: {subject}");
            site.kill(0);
        }
    });
}

#[test]
fn logins_of_an_instance_choose_one_broker() {
    simulate(async {
        let mut site = Site::of(Layout { brokers: 5, ..PLAIN });

        // By chance, all three would agree for one seed in 125.
        for instance in 0..3 {
            site.launch(instance);
            until(SOON, "both logins are connected", async || {
                log(instance).matches("connected to nats://").count() >= 2
            })
            .await;

            let chosen = (0..5).filter(|broker| site.stage.clients_of(*broker).contains(&identity(instance)));
            assert_eq!(chosen.count(), 1);
        }
    });
}
