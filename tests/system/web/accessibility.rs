//! Tests the accessibility of the web page: no serious or critical problems according to axe-core, and everything works with the
//! keyboard.

use std::time::Duration;

use fantoccini::Locator;
use fantoccini::actions::{InputSource as _, KeyAction, KeyActions};
use fantoccini::key::Key;
use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::browser::{TOKEN, Watched, assert_header_has_one_line, log_in};
use crate::admission::single::{secret_of, showing};
use crate::support::browser::{Browser, browsers};
use crate::support::eventually;

/// A provisioner with servers, one of which is rejected, and a browser.
async fn watched() -> (Watched, quartermaster_emulator::emulate::Fleet, Browser) {
    let browsers = browsers();
    let watched = Watched::start("0").await;
    let fleet = watched.fleet(12, Duration::ZERO).await;
    eventually("all but one are provisioned", || watched.status()["fleet"]["provisioned_total"] == 11).await;
    (watched, fleet, Browser::start(browsers).await)
}

#[actix::test]
async fn no_page_has_a_serious_barrier_in_light_or_dark_on_a_desk_or_a_phone() {
    let axe = std::fs::read_to_string(require::fetched("axe")).unwrap();
    let (watched, fleet, browser) = watched().await;
    let mut barriers = Vec::new();
    let mut check = async |page: &str| {
        browser.go(&watched.page(page)).await;
        for (width, height) in [(1280, 900), (360, 740)] {
            for scheme in ["light", "dark"] {
                browser.looks(width, height, scheme).await;
                let found = browser.barriers(&axe).await;
                barriers.extend(
                    found.into_iter().map(|barrier| format!("{page}, {width} px, {scheme}: {barrier}")),
                );
            }
        }
    };
    check("/login").await;
    // On a phone, the header has no room for the name.
    browser.looks(1280, 900, "light").await;
    log_in(&browser, TOKEN).await;
    browser.until(".person", "kim@ops").await;
    for page in [
        "/",
        "/hosts",
        "/hosts?cause=helper",
        "/hosts?q=nobody",
        "/hosts/node3.example.net",
        "/hosts/nobody",
        "/runbook",
        "/docs/control.md",
    ] {
        check(page).await;
    }
    browser.go(&watched.page("/")).await;
    browser.enter("#why", "a look").await;
    browser.click("button[value=pause]").await;
    browser.until("#state", "Paused").await;
    check("/").await;
    assert!(barriers.is_empty(), "{barriers:#?}");

    // Check that axe-core finds a problem if there is one.
    browser.value("document.querySelector('img').removeAttribute('alt')").await;
    let planted = browser.barriers(&axe).await;
    assert!(planted.len() == 1 && planted[0].starts_with("critical image-alt"), "{planted:#?}");
    browser.quit().await;
    fleet.stop().await;
}

/// Presses a key and returns the element that has the focus afterwards.
async fn press(browser: &Browser, key: Key) -> Value {
    let value = key.into();
    let stroke =
        KeyActions::new("keyboard".to_owned()).then(KeyAction::Down { value }).then(KeyAction::Up { value });
    browser.driver.perform_actions(stroke).await.unwrap();
    let focus = "(() => { const has = document.activeElement, box = has.getBoundingClientRect(), look = getComputedStyle(has); \
                 const above = document.elementFromPoint(box.x + box.width / 2, box.y + box.height / 2); \
                 return { text: (has.textContent || has.name).trim(), outline: look.outlineStyle, \
                          seen: box.width > 1 && (has.contains(above) || above?.contains(has)) }; })()";
    browser.value(focus).await
}

#[actix::test]
async fn everything_is_within_reach_of_the_keyboard() {
    let (watched, fleet, browser) = watched().await;
    browser.go(&watched.page("/login")).await;
    log_in(&browser, TOKEN).await;
    browser.until(".person", "kim@ops").await;

    // The first element skips the page's header.
    assert_eq!(press(&browser, Key::Tab).await["text"], "Skip to the content");
    press(&browser, Key::Enter).await;
    assert_eq!(browser.value("document.activeElement.id").await, json!("main"));

    // All elements are visible when focused, in the order of the page.
    browser.go(&watched.page("/")).await;
    let stops = "a[href], button, input:not([type=hidden]), select, summary";
    let all = browser.driver.find_all(Locator::Css(stops)).await.unwrap().len();
    let mut texts = Vec::new();
    for _ in 0..all {
        let focus = press(&browser, Key::Tab).await;
        assert!(focus["outline"] != "none" && focus["seen"] == true, "{focus} after {texts:?}");
        texts.push(focus["text"].as_str().unwrap().to_owned());
        if texts.last().unwrap().starts_with("Retry all") {
            break;
        }
    }
    assert!(texts.last().unwrap().starts_with("Retry all"), "{texts:?}");
    press(&browser, Key::Enter).await;
    browser.until(".notice.good", "A retry was requested for 1 server.").await;
    browser.quit().await;
    fleet.stop().await;
}

