//! Tests that each action has its own form, and that destructive ones are confirmed. Forms are submitted as the
//! pages render them.

use std::collections::BTreeSet;

use quartermaster_actors::model::HostState;
use quartermaster_actors::scheduler::{BindingView, HostView};
use quartermaster_common::page::in_url;
use quartermaster_proto::choria::Identity;
use regex::Regex;
use serde_json::{Value, json};

use super::samples::FIRST_NAME;
use super::support::*;
use crate::api::OPERATIONS;

const SERVING: &str = "done-1.example.net";
const FAILED: &str = "web-3.example.net";

pub(super) struct Admin {
    pub site: TestServer,
    pub cookie: String,
}

/// The forms on a page that change something.
fn forms(page: &Answer) -> impl Iterator<Item = &str> {
    let all = page.body.split("<form").skip(1).map(|rest| rest.split_once("</form>").unwrap().0);
    all.filter(|form| form.contains("action=\"/change\""))
}

impl Admin {
    /// The fleet has a pending machine `new`, whose name belongs to another one.
    pub(super) async fn log_in() -> Self {
        let site = TestServer::open_for_admins().await;
        let (key, pending_key) = (Some("SHA256:old".to_owned()), Some("SHA256:new".to_owned()));
        let machine = Some(BindingView { key, pending_key, ..BindingView::default() });
        let pending =
            HostView { machine, ..HostView::new(Identity::parse("new").unwrap(), HostState::Pending) };
        site.desk.more_hosts.lock().unwrap().push(pending);
        *site.desk.invitations.lock().unwrap() = vec!["a1", "b2"];
        *site.desk.selected.lock().unwrap() = vec!["web1"];

        let cookie = site.login(ADMIN).await;
        Self { site, cookie }
    }

    pub(super) async fn get(&self, path: &str) -> Answer {
        self.site.send("GET", path, &[("Cookie", &self.cookie)], "").await
    }

    /// Loads the page to which an answer redirects.
    pub(super) async fn follow(&self, answer: Answer) -> Answer {
        self.get(answer.header("location").unwrap_or_else(|| panic!("no redirect: {answer:?}"))).await
    }

