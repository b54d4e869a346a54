//! Tests decisions, validation and redaction. `tests/helper` tests the command with real processes.

use quartermaster_actors::host::Features;
use quartermaster_proto::choria::csr::{self, CsrPolicy};
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::helper::{ReplyProblems, ServerNetwork, certificate_problems, decode_reply};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};

use super::outcome::{HelperDecision, HelperOutcome, ReplyContext, ServerInput, outcome, unknown_keys};
use super::sample;
use crate::redact::{KEY_PLACEHOLDER, REDACTED, redact};

const NAME: &str = "web1.example.net";
const NOW: i64 = 1_800_000_000;

const PLAIN: Features =
    Features { pki: false, jwt: false, ed25519: false, upgrades: false, steps: false, admission: false };
const ISSUER: Features = Features { jwt: true, ed25519: true, ..PLAIN };
const UPGRADES: Features = Features { upgrades: true, ..PLAIN };

fn decide(reply: &Value, features: Features, repository: &str) -> HelperOutcome {
    decide_at(reply, features, repository, false)
}

fn decide_at(
    reply: &Value,
    features: Features,
    upgrades_repository: &str,
    upgrades_optional: bool,
) -> HelperOutcome {
    let identity = Identity::parse(NAME).unwrap();
    let input = sample::input(&identity, features, "t0ken", None, NOW).unwrap();
    let server: ServerInput = serde_json::from_slice(&input.to_json()).unwrap();
    let reply = decode_reply(reply.to_string().as_bytes()).unwrap();
    let site = ReplyContext {
        features,
        upgrades_repository,
        upgrades_optional,
        token: "t0ken",
        now: NOW,
        network: ServerNetwork::default(),
        joins_network: true,
        certifies: Ok(false),
    };
    outcome(&reply, &server, &site)
}

#[track_caller]
fn check(reply: &Value, features: Features, decision: HelperDecision, requests: &[&str], faults: &[&str]) {
    let outcome = decide(reply, features, "http://releases");
    assert_eq!(outcome.decision, decision, "{outcome:?}");
    let sent: Vec<&str> = outcome.requests.iter().map(|request| request.to.as_str()).collect();
    assert_eq!(sent, requests);
    let found: Vec<&String> = outcome.errors.iter().chain(&outcome.warnings).collect();
    assert_eq!(found.len(), faults.len(), "{found:#?}");
    for (found, expected) in found.iter().zip(faults) {
        assert!(found.contains(expected), "{found}");
    }
}

fn good() -> Value {
    json!({"configuration": {"plugin.choria.server.provision": "false"}})
}

fn with(key: &str, value: &Value) -> Value {
    let mut reply = good();
    reply[key] = value.clone();
    reply
}

const CONFIGURE: [&str; 2] = ["choria_provision#configure", "choria_provision#restart"];

#[test]
fn a_configuration_alone_is_sent_and_the_server_restarted() {
    check(&good(), PLAIN, HelperDecision::Configure, &CONFIGURE, &[]);
}

#[test]
fn configure_has_all_ten_arguments_and_restart_its_splay() {
    let outcome = decide(&with("opa_policies", &json!({"a.rego": "x"})), PLAIN, "");
    assert_eq!(
        outcome.requests[0].arguments,
        json!({
            "action_policies": {}, "ca": "", "certificate": "", "config": "{\"plugin.choria.server.provision\":\"false\"}",
            "ecdh_public": "", "key": "", "opa_policies": {"a.rego": "x"}, "server_jwt": "", "ssldir": "", "token": "t0ken",
        })
    );
    assert_eq!(outcome.requests[1].arguments, json!({"splay": 1, "token": "t0ken"}));
}

#[test]
fn defer_sends_nothing() {
    check(&json!({"defer": true, "msg": "later"}), PLAIN, HelperDecision::Defer, &[], &[]);
    check(&json!({"defer": true}), PLAIN, HelperDecision::Defer, &[], &["will not show a reason"]);
    check(
        &json!({"defer": true, "msg": "x", "shutdown": true}),
        PLAIN,
        HelperDecision::Defer,
        &[],
        &["only `defer` is used"],
    );
}

