//! Tests the two promises to users of a release: their programs keep working, and their stored data opens whole.
#![cfg(test)]

mod corpus;
mod formats;
mod interface;
mod journal;
mod network;
mod records;
mod rotation;
mod rust;
#[path = "../provider/steps/folder.rs"]
mod steps_folder;

#[path = "."]
mod slow {
    pub mod instances;
    pub mod providers;
    pub mod runs;
    pub mod scenarios;
}

use quartermaster_testkit::repository;
use regex::Regex;

/// The version can't be raised before the last one is frozen. The two releases 0.1.0 are named by their commits.
#[test]
fn earlier_versions_are_frozen() {
    let changelog = interface::read(&repository().join("CHANGELOG.md"));
    let heading = Regex::new(r"(?m)^## (\d+\.\d+\.\d+)").unwrap();
    let mut versions: Vec<_> = heading.captures_iter(&changelog).map(|found| found[1].to_owned()).collect();
    assert!(versions.len() >= 2, "{versions:?}");
    versions.retain(|version| version != "0.1.0" && version != env!("CARGO_PKG_VERSION"));

    for version in versions {
        for name in
            [format!("interface/{version}"), format!("rust/{version}.txt"), format!("corpus/{version}")]
        {
            let path = repository().join("tests/upgrades").join(name);
            assert!(path.exists(), "{} is missing; see \"Releases\" in CONTRIBUTING.md", path.display());
        }
    }
}
