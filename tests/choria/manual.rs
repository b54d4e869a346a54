//! Runs the commands that the task pages of the manual show. Addresses, paths and placeholders are replaced, and a few
//! commands get a further option, such as `--json` or `--store`.
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::manual::assert_shown;
use quartermaster_test_support::require;

use super::first_server::five_commands;
use super::support::folder::{Folder, block, unchained};
use super::support::{PATIENCE, eventually_blocking_within};

fn lines(page: &str, words: &str) -> Vec<String> {
    block(page, words).lines().map(|line| unchained(line).to_owned()).collect()
}

#[track_caller]
fn has(text: &str, words: &str) {
    assert!(text.contains(words), "no {words:?} in:\n{text}");
}

/// Repeats a command until it succeeds with these words, as a person does while a service starts.
fn until(folder: &Folder, script: &str, words: &str) {
    eventually_blocking_within(PATIENCE, &format!("{words:?} from {script}"), || {
        let output = folder.attempt(script);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.success() && text.contains(words)).then_some(())
    });
}

#[test]
fn a_network_is_checked_and_controlled() {
    require::programs(&["curl"]);
    let (mut folder, first) = (Folder::new(), five_commands());
    folder.replacements.push(("127.0.0.1:8322", "$LISTEN".to_owned()));
    folder.follow(&first[0]);
    let failing = "\nrules:\n  - {names: ['db*'], configuration: {rack: '${server.facts.rack}'}}\n";
    folder.change("provisioner/rules.yaml", "\nrules:\n", failing);
    folder.follow(&first[1]);

    let checks = lines("production", "# also log in");
    until(&folder, &checks[..2].join("\n"), "No problems found");
    has(&folder.run(&format!("cd provisioner && {}", checks[2])), "No problems found");
    folder.prints("troubleshooting", "check --connect");
    let shown = folder.run(&format!("{} --show-secrets", lines("helpers", "helper test --identity")[0]));
    let input = shown.split_once("\ninput\n").unwrap().1.split_once("\n\n").unwrap().0;
    fs::write(folder.file("recorded-input.json"), input).unwrap();
    has(&folder.run(&block("helpers", "helper test --server")), "good: the server would be configured");

    folder.start(&format!("cd provisioner && {}", checks[2].replace("check", "run")));
    folder.follow(&first[3]);
    folder.follow(&first[4]);
    for (page, words) in [
        ("control", "quartermaster status"),
        ("control", "quartermaster hosts"),
        ("renewal", "hosts --expires-within"),
        ("renewal", "quartermaster host web1"),
        ("renewal", "--dry-run"),
    ] {
        folder.comes_to_print(page, words);
    }
    folder.prints("renewal", "--wait");
    folder.logs("Renewed web1.example.net");
    until(&folder, "quartermaster reprovision --cancel --reason 'wrong servers'", "");
    folder.logs("wrong servers");

    folder.prints("control", "quartermaster pause");
    folder.prints("control", "quartermaster resume");

    folder.follow(&first[3].replace("web1", "db1"));
    folder.comes_to_print("troubleshooting", "quartermaster status");
    folder.comes_to_print("troubleshooting", "quartermaster host db1");
    let retry = block("reference/api", "xargs");
    until(&folder, &format!("{retry}cat provisioner/state/audit.log"), "the helper is fixed");
    folder.run(&format!("cd provisioner && {}", block("reference/api", "curl")));
    until(&folder, "quartermaster status || true", "broker upgrade");
}

#[test]
fn wrong_broker_pauses_provisioning() {
    let (mut folder, first) = (Folder::new(), five_commands());
    folder.follow(&first[0]);
    folder.run("echo 'staging: {confirm_within: 10s}' >> provisioner/provisioner.yaml");
    let wrong =
        format!("\n    plugin.choria.middleware_hosts: localhost:{}\n  action_policies:", free_port());
    folder.change("provisioner/rules.yaml", "\n  action_policies:", &wrong);

    for line in [&first[1], &first[2], &first[3], &first[3].replace("web1", "web2")] {
        folder.follow(line);
    }
    folder.comes_to_print("changes", "quartermaster status");
    folder.comes_to_print("changes", "--state unconfirmed");

    folder.prints("changes", "quartermaster resume");
    folder.answer("status", |status| status["ready"]["role"] != "paused");
}

