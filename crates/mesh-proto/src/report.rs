//! The report in which a machine's client says what has become of a module: its files are applied, it waits
//! for something, it has failed, or it was removed. The same bytes are published and stored in a bucket.

use quartermaster_kit::json::{self, Limits};
use quartermaster_kit::named_enum;
use quartermaster_kit::text::escape_bounded;
use quartermaster_kit::time::WallClock;
use serde::{Deserialize, Serialize};

use super::version::ProgramVersion;
use super::{FieldError, stamp};
use crate::message::encode;

/// Maximum length of a reason, in bytes.
pub const MAX_REASON: usize = 1_024;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub node: String,
    pub module: String,
    /// Identifies a run of the client process.
    pub run: String,
    /// The version of the client, or of the engine if that is older.
    #[serde(default, skip_serializing_if = "ProgramVersion::is_unstated")]
    pub version: ProgramVersion,
    /// The revision of the assignment in its bucket.
    pub revision: u64,
    #[serde(with = "stamp")]
    pub at: WallClock,
    #[serde(flatten)]
    pub outcome: Outcome,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum Outcome {
    /// All files match the plan.
    Applied {
        files: Vec<FileReport>,
        /// The programs that were restarted, reloaded or run because of changes.
        #[serde(default)]
        programs: Vec<ProgramReport>,
    },
    /// The module is waiting for values or services.
    Waiting { waiting: Vec<MissingValue> },
    /// The plan can't be applied.
    Failed {
        /// For people; at most `MAX_REASON` bytes.
        reason: String,
        /// The time of the next attempt; `None` if it can't succeed without a change.
        #[serde(
            default,
            rename = "retry-at",
            with = "stamp::optional",
            skip_serializing_if = "Option::is_none"
        )]
        retry_at: Option<WallClock>,
    },
    /// The module is no longer assigned to this machine.
    Removed,
}

impl Outcome {
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Applied { .. } => "applied",
            Self::Waiting { .. } => "waiting",
            Self::Failed { .. } => "failed",
            Self::Removed => "removed",
        }
    }

    /// Creates a failure. The reason is escaped and shortened.
    pub fn failed(reason: &str, retry_at: Option<WallClock>) -> Self {
        // [`escape_bounded`] limits characters, but `MAX_REASON` limits bytes.
        let mut reason = escape_bounded(reason, MAX_REASON);
        while reason.len() > MAX_REASON {
            reason.pop();
        }
        Self::Failed { reason, retry_at }
    }
}

named_enum! {
    /// What was done to a file.
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum Action {
        /// New content, mode or owner was written.
        Written = "written",
        /// The desired content is the same as last time, but the file had been changed or deleted.
        Restored = "restored",
        /// The file was already correct.
        Unchanged = "unchanged",
        /// A seed file, of which the module only sets the first content, didn't exist and was created.
        Seeded = "seeded",
        /// A seed file exists. Its content isn't checked.
        Kept = "kept",
        /// The file, or our part of it, was removed.
        Removed = "removed",
    }
}

impl Action {
    /// Whether the file changed, so that its program must be notified.
    pub const fn is_change(self) -> bool {
        matches!(self, Self::Written | Self::Restored | Self::Seeded | Self::Removed)
    }
}

/// A file of an applied module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileReport {
    pub path: String,
    pub action: Action,
    /// Hash of the rendered content: `sha256:…`, or for sensitive files `hmac-sha256:…` with the machine's
    /// own key, so that readers of the report can't test guesses of a secret.
    pub digest: String,
    /// What the operator should know, such as that a secret made the mode tighter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// A program that was notified of changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramReport {
    /// The program, and how it was notified.
    #[serde(flatten)]
    pub program: Program,
    pub result: ProgramResult,
    /// Why it was skipped or failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// How a program is notified.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Program {
    Restart(String),
    Reload(String),
    Command(Vec<String>),
}

/// The result of notifying a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProgramResult {
    Done,
    /// The program can't be notified on this machine, for example because there is no systemd.
    Skipped,
    /// It failed and will be retried.
    Failed,
}

/// Something that is missing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MissingValue {
    /// A kind of placeholder, or `templates`, `registry`, `revision`, `item` or `engine`.
    pub kind: String,
    /// The name of the value; may be empty.
    pub name: String,
    pub why: MissingReason,
    /// Since when it is missing.
    #[serde(with = "stamp")]
    pub since: WallClock,
}

