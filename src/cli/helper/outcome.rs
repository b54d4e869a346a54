//! Determines what the daemon would do with a helper's reply, and whether the server would come into service.
//! Has no side effects.
//!
//! This is the judging part of `helper test`. It builds the requests with the daemon's own functions, but
//! puts placeholders where the daemon would sign or encrypt something.

use std::collections::BTreeSet;

use quartermaster_actors::host::{
    Features, HelperWish, ProvisionerParts, ServerSoftware, configure_request, key_problem, restart_request,
    update_request,
};
use quartermaster_common::suggest::{hint, near};
use quartermaster_proto::choria::agents::{ConfigureInput, CsrReply, ShutdownInput};
use quartermaster_proto::choria::chain::{MIN_VALIDITY, ServerTokenOrder};
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::helper::{
    HelperReply, PolicyCaller, ReplyTarget, ReprovisionAuthority, ServerCertainties, ServerNetwork,
    check_reply_with_certainties,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::redact::KEY_PLACEHOLDER;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum HelperDecision {
    Configure,
    /// The helper is asked again later.
    Defer,
    Shutdown,
    /// The server is upgraded before anything else.
    Upgrade,
    /// The reply can't be used.
    #[default]
    Fail,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct PlannedRequest {
    /// Agent and action, such as `choria_provision#configure`.
    pub to: String,
    pub arguments: Value,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(super) struct HelperOutcome {
    pub decision: HelperDecision,
    /// The requests to the server, in order.
    pub requests: Vec<PlannedRequest>,
    /// The claims of the server JWT.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_token: Option<Value>,
    /// Problems that make the provisioning of the server fail.
    pub errors: Vec<String>,
    pub warnings: Vec<String>,
    /// The configuration would be sent, although it puts the server outside the monitored collectives.
    #[serde(skip)]
    pub is_unconfirmable: bool,
}

/// The parts of the helper's input that influence the outcome.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct ServerInput {
    pub identity: Identity,
    /// Only present with `features.pki`.
    #[serde(default)]
    csr: Option<CsrFields>,
    #[serde(default)]
    ed25519_pubkey: Option<PublicKey>,
    #[serde(default)]
    inventory: String,
    #[serde(default)]
    jwt: Option<ProvisioningFields>,
}

#[derive(Debug, Clone, Deserialize)]
struct CsrFields {
    csr: String,
    #[serde(default)]
    ssldir: String,
}

#[derive(Debug, Clone, Deserialize)]
struct PublicKey {
    public_key: String,
    #[serde(default)]
    directory: String,
}

#[derive(Debug, Clone, Deserialize)]
struct ProvisioningFields {
    #[serde(default)]
    ou: Option<String>,
    /// Whether the server enters provisioning mode by default.
    chpd: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
struct Inventory {
    #[serde(default)]
    version: String,
    #[serde(default)]
    upgradable: bool,
}

/// The settings that influence the outcome.
#[derive(Debug, Clone)]
pub(super) struct ReplyContext<'a> {
    pub features: Features,
    /// The source of upgrades; may be empty.
    pub upgrades_repository: &'a str,
    pub upgrades_optional: bool,
    /// The token sent in every `choria_provision` request.
    pub token: &'a str,
    /// In Unix seconds.
    pub now: i64,
    pub network: ServerNetwork,
    /// Whether the reply sends the server to the brokers of `network`.
    pub joins_network: bool,
    /// Whether Quartermaster would add a certificate, or why it refuses to.
    pub certifies: Result<bool, String>,
}

pub(crate) fn outcome(
    reply: &HelperReply,
    server: &ServerInput,
    context: &ReplyContext<'_>,
) -> HelperOutcome {
    let mut outcome = HelperOutcome { decision: HelperDecision::Configure, ..HelperOutcome::default() };
    let wish = HelperWish::of(reply);
    if wish == Ok(HelperWish::Defer) {
        outcome.decision = HelperDecision::Defer;
        if reply.shutdown {
            outcome.warnings.push("`defer` and `shutdown` are both true: only `defer` is used".to_owned());
        }
        if reply.msg.is_empty() {
            outcome.warnings.push("`defer` is set without `msg`: the log will not show a reason".to_owned());
        }
        return outcome;
    }
    if wish == Ok(HelperWish::Shutdown) {
        outcome.decision = HelperDecision::Shutdown;
        outcome.request("shutdown", &ShutdownInput { token: context.token.into() });
        return outcome;
    }

    if let Err(refusal) = &context.certifies {
        outcome.errors.push(refusal.clone());
    }
    outcome.check_certificate(reply, context);
    outcome.check_token(reply, server, context);

    if outcome.plan_upgrade(reply, server, context) {
        outcome.decision = HelperDecision::Upgrade;
    } else {
        if reply.configuration.is_empty() {
            outcome
                .errors
                .insert(0, "`configuration` is empty: the server would not be configured".to_owned());
        } else {
            outcome.check_startup_needs(reply, server, context);
        }
        outcome.plan_configure(reply, server, context);
    }

    if !outcome.errors.is_empty() {
        outcome.decision = HelperDecision::Fail;
    }
    outcome
}

/// Warns if the server would refuse a reprovision request from one of these callers, or if its own files decide that.
pub(crate) fn missing_policy(reply: &HelperReply, callers: &[PolicyCaller]) -> Option<String> {
    if reply.configuration.is_empty() {
        return None;
    }

    let authority = ReprovisionAuthority::of(reply);
    if authority == ReprovisionAuthority::Token {
        let refusal = callers.iter().find_map(|caller| authority.refusal(caller))?;
        return Some(format!("the server cannot be renewed, because {refusal}"));
    }

    let has_own_files = reply.action_policies.is_empty() && reply.uses_action_policies();
    let denied: Vec<_> =
        callers.iter().filter(|caller| has_own_files || authority.allows(caller) == Some(false)).collect();
    if denied.is_empty() {
        return None;
    }

    let names =
        Vec::from_iter(denied.iter().filter_map(|caller| caller.id.as_deref()).collect::<BTreeSet<_>>());
    let whom = if names.is_empty() { String::new() } else { format!(" for {}", names.join(" and ")) };
    let unless = if has_own_files { " unless the policy files on the server allow that" } else { "" };
    Some(format!(
        "`action_policies` has no `choria_provision.policy` that allows `reprovision`{whom}, with tabs between its fields, so the server cannot be renewed{unless}; see docs/policies.md"
    ))
}

/// Warnings about unknown keys in a reply. They are ignored, but often misspelt.
pub(crate) fn unknown_keys(reply: &Value) -> Vec<String> {
    let Value::Object(members) = reply else { return Vec::new() };
    let keys = || HelperReply::DEFER_AND_SHUTDOWN_KEYS.into_iter().chain(HelperReply::CONTENT_KEYS);
    // A key that differs only in upper and lower case is accepted if the exact key is missing, except for `revision`.
    let is_replaceable = |known: &str| known != "revision" && members.get(known).is_none_or(Value::is_null);
    let is_read = |key: &str| {
        keys().any(|known| key == known || (key.eq_ignore_ascii_case(known) && is_replaceable(known)))
    };

    let unknown = members.keys().filter(|key| !is_read(key));
    unknown
        .map(|key| format!("unknown key `{}` is ignored{}", key.escape_debug(), hint(near(key, keys()))))
        .collect()
}

impl HelperOutcome {
    /// Records that the server would be in none of the monitored collectives. That is an error if an instance would
    /// refuse to send the configuration.
    pub(super) fn note_outside_collectives(&mut self, problem: String, is_refused: bool) {
        // The check of the configuration has warned of it too, without naming the network.
        self.warnings.retain(|warning| !problem.starts_with(warning.as_str()));

        if is_refused {
            self.errors.push(problem);
            self.decision = HelperDecision::Fail;
        } else {
            self.warnings.push(problem);
            self.is_unconfirmable = true;
        }
    }

    /// Adds a request to the agent `choria_provision`.
    fn request(&mut self, action: &str, input: &impl Serialize) {
        let arguments = serde_json::to_value(input).unwrap_or_default();
        self.requests.push(PlannedRequest { to: format!("choria_provision#{action}"), arguments });
    }

    /// Checks that the reply has everything that the server needs in order to start.
    fn check_startup_needs(&mut self, reply: &HelperReply, server: &ServerInput, context: &ReplyContext<'_>) {
        let csr = server.csr.clone().map(|CsrFields { csr, ssldir }| CsrReply {
            csr,
            ssldir,
            public_key: String::new(),
        });
        let token_folder = match &server.ed25519_pubkey {
            Some(key) if context.features.ed25519 => Some(key.directory.as_str()),
            _ => None,
        };
        let target = ReplyTarget {
            identity: &server.identity,
            token_folder,
            csr: csr.as_ref(),
            organisation: server.jwt.as_ref().and_then(|claims| claims.ou.as_deref()),
            // A refusal to sign has been reported already, and must not also count as a missing certificate.
            will_be_certified: context.certifies != Ok(false),
        };
        let certain = ServerCertainties {
            joins_network: context.joins_network,
            provisions_by_default: server.jwt.as_ref().is_some_and(|claims| claims.chpd == Some(true)),
            has_no_other_settings: true,
        };

        let problems = check_reply_with_certainties(reply, &target, &context.network, certain, context.now);
        self.errors.extend(problems.errors);
        self.warnings.extend(problems.warnings);
    }

    fn check_certificate(&mut self, reply: &HelperReply, context: &ReplyContext<'_>) {
        if let Some(problem) = key_problem(reply, context.features) {
            self.errors.push(format!("`key` cannot be encrypted for the server: {problem}"));
        }
        if reply.certificate.is_empty() && context.features.pki && context.certifies == Ok(false) {
            self.warnings.push("features.pki is enabled, but `certificate` is missing".to_owned());
        }
    }

    /// Works out the claims of the token that the server would get.
    fn check_token(&mut self, reply: &HelperReply, server: &ServerInput, context: &ReplyContext<'_>) {
        if !context.features.ed25519 {
            if reply.server_claims.is_some() {
                self.warnings.push("`server_claims` is ignored: features.ed25519 is disabled".to_owned());
            }
            return;
        }

        let Some(key) = server.ed25519_pubkey.as_ref() else {
            self.errors.push("features.ed25519 is enabled, but the input has no `ed25519_pubkey`".to_owned());
            return;
        };
        let mut public = [0; 32];
        if hex::decode_to_slice(&key.public_key, &mut public).is_err() {
            self.errors
                .push("`ed25519_pubkey.public_key` of the input is not 64 hexadecimal digits".to_owned());
            return;
        }

        let order = ServerTokenOrder::new(
            &server.identity,
            public,
            reply.server_claims.as_ref(),
            &reply.configuration,
        );
        if let Some(exp) = order.exp.filter(|exp| exp - context.now <= MIN_VALIDITY) {
            self.warnings.push(format!(
                "`server_claims.exp` is {exp}, a date in the past or less than an hour away: the configured \
                 validity is used instead"
            ));
        }

        let permissions = order.permissions.map(|permissions| json!(permissions));
        self.server_token = Some(json!({
            "identity": order.identity,
            "public_key": order.public_key,
            "ou": order.ou,
            "collectives": order.collectives,
            "permissions": permissions,
            "pub_subjects": order.pub_subjects,
            "exp": order.exp.filter(|exp| exp - context.now > MIN_VALIDITY),
        }));
    }

    /// Returns true if the server would be upgraded. Then it is not configured until it returns.
    fn plan_upgrade(
        &mut self,
        reply: &HelperReply,
        server: &ServerInput,
        context: &ReplyContext<'_>,
    ) -> bool {
        if reply.upgrade.is_empty() {
            return false;
        }
        if !context.features.upgrades {
            self.warnings.push("`upgrade` is ignored: features.upgrades is disabled".to_owned());
            return false;
        }

        let inventory: Inventory = serde_json::from_str(&server.inventory).unwrap_or_default();
        let software = ServerSoftware { version: &inventory.version, is_upgradable: inventory.upgradable };
        let repository = Some(context.upgrades_repository).filter(|repository| !repository.is_empty());
        let problem = match update_request(reply, software, repository, context.token) {
            None => return false,
            Some(Ok(input)) => {
                self.request("release_update", &input);
                return true;
            }
            Some(Err(problem)) => problem,
        };

        let text = format!("upgrade to {}: {problem}", reply.upgrade);
        if context.upgrades_optional {
            self.warnings.push(format!(
                "{text}; upgrades are optional, so the server would be configured without the upgrade"
            ));
        } else {
            self.errors.push(text);
        }
        false
    }

    fn plan_configure(&mut self, reply: &HelperReply, server: &ServerInput, context: &ReplyContext<'_>) {
        let config = ConfigureInput::config_text(&reply.configuration);
        let csr_directory = server.csr.as_ref().map(|csr| csr.ssldir.as_str());
        let placeholder = |is_sent: bool, text: &'static str| if is_sent { text } else { "" };
        let own = ProvisionerParts {
            server_token: placeholder(self.server_token.is_some(), "(the server's token, signed)"),
            encrypted_key: placeholder(reply.key.is_some(), KEY_PLACEHOLDER),
            ecdh_public: placeholder(reply.key.is_some(), "(the provisioner's public key for this server)"),
            token: context.token,
        };

        let mut request = configure_request(reply, &config, csr_directory, own);
        if context.certifies == Ok(true) {
            request.certificate = "(the server's certificate, signed)".into();
            if reply.ca.is_empty() {
                request.ca = "(the CA of choria.cfg)".into();
            }
        }

        self.request("configure", &request);
        self.request("restart", &restart_request(context.token));
    }
}
