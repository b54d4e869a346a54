//! The section `providers`.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::Duration;

use quartermaster_common::config::fault::Severity;
use quartermaster_common::config::{Faults, SettingType as _, yaml};
use quartermaster_providers::builtin::Builtin;
use quartermaster_providers::provider::{ProviderCompat, ProviderConfine, ProviderSettings, *};
use secrecy::ExposeSecret as _;

use crate::config::settings::Config;

const BASE: &str = "providers:\n  dns:\n    source: exec:./bin/dns\n";

fn read(text: &str) -> (BTreeMap<String, ProviderSettings>, Faults) {
    let file = Path::new("/etc/q/p.yaml");
    let mut faults = crate::config::schema::faults(file, Path::new(""));
    faults.add_text(file, text);
    let root = yaml::parse(text).unwrap().root.unwrap();
    let mut providers = Config::read("", root, &mut faults).unwrap().providers;
    for (name, provider) in &mut providers {
        provider.complete(name, Path::new("/etc/q"), &mut faults);
    }
    (providers, faults)
}

fn fault(text: &str, key: &str, words: &str) {
    let (_, faults) = read(text);
    let found = faults.list().iter().find(|fault| fault.key.as_deref() == Some(key));
    let Some(fault) = found else { panic!("{text}: {:?}", faults.list()) };
    let all = format!("{} | {}", fault.what, fault.help.clone().unwrap_or_default());
    assert!(all.contains(words), "{all}");
}

#[test]
fn everything_that_can_be_said_of_a_provider() {
    let text = r#"
providers:
  dns:
    source: "exec:./bin/provider-dns"
    sha256: "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"
    pin: copy
    config: { endpoint: "https://dns.example.test", retries: 3, deep: { list: [1, yes, ~, "x"] } }
    timeouts: { schema: 1s, describe: 5s, configure: 30s, execute: 0, write: 3s, shutdown: 5s, cancel: 7s }
    max_in_flight: 4
    instances: 2
    cwd: "."
    env: { mode: inherit, pass: [AWS_PROFILE, SITE_*], set: { TZ: UTC, N: "3" } }
    restart: { min: 500ms, max: 30s, limit: 5, window: 10m }
    compat: { stray_stdout: log, ping: probe, schema_probe: describe }
    wrapper: [/usr/bin/bwrap, --ro-bind]
    strict_outputs: true
    start: eager
    idle_stop: 5m
    install_hint: apt install provider-dns
    max_frame_bytes: 65536
    confine: { no_new_privileges: true, uid: 990, gid: 991, open_files: 64, memory: 512M, processes: 9 }
  ca:
    source: exec:/usr/lib/providers/ca
  files:
    source: builtin/file
    config: { root: /srv }
"#;
    let (providers, faults) = read(text);
    assert!(faults.list().is_empty(), "{:?}", faults.list());
    let [ca, dns, files] = ["ca", "dns", "files"].map(|name| &providers[name]);
    assert_eq!(dns.program(), Path::new("/etc/q/./bin/provider-dns"), "relative to the file");
    assert_eq!(ca.program(), Path::new("/usr/lib/providers/ca"));
    assert_eq!(files.source, ProviderSource::Builtin(Builtin::File));
    assert_eq!(ca.confine, ProviderConfine::default());
    assert_eq!(
        dns.confine,
        ProviderConfine {
            no_new_privileges: true,
            uid: Some(990),
            gid: Some(991),
            open_files: Some(64),
            memory: Some(MemorySize(512 << 20)),
            processes: Some(9),
        }
    );
    assert_eq!(dns.sha256.unwrap().0[31], 0x1f);
    assert_eq!(
        quartermaster_kit::provider::Value::Object(dns.config.0.clone()).to_json(),
        r#"{"deep":{"list":[1,true,null,"x"]},"endpoint":"https://dns.example.test","retries":3}"#
    );
    assert_eq!(dns.timeouts.execute, None);
    assert_eq!((dns.timeouts.write, dns.timeouts.cancel), (Duration::from_secs(3), Duration::from_secs(7)));
    assert_eq!((dns.max_in_flight.map(NonZeroUsize::get), dns.instances.get()), (Some(4), 2));
    assert_eq!(dns.env.set["TZ"].expose_secret(), "UTC");
    assert_eq!((dns.env.mode, dns.env.set.len()), (Inherit::All, 2));
    assert!(dns.strict_outputs && (dns.pin, dns.start) == (PinMode::Copy, StartMode::Eager));
    assert_eq!(dns.restart.limit, 5);
    let ProviderCompat { stray_stdout, ping, schema_probe, .. } = dns.compat;
    assert_eq!(
        (stray_stdout, ping, schema_probe),
        (StrayStdout::Log, PingMode::Probe, SchemaProbe::Describe)
    );
    assert_eq!((ca.compat.ping, ca.env.mode, ca.instances.get()), (PingMode::Declared, Inherit::Clean, 1));
}

