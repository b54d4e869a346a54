//! Cleans up processes that external programs left behind. A *run* is one start of such a program; its
//! processes inherit a *mark* in their environment. Some may leave its process group, as daemons do. When
//! their parent has exited, the kernel makes them our children. They are killed when their run is over, and
//! reaped, so that neither processes nor zombies accumulate.
//!
//! Children that this process started itself belong to the code that started them and are only touched by
//! [`Orphans::kill_all`]. They are registered under the same lock under which orphans are examined: the
//! process of a run by [`RunMark::start`], others by [`Orphans::own`].

use std::collections::{BTreeSet, HashMap, HashSet};
use std::process::Child;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, getpid, kill_process, set_child_subreaper, waitid,
};

use super::leader::MARK_VARIABLE;
use super::session::signal_group;
use crate::process_stat::ProcessStat;

const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(1);
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);
const SWEEP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to leave a zombie of unknown origin to code that may be waiting for it.
const ZOMBIE_GRACE: Duration = Duration::from_secs(5);

/// Registry of runs and their processes. Cheap to clone; one per process.
#[derive(Debug, Clone)]
pub struct Orphans {
    registry: Arc<OrphanRegistry>,
    /// The thread ends when the last clone is dropped.
    _thread: Option<Arc<ThreadGuard>>,
}

#[derive(Debug)]
struct ThreadGuard(Arc<OrphanRegistry>);

#[derive(Debug)]
struct OrphanRegistry {
    /// A random id of this process, part of the mark of its runs.
    instance: String,
    process: OwnProcess,
    state: Mutex<OrphanState>,
    wake: Condvar,
}

/// Our own process group and session; 0 if they are outside of our container. Read from `/proc`, since the
/// wrappers of the system calls don't allow 0.
#[derive(Debug, Clone, Copy)]
struct OwnProcess {
    group: i32,
    session: i32,
}

impl OwnProcess {
    fn now() -> Self {
        let stat = ProcessStat::read(getpid().as_raw_nonzero().get());
        stat.map_or(Self { group: 0, session: 0 }, |stat| Self { group: stat.group, session: stat.session })
    }
}

#[derive(Debug, Default)]
struct OrphanState {
    next_run: u64,
    active_runs: BTreeSet<u64>,
    registered_pids: HashSet<i32>,
    unregistered: HashMap<i32, UnregisteredChild>,
    run_ended: bool,
    closed: bool,
}

/// A child that this process didn't start.
#[derive(Debug, Clone, Copy)]
struct UnregisteredChild {
    /// When it was first seen as a zombie. Code that may wait for it gets `ZOMBIE_GRACE` from then on.
    defunct_since: Option<Instant>,
    /// The run in its environment variable `MARK_VARIABLE`.
    run: Option<u64>,
    /// The child belongs to a run with a lower number.
    next_run_when_found: u64,
}

impl Orphans {
    /// Registers runs but doesn't adopt orphans. They go to the init process as usual.
    pub fn unadopted() -> Self {
        let instance = uuid::Uuid::new_v4().simple().to_string();
        let process = OwnProcess::now();
        let state = Mutex::default();
        Self {
            registry: Arc::new(OrphanRegistry { instance, process, state, wake: Condvar::new() }),
            _thread: None,
        }
    }

    /// Makes this process the subreaper of its descendants and starts the thread that handles orphans. Only
    /// for daemons, since it affects the whole process.
    pub fn adopt() -> io::Result<Self> {
        let this = Self::unadopted();
        set_child_subreaper(Some(getpid()))?;

        let registry = Arc::clone(&this.registry);
        std::thread::Builder::new().name("helper-orphans".into()).spawn(move || registry.run_thread())?;
        let thread = Arc::new(ThreadGuard(Arc::clone(&this.registry)));
        Ok(Self { _thread: Some(thread), ..this })
    }

