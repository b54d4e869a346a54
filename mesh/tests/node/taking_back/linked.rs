//! The modules of one `apply` that notify the same program end all new or all old.

use serde_json::{Value, json};

use super::{OneMachineMesh, staged};
use crate::support::Fleet;

impl OneMachineMesh {
    /// Writes a module that has one file with its own name, and notifies no program.
    fn module_without_program(&self, module: &str, text: &str) {
        let file = json!({"path": format!("/etc/{module}"), "template": "t", "owner-at-runtime": "owned"});
        self.0.write(&format!("site/modules/{module}/templates/t"), format!("{text}\n"));
        let plan = json!({"files": [file], "rollout": {"min_healthy_time": "0s"}});
        self.0.write(&format!("site/modules/{module}/module.json"), plan.to_string());
    }

    async fn rollout(&self, module: &str) -> Value {
        self.0.json(&format!("rollout status {module}")).await
    }

    async fn reach(&self, modules: &[&str], field: &str, expected: Value) {
        for module in modules {
            let found = async || (module, self.rollout(module).await[field].clone());
            Fleet::until((module, expected.clone()), found).await;
        }
    }
}

#[tokio::test]
async fn slowest_module_decides_for_all() {
    const WAITING: [&str; 5] = ["added", "fast", "keyed", "plain", "pruned"];
    const APPLY: &str = "apply site --prune --secret own/keyed/key=key";
    let site = OneMachineMesh::new().await;
    let write = |word: &str| {
        site.module("fast", &[("fast", &format!("fast-{word}"))], staged());
        site.module("keyed", &[("keyed", "${secret:key}")], json!({"secrets": [{"name": "key"}]}));
        site.0.write("key", format!("key-{word}"));
        site.module_without_program("other", &format!("other-{word}"));
        site.module(
            "slow",
            &[("slow", &format!("slow-{word}"))],
            json!({"rollout": {"min_healthy_time": "1h"}}),
        );
        site.module("plain", &[("plain", &format!("plain-{word}"))], json!({}));
    };
    write("1");
    site.module("added", &[("added", "added")], json!({}));
    site.module("pruned", &[("pruned", "pruned")], json!({}));
    site.assign("fast, keyed, other, plain, pruned, slow");
    site.0.ok(&format!("{APPLY} --now")).await;
    site.has_files("fast-1 key-1 packaged other-1 plain-1 pruned slow-1").await;

    write("2");
    site.assign("added, fast, keyed, other, plain, slow");
    let printed = site.0.ok(APPLY).await;
    assert!(
        printed.contains("slow shares a service or a file with added, fast, keyed, plain, pruned"),
        "{printed}"
    );
    site.reach(&["other"], "state", json!("done")).await;

    // A module without a policy gets that of `fast`, the first with the lowest `max_parallel`.
    site.reach(&WAITING, "waits_for", json!(["slow"])).await;
    site.has_files("added fast-2 key-2 packaged other-2 plain-2 slow-2").await;
    assert!(site.0.ok("rollout status fast").await.contains("is waiting for the linked rollout of slow"));

    // Corrections of single modules stay linked.
    site.module("added", &[("added", "added-3")], json!({}));
    site.0.ok(APPLY).await;
    site.module("plain", &[("plain", "plain-3")], json!({}));
    site.0.ok(APPLY).await;
    site.has_files("added-3 fast-2 key-2 packaged other-2 plain-3 slow-2").await;

    site.0.ok("rollout undo slow").await;
    site.reach(&WAITING, "state", json!("rolled-back")).await;
    site.has_files("fast-1 key-1 packaged other-2 plain-1 pruned slow-1").await;
}

#[tokio::test]
async fn moved_file_survives_the_failure_of_its_new_module() {
    let site = OneMachineMesh::new().await;
    site.module("from", &[("a", "a1"), ("site", "site1")], staged());
    site.module("to", &[("b", "b1")], staged());
    site.assign("from, to");
    site.0.ok("apply site --wait").await;

    site.module("from", &[("a", "a2")], staged());
    site.module("to", &[("b", "typo"), ("site", "site2")], staged());
    site.0.fails("apply site --wait", "the linked rollout of to was rolled back").await;
    site.has_files("a1 b1 packaged site1").await;

    // Only the module that has failed needs a correction.
    site.module("to", &[("b", "b2"), ("site", "site2")], staged());
    site.0.ok("apply site --wait").await;
    assert_eq!(site.files(), "a2 b2 packaged site2");

    site.0.ok("rollout undo to").await;
    site.reach(&["from", "to"], "state", json!("rolled-back")).await;
    site.has_files("a1 b1 packaged site1").await;
}

#[tokio::test]
async fn failure_of_a_newly_assigned_module_rolls_back_the_other() {
    let site = OneMachineMesh::new().await;
    site.module("from", &[("a", "a1"), ("site", "site1")], staged());
    site.assign("from");
    site.0.ok("apply site --wait").await;

    site.module("from", &[("a", "a2")], staged());
    site.module("to", &[("site2", "typo")], json!({}));
    site.assign("from, to");
    site.0.fails("apply site --wait", "the linked rollout of to was rolled back").await;
    site.has_files("a1 packaged site1").await;

    site.module("to", &[("site2", "${secret:key}")], json!({"secrets": [{"name": "key"}]}));
    site.0.write("key", "site2");
    site.0.ok("apply site --wait --secret own/to/key=key").await;
    assert_eq!(site.files(), "a2 packaged site2");
}

#[tokio::test]
async fn linked_rollouts_skip_offline_machines_and_are_not_undone_alone() {
    let site = OneMachineMesh::new().await;
    let token = site.0.ok("invite web2").await;
    site.0.ok(&format!("join --dir web2 < {token}")).await;
    let write = |word: &str| ["a", "b"].map(|name| site.module(name, &[(name, word)], staged()));

    write("1");
    site.0.write("site/mesh.yaml", "assignments: {web1: [a, b], web2: [a, b]}\n");
    site.0.ok("apply site --now").await;
    site.has_files("1 1 packaged").await;

    write("2");
    site.0.ok("apply site --wait --allow-offline").await;
    assert_eq!(site.files(), "2 2 packaged");

    site.0.ok("config set web1 b unused value --now").await;
    site.0.fails("rollout undo a", "can only be rolled back together with b").await;
}
