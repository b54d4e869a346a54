//! Real servers tell Quartermaster their current facts, with the rules and credentials that `init` writes.

use super::first_server::five_commands;
use super::support::folder::Folder;
use super::support::{PATIENCE, eventually_blocking_within};

const RULES: &str = "provisioner/rules.yaml";
const SERVER: &str = "servers/web1.example.net";

/// Returns the output of a command that must end with this code.
fn exits(folder: &Folder, code: i32, command: &str) -> String {
    let output = folder.attempt(&format!("quartermaster {command} --timeout 20s"));
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{command}\n{text}");
    text
}

/// `setting` is a line for the configuration of all servers.
fn upgraded_system_keeps_server_in_service(option: &str, setting: &str) {
    let commands = five_commands();
    let mut folder = Folder::new();
    folder.follow(&format!("{} {option}", commands[0]));
    folder.change(RULES, "  - names:", "  - when: '${server.facts.os == \"el8\"}'\n    names:");
    folder.change(RULES, "enable_default: true", &format!("enable_default: true\n    {setting}"));

    folder.run(&format!(r#"mkdir -p {SERVER}; echo '{{"os": "el8"}}' > {SERVER}/facts.json"#));
    for command in &commands[1..4] {
        folder.follow(command);
    }
    folder.answer("host web1.example.net", |host| host["now"]["state"] == "serving");
    let configuration =
        || std::fs::read_to_string(folder.file(&format!("{SERVER}/server.conf"))).unwrap_or_default();
    let before = configuration();

    folder.change(&format!("{SERVER}/facts.json"), "el8", "el9");
    let said = exits(&folder, 1, "reprovision web1.example.net --wait --reason test");
    assert!(said.contains("the server's facts have changed"), "{said}");
    let shown = exits(&folder, 1, "diff web1.example.net --exit-code");
    assert!(shown.contains("the server's facts have changed") && !shown.contains("stored facts"), "{shown}");
    assert_eq!(configuration(), before);

    folder.change(
        RULES,
        "enable_default: true",
        "enable_default: true\n    plugin.site.os: ${server.facts.os}",
    );
    folder.change(RULES, "el8", "el9");
    eventually_blocking_within(PATIENCE, "the renewal", || {
        configuration().contains("plugin.site.os=el9").then_some(())
    });
}

#[test]
fn facts_that_provisioning_cannot_see_are_ignored() {
    let commands = five_commands();
    let mut folder = Folder::new();
    folder.follow(&commands[0]);
    folder.change(RULES, "/etc/choria/facts.json", "/etc/choria/puppet.json:/etc/choria/facts.json");
    folder.run(&format!(r#"mkdir -p {SERVER}; echo '{{"os": "el8"}}' > {SERVER}/puppet.json"#));
    for command in &commands[1..4] {
        folder.follow(command);
    }
    folder.answer("host web1.example.net", |host| host["now"]["state"] == "serving");

    folder.change(RULES, "  - names:", "  - when: '${try(server.facts.os, \"\") == \"el8\"}'\n    names:");
    folder.answer("host web1.example.net", |host| host["rehearsal"]["reason"] == "would_defer");
    let shown = exits(&folder, 1, "diff web1.example.net --exit-code");
    assert!(shown.contains("`plugin.yaml`"), "{shown}");

    let said = exits(&folder, 1, "reprovision web1.example.net --wait --reason test");
    assert!(said.contains("deferred"), "{said}");
    assert!(folder.text(&format!("{SERVER}/server.conf")).contains("puppet.json"));
}

#[test]
fn facts_are_read_with_tokens() {
    upgraded_system_keeps_server_in_service("", "");
}

#[test]
fn facts_are_read_with_certificates() {
    upgraded_system_keeps_server_in_service("--certificates", "");
}

#[test]
fn facts_are_read_with_aaasvc() {
    upgraded_system_keeps_server_in_service("", "rpcauthprovider: aaasvc");
}
