//! Tests the dry run of `forget`.

use serde_json::json;

use super::site::{Instance, client, good, operation};
use crate::support::site::Site;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn dry_run_names_and_keeps() {
    let site = Site::new();
    let client = client(&site).await;
    let mut instance = Instance::start(&site, "prov1.example.net", "");
    instance.answers(&client).await;
    let _fleets = [site.servers("web", 2, |_| ()).await, site.servers("db", 1, |_| ()).await];
    let serving =
        || async { good(&client, "quartermaster.hosts", json!({"state": "serving"})).await["total"].take() };
    quartermaster_test_support::wait::eventually_equals(json!(3), serving).await;

    let url = site.broker.url();
    for (selection, expected) in [
        ("web*", "would forget 2 servers\n  web1.example.net\n  web2.example.net\n"),
        ("db1.example.net", "would forget 1 server\n  db1.example.net\n"),
        ("--state=absent", "would forget 0 servers\n"),
    ] {
        let ran = operation(&["forget", selection, "--dry-run", "--server", &url]).await;
        assert_eq!((ran.code, ran.out.as_str()), (Some(0), expected), "{ran:?}");
    }
    assert_eq!(serving().await, 3);
    assert_eq!(instance.audited(), [serde_json::Value::Null; 0]);

    assert_eq!(operation(&["forget", "web*", "--server", &url]).await.code, Some(2), "it needs a reason");
    assert!(
        operation(&["forget", "web*", "--reason=gone", "--server", &url])
            .await
            .out
            .contains("2 servers forgotten")
    );
}
