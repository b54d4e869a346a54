//! A summary of the configuration that a server is sent, part by part. Provisioning attempts store one in the
//! server's snapshot, and the preflight check computes a new one, so that `diff` can show what would change.
//!
//! A *part* is a Choria setting, or something else with a name in brackets, such as a policy or `(signer)`. Values
//! that may be secret are only kept as digests. Data that is new each time a server is provisioned is left out:
//! keys, signatures and dates. Policies are compared by their digests too, and their redacted texts are kept beside
//! those, for the diffs that admins see.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::token::parse_server;
use quartermaster_proto::helper::HelperReply;
use serde::{Deserialize, Serialize};

use super::{key_fingerprint, root_fingerprints, short_digest, signer_fingerprint};
use crate::model::PartChange;
use crate::model::network::{BROKERS, BrokerSettings, PresentBrokers, broker_set};
use crate::model::redaction::{REDACTED, is_displayable_setting, redact_policy};

/// The names of the parts for the key or CA that signed the credentials, and for the root CAs that the server trusts.
const SIGNER: &str = "(signer)";
const ROOTS: &str = "(roots)";
/// Maximum length of a displayed value, in bytes. Of longer values, only the digest is kept.
// limit: `diff`: values of up to {bytes} are shown
const MAX_SHOWN: usize = 1 << 10;
/// Maximum length of the texts of all policies, in bytes. Of further ones, only the digest is kept.
// limit: `diff`: policies of up to {bytes} for each server are shown
const MAX_POLICY_TEXTS: usize = 16 << 10;

/// The fingerprint of the signing key of a token, or of the CA that issued a certificate.
#[derive(Debug, Clone)]
pub struct Signer(String);

impl Signer {
    pub fn of_token(token: &str) -> Option<Self> {
        let issuer = parse_server(token).ok()?.standard.iss?;
        // The issuer claim has the ID of the signing key's own token, which changes when that token is renewed. The
        // key stays the same, and is the last part of the claim.
        let key = issuer.rsplit('.').next()?;
        Some(Self(key_fingerprint(key)))
    }

    pub(crate) fn of_certificate(pem: &str) -> Option<Self> {
        signer_fingerprint(pem).map(Self)
    }
}

impl From<Signer> for String {
    fn from(signer: Signer) -> Self {
        signer.0
    }
}

/// The form in which a part's value is compared. Brokers are compared as a set.
fn comparable<'a>(name: &str, value: &'a str) -> Cow<'a, str> {
    if name == BROKERS { broker_set(value).into() } else { value.into() }
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SentParts {
    /// Values that operators may see.
    shown: BTreeMap<String, String>,
    /// The digests of all others.
    hidden: BTreeMap<String, u64>,
    /// The redacted texts of the policies in `hidden`, as far as they fit. Only admins may see them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    policies: BTreeMap<String, String>,
}

impl SentParts {
    /// Summarizes the configuration that the rules or helper have produced. Settings that may be secret are hidden.
    pub(crate) fn of(reply: &HelperReply) -> Self {
        let mut parts = Self::default();
        for (name, value) in &reply.configuration {
            if is_displayable_setting(name, value) {
                parts.show(name, value.clone());
            } else {
                parts.hide(name.clone(), value);
            }
        }

        for (name, text) in reply.action_policies.iter().chain(&reply.opa_policies) {
            let part = format!("({name})");
            parts.keep_policy_text(&part, text);
            parts.hide(part, text);
        }
        // The callers that the `allow` lines of the action policies name.
        parts.show_list("(callers)", reply.allowed_callers());

        if let Some(claims) = &reply.server_claims {
            let permissions =
                claims.permissions.and_then(|permissions| serde_json::to_string(&permissions).ok());
            parts.show_list("(token permissions)", permissions.as_deref());
            parts.show_list("(token organisation)", claims.ou.as_deref());
            parts.show_list("(token collectives)", claims.collectives.iter().map(String::as_str));
            parts.show_list("(token subjects)", claims.pub_subjects.iter().map(String::as_str));
        }

        parts.set_roots(&reply.ca);
        parts.set_signer(Signer::of_certificate(&reply.certificate));
        parts
    }

    fn keep_policy_text(&mut self, part: &str, text: &str) {
        let room = MAX_POLICY_TEXTS.saturating_sub(self.policies.values().map(String::len).sum());
        if text.len() <= room {
            self.policies.insert(part.to_owned(), redact_policy(text));
        }
    }

    /// The text of a policy, which is empty if the server has no such policy. `None` if only its digest is known.
    pub(super) fn policy_text(&self, part: &str) -> Option<&str> {
        if self.hidden.contains_key(part) { self.policies.get(part).map(String::as_str) } else { Some("") }
    }

    /// Makes room in a snapshot that is too large. Returns false if there was nothing to drop.
    pub(super) fn drop_policy_texts(&mut self) -> bool {
        !std::mem::take(&mut self.policies).is_empty()
    }

    /// Takes from `other` the texts of the parts of which only the same digest is known here.
    pub(super) fn fill_from(&mut self, other: &Self) {
        for (name, value) in &other.shown {
            if self.hidden.get(name).copied() == other.digest(name) {
                self.hidden.remove(name);
                self.shown.insert(name.clone(), value.clone());
            }
        }
        for (name, text) in &other.policies {
            if self.digest(name) == other.digest(name) {
                self.policies.entry(name.clone()).or_insert_with(|| text.clone());
            }
        }
    }

