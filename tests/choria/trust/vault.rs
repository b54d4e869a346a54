//! Token, role, CA and setup.sh with `vault server -dev`.
use std::io::{Read as _, Write as _};

use quartermaster_common::clock;
use quartermaster_proto::choria::certificate::expiry_dates;
use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::{BELOW_ROOT, CONFIG, INIT, NEW_CA, ask_go, fails, outcome, says};
use crate::rotation::network::Network;
use crate::support::folder::Folder;
use crate::support::{PATIENCE, eventually_blocking_within};

const CHECK: &str = "quartermaster check --connect";
const ROLE: &str = "choria-pki/roles/server";
const SIGN_ONLY: &str =
    r#"echo 'path "choria-pki/sign/server" { capabilities = ["update"] }' | vault policy write choria-pki -"#;

/// A running Vault, and a site whose setup.sh has not run yet.
fn new_site() -> Folder {
    let mut folder = Folder::new();
    let address = format!("127.0.0.1:{}", free_port());
    let program =
        format!("#!/bin/sh\nVAULT_ADDR=http://{address} exec '{}' \"$@\"\n", require::fetched("vault"));
    std::fs::write(folder.file("bin/vault"), program).unwrap();

    folder.run(&format!("chmod +x bin/vault; {INIT} --vault http://{address}"));
    folder.start(&format!("vault server -dev -dev-listen-address={address}"));
    folder.logs("Root Token");
    folder
}

pub fn with_broker() -> Network {
    let mut network = Network::in_folder(new_site());
    network.restart_broker();
    network.folder.run("vault/setup.sh");
    eventually_blocking_within(PATIENCE, "the broker", || outcome(&network.folder, CHECK).0.then_some(()));
    network
}

/// Replaces the policy with one that only allows signing, with these further terms.
pub fn limit_signing(folder: &Folder, terms: &str) {
    folder.run(&SIGN_ONLY.replace("] }", &format!("] {terms} }}")));
}

fn replace_token(folder: &Folder, options: &str) {
    folder.run(&format!(
        "umask 077; vault token create -orphan -policy=choria-pki -field=token {options} > new; mv new provisioner/vault.token"
    ));
}

/// Lets the role sign with a new CA, which is not the default of its mount.
fn replace_issuer(folder: &Folder, options: &str) {
    folder.run(&format!(
        "{NEW_CA} {BELOW_ROOT} -keyout new.key -out new.pem {options}; cat new.key new.pem > bundle"
    ));
    let imported =
        folder.attempt("vault write -format=json choria-pki/issuers/import/bundle pem_bundle=@bundle");
    let imported: Value = serde_json::from_slice(&imported.stdout).unwrap();
    let issuer = &imported["data"]["imported_issuers"][0];
    folder.run(&format!("vault patch {ROLE} issuer_ref={issuer} not_before_duration=1s"));
}

fn status_has(folder: &Folder, words: &str, expected: bool) {
    folder.answer("status", |status| status.to_string().contains(words) == expected);
}

#[test]
fn setup_keeps_to_its_own_mount() {
    let folder = new_site();
    folder.run("vault write sys/auth/token/tune default_lease_ttl=1h max_lease_ttl=24h");
    let others = "vault read sys/auth/token/tune; vault auth list; vault policy read default";
    let before = folder.run(others);

    folder.run("vault secrets enable -path=choria-pki pki");
    fails(&folder, "vault/setup.sh", "already in use");
    fails(&folder, &format!("vault read {ROLE}"), "No value");
    folder.run("vault secrets disable choria-pki");

    let failing = "#!/bin/sh\ncase \"$*\" in *\"$STEP\"*) exit 2 ;; esac\nexec vault \"$@\"\n";
    std::fs::write(folder.file("bin/failing"), failing).unwrap();
    folder.run("chmod +x bin/failing");
    for step in
        ["secrets list", "secrets enable", "config/ca", "roles/server", "policy write", "token create"]
    {
        fails(&folder, &format!("STEP='{step}' VAULT=failing vault/setup.sh"), "setup.sh failed");
        assert!(folder.file("vault/bundle.pem").exists() && !folder.file("provisioner/vault.token").exists());
    }

    let tokens = [(); 2].map(|()| folder.run("vault/setup.sh >log 2>&1; cat provisioner/vault.token"));
    assert_ne!(tokens[0], tokens[1]);
    assert_eq!(folder.run(others), before);
}

