//! Adds keys to each kind of released section.

use std::collections::BTreeMap;
use std::path::Path;

use quartermaster_runtime::config::{Faults, yaml};
use quartermaster_runtime::internal::{keys_of_both, read_both, show_both};
use quartermaster_runtime::section;
use serde_json::json;

use super::{Config, schema};

section! {
    pub struct Added {
        /// A new section.
        fresh: Extra = Extra::default();
        /// A released one.
        renewal: Extra = Extra::default();
        /// An optional one.
        fleet: Extra = Extra::default();
        /// Named entries.
        providers: BTreeMap<String, Extra> = BTreeMap::new();
        /// A list.
        steps: AddedSteps = AddedSteps::default();
    }
}

section! {
    pub struct AddedSteps {
        /// A list.
        before: Vec<Extra> = Vec::new();
    }
}

section! {
    pub struct Extra {
        /// The new key.
        extra: u32 = 1, in 1..=9;
    }
}

fn read(text: &str) -> (Config, Added, Faults) {
    let mut faults = schema::faults(Path::new("p.yaml"), Path::new(""));
    let root = yaml::parse(text).unwrap().root.unwrap();
    let (config, added) = read_both(root, &mut faults).unwrap();
    (config, added, faults)
}

#[test]
fn keys_are_read_and_shown_beside_released_ones() {
    let (config, added, faults) = read(
        "fresh: {extra: 2}\n\
         renewal: {rate: 7, extra: 3}\n\
         providers: {dns: {source: 'exec:dns', extra: 4}}\n\
         steps: {before: [{name: a}, {name: b, extra: 5}]}",
    );

    assert_eq!(faults.list(), []);
    assert_eq!((config.renewal.rate, added.renewal.extra), (7, 3));
    assert!(faults.is_set("renewal.rate") && faults.is_set("renewal.extra"));

    let shown = show_both(&config, &added);
    for (path, value) in [
        ("/fresh/extra", json!(2)),
        ("/renewal/rate", json!(7)),
        ("/renewal/extra", json!(3)),
        ("/providers/dns/extra", json!(4)),
        ("/steps/before/0/extra", json!(1)),
        ("/steps/before/1/extra", json!(5)),
        ("/fleet", json!(null)),
    ] {
        assert_eq!(shown.pointer(path), Some(&value), "{path}");
    }
}

#[test]
fn each_mistake_is_reported_once_at_its_line() {
    let (.., faults) = read("Renewal:\n  extra: 10\n  other: 1\nfleet: [a]\n");

    let mut found: Vec<_> = faults
        .list()
        .iter()
        .map(|fault| (fault.place.unwrap().line, fault.key.as_deref().unwrap()))
        .collect();
    found.sort_unstable();
    assert_eq!(found, [(1, "renewal"), (2, "renewal.extra"), (3, "renewal.other"), (4, "fleet")]);
}

#[test]
fn keys_are_listed_last_in_their_section() {
    let paths: Vec<_> = keys_of_both::<Config, Added>().into_iter().map(|key| key.path).collect();

    let paths = paths.join(" ");
    assert!(paths.contains(" renewal.rate renewal.extra duplicates "), "{paths}");
    assert!(paths.ends_with(" rego_policy fresh fresh.extra"), "{paths}");
    assert_eq!(paths.matches(" renewal ").count(), 1);
}
