//! Tests the rotation of secrets, and credentials that modules require from providers.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::{Duration, Instant};

use quartermaster_mesh::vault::SecretValue;
use quartermaster_mesh::vault::service::AdminRequest;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::vault::PutReply;
use rustix::process::Signal;
use serde_json::json;

use crate::support::{Options, Site, eventually, eventually_equals};

/// Waits until the file's contents have changed. Returns them.
async fn changed(site: &Site, file: &str, before: &str) -> String {
    eventually(&format!("{file} is another"), || site.web1().read(file).filter(|text| text != before)).await
}

fn get_lines(site: &Site) -> Vec<String> {
    site.audit().into_iter().filter(|line| line.starts_with("get ")).collect()
}

/// A rotated secret reaches its file without a new plan. Its program is notified once, and no other secrets
/// are requested.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_changes_only_its_file() {
    let options = Options { providers: vec![("web1", "hub")], ..Options::default() };
    let mut site = Site::start(options).await;
    site.start_machines().await;
    site.store("own/forge/pw", b"t23-secret");
    site.store("own/forge/other", b"t23-other-secret");
    let tell = json!({"on-change": {"command": [site.web1().teller("tell")]}});
    let module = site
        .web1()
        .module("forge")
        .file_with("a", "${secret:pw}", tell.clone())
        .file("other", "${secret:other}")
        .file_with("token", "${secret:token}", tell)
        .secret("pw")
        .secret("other")
        .requires(json!({"provision": "read", "provider": "hub", "credential": "issued", "name": "token"}));
    site.assign(&module).await;
    site.assign(&site.web1().module("hub").provides("read")).await;
    let name = "provision/hub/read/web1/forge";
    eventually("the vault knows the plan", || (!get_lines(&site).is_empty()).then_some(())).await;
    let stored = site.deposit("web1", "hub", name, b"t23-token-one").await;
    assert!(matches!(stored, PutReply::Stored { .. }), "{stored:?}");
    site.is("web1", "forge", "applied").await;
    let (told, asked) = (site.web1().told("tell"), get_lines(&site).len());

    site.rotate("own/forge/pw");
    let rotated = changed(&site, "a", "t23-secret").await;
    site.canary.watch("rotated", rotated.as_bytes());
    eventually("its program is told", || (site.web1().told("tell") == told + 1).then_some(())).await;
    assert_eq!(get_lines(&site)[asked..], ["get provisioner.web1 own/forge/pw sealed"]);
    site.deposit("web1", "hub", name, b"t23-token-two").await;
    site.web1().holds("token", "t23-token-two").await;
    eventually("its program is told", || (site.web1().told("tell") == told + 2).then_some(())).await;
    assert_eq!(get_lines(&site)[asked + 1..], [format!("get provisioner.web1 {name} sealed")]);
    site.check_secrets();
}

/// The digest of a file on disk, in the form used in reports of files with secrets.
fn digest_of(site: &Site, file: &str) -> String {
    let run = Command::new(quartermaster_emulator::program("quartermaster-mesh").unwrap())
        .args(["node", "digest"])
        .arg(site.web1().path(file))
        .arg("--state-dir")
        .arg(site.web1().state())
        .output()
        .unwrap();
    String::from_utf8(run.stdout).unwrap().trim().to_owned()
}

/// A client that was cut off still notices a rotation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_reaches_client_after_disconnect() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/forge/pw", b"t24-secret");
    let tell = json!({"on-change": {"command": [site.web1().teller("tell")]}});
    site.assign(&site.web1().module("forge").file_with("a", "${secret:pw}", tell).secret("pw")).await;
    site.says("web1", "forge", "applied a=written").await;
    let client = || site.web1().client.as_ref().unwrap();
    client().signal(Signal::STOP);
    site.broker.start_again();
    site.tap.caught_up().await;
    site.rotate("own/forge/pw");
    // Wait until the vault's notification is on the broker before the client continues.
    let subject = "mesh-vault.secret-changed.provisioner.web1.own/forge/pw";
    site.tap.until(0, subject, |heard| (heard.subject == subject).then_some(())).await;
    site.web1().client.as_ref().unwrap().signal(Signal::CONT);
    let second = changed(&site, "a", "t24-secret").await;
    site.canary.watch("rotated", second.as_bytes());
    eventually("its program is told", || (site.web1().told("tell") == 2).then_some(())).await;
    site.check_secrets();
}

/// Rotates the secret in the file `a` ten times, starting one rotation every `step` if the vault keeps up. Returns
/// the last value.
async fn rotate_ten_times(site: &mut Site, prefix: &str, step: Duration) -> String {
    let began = Instant::now();
    let mut last = String::new();
    for change in 0..10 {
        tokio::time::sleep_until((began + step * change).into()).await;
        last = format!("{prefix}-{change}");
        site.canary.watch("rotated", last.as_bytes());
        let value = SecretValue::new(last.clone().into_bytes());
        site.admin(&AdminRequest::Set { name: "own/forge/pw".to_owned(), value, at_once: true });
    }
    last
}

/// Waits until the file `a` has this value and is reported. Its program has been notified by then.
async fn reported(site: &Site, value: &str) {
    site.web1().holds("a", value).await;
    let digest = digest_of(site, "a");
    eventually_equals(true, || async {
        let report = site.report("web1", "forge").await.unwrap();
        report["files"][0]["digest"] == json!(digest)
    })
    .await;
}

