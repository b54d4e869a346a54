use std::time::Duration;

use quartermaster_mesh_proto::report::{Action, Outcome};

use super::drive::{ModuleDriver, START, config};
use crate::broker::bucket::BucketEvent;
use crate::client::vault::VaultReply;

/// A plan with one file from the template `a`.
pub(crate) const FILE: &str = r#""files":[{"path":"/a","template":"a","owner-at-runtime":"owned"}]"#;

#[tokio::test(start_paused = true)]
async fn a_module_is_filled_once_everything_is_there() {
    let mut drive = ModuleDriver::new().await;
    let members = format!(r#"{FILE},"placement":{{"port":{{"http":3000}}}},"secrets":[{{"name":"pw"}}]"#);
    drive.assign(1, &members).await;
    assert_eq!((drive.state().as_str(), drive.is_announced()), ("fetching", true));
    assert_eq!(drive.said(), "waiting templates nats-object:t/a no-answer");
    drive.archive(&[("a", "${port:http} ${config:a} ${config:b} ${secret:pw}")]).await;
    assert_eq!(drive.state(), "gathering");
    let needs: Vec<_> = drive.needs().into_iter().map(|(need, _)| need).collect();
    assert_eq!(
        needs,
        ["config:a", "config:b", "port:http", "secret:pw"],
        "recorded before any value is there"
    );
    drive.vault("own/forge/pw", VaultReply::Absent).await;
    drive.settle().await;
    assert_eq!(drive.said(), "waiting config a no-entry, config b no-entry, secret pw absent");
    drive.config("a", "1").await;
    drive.settle().await;
    assert_eq!(drive.said(), "waiting config b no-entry, secret pw absent");
    drive.secret("own/forge/pw", "s3cret").await;
    drive.settle().await;
    assert_eq!(drive.said(), "waiting config b no-entry");
    assert_eq!(drive.writes, []);
    drive.config("b", r#""""#).await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "3000 1  s3cret".to_owned())]);
    assert_eq!(drive.state(), "writing");
    drive.engine_does(Action::Written).await;
    assert_eq!((drive.state().as_str(), drive.said().as_str()), ("applied", "applied /a=written"));
    let Outcome::Applied { files, .. } = &drive.reports.last().unwrap().outcome else {
        panic!("it is applied")
    };
    assert!(files[0].digest.starts_with("hmac-sha256:"));
}

#[tokio::test(start_paused = true)]
async fn what_is_missing_is_missing_since_it_was_first_missed() {
    let mut drive = ModuleDriver::without_registry();
    drive.registry(|_| true).await;
    drive.assign(1, FILE).await;
    drive.archive(&[("a", "${config:a}${config:b}")]).await;
    assert_eq!(drive.said(), "waiting config a not-loaded, config b not-loaded");
    drive.pass(Duration::from_secs(5)).await;
    drive.news(&config(), BucketEvent::Loaded);
    drive.settle().await;
    drive.pass(Duration::from_secs(30)).await;
    drive.config("b", "1").await;
    drive.settle().await;
    let Outcome::Waiting { waiting } = &drive.reports.last().unwrap().outcome else { panic!("it waits") };
    assert_eq!(waiting.len(), 1);
    assert_eq!(waiting[0].since.seconds(), START, "another reason does not make it a new wait");
}

#[tokio::test(start_paused = true)]
async fn nothing_of_a_module_without_a_plan_is_filled_and_nothing_is_said() {
    let mut drive = ModuleDriver::new().await;
    drive.assign_raw(1, "").await;
    assert_eq!((drive.state().as_str(), drive.reports.len()), ("unplanned", 0));
    assert!(drive.is_removed());
    assert!(drive.is_announced(), "its config values can be asked for");
}

#[tokio::test(start_paused = true)]
async fn a_plan_that_cannot_be_read_fails_its_module_with_the_place() {
    let mut drive = ModuleDriver::new().await;
    drive.assign_raw(1, r#","provisioning":{"templates":"bad"}"#).await;
    assert_eq!(
        drive.said(),
        "failed the module's plan cannot be read: provisioning.templates: is a string, not an object"
    );
    drive.assign(2, FILE).await;
    drive.archive(&[("a", "x")]).await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "x".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn templates_that_can_never_be_filled_fail_until_the_plan_changes() {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, FILE).await;
    drive.archive(&[("a", "x\n${foo:bar}")]).await;
    assert_eq!(drive.said(), "failed template `a`, line 2: foo bar: unknown kind of placeholder");
    assert_eq!(drive.needs(), [("foo:bar".to_owned(), false)]);
    drive.other_archive();
    drive.assign(2, FILE).await;
    drive.archive(&[("b", "")]).await;
    assert_eq!(drive.said(), "failed template `a` is not in the archive");
    assert_eq!(drive.writes, []);
}

#[tokio::test(start_paused = true)]
async fn an_archive_is_waited_for_or_fails() {
    let mut drive = ModuleDriver::new().await;
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("t");
    let digest = "0".repeat(64);
    let plan = format!(
        r#","provisioning":{{"templates":{{"reference":"file:{}","digest":"sha256:{digest}"}},{FILE}}}"#,
        file.display()
    );
    drive.assign_raw(1, &plan).await;
    // Files are read on another thread, and time passes only after that.
    drive.pass(Duration::from_millis(1)).await;
    assert_eq!(drive.said(), format!("waiting templates file:{} absent", file.display()));
    std::fs::write(&file, "x").unwrap();
    drive.pass(Duration::from_secs(2)).await;
    assert!(
        drive.said().starts_with("failed templates: the template archive has the digest"),
        "{}",
        drive.said()
    );
    drive.assign(2, FILE).await;
    drive.archive(&[("a", "x")]).await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "x".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn a_new_plan_replaces_the_old_one_whole() {
    let mut drive = ModuleDriver::new().await;
    let two = r#""files":[{"path":"/a","template":"a","owner-at-runtime":"owned"},{"path":"/b","template":"b","owner-at-runtime":"owned"}],"items":[{"collection":"c","template":"i"}]"#;
    drive.assign(1, two).await;
    drive.archive(&[("a", "${config:a}"), ("b", "${config:b}"), ("i", "i")]).await;
    drive.config("a", "1").await;
    drive.config("b", "2").await;
    drive.settle().await;
    drive.engine_does(Action::Written).await;
    assert_eq!(drive.items().len(), 1);
    drive.assign(2, FILE).await;
    assert_eq!(drive.needs().len(), 1, "needs it no longer has are gone");
    assert_eq!(drive.items().len(), 1, "its item only goes with its file");
    assert_eq!(drive.sent(), [("/a".to_owned(), "1".to_owned())], "values that are held are not waited for");
    assert_eq!(drive.writes.last().unwrap().revision, 2);
    drive.engine_does(Action::Unchanged).await;
    assert!(drive.items().is_empty());
    assert_eq!(drive.said(), "applied /a=unchanged");
    assert_eq!(drive.reports.last().unwrap().revision, 2);
    drive.other_archive();
    drive.assign(3, FILE).await;
    assert_eq!(drive.state(), "fetching");
}

#[tokio::test(start_paused = true)]
async fn a_module_that_is_taken_off_says_so_and_leaves_nothing() {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, FILE).await;
    drive.archive(&[("a", "${config:a}")]).await;
    drive.config("a", "1").await;
    drive.settle().await;
    drive.engine_does(Action::Written).await;
    drive.unassign().await;
    assert_eq!(drive.said(), "removed");
    assert!(drive.is_removed() && drive.count_wants() == 0);
    let (writes, reports) = (drive.writes.len(), drive.reports.len());
    drive.pass(Duration::from_mins(5)).await;
    assert_eq!((drive.writes.len(), drive.reports.len()), (writes, reports));
    drive.other_archive();
    drive.assign(2, FILE).await;
    drive.archive(&[("a", "x")]).await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "x".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn values_of_a_kind_without_an_owner_wait_for_the_registry() {
    let mut drive = ModuleDriver::without_registry();
    drive.news(&config(), BucketEvent::Loaded);
    drive.assign(1, &format!(r#"{FILE},"placement":{{"dir":{{"data":"/d"}}}}"#)).await;
    drive.archive(&[("a", "${config:a}${dir:data}")]).await;
    assert_eq!(drive.said(), "waiting registry config not-loaded, registry dir not-loaded");
    drive.config("a", "1").await;
    drive.registry(|entry| entry.kind.name() != "config").await;
    assert_eq!(drive.said(), "waiting registry config no-entry");
    drive.registry(|_| true).await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "1/d".to_owned())]);
    assert!(drive.needs().iter().all(|(_, is_owned)| *is_owned));
}

#[tokio::test(start_paused = true)]
async fn the_return_of_the_bus_is_said() {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, FILE).await;
    assert!(drive.is_announced() && !drive.is_announced());
    drive.news(&config(), BucketEvent::Loaded);
    assert!(drive.is_announced());
}

#[tokio::test(start_paused = true)]
async fn a_config_bucket_that_is_missing_is_known_to_be_empty() {
    let mut drive = ModuleDriver::without_registry();
    drive.registry(|_| true).await;
    assert!(!*drive.node.has_config.borrow());
    drive.news(&config(), BucketEvent::NoBucket);
    assert!(*drive.node.has_config.borrow(), "requests for config values are answered");
    drive.assign(1, FILE).await;
    drive.archive(&[("a", "${config:a}")]).await;
    assert_eq!(drive.said(), "waiting config a no-bucket");
}
