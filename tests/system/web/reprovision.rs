//! Tests the button *Reprovision* in a browser, with rules and a running server.

use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::browser::{TOKEN, log_in};
use crate::slow::runbooks::scene::{GOOD_RULES, Scene};
use crate::support::browser::{Browser, browsers};

/// Checks the page on a phone, and saves it for `make pictures`.
async fn examine(browser: &Browser, axe: &str, name: &str) {
    browser.save_every_look(name).await;
    browser.looks(360, 740, "dark").await;
    assert_eq!(browser.barriers(axe).await, [""; 0], "{name}");
    assert_eq!(browser.value("document.documentElement.scrollWidth").await, json!(360), "{name}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_admin_reprovisions_after_a_preflight() {
    let browsers = browsers();
    let axe = std::fs::read_to_string(require::fetched("axe")).unwrap();
    let mut scene = Scene::tokens();
    scene.write("admin.token", TOKEN);
    scene.set(
        "web: {anonymous_read: true, admin_token_file: DIR/admin.token}\nstaging: {confirm_within: 10m}",
    );
    let machine = scene.serving().await;
    let page = |path: &str| format!("http://127.0.0.1:{}{path}", scene.site.monitor);
    let browser = Browser::start(browsers).await;
    browser.go(&page("/login")).await;
    log_in(&browser, TOKEN).await;

    // The open page follows the rules, with its verdict.
    browser.click("nav a[href='/outdated']").await;
    browser.until("#outdated", "up to date").await;
    browser.until(".headline", "✓").await;
    scene.write("rules.yaml", "rules: [{defer: it is not in the <b>inventory}]");
    browser.until("#outdated", "reprovisioning would fail").await;
    browser.until(".headline", "✗").await;
    examine(&browser, &axe, "outdated").await;

    browser.go(&page("/")).await;
    browser.until("#failures", "The current problem is shown at the top").await;
    browser.save_every_look("fleet-blocked").await;
    browser.go(&page("/hosts")).await;
    browser.until("#list .state", "renewal blocked").await;
    examine(&browser, &axe, "list-blocked").await;

    browser.click("#list a.host").await;
    browser.until("p.now", "renewal blocked").await;
    browser.until("#now", "Rules produce a configuration").await;
    let shown = browser.text("main").await;
    assert_eq!(shown.matches("it is not in the <b>inventory").count(), 1, "{shown}");
    examine(&browser, &axe, "unrenewable").await;

    browser.click("button[name=reprovision]").await;
    browser.until("[role=alert]", "shows that reprovisioning would fail").await;
    browser.until("#rehearsal", "it is not in the <b>inventory").await;
    browser.until("#rehearsal", "correct the rules").await;
    assert_eq!(browser.value("document.querySelector('main button') === null").await, json!(true));
    examine(&browser, &axe, "refusal").await;

    scene.write("rules.yaml", &format!("all: {{configuration: {{loglevel: debug}}}}\n{GOOD_RULES}"));
    browser.go(&page("/hosts")).await;
    browser.until("#list .state", "outdated").await;
    browser.save_every_look("list-outdated").await;
    browser.go(&page(&format!("/hosts/{}", machine.name))).await;
    browser.until("#now", "loglevel: ").await;
    browser.save_every_look("changed").await;
    browser.click("button[name=reprovision]").await;
    browser.until("#rehearsal", "debug").await;
    examine(&browser, &axe, "rehearsal").await;
    assert_eq!(machine.configures(), 1);

    browser.enter("#why", "for a longer log").await;
    browser.click("main button.danger").await;
    browser.until(".notice.good", "will be reprovisioned").await;
    scene.serves(&machine, 2).await;
    browser.until("#now", "up to date").await;
    browser.quit().await;

    let audit = scene.read("state/audit.log");
    let records = audit.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let done: Vec<_> = records
        .filter(|record| record["outcome"] == "done")
        .map(|record| json!(["verb", "host", "who", "why", "via", "detail"].map(|name| &record[name])))
        .collect();
    assert_eq!(done, [json!(["reprovision", machine.name, "kim@ops", "for a longer log", "web", null])]);
}
