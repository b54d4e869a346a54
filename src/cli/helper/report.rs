//! The report of `helper test`, as text or JSON: what the helper got, how it ran, what it replied, and what
//! would be sent to the server. It is filled in as the test proceeds, and secrets are redacted at the end.

use std::fmt::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Duration;

use quartermaster_actors::helper::{Execution, HelperSettings, RunEnding};
use quartermaster_actors::rules::RuleMatch;
use quartermaster_common::cli::screen::Terminal;
use quartermaster_common::exit::Exit;
use quartermaster_common::fold::fold_for_stdout;
use quartermaster_common::quote::quoted;
use quartermaster_common::text::counted;
use quartermaster_kit::time::whole_ms;
use quartermaster_proto::choria::identity::Identity;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::outcome::{HelperDecision, HelperOutcome};
use crate::redact::{REDACTED, redact};

const REAL_RUN_NOTE: &str = "note: this was a real run, so the helper may have had side effects";
const IGNORED_DRY_RUN_NOTE: &str =
    "note: this was a dry run, but a helper that ignores `dry_run` has had its side effects";
const DRY_RUN_NOTE: &str = "note: this was a dry run";

/// How the process ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum HelperEnd {
    Status(i32),
    Signal(i32),
    /// Stopped after the timeout.
    TimedOut,
    /// Stopped because it wrote too much.
    TooMuchOutput,
    /// A provider that responded.
    Answered,
    /// A provider that returned an error or no response.
    NotAnswered,
    /// The process never ran, or its exit status is unknown.
    Unknown,
}

/// Where the helper's input came from.
pub(super) enum InputOrigin {
    /// The file or the sample that the command line names.
    Requested,
    /// A real server's input. The text names the instance and the time.
    Real(String),
    /// A sample, with the reason why the real input is unavailable.
    SampleInstead(String),
}

#[derive(Debug, Serialize)]
pub(super) struct HelperReport {
    command: Vec<String>,
    /// The arguments in `command` are hidden.
    #[serde(skip)]
    is_redacted: bool,
    /// `None` for rules, which have no side effects, and for a dry run that was not made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<bool>,
    /// The configuration doesn't say that the helper supports dry runs.
    #[serde(skip)]
    pub may_ignore_dry_run: bool,
    identity: String,
    input_from: String,
    /// Why a sample stands in for the real server.
    #[serde(skip_serializing_if = "Option::is_none")]
    invented_because: Option<String>,
    /// The decoded JSON, or a string if it isn't JSON.
    input: Value,
    /// The duration of the run, without starting the process of a provider.
    #[serde(rename = "took_ms", serialize_with = "milliseconds")]
    pub took: Duration,
    ended: HelperEnd,
    stdout_bytes: usize,
    /// The decoded JSON. Output that isn't JSON is only kept if secrets are shown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stdout: Option<Value>,
    pub stderr: Vec<String>,
    /// Each rule up to the one that matched; `None` for a helper.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rules: Option<Vec<RuleMatch>>,
    #[serde(flatten)]
    pub outcome: HelperOutcome,
}

fn milliseconds<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(whole_ms(*duration))
}

impl HelperReport {
    /// Creates a report without a run. `file` is where the input was read; `None` for a sample.
    pub(super) fn new(
        settings: &HelperSettings,
        identity: &Identity,
        file: Option<&Path>,
        input: &[u8],
    ) -> Self {
        let command = std::iter::once(&settings.program).chain(&settings.arguments).cloned().collect();
        let input_from = file.map_or_else(|| "sample".to_owned(), |file| file.display().to_string());
        Self {
            command,
            is_redacted: false,
            dry_run: None,
            may_ignore_dry_run: false,
            identity: identity.to_string(),
            input_from,
            invented_because: None,
            input: decoded(input),
            took: Duration::ZERO,
            ended: HelperEnd::Unknown,
            stdout_bytes: 0,
            stdout: None,
            stderr: Vec::new(),
            rules: None,
            outcome: HelperOutcome::default(),
        }
    }

