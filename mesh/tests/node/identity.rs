//! Tests who can read secrets: machines whose key is registered at the vault, but not whoever controls the
//! broker.

use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_common::clock::now;
use quartermaster_mesh::signer::SigningNkey;
use quartermaster_mesh::vault::service::{AdminReply, AdminRequest};
use quartermaster_mesh_proto::key;
use quartermaster_mesh_proto::vault::{GetReply, GetRequest};
use zeroize::Zeroizing;

use crate::support::{Site, eventually};

/// Someone with full access to the broker sends requests in a machine's name: unsigned, signed with another
/// key, a changed copy and an exact copy of a real request. None returns a secret, and the audit log has the
/// key used.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broker_operator_cannot_read_secrets() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/forge/pw", b"t58-secret-of-the-vault");
    site.assign(&site.web1().module("forge").file("a", "${secret:pw}").secret("pw")).await;
    site.says("web1", "forge", "applied a=written").await;
    let subject = "mesh-vault.get.provisioner.web1";
    let heard = site.tap.since(0, subject).into_iter().next().unwrap();
    let signature = heard.headers.unwrap();
    // The vault only replies to inboxes of machines, but whoever controls the broker can read those too.
    let inbox = "_INBOX_provisioner.web1.thief";
    let mut answers = site.connection.client.subscribe(inbox).await.unwrap();
    let mut ask = async |headers: async_nats::HeaderMap, body: Vec<u8>, limit: Duration| {
        let client = &site.connection.client;
        client.publish_with_reply_and_headers(subject, inbox, headers, body.into()).await.unwrap();
        let reply = tokio::time::timeout(limit, answers.next()).await.ok()??;
        Some(GetReply::read(&reply.payload).unwrap())
    };
    // This request asks for encryption with the attacker's key.
    let name = "own/forge/pw".parse().unwrap();
    let body = GetRequest { name, key: [9; 32], revision: 0, nonce: 1 }.encode();
    let thief = SigningNkey::from_seed(Zeroizing::new([3; 32])).sign_request(now(), subject, &body);
    for (what, headers) in [
        ("not signed", async_nats::HeaderMap::new()),
        ("another key", thief),
        ("another request", signature.clone()),
    ] {
        let reply = ask(headers, body.clone(), Duration::from_mins(1)).await;
        assert!(matches!(reply, Some(GetReply::Unproven { .. })), "{what}: {reply:?}");
    }
    let replayed = ask(signature.clone(), heard.body.to_vec(), Duration::from_secs(2)).await;
    assert_eq!(replayed, None, "heard and sent again");
    let audit = eventually("the copy is dropped", || {
        let audit = std::fs::read_to_string(site.at("audit")).unwrap();
        audit.contains(r#""outcome":"dropped""#).then_some(audit)
    })
    .await;
    let AdminReply::Keys(keys) = site.admin(&AdminRequest::Keys) else { panic!("the vault tells no keys") };
    let sealed: Vec<&str> = audit.lines().filter(|line| line.contains(r#""outcome":"sealed""#)).collect();
    assert!(sealed.len() == 1 && sealed[0].contains(&keys[0].1), "{audit}");
    site.check_secrets();
}

/// A machine with an unregistered key explains in its report, and with the key in its log, what to do. After
/// registration it receives its secrets automatically.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_whose_key_is_not_registered_says_what_to_do() {
    let mut site = Site::running(&["web1"], 10).await;
    site.ask_vault(&["unregister", "provisioner.web1"], b"");
    site.store("own/forge/pw", b"secret-of-a-new-machine");
    site.assign(&site.web1().module("forge").file("a", "${secret:pw}").secret("pw")).await;
    let said = site.is("web1", "forge", "failed").await;
    assert!(
        said.contains("run `quartermaster-mesh vault register provisioner.web1 KEY` on the vault's machine"),
        "{said}"
    );
    let key = site.node_key("web1");
    let command = format!("quartermaster-mesh vault register provisioner.web1 {key}");
    eventually("its log has the whole command", || site.web1().log().contains(&command).then_some(())).await;
    assert!(
        site.connection
            .get(key::APPLIED, "web1.forge")
            .await
            .is_some_and(|report| !report.windows(key.len()).any(|part| part == key.as_bytes()))
    );
    site.ask_vault(&["register", "provisioner.web1", &key], b"");
    site.web1().holds("a", "secret-of-a-new-machine").await;
    let keys = site.ask_vault(&["keys"], b"");
    assert_eq!(keys, format!("provisioner.web1\t{key}\n"));
    site.check_secrets();
}
