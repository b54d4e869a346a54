//! The provisioner in a child process that can stop or crash single actors on request.

use std::fs;
use std::io::{BufRead as _, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use actix::dev::ToEnvelope;
use actix::{Actor, Handler};
use quartermaster::config::load;
use quartermaster::daemon::{ActorSlots, App, NetworkTimeouts, RunOptions};
use quartermaster::environment::system_context;
use quartermaster_actors::broker::AgentDeadlines;
use quartermaster_actors::scheduler::ForceHosts;
use quartermaster_common::supervise::{Ending, Force, Slot};
use quartermaster_common::telemetry::{self, LogConfig, LogFormat, LogLevel, LogTarget};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::Value;

use crate::support::eventually;
use crate::support::site::watched_closely;

const CHILD_FILES: &str = "QM_FAULT_FILES";
/// The same limit as in the shipped systemd unit.
const STOP_LIMIT: Duration = Duration::from_mins(4);

/// The parts that can be ended. `hosts` are the cycles in progress.
pub const PARTS: [&str; 7] = ["link", "fleet", "helper", "vault", "discovery", "metrics", "hosts"];
/// How they end. Blocked threads are not included, because they only end with the process.
pub const ENDINGS: [Ending; 4] = [Ending::Stop, Ending::Panic, Ending::PanicInFuture, Ending::Hang];

/// Not a test itself: other tests run it in its own process.
#[test]
#[ignore = "child process"]
fn process_that_provisions() {
    let files = std::env::var(CHILD_FILES).map(PathBuf::from).unwrap();
    let log = LogConfig { target: LogTarget::Stderr, level: LogLevel::Info };
    telemetry::init(&log, Some(LogFormat::Text), None).unwrap();
    let around = system_context();
    let loaded = load(&files.join("provisioner.yaml"), Some(&files.join("choria.cfg")), &around);
    let mut config = loaded.usable().unwrap().0;
    // Use seconds instead of minutes, to run many rounds in a short time.
    config.roster.interval = Duration::from_secs(2);
    config.roster.retry.first = Duration::from_millis(300);
    config.roster.retry.cap = Duration::from_secs(1);
    config.broker.connect_timeout = Duration::from_secs(1);
    config.broker.discovery_timeout = Duration::from_secs(1);
    let pace = NetworkTimeouts {
        ping_interval: Duration::from_millis(250),
        backoff_scale: 0.02,
        deadlines: AgentDeadlines { provision: Duration::from_secs(2), other: Duration::from_secs(2) },
        lost_grace: Duration::from_millis(500),
    };
    let options = RunOptions { heartbeats: watched_closely(), network: pace, ..RunOptions::default() };
    let exit = actix_rt::System::new().block_on(async move {
        let app = App::start(&config, &options, None).unwrap();
        let at = app.slots().clone();
        std::thread::spawn(move || obey(&at));
        app.serve().await
    });
    std::process::exit(i32::from(exit.code()));
}

/// Reads orders until the parent process has gone, then exits.
fn obey(at: &ActorSlots) {
    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let Some((part, ending)) = line.split_once(' ') else { continue };
        let Some(ending) = ENDINGS.into_iter().find(|known| format!("{known:?}") == ending) else { continue };
        match part {
            "link" => strike(&at.link, ending),
            "fleet" => strike(&at.scheduler, ending),
            "helper" => strike(&at.helper, ending),
            "vault" => strike(&at.vault, ending),
            "discovery" => strike(&at.discovery, ending),
            "metrics" => strike(&at.metrics, ending),
            _ => {
                if let Some(scheduler) = at.scheduler.addr() {
                    scheduler.do_send(ForceHosts { ending, most: 3 });
                }
            }
        }
    }
    std::process::exit(99);
}

/// Ends the actor in this slot. There may be none, because of earlier orders.
fn strike<A>(slot: &Slot<A>, ending: Ending)
where
    A: Actor + Handler<Force>,
    A::Context: ToEnvelope<A, Force>,
{
    if let Some(addr) = slot.addr() {
        addr.do_send(Force(ending));
    }
}

/// The program that runs as provisioner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// The library in a child process of the tests, which takes orders and has short time limits: see
    /// [`process_that_provisions`].
    Obeying,
    /// `quartermaster run` as shipped: it takes no orders and has its normal time limits.
    Shipped,
}

/// The running process. It is killed on drop.
pub struct Provisioner {
    child: Child,
    orders: Option<ChildStdin>,
    monitor: u16,
    log: PathBuf,
}

/// Resources used by a process.
#[derive(Debug, Clone, Copy)]
pub struct Held {
    pub files: usize,
    pub threads: usize,
    pub children: usize,
    pub resident: u64,
}

