//! The broker and other child processes, and their resource usage. Each has its own process group and is
//! stopped by its PID.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::Instant;

use super::LabError;
use quartermaster_common::process_stat::ProcessStat;

/// How much of a child's log is read at most.
const TAIL_BYTES: u64 = 64 * 1024;
/// Time limit for becoming ready.
const START_LIMIT: Duration = Duration::from_secs(30);

/// A running child process. It is killed on drop.
#[derive(Debug)]
pub struct ChildProcess {
    pub name: String,
    child: Child,
    log: PathBuf,
}

impl ChildProcess {
    /// Starts `command`. Its stderr goes to a log in `dir`, and so does its stdout unless `piped`.
    pub fn start(name: &str, mut command: Command, dir: &Path, piped: bool) -> Result<Self, LabError> {
        let log = dir.join(format!("{name}.log"));
        let failed = |source| LabError::Start { name: name.to_owned(), source };
        let file = File::create(&log).map_err(failed)?;
        command.stderr(file.try_clone().map_err(failed)?).stdin(std::process::Stdio::null());
        if piped {
            command.stdout(std::process::Stdio::piped());
        } else {
            command.stdout(file);
        }
        // Ctrl-C must only reach this process, which then stops the children in the right order.
        command.process_group(0).kill_on_drop(true);
        let child = command.spawn().map_err(failed)?;
        Ok(Self { name: name.to_owned(), child, log })
    }

    /// Its stdout, if it was started with `piped`. Only available once.
    pub fn stdout(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// Completes when it ends. The error says how, with the last lines of its log.
    pub async fn exited(&mut self) -> LabError {
        let how = match self.child.wait().await {
            Ok(status) => format!("{} ended with {status}", self.name),
            Err(error) => format!("could not wait for {}: {error}", self.name),
        };
        LabError::Ended { how, log: self.tail(20) }
    }

    /// Waits until it is ready. If it isn't in time, the error says `what` did not happen.
    pub async fn wait_until(
        &mut self,
        what: &'static str,
        is_ready: impl AsyncFn() -> bool,
    ) -> Result<(), LabError> {
        let begin = Instant::now();
        while !is_ready().await {
            tokio::select! {
                error = self.exited() => return Err(error),
                () = tokio::time::sleep(Duration::from_millis(20)) => {}
            }
            if begin.elapsed() > START_LIMIT {
                return Err(self.too_late(what, START_LIMIT));
            }
        }
        Ok(())
    }

    /// The error if something did not happen within `limit`.
    pub fn too_late(&self, what: &'static str, limit: Duration) -> LabError {
        LabError::TooLate { what, limit, log: self.tail(20) }
    }

    pub fn signal(&self, signal: Signal) {
        let pid = self.child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        let Some(pid) = pid else { return };
        // Fails if it has just ended by itself.
        let _ = kill_process(pid, signal);
    }

    /// Sends SIGTERM, and SIGKILL if it hasn't ended after `grace`.
    pub async fn stop(&mut self, grace: Duration) {
        self.signal(Signal::TERM);
        if tokio::time::timeout(grace, self.child.wait()).await.is_err() {
            self.kill().await;
        }
    }

    pub async fn kill(&mut self) {
        let _ = self.child.kill().await;
    }

    /// Its resource usage so far; `None` after it has ended.
    pub fn usage(&self) -> Option<Usage> {
        Usage::of(self.child.id()?)
    }

    /// The share of its busiest thread in its CPU time so far.
    pub fn busiest_thread_percent(&self) -> Option<f64> {
        let pid = self.child.id()?;
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
        let stats = threads
            .filter_map(|thread| ProcessStat::read(format!("{pid}/task/{}", thread.file_name().display())));
        let most = stats.map(|stat| stat.cpu).max()?;
        Some(100.0 * most.div_duration_f64(self.usage()?.cpu)).filter(|percent| percent.is_finite())
    }

    /// The CPU time of all its descendants that still run, and of their children that have ended.
    pub fn running_children_cpu(&self) -> Duration {
        let mut unvisited = self.child.id().map_or_default(children_of);
        let mut total = Duration::ZERO;
        while let Some(pid) = unvisited.pop() {
            total += Usage::of(pid).map_or(Duration::ZERO, |usage| usage.cpu + usage.children_cpu);
            unvisited.extend(children_of(pid));
        }
        total
    }

    /// The last lines of its log.
    pub fn tail(&self, lines: usize) -> Vec<String> {
        let read = || -> std::io::Result<String> {
            let mut file = File::open(&self.log)?;
            let length = file.metadata()?.len();
            file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
            let mut bytes = Vec::new();
            file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        let text = read().unwrap_or_default();
        let all: Vec<&str> = text.lines().collect();
        all.iter().skip(all.len().saturating_sub(lines)).map(|line| (*line).to_owned()).collect()
    }
}

/// The running children of all threads of a process.
fn children_of(pid: u32) -> Vec<u32> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lists: Vec<_> =
        threads.filter_map(|thread| std::fs::read_to_string(thread.path().join("children")).ok()).collect();
    lists.iter().flat_map(|list| list.split_whitespace()).filter_map(|pid| pid.parse().ok()).collect()
}

/// Resource usage of a process. Figures that aren't available are `None`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Its own CPU time, user and system.
    pub cpu: Duration,
    /// CPU time of its children that have ended and were waited for.
    pub children_cpu: Duration,
    /// Current number.
    pub threads: u64,
    /// Current memory.
    pub rss_kib: Option<u64>,
    /// Peak memory.
    pub peak_kib: Option<u64>,
    /// Current number of open descriptors.
    pub descriptors: Option<u64>,
}

