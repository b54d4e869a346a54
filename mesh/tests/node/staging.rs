//! What is staged without a rollout policy, and the first assignments and values that have nothing to go back
//! to. What has reached a machine is read from its files. The unit is a stand-in that can't start with `bad`.

mod moves;

use std::fs;
use std::process::Command;
use std::time::Duration;

use quartermaster_test_support::files::write_script;
use serde_json::{Value, json};

use crate::support::{Fleet, Program, Ready, Team, never};

const APPLY: &str = "apply site --wait";

/// Adds the content of `/etc/app` to `starts` at each start.
const SYSTEMCTL: &str = r#"cd "${0%/*}/.."
case $3 in
    show) printf '%s\n' LoadState=loaded "ActiveState=$(cat state)" "InvocationID=$(wc -l < starts)" Result=exit-code ;;
    restart | try-restart | start)
        echo $(cat root/etc/app) >> starts
        if grep -q bad root/etc/app; then echo failed; else echo active; fi > new
        mv new state
        grep -q active state ;;
esac"#;

/// Three machines in `@web`, on which `app.service` runs with the file `/etc/app` of its package.
struct ThreeMachines(Team);

impl ThreeMachines {
    const NAMES: [&str; 3] = ["web1", "web2", "web3"];

    async fn new() -> Self {
        let mut mesh = Self(Team::running("").await);
        for name in Self::NAMES {
            mesh.boot(name).await;
        }
        mesh
    }

    async fn boot(&mut self, name: &str) {
        let team = &mut self.0;
        team.write(&format!("{name}/root/etc/app"), "packaged");
        team.sh(&format!("cd {name}; mkdir bin commands; echo active > state; : > starts"));
        write_script(team.at(&format!("{name}/bin/systemctl")), SYSTEMCTL);
        team.write(&format!("{name}/token"), team.ok(&format!("invite {name}")).await);

        let mut command = Command::new("sh");
        let script = r#"PATH=$PWD/$1/bin:$PATH exec "$0" join --dir "$1" --run < "$1/token""#;
        command.args(["-c", script]).arg(&team.program).arg(name);
        team.programs.insert(name.to_owned(), Program::start(command, team.dir.path(), name));

        let is_online = |line: &str| line.contains(name) && line.contains("online");
        Fleet::until(true, async || team.ok("machine list").await.lines().any(is_online)).await;
    }

    fn module(&self, name: &str, template: &str, mut plan: Value) {
        plan["files"] = json!([{
            "path": format!("/etc/{name}"), "template": "t", "owner-at-runtime": "owned",
            "on-change": {"restart": "app.service"},
        }]);
        self.0.write(&format!("site/modules/{name}/module.json"), plan.to_string());
        self.0.write(&format!("site/modules/{name}/templates/t"), template);
    }

    fn assign(&self, machines: &str, module: &str) {
        self.0.write(
            "site/mesh.yaml",
            format!("groups: {{web: ['{machines}']}}\nassignments: {{'@web': [{module}]}}\n"),
        );
    }

    /// Gives all machines `app` with this title, without a rollout.
    async fn establish(&self, plan: Value, title: &str) {
        self.module("app", "${config:title}", plan);
        self.0.write_site("web[1-3]", title);
        self.0.ok("apply site --now").await;
        self.have([title; 3]).await;
        Fleet::until(vec!["applied".to_owned(); 3], async || self.0.states().await).await;
    }

    fn read(&self, path: &str) -> [String; 3] {
        Self::NAMES.map(|name| fs::read_to_string(self.0.at(&format!("{name}/{path}"))).unwrap_or_default())
    }

    async fn have(&self, contents: [&str; 3]) {
        Fleet::until(contents.map(str::to_owned), async || self.read("root/etc/app")).await;
    }

    /// The number of machines whose unit was ever started with a bad file.
    fn harmed(&self) -> usize {
        self.read("starts").iter().filter(|starts| starts.contains("bad")).count()
    }

    /// Runs a command that must be rolled back after one machine, and leave all with this file.
    async fn is_contained(&self, command: &str, content: &str) {
        self.0.fails(command, "rolled-back").await;
        assert_eq!(self.harmed(), 1, "{command}");
        self.have([content; 3]).await;
        Fleet::until(["active\n"; 3].map(str::to_owned), async || self.read("state")).await;
        self.0.sh("sed -i s/bad/past/ web?/starts");
    }
}

