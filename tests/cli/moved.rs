//! Tests that removed commands and flags are refused with their replacement.

use std::path::Path;

use crate::cli::site::{BINARY, CFG, Site, YAML, code, stderr};

#[test]
fn commands_of_other_binaries_are_refused() {
    let site = Site::new(YAML, CFG);
    for (line, new) in [
        ("mesh show --json", "quartermaster-mesh"),
        ("node --state /var/lib/node", "quartermaster-mesh node"),
        ("--log-format json engine", "quartermaster-mesh engine"),
        ("--debug vault list", "quartermaster-mesh vault"),
        ("node --debug bench", "quartermaster-lab bench-node"),
        ("bench --help", "quartermaster-lab bench"),
        ("emulate", "quartermaster-lab emulate"),
        ("demo", "quartermaster-lab demo"),
        ("demo-node", "quartermaster-lab demo-node"),
    ] {
        let output = site.run(&line.split(' ').collect::<Vec<_>>());
        code(&output, 2);
        assert!(stderr(&output).contains(&format!("was removed: use `{new}`")), "{line}: {output:?}");
    }

    code(&site.run(&["host", "mesh", "--help"]), 0);
}

#[test]
fn removed_flags_of_the_lab_are_refused() {
    let site = Site::new(YAML, CFG);
    let lab = Path::new(BINARY).with_file_name("quartermaster-lab");
    for (line, fix) in [
        ("emulate --broker 127.0.0.1:7", "use `--server`"),
        ("--debug emulate --time-limit=5", "use `--timeout`"),
        ("emulate --rsa-keys 1", "leave it out"),
        ("demo --time-limit 5", "use `--timeout`"),
        ("bench --time-limit 5", "use `--timeout`"),
        ("bench --state", "use `--on-disk`"),
    ] {
        let output = site.command(&lab, &line.split(' ').collect::<Vec<_>>()).output().unwrap();
        code(&output, 2);
        assert!(stderr(&output).contains(&format!("was removed: {fix}")), "{line}: {output:?}");
    }
}
