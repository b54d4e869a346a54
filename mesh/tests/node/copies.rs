//! What a command has acknowledged is in the copy of `serve`, even if everything else is lost a moment later.

use serde_json::json;

use crate::support::{Fleet, Ready, Team};

/// A mesh whose only machine is off, so that rollouts wait.
async fn with_app() -> Team {
    let team = Team::running("").await;
    team.write_app("site", "old ${config:title}", json!({"min_healthy_time": "0s"}));
    team.write_site("web1", "first");
    team.ok("apply site").await;
    team.machines("web1", "old first").await;
    team
}

async fn lose_all_but_serve(team: &mut Team) {
    team.kill("");
    team.sh("rm -rf mesh/broker mesh/copy");
    team.start_brokers();
    team.start("serve", "serve --state-dir serve");
    team.wait_for(Ready::Services).await;
}

#[tokio::test]
async fn last_change_survives_with_its_templates() {
    let mut team = with_app().await;
    team.write_app("site", "new ${config:title}", json!({"min_healthy_time": "0s"}));
    team.write_site("web1", "second");
    team.ok("apply site --now").await;

    lose_all_but_serve(&mut team).await;
    assert_eq!(team.ok("config get @web app title --raw").await, "second");
    team.machines("web1", "new second").await;
}

#[tokio::test]
async fn pause_survives() {
    let mut team = with_app().await;
    team.ok("config set @web app title second").await;
    team.ok("rollout pause app").await;

    lose_all_but_serve(&mut team).await;
    assert_eq!(team.json("rollout status app").await["state"], "paused");
}

#[tokio::test]
async fn earlier_progress_replaces_none() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", json!({"min_healthy_time": "10m"}));
    team.write_site("web1", "first");
    team.ok("apply site").await;
    let machines = team.machines("web1", "first").await;
    team.ok("config set @web app title second").await;
    Fleet::all_have(&machines, "second").await;

    // What an operator has kept from before a restore of the brokers. The file is named by the module's
    // digest.
    let earlier =
        json!({"rollout": "earlier", "chain": "earlier", "changes": 1_000, "online": 1, "machines": {}});
    team.write("earlier", earlier.to_string());
    team.sh("mkdir -p mesh/copy/progress; gzip <earlier >mesh/copy/progress/$(printf app | sha256sum | cut -c-16)");

    assert_eq!(team.json("rollout status app").await["machines"], json!({"changing": ["web1"]}));
}
