//! Completes the output of a rule with everything that Quartermaster knows already, for `evaluate.rs` and the checks.
//!
//! [`RulesSite`] builds the default response: the server's name, its brokers, its security settings, and a policy
//! that lets us reprovision it. [`merge`] puts a rule's keys on top, so a rule always overrides a default.
//! A default that would contradict another key of the rule is left out.
//! `normalize_reply` gives the result the form that a helper would have written.

use std::sync::Arc;

use quartermaster_kit::provider::{Members, Value};
use quartermaster_proto::choria::token::{DEFAULT_OU, VerifyKey};
use quartermaster_proto::helper::{HelperInput, HelperReply, NetworkTrust};

use crate::model::network::{BROKERS, SRV_DOMAIN};
use crate::vault::KnownNetwork;

const USE_SRV: &str = "plugin.choria.use_srv";
/// Choria refuses to start if this is set together with issuers.
const TRUSTED_SIGNERS: &str = "plugin.security.choria.trusted_signers";

/// What the default response needs to know about the deployment.
#[derive(Debug, Clone, Default)]
pub struct RulesSite {
    /// The default Choria network. Its `directory` lists the others, if the deployment has several.
    pub network: Arc<KnownNetwork>,
    /// The settings with which servers find their brokers.
    pub brokers: Vec<(&'static str, String)>,
    /// The setting `choria_insecure`. Servers then get no settings for a token.
    pub is_insecure: bool,
}

impl RulesSite {
    /// The network that lists one of the brokers in the rule's output, or else the default network.
    pub(super) fn network_for(&self, rule_output: &Value) -> &KnownNetwork {
        let brokers = choria_setting(rule_output, BROKERS);
        // With a single network there is nothing to choose, so the brokers are ignored.
        let mut brokers =
            brokers.filter(|_| self.network.directory().has_several()).cloned().unwrap_or_default();
        to_text(&mut brokers);
        self.network.of_brokers(brokers.as_str())
    }

    /// The default settings with which the server finds its brokers. SRV lookups are not turned off for a rule that
    /// sets their domain, or that removes the list of brokers.
    pub(super) fn broker_defaults(
        &self,
        rule_output: &Value,
    ) -> impl Iterator<Item = &(&'static str, String)> {
        let needs_srv = choria_setting(rule_output, SRV_DOMAIN).is_some_and(|domain| !domain.is_null())
            || choria_setting(rule_output, BROKERS).is_some_and(Value::is_null);
        self.brokers.iter().filter(move |(key, _)| !(needs_srv && *key == USE_SRV))
    }

    /// The default response. The brokers in `rule_output` select the network.
    pub(super) fn defaults(&self, input: &HelperInput, rule_output: &Value) -> Value {
        let destination = self.network_for(rule_output);
        // The network's collectives and type of credentials, as its files describe them now.
        let network = destination.current();
        let mut reply = Members::new();
        let mut settings = Members::new();
        let mut set = |key: &str, value: &str| {
            settings.insert(key.to_owned(), value.into());
        };

        set("identity", &input.identity);
        set("plugin.choria.server.provision", "false");
        for (key, value) in self.broker_defaults(rule_output) {
            set(key, value);
        }
        if let Some(collective) = network.collectives.first() {
            set("collectives", collective);
        }

        // Servers authenticate either with a token or with a certificate. For a token, the server has sent a public
        // key, and for a certificate a CSR, each with the directory in which it keeps its credentials.
        let uses_tokens = !self.is_insecure && !matches!(network.trust, NetworkTrust::Certificates { .. });
        if uses_tokens && let Some(key) = &input.ed25519_pubkey {
            let organisation =
                input.organisation().filter(|name| !name.is_empty()).unwrap_or_else(|| DEFAULT_OU.to_owned());

            set("plugin.security.provider", "choria");
            set("plugin.security.choria.token_file", &format!("{}/server.jwt", key.directory));
            set("plugin.security.choria.seed_file", &format!("{}/server.seed", key.directory));
            if choria_setting(rule_output, TRUSTED_SIGNERS).is_none_or(Value::is_null) {
                set("plugin.security.issuer.names", &organisation);
            }
            if let Some(issuer) = self.issuer(&network.trust) {
                set(&format!("plugin.security.issuer.{organisation}.public"), &hex::encode(issuer));
            }
            // A server cannot join a collective that its token doesn't allow.
            if let Some(collective) = collective_in_token(rule_output, &network.collectives) {
                set("collectives", collective);
            }

            reply.insert("server_claims".to_owned(), Value::object([("ou", organisation.into())]));
        } else if let Some(csr) = &input.csr {
            set("plugin.security.provider", "file");
            for (key, file) in [("certificate", "certificate.pem"), ("key", "private.pem"), ("ca", "ca.pem")]
            {
                set(&format!("plugin.security.file.{key}"), &format!("{}/{file}", csr.ssldir));
            }
        } else if self.is_insecure {
            set("plugin.security.provider", "file");
        }

        reply.insert("action_policies".to_owned(), Self::default_policies(destination));
        reply.insert("configuration".to_owned(), settings.into());
        reply.into()
    }

    /// The policy that allows our instances, and nobody else, to reprovision the server. Renewal depends on it.
    pub(super) fn default_policies(network: &KnownNetwork) -> Value {
        let callers = network.callers().join(" ");
        // The fields are the callers (the IDs of all our instances), the action, and any facts and classes.
        let policy = format!("policy default deny\nallow\t{callers}\treprovision\t*\t*\n");
        Value::object([("choria_provision.policy", policy.into())])
    }

