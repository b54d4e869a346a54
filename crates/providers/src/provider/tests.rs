//! Tests with fake processes and paused time, so that every limit is exact.

use std::cell::Cell;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quartermaster_common::child::Orphans;
use quartermaster_kit::provider::{Members, Value};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, Lines, duplex};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::program::Process;
use super::{ProviderCall, ProviderHandle};
use crate::provider::settings::ProviderSettings;
use crate::provider::{PingMode, StartMode};

/// The buffer of each stream, in bytes. Larger frames block until they are read.
const PIPE: usize = 4096;
const PLAIN: &str =
    r#"{"name":"p","version":"1","protocol":"1","actions":{"do":{"attrs":{"x":{"type":"any"}}}}}"#;
const CANCELS: &str = r#"{"name":"p","version":"1","protocol":"1","actions":{"do":{}},"x_extensions":{"cancel":true,"max_in_flight":4,"ping":true,"progress":true}}"#;
const FOUR: &str = r#"{"name":"p","version":"1","protocol":"1","actions":{"do":{"attrs":{"x":{"type":"any"}}}},"x_extensions":{"max_in_flight":4}}"#;

thread_local! {
    static IS_PAUSED: Cell<bool> = const { Cell::new(false) };
}

/// The time since `start` in ms. Rounded, because each timer may add a millisecond.
fn millis(start: Instant, time: Instant) -> u128 {
    (time - start).as_millis() / 20 * 20
}

pub(super) type Fakes = mpsc::UnboundedSender<Fake>;

/// The process's side of its streams.
pub struct Fake {
    stdin: Option<Lines<BufReader<DuplexStream>>>,
    stdout: Option<DuplexStream>,
    stderr: Option<DuplexStream>,
    exit: Option<oneshot::Sender<&'static str>>,
    signals: mpsc::UnboundedReceiver<(Instant, Signal)>,
}

pub(crate) fn start_fake(fakes: &Fakes) -> Process {
    let [(stdin, input), (stdout, output), (stderr, errors)] = [duplex(PIPE), duplex(PIPE), duplex(PIPE)];
    let (exit, exited) = oneshot::channel();
    let (sent, signals) = mpsc::unbounded_channel();
    let fake = Fake {
        stdin: Some(BufReader::new(input).lines()),
        stdout: Some(output),
        stderr: Some(errors),
        exit: Some(exit),
        signals,
    };

    fakes.send(fake).unwrap_or_else(|_| panic!("the test has ended"));
    Process {
        stdin: Box::new(stdin),
        stdout: Box::new(stdout),
        stderr: Box::new(stderr),
        exited: Box::pin(async move {
            match exited.await {
                Ok(how) => how.to_owned(),
                Err(_) => std::future::pending().await,
            }
        }),
        signal: Box::new(move |signal| {
            // The test may have dropped the process.
            let _ = sent.send((Instant::now(), signal));
        }),
    }
}

impl Fake {
    /// The next request. `None` if the input was closed.
    async fn line(&mut self) -> Option<String> {
        self.stdin.as_mut().unwrap().next_line().await.unwrap()
    }

