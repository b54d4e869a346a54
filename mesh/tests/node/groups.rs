//! Tests that machines get the modules and values of their groups.

use serde_json::Value;

use crate::support::Fleet;

#[tokio::test]
async fn the_most_specific_value_wins() {
    let fleet = Fleet::start().await;
    let machines = fleet.mesh.machines("web[1-4]").await.unwrap();
    let have = async |files: [&str; 4]| {
        Fleet::until(files.map(String::from).to_vec(), async || machines.files()).await;
    };
    fleet.run("vault set own/app/password < unused").await;
    fleet.assign("@all", "${config:title}", Value::Null).await;
    for line in [
        "group add web web[1-3]",
        "group add zone web1 web2 --priority 1",
        "config set web1 app title own",
        "config set @zone app title zone",
        "config set @web app title web",
        "config set @all app title all",
    ] {
        fleet.run(line).await;
    }
    have(["own", "zone", "web", ""]).await;
    let why = fleet.run("config why web2 app title").await;
    assert_eq!(why, "\"zone\" from @zone\noverrides \"web\" from @web\noverrides \"all\" from @all");
    assert!(fleet.run("group list").await.contains("@zone\t1\t2\t\n@web\t0\t3\t\n@all\tlast\t3\tapp"));
    fleet.fails("config why web2 app other", "not set for web2, @zone, @web, @all").await;
    fleet.fails("config set @wbe app title x", "there is no group @wbe").await;
    fleet.fails("unassign web2 app", "web2 inherits app from the group @all").await;

    for line in [
        "config unset web1 app title",
        "group remove zone web2",
        "group remove web web3",
        "group add all web4",
    ] {
        fleet.run(line).await;
    }
    have(["zone", "web", "", "all"]).await;
    fleet.assign("web2", "special ${config:title}", Value::Null).await;
    fleet.run("unassign @all app").await;
    have(["", "special web", "", ""]).await;
}
