//! Tests every sample helper with input recorded from a real Choria Provisioner.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quartermaster_proto::helper::HelperReply;
use quartermaster_test_support::require;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::support::{IDENTITY, must, recorded, repository, run_sample};

const BROKERS: &str = "nats://broker.example.net:4222";
const ISSUER: [&str; 4] = ["--brokers", BROKERS, "--issuer", "1454a451cdefe5937da64a79faffa6e5"];

fn sample(name: &str) -> PathBuf {
    repository().join("examples/helpers").join(name)
}

async fn reply(program: &Path, arguments: &[&str], input: Vec<u8>) -> HelperReply {
    run_sample(program, arguments, input).await.unwrap_or_else(|error| panic!("{}", error.chain())).reply
}

/// The recorded input after a change.
fn changed(network: &str, change: impl FnOnce(&mut Value)) -> Vec<u8> {
    let mut input = serde_json::from_slice(&recorded(network)).unwrap();
    change(&mut input);
    serde_json::to_vec(&input).unwrap()
}

/// The recorded input after a change of the inventory, which is JSON inside a string.
fn with_inventory(network: &str, change: impl FnOnce(&mut Value)) -> Vec<u8> {
    changed(network, |input| {
        let mut inventory = serde_json::from_str(input["inventory"].as_str().unwrap()).unwrap();
        change(&mut inventory);
        input["inventory"] = inventory.to_string().into();
    })
}

fn certificate_authority() -> TempDir {
    let folder = TempDir::new().unwrap();
    must(Command::new(sample("make-ca.sh")).arg(folder.path()));
    folder
}

#[track_caller]
fn check_configuration(reply: &HelperReply) {
    assert_eq!(reply.configuration["identity"], IDENTITY);
    assert_eq!(reply.configuration["plugin.choria.server.provision"], "false");
    assert!(reply.configuration.contains_key("plugin.choria.middleware_hosts"));
    assert!(!reply.defer && !reply.shutdown);
}

/// Checks with OpenSSL that the certificate has the request's key and the server's name, and is signed by the CA.
#[track_caller]
fn check_certificate(reply: &HelperReply, ca: &Path) {
    let input: Value = serde_json::from_slice(&recorded("v1-x509")).unwrap();
    let csr = ca.join("request.pem");
    fs::write(&csr, input["csr"]["csr"].as_str().unwrap()).unwrap();
    let (certificate, sent_ca) = (ca.join("certificate.pem"), ca.join("sent-ca.pem"));
    fs::write(&certificate, &reply.certificate).unwrap();
    fs::write(&sent_ca, &reply.ca).unwrap();
    must(
        Command::new("openssl")
            .args(["verify", "-x509_strict", "-purpose", "sslclient", "-CAfile"])
            .arg(&sent_ca)
            .arg(&certificate),
    );
    must(
        Command::new("openssl")
            .args(["verify", "-verify_hostname", IDENTITY, "-CAfile"])
            .arg(&sent_ca)
            .arg(&certificate),
    );
    let key = |what: &str, file: &Path| {
        must(Command::new("openssl").args([what, "-noout", "-pubkey", "-in"]).arg(file))
    };
    assert_eq!(key("x509", &certificate), key("req", &csr));
    assert_eq!(reply.ssldir, "/etc/choria/ssl");
    assert_eq!(reply.configuration["plugin.security.file.certificate"], "/etc/choria/ssl/certificate.pem");
}

#[actix::test]
async fn shell_simple_configures_a_machine_with_a_role_and_defers_one_without() {
    require::programs(&["jq"]);
    let program = sample("shell/simple.sh");
    let configured = reply(&program, &[BROKERS], recorded("v1-insecure")).await;
    check_configuration(&configured);
    assert_eq!(configured.configuration["collectives"], "mcollective,web");
    for role in [json!(null), json!("web\nplugin.evil = injected"), json!("web,admin")] {
        let input = with_inventory("v1-insecure", |inventory| inventory["facts"]["role"] = role);
        let deferred = reply(&program, &[BROKERS], input).await;
        assert!(deferred.defer && deferred.msg == "the machine has no role yet", "{deferred:?}");
    }
    check_foreign_names(&program, &[BROKERS], "v1-insecure").await;
}

#[actix::test]
async fn shell_simple_allows_only_the_given_renewer() {
    require::programs(&["jq"]);
    let program = sample("shell/simple.sh");
    for (option, network) in [(&ISSUER[2..], "v2"), (&[], "v1-x509")] {
        let arguments = [option, &[BROKERS, "example.net", "choria=own"]].concat();
        let policies = reply(&program, &arguments, recorded(network)).await.action_policies;
        assert_eq!(
            policies["choria_provision.policy"],
            "policy default deny\nallow\tchoria=own\treprovision\t*\t*\n"
        );
    }
}

