//! Meshes with their own broker that earlier versions have stored. `tests/upgrades/stored` describes them.

use crate::support::{Fleet, Ready, Team, file_of};

/// Unpacks a sample, and moves it to the test's folder and port.
pub fn sample(version: &str) -> Team {
    unpack(&format!("{version}/team"))
}

fn unpack(name: &str) -> Team {
    let team = Team::empty(1);
    let (archive, dir) = (
        format!("{}/../tests/upgrades/stored/{name}.tar.gz", env!("CARGO_MANIFEST_DIR")),
        team.dir.path().display(),
    );
    team.sh(&format!(
        "tar -xzpf '{archive}' --no-same-owner --strip-components 1; sed -i 's/:14222/:{}/; s|/tmp/qm-sample/team|{dir}|' mesh/nats.conf mesh/*.json",
        team.ports[0]
    ));
    team
}

async fn goes_on(version: &str) {
    let mut team = sample(version);
    let seen = |name: &str| std::fs::read_to_string(team.at("seen").join(name)).unwrap();
    let (groups, members) = (seen("groups.txt"), seen("machines.txt"));
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
    team.ok("init").await;
    assert_eq!(team.ok("group list").await, groups.trim_end());
    let columns = |text: &str| {
        text.lines()
            .map(|line| line.split('\t').take(4).collect::<Vec<_>>().join(" ").trim().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(columns(&team.ok("machine list").await), columns(&members));
    team.start("serve", "serve");
    team.start("vault", "vault");
    let machines = team.machines_in("machines", "web[1-4]", "").await;
    Fleet::until(true, async || team.run("status").await.out.starts_with("✓ a rollout is paused")).await;
    assert_eq!(machines.files(), ["own good", "second good", "first good", "first good"]);
    assert_eq!(team.json("rollout status app").await["state"], "paused");

    team.ok("rollout resume app").await;
    team.ok("rollout status app --watch").await;
    team.ok("vault set own/app/key --now < better").await;
    Fleet::until(
        ["own better", "second better", "second better", "first good"].map(str::to_owned).to_vec(),
        async || machines.files(),
    )
    .await;
    assert_eq!(team.may_log_in("web4", "machines").await, [false]);
    let _late = team.machines("web5", "second better").await;
    assert_eq!(file_of(&team.at("machines/web4")), "first good");
    team.ok("export site").await;
    assert_eq!(team.ok("diff site --prune").await, "no changes");

    // The stored assignments have no groups so far.
    team.ok("vault set own/app/key/@web --now < ours").await;
    Fleet::until(2, async || machines.count("second ours")).await;
}

#[tokio::test]
async fn a_mesh_of_format_2_keeps_its_members_values_and_rollout() {
    goes_on("0.2.0").await;
}

#[tokio::test]
async fn so_does_one_of_format_3() {
    goes_on("next").await;
}

#[tokio::test]
async fn format_4_keeps_batches_and_group_secrets() {
    let mut team = unpack("next/revisions");
    team.start_brokers();
    team.start("serve", "serve");
    team.start("vault", "vault");
    team.logged("vault", "has become the active vault").await;

    let machines = team.machines_in("machines", "web[1-2]", "").await;
    Fleet::until("first ,first one".to_owned(), async || machines.files().join(",")).await;

    team.ok("vault undo own/app/key/@prod --now").await;
    team.ok("rollout resume app").await;
    Fleet::until("second prod,second two".to_owned(), async || machines.files().join(",")).await;
}

#[tokio::test]
async fn format_4_keeps_layers_of_progress() {
    let mut team = unpack("next/progress");
    team.start_brokers();
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    assert!(team.ok("vault list").await.contains("own/app/key"));

    let on_broker = team.json("rollout status app").await;
    assert_eq!(on_broker["unconfirmed"]["web1"], "it does not respond");
    assert_eq!(on_broker["machines"]["never-seen"].as_array().unwrap().len(), 49);

    team.kill("");
    team.sh("rm -r mesh/broker");
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
    assert_eq!(team.json("rollout status app").await, on_broker);
}
