//! What counts as healthy in rollouts, `--wait` and `status`. The unit is a stand-in that only dies or stops
//! when the test says so; `tests/system/packaging/services.sh` has the real systemd.

use std::fs;
use std::process::Command;

use quartermaster_test_support::files::write_script;
use serde_json::{Value, json};

use crate::support::{Fleet, Program, Team};

const APPLY: &str = "apply site --wait";

/// Has the state of `app.service` in the file `state`, and a line for each start in `starts`. A start lasts
/// while the file `hold` exists. While `mute` exists, each call fails.
const SYSTEMCTL: &str = r#"cd "${0%/*}/.."
[ ! -e mute ] || exit 1
state=$(cat state)
case $3:$state in
    show:*) printf '%s\n' LoadState=loaded "ActiveState=$state" "InvocationID=$(wc -l < starts)" Result=exit-code ;;
    restart:* | try-restart:active) echo >> starts; while [ -e hold ]; do sleep 0.2; done; echo active > new; mv new state ;;
esac"#;

/// Restarts `app.service` once `/etc/certs` has changed, and lets two checks find it stopped.
const BOUNCE: &str = r#"cd "${0%/*}/.."
grep -q two root/etc/certs || exit 0
echo inactive > bounced; mv bounced state
enough=$(($(wc -l < checks) + 2))
while [ "$(wc -l < checks)" -lt $enough ]; do sleep 0.1; done
bin/systemctl --user --no-ask-password restart"#;

/// A mesh with the machine `web1`, on which `app.service` runs.
struct ServiceMesh(Team);

impl ServiceMesh {
    async fn new() -> Self {
        let mut mesh = Self(Team::running("").await);
        mesh.0.sh("mkdir -p web1/bin web1/commands web1/root/etc; echo active > web1/state; : > web1/starts");
        write_script(mesh.0.at("web1/bin/systemctl"), SYSTEMCTL);
        let check = r#"cd "${0%/*}/.."; echo >> checks; ! grep -r bad root/etc >&2"#;
        write_script(mesh.0.at("web1/commands/healthy"), check);

        let token = mesh.0.ok("invite web1").await;
        mesh.0.ok(&format!("join --dir web1 < {token}")).await;
        mesh.0.write("token", token);
        mesh.restart_machine();
        mesh
    }

    fn restart_machine(&mut self) {
        self.0.kill("web1");
        let mut command = Command::new("sh");
        let script = r#"PATH=$PWD/web1/bin:$PATH exec "$0" join --dir web1 --run < token"#;
        command.args(["-c", script]).arg(&self.0.program);
        self.0.programs.insert("web1".to_owned(), Program::start(command, self.0.dir.path(), "web1"));
    }

    /// Writes a module whose only file has its value `word`.
    fn module(&self, name: &str, on_change: &Value, rollout: &Value) {
        let file = json!({
            "path": format!("/etc/{name}"), "template": "t", "owner-at-runtime": "owned", "on-change": on_change,
        });
        self.plan(name, &json!({"files": [file], "rollout": rollout}), "${config:word}");
    }

    fn plan(&self, name: &str, plan: &Value, template: &str) {
        self.0.write(&format!("site/modules/{name}/module.json"), plan.to_string());
        self.0.write(&format!("site/modules/{name}/templates/t"), template);
    }

    /// Assigns these modules, each with its value `word`.
    fn declare(&self, words: &[(&str, &str)]) {
        let modules: Vec<_> = words.iter().map(|(module, _)| module).collect();
        let set = words.iter().filter(|(_, word)| !word.is_empty());
        let values: Value = set.map(|(module, word)| (*module, json!({"word": word}))).collect();
        let mesh = json!({"assignments": {"web1": modules}, "values": {"web1": values}});
        self.0.write("site/mesh.yaml", mesh.to_string());
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.at(&format!("web1/{path}"))).unwrap_or_default()
    }

    fn set_unit(&self, state: &str) {
        self.0.sh(&format!("echo {state} > web1/set; mv web1/set web1/state"));
    }

    /// Waits until the check has run a few more times, or the rollout is over.
    async fn watched(&self) {
        let before = self.read("checks").len();
        let is_over = async || self.0.json("rollout status app").await["state"] != "running";
        Fleet::until(true, async || self.read("checks").len() >= before + 4 || is_over().await).await;
    }

    async fn has_state(&self, state: &str) {
        Fleet::until(vec![state.to_owned()], async || self.0.states().await).await;
    }
}

fn restart() -> Value {
    json!({"restart": "app.service"})
}

fn policy(min_healthy_time: &str) -> Value {
    json!({"min_healthy_time": min_healthy_time, "check": ["healthy"]})
}

