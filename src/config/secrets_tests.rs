//! Tests the keys that name files with secrets.

use std::path::Path;

use quartermaster_common::config::FaultKind;
use secrecy::ExposeSecret as _;

use super::loading::Loaded;
use super::{load, load_connection};
use crate::environment::system_context;

const CFG: &str = "identity = one\nplugin.security.provider = choria\nplugin.security.choria.token_file = /t.jwt\n\
                   plugin.security.choria.seed_file = /t.seed\nplugin.security.choria.ca = /ca.pem\n\
                   plugin.choria.middleware_hosts = b:4222\n";
const PROVIDER: &str = "strict: true\nproviders:\n  dns:\n    source: exec:/bin/true\n";

/// Loads this YAML text in a directory with these files.
fn load_with<T>(yaml: &str, files: &[(&str, &[u8])], load: impl Fn(&Path) -> T) -> T {
    let root = tempfile::tempdir().unwrap();
    std::fs::write(root.path().join("p.yaml"), format!("helper: /bin/true\nchoria_cfg: c.cfg\n{yaml}"))
        .unwrap();
    std::fs::write(root.path().join("c.cfg"), CFG).unwrap();
    for (name, content) in files {
        std::fs::write(root.path().join(name), content).unwrap();
    }
    load(&root.path().join("p.yaml"))
}

fn loaded(yaml: &str, files: &[(&str, &[u8])]) -> Loaded {
    load_with(yaml, files, |file| load(file, None, &system_context()))
}

#[test]
fn every_secret_comes_from_its_file_and_stays_hidden() {
    let yaml = format!(
        "token_file: a\nprevious_token_file: b\nbroker_provisioning_password_file: c\n\
         control: {{user: ops, password_file: d}}\n\
         {PROVIDER}    config: {{zone: example.net}}\n    config_file: e\n    env: {{set_file: {{DNS_KEY: f}}}}\n"
    );
    let files: [(&str, &[u8]); 6] = [
        ("a", b"hush-token"),
        ("b", b"hush-previous\n"),
        ("c", b"\xef\xbb\xbfhush broker\r\n"),
        ("d", b"\xff\xfeh\0u\0s\0h\0!\0\r\0\n\0"),
        ("e", b"\xef\xbb\xbfapi_key: hush-config\r\n"),
        ("f", b"hush-one\nhush-two\n"),
    ];
    let (config, _) = loaded(&yaml, &files).usable().unwrap();

    assert_eq!(config.attempt.token.expose_secret(), "hush-token");
    assert_eq!(config.attempt.previous_token.expose_secret(), "hush-previous");
    assert_eq!(config.broker.password.as_ref().unwrap().expose_secret(), "hush broker");
    assert_eq!(config.control.password.as_ref().unwrap().expose_secret(), "hush!");
    let provider = &config.providers["dns"];
    assert_eq!(provider.config.0["api_key"].as_str(), Some("hush-config"));
    assert_eq!(provider.config.0["zone"].as_str(), Some("example.net"));
    assert_eq!(provider.env.apply([]), [("DNS_KEY".into(), "hush-one\nhush-two".into())]);

    let printed = "hush-token hush-previous hush broker hush!";
    let shown = format!("{config:?} {} {}", config.redacted(), config.helper_runs.mask.text(printed));
    assert!(!shown.contains("hush"), "{shown}");
}

#[test]
fn every_secret_key_has_a_file_key() {
    for key in super::SECRET_KEYS.iter().filter(|key| !key.starts_with("plugin.")) {
        assert!(super::keys::KEYS.iter().any(|known| known.path == format!("{key}_file")), "{key}");
    }
}

#[test]
fn mistakes_are_one_error_without_the_secret() {
    let config_file = format!("{PROVIDER}    config: {{zone: a}}\n    config_file: s\n");
    let variable = format!("{PROVIDER}    env: {{set: {{A: b}}, set_file: {{A: s}}}}\n");
    let cases: [(&str, &[u8], &str, &str); 11] = [
        ("token: x\ntoken_file: s", b"hush", "token_file", "together with `token`"),
        ("control: {user: a, password: x, password_file: s}", b"hush", "control.password_file", "together"),
        ("token_file: s", b"", "token_file", "is empty"),
        ("previous_token_file: s", b"\xef\xbb\xbf \r\n", "previous_token_file", "is empty"),
        ("token_file: s", b"hush\nhush\n", "token_file", "several lines"),
        ("token_file: s", b"hush\xfc", "token_file", "not UTF-8"),
        ("control: {user: a, password_file: none}", b"", "control.password_file", "cannot read"),
        (&config_file, b"zone: hush", "providers.dns.config_file", "`zone` is set both"),
        (&config_file, b"hush", "providers.dns.config_file", "one YAML mapping"),
        (&config_file, b"key: [hush", "providers.dns.config_file", "not valid YAML"),
        (&variable, b"hush", "providers.dns.env.set_file.A", "also in"),
    ];

    for (yaml, content, key, words) in cases {
        let faults = loaded(yaml, &[("s", content)]).faults;
        let [error] = faults.errors().collect::<Vec<_>>()[..] else { panic!("{yaml}: {:?}", faults.list()) };
        assert_eq!(error.key.as_deref(), Some(key));
        assert!(error.what.contains(words) && !format!("{error:?}").contains("hush"), "{error:?}");
    }
}

#[test]
fn commands_need_the_password_file_but_not_the_token_file() {
    let connect =
        |yaml| load_with(yaml, &[("s", b"hush")], |file| load_connection(file, None, &system_context()).0);

    assert!(connect("token_file: none\nbroker_provisioning_password_file: s").usable().is_ok());

    let faults = connect("broker_provisioning_password_file: none").faults;
    let [error] = faults.list() else { panic!("{:?}", faults.list()) };
    assert_eq!(
        (error.key.as_deref(), error.kind),
        (Some("broker_provisioning_password_file"), FaultKind::Files)
    );
}
