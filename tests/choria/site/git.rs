//! Follows docs/git.md with real git, and checks that the repository has no secret.
use std::collections::BTreeSet;
use std::fs;

use quartermaster_test_support::require;
use regex::Regex;
use serde_json::Value;

use super::{CONFIG, Folder, RULES, fails, has, lacks};
use crate::first_server::five_commands;
use crate::support::folder::block;

const REMOTE: &str = "git@git.example.net:ops/choria.git";
const TEST_RULES: &str =
    "quartermaster helper test --rules provisioner/rules.yaml --identity web1.example.net --json";

/// A directory that git may use as its home, with an empty remote repository.
fn with_remote() -> Folder {
    require::programs(&["git", "jq"]);
    let mut folder = Folder::new();
    folder.replacements.push((REMOTE, folder.file("remote.git").display().to_string()));
    folder.run(
        "git config --global user.name Ann; git config --global user.email ann@example.net
         git config --global core.pager cat; git init --quiet --bare --initial-branch main remote.git",
    );
    folder
}

fn site(options: &str) -> Folder {
    let folder = with_remote();
    folder.run(&format!("{} {options}", five_commands()[0]));
    folder
}

fn publish(folder: &Folder) {
    folder.prints("git", "git ls-files");
    folder.run(&block("git", "git remote add"));
}

/// The long runs of Base64 and hexadecimal digits in a text, which every key, token and password has.
fn random_words(text: &str) -> BTreeSet<String> {
    let words = Regex::new("[A-Za-z0-9+]{20,}").unwrap();
    words.find_iter(text).map(|word| word.as_str().to_owned()).collect()
}

/// Commits all that git doesn't ignore. No commit may have anything random, except for the issuer's public key.
#[track_caller]
fn assert_no_secret_in_history(folder: &Folder) {
    folder.run("git add --all; git commit --quiet --allow-empty --message all");
    let history = folder.run("git log --patch --text --format= | grep -v '^index '");
    let public = folder.run("sed -n 's/^plugin.security.issuer.choria.public = //p' client/client.conf");

    assert_eq!(random_words(&history), random_words(&public), "{history}");
    for file in ["provisioning.token", "broker.password"] {
        let secret = folder.text(&format!("provisioner/{file}"));
        assert_eq!(random_words(&secret).len(), 1, "the search would not find {file}");
    }
}

fn policy(report: &str) -> String {
    let report: Value = serde_json::from_str(report).unwrap();
    report["stdout"]["action_policies"]["default.policy"].as_str().unwrap().to_owned()
}

#[test]
fn repository_has_no_secret_and_clone_needs_none() {
    for (options, ending) in
        [("--admission", ""), ("--certificates --admission --kubernetes", ".mcollective")]
    {
        let folder = site(options);
        publish(&folder);
        has(&policy(&folder.run(TEST_RULES)), "allow\tchoria=nobody\tping ");

        let report =
            folder.run("quartermaster site add reader guest viewer; quartermaster site add admin oncall");
        has(&report, "quartermaster reprovision --outdated");
        assert_eq!(folder.run("git status --short"), " M site.yaml\n");
        folder
            .run("quartermaster site add network east --broker east.example.net; quartermaster init --renew");
        assert_no_secret_in_history(&folder);

        // The files name the site directory, so hide its keys from the clone.
        let in_site = folder.run(TEST_RULES);
        folder.run("git push --quiet; git clone --quiet remote.git clone; mv provisioner hidden");
        let in_clone = folder.run(&format!("cd clone; {TEST_RULES}"));
        let [in_site_json, in_clone_json] =
            [&in_site, &in_clone].map(|text| serde_json::from_str::<Value>(text).unwrap());
        assert_eq!(in_clone_json["decision"], "configure");
        assert_eq!(in_clone_json["warnings"], serde_json::json!([]));
        assert_eq!(in_clone_json["stdout"], in_site_json["stdout"]);
        has(&policy(&in_clone), &format!("allow\tchoria=guest{ending} choria=viewer{ending}\tping "));
        has(&policy(&in_clone), &format!("allow\tchoria=admin{ending} choria=oncall{ending}\t*"));
        has(&policy(&in_clone), &format!("allow\tchoria=quartermaster{ending}\tinventory"));

        has(&fails(&folder, "cd clone; quartermaster check"), "looks like a git clone");
        has(&fails(&folder, "cd clone; quartermaster site apply"), "git clone");
        assert_eq!(folder.run("cd clone; git status --short --ignored"), "");

        folder.change("clone/provisioner/provisioner.yaml", "duplicates:", "duplicate:");
        has(&fails(&folder, &format!("cd clone; {TEST_RULES}")), "did you mean `duplicates`");
    }
}

