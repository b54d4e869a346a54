//! Tests in a browser, with rules and running servers: the page *Outdated*, and the buttons *Reprovision* and *Retry now*.

use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::browser::{TOKEN, log_in};
use crate::slow::runbooks::machine::fault;
use crate::slow::runbooks::scene::{GOOD_RULES, Scene};
use crate::support::browser::{Browser, browsers};

/// Checks the page on a phone, and saves it for `make pictures`.
async fn examine(browser: &Browser, axe: &str, name: &str) {
    browser.save_every_look(name).await;
    browser.looks(360, 740, "dark").await;
    assert_eq!(browser.barriers(axe).await, [""; 0], "{name}");
    assert_eq!(browser.value("document.documentElement.scrollWidth").await, json!(360), "{name}");
}

/// With six servers that are up to date and one that is not, the page *Outdated* leads to all of them.
async fn list_outdated(browser: &Browser, axe: &str) {
    browser.click("nav a[href='/outdated']").await;
    browser.until("#outdated tbody tr:nth-child(2)", "Show all 6").await;
    browser.until("#outdated tbody tr", "outdated").await;
    examine(browser, axe, "outdated-groups").await;
    assert!(!browser.text("#outdated").await.contains("db6"));
    browser.click(".names > a").await;
    browser.until("#outdated .names", "db6.example.net").await;

    browser.click("a[href$='mark=outdated']").await;
    browser.until("#list .state", "outdated").await;
    assert_eq!(browser.text(".found").await, "1 server");
    browser.save_every_look("list-outdated").await;
    browser.click("[name=mark] option[value=blocked]").await;
    browser.click(".filter button").await;
    browser.until("#list", "No servers match").await;
}

/// A retry of a server that did not come back is no sign of life.
async fn retry_unconfirmed(browser: &Browser, scene: &mut Scene) {
    scene.restart("staging: {confirm_within: 2s}").await;
    let machine = scene.boot(fault("no_return")).await;
    let unseen_ms = || scene.host(&machine)["last_seen_ms"].as_u64().unwrap_or_default();
    scene
        .until("it is unconfirmed", || scene.host(&machine)["state"] == "unconfirmed" && unseen_ms() > 2000)
        .await;

    browser.go(&format!("http://127.0.0.1:{}/hosts/{}", scene.site.monitor, machine.name)).await;
    browser.click("a.person").await;
    log_in(browser, TOKEN).await;
    browser.until("p.now", "Unconfirmed").await;
    let before = unseen_ms();
    browser.click("button[name='confirm.retry']").await;
    browser.until(".receipt", "A retry was requested.").await;
    assert!(unseen_ms() >= before, "{before}: {}", scene.host(&machine));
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
    browser.go(&page("/hosts?mark=blocked")).await;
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
    let _others = scene.site.servers("db", 6, |_| ()).await;
    list_outdated(&browser, &axe).await;

    scene.run("quartermaster pause --reason maintenance").await;
    browser.go(&page(&format!("/hosts/{}", machine.name))).await;
    browser.until("#now", "loglevel: ").await;
    browser.save_every_look("changed").await;
    browser.click("button[name=reprovision]").await;
    browser.until("#rehearsal", "debug").await;
    examine(&browser, &axe, "rehearsal").await;
    assert_eq!(machine.configures(), 1);

    browser.enter("#why", "for a longer log").await;
    browser.click("main button.danger").await;
    browser.until(".receipt", "Reprovisioning was requested.").await;
    browser.until("#request", "provisioning is paused").await;
    examine(&browser, &axe, "waiting-request").await;
    assert!(
        scene.run(&format!("quartermaster host {}", machine.name)).await.has("reprovision request waiting")
    );

    scene.run("quartermaster resume --reason done").await;
    scene.serves(&machine, 2).await;
    browser.until("#now", "up to date").await;
    assert_eq!(browser.text("#request").await, "");
    // A minute later, the message is gone.
    browser.value("(now => Date.now = () => now() + 60000)(Date.now) && null").await;
    browser.until_gone(".receipt").await;

    let audit = scene.read("state/audit.log");
    let records = audit.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let done: Vec<_> = records
        .filter(|record| record["outcome"] == "done" && record["via"] == "web")
        .map(|record| json!(["verb", "host", "who", "why", "via", "detail"].map(|name| &record[name])))
        .collect();
    assert_eq!(done, [json!(["reprovision", machine.name, "kim@ops", "for a longer log", "web", null])]);

    retry_unconfirmed(&browser, &mut scene).await;
    browser.quit().await;
}
