//! One thing that a verdict names.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A cause is cut to this many characters for the headline.
const MAX_CAUSE: usize = 110;

/// What a finding means for the verdict: `bad` and `unproven` keep it from being good, and a `note` does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FindingLevel {
    Bad,
    Unproven,
    Note,
}

/// What a finding is about. Causes come before their consequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
    NotConnected,
    Subscription,
    NotReady,
    Paused,
    BrokerSilent,
    NoLeader,
    Missing,
    BrokerCertificate,
    WouldFail,
    Failing,
    Warning,
    LockedOut,
    Deferred,
    Stranded,
    Absent,
    Renewal,
    Outdated,
    Unbound,
    NotRenewed,
    #[serde(other)]
    Unknown,
}

/// Something that is wrong, not known or worth knowing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    /// What it means for the verdict.
    pub level: FindingLevel,
    /// What it is about.
    pub kind: FindingKind,
    /// Its part of the headline.
    pub summary: String,
    /// The whole message.
    pub text: String,
    /// What to do.
    pub remedy: String,
}

impl Finding {
    pub(crate) fn new(level: FindingLevel, kind: FindingKind, summary: impl Into<String>) -> Self {
        let summary = summary.into();
        Self { level, kind, text: summary.clone(), summary, remedy: String::new() }
    }

    pub(crate) fn bad(kind: FindingKind, summary: impl Into<String>) -> Self {
        Self::new(FindingLevel::Bad, kind, summary)
    }

    pub(crate) fn note(kind: FindingKind, summary: impl Into<String>) -> Self {
        Self::new(FindingLevel::Note, kind, summary)
    }

    /// Appends the cause to summary and text.
    pub(crate) fn because(self, cause: &str) -> Self {
        Self {
            summary: format!("{}: {}", self.summary, shortened(cause)),
            text: format!("{}: {cause}", self.text),
            ..self
        }
    }

    pub(crate) fn text(self, text: impl Into<String>) -> Self {
        Self { text: text.into(), ..self }
    }

    pub(crate) fn remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: remedy.into(), ..self }
    }
}

/// Cuts a long text after a whole word.
pub(super) fn shortened(text: &str) -> String {
    if text.chars().count() <= MAX_CAUSE {
        return text.to_owned();
    }

    let start: String = text.chars().take(MAX_CAUSE).collect();
    format!("{} …", start.rsplit_once(' ').map_or(start.as_str(), |(words, _)| words))
}
