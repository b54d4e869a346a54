//! Rollouts: their policy in a plan, and what `quartermaster-mesh serve` asks machines and the vault.
//!
//! `serve` sends a [`HealthRequest`] to the client on each changed machine, and a [`ServiceRequest`] to the
//! vault to hand out a new, staged secret machine by machine.
//!
//! `serve` starts a rollout for each staged secret that it finds, unless the secret is *held*. The command
//! `apply` has the vault hold its secrets, so that it can start their rollout together with its other
//! changes. A hold ends by itself after a short time, in case that command was killed.
//!
//! `serve` also tells the vault about the members, each with the proof of its name.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, str::FromStr, time::Duration};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::FieldError;
use super::health::PlannedPrograms;
use super::join::MeshMember;
use super::live_preview::PreviewEnvelope;
use super::message::Fields;
use super::nkey::PublicNkey;
use super::plan::Plan;
use super::plan::{Contents, Digest};
use super::revision::split_target;
use super::signature::{SignatureError, verify};
use super::version::ProgramVersion;
use crate::as_string;

/// How changes of a module reach its machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutPolicy {
    pub max_parallel: MaxParallel,
    /// How long a machine must stay healthy after its files were written.
    pub min_healthy_time: PolicyDuration,
    /// The change is rolled back when this many machines have failed.
    pub max_failures: u64,
    /// How long to wait for machines that are offline, after all others are done.
    pub offline_timeout: PolicyDuration,
    /// A command in the engine's directory of commands, with its arguments. It exits with 0 if the module
    /// works.
    pub check: Vec<String>,
    /// This is [`DEFAULT_POLICY`]. Only the record of a rollout can have it, and never a plan.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_default: bool,
}

/// The policy of a module that has an `on-change` action and declares none. Its `max_parallel` applies once a
/// machine is healthy; until then, one machine is updated at a time.
pub static DEFAULT_POLICY: RolloutPolicy = RolloutPolicy {
    max_parallel: MaxParallel::Percent(25),
    min_healthy_time: PolicyDuration(Duration::from_secs(10)),
    max_failures: 1,
    // Longer than the longest pause of a machine that reconnects.
    offline_timeout: PolicyDuration(Duration::from_mins(1)),
    check: Vec::new(),
    is_default: true,
};

impl Contents {
    /// The declared policy, or else the default one if the module has an `on-change` action. Without a policy,
    /// a change reaches all machines at once.
    pub fn rollout_policy(&self) -> Option<&RolloutPolicy> {
        self.rollout.as_ref().or_else(|| PlannedPrograms(self).has_action().then_some(&DEFAULT_POLICY))
    }
}

impl RolloutPolicy {
    /// Orders the policies that apply to one change of this many machines. The lowest is used: a declared one
    /// before the default, and then the one that updates the fewest machines at once.
    pub fn precedence(&self, machines: usize) -> (bool, usize) {
        (self.is_default, self.max_parallel.of(machines))
    }

    pub(super) fn read(mut fields: Fields<'_>) -> Result<Self, FieldError> {
        let policy = Self {
            max_parallel: parse_or_default(&mut fields, "max_parallel", "1%")?,
            min_healthy_time: parse_or_default(&mut fields, "min_healthy_time", "30s")?,
            max_failures: fields.integer("max_failures")?.unwrap_or(1),
            offline_timeout: parse_or_default(&mut fields, "offline_timeout", "10m")?,
            check: fields.texts("check")?.into_iter().map(|(_, word)| word).collect(),
            is_default: false,
        };
        fields.ensure(policy.max_failures > 0, "max_failures", "must be at least 1")?;

        // Ignoring a misspelled field would silently turn off a safeguard.
        let mut unknown = Vec::new();
        fields.collect_unknown(&mut unknown);
        if let Some(place) = unknown.pop() {
            let what =
                "is not one of max_parallel, min_healthy_time, max_failures, offline_timeout and check";
            return Err(FieldError::new(place, what));
        }

        Ok(policy)
    }
}

