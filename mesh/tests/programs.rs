//! Tests that programs are notified once of changes, with a real systemd if possible, and that pending
//! notifications survive a restart of the engine.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use quartermaster_mesh::engine::program::{ActionError, SystemRunner};
use quartermaster_mesh_proto::plan::OnChange;
use quartermaster_mesh_proto::report::ProgramResult::{Done, Failed};
use quartermaster_mesh_proto::report::{Action, ProgramResult};
use quartermaster_test_support::files::{set_mode, write_script};
use quartermaster_test_support::require;
use rustix::process::Signal;
use serde_json::json;

use crate::support::child;
use crate::support::engine::{Engine, eventually_blocking};

/// Set in the process that runs next to its own systemd: the directory of the units.
pub const UNITS: &str = "QM_TEST_UNITS";

#[test]
fn pending_notification_survives_engine_kill() {
    let mut engine = Engine::new();
    let (command, log, go) = (engine.at("commands/tell"), engine.at("log"), engine.at("go"));
    // The command runs, but doesn't end before the test allows it.
    write_script(
        &command,
        &format!("echo told >> {}; while [ ! -e {} ]; do sleep 0.02; done", log.display(), go.display()),
    );
    let members =
        format!(r#""owner-at-runtime":"owned","on-change":{{"command":["{}"]}}"#, command.display());
    let plan = engine.declare("forge", &engine.file("a", &members));
    engine.start();
    let stream = engine.send("forge", plan, vec![engine.filled("a", b"new")]);
    let told = || fs::read_to_string(&log).unwrap_or_default().lines().count();
    eventually_blocking("the program is told", || told() == 1);
    // The file has been written, but its program hasn't confirmed the notification.
    assert_eq!(fs::read(engine.path("a")).unwrap(), b"new");
    engine.end(Signal::KILL);
    drop(stream);
    fs::write(&go, "").unwrap();
    engine.start();
    eventually_blocking("the program is told by the next life", || told() == 2);
    // It isn't notified again, because nothing has changed since.
    let written = engine.write("forge", plan, vec![engine.filled("a", b"new")]);
    assert_eq!(written.files[0].action, Some(Action::Unchanged));
    assert_eq!(told(), 2);
}

#[test]
fn program_is_notified_once_and_failure_is_retried() {
    let mut engine = Engine::new();
    let (command, log, ok) = (engine.at("commands/tell"), engine.at("log"), engine.at("ok"));
    write_script(&command, &format!("echo told >> {}; test -e {}", log.display(), ok.display()));
    let members =
        format!(r#""owner-at-runtime":"owned","on-change":{{"command":["{}"]}}"#, command.display());
    let files = [engine.file("a", &members), engine.file("b", &members)];
    let plan = engine.declare("forge", &files.join(","));
    engine.start();
    let both = || vec![engine.filled("a", b"1"), engine.filled("b", b"2")];
    let told = || fs::read_to_string(&log).unwrap_or_default().lines().count();
    let written = engine.write("forge", plan, both());
    assert_eq!(written.programs.len(), 1, "{written:?}");
    assert!(matches!(written.programs[0].result, ProgramResult::Failed), "{written:?}");
    assert_eq!(told(), 1);
    fs::write(&ok, "").unwrap();
    let written = engine.write("forge", plan, both());
    assert!(written.files.iter().all(|file| file.action == Some(Action::Unchanged)), "{written:?}");
    assert!(matches!(written.programs[0].result, ProgramResult::Done), "{written:?}");
    let written = engine.write("forge", plan, both());
    assert!(written.programs.is_empty() && told() == 2, "{written:?}");
}

/// Starts a separate systemd with its own namespaces and control group, and this program next to it. Exit
/// code 99 means that this isn't possible here.
const BESIDE: &str = r#"
set -u
dir=$1 program=$2 test=$3
mount -t tmpfs tmpfs /run 2>"$dir/why" && mkdir -p /run/systemd/system || exit 99
export XDG_RUNTIME_DIR=$dir/run SYSTEMD_LOG_TARGET=console
export XDG_CONFIG_HOME=$dir/config HOME=$dir
/usr/lib/systemd/systemd --user --unit=basic.target >"$dir/why" 2>&1 &
at=0
while [ "$(systemctl --user is-active basic.target 2>/dev/null)" != active ]; do
    at=$((at + 1)); [ $at -lt 200 ] || exit 99; sleep 0.05
done
systemctl --user start qm-runs.service || exit 99
"$program" --exact "$test" --nocapture || exit 1
"#;

/// The control groups of this process, in each hierarchy that systemd uses for its units.
fn groups() -> Vec<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let of = |head: &str, root: &str| {
        let path = own.lines().find_map(|line| line.split_once(head))?.1.trim_start_matches('/').to_owned();
        let folder = Path::new(root).join(path);
        folder.join("cgroup.procs").exists().then_some(folder)
    };
    let all = [
        of(":name=systemd:", "/sys/fs/cgroup/systemd"),
        of("0::", "/sys/fs/cgroup/unified"),
        of("0::", "/sys/fs/cgroup"),
    ];
    all.into_iter().flatten().collect()
}

/// Control groups of a test. They are removed on drop.
struct Groups(Vec<PathBuf>);

impl Groups {
    fn new() -> Option<Self> {
        let name = format!("qm-test-{}-{}", std::process::id(), child::test_name().replace("::", "-"));
        let made: Vec<_> = groups().into_iter().map(|folder| folder.join(&name)).collect();
        let groups = Self(made);
        (!groups.0.is_empty() && groups.0.iter().all(|folder| fs::create_dir(folder).is_ok()))
            .then_some(groups)
    }
}

fn remove(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove(&entry.path());
        }
    }
    let _ = fs::remove_dir(folder);
}

