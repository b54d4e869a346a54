//! Tests what a client sees of a failing helper, with the default settings of the listener.

use std::fs;

use quartermaster_test_support::files::write_script;
use quartermaster_test_support::wait::eventually;

use crate::support::site::{Process, Site};

/// That of the site's files.
const PROVISIONING_TOKEN: &str = "s3cret";

async fn failure(site: &Site, words: &str) -> Process {
    let mut process = site.run();
    process.ready().await;
    let _fleet = site.servers("web", 1, |_| ()).await;
    eventually("the helper's words in the log", || process.log().contains(words)).await;
    process
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn failure_is_neither_served_nor_logged_with_the_token() {
    let site = Site::new();
    site.yaml("web: null");
    site.helper_also(&format!("echo 'cannot handle {PROVISIONING_TOKEN}' >&2; exit 1"));

    let process = failure(&site, "cannot handle ***").await;

    assert!(!process.log().contains(PROVISIONING_TOKEN), "{}", process.log());
    for (path, status) in [
        ("/metrics", 200),
        ("/readyz", 200),
        ("/login", 200),
        ("/hosts/web1.example.net", 303),
        ("/api/v1/hosts/web1.example.net", 401),
    ] {
        let (code, body) = process.get(path).unwrap();
        assert!(
            code == status && !body.contains("web1") && !body.contains("cannot handle"),
            "{path}: {body}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn reason_for_a_deferral_is_masked() {
    let site = Site::new();
    site.yaml("loglevel: debug");
    site.helper_also(&format!(r#"echo '{{"defer": true, "msg": "unknown {PROVISIONING_TOKEN}"}}'; exit"#));

    let process = failure(&site, "unknown ***").await;

    assert!(!process.log().contains(PROVISIONING_TOKEN), "{}", process.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn output_of_a_provider_is_masked() {
    let site = Site::new();
    site.yaml("helper_protocol: provider");
    fs::remove_file(&site.files.helper).unwrap();
    write_script(&site.files.helper, &format!("echo 'cannot use {PROVISIONING_TOKEN}' >&2; exit 1"));

    let process = failure(&site, "cannot use ***").await;

    assert!(!process.log().contains(PROVISIONING_TOKEN), "{}", process.log());
}
