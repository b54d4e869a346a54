//! What begins a revision, and what doesn't.

use quartermaster_actors::vault::{CertificateSettings, LocalCa};
use quartermaster_test_support::samples;

use super::*;
use crate::config::sections::HelperCommand;

#[test]
fn the_digest_follows_the_script_and_the_configuration() {
    let folder = tempfile::tempdir().unwrap();
    let [script, log] =
        ["helper.py", "log"].map(|name| folder.path().join(name).to_str().unwrap().to_owned());
    let helper =
        HelperCommand { program: "python3".to_owned(), arguments: vec![script.clone(), log.clone()] };
    let config = Config { helper, ..Config::default() };
    std::fs::write(&script, "old").unwrap();
    let digest = RevisionDigest::new(&config);
    let current = || digest.current();
    let first = current();
    std::fs::write(log, "a line").unwrap();
    assert_eq!(
        first,
        RevisionDigest::new(&Config { identity: "prov2".to_owned(), ..config.clone() }).current()
    );
    assert_ne!(first, RevisionDigest::new(&Config { choria_insecure: true, ..config }).current());
    std::fs::write(script, "corrected").unwrap();
    assert_ne!(first, current());
}

#[test]
fn the_digest_follows_a_wrapped_helper() {
    let folder = tempfile::tempdir().unwrap();
    for command in [
        "FOLDER/preload.py FOLDER/helper",
        "ruby FOLDER/preload.rb FOLDER/helper --site london",
        "quartermaster provider wrap -- FOLDER/helper",
    ] {
        for file in ["preload.py", "preload.rb", "helper"] {
            std::fs::write(folder.path().join(file), "old").unwrap();
        }
        let mut words =
            command.split(' ').map(|word| word.replace("FOLDER", folder.path().to_str().unwrap()));
        let helper = HelperCommand { program: words.next().unwrap(), arguments: words.collect() };
        let digest = RevisionDigest::new(&Config { helper, ..Config::default() });
        let first = digest.current();

        std::fs::write(folder.path().join("helper"), "corrected").unwrap();

        assert_ne!(digest.current(), first, "{command}");
    }
}

#[test]
fn replaced_key_file_begins_a_revision() {
    let folder = tempfile::tempdir().unwrap();
    let signer = folder.path().join("signer.pem");
    let verifier = folder.path().join("verifier.pem");
    std::fs::write(&signer, "old").unwrap();
    std::fs::write(&verifier, "old").unwrap();

    let mut config = Config::default();
    let ca = LocalCa { certificate: signer.clone(), ..LocalCa::default() };
    config.vault.certificates = Some(CertificateSettings { ca: Some(ca), ..Default::default() });
    config.vault.jwt_verify_cert = Some(verifier.to_str().unwrap().to_owned());
    let digest = RevisionDigest::new(&config);
    let first = digest.current();

    for file in [signer, verifier] {
        std::fs::write(&file, "replaced").unwrap();
        assert_ne!(digest.current(), first, "{}", file.display());

        std::fs::write(&file, "old").unwrap();
        assert_eq!(digest.current(), first, "{}", file.display());
    }
}

const RENEWING: &str = "helper: /nowhere/helper\nfleet: {}\nrenewal: {enabled: true}\n";

fn load(yaml: &Path, choria: &Path) -> Config {
    crate::config::loading::load(yaml, Some(choria), &crate::environment::system_context()).config.unwrap()
}

fn config_of(text: &str) -> Config {
    let folder = tempfile::tempdir().unwrap();
    let [yaml, choria] = ["provisioner.yaml", "choria.cfg"].map(|name| folder.path().join(name));
    std::fs::write(&yaml, text).unwrap();
    std::fs::write(&choria, "identity = prov1\nplugin.security.provider = file\n").unwrap();
    load(&yaml, &choria)
}

#[test]
fn only_written_keys_that_affect_servers_count() {
    let digest = |text: &str| RevisionDigest::new(&config_of(text)).current();
    let first = format!("{RENEWING}helper_timeout: 1m\n");

    for (text, is_same) in [
        (format!("# A comment\nHelper_Timeout: 60s\n{RENEWING}"), true),
        (format!("{first}loglevel: debug\nworkers: 7\nstaging: {{canary: 9}}\ncsr_names:\n"), true),
        (first.replace("true}", "true, rate: 5}"), true),
        (first.replace("true}", "true, put_back_within: 90s}"), true),
        (first.replace("true}", "false}"), false),
        (first.replace("1m", "2m"), false),
        (first.replace("/helper", "/helper --site rome"), false),
        (first.replace("{}", "{collectives: [web]}"), false),
    ] {
        assert_eq!(digest(&text) == digest(&first), is_same, "{text}");
    }
}

#[test]
fn new_default_changes_no_digest() {
    let mut config = config_of(RENEWING);
    let first = RevisionDigest::new(&config).all();

    config.attempt.upgrades_optional = true;
    config.renewal.rate += 1;

    assert_eq!(RevisionDigest::new(&config).all(), first);
}

#[test]
fn formula_stays_the_same() {
    // From `sha256sum` of {"fleet":{},"helper":"/nowhere/helper","renewal":{"enabled":true}}[]None
    assert_eq!(RevisionDigest::new(&config_of(RENEWING)).current(), "eaa1cd70");
}

#[test]
fn key_that_a_release_lacked_ends_its_revision() {
    let before = RevisionDigest::new(&config_of(RENEWING)).earlier();
    let after =
        RevisionDigest::new(&config_of(&RENEWING.replace("true}", "true, put_back: true}"))).earlier();

    assert!(!after.is_empty() && after.iter().all(|digest| !before.contains(digest)), "{before:?} {after:?}");
}

#[test]
fn revisions_of_releases_are_recognised() {
    for (release, name) in [
        ("4bc09311", "network"),
        ("4bc09311", "rotation"),
        ("626db1af", "network"),
        ("626db1af", "rotation"),
        ("626db1af", "renewal"),
        ("83087a68", "network"),
        ("83087a68", "rotation"),
        ("83087a68", "renewal"),
        ("b3269a25", "network"),
        ("b3269a25", "rotation"),
        ("b3269a25", "renewal"),
        ("b3269a25", "stopped"),
    ] {
        let sample = samples::unpack(release, name);
        let folder = sample.path().to_str().unwrap();
        let path = |file: &str| sample.path().join(name).join(file);
        let read = |file: &str| std::fs::read_to_string(path(file)).unwrap();

        // The default of `workers` was that of a machine with two cores.
        let yaml = "provisioner/provisioner.yaml";
        std::fs::write(path(yaml), read(yaml).replace("/tmp/qm-sample", folder) + "workers: 2\n").unwrap();
        let config = load(&path(yaml), &path("provisioner/choria.cfg"));
        let (rules, _) = crate::daemon::settings::rules(&config);
        let mut digest = RevisionDigest::new(&config).with_rules(rules.map(Arc::new));
        for settings in &mut digest.settings {
            *settings = settings.replace(folder, "/tmp/qm-sample");
        }

        let status: Value = serde_json::from_str(&read("seen/status.json")).unwrap();
        let stored = status["answers"][0]["rollout"]["revision"].as_str().unwrap().to_owned();
        assert!(digest.all().contains(&stored), "{release} {name}: {:#?}", digest.settings);
    }
}
