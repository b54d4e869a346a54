//! Tests the helper runner with small shell scripts: slots, queue, pause, and what its endings mean for
//! waiting callers.

use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_actors::control::RunState;
use quartermaster_actors::helper::{
    FailedRun, HelperError, HelperHandle, HelperParts, HelperRun, Orphans, PanicInRun, RunHelper,
};
use quartermaster_actors::metrics::{EventLog, Recorder};
use quartermaster_actors::model::PausedBy;
use quartermaster_common::supervise::{
    Ending, Force, RestartPolicy, Supervisor, SupervisorHandle, SupervisorSettings, release_blocked_threads,
};
use quartermaster_proto::choria::Identity;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::helper_support::{Script, alive_in, eventually, script};

const ANSWER: &str = r#"echo '{"defer":true,"msg":"not yet"}'"#;
/// A short time limit that a fast helper can still meet on a busy machine.
const SHORT: Duration = Duration::from_secs(3);
/// Only limits failing tests.
const LIMIT: Duration = Duration::from_mins(2);

/// A runner with its owner and the messages that it logged.
struct SupervisedRunner {
    script: Script,
    handle: HelperHandle,
    supervisor: SupervisorHandle,
    log: EventLog,
    state: watch::Sender<RunState>,
}

type Running = JoinHandle<Result<HelperRun, FailedRun>>;

#[cfg(test)]
impl SupervisedRunner {
    fn start(script: Script) -> Self {
        // On a busy machine, printing a panic with its backtrace blocks the thread for seconds.
        Self::stuck_after(script, Duration::from_secs(20))
    }

    fn stuck_after(script: Script, stuck_after: Duration) -> Self {
        let (recorder, log) = Recorder::logged().unwrap();
        let (state, run_state) = watch::channel(RunState::working());
        let parts = HelperParts::new(script.settings.clone(), run_state, recorder, Orphans::unadopted());
        let handle = HelperHandle::new(parts);
        let (first, cap) = (Duration::from_millis(5), Duration::from_millis(5));
        let policy = RestartPolicy { first, cap, at_once: false };
        let settings =
            SupervisorSettings { ping_every: Duration::from_millis(50), stuck_after, restarts_at_once: 1 };
        let supervisor = Supervisor::launch(settings, vec![Box::new(handle.child(policy))], Arc::new(|_| {}));
        Self { script, handle, supervisor, log, state }
    }

    async fn up(self) -> Self {
        assert!(self.handle.slot().up(Duration::from_secs(10)).await);
        self
    }

    fn ask(&self, host: &str) -> Running {
        let handle = self.handle.clone();
        let identity = Identity::parse(host).unwrap();
        let input = format!("{{\"identity\":\"{host}\"}}\n").into_bytes();
        actix_rt::spawn(async move {
            let run = handle.run(RunHelper { identity, input });
            tokio::time::timeout(LIMIT, run).await.expect("no answer at all")
        })
    }

    async fn run(&self, host: &str) -> Result<HelperRun, HelperError> {
        self.ask(host).await.unwrap().map_err(|failed| failed.error)
    }

    fn logged(&self) -> Vec<String> {
        self.log.lock().unwrap().clone()
    }

    /// Number of failed runs in the log.
    fn failures(&self) -> usize {
        self.logged().iter().filter(|message| message.starts_with("The helper failed: ")).count()
    }

    async fn running(&self, count: usize) {
        eventually("so many run", || self.handle.snapshot().running == count).await;
    }

    async fn queued(&self, count: usize) {
        eventually("so many wait", || self.handle.snapshot().queued == count).await;
    }

    async fn stop(self) {
        assert_eq!(self.supervisor.stop(Duration::from_secs(5)).await, Some(Vec::new()));
        eventually("no process is left", || alive_in(self.script.dir.path()).is_empty()).await;
    }
}

