//! A complete site for one test: broker, files, emulated servers, and the provisioner as a process or inside the test process.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quartermaster::config::{Config, load};
use quartermaster::daemon::{ActorSlots, App, HeartbeatSettings, RunOptions};
use quartermaster::environment::system_context;
use quartermaster_actors::scheduler;
use quartermaster_common::supervise::{SupervisorHandle, SupervisorSettings, release_blocked_threads};
use quartermaster_emulator::emulate::{
    EmulatorSettings, Fleet, Network, NetworkFiles, PrepareSettings, prepare,
};
use quartermaster_test_support::files::write_program;
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process_group, prlimit};
use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};

use crate::support::{Broker, BrokerOptions, free_port};

/// Time limit for what takes seconds on an idle machine.
pub const PATIENCE: Duration = Duration::from_mins(1);

/// All parts of one site.
pub struct Site {
    pub broker: Broker,
    pub files: NetworkFiles,
    pub monitor: u16,
    dir: TempDir,
}

impl Site {
    /// A plain network with its own broker.
    pub fn new() -> Self {
        Self::with(BrokerOptions::new().extra("max_pending: 256MB"))
    }

    /// Like [`Self::new`], with these broker options.
    pub fn with(options: BrokerOptions) -> Self {
        Self::at(options.start())
    }

    pub fn at(broker: Broker) -> Self {
        Self::prepared(broker, PrepareSettings { workers: Some(2), ..PrepareSettings::default() })
    }

    /// Like [`Self::at`], with these settings for the site's files.
    pub fn prepared(broker: Broker, mut settings: PrepareSettings) -> Self {
        let dir = tempfile::tempdir().unwrap();
        settings.broker = format!("127.0.0.1:{}", broker.port());
        let files = prepare(dir.path(), &settings).unwrap().plain;
        let monitor = free_port();
        let site = Self { broker, files, monitor, dir };
        // Most tests observe the instance through its API. Those in `web::access` have the default.
        site.yaml(&format!("listen: 127.0.0.1:{monitor}\nweb: {{anonymous_read: true}}"));
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Adds lines to the YAML file and replaces existing keys.
    pub fn yaml(&self, lines: &str) {
        let text = fs::read_to_string(&self.files.config).unwrap();
        let key = |line: &str| line.split_once(':').map(|(key, _)| format!("{key}:"));
        let new: Vec<String> = lines.lines().filter_map(key).collect();
        let mut kept: Vec<&str> =
            text.lines().filter(|line| !new.iter().any(|key| line.starts_with(key))).collect();
        kept.extend(lines.lines());
        fs::write(&self.files.config, kept.join("\n") + "\n").unwrap();
    }

    /// Adds shell lines to the helper, which run after it has read its input and before it answers. `$identity` is the server.
    pub fn helper_also(&self, lines: &str) {
        let text = fs::read_to_string(&self.files.helper).unwrap();
        let (before, after) = text.split_once("printf").expect("the sample helper answers with printf");
        // Create a new file, because a running program can't be overwritten.
        fs::remove_file(&self.files.helper).unwrap();
        write_program(&self.files.helper, format!("{before}{lines}\nprintf{after}"));
    }

    /// Starts `count` emulated servers named `<prefix>1.example.net` and so on, which restart without delay.
    pub async fn servers(
        &self,
        prefix: &str,
        count: usize,
        change: impl FnOnce(&mut EmulatorSettings),
    ) -> Fleet {
        let network = Network::load(&self.files.dir).unwrap();
        let mut settings = EmulatorSettings::new(network, self.broker.url(), count);
        settings.tls = false;
        settings.identity_format = format!("{prefix}{{}}.example.net");
        settings.restart_delay = Some(Duration::from_millis(20));
        change(&mut settings);
        Fleet::start(settings).await.unwrap()
    }

    /// Runs a shell command that finally replaces itself with `quartermaster run`.
    pub fn run_shell(&self, line: &str) -> Process {
        Process::in_shell(line, self.path("log"), self.monitor)
    }

    /// Runs `quartermaster run` as a process.
    pub fn run(&self) -> Process {
        self.run_with(&[])
    }

    pub fn run_with(&self, arguments: &[&str]) -> Process {
        let log = self.path("log");
        Process::start(&self.files.config, &self.files.choria_config, log, self.monitor, arguments)
    }

    /// Runs the provisioner inside the test process, on its own threads, with discovery and retries every few seconds.
    pub async fn inside(&self, change: impl FnOnce(&mut Config)) -> Inside {
        self.inside_with(HeartbeatSettings::default(), change).await
    }

    /// Like [`Self::inside`], with other limits for actors that don't answer.
    pub async fn inside_with(
        &self,
        heartbeats: HeartbeatSettings,
        change: impl FnOnce(&mut Config),
    ) -> Inside {
        let mut config = Self::inside_files(&self.files.config, &self.files.choria_config);
        config.roster.interval = Duration::from_secs(3);
        config.roster.retry.first = Duration::from_secs(1);
        config.roster.retry.cap = Duration::from_secs(2);
        change(&mut config);
        Inside::start(config, heartbeats).await
    }

    /// The configuration in these files, for a provisioner that runs inside a test process.
    pub fn inside_files(config: &Path, choria: &Path) -> Config {
        let around = system_context();
        let mut config = load(config, Some(choria), &around).usable().unwrap().0;
        config.listen = None;
        config
    }
}

/// Actors that don't answer for two seconds count as stuck. The watchdog is disabled, because it would end the test process.
pub fn watched_closely() -> HeartbeatSettings {
    HeartbeatSettings {
        supervisor: SupervisorSettings {
            ping_every: Duration::from_millis(200),
            stuck_after: Duration::from_secs(2),
            restarts_at_once: 4,
        },
        hosts_every: Duration::from_millis(500),
        ..HeartbeatSettings::default()
    }
}

/// A running `quartermaster run`.
pub struct Process {
    child: Child,
    log: PathBuf,
    monitor: u16,
}

impl Process {
    /// Starts it with these files. Its log is appended to `log`, and `monitor` is its web port.
    pub fn start(config: &Path, choria: &Path, log: PathBuf, monitor: u16, arguments: &[&str]) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
        command.arg("run").arg("--config").arg(config);
        Self::spawn(command.arg("--choria-config").arg(choria).args(arguments), log, monitor)
    }