impl Usage {
    /// The usage of a process; `None` if it doesn't exist.
    pub fn of(pid: u32) -> Option<Self> {
        let stat = ProcessStat::read(pid)?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let mut usage = Self::read(&stat, &status);
        // Since Linux 6.2, the directory's size is the number of descriptors. Listing it may need root
        // rights.
        let folder = format!("/proc/{pid}/fd");
        let size = std::fs::metadata(&folder).ok().map(|folder| folder.len()).filter(|size| *size > 0);
        let listed = || u64::try_from(std::fs::read_dir(&folder).ok()?.count()).ok();
        usage.descriptors = size.or_else(listed);
        Some(usage)
    }

    fn read(stat: &ProcessStat, status: &str) -> Self {
        let kib = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name))?;
            line.trim().strip_suffix("kB")?.trim().parse().ok()
        };
        Self {
            cpu: stat.cpu,
            children_cpu: stat.children_cpu,
            threads: stat.threads,
            rss_kib: kib("VmRSS:"),
            peak_kib: kib("VmHWM:"),
            descriptors: None,
        }
    }
}

#[derive(Debug, Clone, clap::Args)]
pub struct NatsServerArg {
    /// The nats-server binary to start [default: the one on the PATH, or one fetched by tools/get-nats-server]
    #[arg(long, value_name = "FILE", env = "QM_NATS_SERVER")]
    nats_server: Option<PathBuf>,
}

impl NatsServerArg {
    /// The nats-server to use: the given one, the one in the PATH, or the one that the script of a source
    /// checkout downloads.
    pub async fn find(&self) -> Result<PathBuf, LabError> {
        if let Some(named) = &self.nats_server {
            return if named.exists() { Ok(named.to_owned()) } else { Err(LabError::NoBroker) };
        }
        let path = std::env::var_os("PATH").unwrap_or_default();
        if let Some(found) =
            std::env::split_paths(&path).map(|dir| dir.join("nats-server")).find(|file| file.is_file())
        {
            return Ok(found);
        }
        let tool = Path::new("tools/get-nats-server");
        if !tool.is_file() {
            return Err(LabError::NoBroker);
        }
        let mut command = Command::new(tool);
        command.stdin(Stdio::null()).stderr(Stdio::inherit()).kill_on_drop(true);
        let output = command.output().await.map_err(|_| LabError::NoBroker)?;
        let found = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if output.status.success() && !found.is_empty() { Ok(found.into()) } else { Err(LabError::NoBroker) }
    }
}

/// Starts a broker and waits until it accepts connections on `port`.
pub async fn start_broker(command: Command, dir: &Path, port: u16) -> Result<ChildProcess, LabError> {
    let mut broker = ChildProcess::start("broker", command, dir, false)?;
    let accepts = async || TcpStream::connect(("127.0.0.1", port)).await.is_ok();
    broker.wait_until("the broker did not start", accepts).await?;
    Ok(broker)
}

pub fn free_port() -> Result<u16, LabError> {
    quartermaster_common::port::free_port().map_err(|source| LabError::Setup { what: "a free port", source })
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn usage_combines_stat_and_status() {
        let stat = "7 (a) b (c) S 1 5 6 0 -1 4228100 0 0 0 0 250 50 7 3 20 0 12 0 991 0 0";
        let usage = Usage::read(
            &ProcessStat::parse(stat).unwrap(),
            "Name:\tx\nVmHWM:\t  2048 kB\nVmRSS:\t 1024 kB\n",
        );
        let expected = Usage {
            cpu: Duration::from_secs(3),
            children_cpu: Duration::from_millis(100),
            threads: 12,
            rss_kib: Some(1024),
            peak_kib: Some(2048),
            descriptors: None,
        };
        assert_eq!(usage, expected);
    }

    #[test]
    fn this_process_is_seen() {
        let usage = Usage::of(std::process::id()).unwrap();
        assert!(usage.threads > 0 && usage.rss_kib > Some(0) && usage.descriptors > Some(2), "{usage:?}");
    }
}
