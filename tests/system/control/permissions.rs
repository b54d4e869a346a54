//! Tests who may send commands: the broker configuration from the documentation, and the warning if everyone may.

use std::path::Path;
use std::time::Duration;

use async_nats::{ConnectOptions, Request};
use futures::StreamExt as _;
use serde_json::{Value, json};

use super::site::{Instance, by, client, good, heard, operation};
use crate::support::site::Site;
use crate::support::{BrokerOptions, eventually};

const NAME: &str = "prov1.example.net";
const WARNING: &str = "everybody who can reach the broker can control this instance";

/// The broker configuration from docs/reference/api.md.
pub fn documented() -> String {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/api.md");
    let page = std::fs::read_to_string(page).unwrap();
    let block = page.split("```").find(|block| block.contains("authorization {")).unwrap();
    block.to_owned()
}

/// A request that is expected to get no reply.
fn unanswered() -> Request {
    Request::new().timeout(Some(Duration::from_secs(2)))
}

async fn warnings(client: &async_nats::Client) -> Value {
    good(client, "quartermaster.status", json!({})).await["warnings"].clone()
}

#[tokio::test]
async fn the_documented_permissions_let_readers_read_and_operators_change() {
    let site = Site::new();
    let broker = BrokerOptions::new().extra(&documented()).start();
    let url = broker.url();
    let yaml = format!("control:\n  server: {url}\n  user: instance\n  password: secret1\n");
    let mut instance = Instance::start(&site, NAME, &yaml);
    let login = |user: &str, password: &str| {
        ConnectOptions::with_user_and_password(user.to_owned(), password.to_owned()).connect(&url)
    };
    let (reader, operator) =
        (login("reader", "secret2").await.unwrap(), login("operator", "secret3").await.unwrap());
    heard(&reader).await;
    assert_eq!(warnings(&reader).await, json!([]));
    for command in ["pause", "drain"] {
        let request = unanswered().payload(by("kim", "x").to_string().into());
        let refused = reader.send_request(format!("quartermaster.{command}.{NAME}"), request);
        assert!(refused.await.is_err(), "a reader may not {command}");
    }
    let mut audit = operator.subscribe("quartermaster.audit").await.unwrap();
    operator.flush().await.unwrap();
    good(&operator, "quartermaster.pause", by("ann", "x")).await;
    let record = tokio::time::timeout(Duration::from_secs(20), audit.next()).await.unwrap().unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&record.payload).unwrap()["who"], "ann");

    for (user, password, code) in
        [("reader", "secret2", 0), ("operator", "secret3", 0), ("operator", "wrong", 1)]
    {
        let file = site.path("password");
        std::fs::write(&file, password).unwrap();
        let file = file.to_str().unwrap();
        let ran = operation(&["status", "--server", &url, "--user", user, "--password-file", file]).await;
        assert_eq!(ran.code, Some(code), "{user}: {ran:?}");
    }
    assert!(instance.exited().is_none() && !instance.log().contains("ermissions"), "{}", instance.log());
}

#[tokio::test]
async fn a_broker_where_everybody_may_send_commands_is_warned_about_in_log_status_and_check() {
    let site = Site::new();
    let client = client(&site).await;
    let mut instance = Instance::start(&site, NAME, "");
    instance.answers(&client).await;
    eventually("the log warns", || instance.log().contains(WARNING)).await;
    let with_inbox =
        |prefix: &str| ConnectOptions::new().custom_inbox_prefix(prefix).connect(site.broker.url());
    heard(&with_inbox("_INBOX_ann").await.unwrap()).await;
    let elsewhere = with_inbox("choria.lifecycle").await.unwrap();
    assert!(
        elsewhere.send_request("quartermaster.ping", unanswered()).await.is_err(),
        "answered outside of an inbox"
    );
    eventually("the request is ignored", || {
        instance.log().contains("Ignored a request whose reply subject is not an inbox")
    })
    .await;
    assert!(warnings(&client).await[0].as_str().unwrap().starts_with(WARNING));
    let (config, choria) = (instance.config.to_str().unwrap(), instance.choria.to_str().unwrap());
    let shown = operation(&["status", "--config", config, "--choria-config", choria]).await;
    assert!(shown.out.contains(&format!("{NAME}: warning: {WARNING}")), "{shown:?}");
    let checked = operation(&["check", "--connect", "--config", config, "--choria-config", choria]).await;
    assert!(
        checked.code == Some(0) && checked.out.contains(&format!("`control.enabled`: {WARNING}")),
        "{checked:?}"
    );
}

/// Clients without a login can connect but have no permissions.
const STRANGERS: &str = "no_auth_user: stranger
authorization { users: [
  { user: provisioner, password: p }
  { user: stranger, password: s, permissions: { publish: { deny: \">\" } } }
] }";

#[tokio::test]
async fn clients_without_a_login_who_may_not_publish_are_no_reason_for_a_warning() {
    let site = Site::with(BrokerOptions::new().extra(STRANGERS));
    let login = ConnectOptions::with_user_and_password("provisioner".to_owned(), "p".to_owned());
    let client = login.connect(site.broker.url()).await.unwrap();
    let mut instance = Instance::start(&site, NAME, "broker_provisioning_password: p\n");
    instance.answers(&client).await;
    let (config, choria) = (instance.config.to_str().unwrap(), instance.choria.to_str().unwrap());
    let checked = operation(&["check", "--connect", "--config", config, "--choria-config", choria]).await;
    assert!(checked.out.contains("ok: connection to") && !checked.out.contains(WARNING), "{checked:?}");
    assert_eq!(warnings(&client).await, json!([]));
}