#[test]
fn machines_are_invited_accepted_and_removed() {
    require::programs(&["ssh-keygen"]);
    let (mut folder, first) = (Folder::new(), five_commands());
    folder.follow(&format!("{} --admission", first[0]));
    let key = folder.run("ssh-keygen -q -t ed25519 -N '' -f host && ssh-keygen -lf host.pub | cut -d' ' -f2");
    folder.replacements.push(("SHA256:…", key.trim().to_owned()));
    for line in &first[1..4] {
        folder.follow(line);
    }
    until(&folder, &block("admission", "--state pending"), "web1.example.net");
    folder.run(&block("admission", "--uses"));
    has(&folder.text("invitation.json"), "quartermaster_invitation");
    folder.prints("admission", "quartermaster invitations");
    folder.replacements.push(("web2.", "web1.".to_owned()));
    // Unlike the machine in the manual, this one has no script for evidence.
    let (has_succeeded, said) = folder.paste(&block("admission", "reinstalled"));
    assert!(has_succeeded, "{said}");
    let (result, warning) = said.split_at(said.match_indices('\n').nth(1).unwrap().0);
    assert_shown("admission", "reinstalled", result);
    has(warning, "presented no host key");
    has(&folder.run("quartermaster host web1.example.net"), key.trim());
    folder.run("quartermaster remove web1.example.net --reason retired");
    has(&folder.text("provisioner/state/audit.log"), "retired");
}

#[test]
fn networks_are_created_joined_and_renewed() {
    let folder = Folder::new();
    let run = |name: &str, script: &str| folder.run(&format!("mkdir -p {name} && cd {name}\n{script}"));
    let (new, joining) = (&lines("tutorial", "init --broker")[0], lines("switching", "--issuer issuer.seed"));
    for (index, (kind, option)) in
        [("tokens", ""), ("certificates", "--certificates")].into_iter().enumerate()
    {
        has(&run(kind, &format!("{new} {option}")), &format!("network with {kind}"));
        let other = format!("other-{kind}");
        run(&other, &format!("cp ../{kind}/offline/* .\n{}\ntest -s broker/additions.conf", joining[index]));
        has(&run(&other, "quartermaster check"), "No problems found");
        has(&run(kind, &lines("production", "--renew")[0]), "provisioner/");
    }
    run("service", &lines("production", "--service")[0]);
    has(&folder.text("service/provisioner/provisioner.yaml"), "/etc/quartermaster/");
}

#[test]
fn steps_are_applied_and_undone() {
    require::programs(&["python3"]);
    let mut folder = Folder::new();
    let own = folder.file("").display().to_string();
    folder.run(&format!("cp -r '{}/examples' .", env!("CARGO_MANIFEST_DIR")));
    folder.change("examples/steps/records.yaml", "/tmp/", &own);
    folder.replacements = vec![(" /tmp", " .".into()), ("=/tmp/", format!("={own}"))];
    folder.replacements.push(("20261130T034154Z_a1a641dc", "*".into()));

    let commands = lines("providers/index", "steps plan");
    let plan = folder.run(&commands[0]);
    has(&plan, "record_create");
    assert_shown("providers/index", "steps plan", &plan);
    folder.run(&commands[1]);
    has(&folder.text("records.json"), "alias-of-");
    folder.run(&commands[2]);
    assert_eq!(folder.text("records.json").trim(), "{}");
}

/// The other examples are checked in `tests/provider`.
#[test]
fn example_providers_pass_their_check() {
    require::programs(&["python3"]);
    let folder = Folder::new();
    folder.run(&format!("cp -r '{}/examples' .", env!("CARGO_MANIFEST_DIR")));
    let built = Path::new(env!("CARGO_BIN_EXE_quartermaster")).with_file_name("examples/provision-provider");

    let helper_options = r#"--config '{"brokers":"nats://broker.example.net:4222"}'"#;
    let registry_options =
        r#"--config "{\"file\":\"$PWD/registry.json\"}" --try 'record_create={"name":"www"}'"#;
    for (program, options) in [
        ("examples/steps/registry.py", registry_options),
        ("examples/providers/python/provision.py", helper_options),
        (built.to_str().unwrap(), helper_options),
    ] {
        let report = folder.run(&format!("quartermaster provider check '{program}' --timeout 60 {options}"));
        has(&report, " 0 odd, 0 bad");
    }
}

