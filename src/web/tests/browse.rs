//! Tests the HTML of the web pages.

use quartermaster_common::page::in_url;

use super::samples::FIRST_NAME;
use super::support::*;

/// Harmful markup and characters from the samples, which must not appear unescaped.
const HARMFUL: [&str; 7] =
    ["<script>", "<script<", "<img src=x", "</pre><script", "\u{1b}", "\u{202e}", "\u{200b}"];

#[actix_web::test]
async fn what_hosts_and_helpers_say_stays_text_on_every_page() {
    let site = TestServer::open_for_admins().await;
    let cookie = site.login(ADMIN).await;
    let host = format!("/hosts/{FIRST_NAME}");
    let search = format!("/hosts?q={0}&state={0}&after={0}", in_url("\"><script>alert(1)</script>"));
    for path in ["/", "/hosts", &host, &search, "/hosts/%3Cscript%3Ealert(1)", "/hosts?state=retrying"] {
        let page = site.send("GET", path, &[("Cookie", &cookie)], "").await;
        for harmful in HARMFUL {
            assert!(!page.body.contains(harmful), "{path} holds {harmful:?}: {}", page.body);
        }
    }
    let shown = site.get(&host).await;
    assert!(shown.body.contains("&lt;/pre&gt;&lt;script&gt;alert(1)&lt;/script&gt; \\u{1b}[2J\\u{202e}evil"));
    site.close().await;
}

#[actix_web::test]
async fn every_page_keeps_to_its_own_origin_and_has_nothing_in_line() {
    let site = TestServer::open_for_admins().await;
    let cookie = site.login(ADMIN).await;
    for path in [
        "/",
        "/hosts",
        "/hosts/web-3.example.net",
        "/hosts/nobody",
        "/nothing",
        "/login",
        "/docs/contents.md",
        "/app.js",
        "/api/v1/status",
        "/metrics",
    ] {
        let page = site.send("GET", path, &[("Cookie", &cookie)], "").await;
        let policy = page.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
        for (name, value) in [
            ("x-content-type-options", "nosniff"),
            ("x-frame-options", "DENY"),
            ("referrer-policy", "same-origin"),
            ("cross-origin-opener-policy", "same-origin"),
        ] {
            assert_eq!(page.header(name), Some(value), "{path}");
        }
        if page.header("content-type").is_some_and(|kind| kind.starts_with("text/html")) {
            for inline in [
                " style=",
                "<style",
                "javascript:",
                " onclick",
                " onload",
                "http://",
                "https://",
                "<meta http-equiv",
                "//",
            ] {
                let body = page.body.replace("</", "<");
                assert!(!body.contains(inline), "{path} holds {inline}");
            }
            assert_eq!(page.body.matches("<script").count(), 1, "{path}: the script of our own alone");
        }
    }
    site.close().await;
}

#[actix_web::test]
async fn the_fleet_is_told_at_a_glance() {
    let site = TestServer::open().await;
    let page = site.get("/").await.body;
    for words in [
        "Working",
        "prov1.example.net · lab",
        "Waiting</a> <b>3</b>",
        "longest 4 min",
        "Provisioning</a> <b>2</b>",
        "slowest <code>inventory</code> 12 s (try 2)",
        "Serving</a> <b>9</b>",
        "<rect class=\"serving\"",
        "<span class=\"cause\">helper</span></th><td class=\"many\">2</td><td class=\"time\">42 min ago</td>",
        "web-3.example.net",
        "✗ The helper failed for 2 servers; 1 shut down in the last day<",
        "<code>quartermaster helper test <span class=\"whole\">--identity</span> web-3.example.net</code>",
        "<a href=\"/runbook#helper\">",
        "<a href=\"/hosts?cause=helper\">See all<",
        "<a href=\"/?range=6h#rate-title\" aria-current=\"false\">6 h</a>",
        "broker.example.net:4222",
        "href=\"/hosts?state=retrying\"",
        ">Refresh</a>",
    ] {
        assert!(page.contains(words), "{words} is missing: {page}");
    }
    site.close().await;
}

#[actix_web::test]
async fn a_pause_and_a_lost_broker_are_seen_first() {
    let site = TestServer::open().await;
    site.run_state.send_replace(paused());
    *site.link.lock().unwrap() = connecting("connection refused", false);
    let page = site.get("/").await.body;
    assert!(page.contains("<span class=\"badge bad\">Not connected</span>"), "{page}");
    let (banner, folded) = page.split_once("<details class=\"more\"").unwrap();
    assert!(
        banner.contains("✗ Not connected to the broker")
            && banner.contains("not connected to a broker: connection refused")
    );
    assert!(
        !banner.contains("kim")
            && folded.contains("Paused by kim")
            && folded.contains("2023-11-14T22:13:20Z")
    );
    site.close().await;
}

#[actix_web::test]
async fn hosts_are_found_by_name_and_state_page_by_page() {
    let site = TestServer::open().await;
    let all = site.get("/hosts").await.body;
    assert!(all.contains("<b>253</b> servers") && all.matches("><th scope=\"row\">").count() == 100);
    let next = all.split("rel=\"next\" href=\"").nth(1).unwrap().split('"').next().unwrap();
    let second = site.get(&next.replace("&amp;", "&")).await.body;
    assert!(second.contains("First page") && second.contains("node-120.example.net"), "{next}: {second}");
    let found = site.get("/hosts?q=web-3&state=failed").await.body;
    assert!(found.contains("<b>1</b> server<") && found.contains("<option value=\"failed\" selected>"));
    assert!(site.get("/hosts?q=nobody").await.body.contains("No servers match."));
    let causes = site.get("/hosts?cause=helper").await.body;
    assert!(causes.contains("<b>2</b> servers") && causes.contains("<option value=\"helper\" selected>"));
    let long = "x".repeat(256);
    assert_eq!(site.get(&format!("/hosts?q={long}")).await.status, 400);
    assert_eq!(site.get(&format!("/hosts/{long}")).await.status, 404);
    site.close().await;
}