#[test]
fn shutdown_is_one_request() {
    check(&json!({"shutdown": true}), PLAIN, HelperDecision::Shutdown, &["choria_provision#shutdown"], &[]);
}

#[test]
fn an_empty_configuration_fails_the_server() {
    check(&json!({}), PLAIN, HelperDecision::Fail, &CONFIGURE, &["`configuration` is empty"]);
}

#[test]
fn a_server_that_would_be_provisioned_for_ever_is_pointed_out() {
    let on = json!({"configuration": {"plugin.choria.server.provision": "true"}});
    check(&on, PLAIN, HelperDecision::Fail, &CONFIGURE, &["is not false"]);
    check(
        &json!({"configuration": {"a": "b"}}),
        PLAIN,
        HelperDecision::Configure,
        &CONFIGURE,
        &["`configuration` has no `plugin"],
    );
}

#[test]
fn another_identity_is_a_warning_and_in_an_issuer_network_an_error() {
    let other = json!({"configuration": {"identity": "web2", "plugin.choria.server.provision": "no"}});
    check(&other, PLAIN, HelperDecision::Configure, &CONFIGURE, &["but the server's identity is"]);
    check(&other, ISSUER, HelperDecision::Fail, &CONFIGURE, &["the token would not match"]);
}

#[test]
fn an_issuer_network_signs_a_token_as_ordered() {
    let claims =
        json!({"collectives": ["choria", "web"], "permissions": {"streams": true}, "exp": NOW + 86_400});
    let outcome = decide(&with("server_claims", &claims), ISSUER, "");
    assert_eq!(outcome.requests[0].arguments["server_jwt"], "(the server's token, signed)");
    let token = outcome.server_token.unwrap();
    assert_eq!(token["collectives"], json!(["choria", "web"]));
    assert_eq!(token["permissions"], json!({"streams": true}));
    assert_eq!(token["exp"], NOW + 86_400);
    assert_eq!(token["ou"], "choria");
}

#[test]
fn a_duration_in_place_of_a_date_is_pointed_out() {
    let reply = with("server_claims", &json!({"exp": 157_680_000}));
    check(&reply, ISSUER, HelperDecision::Configure, &CONFIGURE, &["a date in the past"]);
}

#[test]
fn what_no_feature_asks_for_is_ignored_aloud() {
    check(
        &with("server_claims", &json!({})),
        PLAIN,
        HelperDecision::Configure,
        &CONFIGURE,
        &["features.ed25519 is disabled"],
    );
    check(
        &with("upgrade", &json!("1.0.0")),
        PLAIN,
        HelperDecision::Configure,
        &CONFIGURE,
        &["features.upgrades is disabled"],
    );
}

#[test]
fn a_key_needs_a_server_that_can_be_sent_one() {
    let reply = with("key", &json!(KeyPair::generate().unwrap().serialize_pem()));
    check(&reply, PLAIN, HelperDecision::Fail, &CONFIGURE, &["set `features.jwt: true`"]);
    let outcome = decide(&reply, Features { jwt: true, ..PLAIN }, "");
    assert_eq!(outcome.decision, HelperDecision::Configure);
    assert_eq!(outcome.requests[0].arguments["key"], "(the private key, encrypted for this server)");
}

#[test]
fn a_key_that_is_none_is_refused() {
    let reply = with("key", &json!("-----BEGIN CERTIFICATE-----\nMII=\n-----END CERTIFICATE-----\n"));
    let outcome = decide(&reply, Features { jwt: true, ..PLAIN }, "");
    assert_eq!(outcome.decision, HelperDecision::Fail);
    assert!(outcome.errors[0].starts_with("`key` cannot be encrypted for the server: "), "{outcome:?}");
}

#[test]
fn another_version_is_installed_first_and_the_same_one_is_not() {
    let update = ["choria_provision#release_update"];
    check(&with("upgrade", &json!("0.30.2")), UPGRADES, HelperDecision::Upgrade, &update, &[]);
    check(&with("upgrade", &json!("0.29.4")), UPGRADES, HelperDecision::Configure, &CONFIGURE, &[]);
}