/// A running mesh with one broker, and the module `forge` of the manual.
fn mesh() -> Folder {
    let mut folder = Folder::new();
    symlink(require::nats_server(), folder.file("bin/nats-server")).unwrap();
    folder.run("mkdir -p forge/templates site/modules && printf hunter2 > password.txt");
    fs::write(folder.file("forge/module.json"), block("mesh/modules", "on-change")).unwrap();
    fs::write(folder.file("forge/templates/app.ini"), block("mesh/modules", "${port:http}")).unwrap();
    folder.run(&format!("quartermaster-mesh init --broker 127.0.0.1:{}", free_port()));
    for service in ["nats-server -c keys/nats.conf", "quartermaster-mesh serve", "quartermaster-mesh vault"] {
        folder.start(service);
    }
    until(&folder, "quartermaster-mesh status --fail-on services", "");
    folder
}

#[test]
fn a_mesh_is_declared() {
    let mut folder = mesh();
    fs::write(folder.file("site/mesh.yaml"), block("mesh/changes", "assignments:")).unwrap();
    folder.run("cp -r forge site/modules/");
    has(&folder.run(&block("mesh/setup", "--secret")), "updated 1000 machines");
    folder.change("site/mesh.yaml", "workers: 4", "workers: 6");
    let shown = lines("mesh/changes", "diff site");
    has(&folder.run(&shown[0][2..]), &shown[1]);
    has(&folder.run(&shown[2][2..]), "none of the affected machines is online");

    let issuer = "1454a451cdefe5937da64a79faffa6e54f3c083ae78f72bb7f39a7aa37975c8b";
    folder.replacements = vec![("ISSUER-KEY", issuer.into())];
    // Linux connects to these on loopback, but they are not its addresses, so the mesh gets TLS.
    for host in ["a.example.net:4222", "b.example.net:4222", "c.example.net:4222"] {
        folder.replacements.push((host, format!("0.0.0.0:{}", free_port())));
    }
    folder.run(&format!("QM_MESH_SITE=three {}", block("mesh/setup", "c.example.net:4222")));
    has(&folder.text("three/nats-3.conf"), "broker.crt");
}

#[test]
fn a_module_gets_values_bindings_and_secrets() {
    let mut folder = mesh();
    let provisions =
        r#"{"provisions":[{"provision":"postgres","provider":"db","credential":"none"}],"files""#;
    folder.change("forge/module.json", "{\"files\"", provisions);
    has(&folder.run(&block("mesh/modules", "check forge")), "0 faults");
    has(&folder.run("quartermaster-mesh config get web1 forge title"), "our forge");
    fs::write(folder.file("db.json"), r#"{"provides":["postgres"]}"#).unwrap();
    folder.run("mkdir empty && quartermaster-mesh assign db1 db --module db.json --templates empty");
    let binding = [lines("mesh/modules", "bind web1"), lines("mesh/modules", "--refuse")].concat();
    folder.run(&binding[0]);
    for (line, state) in binding[1..].iter().zip(["bound", "refused"]) {
        has(&folder.run(&format!("{line} --json")), &format!("\"state\":\"{state}\""));
    }

    folder.replacements = vec![("FILE", "password.txt".into()), ("OLD", "keys/vault/key".into())];
    let vault = |command: &str| folder.run(&format!("quartermaster-mesh vault {command}"));
    folder.run(&block("mesh/vault", "vault set"));
    vault("rotate own/forge/admin-password");
    has(&vault("list"), "own/forge/admin-password");
    vault("delete own/forge/admin-password");
    assert!(!vault("list").contains("own/forge/admin-password"));

    drop(folder.processes.pop());
    folder.run("umask 077 && head -c 32 /dev/urandom > NEW");
    let rekey =
        |store: &str| block("mesh/vault", "rekey").replace("rekey", &format!("rekey --store {store}"));
    let wrong = folder.attempt(&rekey("typo/store"));
    has(&String::from_utf8_lossy(&wrong.stderr), "there is no vault store at typo/store");
    assert!(!wrong.status.success() && !folder.file("typo").exists());
    until(&folder, &rekey("keys/vault/store"), "keys/vault/store is encrypted with the new key");
}

#[test]
fn two_brokers_do_not_share_a_port() {
    let folder = Folder::new();
    let init = |mesh: &str| {
        format!("quartermaster init --broker a.example.net --names '*.example.net' --mesh {mesh}")
    };

    let refused = folder.attempt(&init("a.example.net:4222"));
    has(&String::from_utf8_lossy(&refused.stderr), "choose another port");
    assert!(!folder.file("mesh").exists());

    has(&folder.run(&init("tls://b.example.net:4222 --dir same")), "can't run on the same machine");
    assert!(!folder.run(&init("a.example.net:4333 --dir other")).contains("can't run on the same machine"));
}
