//! Compares what rehearsals predict with what real servers then do.
use quartermaster_proto::choria::chain::sign_claims;
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::token::parse_provisioning;
use quartermaster_test_support::manual::assert_shown;
use serde_json::{Value, json};

use super::first_server::five_commands;
use super::support::folder::{Folder, block, blocks};
use super::support::process::Process;
use super::support::{PATIENCE, choria, eventually_blocking_within};

const CONFIG: &str = "provisioner/provisioner.yaml";
const RULES: &str = "provisioner/rules.yaml";
const TABLE: &str = "provisioner/hosts.csv";

/// The network of the tutorial, with its rules and table.
struct TutorialNetwork {
    folder: Folder,
}

impl TutorialNetwork {
    fn start(option: &str, settings: &str) -> Self {
        let mut folder = Folder::new();
        folder.follow(&format!("{} {option}", five_commands()[0]));
        folder.change(CONFIG, "strict: true", &format!("strict: true\n{settings}"));
        folder.run(&format!("{} --sample", blocks("docs/tutorial.md")[3].trim_end()));
        folder.follow(&five_commands()[1]);

        let mut site = Self { folder };
        site.start_instance();
        site
    }

    fn start_instance(&mut self) {
        self.folder.follow(&five_commands()[2]);
        self.folder.answer("status", |status| {
            status["ready"]["ready"] == true && status["outlook"]["has_census"] == true
        });
    }

    fn stop_instance(&mut self) {
        drop(self.folder.processes.pop());
    }

    /// The machine is switched off on drop.
    fn boot(&mut self, name: &str) -> Process {
        self.folder.follow(&five_commands()[3].replace("web1", name));
        self.folder.processes.pop().unwrap()
    }

    fn serve(&mut self, names: &[&str]) -> Vec<Process> {
        let machines = names.iter().map(|name| self.boot(name)).collect();
        for name in names {
            self.folder.answer(&format!("host {name}.example.net"), |host| host["now"]["state"] == "serving");
        }
        machines
    }

    fn file(&self, server: &str, name: &str) -> String {
        std::fs::read_to_string(self.folder.file(&format!("servers/{server}.example.net/{name}")))
            .unwrap_or_default()
    }

    fn receives(&self, server: &str, file: &str, words: &str) {
        eventually_blocking_within(PATIENCE, words, || self.file(server, file).contains(words).then_some(()));
    }

    /// Returns the output of a command that must end with this code.
    fn exits(&self, code: i32, command: &str) -> String {
        let output = self.folder.attempt(&format!("quartermaster {command} --timeout 20s"));
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{command}\n{text}");
        text
    }

    /// Result, reason and names of each group.
    fn diff(&self, options: &str) -> Value {
        let output: Value =
            serde_json::from_str(self.exits(0, &format!("diff {options} --json")).lines().next().unwrap())
                .unwrap();
        let groups = output["groups"].as_array().unwrap().iter();
        groups.map(|group| json!([group["result"], group["reason"], group["names"]])).collect()
    }
}