/// Parses a field that is a JSON string or number, or `default` if it is missing.
fn parse_or_default<T: FromStr<Err = &'static str>>(
    fields: &mut Fields<'_>,
    member: &str,
    default: &str,
) -> Result<T, FieldError> {
    let text = fields.take(member).map_or(default, |value| value.get().trim_matches('"'));
    text.parse().map_err(|what| fields.field_error(member, what))
}

/// How many machines may be changed and not yet healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaxParallel {
    Count(usize),
    Percent(usize),
}

impl MaxParallel {
    /// The limit for this many machines. It is rounded down, but at least 1.
    pub fn of(self, machines: usize) -> usize {
        match self {
            Self::Count(count) => count.min(machines).max(1),
            Self::Percent(percent) => (machines.saturating_mul(percent) / 100).max(1),
        }
    }
}

impl FromStr for MaxParallel {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Ok(count @ 1..) = text.parse::<usize>() {
            return Ok(Self::Count(count));
        }
        if let Some(digits) = text.strip_suffix('%')
            && let Ok(percent @ 1..=100) = digits.parse::<usize>()
        {
            return Ok(Self::Percent(percent));
        }

        Err("must be a positive number, or a percentage from 1% to 100%")
    }
}

impl fmt::Display for MaxParallel {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(out, "{count}"),
            Self::Percent(percent) => write!(out, "{percent}%"),
        }
    }
}

as_string!(MaxParallel);

/// A whole number with a unit, such as `30s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PolicyDuration(pub Duration);

/// Units with their milliseconds, the largest first.
const UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

impl FromStr for PolicyDuration {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        for (unit, millis) in UNITS {
            if let Some(digits) = text.strip_suffix(unit)
                && let Ok(count) = digits.parse::<u32>()
            {
                return Ok(Self(Duration::from_millis(u64::from(count) * millis)));
            }
        }

        Err("must be a duration such as 500ms, 30s, 5m or 1h")
    }
}

impl fmt::Display for PolicyDuration {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let total = quartermaster_kit::time::whole_ms(self.0);
        let (unit, millis) =
            UNITS.into_iter().find(|(_, millis)| total.is_multiple_of(*millis)).unwrap_or(("ms", 1));
        write!(out, "{}{unit}", total / millis)
    }
}

as_string!(PolicyDuration);

/// Asks a client how a module is doing with these inputs: its assignment, config values and secrets. The reply
/// is a `ChangeHealth`, unless `known`, `status_poll`, `wants_versions` or `preview` asks for something else.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are the fields of a message")]
pub struct HealthRequest {
    pub module: String,
    pub expected: Vec<ExpectedInput>,
    /// Several inputs are about to change. The client leaves the files alone until it has all that the next
    /// request expects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hold: bool,
    /// Asks for a `StatusPollReply`, which covers all modules.
    #[serde(rename = "survey", default, skip_serializing_if = "std::ops::Not::not")]
    pub status_poll: bool,
    /// In a status poll: the `inputs_id` of each module that the machine should have.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub declared: BTreeSet<ShortDigest>,
    /// The `state` of the `StatusPollReply` that the sender has kept. If it is set, the reply is a
    /// `RecheckReply`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known: Option<ShortDigest>,
    /// Set by every sender that can read a `ChangeHealth`. Clients of 0.6.0 only send one if it is set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_verdict: bool,
    /// The request is from `--wait`, and doesn't start the update of this machine in a rollout. That command
    /// asks about the collectors of the module's items separately.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outside_rollout: bool,
    /// Asks for the versions of the client and the engine. Clients of 0.6.0 ignore it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_versions: bool,
    /// Asks for a signed `PreviewReply`. Clients of 0.6.0 ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview: Option<Box<PreviewEnvelope>>,
}

