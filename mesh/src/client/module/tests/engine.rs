use std::time::Duration;

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::engine_socket::{FileCode, RequestCode};
use quartermaster_mesh_proto::report::{Action, Outcome, Program, ProgramReport, ProgramResult};

use super::drive::{ModuleDriver, START, config, put};

const TWO: &str = r#""files":[{"path":"/a","template":"a","owner-at-runtime":"owned"},{"path":"/b","template":"b","owner-at-runtime":"seed"}]"#;

async fn sent() -> ModuleDriver {
    let mut drive = ModuleDriver::new().await;
    drive.assign(1, TWO).await;
    drive.archive(&[("a", "${config:a}"), ("b", "b")]).await;
    drive.config("a", "1").await;
    drive.settle().await;
    drive
}

fn paths(drive: &ModuleDriver) -> Vec<String> {
    drive.sent().into_iter().map(|(path, _)| path).collect()
}

#[tokio::test(start_paused = true)]
async fn only_files_that_changed_are_sent_and_every_minute_all_of_them() {
    let mut drive = sent().await;
    assert_eq!(paths(&drive), ["/a", "/b"]);
    drive.engine_does(Action::Written).await;
    drive.pass(Duration::from_secs(20)).await;
    drive.config("a", "2").await;
    drive.settle().await;
    assert_eq!(paths(&drive), ["/a"]);
    drive.engine_does(Action::Written).await;
    assert_eq!(drive.said(), "applied /a=written, /b=unchanged");
    drive.pass(Duration::from_secs(40)).await;
    assert_eq!(paths(&drive), ["/a", "/b"]);
}

#[tokio::test(start_paused = true)]
async fn unchanged_inputs_are_not_filled_in_again() {
    let mut drive = sent().await;
    drive.engine_does(Action::Written).await;

    // The module isn't told of this value, so only rendering the template again would find it.
    let hidden = put("web1.forge.a".to_owned(), "2");
    drive.node.state().mirrors.get_mut(&config()).unwrap().update(hidden);
    drive.pass(Duration::from_mins(1)).await;
    assert_eq!((drive.writes.len(), drive.sent()[0].1.as_str()), (2, "1"));

    drive.engine_does(Action::Unchanged).await;
    drive.config("a", "3").await;
    drive.settle().await;
    assert_eq!(drive.sent()[0].1, "3");
}

#[tokio::test(start_paused = true)]
async fn a_minute_without_a_change_says_nothing() {
    let mut drive = sent().await;
    drive.engine_does(Action::Written).await;
    let reports = drive.reports.len();
    for minute in 1..20 {
        drive.pass(Duration::from_mins(1)).await;
        assert_eq!(drive.writes.len(), 1 + minute);
        drive.engine_does(Action::Unchanged).await;
    }
    assert_eq!(drive.reports.len(), reports);
    drive.pass(Duration::from_mins(1)).await;
    drive.engine_does(Action::Restored).await;
    assert_eq!(drive.said(), "applied /a=restored, /b=restored");
}

