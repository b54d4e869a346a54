//! The signing token or CA expires, or is extended.

use std::time::Duration;

use tokio::time::sleep;

use super::fleet::WEB1;
use super::site::{PLAIN, Site};
use super::wait::{SOON, until, until_equal};
use crate::model::launch::simulate;
use crate::month::deck::Layout;
use crate::month::files::YEAR;
use crate::month::timing::timing;

const WITH_CA: Layout = Layout { has_certificates: true, ..PLAIN };

async fn expiry_raises_alert(layout: Layout) {
    let mut site = Site::of(layout);
    site.start(0).await;
    // The first report, from before the connection, also says that it is blocked.
    sleep(Duration::from_secs(3)).await;

    for (life, blocked) in [(YEAR, 0), (-1, 1), (YEAR, 0)] {
        site.files.write_signer(life);
        let look = async || site.metric(0, "quartermaster_provisioning_blocked", "").await;
        until_equal(SOON, "blocked", blocked, look).await;
    }
}

#[test]
fn expired_token_raises_alert() {
    simulate(expiry_raises_alert(PLAIN));
}

#[test]
fn expired_ca_raises_alert() {
    simulate(expiry_raises_alert(WITH_CA));
}

/// The signer keeps its key, so no rehearsal finds the server out of date.
async fn extension_counts_at_once(layout: Layout) {
    let mut site = Site::of(layout);
    site.start(0).await;
    site.files.write_signer(timing().life * 4 / 5);
    let fleet = site.servers("web", 1).await;
    site.counts(0, "serving", 1).await;
    let old_expiry = fleet.servers.record(WEB1).expires.unwrap();

    let refused = site.command(&format!("reprovision {WEB1} --reason 'new signer'")).await;
    assert_eq!(refused.code, 1, "{refused:?}");
    assert!(refused.out.contains("would not last longer"), "{refused:?}");

    site.files.write_signer(YEAR);
    site.order(&format!("reprovision {WEB1}")).await;
    until(SOON, "the server has more time", async || {
        fleet.serving() == 1 && fleet.servers.record(WEB1).expires > Some(old_expiry)
    })
    .await;
}

#[test]
fn extended_token_counts_at_once() {
    simulate(extension_counts_at_once(PLAIN));
}

#[test]
fn extended_ca_counts_at_once() {
    simulate(extension_counts_at_once(WITH_CA));
}

#[test]
fn extended_ca_counts_at_once_with_rules() {
    simulate(extension_counts_at_once(Layout { has_rules: true, ..WITH_CA }));
}
