//! Lock files of earlier and later releases.

use std::fs;

use quartermaster_test_support::files::write_program;
use quartermaster_test_support::{require, samples};
use serde_json::Value;

use super::{StepsFolder, run, source};

#[test]
fn stored_lock_files_pass() {
    require::programs(&["python3"]);
    for release in ["929d29f", "313d80b9", "0152f7e9", "4bc09311", "626db1af", "83087a68", "b3269a25"] {
        let sample = samples::unpack(release, "runs");
        let said = run(&sample.path().join("runs"), &["provider", "lock", "--check", "./things.py"], 0);
        assert!(said.contains("as locked (things 1.0.0)"), "{said}");
    }
}

/// The releases read paths and defaults differently, so each computed another digest for `schema.json`.
#[test]
fn schema_digests_of_both_releases_pass() {
    let site = StepsFolder::empty();
    write_program(site.path("p"), format!("#!/bin/sh\ncat '{}'\n", source("schema.json").display()));
    site.exits(&["provider", "lock", "./p"], 0);
    let mut lock: Value = serde_json::from_str(&site.read("providers.lock.json")).unwrap();
    for (digest, code) in [
        ("5b60bcca21567e55d6f21986cd34a796bab625dbb856fbd0521721d2ee9ee10a", 0),
        ("232116155d1a5e72a481fc86b040d4a087eab82928839e13faf61c0222457c03", 0),
        (&"0".repeat(64), 1),
    ] {
        lock["providers"]["./p"]["schema_sha256"] = digest.into();
        fs::write(site.path("providers.lock.json"), lock.to_string()).unwrap();
        site.exits(&["provider", "lock", "--check", "./p"], code);
    }
}

#[test]
fn newer_lock_file_is_refused_and_kept() {
    let (site, newer) = (StepsFolder::empty(), r#"{"form":2,"providers":[]}"#);
    fs::write(site.path("providers.lock.json"), newer).unwrap();
    for arguments in [&["provider", "lock", "./p"][..], &["provider", "lock", "--check", "./p"]] {
        let said = site.exits(arguments, 1);
        assert!(said.contains("the lock file has format 2, but this version only reads format 1"), "{said}");
    }
    assert_eq!(site.read("providers.lock.json"), newer);
}
