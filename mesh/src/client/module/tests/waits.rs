//! What a module tells rollouts and `--wait` during and after a wait.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_mesh_proto::engine_socket::RequestCode;
use quartermaster_mesh_proto::report::Action;
use quartermaster_mesh_proto::revision::{MANIFEST, Manifest, SecretBatchId};
use quartermaster_mesh_proto::rollout::{HealthRequest, ModuleHealth, ShortDigest};

use super::drive::ModuleDriver;
use super::life::FILE;
use crate::client::service::health::hold_or_judge;

const AT_WORK: &str = "the client has not received or processed the change";

fn health(drive: &ModuleDriver) -> String {
    let request = HealthRequest { module: "forge".to_owned(), ..HealthRequest::default() };
    match hold_or_judge(&drive.node, &request) {
        ModuleHealth::Pending(reason) => reason,
        ModuleHealth::Applied(_) => "applied".to_owned(),
        other => format!("{other:?}"),
    }
}

async fn applied() -> ModuleDriver {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, FILE).await;
    drive.archive(&[("a", "${config:a}")]).await;
    drive.config("a", "1").await;
    drive.settle().await;
    drive.engine_does(Action::Written).await;
    assert_eq!(health(&drive), "applied");
    drive
}

/// The engine takes its time, as it does for `validate` commands. `writes` counts all requests so far.
async fn engine_works_and_ends(drive: &mut ModuleDriver, writes: usize) {
    drive.pass(Duration::from_secs(20)).await;
    assert_eq!((drive.writes.len(), health(drive).as_str()), (writes, AT_WORK));
    drive.engine_does(Action::Written).await;
    assert_eq!(health(drive), "applied");
}

#[tokio::test(start_paused = true)]
async fn wait_for_templates_ends_when_they_arrive() {
    let mut drive = applied().await;
    drive.other_archive();
    drive.assign(2, FILE).await;
    assert_eq!(health(&drive), "it waits for templates nats-object:t/a");

    drive.archive(&[("a", "a = ${config:a}")]).await;
    engine_works_and_ends(&mut drive, 2).await;
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_revision_ends_when_it_is_whole() {
    let mut drive = applied().await;
    let manifest = Manifest {
        plan: ShortDigest::of("another plan"),
        values: BTreeMap::new(),
        batch: SecretBatchId(0),
        is_rollback: false,
        changes: Vec::new(),
    };
    drive.config(MANIFEST, &serde_json::to_string(&manifest).unwrap()).await;
    drive.config("a", "2").await;
    drive.pass(Duration::from_secs(6)).await;
    assert_eq!(health(&drive), "it waits for the rest of a revision");

    drive.no_config(MANIFEST).await;
    engine_works_and_ends(&mut drive, 2).await;
}

#[tokio::test(start_paused = true)]
async fn wait_for_the_engine_ends_when_it_has_the_files() {
    let mut drive = applied().await;
    drive.assign(2, FILE).await;
    drive.engine_is_away().await;
    assert_eq!(health(&drive), "it waits for engine");
    engine_works_and_ends(&mut drive, 3).await;

    drive.assign(3, FILE).await;
    drive.engine_fails(RequestCode::Behind).await;
    assert!(health(&drive).starts_with("its engine has a different version"));
    engine_works_and_ends(&mut drive, 5).await;
}

#[tokio::test(start_paused = true)]
async fn result_holds_during_the_periodic_write() {
    let mut drive = applied().await;
    drive.pass(Duration::from_secs(70)).await;
    assert_eq!((drive.writes.len(), health(&drive).as_str()), (2, "applied"));
}
