//! Tests how the engine follows the jobs of a real systemd, and compares units with their state before a change.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, thread};

use quartermaster_common::clock::now;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::report::ProgramResult::{self, Done, Failed};
use quartermaster_test_support::date::clock_at;
use quartermaster_test_support::files::write_script;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::programs::{UNITS, beside_systemd, systemctl};
use crate::support::engine::{Engine, eventually_blocking};

const SLEEP: &str = "ExecStart=/bin/sleep 1000";
/// Exits at once if the module's file is bad.
const FRAGILE: &str = "ExecStart=/bin/sh -c '! grep -qs bad @a && exec sleep 1000'";
/// Fails while the file `away` exists.
const NEEDS_DATABASE: &str = "ExecStartPre=/bin/sh -c '[ ! -e @away ]'";

/// An engine with the module `app`, whose only file is `a`.
struct Host {
    engine: Engine,
    units: PathBuf,
    plan: Digest,
}

/// Runs a test beside its own systemd, with this `on-change` action.
fn with_host(action: &str, test: fn(Host)) {
    let Some(dir) = env::var_os(UNITS) else { return beside_systemd() };

    let mut engine = Engine::new();
    let plan = declare(&engine, action);
    engine.start();
    test(Host { engine, units: Path::new(&dir).join("config/systemd/user"), plan });
}

fn declare(engine: &Engine, action: &str) -> Digest {
    engine.declare("app", &engine.file("a", &format!(r#""owner-at-runtime":"owned","on-change":{action}"#)))
}

impl Host {
    /// `@` stands for the directory of the module's file.
    fn unit(&self, name: &str, lines: &[&str]) {
        let text = format!("[Unit]\n{}\n", lines.join("\n"));
        fs::write(self.units.join(name), text.replace('@', &self.engine.path(""))).unwrap();
        systemctl("daemon-reload");
    }

    fn set(&self, content: &str) -> Vec<ProgramResult> {
        let written = self.engine.write("app", self.plan, vec![self.engine.filled("a", content.as_bytes())]);
        assert_eq!(written.files[0].err, None);
        written.programs.iter().map(|program| program.result).collect()
    }

    /// Changes the file, and returns the result of the action, however long systemd takes.
    fn change(&self, content: &str) -> ProgramResult {
        let mut results = self.set(content);
        if results.is_empty() {
            eventually_blocking("the job has ended", || self.observed()["is_busy"] == false);
            results = self.set(content);
        }
        results.pop().unwrap_or(Done)
    }

    fn observed(&self) -> Value {
        self.engine.check("app")["ok"]["observed"].clone()
    }

    fn set_away(&self, is_away: bool) {
        let path = self.engine.path("away");
        if is_away { fs::write(path, "") } else { fs::remove_file(path) }.unwrap();
    }

    fn lines(&self, name: &str) -> usize {
        fs::read_to_string(self.engine.path(name)).unwrap_or_default().lines().count()
    }
}

/// Starts units with [`FRAGILE`], and waits until they have read the module's file.
fn start_fragile(units: &str) {
    systemctl(&format!("start {units}"));
    let sleeps = |unit| {
        let pid = systemctl(&format!("show {unit} --value --property=MainPID"));
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "sleep\n")
    };
    eventually_blocking("the units are up", || units.split(' ').all(sleeps));
}

fn states(units: &str) -> String {
    systemctl(&format!("is-active {units}")).replace('\n', " ")
}

#[test]
fn slow_job_is_followed_and_never_repeated_slow() {
    with_host(r#"{"restart":"app.service","start":true}"#, |mut host| {
        let start = "ExecStartPre=/bin/sh -c 'echo >> @starts; until [ -e @go ]; do sleep 0.2; done'";
        host.unit("app.service", &["[Service]", "TimeoutStartSec=infinity", start, SLEEP]);

        assert_eq!(host.set("one"), []);
        assert_eq!(host.observed()["job"], "app.service");
        assert_eq!(host.set("one"), []);

        host.engine.end(Signal::KILL);
        host.engine.start();
        eventually_blocking("the next engine follows the job", || host.observed()["job"] == "app.service");

        fs::write(host.engine.path("go"), "").unwrap();
        eventually_blocking("the job has ended", || host.observed()["is_notified"] == true);
        assert!(host.observed()["units"]["app.service"]["running"].is_string());
        assert_eq!(host.lines("starts"), 1);
    });
}

#[test]
fn failed_reload_fails_until_one_succeeds() {
    with_host(r#"{"reload":"ap.service"}"#, |mut host| {
        let reload = "ExecReload=/bin/sh -c 'echo >> @reloads; [ ! -e @fails ]'";
        host.unit("app.service", &["[Service]", SLEEP, reload]);
        systemctl("start app");

        // Correcting the unit's name is enough to notify it of the unchanged file.
        assert_eq!(host.change("one"), Failed);
        host.plan = declare(&host.engine, r#"{"reload":"app.service"}"#);
        assert_eq!((host.change("one"), host.lines("reloads")), (Done, 1));

        fs::write(host.engine.path("fails"), "").unwrap();
        assert_eq!((host.change("two"), states("app").as_str()), (Failed, "active"));
        assert_eq!((host.set("two"), host.lines("reloads")), (vec![Failed], 2));
        assert!(host.observed()["units"]["app.service"]["died"].is_string());

        fs::remove_file(host.engine.path("fails")).unwrap();
        systemctl("reload app");
        assert_eq!((host.set("two"), host.lines("reloads")), (vec![Done], 3));
    });
}

#[test]
fn only_units_that_the_action_took_down_are_started() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        host.unit(
            "migrate.service",
            &["[Service]", "Type=oneshot", "ExecStart=/bin/sh -c '! grep -qs bad @a'"],
        );
        host.unit("app.service", &["Requires=migrate.service", "After=migrate.service", "[Service]", SLEEP]);
        for name in ["web.service", "spare.service"] {
            host.unit(name, &["Requires=app.service", "After=app.service", "[Service]", SLEEP]);
        }
        systemctl("start app web spare");
        assert_eq!(host.change("one"), Done);
        systemctl("stop spare");

        assert_eq!(host.change("bad"), Failed);
        assert_eq!(states("app web spare"), "inactive inactive inactive");
        assert!(host.observed()["related"]["web.service"]["died"].is_string(), "{}", host.observed());

        assert_eq!(host.change("one"), Done);
        assert_eq!(states("app web spare"), "active active inactive");

        systemctl("stop app");
        assert_eq!(host.change("two"), Done);
        assert_eq!(states("app web spare"), "inactive inactive inactive");
    });
}

