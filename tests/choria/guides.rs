//! Follows the guides about rules, helpers, policies, sites and providers, and compares the output that they show.
use std::fs;

use quartermaster_test_support::manual::assert_shown;
use quartermaster_test_support::require;

use super::first_server::five_commands;
use super::support::folder::{Folder, block};
use super::support::{PATIENCE, eventually_blocking_within};

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples");
const RULES: &str = "provisioner/rules.yaml";
/// The folder in which the guides' commands run.
const HOME: &str = "/home/ann/";

fn home() -> Folder {
    let mut folder = Folder::new();
    let path = folder.file("").display().to_string();
    folder.replacements.push((HOME, path));
    folder
}

fn site() -> Folder {
    let mut folder = home();
    folder.follow(&five_commands()[0]);
    folder
}

/// Saves the page's first block with these words.
fn save(folder: &Folder, file: &str, page: &str, words: &str) {
    fs::write(folder.file(file), block(page, words)).unwrap();
}

/// Runs the page's block with these words. It must fail, and print what the page shows.
#[track_caller]
fn fails_as_shown(folder: &Folder, page: &str, words: &str) {
    let output = folder.attempt(&format!("exec 2>&1\n{}", block(page, words)));
    let printed = String::from_utf8(output.stdout).unwrap().replace(folder.file("").to_str().unwrap(), HOME);

    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert_shown(page, words, &printed);
}

/// Waits until web1 answers an action of `rpcutil` with this status of Choria: 0 is success, and 1 a refusal.
fn answers(folder: &Folder, client: &str, action: &str, status: u8) {
    let call = format!("{client}/choria req rpcutil {action} --json | jq -r '.replies[].statuscode'");

    eventually_blocking_within(PATIENCE, &format!("status {status} from {call}"), || {
        (folder.attempt(&call).stdout == format!("{status}\n").as_bytes()).then_some(())
    });
}

#[test]
fn rules_are_tested_and_checked() {
    let folder = site();
    save(&folder, RULES, "rules", "lookup:");
    save(&folder, "provisioner/hosts.csv", "rules", "name,site");
    folder.prints("rules", "helper test");
    folder.prints("rules", "check --rules");

    folder.change(RULES, "names: [\"web", "name: [\"web");
    fails_as_shown(&folder, "rules", "quartermaster check\n");
}

#[test]
fn sample_helper_is_tested() {
    require::programs(&["ruby"]);
    let mut folder = site();
    let issuer = folder.run("sed -n 's/^plugin.security.issuer.choria.public *= *//p' broker/broker.conf");
    folder.replacements.push(("/opt/helpers", format!("{EXAMPLES}/helpers/ruby")));
    folder.replacements.push(("ISSUER-KEY", issuer.trim().to_owned()));

    // Here, the broker's name stands for a name and a port.
    let setting = block("helpers", "issuer.rb --brokers").replace(":4222", "");
    folder.run(&format!(
        "sed -i '/^rules:/d' provisioner/provisioner.yaml && cat >> provisioner/provisioner.yaml <<'END'\n{setting}END"
    ));
    folder.prints("helpers", "helper test --identity");
}

#[test]
fn policies_decide_who_may_call() {
    require::programs(&["jq"]);
    let mut folder = site();
    folder.run("quartermaster site add reader guest");
    save(&folder, RULES, "policies", "action_policies:");
    for line in &five_commands()[1..] {
        folder.follow(line);
    }

    answers(&folder, "client", "daemon_stats", 0);
    answers(&folder, "clients/guest", "ping", 0);
    answers(&folder, "clients/guest", "daemon_stats", 1);

    folder.change(RULES, r"allow\t*\tping inventory", "allow * ping inventory");
    folder.comes_to_print("policies", "quartermaster check");

    save(&folder, RULES, "policies", "opa_policies:");
    let renew = || {
        eventually_blocking_within(PATIENCE, "the renewal", || {
            let call = "quartermaster reprovision web1.example.net --wait --reason rego";
            folder.attempt(call).status.success().then_some(())
        });
    };
    eventually_blocking_within(PATIENCE, "web1 to have the Rego policy", || {
        renew();
        folder.file("servers/web1.example.net/policies/rego/default.rego").exists().then_some(())
    });
    answers(&folder, "client", "daemon_stats", 0);
    answers(&folder, "clients/guest", "ping", 1);

    // This call has to pass the Rego policy.
    renew();
}

#[test]
fn site_is_shown_and_a_change_is_tried() {
    let folder = site();

    folder.prints("site", "site show");
    folder.prints("site", "--dry-run");
}

#[test]
fn providers_are_checked_applied_and_undone() {
    require::programs(&["python3"]);
    let (folder, page) = (home(), "providers/writing");
    folder.run(&format!("cp '{EXAMPLES}/providers/python/provider_kit.py' ."));
    save(&folder, "hello.py", page, "\"greet\"");
    save(&folder, "notes.py", page, "def add");
    save(&folder, "notes.yaml", page, "exec:./notes.py");
    folder.prints(page, "./hello.py");

    folder.prints(page, "mkdir notes");
    assert_eq!(folder.text("notes/web1"), "provisioned\n");
    folder.prints(page, "steps undo");
    assert!(!folder.file("notes/web1").exists());

    fails_as_shown(&folder, page, "touch notes/");
    assert!(folder.file("notes/web1-backup").exists() && !folder.file("notes/web1").exists());

    for check in ["check ./hello.py", "check ./notes.py"] {
        let report = folder.run(&block(page, check));
        assert!(report.contains(" 0 odd, 0 bad"), "{report}");
    }
}