#[test]
#[ignore = "long: many roles"]
fn roles_are_judged_as_vault_does() {
    let network = with_broker();
    let folder = &network.folder;
    folder.run("openssl req -new -newkey rsa:2048 -nodes -subj /CN=web1.example.net -keyout key -out csr");
    let mut wrong = Vec::new();
    let usual = json!({"allowed_domains": "example.net", "allow_subdomains": true, "server_flag": false});

    for (changes, words) in [
        (json!({}), "No problems found"),
        (json!({"key_type": "any"}), "No problems found"),
        (json!({"client_flag": false, "ext_key_usage": "clientauth"}), "No problems found"),
        (json!({"allowed_domains": "", "allow_any_name": true}), "No problems found"),
        (
            json!({"allowed_domains": "web*.example.net", "allow_glob_domains": true}),
            "only some of the names",
        ),
        (json!({"key_bits": 4096}), "4096-bit key"),
        (json!({"key_type": "ec"}), "status 400"),
        (json!({"server_flag": true}), "could use it to impersonate a broker"),
        (json!({"ext_key_usage": "ServerAuth"}), "could use it to impersonate a broker"),
        (json!({"client_flag": false}), "the certificate from Vault cannot be used"),
        (json!({"allowed_domains": "example.org"}), "not allowed by this role"),
        (json!({"allowed_domains": "*.example.net"}), "not allowed by this role"),
        (json!({"allow_subdomains": false, "allow_bare_domains": true}), "not allowed by this role"),
        (json!({"cn_validations": "email"}), "not allowed by this role"),
        (json!({"not_after": clock::rfc3339(clock::now().seconds() + 86_400)}), "not_after"),
        (json!({"issuer_ref": "gone"}), "gone"),
    ] {
        let mut role = usual.as_object().unwrap().clone();
        role.extend(changes.as_object().unwrap().clone());
        folder.run(&format!("echo '{}' | vault write {ROLE} -", json!(role)));

        let sign = "vault write -field=certificate choria-pki/sign/server csr=@csr common_name=web1.example.net ttl=1h";
        let is_usable = outcome(folder, &format!("{sign} > leaf")).0 && {
            let leaf = folder.text("leaf");
            let uses = ask_go(folder, "chain", &json!([[leaf, leaf, "client"], [leaf, leaf, "broker"]]));
            uses[0]["value"] == true && uses[1]["error"].is_string()
        };
        let (is_passed, text) = outcome(folder, CHECK);
        if is_passed != is_usable || !text.contains(words) {
            wrong.push(format!("{changes}, usable: {is_usable}: {text}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn policies_are_judged_by_vault() {
    let mut network = with_broker();
    network.restart_instance();
    network.serve(&["web1"]);
    let allow = |limits: &str| limit_signing(&network.folder, limits);

    // A request without these parameters is refused, but a real one has them.
    allow(r#"required_parameters = ["csr", "common_name"]"#);
    says(&network.folder, CHECK, "ok: trial certificate from Vault");
    network.folder.run("quartermaster reprovision web1.example.net --wait --reason test");

    assert!(!outcome(&network.folder, CHECK).1.contains("rollback cannot work"));
    allow(r#"allowed_parameters = { common_name = [], csr = [], ttl = ["7776000s"] }"#);
    says(&network.folder, CHECK, "renewal rollback cannot work");

    allow(r#"denied_parameters = { "csr" = [] }"#);
    fails(&network.folder, CHECK, "a trial certificate has failed");
}

#[test]
fn trials_are_few_and_tidied() {
    let mut network = with_broker();
    let read =
        |folder: &Folder, command| serde_json::from_slice::<Value>(&folder.attempt(command).stdout).unwrap();
    let tidy = read(&network.folder, "vault read -format=json choria-pki/config/auto-tidy");
    assert!(tidy["data"]["enabled"] == true && tidy["data"]["tidy_cert_store"] == true, "{tidy}");

    // The instance begins with one trial.
    let stored =
        |folder: &Folder| read(folder, "vault list -format=json choria-pki/certs").as_array().unwrap().len();
    let before = stored(&network.folder);
    network.restart_instance();
    eventually_blocking_within(PATIENCE, "a trial", || (stored(&network.folder) > before).then_some(()));

    network.serve(&["web1", "web2"]);
    network.folder.run("quartermaster diff --exit-code");
    assert_eq!(stored(&network.folder), before + 3);
}

#[test]
fn redirect_of_a_standby_is_explained() {
    let network = with_broker();
    let standby = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = standby.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut client in standby.incoming().flatten() {
            drop(client.read(&mut [0; 4096]));
            drop(client.write_all(b"HTTP/1.0 307 Temporary Redirect\r\nLocation: /active\r\n\r\n"));
        }
    });

    network.folder.run(&format!("sed -i -E '/vault/s|http://[0-9.:]+|http://{address}|' {CONFIG}"));
    fails(&network.folder, CHECK, "as a standby node does");
}

#[test]
fn check_names_what_it_cannot_see() {
    let network = with_broker();
    let folder = &network.folder;
    folder.run(SIGN_ONLY);
    says(folder, CHECK, "ok: trial certificate from Vault");
    says(folder, CHECK, "ok: CA in Vault");

    for (options, words) in [
        ("-period=1h", "ok: token for Vault, renewed"),
        ("-ttl=1h", "does not appear to be periodic"),
        ("-ttl=1h -renewable=false", "renewal cannot extend"),
        ("-period=1h -explicit-max-ttl=48h", "renewal cannot extend"),
        ("-period=1h -no-default-policy", "expiry was not checked"),
    ] {
        replace_token(folder, options);
        says(folder, CHECK, words);
    }
}

#[test]
fn timer_renews_and_reports() {
    let mut network = with_broker();
    replace_token(&network.folder, "-ttl=2h -explicit-max-ttl=2h");
    network.restart_instance();
    let folder = &network.folder;
    status_has(folder, "`certificates.vault.token_file` expires in", true);

    // No server asks for anything. Vault's own dates show the renewals.
    replace_token(folder, "-period=45s");
    status_has(folder, "certificates.vault.token_file", false);
    let renewed_at = || {
        let found =
            folder.run(r#"sleep 2; vault token lookup -format=json "$(cat provisioner/vault.token)""#);
        serde_json::from_str::<Value>(&found).unwrap()["data"]["last_renewal_time"].as_i64().unwrap()
    };
    let first = renewed_at();
    eventually_blocking_within(PATIENCE, "another renewal", || (renewed_at() > first).then_some(()));

    replace_token(folder, "-period=1h");
    folder.run("vault operator seal");
    status_has(folder, "Vault is sealed", true);
    fails(folder, CHECK, "sealed");
    folder.run(r#"vault operator unseal "$(sed -n 's/^Unseal Key: //p' 0.log)""#);
    status_has(folder, "no certificate can be issued", false);
}

#[test]
fn certificates_end_with_their_ca() {
    let mut network = with_broker();
    replace_issuer(&network.folder, "-days 20");
    says(&network.folder, CHECK, "the CA in Vault expires in");
    assert!(network.folder.text(CONFIG).contains("validity: 90d"));
    network.restart_instance();
    status_has(&network.folder, "the CA in Vault expires in", true);
    network.serve(&["web1"]);

    // Now it is unknown which of the two CAs signs.
    network.folder.run(SIGN_ONLY);
    says(&network.folder, CHECK, "the CA was not checked");
    network.restart_instance();
    network.serve(&["web2"]);

    for server in ["web1", "web2"] {
        let chain = network.folder.text(&format!("servers/{server}.example.net/ssl/certificate.pem"));
        let ends: Vec<_> = expiry_dates(&chain).collect();
        assert!((0..120).contains(&(ends[1] - ends[0])), "{ends:?}");
    }

    // Otherwise a renewal would count as useless, and none would follow the next CA.
    let host = network.folder.answer("host web1.example.net", |_| true).to_string();
    assert!(host.contains("CA"), "{host}");
}

#[test]
fn unusable_ca_or_role_is_checked() {
    let mut network = with_broker();
    network.restart_instance();
    network.serve(&["web1"]);

    network.folder.run(&format!("vault patch {ROLE} allowed_domains=web2.example.net"));
    says(&network.folder, "quartermaster diff --json", "name_refused");

    replace_issuer(&network.folder, "-addext extendedKeyUsage=serverAuth");
    fails(&network.folder, CHECK, "lacks the extended key usage clientAuth");
    says(&network.folder, "quartermaster diff --json", "cannot_sign");

    network.deliver("web2");
    network.boot("web2");
    network.logs("instance", "the broker would refuse it");
    assert!(!network.folder.file("servers/web2.example.net/server.conf").exists());
}
