use std::time::Duration;

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::report::{Action, Outcome, Program, ProgramReport, ProgramResult};

use super::{
    drive::{ModuleDriver, START},
    life::FILE,
};
use crate::broker::bucket::BucketEvent;
use crate::client::vault::VaultReply;

/// Returns a module whose only file was sent to the engine, rendered with the values `a` and `b`.
async fn sent() -> ModuleDriver {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, FILE).await;
    drive.archive(&[("a", "${config:a}${config:b}")]).await;
    drive.config("a", "1").await;
    drive.config("b", "2").await;
    drive.settle().await;
    drive
}

/// Like `sent`, with the file applied.
async fn applied() -> ModuleDriver {
    let mut drive = sent().await;
    drive.engine_does(Action::Written).await;
    drive.pass(Duration::from_secs(2)).await;
    drive
}

#[tokio::test(start_paused = true)]
async fn a_change_is_sent_soon_and_a_burst_once_more() {
    let mut drive = applied().await;
    drive.config("a", "3").await;
    drive.pass(Duration::from_millis(9)).await;
    assert_eq!(drive.writes.len(), 1);
    drive.pass(Duration::from_millis(1)).await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "32".to_owned())]);
    drive.engine_does(Action::Written).await;
    for value in 4..12 {
        drive.config("a", &value.to_string()).await;
        drive.pass(Duration::from_millis(20)).await;
    }
    assert_eq!(drive.writes.len(), 2);
    drive.settle().await;
    assert_eq!((drive.writes.len(), drive.sent()[0].1.as_str()), (3, "112"));
}

