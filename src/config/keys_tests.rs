use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quartermaster_common::config::fault::Severity;
use quartermaster_common::config::{Faults, yaml};
use regex::Regex;

use super::*;
use crate::config::default_file;
use crate::config::loading::read_root;
use crate::config::pattern::DEFAULT_DENY_LIST;
use crate::config::settings::Config;

fn read(text: &str) -> (Config, Faults) {
    let file = Path::new("p.yaml");
    let mut faults = crate::config::schema::faults(file, Path::new("choria.cfg"));
    faults.add_text(file, text);
    let root = yaml::parse(text).unwrap().root.unwrap();
    (read_root(root, &mut faults).unwrap(), faults)
}

/// Expects exactly one problem with this severity, line and key, whose text and help contain `words`.
fn fault(text: &str, severity: Severity, line: usize, key: &str, words: &[&str]) {
    let (_, faults) = read(text);
    let [fault] = faults.list() else { panic!("{text}: {:?}", faults.list()) };
    assert_eq!(
        (fault.severity, fault.place.map(|p| p.line), fault.key.as_deref()),
        (severity, Some(line), Some(key)),
        "{fault:?}"
    );
    let all = format!("{} | {}", fault.what, fault.help.clone().unwrap_or_default());
    for word in words {
        assert!(all.contains(word), "{all} does not say {word}");
    }
}

fn clean(text: &str) -> Config {
    let (config, faults) = read(text);
    assert!(faults.list().is_empty(), "{text}: {:?}", faults.list());
    config
}

use Severity::{Error, Warning};

#[rustfmt::skip]
mod wrong_types {
    use super::*;
    #[test] fn a_number_for_the_interval_needs_a_unit() { fault("site: x\ninterval: 60\n", Error, 2, "interval", &["duration", "(60)", "60s"]) }
    #[test] fn quoted_workers_lose_their_quotes() { fault("workers: \"8\"\n", Error, 1, "workers", &["whole number", "\"8\"", "remove the quotes"]) }
    #[test] fn a_half_worker() { fault("workers: 8.5\n", Error, 1, "workers", &["whole number", "8.5"]) }
    #[test] fn a_quoted_boolean() { fault("features:\n  pki: \"yes\"\n", Error, 2, "features.pki", &["true or false", "remove the quotes"]) }
    #[test] fn a_boolean_for_text() { fault("site: no\n", Error, 1, "site", &["text", "false", "quotes"]) }
    #[test] fn text_for_a_map() { fault("features: pki\n", Error, 1, "features", &["map"]) }
    #[test] fn text_for_a_list() { fault("cert_deny_list: x\n", Error, 1, "cert_deny_list", &["list"]) }
    #[test] fn a_number_in_a_list() { fault("cert_deny_list:\n - a\n - 7\n", Error, 3, "cert_deny_list[1]", &["text", "7"]) }
    #[test] fn a_list_for_text() { fault("helper: [a, b]\n", Error, 1, "helper", &["text", "list"]) }
    #[test] fn a_map_for_a_number() { fault("workers: {a: 1}\n", Error, 1, "workers", &["whole number", "map"]) }
}

#[rustfmt::skip]
mod unknown_keys {
    use super::*;
    #[test] fn a_missing_underscore() { fault("cert_denylist: [x]\n", Warning, 1, "cert_denylist", &["unknown key", "`cert_deny_list`"]) }
    #[test] fn nested() { fault("features:\n  pkii: true\n", Warning, 2, "features.pkii", &["`features.pki`"]) }
    #[test] fn misplaced_at_the_top() { fault("pki: true\n", Warning, 1, "pki", &["`features.pki`"]) }
    #[test] fn misplaced_in_a_section() { fault("features:\n  workers: 3\n", Warning, 2, "features.workers", &["`workers`"]) }
    #[test] fn dotted() { fault("features.jwt: true\n", Warning, 1, "features.jwt", &["`features.jwt`"]) }
    #[test] fn dashes() { fault("broker-provisioning-password: x\n", Warning, 1, "broker-provisioning-password", &["`broker_provisioning_password`"]) }
    #[test] fn a_swapped_letter() { fault("tokne: x\n", Warning, 1, "tokne", &["`token`"]) }
    #[test] fn far_from_everything() { fault("management: {}\n", Warning, 1, "management", &["--print-default"]) }
    #[test] fn like_an_own_key() { fault("admision: {new: invited}\n", Error, 1, "admision", &["unknown key", "`admission`"]) }
    #[test] fn own_key_outside_its_section() { fault("put_back: true\n", Error, 1, "put_back", &["`renewal.put_back`"]) }
    #[test] fn only_similar_to_a_key_in_a_section() { fault("users: []\n", Warning, 1, "users", &["it is ignored"]) }
    #[test] fn in_an_own_section() { fault("renewal:\n  zzz: 1\n", Error, 2, "renewal.zzz", &["unknown key", "--print-default"]) }
    #[test] fn feature_of_earlier_choria_provisioners() { fault("features:\n  broker: true\n", Warning, 2, "features.broker", &["it is ignored"]) }
    #[test] fn strict_refuses() { fault("strict: true\nworkerz: 1\n", Error, 2, "workerz", &["`workers`"]) }
}

