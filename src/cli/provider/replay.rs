//! `provider replay`: acts as the provider whose messages `--trace-wire` has recorded.
//!
//! The recording is read into pairs of request and response. Each request on standard input then gets the
//! response of the pair that matches it best, so that a run can be repeated without the real provider.
//!
//! Equal requests get their responses in the recorded order, and then the last one again.

use std::io::{BufRead as _, Write as _, stdin, stdout};
use std::path::{Path, PathBuf};

use quartermaster_common::exit::Exit;
use quartermaster_common::file::read_text;
use serde_json::{Value, json};

use super::{CommandError, CommandResult};
use crate::daemon::trace::{FrameSender, TracedFrame};
use crate::redact::REDACTED;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Answers each provider call with the recorded response to the same call. Repeated calls get the \
next recorded response, then the last one again. Masked attributes match any value. A call that was not \
recorded gets the response to the most similar call of the same action, or fails with `execute_failed` if \
there is none."
)]
pub struct ReplayArgs {
    /// A file written with --trace-wire
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The provider to replay, if the file has several
    #[arg(long, value_name = "NAME")]
    pub provider: Option<String>,
    /// Print the schema and exit
    #[arg(value_name = "schema", value_parser = ["schema"], hide = true)]
    pub what: Option<String>,
}

/// Maximum size of a recording, in bytes.
// limit: a recording for `provider replay`: {bytes}
const MAX_TRACE: u64 = 64 << 20;
/// Replaces a secret in a recording, also inside a longer text.
const MASK: &str = "***";

/// A recorded request and its response.
struct RecordedCall {
    method: String,
    params: Value,
    answer: RecordedAnswer,
    played: bool,
}

#[derive(Clone)]
enum RecordedAnswer {
    Result(Value),
    Error(Value),
}

impl RecordedAnswer {
    fn from_frame(frame: &Value) -> Self {
        match frame.get("error") {
            Some(error) => Self::Error(error.clone()),
            None => Self::Result(frame.get("result").cloned().unwrap_or_else(|| json!({}))),
        }
    }

    /// The response to the request with this ID.
    fn to_frame(&self, id: &Value) -> Value {
        match self {
            Self::Result(result) => json!({"id": id, "result": result}),
            Self::Error(error) => json!({"id": id, "error": error}),
        }
    }
}

/// A recorded request whose response hasn't been read yet.
struct UnansweredRequest {
    /// IDs are only unique within one process of the provider.
    process: u64,
    id: Value,
    method: String,
    params: Value,
}

/// Runs until the host sends `shutdown` or closes standard input.
pub(crate) fn replay(args: &ReplayArgs) -> CommandResult {
    let file = args.file.display();
    let calls = read_calls(&args.file, args.provider.as_deref());
    let mut calls = calls.map_err(|error| CommandError::system(format!("cannot read {file}"), error))?;
    if calls.is_empty() {
        return Err(CommandError::NoCalls { file: file.to_string() });
    }

    let mut out = stdout().lock();
    let mut write = |value: &Value| writeln!(out, "{value}").and_then(|()| out.flush());
    if args.what.is_some() {
        let Some(schema) = recorded_schema(&calls) else { return Ok(Exit::Failure) };
        let written = write(schema);
        return Ok(if written.is_ok() { Exit::Success } else { Exit::Failure });
    }

    for line in stdin().lock().lines().map_while(Result::ok) {
        let Ok(frame) = serde_json::from_str::<Value>(&line) else { continue };
        let Some(id) = frame.get("id") else { continue };
        let method = frame.get("method").and_then(Value::as_str).unwrap_or_default();

        let answer = play(&mut calls, method, &params(&frame));
        let written = write(&answer.to_frame(id));
        if written.is_err() || method == "shutdown" {
            break;
        }
    }

    Ok(Exit::Success)
}

/// The schema in the first response to `describe`.
fn recorded_schema(calls: &[RecordedCall]) -> Option<&Value> {
    let call = calls.iter().find(|call| call.method == "describe")?;
    let (RecordedAnswer::Result(body) | RecordedAnswer::Error(body)) = &call.answer;
    Some(body.get("schema").unwrap_or(body))
}

/// Returns the parameters of a request, without the protocol's extensions (`x_…`), which differ between runs.
fn params(frame: &Value) -> Value {
    let mut params = frame.get("params").cloned().unwrap_or_default();
    if let Value::Object(members) = &mut params {
        members.retain(|name, _| !name.starts_with("x_"));
    }
    params
}

