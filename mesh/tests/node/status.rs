//! What operators see of the machines: `status`, `show`, `report` and the metrics of `serve`.

use std::io::{Read as _, Write as _};

use quartermaster_test_support::broker::free_port;
use serde_json::Value;

use crate::support::{Fleet, Team};

fn get(port: u16, path: &str, headers: &str) -> String {
    let (mut stream, mut reply) = (std::net::TcpStream::connect(("127.0.0.1", port)).unwrap(), String::new());
    write!(stream, "GET {path} HTTP/1.0\r\n{headers}\r\n").unwrap();
    stream.read_to_string(&mut reply).unwrap();
    reply
}

#[tokio::test]
async fn no_state_is_better_than_the_truth() {
    let port = free_port();
    let mut team = Team::running(&format!("--metrics 127.0.0.1:{port}")).await;
    let has_metric = async |line: &str| {
        Fleet::until((line, true), async || {
            (line, get(port, "/metrics", "").contains(&format!("\nquartermaster_mesh_{line}\n")))
        })
        .await;
    };
    let shows = async |team: &Team, states: [&str; 2]| {
        Fleet::until(states.map(str::to_owned).to_vec(), async || team.states().await).await;
    };
    team.write_app("site", "${config:title} ${secret:key}", Value::Null);
    team.write_site("web[1-2]", "first");
    team.ok("apply site").await;
    let (_web1, web2) =
        (team.machines_in("machines", "web1", "").await, team.machines_in("machines", "web2", "").await);
    // A module that is loading its templates is `waiting` too.
    Fleet::until(true, async || team.run("status").await.out.contains("secret key")).await;
    shows(&team, ["waiting", "waiting"]).await;
    team.fails("status --fail-on waiting", "secret key").await;
    team.ok("vault set own/app/key < good").await;
    shows(&team, ["applied", "applied"]).await;
    assert!(team.ok("status --fail-on any").await.starts_with("✓ all 2 machines are in the declared state"));
    has_metric(r#"modules{state="applied"} 2"#).await;

    team.sh("mkdir -p clone/web2; cd machines/web2; cp machine.nk provisioner-broker engine.creds ../../clone/web2");
    let clone = team.machines_in("clone", "web2", "").await;
    shows(&team, ["applied", "failed"]).await;
    // One survey can miss a clone that replies much later than its original.
    Fleet::until(true, async || {
        let ran = team.run("status --fail-on failed").await;
        ran.code == Some(1) && format!("{}{}", ran.out, ran.err).contains("several machines use this name")
    })
    .await;

    drop((clone, web2));
    shows(&team, ["applied", "offline"]).await;
    team.fails("status --fail-on offline", "last seen 20").await;
    team.fails("report --fail-on offline", "offline").await;
    let screen =
        quartermaster_test_support::terminal::on_terminal(team.command("status").env("NO_COLOR", "1"), 160);
    assert!(
        screen.starts_with("✗ 1 of 2 machines needs attention  ") && screen.contains("WHAT TO DO"),
        "{screen}"
    );
    assert!(
        screen
            .lines()
            .any(|line| line.contains("offline") && line.ends_with("quartermaster-mesh remove web2")),
        "{screen}"
    );
    let mut watch =
        team.command("watch --every 1s --json").stdout(std::process::Stdio::piped()).spawn().unwrap();
    let looks = tokio::task::spawn_blocking(move || {
        let looks: Vec<_> = std::io::BufRead::lines(std::io::BufReader::new(watch.stdout.take().unwrap()))
            .take(2)
            .map(Result::unwrap)
            .collect();
        (looks, watch.wait().unwrap().success())
    });
    let (looks, has_ended_well) = looks.await.unwrap();
    assert!(has_ended_well && looks.len() == 2 && looks[1].contains("1 of 2 machines"), "{looks:?}");
    team.ok("status --fail-on failed,waiting,behind,services").await;
    let listed = team.json("machine list").await;
    assert!(
        listed[0]["online"] == true && listed[1]["online"] == false && listed[1]["last_seen"].is_string(),
        "{listed}"
    );
    has_metric(r#"machines{state="offline"} 1"#).await;

    team.kill("vault");
    shows(&team, ["unknown", "offline"]).await;
    team.fails("status --fail-on services", "machines get no secrets").await;
    has_metric(r#"problem{part="vault"} 1"#).await;
    team.kill("broker");
    has_metric("connected 0").await;
    assert!(!get(port, "/metrics", "").contains("applied"));
    team.kill("serve");
    team.start_brokers();
    Fleet::until(true, async || team.run("status").await.out.contains("machines cannot join")).await;
}

#[tokio::test]
async fn the_page_asks_for_its_token() {
    let (mut team, port) = (Team::running("").await, free_port());
    team.write("token", "sixteen letters!\n");
    team.start("page", &format!("serve --page 127.0.0.1:{port} --page-token-file token"));
    team.logged("page", "serving the web UI").await;
    // `any:sixteen letters!` and `any:wrong`
    for (header, status) in [
        ("", "401"),
        ("Authorization: Basic YW55Ondyb25n\r\n", "401"),
        ("Authorization: Basic YW55OnNpeHRlZW4gbGV0dGVycyE=\r\n", "200"),
    ] {
        assert_eq!(&get(port, "/", header)[9..12], status, "{header}");
    }
}

#[tokio::test]
async fn names_that_are_unknown_do_not_pass_as_good() {
    let team = Team::running("").await;
    team.write_app("site", "${config:title}", Value::Null);
    team.write_site("web1", "first");
    team.ok("apply site").await;
    for (line, says) in [
        ("report web1 --fail-on offline", "not seen yet"),
        ("report wbe1 --fail-on unknown", "nothing is assigned to wbe1; did you mean `web1`?"),
        ("report wbe1 --watch --fail-on unknown", "nothing is assigned to wbe1; did you mean `web1`?"),
        ("report web1 ap --fail-on unknown", "ap is not assigned to web1; did you mean `app`?"),
        ("rollout status ap --watch", "there is no module ap; did you mean `app`?"),
        ("rollout pause ap", "there is no module ap; did you mean `app`?"),
        ("remove wbe1", "wbe1 is not a member"),
    ] {
        team.fails(line, says).await;
    }
    assert!(team.run("needs wbe1").await.err.contains("did you mean `web1`?"));
    assert_eq!(team.run("needs web1").await.err, "");
    // Names that a group has for future machines raise no alert.
    team.ok("report --fail-on offline,unknown").await;
    team.ok("rollout status app --watch").await;
}
