//! What a server allows once it has a reply's settings and policies.
//!
//! If a reply has any action policy, Choria deletes all that the server had, with its groups. An agent without a
//! policy then refuses everybody. Without any, the server keeps its own files, which we don't know.

mod file;
pub(crate) mod findings;

use self::file::PolicyRequest;
use super::HelperReply;
use crate::choria::network::REPROVISION_ACTION;

const REPROVISION_POLICY: &str = "choria_provision.policy";
const ENABLE_DEFAULT: &str = "plugin.actionpolicy.enable_default";
const ALLOW_ALL_POLICY: &str = "policy default allow\n";

/// How a server decides who may reprovision it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ReprovisionAuthority {
    /// Like this policy, whatever its settings are.
    Policy(String),
    /// By the caller's token.
    Token,
    /// By its own files, or by Rego.
    #[default]
    Unknown,
}

/// One of our client identities, as far as it is known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyCaller {
    pub id: Option<String>,
    /// The claim `agents` of its token. `None` also if the token has a Rego policy instead.
    pub agents: Option<Vec<String>>,
}

impl PolicyCaller {
    pub fn named(id: &str) -> Self {
        Self { id: Some(id.to_owned()), agents: None }
    }
}

impl ReprovisionAuthority {
    pub fn of(reply: &HelperReply) -> Self {
        match reply.authorization_provider().as_deref() {
            None => Self::Policy(ALLOW_ALL_POLICY.to_owned()),
            Some("aaasvc" | "aaasvc_policy") => Self::Token,
            Some("action_policy") if !reply.action_policies.is_empty() => {
                Self::Policy(reply.policy_in_force(REPROVISION_POLICY))
            }
            Some("action_policy" | "rego_policy") => Self::Unknown,
            Some(_) => Self::Policy(String::new()),
        }
    }

    /// `None` if only the server can tell.
    pub fn allows(&self, caller: &PolicyCaller) -> Option<bool> {
        match self {
            Self::Policy(policy) => file::allows(
                policy,
                &PolicyRequest { caller: caller.id.as_deref(), action: "reprovision", has_groups: false },
            ),
            Self::Token => {
                let is_valid = |entry: &&String| *entry == "*" || entry.matches('.').count() == 1;
                let mut entries = caller.agents.as_ref()?.iter().take_while(is_valid);
                Some(
                    entries.any(|entry| {
                        ["*", "choria_provision.*", REPROVISION_ACTION].contains(&entry.as_str())
                    }),
                )
            }
            Self::Unknown => None,
        }
    }

    /// Why the server would certainly refuse this caller.
    pub fn refusal(&self, caller: &PolicyCaller) -> Option<String> {
        if self.allows(caller) != Some(false) {
            return None;
        }

        Some(if *self == Self::Token {
            format!(
                "it authorizes requests with `aaasvc`, and the token of the fleet connection lacks \
                `{REPROVISION_ACTION}` in its `agents` claim"
            )
        } else {
            let whom = caller.id.as_deref().unwrap_or("any caller");
            format!("its `{REPROVISION_POLICY}` does not allow `reprovision` for {whom}")
        })
    }
}

/// Whether a server with this reply's action policies lets the caller run an action. `None` if it has none, or if
/// only the server can tell.
pub fn action_policies_allow(reply: &HelperReply, caller: &str, agent: &str, action: &str) -> Option<bool> {
    if !reply.uses_action_policies() || reply.action_policies.is_empty() {
        return None;
    }

    let request = PolicyRequest { caller: Some(caller), action, has_groups: false };
    file::allows(&reply.policy_in_force(&format!("{agent}.policy")), &request)
}

impl HelperReply {
    /// Whether the server evaluates Rego, and will certainly have no file for which `is_needed` holds. Choria
    /// deletes its Rego files before it writes policies of either kind.
    fn leaves_no_rego(&self, is_needed: impl Fn(&str) -> bool) -> bool {
        let deletes_files = !self.action_policies.is_empty() || !self.opa_policies.is_empty();
        let sends_file = self.opa_policies.iter().any(|(name, text)| is_needed(name) && !text.is_empty());
        self.authorization_provider().as_deref() == Some("rego_policy") && deletes_files && !sends_file
    }

    /// Why a server that evaluates Rego would refuse every `reprovision` request.
    pub(super) fn missing_rego(&self) -> Option<&'static str> {
        self.leaves_no_rego(|name| ["default.rego", "choria_provision.rego"].contains(&name)).then_some(
            "it uses `rego_policy`, and Choria deletes its Rego files when it is sent any policy: add `default.rego` \
             to `opa_policies`, or send no policies",
        )
    }

    /// Choria takes any other word for false.
    fn enables(&self, key: &str) -> bool {
        let value = self.configuration.get(key).map(|value| value.trim().to_ascii_lowercase());
        matches!(value.as_deref(), Some("1" | "true" | "t" | "yes" | "y"))
    }

    /// Choria skips a setting without a value.
    fn value_of(&self, key: &str) -> Option<&str> {
        self.configuration.get(key).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    /// `None` if the server checks nothing.
    fn authorization_provider(&self) -> Option<String> {
        let is_on = self.value_of("rpcauthorization").is_none() || self.enables("rpcauthorization");
        is_on.then(|| self.value_of("rpcauthprovider").unwrap_or("action_policy").to_ascii_lowercase())
    }

    /// In spite of its name, this only sets the default within a policy that exists.
    fn allows_unconfigured(&self) -> bool {
        self.enables("plugin.actionpolicy.allow_unconfigured")
    }

    fn default_policy_file(&self) -> String {
        format!("{}.policy", self.value_of("plugin.actionpolicy.default_name").unwrap_or("default"))
    }

    /// The policy of the agent whose own file has this name.
    fn policy_in_force(&self, file: &str) -> String {
        // Choria writes no empty file.
        let nonempty_policy = |file: &str| self.action_policies.get(file).filter(|policy| !policy.is_empty());
        let default =
            || nonempty_policy(&self.default_policy_file()).filter(|_| self.enables(ENABLE_DEFAULT));

        match nonempty_policy(file).or_else(default) {
            Some(policy) if self.allows_unconfigured() => format!("{ALLOW_ALL_POLICY}{policy}"),
            policy => policy.cloned().unwrap_or_default(),
        }
    }

    /// Whether a server with this configuration applies action policies.
    pub fn uses_action_policies(&self) -> bool {
        self.authorization_provider().as_deref() == Some("action_policy")
    }

    /// The callers, groups and patterns that the action policies name in lines with `allow`.
    pub fn allowed_callers(&self) -> impl Iterator<Item = &str> {
        let lines = self.action_policies.values().flat_map(|policy| policy.lines());
        let callers = lines.filter_map(|line| {
            let mut fields = line.strip_prefix("allow\t")?.split('\t').filter(|field| !field.is_empty());
            fields.next().filter(|_| fields.count() >= 2)
        });
        callers.flat_map(str::split_whitespace)
    }
}
