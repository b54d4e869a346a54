//! Changes to the keys and brokers of a running mesh.

use futures::StreamExt as _;
use quartermaster_lab::mesh::fleet::EmulatedMachines;
use quartermaster_mesh::broker::entries::read_entries;
use quartermaster_mesh_proto::key::{CONFIG, MEMBERS, kv_subject};
use quartermaster_mesh_proto::rollout::HealthRequest;
use quartermaster_test_support::authority::Authority;
use serde_json::{Value, json};

use crate::support::{Fleet, Ready, Team};

async fn with_app(team: &Team) -> EmulatedMachines {
    team.write_app("site", "${config:title} ${secret:key}", Value::Null);
    team.write_site("web[1-4]", "first");
    team.write("key", "one");
    team.ok("apply site --secret own/app/key=key").await;
    team.machines("web[1-2]", "first one").await
}

/// The number of controller's keys that a machine trusts, if it answers.
async fn trusted_keys(team: &Team, name: &str) -> Option<usize> {
    let survey = HealthRequest { status_poll: true, ..HealthRequest::default() };
    let answer: serde_json::Value = serde_json::from_slice(&team.ask_machine(name, &survey).await?).ok()?;
    Some(answer["pins"].as_array()?.len())
}

#[tokio::test]
async fn the_controllers_key_is_replaced_without_touching_machines() {
    let mut team = Team::running("").await;
    let (old_token, machines) = (team.ok("invite web[1-4]").await, with_app(&team).await);
    let start = |team: &Team, name: &str| {
        EmulatedMachines::start(&team.at("machines"), &old_token, &[name.to_owned()]).unwrap()
    };
    drop(team.machines("web3", "first one").await);
    team.copy_keys("former");
    team.ok("init --replace-controller-key").await;
    team.fails("init --retire-controller-key", "web3").await;
    let web3 = start(&team, "web3");
    for name in ["web1", "web2", "web3"] {
        Fleet::until(Some(2), async || trusted_keys(&team, name).await).await;
    }
    team.ok("init --retire-controller-key").await;
    drop(web3);
    team.kill("");
    team.start_brokers();
    team.wait_for(Ready::Brokers).await;
    team.ok("init").await;
    team.start("serve", "serve --state-dir serve");
    team.start("vault", "vault");
    team.ok("config set @web app title second").await;
    team.wait_for(Ready::Vault).await;
    team.ok("vault set own/app/key < two").await;
    Fleet::all_have(&machines, "second two").await;
    // This one starts with the settings from its installation.
    Fleet::all_have(&start(&team, "web3"), "second two").await;
    team.machines("web4", "second two").await;
    for line in ["config set @web app title stolen --site former", "init --site former"] {
        assert_ne!(team.run(line).await.code, Some(0), "{line}");
    }
    team.ok("config set @web app title third").await;
    Fleet::all_have(&machines, "third two").await;

    // Machines that joined under the old key answer a live preview.
    team.ok("export exported").await;
    team.ok("diff exported --live --exit-code --machine web1").await;
}

#[tokio::test]
async fn tls_can_be_added_later() {
    let mut team = Team::running("").await;
    let (machines, authority) = (with_app(&team).await, Authority::new("mesh"));
    let server = authority.server();
    team.write("mesh/broker.crt", server.certificate);
    team.write("mesh/broker.key", server.key);
    team.write("authority.pem", authority.pem());
    team.ok(&format!("init --broker tls://{}", team.servers())).await;
    team.kill("");
    team.start_brokers();
    team.start("serve", "serve --state-dir serve");
    team.start("vault", "vault");
    team.wait_for(Ready::Services).await;
    team.ok("config set @web app title second").await;
    Fleet::all_have(&machines, "second one").await;
    team.ok(&format!("join --dir web3 < {}", team.ok("invite web3").await)).await;
    assert!(std::fs::read_to_string(team.at("web3/mesh.env")).unwrap().contains("tls://"));
    team.write("authority.pem", Authority::new("other").pem());
    assert!(team.run("status").await.err.contains("certificate"));
}