#[test]
fn diff_predicts_what_servers_get() {
    let mut site = TutorialNetwork::start("", "");
    let _machines = site.serve(&["web1", "web2"]);
    assert_eq!(site.exits(0, "diff --exit-code"), "= 2 servers      up to date\n");
    assert!(site.exits(1, "diff wbe1.example.net").contains("wbe1"));

    site.folder.run("mkdir new; cp provisioner/rules.yaml provisioner/hosts.csv new");
    site.folder.change("new/hosts.csv", "london", "rome");
    site.folder.change(
        "new/rules.yaml",
        "enable_default: true",
        "enable_default: true\n    plugin.site.key: hunter2",
    );
    let tried = site.exits(1, "diff --rules new/rules.yaml --exit-code");
    assert!(tried.contains("collectives: choria,london → choria,rome"), "{tried}");
    assert!(tried.contains("plugin.site.key: added") && !tried.contains("hunter2"), "{tried}");

    site.folder.prints("changes", "--table");

    let only_web1 = json!([["same", null, ["web2.example.net"]], ["differs", null, ["web1.example.net"]]]);
    assert_eq!(site.diff("--table new/hosts.csv"), only_web1);
    site.exits(0, "diff --exit-code");

    site.folder.run("cp new/hosts.csv provisioner");
    assert_eq!(site.diff(""), only_web1);
    let listed = site.exits(0, "hosts --outdated");
    assert!(listed.contains("web1") && !listed.contains("web2"), "{listed}");
    assert!(site.exits(0, "reprovision 'web*' --dry-run").contains("london → "));
    let get = |path: &str| {
        let login = "Authorization: Bearer $(cat provisioner/read.token)";
        site.folder.run(&format!("curl -sf --noproxy '*' -H \"{login}\" http://$LISTEN{path}"))
    };
    assert!(get("/outdated").contains("london → "));
    eventually_blocking_within(PATIENCE, "the metric", || {
        let is_one = |line: &str| line.starts_with("quartermaster_hosts_outdated") && line.ends_with(" 1");
        get("/metrics").lines().any(is_one).then_some(())
    });

    let untouched = site.file("web2", "server.jwt");
    let command = block("changes", "reprovision --outdated");
    let said = site.exits(0, command.trim().strip_prefix("quartermaster ").unwrap());
    assert!(said.contains("1 of 1 server"), "{said}");
    assert_shown("changes", "reprovision --outdated", &said);
    assert!(site.file("web1", "server.conf").contains("collectives=choria,rome\n"));
    assert_eq!(site.file("web2", "server.jwt"), untouched);
    site.exits(0, "diff --exit-code");
}

#[test]
fn missing_row_keeps_server_in_service() {
    let mut site = TutorialNetwork::start("", "");
    let _machines = site.serve(&["web1", "web2"]);
    let before = site.file("web1", "server.conf");

    site.folder.change(TABLE, "web1.example.net,london\n", "");
    let said = site.exits(1, "reprovision --all --wait --reason test");
    assert!(
        said.contains("would be deferred: not in the inventory") && said.contains("1 of 2 servers"),
        "{said}"
    );
    assert_eq!(site.file("web1", "server.conf"), before);
    site.folder.prints("changes", "quartermaster diff 'web*'");

    site.folder.run("echo web1.example.net,rome >> provisioner/hosts.csv");
    site.receives("web1", "server.conf", "rome");

    // The prediction was right.
    site.folder.change(TABLE, "web2.example.net,paris\n", "");
    let said = site.exits(1, "reprovision web2.example.net --force --wait --reason test");
    assert!(said.contains("the server is out of service: not in the inventory"), "{said}");
}

#[test]
fn request_survives_failover_and_reboot() {
    let mut site = TutorialNetwork::start("", "cluster: {mode: shared, connection: fleet}");
    drop(site.serve(&["web1"]));

    site.folder.change(RULES, "${fleet.admins}", "choria=ann");
    assert!(site.exits(0, "diff").contains("(callers): choria=admin, "));
    assert!(
        site.exits(1, "reprovision --outdated --wait --reason left")
            .contains("will be reprovisioned when it is back")
    );

    // The next instance has nothing but the bucket.
    site.stop_instance();
    site.folder.run("rm -r provisioner/state");
    site.start_instance();
    assert_eq!(site.diff(""), json!([["differs", null, ["web1.example.net"]]]));

    let _machine = site.boot("web1");
    site.receives("web1", "policies/default.policy", "choria=ann");
}

#[test]
fn other_token_is_refused_as_predicted() {
    let mut site = TutorialNetwork::start("", "");
    let _machines = site.serve(&["web1"]);

    site.stop_instance();
    site.folder.run("echo another > provisioner/provisioning.token");
    site.start_instance();

    assert_eq!(site.diff(""), json!([["would_fail", "other_token", ["web1.example.net"]]]));
    site.exits(1, "reprovision --all --reason test");
    assert!(
        site.exits(1, "reprovision --all --force --wait --reason test").contains("Incorrect provision token")
    );
}