    pub fn begin(&self) -> RunMark {
        let mut state = self.registry.lock();
        let run = state.next_run;
        state.next_run += 1;
        state.active_runs.insert(run);
        RunMark { registry: Arc::clone(&self.registry), run }
    }

    /// Kills and reaps what ended runs left behind, for use before this process exits. Blocks for up to a
    /// second, but only briefly if there is nothing to do.
    pub fn sweep(&self) {
        // Children of processes that were just killed may not have been passed to us yet.
        std::thread::sleep(MIN_SCAN_INTERVAL);
        let limit = Instant::now() + SWEEP_TIMEOUT;
        while self.registry.scan() && Instant::now() < limit {
            std::thread::sleep(MIN_SCAN_INTERVAL);
        }
    }

    /// Kills the process groups of all registered children, for use before this process exits without waiting
    /// for their owners.
    pub fn kill_all(&self) {
        for pid in self.registry.lock().registered_pids.iter().copied().filter_map(Pid::from_raw) {
            signal_group(pid, Signal::KILL);
        }
    }

    /// Registers a child that other code starts and waits for, until the returned value is dropped. The child
    /// has to be started within `start`, so that it isn't reaped here first.
    pub fn own(&self, start: impl FnOnce() -> io::Result<Child>) -> io::Result<(Child, ChildRegistration)> {
        self.registry.start(start)
    }
}

/// One run. While this value exists, processes of the run are left alone.
#[derive(Debug)]
pub struct RunMark {
    registry: Arc<OrphanRegistry>,
    run: u64,
}

impl RunMark {
    /// The value of the environment variable `MARK_VARIABLE` for the run's processes.
    pub fn text(&self) -> String {
        format!("{}-{}", self.registry.instance, self.run)
    }

    /// Starts the process of the run and registers it before it could be taken for an orphan.
    pub fn start(&self, start: impl FnOnce() -> io::Result<Child>) -> io::Result<(Child, ChildRegistration)> {
        self.registry.start(start)
    }
}

impl Drop for RunMark {
    fn drop(&mut self) {
        let mut state = self.registry.lock();
        state.active_runs.remove(&self.run);
        state.run_ended = true;
        drop(state);
        self.registry.wake.notify_one();
    }
}

/// Registration of a child that other code waits for. Drop it after the child was reaped.
#[derive(Debug)]
pub struct ChildRegistration {
    registry: Arc<OrphanRegistry>,
    pid: i32,
}

impl Drop for ChildRegistration {
    fn drop(&mut self) {
        self.registry.lock().registered_pids.remove(&self.pid);
    }
}

impl Drop for ThreadGuard {
    fn drop(&mut self) {
        self.0.lock().closed = true;
        self.0.wake.notify_one();
    }
}

