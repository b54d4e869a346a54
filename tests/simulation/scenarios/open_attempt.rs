//! An operator acts while a cycle waits for a machine that has lost power during `configure`.

use std::time::Duration;

use quartermaster_emulator::emulate::FaultPlan;
use serde_json::json;
use tokio::time::sleep;

use super::site::Site;
use super::wait::SOON;
use crate::model::launch::simulate;

/// Well below the two minutes for which the cycle waits.
const MEANWHILE: Duration = Duration::from_secs(30);

async fn leader_with_open_attempt() -> Site {
    let mut site = Site::new(json!({"cluster": {"mode": "election"}}));
    site.launch(0);
    site.becomes(0, "leading").await;
    site.servers("web", 1).await;
    site.counts(0, "serving", 1).await;

    let vanishes = FaultPlan::parse("vanish/configure=all").unwrap();
    site.servers_with("off", 1, |settings| settings.faults = vanishes).await;
    site.shows(SOON, 0, "/overview/slowest_step/step", "configure").await;
    site
}

#[test]
fn stopping_leader_hands_over_once_it_has_a_standby() {
    simulate(async {
        let mut site = leader_with_open_attempt().await;
        site.stage.instances[&0].terminate.notify_one();
        sleep(MEANWHILE).await;
        assert_eq!(site.status(0).await["run_state"]["leading"], true);

        site.launch(1);
        site.servers("new", 1).await.serves(MEANWHILE).await;
    });
}

#[test]
fn forget_names_it_as_left_out() {
    simulate(async {
        let site = leader_with_open_attempt().await;
        let left_out = "skipped 1 server\n  off1.example.net\n";

        let preview = site.order("forget * --dry-run").await;
        assert!(
            preview.starts_with(&format!("would forget 1 server\n  web1.example.net\n{left_out}")),
            "{preview}"
        );
        let done = site.order("forget *").await;
        assert!(done.contains("1 server forgotten") && done.contains(left_out), "{done}");
    });
}
