//! The expiry of the signer alone, in the month's site but without its other events.

use super::deck::Layout;
use super::files::{SHORT_LIFE, YEAR};
use super::machines::Group;
use super::world::World;
use crate::control::site::verb;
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

/// The signer keeps its key, so no rehearsal finds the server out of date.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn extended_signer_counts_at_once() {
    for (has_certificates, has_rules) in [(false, false), (true, false), (true, true)] {
        let layout = Layout { has_certificates, has_rules, ..Layout::of(0) };
        let mut world = World::start(0, layout).await;
        let name = Group::Web.name(1);
        let broker = world.network.urls().join(",");
        let command = ["reprovision", &name, "--why", "new signer", "--server", &broker, "--timeout", "20s"];

        world.files.write_signer(SHORT_LIFE);
        world.machines.power_on(Group::Web, 1);
        let process = world.members[0].process();
        eventually("the server serves", || process.status()["fleet"]["serving"] == 1).await;
        world.machines.observe();
        let old_expiry = world.machines.all[&name].record.expires.unwrap();

        let refused = verb(&command).await;
        assert_eq!(refused.code, Some(1), "{layout:?}: {}", refused.out);
        assert!(refused.out.contains("would not last longer"), "{}", refused.out);

        world.files.write_signer(YEAR);
        let accepted = verb(&command).await;
        assert_eq!(accepted.code, Some(0), "{layout:?}: {}", accepted.out);
        eventually("the server has more time", || {
            world.machines.observe();
            let machine = &world.machines.all[&name];
            machine.serves() && machine.record.expires > Some(old_expiry)
        })
        .await;
    }
}
