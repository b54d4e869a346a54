//! Brokers in FIPS mode, and machines with other host keys than Ed25519.
use super::admission::{ADMISSION, AdmissionNetwork, CONFIG, Shows, in_both_networks};
use super::first_server::five_commands;
use super::rotation::network::Network;
use super::support::folder::Folder;
use super::support::{PATIENCE, eventually_blocking_within};

/// The host keys of web1.
const FOLDER: &str = "true/web1.example.net/host";

fn succeeds(network: &Network, line: &str) {
    eventually_blocking_within(PATIENCE, line, || {
        network.folder.attempt(line).status.success().then_some(())
    });
}

fn fips_broker(option: &str) {
    let commands = five_commands();
    let mut network = Network::in_folder(Folder::new());
    network.folder.run(&format!("{} {option}; quartermaster site add reader monitoring", commands[0]));
    // JetStream answers to the inboxes of the client library.
    network.folder.change(CONFIG, "strict: true", "strict: true\ncluster: {mode: shared, connection: fleet}");
    network.restart_broker();
    network.restart_instance();

    // First the mode changes under a running instance, and then new connections meet it.
    network.restart("broker", &format!("env GODEBUG=fips140=on {}", commands[1]));
    network.serve(&["web1"]);
    network.folder.run("quartermaster check --connect");
    for operator in ["client", "clients/monitoring"] {
        succeeds(&network, &format!("cd {operator}; quartermaster hosts | grep 'web1.*serving'"));
    }

    network.rotate("signer");
    network.reaches("end");
    assert!(network.is_signed_by("web1", "provisioner"));
    succeeds(&network, "quartermaster status");
}

/// Returns its fingerprint.
fn add_key(site: &AdmissionNetwork, folder: &str, kind: &str) -> String {
    let file = format!("{folder}/ssh_host_{kind}_key");
    let line = format!("mkdir -p {folder}; ssh-keygen -qt {kind} -N '' -f {file}; ssh-keygen -lf {file}");
    site.folder.run(&line).split(' ').nth(1).unwrap().to_owned()
}

fn added_host_key(option: &str) {
    let mut site = AdmissionNetwork::start(option, &ADMISSION.replace("invited", "anyone"));

    let bound = add_key(&site, FOLDER, "ecdsa");
    let web1 = site.boot("true", "web1", Shows::Attestation, None);
    assert_eq!(site.serves(&web1), bound);

    add_key(&site, FOLDER, "ed25519");
    site.order("quartermaster reprovision web1.example.net --reason test");
    eventually_blocking_within(PATIENCE, "the renewal", || (site.renewals() == 1).then_some(()));
    assert_eq!(site.serves(&web1), bound);

    // The added key doesn't hide a revoked one.
    site.order("quartermaster remove web1.example.net --revoke --reason stolen");
    site.folder.run(&format!("mkdir -p false/web2.example.net; cp -rp {FOLDER} false/web2.example.net"));
    let renamed = site.boot("false", "web2", Shows::Attestation, None);
    site.is_pending(&renamed, "host key is revoked");
}

#[test]
fn ecdsa_machine_is_singled_out() {
    let mut site = AdmissionNetwork::start("", ADMISSION);
    add_key(&site, "false/web1.example.net/host", "ecdsa");
    let impostor = site.boot("false", "web1", Shows::Attestation, None);
    site.is_pending(&impostor, "presented no invitation");

    let key = add_key(&site, FOLDER, "ecdsa");
    site.order(&format!("quartermaster accept web1.example.net --key {key} --reason test"));
    let web1 = site.boot("true", "web1", Shows::Attestation, None);
    assert_eq!(site.serves(&web1), key);
    assert_eq!(site.credential(&impostor), "");
}

#[test]
fn renamed_machine_keeps_its_key() {
    let mut site = AdmissionNetwork::start("--certificates", &ADMISSION.replace("invited", "anyone"));
    let renaming = "  configuration:\n    identity: db1.example.net\n";
    site.folder.change("provisioner/rules.yaml", "  configuration:\n", renaming);
    let key = add_key(&site, FOLDER, "ecdsa");
    site.order(&format!("quartermaster accept db1.example.net --key {key} --reason test"));

    add_key(&site, FOLDER, "ed25519");
    let web1 = site.boot("true", "web1", Shows::Attestation, None);
    eventually_blocking_within(PATIENCE, "its configuration", || site.is_configured(&web1).then_some(()));
    site.wait(&web1, |now| now["machine"]["key"] == key);
}

in_both_networks!(fips_broker, added_host_key);
