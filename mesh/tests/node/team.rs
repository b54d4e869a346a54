//! Several operators, repeated commands, clusters, and brokers that are too old.

use std::path::Path;
use std::process::{Command, Stdio};

use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::process::KillOnDrop;
use quartermaster_test_support::require;
use quartermaster_test_support::wait::eventually_blocking;
use serde_json::{Value, json};

use crate::support::{Fleet, Options, Ready, Site, Team, eventually};

#[tokio::test]
async fn a_second_folder_keeps_revoked_and_replaced_keys() {
    let fleet = Fleet::with_app(3, Value::Null).await;
    for name in ["web1", "web2", "web3"] {
        fleet.run(&format!("join --dir {name} < {}", fleet.run(&format!("invite {name}")).await)).await;
    }
    let dir = &fleet.mesh.dir;
    assert!(Command::new("cp").args(["-a", "mesh", "copy"]).current_dir(dir).status().unwrap().success());
    fleet.run("remove web1").await;
    fleet.run("remove web2 --site copy").await;
    fleet.run("init").await;
    for (name, may_log_in) in [("web1", false), ("web2", false), ("web3", true)] {
        assert_eq!(fleet.login(name, name).await.is_ok(), may_log_in, "{name}");
    }
    let service = |folder: &str| std::fs::read(dir.join(folder).join("service.json")).unwrap();
    let stolen = service("mesh");
    fleet.run("init --replace-service-keys").await;
    fleet.run("init --site copy").await;
    assert!(service("copy") != stolen && service("copy") == service("mesh"));
    fleet.run("machine list").await;
}

#[tokio::test]
async fn percentages_count_joined_machines_and_repeats_change_nothing() {
    let policy = json!({"max_parallel": "50%", "min_healthy_time": "1s"});
    let fleet = Fleet::with_app(40, policy.clone()).await;
    let machines = fleet.machines("web[1-4]", "first good").await;
    let said = fleet.run("config set @web app title second").await;
    assert!(said.contains("40 machines, 2 at a time"), "{said}");
    fleet.run("rollout status app --watch").await;
    assert_eq!(fleet.run("config set @web app title second").await.trim(), "updated 0 machines");
    fleet.assign("@web", "${config:title} ${secret:password}", policy).await;
    fleet.run("rollout undo app").await;
    Fleet::all_have(&machines, "first good").await;
}

/// Runs `init`, and returns whether it succeeded and all that it said.
fn init(dir: &Path, more: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster-mesh"));
    let done = command.args(["init", "--site", "site"]).args(more).current_dir(dir).output().unwrap();
    (done.status.success(), String::from_utf8([done.stdout, done.stderr].concat()).unwrap())
}

/// Starts a broker with the folder's configuration, and its own port, store and further lines.
fn broker(program: &Path, dir: &Path, port: u16, more: &str) -> KillOnDrop {
    let text = std::fs::read_to_string(dir.join("site/nats.conf")).unwrap();
    let shared = text
        .lines()
        .filter(|line| !["listen", "jetstream", "resolver {"].iter().any(|start| line.starts_with(start)));
    let own = format!(
        "listen: \"127.0.0.1:{port}\"\nserver_name: n{port}\njetstream {{ store_dir: \"n{port}\" }}\nresolver {{ type: full, dir: \"a{port}\" }}\n{more}\n"
    );
    std::fs::write(dir.join(format!("{port}.conf")), own + &shared.collect::<Vec<_>>().join("\n")).unwrap();
    let mut command = Command::new(program);
    KillOnDrop(
        command.args(["-c", &format!("{port}.conf")]).current_dir(dir).stderr(Stdio::null()).spawn().unwrap(),
    )
}

