//! Tests the provisioner as PID 1 of a container: it passes signals on, reaps orphans, and returns its child's exit status.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use quartermaster_test_support::files::write_script;
use quartermaster_test_support::require;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_mins(1);

/// Runs `quartermaster helper test` with this helper as PID 1 of a new PID namespace.
fn as_first(folder: &Path, helper: &str) -> World {
    let script = folder.join("helper");
    write_script(&script, helper);
    fs::write(folder.join("c.yaml"), format!("helper: {}\nhelper_timeout: 60s\n", script.display())).unwrap();
    let mut command = Command::new("unshare");
    command
        .args(["--pid", "--fork", "--mount-proc", "--kill-child"])
        .arg(env!("CARGO_BIN_EXE_quartermaster"))
        .args(["helper", "test", "--identity", "a", "--config"])
        .arg(folder.join("c.yaml"))
        .stdin(Stdio::null())
        .stdout(fs::File::create(folder.join("out")).unwrap());
    World(command.spawn().unwrap())
}

/// A PID namespace. All its processes end on drop.
struct World(Child);

impl World {
    /// Waits for its end. The time limit only matters for failing tests.
    fn wait(&mut self) -> ExitStatus {
        let limit = Instant::now() + LIMIT;
        loop {
            if let Some(status) = self.0.try_wait().unwrap() {
                return status;
            }
            assert!(Instant::now() < limit, "process 1 has not ended");
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits for a file that the helper creates. The time limit only matters for failing tests.
fn await_file(file: &Path) -> String {
    let limit = Instant::now() + LIMIT;
    loop {
        match fs::read_to_string(file) {
            Ok(text) if text.ends_with('\n') => return text,
            _ => assert!(Instant::now() < limit, "no {}", file.display()),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn orphans_are_reaped_and_the_status_is_the_childs() {
    require::pid_namespace();
    let folder = TempDir::new().unwrap();
    let seen = folder.path().join("seen");
    // Leaves 100 orphans that exit immediately, waits until they are reaped, and lists remaining zombies. $PPID is the
    // provisioner; its parent is the init process.
    let helper = format!(
        "for n in $(seq 50); do (true &); (setsid true &); done\n\
         for n in $(seq 100); do dead=$(cat /proc/[0-9]*/stat 2>/dev/null | grep -c ') Z '); test $dead = 0 && break; sleep 0.1; done\n\
         echo $dead $(cut -d' ' -f4 /proc/$PPID/stat) $(cat /proc/1/comm) > {}\n\
         exit 3",
        seen.display()
    );
    let mut world = as_first(folder.path(), &helper);
    assert_eq!(world.wait().code(), Some(1), "the exit code of the verb");
    assert_eq!(await_file(&seen), "0 1 quartermaster\n");
    let text = fs::read_to_string(folder.path().join("out")).unwrap();
    assert!(text.contains("exited with status 3"), "{text}");
}

#[test]
fn a_signal_reaches_the_child_once_and_its_end_is_ours() {
    require::pid_namespace();
    let folder = TempDir::new().unwrap();
    let started = folder.path().join("started");
    let mut world = as_first(folder.path(), &format!("echo yes > {}; sleep 600", started.display()));
    await_file(&started);
    // The child of `unshare` is PID 1 in the new namespace. This is its PID outside.
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", world.0.id())).unwrap();
    let first = Pid::from_raw(children.trim().parse().unwrap()).unwrap();
    kill_process(first, Signal::TERM).unwrap();
    let status = world.wait();
    assert_eq!(status.code().or(status.signal()), Some(128 + 15), "{status:?}");
    // The namespace ends with its PID 1, including the sleeping helper.
    let helper = folder.path().join("helper");
    let limit = Instant::now() + LIMIT;
    let alive = || {
        fs::read_dir("/proc").unwrap().flatten().any(|entry| {
            fs::read(entry.path().join("cmdline"))
                .is_ok_and(|line| String::from_utf8_lossy(&line).contains(helper.to_str().unwrap()))
        })
    };
    while alive() {
        assert!(Instant::now() < limit);
        std::thread::sleep(Duration::from_millis(10));
    }
}