/// A helper that waits for the file `go`, for hosts whose names begin with `w`.
fn waiting() -> Script {
    script(&format!(
        "read line; case $line in *'\"w'*) while ! test -e $HELPER_DIR/go; do sleep 0.02; done;; esac; echo $line >> $HELPER_DIR/order; {ANSWER}"
    ))
    .within(Duration::from_mins(10))
}

#[cfg(test)]
fn with_slots(mut script: Script, slots: usize, queue: usize) -> Script {
    script.settings.slots = std::num::NonZeroUsize::new(slots).unwrap();
    script.settings.queue = queue;
    script
}

#[actix::test]
async fn a_run_is_recorded_with_its_stderr() {
    let bench = SupervisedRunner::start(script(&format!("echo looking >&2; {ANSWER}"))).up().await;
    let run = bench.run("web1.example.net").await.unwrap();
    assert!(run.reply.defer);
    assert_eq!(run.stderr_tail, ["looking"]);
    assert_eq!(bench.logged(), ["Helper output: looking", "The helper answered"]);
    bench.stop().await;
}

#[actix::test]
async fn a_run_that_times_out_records_its_whole_duration() {
    let bench = SupervisedRunner::start(script("sleep 600").within(SHORT)).up().await;
    let FailedRun { error, took } = bench.ask("a1").await.unwrap().unwrap_err();
    let error = error.chain();
    assert!(took >= SHORT && error.contains("did not finish within 3 s"), "{took:?} {error}");
    assert_eq!(bench.logged(), [format!("The helper failed: {error}")]);
    bench.stop().await;
}

#[actix::test]
async fn the_duration_of_a_failed_run_excludes_the_queue() {
    let script = script(
        "read line; case $line in *'\"w'*) while ! test -e $HELPER_DIR/go; do sleep 0.02; done;; esac; exit 3",
    );
    let bench = SupervisedRunner::start(with_slots(script.within(LIMIT), 1, 10)).up().await;
    let first = bench.ask("w1");
    bench.running(1).await;
    let asked = Instant::now();
    let second = bench.ask("b1");
    bench.queued(1).await;
    let wait = Duration::from_secs(1);
    tokio::time::sleep(wait).await;
    fs::write(bench.script.file("go"), "").unwrap();
    first.await.unwrap().unwrap_err();
    let failed = second.await.unwrap().unwrap_err();
    assert!(failed.took > Duration::ZERO && failed.took + wait <= asked.elapsed(), "{:?}", failed.took);
    bench.stop().await;
}

#[actix::test]
async fn starting_is_retried_while_the_file_is_missing() {
    let bench = SupervisedRunner::start(script(ANSWER)).up().await;
    let (file, aside) = (bench.script.file("helper.sh"), bench.script.file("aside"));
    fs::rename(&file, &aside).unwrap();
    let run = bench.ask("a1");
    bench.running(1).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    fs::rename(&aside, &file).unwrap();
    run.await.unwrap().unwrap();
    assert_eq!(bench.failures(), 0);
    bench.stop().await;
}

#[actix::test]
async fn a_paused_instance_starts_no_helper() {
    let bench = SupervisedRunner::start(script(&format!("touch $HELPER_DIR/started; {ANSWER}"))).up().await;
    let by = PausedBy { who: "op".into(), why: "repair".into(), since: 0, automatic: false };
    let paused = RunState { paused: Some(Arc::new(by)), ..RunState::working() };
    let standby = RunState { leading: false, ..RunState::working() };
    for state in [paused, standby] {
        bench.state.send_replace(state);
        let error = bench.run("a1").await.unwrap_err();
        assert!(matches!(error, HelperError::Paused { .. }), "{error}");
        assert!(error.to_string().contains(bench.handle.program()), "{error}");
    }
    assert!(!bench.script.file("started").exists());
    // Like in the Choria Provisioner, the timer starts before the pause is checked.
    assert_eq!(bench.failures(), 2);
    assert_eq!(bench.logged().len(), 2);
    // An instance that drains finishes its attempts.
    bench.state.send_replace(RunState { draining: true, ..RunState::working() });
    bench.run("a1").await.unwrap();
    bench.stop().await;
}

