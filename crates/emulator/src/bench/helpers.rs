//! The helpers of measurements.
//!
//! `answer` runs once for each server of a network with certificates (x509), and signs its request. `serve`
//! keeps running as a provider, and answers many requests.

use std::io::{IsTerminal as _, Write as _, stdin, stdout};
use std::path::Path;

use quartermaster_common::exit::Exit;
use quartermaster_kit::provider::kit::{self, Provider};
use quartermaster_kit::provider::{ErrorCode, Execute, Executed, Members, ProviderError, Value};
use serde_json::{Value as Json, json};

use crate::emulate::{Certified, sign_request};

const SCHEMA: &str = r#"{"name":"bench-helper","version":"1.0.0","protocol":"1","config":{},
"actions":{"provision":{"description":"decide what a server becomes","attrs":{"identity":{"type":"string","required":true},
"inventory":{"type":"string","required":true},"csr":{"type":"any"},"ed25519_pubkey":{"type":"any"},"jwt":{"type":"any"}},
"outputs":{"type":"any"},"x_idempotent":true}},"x_extensions":{"max_in_flight":64}}"#;

/// Answers the request on standard input. `dir` contains the authority's certificate and key.
pub(super) fn answer(dir: &Path) -> Exit {
    let request = serde_json::from_reader(stdin().lock());
    let decision = request
        .map_err(|error| format!("could not read the request: {error}"))
        .and_then(|request| signed_decision(dir, &request));
    let written = match decision {
        Ok(decision) => writeln!(stdout(), "{decision}"),
        Err(why) => {
            let _ = writeln!(std::io::stderr(), "{why}");
            return Exit::Failure;
        }
    };
    if written.is_ok() { Exit::Success } else { Exit::Failure }
}

/// The decision for the server that sent this request.
fn signed_decision(dir: &Path, request: &Json) -> Result<Json, String> {
    let text = |pointer: &str| request.pointer(pointer).and_then(Json::as_str).unwrap_or_default();
    let read = |name: &str| {
        std::fs::read_to_string(dir.join(name)).map_err(|error| format!("could not read {name}: {error}"))
    };
    let authority = Certified { certificate: read("ca.pem")?, key: read("ca.key")? };
    let certificate =
        sign_request(&authority, text("/identity"), text("/csr/csr")).map_err(|error| error.to_string())?;
    let ssldir = text("/csr/ssldir");
    Ok(json!({
        "defer": false,
        "certificate": certificate,
        "ca": authority.certificate,
        "ssldir": ssldir,
        "configuration": {
            "identity": text("/identity"),
            "plugin.choria.middleware_hosts": read("brokers")?,
            "plugin.choria.server.provision": "false",
            "plugin.choria.use_srv": "false",
            "plugin.security.provider": "file",
            "plugin.security.file.certificate": format!("{ssldir}/certificate.pem"),
            "plugin.security.file.key": format!("{ssldir}/private.pem"),
            "plugin.security.file.ca": format!("{ssldir}/ca.pem"),
        },
    }))
}

/// Serves standard input and output until the input ends. The only argument after `--` may be `schema`.
pub(super) fn serve(dir: &Path, trailing_arguments: &[String]) -> Exit {
    let decision = std::fs::read_to_string(dir.join("decision.json")).unwrap_or_default();
    let mut helper = Helper { dir, decision: serde_json::from_str(&decision).unwrap_or_default() };
    let arguments = std::iter::once("bench".to_owned()).chain(trailing_arguments.iter().cloned());
    let code = kit::run(&mut helper, arguments, stdin().lock(), stdin().is_terminal(), stdout().lock());
    if code == 0 { Exit::Success } else { Exit::Failure }
}

struct Helper<'a> {
    dir: &'a Path,
    /// The decision for all servers; null in an x509 network, where each server needs its own certificate.
    decision: Json,
}

impl Provider for Helper<'_> {
    fn schema(&self) -> &'static str {
        SCHEMA
    }

    fn configure(&mut self, _: &Members) -> Result<(), ProviderError> {
        Ok(())
    }

    fn execute(&mut self, call: &Execute) -> Result<Executed, ProviderError> {
        let attribute = |name: &str| {
            let value = call.attrs.get(name).and_then(|value| serde_json::from_str(&value.to_json()).ok());
            value.unwrap_or(Json::Null)
        };
        let decision = if self.decision.is_null() {
            let request = json!({"identity": attribute("identity"), "csr": attribute("csr")});
            signed_decision(self.dir, &request)
                .map_err(|why| ProviderError::new(ErrorCode::InternalError, why))?
        } else {
            self.decision.clone()
        };
        Ok(Executed {
            outputs: provider_value(&decision).as_object().cloned().unwrap_or_default(),
            undo: None,
        })
    }
}

/// Converts the types that occur in decisions: strings, booleans and objects.
fn provider_value(json: &Json) -> Value {
    match json {
        Json::Bool(flag) => Value::from(*flag),
        Json::String(text) => Value::from(text.as_str()),
        Json::Object(members) => {
            members.iter().map(|(name, json)| (name.clone(), provider_value(json))).collect()
        }
        _ => Value::Null,
    }
}
