//! Tests the operations, their validation and the audit log, with an `ApiContext` whose actors are not running.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quartermaster_actors::broker::{LinkSnapshot, LinkState};
use quartermaster_actors::control::{ControlHandle, RunState};
use quartermaster_actors::journal::JournalHandle;
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::scheduler::{RetriedHosts, SchedulerHandle, SchedulerSnapshot};
use quartermaster_actors::servers::TrackerSettings;
use quartermaster_common::supervise::{SendRefused, Slot, Supervisor, SupervisorHandle, SupervisorSettings};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::*;

const SOON: Duration = Duration::from_secs(20);

/// Parts of an operator for which no actor is running.
pub(crate) fn parts(supervisor: SupervisorHandle) -> ApiContext {
    let (journal, recorder) = (JournalHandle::in_memory(), Recorder::new("lab").unwrap());
    let state = Arc::new(watch::Sender::new(RunState::working()));
    let control = ControlHandle::new(state, recorder.clone(), journal.clone());
    ApiContext {
        tracker: TrackerSettings::for_tests(control.clone(), journal.clone(), recorder).open(),
        instance: "prov1.example.net".to_owned(),
        site: "lab".to_owned(),
        cluster_mode: "off",
        config: json!({"workers": 2}),
        control,
        scheduler: SchedulerHandle::new(
            Slot::new("fleet", 1),
            watch::channel(SchedulerSnapshot::default()).1,
        ),
        journal,
        start_discovery: Arc::new(|| Ok(())),
        link: Arc::new(|| {
            link(LinkState::Connecting { rounds: 0, last_error: String::new(), refused: false })
        }),
        cluster: Arc::new(ClusterView::default),
        peers: None,
        listeners: Arc::default(),
        supervisor,
        warnings: Arc::new(Vec::new),
        advice: Arc::new(Vec::new),
        audit: Audit::new(None, None),
        started: Instant::now(),
        change_lock: tokio::sync::Mutex::default(),
        drain: tokio_util::sync::CancellationToken::new(),
    }
}

pub(crate) fn link(state: LinkState) -> LinkSnapshot {
    LinkSnapshot {
        state,
        since: Duration::from_secs(5),
        connects: 1,
        refused_logins: 0,
        pending: 4,
        requests: 10,
        replies: 6,
        late: 0,
        rejected: 0,
        conflicts: 0,
        dropped: 0,
    }
}

/// An operator with an audit file and subject that the test can read.
struct AuditedOperator {
    api: Arc<ApiContext>,
    supervisor: SupervisorHandle,
    folder: tempfile::TempDir,
    published: Arc<Mutex<Vec<Bytes>>>,
    looks: Arc<Mutex<usize>>,
}

impl AuditedOperator {
    fn new() -> Self {
        let supervisor = Supervisor::launch(SupervisorSettings::default(), Vec::new(), Arc::new(|_| {}));
        let folder = tempfile::tempdir().unwrap();
        let published = Arc::new(Mutex::new(Vec::new()));
        let sink: AuditPublisher = {
            let published = Arc::clone(&published);
            Arc::new(move |record| {
                published.lock().unwrap().push(record);
                Box::pin(async { Ok(()) })
            })
        };
        let looks = Arc::new(Mutex::new(0));
        let counted = Arc::clone(&looks);
        let api = Arc::new(ApiContext {
            start_discovery: Arc::new(move || {
                *counted.lock().unwrap() += 1;
                Ok::<(), SendRefused>(())
            }),
            audit: Audit::new(Some(folder.path()), Some(sink)),
            ..parts(supervisor.clone())
        });
        Self { api, supervisor, folder, published, looks }
    }

    async fn ask(&self, operation: &str, request: Value) -> Result<Value, ApiError> {
        let Value::Object(fields) = request else { panic!("{request}") };
        let response = find_operation(operation).unwrap().run(&self.api, fields, Via::Message).await?;
        Ok(serde_json::from_slice(&response).unwrap())
    }