impl Provisioner {
    /// Starts it with the files in `dir` and the web port `monitor`.
    pub fn start(program: Program, dir: &Path, monitor: u16, log: &Path) -> Self {
        let errors = fs::OpenOptions::new().create(true).append(true).open(log).unwrap();
        let mut command = match program {
            Program::Obeying => {
                let mut command = Command::new(std::env::current_exe().unwrap());
                command.args([
                    "--exact",
                    "slow::faults::child::process_that_provisions",
                    "--ignored",
                    "--nocapture",
                ]);
                command.env(CHILD_FILES, dir).stdin(Stdio::piped());
                command
            }
            Program::Shipped => {
                let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
                command.arg("run").arg("--config").arg(dir.join("provisioner.yaml"));
                command.arg("--choria-config").arg(dir.join("choria.cfg")).stdin(Stdio::null());
                command
            }
        };
        let mut child = command.stdout(Stdio::null()).stderr(errors).process_group(0).spawn().unwrap();
        let orders = child.stdin.take();
        Self { child, orders, monitor, log: log.to_owned() }
    }

    /// Whether it takes orders.
    pub const fn obeys(&self) -> bool {
        self.orders.is_some()
    }

    /// Ends one part, if the process takes orders and still runs. Use [`Self::ended`] to check the latter.
    pub fn strike(&mut self, part: &str, ending: Ending) {
        if let Some(orders) = &mut self.orders {
            let _ = writeln!(orders, "{part} {ending:?}");
        }
    }

    /// Kills only this process with SIGKILL; running helpers continue.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM and waits for the end. If a server was configured but not restarted, the process first makes all attempts of
    /// the restart request.
    pub async fn stop(&mut self) -> ExitStatus {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        let end = Instant::now() + STOP_LIMIT;
        loop {
            if let Some(ended) = self.ended() {
                return ended;
            }
            assert!(Instant::now() < end, "the provisioner does not stop:\n{}", self.tail());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Its exit status, if it has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    pub fn assert_alive(&mut self) {
        let ended = self.child.try_wait().unwrap();
        assert!(ended.is_none(), "the provisioner has ended ({ended:?}):\n{}", self.tail());
    }

    /// The end of its log.
    pub fn tail(&self) -> String {
        let log = String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(60)..].join("\n")
    }

    /// Its status page; `None` while it doesn't answer.
    pub fn status(&self) -> Option<Value> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.monitor)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
        write!(stream, "GET /api/v1/status HTTP/1.0\r\nHost: localhost\r\n\r\n").ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        serde_json::from_str(answer.split_once("\r\n\r\n")?.1).ok()
    }

    /// Waits until it reports a broker connection.
    pub async fn connected(&mut self) {
        eventually("the provisioner is connected", || {
            self.assert_alive();
            self.status().is_some_and(|status| status["link"]["connected"] == true)
        })
        .await;
    }

    /// Kills up to `most` of its child processes, which are helpers.
    pub fn kill_helpers(&self, most: usize) -> usize {
        let victims: Vec<i32> = children(self.child.id()).into_iter().take(most).collect();
        for victim in &victims {
            let _ = Pid::from_raw(*victim).map(|pid| kill_process(pid, Signal::KILL));
        }
        victims.len()
    }

    pub fn held(&self) -> Held {
        let pid = self.child.id();
        // Only root may list the provisioner's descriptors. Since Linux 6.2, their number is also the size of the directory.
        let count = |what| {
            let path = format!("/proc/{pid}/{what}");
            let size = |_| usize::try_from(fs::metadata(&path).unwrap().len()).unwrap();
            fs::read_dir(&path).map_or_else(size, Iterator::count)
        };
        let text = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = text.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
        let kilobytes: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
        Held {
            files: count("fd"),
            threads: count("task"),
            children: children(pid).len(),
            resident: kilobytes * 1024,
        }
    }
}

impl Drop for Provisioner {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        for helper in children(self.child.id()) {
            let _ = Pid::from_raw(helper).map(|pid| kill_process(pid, Signal::KILL));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The child processes of `parent`.
fn children(parent: u32) -> Vec<i32> {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    let child = |entry: fs::DirEntry| {
        let pid: i32 = entry.file_name().to_str()?.parse().ok()?;
        let stat = fs::read_to_string(entry.path().join("stat")).ok()?;
        // The name in parentheses may contain anything. State and parent PID follow it.
        let of = stat.rsplit_once(')')?.1.split_whitespace().nth(1)?;
        (of.parse() == Ok(parent)).then_some(pid)
    };
    processes.filter_map(child).collect()
}