#[actix::test]
async fn a_pause_rejects_queued_runs_and_lets_running_ones_finish() {
    let bench = SupervisedRunner::start(with_slots(waiting(), 1, 10)).up().await;
    let running = bench.ask("w1");
    bench.running(1).await;
    let queued = bench.ask("b1");
    bench.queued(1).await;
    bench.state.send_replace(RunState { leading: false, ..RunState::working() });
    fs::write(bench.script.file("go"), "").unwrap();
    assert!(running.await.unwrap().is_ok());
    assert!(matches!(queued.await.unwrap(), Err(FailedRun { error: HelperError::Paused { .. }, .. })));
    bench.stop().await;
}

#[actix::test]
async fn runs_are_started_in_order_within_the_slots() {
    let bench = SupervisedRunner::start(with_slots(waiting(), 1, 100)).up().await;
    let mut runs = vec![bench.ask("w0")];
    bench.running(1).await;
    for number in 0..20 {
        runs.push(bench.ask(&format!("b{number}")));
        bench.queued(number + 1).await;
    }
    assert_eq!(bench.handle.snapshot().running, 1);
    fs::write(bench.script.file("go"), "").unwrap();
    for run in runs {
        run.await.unwrap().unwrap();
    }
    let order = fs::read_to_string(bench.script.file("order")).unwrap();
    let hosts = std::iter::once("w0".to_owned()).chain((0..20).map(|n| format!("b{n}")));
    let expected: Vec<String> = hosts.map(|host| format!("{{\"identity\":\"{host}\"}}")).collect();
    assert_eq!(order.lines().collect::<Vec<_>>(), expected);
    bench.stop().await;
}

#[actix::test]
async fn a_full_queue_rejects_runs_at_once() {
    let bench = SupervisedRunner::start(with_slots(waiting(), 2, 3)).up().await;
    let mut runs: Vec<Running> = (0..2).map(|n| bench.ask(&format!("w{n}"))).collect();
    bench.running(2).await;
    runs.extend((2..5).map(|n| bench.ask(&format!("w{n}"))));
    bench.queued(3).await;
    let error = bench.run("w9").await.unwrap_err();
    assert!(matches!(error, HelperError::QueueFull { queued: 3, .. }), "{error}");
    fs::write(bench.script.file("go"), "").unwrap();
    for run in runs {
        run.await.unwrap().unwrap();
    }
    bench.run("b1").await.unwrap();
    bench.stop().await;
}

#[actix::test]
async fn many_runs_at_once_are_queued() {
    // A new actor's mailbox is small until its thread has started it.
    let bench = SupervisedRunner::start(with_slots(script(ANSWER), 8, 100)).up().await;
    let runs: Vec<Running> = (0..100).map(|n| bench.ask(&format!("b{n}"))).collect();
    for run in runs {
        run.await.unwrap().unwrap();
    }
    bench.stop().await;
}

#[actix::test]
async fn dropped_callers_free_their_place_and_stop_their_run() {
    // Much longer than the test, so that only the caller can end the run.
    let script = waiting().within(Duration::from_mins(10));
    let bench = SupervisedRunner::start(with_slots(script, 1, 1)).up().await;
    let left = bench.ask("w1");
    bench.running(1).await;
    let queued = bench.ask("w2");
    bench.queued(1).await;
    queued.abort();
    // The queue has a free place, because the next run takes the place of the cancelled one.
    let next = bench.ask("b3");
    eventually("w2 is gone", || queued.is_finished()).await;
    left.abort();
    next.await.unwrap().unwrap();
    assert!(!fs::read_to_string(bench.script.file("order")).unwrap().contains('w'));
    bench.stop().await;
}