    pub(crate) fn note_origin(&mut self, origin: InputOrigin) {
        match origin {
            InputOrigin::Requested => {}
            InputOrigin::Real(from) => self.input_from = from,
            InputOrigin::SampleInstead(why) => self.invented_because = Some(why),
        }
    }

    /// Adds the exit status and the output of a process.
    pub(super) fn record_execution(&mut self, execution: &Execution) {
        self.ended = match (execution.ending, execution.status) {
            (RunEnding::TimedOut, _) => HelperEnd::TimedOut,
            (RunEnding::Overflowed, _) => HelperEnd::TooMuchOutput,
            (RunEnding::Ended, Some(status)) => match (status.code(), status.signal()) {
                (Some(code), _) => HelperEnd::Status(code),
                (None, Some(signal)) => HelperEnd::Signal(signal),
                (None, None) => HelperEnd::Unknown,
            },
            (RunEnding::Ended, None) => HelperEnd::Unknown,
        };

        self.stdout_bytes = execution.stdout.len();
        if !execution.stdout.is_empty() {
            self.stdout = Some(decoded(&execution.stdout));
        }
    }

    /// Sets the outputs of a provider as JSON, if there are some.
    pub(super) fn record_outputs(&mut self, outputs: Option<&str>) {
        self.ended = if outputs.is_some() { HelperEnd::Answered } else { HelperEnd::NotAnswered };
        self.stdout_bytes = outputs.map_or(0, str::len);
        self.stdout = outputs.map(|outputs| decoded(outputs.as_bytes()));
    }

    /// Success if the reply can be used.
    pub(super) const fn exit(&self) -> Exit {
        if self.outcome.errors.is_empty() { Exit::Success } else { Exit::Failure }
    }

    /// Redacts all secrets. Output that isn't JSON is removed completely, because it can contain secrets
    /// anywhere.
    pub(crate) fn redact(&mut self) {
        self.is_redacted = true;
        for argument in self.command.iter_mut().skip(1) {
            REDACTED.clone_into(argument);
        }

        redact(&mut self.input);
        if matches!(self.stdout, Some(Value::String(_))) {
            self.stdout = None;
        }
        if let Some(stdout) = &mut self.stdout {
            redact(stdout);
        }
        for request in &mut self.outcome.requests {
            redact(&mut request.arguments);
        }
    }

    /// One JSON object and a newline.
    pub(super) fn json(&self) -> String {
        format!("{}\n", serde_json::to_string_pretty(self).unwrap_or_default())
    }

    pub(super) fn text(&self) -> String {
        let mut lines = self.heading();
        lines.push(format!("\ninput\n{}", indented(&self.input)));
        lines.extend(self.explanation());

        lines.push("\nreply".to_owned());
        lines.push(match &self.stdout {
            Some(stdout) => indented(stdout),
            None if self.stdout_bytes > 0 => "  (not JSON, use --show-secrets)".to_owned(),
            None => "  (nothing)".to_owned(),
        });

        if !self.outcome.requests.is_empty() {
            lines.push("\nwould be sent to the server".to_owned());
        }
        for request in &self.outcome.requests {
            lines.push(format!("  {}\n{}", request.to, indented(&request.arguments)));
        }
        if let Some(token) = &self.outcome.server_token {
            lines.push(format!("\nclaims of the server token\n{}", indented(token)));
        }

        lines.extend(self.conclusion());
        lines.join("\n") + "\n"
    }

    /// The result and its explanation, with as many of the server's settings as fit into `rows`.
    pub(super) fn screen(&self, terminal: Terminal, rows: usize) -> String {
        let top = fold_for_stdout(&[self.heading(), self.explanation()].concat().join("\n")) + "\n";
        let end = fold_for_stdout(&self.conclusion().join("\n")) + "\n";
        let more = "  … add `| less` to see the input and the full result\n";

        let room = rows.saturating_sub(terminal.height(&end) + terminal.height(more));
        let body = terminal.clip(&format!("{top}{}", self.settings()), room);
        format!("{body}{more}{end}")
    }

