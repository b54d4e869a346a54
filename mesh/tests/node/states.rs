//! A module has the same state in `report`, `status`, `node status` and `--wait`.

use std::os::unix::fs::symlink;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::{Value, json};

use crate::support::{Fleet, Ready, Team};

/// Waits until all commands show `app` on `web1` in this state, or don't show it. Each reason has this text.
async fn all_show(team: &Team, state: Option<&str>, reason: &str) {
    let shown = async || {
        let report = team.json("report web1 app").await[0].clone();
        let local = team.json("node status --state-dir machines/web1/client").await["modules"]["app"].take();
        let status = team.json("status").await;
        let is_applied = status["modules"]["applied"] == 1;
        let found = if is_applied { json!({"state": "applied"}) } else { status["findings"][0].clone() };

        [report, local, found].map(|one| {
            let has_reason = one["reason"].as_str().unwrap_or_default().contains(reason);
            if has_reason { one["state"].clone() } else { one }
        })
    };
    Fleet::until([state; 3].map(|state| json!(state)), shown).await;
}

#[tokio::test]
async fn denied_secret_fails() {
    let mut team = Team::running("").await;
    team.write_app("site", "${secret:key}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    team.ok("vault set own/app/key < old").await;
    let machines = team.machines("web1", "old").await;

    // The machine learns it from the vault alone, although the secret is unchanged.
    team.kill("serve");
    team.write("rules", "deny provisioner.web* own/app/*\n");
    team.start("vault", "vault --rules rules");
    all_show(&team, Some("failed"), "a vault access rule denies provisioner.web1 access to own/app/key")
        .await;
    team.fails("apply site --wait --timeout 1s", "a vault access rule denies").await;
    team.fails("vault set own/app/key --wait < denied", "a vault access rule denies").await;
    assert_eq!(machines.files(), ["old"]);

    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    team.ok("vault set own/app/key < new").await;
    all_show(&team, Some("applied"), "").await;
}

#[tokio::test]
async fn large_item_fails_slow() {
    // Without optimisation, filling several megabytes keeps a busy machine from answering.
    let mut team = Team::init(1, "").await;
    team.sh("sed -i 's/max_payload: 4MB/max_payload: 256KB/' mesh/nats.conf");
    team.start_brokers();
    team.start("serve", "serve --state-dir serve");
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    team.logged("serve", "machines can join").await;

    team.write("site/modules/app/module.json", r#"{"items":[{"collection":"c","template":"item"}]}"#);
    team.write("site/modules/app/templates/item", "${config:title}".repeat(50));
    team.write_site("web1", "small");
    team.ok("apply site").await;
    let _machines = team.machines_in("machines", "web1", "").await;
    Fleet::until(vec!["applied".to_owned()], async || team.states().await).await;

    team.write("large", "x".repeat(6_000));
    team.fails("config set web1 app title --file large --wait", "web1 app: failed: item c: the entry has")
        .await;
    all_show(&team, Some("failed"), "the broker accepts at most").await;

    team.ok("config set web1 app title smaller --wait").await;
    all_show(&team, Some("applied"), "").await;
}

/// Replaces the folder `etc` of `web1` by a symbolic link, which the engine doesn't follow. It takes one step,
/// because a periodic write would create a missing folder again.
fn block_removal(team: &Team) {
    let [etc, moved] = ["etc", "moved"].map(|name| team.at("machines/web1/root").join(name));
    symlink("moved", &moved).unwrap();
    renameat_with(CWD, &etc, CWD, &moved, RenameFlags::EXCHANGE).unwrap();
}

#[tokio::test]
async fn starting_client_confirms_no_removal() {
    let mut team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    let machines = team.machines("web1", "first").await;
    block_removal(&team);
    team.fails("unassign @web app --wait", "the module could not be removed").await;
    drop(machines);

    // A starting client would soon find the module among its stored reports. Without them, only the engine
    // knows it.
    team.kill("broker");
    team.sh("rm -r mesh/broker");
    team.start_brokers();
    team.wait_for(Ready::Services).await;

    // This run of the client never has the module, and its engine is late.
    let settings = std::fs::read_to_string(team.at("machines/web1/mesh.env")).unwrap();
    let pin = settings.lines().find_map(|line| line.strip_prefix("PIN=")).unwrap();
    let common = format!("--node web1 --socket fill.sock --server {} --pin {pin}", team.servers());
    let own = "--allow-root --state-dir machines/web1/client --creds machines/web1/provisioner-broker";
    team.start("node", &format!("node {common} {own}"));
    Fleet::until(json!(1), async || team.json("status").await["machines"]["online"].take()).await;

    team.start("unassign", "unassign web1 app --now --wait");
    team.logged("unassign", "updated 1 machine").await;
    team.write("empty/mesh.yaml", "{}\n");
    for _ in 0..2 {
        team.fails("apply empty --prune --wait --timeout 1ms", "the change has not arrived").await;
    }

    let root = team.at("machines/web1/root").canonicalize().unwrap();
    let user = rustix::process::geteuid().as_raw();
    let own = "--state-dir machines/web1/engine --creds machines/web1/engine.creds";
    team.start(
        "engine",
        &format!("engine {common} {own} --client {user} --root {0} --prefix {0}", root.display()),
    );
    let unassign = team.programs.get_mut("unassign").unwrap();
    assert_eq!(unassign.ended().await.code(), Some(1));
    assert!(unassign.log().contains("the module could not be removed"));
}

#[tokio::test]
async fn failed_removal_fails() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    let machines = team.machines("web1", "first").await;
    all_show(&team, Some("applied"), "").await;

    block_removal(&team);
    team.fails("unassign @web app --wait", "the module could not be removed").await;
    all_show(&team, Some("failed"), "app.conf").await;

    drop(machines);
    let machines = team.machines_in("machines", "web1", "").await;
    Fleet::until(json!(1), async || team.json("status").await["modules"]["failed"].take()).await;
    team.write("empty/mesh.yaml", "{}\n");
    for _ in 0..2 {
        team.fails("apply empty --prune --wait --timeout 1s", "the module could not be removed").await;
    }

    drop(machines);
    team.sh("cd machines/web1/root; rm etc; mv moved etc");
    let _machines = team.machines("web1", "").await;
    Fleet::until(json!([]), async || team.json("report").await).await;
    all_show(&team, None, "").await;
}

#[tokio::test]
async fn offline_machines_are_skipped_and_unconfirmed_slow() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", json!({"max_parallel": 1, "min_healthy_time": "0s"}));
    team.write_site("web[1-2]", "first");
    team.ok("apply site").await;
    let web1 = team.machines("web1", "first").await;
    drop(team.machines("web2", "first").await);

    team.write_site("web[1-2]", "second");
    let applied = team.ok("apply site --wait --allow-offline").await;
    assert!(applied.contains("done; 1 healthy, 1 unchecked"), "{applied}");

    team.ok("rollout undo app").await;
    team.fails("rollout status app --watch", "rolled-back; 1 restored, 1 unconfirmed").await;
    assert_eq!(
        team.json("rollout status app").await["unconfirmed"],
        json!({"web2": "the machine does not respond"})
    );

    drop(web1);
    team.write_site("web[1-2]", "third");
    team.fails("apply site --wait --allow-offline", "no machine is online to test the change").await;

    team.ok("rollout finish app").await;
    team.ok("rollout status app --watch").await;
    let set = team.run("config set @web app title fourth --now --wait").await;
    assert!(set.err.contains("stored, but not confirmed on 2 machines"), "{set:?}");
    assert_eq!(set.code, Some(0));

    let removed = team.run("unassign @web app --wait").await;
    assert!(removed.err.contains("web1 app: offline: the machine may still have the module"), "{removed:?}");
    assert!(removed.err.contains("stored, but not confirmed on 2 machines"), "{removed:?}");
    assert_eq!(removed.code, Some(0));
}

#[tokio::test]
async fn wait_covers_secrets_beside_rollout() {
    let mut team = Team::running("").await;
    team.write_app("site", "${secret:key}", Value::Null);
    team.sh("mv site/modules/app site/modules/plain; sed -i s,/etc/app,/etc/plain, site/modules/plain/module.json");
    team.write_app("site", "${secret:key}", serde_json::json!({"min_healthy_time": "0s"}));
    team.write("site/mesh.yaml", "assignments:\n  web1: [app, plain]\n");
    team.write("word", "old");
    team.ok("apply site --secret own/app/key=word --secret own/plain/key=word").await;
    let machines = team.machines("web1", "old").await;
    // That is only the file of `app`, and `plain` must have its secret too.
    team.wait_for(Ready::Everything).await;

    team.write("rules", "deny provisioner.web* own/plain/*\n");
    team.start("vault", "vault --rules rules");
    team.wait_for(Ready::Vault).await;

    team.write("word", "new");
    team.fails(
        "vault set --file own/app/key=word --file own/plain/key=word --wait",
        "a vault access rule denies",
    )
    .await;
    assert_eq!(machines.files(), ["new"]);
}
