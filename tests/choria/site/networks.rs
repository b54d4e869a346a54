//! What `site add network` and later changes do to the files of a site.
use quartermaster_test_support::samples;

use super::{CONFIG, Folder, has, lacks, refuses, snapshot};

const INIT: &str = "quartermaster init --broker a.example.net --names '*.example.net'";
const EAST: &str = "networks/east/broker";

fn with_east(options: &str) -> Folder {
    let folder = Folder::new();
    folder.run(&format!("{INIT} {options} && quartermaster site add network east --broker e1"));
    folder
}

fn setting(folder: &Folder, file: &str, key: &str) -> String {
    let text = folder.text(file);
    let line = text.lines().find(|line| line.contains(key)).unwrap_or_else(|| panic!("{key} in {text}"));
    line.split_once(" = ").unwrap().1.to_owned()
}

#[test]
fn brokers_get_no_secret_of_the_first_network() {
    for options in ["", "--certificates", "--service"] {
        let folder = with_east(options);
        let files = folder.run(&format!("ls {EAST}; cat {EAST}/*"));

        for key in ["provisioning.client_password", "system.password"] {
            lacks(&files, &setting(&folder, "broker/broker.conf", key));
        }
        lacks(&files, "network.provisioning");
        lacks(&files, "image.public");
        assert_eq!(setting(&folder, &format!("{EAST}/broker.conf"), "system.password").len(), 48);
        folder.run(&format!("openssl verify -CAfile offline/ca.pem -verify_hostname e1 {EAST}/broker.pem"));

        lacks(&folder.run("cat provisioner/choria.cfg client/client.conf broker/broker.conf"), "e1:");
        assert_eq!(setting(&folder, "client/client-east.conf", "middleware_hosts"), "nats://e1:4222");

        let before = snapshot(&folder);
        has(&folder.run("quartermaster site add network east --broker e1"), "All files match");
        assert_eq!(snapshot(&folder), before);
    }
}

#[test]
fn credentials_are_shown_and_renewed() {
    let folder = with_east("--validity 10d");
    let outlasts_a_year = format!("openssl x509 -checkend 31536000 -in {EAST}/broker.pem");
    assert!(!folder.attempt(&outlasts_a_year).status.success());

    for command in ["site show", "init --renew"] {
        let output = folder.run(&format!("quartermaster {command}"));
        has(&output, &format!("{EAST}/broker.jwt"));
        has(&output, &format!("{EAST}/broker.pem"));
    }
    folder.run(&outlasts_a_year);

    folder.change(CONFIG, "nats://e1:4222", "nats://elsewhere:4222");
    has(&folder.run("quartermaster site show"), "`networks` is {east: \"nats://elsewhere:4222\"}");
}

#[test]
fn network_grows_without_touching_the_others() {
    let folder = with_east("--service");
    folder.run(&format!(
        "echo '# ours' >> {EAST}/broker.conf; quartermaster site add network west --broker w1"
    ));
    let others = "cksum broker/* networks/west/broker/* image/* provisioner/choria.cfg";
    let (before, key) = (folder.run(others), folder.text(&format!("{EAST}/broker.key")));

    let report = folder.run("quartermaster site add network east --broker e2 e3");
    has(&report, "Stop e1:4222, but leave");
    has(&report, "port 5222");
    folder.run("quartermaster site rename broker e1 first");

    assert_eq!(folder.run(others), before);
    assert_eq!(folder.text(&format!("{EAST}/first/broker.key")), key);
    let conf = format!("{EAST}/first/broker.conf");
    has(&folder.text(&conf), "# ours");
    assert_eq!(setting(&folder, &conf, "stream.store"), "/var/lib/choria/broker-2");
    assert_eq!(setting(&folder, &conf, "network.peers"), "nats://first:5222,nats://e2:5222,nats://e3:5222");
    has(&folder.text(CONFIG), "\"nats://first:4222,nats://e2:4222,nats://e3:4222,nats://e1:4222\"");
}