#[rustfmt::skip]
mod spelling {
    use super::*;
    #[test] fn another_case_is_accepted_with_a_warning() {
        fault("Workers: 3\n", Warning, 1, "workers", &["`Workers`", "`workers`"]);
        assert_eq!(read("Workers: 3\n").0.workers, 3);
    }
    #[test] fn a_doubled_key_warns_and_the_later_wins() {
        fault("workers: 1\nsite: x\nworkers: 2\n", Warning, 3, "workers", &["more than once", "line 1"]);
        assert_eq!(read("workers: 1\nworkers: 2\n").0.workers, 2);
    }
    #[test] fn of_two_spellings_the_lower_case_wins_as_in_the_peer() { assert_eq!(read("workers: 1\nWorkers: 2\n").0.workers, 1) }
    #[test] fn null_unsets_its_own_spelling_only() {
        assert_eq!(read("workers: 3\nworkers: null\n").0.workers, 0);
        assert_eq!(read("workers: null\nWorkers: 3\n").0.workers, 3);
    }
    #[test] fn strict_refuses_a_doubled_key() { fault("strict: true\nworkers: 1\nworkers: 2\n", Error, 3, "workers", &["more than once"]) }
}

#[test]
fn inherited_keys_are_those_without_a_mark() {
    let unmarked = KEYS.iter().filter(|key| !key.description.starts_with("(+)"));
    let mut paths: Vec<_> = unmarked.map(|key| key.path.as_str()).collect();
    paths.retain(|path| !path.contains('.') || path.starts_with("features."));
    paths.sort_unstable();
    assert_eq!(paths, crate::config::schema::INHERITED_KEYS);
}

#[test]
fn null_leaves_the_default() {
    let config =
        clean("workers: null\ninterval: ~\nfeatures:\nretry: ~\ncert_deny_list:\nchoria_insecure: null\n");
    assert_eq!(
        (config.workers, config.roster.interval, config.choria_insecure),
        (0, Duration::from_mins(1), false)
    );
    assert_eq!(
        config.cert_deny_list.iter().map(|pattern| pattern.0.as_str()).collect::<Vec<_>>(),
        DEFAULT_DENY_LIST
    );
}

#[test]
fn what_the_peer_reads_is_read_alike() {
    let config = clean(
        "workers: 8.0\nfeatures: {pki: yes, jwt: on}\nmonitor_port: 0x1F90\ncert_deny_list: [a]\nbroker_port: 1\n",
    );
    assert_eq!((config.workers, config.monitor_port), (8, 8080));
    assert!(config.attempt.features.pki && config.attempt.features.jwt);
}

#[test]
fn a_secret_of_the_wrong_type_is_not_shown() {
    let (_, faults) = read("token: 123456\nx: {token: 1}\n");
    assert!(faults.list().iter().all(|fault| !fault.what.contains("123456")), "{:?}", faults.list());
    assert!(!faults.text(Path::new("p.yaml")).unwrap().contains("123456"));
}

#[test]
fn every_fault_is_reported_at_once() {
    let (_, faults) = read("workers: \"8\"\ninterval: 60\ncert_denylist: []\nfeatures: {pkii: true}\n");
    assert_eq!(faults.list().len(), 4, "{:?}", faults.list());
}

#[test]
fn every_key_of_the_default_file_is_read_as_its_example_says() {
    let example = Regex::new("(?m)^( *)#([A-Za-z-])").unwrap();
    let config = clean(&example.replace_all(&default_file(), "$1$2"));
    assert_eq!((config.control.user.as_deref(), config.providers.len()), (Some("provisioner-control"), 1));
    let step = &config.steps.before[0];
    assert_eq!((step.name.as_str(), step.provider.as_str(), step.attrs.len()), ("record", "NAME", 2));
}

#[test]
fn every_key_is_described_once_and_has_a_default_or_an_example() {
    for key in KEYS.iter() {
        let path = &key.path;
        assert!(key.description.ends_with('.'), "{path} needs a description that is a sentence");
        assert_eq!(KEYS.iter().filter(|other| other.path == *path).count(), 1, "{path}");
        let has_keys = KEYS.iter().any(|other| other.path.starts_with(&format!("{path}.")));
        assert!(!key.default.is_null() || !key.example.is_empty() || has_keys, "{path} needs an example");
    }
    for (first, _) in HEADINGS {
        assert!(KEYS.iter().any(|key| key.path == first), "{first}");
    }
}

/// Collects all source files and documentation pages with their paths.
fn texts(folder: &Path, found: &mut Vec<(PathBuf, String)>) {
    for entry in std::fs::read_dir(folder).unwrap().flatten() {
        let path = entry.path();
        if path.is_dir() {
            texts(&path, found);
        } else if path
            .extension()
            .is_some_and(|ending| ["rs", "md", "yaml"].iter().any(|known| ending == *known))
        {
            let text = std::fs::read_to_string(&path).unwrap();
            found.push((path, text));
        }
    }
}

#[test]
fn every_key_that_messages_and_documentation_name_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut found = Vec::new();
    for folder in ["src", "actors/src", "crates/providers/src", "crates/common/src", "docs", "packaging"] {
        texts(&root.join(folder), &mut found);
    }
    // Not sections: in expressions, `steps.` is followed by the name of a step, and `providers.lock` is a
    // file.
    let sections: BTreeSet<&str> =
        KEYS.iter().filter_map(|key| key.path.rsplit_once('.')).map(|(section, _)| section).collect();
    for section in sections.into_iter().filter(|section| !["providers", "steps"].contains(section)) {
        let named = regex::Regex::new(&format!("`{section}\\.([a-z0-9_]+)")).unwrap();
        for (path, text) in &found {
            // Files of source code and references in rules are not keys.
            let is_key = |found: &regex::Captures<'_>| {
                &found[1] != "rs"
                    && !["`fleet.admins", "`fleet.readers", "`fleet.collective"].contains(&&found[0])
            };
            for key in named.captures_iter(text).filter(is_key) {
                assert!(
                    KEYS.iter().any(|known| known.path == format!("{section}.{}", &key[1])),
                    "{} names `{section}.{}`, which does not exist",
                    path.display(),
                    &key[1]
                );
            }
        }
    }
}
