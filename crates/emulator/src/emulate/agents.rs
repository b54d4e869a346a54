//! The RPC actions of an emulated Choria server, with the exact texts of real servers.
//!
//! `configure` also checks what a broker or TLS would check later. A real server would not notice these
//! problems, so the action succeeds, and they are only recorded as *complaints*.

use std::collections::BTreeMap;
use std::time::Duration;

use ed25519_dalek::{Signer as _, SigningKey};
use quartermaster_common::text::causes;
use quartermaster_kit::time::{WallClock, whole_ms};
use quartermaster_proto::choria::Generation;
use quartermaster_proto::choria::agents::CsrReply;
use quartermaster_proto::choria::attestation::FreshKey;
use quartermaster_proto::choria::ecdh::KeyPair;
use quartermaster_proto::choria::envelope::Request;
use quartermaster_proto::choria::event::EventKind;
use quartermaster_proto::choria::pem::decrypt_private_key;
use quartermaster_proto::choria::rpc::RpcRequest;
use quartermaster_proto::choria::token::{VerifyKey, parse_server, verify_server};
use quartermaster_proto::helper::{HelperReply, PolicyCaller, ReprovisionAuthority, action_policies_allow};
use rand::RngExt as _;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::attestation::requested_key;
use super::facter::facter_facts;
use super::fault::ServerFault;
use super::fleet::EmulatorSettings;
use super::network::{CsrSubject, decode_claims};
use super::record::{FleetEvent, ServerPhase};
use super::server::{AGENTS, COLLECTIVE, EmulatedServer, ServerAction, between};

/// The reported directory of the server's configuration.
pub(super) const CONFIG_DIR: &str = "/etc/choria";
pub(super) const CONFIG_FILE: &str = "/etc/choria/server.cfg";
const SSL_DIR: &str = "/etc/choria/ssl";
const NOT_AUTHORIZED: &str = "You are not authorized to call this agent or action";
/// After this time a real server's agent no longer replies, although the action continues.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
const MIN_RESTART_DELAY: Duration = Duration::from_secs(2);
/// These actions lock the server for their sender for a while, which keeps other provisioners out.
const LOCKING_ACTIONS: [&str; 5] = ["configure", "gen25519", "gencsr", "jwt", "release_update"];
const ACTIONS: [&str; 8] =
    ["configure", "gen25519", "gencsr", "jwt", "release_update", "reprovision", "restart", "shutdown"];

/// Why an action has no outputs.
#[derive(Debug)]
pub(super) enum Refusal {
    /// Status code and text of the reply.
    Error(u8, String),
    /// There is no reply.
    Silent,
}

impl Refusal {
    /// The usual status of a failed action.
    pub(super) fn failed(text: impl Into<String>) -> Self {
        Self::Error(1, text.into())
    }
}

/// The outputs as a JSON object.
pub(super) type Outputs = Result<String, Refusal>;

/// The arguments of all actions. A missing one has the zero value of its type, as in Go.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Arguments {
    token: String,
    nonce: String,
    version: String,
    fact: String,
    splay: i64,
    pub(super) config: String,
    pub(super) certificate: String,
    pub(super) ca: String,
    pub(super) ssldir: String,
    pub(super) key: String,
    pub(super) ecdh_public: String,
    pub(super) server_jwt: String,
    pub(super) action_policies: BTreeMap<String, Option<String>>,
    pub(super) opa_policies: BTreeMap<String, Option<String>>,
    #[serde(flatten)]
    subject: CsrSubject,
}

impl Arguments {
    fn decode(data: &RawValue) -> Result<Self, serde_json::Error> {
        let mut values: Map<String, Value> = serde_json::from_str(data.get())?;
        values.retain(|_, value| !value.is_null());
        serde_json::from_value(values.into())
    }
}