#[test]
fn unit_that_a_crash_has_stopped_is_started() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        host.unit("app.service", &["[Service]", SLEEP]);
        for name in ["web.service", "spare.service"] {
            host.unit(name, &["BindsTo=app.service", "After=app.service", "[Service]", SLEEP]);
        }
        host.unit("all.target", &["Wants=web.service spare.service"]);
        systemctl("start all.target");
        assert_eq!(host.change("one"), Done);

        systemctl("stop spare");
        systemctl("kill app --signal=KILL");
        eventually_blocking("systemd stops the other", || states("app web") == "failed inactive");

        assert_eq!(host.change("two"), Done);
        assert_eq!(states("app web spare"), "active active inactive");
    });
}

#[test]
fn unit_that_loses_its_processes_has_died() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        let daemon = "ExecStart=/bin/sh -c 'grep -qs bad @a || { sleep 1000 & }'";
        host.unit(
            "app.service",
            &["[Service]", "Type=forking", "GuessMainPID=no", "RemainAfterExit=yes", daemon],
        );
        systemctl("start app");

        assert_eq!((host.change("bad"), states("app").as_str()), (Failed, "active"));
        assert_eq!(host.change("good"), Done);
        assert!(host.observed()["units"]["app.service"]["running"].is_string(), "{}", host.observed());
    });
}

#[test]
fn unit_behind_its_timer_is_at_rest() {
    with_host(r#"{"restart":"backup.service"}"#, |host| {
        host.unit("backup.service", &["[Service]", "Type=oneshot", "ExecStart=/bin/true"]);
        host.unit("backup.timer", &["[Timer]", "OnActiveSec=1d"]);
        systemctl("start backup.timer");

        assert_eq!(host.change("one"), Done);
        assert_eq!(host.observed()["units"], json!({"backup.service": "finished"}));
        systemctl("stop backup.timer");
        assert_eq!(host.observed()["units"], json!({"backup.service": "stopped"}));
    });
}