#[tokio::test]
async fn a_removed_machine_stays_out_on_every_broker() {
    let mut team = Team::init(3, "").await;
    team.start_brokers();
    team.start("serve", "serve");
    team.start("vault", "vault");
    team.wait_for(Ready::Vault).await;
    team.wait_for(Ready::Services).await;
    let machines = with_app(&team).await;
    team.kill("broker2");
    team.wait_for(Ready::FailedOver).await;
    team.ok("remove web1").await;
    team.kill("broker2");
    team.sh("rm -rf mesh/broker-2");
    team.start_broker(2);
    for round in 0..20 {
        team.ok(&format!("config set @web app title round{round}")).await;
        assert_eq!(machines.files()[0], "first one");
    }
    Fleet::until(vec![true; 3], async || team.may_log_in("web2", "machines").await).await;
    assert_eq!(team.may_log_in("web1", "machines").await, [false; 3]);
    Fleet::until(["first one", "round19 one"].map(str::to_owned).to_vec(), async || machines.files()).await;
}

#[tokio::test]
async fn a_removed_machine_that_joins_an_empty_broker_is_cut_off_again() {
    let mut team = Team::running("").await;
    let _machines = with_app(&team).await;
    team.ok("remove web1").await;
    team.ok("export exported").await;
    team.kill("");
    team.sh("rm -rf serve mesh/broker mesh/copy mesh/vault/store*");
    team.start_brokers();
    team.start("serve", "serve --state-dir serve");
    team.start("vault", "vault");
    team.ok(&format!("join --dir again/web1 < {}", team.ok("invite web1").await)).await;
    team.ok("apply exported").await;
    assert_eq!(team.may_log_in("web1", "again").await, [false]);
    let accounts =
        async || team.ok("vault keys").await.lines().map(|line| line[..16].to_owned()).collect::<Vec<_>>();
    Fleet::until(vec!["provisioner.web2".to_owned()], accounts).await;
}

#[tokio::test]
async fn rollout_skips_machine_removed_in_its_turn() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", json!({"max_parallel": 1, "min_healthy_time": "0s"}));
    team.write_site("web[1-2]", "first");
    team.ok("apply site").await;
    let web2 = team.machines("web2", "first").await;
    team.ok(&format!("join --dir web1 < {}", team.ok("invite web1").await)).await;

    let login = async_nats::ConnectOptions::with_credentials_file(team.at("web1/provisioner-broker")).await;
    let web1 = login.unwrap().connect(team.servers()).await.unwrap();
    let mut requests = web1.subscribe("prov.health.web1").await.unwrap();
    let connections = team.broker().service().connect(false).await.unwrap();
    let healthy = json!({"verdict": "healthy", "units": {}, "actions": 0}).to_string();

    // The first step of `remove` happens when the rollout announces the change to the machine.
    let answer_as_web1 = async {
        while let Some(request) = requests.next().await {
            if serde_json::from_slice::<HealthRequest>(&request.payload).is_ok_and(|asked| asked.hold) {
                let mark = kv_subject(MEMBERS, "removed.web1");
                connections.state.client().request(mark, "true".into()).await.unwrap();
            }
            web1.publish(request.reply.unwrap(), healthy.clone().into()).await.unwrap();
        }
    };
    let roll_out = async {
        team.ok("config set @web app title second").await;
        team.ok("rollout status app --watch").await;
    };
    tokio::select! {
        () = roll_out => {}
        () = answer_as_web1 => panic!("web1 has lost its subscription"),
    }

    assert_eq!(web2.files(), ["second"]);
    let titles = read_entries(&connections.mesh, CONFIG, "web1.app.title").await.unwrap();
    let title = String::from_utf8_lossy(titles[0].value.as_ref().unwrap());
    assert!(title.contains("first"), "{title}");
}