async fn check_foreign_names(program: &Path, arguments: &[&str], recorded: &str) {
    for identity in [
        "root.privileged.mcollective",
        "web1.example.net.evil.org",
        "web1xexample.net",
        "web1.example.net\n",
        "a.b.example.net",
    ] {
        let input = changed(recorded, |input| input["identity"] = identity.into());
        let error = run_sample(program, arguments, input).await.unwrap_err().chain();
        assert!(error.contains("is not a host name in example.net"), "{identity:?}: {error}");
    }
}

/// Runs `python/x509.py` for this server and certificate request.
async fn python_x509(ca: &Path, identity: &str, csr: Option<&str>) -> Result<HelperReply, String> {
    let input = changed("v1-x509", |input| {
        input["identity"] = identity.into();
        if let Some(csr) = csr {
            input["csr"]["csr"] = csr.into();
        }
    });
    let arguments = ["--ca", ca.to_str().unwrap(), "--domain", "example.net", "--brokers", BROKERS];
    let run = run_sample(&sample("python/x509.py"), &arguments, input).await;
    run.map(|run| run.reply).map_err(|error| error.chain())
}

#[actix::test]
async fn python_x509_signs_the_request_and_sends_policies() {
    require::programs(&["python3", "openssl"]);
    let ca = certificate_authority();
    let good = python_x509(ca.path(), IDENTITY, None).await.unwrap();
    check_configuration(&good);
    check_certificate(&good, ca.path());
    assert!(good.action_policies["rpcutil.policy"].starts_with("policy default deny\n"));
    let error = python_x509(ca.path(), IDENTITY, Some("no request")).await.unwrap_err();
    assert!(error.contains("exited with status 1"), "{error}");
}

#[actix::test]
async fn python_x509_certifies_no_name_that_a_server_smuggles_in() {
    require::programs(&["python3", "openssl"]);
    let ca = certificate_authority();
    for identity in [
        "x,DNS:root.privileged.mcollective,DNS:y",
        "${ENV::HOME}",
        "$(id).example.net",
        "web1.example.net\n",
        "web1.example.net,DNS:root.privileged.mcollective",
        "a/CN=root.example.net",
        "root.privileged.mcollective",
        "*.example.net",
    ] {
        let error = python_x509(ca.path(), identity, None).await.unwrap_err();
        assert!(error.contains("is not a host name in example.net"), "{identity:?}: {error}");
    }

    let greedy = must(
        Command::new("openssl")
            .args(["req", "-new", "-newkey", "rsa:2048", "-nodes", "-keyout", "/dev/null"])
            .args(["-subj", "/O=system:masters/CN=root.privileged.mcollective"])
            .args(["-addext", "subjectAltName=DNS:root.privileged.mcollective,DNS:*.example.net"]),
    );
    let reply = python_x509(ca.path(), IDENTITY, Some(&greedy)).await.unwrap();
    let certificate = ca.path().join("greedy.pem");
    fs::write(&certificate, &reply.certificate).unwrap();
    let names = must(
        Command::new("openssl")
            .args(["x509", "-noout", "-subject", "-nameopt", "RFC2253", "-ext", "subjectAltName", "-in"])
            .arg(&certificate),
    );
    let names: Vec<_> = names.lines().map(str::trim).collect();
    let expected =
        ["subject=CN=web1.example.net", "X509v3 Subject Alternative Name:", "DNS:web1.example.net"];
    assert_eq!(names, expected);
}

#[actix::test]
async fn python_decide_defers_stops_and_upgrades() {
    require::programs(&["python3"]);
    let folder = TempDir::new().unwrap();
    let site = folder.path().join("site.json");
    let program = sample("python/decide.py");
    let decide = async |state: Value, input: Vec<u8>| {
        let content = json!({"version": "0.30.2", "brokers": BROKERS, "issuer": ISSUER[3], "servers": state});
        fs::write(&site, content.to_string()).unwrap();
        reply(&program, &["--site", site.to_str().unwrap()], input).await
    };
    let upgradable = || with_inventory("v2", |inventory| inventory["upgradable"] = true.into());
    let active = json!({IDENTITY: {"state": "active"}});

    let unknown = decide(json!({}), recorded("v2")).await;
    assert!(unknown.defer && unknown.msg == "web1.example.net is not in the inventory system");
    let held = decide(json!({IDENTITY: {"state": "hold", "why": "disk swap"}}), recorded("v2")).await;
    assert!(held.defer && held.msg == "on hold: disk swap");
    let retired = decide(json!({IDENTITY: {"state": "retired"}}), recorded("v2")).await;
    assert!(retired.shutdown && !retired.defer);
    let old = decide(active.clone(), upgradable()).await;
    check_configuration(&old);
    assert_eq!(old.upgrade, "0.30.2");
    let fixed = decide(active, recorded("v2")).await;
    check_configuration(&fixed);
    assert_eq!(fixed.upgrade, "");
}

