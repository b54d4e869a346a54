//! Tests archives over HTTPS with the system's root certificates: valid and invalid certificates, redirects,
//! and plain HTTP.

use std::{env, process::Command, sync::Arc};

use quartermaster_mesh::broker::fetch::Fetcher;
use quartermaster_mesh_proto::plan::Reference;
use quartermaster_mesh_render::archive::FetchError;

use crate::support::web::{Asked, Web, fixture};

/// Set in a child process: the address to fetch.
const FETCH: &str = "QM_TEST_FETCH";

/// Fetches the address with the root certificates set in its environment.
#[tokio::test]
#[ignore = "child process"]
async fn process_that_fetches() {
    let address = env::var(FETCH).unwrap();
    let fetched = match Fetcher::new(None).fetch(&Reference::Https(address)).await {
        Ok(bytes) => String::from_utf8(bytes).unwrap(),
        Err(FetchError::Waiting(why)) => why.name().to_owned(),
        Err(other) => other.to_string(),
    };
    println!("fetched {fetched}");
}

/// The result of a child process with these root certificates.
fn fetched(address: &str, roots: &str) -> String {
    let ran = Command::new(env::current_exe().unwrap())
        .args(["--exact", "https::process_that_fetches", "--ignored", "--nocapture"])
        .env(FETCH, address)
        .env("SSL_CERT_FILE", fixture(roots))
        .env_remove("SSL_CERT_DIR")
        .output()
        .unwrap();
    let said = String::from_utf8(ran.stdout).unwrap();
    said.split_once("fetched ").unwrap_or_else(|| panic!("{said}")).1.lines().next().unwrap().to_owned()
}

fn site(is_tls: bool, elsewhere: String) -> Web {
    Web::start(
        is_tls,
        Arc::new(move |Asked { path, .. }| {
            let to = |place: String| (302, vec![("location", place)], Vec::new());
            match path.split_at(2) {
                ("/a", "") => (200, Vec::new(), b"archive".to_vec()),
                // The path contains the number of redirects.
                ("/r", "0") => to("/a".to_owned()),
                ("/r", left) => to(format!("/r{}", left.parse::<u8>().unwrap() - 1)),
                ("/x", _) => to(elsewhere.clone()),
                ("/e", _) => (500, Vec::new(), Vec::new()),
                _ => (404, Vec::new(), Vec::new()),
            }
        }),
    )
}

#[test]
fn archive_needs_https_with_trusted_certificate() {
    let plain = site(false, String::new());
    let web = site(true, format!("http://localhost:{}/a", plain.address.port()));
    let at = |path: &str| format!("https://localhost:{}{path}", web.address.port());
    for (path, roots, expected) in [
        ("/a", "ca.pem", "archive"),
        // The server's certificate isn't valid under these root certificates.
        ("/a", "server.key", "no-answer"),
        ("/r2", "ca.pem", "archive"),
        ("/r3", "ca.pem", "no-answer"),
        ("/x", "ca.pem", "no-answer"),
        ("/none", "ca.pem", "absent"),
        ("/e", "ca.pem", "no-answer"),
    ] {
        assert_eq!(fetched(&at(path), roots), expected, "{path} with {roots}");
    }
    let other_name = format!("https://127.0.0.2:{}/a", web.address.port());
    assert_eq!(fetched(&other_name, "ca.pem"), "no-answer");
    let clear = format!("https://localhost:{}/a", plain.address.port());
    assert_eq!(fetched(&clear, "ca.pem"), "no-answer");
}

#[test]
fn archive_url_without_tls_or_with_credentials_is_invalid() {
    assert!("https://templates.example/a.tar".parse::<Reference>().is_ok());
    for bad in [
        "http://templates.example/a.tar",
        "https://user:pw@templates.example/a.tar",
        "ftp://x/a.tar",
        "file:a.tar",
    ] {
        assert!(bad.parse::<Reference>().is_err(), "{bad}");
    }
}