    /// Presses the first button whose label starts like this, after `typed` was entered into its form.
    pub(super) async fn press(&self, page: &Answer, label: &str, typed: &str) -> Answer {
        let button =
            Regex::new(&format!(r#"<button[^>]*?(?: name="([^"]*)" value="([^"]*)")?>{label}"#)).unwrap();
        let hidden = Regex::new(r#"<input type="hidden" name="([^"]*)" value="([^"]*)""#).unwrap();
        let form =
            forms(page).find(|form| button.is_match(form)).unwrap_or_else(|| panic!("{label}: {page:?}"));

        let inputs = hidden.captures_iter(form).chain(button.captures(form));
        let pairs: Vec<_> = inputs
            .filter_map(|input| {
                Some(format!("{}={}", input.get(1)?.as_str(), in_url(&input[2].replace("&amp;", "&"))))
            })
            .collect();
        self.site.form("/change", &[("Cookie", &self.cookie)], &format!("{}&{typed}", pairs.join("&"))).await
    }

    /// The requests since the last call that were not dry runs.
    pub(super) fn changes(&self) -> Vec<(&'static str, Value)> {
        let mut changes = self.site.desk.changes.lock().unwrap();
        changes.drain(..).filter(|(_, request)| request["dry_run"] != true).collect()
    }
}

#[actix_web::test]
async fn form_with_a_field_has_one_button() {
    let admin = Admin::log_in().await;
    let field = Regex::new(r"<select|<input (?:id|name|type=.number)").unwrap();
    let hosts = [SERVING, FAILED, "new"].map(|host| format!("/hosts/{host}"));

    for path in ["/", "/hosts?cause=helper", "/invitations", "/removed"]
        .into_iter()
        .chain(hosts.iter().map(|path| &**path))
    {
        let page = admin.get(path).await;
        let with_field: Vec<_> = forms(&page).filter(|form| field.is_match(form)).collect();
        assert_eq!(with_field.is_empty(), path.ends_with(SERVING), "{path}");
        for form in with_field {
            assert_eq!(form.matches("<button").count(), 1, "{path}: {form}");
        }
    }
    admin.site.close().await;
}

#[actix_web::test]
async fn destructive_actions_run_only_after_confirmation() {
    let admin = Admin::log_in().await;
    let (serving, failed) = (format!("/hosts/{SERVING}"), format!("/hosts/{FAILED}"));
    let accepted = json!({"name": "new", "key": "SHA256:new", "labels": ["a=b"]});
    let revoked = json!({"name": "web*", "revoke": true});

    let mut confirmed = BTreeSet::new();
    for (path, label, typed, words, operation, mut request) in [
        (&*serving, "Forget", "", "deletes the record, the history", "forget", json!({"name": SERVING})),
        (&*failed, "Retry", "", "may be undone first", "retry", json!({"name": FAILED})),
        (
            "/hosts/new",
            "Accept",
            "field.labels=a%3Db",
            "SHA256:old</code> loses the name",
            "accept",
            accepted,
        ),
        ("/hosts/new", "Remove", "", "cannot take the name again", "remove", json!({"name": "new"})),
        ("/removed", "Remove", "confirm.remove=web*&field.revoke=true", "is revoked", "remove", revoked),
        ("/invitations", "Cancel…", "", "Cancel 1 invitation?", "uninvite", json!({"id": "a1"})),
        ("/invitations", "Cancel all", "", "<code>b2</code> for", "uninvite", json!({"all": true})),
    ] {
        let shown = admin.press(&admin.get(path).await, label, &format!("{typed}&why=early")).await;
        assert!(shown.status == 200 && shown.body.contains(words), "{label}: {shown:?}");
        assert_eq!(admin.changes(), [], "{label}");

        admin.press(&shown, label.split(['…', ' ']).next().unwrap(), "why=checked").await;
        request["who"] = "kim".into();
        request["why"] = "checked".into();
        assert_eq!(admin.changes(), [(operation, request)]);
        confirmed.insert(operation);
    }

    // `reprovision` has its own tests. The others delete and restart nothing.
    let others = OPERATIONS
        .iter()
        .filter(|operation| operation.button.is_some() && !confirmed.contains(operation.name));
    let others: BTreeSet<_> = others.map(|operation| operation.name).collect();
    assert_eq!(others, ["discover", "invite", "pause", "reprovision", "resume"].into());
    admin.site.close().await;
}

#[actix_web::test]
async fn changed_selection_needs_another_confirmation() {
    let admin = Admin::log_in().await;
    let shown = admin.press(&admin.get("/removed").await, "Remove", "confirm.remove=web*").await;
    assert_eq!(admin.press(&shown, "Remove", "why=").await.status, 400, "without a reason");

    admin.site.desk.selected.lock().unwrap().push("web2");
    let again = admin.press(&shown, "Remove", "why=%22%3E%3Cb%3E").await;
    for words in
        ["Nothing was changed", "Remove 2 servers?", "<code>web2</code>", "value=\"&quot;&gt;&lt;b&gt;\""]
    {
        assert!(again.body.contains(words), "{words}: {again:?}");
    }

    admin.site.desk.selected.lock().unwrap().clear();
    let nothing = admin.press(&again, "Remove", "why=gone").await;
    assert!(nothing.body.contains("Nothing matches") && !nothing.body.contains("confirmed"), "{nothing:?}");
    assert_eq!(admin.changes(), []);
    admin.site.close().await;
}

#[actix_web::test]
async fn scheduled_retry_needs_no_confirmation() {
    let admin = Admin::log_in().await;
    let done = admin.press(&admin.get(&format!("/hosts/{FIRST_NAME}")).await, "Retry", "why=fixed").await;

    assert_eq!(done.status, 303);
    assert_eq!(admin.changes(), [("retry", json!({"name": FIRST_NAME, "who": "kim", "why": "fixed"}))]);
    admin.site.close().await;
}
