//! Tests what follows a form: its outcome, a mistake in it, the end of its session, and a retry within filters.

use quartermaster_actors::scheduler::HostView;
use quartermaster_common::page::in_url;
use quartermaster_proto::choria::Identity;
use serde_json::json;

use super::confirm::Admin;
use super::samples;
use super::support::*;
use crate::api::OPERATIONS;

#[actix_web::test]
async fn every_action_ends_in_a_redirect() {
    let admin = Admin::log_in().await;
    let csrf = admin.get("/").await.csrf();

    // `reprovision` has its own tests.
    let mut untested: Vec<_> =
        OPERATIONS.iter().filter(|one| one.button.is_some()).map(|one| one.name).collect();
    for (operation, form, page) in [
        ("pause", "do=pause", "/"),
        ("resume", "do=resume", "/"),
        // It fails in these tests.
        ("discover", "do=discover", "/"),
        ("retry", "retry=new", "/hosts/new"),
        ("forget", "forget=new", "/hosts/new"),
        ("accept", "accept=new", "/hosts/new"),
        ("remove", "remove=new", "/removed"),
        ("invite", "do=invite&field.name=web*", "/invitations"),
        ("uninvite", "do=uninvite&field.all=true", "/invitations"),
    ] {
        let fields = format!("csrf={csrf}&{form}&why=test");
        let answer = admin.site.form("/change", &[("Cookie", &admin.cookie)], &fields).await;
        assert_eq!((answer.status, answer.header("location")), (303, Some(page)), "{form}");
        untested.retain(|name| *name != operation);
    }
    assert_eq!(untested, ["reprovision"]);
    admin.site.close().await;
}

#[actix_web::test]
async fn invitation_is_shown_once_to_its_author() {
    let admin = Admin::log_in().await;
    let answer = admin.press(&admin.get("/invitations").await, "Create invitation", "field.name=web*").await;
    assert!(!format!("{answer:?}").contains(INVITATION), "{answer:?}");

    let colleague = admin.site.login(ADMIN).await;
    let theirs = admin.site.send("GET", "/invitations", &[("Cookie", &colleague)], "").await;
    let pages = [theirs, admin.get("/invitations").await, admin.get("/invitations").await];
    assert_eq!(pages.map(|page| page.body.contains(INVITATION)), [false, true, false]);
    assert_eq!(admin.changes().len(), 1);
    admin.site.close().await;
}

#[actix_web::test]
async fn warning_survives_the_redirect() {
    let admin = Admin::log_in().await;
    *admin.site.desk.warning.lock().unwrap() = Some("p2 did not <respond>".to_owned());

    for (path, label) in [("/hosts/new", "Retry now"), ("/", "Retry all"), ("/", "Pause")] {
        let page = admin.follow(admin.press(&admin.get(path).await, label, "why=test").await).await;
        assert!(page.body.contains("Warning: p2 did not &lt;respond&gt;"), "{label}: {page:?}");
    }
    admin.site.close().await;
}

#[actix_web::test]
async fn mistake_is_shown_in_its_form_with_the_input() {
    let admin = Admin::log_in().await;
    let long = "x".repeat(1001);
    let invitation =
        "field.name=%22web*&field.uses=0&field.valid_for=2h&field.labels=a%3Db&field.ephemeral=true";
    let kept_invitation = ["\"&quot;web*\"", "\"2h\"", "\"a=b\"", "\"true\" selected"];

    for (path, label, typed, error, invalid, kept) in [
        ("/", "Pause", "why=+", "Reason: it is required", "why", ["\" \""].as_slice()),
        (
            "/invitations",
            "Create invitation",
            invitation,
            "Number of machines: the value",
            "field.uses",
            &kept_invitation,
        ),
        ("/hosts/new", "Accept", "field.labels=role", "Labels: specify", "field.labels", &["\"role\""]),
        ("/hosts/new", "Retry now", &format!("why={long}"), "Reason: the value has more", "why", &["\"xxx"]),
        (
            "/hosts?cause=helper",
            "Retry 2",
            &format!("why={long}"),
            "Reason: the value has more",
            "why",
            &["\"xxx"],
        ),
        (
            "/removed",
            "Remove",
            "confirm.remove=a+b&field.revoke=true",
            "Name: it has a space",
            "confirm.remove",
            &["\"a b\"", "\"true\" selected"],
        ),
    ] {
        let page = admin.follow(admin.press(&admin.get(path).await, label, typed).await).await;
        let form = form_with_mistake(&page);

        assert!(form.contains(error) && form.contains(&format!(">{label}")), "{label}: {form}");
        assert!(kept.iter().all(|value| form.contains(&format!("value={value}"))), "{label}: {form}");
        let marked: Vec<_> = form.split("<input").filter(|input| input.contains("aria-invalid")).collect();
        assert!(marked.len() == 1 && marked[0].contains(&format!("name=\"{invalid}\"")), "{label}: {form}");
    }
    assert_eq!(admin.changes(), []);

    let shown = admin.press(&admin.get("/hosts/new").await, "Forget", "").await;
    let again = admin.press(&shown, "Forget", "why=+").await;
    assert!(form_with_mistake(&again).contains("Reason: it is required"), "{again:?}");
    assert_eq!(admin.press(&again, "Forget", "why=gone").await.status, 303);

    let outdated = admin.get("/outdated?select=colour%3Dred").await;
    let form = form_with_mistake(&outdated);
    assert!(form.contains("Selectors: ") && form.contains("value=\"colour=red\""), "{form}");

    let search = admin.get(&format!("/hosts?q={long}&state=failed")).await;
    let form = form_with_mistake(&search);
    assert!(
        ["Name: the value", &long, "\"failed\" selected"].iter().all(|words| form.contains(words)),
        "{form}"
    );
    admin.site.close().await;
}

