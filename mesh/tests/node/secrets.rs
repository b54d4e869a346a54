//! Tests how clients request secrets: encryption, waiting, rejections, and that secrets only appear in their
//! files.

use std::fs;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::vault::{GetReply, GetRequest};
use rustix::process::Signal;
use serde_json::json;

use crate::support::{Options, Site, eventually, eventually_equals, never};

/// How often the audit log has this outcome of a client's request.
fn gets(site: &Site, outcome: &str) -> usize {
    site.audit()
        .iter()
        .filter(|line| line.starts_with("get provisioner.web1 ") && line.ends_with(outcome))
        .count()
}

/// A secret in five files is requested once in three minutes, even with a reconnect, and once more after a
/// restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_is_requested_once_per_run() {
    let mut site = Site::running(&["web1"], 60).await;
    site.store("own/forge/pw", b"t17-secret");
    let mut module = site.web1().module("forge").secret("pw");
    for name in ["a", "b", "c", "d", "e"] {
        module = module.file(name, "${secret:pw}");
    }
    site.assign(&module).await;
    site.is("web1", "forge", "applied").await;
    site.broker.start_again();
    // Three minutes of the client's accelerated clock, measured by files that it restores.
    for round in 0..3 {
        fs::write(site.web1().path("e"), format!("edited {round}")).unwrap();
        site.web1().holds("e", "t17-secret").await;
    }
    assert_eq!(
        site.audit().into_iter().filter(|line| line.starts_with("get ")).collect::<Vec<_>>(),
        ["get provisioner.web1 own/forge/pw sealed"]
    );
    site.web1_mut().restart_client();
    eventually_equals(true, || async {
        site.said("web1", "forge").await.contains("a=unchanged") && gets(&site, "sealed") == 2
    })
    .await;
    site.check_secrets();
}

/// Secrets are always encrypted on the bus. Each client process has its own key, and replies to an earlier
/// one are not accepted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_is_encrypted_for_one_run_of_the_client() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/forge/pw", b"t18-secret");
    site.assign(&site.web1().module("forge").file("a", "${secret:pw}").secret("pw")).await;
    site.says("web1", "forge", "applied a=written").await;
    let tap = site.tap.clone();
    let asked = || tap.since(0, "mesh-vault.get.provisioner.web1");
    let first = GetRequest::read(&asked()[0].body).unwrap();
    let inbox = asked()[0].reply.clone().unwrap();
    let sealed =
        site.tap.until(0, "the box", |heard| (heard.subject == inbox).then(|| heard.body.clone())).await;
    assert!(matches!(GetReply::read(&sealed), Ok(GetReply::Sealed { .. })));

    // After the restart, replay the old encrypted reply.
    site.kill_vault();
    let mut questions = site.connection.client.subscribe("mesh-vault.get.>").await.unwrap();
    let client = site.connection.client.clone();
    client.flush().await.unwrap();
    let replay = tokio::spawn(async move {
        while let Some(question) = questions.next().await {
            client.publish(question.reply.unwrap(), sealed.clone()).await.unwrap();
        }
    });
    site.web1_mut().restart_client();
    site.says("web1", "forge", "waiting secret pw no-answer").await;
    replay.abort();
    let requests = asked();
    let last = GetRequest::read(&requests.last().unwrap().body).unwrap();
    assert_ne!(first.key, last.key);
    assert_eq!(site.web1().read("a").unwrap(), "t18-secret", "the file stays as it is");
    site.start_vault().await;
    site.says("web1", "forge", "applied a=unchanged").await;
    site.check_secrets();
}