named_enum! {
    /// Why something is missing.
    #[derive(PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub enum MissingReason {
        /// The owner doesn't have it: the vault, the plan, the provider, or the template store.
        Absent = "absent",
        NoAnswer = "no-answer",
        NoBucket = "no-bucket",
        NoEntry = "no-entry",
        /// The data hasn't been loaded completely yet.
        NotLoaded = "not-loaded",
        /// The owner only has a value that is older than the last one used. This happens after restoring a
        /// bucket or the vault from a backup.
        Outdated = "outdated",
    }
}

impl Report {
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    pub fn read(body: &[u8]) -> Result<Self, FieldError> {
        json::object(body, &Limits::FRAME).map_err(|error| FieldError::json("", &error))
    }

    /// Compares two reports, ignoring their time.
    pub fn equals_except_time(&self, other: &Self) -> bool {
        Self { at: self.at, ..other.clone() } == *self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: WallClock = WallClock::from_seconds(1_795_975_200);

    fn check(outcome: Outcome, tail: &str) {
        let report = Report {
            node: "web1".to_owned(),
            module: "forge".to_owned(),
            run: "01JD".to_owned(),
            version: "0.7.0".parse().unwrap(),
            revision: 81,
            at: AT,
            outcome,
        };
        let text = format!(
            r#"{{"node":"web1","module":"forge","run":"01JD","version":"0.7.0","revision":81,"at":"2026-11-29T18:00:00Z",{tail}}}"#
        );
        assert_eq!(String::from_utf8(report.encode()).unwrap(), text);
        assert_eq!(Report::read(text.as_bytes()).as_ref(), Ok(&report));
        let later = Report { at: WallClock::from_seconds(1_795_975_260), ..report.clone() };
        assert!(report.equals_except_time(&later));
        assert!(!report.equals_except_time(&Report { revision: 82, ..report.clone() }));
    }

    #[test]
    fn reports_are_written_as_the_page_shows() {
        let file = |path: &str, action, digest: &str| FileReport {
            note: None,
            path: path.to_owned(),
            action,
            digest: digest.to_owned(),
        };
        let program = |program, result, reason| ProgramReport { program, result, reason };
        check(
            Outcome::Applied {
                files: vec![
                    file("/etc/forge/app.ini", Action::Written, "hmac-sha256:5e"),
                    file("/var/lib/forge/motd", Action::Kept, "sha256:11"),
                ],
                programs: vec![
                    program(Program::Restart("forge.service".to_owned()), ProgramResult::Done, None),
                    program(
                        Program::Command(vec!["/usr/bin/x".to_owned()]),
                        ProgramResult::Failed,
                        Some("exit code 3".to_owned()),
                    ),
                ],
            },
            r#""state":"applied","files":[{"path":"/etc/forge/app.ini","action":"written","digest":"hmac-sha256:5e"},{"path":"/var/lib/forge/motd","action":"kept","digest":"sha256:11"}],"programs":[{"restart":"forge.service","result":"done"},{"command":["/usr/bin/x"],"result":"failed","reason":"exit code 3"}]"#,
        );
        let waiting = |kind: &str, name: &str, why| MissingValue {
            kind: kind.to_owned(),
            name: name.to_owned(),
            why,
            since: AT,
        };
        check(
            Outcome::Waiting {
                waiting: vec![
                    waiting("secret", "admin-password", MissingReason::Absent),
                    waiting("engine", "", MissingReason::NoAnswer),
                ],
            },
            r#""state":"waiting","waiting":[{"kind":"secret","name":"admin-password","why":"absent","since":"2026-11-29T18:00:00Z"},{"kind":"engine","name":"","why":"no-answer","since":"2026-11-29T18:00:00Z"}]"#,
        );
        check(
            Outcome::failed("secret admin-password: the vault refused: not in the plan", Some(AT)),
            r#""state":"failed","reason":"secret admin-password: the vault refused: not in the plan","retry-at":"2026-11-29T18:00:00Z""#,
        );
        check(Outcome::failed("x", None), r#""state":"failed","reason":"x""#);
        check(Outcome::Removed, r#""state":"removed""#);
    }

    #[test]
    fn a_reason_is_short_and_moves_no_cursor() {
        for reason in ["a\nb\u{1b}[2J".to_owned(), "\u{1f600}".repeat(2_000), "\u{1b}".repeat(2_000)] {
            let Outcome::Failed { reason, .. } = Outcome::failed(&reason, None) else { panic!("it failed") };
            assert!(reason.len() <= MAX_REASON && !reason.contains(char::is_control), "{reason:?}");
        }
    }
}
