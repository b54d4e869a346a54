//! Adopts the folders that the release 0152f7e9 has written, in another place than where it wrote them.
use quartermaster_test_support::date::clock_of_samples;

use super::{CONFIG, Folder, RULES, claims, has, lacks, refuses, snapshot};

pub(super) fn released(name: &str) -> Folder {
    let mut folder = Folder::new();
    folder.replacements.clear();
    let clock = clock_of_samples(&folder.file("bin"));
    folder.change("bin/quartermaster", "exec ", &format!("exec env LD_PRELOAD={} ", clock.display()));

    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrades/stored/0152f7e9/folders.tar.gz");
    folder.run(&format!("tar -xzf '{archive}' --no-same-owner --strip-components=1 {name}"));
    folder
}

#[test]
fn every_kind_keeps_its_keys() {
    for (name, described) in [
        ("tokens", "certificates: false\njoined: false\nvault: null"),
        ("certificates", "certificates: true\njoined: false"),
        ("vault", "vault: \"https://vault.example.net:8200\""),
        ("service", "service: true"),
        (
            "three",
            "\"c.example.net:4222\"]\nformer_brokers: {}\nbroker_folder: null\nbroker_data: /etc/choria/broker/streams",
        ),
        ("mesh", "broker_folder: /srv/broker\nbroker_data: null"),
        ("issuer", "certificates: false\njoined: true"),
        ("ca", "certificates: true\njoined: true"),
    ] {
        let folder = released(name);
        folder.run("rm -rf offline");
        let secrets = "grep -rhE '^token:|password' provisioner/provisioner.yaml broker | sort";
        let secrets_before = folder.run(secrets);
        let before = snapshot(&folder);

        has(&folder.run("quartermaster site show"), described);
        assert_eq!(snapshot(&folder), before, "{name}");
        lacks(&folder.run("quartermaster site apply"), "your edits");

        let after = snapshot(&folder);
        let may_change = |line: &&str| {
            [".conf", "choria.cfg", CONFIG, "-evidence", "setup.sh"].iter().any(|part| line.contains(part))
        };
        before.lines().filter(|line| !may_change(line)).for_each(|line| has(&after, line));
        assert_eq!(folder.run(secrets), secrets_before, "{name}");
        assert_eq!(
            folder.run("grep -rlE '/tmp/folders|= 30s' provisioner client broker || true"),
            "",
            "{name}"
        );
        has(&folder.text("client/client.conf"), "loglevel = warn");

        has(&folder.run("quartermaster site apply"), "All files match");
        assert_eq!(snapshot(&folder), after, "{name}");
        if !["service", "vault"].contains(&name) {
            folder.run("quartermaster check");
        }
    }
}

#[test]
fn vault_setup_is_replaced() {
    let folder = released("vault");
    has(&folder.text("vault/setup.sh"), "token/tune");
    folder.run("quartermaster site apply");
    lacks(&folder.text("vault/setup.sh"), "token/tune");

    let edited = released("vault");
    has(
        &edited.run("echo date >> vault/setup.sh; quartermaster site apply"),
        "raises the maximum TTL of all tokens",
    );
}

#[test]
fn edits_survive() {
    let folder = released("mesh");
    folder.change(CONFIG, "new: invited", "new: anyone");
    folder.change("broker/broker.conf", "tls_timeout = 30s", "tls_timeout = 45");
    folder.run(&format!("echo 'workers: 7' >> {CONFIG}; echo 'loglevel = debug' >> client/client.conf"));
    let rules = folder.text(RULES);
    let fleet = claims(&folder, "provisioner/fleet.jwt");

    folder.run("quartermaster site set service=true admins=admin,oncall");

    for words in
        ["new: anyone", "workers: 7", "127.0.0.1:9000", "/etc/quartermaster/signer.seed", "operators.json"]
    {
        has(&folder.text(CONFIG), words);
    }
    has(&folder.text("broker/broker.conf"), "tls_timeout = 45\nplugin.choria.network.auth_timeout = 30\n");
    lacks(&folder.text("client/client.conf"), "warn");
    assert_eq!(folder.text(RULES), rules.replace("choria=admin", "choria=admin choria=oncall"));

    let renewed = claims(&folder, "provisioner/fleet.jwt");
    for claim in ["public_key", "exp", "permissions", "callerid"] {
        assert!(renewed[claim] == fleet[claim] && !fleet[claim].is_null(), "{claim}");
    }
}

#[test]
fn edits_of_an_installed_service_survive() {
    let folder = released("service");
    folder.run("mkdir etc && cp provisioner/* etc && echo 'workers: 7' >> etc/provisioner.yaml");
    folder.run("echo '  - names: [db1]' >> etc/rules.yaml");

    folder.run(
        "quartermaster site set cluster=true admins=admin,oncall && quartermaster site install --to etc",
    );

    let installed = folder.run("cat etc/*.yaml");
    for words in ["workers: 7", "mode: shared", "[db1]", "choria=oncall"] {
        has(&installed, words);
    }
}

#[test]
fn missing_parts_are_named() {
    let folder = released("three");
    folder.run("rm -r broker/b.example.net client");
    refuses(&folder, "apply", "copy it back from b.example.net");

    let report = folder.run("quartermaster init --renew");
    let (renewed, skipped) = report.split_once("Not renewed").unwrap();
    has(renewed, "broker/c.example.net/broker.pem");
    has(skipped, "broker/b.example.net/broker.pem");
    has(skipped, "client/admin.pem");

    has(
        &released("vault").run("quartermaster init --renew"),
        "Not renewed:\n  the CA and the token in Vault",
    );
}