    /// Whether there is a part of which neither the value nor the text is known.
    pub(super) fn has_bare_digests(&self) -> bool {
        self.hidden.keys().any(|name| !self.policies.contains_key(name))
    }

    /// Records the signing key or CA. `None` changes nothing.
    pub(crate) fn set_signer(&mut self, signer: Option<Signer>) {
        if let Some(Signer(name)) = signer {
            self.show(SIGNER, name);
        }
    }

    pub(crate) fn set_roots(&mut self, pem: &str) {
        self.show_list(ROOTS, root_fingerprints(pem).iter().map(String::as_str));
    }

    /// Whether the server was sent an action policy. Its part is named after its file, such as `(rpcutil.policy)`.
    pub(crate) fn has_policies(&self) -> bool {
        self.hidden.keys().any(|name| name.ends_with(".policy)"))
    }

    /// The value of a setting that holds no secret.
    pub(crate) fn setting(&self, name: &str) -> Option<&str> {
        self.shown.get(name).map(String::as_str)
    }

    /// Where the configuration sends its server. Empty if its brokers are hidden.
    pub(crate) fn broker_settings(&self) -> BrokerSettings<'_> {
        if self.hidden.contains_key(BROKERS) {
            return BrokerSettings::default();
        }
        BrokerSettings::read(|name| self.setting(name))
    }

    /// This configuration's brokers, for a comparison with those of a `new` one.
    pub(crate) fn present_brokers<'a>(&'a self, new: BrokerSettings<'a>) -> PresentBrokers<'a> {
        let Some(digest) = self.hidden.get(BROKERS) else { return self.broker_settings().into() };
        let is_same = new.brokers.is_some_and(|new| short_digest(broker_set(new).as_bytes()) == *digest);
        if is_same { new.into() } else { PresentBrokers::Different }
    }

    /// Whether a server that was provisioned as `host` runs under the name `running` with this configuration.
    pub(crate) fn gives_name(&self, host: &Identity, running: &Identity) -> bool {
        match self.digest("identity") {
            Some(digest) => digest == short_digest(running.as_str().as_bytes()),
            None => host == running,
        }
    }

    /// Whether the configuration has this setting, even if its value is hidden.
    pub(crate) fn has_setting(&self, name: &str) -> bool {
        self.shown.contains_key(name) || self.hidden.contains_key(name)
    }

    pub(crate) fn signer(&self) -> Option<String> {
        self.shown.get(SIGNER).cloned()
    }

    pub(crate) fn roots(&self) -> Option<String> {
        self.shown.get(ROOTS).cloned()
    }

    /// The digests of all parts with the server's own name masked, so that servers of the same kind compare as equal.
    ///
    /// The tracker uses this to find out whether other servers are in service with a lost server's configuration.
    pub(crate) fn with_name_masked(&self, name: &Identity) -> BTreeMap<String, u64> {
        let shown = self.shown.iter().map(|(part, value)| {
            (part.clone(), short_digest(without_name(&comparable(part, value), name).as_bytes()))
        });
        shown.chain(self.hidden.clone()).collect()
    }

    /// What would be different in `new`.
    pub(crate) fn changes_to(&self, new: &Self) -> Vec<PartChange> {
        if self == new {
            return Vec::new();
        }

        let names: BTreeSet<_> = self.names().chain(new.names()).collect();
        let mut changes = Vec::new();
        for name in names {
            // Most values are unchanged, and comparing texts is much faster than computing their digests.
            let is_same_text = self.shown.get(name).is_some_and(|value| new.shown.get(name) == Some(value));
            if is_same_text || self.digest(name) == new.digest(name) {
                continue;
            }

            // If `new` lacks the signing key or the root CAs, they are unknown and not removed. That happens when
            // HashiCorp Vault signs.
            let to = new.text(name);
            let is_unknown = to.is_none() && [SIGNER, ROOTS].contains(&name.as_str());
            if !is_unknown {
                changes.push(PartChange { name: name.clone(), from: self.text(name), to });
            }
        }
        changes
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        self.shown.keys().chain(self.hidden.keys())
    }

    fn digest(&self, name: &str) -> Option<u64> {
        let of_shown = self.shown.get(name).map(|value| short_digest(comparable(name, value).as_bytes()));
        of_shown.or_else(|| self.hidden.get(name).copied())
    }

    /// What operators see of a part. `None` if there is no such part.
    fn text(&self, name: &str) -> Option<String> {
        if let Some(value) = self.shown.get(name) {
            // An earlier release may have stored a value that now counts as secret.
            let is_open = name.starts_with('(') || is_displayable_setting(name, value);
            return Some(if is_open { value.clone() } else { REDACTED.to_owned() });
        }
        self.hidden.contains_key(name).then(|| REDACTED.to_owned())
    }

    fn show(&mut self, name: &str, value: String) {
        if value.len() <= MAX_SHOWN {
            self.shown.insert(name.to_owned(), value);
        } else {
            self.hide(name.to_owned(), &value);
        }
    }

    /// Shows the items sorted and without duplicates, so that their order doesn't count as a change.
    fn show_list<'a>(&mut self, name: &str, items: impl IntoIterator<Item = &'a str>) {
        let items = Vec::from_iter(BTreeSet::from_iter(items));
        if !items.is_empty() {
            self.show(name, items.join(", "));
        }
    }

    fn hide(&mut self, name: String, value: &str) {
        let digest = short_digest(comparable(&name, value).as_bytes());
        self.hidden.insert(name, digest);
    }
}

fn without_name(value: &str, name: &Identity) -> String {
    value.replace(name.as_str(), "NAME")
}
