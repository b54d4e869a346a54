//! Tests which problems are certain. `tests/choria/replies.rs` has the replies that real servers were given.

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use super::*;
use crate::helper::decode_reply;

const NAME: &str = "web1.example.net";
/// 2030-01-01, when the certificates begin.
const NOW: i64 = 1_893_456_000;
const ELSEWHERE: ServerCertainties = ServerCertainties { joins_network: false, ..ServerCertainties::ALL };
const OWN_ISSUER: NetworkTrust = NetworkTrust::Issuer { public_key: Some([1; 32]) };

fn decode(reply: &Value) -> HelperReply {
    decode_reply(reply.to_string().as_bytes()).unwrap()
}

fn judge(reply: &Value, trust: &NetworkTrust, certain: ServerCertainties, now: i64) -> ReplyProblems {
    let server = ReplyTarget {
        identity: &Identity::parse(NAME).unwrap(),
        token_folder: Some("/etc/choria"),
        csr: None,
        organisation: Some("choria"),
        will_be_certified: false,
    };
    let network = ServerNetwork { trust: trust.clone(), lists_brokers: true, collectives: Vec::new() };

    check_reply_with_certainties(&decode(reply), &server, &network, certain, now)
}

fn with_token(organisation: &str, issuer: [u8; 32]) -> Value {
    json!({
        "server_claims": {"ou": organisation},
        "configuration": {
            PROVISION: "false",
            BROKERS: "nats://broker.example.net:4222",
            PROVIDER: "choria",
            ISSUERS: organisation,
            format!("plugin.security.issuer.{organisation}.public"): hex::encode(issuer),
            "plugin.security.choria.token_file": "/etc/choria/server.jwt",
            "plugin.security.choria.seed_file": "/etc/choria/server.seed",
            "collectives": "choria",
        },
    })
}

/// A reply with a certificate from a new CA, and a network that trusts this CA.
fn with_certificate() -> (Value, NetworkTrust) {
    let mut root = CertificateParams::default();
    root.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(root, KeyPair::generate().unwrap()).unwrap();

    let key = KeyPair::generate().unwrap();
    let mut leaf = CertificateParams::default();
    leaf.distinguished_name.push(DnType::CommonName, NAME);
    leaf.not_before = rcgen::date_time_ymd(2030, 1, 1);

    let reply = json!({
        "certificate": leaf.signed_by(&key, &ca).unwrap().pem(),
        "key": key.serialize_pem(),
        "ca": ca.pem(),
        "ssldir": "/ssl",
        "configuration": {
            PROVISION: "false",
            BROKERS: "nats://broker.example.net:4222",
            PROVIDER: "file",
            "plugin.security.file.certificate": "/ssl/certificate.pem",
            "plugin.security.file.key": "/ssl/private.pem",
            "plugin.security.file.ca": "/ssl/ca.pem",
        },
    });
    (reply, NetworkTrust::Certificates { ca: ca.pem() })
}

#[test]
fn destinations() {
    let own = OwnBrokers {
        addresses: vec![("a.example.net".into(), 4222), ("::1".into(), 4222)],
        srv_domain: Some("example.net".into()),
    };

    for (configuration, expected) in [
        (json!({BROKERS: "nats://a.example.net:4222"}), true),
        (json!({BROKERS: "A.Example.NET.:4222, nats://u:p@[::1]:4222/"}), true),
        (json!({BROKERS: "a.example.net:4333"}), false),
        (json!({BROKERS: "a.example.net:4222,b.example.net:4222"}), false),
        (json!({BROKERS: "b.example.net:4222", SRV_DOMAIN: "example.net"}), false),
        (json!({SRV_DOMAIN: "example.net"}), true),
        (json!({SRV_DOMAIN: "example.net", USE_SRV: "false"}), false),
        (json!({SRV_DOMAIN: "production.example.net"}), false),
        (json!({}), false),
    ] {
        let reply = decode(&json!({"configuration": configuration}));
        assert_eq!(own.are_destination_of(&reply), expected, "{configuration}");
    }
}

#[test]
fn our_trust_only_binds_our_brokers() {
    let (_, own_ca) = with_certificate();
    let (other_ca, _) = with_certificate();
    let other_issuer = with_token("choria", [2; 32]);
    let without_tls = json!({"configuration": {PROVISION: "false", BROKERS: "b:4222", PROVIDER: "file"}});

    for (reply, trust) in [
        (&other_ca, &own_ca),
        (&other_ca, &OWN_ISSUER),
        (&other_issuer, &OWN_ISSUER),
        (&without_tls, &own_ca),
    ] {
        let here = judge(reply, trust, ServerCertainties::ALL, NOW);
        assert_eq!(here.errors.len(), 1, "{here:?}");

        let elsewhere = judge(reply, trust, ELSEWHERE, NOW);
        assert!(elsewhere.errors.is_empty(), "{elsewhere:?}");
        assert!(elsewhere.warnings[0].contains(&here.errors[0]), "{elsewhere:?}");
    }
}

#[test]
fn missing_files_fail_on_any_broker() {
    let (certified, own_ca) = with_certificate();

    for (mut reply, key) in [
        (certified, "plugin.security.file.key"),
        (with_token("choria", [2; 32]), "plugin.security.choria.seed_file"),
    ] {
        reply["configuration"][key] = json!("");
        for trust in [&own_ca, &OWN_ISSUER] {
            let errors = judge(&reply, trust, ELSEWHERE, NOW).errors;
            assert!(errors.len() == 1 && errors[0].contains(key), "{errors:?}");
        }
    }
}

