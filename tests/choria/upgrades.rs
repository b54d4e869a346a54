//! Tests a server that is upgraded because the helper asks for another version.
use std::os::unix::fs::symlink;

use serde_json::json;

use super::endings::settings;
use super::first_server::five_commands;
use super::support::choria;
use super::support::folder::{Folder, block};
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;
use super::support::repository::{Repository, VERSION};
use super::support::site::Site;

#[test]
fn a_server_is_upgraded_first_and_configured_when_it_is_back_with_the_new_version() {
    let lab = lab();
    let name = "web1.example.net";
    let mut network = Network::prepare(lab, Kind::Plain, &[name]);
    let repository = Repository::open();
    let site = Site::open(network.path());
    // The old version gets no configuration.
    let (old, new) =
        (json!({"upgrade": VERSION}), json!({"upgrade": VERSION, "configuration": settings(&network, name)}));
    site.answer_by_script(
        name,
        &format!("if grep -qF '{VERSION}' \"$1\"; then echo '{new}'; else echo '{old}'; fi\n"),
    );
    let server = network.server(name);
    let program = server.folder().join("choria");
    std::fs::copy(choria::without_tls(choria::OLD), &program).unwrap();
    symlink(choria::without_tls(VERSION), server.path("next-choria")).unwrap();
    network.start_server_from(name, &program);
    Provisioner::configure(&network, "upgrades.yaml", |yaml| {
        format!("{yaml}  upgrades: true\nupgrades_repository: {}\n", repository.url())
    });
    let mut provisioner = Provisioner::start_with(&network, "upgrades.yaml");

    let back = network.tap().startup(name, "provision_mode_server", 2);
    assert!(back.data.contains(VERSION), "the version it came back with: {}", back.data);
    let update = network.tap().request(name, "release_update", 1).json();
    assert_eq!(
        update["data"],
        json!({"repository": repository.url(), "token": "s3cret", "version": VERSION})
    );

    let full = network.tap().startup(name, "server", 1);
    assert!(full.data.contains(VERSION), "the version it serves with: {}", full.data);
    assert_eq!(network.tap().requests(name, "release_update").len(), 1, "times it was upgraded");
    assert_eq!(network.tap().requests(name, "configure").len(), 1, "times it was configured");
    assert_eq!(site.received(name).len(), 2, "calls of the helper, one a cycle");
    provisioner.shows(r#"choria_provisioner_provisioned{site="lab"}"#, 1.0);
    provisioner.stop();
}

#[test]
fn site_of_init_allows_upgrades_on_request() {
    let (mut folder, commands) = (Folder::new(), five_commands());
    let repository = Repository::open();
    folder.follow(&commands[0]);
    let settings = format!(
        "retry: {{first: 2s, cap: 2s}}\nupgrades_repository: {}\nfeatures: {{upgrades: true, ",
        repository.url()
    );
    folder.change("provisioner/provisioner.yaml", "features: {", &settings);
    folder.run(&format!("echo '    upgrade: {VERSION}' >> provisioner/rules.yaml"));

    let test = "quartermaster helper test --sample --identity web1.example.net";
    let cause = "the server's provisioning.jwt does not allow upgrades";
    assert!(folder.run(&format!("! {test}")).contains(cause));
    folder.install("web1", choria::OLD);
    commands[1..4].iter().for_each(|line| folder.follow(line));
    folder.answer("host web1.example.net", |host| host.to_string().contains(cause));

    assert!(folder.run(&block("helpers", "upgrades=true")).contains("This change weakens security"));
    assert!(folder.run(test).contains("release_update"));
    drop(folder.processes.pop());
    symlink(choria::program(VERSION), folder.file("servers/web1.example.net/next-choria")).unwrap();
    commands[3..].iter().for_each(|line| folder.follow(line));
    folder.obey(
        &format!(r#"client/choria req rpcutil inventory --filter-replies 'data("version") == "{VERSION}"'"#),
        &["web1"],
    );

    folder.run("quartermaster site set upgrades=false");
    assert!(folder.run("choria jwt view image/provisioning.jwt").contains("Upgrades: false"));
}
