//! Upgrades a running mesh from the binary of the last release, one process at a time.

use std::path::PathBuf;
use std::process::Command;

use quartermaster_mesh_proto::version::{ProgramVersion, Release};
use quartermaster_test_support::files::write_program;
use quartermaster_test_support::{repository, require};
use rustix::process::geteuid;
use serde_json::json;

use crate::support::{Fleet, Ready, Team, file_of};

const LAST_RELEASE: &str = "b3269a25";
const OLD: &str = "0.6.0";
const NEW: &str = env!("CARGO_PKG_VERSION");
const MACHINES: [&str; 2] = ["web1", "web2"];

/// Each process, and the versions that `serve`, the vault, web1 and web2 have after its upgrade. The standby
/// `serve` comes last of the two, and the machines upgrade their processes in opposite orders.
const STAGES: [(&str, [&str; 4]); 7] = [
    ("serve leader", [OLD, OLD, OLD, OLD]),
    ("serve standby", [NEW, OLD, OLD, OLD]),
    ("vault", [NEW, NEW, OLD, OLD]),
    ("engine web1", [NEW, NEW, OLD, OLD]),
    ("node web2", [NEW, NEW, OLD, OLD]),
    ("node web1", [NEW, NEW, NEW, OLD]),
    ("engine web2", [NEW, NEW, NEW, NEW]),
];

pub fn last_release() -> PathBuf {
    let mut command = Command::new(repository().join("tools/get-release"));
    require::success(LAST_RELEASE, command.args([LAST_RELEASE, "quartermaster-mesh"])).into()
}

/// Starts a process such as `engine web1` with the team's present binary, in place of the running one.
async fn start(team: &mut Team, process: &str) {
    let (verb, name) = process.split_once(' ').unwrap_or((process, ""));
    let line = match verb {
        "serve" => format!("serve --state-dir {name}"),
        "vault" => "vault".to_owned(),
        _ => machine_command(team, verb, name),
    };

    if let Some(running) = team.programs.remove(process) {
        running.stop().await;
    }
    team.start(process, &line);
}

fn machine_command(team: &Team, verb: &str, name: &str) -> String {
    let settings = std::fs::read_to_string(team.at(name).join("mesh.env")).unwrap();
    let pin = settings.lines().find_map(|line| line.strip_prefix("PIN=")).unwrap();
    let common = format!("{verb} --node {name} --socket {name}.sock --server {} --pin {pin}", team.servers());
    if verb == "node" {
        return format!("{common} --allow-root --state-dir {name}/client --creds {name}/provisioner-broker");
    }

    let (root, commands) = (team.at(name).join("root"), team.at("commands"));
    std::fs::create_dir_all(&root).unwrap();
    let (root, commands, user) = (root.display(), commands.display(), geteuid().as_raw());
    format!(
        "{common} --state-dir {name}/engine --creds {name}/engine.creds --root {root} --prefix {root} \
         --commands {commands} --client {user}"
    )
}

/// Rolls out a new value and a new secret, and expects both machines to pass their health check.
async fn deliver(team: &Team, word: &str) {
    team.wait_for(Ready::Everything).await;
    team.write_site("web[1-2]", word);
    team.write("secret", word);
    team.ok("apply site --secret own/app/key=secret").await;
    team.ok("rollout status app --watch").await;

    let rollout = team.json("rollout status app").await;
    assert_eq!(rollout["machines"]["healthy"], json!(MACHINES), "{word}: {rollout}");
    assert_eq!(MACHINES.map(|name| file_of(&team.at(name))), [(); 2].map(|()| format!("{word} {word}")));
}

async fn expect_versions(team: &Team, expected: [&str; 4]) {
    let connections = team.broker().service().connect(false).await.unwrap();
    let expected = expected.map(|version| Some(version.parse::<ProgramVersion>().unwrap()));

    let releases = connections.machine_releases(&MACHINES.map(str::to_owned).into()).await.unwrap();
    let [web1, web2] = MACHINES.map(|name| match releases.get(name) {
        Some(Release::Supported(version)) => Some(*version),
        _ => None,
    });
    let serve = connections.oldest_serve_version().await.unwrap();
    assert_eq!([serve, connections.vault_version().await, web1, web2], expected);
}