/// Creates an invitation for node1, after a mistake in the form. Returns its secret.
async fn invite(browser: &Browser, axe: &str) -> String {
    browser.click("nav a[href='/invitations']").await;
    browser.enter("[name='field.name']", "node1.*").await;
    browser.enter("[name='field.labels']", "role=<b>web").await;
    browser.enter("[name='field.valid_for']", "soon").await;
    browser.click("button[value=invite]").await;
    browser.until("form #mistake", "Valid for: ").await;
    assert_eq!(browser.barriers(axe).await, [""; 0]);
    browser.save_every_look("mistake").await;
    browser.looks(360, 740, "dark").await;

    browser.enter("[aria-invalid][value=soon]", "2h").await;
    browser.click("button[value=invite]").await;
    browser.until("table", "role=<b>web").await;
    assert_eq!(browser.barriers(axe).await, [""; 0]);
    let secret = secret_of(&browser.text("#invitation").await);

    browser.driver.refresh().await.unwrap();
    let shown = "['tbody tr', '#invitation'].map((selector) => document.querySelectorAll(selector).length)";
    assert_eq!(browser.value(shown).await, json!([1, 0]), "a reload creates no second invitation");
    assert!(!browser.requests().await.iter().any(|url| url.contains(&secret)));
    secret
}

#[actix::test]
async fn an_admin_invites_accepts_and_removes_without_barriers() {
    let axe = std::fs::read_to_string(require::fetched("axe")).unwrap();
    let state = tempfile::tempdir().unwrap();
    let settings = format!(
        "admission: {{new: invited, evidence_within: 1m}}\nretry: {{first: 5s}}\nstate_dir: {}\n",
        state.path().display()
    );
    let (browsers, watched) = (browsers(), Watched::start_with("0", &settings).await);
    let browser = Browser::start(browsers).await;
    browser.looks(360, 740, "dark").await;
    browser.go(&watched.page("/login")).await;
    log_in(&browser, TOKEN).await;
    let secret = invite(&browser, &axe).await;
    let fleet = watched.fleet_with(2, showing(1, Some(&secret))).await;
    eventually("one is pending", || {
        watched.status()["fleet"]["pending"] == 1 && fleet.stats().provisioned == 1
    })
    .await;

    browser.go(&watched.page("/hosts/node2.example.net")).await;
    browser.until("form.action", "to the machine with the host key SHA256:").await;
    assert_eq!(browser.barriers(&axe).await, [""; 0]);
    assert_eq!(
        browser.value("document.documentElement.scrollWidth").await,
        json!(360),
        "keys wrap on a phone"
    );
    let middle = "(one => one.offsetTop + one.offsetHeight / 2)";
    let offset =
        format!("{middle}(document.querySelector('#why')) - {middle}(document.querySelector('[for=why]'))");
    assert!(browser.value(&offset).await.as_f64().unwrap().abs() < 2.0, "the label stays beside its field");
    browser.save_every_look("pending").await;
    browser.looks(360, 740, "dark").await;
    // Enter in the field for labels leads to the confirmation of Accept.
    browser.press_enter("[name='field.labels']").await;
    browser.until("#consequence", "gets this name").await;
    assert_eq!(browser.barriers(&axe).await, [""; 0]);
    assert_eq!(browser.value("document.documentElement.scrollWidth").await, json!(360));
    browser.save_every_look("confirm-accept").await;
    browser.looks(360, 740, "dark").await;
    browser.enter("#why", "it is ours").await;
    browser.click("main button.danger").await;
    browser.until(".notice.good", "The machine was accepted.").await;
    eventually("it serves", || fleet.stats().provisioned == 2).await;
    browser.go(&watched.page("/hosts/node1.example.net")).await;
    browser.until("#details", "role=<b>web").await;
    browser.click("button[name='confirm.remove']").await;
    browser.until("h1", "Remove node1.example.net?").await;
    browser.enter("#why", "retired").await;
    browser.click("main button.danger").await;
    browser.until("main", "its name is free for another machine").await;
    browser.until("table", "retired").await;
    browser.enter("[name='confirm.remove']", "node*").await;
    browser.click("[name='field.revoke'] option[value=true]").await;
    browser.press_enter("[name='confirm.remove']").await;
    browser.until("#consequence", "node2.example.net").await;
    browser.save_every_look("confirm-remove").await;
    browser.looks(360, 740, "dark").await;
    browser.enter("#why", "a theft").await;
    browser.click("main button.danger").await;
    browser.until("table", "revoked").await;
    assert_eq!(browser.barriers(&axe).await, [""; 0]);
    assert_eq!(browser.value("document.documentElement.scrollWidth").await, json!(360));
    browser.save_every_look("removed").await;

    browser.go(&watched.page("/invitations")).await;
    assert_header_has_one_line(&browser).await;
    browser.enter("[name='field.name']", "db*").await;
    browser.click("button[value=invite]").await;
    browser.until("main", "db*").await;
    browser.save_every_look("invitations").await;
    browser.click("button[name='field.id']").await;
    browser.until("h1", "Cancel 1 invitation?").await;
    browser.click("main button.danger").await;
    browser.until("main", "There are no valid invitations").await;
    browser.quit().await;
}
