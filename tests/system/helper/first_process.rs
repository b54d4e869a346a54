//! Tests the provisioner as PID 1 of a container, with helpers that leave background processes, print nothing or never end: no
//! process and no zombie may remain, and stopping must work.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use quartermaster_emulator::emulate::{
    EmulatorSettings, Fleet, Network, NetworkFiles, PrepareSettings, prepare,
};
use quartermaster_test_support::require;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{BrokerOptions, append, eventually, replace, sized};

/// The kind of helper depends on the last digit of the server's number. All but the last kind end quickly.
const KINDS: &str = r#"
printf '%s\n' "$identity" >> RUNS
case $identity in
  *1.example.net) (setsid sleep 600 >/dev/null 2>&1 </dev/null &) ;;
  *2.example.net) setsid sh -c 'sleep 600 & sleep 600 & exit' >/dev/null 2>&1 & ;;
  *3.example.net) exit 0 ;;
  *4.example.net) env -i setsid sleep 600 >/dev/null 2>&1 & exit 4 ;;
  *5.example.net) (setsid true &) ; (true &) ;;
  *00.example.net) (setsid sleep 600 &) ; sleep 600 ;;
esac
"#;

/// A PID namespace. It ends on drop.
struct World {
    unshare: Child,
    log: PathBuf,
}

impl World {
    fn start(files: &NetworkFiles) -> Self {
        let output = |name: &str| std::fs::File::create(files.dir.join(name)).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--pid", "--fork", "--mount-proc", "--kill-child"]);
        command.arg(env!("CARGO_BIN_EXE_quartermaster")).arg("run").arg("--config").arg(&files.config);
        command.arg("--choria-config").arg(&files.choria_config).current_dir(&files.dir).stdin(Stdio::null());
        let unshare = command.stdout(output("stdout")).stderr(output("stderr")).spawn().unwrap();
        Self { unshare, log: files.dir.join("stderr") }
    }

    /// All its processes with PID, state and name, starting with its PID 1.
    fn processes(&self) -> Vec<(i32, char, String)> {
        let mut found = Vec::new();
        let mut parents = vec![self.unshare.id().to_string()];
        while let Some(parent) = parents.pop() {
            let Ok(threads) = std::fs::read_dir(format!("/proc/{parent}/task")) else { continue };
            for thread in threads.flatten() {
                let children = std::fs::read_to_string(thread.path().join("children")).unwrap_or_default();
                for child in children.split_whitespace() {
                    parents.push(child.to_owned());
                    found.extend(seen(child));
                }
            }
        }
        found
    }

    fn first(&self) -> Pid {
        Pid::from_raw(self.processes().first().expect("process 1 is there").0).unwrap()
    }

    async fn ended(&mut self) -> ExitStatus {
        let mut status = None;
        eventually("process 1 has ended", || {
            status = self.unshare.try_wait().unwrap();
            status.is_some()
        })
        .await;
        status.unwrap()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();

        if std::thread::panicking() {
            eprintln!("{}", std::fs::read_to_string(&self.log).unwrap_or_default());
        }
    }
}

fn seen(pid: &str) -> Option<(i32, char, String)> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (head, rest) = stat.rsplit_once(") ")?;
    let name = head.split_once('(')?.1;
    Some((pid.parse().ok()?, rest.chars().next()?, name.to_owned()))
}

fn runs(file: &Path) -> usize {
    std::fs::read_to_string(file).unwrap_or_default().lines().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn helper_runs_under_process_one_leave_nothing() {
    let servers = sized(100, 500);
    require::pid_namespace();
    let broker = BrokerOptions::new().start();
    let dir = tempfile::tempdir().unwrap();
    let address = format!("127.0.0.1:{}", broker.port());
    let settings = PrepareSettings { broker: address, workers: Some(8), ..PrepareSettings::default() };
    let files = prepare(dir.path(), &settings).unwrap().plain;
    // Only one attempt per server, and a time limit that only affects the sleeping helpers.
    append(&files.config, "helper_timeout: 3s\nretry:\n  first: 10m\n");
    let ran = dir.path().join("runs");
    let kinds = KINDS.replace("RUNS", ran.to_str().unwrap());
    replace(&files.helper, "printf '%s\\n' \"{", &format!("{kinds}printf '%s\\n' \"{{"));

    let mut world = World::start(&files);
    let mut fleet = EmulatorSettings::new(Network::load(&files.dir).unwrap(), broker.url(), servers);
    fleet.tls = false;
    fleet.restart_delay = Some(Duration::from_millis(50));
    let fleet = Fleet::start(fleet).await.unwrap();

    for count in (100..=servers).step_by(100) {
        eventually("a hundred more servers had their run", || runs(&ran) >= count).await;
    }
    eventually("only the init and the provisioner are left", || world.processes().len() == 2).await;
    let left = world.processes();
    assert!(left.iter().all(|(_, state, name)| *state != 'Z' && name == "quartermaster"), "{left:?}");

    kill_process(world.first(), Signal::TERM).unwrap();
    assert_eq!(world.ended().await.code(), Some(0));
    assert_eq!(runs(&ran), servers, "no server was asked about twice");
    drop(fleet);
}