/// Checks that a server can't get a collective or permission by setting its own role in its facts.
async fn check_claims_of_a_liar(program: &Path) {
    let input = with_inventory("v2", |inventory| inventory["facts"]["role"] = json!("admin\nx = y"));
    let reply = reply(program, &ISSUER, input).await;
    assert_eq!(reply.configuration["collectives"], "choria");
    let claims = reply.server_claims.unwrap();
    assert_eq!(claims.collectives, ["choria"]);
    let permissions = claims.permissions.unwrap();
    assert!(permissions.submission && !permissions.streams && !permissions.governor);
    check_foreign_names(program, &ISSUER, "v2").await;
}

#[actix::test]
async fn ruby_issuer_orders_a_token_and_both_kinds_of_policies() {
    require::programs(&["ruby"]);
    let program = sample("ruby/issuer.rb");
    let good = reply(&program, &ISSUER, recorded("v2")).await;
    check_configuration(&good);
    let claims = good.server_claims.unwrap();
    assert_eq!(claims.collectives, ["choria", "web"]);
    assert_eq!(claims.ou.as_deref(), Some("choria"));
    assert!(claims.exp.unwrap() > 1_700_000_000, "a date, not a duration");
    let permissions = claims.permissions.unwrap();
    assert!(permissions.submission && !permissions.streams);
    assert_eq!(good.configuration["plugin.security.choria.token_file"], "/etc/choria/server.jwt");
    assert!(
        good.action_policies.contains_key("rpcutil.policy") && good.opa_policies.contains_key("rpcutil.rego")
    );

    check_claims_of_a_liar(&program).await;
    let error = run_sample(&program, &ISSUER, recorded("v1-x509")).await.unwrap_err().chain();
    assert!(error.ends_with("is features.ed25519 on?"), "{error}");
}

#[actix::test]
async fn go_issuer_orders_a_token_defers_and_upgrades() {
    require::programs(&["go"]);
    let folder = TempDir::new().unwrap();
    let program = folder.path().join("issuer");
    // The build needs no network and no version control. With the compiler flags of tests/choria/lab, Go compiles
    // its standard library only once.
    must(
        Command::new("go")
            .args(["build", "-gcflags=all=-dwarf=false", "-ldflags=-s -w", "-buildvcs=false", "-o"])
            .arg(&program)
            .arg(".")
            .current_dir(sample("go"))
            .env("GOFLAGS", "-mod=mod")
            .env("GOPROXY", "off"),
    );
    let old = with_inventory("v2", |inventory| inventory["upgradable"] = true.into());
    let arguments = [&ISSUER[..], &["--version", "0.30.2"]].concat();
    let good = reply(&program, &arguments, old).await;
    check_configuration(&good);
    let claims = good.server_claims.unwrap();
    assert_eq!(claims.collectives, ["choria", "web"]);
    assert!(claims.permissions.unwrap().submission);
    assert_eq!(good.upgrade, "0.30.2");
    assert_eq!(reply(&program, &arguments, recorded("v2")).await.upgrade, "", "it cannot be upgraded");
    check_claims_of_a_liar(&program).await;

    let building = with_inventory("v2", |inventory| inventory["facts"]["build"] = "running".into());
    let deferred = reply(&program, &ISSUER, building).await;
    assert!(deferred.defer && deferred.msg == "the machine is still being built");
}

#[test]
fn the_replies_shown_in_the_guide_are_accepted() {
    let text = fs::read_to_string(repository().join("docs/helpers.md")).unwrap();
    let blocks: Vec<&str> =
        text.split("```json reply\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect();
    assert!(blocks.len() >= 5, "{}", blocks.len());
    for block in blocks {
        let reply = quartermaster_proto::helper::decode_reply(block.as_bytes());
        assert!(reply.is_ok(), "{reply:?}\n{block}");
    }
}

#[test]
fn the_input_shown_in_the_guide_has_the_shape_of_a_recorded_one() {
    let text = fs::read_to_string(repository().join("docs/helpers.md")).unwrap();
    let block = text.split("```json input\n").nth(1).unwrap().split("```").next().unwrap();
    let shown: Value = serde_json::from_str(block).unwrap();
    let recorded: Value = serde_json::from_slice(&recorded("v1-x509")).unwrap();
    let keys = |value: &Value| value.as_object().unwrap().keys().cloned().collect::<Vec<_>>();
    assert_eq!(keys(&shown), keys(&recorded));
    assert_eq!(keys(&shown["csr"]), keys(&recorded["csr"]));
    assert!(shown["inventory"].is_string());
}
