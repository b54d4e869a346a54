//! Tests how clients and the vault start, and their errors if they can't.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use quartermaster_test_support::files::{write_private, write_with_mode};

use crate::support::{Options, Program, Site, eventually, still_there};

/// Starts a client with changed arguments. Returns its exit code and output.
async fn try_client(site: &Site, change: impl FnOnce(&mut Vec<String>)) -> (Option<i32>, String) {
    let mut arguments = site.web1().client_arguments();
    change(&mut arguments);
    let mut client = Program::quartermaster("node", &arguments, &[], &site.at("second"));
    let code = client.ended().await.code();
    (code, client.log())
}

/// Only one client can run per machine. It refuses to run as root or without a credential, and reads its
/// credential at every connect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_runs_once_and_rereads_credentials_on_connect() {
    let mut site = Site::running(&["web1"], 1).await;
    site.config("web1", "forge", "a", "1").await;
    site.assign(&site.web1().module("forge").file("a", "${config:a}")).await;
    site.says("web1", "forge", "applied a=written").await;
    let (code, said) = try_client(&site, |_| {}).await;
    assert!(code == Some(78) && said.contains("another client"), "{said}");
    let elsewhere = site.at("elsewhere").to_str().unwrap().to_owned();
    let replace = |arguments: &mut Vec<String>, name: &str, value: &str| {
        let at = arguments.iter().position(|argument| argument == name).unwrap();
        arguments[at + 1] = value.to_owned();
    };
    if rustix::process::geteuid().is_root() {
        let (code, said) = try_client(&site, |arguments| {
            replace(arguments, "--state-dir", &elsewhere);
            arguments.retain(|argument| argument != "--allow-root");
        })
        .await;
        assert_eq!(code, Some(78), "{said}");
        assert!(said.contains("root"), "{said}");
    }
    let (code, said) = try_client(&site, |arguments| {
        replace(arguments, "--state-dir", &elsewhere);
        replace(arguments, "--creds", "/does/not/exist");
    })
    .await;
    assert_eq!(code, Some(78), "{said}");
    assert!(said.contains("/does/not/exist"), "{said}");

    // The controller renews the credential, and the broker rejects the old one.
    let account = site.web1().account();
    site.broker.renew(&account);
    let accounts = site.accounts().to_vec();
    site.broker.configure(&accounts);
    site.broker.reload();
    site.config("web1", "forge", "a", "2").await;
    site.web1().holds("a", "2").await;
    site.web1_mut().client.as_mut().unwrap().assert_running();
}

/// A vault with a wrong key, a key that others can read, or an invalid store exits with code 78 before it
/// connects. With the right key, all secrets are there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vault_with_unopenable_store_exits_with_78() {
    let mut site = Site::running(&["web1"], 1).await;
    site.store("own/forge/pw", b"t60-secret");
    let last = "mesh-vault.secret-changed.last.last";
    site.tap.until(0, last, |heard| (heard.subject == last).then_some(())).await;
    site.stop_vault().await;
    write_private(site.at("other.key"), [2; 32]);
    write_with_mode(site.at("loose.key"), [1; 32], 0o644);
    fs::write(site.at("no-store"), "this is no store").unwrap();
    let place = site.tap.here();
    for (flag, file) in [
        ("--key-file", "other.key"),
        ("--key-file", "loose.key"),
        ("--key-file", "none.key"),
        ("--store", "no-store"),
    ] {
        let mut arguments = site.vault_arguments();
        let at = arguments.iter().position(|argument| argument == flag).unwrap();
        arguments[at + 1] = site.at(file).to_str().unwrap().to_owned();
        let mut vault = Program::quartermaster("vault", &arguments, &[], &site.at("second"));
        assert_eq!(vault.ended().await.code(), Some(78), "{file}: {}", vault.log());
        let said = vault.log();
        assert!(said.lines().last().unwrap().starts_with("error: "), "{file}: {said}");
    }
    assert_eq!(site.tap.since(place, "mesh-vault.").len(), 0, "nothing was served");
    site.start_vault().await;
    site.assign(&site.web1().module("forge").file("a", "${secret:pw}").secret("pw")).await;
    site.web1().holds("a", "t60-secret").await;
    site.check_secrets();
}

/// Files of the client are private regardless of the umask.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_files_are_private_despite_umask() {
    let mut site = Site::start(Options::default()).await;
    site.web1_mut().mask = Some("000");
    site.start_machines().await;
    site.assign(&site.web1().module("forge").file("a", "x")).await;
    site.says("web1", "forge", "applied a=written").await;
    let mut folders = vec![site.web1().state(), site.web1().dir().join("engine")];
    let mut seen = 0;
    while let Some(folder) = folders.pop() {
        let mode = fs::metadata(&folder).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{}", folder.display());
        for entry in fs::read_dir(&folder).unwrap().flatten() {
            seen += 1;
            if entry.file_type().unwrap().is_dir() {
                folders.push(entry.path());
            } else {
                // Temporary files may disappear at any time.
                let Some(metadata) = still_there(&entry.path(), entry.metadata()) else { continue };
                let mode = metadata.permissions().mode();
                assert_eq!(mode & 0o027, 0, "{}", entry.path().display());
            }
        }
    }
    assert!(seen >= 4, "{seen} files were looked at");
    let audit = fs::metadata(site.at("audit")).unwrap().permissions().mode();
    assert_eq!(audit & 0o137, 0, "the audit is 0640 or tighter");
    eventually("the file is there", || site.web1().read("a")).await;
}
