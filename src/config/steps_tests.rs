//! The section `steps`.

use std::path::Path;
use std::time::Duration;

use quartermaster_common::config::setting::SettingType as _;
use quartermaster_common::config::{Faults, yaml};
use quartermaster_kit::provider::{UndoRequest, Value};
use quartermaster_providers::steps::{OnFailure, StepsConfig};

use crate::config::settings::Config;

const PROVIDERS: &str = "providers: {dns: {source: exec:/bin/dns}, ca: {source: exec:/bin/ca}}\n";

fn read(text: &str) -> (StepsConfig, Faults) {
    let mut faults = crate::config::schema::faults(Path::new("/etc/q/p.yaml"), Path::new(""));
    let root = yaml::parse(&format!("{PROVIDERS}{text}")).unwrap().root.unwrap();
    let mut config = Config::read("", root, &mut faults).unwrap();
    config.steps.complete(&config.providers, &mut faults);
    (config.steps, faults)
}

#[test]
fn everything_that_can_be_said_of_a_step() {
    let text = r#"
steps:
  before:
    - name: record
      provider: dns
      action: record_create
      attrs: { zone: example.net, name: "${server.identity}", ttl: 300, tags: [a, "${server.facts.os}"] }
      when: "${helper.configuration.dns == \"yes\"}"
      timeout: 30s
      undo: always
      tries: 3
      on_failure: ignore
  after:
    - { name: cert, provider: ca, action: sign }
"#;
    let (steps, faults) = read(text);
    assert!(faults.list().is_empty(), "{:?}", faults.list());
    let [record] = steps.before.as_slice() else { panic!("{steps:?}") };
    assert_eq!((record.path.as_str(), record.name.as_str()), ("steps.before[0]", "record"));
    assert_eq!(
        Value::Object(record.attrs.clone()).to_json(),
        r#"{"name":"${server.identity}","tags":["a","${server.facts.os}"],"ttl":300,"zone":"example.net"}"#
    );
    assert_eq!(record.when.as_ref().and_then(Value::as_str), Some("${helper.configuration.dns == \"yes\"}"));
    assert_eq!(
        (record.timeout, record.undo, record.tries, record.on_failure),
        (Duration::from_secs(30), UndoRequest::Always, 3, OnFailure::Ignore)
    );
    let [cert] = steps.after.as_slice() else { panic!("{steps:?}") };
    assert_eq!(
        (cert.attrs.len(), &cert.when, cert.timeout, cert.undo),
        (0, &None, Duration::ZERO, UndoRequest::Auto)
    );
    assert!(cert.on_failure == OnFailure::Fail && steps.all().count() == 2);
}

#[test]
fn what_cannot_be_is_told_with_its_key() {
    let step = |more: &str| format!("steps: {{before: [{{name: a, provider: dns, action: x{more}}}]}}\n");
    let cases = [
        (step(", tries: 0"), "steps.before[0].tries", "between 1 and 100"),
        (step(", undo: maybe"), "steps.before[0].undo", "`auto` or `always` or `never`"),
        (step(", timeout: 25h"), "steps.before[0].timeout", "between 0s and 1d"),
        (step(", on_failure: undo"), "steps.before[0].on_failure", "`fail` or `ignore`"),
        (step(", attrs: [1]"), "steps.before[0].attrs", "a map"),
        (step(", atrs: {}"), "steps.before[0].atrs", "steps.before[0].attrs"),
        ("steps: {after: [{provider: dns, action: x}]}\n".to_owned(), "steps.after[0]", "name is missing"),
        ("steps: {after: [{name: a, provider: dsn, action: x}]}\n".to_owned(), "steps.after[0].provider", "known: ca, dns"),
        (
            "steps: {before: [{name: a, provider: dns, action: x}], after: [{name: a, provider: dns, action: x}]}\n".to_owned(),
            "steps.after[0].name",
            "another step",
        ),
        ("steps: {before: {name: a}}\n".to_owned(), "steps.before", "a list"),
        ("steps: {before: [3]}\n".to_owned(), "steps.before[0]", "a map"),
    ];
    for (text, key, words) in cases {
        let (_, faults) = read(&text);
        let found = faults.list().iter().find(|fault| fault.key.as_deref() == Some(key));
        let Some(fault) = found else { panic!("{text}: {:?}", faults.list()) };
        let all = format!("{} | {}", fault.what, fault.help.clone().unwrap_or_default());
        assert!(all.contains(words), "{all}");
    }
}