    /// The method of the next request.
    async fn next(&mut self) -> Option<String> {
        let line = self.line().await?;
        Some(line.split(r#""method":""#).nth(1).unwrap().split('"').next().unwrap().to_owned())
    }

    async fn say(&mut self, line: &str) {
        self.stdout.as_mut().unwrap().write_all(format!("{line}\n").as_bytes()).await.unwrap();
    }

    async fn answer(&mut self, id: u32) {
        self.say(&format!(r#"{{"id":{id},"result":{{}}}}"#)).await;
    }

    /// The time of this signal in ms since `start`.
    async fn signal(&mut self, start: Instant, expected: Signal) -> u128 {
        loop {
            let (at, signal) = self.signals.recv().await.unwrap();
            if signal == expected {
                return millis(start, at);
            }
        }
    }

    /// Exits and closes its streams.
    fn exit(mut self) {
        drop((self.stdout.take(), self.stderr.take()));
        self.exit.take().unwrap().send("exited with status 1").unwrap();
    }
}

/// A runner whose processes are fakes.
struct RunnerWithFakes {
    handle: ProviderHandle,
    processes: mpsc::UnboundedReceiver<Fake>,
    notes: Arc<Mutex<Vec<String>>>,
    start: Instant,
}

impl RunnerWithFakes {
    fn new(change: impl FnOnce(&mut ProviderSettings)) -> Self {
        if !IS_PAUSED.replace(true) {
            tokio::time::pause();
        }

        let (fakes, processes) = mpsc::unbounded_channel();
        let mut settings = ProviderSettings::new("p", "/opt/p");
        settings.fakes = Some(fakes);
        change(&mut settings);

        let notes: Arc<Mutex<Vec<String>>> = Arc::default();
        let log = Arc::clone(&notes);
        let record =
            Arc::new(move |event: super::ProviderEvent| log.lock().unwrap().push(format!("{event:?}")));

        let parts = settings.into_parts(record, Orphans::unadopted());
        Self { handle: ProviderHandle::start_alone(parts), processes, notes, start: Instant::now() }
    }

    /// Makes a call. Returns its end and the time of it in ms.
    fn call(&self) -> JoinHandle<(String, u128)> {
        self.call_with(Members::new())
    }

    fn call_with(&self, attrs: Members) -> JoinHandle<(String, u128)> {
        let (handle, start) = (self.handle.clone(), self.start);
        actix_rt::spawn(async move {
            let result = handle.call(ProviderCall::execute("do", attrs), None).await;
            let end =
                result.map_or_else(|error| format!("{} {:?}", error.code(), error.outcome), |_| "ok".into());
            (end, millis(start, Instant::now()))
        })
    }

    async fn process(&mut self) -> Fake {
        self.processes.recv().await.unwrap()
    }

    /// The next process after its handshake.
    async fn ready(&mut self, schema: &str) -> Fake {
        let mut process = self.process().await;
        assert_eq!(process.next().await.as_deref(), Some("describe"));
        process.say(&format!(r#"{{"id":1,"result":{{"schema":{schema}}}}}"#)).await;

        assert_eq!(process.next().await.as_deref(), Some("configure"));
        process.answer(2).await;

        process
    }

    /// Waits until this many ms after the start.
    async fn at(&self, millis: u64) {
        sleep_until(self.start + Duration::from_millis(millis)).await;
    }

    /// Whether no other process is started within a day.
    async fn starts_nothing(&mut self) -> bool {
        timeout(Duration::from_hours(24), self.processes.recv()).await.is_err()
    }
}

/// A runner with one call that its process has received at 0 ms.
async fn busy(
    schema: &str,
    change: impl FnOnce(&mut ProviderSettings),
) -> (RunnerWithFakes, Fake, JoinHandle<(String, u128)>) {
    let mut bench = RunnerWithFakes::new(change);
    let call = bench.call();
    let mut process = bench.ready(schema).await;
    assert_eq!(process.next().await.as_deref(), Some("execute"));
    (bench, process, call)
}

fn attrs(x: Value) -> Members {
    Members::from([("x".to_owned(), x)])
}

#[track_caller]
fn check(end: Result<(String, u128), tokio::task::JoinError>, expected: &str, at: u128) {
    assert_eq!(end.unwrap(), (expected.to_owned(), at));
}

#[actix::test]
async fn describe_has_five_seconds_and_configure_thirty() {
    let mut bench = RunnerWithFakes::new(|_| {});
    let call = bench.call();
    let mut process = bench.process().await;
    assert_eq!(process.signal(bench.start, Signal::KILL).await, 5_000);
    assert_eq!(call.await.unwrap().0, "host.timeout NotSent");

    let mut bench = RunnerWithFakes::new(|_| {});
    let _call = bench.call();
    let mut process = bench.process().await;
    bench.at(4_000).await;
    process.say(&format!(r#"{{"id":1,"result":{{"schema":{PLAIN}}}}}"#)).await;
    assert_eq!(process.signal(bench.start, Signal::KILL).await, 34_000);
}

#[actix::test]
async fn a_call_times_out_after_ten_minutes_and_its_process_is_replaced() {
    let (mut bench, mut process, call) = busy(PLAIN, |_| {}).await;
    check(call.await, "host.timeout Unknown", 602_000);
    assert_eq!(process.signal(bench.start, Signal::KILL).await, 602_000);

    let next = bench.call();
    let mut process = bench.ready(PLAIN).await;
    process.next().await;
    process.answer(3).await;
    assert_eq!(next.await.unwrap().0, "ok");
}

#[actix::test]
async fn the_timeout_of_a_call_starts_when_its_frame_is_written() {
    let mut bench = RunnerWithFakes::new(|_| {});
    let call = bench.call_with(attrs("a".repeat(2 * PIPE).into()));
    let mut process = bench.ready(PLAIN).await;

    bench.at(20_000).await;
    assert_eq!(process.next().await.as_deref(), Some("execute"));
    check(call.await, "host.timeout Unknown", 622_000);
}

#[actix::test]
async fn a_blocked_write_times_out_after_thirty_seconds() {
    let mut bench = RunnerWithFakes::new(|_| {});
    let call = bench.call_with(attrs("a".repeat(20 * PIPE).into()));
    let mut process = bench.ready(PLAIN).await;

    check(call.await, "host.timeout Unknown", 32_000);
    assert_eq!(process.signal(bench.start, Signal::KILL).await, 32_000);
}

#[actix::test]
async fn a_hanging_call_does_not_affect_the_timeouts_of_others() {
    let (mut bench, mut first, hanging) = busy(FOUR, |_| {}).await;

    bench.at(100_000).await;
    let second = bench.call();
    first.next().await.unwrap();
    check(hanging.await, "host.timeout Unknown", 602_000);

    // The process keeps its other call, and a new process takes the next one.
    let third = bench.call();
    let mut other = bench.ready(FOUR).await;
    assert_eq!(other.next().await.as_deref(), Some("execute"));

    // A shutdown waits for both.
    let handle = bench.handle.clone();
    let closed = actix_rt::spawn(async move { handle.close(Duration::from_mins(10)).await });
    sleep(Duration::from_secs(1)).await;

    first.answer(4).await;
    assert_eq!(second.await.unwrap().0, "ok");
    first.signal(bench.start, Signal::KILL).await;

    other.answer(3).await;
    assert_eq!(third.await.unwrap().0, "ok");
    assert_eq!(other.next().await.as_deref(), Some("shutdown"));
    other.exit();
    closed.await.unwrap();
}

#[actix::test]
async fn a_timed_out_call_is_cancelled_and_has_ten_seconds_to_answer() {
    let (bench, mut process, call) = busy(CANCELS, |_| {}).await;
    assert_eq!(process.next().await.as_deref(), Some("x/cancel"));
    assert_eq!(bench.start.elapsed().as_secs(), 600);

    let second = bench.call();
    assert_eq!(process.next().await.as_deref(), Some("execute"));
    process.answer(4).await;
    assert_eq!(second.await.unwrap().0, "ok", "the process still takes calls");

    check(call.await, "host.timeout Unknown", 610_000);
    assert_eq!(process.signal(bench.start, Signal::KILL).await, 610_000);
}

#[actix::test]
async fn progress_extends_a_timeout_up_to_three_times() {
    let (bench, mut process, _call) = busy(CANCELS, |_| {}).await;

    for minute in 1..=29 {
        bench.at(minute * 60_000).await;
        process.say(r#"{"method":"x/progress","params":{"id":3,"done":1}}"#).await;
    }

    assert_eq!(process.next().await.as_deref(), Some("x/cancel"));
    assert_eq!(bench.start.elapsed().as_secs(), 1_800);
}

#[actix::test]
async fn an_idle_provider_is_pinged_every_thirty_seconds() {
    let (bench, mut process, call) = busy(CANCELS, |_| {}).await;
    process.answer(3).await;
    check(call.await, "ok", 0);

    let ping = async |process: &mut Fake| {
        assert_eq!(process.next().await.as_deref(), Some("x/ping"));
        bench.start.elapsed().as_secs()
    };

    assert_eq!(ping(&mut process).await, 30);
    bench.at(31_000).await;
    process.say(r#"{"id":4,"error":{"code":"unknown_method"}}"#).await;

    for missed in 0..3 {
        assert_eq!(ping(&mut process).await, 61 + missed * 40);
    }
    assert_eq!(process.signal(bench.start, Signal::KILL).await, 151_000);
}

#[actix::test]
async fn a_provider_that_declares_nothing_is_never_pinged() {
    for ping_probe in [false, true] {
        let (_bench, mut process, call) = busy(PLAIN, |settings| {
            settings.compat.ping = if ping_probe { PingMode::Probe } else { PingMode::Declared }
        })
        .await;
        process.answer(3).await;
        call.await.unwrap();

        let asked = timeout(Duration::from_secs(31), process.next()).await;
        assert_eq!(asked.ok().flatten(), ping_probe.then(|| "x/ping".to_owned()));
    }
}

#[actix::test]
async fn a_shutdown_takes_at_most_five_seconds() {
    for closes_output in [false, true] {
        let (bench, mut process, call) = busy(PLAIN, |_| {}).await;
        if closes_output {
            process.answer(3).await;
            process.stdout = None;
        }

        let handle = bench.handle.clone();
        let closed = actix_rt::spawn(async move { handle.close(Duration::ZERO).await });

        assert_eq!(process.next().await.as_deref(), Some("shutdown"));
        assert_eq!(process.next().await, None, "its input is closed");
        assert_eq!(millis(bench.start, Instant::now()), 3_000);
        assert_eq!(process.signal(bench.start, Signal::TERM).await, 4_000);
        assert_eq!(process.signal(bench.start, Signal::KILL).await, 5_000);

        let expected = if closes_output { "ok" } else { "host.closed Unknown" };
        assert_eq!(call.await.unwrap().0, expected);
        closed.await.unwrap();
    }
}

#[actix::test]
async fn an_answered_shutdown_closes_the_input_at_once() {
    let (bench, mut process, call) = busy(PLAIN, |_| {}).await;
    process.answer(3).await;
    call.await.unwrap();

    let closing = async {
        assert_eq!(process.next().await.as_deref(), Some("shutdown"));
        process.say(r#"{"id":4}"#).await;
        assert_eq!(process.next().await, None);
        process.exit();
    };
    tokio::join!(bench.handle.close(Duration::from_mins(1)), closing);

    assert_eq!(millis(bench.start, Instant::now()), 0);
}

#[actix::test]
async fn after_five_failed_starts_the_provider_is_disabled_for_ten_minutes() {
    let mut bench = RunnerWithFakes::new(|_| {});

    for _ in 0..5 {
        let call = bench.call();
        bench.process().await.exit();
        assert_eq!(call.await.unwrap().0, "host.exited NotSent");
    }

    let disabled = millis(bench.start, Instant::now());
    check(bench.call().await, "host.exited NotSent", disabled);

    sleep(Duration::from_mins(10)).await;
    let call = bench.call();
    let mut process = bench.ready(PLAIN).await;
    process.next().await;
    process.answer(3).await;
    assert_eq!(call.await.unwrap().0, "ok");
}

#[actix::test]
async fn processes_are_not_restarted_without_calls_or_during_a_shutdown() {
    let (mut bench, process, call) = busy(PLAIN, |_| {}).await;

    process.exit();
    check(call.await, "host.exited Unknown", 0);
    assert!(bench.starts_nothing().await);

    bench.handle.close(Duration::ZERO).await;
    assert_eq!(bench.call().await.unwrap().0, "host.closed NotSent");
    assert!(bench.starts_nothing().await);
}

#[actix::test]
async fn an_invalid_schema_disables_the_provider() {
    let mut bench = RunnerWithFakes::new(|_| {});
    let call = bench.call();
    let mut process = bench.process().await;

    process.say(r#"{"id":1,"result":{"schema":{"name":"p","protocol":"3"}}}"#).await;
    assert_eq!(call.await.unwrap().0, "host.unsupported_protocol NotSent");
    assert_eq!(bench.call().await.unwrap().0, "host.unsupported_protocol NotSent");
    assert!(bench.starts_nothing().await);
}

#[actix::test]
async fn a_call_that_was_not_written_is_retried() {
    let mut bench = RunnerWithFakes::new(|_| {});
    let calls: Vec<_> = (1..=3).map(|x: i64| bench.call_with(attrs(x.into()))).collect();
    let mut process = bench.ready(FOUR).await;

    // Nothing was written yet.
    process.stdin = None;
    sleep(Duration::from_millis(1)).await;
    process.exit();

    let mut process = bench.ready(FOUR).await;
    for (id, call) in (3..).zip(calls) {
        let line = process.line().await.unwrap();
        assert!(line.contains(&format!(r#""x":{}"#, id - 2)), "the order is kept: {line}");
        process.answer(id).await;
        assert_eq!(call.await.unwrap().0, "ok");
    }
}

#[actix::test]
async fn a_partly_written_call_is_not_retried() {
    let mut bench = RunnerWithFakes::new(|_| {});
    let call = bench.call_with(attrs("a".repeat(2 * PIPE).into()));
    let mut process = bench.ready(PLAIN).await;

    sleep(Duration::from_millis(1)).await;
    process.stdin = None;
    sleep(Duration::from_millis(1)).await;
    process.exit();

    assert_eq!(call.await.unwrap().0, "host.exited Unknown");
    assert!(bench.starts_nothing().await);
}

#[actix::test]
async fn all_processes_must_declare_the_schema_of_the_first() {
    let mut bench = RunnerWithFakes::new(|settings| {
        settings.start = StartMode::Eager;
        settings.instances = NonZeroUsize::new(3).unwrap();
    });

    let mut first = bench.process().await;
    let more = timeout(Duration::from_secs(1), bench.processes.recv()).await;
    assert!(more.is_err(), "the others wait for its schema");

    first.next().await;
    first.say(&format!(r#"{{"id":1,"result":{{"schema":{PLAIN}}}}}"#)).await;
    first.next().await;
    first.answer(2).await;

    let (mut second, _third) = (bench.process().await, bench.process().await);
    second.say(&format!(r#"{{"id":1,"result":{{"schema":{FOUR}}}}}"#)).await;
    second.signal(bench.start, Signal::KILL).await;
    drop(second);

    sleep(Duration::from_secs(1)).await;
    assert!(bench.notes.lock().unwrap().iter().any(|note| note.contains("the schema has changed")));
}

#[actix::test]
async fn the_last_output_is_awaited_for_half_a_second() {
    let (bench, mut process, call) = busy(PLAIN, |_| {}).await;

    process.exit.take().unwrap().send("exited with status 0").unwrap();
    sleep(Duration::from_millis(100)).await;
    process.answer(3).await;

    check(call.await, "ok", 100);
    assert_eq!(process.signal(bench.start, Signal::KILL).await, 500);
}

#[actix::test]
async fn a_cancelled_call_still_returns_its_result() {
    let cancel_call = |bench: &RunnerWithFakes| {
        let handle = bench.handle.clone();
        actix_rt::spawn(async move {
            let call = ProviderCall::execute("do", Members::new());
            let result = handle.call_until(call, None, sleep(Duration::from_secs(1))).await;
            result.map_or_else(|error| format!("{} {:?}", error.code(), error.outcome), |_| "ok".to_owned())
        })
    };

    // The provider supports cancelling and answers.
    let mut bench = RunnerWithFakes::new(|_| {});
    let call = cancel_call(&bench);
    let mut process = bench.ready(CANCELS).await;
    assert_eq!(process.next().await.as_deref(), Some("execute"));
    assert_eq!(process.next().await.as_deref(), Some("x/cancel"));
    process.say(r#"{"id":3,"error":{"code":"cancelled","message":"m","x_state":"none"}}"#).await;
    assert_eq!(call.await.unwrap(), "cancelled Failed");

    // The provider doesn't support cancelling: its answer has two seconds. The second call was never sent.
    let mut bench = RunnerWithFakes::new(|_| {});
    let (call, second) = (cancel_call(&bench), cancel_call(&bench));
    let _process = bench.ready(PLAIN).await;
    assert_eq!(second.await.unwrap(), "cancelled NotSent");
    assert_eq!(bench.start.elapsed().as_secs(), 1);
    assert_eq!(call.await.unwrap(), "host.timeout Unknown");
    assert_eq!(bench.start.elapsed().as_secs(), 3);
}