#[tokio::test]
#[ignore = "long"]
async fn default_policy_is_refused_until_serve_and_vault_are_upgraded() {
    let mut team = Team::empty(1);
    let new = std::mem::replace(&mut team.program, last_release());
    team.ok(&format!("init --broker {}", team.servers())).await;
    team.start_brokers();
    start(&mut team, "serve leader").await;
    start(&mut team, "vault").await;
    team.wait_for(Ready::Vault).await;

    let secret = json!({"name": "key", "path": "/etc/key", "on-change": {"reload": "app.service"}});
    team.write("site/modules/app/module.json", json!({"secrets": [secret]}).to_string());
    team.write("site/modules/app/templates/unused", "");
    team.write_site("web1", "first");
    team.ok("apply site").await;

    team.program = new;
    team.write_site("web1", "second");
    for command in ["apply site", "config set @web app title second", "vault set own/app/key < word"] {
        team.fails(command, "an instance of `serve` runs 0.6.0").await;
    }
    assert_eq!(team.ok("config get @web app title --raw").await, "first");
    team.ok("config set @web app title urgent --now").await;
    team.ok("vault set own/app/key --now < urgent").await;

    start(&mut team, "serve leader").await;
    team.ok("apply site --wait").await;
    team.fails("vault set own/app/key < word", "the vault runs 0.6.0").await;
}

#[tokio::test]
#[ignore = "long"]
async fn mesh_delivers_changes_throughout_its_upgrade() {
    let mut team = Team::empty(1);
    let old = last_release();
    let new = std::mem::replace(&mut team.program, old.clone());

    team.ok(&format!("init --broker {}", team.servers())).await;
    team.start_brokers();
    start(&mut team, "serve leader").await;
    team.logged("serve leader", "is now the leader").await;
    start(&mut team, "serve standby").await;
    start(&mut team, "vault").await;
    team.wait_for(Ready::Vault).await;

    team.sh("mkdir commands");
    write_program(team.at("commands/app-healthy"), "#!/bin/sh\n");
    team.write_app("site", "${config:title} ${secret:key}", json!({"min_healthy_time": "0s"}));
    team.write_site("web[1-2]", "first");
    team.write("secret", "first");
    team.ok("apply site --secret own/app/key=secret").await;
    for name in MACHINES {
        team.ok(&format!("join --dir {name} < {}", team.ok(&format!("invite {name}")).await)).await;
        start(&mut team, &format!("engine {name}")).await;
        start(&mut team, &format!("node {name}")).await;
        Fleet::until("first first".to_owned(), async || file_of(&team.at(name))).await;
    }
    expect_versions(&team, [OLD; 4]).await;

    for (process, versions) in STAGES {
        team.program.clone_from(&new);
        start(&mut team, process).await;
        team.program.clone_from(&old);
        deliver(&team, &process.replace(' ', "-")).await;
        expect_versions(&team, versions).await;

        team.program.clone_from(&new);
        let [_, _, machines @ ..] = versions;
        let too_old: Vec<_> = MACHINES
            .iter()
            .zip(machines)
            .filter(|(_, version)| *version == OLD)
            .map(|(name, _)| name)
            .collect();
        let expected =
            if too_old.is_empty() { json!([]) } else { json!([{"machines": too_old, "state": "too-old"}]) };
        assert_eq!(team.json("diff site --live").await["live"]["unanswered"], expected, "{process}");
    }

    team.program = new;
    deliver(&team, "command").await;

    // A machine that is offline has the version of its last report.
    team.programs.remove("node web1").unwrap().stop().await;
    expect_versions(&team, [NEW; 4]).await;
}

#[tokio::test]
#[ignore = "long"]
async fn secrets_are_safe_with_services_of_the_last_release() {
    let mut team = Team::empty(1);
    let new = std::mem::replace(&mut team.program, last_release());
    team.ok(&format!("init --broker {}", team.servers())).await;
    team.start_brokers();
    start(&mut team, "serve old").await;
    start(&mut team, "vault").await;
    team.wait_for(Ready::Services).await;

    team.write_app("site", "{{ secret.key }} ${secret:key}", json!(null));
    team.write_site("web1", "first");
    team.write("secret", "stored\n");
    team.ok("apply site --secret own/app/key=secret").await;

    // The old vault can't show its pin, so it is only reached over the broker.
    team.program = new;
    let on_socket = "vault set own/app/key --socket mesh/vault/admin.sock";
    team.ok("vault set own/app/other < value").await;
    team.fails(&format!("{on_socket} < value"), "upgrade quartermaster-mesh and restart the vault").await;
    team.fails("vault undo own/app/other", "upgrade quartermaster-mesh and restart the vault").await;
    assert!(team.run("apply site").await.err.contains("already wrong before this change"));

    // Only a `serve` of this release makes the check after a restore for the vault.
    start(&mut team, "vault").await;
    team.wait_for(Ready::Vault).await;
    team.fails(&format!("{on_socket} --site none < value"), "start or upgrade `serve`").await;
    let machines = team.machines("web1", "{{ secret.key }} stored\n").await;

    team.ok(&format!("{on_socket} --wait < wrong")).await;
    team.ok("vault undo own/app/key --wait").await;
    assert_eq!(machines.files(), ["{{ secret.key }} stored\n"]);
}
