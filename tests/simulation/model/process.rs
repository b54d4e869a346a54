//! Simulated processes. Each of their threads is a `LocalSet` inside the one real thread: dropping it is a kill,
//! and not polling it is a freeze. Time is tokio's paused clock, which jumps when all tasks wait.

use std::cell::{Cell, OnceCell, RefCell};
use std::ffi::{OsStr, OsString};
use std::future::poll_fn;
use std::io::{self, Write as _};
use std::panic::{self, AssertUnwindSafe};
use std::pin::pin;
use std::process::{Command, Output, Stdio};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, LocalBoxFuture};
use quartermaster_common::simulator::{Simulator, replace_simulator};
use quartermaster_kit::time::WallClock;
use rustix::process::{Resource, Rlimit, setrlimit};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};

use super::launch::TRACE_FILE;
use super::trace;

/// Every simulation begins on 1 January 2040.
const EPOCH: i64 = 2_208_988_800;
const HELPER_TAKES: Duration = Duration::from_millis(200);

thread_local! {
    static BEGAN: OnceCell<Instant> = const { OnceCell::new() };
    static SCHEDULER: &'static LocalSet = Box::leak(Box::default());
    static RUNNING: RefCell<Option<Rc<Process>>> = const { RefCell::new(None) };
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// Runs a simulation, writes its trace, and exits. Any panic is a failure, even one that a supervisor handles.
pub fn run(simulation: impl Future<Output = ()>) {
    tracing::subscriber::set_global_default(trace::Logger).unwrap();
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        HAS_PANICKED.set(true);
        print(panic);
    }));

    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    SCHEDULER.with(|scheduler| *scheduler).block_on(&runtime, async {
        elapsed();
        // The test and its machines have the true time.
        replace_simulator(Some(Process::new("test", Rc::default())));

        // `block_on` polls this whenever any task has run.
        let mut simulation =
            pin!(futures::stream::FuturesUnordered::from_iter([AssertUnwindSafe(simulation).catch_unwind()]));
        futures::StreamExt::next(&mut simulation).await;

        std::fs::write(TRACE_FILE, trace::text()).unwrap();
        eprintln!("simulated seconds: {}", elapsed().as_secs());
        std::process::exit(HAS_PANICKED.get().into());
    });
}

pub fn elapsed() -> Duration {
    BEGAN.with(|began| began.get_or_init(Instant::now).elapsed())
}

pub fn current_name() -> String {
    RUNNING.with_borrow(|process| process.as_ref().map_or_else(String::new, |process| process.name.clone()))
}

/// What outlasts a process.
#[derive(Default)]
pub struct Hardware {
    /// How many seconds its clock is ahead.
    pub skew: Cell<i64>,
    pub is_disk_full: Cell<bool>,
    is_frozen: Cell<bool>,
    frozen_threads: RefCell<Vec<Waker>>,
}

impl Hardware {
    pub fn freeze(&self, is_frozen: bool) {
        self.is_frozen.set(is_frozen);
        self.frozen_threads.take().into_iter().for_each(Waker::wake);
    }
}

/// `None` once it has ended.
type Thread = Rc<RefCell<Option<LocalBoxFuture<'static, ()>>>>;

pub struct Process {
    name: String,
    hardware: Rc<Hardware>,
    threads: RefCell<Vec<Thread>>,
}

impl Process {
    pub fn new(name: &str, hardware: Rc<Hardware>) -> Rc<Self> {
        Rc::new(Self { name: name.to_owned(), hardware, threads: RefCell::default() })
    }

    /// Runs `main` on a new thread. The result is `None` if the process is killed first.
    pub fn spawn<T: 'static, F: Future<Output = T> + 'static>(
        self: &Rc<Self>,
        main: F,
    ) -> impl Future<Output = Option<T>> + use<T, F> {
        let (sender, result) = tokio::sync::oneshot::channel();
        let main = async { drop(sender.send(LocalSet::new().run_until(main).await)) };
        let thread = Rc::new(RefCell::new(Some(main.boxed_local())));
        self.threads.borrow_mut().push(Rc::clone(&thread));

        let process = Rc::clone(self);
        SCHEDULER
            .with(|scheduler| scheduler.spawn_local(poll_fn(move |context| process.poll(&thread, context))));
        result.map(Result::ok)
    }

    fn poll(self: &Rc<Self>, thread: &Thread, context: &mut Context<'_>) -> Poll<()> {
        let mut thread = thread.borrow_mut();
        let Some(main) = thread.as_mut() else { return Poll::Ready(()) };
        if self.hardware.is_frozen.get() {
            self.hardware.frozen_threads.borrow_mut().push(context.waker().clone());
            return Poll::Pending;
        }

        self.enter(|| main.poll_unpin(context)).map(|()| *thread = None)
    }

    /// Its destructors still run, so the caller has to keep them from the network and the disk.
    pub fn kill(self: &Rc<Self>) {
        for thread in self.threads.take() {
            self.enter(|| drop(thread.take()));
        }
    }

    fn enter<T>(self: &Rc<Self>, work: impl FnOnce() -> T) -> T {
        let limit_files = |bytes| {
            if self.hardware.is_disk_full.get() {
                setrlimit(Resource::Fsize, Rlimit { current: bytes, maximum: None }).unwrap();
            }
        };

        let outer = replace_simulator(Some(Rc::<Self>::clone(self)));
        RUNNING.set(Some(Rc::clone(self)));
        limit_files(Some(0));
        let result = work();
        limit_files(None);
        RUNNING.set(None);
        replace_simulator(outer);
        result
    }
}

impl Simulator for Process {
    fn now(&self) -> WallClock {
        WallClock::from_nanos(elapsed().as_nanos().try_into().unwrap())
            .plus_seconds(EPOCH + self.hardware.skew.get())
    }

    fn start_thread(self: Rc<Self>, main: BoxFuture<'static, ()>) {
        drop(self.spawn(main));
    }

    /// The real program runs while the clock stands still.
    fn execute(
        &self,
        program: &OsStr,
        arguments: &[OsString],
        input: &[u8],
    ) -> BoxFuture<'static, io::Result<Output>> {
        let mut command = Command::new(program);
        command.args(arguments).env_remove("LD_PRELOAD");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = command.spawn().and_then(|mut child| {
            // It need not read its input.
            let _ = child.stdin.take().unwrap().write_all(input);
            child.wait_with_output()
        });

        let takes = output.as_ref().ok().and_then(declared_time).unwrap_or(HELPER_TAKES);
        sleep(takes).map(|()| output).boxed()
    }
}

/// A program that prints `takes SECONDS` on its standard error lasts so long in simulated time.
fn declared_time(output: &Output) -> Option<Duration> {
    let text = String::from_utf8_lossy(&output.stderr);
    let seconds = text.lines().find_map(|line| line.strip_prefix("takes ")?.parse().ok())?;
    Some(Duration::from_secs(seconds))
}