impl OrphanRegistry {
    fn lock(&self) -> MutexGuard<'_, OrphanState> {
        self.state.lock()
    }

    fn start(
        self: &Arc<Self>,
        start: impl FnOnce() -> io::Result<Child>,
    ) -> io::Result<(Child, ChildRegistration)> {
        let mut state = self.lock();
        let child = start()?;
        let pid = Pid::from_child(&child).as_raw_nonzero().get();
        state.registered_pids.insert(pid);
        state.unregistered.remove(&pid);

        Ok((child, ChildRegistration { registry: Arc::clone(self), pid }))
    }

    fn run_thread(&self) {
        loop {
            let needs_rescan = self.scan();

            let mut state = self.lock();
            if state.closed {
                return;
            }

            let longest = if needs_rescan { MIN_SCAN_INTERVAL } else { IDLE_SCAN_INTERVAL };
            self.wake.wait_while_for(&mut state, |state| !state.run_ended && !state.closed, longest);
            state.run_ended = false;
            drop(state);

            std::thread::sleep(MIN_SCAN_INTERVAL);
        }
    }

    /// Examines all children once. Returns true if one was killed or reaped: its own children come to us
    /// next, so another scan is needed soon.
    fn scan(&self) -> bool {
        let children = child_pids();
        let mut has_acted = false;

        for pid in &children {
            let Some(stat) = self.unregistered_stat(*pid) else { continue };
            // Reading the environment of a hung process may block, so don't hold the lock.
            let run = read_variable(*pid, MARK_VARIABLE.as_bytes()).and_then(|mark| self.run_of(&mark));
            has_acted |= self.handle_unregistered(*pid, &stat, run);
        }

        self.lock().unregistered.retain(|pid, _| children.contains(pid));
        has_acted
    }

    fn unregistered_stat(&self, pid: i32) -> Option<ProcessStat> {
        let state = self.lock();
        if state.registered_pids.contains(&pid) { None } else { ProcessStat::read(pid) }
    }

    fn run_of(&self, mark: &[u8]) -> Option<u64> {
        let (instance, run) = std::str::from_utf8(mark).ok()?.rsplit_once('-')?;
        if instance == self.instance { run.parse().ok() } else { None }
    }

    fn handle_unregistered(&self, pid: i32, stat_at_scan: &ProcessStat, run: Option<u64>) -> bool {
        let Some(id) = Pid::from_raw(pid) else { return false };
        let mut state = self.lock();

        // The process may have been reaped in the meantime and its pid reused for a child of ours.
        if state.registered_pids.contains(&pid)
            || ProcessStat::read(pid).is_none_or(|now| now.started != stat_at_scan.started)
        {
            return false;
        }

        let now = Instant::now();
        let next_run_when_found = state.next_run;
        let child = state.unregistered.entry(pid).or_insert(UnregisteredChild {
            defunct_since: None,
            run: None,
            next_run_when_found,
        });

        // A mark that was read once is kept, because a zombie has no environment any more.
        child.run = child.run.or(run);
        child.note_zombie(stat_at_scan.is_zombie, now);
        let child = *child;

        match choose_action(stat_at_scan, self.process, &child, &state.active_runs, now) {
            OrphanAction::Leave => false,
            OrphanAction::Kill => {
                tracing::debug!(pid, "killing an orphaned process that a helper left behind");
                kill_process(id, Signal::KILL).is_ok()
            }
            OrphanAction::Reap => {
                state.unregistered.remove(&pid);
                waitid(WaitId::Pid(id), WaitIdOptions::EXITED | WaitIdOptions::NOHANG).is_ok()
            }
        }
    }
}