#[test]
fn an_impossible_upgrade_fails_unless_it_is_optional() {
    let reply = with("upgrade", &json!("0.30.2"));
    let outcome = decide(&reply, UPGRADES, "");
    assert_eq!(outcome.decision, HelperDecision::Fail);
    assert_eq!(outcome.errors, ["upgrade to 0.30.2: `upgrades_repository` is not configured"]);
    let outcome = decide_at(&reply, UPGRADES, "", true);
    assert_eq!((outcome.decision, outcome.warnings.len()), (HelperDecision::Configure, 1));
}

#[test]
fn current_version_needs_no_repository() {
    let outcome = decide(&with("upgrade", &json!("0.29.4")), UPGRADES, "");
    assert_eq!(
        (outcome.decision, outcome.errors, outcome.warnings),
        (HelperDecision::Configure, vec![], vec![])
    );
}

#[test]
fn key_in_another_case_is_only_named_if_it_is_ignored() {
    let found = unknown_keys(&json!({"Configuration": {}, "Defer": true, "defer": false}));
    assert!(matches!(found.as_slice(), [only] if only.starts_with("unknown key `Defer`")), "{found:?}");
}

#[test]
fn slips_in_keys_are_named() {
    let found = unknown_keys(&json!({"configuraton": {}, "note": 1, "defer": false}));
    assert_eq!(
        found,
        [
            "unknown key `configuraton` is ignored; did you mean `configuration`?",
            "unknown key `note` is ignored"
        ]
    );
}

/// Returns a certificate for `key` with this common name, valid around `NOW`, and its CA.
fn certificate(name: &str, key: &KeyPair) -> (String, String) {
    let around = |params: &mut CertificateParams| {
        params.not_before = time::OffsetDateTime::from_unix_timestamp(NOW - 100).unwrap();
        params.not_after = time::OffsetDateTime::from_unix_timestamp(NOW + 100).unwrap();
    };
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "Test CA");
    around(&mut ca);
    let ca_key = KeyPair::generate().unwrap();
    let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
    let mut leaf = CertificateParams::default();
    leaf.distinguished_name = rcgen::DistinguishedName::new();
    leaf.distinguished_name.push(DnType::CommonName, name);
    around(&mut leaf);
    let issuer = Issuer::new(ca, ca_key);
    (leaf.signed_by(key, &issuer).unwrap().pem(), ca_pem)
}

fn request(key: &KeyPair) -> String {
    CertificateParams::default().serialize_request(key).unwrap().pem().unwrap()
}

#[test]
fn a_certificate_that_fits_is_not_commented() {
    let key = KeyPair::generate().unwrap();
    let (leaf, ca) = certificate(NAME, &key);
    assert_eq!(certificate_problems(&leaf, &ca, Some(&request(&key)), NAME, NOW), ReplyProblems::default());
}

#[test]
fn a_certificate_that_does_not_fit_says_why() {
    let (key, other) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let (leaf, ca) = certificate(NAME, &key);
    let (_, other_ca) = certificate(NAME, &key);
    let errors = |leaf: &str, ca: &str, csr: &KeyPair, now| {
        certificate_problems(leaf, ca, Some(&request(csr)), NAME, now).errors
    };
    assert_eq!(errors("nonsense", &ca, &key, NOW), ["`certificate` is not a PEM certificate"]);
    assert_eq!(
        errors(&leaf, &ca, &other, NOW),
        ["`certificate` does not match the key of the certificate request"]
    );
    assert!(errors(&leaf, &ca, &key, NOW + 1_000)[0].starts_with("`certificate` is valid from "));
    assert!(errors(&leaf, "", &key, NOW)[0].starts_with("`ca` does not contain a PEM certificate"));
    let warnings = certificate_problems(&leaf, &other_ca, None, "db1", NOW).warnings;
    assert_eq!(
        warnings,
        [
            "`certificate` is for CN=web1.example.net, not for db1",
            "`certificate` was not signed by any certificate in `ca`"
        ]
    );
}

