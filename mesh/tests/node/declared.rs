//! A mesh that is declared in a folder: `diff`, `apply` and `export`.

use futures::future::join_all;
use quartermaster_lab::mesh::fleet::EmulatedMachines;
use serde_json::{Value, json};

use crate::support::{Fleet, Ready, Team};

#[tokio::test]
async fn apply_makes_the_mesh_equal_to_the_folder() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", json!({"max_parallel": 2, "min_healthy_time": "1s"}));
    team.write_site("web[1-3]", "first");
    team.fails("diff site --exit-code", "+ @web app").await;
    assert_eq!(team.json("config list").await, json!([]));
    team.ok("apply site").await;
    let machines = team.machines("web[1-3]", "first").await;
    assert_eq!(team.ok("apply site --wait").await, "no changes");

    team.write_site("web[1-3]", "second");
    let shown = team.ok("diff site").await;
    assert_eq!(
        shown.split_once("\n\n").unwrap().0,
        r#"~ @web app title: "first" → "second"  (3 machines, staged)"#
    );
    team.ok("apply site --wait").await;
    assert_eq!(machines.count("second"), 3);

    team.write("text", "from a file\n".repeat(15_000));
    team.ok("config set web1 app title --file text --now").await;
    Fleet::until(180_000, async || machines.files()[0].len()).await;
    assert_eq!(team.run("config get web1 app title --raw").await.out.len(), 180_000);
    assert!(team.run("config set @web ap title x").await.err.contains("warning"));
    assert_eq!(team.ok("apply site --no-prune").await, "no changes");
    assert_eq!(team.ok("diff site").await.matches("(only with --prune)").count(), 2);
    team.ok("apply site --prune --wait").await;
    assert_eq!((machines.count("second"), team.ok("config list").await.lines().count()), (3, 1));

    // A machine that is off doesn't have the change.
    drop(machines);
    let _others = team.machines("web[1-2]", "second").await;
    team.write_site("web[1-3]", "third");
    team.fails("apply site --now --wait --timeout 3s", "web3 app: offline").await;
    team.ok("apply site --wait --allow-offline").await;
    team.write(
        "site/mesh.yaml",
        "groups: {web: ['web[1-3]']}\nvalues: {web1: {app: {a: &version 1.10, b: *version}}}\n",
    );
    team.fails("apply site --prune --wait --timeout 3s", "the machine may still have the module").await;
    assert_eq!(team.ok("config get web1 app b --raw").await, "1.10");
}

#[tokio::test]
async fn faults_in_the_folder_are_named_and_change_nothing() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    for (text, says) in [
        ("groups:\n  web: [web1]\nasignments: {}\n", "asignments"),
        ("assignments:\n  '@wbe': [app]\n", "@wbe"),
        ("assignments:\n  web1: [ap]\n", "did you mean `app`"),
        ("groups:\n  web: ['web[9-1]']\n", "web[9-1]"),
        ("value_files:\n  web1: {app: {title: missing.txt}}\n", "missing.txt"),
        ("groups:\n  web: [web1]\n  web: [web2]\n", "web"),
    ] {
        team.write("site/mesh.yaml", text);
        let ran = team.run("apply site").await;
        assert!(
            ran.code != Some(0)
                && ran.err.contains(says)
                && (ran.err.contains("mesh.yaml") || ran.err.contains("modules/ap")),
            "{text}: {ran:?}"
        );
    }
    assert_eq!(team.json("machine list").await, json!([]));
    team.write(
        "site/mesh.yaml",
        "assignments:\n  web1: [app]\nvalues:\n  web1: {app: {titel: x}}\nsecrets: [own/app/key]\n",
    );
    team.write_app("site", "${config:title} ${secret:key}", Value::Null);
    let warnings = team.run("diff site").await.err;
    assert!(
        warnings.contains("titel") && warnings.contains("the vault has no secret own/app/key"),
        "{warnings}"
    );
}