#[test]
fn crash_loop_at_the_start_limit_is_repaired() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        // The limit is the default one, except that it doesn't pass by itself on a slow machine.
        let limit = "StartLimitIntervalSec=1h";
        host.unit("app.service", &[limit, "[Service]", FRAGILE, "Restart=on-failure"]);
        host.unit("web.service", &[limit, "PartOf=app.service", "[Service]", FRAGILE, "Restart=on-failure"]);
        start_fragile("app web");

        assert_eq!(host.change("bad"), Failed);
        eventually_blocking("systemd gives up", || states("app web") == "failed failed");
        assert_eq!(systemctl("show app --value --property=Result"), "exit-code");

        assert_eq!((host.change("good"), states("app web").as_str()), (Done, "active active"));
    });
}

#[test]
fn crash_loop_that_outlasts_the_action_is_repaired() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        host.unit("app.service", &["[Service]", SLEEP]);
        // Each run begins with a delay, so the loop ends seconds after the action.
        let late = "ExecStart=/bin/sh -c 'grep -qs bad @a && sleep 1.5 && exit 1; exec sleep 1000'";
        let limit = "StartLimitIntervalSec=1h\nStartLimitBurst=3";
        host.unit("web.service", &[limit, "PartOf=app.service", "[Service]", late, "Restart=on-failure"]);
        start_fragile("app web");

        host.change("bad");
        eventually_blocking("systemd gives up", || states("app web") == "active failed");

        assert_eq!((host.change("good"), states("app web").as_str()), (Done, "active active"));
    });
}

#[test]
fn required_unit_at_its_start_limit_is_reset() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        let job = "ExecStart=/bin/sh -c '! grep -qs bad @a'";
        host.unit("migrate.service", &["StartLimitIntervalSec=1h", "[Service]", "Type=oneshot", job]);
        host.unit("app.service", &["Requires=migrate.service", "After=migrate.service", "[Service]", SLEEP]);
        systemctl("start app");

        assert_eq!(host.change("bad"), Failed);
        for _ in 0..5 {
            systemctl("start app");
        }
        assert_eq!((host.change("good"), states("app").as_str()), (Done, "active"));
    });
}

#[test]
fn empty_lines_in_a_command_are_read() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        let command = r#"ExecStart=/bin/sh -c ': "a\n\nActiveState=failed\n\n"; exec sleep 1000'"#;
        host.unit("app.service", &["[Service]", command]);
        host.unit("web.service", &["Requires=app.service", "[Service]", command]);
        systemctl("start app web");
        let before = systemctl("show app --value --property=InvocationID");

        assert_eq!(host.change("one"), Done);
        assert_ne!(systemctl("show app --value --property=InvocationID"), before);
        assert!(host.observed()["related"]["web.service"]["running"].is_string(), "{}", host.observed());
    });
}

#[test]
fn failed_start_is_retried_by_the_next_engine_slow() {
    with_host(r#"{"restart":"app.service"}"#, |mut host| {
        host.unit(
            "app.service",
            &["[Service]", "ExecStartPre=/bin/sh -c 'echo >> @starts'", NEEDS_DATABASE, SLEEP],
        );
        host.unit("web.service", &["Requires=app.service", "After=app.service", "[Service]", SLEEP]);
        systemctl("start app web");

        host.set_away(true);
        assert_eq!(host.change("one"), Failed);
        eventually_blocking("the first retry", || host.lines("starts") == 3 && states("app") == "failed");

        host.engine.end(Signal::KILL);
        host.set_away(false);
        host.engine.start();
        eventually_blocking("both run", || states("app web") == "active active");
        eventually_blocking("the action is done", || host.observed()["is_notified"] == true);
        assert_eq!(host.lines("starts"), 4);
    });
}

#[test]
fn unit_that_dies_soon_after_its_start_is_retried_slow() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        let command = "ExecStart=/bin/sh -c '[ -e @away ] || exec sleep 1000; sleep 3; exit 1'";
        host.unit("app.service", &["[Service]", command]);
        systemctl("start app");

        host.set_away(true);
        host.change("one");
        eventually_blocking("it has died", || states("app") == "failed");
        host.set_away(false);
        eventually_blocking("it runs", || states("app") == "active");
    });
}