impl Drop for Groups {
    fn drop(&mut self) {
        // Their processes were killed with the namespace, which takes a moment.
        for _ in 0..100 {
            self.0.iter().for_each(|folder| remove(folder));
            if self.0.iter().all(|folder| !folder.exists()) {
                return;
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    }
}

#[test]
fn systemd_units_are_notified() {
    if let Some(dir) = env::var_os(UNITS) {
        return tell_units(dir.as_ref());
    }
    beside_systemd();
}

#[test]
fn units_run_with_their_changes_or_the_module_fails() {
    if let Some(dir) = env::var_os(UNITS) {
        return change_a_unit(dir.as_ref());
    }
    beside_systemd();
}

#[test]
fn health_follows_what_systemd_reports() {
    if let Some(dir) = env::var_os(UNITS) {
        return observe_a_unit(dir.as_ref());
    }
    beside_systemd();
}

/// Runs the current test again, beside its own systemd.
pub fn beside_systemd() {
    let skip = |why: &str| require::skip(&format!("needs a service manager ({why})"));
    let Some(groups) = Groups::new() else { require::skip("needs control groups") };
    let dir = tempfile::tempdir().unwrap();
    let units = dir.path().join("config/systemd/user");
    fs::create_dir_all(&units).unwrap();
    fs::create_dir(dir.path().join("run")).unwrap();
    set_mode(dir.path().join("run"), 0o700);
    let at = dir.path().display();
    let runs = format!(
        "[Service]\nExecStartPre=/bin/sh -c 'echo started >> {at}/log; test ! -e {at}/fails'\nExecStart=/bin/sleep 1000\nExecReload=/bin/sh -c 'echo reloaded >> {at}/log'\n"
    );
    fs::write(units.join("qm-runs.service"), &runs).unwrap();
    fs::write(units.join("qm-stopped.service"), runs).unwrap();
    let mut command = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    let join: Vec<_> = groups
        .0
        .iter()
        .map(|folder| format!("echo $$ > {}/cgroup.procs || exit 99", folder.display()))
        .collect();
    let script = format!("{}\n{BESIDE}", join.join("\n"));
    let ran = command
        .args(["--mount", "--pid", "--fork", "--mount-proc", "--kill-child=KILL", "sh", "-c", &script, "sh"])
        .arg(dir.path())
        .arg(env::current_exe().unwrap())
        .arg(child::test_name())
        .env(UNITS, dir.path())
        .stdin(Stdio::null())
        .output();
    let Ok(ran) = ran else { require::skip("needs unshare") };
    let said = String::from_utf8_lossy(&ran.stdout).into_owned() + &String::from_utf8_lossy(&ran.stderr);
    let why = fs::read_to_string(dir.path().join("why")).unwrap_or_default();
    match ran.status.code() {
        Some(0) => assert_eq!(said.matches("1 passed").count(), 1, "{said}"),
        Some(99) => skip(why.lines().chain(said.lines()).last().unwrap_or("it does not come up")),
        // Namespaces or mounts may not be allowed here.
        _ if !said.contains("running 1 test") => skip(said.lines().last().unwrap_or("no namespaces")),
        code => panic!("{code:?}: {said}\n{why}"),
    }
}

/// Runs next to the systemd started by the test above.
#[tokio::main(flavor = "current_thread")]
async fn tell_units(dir: &Path) {
    let machine = SystemRunner::new(None, true);
    let restart = |unit: &str, start| OnChange::Restart { unit: format!("{unit}.service"), start };
    let reload = |unit: &str, start| OnChange::Reload { unit: format!("{unit}.service"), start };
    let log = || {
        fs::read_to_string(dir.join("log")).unwrap_or_default().lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let is_active = |unit: &str| {
        let asked = Command::new("systemctl").args(["--user", "is-active", unit]).output().unwrap();
        String::from_utf8_lossy(&asked.stdout).trim() == "active"
    };
    let _ = fs::remove_file(dir.join("log"));
    assert_eq!(machine.run(restart("qm-runs", false)).await, Ok(()));
    assert_eq!(log(), ["started"]);
    assert_eq!(machine.run(reload("qm-runs", false)).await, Ok(()));
    assert_eq!(log(), ["started", "reloaded"]);
    // A rollout notices restarts and stopped units.
    let units =
        async || machine.check(&[restart("qm-runs", false), reload("qm-stopped", false)], &[]).await.units;
    let before = units().await;
    assert!(before["qm-runs.service"].is_some() && before["qm-stopped.service"].is_none(), "{before:?}");
    assert_eq!(units().await, before);
    assert_eq!(machine.run(restart("qm-runs", false)).await, Ok(()));
    assert_ne!(units().await, before);
    // A stopped unit isn't started, unless requested.
    assert_eq!(machine.run(restart("qm-stopped", false)).await, Ok(()));
    assert_eq!(machine.run(reload("qm-stopped", false)).await, Ok(()));
    assert!(!is_active("qm-stopped"));
    assert_eq!(machine.run(reload("qm-stopped", true)).await, Ok(()));
    assert!(is_active("qm-stopped"));
    Command::new("systemctl").args(["--user", "stop", "qm-stopped"]).status().unwrap();
    // A failed restart is reported as failed. The next one succeeds.
    fs::write(dir.join("fails"), "").unwrap();
    let failed = machine.run(restart("qm-runs", false)).await;
    assert!(matches!(failed, Err(ActionError::Failed(_))), "{failed:?}");
    fs::remove_file(dir.join("fails")).unwrap();
    assert_eq!(machine.run(restart("qm-runs", false)).await, Ok(()));
    assert!(is_active("qm-runs"));
    let unknown = machine.run(restart("qm-nobody", true)).await;
    assert!(matches!(unknown, Err(ActionError::Failed(_))), "{unknown:?}");
}

pub fn systemctl(arguments: &str) -> String {
    let done = Command::new("systemctl").arg("--user").args(arguments.split(' ')).output().unwrap();
    String::from_utf8_lossy(&done.stdout).trim().to_owned()
}

/// An engine that may not reload systemd reports the condition of a unit.
fn observe_a_unit(dir: &Path) {
    let mut engine = Engine::new();
    let unit_file = dir.join("config/systemd/user/qm-app.service");
    let unit = "[Service]\nExecStart=/bin/sleep 1000\nRestart=on-abort\n";
    fs::write(&unit_file, unit).unwrap();
    systemctl("daemon-reload");

    let file = engine.file("a", r#""owner-at-runtime":"owned","on-change":{"restart":"qm-app.service"}"#);
    let plan = engine.declare("app", &file);
    engine.start_unprivileged();
    let set =
        |content: &[u8]| engine.write("app", plan, vec![engine.filled("a", content)]).programs[0].result;
    let condition = || engine.check("app")["ok"]["observed"]["units"]["qm-app.service"].clone();
    let invocation = || systemctl("show qm-app --value --property=InvocationID");

    assert_eq!(set(b"1"), Done);
    assert_eq!(condition(), "stopped");

    systemctl("start qm-app");
    assert_eq!(set(b"2"), Done);
    let restarted = invocation();
    assert_eq!(condition(), json!({"running": restarted}));

    // The restart is skipped, so the running process says nothing about the change.
    fs::write(&unit_file, format!("{unit}Environment=WORKERS=2\n")).unwrap();
    assert_eq!(set(b"3"), ProgramResult::Skipped);
    assert_eq!(invocation(), restarted);
    assert_eq!(
        condition(),
        json!({"unknown": "the unit file has changed, and only root may reload systemd"})
    );

    systemctl("daemon-reload");
    assert_eq!(set(b"4"), Done);
    let reloaded = invocation();
    assert_ne!(reloaded, restarted);
    assert_eq!(condition(), json!({"running": reloaded}));

    // After a crash it runs again, and only systemd's count of restarts shows what has happened.
    systemctl("kill qm-app --signal=KILL");
    eventually_blocking("systemd restarts it", || {
        invocation() != reloaded && systemctl("is-active qm-app") == "active"
    });
    assert!(condition()["died"].is_string(), "{}", condition());

    assert_eq!(set(b"5"), Done);
    assert_eq!(condition(), json!({"running": invocation()}));
}

/// The engine changes a drop-in of a unit with systemd's default limits.
fn change_a_unit(dir: &Path) {
    let (mut engine, units) = (Engine::new(), dir.join("config/systemd/user"));
    let (seen, drop_in) = (dir.join("seen"), "systemd/user/qm-app.service.d/a.conf");
    let unit = format!(
        "[Service]\nEnvironment=LIFE=1000\nExecStart=/bin/sh -c 'echo $$WORKERS > {}; sleep $$LIFE; exit 1'\n",
        seen.display()
    );
    fs::write(units.join("qm-app.service"), unit).unwrap();
    let folder = PathBuf::from(engine.path(drop_in)).with_file_name("");
    fs::create_dir_all(&folder).unwrap();
    std::os::unix::fs::symlink(folder, units.join("qm-app.service.d")).unwrap();
    systemctl("daemon-reload");
    let plan = engine.declare(
        "app",
        &engine.file(drop_in, r#""owner-at-runtime":"owned","on-change":{"restart":"qm-app.service"}"#),
    );
    engine.start();
    let set = |environment: &str| {
        let written = engine.write(
            "app",
            plan,
            vec![engine.filled(drop_in, format!("[Service]\nEnvironment={environment}\n").as_bytes())],
        );
        written.programs.iter().map(|program| program.result).collect::<Vec<_>>()
    };
    // Others use up the limit of five starts in ten seconds.
    for _ in 0..5 {
        systemctl("restart qm-app");
    }
    for workers in 1..=7 {
        assert_eq!(set(&format!("WORKERS={workers}")), [Done, Done], "{workers}");
        eventually_blocking("it runs with the new value", || {
            fs::read_to_string(&seen).unwrap_or_default().trim() == workers.to_string()
        });
        assert_eq!(systemctl("is-active qm-app"), "active");
    }
    let time_of = |event: &str| -> u64 {
        systemctl(&format!("show qm-app --value --property={event}TimestampMonotonic")).parse().unwrap()
    };
    // It fails at once, and stays failed in the report until a change cures it. The engine watches a unit for a
    // second, so repeat if systemd says that a busy machine let it live longer.
    let has_failed_at_once = (0..10).any(|_| {
        let results = set("LIFE=0");
        eventually_blocking("it has failed", || systemctl("is-active qm-app") == "failed");
        let lived = time_of("InactiveEnter") - time_of("ExecMainStart");
        let was_late = results == [Done, Done] && lived >= 1_000_000;
        assert!(was_late || results == [Done, Failed], "{results:?} after {lived} µs");
        assert_eq!(set("LIFE=0"), [Failed]);
        assert_eq!(set("LIFE=1000"), [Done, Done]);
        !was_late
    });
    assert!(has_failed_at_once);
    // It fails later.
    systemctl("kill qm-app --signal=KILL");
    eventually_blocking("it has failed", || systemctl("is-active qm-app") == "failed");
    assert_eq!(set("LIFE=1000"), [Failed]);
    assert_eq!((set("LIFE=999"), systemctl("is-active qm-app").as_str()), (vec![Done, Done], "active"));
}
