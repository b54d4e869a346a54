//! Tests commands with a wrong name, with a mistake in the configuration, and without rights.

use std::fs;
use std::path::Path;
use std::process::Command;

use quartermaster_test_support::files::set_mode;

use super::site::{BINARY, Instance, client, operation};
use crate::support::site::{PATIENCE, Site};

const NAME: &str = "prov1.example.net";

#[tokio::test]
async fn unknown_name_exits_with_1() {
    let site = Site::new();
    let mut instance = Instance::start(&site, NAME, "admission: {new: anyone}");
    instance.answers(&client(&site).await).await;

    for words in [
        "host",
        "watch",
        "retry --reason=x",
        "remove --reason=x",
        "forget --reason=x",
        "forget --dry-run",
        "forget --state=absent --reason=x",
    ] {
        let line = format!("{words} wbe1.example.net --instance {NAME} --server {}", site.broker.url());
        let arguments: Vec<_> = line.split(' ').collect();

        let ran = tokio::time::timeout(PATIENCE, operation(&arguments)).await.unwrap();
        assert!(ran.code == Some(1) && ran.err.contains("unknown server"), "{words}: {ran:?}");
    }
}

#[tokio::test]
async fn errors_name_flags() {
    let site = Site::new();
    let mut instance = Instance::start(&site, NAME, "admission: {new: anyone}");
    instance.answers(&client(&site).await).await;

    for (words, expected) in [
        ("accept web1 --key=SHA256:short --reason=x", "--key: the key must be a complete fingerprint"),
        ("accept web1 --reason=x", "--key: specify either --key or --without-key"),
        ("pause --reason=", "--reason: a value is required"),
        ("invite web* --valid-for=0s", "--valid-for: the duration must be"),
        ("forget --reason=x", "NAME: specify a server name, or select servers with --state or --cause"),
        ("diff web?", "NAMES: "),
    ] {
        let line = format!("{words} --instance {NAME} --server {} --timeout 30s", site.broker.url());
        let ran = operation(&line.split(' ').collect::<Vec<_>>()).await;
        assert!(ran.code != Some(0) && ran.err.contains(expected), "{words}: {ran:?}");
    }
}

#[tokio::test]
async fn only_a_typo_in_the_login_blocks() {
    let site = Site::new();
    let mut instance = Instance::start(&site, NAME, "");
    instance.answers(&client(&site).await).await;
    let valid = fs::read_to_string(&instance.config).unwrap();
    let [config, choria] = [&instance.config, &instance.choria].map(|file| file.to_str().unwrap());

    for (typo, works) in [
        ("renewal: {rate: fast}", true),
        ("strict: true\nrenewl: {}", true),
        ("fleet: 3", true),
        ("certificates: {ca: {certificate: 3}}", true),
        ("staging: {canary: 1", true),
        ("retry:\n\tfirst: '1s\ncontrol:\n  subject_prefix: quartermaster", true),
        ("control: {subject_prefix: 'a b'}", false),
        ("control: {subject_prefix: other", false),
        ("strict: true\ncontrl: {subject_prefix: other}", false),
        ("strict: true\ncontrol:\nsubject_prefix: other", false),
        ("duplicates: allow\n control:\n  subject_prefix: other", false),
        ("staging: {canary: 1\ncontrol: {subject_prefix: other}", false),
    ] {
        fs::write(config, format!("{valid}{typo}\n")).unwrap();
        let before = instance.audited().len();

        let ran = operation(&[
            "pause",
            "--reason=x",
            "--instance",
            NAME,
            "--config",
            config,
            "--choria-config",
            choria,
        ])
        .await;
        assert_eq!(ran.code, Some(i32::from(!works)), "{typo}: {ran:?}");
        assert_eq!(instance.audited().len() > before, works, "{typo}");
        assert!(!works || ran.err.contains("would prevent an instance from starting"), "{typo}: {ran:?}");
    }
}

#[test]
fn closed_folder_is_not_called_missing() {
    quartermaster_test_support::require::programs(&["setpriv"]);
    let dir = tempfile::tempdir().unwrap();
    let closed = dir.path().join("provisioner");
    fs::create_dir(&closed).unwrap();
    set_mode(&closed, 0o600);

    for (program, words, expected) in [
        ("quartermaster", "status", "no permission"),
        ("quartermaster", "watch", "no permission"),
        ("quartermaster", "pause --reason=x", "no permission"),
        ("quartermaster", "helper test --identity web1", "no permission"),
        ("quartermaster", "init --renew", "cannot access"),
        ("quartermaster", "provider check provisioner/dns", "cannot access"),
        ("quartermaster-mesh", "status --site provisioner", "Permission denied"),
    ] {
        let mut command = Command::new("setpriv");
        if rustix::process::geteuid().is_root() {
            command.args(["--inh-caps=-all", "--bounding-set=-all"]);
        }
        command.arg(Path::new(BINARY).with_file_name(program)).args(words.split(' '));

        let output = command.current_dir(&dir).env_remove("QUARTERMASTER_SERVER").output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(expected), "{words}: {error}");
    }
}