/// The inputs of a module on a machine, and what has become of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleAnswer {
    /// Digest of the assignment.
    pub plan: ShortDigest,
    /// Digests of the config values.
    pub values: BTreeMap<String, ShortDigest>,
    /// Versions of the secrets in use.
    pub secrets: BTreeMap<String, u64>,
    /// Units and checks count as they were last observed.
    pub health: ModuleHealth,
}

/// A short digest: the first 64 bits of a SHA-256 hash.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShortDigest(pub u64);

impl ShortDigest {
    pub fn of(text: impl AsRef<[u8]>) -> Self {
        Self::from(&Digest::of(text.as_ref()))
    }
}

impl From<&Digest> for ShortDigest {
    fn from(digest: &Digest) -> Self {
        Self(digest.first_bits())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExpectedInput {
    /// The assignment, or the config value with this name. `sha256` is `None` if it was removed.
    Entry { config: Option<String>, sha256: Option<String> },
    /// A secret in this version or a later one.
    Secret { name: String, version: u64 },
}

/// The state of a module in a status poll. The texts are reasons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ModuleHealth {
    /// The client hasn't received or processed all inputs yet.
    Pending(String),
    /// Nobody has set a value that the module needs.
    Incomplete(String),
    Failed(String),
    /// The files are written.
    Applied(ProgramHealth),
}

/// The state of a module's programs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramHealth {
    /// The units that the plan restarts or reloads. Those that are active have an ID, which changes with each
    /// start.
    #[serde(default)]
    pub units: BTreeMap<String, Option<String>>,
    /// Why the check command failed.
    pub check_error: Option<String>,
}

/// A new value of a secret that the vault gives only to the machines that a rollout names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedSecret {
    pub name: String,
    pub version: u64,
}

impl StagedSecret {
    /// The module, and the rest of the name.
    pub fn parts(&self) -> (&str, &str) {
        self.name.strip_prefix("own/").and_then(|rest| rest.split_once('/')).unwrap_or_default()
    }

    pub fn is_in(&self, plan: &Plan) -> bool {
        let name = self.parts().1.split('/').next().unwrap_or_default();
        plan.contents.secrets.iter().any(|secret| secret.name == name)
    }

    /// The name with which machines request it.
    pub fn shared_name(&self) -> &str {
        split_target(&self.name).0
    }

    pub fn is_for(&self, node: &str, groups: &[String]) -> bool {
        let (_, target) = split_target(&self.name);
        target.is_none_or(|target| target == node || groups.iter().any(|group| group == target))
    }
}

/// A text with a signature, usually by the controller's key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedText {
    pub text: String,
    pub signature: String,
}

/// Why a [`SignedText`] is rejected.
#[derive(Debug, thiserror::Error)]
pub enum SignedTextError {
    #[error(transparent)]
    Signature(#[from] SignatureError),
    #[error(transparent)]
    Content(#[from] serde_json::Error),
}

impl SignedText {
    pub fn open<T: DeserializeOwned>(
        &self,
        pins: &[PublicNkey],
        purpose: &str,
    ) -> Result<T, SignedTextError> {
        verify(Some(&self.signature), pins, purpose, self.text.as_bytes())?;
        Ok(serde_json::from_str(&self.text)?)
    }
}

/// The state of the vault that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VaultStatus {
    /// The key for operators' requests, in base64. It changes with each start, and is signed with a key
    /// derived from that of the vault's account.
    pub key: SignedText,
    /// What is wrong with the vault, if anything.
    pub problem: Option<String>,
    /// The secrets whose latest change was rolled back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rolled_back: Vec<String>,
    #[serde(default)]
    pub version: ProgramVersion,
}

/// A request to the vault. A request can only set a value with the controller's signature, and no request can
/// read a value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServiceRequest {
    /// Register or remove the key of a machine. The vault verifies the proof itself.
    Member(Box<MeshMember>),
    /// All members have been sent, and the vault notes the time. A machine that it doesn't know must have
    /// joined later, so it no longer accepts a proof that had expired by then.
    MembersSent,
    /// Delete the key and the credentials of a machine that joined as a short-lived one and has stayed away.
    Forget(String),
    /// Keep a copy of this list of revoked keys, in case the broker loses it.
    Keep(SignedText),
    /// Return a page of the vault's copy of the members, those after this name, so that `serve` can restore
    /// lost ones. The first page also has the newest list of revoked keys.
    ListKept(String),
    ListStaged,
    Staged(StagedSecret, StagingAction),
    Status,
    /// Return the versions that these machines should have of these secrets.
    Versions(Vec<(String, String)>),
    /// A request of an operator, encrypted for [`VaultStatus::key`].
    Sealed(SignedText),
}