#[actix_web::test]
async fn a_host_tells_its_whole_history() {
    let site = TestServer::open().await;
    let page = site.get("/hosts/web-3.example.net").await.body;
    for words in [
        "<b>Failed</b> for 1 min",
        "Attempt 2",
        "2023-11-14 22:13:20 UTC · 2.5 s · attempt ID 17",
        "<code>helper</code>",
        "2.3 s",
        "Attempt 1",
        "interrupted",
        "<dt>consecutive failures</dt><dd>2</dd>",
    ] {
        assert!(page.contains(words), "{words} is missing: {page}");
    }
    assert!(!page.contains("Retry now"), "a visitor has no buttons");
    let unknown = site.get("/hosts/nobody.example.net").await;
    assert!(unknown.status == 404 && unknown.body.contains("Unknown server"));
    site.close().await;
}

#[actix_web::test]
async fn what_was_not_done_is_said_on_a_page() {
    let site = TestServer::open_for_admins().await;
    let cookie = site.login(ADMIN).await;
    let csrf = site.send("GET", "/", &[("Cookie", &cookie)], "").await.csrf();
    let pause = site.submit(&cookie, &format!("csrf={csrf}&do=pause&why=+")).await;
    assert!(pause.body.contains("Reason: it is required"), "{pause:?}");
    let look = site.submit(&cookie, &format!("csrf={csrf}&do=discover")).await;
    assert!(look.body.contains("failed: not possible while this instance is paused"), "{look:?}");
    let nothing = site.form("/change", &[("Cookie", &cookie)], &format!("csrf={csrf}")).await;
    assert_eq!(nothing.status, 400);
    site.close().await;
}

#[actix_web::test]
async fn a_warning_for_the_operator_is_on_every_page() {
    let site = TestServer::open().await;
    for page in ["/", "/hosts", "/hosts/web-3.example.net"] {
        let page = site.get(page).await.body;
        assert!(page.contains(&format!("<strong>Warning:</strong> {WARNING}</p>")), "{page}");
    }
    site.close().await;
}

#[actix_web::test]
async fn a_host_is_forgotten_by_a_button_that_wants_a_reason() {
    let site = TestServer::open_for_admins().await;
    let cookie = site.login(ADMIN).await;
    let cookie = [("Cookie", cookie.as_str())];
    let page = site.send("GET", "/hosts/web-3.example.net", &cookie, "").await;
    let button = "name=\"confirm.forget\" value=\"web-3.example.net\">Forget…</button>";
    assert!(page.body.contains(button) && page.body.contains(">Retry now</button>"), "{}", page.body);
    let serving = site.send("GET", "/hosts/done-1.example.net", &cookie, "").await.body;
    assert!(serving.contains(">Forget…</button>") && !serving.contains("Retry now"), "{serving}");
    // Programs that post the inputs of earlier releases get no confirmation page.
    let forget = format!("csrf={}&forget=web-3.example.net", page.csrf());
    let refused = site.submit(cookie[0].1, &forget).await;
    assert!(refused.body.contains("Reason: it is required"), "{refused:?}");
    let forgotten = site.form("/change", &cookie, &format!("{forget}&why=gone")).await;
    assert_eq!(forgotten.header("location"), Some("/hosts/web-3.example.net"));
    let gone =
        site.submit(cookie[0].1, &format!("csrf={}&forget=nobody.example.net&why=gone", page.csrf())).await;
    assert!(gone.status == 200 && gone.body.contains("its history were removed"), "{}", gone.body);
    let drain = format!("csrf={}&do=drain&why=x", page.csrf());
    assert_eq!(site.form("/change", &cookie, &drain).await.status, 400, "no page offers it");
    site.close().await;
}

#[actix_web::test]
async fn shutdowns_lead_to_their_list() {
    let site = TestServer::open_for_admins().await;
    let cookie = site.login(ADMIN).await;

    let overview = site.get("/").await.body;
    assert!(overview.contains("1 shut down in the last day"), "{overview}");
    assert!(overview.contains("href=\"/hosts?cause=shut_down\""), "{overview}");

    let list = site.send("GET", "/hosts?cause=shut_down", &[("Cookie", &cookie)], "").await.body;
    assert!(list.contains("selected>shut down</option>"), "{list}");
    assert!(!list.contains("id=\"retry\""), "{list}");
    site.close().await;
}

#[actix_web::test]
async fn empty_table_of_failures_does_not_contradict_the_summary() {
    let site = TestServer::open().await;
    *site.desk.has_no_failures.lock().unwrap() = true;
    site.run_state.send_replace(paused());

    let page = site.get("/").await.body;
    assert!(page.contains("class=\"headline\">✗") && !page.contains("No server is failing"), "{page}");
    assert!(page.contains("The current problem is shown at the top"), "{page}");
    site.close().await;
}

#[actix_web::test]
async fn unknown_failures_are_not_called_absent() {
    let site = TestServer::open().await;
    *site.desk.is_silent.lock().unwrap() = true;

    let page = site.get("/").await.body;
    assert!(page.contains("The current failures are not known."), "{page}");
    site.close().await;
}
