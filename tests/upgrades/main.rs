//! Tests the two promises to users of a release: their programs keep working, and their stored data opens whole.
#![cfg(test)]

mod corpus;
mod formats;
mod interface;
mod journal;
mod network;
mod records;
mod rotation;
#[path = "../provider/steps/folder.rs"]
mod steps_folder;

#[path = "."]
mod slow {
    pub mod instances;
    pub mod providers;
    pub mod runs;
}

use quartermaster_test_support::repository;
use regex::Regex;

/// The version can't be raised before the last release is recorded.
#[test]
fn last_release_is_recorded() {
    let changelog = interface::read(&repository().join("CHANGELOG.md"));
    let heading = Regex::new(r"(?m)^## (\d+\.\d+\.\d+)").unwrap();
    let versions: Vec<_> = heading.captures_iter(&changelog).map(|found| found[1].to_owned()).collect();

    let advice = "see \"Releases\" in CONTRIBUTING.md";
    assert_eq!(versions[..2], [env!("CARGO_PKG_VERSION"), interface::RELEASE], "{advice}");
    assert!(repository().join("tests/upgrades/corpus").join(interface::RELEASE).exists(), "{advice}");
}