fn paced(min_healthy_time: &str) -> Value {
    json!({"rollout": {"max_parallel": 1, "min_healthy_time": min_healthy_time}})
}

#[tokio::test]
async fn action_is_staged_without_a_policy() {
    let mesh = ThreeMachines::new().await;
    mesh.establish(json!({}), "first").await;
    mesh.0.ok("export exported").await;
    assert!(!fs::read_to_string(mesh.0.at("exported/modules/app/module.json")).unwrap().contains("rollout"));

    mesh.0.write_site("web[1-3]", "bad");
    assert!(mesh.0.ok("diff site").await.contains("(3 machines, staged)"));
    mesh.is_contained(APPLY, "first").await;

    mesh.0.ok("config set @web app title second").await;
    mesh.have(["second", "first", "first"]).await;
    never(Duration::from_secs(3), || (mesh.read("root/etc/app")[1] != "first").then(String::new)).await;

    assert_eq!(mesh.0.ok("config set @web app title urgent --now").await, "updated 3 machines");
    mesh.have(["urgent"; 3]).await;
}

/// The manual recommends this before a module is removed, which is not staged.
#[tokio::test]
async fn removal_of_all_files_is_staged() {
    let mesh = ThreeMachines::new().await;
    mesh.0.sh("for file in web?/root/etc/app; do echo bad > $file; done");
    mesh.establish(json!({}), "first").await;

    mesh.0.write("site/modules/app/module.json", r#"{"files": []}"#);
    mesh.is_contained("apply site --restore --wait", "first").await;
}

#[tokio::test]
async fn secret_is_staged_without_a_policy() {
    let mesh = ThreeMachines::new().await;
    mesh.module("app", "${secret:key}", json!({"secrets": [{"name": "key"}]}));
    mesh.assign("web[1-3]", "app");
    mesh.0.write("key", "first");
    mesh.0.ok("apply site --now --wait --secret own/app/key=key").await;

    mesh.is_contained("vault set own/app/key --wait < bad", "first").await;
    mesh.0.ok("vault set own/app/key --now < urgent").await;
    mesh.have(["urgent"; 3]).await;
}

#[tokio::test]
async fn first_assignment_is_staged_and_rolled_back() {
    let mesh = ThreeMachines::new().await;
    mesh.module("app", "bad", json!({}));
    mesh.assign("web[1-3]", "app");

    assert_eq!(mesh.0.ok("diff site").await.matches("(3 machines, staged)").count(), 2);
    mesh.is_contained(APPLY, "packaged").await;
    assert!(mesh.0.ok("rollout status app").await.contains("2 untouched, 1 restored"));
    mesh.0.wait_for(Ready::Everything).await;
    mesh.0.fails(APPLY, "was rolled back before").await;

    // A correction replaces the rollout, and its rollback still removes the module.
    mesh.module("app", "slow", paced("1h"));
    assert!(mesh.0.ok("apply site").await.ends_with("--watch`"));
    mesh.have(["slow", "packaged", "packaged"]).await;
    Fleet::until(Some(0), async || mesh.0.run("status --fail-on any").await.code).await;
    mesh.module("app", "bad again", paced("0s"));
    mesh.is_contained(APPLY, "packaged").await;

    mesh.module("app", "good", paced("0s"));
    assert!(mesh.0.ok(APPLY).await.ends_with("done; 3 healthy"));
    mesh.0.ok("rollout undo app").await;
    mesh.have(["packaged"; 3]).await;
}

#[tokio::test]
async fn new_members_of_a_group_are_staged() {
    let mesh = ThreeMachines::new().await;
    mesh.module("app", "${config:title}", json!({}));
    mesh.0.write_site("spare", "bad");
    assert!(mesh.0.ok("apply site").await.ends_with("updated 1 machine"), "it has not joined");

    mesh.is_contained("group add web web[1-3] --wait", "packaged").await;
    // Nor does the rollback of a later change give them the module.
    mesh.0.ok("config set @web app title other --wait").await;
    mesh.0.ok("rollout undo app").await;
    mesh.0.fails("rollout status app --watch", "rolled-back").await;
    mesh.0.wait_for(Ready::Everything).await;
    assert_eq!(mesh.read("root/etc/app"), ["packaged"; 3]);
}

#[tokio::test]
async fn first_values_are_staged_and_rolled_back() {
    let mesh = ThreeMachines::new().await;
    mesh.module("app", "${config:title} ${secret:key}", json!({"secrets": [{"name": "key"}]}));
    mesh.assign("web[1-3]", "app");
    mesh.0.ok("apply site").await;
    assert!(mesh.0.ok("rollout status app --watch").await.ends_with("done; 3 unchecked"));

    let ran = mesh.0.run("config set @web app title good --wait").await;
    assert!(ran.code == Some(0) && ran.err.contains("stored, but not confirmed on 3 machines"), "{ran:?}");
    mesh.is_contained("vault set own/app/key --wait < bad", "packaged").await;
    assert!(!mesh.0.ok("vault list").await.contains("own/app/key"));

    mesh.0.ok("config unset @web app title --wait").await;
    mesh.0.ok("vault set own/app/key --wait < good").await;
    mesh.is_contained("config set @web app title bad --wait", "packaged").await;
}

#[tokio::test]
async fn failing_machine_does_not_fail_a_rollout() {
    let mesh = ThreeMachines::new().await;
    mesh.establish(paced("0s"), "first").await;
    mesh.0.fails("config set web1 app title bad --now --wait", "failed").await;

    mesh.module("app", "${config:title} again", paced("0s"));
    mesh.0.fails("apply site --no-prune --wait", "web1 is unchecked: it was already failing").await;
    assert_eq!(mesh.read("root/etc/app"), ["bad again", "first again", "first again"]);

    assert!(mesh.0.ok("config unset web1 app title --wait").await.ends_with("done; 1 healthy"));
}

#[tokio::test]
async fn joining_machine_gets_the_previous_revision() {
    let mut mesh = ThreeMachines::new().await;
    mesh.establish(paced("1h"), "first").await;
    mesh.0.write_site("web[1-4]", "second");
    mesh.0.ok("apply site").await;
    mesh.have(["second", "first", "first"]).await;

    // One was declared with the change, and the other is added to the group after it has joined the mesh.
    mesh.boot("web4").await;
    mesh.boot("web5").await;
    mesh.0.ok("group add web web5").await;
    for name in ["web4", "web5"] {
        let file = mesh.0.at(&format!("{name}/root/etc/app"));
        Fleet::until("first".to_owned(), async || fs::read_to_string(&file).unwrap()).await;
    }
}

#[tokio::test]
async fn replaced_module_keeps_its_files_until_the_turn() {
    let mesh = ThreeMachines::new().await;
    mesh.module("old", "old", json!({}));
    mesh.assign("web[1-3]", "old");
    mesh.0.ok("apply site --now --wait").await;

    mesh.module("app", "new", paced("1h"));
    mesh.assign("web[1-3]", "app");
    mesh.0.ok("apply site --prune").await;
    mesh.have(["new", "packaged", "packaged"]).await;
    Fleet::until(["", "old", "old"].map(str::to_owned), async || mesh.read("root/etc/old")).await;
    never(Duration::from_secs(1), || (mesh.read("root/etc/old")[1] != "old").then(String::new)).await;

    mesh.0.ok("rollout undo app").await;
    mesh.have(["packaged"; 3]).await;
    Fleet::until(["old"; 3].map(str::to_owned), async || mesh.read("root/etc/old")).await;
}

#[tokio::test]
async fn leftovers_need_a_decision() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;

    for (command, leftover) in [
        ("config set web1 app title own", "(web1 app title)"),
        ("group add extra web1", "(@extra)"),
        (
            "assign db1 app --module site/modules/app/module.json --templates site/modules/app/templates",
            "(db1 app)",
        ),
    ] {
        team.ok(command).await;
        team.fails("diff site --exit-code", "(only with --prune)").await;
        team.ok("diff site --exit-code --no-prune").await;

        team.write_site("web1", "second");
        team.fails("apply site", leftover).await;
        assert_eq!(team.ok("config get @web app title --raw").await, "first");

        team.ok("apply site --no-prune").await;
        team.fails("apply site", "remove them with --prune, or keep them with --no-prune").await;
        team.write_site("web1", "first");
        team.ok("apply site --prune").await;
        assert_eq!(team.ok("diff site --exit-code").await, "no changes");
    }
    assert_eq!(team.run("apply site --prune --no-prune").await.code, Some(2));
}