pub(super) fn call(
    server: &mut EmulatedServer,
    request: &Request,
    call: &RpcRequest,
    now: WallClock,
) -> Outputs {
    if is_denied_by_rego(server) {
        return Err(Refusal::failed(NOT_AUTHORIZED));
    }

    match (request.agent.as_str(), call.action.as_str()) {
        ("rpcutil", "ping") => Ok(json!({"pong": now.seconds()}).to_string()),
        ("rpcutil", "inventory") if !allows_inventory(server, &request.caller) => {
            Err(Refusal::failed(NOT_AUTHORIZED))
        }
        ("rpcutil", "inventory") => Ok(inventory(server, now)),
        ("rpcutil", "get_fact") => get_fact(server, &call.data, now),
        ("choria_provision", action) if ACTIONS.contains(&action) => {
            provision(server, request, action, &call.data, now)
        }
        (agent, action) => Err(Refusal::Error(2, format!("Unknown action {action} for agent {agent}"))),
    }
}

/// Whether it is running with Rego policies that allow no request.
fn is_denied_by_rego(server: &EmulatedServer) -> bool {
    let provider = server.disk.config.as_ref().and_then(|config| config.get("rpcauthprovider"));
    let uses_rego = provider.is_some_and(|name| name == "rego_policy");
    server.memory.serving.is_some() && uses_rego && server.disk.rego_denies_all
}

/// Only knows the facts for admission. Any other is null, like one that a real server lacks.
fn get_fact(server: &EmulatedServer, data: &RawValue, now: WallClock) -> Outputs {
    let Arguments { fact, .. } =
        Arguments::decode(data).map_err(|error| Refusal::failed(error.to_string()))?;
    let facts: Value = serde_json::from_str(&server.with_admission_facts("{}", now)).unwrap_or_default();
    Ok(json!({"fact": fact, "value": facts.get(&fact)}).to_string())
}

/// The nine keys in the order of real servers. The facts are passed on unchanged, so that numbers keep their
/// digits.
fn inventory(server: &EmulatedServer, now: WallClock) -> String {
    let mut agents = AGENTS;
    agents.sort_unstable();
    let EmulatorSettings { seed, facts: configured_facts, .. } = &*server.settings;
    let size = server.find_fault("inventory", |fault| match fault {
        ServerFault::Facts(size) => Some(*size),
        _ => None,
    });
    let facts = match size {
        Some(size) => json!({"filler": "x".repeat(size)}).to_string(),
        None if server.has_fault("", &ServerFault::Facter) => {
            facter_facts(*seed, server.identity.as_str(), configured_facts)
        }
        None => configured_facts.clone(),
    };
    format!(
        concat!(
            r#"{{"agents":{agents},"classes":[],"collectives":["{collective}"],"data_plugins":[],"facts":{facts},"#,
            r#""machines":[],"main_collective":"{collective}","version":{version},"upgradable":{upgradable}}}"#
        ),
        agents = json!(agents),
        collective = COLLECTIVE,
        facts = server.with_admission_facts(&facts, now),
        version = json!(server.version()),
        upgradable = server.settings.network.claims.update,
    )
}

/// Agent `choria_provision`. Checks, in this order: lock, mode, arguments and token.
fn provision(
    server: &mut EmulatedServer,
    request: &Request,
    action: &str,
    data: &RawValue,
    now: WallClock,
) -> Outputs {
    server.record.first_request.get_or_insert(now);
    if LOCKING_ACTIONS.contains(&action) && !server.try_lock(request, now) {
        server.record.lock_refusals += 1;
        server.record_event(FleetEvent::LockRefused);
        return Err(Refusal::failed("Could not obtain provisioning lock"));
    }
    if server.record.phase == ServerPhase::Restarting {
        // A restarting server holds the agent's mutex: the request waits and is lost when the process ends.
        return Err(Refusal::Silent);
    }
    let is_serving = server.memory.serving.is_some();
    if is_serving && action == "reprovision" && !allows_reprovision(server, &request.caller) {
        return Err(Refusal::failed(NOT_AUTHORIZED));
    }
    if is_serving && action == "reprovision" && server.has_fault(action, &ServerFault::IgnoresArguments) {
        return Ok(reprovision(server, now));
    }
    if is_serving && action != "reprovision" {
        return Err(Refusal::failed(format!("Emulated servers support {action} only in provisioning mode")));
    }
    if !is_serving && action == "reprovision" {
        let text = "Server is already in provisioning mode, cannot enable provisioning mode again";
        return Err(Refusal::failed(text));
    }
    if action == "release_update" && !server.settings.network.claims.update {
        return Err(Refusal::failed("Version updates is not enabled in the configuration"));
    }
    let arguments = Arguments::decode(data).map_err(|error| {
        Refusal::Error(4, format!("Could not parse request data for choria_provision#{action}: {error}"))
    })?;
    // `cht` is the secret in the server's provisioning.jwt, which a provisioner has to know.
    let token = &server.settings.network.claims.token;
    if server.has_fault(action, &ServerFault::WrongToken) || (!token.is_empty() && arguments.token != *token)
    {
        server.record.token_refusals += 1;
        server.record_event(FleetEvent::TokenRefused);
        return Err(Refusal::failed("Incorrect provision token supplied"));
    }
    match action {
        "jwt" => Ok(jwt(server)),
        "gen25519" => Ok(gen25519(server, &arguments.nonce, now)),
        "gencsr" => gencsr(server, arguments.subject, now),
        "configure" => configure(server, &arguments, now),
        "restart" => restart(server, arguments.splay, now),
        "release_update" => release_update(server, &arguments.version, now),
        "reprovision" => Ok(reprovision(server, now)),
        _ => Ok(shutdown(server)),
    }
}