#[test]
fn debians_broker_is_refused_by_its_version() {
    let (dir, port) = (tempfile::tempdir().unwrap(), free_port());
    assert!(init(dir.path(), &["--broker", &format!("127.0.0.1:{port}")]).0);
    let _broker = broker(&require::old_nats_server("2.9"), dir.path(), port, "");
    eventually_blocking("the version is named", || {
        let (is_done, said) = init(dir.path(), &[]);
        assert!(!is_done, "{said}");
        said.contains("needs 2.11 or later")
    });
}

#[test]
fn replicas_can_be_raised_later() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), [(); 3].map(|()| (free_port(), free_port())));
    let addresses = ports.map(|(port, _)| format!("127.0.0.1:{port}")).join(",");
    assert!(init(dir.path(), &["--broker", &addresses, "--replicas", "1"]).0);
    let routes = ports.map(|(_, route)| format!("\"nats://127.0.0.1:{route}\"")).join(",");
    let cluster =
        |route| format!("cluster {{ name: mesh, listen: \"127.0.0.1:{route}\", routes: [{routes}] }}");
    let _brokers =
        ports.map(|(port, route)| broker(require::nats_server(), dir.path(), port, &cluster(route)));
    eventually_blocking("the buckets exist", || init(dir.path(), &[]).0);
    // The folders of the streams on each broker.
    let streams = || {
        ports.map(|(port, _)| {
            let accounts =
                std::fs::read_dir(dir.path().join(format!("n{port}/jetstream"))).unwrap().flatten();
            accounts
                .filter_map(|account| std::fs::read_dir(account.path().join("streams")).ok())
                .flatten()
                .count()
        })
    };
    let all: usize = streams().iter().sum();
    assert!(all > 10);
    eventually_blocking("every broker has every stream", || {
        init(dir.path(), &["--replicas", "3"]).0 && streams() == [all; 3]
    });
}

/// The oldest broker in the manual runs a mesh, although those before 2.15 put consumers on one that has
/// crashed.
#[tokio::test]
async fn commands_work_at_the_first_try_after_a_failover_slow() {
    let mut team = Team::init(3, "").await;
    team.nats = require::old_nats_server("2.11");
    team.start_brokers();
    team.start("serve", "serve");
    team.start("vault", "vault");
    team.write_app("site", "${config:title} ${secret:key}", json!({"min_healthy_time": "1s"}));
    team.write_site("web[1-2]", "first");
    team.write("key", "good");
    team.wait_for(Ready::Vault).await;
    team.wait_for(Ready::Services).await;
    team.ok("apply site --secret own/app/key=key").await;
    let machines = team.machines("web[1-2]", "first good").await;
    team.ok("remove web2").await;
    team.write_site("web[1-2]", "second");
    team.ok("apply site --wait").await;
    assert_eq!(machines.files(), ["second good", "first good"]);

    // From here on, changes need neither a rollout nor the vault.
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site --now").await;
    Fleet::until(1, async || machines.count("first")).await;
    team.wait_for(Ready::Services).await;

    team.kill("broker3");
    team.wait_for(Ready::FailedOver).await;
    team.ok("config set @web app title second").await;
    for number in 1..=4 {
        team.ok(&format!("config set @web app title number{number}")).await;
        team.fails("status --fail-on services", "mesh-3 is not current").await;
    }
    // For four minutes, the cluster can place the machine's consumer on the crashed broker. The machine's
    // last attempt in that time can take two more minutes, because its timeouts grow.
    let limit = std::time::Duration::from_mins(7);
    quartermaster_test_support::wait::eventually_within(limit, "the last value", || {
        machines.count("number4") == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fixed_list_of_users_works_with_2_10_and_names_the_version_of_2_9_slow() {
    let mut site = Site::start(Options { nats: Some("2.10"), ..Options::default() }).await;
    site.start_machines().await;
    site.assign(&site.web1().module("forge").file("a", "text")).await;
    site.web1().holds("a", "text").await;
    let mut site = Site::start(Options { nats: Some("2.9"), ..Options::default() }).await;
    site.start_machines().await;
    eventually("the version is named", || site.web1().log().contains("needs 2.10 or later").then_some(()))
        .await;
}