/// Ten rotations end with the last value, and restart the program at most once per second.
///
/// How long the rotations take depends on the disk. The unit tests of `Debounce` cover exact timings.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotations_restart_program_at_most_once_per_second() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/forge/pw", b"t24-secret");
    let tell = json!({"on-change": {"command": [site.web1().teller("tell")]}});
    site.assign(&site.web1().module("forge").file_with("a", "${secret:pw}", tell).secret("pw")).await;
    site.says("web1", "forge", "applied a=written").await;

    // A suspended client receives all ten notifications at once, however slow the vault is.
    let before = site.web1().told("tell");
    site.web1().client.as_ref().unwrap().signal(Signal::STOP);
    let last = rotate_ten_times(&mut site, "t24-together", Duration::ZERO).await;
    site.web1().client.as_ref().unwrap().signal(Signal::CONT);
    reported(&site, &last).await;
    let restarts = site.web1().told("tell") - before;
    assert!((1..=2).contains(&restarts), "{restarts} restarts for ten changes at once");

    // These are too far apart to be batched, so only the minimum interval between restarts limits them.
    let (before, began) = (site.web1().told("tell"), Instant::now());
    let last = rotate_ten_times(&mut site, "t24-apart", Duration::from_millis(200)).await;
    reported(&site, &last).await;
    let (restarts, took) = (site.web1().told("tell") - before, began.elapsed());
    assert!((1..=took.as_secs() + 1).contains(&(restarts as u64)), "{restarts} restarts in {took:?}");
    site.check_secrets();
}

/// A secret with a path becomes a file with exactly its bytes, always private. Its digest doesn't reveal it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_with_path_becomes_private_file() {
    let mut site = Site::running(&["web1"], 1).await;
    let bytes: Vec<u8> = [0, 255, 10, 13, 36, 123].into_iter().chain((0..=255).rev()).collect();
    site.store("own/forge/key", &bytes);
    site.store("own/open/key", &bytes);
    site.store("own/forge/pin", b"4711");
    let open = json!({"mode": "0644"});
    site.assign(&site.web1().module("open").secret_file("key", "open.key", open)).await;
    let module =
        site.web1().module("forge").secret_file("key", "tls.key", json!({})).file("pin", "${secret:pin}");
    site.assign(&module.secret("pin")).await;
    site.says("web1", "forge", "applied tls.key=written, pin=written").await;
    assert_eq!(fs::read(site.web1().path("tls.key")).unwrap(), bytes);
    for file in ["tls.key", "pin"] {
        let mode = fs::metadata(site.web1().path(file)).unwrap().permissions().mode();
        assert_eq!(mode & 0o7777, 0o600, "{file}");
    }
    let said = site.is("web1", "open", "failed").await;
    assert!(
        said.ends_with("secrets[0].mode: allows other users to read a file that contains a secret"),
        "{said}"
    );
    let report = site.report("web1", "forge").await.unwrap();
    let digest = report["files"][1]["digest"].as_str().unwrap().to_owned();
    let plain: BTreeSet<String> =
        (0..10_000).map(|pin| Digest::of(format!("{pin:04}").as_bytes()).hex()).collect();
    assert!(!plain.contains(digest.rsplit(':').next().unwrap()), "{digest}");
    site.check_secrets();
}

/// A credential issued by a provider's software is waited for, then filled in everywhere it is used.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issued_credential_is_awaited_and_rendered() {
    let options = Options { providers: vec![("web1", "hub")], ..Options::default() };
    let mut site = Site::start(options).await;
    site.start_machines().await;
    let token = site.web1().path("token");
    let entry = json!({
        "provision": "read", "provider": "hub", "credential": "issued", "name": "token", "path": token.to_str().unwrap(),
    });
    site.assign(&site.web1().module("forge").file("a", "token=${secret:token}").requires(entry)).await;
    site.says("web1", "forge", "waiting secret token absent").await;
    let name = "provision/hub/read/web1/forge";
    let stored = site.deposit("web1", "hub", name, b"t27-token").await;
    assert!(matches!(stored, PutReply::Stored { .. }), "{stored:?}");
    site.says("web1", "forge", "applied token=written, a=written").await;
    assert_eq!(site.web1().read("token").unwrap(), "t27-token");
    assert_eq!(site.web1().read("a").unwrap(), "token=t27-token");
    let asked = get_lines(&site);
    assert!(asked.iter().all(|line| line.contains(name)), "{asked:?}");
    site.check_secrets();
}

/// Invalid entries fail. Both ends of a pair have the same value.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pair_secret_is_shared_and_other_forms_are_checked() {
    let mut site = Site::running(&["web1", "web2"], 1).await;
    let module = |name: &str, entry| site.web1().module(name).file(name, "x").requires(entry);
    for (name, entry, says) in [
        ("noprovider", json!({"provision": "p", "credential": "pair"}), "provider"),
        ("noform", json!({"provision": "p", "provider": "db"}), "credential"),
        ("none", json!({"provision": "p", "provider": "db", "credential": "none", "name": "x"}), "name"),
    ] {
        site.assign(&module(name, entry)).await;
        let said = site.is("web1", name, "failed").await;
        assert!(said.contains(says), "{name}: {said}");
    }
    let entry = json!({"provision": "postgres", "provider": "db", "credential": "pair", "local": "main", "name": "pw"});
    site.assign(&site.web1().module("forge").file("pw", "${secret:pw}").requires(entry)).await;
    let consumers = json!({"mode": "0600"});
    let provider = site.web2().module("db").file_with("consumers", "${consumers:postgres}", consumers);
    site.assign(&provider.provides("postgres")).await;
    site.says("web1", "forge", "applied pw=written").await;
    let value = site.web1().read("pw").unwrap();
    site.canary.watch("the pair", value.as_bytes());
    eventually("the provider has the same", || {
        let list: serde_json::Value = serde_json::from_str(&site.web2().read("consumers")?).ok()?;
        (list[0]["value"] == json!(value)).then_some(())
    })
    .await;
    assert_eq!(value.len(), 43, "32 random bytes in base64url");
    site.check_secrets();
}