#[test]
fn operators_and_oneshot_units_get_no_retry_slow() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        host.unit("app.service", &["[Service]", SLEEP]);
        let part = |name: &str, more: &[&str]| {
            host.unit(&format!("{name}.service"), &[&["PartOf=app.service", "[Service]"], more].concat());
        };
        // `retried` comes last in the engine's order, so the others have had their chance when it runs.
        for name in ["masked", "reset", "retried"] {
            part(name, &[NEEDS_DATABASE, SLEEP]);
        }
        part("once", &["Type=oneshot", "RemainAfterExit=yes", NEEDS_DATABASE, "ExecStart=/bin/true"]);
        part("halted", &[NEEDS_DATABASE, SLEEP, "Restart=on-failure", "RestartSec=1h"]);
        part("killed", &[SLEEP]);
        systemctl("start app masked reset retried once halted killed");

        host.set_away(true);
        assert_eq!(host.change("one"), Failed);
        systemctl("reset-failed reset");
        systemctl("stop halted");
        systemctl("kill killed --signal=KILL");
        fs::remove_file(host.units.join("masked.service")).unwrap();
        systemctl("mask masked");
        host.set_away(false);

        eventually_blocking("one is retried", || states("retried") == "active");
        assert_eq!(states("masked reset once halted killed"), "failed inactive failed inactive failed");
    });
}

#[test]
fn start_that_an_operator_has_cancelled_is_not_retried_slow() {
    with_host(r#"{"restart":"app.service"}"#, |host| {
        let start = "ExecStartPre=/bin/sh -c 'echo >> @starts; [ ! -e @away ] || exec sleep 1000'";
        host.unit("app.service", &["[Service]", start, SLEEP]);
        systemctl("start app");

        host.set_away(true);
        assert_eq!(host.set("one"), []);
        systemctl("stop app");
        // Nothing shows that the engine has decided against a retry, which would be due after ten seconds.
        thread::sleep(Duration::from_secs(25));
        assert_eq!(host.lines("starts"), 2);
    });
}

#[test]
fn retries_end_after_15_minutes_slow() {
    with_host(r#"{"restart":"app.service"}"#, |mut host| {
        host.unit(
            "app.service",
            &["[Service]", "ExecStartPre=/bin/sh -c 'echo >> @starts'", NEEDS_DATABASE, SLEEP],
        );
        systemctl("start app");
        host.set_away(true);
        assert_eq!(host.change("one"), Failed);
        let failed_at = now().seconds();

        for minutes in [14, 16] {
            host.engine.end(Signal::KILL);
            host.engine.start_with_library(&clock_at(&host.engine.folder, failed_at + minutes * 60));
            // A retry that is due happens at the start.
            thread::sleep(Duration::from_secs(5));
            eventually_blocking("one retry", || {
                host.lines("starts") == 3 && host.observed()["is_busy"] == false
            });
        }
    });
}

/// Declares a module whose command counts its runs and then does this.
fn with_command(script: &str) -> Host {
    let mut engine = Engine::new();
    let command = engine.at("commands/run");
    write_script(&command, &format!("echo >> {}; {script}", engine.path("runs")));
    let plan = declare(&engine, &json!({"command": [command]}).to_string());
    engine.start();
    Host { engine, units: PathBuf::new(), plan }
}

#[test]
fn interrupted_command_is_repeated_once() {
    let mut host = with_command("exec /bin/sleep 20");

    for (change, content) in [b"one", b"two"].into_iter().enumerate() {
        let _request = host.engine.send("app", host.plan, vec![host.engine.filled("a", content)]);
        for run in [1, 2] {
            eventually_blocking("the command runs", || host.lines("runs") == 2 * change + run);
            host.engine.end(Signal::KILL);
            host.engine.start();
        }
        eventually_blocking("it counts as done", || host.observed()["is_notified"] == true);
        assert_eq!(host.lines("runs"), 2 * change + 2);
    }
}

#[test]
fn failed_command_never_counts_as_done() {
    let mut host = with_command("exit 1");
    assert_eq!(host.change("one"), Failed);

    for _ in 0..3 {
        host.engine.end(Signal::KILL);
        host.engine.start();
        assert_eq!(host.set("one"), [Failed]);
    }
}
