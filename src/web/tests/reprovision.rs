//! Tests the button *Reprovision*.

use serde_json::{Value, json};

use super::support::*;

const HOST: &str = "done-1.example.net";

/// The plan for a server that would get this value.
fn plan(value: &str) -> Value {
    let change = json!({"name": "site", "from": "london", "to": value});
    let group = json!({
        "result": "differs", "detail": "", "changes": [change], "hosts": 1, "names": [HOST], "remedy": "",
    });
    json!({"hosts": 1, "unknown": 0, "seconds": 1, "left_out": [], "rehearsal": [group]})
}

struct Session {
    cookie: String,
    page: Answer,
}

impl Session {
    async fn open(site: &TestServer, token: &str) -> Self {
        let cookie = site.login(token).await;
        let page = site.send("GET", &format!("/hosts/{HOST}"), &[("Cookie", &cookie)], "").await;
        Self { cookie, page }
    }

    async fn press(&self, site: &TestServer, more: &str) -> Answer {
        let fields = format!("csrf={}&reprovision={HOST}&{more}", self.page.csrf());
        site.form("/change", &[("Cookie", &self.cookie)], &fields).await
    }
}

/// The input with which the form on this page confirms the preflight check.
fn confirmation(page: &Answer) -> Option<String> {
    let (_, rest) = page.body.split_once("name=\"confirmed\" value=\"")?;
    Some(format!("confirmed={}", rest.split('"').next()?))
}

/// The requests that were not dry runs.
fn calls(site: &TestServer) -> Vec<Value> {
    let changes = site.desk.changes.lock().unwrap();
    changes.iter().map(|(_, request)| request.clone()).filter(|request| request["dry_run"] != true).collect()
}

#[actix_web::test]
async fn preflight_comes_first_and_nothing_is_forced() {
    let site = TestServer::open_for_admins().await;
    *site.desk.plan.lock().unwrap() = plan("<b>paris");
    let admin = Session::open(&site, ADMIN).await;
    assert!(admin.page.body.contains(&format!("name=\"reprovision\" value=\"{HOST}\"")));

    let shown = admin.press(&site, "why=%22%3E%3Cb%3Emove").await;
    assert!(shown.status == 200 && shown.body.contains("site: london → &lt;b&gt;paris"), "{shown:?}");
    assert!(shown.body.contains("value=\"&quot;&gt;&lt;b&gt;move\""), "{shown:?}");
    let confirmed = confirmation(&shown).unwrap();
    assert_eq!(admin.press(&site, "confirmed=true&why=move").await.status, 200);
    assert_eq!(admin.press(&site, &confirmed).await.status, 400, "without a reason");
    assert_eq!(calls(&site), [serde_json::Value::Null; 0]);

    let more = "field.force=true&reprovision.force=true&force=true&field.all=true&field.names=*&who=ann";
    let done = admin.press(&site, &format!("{confirmed}&why=move&{more}")).await;
    assert_eq!(done.header("location"), Some("/hosts/done-1.example.net"));
    assert_eq!(calls(&site), [json!({"names": [HOST], "who": "kim", "why": "move"})]);
    site.close().await;
}

#[actix_web::test]
async fn changed_preflight_needs_another_confirmation() {
    let site = TestServer::open_for_admins().await;
    let admin = Session::open(&site, ADMIN).await;
    *site.desk.plan.lock().unwrap() = plan("paris");
    let confirmed = confirmation(&admin.press(&site, "").await).unwrap();

    *site.desk.plan.lock().unwrap() = plan("rome");
    let again = admin.press(&site, &format!("{confirmed}&why=move")).await;
    assert!(
        again.body.contains("the preflight check has changed") && again.body.contains("→ rome"),
        "{again:?}"
    );
    assert_eq!(calls(&site), [serde_json::Value::Null; 0]);

    let confirmed = confirmation(&again).unwrap();
    assert_eq!(admin.press(&site, &format!("{confirmed}&why=move")).await.status, 303);
    site.close().await;
}

#[actix_web::test]
async fn refusal_has_reason_and_fix_but_no_confirmation() {
    let site = TestServer::open_for_admins().await;
    let admin = Session::open(&site, ADMIN).await;
    let left_out =
        json!([{"reason": "its <i>token has expired; replace it", "hosts": 1, "examples": [HOST]}]);
    let refused = json!({"hosts": 0, "unknown": 0, "seconds": 0, "left_out": left_out, "refused": 1});
    let failing = json!({
        "result": "would_fail", "reason": "would_defer", "detail": "no <i>row", "changes": [],
        "hosts": 1, "names": [HOST], "remedy": "correct the table",
    });
    let held =
        json!({"hosts": 0, "unknown": 0, "seconds": 0, "left_out": [], "held": 1, "rehearsal": [failing]});

    for (plan, expected) in [
        (refused, ["its &lt;i&gt;token has expired; replace it"].as_slice()),
        (
            held,
            &[
                "shows that reprovisioning would fail",
                "no &lt;i&gt;row",
                "correct the table",
                "/runbook#would_defer",
            ],
        ),
        (Value::Null, &["No instance has accepted the request"]),
    ] {
        *site.desk.plan.lock().unwrap() = plan;
        let page = admin.press(&site, "confirmed=true&why=move").await;
        assert_eq!((page.status, confirmation(&page)), (409, None));
        assert!(expected.iter().all(|words| page.body.contains(words)), "{page:?}");
    }
    assert_eq!(calls(&site), [serde_json::Value::Null; 0]);
    site.close().await;
}

#[actix_web::test]
async fn only_an_admins_own_form_reaches_one_server() {
    let site = TestServer::open_with(tokens(true, true), None).await;
    let reader = Session::open(&site, READER).await;
    assert!(reader.page.status == 200 && !reader.page.body.contains("Reprovision"), "{:?}", reader.page);
    assert_eq!(reader.press(&site, "why=move").await.status, 403);

    let admin = Session::open(&site, ADMIN).await;
    let cookie = ("Cookie", admin.cookie.as_str());
    let csrf = admin.page.csrf();
    for (headers, fields, status) in [
        (vec![cookie], format!("reprovision={HOST}"), 403),
        (vec![cookie, ("Sec-Fetch-Site", "cross-site")], format!("csrf={csrf}&reprovision={HOST}"), 403),
        (vec![cookie], format!("csrf={csrf}&reprovision=*"), 400),
        (vec![cookie], format!("csrf={csrf}&reprovision=web1+web*"), 400),
        (vec![cookie], format!("csrf={csrf}&do=reprovision&field.all=true&why=move"), 400),
    ] {
        assert_eq!(site.form("/change", &headers, &fields).await.status, status, "{fields}");
    }
    assert!(site.desk.changes.lock().unwrap().is_empty());
    site.close().await;
}