/// A request that the policies neither allow nor deny is allowed.
fn allows_reprovision(server: &EmulatedServer, caller: &str) -> bool {
    let edited = server.find_fault("reprovision", |fault| match fault {
        ServerFault::EditedPolicy { allows } => Some(*allows),
        _ => None,
    });
    if !server.settings.network.applies_policies {
        return edited.unwrap_or(true);
    }

    edited
        .or_else(|| {
            ReprovisionAuthority::of(&files_as_helper_reply(server)).allows(&PolicyCaller::named(caller))
        })
        .unwrap_or(true)
}

/// Policies only apply in service. A request that they neither allow nor deny is allowed.
fn allows_inventory(server: &EmulatedServer, caller: &str) -> bool {
    let has_policies = server.memory.serving.is_some() && server.settings.network.applies_policies;
    !has_policies
        || action_policies_allow(&files_as_helper_reply(server), caller, "rpcutil", "inventory")
            .unwrap_or(true)
}

/// The configuration and the action policies on its disk.
fn files_as_helper_reply(server: &EmulatedServer) -> HelperReply {
    HelperReply {
        configuration: server.disk.config.clone().unwrap_or_default(),
        action_policies: server.disk.policies.clone(),
        ..HelperReply::default()
    }
}

/// A request with unreadable arguments has no effect, so it is an authorization check.
pub(super) fn has_readable_arguments(call: &RpcRequest) -> bool {
    Arguments::decode(&call.data).is_ok()
}

/// The outputs of actions that only return a message.
pub(super) fn message(text: &str) -> String {
    json!({ "message": text }).to_string()
}

