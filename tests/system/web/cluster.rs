//! Tests the web UI of a cluster in a browser, through an instance whose listener has TLS.

use quartermaster_test_support::files::write_private;
use quartermaster_test_support::wait::eventually_equals;
use serde_json::json;

use super::browser::{TOKEN, log_in};
use crate::cluster::shared::site;
use crate::cluster::site::{Member, members};
use crate::fleet::canary::FLEET_LOGIN;
use crate::support::browser::{Browser, browsers};
use crate::support::eventually;
use crate::support::site::{PATIENCE, Site};

/// Starts two instances that share the work. Only the second has TLS, so that the test can query the first.
async fn start(site: &Site, dir: &tempfile::TempDir) -> [Member; 2] {
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = issued.signing_key.serialize_pem();
    for (name, text) in [("web.pem", issued.cert.pem()), ("web.key", key), ("admin", TOKEN.to_owned())] {
        write_private(dir.path().join(name), text);
    }

    let shared = format!("cluster: {{mode: shared, ttl: 10m}}\nretry: {{first: 10m}}\n{FLEET_LOGIN}");
    let tls = "listen_tls: {certificate: DIR/web.pem, key: DIR/web.key}\nweb: {admin_token_file: DIR/admin}";
    let tls = tls.replace("DIR", dir.path().to_str().unwrap());
    let second = members(site, dir, 2, &format!("{shared}\n{tls}")).remove(1);
    let first = members(site, dir, 1, &format!("{shared}\nweb: {{anonymous_read: true}}")).remove(0);

    let mut both = [first, second];
    both.iter_mut().for_each(Member::start);
    both[0].becomes("sharing").await;
    eventually_equals(json!([2, 2]), || async {
        let status = both[0].command(&["status", "--json"]).await.json();
        json!([0, 1].map(|at| status["answers"][at]["claims"]["members"].as_array().map(Vec::len)))
    })
    .await;
    both
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_admin_retries_filtered_servers_of_a_cluster_over_tls() {
    let browsers = browsers();
    let (site, dir) = site();
    let broken = site.path("broken");
    std::fs::write(&broken, "").unwrap();
    site.helper_also(&format!("[ -e {} ] && exit 3", broken.display()));
    let [mut plain, tls] = start(&site, &dir).await;
    let [app, db] = [site.servers("app", 2, |_| ()).await, site.servers("db", 12, |_| ()).await];
    eventually("both instances have failing servers", || {
        let fleet = &plain.process().status()["fleet"];
        fleet["retrying"] == 14 && fleet["own"]["retrying"].as_u64().is_some_and(|own| (1..14).contains(&own))
    })
    .await;

    // The login returns to the page that was asked for.
    let browser = Browser::start(browsers).await;
    browser.go(&format!("https://localhost:{}/hosts?cause=helper", tls.monitor)).await;
    log_in(&browser, TOKEN).await;
    browser.until("#retry", "Retry 14 servers").await;
    browser.until("#live", "live").await;
    assert_eq!(browser.complaints().await, [""; 0]);

    browser.enter("#text", "db?*").await;
    browser.press_enter("#text").await;
    browser.until(".filter #mistake", "Name: ").await;
    assert_eq!(browser.value("document.getElementById('text').value").await, "db?*");
    browser.enter("#text", "db*").await;
    browser.press_enter("#text").await;
    browser.until("#retry", "Retry 12 servers").await;

    // An action without a session is reported, and is not carried out after the login.
    std::fs::remove_file(broken).unwrap();
    browser.driver.delete_all_cookies().await.unwrap();
    browser.click("#retry button").await;
    browser.until(".login #dropped", "Retry now was not carried out").await;
    log_in(&browser, TOKEN).await;
    browser.until("#retry", "Retry 12 servers").await;
    browser.until("#dropped", "Nothing was changed").await;
    assert_eq!(db.stats().configures, 0);

    browser.click("#retry button").await;
    browser.until(".receipt", "A retry was requested for 12 servers.").await;
    db.wait_until_all_provisioned(PATIENCE).await.unwrap();
    browser.until("#list", "No servers match").await;
    browser.click("nav a[href='/']").await;
    browser.until("#failures", "Retry all (2)").await;
    assert_eq!(app.stats().configures, 0);

    // The mistake stays in its form while the page is updated.
    browser.click("button[value=pause]").await;
    browser.until("form.action #mistake", "Reason: a value is required").await;
    browser.until("#live", "live").await;
    browser.enter("#why", "a look").await;
    browser.press_enter("#why").await;
    browser.until("#state", "Paused").await;

    // An open page learns that its session has ended.
    write_private(dir.path().join("admin"), "another-token-of-this-test");
    browser.until(".login", "Your session has ended").await;
    browser.quit().await;
}
