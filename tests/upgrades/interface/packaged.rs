//! The systemd units and the alerts.

use std::fs;

use quartermaster_test_support::repository;
use regex::Regex;

use super::facts::{Facts, Part, read};

/// The settings of a unit on which sites depend.
const SETTINGS: [&str; 8] = [
    "User",
    "EnvironmentFile",
    "StateDirectory",
    "RuntimeDirectory",
    "LogsDirectory",
    "LoadCredential",
    "Type",
    "Restart",
];

#[test]
fn units_and_alerts_hold() {
    let mut facts = Facts::of(Part::Packaged);
    let variable = Regex::new(r"\$\{?([A-Z_]+)").unwrap();
    for entry in fs::read_dir(repository().join("packaging/systemd")).unwrap() {
        let path = entry.unwrap().path();
        let unit = path.file_name().unwrap().to_str().unwrap();
        facts.note("units", unit);
        for (key, value) in read(&path).lines().filter_map(|line| line.split_once('=')) {
            if SETTINGS.contains(&key) {
                facts.note("units", format!("{unit} {key}={value}"));
            }
            for found in variable.captures_iter(value).filter(|_| key.starts_with("Exec")) {
                facts.note("units", format!("{unit} variable {}", &found[1]));
            }
        }
    }
    for line in read(&repository().join("monitoring/alerts.yaml")).lines() {
        if let Some(alert) = line.trim().strip_prefix("- alert: ") {
            facts.note("metrics", format!("alert {alert}"));
        }
    }
    facts.compare();
}
