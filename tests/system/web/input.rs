//! Tests in a browser that Enter runs only the action of its field, and that live updates lose no input.

use std::time::Duration;

use serde_json::json;

use super::browser::{TOKEN, Watched, log_in};
use crate::support::browser::{Browser, browsers};
use crate::support::eventually;

/// Counts the updates that the page receives in `window.updates`, whether it shows them or not.
const COUNT_UPDATES: &str = "window.updates = 0; const listen = EventSource.prototype.addEventListener; \
    EventSource.prototype.addEventListener = function (type, listener) { \
      listen.call(this, type, (event) => { listener(event); if (/\"(list|now)\":/.test(event.data)) updates++; }); };";

/// The width of each picture in the page's content, or 0 if it can't be shown.
const WIDTHS: &str = "const done = arguments[0]; Promise.all([...document.querySelectorAll('main img')] \
    .map((image) => image.decode().then(() => image.naturalWidth, () => 0))).then(done);";

async fn next_update(browser: &Browser) {
    const WAIT: &str =
        "const [before, done] = [updates, arguments[0]]; setInterval(() => updates > before && done(), 20);";
    browser.driver.execute_async(WAIT, Vec::new()).await.unwrap();
}

#[actix::test]
async fn enter_runs_its_own_action_and_updates_lose_no_input() {
    let browsers = browsers();
    let watched = Watched::start("0").await;
    let fleet = watched.fleet(4, Duration::ZERO).await;
    eventually("all but one are provisioned", || watched.status()["fleet"]["provisioned_total"] == 3).await;
    let browser = Browser::start(browsers).await;
    browser.cdp("Page.addScriptToEvaluateOnNewDocument", json!({"source": COUNT_UPDATES})).await;
    browser.go(&watched.page("/login")).await;
    log_in(&browser, TOKEN).await;
    browser.until(".person", "kim@ops").await;

    // The list is updated around a focused link, and keeps selected text.
    browser.go(&watched.page("/hosts")).await;
    browser.value("(window.link = document.querySelector('#list a[href*=node3]')).focus()").await;
    browser.until_changed("#list tbody").await;
    assert_eq!(browser.value("document.activeElement === link").await, true);
    let selected = "getSelection().toString()";
    let text =
        browser.value(&format!("(getSelection().selectAllChildren(link.closest('tr')), {selected})")).await;
    next_update(&browser).await;
    assert_eq!(browser.value(selected).await, text);
    browser.value("getSelection().removeAllRanges()").await;

    // An update arrives between the press and the release of the mouse button.
    let middle = browser
        .value("(box => [box.x + box.width / 2, box.y + box.height / 2])(link.getClientRects()[0])")
        .await;
    let mouse =
        |kind| json!({"type": kind, "x": middle[0], "y": middle[1], "button": "left", "clickCount": 1});
    browser.cdp("Input.dispatchMouseEvent", mouse("mousePressed")).await;
    next_update(&browser).await;
    browser.cdp("Input.dispatchMouseEvent", mouse("mouseReleased")).await;
    browser.until("h1", "node3.example.net").await;

    // Typed text outlasts the updates after the field has lost the focus. Enter there retries the server.
    browser.enter("#why", "the record exists").await;
    browser.value("document.activeElement.blur()").await;
    browser.until_changed("#details .facts").await;
    assert_eq!(browser.value("document.getElementById('why').value").await, "the record exists");
    browser.save_every_look("actions").await;
    browser.press_enter("#why").await;
    browser.until(".notice.good", "A retry was requested.").await;

    // Forget deletes nothing until it is confirmed.
    let is_known = || watched.daemon.get("/api/v1/hosts/node1.example.net").0 == 200;
    browser.go(&watched.page("/hosts/node1.example.net")).await;
    browser.click("button[name='confirm.forget']").await;
    browser.until("h1", "Forget node1.example.net?").await;
    browser.save_every_look("confirm-forget").await;
    assert!(is_known());
    browser.enter("#why", "it is gone").await;
    browser.press_enter("#why").await;
    browser.until("main", "1 server forgotten: node1.example.net").await;
    assert!(!is_known());

    browser.go(&watched.page("/docs")).await;
    browser.click("main a[href='/docs/control.md']").await;
    browser.until("h1", "Monitor and control provisioning").await;
    assert_eq!(
        browser.driver.execute_async(WIDTHS, Vec::new()).await.unwrap(),
        json!([1180, 1180, 1180, 360])
    );
    browser.save_every_look("manual").await;
    assert_eq!(browser.complaints().await, [""; 0]);
    browser.quit().await;
    fleet.stop().await;
}