/// Answers from the first matching call that wasn't played yet, or else from the last matching one, or else
/// from the most similar one.
fn play(calls: &mut [RecordedCall], method: &str, params: &Value) -> RecordedAnswer {
    let fits = |call: &RecordedCall| call.method == method && matches_recorded(&call.params, params);
    let fresh = calls.iter().position(|call| !call.played && fits(call));
    let found =
        fresh.or_else(|| calls.iter().rposition(fits)).or_else(|| most_similar(calls, method, params));

    match found.and_then(|index| calls.get_mut(index)) {
        Some(call) => {
            call.played = true;
            call.answer.clone()
        }
        None if method == "shutdown" => RecordedAnswer::Result(json!({})),
        None => RecordedAnswer::Error(
            json!({"code": "execute_failed", "message": "this call was not recorded in the replayed file"}),
        ),
    }
}

/// Returns the recorded call of the same action that has the most attributes in common, but at least one.
/// Other attributes of the server may have changed since the recording.
fn most_similar(calls: &[RecordedCall], method: &str, params: &Value) -> Option<usize> {
    let mut best = None;
    let mut best_count = 0;
    for (index, call) in calls.iter().enumerate() {
        let is_same_action = call.method == method && call.params.get("action") == params.get("action");
        if !is_same_action {
            continue;
        }

        let count = common_attrs(&call.params, params);
        if count > best_count {
            best = Some(index);
            best_count = count;
        }
    }
    best
}

/// Counts the equal attributes in the parameters of two calls. Masked ones prove nothing, and don't count.
fn common_attrs(recorded: &Value, asked: &Value) -> usize {
    let Some(Value::Object(recorded)) = recorded.get("attrs") else { return 0 };
    let Some(Value::Object(asked)) = asked.get("attrs") else { return 0 };

    recorded
        .iter()
        .filter(|(_, value)| !value.as_str().is_some_and(is_masked))
        .filter(|(name, value)| asked.get(*name).is_some_and(|asked| matches_recorded(value, asked)))
        .count()
}

/// Compares a recorded value with a requested one. Masked secrets in the recording match any value.
fn matches_recorded(recorded: &Value, asked: &Value) -> bool {
    match (recorded, asked) {
        (Value::String(text), _) if is_masked(text) => true,
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one
                    .iter()
                    .all(|(name, value)| other.get(name).is_some_and(|other| matches_recorded(value, other)))
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| matches_recorded(one, other))
        }
        (Value::String(one), Value::String(other)) if one.contains(MASK) => has_unmasked_parts(other, one),
        _ => recorded == asked,
    }
}

/// Whether `text` contains the parts of `masked` around its masks, in their order.
fn has_unmasked_parts(text: &str, masked: &str) -> bool {
    let mut rest = text;
    for part in masked.split(MASK) {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    true
}

fn is_masked(text: &str) -> bool {
    text == MASK || text == REDACTED
}

/// Pairs the requests of a recording with their responses. All other lines are skipped.
fn read_calls(file: &Path, provider: Option<&str>) -> std::io::Result<Vec<RecordedCall>> {
    let mut unanswered: Vec<UnansweredRequest> = Vec::new();
    let mut calls = Vec::new();

    for line in read_text(file, MAX_TRACE)?.lines() {
        let Ok(traced) = serde_json::from_str::<TracedFrame>(line) else { continue };
        if provider.is_some_and(|name| name != traced.provider) {
            continue;
        }
        let Ok(frame) = serde_json::from_str::<Value>(&traced.frame) else { continue };
        let Some(id) = frame.get("id").cloned() else { continue };

        match traced.from {
            FrameSender::Host => {
                let method = frame.get("method").and_then(Value::as_str).unwrap_or_default().to_owned();
                unanswered.push(UnansweredRequest {
                    process: traced.process,
                    id,
                    method,
                    params: params(&frame),
                });
            }
            FrameSender::Provider => {
                let index = unanswered
                    .iter()
                    .position(|request| request.process == traced.process && request.id == id);
                let Some(index) = index else { continue };

                let UnansweredRequest { method, params, .. } = unanswered.swap_remove(index);
                let answer = RecordedAnswer::from_frame(&frame);
                calls.push(RecordedCall { method, params, answer, played: false });
            }
        }
    }

    Ok(calls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redacted_value_matches_any_value() {
        let recorded = json!({"identity": "web1", "token": REDACTED});
        assert!(matches_recorded(&recorded, &json!({"identity": "web1", "token": "s3cret"})));
        assert!(!matches_recorded(&recorded, &json!({"identity": "web2", "token": "s3cret"})));
    }
}