#[test]
fn what_cannot_be_is_told_with_its_key() {
    let cases = [
        ("", "providers", "a map", "providers: [x]\n"),
        ("    sha256: abc\n", "providers.dns.sha256", "64 hexadecimal digits", BASE),
        ("    instances: 0\n", "providers.dns.instances", "between 1 and", BASE),
        ("    timeouts: {describe: 0s}\n", "providers.dns.timeouts.describe", "at least 1ms", BASE),
        ("    timeouts: {decribe: 1s}\n", "providers.dns.timeouts.decribe", "timeouts.describe", BASE),
        ("    sourc: x\n", "providers.dns.sourc", "providers.dns.source", BASE),
        ("    pin: maybe\n", "providers.dns.pin", "`check` or `copy`", BASE),
        (
            "    env: {pass: [CREDENTIALS_DIRECTORY]}\n",
            "providers.dns.env.pass[0]",
            "never passed to child processes",
            BASE,
        ),
        ("    config: 3\n", "providers.dns.config", "a map", BASE),
        ("", "providers.a b", "not a valid provider name", "providers: {a b: {source: exec:x}}\n"),
        ("", "providers.a.source", "unknown built-in provider", "providers: {a: {source: builtin/x}}\n"),
        (
            "",
            "providers.a.source",
            "names neither an executable nor a built-in provider",
            "providers: {a: {source: file}}\n",
        ),
        (
            "",
            "providers.a.wrapper",
            "does not apply to a built-in provider",
            "providers: {a: {source: builtin/file, wrapper: [x]}}\n",
        ),
        (
            "",
            "providers.a.confine",
            "does not apply to a built-in provider",
            "providers: {a: {source: builtin/file, confine: {uid: 1}}}\n",
        ),
        ("    confine: {memory: 1}\n", "providers.dns.confine.memory", "at least 8M", BASE),
        ("    confine: {uid: 4294967295}\n", "providers.dns.confine.uid", "between 0 and", BASE),
        ("    confine: {umask: 1}\n", "providers.dns.confine.umask", "unknown key", BASE),
        ("", "providers.a", "has no `source`", "providers: {a: {instances: 1}}\n"),
        ("", "providers.a", "twice", "providers: {a: {source: exec:x}, a: {source: exec:y}}\n"),
    ];
    for (more, key, words, base) in cases {
        fault(&format!("{base}{more}"), key, words);
    }
}

#[test]
fn what_a_provider_is_configured_with_is_shown_nowhere() {
    let text = format!("{BASE}    config: {{ endpoint: hunter2, list: [s3cret, 4711] }}\n    pin: maybe\n");
    let (providers, faults) = read(&text);
    let shown = faults.text(Path::new("/etc/q/p.yaml")).unwrap();
    for secret in ["hunter2", "s3cret", "4711"] {
        assert!(!shown.contains(secret) && !format!("{providers:?}").contains(secret), "{shown}");
    }
    assert!(faults.errors().any(|fault| fault.severity == Severity::Error));
}
