//! Tests how the engine follows the jobs of a real systemd, and compares units with their state before a change.

use std::path::{Path, PathBuf};
use std::{env, fs};

use quartermaster_mesh::wire::plan::Digest;
use quartermaster_mesh::wire::report::ProgramResult::{self, Done, Failed};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::engine::{Engine, eventually_blocking};
use crate::t45_programs::{UNITS, beside_systemd, systemctl};

const SLEEP: &str = "ExecStart=/bin/sleep 1000";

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
        let text = format!("[Unit]\nStartLimitIntervalSec=0\n{}\n", lines.join("\n"));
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

    fn lines(&self, name: &str) -> usize {
        fs::read_to_string(self.engine.path(name)).unwrap_or_default().lines().count()
    }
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
