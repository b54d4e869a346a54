//! A helper as a provider: decides what each server becomes. docs/providers/writing.md shows how to configure it.
//!
//! It supports networks with tokens, which need `issuer`, networks with certificates, which the section
//! `certificates` signs, and plain ones.

use std::process::ExitCode;

use quartermaster_kit::provider::kit::{self, Provider};
use quartermaster_kit::provider::{ErrorCode, Execute, Executed, Members, ProviderError, Value};

const SCHEMA: &str = r#"{"name":"site-helper","version":"1.0.0","protocol":"1",
"config":{"brokers":{"type":"string","required":true},"issuer":{"type":"string"}},
"actions":{"provision":{"description":"decide what a server becomes","attrs":{"identity":{"type":"string","required":true},
"inventory":{"type":"string","required":true},"csr":{"type":"any"},"ed25519_pubkey":{"type":"any"},"jwt":{"type":"any"},
"dry_run":{"type":"bool"}},"outputs":{"type":"any"},"x_idempotent":true}},"x_extensions":{"max_in_flight":64}}"#;

/// The collective and the caller IDs, which depend on the kind of network.
struct Names {
    collective: &'static str,
    admin: &'static str,
    renewer: &'static str,
}

const WITH_TOKENS: Names =
    Names { collective: "choria", admin: "choria=admin", renewer: "choria=quartermaster" };
const WITHOUT_TOKENS: Names = Names {
    collective: "mcollective",
    admin: "choria=admin.mcollective",
    renewer: "choria=quartermaster.mcollective choria=provisioner.mcollective",
};

/// Keys and values of Choria's configuration.
type Settings = Vec<(&'static str, String)>;

#[derive(Default)]
struct Helper {
    brokers: String,
    issuer: Option<String>,
}

impl Helper {
    /// The names and settings for a token, a certificate or neither, depending on the key that the server has sent.
    fn security(&self, server: &Members) -> Result<(Names, Settings), ProviderError> {
        let field = |object: &str, name: &str| server.get(object)?.get(name)?.as_str();
        // provisioning.jwt has the claim v2 in a network with tokens.
        let needs_token = server.get("jwt").and_then(|jwt| jwt.get("v2")) == Some(&Value::from(true));

        match (field("ed25519_pubkey", "directory"), &self.issuer, field("csr", "ssldir")) {
            (Some(directory), Some(issuer), _) => {
                let settings = vec![
                    ("plugin.security.provider", "choria".to_owned()),
                    ("plugin.security.choria.token_file", format!("{directory}/server.jwt")),
                    ("plugin.security.choria.seed_file", format!("{directory}/server.seed")),
                    ("plugin.security.issuer.names", "choria".to_owned()),
                    ("plugin.security.issuer.choria.public", issuer.clone()),
                ];
                Ok((WITH_TOKENS, settings))
            }
            (_, _, Some(directory)) => {
                let settings = vec![
                    ("plugin.security.provider", "file".to_owned()),
                    ("plugin.security.file.certificate", format!("{directory}/certificate.pem")),
                    ("plugin.security.file.key", format!("{directory}/private.pem")),
                    ("plugin.security.file.ca", format!("{directory}/ca.pem")),
                ];
                Ok((WITHOUT_TOKENS, settings))
            }
            _ if needs_token => Err(ProviderError::new(
                ErrorCode::ValidationFailed,
                "this network uses tokens, so issuer is required in providers.helper.config",
            )),
            _ => Ok((WITHOUT_TOKENS, vec![("plugin.security.provider", "file".to_owned())])),
        }
    }
}

impl Provider for Helper {
    fn schema(&self) -> &'static str {
        SCHEMA
    }

    fn configure(&mut self, config: &Members) -> Result<(), ProviderError> {
        config.get("brokers").and_then(Value::as_str).unwrap_or_default().clone_into(&mut self.brokers);
        self.issuer = config.get("issuer").and_then(Value::as_str).map(str::to_owned);
        Ok(())
    }

    fn execute(&mut self, call: &Execute) -> Result<Executed, ProviderError> {
        let text = |name: &str| call.attrs.get(name).and_then(Value::as_str).unwrap_or_default();
        let inventory: serde_json::Value = serde_json::from_str(text("inventory")).map_err(|error| {
            ProviderError::new(ErrorCode::ValidationFailed, format!("inventory: {error}"))
        })?;
        let identity = text("identity");
        let answer: Value = if identity.ends_with(".example.net") {
            // Servers choose their own facts, so only accept known roles.
            let role = inventory.pointer("/facts/role").and_then(|role| role.as_str());
            let role = role.filter(|role| ["web", "db"].contains(role)).unwrap_or("plain");

            let (Names { collective, admin, renewer }, mut settings) = self.security(&call.attrs)?;
            settings.extend([
                ("identity", identity.to_owned()),
                ("collectives", format!("{collective},{role}")),
                ("plugin.choria.middleware_hosts", self.brokers.clone()),
                ("plugin.choria.server.provision", "false".to_owned()),
            ]);
            let configuration: Members =
                settings.into_iter().map(|(key, text)| (key.to_owned(), Value::from(text))).collect();

            // Without this policy, the server can never be renewed.
            let policy = format!("policy default deny\nallow\t{renewer}\treprovision\t*\t*\n");
            let operators = ("rpcutil.policy", format!("allow\t{admin}\tping\t*\t*\n").into());
            let policies = Value::object([("choria_provision.policy", policy.into()), operators]);
            Value::object([("configuration", configuration.into()), ("action_policies", policies)])
        } else {
            [("defer", Value::from(true)), ("msg", "not one of ours".into())].into_iter().collect()
        };
        Ok(Executed { outputs: answer.as_object().cloned().unwrap_or_default(), undo: None })
    }
}

fn main() -> ExitCode {
    kit::main(&mut Helper::default())
}
