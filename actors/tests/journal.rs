//! Tests the journal with all kinds of endings of the actor that writes it.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_actors::journal::{
    AttemptStarted, HistoryLimits, Intent, JournalHandle, SavedServer, SavedState, ServerHistory, Unfinished,
};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::PausedBy;
use quartermaster_common::supervise::{
    Ending, Force, Supervisor, SupervisorHandle, SupervisorSettings, release_blocked_threads,
};
use quartermaster_proto::choria::Identity;
use tempfile::TempDir;

const SOON: Duration = Duration::from_secs(20);

/// A journal in a temporary directory, whose keeper a supervisor restarts.
struct SupervisedJournal {
    journal: JournalHandle,
    supervisor: SupervisorHandle,
    recorder: Recorder,
    home: TempDir,
}

fn id(name: &str) -> Identity {
    Identity::parse(name).unwrap()
}

/// An attempt of a server of which nothing else is known.
fn started(attempt_id: u64) -> AttemptStarted {
    let server = SavedServer { state: SavedState::Waiting, history: ServerHistory::new(1), unfinished: None };
    AttemptStarted { attempt_id, attempt: 1, at_ms: 5, server }
}

impl SupervisedJournal {
    fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let recorder = Recorder::new("test").unwrap();
        let (journal, _) = JournalHandle::open(home.path(), HistoryLimits::STANDARD, 5).unwrap();
        let settings = SupervisorSettings {
            ping_every: Duration::from_millis(20),
            stuck_after: Duration::from_secs(3),
            restarts_at_once: 4,
        };
        let children = vec![Box::new(journal.owned(&recorder, || 5)) as Box<_>];
        let supervisor = Supervisor::launch(settings, children, Arc::new(|_| {}));
        Self { journal, supervisor, recorder, home }
    }

    /// Records that an attempt is about to configure this host.
    async fn commit(&self, host: &str, attempt_id: u64) {
        self.journal.change(|journal| journal.start_attempt(id(host), started(attempt_id)));
        let intent = Intent { step: "configure".into(), at_ms: 6, steps: vec![], helper: None };
        self.journal.record_intent(&id(host), attempt_id, intent, Some("the decision")).await;
    }

    /// The hosts in the journal on disk at this moment, with what their next attempt must continue.
    fn on_disk(&self) -> Vec<String> {
        let copy = tempfile::tempdir().unwrap();
        for file in ["journal.redb", "journal.key"] {
            std::fs::copy(self.home.path().join(file), copy.path().join(file)).unwrap();
        }
        std::fs::write(copy.path().join("moved"), "").unwrap();
        found(copy.path())
    }

    fn commits(&self) -> u32 {
        let metrics = String::from_utf8(self.recorder.render().unwrap()).unwrap();
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix("quartermaster_journal_commit_seconds_count{site=\"test\"} "));
        count.unwrap().parse().unwrap()
    }

    fn lives(&self) -> u64 {
        self.supervisor.snapshot().children.first().unwrap().child.generation
    }

    async fn until(&self, reached: impl Fn(&Self) -> bool) {
        quartermaster_test_support::wait::eventually("the state is reached", || reached(self)).await;
    }

    async fn stop(self) {
        release_blocked_threads();
        self.supervisor.stop(SOON).await;
    }
}

fn found(path: &Path) -> Vec<String> {
    let (_, found) = JournalHandle::open(path, HistoryLimits::STANDARD, 7).unwrap();
    let mut hosts: Vec<_> = found
        .hosts
        .iter()
        .map(|host| {
            let reply = host.material.as_ref().map(|text| text.as_str());
            assert_eq!((host.server.unfinished, reply), (Some(Unfinished::Configure), Some("the decision")));
            host.host.to_string()
        })
        .collect();
    hosts.extend(found.paused.map(|pause| format!("paused by {}", pause.who)));
    hosts
}

#[actix::test]
async fn when_a_step_may_be_taken_its_intent_is_on_the_disk() {
    let bench = SupervisedJournal::start();
    bench.commit("web1", 1).await;
    assert_eq!(bench.on_disk(), ["web1"]);
    let pause = PausedBy { who: "ann".into(), why: String::new(), since: 3, automatic: false };
    assert!(bench.journal.pause(Some(pause)).await);
    assert_eq!(bench.on_disk(), ["web1", "paused by ann"]);
    bench.stop().await;
}

#[actix::test]
async fn many_that_wait_share_a_commit() {
    let bench = SupervisedJournal::start();
    bench.until(|bench| bench.journal.slot().is_up()).await;
    let names: Vec<_> = (0..200).map(|number| format!("web{number}")).collect();
    futures::future::join_all((1..).zip(&names).map(|(attempt_id, name)| bench.commit(name, attempt_id)))
        .await;
    let commits = bench.commits();
    assert!(commits < 50, "{commits} commits for 200 intents");
    bench.stop().await;
}

#[actix::test]
async fn commits_are_ten_milliseconds_apart() {
    let began = Instant::now();
    let bench = SupervisedJournal::start();
    for number in 0..50 {
        bench.journal.put("number".to_owned(), &number);
        assert!(bench.journal.flushed().await);
    }

    // The regular commits, four in a second, come on top.
    let commits = bench.commits();
    let took = began.elapsed();
    assert!(commits >= 50 && took >= 45 * Duration::from_millis(10), "{commits} commits in {took:?}");
    bench.stop().await;
}

#[actix::test]
async fn however_the_keeper_ends_nothing_is_lost_and_nobody_waits_for_ever() {
    for ending in [Ending::Stop, Ending::Panic, Ending::PanicInFuture, Ending::Hang, Ending::BlockThread] {
        let bench = SupervisedJournal::start();
        bench.commit("web1", 1).await;
        bench.until(|bench| bench.journal.slot().is_up()).await;
        bench.journal.slot().addr().unwrap().do_send(Force(ending));
        tokio::time::timeout(SOON, bench.commit("web2", 2)).await.unwrap();
        bench.until(|bench| bench.lives() >= 2).await;
        tokio::time::timeout(SOON, bench.commit("web3", 3)).await.unwrap();
        assert!(bench.journal.is_durable(), "{ending:?}");
        // A replaced actor may continue later. It must not take entries from its successor.
        release_blocked_threads();
        for attempt_id in 4..9 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            tokio::time::timeout(SOON, bench.commit(&format!("web{attempt_id}"), attempt_id)).await.unwrap();
        }
        let all: Vec<_> = (1..9).map(|number| format!("web{number}")).collect();
        assert_eq!(bench.on_disk(), all, "{ending:?}");
        bench.stop().await;
    }
}

#[actix::test]
async fn in_memory_nobody_waits_and_the_history_is_kept() {
    let journal = JournalHandle::in_memory();
    journal.change(|journal| journal.start_attempt(id("web1"), started(1)));
    let intent = Intent { step: "configure".into(), at_ms: 6, steps: vec![], helper: None };
    journal.record_intent(&id("web1"), 1, intent, Some("x")).await;
    assert!(!journal.is_durable());
    assert!(!journal.pause(None).await);
}

#[actix::test]
async fn an_orderly_stop_writes_the_entries_that_nobody_waits_for() {
    let bench = SupervisedJournal::start();
    bench.commit("web1", 1).await;
    bench.journal.forget(&id("web1"));
    bench.supervisor.stop(SOON).await;
    assert_eq!(bench.on_disk(), Vec::<String>::new());
}