fn form_with_mistake(page: &Answer) -> &str {
    let mut forms = page.body.split("<form").skip(1).map(|rest| rest.split_once("</form>").unwrap().0);
    forms.find(|form| form.contains("id=\"mistake\"")).unwrap_or_else(|| panic!("no mistake: {page:?}"))
}

#[actix_web::test]
async fn action_without_a_session_is_reported_and_not_repeated() {
    let site = TestServer::open_with(tokens(true, true), None).await;
    let refused = site.form("/change", &[], "csrf=old&confirm.forget=web-3.example.net&why=gone").await;
    let (path, query) = refused.header("location").unwrap().split_once('?').unwrap();
    assert_eq!((path, query), ("/login", "next=%2Fhosts%2Fweb-3.example.net&dropped=forget"));

    let told = "<b>Forget</b> was not carried out, because your session had ended.";
    let form = site.get(&format!("/login?{query}")).await.body;
    let hidden = ["name=\"next\" value=\"/hosts/web-3.example.net\"", "name=\"dropped\" value=\"forget\""];
    assert!(form.contains(told) && hidden.iter().all(|input| form.contains(input)), "{form}");
    let wrong = site.form("/login", &[], &format!("who=&token={ADMIN}&{query}")).await.body;
    assert!(hidden.iter().all(|input| wrong.contains(input)), "{wrong}");

    let login = site.form("/login", &[], &format!("who=kim&token={ADMIN}&{query}")).await;
    assert_eq!(login.header("location"), Some("/hosts/web-3.example.net"));
    let page = site.send("GET", "/hosts/web-3.example.net", &[("Cookie", &login.cookie())], "").await;
    assert!(page.body.contains(told), "{page:?}");
    assert!(site.desk.changes.lock().unwrap().is_empty());
    site.close().await;
}

#[actix_web::test]
async fn login_returns_only_to_our_pages() {
    let site = TestServer::open_with(tokens(true, true), None).await;
    let asked = site.get("/hosts?q=web*&state=failed").await;
    assert_eq!(asked.header("location"), Some("/login?next=%2Fhosts%3Fq%3Dweb*%26state%3Dfailed"));

    for (next, expected) in [
        ("/hosts?q=web*&state=failed", "/hosts?q=web*&state=failed"),
        ("/docs/control.md", "/docs/control.md"),
        ("https://other.example/", "/"),
        ("//other.example/", "/"),
        ("/\\other.example/", "/"),
        ("/hosts/a\r\nb: c", "/"),
        ("/change", "/"),
    ] {
        let login = site.form("/login", &[], &format!("who=kim&token={ADMIN}&next={}", in_url(next))).await;
        assert_eq!(login.header("location"), Some(expected), "{next}");
    }
    site.close().await;
}

#[actix_web::test]
async fn bulk_retry_applies_to_all_pages_of_the_filtered_list() {
    let admin = Admin::log_in().await;
    let failing = samples::hosts().into_iter().find(|host| host.failure.is_some()).unwrap();
    let names: Vec<_> = (0..450).map(|number| format!("zone{number:03}")).collect();
    let copies =
        names.iter().map(|name| HostView { identity: Identity::parse(name).unwrap(), ..failing.clone() });
    admin.site.desk.more_hosts.lock().unwrap().extend(copies);

    let second_page = admin.get("/hosts?q=zone&cause=helper&after=zone099").await;
    let answer = admin.press(&second_page, "Retry 450 servers", "why=fixed").await;
    assert_eq!(answer.header("location"), Some("/hosts?q=zone&cause=helper&sort=server"));
    assert!(admin.follow(answer).await.body.contains("A retry was requested for 450 servers."));

    let requests = admin.changes();
    assert!(requests.iter().all(|(_, request)| request["cause"] == "helper" && request["why"] == "fixed"));
    let retried: Vec<_> =
        requests.iter().flat_map(|(_, request)| request["names"].as_array().unwrap()).collect();
    assert_eq!(json!(retried), json!(names));

    // Selectors count too, and a mistake in them selects nothing.
    admin.site.desk.more_hosts.lock().unwrap()[8].network = Some("east".to_owned());
    let east = admin.get("/hosts?select=network%3Deast&cause=helper").await;
    admin.press(&east, "Retry 1 server", "").await;
    assert_eq!(admin.changes()[0].1["names"], json!(["zone007"]));

    let fields =
        format!("csrf={}&cause=helper&filter={}", east.csrf(), in_url("select=%22network&cause=helper"));
    let page = admin.site.submit(&admin.cookie, &fields).await;
    assert!(form_with_mistake(&page).contains("Selectors: "), "{page:?}");
    assert_eq!(admin.changes(), []);

    // The servers have left the list since it was shown.
    admin.site.desk.more_hosts.lock().unwrap().clear();
    let page = admin.follow(admin.press(&second_page, "Retry 450 servers", "").await).await;
    assert!(page.body.contains("No server was retried."), "{page:?}");
    assert_eq!(admin.changes(), []);
    admin.site.close().await;
}
