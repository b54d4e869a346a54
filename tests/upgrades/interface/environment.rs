//! Environment variables. One counts if the help names it, if setting it has its effect, or if a provider gets it.

use std::process::Command;

use super::commands::note_help;
use super::configuration::active_configuration;
use super::facts::{Facts, Part};
use super::site::CommandFolder;

/// Variables that change what a command does.
fn read_by_commands(site: &CommandFolder) -> Vec<(&'static str, bool)> {
    let names = |line: &str, text: &str| {
        let output = site.run(line);
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).contains(text)
    };
    site.write(
        "credentials.cfg",
        &format!("{}plugin.nats.credentials = file\n", site.read("net/plain/choria.cfg")),
    );
    let check = "quartermaster check --config net/plain/provisioner.yaml --choria-config";
    site.write("puppet.yaml", "helper: $T/net/plain/helper.sh\n");
    site.write(
        "puppet.cfg",
        &format!(
            "plugin.choria.ssldir = $T/ssl\n{}",
            site.read("net/plain/choria.cfg").replace("= file", "= puppet")
        ),
    );
    let puppet = "quartermaster check --config puppet.yaml --choria-config puppet.cfg";
    site.stdout("quartermaster-mesh init");
    vec![
        (
            "MCOLLECTIVE_CERTNAME",
            names(&format!("MCOLLECTIVE_CERTNAME=from-variable {puppet}"), "from-variable.pem"),
        ),
        (
            "CHORIA_FED_COLLECTIVE",
            names(&format!("CHORIA_FED_COLLECTIVE=c {check} net/plain/choria.cfg"), "federation"),
        ),
        (
            "MCOLLECTIVE_NATS_CREDENTIALS",
            names(
                &format!("MCOLLECTIVE_NATS_CREDENTIALS=from-variable {check} credentials.cfg"),
                "from-variable",
            ),
        ),
    ]
}

/// Variables that replace settings of a running instance.
fn read_by_instance(site: &CommandFolder) -> Vec<(&'static str, bool)> {
    site.start_broker("-c net/nats-server.conf --user from-variable --pass s3cret");
    site.write("password", "s3cret");
    let choria = site.read("net/plain/choria.cfg")
        + "plugin.nats.user = file\nplugin.nats.pass = file\nplugin.choria.srv_domain = file.invalid\n";
    let variables = "MCOLLECTIVE_NATS_USERNAME=from-variable MCOLLECTIVE_NATS_PASSWORD=s3cret \
                     CHORIA_SRV_DOMAIN=variable.invalid";
    let config =
        active_configuration(site, variables, &choria, "--user from-variable --password-file password");
    vec![
        // With another login the instance would not have answered.
        ("MCOLLECTIVE_NATS_USERNAME", true),
        ("MCOLLECTIVE_NATS_PASSWORD", true),
        ("CHORIA_SRV_DOMAIN", config["choria_config"]["plugin.choria.srv_domain"] == "variable.invalid"),
    ]
}

/// The variable with which the test kit makes tests larger.
fn read_by_tests() -> Vec<(&'static str, bool)> {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--ignored", "--nocapture", "process_that_prints_its_size"]).env("QM_LONG", "1");
    let output = child.output().unwrap();

    vec![("QM_LONG", String::from_utf8_lossy(&output.stdout).contains("size: long"))]
}

#[test]
#[ignore = "child process"]
fn process_that_prints_its_size() {
    println!("size: {}", quartermaster_test_support::sized("short", "long"));
}

#[test]
fn variables_hold() {
    let (site, mut facts) = (CommandFolder::new(), Facts::of(Part::Environment));
    site.prepare("");
    for program in ["quartermaster", "quartermaster-mesh", "quartermaster-lab"] {
        note_help(&site, &mut facts, program);
    }
    for (variable, has_effect) in [read_by_commands(&site), read_by_instance(&site), read_by_tests()].concat()
    {
        if has_effect {
            facts.note("environment", variable);
        }
    }
    site.stdout("quartermaster steps apply p.yaml --record-dir $T");
    for variable in site.read("p.env").lines() {
        if ["X_PROVIDER_", "QUARTERMASTER_"].iter().any(|ours| variable.starts_with(ours)) {
            facts.note("environment", variable);
        }
    }
    facts.compare();
}