/// What the vault is to do with a [`StagedSecret`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StagingAction {
    /// End its hold. An operator's command sends this just before it starts the secret's rollout.
    Release,
    /// It is being rolled back, so setting the same value again is a new change.
    Abandon,
    /// Give this machine the new value.
    Apply(String),
    /// Give this machine the old value again.
    Revert(String),
    /// Replace the old value for all machines.
    Commit,
    /// Delete the new value, after a rollback has ended.
    Discard,
}

/// The vault's reply to a [`ServiceRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServiceReply {
    Done,
    /// The version that the machine gets now.
    Version(u64),
    /// The staged secrets, and the names of those that are held.
    Staged(Vec<StagedSecret>, Vec<String>),
    Versions(Vec<u64>),
    /// A page of members, and lists of revoked keys.
    Kept(Vec<MeshMember>, Vec<SignedText>),
    Status(VaultStatus),
    /// The reply to an operator, as JSON.
    Answered(String),
    Refused(String),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::encode;
    use crate::plan::read_module_file;

    fn read(policy: &str) -> Result<RolloutPolicy, String> {
        let file = read_module_file(format!(r#"{{"rollout":{policy}}}"#).as_bytes());
        file.map(|(file, _)| file.contents.rollout.unwrap()).map_err(|error| error.place)
    }

    #[test]
    fn a_policy_has_defaults_and_is_read_as_it_was_written() {
        let policy = read("{}").unwrap();
        assert_eq!([50, 1_099].map(|machines| policy.max_parallel.of(machines)), [1, 10]);
        assert_eq!((policy.min_healthy_time.0.as_secs(), policy.max_failures), (30, 1));
        let policy = read(r#"{"max_parallel":7,"min_healthy_time":"1500ms","check":["a"]}"#).unwrap();
        assert_eq!((policy.max_parallel.of(100), policy.min_healthy_time.0.as_millis()), (7, 1_500));
        assert_eq!(read(&String::from_utf8(encode(&policy)).unwrap()), Ok(policy));
    }

    #[test]
    fn action_brings_the_default_policy_without_changing_the_plan() {
        let contents = |text: &str| read_module_file(text.as_bytes()).unwrap().0.contents;
        let secret = r#""secrets":[{"name":"key","path":"/key","on-change":{"reload":"app.service"}}]"#;

        let with_action = contents(&format!("{{{secret}}}"));
        let policy = with_action.rollout_policy().unwrap();
        assert_eq!((policy.max_parallel.of(100), policy.min_healthy_time.0.as_secs()), (25, 10));
        assert!(!String::from_utf8(encode(&with_action)).unwrap().contains("rollout"));

        assert!(!contents(&format!(r#"{{{secret},"rollout":{{}}}}"#)).rollout_policy().unwrap().is_default);
        assert_eq!(contents(r#"{"secrets":[{"name":"key","path":"/key"}]}"#).rollout_policy(), None);
    }

    #[test]
    fn errors_in_a_policy_have_their_place() {
        for (member, value) in [
            ("max_parallel", "0"),
            ("max_parallel", "\"101%\""),
            ("min_healthy_time", "30"),
            ("max_failures", "0"),
            ("checks", "[]"),
            ("is_default", "true"),
        ] {
            assert_eq!(read(&format!(r#"{{"{member}":{value}}}"#)), Err(format!("rollout.{member}")));
        }
    }
}