#[test]
fn rules_alone_get_a_sample_deployment() {
    let folder = Folder::new();
    fs::write(folder.file("rules.yaml"), block("rules", "lookup:")).unwrap();
    fs::write(folder.file("hosts.csv"), block("rules", "name,site")).unwrap();

    let said = folder.run("quartermaster helper test --rules rules.yaml --identity db1.example.net");
    has(&said, "sample deployment");
    has(&said, r#""collectives": "choria,london""#);
    has(&said, "choria=admin");
    has(
        &fails(&folder, "quartermaster helper test --rules none.yaml --identity db1.example.net"),
        "none.yaml",
    );
}

#[test]
fn own_gitignore_stays() {
    let folder = Folder::new();
    fs::write(folder.file(".gitignore"), "*.swp\n").unwrap();

    has(&folder.run(&five_commands()[0]), "git may commit the keys");
    folder.run("quartermaster site add reader guest");
    assert_eq!(folder.text(".gitignore"), "*.swp\n");

    has(&folder.run("rm .gitignore; quartermaster site apply --missing .gitignore"), "new      .gitignore");
}

#[test]
fn edited_secret_file_is_followed() {
    let folder = site("");
    fs::write(folder.file("provisioner/broker.password"), "\u{feff}a-password-of-our-own\r\n").unwrap();
    folder.run("quartermaster site apply");
    has(&folder.text("broker/broker.conf"), "client_password = a-password-of-our-own\n");

    fs::write(folder.file("provisioner/broker.password"), "\n").unwrap();
    has(&fails(&folder, "quartermaster site apply"), "must contain one line");
    folder.run(
        "rm provisioner/broker.password; quartermaster site apply --missing provisioner/broker.password",
    );
    assert_eq!(folder.text("provisioner/broker.password"), "a-password-of-our-own\n");

    folder.change(CONFIG, "token_file: provisioning.token", "token_file: /run/secrets/token");
    has(&fails(&folder, "quartermaster rotate token"), "does not name provisioning.token");
}

#[test]
fn earlier_site_moves_its_secrets_on_request() {
    for name in ["tokens", "certificates"] {
        let folder = super::adopt::released(name);
        folder
            .run("quartermaster site apply; quartermaster site add reader guest; quartermaster init --renew");
        has(&folder.text(".site/state.json"), "\"format\": 1");
        let secrets = folder
            .run(&format!(r#"sed -nE 's/^(token|broker_provisioning_password): "(.*)"/\2/p' {CONFIG}"#));
        assert_eq!(secrets.lines().count(), 2);
        assert!(!folder.file(".gitignore").exists());
        let others = "cksum broker/broker.conf image/provisioning.jwt provisioner/rules.yaml";
        let before = folder.run(others);

        folder.run(&block("git", "--missing .gitignore"));

        assert_eq!(folder.run("cat provisioner/provisioning.token provisioner/broker.password"), secrets);
        assert_eq!(folder.run(others), before);
        has(&folder.text(".site/state.json"), "\"format\": 2");
        has(&folder.run("quartermaster site apply; quartermaster check"), "All files match");
        folder.run("git init --quiet; git config user.name Ann; git config user.email ann@example.net");
        assert_no_secret_in_history(&folder);
    }
}

#[test]
fn inline_secrets_are_kept_out_of_git() {
    let folder = site("");
    folder.run(&format!(
        "rm .gitignore; echo 'plugin.nats.pass = s3' >> provisioner/choria.cfg
         printf '%s\\n' 'previous_token: s3' 'control: {{password: s3}}' 'providers: {{dns: {{config: {{key: s3}}}}}}' >> {CONFIG}"
    ));

    let keys = "previous_token, control.password, providers.dns.config, plugin.nats.pass.";
    super::refuses(&folder, "apply --missing .gitignore", keys);
    has(&fails(&folder, "quartermaster rotate token"), "already sets `previous_token`");
}

#[test]
fn earlier_site_rotates_its_token_in_place() {
    let folder = super::adopt::released("tokens");
    let old = folder.run(&format!("sed -n 's/^token: //p' {CONFIG}"));

    folder.run("quartermaster site apply; quartermaster rotate token");

    has(&folder.text(CONFIG), &format!("\nprevious_token: {old}jwt_verify_token: true\n"));
    assert!(!folder.file("provisioner/provisioning.token").exists());
}

#[test]
fn stored_site_with_secret_files_opens() {
    let folder = Folder::new();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/upgrades/stored/next/secret-files.tar.gz");
    folder.run(&format!("tar -xzf '{archive}' --no-same-owner"));
    let secrets = "cat provisioner/provisioning.token provisioner/broker.password";
    let before = folder.run(secrets);

    folder.run("rm provisioner/provisioning.token provisioner/broker.password");
    folder.run("quartermaster site apply --missing provisioner/provisioning.token --missing provisioner/broker.password");

    assert_eq!(folder.run(secrets), before);
    has(&folder.text(CONFIG), "\ntoken_file: provisioning.token\n");
}

#[test]
fn pull_request_reaches_the_running_server() {
    let mut folder = site("");
    let installed = folder.file("installed").display().to_string();
    folder.run(&format!("quartermaster site set provisioner_folder={installed}; quartermaster site install"));
    for line in &five_commands()[1..] {
        folder.follow(&line.replace(
            "quartermaster run",
            &format!("quartermaster run --config {installed}/provisioner.yaml"),
        ));
    }
    publish(&folder);

    folder.run("git clone --quiet remote.git clone");
    let rules = folder.text(RULES);
    let rules = format!("{}\n{}", rules.split_once("\nrules:").unwrap().0, block("git", "lookup:"));
    fs::write(folder.file("clone").join(RULES), rules).unwrap();
    fs::write(folder.file("clone/provisioner/hosts.csv"), block("git", "name,region")).unwrap();
    folder.run(&format!("cd clone; {}", block("git", "git switch")));

    // CI has a clone of its own, and fails for another result.
    let in_ci = format!("cd ci; {}", block("git", "helper test"));
    folder.run("git clone --quiet --branch regions remote.git ci");
    quartermaster_test_support::manual::assert_shown("git", "helper test", &folder.run(&in_ci));
    folder.change("ci/provisioner/hosts.csv", "london", "paris");
    has(&fails(&folder, &in_ci), "false");

    folder.run("cd clone; git push --quiet origin regions:main");
    let deploy = |folder: &Folder| {
        folder.run(&block("git", "git pull"));
        let apply = block("git", "quartermaster diff");
        crate::support::eventually_blocking_within(
            crate::support::PATIENCE,
            "the change to be applied",
            || {
                let output = folder.attempt(&apply);
                output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
            },
        )
    };
    deploy(&folder);
    folder.client_is_allowed("london");

    // A new reader is a change for the servers, although the rules stay as they are.
    let policy = "servers/web1.example.net/policies/default.policy";
    lacks(&folder.text(policy), "choria=guest");
    folder.change("clone/site.yaml", "readers: []", "readers: [guest]");
    folder.run("cd clone; git commit --quiet --all --message reader; git push --quiet origin regions:main");
    deploy(&folder);
    has(&folder.text(policy), "choria=guest");
    folder.obey("clients/guest/choria req rpcutil ping", &["web1"]);
    assert_eq!(folder.run("git status --short"), "");

    folder.run("quartermaster rotate token");
    has(&folder.text(CONFIG), "previous_token_file: previous.token");
    assert_no_secret_in_history(&folder);
}
