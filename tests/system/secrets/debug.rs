//! Tests that the `Debug` output of types with secrets shows none, because panics and log lines may contain it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use quartermaster::config::{Config, load};
use quartermaster_actors::broker::{AgentCall, AgentReply, ConflictFlag, Login};
use quartermaster_actors::helper::RunHelper;
use quartermaster_actors::host::AttemptSettings;
use quartermaster_actors::vault::VaultSettings;
use quartermaster_emulator::emulate::{Network, PrepareSettings, prepare};
use quartermaster_proto::choria::agents::{ConfigureInput, Gen25519Input, JwtInput, JwtReply};
use quartermaster_proto::choria::rpc;
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::helper;
use quartermaster_test_support::canaries::Canaries;
use secrecy::SecretString;
use serde_json::json;
use zeroize::Zeroizing;

const SECRET: &str = "canary-of-every-kind-6b1f";

/// Checks the `Debug` output for the secret, also as a list of byte values.
fn unseen(what: &str, value: &impl Debug) {
    let numbers = format!("{:?}", SECRET.as_bytes());
    let numbers = numbers.trim_matches(['[', ']']).to_owned();
    for shown in [format!("{value:?}"), format!("{value:#?}")] {
        assert!(!shown.is_empty() && !shown.contains(&numbers), "{what} shows its bytes: {shown}");
        let mut canaries = Canaries::default();
        canaries.text("the secret", SECRET);
        canaries.assert_unseen(&BTreeMap::from([(what.to_owned(), shown.into_bytes())]));
    }
}

fn secret() -> SecretString {
    SecretString::from(SECRET.to_owned())
}

#[test]
fn a_configuration_shows_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let settings = PrepareSettings { token: SECRET.to_owned(), ..PrepareSettings::default() };
    let files = prepare(dir.path(), &settings).unwrap().issuer;
    let yaml = std::fs::read_to_string(&files.config).unwrap().replace("provSecret", SECRET);
    std::fs::write(&files.config, yaml).unwrap();
    let loaded =
        load(&files.config, Some(&files.choria_config), &quartermaster::environment::system_context());
    let config: &Config = loaded.config.as_ref().unwrap();
    unseen("Config", config);
    unseen("Faults", &loaded.faults);
    let network = Network::load(&files.dir).unwrap();
    assert_eq!(network.claims.token, SECRET);
    unseen("ProvisioningClaims", &network.claims);
    unseen("Network", &network);
    let mut vault = VaultSettings::new("provisioner.mcollective".to_owned());
    vault.broker_password = Some(secret());
    vault.provisioning_token = secret();
    unseen("VaultSettings", &vault);
    let login =
        Login { password: Some(secret()), token: Some(secret()), jwt: Some(secret()), ..Login::default() };
    unseen("Login", &login);
}

#[test]
fn a_call_and_its_answer_show_no_secret() {
    let identity = quartermaster_proto::choria::Identity::parse("web1.example.net").unwrap();
    let (agent, action) = ("choria_provision", "configure");
    let data = || Zeroizing::new(json!({"token": SECRET}).to_string());
    let conflict = ConflictFlag::default();
    unseen("AgentCall", &AgentCall { identity: identity.clone(), agent, action, data: data(), conflict });
    unseen(
        "AgentReply",
        &AgentReply {
            payload: SECRET.as_bytes().to_vec(),
            token: Some(SECRET.to_owned()),
            time: quartermaster_common::clock::now(),
            took: Duration::ZERO,
        },
    );
    unseen("RunHelper", &RunHelper { identity, input: SECRET.as_bytes().to_vec() });
    unseen("JwtInput", &JwtInput { token: SECRET.into() });
    unseen("Gen25519Input", &Gen25519Input { token: SECRET.into(), nonce: "n".into() });
    unseen("JwtReply", &JwtReply { jwt: SECRET.to_owned(), ecdh_public: String::new() });
    let configure = ConfigureInput {
        config: SECRET.into(),
        key: SECRET.into(),
        server_jwt: SECRET.into(),
        token: SECRET.into(),
        ..ConfigureInput::default()
    };
    unseen("ConfigureInput", &configure);
    let payload = rpc::encode_request(agent, action, &configure.to_json()).unwrap();
    unseen("RpcRequest", &rpc::decode_request(&payload).unwrap());
    let plan = AttemptSettings { token: secret(), ..AttemptSettings::default() };
    unseen("AttemptSettings", &plan);
}

#[test]
fn a_decision_shows_no_secret_whether_it_can_be_read_or_not() {
    let good = json!({
        "key": SECRET, "configuration": {"password": SECRET}, "action_policies": {"a.policy": SECRET},
        "opa_policies": {"a.rego": SECRET},
    });
    let reply = helper::decode_reply(good.to_string().as_bytes()).unwrap();
    unseen("HelperReply", &reply);
    for bad in [
        json!({"configuration": {"password": [SECRET]}}),
        json!({"configuration": SECRET}),
        json!({"key": {"pem": SECRET}}),
        json!({"defer": SECRET}),
        json!({"action_policies": [SECRET]}),
        json!({"server_claims": SECRET}),
        json!({"server_claims": {"exp": SECRET}}),
        json!([SECRET]),
    ] {
        let error = helper::decode_reply(bad.to_string().as_bytes()).unwrap_err();
        unseen(&bad.to_string().replace(SECRET, ".."), &error);
        unseen(&bad.to_string().replace(SECRET, ".."), &format_args!("{error}"));
    }
}

#[test]
fn a_key_shows_no_seed() {
    let seed = hex::encode([0xa5_u8; 32]);
    let shown = format!("{:?}", SigningKey::from_text(&seed).unwrap());
    assert!(!shown.contains("a5a5") && !shown.contains("165, 165"), "{shown}");
}