    /// Makes a change that concerns the whole instance.
    async fn change(&self, operation: &str, who: &str, why: &str) -> Result<Value, ApiError> {
        self.ask(operation, json!({"who": who, "why": why})).await
    }

    fn audited(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(self.folder.path().join("audit.log")).unwrap_or_default();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    async fn close(self) {
        self.supervisor.stop(Duration::from_secs(1)).await;
    }
}

#[actix::test]
async fn a_pause_says_who_why_and_since_when_until_it_is_resumed() {
    let bench = AuditedOperator::new();
    let paused = bench.change("pause", "ann", "a move").await.unwrap();
    assert_eq!((&paused["changed"], &paused["run_state"]["paused"]["who"]), (&json!(true), &json!("ann")));
    let says = paused["run_state"]["says"].as_str().unwrap();
    assert!(says.starts_with("paused by ann since 20") && says.ends_with("Z because a move"), "{says}");
    assert_eq!(bench.api.status().ready.role, "paused");
    assert_eq!(bench.change("pause", "ann", "a move").await.unwrap()["changed"], false);
    assert_eq!(bench.change("pause", "bob", "another").await.unwrap()["changed"], true, "bob takes it over");
    let resumed = bench.change("resume", "ann", "done").await.unwrap();
    assert_eq!((&resumed["changed"], &resumed["run_state"]["says"]), (&json!(true), &json!("working")));
    assert_eq!(bench.change("resume", "ann", "done").await.unwrap()["changed"], false);
    bench.close().await;
}

#[actix::test]
async fn a_flip_pauses_and_then_resumes() {
    let bench = AuditedOperator::new();
    assert!(bench.change("flip", "ann", "x").await.unwrap()["run_state"]["paused"].is_object());
    assert!(bench.change("flip", "ann", "x").await.unwrap()["run_state"]["paused"].is_null());
    bench.close().await;
}

#[actix::test]
async fn a_look_is_refused_while_paused_and_made_when_working() {
    let bench = AuditedOperator::new();
    bench.change("discover", "ann", "x").await.unwrap();
    bench.change("pause", "ann", "x").await.unwrap();
    let error = bench.change("discover", "ann", "x").await.unwrap_err();
    assert_eq!((error.code(), error.status()), ("not_now", 409));
    assert!(error.to_string().starts_with("not possible while this instance is paused by ann"), "{error}");
    assert_eq!(*bench.looks.lock().unwrap(), 1);
    bench.close().await;
}

#[actix::test]
async fn a_drain_is_heard_by_who_waits_for_it() {
    let bench = AuditedOperator::new();
    let waiting = tokio::spawn({
        let api = bench.api.clone();
        async move { api.drain.cancelled().await }
    });
    assert_eq!(bench.change("drain", "ann", "x").await.unwrap()["run_state"]["draining"], true);
    tokio::time::timeout(SOON, waiting).await.unwrap().unwrap();
    bench.close().await;
}

#[actix::test]
async fn every_change_is_in_the_file_and_on_the_subject_with_its_outcome() {
    let bench = AuditedOperator::new();
    bench.change("pause", "ann", "a \"move\"").await.unwrap();
    bench.change("discover", "bob", "x").await.unwrap_err();
    bench.change("resume", "ann", "done").await.unwrap();
    bench.change("resume", "ann", "done").await.unwrap();
    bench.api.audit.settled(SOON).await;
    let audited = bench.audited();
    let outcomes: Vec<_> =
        audited.iter().map(|line| (line["verb"].as_str(), line["outcome"].as_str())).collect();
    let expected =
        [("pause", "done"), ("discover", "not_now"), ("resume", "done"), ("resume", "nothing_to_do")];
    assert_eq!(outcomes, expected.map(|(operation, outcome)| (Some(operation), Some(outcome))));
    assert_eq!(audited[0]["who"], "ann");
    assert_eq!(audited[0]["why"], "a \"move\"");
    assert_eq!(audited[0]["via"], "message");
    let published: Vec<Value> =
        bench.published.lock().unwrap().iter().map(|bytes| serde_json::from_slice(bytes).unwrap()).collect();
    assert_eq!(published, audited);
    let mode = std::fs::metadata(bench.folder.path().join("audit.log")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777 & !0o640, 0, "{mode:o}");
    bench.close().await;
}

#[actix::test]
async fn a_file_that_was_moved_away_is_begun_anew_and_one_that_cannot_be_written_stops_nothing() {
    let bench = AuditedOperator::new();
    bench.change("pause", "ann", "x").await.unwrap();
    let file = bench.folder.path().join("audit.log");
    std::fs::rename(&file, bench.folder.path().join("audit.log.1")).unwrap();
    bench.change("resume", "ann", "x").await.unwrap();
    assert_eq!(bench.audited().len(), 1);
    std::fs::remove_file(&file).unwrap();
    std::fs::create_dir(&file).unwrap();
    assert_eq!(bench.change("pause", "ann", "x").await.unwrap()["changed"], true);
    bench.close().await;
}

#[test]
fn what_a_retry_by_cause_did_is_said_in_numbers() {
    let says = |hosts, undecided| retry_summary(RetriedHosts { hosts, undecided, unfinished: false });
    assert_eq!(says(12, 0), "12 servers are being retried");
    assert_eq!(says(1, 1), "1 server is being retried; 1 needs your decision: retry or forget it by name");
    assert_eq!(says(0, 3), "no server is being retried; 3 need your decision: retry or forget each by name");
    assert_eq!(says(0, 0), "no server is failing with this cause");
    assert_eq!(
        retry_summary(RetriedHosts { hosts: 1000, undecided: 0, unfinished: true }),
        "1000 servers are being retried; there may be more, because the instance was too busy: try again"
    );
}

#[actix::test]
async fn a_change_without_a_name_and_a_reason_of_one_line_is_refused_and_not_audited() {
    let bench = AuditedOperator::new();
    for (who, why, at, words) in [
        (" ", "x", "/who", "is required"),
        ("ann", "", "/why", "is required"),
        (&"a".repeat(MAX_WHO + 1), "x", "/who", "more than 200"),
        ("ann", &"é".repeat(1001), "/why", "more than 1000"),
        ("ann", "x\nERROR forged", "/why", "line break"),
    ] {
        let error = bench.change("pause", who, why).await.unwrap_err();
        assert_eq!((error.code(), error.at()), ("bad_input", Some(at)));
        assert!(error.to_string().contains(words), "{error}");
    }
    let forged = json!({"cause": "x\nERROR forged", "who": "ann", "why": "x"});
    assert_eq!(bench.ask("retry", forged).await.unwrap_err().at(), Some("/cause"));
    assert_eq!(bench.audited(), [serde_json::Value::Null; 0]);
    bench.close().await;
}

#[actix::test]
async fn a_name_that_cannot_be_one_a_keeper_that_is_down_and_their_codes() {
    let bench = AuditedOperator::new();
    let wrong = bench.ask("host", json!({"name": "no such name"})).await.unwrap_err();
    assert_eq!((wrong.code(), wrong.at(), wrong.status()), ("bad_input", Some("/name"), 400));
    let retry = json!({"name": "web1.example.net", "who": "ann", "why": "x"});
    let down = bench.ask("retry", retry).await.unwrap_err();
    assert_eq!((down.code(), down.status()), ("unavailable", 503));
    assert_eq!(bench.audited()[0]["host"], "web1.example.net");
    assert_eq!(bench.audited()[0]["outcome"], "unavailable");
    bench.ask("retry", json!({"cause": "helper", "who": "ann", "why": "x"})).await.unwrap_err();
    assert_eq!(
        (bench.audited()[1]["verb"].as_str(), bench.audited()[1]["cause"].as_str()),
        (Some("retry"), Some("helper"))
    );
    bench.close().await;
}
