//! Tests that the page and the HTTP API of every instance show the whole fleet of a cluster.

use quartermaster_emulator::emulate::Fleet;
use quartermaster_test_support::files::write_private;
use quartermaster_test_support::wait::eventually_equals;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::canary::FLEET_LOGIN;
use crate::cluster::shared::{share, site};
use crate::cluster::site::{Member, members};
use crate::control::site::{by, client, good};
use crate::support::eventually;
use crate::support::site::Site;

const TOKEN: &str = "an-admin-token-of-sufficient-length";

/// Two instances, four servers that serve, and twelve for which the helper fails while the file `broken` exists.
async fn cluster() -> (Vec<Member>, [Fleet; 2], Site, TempDir) {
    let (site, dir) = site();
    let (broken, token) = (site.path("broken"), site.path("admin.token"));
    std::fs::write(&broken, "").unwrap();
    write_private(&token, TOKEN);
    site.helper_also(&format!("case $identity in db*) [ -e {} ] && exit 3;; esac", broken.display()));
    let yaml = format!(
        "cluster: {{mode: shared, ttl: 10m}}\nretry: {{first: 10m}}\nweb: {{anonymous_read: true, admin_token_file: {}}}\n{FLEET_LOGIN}",
        token.display()
    );
    let mut members = members(&site, &dir, 2, &yaml);
    share(&mut members).await;
    let fleets = [site.servers("web", 4, |_| ()).await, site.servers("db", 12, |_| ()).await];
    for member in &mut members {
        eventually("each instance counts all servers", || {
            let status = member.process().status();
            let fleet = &status["fleet"];
            // An instance that was too busy for its overview is not asked again until it answers a ping.
            let is_complete = !status["warnings"].to_string().contains("may be missing");
            is_complete && fleet["serving"] == 4 && fleet["retrying"] == 12 && fleet["own"]["retrying"] != 12
        })
        .await;
    }
    (members, fleets, site, dir)
}

fn get(member: &Member, path: &str) -> Value {
    let (code, body) = member.process.as_ref().unwrap().get(path).unwrap();
    assert_eq!(code, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

/// The names on all pages of five, and the total that each page gives.
fn paged(member: &Member) -> Value {
    let (mut names, mut totals, mut after) = (Vec::new(), Vec::new(), String::new());
    loop {
        let page = get(member, &format!("/api/v1/hosts?most=5{after}"));
        names.extend(page["hosts"].as_array().unwrap().iter().map(|host| host["identity"].clone()));
        totals.push(page["total"].clone());
        let Some(next) = page["next"].as_str() else { return json!([names, totals]) };
        after = format!("&after={next}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_instance_shows_and_retries_all_servers() {
    let (members, [web, db], site, _dir) = cluster().await;
    let names: Vec<_> = db.report().servers.into_keys().chain(web.report().servers.into_keys()).collect();
    for member in &members {
        eventually_equals(json!([names, [16, 16, 16, 16]]), || async { paged(member) }).await;
        eventually_equals(json!(12), || async {
            get(member, "/api/v1/overview")["failures"][0]["hosts"].clone()
        })
        .await;
        for name in &names[..12] {
            let path = format!("/api/v1/hosts/{name}");
            let process = member.process.as_ref().unwrap();
            eventually("it shows the server's failure", || {
                process.get(&path).is_some_and(|(_, host)| host.contains(r#""cause":"helper""#))
            })
            .await;
        }
        eventually("the page lists all", || {
            let (_, page) = member.process.as_ref().unwrap().get("/hosts").unwrap();
            names.iter().all(|name| page.contains(name.as_str()))
        })
        .await;
    }
    std::fs::remove_file(site.path("broken")).unwrap();
    let process = members[0].process.as_ref().unwrap();
    let (code, body) =
        process.post("/api/v1/failures/helper/retry", TOKEN, r#"{"who":"ann","why":"repaired"}"#).unwrap();
    assert_eq!(
        (code, &serde_json::from_str::<Value>(&body).unwrap()["retried"]["hosts"]),
        (200, &json!(12)),
        "{body}"
    );
    db.wait_until_all_provisioned(crate::support::site::PATIENCE).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn dry_run_of_forget_covers_the_cluster() {
    let (mut members, _fleets, _site, _dir) = cluster().await;
    let process = members[0].process();

    let request = r#"{"who":"ann","why":"a look","dry_run":true}"#;
    let (_, body) = process.post("/api/v1/hosts/*/forget", TOKEN, request).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&body).unwrap()["would_forget"]["hosts"], 16, "{body}");

    let ran = members[1].command(&["forget", "*", "--dry-run"]).await;
    assert!(ran.out.starts_with("would forget 16 servers\n  db1.example.net\n"), "{ran:?}");
    assert_eq!(members[1].command(&["hosts"]).await.out.lines().count(), 16);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn every_instance_sorts_all_servers_and_passes_reprovision_on() {
    let (members, _fleets, _site, _dir) = cluster().await;
    let request = r#"{"who":"ann","why":"a look","names":["web2.example.net"],"dry_run":true}"#;

    for member in &members {
        let process = member.process.as_ref().unwrap();
        eventually("serving servers come before retrying ones", || {
            let (_, page) = process.get("/hosts?sort=-state").unwrap();
            let (_, table) = page.split_once("<tbody>").unwrap();
            let places = ["web1.", "web4.", "db1.", "db9."].map(|name| table.find(name));
            page.contains("<b>16</b> servers") && places[0].is_some() && places.is_sorted()
        })
        .await;

        eventually_equals(json!(["web2.example.net"]), || async {
            let (_, body) = process.post("/api/v1/reprovision", TOKEN, request).unwrap();
            serde_json::from_str::<Value>(&body).unwrap()["reprovision"]["rehearsal"][0]["names"].clone()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn page_knows_that_another_instance_is_paused() {
    let (site, dir) = site();
    let mut members = members(&site, &dir, 2, &format!("cluster: {{mode: shared}}\n{FLEET_LOGIN}"));
    share(&mut members).await;
    let _fleet = site.servers("web", 1, |_| ()).await;
    let shows = |text: &str| members[0].process.as_ref().unwrap().get("/").unwrap().1.contains(text);
    eventually("all is right", || shows("✓")).await;
    good(&client(&site).await, "quartermaster.pause.p2.example.net", by("ann", "the move")).await;
    eventually("the verdict is bad", || shows("✗") && shows("p2.example.net is paused by ann")).await;
}