#[test]
fn secrets_are_taken_out_wherever_they_stand() {
    let mut shown = json!({
        "jwt": {"cht": "t0ken", "chpwd": "pw", "chu": "nats://x"},
        "key": "-----BEGIN PRIVATE KEY-----",
        "configuration": {"plugin.nats.pass": "pw", "plugin.nats.password": "pw", "x.token_file": "/etc/t", "x.secret": "s", "x.credentials": "/etc/c"},
        "config": "{\"x.password\":\"pw\",\"y\":\"1\"}",
        "policies": ["-----BEGIN RSA PRIVATE KEY-----\nMII"],
        "token": "", "server_jwt": "(the server's token, signed)",
    });
    redact(&mut shown);
    assert_eq!(shown["jwt"], json!({"cht": REDACTED, "chpwd": REDACTED, "chu": "nats://x"}));
    assert_eq!(shown["key"], REDACTED);
    assert_eq!(shown["configuration"]["plugin.nats.password"], REDACTED);
    assert_eq!(shown["configuration"]["plugin.nats.pass"], REDACTED);
    assert_eq!(shown["configuration"]["x.token_file"], "/etc/t");
    assert_eq!(shown["configuration"]["x.secret"], REDACTED);
    assert_eq!(shown["configuration"]["x.credentials"], "/etc/c");
    assert_eq!(shown["config"], format!("{{\"x.password\":\"{REDACTED}\",\"y\":\"1\"}}"));
    assert_eq!(shown["policies"][0], REDACTED);
    assert_eq!(shown["token"], "");
    assert_eq!(shown["server_jwt"], "(the server's token, signed)");
}

#[test]
fn secrets_may_resemble_paths_and_placeholders() {
    for secret in ["(hunter2)", "/hunter2"] {
        let mut shown = json!({"chpwd": secret, "x.pass": secret, "x.api_token": secret});
        redact(&mut shown);
        assert_eq!(shown, json!({"chpwd": REDACTED, "x.pass": REDACTED, "x.api_token": REDACTED}));
    }

    let harmless = json!({"key": KEY_PLACEHOLDER, "x.token_path": "/etc/t"});
    let mut shown = harmless.clone();
    redact(&mut shown);
    assert_eq!(shown, harmless);
}

#[test]
fn the_sample_has_exactly_what_the_features_bring() {
    let identity = Identity::parse(NAME).unwrap();
    let make = |features| sample::input(&identity, features, "t0ken", None, NOW).unwrap();
    let plain = make(PLAIN);
    assert!(plain.csr.is_none() && plain.ed25519_pubkey.is_none() && plain.jwt.is_none());
    let x509 = make(Features { pki: true, jwt: true, ..PLAIN });
    let csr = x509.csr.unwrap();
    csr::check(&csr.csr, &identity, &CsrPolicy::default()).unwrap();
    assert!(csr.public_key.starts_with("-----BEGIN PUBLIC KEY-----\nMIIBCg"));
    assert!(x509.jwt.unwrap().get().starts_with("{\"cht\":\"t0ken\",\"chs\":false,\"chu\":"));
    assert!(
        make(ISSUER)
            .ed25519_pubkey
            .is_some_and(|key| key.public_key.len() == 64 && key.signature.len() == 128)
    );
    assert!(plain.inventory.contains("9223372036854775807"));
}

#[test]
fn a_policy_that_prevents_renewal_is_found() {
    for (policy, authorization, is_missing) in [
        ("policy default deny\nallow\tchoria=qm\treprovision\t*\t*", "1", false),
        ("policy default deny\nallow\tchoria=qm\trestart\t*\t*", "1", true),
        ("deny\t*\treprovision\t*\t*", "1", true),
        ("allow choria=qm reprovision * *", "1", true),
        ("allow\tchoria=other\treprovision\t*\t*", "1", true),
        ("", "0", false),
    ] {
        let reply = json!({"configuration": {"rpcauthorization": authorization}, "action_policies": {"choria_provision.policy": policy}});
        let reply = decode_reply(reply.to_string().as_bytes()).unwrap();
        assert_eq!(
            super::outcome::missing_policy(
                &reply,
                &[quartermaster_proto::helper::PolicyCaller::named("choria=qm")]
            )
            .is_some(),
            is_missing,
            "{policy}"
        );
    }
}
