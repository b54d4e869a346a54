//! The admin's `client/choria`, and what the manual tells an operator to do with Choria.
use std::time::Duration;

use quartermaster_test_support::manual::code_blocks;

use super::first_server::five_commands;
use super::support::choria;
use super::support::folder::Folder;

const CONFIG: &str = "provisioner/provisioner.yaml";

#[test]
fn script_works_with_both_versions() {
    for (version, option) in [(choria::NEW, "--certificates"), (choria::OLD, "")] {
        let (mut folder, commands) = (Folder::new(), five_commands());
        folder.run(&format!("ln -sf '{}' bin/choria", choria::program(version).display()));
        folder.follow(&format!("{} {option}", commands[0]));
        folder.change(
            "provisioner/rules.yaml",
            "  configuration:\n",
            "  configuration:\n    collectives: [choria, mcollective, rome]\n",
        );

        assert!(folder.run("client/choria jwt view image/provisioning.jwt").contains("Provisioning Token"));
        assert!(folder.run("client/choria --version").contains(version));
        assert!(folder.run("client/choria buildinfo").contains(version));

        commands[1..].iter().for_each(|line| folder.follow(line));
        for target in ["", "-T rome", "-Trome", "--target=rome"] {
            folder.obey(&format!("client/choria req rpcutil ping {target}"), &["web1"]);
        }
        assert!(!folder.attempt("client/choria req rpcutil ping -T paris").status.success());
    }
}

#[test]
fn admin_creates_the_stores_of_a_cluster() {
    let (mut folder, commands) = (Folder::new(), five_commands());
    for line in &commands {
        folder.follow(line);
    }
    let blocks = code_blocks("docs/clusters.md");
    let (_, lines) = blocks.iter().find(|(_, text)| text.contains("choria governor add")).unwrap();

    for line in lines.lines() {
        // This network has one broker.
        folder.run(&format!("client/{}", line.replace(" 3 ", " 1 ")));
    }

    folder.run("client/choria broker account info");
    assert!(folder.run("client/choria governor list").contains("quartermaster"));
    assert!(folder.run("client/choria kv status QUARTERMASTER_FLEET").contains("QUARTERMASTER_FLEET"));
}

#[test]
fn stranded_servers_return_by_the_runbook() {
    let (_, runbook) =
        include_str!("../../docs/troubleshooting.md").split_once("### QuartermasterServersStranded").unwrap();
    let (runbook, _) = runbook.split_once("restart Choria").unwrap();
    let setting = runbook.split('`').find(|code| code.starts_with("plugin.")).unwrap();

    let (mut folder, commands) = (Folder::new(), five_commands());
    folder.follow(&commands[0]);
    folder.install("web2", choria::OLD);
    folder.change(CONFIG, "validity: 90d", "validity: 1m");
    folder.change(CONFIG, "enabled: true, put_back: true, put_back_within: 90s", "enabled: false");
    let all_serve = |folder: &mut Folder| {
        for line in [&commands[2], &commands[3], &commands[3].replace("web1", "web2")] {
            folder.follow(line);
        }
        folder.obey("client/choria req rpcutil ping", &["web1", "web2"]);
    };
    folder.follow(&commands[1]);
    all_serve(&mut folder);

    folder.processes.truncate(1);
    std::thread::sleep(Duration::from_mins(1));
    folder.change(CONFIG, "validity: 1m", "validity: 90d");
    folder.run(&format!("echo '{setting}' | tee -a servers/*/server.conf"));

    all_serve(&mut folder);
}