#[tokio::test]
async fn operators_with_only_the_keys_work_at_once() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    team.copy_keys("other");
    let lines = (2..=5).flat_map(|at| {
        [format!("group add web web{at} --site other"), format!("config set @web app key{at} x")]
    });
    let lines: Vec<_> = lines.chain(["config set @web app title second".to_owned()]).collect();
    join_all(lines.iter().map(|line| team.ok(line))).await;
    team.machines("web[1-5]", "second").await;
    assert_eq!(team.ok("config list --site other").await.lines().count(), 5);
}

#[tokio::test]
async fn an_export_and_the_keys_are_enough_after_a_total_loss() {
    let mut team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web[1-3]", "first");
    team.ok("apply site").await;
    team.ok("config set web2 app title own").await;
    let machines = team.machines_in("machines", "web[1-3]", "").await;
    Fleet::until(["first", "own", "first"].map(str::to_owned).to_vec(), async || machines.files()).await;
    team.sh("cp mesh/site.json before.json");
    team.ok("remove web3").await;
    team.ok("export exported").await;
    assert_eq!(team.ok("diff exported --prune").await, "no changes");

    team.kill("");
    team.sh("rm -rf serve mesh/broker mesh/copy mesh/vault; cp before.json mesh/site.json");
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
    team.ok("apply exported").await;
    team.start("serve", "serve --state-dir serve");
    team.ok("config set @web app title second").await;
    Fleet::until(["second", "own"].map(str::to_owned).to_vec(), async || machines.files()[..2].to_vec())
        .await;
    let states: Vec<_> =
        team.json("machine list").await.as_array().unwrap().iter().map(|one| one["state"].clone()).collect();
    assert_eq!(states, ["joined", "joined", "removed"]);
    assert_eq!(
        (team.may_log_in("web3", "machines").await, machines.files()[2].as_str()),
        (vec![false], "first")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_older_copy_waits_for_serve_after_a_total_loss() {
    let mut team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    team.copy_keys("other");
    team.sh("cp -a mesh/copy other");
    team.ok("config set web1 app title second").await;
    team.wait_for(Ready::Services).await;

    team.kill("");
    team.sh("rm -rf mesh/broker");
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
    team.ok("config list --site other").await;
    write_back_the_other_copy(&team).await;
    let changes = ["one", "two"].map(|key| team.run(&format!("config set web1 app {key} x --site other")));
    let start = async {
        // `serve` is later than the three seconds for which commands wait if nothing was restored.
        tokio::time::sleep(std::time::Duration::from_secs(3)).await;
        team.start("serve", "serve --state-dir serve");
    };
    let (changes, ()) = tokio::join!(join_all(changes), start);
    assert!(changes.iter().all(|change| change.code == Some(0)), "{changes:?}");
    let values = team.ok("config list").await;
    assert!(["second", "one", "two"].iter().all(|word| values.contains(word)), "{values}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_older_copy_does_not_undo_a_rollback() {
    let mut team = Team::running("").await;
    team.write_app(
        "site",
        "${config:title}",
        serde_json::json!({"max_parallel": 1, "min_healthy_time": "0s"}),
    );
    team.write_site("web1", "first");
    team.ok("apply site").await;
    let machine = team.machines("web1", "first").await;
    team.ok("config set @web app title second --wait").await;
    team.copy_keys("other");
    team.sh("cp -a mesh/copy other");
    team.ok("rollout undo app").await;
    Fleet::all_have(&machine, "first").await;

    team.kill("");
    team.sh("rm -rf mesh/broker");
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
    team.ok("config list --site other").await;
    write_back_the_other_copy(&team).await;
    team.start("serve", "serve --state-dir serve");
    team.ok("config set @web app other x --now --site other").await;
    assert_eq!(team.ok("config get @web app title --raw --site other").await, "first");
}

async fn after_a_rollout_of_a_module_with_a_secret() -> (Team, EmulatedMachines) {
    let team = Team::running("").await;
    let policy = serde_json::json!({"max_parallel": 1, "min_healthy_time": "0s"});
    team.write_app("site", "${config:title} ${secret:key}", policy);
    team.write_site("web1", "first");
    team.ok("vault set own/app/key < good").await;
    team.ok("apply site").await;
    let machine = team.machines("web1", "first good").await;
    team.ok("config set @web app title second --wait").await;
    (team, machine)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn rollout_status_does_not_change_an_older_copy() {
    let (mut team, machine) = after_a_rollout_of_a_module_with_a_secret().await;
    team.copy_keys("other");
    team.sh("cp -a mesh/copy other");
    team.ok("rollout undo app").await;
    team.fails("rollout status app --watch", "rolled-back").await;
    // The secret stays staged while the only machine is off.
    drop(machine);
    team.ok("vault set own/app/key < bad").await;
    team.wait_for(Ready::Services).await;

    team.kill("");
    team.sh("rm -rf mesh/broker");
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
    team.ok("config list --site other").await;
    write_back_the_other_copy(&team).await;
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    let watched = team.run("rollout status app --watch --site other");
    team.ok("rollout status --site other").await;
    team.start("serve", "serve --state-dir serve");
    let machine = team.machines_in("machines", "web1", "").await;

    let watched = watched.await;
    assert!(watched.code == Some(1) && watched.out.contains("secret key"), "{watched:?}");
    assert_eq!(team.ok("config get @web app title --raw").await, "first");
    Fleet::all_have(&machine, "first good").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn rollout_status_waits_for_a_vault_that_may_have_a_new_secret() {
    let (mut team, _machine) = after_a_rollout_of_a_module_with_a_secret().await;
    team.kill("serve");
    team.ok("vault set own/app/key < bad").await;
    team.kill("vault");
    team.start("serve", "serve --state-dir serve");

    let watched = team.run("rollout status app --watch");
    team.start("watch", "rollout status app --watch");
    team.logged("watch", "waiting for the vault").await;
    team.start("vault", "vault");
    let watched = watched.await;
    assert!(watched.code == Some(1) && watched.out.contains("secret key"), "{watched:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn rollout_status_keeps_waiting_if_the_vault_stops_with_a_new_secret() {
    let (mut team, _machine) = after_a_rollout_of_a_module_with_a_secret().await;
    team.kill("serve");
    team.ok("vault set own/app/key < bad").await;
    team.start("watch", "rollout status app --watch");
    team.logged("watch", "does not respond").await;
    // The command has had its first reply from the vault by the time that another one has.
    team.ok("vault list").await;

    team.kill("vault");
    team.logged("watch", "waiting for the vault").await;
    team.start("vault", "vault");
    team.start("serve", "serve --state-dir serve");
    team.logged("watch", "secret key").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn rollout_status_follows_a_running_rollout_without_the_vault_and_warns() {
    let (mut team, machine) = after_a_rollout_of_a_module_with_a_secret().await;
    drop(machine);
    team.ok("config set @web app title third").await;
    team.kill("vault");

    team.start("watch", "rollout status app --watch");
    team.logged("watch", "warning: the vault may have a new secret").await;
    team.logged("watch", "title").await;
}

/// `web1` and the engine of `web2` have seen a plan that everybody else has lost. Both are off.
async fn after_losing_a_plan() -> Team {
    let mut team = Team::running("").await;
    team.write_app("site", "kept ${config:title}", Value::Null);
    team.write_site("web[1-2]", "first");
    team.ok("apply site").await;
    let machines = team.machines("web[1-2]", "kept first").await;
    team.copy_keys("other");
    team.sh("cp -a mesh/copy other");
    team.sh("cp machines/web2/client/seen.json earlier.json");
    team.write_app("site", "lost ${config:title}", Value::Null);
    team.ok("apply site").await;
    Fleet::all_have(&machines, "lost first").await;

    drop(machines);
    team.kill("");
    team.sh("rm -rf mesh/broker mesh/copy serve/head.json; cp earlier.json machines/web2/client/seen.json");
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
    team.ok("config list --site other").await;
    write_back_the_other_copy(&team).await;
    team.start("serve", "serve --state-dir serve");
    team
}

async fn status_shows(team: &Team, reason: &str) {
    Fleet::until((reason, true), async || (reason, team.run("status").await.out.contains(reason))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unreported_lost_plan_is_replaced_with_the_next_change() {
    let team = after_losing_a_plan().await;
    let web2 = team.machines_in("machines", "web2", "").await;
    status_shows(&team, "web2: its engine has a different version of the module's plan").await;

    // It concerns neither these machines nor their module.
    team.ok("group add db db1 --site other").await;
    Fleet::all_have(&web2, "kept first").await;
    team.machines("web1", "kept first").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reported_lost_plan_outlasts_a_change_of_something_else() {
    let team = after_losing_a_plan().await;
    let machines = team.machines_in("machines", "web[1-2]", "").await;
    status_shows(&team, "web1: the module's plan cannot be read").await;

    team.ok("group add db db1 --site other").await;
    team.fails("config set @web app title second --site other", "a restore from a backup has lost").await;
    assert_eq!(machines.files(), ["lost first"; 2]);

    team.write_app("site", "kept ${config:title}", Value::Null);
    team.ok("apply site --now --no-prune --site other").await;
    Fleet::all_have(&machines, "kept first").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_machine_that_starts_before_the_broker_is_repaired_gets_its_values() {
    let mut team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    drop(team.machines("web1", "first").await);
    Fleet::until(true, async || {
        std::fs::read(team.at("serve/registry.json")).is_ok_and(|kept| kept.len() > 2)
            && team.at("serve/archives").exists()
    })
    .await;
    team.kill("");
    team.sh("rm -rf mesh/broker");
    team.start_brokers();
    // This creates the buckets, and leaves the registry empty.
    team.wait_for(Ready::Brokers).await;
    team.ok("group list").await;
    let machine = team.machines_in("machines", "web1", "").await;
    Fleet::until(true, async || {
        let status = team.run("node status --state-dir machines/web1/client --json").await;
        status.out.contains("its assignment disappeared from the broker")
    })
    .await;
    team.start("serve", "serve --state-dir serve");
    team.ok("config set @web app title second").await;
    Fleet::all_have(&machine, "second").await;
}

#[tokio::test]
async fn a_copy_for_machines_that_stays_behind_is_created_again() {
    let fleet = Fleet::with_app(1, Value::Null).await;
    let service = fleet.broker().service().connect(false).await.unwrap();
    let mut copy = service.mesh.jetstream().get_stream("mesh-machines").await.unwrap();
    while copy.info().await.unwrap().state.messages < 2 {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    copy.purge().await.unwrap();
    let log = || std::fs::read_to_string(fleet.mesh.dir.join("serve.log")).unwrap();
    Fleet::until(true, async || log().contains("recreating the stream")).await;
    fleet.machines("web1", "first good").await;
}

#[tokio::test]
async fn apply_names_the_secrets_that_it_changes() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title} ${secret:key}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    let line = "apply site --secret own/app/key=key";
    team.write("key", "one");
    assert_eq!(team.ok(line).await, "~ secret own/app/key");
    let again = team.run(line).await;
    assert_eq!((&*again.out, &*again.err), ("no changes\n", ""));
    team.write("key", "two");
    assert_eq!(team.json(line).await["secrets"], serde_json::json!(["own/app/key"]));

    let typo = team.run("apply site --secret own/ap/key=key").await.err;
    assert!(typo.contains("uses the secret own/ap/key; did you mean `own/app/key`?"), "{typo}");
    assert_eq!(team.run("apply site --secret own/app/key/web1=key").await.err, "");
}

#[tokio::test]
async fn apply_waits_until_new_brokers_have_a_leader() {
    let mut team = Team::init(3, "").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.start_broker(1);
    team.logged("broker1", "Server is ready").await;
    let applied = team.run("apply site");
    // Its first request arrives while there is no leader.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    team.start_broker(2);
    team.start_broker(3);
    let applied = applied.await;
    assert_eq!(applied.code, Some(0), "{applied:?}");
    assert_eq!(team.ok("config get web1 app title --raw").await, "first");
}

/// A command that changes the mesh first writes back its folder's copy. Without a vault, this one ends there.
async fn write_back_the_other_copy(team: &Team) {
    team.fails("vault delete own/app/none --site other", "the vault does not respond").await;
    let listed = team.run("config list --site other").await;
    assert!(listed.out.contains("title") && listed.err.is_empty(), "{listed:?}");
}
