//! The form in which the journal stores an [`AttemptError`], and from which all user interfaces show it: the reason,
//! the failed step, our description, and any text from a server, helper or provider. All text is escaped and truncated.

use quartermaster_kit::text::escape_bounded;
use serde::{Deserialize, Serialize};

use super::outcome::{MAX_ERROR_CHARS, attempts_text};
use super::reason::FailureReason;
use super::{AttemptError, Step};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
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
    pub(crate) fn of(error: &AttemptError) -> Self {
        let call =
            |step: &Step, tries: &u32| Some(FailedStep::Call { name: step.name().to_owned(), tries: *tries });
        let provider = |name: &String| Some(FailedStep::Provider { name: name.clone() });

        let (step, what, foreign): (_, &str, _) = match error {
            AttemptError::Call { step, tries, refusal: Some(refusal), .. } => {
                (call(step, tries), "the server refused", Some(refusal))
            }
            AttemptError::Call { step, tries, reason, .. } => (call(step, tries), reason, None),
            AttemptError::Helper { details: Some(details), .. } => {
                (None, &details.summary, details.output.as_ref())
            }
            AttemptError::InvalidReply { step, reason } => {
                (None, &format!("{} returned an invalid reply", step.name()), Some(reason))
            }
            AttemptError::ProviderStep { step, error } => (provider(step), "failed", Some(error)),
            AttemptError::ProviderStepUnknown { step, error } => {
                (provider(step), "has an unknown outcome", Some(error))
            }
            AttemptError::Token { message: what, .. }
            | AttemptError::KeyProof(what)
            | AttemptError::Csr(what)
            | AttemptError::UnusableConfiguration(what) => (None, what, None),
            other => (None, &other.to_string(), None),
        };

        let bounded = |text: &str| escape_bounded(text, MAX_ERROR_CHARS);
        Self { reason: error.reason(), step, what: bounded(what), foreign: foreign.map(|text| bounded(text)) }
    }

    /// Formats the failure as one line, with the most informative part first.
    pub(crate) fn detail(&self) -> String {
        let what = &self.what;
        match (&self.step, &self.foreign) {
            (Some(FailedStep::Call { name, tries }), foreign) => {
                format!(
                    "{} ({name} failed after {})",
                    foreign.as_ref().unwrap_or(what),
                    attempts_text(*tries)
                )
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
pub(crate) fn internal_cause_name(name: &str) -> &str {
    if name == RULES { Step::Helper.name() } else { name }
}