impl UnregisteredChild {
    fn note_zombie(&mut self, defunct: bool, now: Instant) {
        if defunct {
            self.defunct_since.get_or_insert(now);
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OrphanAction {
    Leave,
    Kill,
    Reap,
}

/// Decides what to do with a child that isn't registered.
fn choose_action(
    stat: &ProcessStat,
    own: OwnProcess,
    child: &UnregisteredChild,
    active_runs: &BTreeSet<u64>,
    now: Instant,
) -> OrphanAction {
    // Only registered children are started in another session, and none in the group of a third process, so this
    // one was adopted.
    let adopted = child.run.is_some()
        || stat.session != own.session
        || (stat.group != stat.pid && stat.group != own.group);

    if stat.is_zombie {
        let unclaimed = child.defunct_since.is_some_and(|since| now.duration_since(since) >= ZOMBIE_GRACE);
        return if adopted || unclaimed { OrphanAction::Reap } else { OrphanAction::Leave };
    }

    let is_run_over = match child.run {
        Some(run) => !active_runs.contains(&run),
        // Without a mark, it may belong to any run that began before it was first seen.
        None => adopted && active_runs.first().is_none_or(|oldest| *oldest >= child.next_run_when_found),
    };
    if is_run_over { OrphanAction::Kill } else { OrphanAction::Leave }
}

/// All children of this process, of all its threads.
fn child_pids() -> BTreeSet<i32> {
    let Ok(threads) = fs::read_dir("/proc/self/task") else { return BTreeSet::new() };
    threads
        .flatten()
        .filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok())
        .flat_map(|list| list.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect::<Vec<_>>())
        .collect()
}

/// Reads a variable from the initial environment of a process. Returns `None` if it isn't set or not
/// readable.
fn read_variable(pid: i32, name: &[u8]) -> Option<Vec<u8>> {
    let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
    environment
        .split(|&byte| byte == 0)
        .find_map(|entry| entry.strip_prefix(name)?.strip_prefix(b"=").map(<[u8]>::to_vec))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: OwnProcess = OwnProcess { group: 10, session: 10 };

    /// Checks the action for a child with these ids (pid, group, session), zombie state, run mark and active
    /// runs, after it was in this state for `age`.
    #[track_caller]
    fn check(
        ids: [i32; 3],
        defunct: bool,
        run: Option<u64>,
        active_runs: &[u64],
        age: Duration,
        expected: OrphanAction,
    ) {
        let [pid, group, session] = ids;
        let stat = ProcessStat { pid, is_zombie: defunct, group, session, ..ProcessStat::default() };
        let first_seen = Instant::now();
        let mut child = UnregisteredChild { defunct_since: None, run, next_run_when_found: 5 };
        child.note_zombie(defunct, first_seen);
        let active_runs = active_runs.iter().copied().collect();

        assert_eq!(choose_action(&stat, OWN, &child, &active_runs, first_seen + age), expected);
    }

    const NEW: Duration = Duration::ZERO;

    #[test]
    fn marked_processes_are_killed_when_their_run_has_ended() {
        check([20, 20, 20], false, Some(3), &[3, 4], NEW, OrphanAction::Leave);
        check([20, 20, 20], false, Some(3), &[4], NEW, OrphanAction::Kill);
        check([20, 20, 10], false, Some(3), &[], NEW, OrphanAction::Kill);
        check([20, 20, 10], true, Some(3), &[3], NEW, OrphanAction::Reap);
    }

    #[test]
    fn unmarked_processes_are_killed_when_all_possible_runs_have_ended() {
        check([20, 20, 20], false, None, &[4, 7], NEW, OrphanAction::Leave);
        check([20, 20, 20], false, None, &[5, 7], NEW, OrphanAction::Kill);
        check([20, 15, 10], false, None, &[], NEW, OrphanAction::Kill);
    }

    #[test]
    fn possible_children_of_other_code_are_left_alone() {
        check([20, 10, 10], false, None, &[], ZOMBIE_GRACE, OrphanAction::Leave);
        check([20, 20, 10], false, None, &[], ZOMBIE_GRACE, OrphanAction::Leave);
        check([20, 10, 10], true, None, &[], NEW, OrphanAction::Leave);
        check([20, 10, 10], true, None, &[], ZOMBIE_GRACE, OrphanAction::Reap);
    }

    #[test]
    fn the_time_to_reap_starts_when_the_process_exits() {
        let born = Instant::now();
        let mut child = UnregisteredChild { defunct_since: None, run: None, next_run_when_found: 5 };
        child.note_zombie(false, born);

        let died = born + 10 * ZOMBIE_GRACE;
        child.note_zombie(true, died);
        child.note_zombie(true, died + ZOMBIE_GRACE / 2);

        let stat = ProcessStat { pid: 20, is_zombie: true, group: 10, session: 10, ..ProcessStat::default() };
        let action = |now| choose_action(&stat, OWN, &child, &BTreeSet::new(), now);
        assert_eq!(action(died + ZOMBIE_GRACE / 2), OrphanAction::Leave);
        assert_eq!(action(died + ZOMBIE_GRACE), OrphanAction::Reap);
    }

    #[test]
    fn this_process_can_be_read() {
        let pid = i32::try_from(std::process::id()).unwrap();
        assert!(ProcessStat::read(pid).is_some_and(|stat| !stat.is_zombie && !stat.started.is_zero()));
        assert!(read_variable(pid, b"PATH").is_some());
        assert_eq!(read_variable(pid, b"PAT"), None);
    }
}
