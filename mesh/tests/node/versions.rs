//! Peers of releases that are no longer supported. The test stands in for them, with the replies that they send.

use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::support::{Fleet, Team};

#[tokio::test]
async fn machine_of_0_4_is_reported_and_fails_its_turn() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", json!({"min_healthy_time": "0s", "offline_timeout": "1m"}));
    team.write_site("web1", "first");
    team.ok("apply site").await;
    team.ok(&format!("join --dir web1 < {}", team.ok("invite web1").await)).await;

    let login = async_nats::ConnectOptions::with_credentials_file(team.at("web1/provisioner-broker")).await;
    let web1 = login.unwrap().connect(team.servers()).await.unwrap();
    let mut requests = web1.subscribe("prov.health.web1").await.unwrap();
    web1.flush().await.unwrap();

    let answer_as_web1 = async {
        while let Some(request) = requests.next().await {
            let asked: Value = serde_json::from_slice(&request.payload).unwrap();
            let reply = if asked["survey"] == true {
                json!({"run": "r", "pins": [], "modules": {}, "causes": {}, "state": 1})
            } else {
                json!({"applied": {"units": {}, "check_error": null}})
            };
            web1.publish(request.reply.unwrap(), reply.to_string().into()).await.unwrap();
        }
    };
    let operate = async {
        Fleet::until(true, async || team.run("status").await.out.contains("runs an unsupported release"))
            .await;
        team.ok("config set @web app title second").await;
        team.fails("rollout status app --watch", "runs an unsupported release").await;
        assert_eq!(team.run("config list").await.out.matches("second").count(), 0);
    };
    tokio::select! {
        () = operate => {}
        () = answer_as_web1 => panic!("web1 has lost its subscription"),
    }
}