    fn heading(&self) -> Vec<String> {
        let mut command: Vec<String> = self.command.iter().map(|word| quoted(&printable(word))).collect();
        if self.is_redacted && command.len() > 1 {
            let count = command.split_off(1).len();
            command.push(format!("({})", counted(count, "argument", "arguments")));
        }

        let ms = self.took.as_millis();
        vec![
            format!("{}    {}", if self.rules.is_some() { "rules " } else { "helper" }, command.join(" ")),
            format!("server    {} ({})", self.identity, self.input_from),
            format!("ran       {ms} ms, {}, {} bytes of output", self.ending_text(), self.stdout_bytes),
        ]
    }

    fn explanation(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if !self.stderr.is_empty() {
            lines.push(format!("\nstandard error\n  {}", self.stderr.join("\n  ")));
        }
        if let Some(tried_rules) = &self.rules {
            lines.push("\nrules".to_owned());
            lines.extend(tried_rules.iter().map(|rule| format!("  {rule}")));
        }
        lines
    }

    /// The reply's `msg` and `configuration`, with a line for each setting.
    fn settings(&self) -> String {
        let part = |name| self.stdout.as_ref().and_then(|reply| reply.get(name));
        let message = part("msg").filter(|text| **text != "").map(|text| ("msg", text));
        let settings = part("configuration").and_then(Value::as_object).into_iter().flatten();

        let mut text = String::new();
        for (name, value) in message.into_iter().chain(settings.map(|(name, value)| (name.as_str(), value))) {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let _ = writeln!(text, "  {} = {}", printable(name), printable(&value));
        }
        if text.is_empty() { text } else { format!("\nresult\n{text}") }
    }

    /// The last line is the result.
    fn conclusion(&self) -> Vec<String> {
        let mut lines = vec![String::new()];
        let kind_of_run = self.dry_run.map(|is_dry| match is_dry {
            true if self.may_ignore_dry_run => IGNORED_DRY_RUN_NOTE,
            true => DRY_RUN_NOTE,
            false => REAL_RUN_NOTE,
        });
        lines.extend(kind_of_run.map(str::to_owned));
        if let Some(why) = &self.invented_because {
            lines.push(format!(
                "note: this test used sample facts, so the real server may get a different result ({})",
                printable(why)
            ));
        }
        lines.extend(self.outcome.warnings.iter().map(|warning| format!("warning: {}", printable(warning))));
        lines.extend(self.outcome.errors.iter().map(|error| format!("error: {}", printable(error))));
        lines.push(self.result_line().to_owned());
        lines
    }

    fn ending_text(&self) -> String {
        match self.ended {
            HelperEnd::Status(status) => format!("exit status {status}"),
            HelperEnd::Signal(signal) => format!("killed by signal {signal}"),
            HelperEnd::TimedOut => "stopped after the timeout".to_owned(),
            HelperEnd::TooMuchOutput => "stopped because of too much output".to_owned(),
            HelperEnd::Answered => "completed".to_owned(),
            HelperEnd::NotAnswered => "no response".to_owned(),
            HelperEnd::Unknown => "exit status unknown".to_owned(),
        }
    }

    const fn result_line(&self) -> &'static str {
        match self.outcome.decision {
            HelperDecision::Configure if self.outcome.is_unconfirmable => {
                "not good: the server would be configured, but Quartermaster could never confirm that it is in \
                 service, or renew it"
            }
            HelperDecision::Configure => "good: the server would be configured and restarted",
            HelperDecision::Defer => "good: the server would be deferred",
            HelperDecision::Shutdown => "good: the server would be shut down",
            HelperDecision::Upgrade => {
                "good: the server would be upgraded, and then return to provisioning mode"
            }
            HelperDecision::Fail => "not good: the server would not come into service",
        }
    }
}

/// The JSON in `bytes`, or else their text as a string.
fn decoded(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned().into())
}

/// Indented JSON, which contains no control characters except line breaks.
fn indented(value: &Value) -> String {
    format!("    {value:#}").replace('\n', "\n    ")
}

fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}