#[test]
fn policies_are_read_as_choria_does() {
    let policies = [
        ("named", "policy default deny\nallow\tchoria=ann choria=quartermaster\tping reprovision\t*\t*\n"),
        ("other", "policy default deny\nallow\tchoria=ann\t*\t*\t*\n"),
        ("spaces", "policy default deny\nallow choria=quartermaster reprovision * *\n"),
        ("pattern", "allow\t/=quarter/\t*\t*\t*\n"),
        ("first", "policy default allow\ndeny\t*\treprovision\t*\t*\nallow\t*\t*\t*\t*\n"),
        ("open", "deny\t*\tshutdown\t*\t*\npolicy default allow\n"),
    ];
    let mut site = TutorialNetwork::start("", "");
    let rules = policies.map(|(name, text)| json!({"names": [format!("{name}.*")], "action_policies": {"choria_provision.policy": text}}));
    std::fs::write(site.folder.file(RULES), json!({"rules": rules}).to_string()).unwrap();
    let names = policies.map(|(name, _)| name);
    let _machines = site.serve(&names);

    let predicted = site.diff("");
    let before = names.map(|name| site.file(name, "server.jwt"));
    site.exits(1, "reprovision --all --force --wait --reason test");

    let unchanged = names.iter().zip(&before).filter(|(name, old)| site.file(name, "server.jwt") == **old);
    let mut refusing: Vec<_> = unchanged.map(|(name, _)| format!("{name}.example.net")).collect();
    refusing.sort();
    assert_eq!(predicted[1], json!(["would_fail", "caller_denied", refusing]));
}

#[test]
fn new_signer_and_roots_show() {
    let mut site = TutorialNetwork::start("--certificates", "");
    let _machines = site.serve(&["web1"]);
    site.exits(0, "diff --exit-code");

    site.folder.run(
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=other -days 900 -keyout other.key -out other.pem
         cp other.key provisioner/signer.key; cp other.pem provisioner/signer.pem",
    );
    assert_eq!(site.diff(""), json!([["would_fail", "cannot_sign", ["web1.example.net"]]]));

    site.folder.run("cp offline/ca.key provisioner/signer.key; cp offline/ca.pem provisioner/signer.pem; cat other.pem >> provisioner/ca.pem");
    let shown = site.exits(1, "diff --exit-code");
    assert!(shown.starts_with('~') && shown.contains("(signer): ") && shown.contains("(roots): "), "{shown}");
    assert_eq!(site.folder.text("provisioner/state/issued-certificates.jsonl").lines().count(), 1);

    site.exits(0, "reprovision --outdated --wait --reason test");
    assert!(site.file("web1", "ssl/ca.pem").contains(site.folder.text("other.pem").trim()));
    site.exits(0, "diff --exit-code");
}

#[test]
fn real_facts_decide() {
    let mut site = TutorialNetwork::start("", "");
    site.folder.run(
        r#"mkdir -p servers/web1.example.net; echo '{"rack": "r17"}' > servers/web1.example.net/facts.json"#,
    );
    let _machines = site.serve(&["web1"]);

    site.folder.change(RULES, "row.site", "server.facts.rack");
    assert!(site.exits(0, "diff").contains("→ choria,r17"));

    // The sample has this fact, and no real server has.
    site.folder.change(RULES, "facts.rack", "facts.role");
    assert_eq!(site.diff(""), json!([["would_fail", "rules_fail", ["web1.example.net"]]]));
    let _failing = site.boot("web2");
    site.folder.answer("host web2.example.net", |host| host["now"]["state"] == "retrying");
    for name in ["web1", "web2"] {
        let tested = site.folder.run(&format!("! quartermaster helper test --identity {name}.example.net"));
        assert!(tested.contains("the server's real input") && tested.contains("facts.role"), "{tested}");
    }
    assert!(
        site.folder
            .run("quartermaster helper test --identity web1.example.net --sample")
            .contains("(sample)")
    );
    assert!(
        site.folder
            .run("quartermaster helper test --identity web9.example.net")
            .contains("this test used sample facts")
    );
}

#[test]
fn helper_is_never_run() {
    let mut site = TutorialNetwork::start("", "");
    let _machines = site.serve(&["web1"]);

    site.stop_instance();
    site.folder.run("sed -i \"s|^rules: .*|helper: touch $HOME/ran|\" provisioner/provisioner.yaml");
    site.start_instance();

    assert_eq!(site.diff(""), json!([["unknown", "helper_decides", ["web1.example.net"]]]));
    assert_eq!(site.diff("--rules provisioner/rules.yaml"), json!([["same", null, ["web1.example.net"]]]));
    assert!(!site.folder.file("ran").exists());
}

