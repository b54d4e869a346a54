//! A cluster stores the facts of a server beside its record, and deletes them with it.

use quartermaster_emulator::emulate::FaultPlan;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::client::Client;
use super::fleet::{Fleet, WEB1};
use super::site::{PLAIN, Site, log};
use super::wait::{LATER, SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::rules::BROKER;
use crate::stage::{Fault, Stage as _};

const CLUSTER: Layout = Layout { mode: "shared", has_rules: true, rolls_back: true, ..PLAIN };
const FACTS: &str = "$KV.QUARTERMASTER_FLEET.facts.web1.example.net";

fn write_rules(site: &Site, fact: &str) {
    let all = format!("{{configuration: {{plugin.choria.middleware_hosts: '{BROKER}'}}}}");
    let rule = format!("{{names: ['*'], configuration: {{role: '${{server.facts.{fact}}}'}}}}");
    site.files.write("rules.yaml", &format!("all: {all}\nrules: [{rule}]\n"));
}

/// The first instance has provisioned web1 with rules that read a fact.
async fn serving(layout: Layout) -> (Site, Fleet) {
    let mut site = Site::of(layout);
    site.files.settings["server_jwt_validity"] = json!("2400h");
    write_rules(&site, "role");
    site.start(0).await;

    let fleet = site.servers("web", 1).await;
    site.counts(0, "serving", 1).await;
    site.shows(LATER, 0, "/outlook/same", 1).await;
    (site, fleet)
}

/// In Base64. Empty or null if there are none.
async fn stored_facts(client: &Client) -> Value {
    let request = json!({"last_by_subj": FACTS});
    client.request("$JS.API.STREAM.MSG.GET.KV_QUARTERMASTER_FLEET", request).await["message"]["data"].take()
}

#[test]
fn other_instance_reads_facts_and_mismatched_ones_are_unknown() {
    simulate(async {
        let (mut site, _fleet) = serving(CLUSTER).await;
        site.stop(0).await;
        site.start(1).await;
        site.shows(LATER, 1, "/outlook/same", 1).await;

        site.client().request(FACTS, json!("those of an earlier provisioning")).await;
        site.shows(SOON, 1, "/outlook/reasons/0/reason", "facts_unknown").await;
        let detail = site.host(1, WEB1).await["rehearsal"]["detail"].to_string();
        assert!(detail.contains("missing, or are from a different provisioning attempt"), "{detail}");

        // The journal of the first instance has a copy.
        site.start(0).await;
        site.shows(LATER, 1, "/outlook/same", 1).await;
    });
}

#[test]
fn facts_are_written_back_replaced_and_deleted() {
    simulate(async {
        let (mut site, fleet) = serving(CLUSTER).await;
        let first = stored_facts(&site.client()).await;
        assert!(first.is_string());

        site.stage.set(Fault::BrokerDown(0), true);
        site.stage.wipe_broker(0);
        site.stage.set(Fault::BrokerDown(0), false);
        sleep(SOON).await;
        let client = site.client();
        until_equal(LATER, "the facts", first.clone(), async || stored_facts(&client).await).await;

        site.order(&format!("reprovision {WEB1} --wait")).await;
        site.shows(SOON, 0, "/outlook/same", 1).await;
        let second = stored_facts(&client).await;
        assert!(second.is_string() && second != first);

        fleet.power_off(WEB1);
        site.order(&format!("forget {WEB1}")).await;
        until(3 * LATER, "the facts are purged", async || stored_facts(&client).await.is_null()).await;
    });
}

/// Without a verified host key, a rollback requires that the facts which the rules read are unchanged.
#[test]
fn rollback_needs_no_separate_facts() {
    simulate(async {
        let (mut site, fleet) = serving(CLUSTER).await;
        let slow = FaultPlan::parse("silence/inventory=all").unwrap();
        fleet.servers.alter(&|settings| settings.faults = slow.clone());
        site.order(&format!("reprovision {WEB1}")).await;
        until(LATER, "it restarts", async || fleet.servers.record(WEB1).resets > 0).await;

        site.kill(0);
        site.client().request(FACTS, json!("damaged")).await;
        write_rules(&site, "absent");
        fleet.servers.alter(&|settings| settings.faults = FaultPlan::default());
        site.start(1).await;

        fleet.serves_after(LATER, 2).await;
        assert!(log(1).contains("rolling the server back"));
    });
}
