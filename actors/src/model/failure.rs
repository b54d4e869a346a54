//! A failed provisioning attempt in structured form: the reason, the failed step, our description, and any text
//! from a server, helper or provider. The journal stores a `Failure`, and `Failure::detail` formats it for all user
//! interfaces.
//!
//! [`AttemptError`] has the complete message for the log and the API. No code parses that message to recover the
//! parts. All text is escaped and truncated when a `Failure` is created.
//!
//! A *reason* is the kind of failure by which operators see servers grouped, and a *cause* is its metric label.

use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};

use super::outcome::{MAX_ERROR, attempts};
use super::reason::FailureReason;
use super::{AttemptError, Step};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub reason: FailureReason,
    step: Option<FailedStep>,
    /// What has happened, in our words.
    what: String,
    /// The error text of a server, a helper or a provider, which is shown without rewording.
    foreign: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum FailedStep {
    /// An RPC call to the server.
    Call { name: String, tries: u32 },
    /// A provider step.
    Provider { name: String },
}

impl Failure {
    pub fn new(reason: FailureReason, what: &str) -> Self {
        Self { reason, step: None, what: escape_bounded(what, MAX_ERROR), foreign: None }
    }

    pub fn quoting(self, foreign: Option<&str>) -> Self {
        Self { foreign: foreign.map(|text| escape_bounded(text, MAX_ERROR)), ..self }
    }

    pub(crate) fn in_call(self, step: Step, tries: u32) -> Self {
        Self { step: Some(FailedStep::Call { name: step.name().to_owned(), tries }), ..self }
    }

    pub fn of(error: &AttemptError) -> Self {
        let new = |what: &str| Self::new(error.reason(), what);
        let of_provider = |name: &str, what: &str, said: &str| Self {
            step: Some(FailedStep::Provider { name: name.to_owned() }),
            ..new(what).quoting(Some(said))
        };

        match error {
            AttemptError::Call { step, tries, refusal: Some(refusal), .. } => {
                new("the server refused").in_call(*step, *tries).quoting(Some(refusal))
            }
            AttemptError::Helper { details: Some(details), .. } => (**details).clone(),
            AttemptError::Call { step, tries, reason, .. } => new(reason).in_call(*step, *tries),
            AttemptError::InvalidReply { step, reason } => {
                new(&format!("{} returned an invalid reply", step.name())).quoting(Some(reason))
            }
            AttemptError::ProviderStep { step, error } => of_provider(step, "failed", error),
            AttemptError::ProviderStepUnknown { step, error } => {
                of_provider(step, "has an unknown outcome", error)
            }
            AttemptError::Token { message: what, .. }
            | AttemptError::KeyProof(what)
            | AttemptError::Csr(what)
            | AttemptError::UnfitReply(what) => new(what),
            other => new(&other.to_string()),
        }
    }

    /// Formats the failure as one line, with the most informative part first.
    pub fn detail(&self) -> String {
        let what = &self.what;
        match (&self.step, &self.foreign) {
            (Some(FailedStep::Call { name, tries }), foreign) => {
                format!("{} ({name} failed after {})", foreign.as_ref().unwrap_or(what), attempts(*tries))
            }
            (Some(FailedStep::Provider { name }), Some(foreign)) => format!("step {name} {what}: {foreign}"),
            (None, Some(foreign)) => format!("{foreign} ({what})"),
            (_, None) => what.clone(),
        }
    }
}

/// The alias for the cause, reason or step `helper` in deployments that use rules. Screens show it, and filters
/// accept it.
pub(super) const RULES: &str = "rules";

/// Names what produces the configuration of servers, for use in messages.
pub const fn decider(has_rules: bool) -> &'static str {
    if has_rules { "the rules" } else { "the helper" }
}

/// The display name of a cause, reason or step. The API and the metrics always say `helper`, even if rules are
/// used.
pub fn shown_cause(name: &str, has_rules: bool) -> &str {
    if has_rules && name == Step::Helper.name() { RULES } else { name }
}

/// The opposite of [`shown_cause`].
pub(crate) fn selected_cause(name: &str) -> &str {
    if name == RULES { Step::Helper.name() } else { name }
}