#[tokio::test]
async fn dead_unit_fails_until_a_change_starts_it_slow() {
    let mut mesh = ServiceMesh::new().await;
    mesh.module("app", &restart(), &policy("200ms"));
    mesh.declare(&[("app", "one")]);
    mesh.0.ok(APPLY).await;

    // It dies in a rollout, after the engine has seen it run.
    mesh.module("app", &restart(), &policy("1h"));
    mesh.declare(&[("app", "two")]);
    let rollout = mesh.0.run(APPLY);
    Fleet::until(2, async || mesh.read("starts").len()).await;
    mesh.watched().await;
    mesh.set_unit("failed");

    let ran = rollout.await;
    assert!(ran.code == Some(1) && ran.out.contains("rolled-back; 1 restored"), "{ran:?}");
    assert_eq!((mesh.read("root/etc/app"), mesh.read("state")), ("one".to_owned(), "active\n".to_owned()));

    // `--wait` doesn't rely on the last observation.
    mesh.module("app", &restart(), &policy("200ms"));
    mesh.declare(&[("app", "one")]);
    mesh.set_unit("failed");
    mesh.0.fails("apply site --wait --timeout 1s", "web1 app: failed").await;

    mesh.restart_machine();
    mesh.has_state("failed").await;
    mesh.0.fails("status --fail-on failed", "systemctl status app.service").await;
    assert!(mesh.0.ok("config set web1 app word three --wait").await.ends_with("done; 1 healthy"));
    assert_eq!(mesh.read("state"), "active\n");
}

#[tokio::test]
async fn stopped_unit_stays_stopped_and_is_unchecked() {
    let mesh = ServiceMesh::new().await;
    mesh.module("app", &restart(), &policy("200ms"));
    mesh.declare(&[("app", "one")]);
    mesh.0.ok(APPLY).await;
    mesh.set_unit("inactive");

    let said = "done; 1 unchecked\n  web1 is unchecked: app.service is not running";
    let ran = mesh.0.run("config set web1 app word two --wait").await;
    assert!(ran.code == Some(0) && ran.out.contains(said), "{ran:?}");
    assert_eq!(mesh.0.json("rollout status app").await["unchecked"]["web1"], "app.service is not running");
    mesh.0.fails("status --fail-on unchecked", "app.service is not running").await;
    mesh.0.ok("status --fail-on any").await;
    mesh.0.fails("config set web1 app word strict --wait --fail-on-unchecked", said).await;

    mesh.0
        .fails("config set web1 app word now --now --wait --fail-on-unchecked", "web1 app: unchecked")
        .await;
    mesh.declare(&[("app", "three")]);
    for command in ["config set web1 app word three --now --wait", APPLY] {
        let ran = mesh.0.run(command).await;
        assert!(ran.code == Some(0) && ran.err.contains("warning: web1 app: unchecked"), "{ran:?}");
    }
    mesh.0.fails("apply site --wait --fail-on-unchecked", "web1 app: unchecked").await;
    assert_eq!(
        (mesh.read("root/etc/app"), mesh.read("state")),
        ("three".to_owned(), "inactive\n".to_owned())
    );

    mesh.set_unit("active");
    mesh.declare(&[("app", "three")]);
    mesh.0.ok(APPLY).await;
    mesh.0.ok("status --fail-on unchecked").await;
}

#[tokio::test]
async fn rollout_waits_for_systemd_slow() {
    let mesh = ServiceMesh::new().await;
    mesh.module("app", &restart(), &policy("200ms"));
    mesh.declare(&[("app", "one")]);
    mesh.0.ok(APPLY).await;

    mesh.0.write("web1/hold", "");
    mesh.0.ok("config set web1 app word two").await;
    let job = "waiting for systemd to finish the job of app.service";
    Fleet::until(json!(job), async || mesh.0.json("rollout status app").await["jobs"]["web1"].clone()).await;
    assert!(mesh.0.ok("rollout status app").await.ends_with(&format!("web1: {job}")));

    // A machine that is being updated finishes during a pause.
    mesh.0.ok("rollout pause app").await;
    mesh.0.sh("rm web1/hold");
    let machines = async || mesh.0.json("rollout status app").await["machines"].clone();
    Fleet::until(json!({"healthy": ["web1"]}), machines).await;
    mesh.0.ok("rollout resume app").await;
    assert!(mesh.0.ok("rollout status app --watch").await.ends_with("done; 1 healthy"));
    assert_eq!(mesh.read("starts").len(), 2);

    // The action waits until `systemctl show` works again, and nothing is rolled back.
    mesh.0.write("web1/mute", "");
    let rollout = mesh.0.run("config set web1 app word three --wait");
    Fleet::until(true, async || mesh.0.ok("report web1 app --json").await.contains("will be retried")).await;
    mesh.0.sh("rm web1/mute");
    let ran = rollout.await;
    assert!(ran.code == Some(0) && ran.out.contains("done; 1 healthy"), "{ran:?}");
    assert_eq!(mesh.read("starts").len(), 3);
}