fn jwt(server: &mut EmulatedServer) -> String {
    let pair = KeyPair::generate(server.random.random());
    let (jwt, public) = (json!(server.settings.network.jwt), pair.public_hex());
    server.memory.ecdh = Some(pair);
    format!(r#"{{"jwt":{jwt},"ecdh_public":"{public}"}}"#)
}

fn gen25519(server: &mut EmulatedServer, nonce: &str, now: WallClock) -> String {
    let seed = server.random.random();
    let key = SigningKey::from_bytes(&seed);
    server.disk.server_jwt = None;
    server.disk.seed = Some(seed);
    // The machine's host key soon signs the new key.
    server.schedule_attestation(|| Some(FreshKey::of_ed25519(key.verifying_key().as_bytes())), now);
    let public = hex::encode(key.verifying_key().to_bytes());
    let signature = hex::encode(key.sign(nonce.as_bytes()).to_bytes());
    format!(r#"{{"public_key":"{public}","directory":"{CONFIG_DIR}","signature":"{signature}"}}"#)
}

fn gencsr(server: &mut EmulatedServer, mut subject: CsrSubject, now: WallClock) -> Outputs {
    if subject.cn.is_empty() {
        subject.cn = server.identity.to_string();
    }
    let request = server.settings.keys.request(&subject, server.malformation("gencsr"));
    let request =
        request.map_err(|error| Refusal::failed(format!("Could not create private key: {error}")))?;
    let (csr, public_key) = (json!(request.csr), json!(request.public_key));
    server.schedule_attestation(|| requested_key(&request.csr), now);
    server.disk.csr =
        Some(Box::new(CsrReply { csr: request.csr, public_key: String::new(), ssldir: SSL_DIR.to_owned() }));
    Ok(format!(r#"{{"csr":{csr},"public_key":{public_key},"ssldir":"{SSL_DIR}"}}"#))
}

/// Schedules the restart. `splay` limits a random extra delay, in seconds.
fn restart(server: &mut EmulatedServer, splay: i64, now: WallClock) -> Outputs {
    let refused = |why: &str| Err(Refusal::failed(format!("Configuration {CONFIG_FILE} {why}")));
    if server.disk.config.is_none() {
        let missing = format!("open {CONFIG_FILE}: no such file or directory");
        return refused(&format!("could not be parsed, restart cannot continue: {missing}"));
    }
    if server.provisioning_mode_setting() == Some(true) {
        return refused("enables provisioning, restart cannot continue");
    }
    let splay = if splay == 0 { 10 } else { u64::try_from(splay).unwrap_or(0).max(1) };
    let delay = MIN_RESTART_DELAY + Duration::from_secs(server.random.random_range(0..splay));
    restart_after(server, delay, now);
    if let Some(first) = server.record.first_request {
        let took = between(first, now);
        server.record.attempt_ms = Some(whole_ms(took));
        server.record_event(FleetEvent::Attempt(took));
    }
    Ok(message(&format!("Restarting Choria Server after {}s", delay.as_secs())))
}

fn reprovision(server: &mut EmulatedServer, now: WallClock) -> String {
    let delay = MIN_RESTART_DELAY + Duration::from_secs(server.random.random_range(0..10));
    server.disk.config = None;
    server.record.resets += 1;
    restart_after(server, delay, now);
    message(&format!("Restarting after {}s", delay.as_secs()))
}

/// Sends the shutdown event and schedules the restart.
fn restart_after(server: &mut EmulatedServer, delay: Duration, now: WallClock) {
    server.announce(EventKind::Shutdown, None, now);
    server.enter_phase(ServerPhase::Restarting);

    let delay = server.settings.restart_delay.unwrap_or(delay);
    server.record_event(FleetEvent::RestartDelay(delay));
    server.queue_action(ServerAction::Wake(delay));
}

fn release_update(server: &mut EmulatedServer, version: &str, now: WallClock) -> Outputs {
    if server.has_fault("release_update", &ServerFault::FailUpdate) {
        return Err(Refusal::failed(format!(
            "Update to version {version} failed, release rolled back: could not download release: 404 Not Found"
        )));
    }
    let update_time = server.find_fault("release_update", |fault| match fault {
        ServerFault::SlowUpdate(update_time) => Some(*update_time),
        _ => None,
    });
    let update_time = update_time.unwrap_or_default();
    server.announce(EventKind::Upgraded, Some(version), now);
    server.disk.version = Some(version.to_owned());
    server.record.updates += 1;
    server.record_event(FleetEvent::Updated);
    restart_after(server, update_time + MIN_RESTART_DELAY, now);
    if update_time < AGENT_TIMEOUT {
        Ok(message(&format!("Restarting Choria Server after {}s", MIN_RESTART_DELAY.as_secs())))
    } else {
        Err(Refusal::Silent)
    }
}

fn shutdown(server: &mut EmulatedServer) -> String {
    let delay = Duration::from_secs(server.random.random_range(0..10));
    server.enter_phase(ServerPhase::Stopping);
    server.queue_action(ServerAction::Wake(server.settings.restart_delay.unwrap_or(delay)));
    message(&format!("Shutting Choria Server down after {}s", delay.as_secs()))
}

pub(super) fn configure(server: &mut EmulatedServer, arguments: &Arguments, now: WallClock) -> Outputs {
    let text = &arguments.config;
    if text.is_empty() {
        let text = "Did not receive any configuration to write, cannot write a empty configuration file";
        return Err(Refusal::failed(text));
    }
    if !arguments.key.is_empty() && arguments.ecdh_public.is_empty() {
        return Err(Refusal::failed("EDCH Public Key not supplied while providing a private key"));
    }
    let config = decode(text)
        .map_err(|error| Refusal::failed(format!("Could not decode configuration data: {error}")))?;
    let disk_full_times = |fault: &ServerFault| match fault {
        ServerFault::AbortConfigure(times) => Some(*times),
        _ => None,
    };
    if server.consume_fault(disk_full_times) {
        let text = format!("Could not write config: write {CONFIG_FILE}: no space left on device");
        return Err(Refusal::failed(text));
    }
    let key = decrypt_key(server, arguments).map_err(|error| {
        Refusal::failed(format!("TLS Setup Failed: could not decrypt private key: {error}"))
    })?;
    if let Some(Err(error)) = key.map(|key| match_certificate(&key, &arguments.certificate)) {
        server.record_complaint(format!("the private key does not match the certificate: {error}"));
    }
    if !arguments.server_jwt.is_empty() {
        if let Err(error) = check_token(server, &arguments.server_jwt, now) {
            server.record_complaint(format!("the server token is not valid: {error}"));
        }
        server.disk.server_jwt = Some(arguments.server_jwt.clone());
    }
    server.disk.config = Some(as_read_from_file(&config));
    // A configuration that can't work is accepted, but the server won't come back from its restart.
    server.disk.defect = server.configuration_defect(arguments, now);
    server.record.expires = expiry(arguments);
    server.record.config_digest = Some(hex::encode(Sha256::digest(text.as_bytes())));
    for (policies, suffix, what) in [
        (&arguments.action_policies, ".policy", "Action Policies"),
        (&arguments.opa_policies, ".rego", "Open Policy Agent Policies"),
    ] {
        let mut names =
            policies.iter().filter(|(_, policy)| policy.as_ref().is_some_and(|it| !it.is_empty()));
        if let Some((name, _)) = names.find(|(name, _)| !name.is_empty() && !name.ends_with(suffix)) {
            return Err(Refusal::failed(format!("Could not save {what}: invalid policy file name {name}")));
        }
    }
    if !arguments.action_policies.is_empty() {
        let policies = arguments
            .action_policies
            .iter()
            .filter_map(|(name, policy)| Some((name.clone(), policy.clone()?)));
        server.disk.policies = policies.filter(|(_, policy)| !policy.is_empty()).collect();
    }
    if !arguments.opa_policies.is_empty() {
        let mut lines = arguments.opa_policies.values().flatten().flat_map(|policy| policy.lines());
        server.disk.rego_denies_all =
            !lines.any(|line| line.contains("allow") && line.trim() != "default allow := false");
    }

    // Only a server that fell back to provisioning mode may be configured again; other repetitions count as
    // duplicates.
    server.record_event(FleetEvent::Configured(
        server.record.configures > server.record.returns_to_provisioning(),
    ));
    server.record.configures += 1;
    server.announce(EventKind::Provisioned, None, now);
    Ok(message(&format!("Wrote {} lines to {CONFIG_FILE}", config.len() + 1)))
}

/// The earliest expiry of the token, its issuer, the certificate and the CA. Uses no code of the provisioner,
/// so that tests can compare the two.
fn expiry(Arguments { server_jwt, certificate, ca, .. }: &Arguments) -> Option<i64> {
    let claims = decode_claims(server_jwt).unwrap_or_default();
    let token = ["exp", "issexp"].into_iter().filter_map(|name| claims.get(name)?.as_i64());
    let end = |text: &String| {
        let block = pem::parse(text).ok()?;
        Some(x509_parser::parse_x509_certificate(block.contents()).ok()?.1.validity().not_after.timestamp())
    };
    token.chain([certificate, ca].into_iter().filter_map(end)).min()
}

/// Decodes the configuration, which must be a JSON object of strings. Errors are those of Go.
fn decode(text: &str) -> Result<BTreeMap<String, String>, String> {
    let settings = match serde_json::from_str(text).map_err(|error| error.to_string())? {
        Value::Object(settings) => settings,
        other => return Err(wrong_type(&other, "map[string]string")),
    };
    let text = |(name, value)| match value {
        Value::String(text) => Ok((name, text)),
        Value::Null => Ok((name, String::new())),
        other => Err(wrong_type(&other, "string")),
    };
    settings.into_iter().map(text).collect()
}

fn wrong_type(value: &Value, expected: &str) -> String {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    format!("json: cannot unmarshal {kind} into Go value of type {expected}")
}

/// The settings as a server reads them back from its configuration file, which has one `key=value` per line.
fn as_read_from_file(config: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let lines: Vec<String> = config.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let file = lines.join("\n");
    let settings = file.lines().filter(|line| !line.trim_start().starts_with('#'));
    let settings = settings.filter_map(|line| line.split_once('='));
    settings.map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())).collect()
}

/// Decrypts the private key. It is only used if certificate, CA and ssldir are given, too.
fn decrypt_key(server: &EmulatedServer, arguments: &Arguments) -> Result<Option<Zeroizing<String>>, String> {
    if [&arguments.certificate, &arguments.ca, &arguments.ssldir, &arguments.key]
        .iter()
        .any(|it| it.is_empty())
    {
        return Ok(None);
    }
    let pair = server.memory.ecdh.as_ref().ok_or("private key not set")?;
    let shared = pair.shared_secret(&arguments.ecdh_public);
    let shared = shared.map_err(|error| format!("bad key received: {error}"))?;
    decrypt_private_key(&arguments.key, &shared).map(Some).map_err(|error| error.to_string())
}

fn match_certificate(key_pem: &str, certificate_pem: &str) -> Result<(), String> {
    use x509_parser::prelude::{FromDer as _, X509Certificate};
    let key = pem::parse(key_pem).map_err(|error| format!("the key is not valid PEM: {error}"))?;
    let key = rustls::pki_types::PrivateKeyDer::try_from(key.contents()).map_err(str::to_owned)?;
    let key = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).map_err(|error| error.to_string())?;
    let public = key.public_key().ok_or("the public key cannot be derived from the private key")?;
    let certificate =
        pem::parse(certificate_pem).map_err(|error| format!("the certificate is not valid PEM: {error}"))?;
    let (_, certificate) =
        X509Certificate::from_der(certificate.contents()).map_err(|error| error.to_string())?;
    let matches = certificate.public_key().raw == public.as_ref();
    if matches { Ok(()) } else { Err("their public keys differ".to_owned()) }
}

/// Checks that the server token verifies, names this server and contains its public key.
fn check_token(server: &EmulatedServer, jwt: &str, now: WallClock) -> Result<(), String> {
    let network = &server.settings.network;
    let claims = match &network.server_key {
        Some(key) => verify_server(jwt, key, now),
        None => parse_server(jwt),
    };
    let claims = claims.map_err(|error| causes(&error))?;
    let server_key =
        server.disk.seed.map(|seed| ed25519_dalek::SigningKey::from_bytes(&seed).verifying_key());
    // In an issuer network, brokers only trust one key, the issuer. A token's `tcs` must lead back to it.
    let is_issuer =
        network.generation() == Generation::V2 && matches!(network.server_key, Some(VerifyKey::Ed25519(_)));
    if claims.identity != server.identity.as_str() {
        Err(format!("it was issued for {}", claims.identity))
    } else if claims.standard.public_key != server_key.map(|key| hex::encode(key.to_bytes())) {
        Err("it contains a different public key".to_owned())
    } else if claims.collectives.is_empty() {
        Err("it has no collective".to_owned())
    } else if is_issuer && claims.standard.tcs.is_none() {
        Err("it has no chain of trust".to_owned())
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_line_break_in_a_value_begins_another_setting() {
        let pairs = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let sent = pairs(&[("rack", "r1\nplugin.evil = injected"), ("#off", "x"), ("a=b", "c")]);
        let found = pairs(&[("rack", "r1"), ("plugin.evil", "injected"), ("a", "b=c")]);
        assert_eq!(as_read_from_file(&sent), found);
    }
}
