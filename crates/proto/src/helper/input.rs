//! The input of a helper.
//!
//! It is a JSON object with keys in the same order as from the Choria Provisioner, which the order of the fields of
//! `HelperInput` must keep. A helper that is a provider gets its fields as attributes of the action `provision`.
//! Expressions in rules and in steps see the same values.

use std::collections::BTreeMap;

use quartermaster_kit::json;
use quartermaster_kit::provider::{
    ActionSchema, Limits, Members, Schema, Segment, SyntaxError, ValidationError, Value, validate,
};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::choria::agents::{CsrReply, Gen25519Reply};
use crate::choria::attestation::{MachineKey, SSH};

/// Which optional steps a deployment uses (`features` in the configuration).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Features {
    /// Fetch and check a certificate request.
    pub pki: bool,
    /// Fetch and verify the server's provisioning token.
    pub jwt: bool,
    /// Make the server create an Ed25519 key, and issue a server token for it.
    pub ed25519: bool,
    /// Update the server's software at the helper's request.
    pub upgrades: bool,
    /// Run provider steps before and after `configure`.
    pub steps: bool,
    /// Tie each name to the SSH host key of one machine, and tell the helper about that machine.
    pub admission: bool,
}

/// What is known of the machine behind a name. Unlike its facts, it can't choose these values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VerifiedMachine {
    /// The fingerprint of its SSH host key; `None` if it has shown no valid attestation.
    pub key: Option<MachineKey>,
    /// The kind of that attestation.
    #[serde(rename = "evidence")]
    pub attestation: Option<String>,
    /// The labels that the operator has put on the invitation with which it got its name.
    pub labels: BTreeMap<String, String>,
}

impl VerifiedMachine {
    pub fn new(key: Option<MachineKey>, labels: BTreeMap<String, String>) -> Self {
        Self { attestation: key.as_ref().map(|_| SSH.to_owned()), key, labels }
    }

    /// The value of `machine` in the expressions of steps and rules.
    pub fn value(&self) -> Value {
        let text = |text: Option<String>| text.map_or_default(Value::from);
        let labels = self.labels.iter().map(|(name, text)| (name.clone(), Value::from(text.as_str())));
        Value::object([
            ("key", text(self.key.as_ref().map(ToString::to_string))),
            ("evidence", text(self.attestation.clone())),
            ("labels", labels.collect()),
        ])
    }
}

/// Everything that a helper receives about a host. It contains the claims of the host's token, but none of
/// our own tokens, keys and paths.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HelperInput {
    /// The identity with which the host was discovered.
    pub identity: String,
    /// Set if x509 enrolment is enabled.
    pub csr: Option<CsrReply>,
    /// Set if issuer enrolment is enabled.
    pub ed25519_pubkey: Option<Gen25519Reply>,
    /// The inventory: a JSON object with sorted keys ([`json::sorted`]), encoded as text. The helper must
    /// decode it again.
    pub inventory: String,
    /// The verified claims of the host's provisioning token, if it was fetched.
    pub jwt: Option<Box<RawValue>>,
    /// Only with a section `admission`, and for rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub machine: Option<VerifiedMachine>,
}

impl std::fmt::Debug for HelperInput {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The claims contain the shared provisioning token.
        out.debug_struct("HelperInput").field("identity", &self.identity).finish_non_exhaustive()
    }
}

impl HelperInput {
    /// An input with the fields that every host has with these features. The checks of schemas and steps, and `helper
    /// test` take names and types from it.
    pub fn example(features: Features) -> Self {
        let text = || "x".to_owned();
        let claims = RawValue::from_string(r#"{"exp":1,"chpd":true,"extensions":{}}"#.to_owned());
        Self {
            identity: text(),
            csr: features.pki.then(|| CsrReply { csr: text(), public_key: text(), ssldir: text() }),
            ed25519_pubkey: features.ed25519.then(|| Gen25519Reply {
                public_key: text(),
                directory: text(),
                signature: text(),
            }),
            inventory: text(),
            jwt: claims.ok().filter(|_| features.jwt || features.ed25519),
            machine: features.admission.then(VerifiedMachine::default),
        }
    }

    /// The fields that are set. One that exceeds the limits becomes null.
    pub fn members(&self, limits: &Limits) -> Members {
        let bytes = json::to_secret_bytes(self);
        let texts: BTreeMap<String, &RawValue> = serde_json::from_slice(&bytes).unwrap_or_default();
        let set = texts.into_iter().filter(|(_, text)| text.get() != "null");
        set.map(|(name, text)| (name, Value::from_json(text.get(), limits).unwrap_or_default())).collect()
    }

    /// The value of `server` in the expressions of steps and rules, as far as `paths` below it need it.
    /// `inventory` is JSON, and is only parsed for such a path, because it can be large.
    pub fn server_value<'p>(
        &self,
        inventory: &str,
        paths: impl IntoIterator<Item = &'p [Segment]>,
    ) -> Result<Value, FactsError> {
        let names: Vec<_> = paths.into_iter().map(|path| path.first()).collect();
        // An empty path refers to all of `server`, and so needs every field.
        let needs = |wanted: &str| {
            names.iter().any(|name| !matches!(name, Some(Segment::Key(name)) if name != wanted))
        };

        let without_inventory = Self {
            identity: self.identity.clone(),
            csr: self.csr.clone(),
            ed25519_pubkey: self.ed25519_pubkey.clone(),
            jwt: self.jwt.clone(),
            ..Self::default()
        };
        let mut server = without_inventory.members(&Limits::PROVIDER);

        let mut parsed = Members::new();
        if !inventory.is_empty() && ["version", "facts", "inventory"].into_iter().any(needs) {
            // Objects take far more memory than their text, so they are counted first.
            let objects = inventory.split('{').filter(|rest| rest.trim_start().starts_with('"')).count();
            let smallest = Value::Object([(String::new(), Value::Null)].into()).footprint();
            if objects.saturating_mul(smallest) > MAX_FACTS_MEMORY {
                return Err(FactsError::TooLarge);
            }
            if let Value::Object(members) = Value::from_json(inventory, &Limits::PROVIDER)? {
                parsed = members;
            }
        }

        server.insert(
            "version".to_owned(),
            parsed.get("version").and_then(Value::as_str).unwrap_or_default().into(),
        );

        // The facts are only copied if the inventory, which contains them, is needed. Otherwise they are
        // moved out, and the rest is dropped.
        let facts = if needs("inventory") {
            parsed.get("facts").cloned()
        } else {
            std::mem::take(&mut parsed).remove("facts")
        };
        let facts = facts.filter(|_| needs("facts")).unwrap_or_else(Value::empty);
        server.extend([("facts".to_owned(), facts), ("inventory".to_owned(), parsed.into())]);

        let server = Value::Object(server);
        if server.footprint() > MAX_FACTS_MEMORY { Err(FactsError::TooLarge) } else { Ok(server) }
    }

