//! Follows the manual from an empty directory to two regions with real brokers and servers. Only the rules and the
//! inventory are edited.
use std::fs;

use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::manual::code_blocks;

use super::{Folder, RULES, fails, has};
use crate::first_server::five_commands;
use crate::slow::rotation::network::{CERTIFICATES, Network, TOKENS};
use crate::support::folder::{block, unchained};

const HOSTS: &str = "provisioner/hosts.csv";
const START_EAST: &str = "choria broker run --config networks/east/broker/broker.conf";

/// Saves a block of the manual, with this test's addresses.
fn save(folder: &Folder, file: &str, text: &str) {
    let text = folder.replacements.iter().fold(text.to_owned(), |text, (old, new)| text.replace(old, new));
    fs::write(folder.file(file), text).unwrap();
}

fn example(language: &str) -> String {
    let mut blocks = code_blocks("docs/networks.md").into_iter();
    blocks.find(|(info, _)| *info == format!("{language} regions")).unwrap().1
}

fn is_serving_in(network: &Network, server: &str, name: &str) {
    network.folder.answer(&format!("host {server}.example.net"), |host| {
        host["now"]["state"] == "serving" && host["now"]["network"] == name
    });
}

fn both_answer(network: &Network) {
    is_serving_in(network, "web1", "default");
    is_serving_in(network, "web2", "east");
    network.folder.obey("client/choria req rpcutil ping", &["web1"]);
    network.folder.obey("client/choria-east req rpcutil ping", &["web2"]);
}

fn add_east(kind: &str) -> Network {
    let mut folder = Folder::new();
    let east = format!("localhost:{}", free_port());
    folder.replacements.extend([("east.example.net:4222", east.clone()), ("east.example.net", east)]);
    folder.run("printf '#!/bin/sh\\nexit 1\\n' > bin/openssl && chmod +x bin/openssl");
    folder.run(&format!("{} {kind}", five_commands()[0]));
    let mut network = Network::in_folder(folder);
    network.restart_broker();

    network.folder.prints("networks", "site add network");
    network.restart("east", START_EAST);
    save(&network.folder, HOSTS, &example("csv"));
    save(&network.folder, RULES, &example("yaml"));
    network.restart_instance();

    network.serve(&["web1", "web2"]);
    both_answer(&network);
    has(&network.folder.run(&block("networks", "choria-east ping")), "web2.example.net");
    network
}

fn change_east_only(network: &mut Network) {
    let folder = &mut network.folder;
    let configuration =
        |folder: &Folder, server| folder.text(&format!("servers/{server}.example.net/server.conf"));
    let west = configuration(folder, "web1");

    folder.change(RULES, "configuration: {", "configuration: {registerinterval: 600, ");
    folder.answer("hosts --outdated --select network=east", |page| page["total"] == 1);
    has(&folder.run("quartermaster diff --select network=east"), "600");

    folder.replacements.extend([("row.site", "row.region".to_owned()), ("rome", "east".to_owned())]);
    folder.run(&block("changes", "--select row.site!=rome"));
    has(&configuration(folder, "web2"), "registerinterval=600\n");
    assert_eq!(configuration(folder, "web1"), west);
    both_answer(network);
}

/// web2 is switched off, so only the backup can tell its network.
fn restore(network: &mut Network) {
    network.folder.run(&block("backup", "quartermaster backup"));

    network.switch_off("web2");
    network.switch_off("instance");
    network.folder.run("rm -r provisioner/state");
    network.folder.replacements.push(("/var/lib/quartermaster", "provisioner/state".to_owned()));
    for line in block("backup", "tar -xzf state.tar.gz").lines() {
        match unchained(line) {
            "systemctl stop quartermaster" => {}
            "systemctl start quartermaster" => network.restart_instance(),
            command => drop(network.folder.run(command)),
        }
    }
    network.folder.answer("status", |status| status["ready"]["role"] == "paused");
    network.folder.answer("host web2.example.net", |host| host["now"]["network"] == "east");

    network.boot("web2");
    both_answer(network);
    network.folder.run(&block("backup", "--expiry-unknown"));
    both_answer(network);
}

/// Each phase waits for the broker of `east`, if that has new files.
fn rotate_ca(network: &mut Network, kind: &str) {
    network.rotate("ca");
    let phases: &[(bool, &str)] = match kind {
        TOKENS => &[(false, "switch"), (true, "retire"), (false, "end")],
        _ => &[(true, "reissue"), (false, "switch"), (true, "retire"), (true, "end")],
    };

    for (restarts_brokers, next) in phases {
        if *restarts_brokers {
            network.restart_broker();
            let east = &network.folder.replacements[1].1;
            let said = network.json("continue");
            let mut behind = said["behind"].as_array().unwrap().iter();
            let broker = behind.find(|member| member["name"] == **east).unwrap_or_else(|| panic!("{said:#}"));
            has(broker["why"].as_str().unwrap(), "copy its files from the site directory");
            network.restart("east", START_EAST);
        }
        network.reaches(next);
    }
    both_answer(network);
}

fn remove_east(network: &mut Network) {
    let remove = block("networks", "site remove network");
    network.switch_off("web2");
    has(&fails(&network.folder, &remove), "still has 1 server: web2.example.net");

    network.boot("web2");
    network.folder.obey("client/choria-east req rpcutil ping", &["web2"]);
    network.folder.change(HOSTS, "east", "west");
    network.folder.answer("hosts --outdated", |page| page["hosts"].to_string().contains("web2"));
    network.folder.run(&block("networks", "quartermaster reprovision").replace("web1", "web2"));
    is_serving_in(network, "web2", "default");

    has(&network.folder.run(&remove), "removed  networks/east/broker/broker.key");
    network.restart_instance();
    network.switch_off("east");
    network.answers("client", &["web1", "web2"]);
}

fn two_regions(kind: &str) {
    let mut network = add_east(kind);
    change_east_only(&mut network);
    rotate_ca(&mut network, kind);
    restore(&mut network);
    remove_east(&mut network);
}

#[test]
fn two_regions_with_tokens() {
    two_regions(TOKENS);
}

#[test]
fn two_regions_with_certificates() {
    two_regions(CERTIFICATES);
}
