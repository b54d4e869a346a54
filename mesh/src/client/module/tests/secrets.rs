//! When a new secret reaches the engine.

use std::time::Duration;

use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::rollout::{ExpectedInput, HealthRequest};

use super::drive::ModuleDriver;
use crate::client::service::health::hold_or_judge;

const PLAN: &str =
    r#""files":[{"path":"/a","template":"a","owner-at-runtime":"owned"}],"secrets":[{"name":"pw"}]"#;
const SECRET: &str = "own/forge/pw";

/// Returns a module that has written `first one`, a value and a secret.
async fn applied() -> ModuleDriver {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, PLAN).await;
    drive.archive(&[("a", "${config:title} ${secret:pw}")]).await;
    drive.config("title", "first").await;
    drive.secret(SECRET, "one").await;
    drive.settle().await;

    drive.engine_does(Action::Written).await;
    drive.pass(Duration::from_secs(2)).await;
    assert_eq!((drive.writes.len(), drive.sent()[0].1.as_str()), (1, "first one"));
    drive
}

/// The rollout's entry arrives later than the 30 seconds for which a machine waits unasked.
#[tokio::test(start_paused = true)]
async fn hold_lasts_while_a_rollout_asks() {
    let mut drive = applied().await;
    let request = HealthRequest { module: "forge".to_owned(), ..HealthRequest::default() };
    hold_or_judge(&drive.node, &HealthRequest { hold: true, ..request.clone() });
    drive.secret(SECRET, "two").await;

    let title =
        ExpectedInput::Entry { config: Some("title".to_owned()), sha256: Some(Digest::of(b"second").hex()) };
    let request = HealthRequest { expected: vec![title], ..request };
    for _ in 0..35 {
        hold_or_judge(&drive.node, &request);
        drive.pass(Duration::from_secs(1)).await;
        assert_eq!(drive.writes.len(), 1);
    }

    drive.config("title", "second").await;
    hold_or_judge(&drive.node, &request);
    drive.settle().await;
    assert_eq!((drive.writes.len(), drive.sent()[0].1.as_str()), (2, "second two"));
}

#[tokio::test(start_paused = true)]
async fn ten_rotations_in_a_second_are_two_writes_at_most() {
    let mut drive = applied().await;

    let mut answered = 1;
    for step in 0..40 {
        if step < 10 {
            drive.secret(SECRET, &format!("value-{step}")).await;
        }
        drive.pass(Duration::from_millis(90)).await;

        if drive.writes.len() > answered {
            answered += 1;
            drive.engine_does(Action::Written).await;
        }
    }

    let writes = drive.writes.len() - 1;
    assert!((1..=2).contains(&writes), "{writes} writes");
    assert_eq!(drive.sent()[0].1, "first value-9");
}
