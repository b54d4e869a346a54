//! Runs small shell scripts as helpers and inspects their processes. Shared by several test binaries.
#![allow(dead_code, reason = "shared by several test binaries, none of which uses all of it")]

pub use quartermaster_test_support::wait::eventually;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quartermaster_actors::helper::{Execution, HelperError, HelperSettings, Orphans, execute};
use quartermaster_proto::helper::HelperReply;
use quartermaster_test_support::files::write_script;
use tempfile::TempDir;

/// A run that lasts this long hangs. Processes that must not be waited for sleep much longer.
const HANGS_AFTER: Duration = Duration::from_mins(2);

/// A helper script in its own directory.
pub struct Script {
    pub dir: TempDir,
    pub settings: HelperSettings,
}

/// The results of one run.
pub struct Seen {
    pub execution: Result<Execution, HelperError>,
    pub result: Result<HelperReply, HelperError>,
    pub said: Vec<String>,
    pub took: Duration,
}

impl Seen {
    /// The error with its sources, or "answered".
    pub fn error(&self) -> String {
        self.result.as_ref().err().map_or("answered".to_owned(), HelperError::chain)
    }
}

/// A shell script with a time limit of 5 s, which is enough on a busy machine, and a grace period of 500 ms.
pub fn script(text: &str) -> Script {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("helper.sh");
    write_script(&path, text);
    let mut settings = HelperSettings::new(path.to_str().unwrap(), Vec::new());
    settings.timeout = Duration::from_secs(5);
    settings.grace = Duration::from_millis(500);
    settings.pipe_grace = Duration::from_millis(100);
    settings.environment.push(("HELPER_DIR".into(), dir.path().into()));
    Script { dir, settings }
}

impl Script {
    /// Sets another time limit, for tests that exceed it.
    pub fn within(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs it once, without adopting orphans.
    pub async fn run(&self, input: &[u8]) -> Seen {
        let mut said = Vec::new();
        let orphans = Orphans::unadopted();

        let start = Instant::now();
        let run = execute(&self.settings, &orphans, input, |line| said.push(line));
        let execution = tokio::time::timeout(HANGS_AFTER, run).await.expect("the run ends");
        let took = start.elapsed();

        let (execution, result) = match execution {
            Ok(execution) => {
                let result = self.settings.reply_of(&execution);
                (Ok(execution), result)
            }
            Err(error) => (Err(HelperError::Lost), Err(error)),
        };
        Seen { execution, result, said, took }
    }
}

/// PIDs of running processes (not zombies) that were started for the script in `dir`, according to their
/// environment.
pub fn alive_in(dir: &Path) -> Vec<i32> {
    let wanted = format!("HELPER_DIR={}", dir.display());
    all_processes()
        .into_iter()
        .filter(|(pid, state)| {
            *state != 'Z'
                && fs::read(format!("/proc/{pid}/environ"))
                    .is_ok_and(|env| env.split(|byte| *byte == 0).any(|entry| entry == wanted.as_bytes()))
        })
        .map(|(pid, _)| pid)
        .collect()
}

/// All processes with their states.
pub fn all_processes() -> BTreeMap<i32, char> {
    fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok())
        .filter_map(|pid| Some((pid, state_of(pid)?)))
        .collect()
}

fn state_of(pid: i32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

/// All children of this process with their states, no matter which thread started them.
pub fn children() -> BTreeMap<i32, char> {
    let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    let lists = threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok());
    let pids: Vec<i32> = lists
        .flat_map(|list| list.split_whitespace().map(|pid| pid.parse().unwrap()).collect::<Vec<_>>())
        .collect();
    pids.into_iter().filter_map(|pid| Some((pid, state_of(pid)?))).collect()
}

/// Number of zombies among the children of this process.
pub fn defunct_children() -> usize {
    children().values().filter(|state| **state == 'Z').count()
}

/// Number of open file descriptors of this process.
pub fn open_files() -> usize {
    fs::read_dir("/proc/self/fd").unwrap().count()
}
