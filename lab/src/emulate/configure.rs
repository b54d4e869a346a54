//! Action `configure`: the checks of real servers, in their order and with their error texts, and checks that a broker or a TLS
//! stack would make later.

use std::collections::BTreeMap;

use quartermaster_actors::text::causes;
use quartermaster_proto::choria::Generation;
use quartermaster_proto::choria::event::EventKind;
use quartermaster_proto::choria::pem::decrypt_private_key;
use quartermaster_proto::choria::token::{VerifyKey, parse_server, verify_server};
use quartermaster_proto::time::WallClock;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::agents::{Arguments, CONFIG_FILE, Outputs, Refusal, message};
use super::fault::ServerFault;
use super::record::FleetEvent;
use super::server::EmulatedServer;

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
    let is_full = |fault: &ServerFault| match fault {
        ServerFault::AbortConfigure(times) => Some(*times),
        _ => None,
    };
    if server.occurs(is_full) {
        let text = format!("Could not write config: write {CONFIG_FILE}: no space left on device");
        return Err(Refusal::failed(text));
    }
    let key = decrypt_key(server, arguments).map_err(|error| {
        Refusal::failed(format!("TLS Setup Failed: could not decrypt private key: {error}"))
    })?;
    if let Some(Err(error)) = key.map(|key| match_certificate(&key, &arguments.certificate)) {
        server.complain(format!("the private key does not fit the certificate: {error}"));
    }
    if !arguments.server_jwt.is_empty() {
        if let Err(error) = check_token(server, &arguments.server_jwt, now) {
            server.complain(format!("the server token is not valid: {error}"));
        }
        server.disk.server_jwt = Some(arguments.server_jwt.clone());
    }
    server.disk.config = Some(written_and_read(&config));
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
    // Only a server that fell back to provisioning mode may be configured again; other repetitions count as duplicates.
    server.note(FleetEvent::Configured(server.record.configures > server.record.returns()));
    server.record.configures += 1;
    server.announce(EventKind::Provisioned, None, now);
    Ok(message(&format!("Wrote {} lines to {CONFIG_FILE}", config.len() + 1)))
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
fn written_and_read(config: &BTreeMap<String, String>) -> BTreeMap<String, String> {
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
    let public = key.public_key().ok_or("the key has no public half")?;
    let certificate =
        pem::parse(certificate_pem).map_err(|error| format!("the certificate is not valid PEM: {error}"))?;
    let (_, certificate) =
        X509Certificate::from_der(certificate.contents()).map_err(|error| error.to_string())?;
    let matches = certificate.public_key().raw == public.as_ref();
    if matches { Ok(()) } else { Err("they have different keys".to_owned()) }
}

/// Checks that the server token verifies, names this server and contains its public key.
fn check_token(server: &EmulatedServer, jwt: &str, now: WallClock) -> Result<(), String> {
    let network = &server.settings.network;
    let claims = match &network.server_key {
        Some(key) => verify_server(jwt, key, now),
        None => parse_server(jwt),
    };
    let claims = claims.map_err(|error| causes(&error))?;
    let own = server.disk.seed.map(|seed| ed25519_dalek::SigningKey::from_bytes(&seed).verifying_key());
    let is_issuer =
        network.generation() == Generation::V2 && matches!(network.server_key, Some(VerifyKey::Ed25519(_)));
    if claims.identity != server.identity.as_str() {
        Err(format!("it is for {}", claims.identity))
    } else if claims.standard.public_key != own.map(|key| hex::encode(key.to_bytes())) {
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
        assert_eq!(written_and_read(&sent), found);
    }
}