    /// The public key of the network's issuer: that of our own token, or else the key that verifies provisioning.jwt,
    /// the token with which new servers authenticate.
    fn issuer(&self, trust: &NetworkTrust) -> Option<[u8; 32]> {
        if let NetworkTrust::Issuer { public_key: Some(key) } = trust {
            return Some(*key);
        }

        if let VerifyKey::Ed25519(key) = self.network.verify_key()? { Some(key) } else { None }
    }
}

/// A Choria setting in the output of a rule. It is null if the rule removes it.
fn choria_setting<'a>(rule_output: &'a Value, key: &str) -> Option<&'a Value> {
    rule_output.get("configuration")?.get(key)
}

/// If the rule limits the token to certain collectives: the first `monitored` one among them, or else their first.
/// `None` without monitored collectives, because the rules then have no default collective.
fn collective_in_token<'a>(rule_output: &'a Value, monitored: &'a [String]) -> Option<&'a str> {
    let Value::List(allowed) = rule_output.get("server_claims")?.get("collectives")? else { return None };
    let allowed: Vec<_> = allowed.iter().filter_map(Value::as_str).collect();

    let shared = monitored.iter().map(String::as_str).find(|name| allowed.contains(name));
    shared.or_else(|| allowed.first().copied().filter(|_| !monitored.is_empty()))
}

/// Merges `above` over `below`. Mappings are merged field by field, and any other value replaces the one below it.
pub(super) fn merge(below: Value, above: Value) -> Value {
    match (below, above) {
        (Value::Object(mut below), Value::Object(above)) => {
            for (name, value) in above {
                let merged = merge(below.remove(&name).unwrap_or_default(), value);
                below.insert(name, merged);
            }
            Value::Object(below)
        }
        (_, above) => above,
    }
}

/// Removes nulls, and turns the values that a helper would write as text into text.
pub(super) fn normalize_reply(reply: &Value) -> Value {
    let Value::Object(mut members) = without_nulls(reply) else { return reply.clone() };
    for (name, value) in &mut members {
        match (name.as_str(), value) {
            ("configuration", Value::Object(settings)) => {
                for setting in settings.values_mut() {
                    to_text(setting);
                }
            }
            (name, value) if HelperReply::TEXT_KEYS.contains(&name) => to_text(value),
            _ => {}
        }
    }
    members.into()
}

fn without_nulls(value: &Value) -> Value {
    match value {
        Value::Object(members) => members
            .iter()
            .filter(|(_, part)| !part.is_null())
            .map(|(name, part)| (name.clone(), without_nulls(part)))
            .collect(),
        Value::List(items) => items.iter().filter(|item| !item.is_null()).map(without_nulls).collect(),
        other => other.clone(),
    }
}

/// Turns a number or a boolean into text, and a list of scalars into its items with commas between them. Maps and
/// other lists stay as they are, and the validation of the response refuses them later.
fn to_text(value: &mut Value) {
    let text = match value {
        Value::List(items) => {
            items.iter().map(scalar_text).collect::<Option<Vec<_>>>().map(|items| items.join(","))
        }
        Value::String(_) => None,
        _ => scalar_text(value),
    };
    if let Some(text) = text {
        *value = text.into();
    }
}

pub(super) fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::Bool(_) | Value::Number(_) => Some(value.to_json()),
        other => other.as_str().map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_kit::provider::Limits;
    use quartermaster_proto::choria::agents::Gen25519Reply;
    use serde_json::json;

    use super::*;

    /// The value of this setting for a server with a token, if the rule has these keys.
    fn completed(rule: &serde_json::Value, key: &str) -> Option<String> {
        let network = KnownNetwork::default().with(true, vec!["choria".to_owned(), "all".to_owned()], None);
        let brokers = vec![(BROKERS, "nats://west:4222".to_owned()), (USE_SRV, "false".to_owned())];
        let site = RulesSite { network: Arc::new(network), brokers, is_insecure: false };
        let new_key = Gen25519Reply {
            public_key: String::new(),
            directory: "/etc".to_owned(),
            signature: String::new(),
        };
        let input = HelperInput { ed25519_pubkey: Some(new_key), ..HelperInput::default() };

        let rule_output = Value::from_json(&rule.to_string(), &Limits::PROVIDER).unwrap();
        let reply = normalize_reply(&merge(site.defaults(&input, &rule_output), rule_output));
        choria_setting(&reply, key).and_then(Value::as_str).map(str::to_owned)
    }

    #[test]
    fn defaults_never_contradict_the_rule() {
        const ISSUERS: &str = "plugin.security.issuer.names";

        for (rule, key, expected) in [
            (json!({}), USE_SRV, Some("false")),
            (json!({"configuration": {SRV_DOMAIN: "east", BROKERS: null}}), USE_SRV, None),
            (json!({"configuration": {SRV_DOMAIN: "east"}}), USE_SRV, None),
            (json!({"configuration": {BROKERS: null}}), USE_SRV, None),
            (json!({"configuration": {SRV_DOMAIN: "east", USE_SRV: false}}), USE_SRV, Some("false")),
            (json!({}), ISSUERS, Some("choria")),
            (json!({"configuration": {TRUSTED_SIGNERS: "ab"}}), ISSUERS, None),
            (json!({"server_claims": {"collectives": ["web", "choria"]}}), "collectives", Some("choria")),
            (json!({"server_claims": {"collectives": ["web", "all"]}}), "collectives", Some("all")),
            (json!({"server_claims": {"collectives": ["web"]}}), "collectives", Some("web")),
        ] {
            assert_eq!(completed(&rule, key).as_deref(), expected, "{rule}");
        }
    }
}
