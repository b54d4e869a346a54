//! A mesh changes between a fixed list of users and its own broker only on request.

use std::fs;

use crate::support::Team;

#[tokio::test]
async fn fixed_mesh_switches_only_on_request() {
    let mut team = Team::empty(1);
    let address = team.servers();
    team.ok("init").await;
    let broker = format!("listen: \"{address}\"\njetstream {{ store_dir: js }}\ninclude \"broker.conf\"\n");
    team.write("mesh/nats.conf", broker);
    team.start_brokers();
    team.logged("broker1", "Server is ready").await;
    team.ok(&format!("init --server {address}")).await;
    team.ok("config set web1 app title kept").await;
    team.sh("rm mesh/nats.conf; cp -a mesh before");

    for line in ["status", "invite web1", "group list", "rollout status", "export site"] {
        let advice = team.run(line).await.err;
        assert!(advice.contains("`report`") && !advice.contains("--broker"), "{line}: {advice}");
    }
    team.fails(&format!("init --broker {address}"), "--switch-to own-broker").await;
    team.sh("diff -r before mesh");

    team.ok(&format!("init --broker {address} --switch-to own-broker")).await;
    team.ok("invite web1").await;

    team.ok(&format!("init --server {address} --switch-to fixed-users")).await;
    assert_eq!(team.ok("config get web1 app title --raw").await, "kept");
}

#[tokio::test]
async fn keys_without_settings_keep_their_kind() {
    let team = Team::init(1, "").await;
    team.sh("rm mesh/site.json; cp -a mesh before");

    team.fails("init", "site.json is missing").await;
    team.fails(&format!("init --server {}", team.servers()), "site.json is missing").await;
    team.fails("init --switch-to fixed-users", "needs --server").await;
    team.sh("diff -r before mesh");
}

#[tokio::test]
async fn revocations_survive_two_switches() {
    let team = crate::stored::sample("next");
    let address = team.servers();
    let revoked = || {
        let settings: serde_json::Value =
            serde_json::from_slice(&fs::read(team.at("mesh/site.json")).unwrap()).unwrap();
        settings["broker"]["revoked"].as_object().cloned().unwrap_or_default()
    };
    let before = revoked();
    assert_eq!(before.len(), 2);

    team.fails(&format!("init --server {address} --switch-to fixed-users"), "broker.conf").await;
    assert!(revoked().is_empty());
    team.ok(&format!("init --broker {address} --switch-to own-broker")).await;
    assert_eq!(revoked(), before);
}

#[tokio::test]
async fn unused_folder_takes_either_kind() {
    let team = Team::empty(1);
    team.ok("init").await;
    team.ok(&format!("init --broker {}", team.servers())).await;
}

#[tokio::test]
async fn init_keeps_latin1_broker_file() {
    let team = Team::running("").await;

    let path = team.at("mesh/nats.conf");
    let mut edited = fs::read(&path).unwrap();
    edited.extend(b"# Z\xfcrich\n");
    fs::write(&path, &edited).unwrap();

    team.ok(&format!("init --broker {}", team.servers())).await;
    assert_eq!(fs::read(&path).unwrap(), edited);
}
