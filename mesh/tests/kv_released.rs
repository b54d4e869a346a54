//! Tests the client for key-value stores with the released program of HashiCorp Vault.

use std::io::{BufRead as _, BufReader};
use std::time::Duration;

use futures::future::join_all;
use quartermaster_mesh::vault::kv::{KvAuth, KvClient, KvSettings};
use quartermaster_mesh::vault::service::ExternalStore as _;
use quartermaster_test_support::kv_lab::{KvLab, MOUNT, private};
use serde_json::json;

const NAME: &str = "own/forge/pw";

#[tokio::test]
async fn logins_quotas_and_deletion_times_work() {
    let (lab, folder) = (KvLab::start(&[]), tempfile::tempdir().unwrap());
    lab.must("POST", &format!("{MOUNT}/config"), &json!({"delete_version_after": "8760h"}));
    lab.write(NAME, "kept");
    let role = lab.role("12s");
    lab.must("POST", "auth/approle/role/mesh", &json!({"token_max_ttl": "1h", "secret_id_num_uses": 1}));
    let secret = private(folder.path(), "secret", "00000000-0000-0000-0000-000000000000");
    let auth = KvAuth::AppRole { mount: "approle".to_owned(), role, secret };
    let kv = KvClient::new(KvSettings::new(lab.address.clone(), MOUNT.to_owned(), auth)).unwrap();
    // Five refused logins would lock the role.
    for _ in 0..8 {
        assert!(kv.read(NAME).await.is_err());
    }
    private(folder.path(), "secret", &lab.secret_id());
    assert!(kv.metadata(NAME).await.unwrap().version.is_some());
    // The secret ID is used up, so only renewals keep the token alive.
    for _ in 0..28 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        kv.read(NAME).await.unwrap();
    }
    lab.must("POST", "sys/quotas/rate-limit/all", &json!({"rate": 20, "path": MOUNT}));
    for _ in 0..3 {
        let results = join_all((0..16).map(|_| kv.metadata(NAME))).await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    }
}

/// Only the editions for sale have namespaces, so this looks at the request.
#[tokio::test]
async fn the_namespace_is_sent_with_the_login() {
    let (listener, folder) =
        (std::net::TcpListener::bind("127.0.0.1:0").unwrap(), tempfile::tempdir().unwrap());
    let auth = KvAuth::Token { file: private(folder.path(), "token", "t") };
    let settings =
        KvSettings::new(format!("http://{}", listener.local_addr().unwrap()), MOUNT.to_owned(), auth);
    let kv = KvClient::new(KvSettings { namespace: Some("admin/a".to_owned()), ..settings }).unwrap();
    let head = std::thread::spawn(move || {
        let lines = BufReader::new(listener.accept().unwrap().0).lines().map(Result::unwrap);
        lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>()
    });
    assert!(kv.read(NAME).await.is_err());
    assert!(head.join().unwrap().contains(&"x-vault-namespace: admin/a".to_owned()));
}
