//! Machines that come and go.

use quartermaster_mesh_proto::nkey::PublicNkey;
use serde_json::{Value, json};

use crate::support::{Fleet, Team};

async fn with_app(serve: &str, machines: &str) -> Team {
    let team = Team::running(serve).await;
    team.write_app("site", "${config:title} ${secret:key}", Value::Null);
    team.write_site(machines, "first");
    team.write("key", "good");
    team.ok("apply site --secret own/app/key=key").await;
    team
}

/// Whether new keys can join with this name and an ephemeral invitation.
async fn joins(team: &Team, name: &str) -> bool {
    let token = team.ok(&format!("invite {name} --ephemeral")).await;
    team.run(&format!("join --dir again/{name} --timeout 0 < {token}")).await.code == Some(0)
}

#[tokio::test]
async fn only_the_name_of_an_ephemeral_machine_that_stays_away_is_reused() {
    let team = with_app("--reuse-after 10s", "web[1-4]").await;
    let gone = [
        team.machines_in("machines", "web[1-2]", "--ephemeral").await,
        team.machines("web3", "first good").await,
    ];
    let online = team.machines_in("machines", "web4", "--ephemeral").await;
    for machines in [&gone[0], &online] {
        Fleet::all_have(machines, "first good").await;
    }
    assert!(!joins(&team, "web1").await);
    team.ok("remove web2").await;
    drop(gone);
    Fleet::until(true, async || joins(&team, "web1").await).await;
    for name in ["web2", "web3", "web4"] {
        assert!(!joins(&team, name).await, "{name}");
    }
    Fleet::all_have(&team.machines_in("again", "web1", "--ephemeral").await, "first good").await;
}

#[tokio::test]
async fn a_machine_that_stays_away_is_forgotten() {
    let mut team = with_app("--reuse-after 10s --forget-after 10s", "web[1-2]").await;
    let (gone, _stays) = (
        team.machines_in("machines", "web1", "--ephemeral").await,
        team.machines("web2", "first good").await,
    );
    Fleet::all_have(&gone, "first good").await;

    Fleet::until(true, async || team.ok("report").await.contains("web1")).await;
    drop(gone);
    Fleet::until(json!("not-joined"), async || team.json("machine list").await[0]["state"].clone()).await;
    for line in ["vault keys", "report"] {
        Fleet::until((line, false), async || (line, team.ok(line).await.contains("web1"))).await;
    }
    team.ok("status --fail-on any").await;
    // It was only switched off. Its logins now last the usual time.
    team.start("serve", "serve --state-dir serve");
    team.ok(&format!("join --dir machines/web1 < {}", team.ok("invite web1 --ephemeral").await)).await;
    team.ok("vault set own/app/key < better").await;
    team.machines("web1", "first better").await;
}

#[tokio::test]
async fn ranges_are_removed_and_revocations_never_outgrow_the_account() {
    let team = with_app("", "web[1-4]").await;
    let machines = team.machines("web[1-4]", "first good").await;
    assert_eq!(team.ok("remove web[1-2]").await.matches("was removed").count(), 2);
    // As if so many more were removed. An account's JWT has room for about 11,000.
    for (round, count) in [(0_u8, 7_000_u16), (1, 7_000)] {
        let mut site: Value =
            serde_json::from_slice(&std::fs::read(team.at("mesh/site.json")).unwrap()).unwrap();
        for number in 0..count {
            let key = PublicNkey::user(std::array::from_fn(|at| {
                [number.to_le_bytes()[0], number.to_le_bytes()[1], round][at % 3]
            }));
            site["broker"]["revoked"][key.to_string()] = json!(4_000_000_000_u32);
        }
        team.write("mesh/site.json", site.to_string());
        team.ok("init").await;
    }
    team.ok("remove web3").await;
    team.ok("config set @web app title second").await;
    Fleet::until("second good".to_owned(), async || machines.files().remove(3)).await;
    for name in ["web1", "web2", "web3"] {
        assert_eq!(team.may_log_in(name, "machines").await, [false], "{name}");
    }
    assert_eq!(machines.count("first good"), 3);
}

#[tokio::test]
async fn a_fleet_that_is_all_away_is_not_healthy() {
    let team = with_app("", "web[1-2]").await;
    Fleet::all_have(&team.machines_in("machines", "web[1-2]", "--ephemeral").await, "first good").await;
    team.fails("status --fail-on offline", "all 2 ephemeral machines are offline").await;
    team.fails("apply site --wait --timeout 1s", "has not arrived on 2 machines").await;
}