#[test]
fn networks_declared_by_hand_stay() {
    let folder = Folder::new();
    folder.run(INIT);
    let declared = "\n  networks:\n    shop: {server: 'nats://s1:4222', monitored: false}  # theirs\n";
    folder.change(CONFIG, "collectives: [choria]\n", &format!("collectives: [choria]{declared}"));

    refuses(&folder, "add network east --broker s1", "`fleet.networks.shop`");
    refuses(&folder, "remove network shop", "provisioner.yaml");
    folder.run("quartermaster site add network east --broker e1");
    has(&folder.run("quartermaster check"), "No problems found");
    has(&folder.text(CONFIG), "nats://e1:4222");

    has(&folder.run("quartermaster site remove network east --force"), "Stop the broker e1:4222");
    has(&folder.run("quartermaster check"), "No problems found");
    has(&folder.text(CONFIG), "monitored: false}  # theirs");
    lacks(&folder.run("ls -R . | grep -v '^bin'; cat site.yaml provisioner/provisioner.yaml"), "east");
}

#[test]
fn wrong_networks_write_nothing() {
    let folder = with_east("--service");
    for (arguments, words) in [
        ("add network west", "--broker"),
        ("add network west north --broker w1", "one network at a time"),
        ("add network default --broker w1", "choose another name"),
        ("add network ../x --broker w1", "lower-case letters"),
        ("add network west --broker w1 w2", "one broker or three"),
        ("add network west --broker e1", "is in two networks"),
        ("add network west --broker a.example.net", "is in two networks"),
        ("add network west --broker a.example.net:4333", "broker_folder=here"),
        ("add network west --broker joe:secret@w1", "without user and password"),
        ("add admin joe --broker w1", "only applies to `site add network`"),
        ("remove broker e1", "at least one"),
        ("remove network default", "can't be removed"),
        ("rename network east north", "can't be renamed"),
        ("set networks=e1", "NAME=BROKER"),
        ("set networks=north=e1", "is a broker of the network east"),
        ("set networks=east=e2", "only know e1:4222"),
        ("set networks=east=e1,east=e2", "listed twice"),
    ] {
        refuses(&folder, arguments, words);
    }
}

#[test]
fn network_stays_if_no_instance_answers() {
    let folder = Folder::new();
    folder.run("quartermaster init --broker choria.example.net --names '*.example.net'");
    folder.run("quartermaster site add network east --broker e1");

    refuses(&folder, "remove network east", "unknown whether servers are in the network east");
    folder.run("sed -i '/^networks:/d' site.yaml");
    refuses(&folder, "apply", "unknown whether servers are in the network east");
}

#[test]
fn joined_site_needs_a_ca_for_its_networks() {
    let folder = Folder::new();
    folder
        .run(&format!("{INIT} --certificates --dir first && {INIT} --ca first/offline/ca.pem --dir joined"));
    folder
        .run("quartermaster site add network east --broker e1 e2 e3 --dir joined --ca first/offline/ca.pem");
    has(&folder.text("joined/networks/east/broker/e2/broker.conf"), "nats://e3:5222");
    assert!(!folder.file("joined/broker/broker.conf").exists());

    let issuer = "--issuer second/offline/issuer.seed";
    folder.run(&format!("{INIT} --dir second && {INIT} {issuer} --broker-ca second/offline/ca.pem"));
    refuses(&folder, &format!("add network east --broker e1 {issuer}"), "use --ca");
    folder
        .run(&format!("quartermaster site add network east --broker e1 {issuer} --ca second/offline/ca.pem"));
    folder.run(&format!("openssl verify -CAfile provisioner/ca.pem {EAST}/broker.pem"));
}

#[test]
fn stored_site_keeps_its_networks() {
    let (folder, sample) = (Folder::new(), samples::unpack("next", "regions"));
    folder.run(&format!("cp -a '{}'/regions/. .", sample.path().display()));
    let brokers = "cat networks/east/broker/*/broker.conf";
    let before = folder.run(brokers);
    has(&before, "store = /var/lib/choria/broker-2\n");

    folder.run("rm networks/east/broker/e2/broker.conf");
    folder.run("quartermaster site apply --missing networks/east/broker/e2/broker.conf");
    assert_eq!(folder.run(brokers), before);
}