#[tokio::test(start_paused = true)]
async fn modules_that_begin_together_write_again_at_times_of_their_own() {
    let mut drive = ModuleDriver::with_phase(Duration::from_secs(45)).await;
    drive.assign(1, TWO).await;
    drive.archive(&[("a", "${config:a}"), ("b", "b")]).await;
    drive.config("a", "1").await;
    drive.settle().await;
    drive.engine_does(Action::Written).await;
    drive.pass(Duration::from_secs(14)).await;
    assert_eq!(drive.writes.len(), 1);
    drive.pass(Duration::from_secs(1)).await;
    assert_eq!(drive.writes.len(), 2, "the first round comes before a minute has passed");
    for minute in 1..4 {
        drive.engine_does(Action::Unchanged).await;
        drive.pass(Duration::from_secs(59)).await;
        assert_eq!(drive.writes.len(), 1 + minute);
        drive.pass(Duration::from_secs(1)).await;
        assert_eq!(drive.writes.len(), 2 + minute, "and then every minute");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_tick_is_skipped_and_not_doubled() {
    let mut drive = sent().await;
    // The engine takes two and a half minutes, so the first two periodic writes are skipped.
    drive.pass(Duration::from_secs(150)).await;
    assert_eq!(drive.writes.len(), 1);
    drive.engine_does(Action::Written).await;
    drive.pass(Duration::from_secs(20)).await;
    assert_eq!(drive.writes.len(), 1);
    drive.pass(Duration::from_secs(15)).await;
    assert_eq!(drive.writes.len(), 2, "the third comes at its time");
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_is_away_is_waited_for_and_tried_again() {
    let mut drive = sent().await;
    drive.engine_is_away().await;
    assert_eq!((drive.state(), drive.said().as_str()), ("writing".to_owned(), "waiting engine  no-answer"));
    let reports = drive.reports.len();
    for _ in 0..12 {
        let writes = drive.writes.len();
        drive.pass(Duration::from_secs(12)).await;
        assert!(drive.writes.len() > writes, "tried again");
        assert_eq!(paths(&drive), ["/a", "/b"], "what it did is not known");
        drive.engine_is_away().await;
    }
    assert_eq!(drive.reports.len(), reports, "the wait is said once");
    drive.pass(Duration::from_secs(12)).await;
    drive.engine_does(Action::Unchanged).await;
    assert_eq!(drive.said(), "applied /a=unchanged, /b=unchanged");
}

#[tokio::test(start_paused = true)]
async fn an_engine_with_another_copy_of_the_plan_is_tried_again() {
    for code in [RequestCode::Behind, RequestCode::Stale, RequestCode::UnknownModule] {
        let mut drive = sent().await;
        drive.engine_fails(code).await;
        assert_eq!(drive.said(), "waiting engine  not-loaded");
        drive.pass(Duration::from_millis(600)).await;
        assert_eq!(drive.writes.len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_that_cannot_be_written_fails_the_module_until_the_next_minute() {
    let mut drive = sent().await;
    drive.engine_refuses_file(FileCode::PathRefused, "etc is a symbolic link").await;
    assert_eq!(drive.said(), "failed /a: path-refused: etc is a symbolic link");
    let Outcome::Failed { retry_at, .. } = drive.reports.last().unwrap().outcome else { panic!("it failed") };
    assert_eq!(retry_at.map(WallClock::seconds), Some(START + 60));
    drive.pass(Duration::from_secs(30)).await;
    assert_eq!(drive.writes.len(), 1);
    drive.pass(Duration::from_secs(31)).await;
    assert_eq!(paths(&drive), ["/a", "/b"]);
    drive.engine_does(Action::Written).await;
    assert_eq!(drive.said(), "applied /a=written, /b=written");
}

#[tokio::test(start_paused = true)]
async fn a_program_that_fails_fails_the_module() {
    let mut drive = sent().await;
    let program = ProgramReport {
        program: Program::Restart("forge.service".to_owned()),
        result: ProgramResult::Failed,
        reason: Some("timed out".to_owned()),
    };
    drive.engine_does_and_tells(Action::Written, vec![program]).await;
    assert_eq!(drive.said(), "failed restart of forge.service: timed out");
    drive.pass(Duration::from_secs(61)).await;
    assert_eq!(drive.writes.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_request_the_engine_does_not_understand_fails_the_module() {
    let mut drive = sent().await;
    drive.engine_fails(RequestCode::TooLarge).await;
    assert_eq!(drive.said(), "failed the engine: too-large: has revision 0");
    drive.pass(Duration::from_secs(61)).await;
    assert_eq!(drive.writes.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_new_plan_does_not_wait_for_the_answer_about_the_older_one() {
    let mut drive = sent().await;
    drive.assign(2, TWO).await;
    assert_eq!((drive.writes.len(), drive.writes[1].revision), (2, 2));
    assert_eq!(drive.state(), "writing");
    drive.engine_does(Action::Written).await;
    assert_eq!(drive.said(), "applied /a=written, /b=written");
    assert_eq!(drive.reports.last().unwrap().revision, 2);
}