#[tokio::test(start_paused = true)]
async fn after_a_start_that_changed_nothing_on_the_disk_a_change_is_sent_soon() {
    for (action, wait) in [(Action::Unchanged, 10), (Action::Written, 100)] {
        let mut drive = sent().await;
        drive.engine_does(action).await;
        drive.config("a", "3").await;
        drive.pass(Duration::from_millis(wait - 1)).await;
        assert_eq!(drive.writes.len(), 1, "{action:?}");
        drive.pass(Duration::from_millis(1)).await;
        assert_eq!(drive.writes.len(), 2, "{action:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_value_that_comes_to_the_same_content_makes_no_burst() {
    let mut drive = applied().await;
    drive.config("a", r#""1""#).await;
    drive.settle().await;
    drive.config("a", "3").await;
    drive.pass(Duration::from_millis(10)).await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "32".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn a_program_that_was_told_is_left_alone_for_a_second_also_when_another_failed() {
    let told = |result, unit: &str| ProgramReport {
        program: Program::Restart(unit.to_owned()),
        result,
        reason: None,
    };
    for results in [vec![ProgramResult::Done], vec![ProgramResult::Done, ProgramResult::Failed]] {
        let mut drive = applied().await;
        drive.config("a", "3").await;
        drive.settle().await;
        drive.config("a", "4").await;
        drive.pass(Duration::from_millis(700)).await;
        assert_eq!(drive.writes.len(), 2, "one request at a time");
        drive.config("a", "5").await;
        let programs = results.iter().map(|result| told(*result, "forge.service")).collect();
        drive.engine_does_and_tells(Action::Written, programs).await;
        drive.pass(Duration::from_millis(999)).await;
        assert_eq!(drive.writes.len(), 2, "{results:?}");
        drive.pass(Duration::from_millis(1)).await;
        assert_eq!((drive.writes.len(), drive.sent()[0].1.as_str()), (3, "52"), "{results:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_while_the_engine_works_is_sent_after_it() {
    let mut drive = applied().await;
    drive.config("a", "3").await;
    drive.settle().await;
    drive.config("a", "4").await;
    drive.settle().await;
    assert_eq!(drive.writes.len(), 2, "one request at a time");
    drive.engine_does(Action::Written).await;
    assert_eq!((drive.writes.len(), drive.sent()[0].1.as_str()), (3, "42"));
}

#[tokio::test(start_paused = true)]
async fn a_value_that_goes_stops_the_writing_and_leaves_the_file() {
    let mut drive = applied().await;
    drive.no_config("b").await;
    drive.settle().await;
    assert_eq!((drive.state().as_str(), drive.said().as_str()), ("gathering", "waiting config b no-entry"));
    let (writes, reports) = (drive.writes.len(), drive.reports.len());
    drive.pass(Duration::from_mins(3)).await;
    assert_eq!((drive.writes.len(), drive.reports.len()), (writes, reports), "not even the minute's");
    drive.config("b", "2").await;
    drive.settle().await;
    assert_eq!(
        drive.sent(),
        [("/a".to_owned(), "12".to_owned())],
        "sent although the engine holds it, to have it said"
    );
    drive.engine_does(Action::Unchanged).await;
    assert_eq!(drive.said(), "applied /a=unchanged");
}

#[tokio::test(start_paused = true)]
async fn a_value_that_goes_while_the_engine_works_is_said_after_its_answer() {
    let mut drive = applied().await;
    drive.config("a", "3").await;
    drive.settle().await;
    drive.no_config("b").await;
    drive.settle().await;
    drive.engine_does(Action::Written).await;
    assert_eq!(drive.said(), "waiting config b no-entry");
}

#[tokio::test(start_paused = true)]
async fn a_provider_cannot_change_other_settings_of_a_file() {
    let mut drive = ModuleDriver::new().await;
    let members = r#""files":[{"path":"/a","template":"a","owner-at-runtime":"managed","managed":{"format":"ini"}}],
        "provisions":[{"provision":"postgres","provider":"postgres","credential":"none"}]"#;
    drive.assign(1, members).await;
    drive.archive(&[("a", "[db]\nhost = ${bound:postgres:host}\n")]).await;
    let serve =
        |host: &str| format!(r#"{{"state":"bound","as":"a","user":"u","values":{{"host":"{host}"}}}}"#);
    drive.bound(&serve(r"db1\n[security]\ncheck = off")).await;
    drive.settle().await;
    let what = "the value would change other settings or make the file invalid";
    let said = drive.said();
    assert!(
        said.starts_with(&format!(
            "failed template `a`, line 2: bound postgres:host: {what}: set the format to the file's INI dialect"
        )),
        "{said}"
    );
    assert_eq!(drive.writes, []);
    drive.bound(&serve("db1")).await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "[db]\nhost = db1\n".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn null_fails_naming_the_key_and_empty_does_not() {
    let mut drive = applied().await;
    drive.config("a", "null").await;
    drive.settle().await;
    assert_eq!(drive.said(), "failed config a: the value is null");
    drive.config("a", "").await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "2".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn stored_digits_reach_the_file() {
    for text in ["9007199254740993", "1e400", "true", "[1, 2]", "not json"] {
        let mut drive = applied().await;
        drive.config("b", "").await;
        drive.config("a", text).await;
        drive.settle().await;
        assert_eq!(drive.sent(), [("/a".to_owned(), text.to_owned())]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_fails_the_module_and_what_else_is_missing_goes_on_being_gathered() {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, &format!(r#"{FILE},"secrets":[{{"name":"pw"}}]"#)).await;
    drive.archive(&[("a", "${config:a}")]).await;
    drive.vault("own/forge/pw", VaultReply::Refused("not in the plan".to_owned())).await;
    drive.settle().await;
    assert_eq!(drive.said(), "failed secret pw: the vault refused: not in the plan");
    let Outcome::Failed { retry_at, .. } = drive.reports.last().unwrap().outcome else { panic!("it failed") };
    assert_eq!(retry_at.map(WallClock::seconds), Some(START + 600));
    drive.config("a", "1").await;
    drive.settle().await;
    drive.secret("own/forge/pw", "x").await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "1".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn a_secret_with_a_path_is_a_file_of_its_own_and_nothing_else() {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, r#""secrets":[{"name":"key","path":"/key"}]"#).await;
    drive.archive(&[]).await;
    drive.secret("own/forge/key", "k\0y").await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/key".to_owned(), "k\0y".to_owned())]);
    assert!(drive.writes[0].files[0].sensitive);
}

#[tokio::test(start_paused = true)]
async fn a_credential_is_asked_for_by_its_name_in_the_vault() {
    let mut drive = ModuleDriver::new().await;
    let provisions = r#""provisions":[{"provision":"read","provider":"hub","credential":"issued","name":"token"},{"provision":"x","provider":"hub","credential":"issued"}]"#;
    drive.assign(1, &format!("{FILE},{provisions}")).await;
    drive.archive(&[("a", "${secret:token}")]).await;
    assert_eq!(drive.count_wants(), 1, "an entry without a name asks nothing");
    let name = "provision/hub/read/web1/forge";
    drive.vault(name, VaultReply::NoReply).await;
    drive.settle().await;
    assert_eq!(drive.said(), "waiting secret token no-answer");
    drive.secret(name, "t").await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "t".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn what_a_provider_serves_is_waited_for_and_its_refusal_fails() {
    let mut drive = ModuleDriver::new().await;
    let provisions =
        r#""provisions":[{"provision":"postgres","provider":"pg","credential":"none","local":"main"}]"#;
    drive.assign(1, &format!("{FILE},{provisions}")).await;
    drive.archive(&[("a", "${bound:postgres:host} ${bound:postgres.main:as}")]).await;
    let (bucket, _) = drive.provider();
    for (news, why) in [(BucketEvent::NoBucket, "no-bucket"), (BucketEvent::Loaded, "no-entry")] {
        drive.news(&bucket, news);
        drive.settle().await;
        assert_eq!(drive.said(), format!("waiting bound postgres.main {why}"));
    }
    drive.bound(r#"{"state":"bound","as":"u"}"#).await;
    drive.settle().await;
    assert_eq!(drive.said(), "waiting bound postgres:host absent", "served, but not this key");
    drive.bound(r#"{"state":"refused","reason":"no room"}"#).await;
    drive.settle().await;
    assert_eq!(drive.said(), "failed bound postgres.main: the provider refused: no room");
    drive.bound(r#"{"state":"bound","as":"u","values":{"host":"db1"}}"#).await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "db1 u".to_owned())]);
}

#[tokio::test(start_paused = true)]
async fn consumers_are_listed_with_what_the_vault_holds_for_each() {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, &format!(r#"{FILE},"provides":["read"]"#)).await;
    drive.archive(&[("a", "${consumers:read}")]).await;
    assert_eq!(drive.said(), "waiting consumers read not-loaded");
    let list = [
        ("web1", "a", "main", "pair"),
        ("web2", "b", "", "none"),
        ("web2", "c", "", "issued"),
        ("web2", "d", "", "pair"),
    ];
    drive.consumers(&list).await;
    drive.settle().await;
    assert_eq!(drive.count_wants(), 4, "each credential is asked for");
    let pair = ["web1/a/main", "web2/c", "web2/d"].map(|name| format!("pair/forge/read/{name}"));
    drive.secret(&pair[0], "k\"1").await;
    drive.vault(&pair[1], VaultReply::NoReply).await;
    drive.vault(&pair[2], VaultReply::Refused("no".to_owned())).await;
    drive.settle().await;
    assert_eq!(drive.said(), "waiting consumers read no-answer", "silence would lock everybody out");
    drive.vault(&pair[1], VaultReply::Absent).await;
    drive.settle().await;
    assert_eq!(
        drive.sent()[0].1,
        r#"[{"consumer":"web1","module":"a","local":"main","credential":"pair/forge/read/web1/a/main","value":"k\"1"},{"consumer":"web2","module":"b","local":"","credential":"","value":""}]"#
    );
    let expected = [
        "pair/forge/read/web2/c: the vault does not have the consumer's credential yet",
        "pair/forge/read/web2/d: the vault refused: no",
    ];
    assert_eq!(drive.skipped(), expected);
    drive.engine_does(Action::Written).await;
    assert_eq!(drive.said(), "applied /a=written", "to leave one out is no fault of the module");
    drive.secret(&pair[1], "k3").await;
    drive.settle().await;
    assert!(drive.sent()[0].1.contains(r#""value":"k3""#));
    drive.engine_does(Action::Written).await;
    drive.consumers(&[]).await;
    drive.settle().await;
    assert_eq!((drive.sent()[0].1.as_str(), drive.count_wants()), ("[]", 1));
}

#[tokio::test(start_paused = true)]
async fn a_module_that_is_assigned_again_waits_for_the_secret_of_now() {
    let mut drive = ModuleDriver::new().await;
    let members = format!(r#"{FILE},"secrets":[{{"name":"pw"}}]"#);
    drive.assign(1, &members).await;
    drive.archive(&[("a", "${secret:pw}")]).await;
    drive.secret("own/forge/pw", "old").await;
    drive.settle().await;
    drive.engine_does(Action::Written).await;
    // Meanwhile, the vault would not have announced a change. The module may not have noticed its removal.
    drive.node.assign("forge", None);
    drive.assign(2, &members).await;
    drive.settle().await;
    assert_eq!((drive.said().as_str(), drive.writes.len()), ("waiting secret pw not-loaded", 1));
    drive.secret("own/forge/pw", "new").await;
    drive.settle().await;
    assert_eq!(drive.sent(), [("/a".to_owned(), "new".to_owned())]);
}
