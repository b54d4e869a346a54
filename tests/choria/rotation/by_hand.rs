//! The runbooks for what `rotate` doesn't replace, and its refusals.
use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::require;

use super::network::{Network, TOKENS};
use crate::first_server::five_commands;
use crate::support::folder::{Folder, block};

#[track_caller]
fn refuses(folder: &Folder, words: &str, why: &str) {
    let files = || folder.run("find . -type f -size +0 -exec cksum {} + | sort");
    let before = files();
    let output = folder.attempt(&format!("quartermaster rotate {words}"));

    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success() && said.contains(why), "{words}: {said}");
    assert_eq!(files(), before);
}

#[test]
fn refusals_change_nothing() {
    let folder = Folder::new();
    let init = &five_commands()[0];
    let runbook = "docs/rotation.md#without-rotate";
    refuses(&folder, "token", runbook);

    folder.run(&format!("{init} --certificates; mv offline safe"));
    for key in ["signer", "ca", "token"] {
        refuses(&folder, key, "offline/");
    }
    refuses(&folder, "rollback", "no rotation is in progress");
    refuses(&folder, "issuer", "docs/rotation.md#the-issuer");

    folder.run(&format!("{init} --dir vaulted --vault http://127.0.0.1:{}", free_port()));
    refuses(&folder, "signer --dir vaulted", runbook);
    refuses(&folder, "ca --dir vaulted", runbook);
    folder.run("quartermaster rotate token --dir vaulted");

    let image = "--jwt image/provisioning.jwt --jwt-cert provisioner/image.public";
    folder.run(&format!("{init} --dir joined --ca safe/ca.pem {image}"));
    refuses(&folder, "ca --dir joined", runbook);
    refuses(&folder, "token --dir joined", runbook);
    refuses(&folder, "signer --dir joined --ca vaulted/offline/ca.pem", "ca.pem");
    folder.run("quartermaster rotate signer --dir joined --ca safe/ca.pem");

    folder.run("mv safe offline; quartermaster rotate token --dry-run; quartermaster rotate ca");
    refuses(&folder, "token", "is in progress");
    refuses(&folder, "ca", "the TLS handshake failed");
    refuses(&folder, "continue --force", "--force=all");
    folder.change(".site/rotation.json", "\"format\": 1", "\"format\": 2");
    refuses(&folder, "continue --force", "a newer version");
}

#[test]
fn lost_root_key_is_rolled_back() {
    let folder = Folder::new();
    let next = "quartermaster rotate continue --force=all";
    folder.run(&format!("{} --certificates; cp -rp offline safe", five_commands()[0]));
    assert!(folder.run("quartermaster rotate ca").contains("Back up offline/"));

    folder.run("mv offline lost; cp -rp safe offline");
    refuses(&folder, "continue --force=all", "ca-new.key");
    folder.run(&format!("quartermaster rotate rollback; {next}; {next}; diff -r safe offline"));
    folder.run("cmp safe/ca.pem broker/ca.pem");
}

#[test]
fn logins_are_renewed_then_replaced() {
    let folder = Folder::new();
    let next = "quartermaster rotate continue --force=all";
    folder.run(&format!("{} --certificates; quartermaster rotate ca; {next}", five_commands()[0]));

    let said = folder.run("quartermaster init --renew");
    let (renewed, skipped) = said.split_once("Not renewed").unwrap();
    assert!(renewed.contains("broker.pem") && skipped.contains("signer.pem"), "{said}");

    let key = folder.text("client/control.key");
    let is_accepted = || folder.text("provisioner/operators.json").contains(key.trim());
    assert!(is_accepted());
    folder.run(next);
    assert!(!is_accepted());
}

#[test]
fn issuer() {
    let mut network = Network::start(TOKENS, &["web1", "web2"]);
    network.switch_off("web2");
    network.folder.replacements.push(("choria2.example.net", format!("localhost:{}", free_port())));
    network.folder.replacements.push(("../new", "new".to_owned()));

    network.folder.run(&block("rotation", "init --dir ../new"));
    network.wait_for_end("instance");
    for line in [block("rotation", "cp -rp"), block("rotation", "broker run")].concat().lines() {
        network.folder.follow(line);
    }

    let move_over = |network: &mut Network, server: &str| {
        let accept = format!(
            "quartermaster accept {server}.example.net --without-key --reason moved \
             --config new/provisioner/provisioner.yaml"
        );
        quartermaster_test_support::wait::eventually_blocking("the server is accepted", || {
            network.folder.attempt(&accept).status.success()
        });
        let lines = block("rotation", "scp ../new/")
            .replace("ssh web1 rm /etc/choria", "rm servers/web1.example.net");
        network.restart(server, lines.replace("web1", server).trim());
    };
    move_over(&mut network, "web1");
    network.boot("web2");
    network.answers("new/client", &["web1"]);
    network.answers("client", &["web2"]);
    assert!(network.rotate("status --dir ../new").contains("token   other"));

    network.folder.run("mkdir left; cp -rp servers/web2.example.net left");
    move_over(&mut network, "web2");
    network.switch_off("broker");
    network.answers("new/client", &["web1", "web2"]);
    assert!(!network.rotate("status --dir ../new").contains("token   other"));

    // A machine that is only pointed at the new broker.
    network.folder.run("sed -i 's|choria.example.net|choria2.example.net|' left/*/server.conf");
    network.restart("left", "boot left/web2.example.net");
    network.logs("left", "Authorization Violation");
}

#[test]
fn signer_in_vault() {
    require::programs(&["openssl"]);
    let mut folder = Folder::new();
    let address = format!("127.0.0.1:{}", free_port());
    folder.replacements.push(("https://vault.example.net:8200", format!("http://{address}")));
    std::os::unix::fs::symlink(require::fetched("vault"), folder.file("bin/vault")).unwrap();
    folder.start(&format!("vault server -dev -dev-listen-address={address}"));
    folder.logs("Root Token");
    folder.run(&block("certificates", "--vault"));

    let mut network = Network::in_folder(folder);
    network.restart_broker();
    network.restart_instance();
    network.serve(&["web1"]);

    network.folder.run(&format!("export VAULT_ADDR=http://{address}\n{}", block("rotation", "set-signed")));
    network.folder.run("cat offline/ca.pem >> signer.pem");
    assert!(network.is_signed_by("web1", "."));
}
