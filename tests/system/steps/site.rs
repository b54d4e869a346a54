//! A site with the example from the documentation: providers create a DNS record and a certificate for each server before it is
//! configured, and an inventory entry afterwards.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use quartermaster_test_support::require;
use serde_json::Value;

use crate::support::site::Site;
use crate::support::{eventually, replace};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/steps");

/// The site and the files of its providers.
pub struct Steps {
    pub site: Site,
}

impl Steps {
    pub fn new() -> Self {
        require::programs(&["python3"]);
        let site = Site::new();
        let folder = site.path("registry");
        fs::create_dir_all(folder.join("hold")).unwrap();
        let yaml = fs::read_to_string(format!("{EXAMPLE}/steps.yaml")).unwrap();
        let mut yaml = yaml.replace("exec:registry.py", &format!("exec:{EXAMPLE}/registry.py"));
        for name in ["dns", "ca", "cmdb"] {
            let more = format!("{name}.json, log: {0}/log, hold: {0}/hold", folder.display());
            yaml = yaml.replace(&format!("{name}.json"), &more);
        }
        let yaml = yaml.replace("/var/lib/registry", &folder.display().to_string());
        let text = fs::read_to_string(&site.files.config).unwrap();
        let state = site.path("state");
        let more = format!("state_dir: {}\nretry: {{first: 1s, cap: 2s}}\n", state.display());
        fs::write(&site.files.config, format!("{text}\n{more}\n{yaml}")).unwrap();
        Self { site }
    }

    /// Moves the inventory entry before `configure`, where its failure undoes the other steps.
    pub fn all_before_configure(self) -> Self {
        replace(&self.site.files.config, "  after:\n", "");
        self
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.site.path("registry").join(name)
    }

    /// Makes the inventory reject all requests, or accept them again.
    pub fn refuse(&self, yes: bool) {
        let file = self.path("refuse");
        if yes {
            fs::write(file, "").unwrap();
        } else {
            let _ = fs::remove_file(file);
        }
    }

    /// Blocks requests of this action until [`Self::let_go`]. `place` is `before` or `after` the provider executes them.
    pub fn hold(&self, place: &str, action: &str) {
        fs::write(self.path("hold").join(format!("{place}-{action}")), "").unwrap();
    }

    pub fn let_go(&self) {
        for file in fs::read_dir(self.path("hold")).unwrap().flatten() {
            fs::remove_file(file.path()).unwrap();
        }
    }

    /// A provider's resources: names by key.
    pub fn things(&self, provider: &str) -> BTreeMap<String, String> {
        let text = fs::read_to_string(self.path(&format!("{provider}.json"))).unwrap_or_else(|_| "{}".into());
        let all: BTreeMap<String, Value> = serde_json::from_str(&text).unwrap();
        all.into_iter().map(|(key, thing)| (key, thing["name"].as_str().unwrap().to_owned())).collect()
    }

    /// All requests that the providers received.
    pub fn log(&self) -> Vec<String> {
        fs::read_to_string(self.path("log")).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    pub async fn seen(&self, begins: &str, times: usize) {
        eventually(&format!("{begins:?} is seen"), || {
            self.log().iter().filter(|line| line.starts_with(begins)).count() >= times
        })
        .await;
    }

    /// Checks that all resources of this server exist exactly once, and that none is left from an earlier attempt.
    pub fn assert_complete(&self, server: &str) {
        assert!(!self.log().iter().any(|line| line.starts_with("found")), "{:#?}", self.log());
        for provider in ["dns", "ca", "cmdb"] {
            let things = self.things(provider);
            assert_eq!(
                things.values().collect::<Vec<_>>(),
                [server],
                "{provider}: {things:?}\n{:#?}",
                self.log()
            );
        }
    }
}
