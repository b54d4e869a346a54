//! The expiry of the signer alone, in the month's site but without its other events.

use super::deck::Layout;
use super::files::YEAR;
use super::world::World;
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn expired_signer_raises_alert() {
    for has_certificates in [false, true] {
        let mut world =
            World::start(0, Layout { mode: "off", brokers: 1, has_certificates, ..Layout::of(0) }).await;
        let process = world.members[0].process();

        for (life, blocked) in [(YEAR, 0), (-1, 1), (YEAR, 0)] {
            world.files.write_signer(life);
            let what = format!("blocked is {blocked} (certificates: {has_certificates})");
            eventually(&what, || {
                // The first report, from before the connection, also says that it is blocked.
                let has_settled = process.status()["link"]["since_seconds"].as_u64() > Some(2);
                has_settled && process.metric("quartermaster_provisioning_blocked") == blocked
            })
            .await;
        }
    }
}
