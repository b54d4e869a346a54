//! Tests rollouts. What has reached a machine, and when, is read from its file, not from the rollout's own
//! records.
#![expect(clippy::disallowed_types, reason = "compares the times of files")]

use std::time::{Duration, SystemTime};

use quartermaster_lab::mesh::fleet::{APP, EmulatedMachines, write_app};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::support::{Fleet, never, sized, vault_problem};

const WATCH: &str = "rollout status app --watch";

fn policy(max_parallel: usize) -> Value {
    json!({"max_parallel": max_parallel, "min_healthy_time": "1s"})
}

/// Each machine keeps its place for a second after its file was written, so no more than `limit` files are
/// written in any second.
fn assert_limit(machines: &EmulatedMachines, since: SystemTime, limit: usize) {
    let times = machines.written_after(since);
    assert_eq!(times.len(), machines.directories.len());
    for window in times.windows(limit + 1) {
        // The clock for files is less precise.
        assert!(window[limit] >= window[0] + Duration::from_millis(980), "{window:?}");
    }
}

#[tokio::test]
async fn a_bad_secret_value_or_template_reaches_few_machines_and_is_rolled_back() {
    let (count, limit) = sized((10, 2), (1_000, 10));
    let fleet = Fleet::with_app(count, policy(limit)).await;
    let configuration = || std::fs::read(fleet.mesh.dir.join("mesh/nats.conf")).unwrap();
    let before = configuration();
    let machines = fleet.machines(&format!("web[1-{count}]"), "first good").await;
    assert_eq!(configuration(), before);
    for change in ["vault set own/app/password < bad", "config set @web app title bad", "template"] {
        let began = SystemTime::now();
        if change == "template" {
            fleet.assign("@web", "bad", policy(limit)).await;
        } else {
            fleet.run(change).await;
        }
        fleet.fails(WATCH, "the health check failed").await;
        assert_eq!(machines.count("first good"), count, "{change}");
        let reached = machines.written_after(began).len();
        assert!((1..=limit).contains(&reached), "{change}: {reached}");
    }
    // A plan without a policy has the one before.
    fleet.assign("@web", "${config:other}", Value::Null).await;
    fleet.fails(WATCH, "it waits for config other").await;
    // A machine without the module gets a value at once, and loses it in the rollback.
    fleet.run("group add some web1 db1 --priority 1").await;
    fleet.run("config set @some app title bad").await;
    fleet.fails(WATCH, "the health check failed").await;
    fleet.fails("config why db1 app title --json", r#""current":null"#).await;
    // What is declared was rolled back, too.
    fleet.run("group add web new").await;
    fleet.machines("new", "first good").await;
}

#[tokio::test]
async fn a_rollout_can_be_paused_made_faster_and_undone() {
    let mut fleet = Fleet::with_app(6, policy(1)).await;
    let machines = fleet.machines("web[1-6]", "first good").await;
    fleet.mesh.kill("serve").await;
    let began = SystemTime::now();
    fleet.run("config set @web app title other").await;
    fleet.run("rollout pause app").await;
    fleet.mesh.restart("serve", "serve").await.unwrap();
    assert!(fleet.run("config set @web app title second").await.contains("is paused"));
    assert!(fleet.run("config why web1 app title").await.contains("web1 currently has \"first\""));
    never(Duration::from_secs(2), || (machines.count("first good") < 6).then(String::new)).await;
    fleet.run("rollout resume app --max-parallel 50%").await;
    fleet.run(WATCH).await;
    assert_eq!((machines.count("second good"), &fleet.rollout().await["max_parallel"]), (6, &json!(3)));
    assert_limit(&machines, began, 3);
    fleet.run("rollout undo app").await;
    fleet.fails(WATCH, "rolled-back; 6 restored").await;
    assert_eq!(machines.count("first good"), 6);

    // In the middle of a rollout, and with a secret that has to be replaced at once.
    fleet.assign("@web", "${secret:password}", json!({"max_parallel": 6, "min_healthy_time": "0s"})).await;
    fleet.run(WATCH).await;
    write_app(&fleet.mesh.dir, "${secret:password}", json!({"max_parallel": 1, "min_healthy_time": "3s"}))
        .unwrap();
    fleet.run(&format!("assign @web {APP} --now")).await;
    fleet.fails("rollout undo app", "was changed after this rollout").await;
    fleet.run("vault set own/app/password < slow").await;
    Fleet::until(true, async || machines.count("slow") > 0).await;
    fleet.run("rollout pause app").await;
    Fleet::until(Value::Null, async || fleet.rollout().await["machines"]["changing"].clone()).await;
    assert!(machines.count("good") > 0);
    assert!(fleet.run("vault rotate own/app/password").await.contains("rolling out"));
    fleet.run("vault set own/app/password --now < urgent").await;
    Fleet::all_have(&machines, "urgent").await;
    fleet.fails(WATCH, "replaced or deleted").await;
    assert_eq!(machines.count("urgent"), 6);
}

#[tokio::test]
async fn machines_that_are_offline_are_tried_later() {
    let fleet = Fleet::with_app(4, policy(1)).await;
    let _web1 = fleet.machines("web1", "first good").await;
    let others = fleet.machines("web[2-3]", "first good").await;
    Fleet::until(3, async || fleet.run("report").await.matches("applied").count()).await;
    drop(others);
    fleet.run("config set @web app title second").await;
    let states = async || fleet.rollout().await["machines"].clone();
    Fleet::until(json!({"healthy": ["web1"], "offline": ["web2", "web3"], "never-seen": ["web4"]}), states)
        .await;
    let _web2 = fleet.machines("web2", "second good").await;
    fleet.run("rollout finish app").await;
    assert!(fleet.run(WATCH).await.ends_with("done; 2 healthy, 2 unchecked"));
    drop(fleet.machines("web[3-4]", "second good").await);

    fleet.assign("@web", "third", json!({"min_healthy_time": "0s", "offline_timeout": "1s"})).await;
    assert!(fleet.run(WATCH).await.ends_with("done; 2 healthy, 2 unchecked"));
}

#[tokio::test]
async fn failures_below_max_failures_do_not_stop_a_rollout() {
    let fleet = Fleet::with_app(3, json!({"min_healthy_time": "0s", "max_failures": 2})).await;
    let machines = fleet.machines("web[1-3]", "first good").await;
    let policy = json!({"min_healthy_time": "0s", "max_failures": 2});
    for (node, value) in [("@web", "d"), ("web1", "bad"), ("web2", "b")] {
        fleet.run(&format!("config set {node} app part {value} --now")).await;
    }
    fleet.assign("@web", "${config:part} one", policy.clone()).await;
    assert!(fleet.run(WATCH).await.contains("done; 1 failed, 2 healthy"));

    fleet.run("config set web1 app part b --now --wait").await;
    fleet.assign("@web", "${config:part}ad two", policy).await;
    fleet.fails(WATCH, "rolled-back; 1 untouched, 2 restored").await;
    assert_eq!(machines.files(), ["b one", "b one", "d one"]);
}

/// Two workers share the rollouts. `QM_NODE_SEED` repeats a run.
#[tokio::test]
async fn the_limit_and_the_result_hold_while_workers_vault_and_broker_are_killed() {
    let seed = std::env::var("QM_NODE_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    eprintln!("QM_NODE_SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let (count, limit) = sized((6, 2), (60, 4));
    let mut fleet = Fleet::with_app(count, policy(limit)).await;
    fleet.mesh.restart("second", "serve").await.unwrap();
    let machines = fleet.machines(&format!("web[1-{count}]"), "first good").await;
    let mut victims = [("serve", "serve"), ("vault", "vault"), ("broker", "broker"), ("second", "serve")]
        .into_iter()
        .cycle();
    for (change, kills, content) in [
        ("vault set own/app/password < better", sized(3, 22), "first better"),
        ("config set @web app title second", sized(2, 22), "second better"),
        ("vault set own/app/password < bad", sized(2, 6), "second better"),
    ] {
        let began = SystemTime::now();
        // The vault may still be loading the assignments.
        Fleet::until(None, async || vault_problem(&fleet.broker()).await).await;
        fleet.run(change).await;
        Fleet::until(false, async || machines.written_after(began).is_empty()).await;
        for (name, line) in victims.by_ref().take(kills) {
            tokio::time::sleep(Duration::from_millis(random.random_range(0..sized(1_000, 3_000)))).await;
            fleet.mesh.restart(name, line).await.unwrap();
        }
        if change.ends_with("bad") {
            fleet.fails(WATCH, "the health check failed").await;
            assert!(machines.written_after(began).len() <= limit);
        } else {
            assert!(fleet.run(WATCH).await.ends_with(&format!("done; {count} healthy")));
            assert_limit(&machines, began, limit);
        }
        Fleet::all_have(&machines, content).await;
    }
}