#[actix::test]
async fn slow_runs_time_out_while_others_finish() {
    let script =
        script(&format!("read line; case $line in *'\"a'*) sleep 30;; esac; {ANSWER}")).within(SHORT);
    let bench = SupervisedRunner::start(with_slots(script, 4, 100)).up().await;
    let (mut slow, mut quick) = (Vec::new(), Vec::new());
    for number in 0..20 {
        slow.push(bench.ask(&format!("a{number}")));
        quick.push(bench.ask(&format!("b{number}")));
    }
    for run in quick {
        run.await.unwrap().unwrap();
    }
    for run in slow {
        assert!(matches!(run.await.unwrap(), Err(FailedRun { error: HelperError::TimedOut { .. }, .. })));
    }
    assert_eq!(bench.failures(), 20);
    let snapshot = bench.handle.snapshot();
    assert_eq!((snapshot.running, snapshot.queued), (0, 0));
    bench.stop().await;
}

#[actix::test]
async fn a_panic_only_affects_its_run_and_frees_the_slot() {
    let script =
        script(&format!("read line; echo hello >&2; case $line in *'\"a'*) sleep 600;; esac; {ANSWER}"));
    let bench = SupervisedRunner::start(with_slots(script, 1, 10)).up().await;
    let addr = bench.handle.slot().addr().unwrap();
    addr.send(PanicInRun(Identity::parse("a1").unwrap())).await.unwrap();
    let (hit, next) = (bench.ask("a1"), bench.ask("b2"));
    assert!(matches!(hit.await.unwrap(), Err(FailedRun { error: HelperError::Lost, .. })));
    next.await.unwrap().unwrap();
    assert!(bench.handle.slot().addr().is_some_and(|now| now == addr), "the runner itself lives on");
    assert_eq!(bench.handle.snapshot().running, 0);
    bench.stop().await;
}

#[actix::test]
async fn after_the_runner_ends_no_caller_waits_and_no_process_is_left() {
    let bench =
        SupervisedRunner::stuck_after(with_slots(waiting(), 1, 10), Duration::from_secs(5)).up().await;
    for ending in Ending::ALL {
        let before = bench.handle.slot().addr().unwrap();
        let (running, queued) = (bench.ask("w1"), bench.ask("w2"));
        bench.running(1).await;
        bench.queued(1).await;
        before.do_send(Force(ending));
        for run in [running, queued] {
            assert!(
                matches!(run.await.unwrap(), Err(FailedRun { error: HelperError::Lost, .. })),
                "{ending:?}"
            );
        }
        if ending == Ending::BlockThread {
            release_blocked_threads();
        }
        eventually("another runner is there", || bench.handle.slot().addr().is_some_and(|now| now != before))
            .await;
        eventually("the old processes have gone", || alive_in(bench.script.dir.path()).is_empty()).await;
        bench.running(0).await;
        bench.queued(0).await;
        bench.run("b1").await.unwrap_or_else(|error| panic!("{ending:?}: {error}"));
    }
    bench.stop().await;
}

#[actix::test]
async fn runs_fail_at_once_without_a_runner() {
    let bench = SupervisedRunner::start(script(ANSWER)).up().await;
    let handle = bench.handle.clone();
    bench.stop().await;
    let run = RunHelper { identity: Identity::parse("a1").unwrap(), input: Vec::new() };
    assert!(matches!(handle.run(run).await, Err(FailedRun { error: HelperError::Down, .. })));
}

#[actix::test]
async fn stopping_the_runner_ends_its_processes() {
    let bench = SupervisedRunner::start(with_slots(waiting(), 4, 10)).up().await;
    let runs: Vec<Running> = (0..4).map(|n| bench.ask(&format!("w{n}"))).collect();
    bench.running(4).await;
    // A run counts before its process exists.
    eventually("their processes have started", || alive_in(bench.script.dir.path()).len() >= 4).await;
    bench.stop().await;
    for run in runs {
        assert!(matches!(run.await.unwrap(), Err(FailedRun { error: HelperError::Lost, .. })));
    }
}
