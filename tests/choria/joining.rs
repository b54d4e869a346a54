//! Lets `init` join networks that Choria's own code has made, and checks the mistakes that lock servers out of them.
use super::support::folder::Folder;
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;

const WEB: &str = "web1.example.net";

fn joins(kind: Kind, options: &str) {
    let (mut network, mut folder) = (Network::prepare(lab(), kind, &[WEB]), Folder::new());
    folder.replacements = vec![("OLD", network.path().display().to_string())];
    folder.run(&format!(
        "echo provSecret > password
         quartermaster init --broker localhost:{} --names '*.example.net' --password-file password \
           --jwt OLD/servers/{WEB}/provisioning.jwt {options}",
        network.port()
    ));
    assert!(!folder.file("offline").exists() && !folder.file("image/provisioning.jwt").exists());
    network.start_server(WEB);
    folder.start("quartermaster run");
    network.tap().startup(WEB, "server", 1);
    folder.follow("quartermaster hosts");
}

#[test]
fn init_joins_an_issuer() {
    joins(Kind::Issuer, "--issuer OLD/issuer.seed --broker-ca OLD/cert.pem");
}

#[test]
fn init_joins_a_ca() {
    joins(Kind::X509, "--ca OLD/ca.pem --jwt-cert OLD/jwt-signer.pem");
}

fn check(network: &Network, change: impl FnOnce(String) -> String) -> (bool, String) {
    Provisioner::configure(network, "checked.yaml", change);
    std::os::unix::fs::symlink("/bin/true", network.file("helper")).ok();
    let dir = network.path().display();
    let run = Folder::new().attempt(&format!(
        "quartermaster check --config {dir}/checked.yaml --choria-config {dir}/choria.cfg"
    ));
    (run.status.success(), String::from_utf8(run.stdout).unwrap())
}

#[test]
fn check_finds_a_signing_key_without_its_token() {
    let network = Network::prepare(lab(), Kind::Issuer, &[WEB]);
    let (is_good, text) = check(&network, |yaml| yaml);
    assert!(
        is_good
            && text.contains("warning: `fleet`: this section is not set")
            && !text.contains("ok: canary rollout"),
        "{text}"
    );
    let without = |yaml: String| yaml.replace("jwt_signing_token", "#");
    let (is_good, text) = check(&network, without);
    assert!(!is_good && text.contains("the signing key is not the issuer's key"), "{text}");
    let (is_good, text) = check(&network, |yaml| without(yaml).replace("signer.seed", "issuer.seed"));
    assert!(is_good, "{text}");
}