    pub fn in_shell(line: &str, log: PathBuf, monitor: u16) -> Self {
        Self::spawn(Command::new("sh").arg("-c").arg(line), log, monitor)
    }

    fn spawn(command: &mut Command, log: PathBuf, monitor: u16) -> Self {
        let out = fs::OpenOptions::new().create(true).append(true).open(&log).unwrap();
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(out).process_group(0);
        Self { child: child.spawn().unwrap(), log, monitor }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap()).into_owned()
    }

    pub fn log_bytes(&self) -> Vec<u8> {
        fs::read(&self.log).unwrap()
    }

    pub fn signal(&self, signal: Signal) {
        quartermaster_test_support::process::send_signal(&self.child, signal);
    }

    /// With a limit on the size of its files, its disk is as good as full. It has to ignore SIGXFSZ.
    pub fn limit_files(&self, bytes: Option<u64>) {
        prlimit(
            Some(Pid::from_child(&self.child)),
            Resource::Fsize,
            Rlimit { current: bytes, maximum: None },
        )
        .unwrap();
    }

    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Waits for its end; panics with its log after the time limit.
    pub async fn wait(&mut self, limit: Duration) -> ExitStatus {
        let end = Instant::now() + limit;
        loop {
            if let Some(status) = self.exited() {
                return status;
            }
            assert!(Instant::now() < end, "still there after {limit:?}:\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until it is connected.
    pub async fn ready(&mut self) {
        let end = Instant::now() + PATIENCE;
        while self.get("/readyz").is_none_or(|(code, _)| code != 200) {
            assert!(self.exited().is_none(), "it ended:\n{}", self.log());
            assert!(Instant::now() < end, "not ready after {PATIENCE:?}:\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Status and body of a page; `None` while it doesn't listen.
    pub fn get(&self, path: &str) -> Option<(u16, String)> {
        self.request(&format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n"))
    }

    /// Like [`Self::get`], for a change with this admin token.
    pub fn post(&self, path: &str, token: &str, body: &str) -> Option<(u16, String)> {
        let head =
            format!("Host: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: {}", body.len());
        self.request(&format!("POST {path} HTTP/1.0\r\n{head}\r\n\r\n{body}"))
    }

    /// Sends an HTTP request, and returns the status and the body.
    pub fn request(&self, request: &str) -> Option<(u16, String)> {
        let answer = self.exchange(request)?;
        let (head, body) = answer.split_once("\r\n\r\n")?;
        Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
    }

    /// Sends an HTTP request, and returns the whole response.
    pub fn exchange(&self, request: &str) -> Option<String> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.monitor)).ok()?;
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream.write_all(request.as_bytes()).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        Some(answer)
    }

    pub fn status(&self) -> Value {
        let (code, body) = self.get("/api/v1/status").expect("the status page is served");
        assert_eq!(code, 200, "{body}");
        serde_json::from_str(&body).unwrap()
    }

    pub fn fleet(&self, key: &str) -> u64 {
        self.status()["fleet"][key].as_u64().expect("a number")
    }

    /// The lines of its metrics, without comments.
    pub fn series(&self) -> Vec<String> {
        let (code, body) = self.get("/metrics").expect("the metrics are served");
        assert_eq!(code, 200);
        body.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect()
    }

    /// The sum of a counter over all its labels.
    pub fn metric(&self, name: &str) -> u64 {
        let of = |line: &String| {
            let rest = line.strip_prefix(name)?;
            rest.starts_with(['{', ' ']).then(|| rest.rsplit(' ').next()?.parse::<u64>().ok()).flatten()
        };
        self.series().iter().filter_map(of).sum()
    }

    /// The sum of a counter over the series with this label.
    pub fn metric_with(&self, name: &str, label: &str) -> u64 {
        let of = |line: &String| {
            let labels = line.strip_prefix(name)?.strip_prefix('{')?;
            labels.contains(label).then(|| labels.rsplit(' ').next()?.parse::<u64>().ok()).flatten()
        };
        self.series().iter().filter_map(of).sum()
    }

    /// Resident memory in bytes.
    pub fn resident(&self) -> u64 {
        let text = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = text.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
        line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
    }

    /// Number of open files, from its own metrics: only root can list those of a process that isn't dumpable.
    pub fn files(&self) -> usize {
        usize::try_from(self.metric("process_open_fds")).unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

enum Ask {
    ReleaseThreads { done: oneshot::Sender<()> },
    Stop,
}

/// A provisioner inside the test process.
pub struct Inside {
    pub positions: ActorSlots,
    pub supervisor: SupervisorHandle,
    pub scheduler: scheduler::SchedulerHandle,
    asks: mpsc::UnboundedSender<Ask>,
    thread: Option<JoinHandle<()>>,
}

impl Inside {
    async fn start(config: Config, heartbeats: HeartbeatSettings) -> Self {
        let (asks, mut asked) = mpsc::unbounded_channel();
        let (tell, told) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            actix_rt::System::new().block_on(async move {
                let options = RunOptions { heartbeats, ..RunOptions::default() };
                let app = App::start(&config, &options, None).expect("it starts");
                let parts = (app.slots().clone(), app.supervisor().clone(), app.scheduler().clone());
                assert!(tell.send(parts).is_ok());
                while let Some(Ask::ReleaseThreads { done }) = asked.recv().await {
                    release_blocked_threads();
                    let _ = done.send(());
                }
                release_blocked_threads();
                app.stop().await;
            });
        });
        let (positions, supervisor, scheduler) = told.await.expect("it starts");
        Self { positions, supervisor, scheduler, asks, thread: Some(thread) }
    }

    /// Releases threads that were blocked by a forced ending. It waits for that, because a late release would
    /// free the next blocked thread before it counts as stuck.
    pub async fn release_threads(&self) {
        let (done, released) = oneshot::channel();
        let _ = self.asks.send(Ask::ReleaseThreads { done });
        released.await.expect("the instance is running");
    }
}

impl Drop for Inside {
    fn drop(&mut self) {
        let _ = self.asks.send(Ask::Stop);
        if let Some(thread) = self.thread.take() {
            let ended = thread.join();
            assert!(ended.is_ok() || std::thread::panicking(), "the instance panicked");
        }
    }
}
