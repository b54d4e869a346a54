//! The report on one run as text or JSON.

use std::fmt::Write as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::time::Duration;

use quartermaster_actors::helper::{Execution, HelperSettings, RunEnding};
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::time::whole_ms;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::outcome::{HelperDecision, HelperOutcome};
use super::redact::redact;
use crate::exit::Exit;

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

#[derive(Debug, Serialize)]
pub struct HelperReport {
    command: Vec<String>,
    identity: String,
    input_from: String,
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
    #[serde(flatten)]
    pub outcome: HelperOutcome,
}

fn milliseconds<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(whole_ms(*duration))
}

impl HelperReport {
    /// Creates a report without a run. `file` is where the input was read; `None` for a sample.
    pub fn new(settings: &HelperSettings, identity: &Identity, file: Option<&Path>, input: &[u8]) -> Self {
        let command = std::iter::once(&settings.program).chain(&settings.arguments).cloned().collect();
        let input_from = file.map_or_else(|| "sample".to_owned(), |file| file.display().to_string());
        Self {
            command,
            identity: identity.to_string(),
            input_from,
            input: decoded(input),
            took: Duration::ZERO,
            ended: HelperEnd::Unknown,
            stdout_bytes: 0,
            stdout: None,
            stderr: Vec::new(),
            outcome: HelperOutcome::default(),
        }
    }

    /// Adds the exit status and the output of a process.
    pub fn ended(&mut self, execution: &Execution) {
        self.ended = match (execution.ending, execution.status) {
            (RunEnding::TimedOut, _) => HelperEnd::TimedOut,
            (RunEnding::Overflowed, _) => HelperEnd::TooMuchOutput,
            (RunEnding::Ended, Some(status)) => status
                .code()
                .map(HelperEnd::Status)
                .or(status.signal().map(HelperEnd::Signal))
                .unwrap_or(HelperEnd::Unknown),
            (RunEnding::Ended, None) => HelperEnd::Unknown,
        };
        self.stdout_bytes = execution.stdout.len();
        if !execution.stdout.is_empty() {
            self.stdout = Some(decoded(&execution.stdout));
        }
    }

    /// Sets the outputs of a provider as JSON, if there are some.
    pub fn answered(&mut self, outputs: Option<&str>) {
        self.ended = if outputs.is_some() { HelperEnd::Answered } else { HelperEnd::NotAnswered };
        self.stdout_bytes = outputs.map_or(0, str::len);
        self.stdout = outputs.map(|outputs| decoded(outputs.as_bytes()));
    }

    /// Success if the reply can be used.
    pub const fn exit(&self) -> Exit {
        if self.outcome.errors.is_empty() { Exit::Success } else { Exit::Failure }
    }

    /// Redacts all secrets. Output that isn't JSON is removed completely, because it can contain secrets anywhere.
    pub fn redact(&mut self) {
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
    pub fn json(&self) -> String {
        format!("{}\n", serde_json::to_string_pretty(self).unwrap_or_default())
    }

    pub fn text(&self) -> String {
        let mut text = String::new();
        let command: Vec<String> = self.command.iter().map(|word| quoted(word)).collect();
        line(&mut text, &format!("helper    {}", command.join(" ")));
        line(&mut text, &format!("server    {} ({})", self.identity, self.input_from));
        line(
            &mut text,
            &format!(
                "ran       {} ms, {}, {} bytes of output",
                self.took.as_millis(),
                self.end(),
                self.stdout_bytes
            ),
        );

        heading(&mut text, "input");
        value(&mut text, &self.input);
        if !self.stderr.is_empty() {
            heading(&mut text, "standard error");
            for said in &self.stderr {
                line(&mut text, &format!("  {said}"));
            }
        }
        heading(&mut text, "reply");
        match &self.stdout {
            Some(stdout) => value(&mut text, stdout),
            None if self.stdout_bytes > 0 => {
                line(&mut text, "  (not JSON, use --show-secrets)");
            }
            None => line(&mut text, "  (nothing)"),
        }
        if !self.outcome.requests.is_empty() {
            heading(&mut text, "would be sent to the server");
            for request in &self.outcome.requests {
                line(&mut text, &format!("  {}", request.to));
                value(&mut text, &request.arguments);
            }
        }
        if let Some(token) = &self.outcome.server_token {
            heading(&mut text, "claims of the server token");
            value(&mut text, token);
        }
        line(&mut text, "");
        for warning in &self.outcome.warnings {
            line(&mut text, &format!("warning: {}", printable(warning)));
        }
        for error in &self.outcome.errors {
            line(&mut text, &format!("error: {}", printable(error)));
        }
        line(&mut text, self.verdict());
        text
    }

    fn end(&self) -> String {
        match self.ended {
            HelperEnd::Status(status) => format!("exit status {status}"),
            HelperEnd::Signal(signal) => format!("killed by signal {signal}"),
            HelperEnd::TimedOut => "stopped after the timeout".to_owned(),
            HelperEnd::TooMuchOutput => "stopped because of too much output".to_owned(),
            HelperEnd::Answered => "answered".to_owned(),
            HelperEnd::NotAnswered => "no reply".to_owned(),
            HelperEnd::Unknown => "end unknown".to_owned(),
        }
    }

    const fn verdict(&self) -> &'static str {
        match self.outcome.decision {
            HelperDecision::Configure => "good: the server would be configured and restarted",
            HelperDecision::Defer => "good: the server would be deferred",
            HelperDecision::Shutdown => "good: the server would be stopped",
            HelperDecision::Upgrade => "good: the server would be upgraded, and then return",
            HelperDecision::Fail => "not good: the server would fail and be retried later",
        }
    }
}

/// Quotes a word for the `helper` key if necessary.
fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", printable(word).replace('\'', "'\\''"))
}

fn decoded(bytes: &[u8]) -> Value {
    serde_json::from_slice(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned().into())
}

fn line(text: &mut String, line: &str) {
    let _ = writeln!(text, "{line}");
}

fn heading(text: &mut String, heading: &str) {
    let _ = writeln!(text, "\n{heading}");
}

/// Adds indented JSON, which contains no control characters except line breaks.
fn value(text: &mut String, value: &Value) {
    for row in serde_json::to_string_pretty(value).unwrap_or_default().lines() {
        let _ = writeln!(text, "    {row}");
    }
}

fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}
