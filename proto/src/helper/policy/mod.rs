//! What a server allows once it has a reply's settings and policies.
//!
//! If a reply has any action policy, Choria deletes all that the server had, with its groups. An agent without a
//! policy then refuses everybody. Without any, the server keeps its own files, which we don't know.

mod file;
pub(crate) mod findings;

use self::file::PolicyRequest;
use super::HelperReply;
use crate::choria::network::CALL_BACK_ACTION;

const CALL_BACK_POLICY: &str = "choria_provision.policy";
const ENABLE_DEFAULT: &str = "plugin.actionpolicy.enable_default";
const OPEN: &str = "policy default allow\n";

/// How a server decides who may call it back.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum CallAuthority {
    /// Like this policy, whatever its settings are.
    Policy(String),
    /// By the caller's token.
    Token,
    /// By its own files, or by Rego.
    #[default]
    Unknown,
}

/// A login, as far as it is known.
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

impl CallAuthority {
    pub fn of(reply: &HelperReply) -> Self {
        match reply.authorization_provider().as_deref() {
            None => Self::Policy(OPEN.to_owned()),
            Some("aaasvc" | "aaasvc_policy") => Self::Token,
            Some("action_policy") if !reply.action_policies.is_empty() => {
                Self::Policy(reply.policy_for_calls())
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
                    entries
                        .any(|entry| ["*", "choria_provision.*", CALL_BACK_ACTION].contains(&entry.as_str())),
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
            format!("it uses `aaasvc`, so the token of `fleet` needs `{CALL_BACK_ACTION}` among its `agents`")
        } else {
            let whom = caller.id.as_deref().unwrap_or("anybody");
            format!("its `{CALL_BACK_POLICY}` does not allow `reprovision` for {whom}")
        })
    }
}

/// Whether this policy certainly forbids `reprovision` to the caller, or without one, to everybody. The server may
/// have groups.
pub fn denies_call_back(policy: &str, caller: Option<&str>) -> bool {
    file::allows(policy, &PolicyRequest { caller, action: "reprovision", has_groups: true }) == Some(false)
}

impl HelperReply {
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

    fn policy_for_calls(&self) -> String {
        // Choria writes no empty file.
        let written = |file: &str| self.action_policies.get(file).filter(|policy| !policy.is_empty());
        let default = || written(&self.default_policy_file()).filter(|_| self.enables(ENABLE_DEFAULT));

        match written(CALL_BACK_POLICY).or_else(default) {
            Some(policy) if self.allows_unconfigured() => format!("{OPEN}{policy}"),
            policy => policy.cloned().unwrap_or_default(),
        }
    }

    /// Whether a server with this configuration obeys action policies.
    pub fn uses_action_policies(&self) -> bool {
        self.authorization_provider().as_deref() == Some("action_policy")
    }

    /// The policy that alone decides who may call the server back. `None` if its other files or settings have
    /// a say.
    pub fn call_back_policy(&self) -> Option<&str> {
        let policy = self.action_policies.get(CALL_BACK_POLICY)?;
        (self.uses_action_policies() && !self.allows_unconfigured()).then_some(policy)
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