    /// The claim `ou` of the server's provisioning token.
    pub fn organisation(&self) -> Option<String> {
        let claims: BTreeMap<&str, &RawValue> = serde_json::from_str(self.jwt.as_ref()?.get()).ok()?;
        serde_json::from_str(claims.get("ou")?.get()).ok()
    }

    /// The bytes for the helper's stdin: compact JSON without a final newline, like from the Choria
    /// Provisioner.
    pub fn to_json(&self) -> Vec<u8> {
        std::mem::take(&mut *json::to_secret_bytes(self))
    }
}

/// The field that only the input of a dry run has.
pub const DRY_RUN: &str = "dry_run";

/// Like [`HelperInput::to_json`], with `"dry_run": true` at the end.
pub fn dry_run_json(input: &HelperInput) -> Vec<u8> {
    #[derive(Serialize)]
    struct DryRunInput<'a> {
        #[serde(flatten)]
        input: &'a HelperInput,
        dry_run: bool,
    }

    std::mem::take(&mut *json::to_secret_bytes(&DryRunInput { input, dry_run: true }))
}

/// Why a provider with this schema can't be used for dry runs. A provider only gets the attributes that it declares.
pub fn dry_run_obstacle(schema: &Schema) -> Option<&'static str> {
    let declares_dry_run =
        schema.actions.get(PROVISION).is_some_and(|action| action.attrs.contains_key(DRY_RUN));
    (!declares_dry_run).then_some(
        "the helper cannot be used for dry runs, because its schema does not declare the attribute \
            `dry_run`",
    )
}

/// The memory that the values of one server may take while steps or rules use them, in bytes.
// limit: a server's facts, if steps or rules refer to them: {bytes} in memory
const MAX_FACTS_MEMORY: usize = 8 << 20;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FactsError {
    #[error("the server's facts cannot be used: {0}")]
    Syntax(#[from] SyntaxError),
    #[error("the server's facts would take more than {} MiB of memory", MAX_FACTS_MEMORY >> 20)]
    TooLarge,
}

/// The action that decides how a host is provisioned.
pub const PROVISION: &str = "provision";

/// The attributes of this action: the fields of the helper's input. Attributes that are null or not declared are not
/// sent.
pub const ATTRS: [&str; 6] = ["identity", "csr", "ed25519_pubkey", "inventory", "jwt", "machine"];

/// Why a provider with this schema can't be used as a helper with these features. Empty if it can.
pub fn schema_problems(schema: &Schema, features: Features) -> Vec<String> {
    let Some(action) = schema.actions.get(PROVISION) else {
        let known: Vec<&str> = schema.actions.keys().map(String::as_str).take(20).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        return vec![format!(
            "its schema does not declare the action `{PROVISION}`; declared actions: {known}"
        )];
    };

    let mut problems =
        unavailable_required_attributes(action, &HelperInput::example(features).members(&Limits::PROVIDER));

    let mut examples = example_attributes();
    examples.insert(DRY_RUN.to_owned(), true.into());
    for name in ATTRS.into_iter().chain([DRY_RUN]) {
        let Some((attr, example)) = action.attrs.get(name).zip(examples.get(name)) else { continue };
        if let Err(complaints) = validate(&attr.ty, example) {
            problems.push(format!(
                "attribute `{name}` has the wrong type {}: {}",
                attr.ty,
                ValidationError::join(&complaints)
            ));
        }
    }

    problems
}

fn unavailable_required_attributes(action: &ActionSchema, always_sent: &Members) -> Vec<String> {
    let required = action.attrs.iter().filter(|(_, attr)| attr.required && attr.default.is_none());
    let each = required.filter_map(|(name, _)| {
        if name == DRY_RUN {
            return Some(format!("its schema requires the attribute `{DRY_RUN}`, which is only sent in dry runs"));
        }
        if !ATTRS.contains(&name.as_str()) {
            let known = ATTRS.join(", ");
            return Some(format!(
                "its schema requires the attribute `{name}`, which is not sent to helpers; available: {known}"
            ));
        }
        (!always_sent.contains_key(name)).then(|| {
            format!("its schema requires the attribute `{name}`, which is not available with the enabled `features`")
        })
    });
    each.collect()
}

fn example_attributes() -> Members {
    let all = Features { pki: true, jwt: true, ed25519: true, upgrades: true, steps: true, admission: true };
    HelperInput::example(all).members(&Limits::PROVIDER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_is_an_attribute() {
        let mut names = ATTRS;
        names.sort_unstable();
        assert_eq!(example_attributes().keys().collect::<Vec<_>>(), names);
    }
}
