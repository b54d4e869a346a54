//! What `status` says about removed machines, before the next fleet scan.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::fleet::{Fleet, WEB1};
use super::site::Site;
use super::wait::SOON;
use crate::model::launch::simulate;
use crate::stage::Power;

const WARNING: &str = "still answers as web1.example.net (1 name in total)";

/// Two servers in service. The fleet scans that follow a start have ended, and the next one is minutes away.
async fn serving(instances: usize) -> (Site, Fleet) {
    let settings = json!({"admission": {"new": "anyone", "key_file": "shared.key"}});
    let mut site = if instances == 1 { Site::new(settings) } else { Site::shared(settings) }.with_journals();
    if instances == 1 {
        site.start(0).await;
    } else {
        site.share(instances).await;
    }

    let fleet = site.servers_with("web", 2, |settings| settings.attestation = Some(Duration::ZERO)).await;
    site.counts(0, "serving", 2).await;
    sleep(2 * SOON).await;
    (site, fleet)
}

async fn is_reported(site: &Site, instance: usize) -> bool {
    site.status(instance).await["warnings"].to_string().contains("still answers")
}

#[test]
fn running_machine_is_reported_until_it_is_accepted_again() {
    for instances in [1, 2] {
        simulate(async move {
            let (site, _fleet) = serving(instances).await;
            let key = site.host(0, WEB1).await["now"]["machine"]["key"].take();

            site.order(&format!("remove {WEB1}")).await;
            for instance in 0..instances {
                site.warns(SOON, instance, WARNING).await;
            }

            site.order(&format!("accept {WEB1} --key {key}")).await;
            for instance in 0..instances {
                assert!(!is_reported(&site, instance).await);
            }
        });
    }
}

#[test]
fn machine_that_is_switched_off_is_not_reported() {
    simulate(async {
        let (site, fleet) = serving(1).await;
        fleet.servers.switch("web2.example.net", Power::Cut(None));

        site.order("remove web*").await;
        sleep(SOON).await;

        let warnings = site.status(0).await["warnings"].to_string();
        assert!(warnings.contains(WARNING), "{warnings}");
    });
}
