//! Several vaults, and vaults that are new.

use quartermaster_lab::mesh::fleet::EmulatedMachines;
use quartermaster_test_support::kv_lab::{KvLab, MOUNT, private};
use serde_json::json;

use crate::support::{Fleet, Ready, Team};

async fn three(team: &Team) -> EmulatedMachines {
    team.write_app(
        "site",
        "${config:title} ${secret:key}",
        json!({"max_parallel": 2, "min_healthy_time": "1s"}),
    );
    team.write_site("web[1-3]", "first");
    team.write("key", "one");
    team.wait_for(Ready::Vault).await;
    team.ok("apply site --secret own/app/key=key").await;
    team.machines("web[1-3]", "first one").await
}

/// The command for a vault with its own files.
async fn vault_in(team: &Team, folder: &str) -> String {
    let (server, pin) = (team.servers(), team.json("init").await["pin"].as_str().unwrap().to_owned());
    team.sh(&format!("mkdir -p {folder}; cp -a mesh/vault/key {folder}"));
    format!(
        "vault --server {server} --pin {pin} --creds mesh/accounts/mesh-vault --store {folder}/store --key-file {folder}/key --audit {folder}/audit.jsonl --socket {folder}/admin.sock"
    )
}

#[tokio::test]
async fn a_second_vault_with_a_local_store_waits() {
    let mut team = Team::running("").await;
    let machines = three(&team).await;
    let line = vault_in(&team, "second").await;
    team.sh("cp mesh/vault/store second");
    team.start("second", &line);
    team.logged("second", "so this vault is a standby").await;
    team.fails("vault set own/app/key --socket second/admin.sock < lost", "standby").await;
    team.ok("vault set own/app/key --wait < two").await;
    assert_eq!(machines.count("first two"), 3);
    // Its store is old now, so it must not answer.
    team.kill("vault");
    team.logged("second", "has different secrets").await;
    team.fails("status --fail-on services", "vault").await;
    // After a restart it does, but only until the first one returns.
    team.start("second", &line);
    team.logged("second", "has become the active vault").await;
    team.start("vault", "vault");
    Fleet::until(true, async || {
        team.run("vault list --socket second/admin.sock").await.err.contains("standby")
    })
    .await;
    team.wait_for(Ready::Everything).await;
    team.kill("vault");
    team.kill("second");
    team.sh("cp mesh/vault/store second");
    team.start("second", &line);
    team.wait_for(Ready::Vault).await;
    team.ok("vault set own/app/key --wait < three").await;
    assert_eq!(machines.count("first three"), 3);
}

#[tokio::test]
async fn a_new_vault_accepts_all_members_by_itself() {
    let mut team = Team::running("").await;
    let machines = three(&team).await;
    team.ok("remove web3").await;
    team.kill("vault");
    team.sh("rm mesh/vault/store*");
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    team.ok("vault set own/app/key --now < two").await;
    Fleet::until(["first two", "first two", "first one"].map(str::to_owned).to_vec(), async || {
        machines.files()
    })
    .await;
    assert!(!team.ok("vault keys").await.contains("web3"));
}

#[tokio::test]
async fn several_vaults_on_one_hashicorp_vault_work_together() {
    let (mut team, lab) = (Team::running("").await, KvLab::start(&[]));
    let token = private(team.dir.path(), "token", &lab.token("1h"));
    let [one, other] = [vault_in(&team, "one").await, vault_in(&team, "other").await].map(|vault| {
        format!("{vault} --kv {} --kv-mount {MOUNT} --kv-token-file {}", lab.address, token.display())
    });
    team.kill("vault");
    team.start("vault", &one);
    let machines = three(&team).await;
    team.start("other", &other);
    team.logged("other", "so this vault is a standby").await;
    team.ok("vault set own/app/key --wait < two").await;
    assert_eq!(machines.count("first two"), 3);
    team.kill("vault");
    team.logged("other", "has become the active vault").await;
    team.ok("group add web web4").await;
    team.machines("web4", "first two").await;
    lab.write("own/app/key", "three");
    Fleet::all_have(&machines, "first three").await;
    team.fails("vault undo own/app/key", "no previous value").await;

    // A value and a group's secret as one revision, and the undoing of a wrong value.
    team.write_site("web[1-3]", "second");
    team.ok("apply site --secret own/app/key/@web=key").await;
    Fleet::all_have(&machines, "second one").await;
    team.ok("rollout status app --watch").await;
    team.ok("vault set own/app/key/@web --now < wrong").await;
    Fleet::all_have(&machines, "second wrong").await;
    team.ok("vault undo own/app/key/@web --now").await;
    Fleet::all_have(&machines, "second one").await;
}