#[tokio::test]
async fn failed_action_ends_the_wait() {
    let mesh = ServiceMesh::new().await;
    write_script(mesh.0.at("web1/commands/reload"), "exit 3");
    let reload = fs::canonicalize(mesh.0.at("web1/commands/reload")).unwrap();
    mesh.module("app", &json!({"command": [reload]}), &policy("200ms"));
    mesh.declare(&[("app", "one")]);
    mesh.0
        .fails(
            "apply site --now --wait --timeout 1h",
            "the files were written, but the change is not healthy",
        )
        .await;
}

#[tokio::test]
async fn check_that_failed_before_is_not_blamed() {
    let mesh = ServiceMesh::new().await;
    write_script(mesh.0.at("web1/commands/backend"), r#"[ ! -e "${0%/*}/../down" ]"#);
    mesh.module("blog", &restart(), &policy("200ms"));
    mesh.module("shop", &restart(), &json!({"min_healthy_time": "200ms", "check": ["backend"]}));
    mesh.declare(&[("blog", "one"), ("shop", "one")]);
    mesh.0.ok(APPLY).await;

    mesh.0.write("web1/down", "");
    assert!(mesh.0.ok("config set web1 blog word two --wait").await.ends_with("done; 1 healthy"));
    mesh.0.ok("config set web1 blog word three --now --wait").await;
}

#[tokio::test]
async fn unstaged_assignment_is_checked_and_names_its_undo() {
    let mesh = ServiceMesh::new().await;
    mesh.0.write("web1/root/etc/app", "original");
    mesh.module("app", &Value::Null, &policy("200ms"));
    mesh.declare(&[("app", "bad")]);

    let ran = mesh.0.run("apply site --now --wait").await;
    assert!(ran.code == Some(1) && ran.err.contains("web1 app: failed: the health check failed"), "{ran:?}");
    mesh.0.fails("status --fail-on failed", "the health check failed").await;

    let (_, named) = ran.err.split_once("run `quartermaster-mesh ").unwrap();
    mesh.0.ok(&format!("{} --wait", named.split_once('`').unwrap().0)).await;
    assert_eq!(mesh.read("root/etc/app"), "original");
}

#[tokio::test]
async fn restart_for_another_module_is_no_crash_slow() {
    let mesh = ServiceMesh::new().await;
    mesh.module("app", &restart(), &policy("200ms"));
    mesh.module("logs", &restart(), &json!({"min_healthy_time": "200ms"}));
    write_script(mesh.0.at("web1/commands/bounce"), BOUNCE);
    let bounce = fs::canonicalize(mesh.0.at("web1/commands/bounce")).unwrap();
    mesh.module("certs", &json!({"command": [bounce]}), &json!({"min_healthy_time": "200ms"}));
    mesh.declare(&[("app", "one"), ("certs", "one"), ("logs", "one")]);
    mesh.0.ok(APPLY).await;

    // The check of `app` tests the unit, whichever module has changed it.
    mesh.0.fails("config set web1 logs word bad --wait", "the health check failed: app").await;

    mesh.module("app", &restart(), &policy("1h"));
    mesh.declare(&[("app", "two"), ("certs", "one"), ("logs", "one")]);
    mesh.0.ok("apply site").await;
    Fleet::until("two".to_owned(), async || mesh.read("root/etc/app")).await;
    mesh.watched().await;

    for module in ["logs", "certs"] {
        let starts = mesh.read("starts").len();
        mesh.0.ok(&format!("config set web1 {module} word two --wait")).await;
        assert_eq!(mesh.read("starts").len(), starts + 1, "{module}");

        mesh.watched().await;
        let machines = &mesh.0.json("rollout status app").await["machines"];
        assert_eq!(*machines, json!({"changing": ["web1"]}), "{module}");
    }

    mesh.0.sh("echo >> web1/starts");
    mesh.0.fails("rollout status app --watch", "app.service was restarted").await;
}

#[tokio::test]
async fn item_is_unchecked_while_its_collector_waits() {
    let mesh = ServiceMesh::new().await;
    let collector = json!({
        "collections": [{"collection": "rules", "comment": "#"}],
        "files": [{"path": "/etc/rules", "template": "t", "owner-at-runtime": "owned"}],
    });
    let items = json!([{"collection": "rules", "template": "t"}]);
    let contributor = json!({"items": items, "rollout": {"min_healthy_time": "200ms"}});
    mesh.plan("firewall", &collector, "${config:word}\n${collected:rules}");
    mesh.plan("app", &contributor, "allow ${config:word}");
    mesh.declare(&[("app", "one"), ("firewall", "one")]);
    mesh.0.ok(APPLY).await;

    // A value of the changed module itself may still be set by the next command.
    mesh.0.ok("config unset web1 firewall word --wait").await;
    let said =
        "web1 is unchecked: firewall, which collects an item from this module: it waits for config word";
    mesh.0.fails("config set web1 app word two --wait", said).await;
    mesh.0.fails("config set web1 app word three --now --wait", "web1 firewall: waiting").await;
}
