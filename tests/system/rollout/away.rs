//! Tests an instance of a cluster that returns after the others have gone on without it.

use std::time::Duration;

use quartermaster_lab::emulate::FaultPlan;
use serde_json::json;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

use super::running::WEB1;
use super::staging::FLEET_LOGIN;
use crate::cluster::shared::{share, site};
use crate::cluster::site::{Member, members};
use crate::control::site::{client, good};
use crate::support::{eventually, eventually_within, free_port};

fn yaml() -> String {
    format!(
        "cluster: {{mode: shared, ttl: 6s}}\nstate_dir: OWN.state\nretry: {{first: 1s, cap: 1s}}\n{FLEET_LOGIN}"
    )
}

async fn counts(member: &mut Member, state: &str, count: u64) {
    eventually(&format!("{count} {state}"), || member.process().fleet(state) == count).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn forget_reaches_stopped_instance() {
    let (site, dir) = site();
    let mut members = members(&site, &dir, 2, &yaml());
    share(&mut members[..1]).await;
    let fleet = site.servers("web", 2, |_| ()).await;
    counts(&mut members[0], "serving", 2).await;
    assert!(fleet.cut_power(WEB1, None));
    members[1].start();
    members[1].becomes("sharing").await;
    counts(&mut members[1], "serving", 2).await;

    members[0].kill();
    counts(&mut members[1], "serving", 2).await;
    let ran = members[1].command(&["forget", WEB1, "--why", "retired"]).await;
    assert_eq!(ran.code, Some(0), "{ran:?}");

    members[0].start();
    lists_only_web2(&mut members[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn forget_outlasts_unanswered_restart() {
    let (site, dir) = site();
    let mut members = members(&site, &dir, 2, &yaml());
    share(&mut members[..1]).await;
    let vanishes = FaultPlan::parse(&format!("vanish/restart=@{WEB1}")).unwrap();
    let _fleet = site.servers("web", 2, |settings| settings.faults = vanishes).await;
    counts(&mut members[0], "serving", 1).await;

    let page = format!("/api/v1/hosts/{WEB1}");
    eventually("it waits for the reply", || {
        members[0].process().get(&page).is_some_and(|(_, host)| host.contains(r#""step":"restart""#))
    })
    .await;
    members[1].start();
    members[1].becomes("sharing").await;
    counts(&mut members[1], "serving", 1).await;

    let ran = members[1].command(&["forget", "web1*", "--why", "retired"]).await;
    assert_eq!(ran.code, Some(0), "{ran:?}");

    // Two cycles try the restart, each for up to 66 seconds.
    eventually_within(Duration::from_secs(200), "the instance that restarted it has dropped it", || {
        members[0].process().get("/api/v1/hosts").is_some_and(|(_, list)| !list.contains(WEB1))
    })
    .await;
    lists_only_web2(&mut members[1]).await;
}

async fn lists_only_web2(member: &mut Member) {
    member.process().ready().await;
    eventually("only the other server is listed", || {
        let hosts = member.process().get("/api/v1/hosts");
        hosts.is_some_and(|(_, list)| list.contains("web2.") && !list.contains(WEB1))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn missed_forget_ends_a_failing_renewal() {
    let (site, dir) = site();
    let broken = site.path("broken");
    site.helper_also(&format!("[ ! -e '{}' ] || exit 1", broken.display()));
    let mut members = members(&site, &dir, 2, &yaml().replace("first: 1s, cap: 1s", "first: 10m, cap: 10m"));
    share(&mut members[..1]).await;
    let fleet = site.servers("web", 2, |_| ()).await;
    counts(&mut members[0], "serving", 2).await;

    std::fs::write(broken, "").unwrap();
    let ran = members[0].command(&["reprovision", WEB1, "--why", "new data"]).await;
    assert_eq!(ran.code, Some(0), "{ran:?}");
    counts(&mut members[0], "retrying", 1).await;
    assert!(fleet.cut_power(WEB1, None));
    members[1].start();
    members[1].becomes("sharing").await;
    counts(&mut members[1], "serving", 1).await;

    members[0].kill();
    counts(&mut members[1], "serving", 1).await;
    let ran = members[1].command(&["forget", WEB1, "--why", "retired"]).await;
    assert_eq!(ran.code, Some(0), "{ran:?}");

    members[0].start();
    lists_only_web2(&mut members[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn overtaken_attempt_is_dropped() {
    let (site, dir) = site();
    let repaired = site.path("repaired");
    site.helper_also(&format!("[ -e '{}' ] || exit 1", repaired.display()));
    // The first instance can read no record and ping no server until somebody listens here.
    let gate = format!("127.0.0.1:{}", free_port());
    let gated = format!("fleet: {{collectives: [mcollective], server: 'nats://{gate}'}}");
    let mut second = members(&site, &dir, 2, &yaml()).remove(1);
    let mut first = members(&site, &dir, 1, &yaml().replace(FLEET_LOGIN, &gated)).remove(0);

    first.start();
    first.becomes("sharing").await;
    let _fleet = site.servers("web", 1, |settings| settings.lock_time = Duration::from_millis(1)).await;
    eventually("it keeps failing", || first.process().fleet("failed_total") > 1).await;
    first.kill();

    std::fs::write(repaired, "").unwrap();
    second.start();
    second.becomes("sharing").await;
    counts(&mut second, "serving", 1).await;
    second.kill();
    // Its claim would tell the first instance that the work is done.
    let client = client(&site).await;
    good(&client, "$JS.API.STREAM.PURGE.KV_QUARTERMASTER_CLAIMS", json!({})).await;

    first.start();
    eventually("it calls the server in vain", || {
        first.process().get("/api/v1/hosts").is_some_and(|(_, list)| list.contains(r#""step":"jwt""#))
    })
    .await;
    tokio::spawn(forward(TcpListener::bind(gate).await.unwrap(), site.broker.address()));
    counts(&mut first, "serving", 1).await;
    assert_eq!(first.process().fleet("failed_total"), 0);
}

async fn forward(listener: TcpListener, broker: String) {
    while let Ok((mut client, _)) = listener.accept().await {
        let mut broker = TcpStream::connect(&broker).await.unwrap();
        tokio::spawn(async move { copy_bidirectional(&mut client, &mut broker).await });
    }
}