/// With maximum logging, through all states and up to an abort, the secret only appears in its file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_appears_only_in_its_file() {
    let mut site = Site::start(Options { pace: 60, ..Options::default() }).await;
    site.web1_mut().environment.push(("RUST_LOG".to_owned(), "trace".to_owned()));
    site.store("own/forge/pw", b"canary-t19-\"quoted\"\n-secret");
    let module = |site: &Site, text: &str| {
        let command = json!({"on-change": {"command": [site.web1().teller("tell")]}, "filters": true});
        site.web1().module("forge").file_with("a", text, command).secret("pw").secret_file(
            "pw2",
            "pw2",
            json!({}),
        )
    };
    site.store("own/forge/pw2", b"canary-t19-second");
    site.web1_mut().start_client();
    site.assign(&module(&site, "${secret:pw}")).await;
    site.says("web1", "forge", "waiting engine  no-answer").await;
    site.machines[0].start_engine().await;
    site.is("web1", "forge", "applied").await;
    // A value that a filter rejects, a program that fails, an invalid plan, and another valid one.
    site.assign(&module(&site, "${secret:pw|line}")).await;
    let said = site.is("web1", "forge", "failed").await;
    assert!(said.contains("secret pw"), "{said}");
    site.web1().have_fail("tell", true);
    site.assign(&module(&site, "again ${secret:pw}")).await;
    eventually_equals(true, || async { site.said("web1", "forge").await.contains("exit") }).await;
    site.web1().have_fail("tell", false);
    site.is("web1", "forge", "applied").await;
    site.check_secrets();
    let client = site.web1_mut().client.as_mut().unwrap();
    client.signal(Signal::ABORT);
    client.ended().await;
    site.check_secrets();
    site.web1_mut().restart_client();
    site.unassign("web1", "forge").await;
    eventually("the files are gone", || site.web1().files().is_empty().then_some(())).await;
    site.check_secrets();
}

/// The client waits while the vault is down, and while the secret isn't stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn absent_vault_and_unstored_secret_are_awaited() {
    let mut site = Site::running(&["web1"], 1).await;
    site.kill_vault();
    site.assign(&site.web1().module("forge").file("a", "${secret:pw}").secret("pw")).await;
    site.says("web1", "forge", "waiting secret pw no-answer").await;
    site.start_vault().await;
    site.says("web1", "forge", "waiting secret pw absent").await;
    // Wait until the client's own retry interval is longer than two seconds.
    eventually("it has asked three times", || (gets(&site, "absent") >= 3).then_some(())).await;
    site.tap.caught_up().await;
    let place = site.tap.here();
    site.store("own/forge/pw", b"t20-secret");
    site.says("web1", "forge", "applied a=written").await;
    // Only the vault's notification triggered the request, so there was no further delay.
    let mut heard: Vec<String> =
        site.tap.since(place, "mesh-vault.").into_iter().map(|heard| heard.subject).collect();
    // These are the vault's own record of its changes.
    heard.retain(|subject| !subject.starts_with("mesh-vault.secret-changed.last."));
    // Each notification is seen twice: when published and when delivered to the client's consumer.
    heard.dedup();
    let word = "mesh-vault.secret-changed.provisioner.web1.own/forge/pw";
    assert_eq!(heard, [word, "mesh-vault.get.provisioner.web1"]);
    site.check_secrets();
}

/// Files stay when the vault goes away.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vault_outage_keeps_secrets() {
    let mut site = Site::running(&["web1"], 60).await;
    site.store("own/forge/pw", b"t21-secret");
    site.assign(&site.web1().module("forge").file("a", "${secret:pw}").secret("pw")).await;
    site.says("web1", "forge", "applied a=written").await;
    site.kill_vault();
    fs::write(site.web1().path("a"), "edited").unwrap();
    site.web1().holds("a", "t21-secret").await;
    site.says("web1", "forge", "applied a=restored").await;
    site.check_secrets();
}

/// A rejection fails the module with the vault's message. The client asks again after ten minutes, not
/// earlier.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_secret_is_requested_again_after_ten_minutes() {
    let rules = Some("deny provisioner.web1 own/forge/*\n");
    let mut site = Site::start(Options { pace: 40, rules, ..Options::default() }).await;
    site.start_machines().await;
    site.store("own/forge/pw", b"t22-secret");
    site.assign(&site.web1().module("forge").file("a", "${secret:pw}").secret("pw")).await;
    let said = site.is("web1", "forge", "failed").await;
    assert!(said.starts_with("failed secret pw: the vault refused: "), "{said}");
    assert!(site.report("web1", "forge").await.unwrap()["retry-at"].is_string());
    fs::write(site.at("rules"), "").unwrap();
    site.stop_vault().await;
    site.start_vault().await;
    // With the accelerated clock, ten minutes take a quarter of a minute.
    never(Duration::from_secs(2), || (gets(&site, "sealed") > 0).then(|| "it was asked again".to_owned()))
        .await;
    site.says("web1", "forge", "applied a=written").await;
    assert_eq!((gets(&site, "refused"), gets(&site, "sealed")), (1, 1), "{:?}", site.audit());
    assert_eq!(site.tap.since(0, &format!("{}.", key::VAULT_GET)).len(), 2);
    site.check_secrets();
}