#[test]
fn our_brokers_may_have_further_issuers() {
    let (_, own_ca) = with_certificate();

    for trust in [&own_ca, &OWN_ISSUER] {
        let found = judge(&with_token("acme", [2; 32]), trust, ServerCertainties::ALL, NOW);
        assert!(found.errors.is_empty() && !found.warnings.is_empty(), "{found:?}");
    }
}

#[test]
fn provision_may_be_off_by_default() {
    let mut reply = with_token("choria", [1; 32]);
    reply["configuration"][PROVISION] = json!("");
    let unknown = ServerCertainties { provisions_by_default: false, ..ServerCertainties::ALL };

    let certain = judge(&reply, &OWN_ISSUER, ServerCertainties::ALL, NOW);
    assert_eq!(certain.errors.len(), 1);
    assert_eq!(
        judge(&reply, &OWN_ISSUER, unknown, NOW),
        ReplyProblems { errors: Vec::new(), warnings: certain.errors }
    );
}

#[test]
fn only_missing_settings_may_come_from_elsewhere() {
    let may_have_others = ServerCertainties { has_no_other_settings: false, ..ServerCertainties::ALL };
    let (certified, own_ca) = with_certificate();
    let token = with_token("choria", [1; 32]);

    for (reply, trust, key) in [
        (&token, &OWN_ISSUER, PROVISION),
        (&token, &OWN_ISSUER, PROVIDER),
        (&token, &OWN_ISSUER, ISSUERS),
        (&token, &OWN_ISSUER, "plugin.security.issuer.choria.public"),
        (&token, &OWN_ISSUER, "plugin.security.choria.seed_file"),
        (&certified, &own_ca, PROVIDER),
        (&certified, &own_ca, "plugin.security.file.key"),
    ] {
        let is_error = |value: &str, certain| {
            let mut reply = reply.clone();
            reply["configuration"][key] = json!(value);
            !judge(&reply, trust, certain, NOW).errors.is_empty()
        };
        let found = [
            is_error("", ServerCertainties::ALL),
            is_error("", may_have_others),
            is_error("true", may_have_others),
        ];
        assert_eq!(found, [true, false, true], "{key}");
    }
}

#[test]
fn names_in_subjects_are_checked_in_every_network() {
    for (name, is_valid) in [
        ("web", true),
        ("eu.web", true),
        ("zürich", true),
        ("*", false),
        ("eu.>", false),
        ("eu.", false),
        ("a b", false),
    ] {
        for written in [
            json!({"configuration": {"collectives": format!("choria,{name}")}}),
            json!({"configuration": {"main_collective": name}}),
            json!({"configuration": {"registration_collective": name}}),
            json!({"configuration": {"identity": name}}),
            json!({"server_claims": {"collectives": ["choria", name]}}),
        ] {
            assert_eq!(problems_in_every_network(&decode(&written)).is_empty(), is_valid, "{written}");
        }
    }
}

#[test]
fn srv_domain_needs_srv_lookups() {
    let mut reply = with_token("choria", [1; 32]);
    reply["configuration"][BROKERS] = json!("");
    reply["configuration"][SRV_DOMAIN] = json!("east.example.net");
    assert_eq!(judge(&reply, &OWN_ISSUER, ELSEWHERE, NOW), ReplyProblems::default());

    reply["configuration"][USE_SRV] = json!("false");
    assert!(judge(&reply, &OWN_ISSUER, ELSEWHERE, NOW).errors[0].contains(USE_SRV));
}

#[test]
fn clock_of_the_ca_may_be_ahead() {
    let (reply, trust) = with_certificate();
    let problems_at = |now| judge(&reply, &trust, ServerCertainties::ALL, now);

    assert_eq!(problems_at(NOW - 20), ReplyProblems::default());
    assert!(problems_at(NOW - 3600).errors[0].contains("not valid yet"));
}

#[test]
fn rego_without_its_files_prevents_renewal() {
    let (policy, rego) = (json!({"a.policy": "allow\t*\t*\t*\t*\n"}), "default allow := true");

    for (provider, action_policies, opa_policies, is_obstacle, refuses_all) in [
        ("rego_policy", &policy, json!({}), true, true),
        ("REGO_policy", &policy, json!({"default.rego": ""}), true, true),
        ("rego_policy", &json!({}), json!({"rpcutil.rego": rego}), true, false),
        ("rego_policy", &policy, json!({"default.rego": rego}), false, false),
        ("rego_policy", &policy, json!({"choria_provision.rego": rego}), false, false),
        ("rego_policy", &json!({}), json!({}), false, false),
        ("aaasvc", &policy, json!({}), false, false),
    ] {
        let written = json!({
            "configuration": {"rpcauthprovider": provider},
            "action_policies": action_policies,
            "opa_policies": opa_policies,
        });
        let reply = decode(&written);

        let obstacle = reprovision_obstacle(&reply, &ServerNetwork::default(), &[PolicyCaller::default()]);
        let warnings = crate::helper::policy_findings(&reply);
        assert_eq!((obstacle.is_some(), !warnings.is_empty()), (is_obstacle, refuses_all), "{written}");
    }
}
