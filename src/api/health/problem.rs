//! [`HealthProblem`], one entry of the health summary. It is a problem (`Bad`), something that could not be checked
//! (`Unproven`), or a note, which leaves the summary good.
//!
//! All parts of the health summary create these entries, and commands and the web UI display them. The summary
//! sorts them by level and kind, and takes the first as the root cause. So the order of the variants in both enums
//! matters.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A cause is cut to this many characters for the headline.
const MAX_CAUSE_CHARS: usize = 110;

/// Severity of a problem: `bad` and `unproven` make the health summary not good, while a `note` does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = FindingLevel)]
pub enum ProblemLevel {
    Bad,
    Unproven,
    Note,
}

/// What a problem is about. Causes come before their consequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = FindingKind)]
pub enum ProblemKind {
    // An instance runs a release that is too old to work with this one.
    UnsupportedRelease,
    // An instance (a running provisioner) has no connection to the broker.
    NotConnected,
    // The broker refuses one of an instance's subscriptions.
    Subscription,
    // An instance is connected, but can't work for another reason.
    NotReady,
    Paused,
    // The broker keeps the connection, but delivers no messages.
    BrokerSilent,
    // No instance of the cluster has won the election, so none provisions.
    NoLeader,
    // An instance did not answer, was not asked, or has left the cluster.
    Missing,
    // The broker's certificate has expired, or will soon.
    BrokerCertificate,
    // Running servers could not be provisioned again, as the renewal of their credentials requires.
    WouldFail,
    // Provisioning fails for some servers.
    Failing,
    // A warning of an instance that no other kind covers.
    Warning,
    // The startup events of servers show a wrong clock.
    ClockSkew,
    // The certificates of servers expired while they were switched off.
    LockedOut,
    // The rules or the helper have recently shut servers down.
    ShutDown,
    // The rules or the helper have deferred servers.
    Deferred,
    // Servers have expired credentials, or are not back from a restart.
    Stranded,
    // Servers that were running have stopped responding.
    Absent,
    // Renewal is stopped, slowed or overdue, or the expiry of some credentials is unknown.
    Renewal,
    // Servers would get other settings or keys if they were provisioned now.
    Outdated,
    // The names of servers are not bound to the host key of a machine.
    Unbound,
    // Renewal is turned off.
    NotRenewed,
    // Something could not be checked, or the kind is from a later release.
    #[serde(other)]
    Unknown,
}

/// One entry of the health summary: a problem, something that could not be checked, or a note.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Finding)]
pub struct HealthProblem {
    /// Effect on the health summary.
    pub level: ProblemLevel,
    /// What the entry is about.
    pub kind: ProblemKind,
    /// The reason that the affected servers share, such as `expired_jwt`. Pass it to the filter `cause` to list
    /// them. Null for other entries.
    #[serde(default)]
    pub reason: Option<String>,
    /// Short form, for the headline.
    pub summary: String,
    /// The whole message.
    pub text: String,
    /// The fix.
    #[serde(rename = "remedy")]
    pub fix: String,
    /// Set if the entry is about servers, and its summary counts them.
    #[serde(skip)]
    pub(super) affected: Option<AffectedServers>,
    /// Another entry already describes this situation, so screens leave this one out. Programs still get it,
    /// because they select entries by `kind` and `reason`.
    #[serde(skip)]
    pub(crate) is_repetition: bool,
}

/// The servers that have a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AffectedServers {
    pub hosts: usize,
    /// The problem in a few words that can follow a number, for a headline that names several.
    pub label: &'static str,
}

impl HealthProblem {
    pub(crate) fn new(level: ProblemLevel, kind: ProblemKind, summary: impl Into<String>) -> Self {
        let summary = summary.into();
        Self {
            level,
            kind,
            reason: None,
            text: summary.clone(),
            summary,
            fix: String::new(),
            affected: None,
            is_repetition: false,
        }
    }

    pub(crate) fn bad(kind: ProblemKind, summary: impl Into<String>) -> Self {
        Self::new(ProblemLevel::Bad, kind, summary)
    }

    pub(crate) fn note(kind: ProblemKind, summary: impl Into<String>) -> Self {
        Self::new(ProblemLevel::Note, kind, summary)
    }

    /// Appends the cause to summary and text.
    pub(crate) fn because(self, cause: &str) -> Self {
        Self {
            summary: format!("{}: {}", self.summary, shortened(cause)),
            text: format!("{}: {cause}", self.text),
            ..self
        }
    }

    pub(super) fn affecting(self, hosts: usize, label: &'static str) -> Self {
        Self { affected: Some(AffectedServers { hosts, label }), ..self }
    }

    pub(super) fn repetition_if(self, is_repetition: bool) -> Self {
        Self { is_repetition, ..self }
    }

    /// What the text adds to this headline. Empty if it adds nothing.
    pub(crate) fn beyond(&self, headline: &str) -> String {
        if !headline.starts_with(&self.summary) {
            return self.text.clone();
        }

        // A colon in parentheses does not introduce a cause.
        let before_brackets = self.summary.split('(').next().unwrap_or_default();
        let (subject, cause) = self.summary.split_at(before_brackets.find(':').unwrap_or(self.summary.len()));
        let rest = self.text.strip_prefix(&self.summary).or_else(|| self.text.strip_prefix(subject));

        match rest.filter(|rest| !rest.starts_with(' ')) {
            Some(rest) => rest.trim_start_matches([',', ':', ';', ' ']).to_owned(),
            None => self.text.replacen(cause, "", 1),
        }
    }

    pub(crate) fn text(self, text: impl Into<String>) -> Self {
        Self { text: text.into(), ..self }
    }

    pub(crate) fn reason(self, name: Option<&str>) -> Self {
        Self { reason: name.map(str::to_owned), ..self }
    }

    pub(crate) fn fix(self, fix: impl Into<String>) -> Self {
        Self { fix: fix.into(), ..self }
    }
}

/// Cuts a long text after a whole word.
pub(super) fn shortened(text: &str) -> String {
    if text.chars().count() <= MAX_CAUSE_CHARS {
        return text.to_owned();
    }

    let start: String = text.chars().take(MAX_CAUSE_CHARS).collect();
    let whole_words = start.rsplit_once(' ').map_or(start.as_str(), |(words, _)| words);
    format!("{whole_words} …")
}