#[test]
fn name_alone_shows_a_missing_row() {
    let mut site = TutorialNetwork::start("", "");
    let _machines = site.serve(&["web1", "web2"]);

    site.stop_instance();
    site.folder.run("rm -r provisioner/state");
    site.folder.change(TABLE, "web2.example.net,paris\n", "");
    site.start_instance();
    site.folder.answer("hosts", |page| page["total"] == 2);

    let expected = json!([
        ["would_fail", "would_defer", ["web2.example.net"]],
        ["unknown", "facts_unknown", ["web1.example.net"]]
    ]);
    assert_eq!(site.diff(""), expected);
}

impl TutorialNetwork {
    fn has_condition(&self, server: &str, kind: &str, reason: &str) {
        self.folder.answer(&format!("host {server}.example.net"), |host| {
            host["conditions"]
                .as_array()
                .unwrap()
                .iter()
                .any(|found| found["kind"] == kind && found["reason"] == reason)
        });
    }

    /// Choria ignores such a provisioning.jwt, so the server runs without a provisioning token.
    fn drop_provisioning_token(&self) {
        let old = self.folder.text("image/provisioning.jwt");
        let mut claims = parse_provisioning(old.trim()).unwrap();
        claims.token.clear();
        let key = SigningKey::from_seed(
            &hex::decode(self.folder.run("cat offline/i*.seed").trim()).unwrap().try_into().unwrap(),
        );
        std::fs::write(self.folder.file("image/provisioning.jwt"), sign_claims(&claims, &key).unwrap())
            .unwrap();
    }
}

fn authorization_check_restarts_nobody(option: &str) {
    let mut site = TutorialNetwork::start(option, "");
    site.folder.install("web2", choria::OLD);
    let names = ["web1", "web2"];
    let machines = site.serve(&names);

    let configurations = names.map(|name| site.file(name, "server.conf"));
    let answers = |site: &TutorialNetwork, reason: &str| {
        for name in names {
            eventually_blocking_within(PATIENCE, reason, || {
                site.exits(0, "diff");
                let host = site.exits(0, &format!("host {name}.example.net --json"));
                host.contains(&format!(r#""reason":"{reason}""#)).then_some(())
            });
        }
    };
    for name in names {
        site.has_condition(name, "obeys", "answered");
    }

    for (change, reason) in [("mv policies away", "would_refuse"), ("mv away policies", "answered")] {
        site.folder.run(&format!("for server in servers/*/; do (cd $server; {change}); done"));
        answers(&site, reason);
    }

    drop(machines);
    site.drop_provisioning_token();
    let _machines = site.serve(&names);
    answers(&site, "no_answer");

    // A server that obeys replaces this file before it replies.
    assert_eq!(names.map(|name| site.file(name, "server.conf")), configurations);
    assert!(configurations.iter().all(|text| text.contains("collectives=")));
}

#[test]
fn authorization_check_restarts_nobody_with_tokens_slow() {
    authorization_check_restarts_nobody("");
}

#[test]
#[ignore = "long: the other kind of network"]
fn authorization_check_restarts_nobody_with_certificates_slow() {
    authorization_check_restarts_nobody("--certificates");
}

#[test]
fn server_with_aaasvc_is_renewed_and_steps_take_its_row() {
    let steps = "providers: {run: {source: builtin/exec}}\nsteps: {before: [{name: a, provider: run, action: run, once: false, attrs: {command: [echo, '${row.site}', '${helper.configuration.identity}']}}]}";
    let mut site = TutorialNetwork::start("", steps);
    site.folder.change(RULES, "enable_default: true", "enable_default: true\n    rpcauthprovider: aaasvc");
    site.exits(0, "diff");
    let _machines = site.serve(&["web1"]);
    assert!(site.file("web1", "server.conf").contains("aaasvc"));

    site.has_condition("web1", "obeys", "answered");
    site.has_condition("web1", "steps", "rehearsed");
    site.exits(0, "reprovision --all --wait --reason test");

    assert!(
        site.folder
            .run(&format!("quartermaster steps plan {CONFIG} --identity web1.example.net"))
            .contains("london")
    );
    site.folder.run(&format!("quartermaster steps apply {CONFIG} --identity web1.example.net"));
}
