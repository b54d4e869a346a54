//! The commands and the daemon with CAs that OpenSSL makes.
use serde_json::json;

use super::{BELOW_ROOT, INIT, NEW_CA, ask_go, fails, outcome, says};
use crate::rotation::network::{CERTIFICATES, Network};
use crate::support::folder::Folder;

const ONLY_PROD: &str = "-addext 'nameConstraints=critical,permitted;DNS:prod.example.net'";
const ONLY_BROKERS: &str = "-addext extendedKeyUsage=serverAuth";

fn replace_signer(folder: &Folder, options: &str) {
    folder.run(&format!(
        "{NEW_CA} {BELOW_ROOT} -keyout signer.key -out signer.pem {options}; mv signer.* provisioner"
    ));
}

/// Lets OpenSSL sign with the site's signer, into `own.pem` and `own.key`.
fn sign_without_us(folder: &Folder, name: &str) {
    folder.run(&format!(
        "{NEW_CA} -subj /CN={name} -CA provisioner/signer.pem -CAkey provisioner/signer.key -keyout own.key -out own.pem \
           -addext basicConstraints=CA:false -addext subjectAltName=DNS:{name}
         cat provisioner/signer.pem >> own.pem"
    ));
}

fn go_accepts(folder: &Folder, chain: &str, roots: &str) -> bool {
    ask_go(folder, "chain", &json!([[folder.text(chain), folder.text(roots), "client"]]))[0]["value"] == true
}

#[test]
fn check_agrees_with_go() {
    let folder = Folder::new();
    folder.run(&format!("{INIT} --certificates"));

    for (options, words) in [
        ("", "No problems found"),
        ("-sha512 -addext 'nameConstraints=critical,permitted;DNS:.example.net'", "No problems found"),
        (ONLY_PROD, "only some of the names `*.example.net`"),
        ("-addext 'nameConstraints=excluded;DNS:example.net'", "none of the names"),
        (ONLY_BROKERS, "`CN=issuing` lacks the extended key usage clientAuth"),
        ("-sha1", "SHA-1"),
        ("-set_serial -5", "negative serial"),
        ("-addext keyUsage=digitalSignature", "keyCertSign"),
        ("-addext policyConstraints=requireExplicitPolicy:0", "policy constraints"),
        ("-addext 1.2.3=critical,DER:0500", "critical extension 1.2.3"),
    ] {
        replace_signer(&folder, options);
        sign_without_us(&folder, "web1.prod.example.net");

        let (is_passed, text) = outcome(&folder, "quartermaster check");
        assert_eq!(is_passed, go_accepts(&folder, "own.pem", "offline/ca.pem"), "{options}: {text}");
        assert!(text.contains(words), "{options}: {text}");
    }
}

#[test]
fn old_certificates_in_a_bundle_do_no_harm() {
    let folder = Folder::new();
    folder.run(&format!("{INIT} --certificates"));
    replace_signer(&folder, "");
    folder.run(
        "openssl x509 -in offline/ca.pem -signkey offline/ca.key -days 1 -out earlier.pem
         cat earlier.pem offline/ca.pem | tee provisioner/ca.pem >> provisioner/signer.pem",
    );
    says(&folder, "quartermaster check", "No problems found");
}

#[test]
fn constrained_signer_locks_nobody_out() {
    let mut network = Network::start(CERTIFICATES, &["web1.lab"]);
    replace_signer(
        &network.folder,
        &format!("{ONLY_PROD} -subj /DC=net/DC=example/OU=IT/OU=Servers/CN=issuing"),
    );
    for (name, is_accepted) in [("a.prod.example.net", true), ("a.lab.example.net", false)] {
        sign_without_us(&network.folder, name);
        assert_eq!(network.handshake("offline/ca.pem own.pem own.key").contains("accepted"), is_accepted);
        assert_eq!(
            outcome(&network.folder, &format!("quartermaster helper test --identity {name}")).0,
            is_accepted
        );
    }

    network.serve(&["web2.prod"]);
    says(&network.folder, "quartermaster diff web1.lab.example.net --json", "name_refused");
    says(&network.folder, "quartermaster diff web2.prod.example.net", "up to date");

    network.deliver("web3.lab");
    network.boot("web3.lab");
    network.logs("instance", "name constraints that do not allow web3.lab.example.net");
    assert!(!network.folder.file("servers/web3.lab.example.net/server.conf").exists());
    assert!(!network.folder.text("provisioner/state/issued-certificates.jsonl").contains("web3"));

    replace_signer(&network.folder, ONLY_BROKERS);
    says(&network.folder, "quartermaster diff web2.prod.example.net --json", "cannot_sign");
}

#[test]
fn init_joins_usable_cas_only() {
    let folder = Folder::new();
    let init = format!("{INIT} --ca ca.pem --dir site");
    let make_ca = |options: &str| {
        folder.run(&format!("rm -rf site; {NEW_CA} -subj /CN=ca -keyout ca.key -out ca.pem {options}"))
    };
    let permits = |first: &str, second: &str| {
        format!("-addext 'nameConstraints=permitted;DNS:{first},permitted;DNS:{second}'")
    };

    for (options, words) in [
        ("-subj /DC=net/DC=example/CN=ca", "Created"),
        ("-multivalue-rdn -subj /O=Zürich/OU=IT+OU=Servers/OU=PKI/CN=ca", "Created"),
        (&permits("prod.example.net", "mcollective"), "do not allow every name that matches *.example.net"),
    ] {
        make_ca(options);
        says(&folder, &init, words);
        assert!(go_accepts(&folder, "site/provisioner/provisioner.pem", "ca.pem"), "{options}");
        folder.run("openssl verify -CAfile ca.pem site/provisioner/signer.pem");
    }

    for (options, words) in [
        (ONLY_BROKERS, "clientAuth"),
        (ONLY_PROD, "do not allow quartermaster.mcollective"),
        (&permits("example.org", "mcollective"), "none of the names"),
    ] {
        make_ca(options);
        fails(&folder, &init, words);
        assert!(!folder.file("site/provisioner").exists());
    }
}

#[test]
fn later_certificates_are_verified() {
    let folder = Folder::new();
    folder.run(&format!(
        "{NEW_CA} -subj /CN=ca -keyout ca.key -out ca.pem \
           -addext 'nameConstraints=excluded;DNS:second.mcollective'
         {INIT} --ca ca.pem
         quartermaster init --renew --ca ca.pem"
    ));
    fails(&folder, "quartermaster site add admin second --ca ca.pem", "do not allow second.mcollective");

    folder.run(&format!("openssl req -x509 -key ca.key -subj /CN=ca {ONLY_BROKERS} -out provisioner/ca.pem"));
    fails(&folder, "quartermaster init --renew --ca ca.pem", "clientAuth");
}
