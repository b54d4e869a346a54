//! `provider replay`: acts as the provider whose messages `--trace-wire` has recorded.

use std::io::{BufRead as _, Write as _, stdin, stdout};
use std::path::{Path, PathBuf};

use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::file::read_text;
use serde_json::{Value, json};

use super::CommandResult;
use crate::app::trace::{FrameSender, TracedFrame};
use crate::redact::REDACTED;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Answers each call with the recorded response to the same call. Repeated calls get the \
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
const MAX_TRACE: u64 = 64 << 20;

/// A recorded request and its response.
struct RecordedCall {
    method: String,
    params: Value,
    /// `result` or `error`, and its value.
    answer: (&'static str, Value),
    played: bool,
}

/// Runs until the host sends `shutdown` or closes standard input.
pub fn replay(args: &ReplayArgs) -> CommandResult {
    let file = args.file.display();
    let calls = calls(&args.file, args.provider.as_deref());
    let mut calls = calls.map_err(|error| format!("cannot read {file}: {error}"))?;
    if calls.is_empty() {
        return Err(format!("{file} has no frames of this provider"));
    }
    let mut out = stdout().lock();
    let mut write = |value: &Value| writeln!(out, "{value}").and_then(|()| out.flush()).is_ok();
    if args.what.is_some() {
        let described = calls.iter().find(|call| call.method == "describe");
        let schema = described.map(|call| call.answer.1.get("schema").unwrap_or(&call.answer.1));
        return Ok(if schema.is_some_and(write) { Exit::Success } else { Exit::Failure });
    }
    for line in stdin().lock().lines().map_while(Result::ok) {
        let Ok(frame) = serde_json::from_str::<Value>(&line) else { continue };
        let Some(id) = frame.get("id") else { continue };
        let method = frame.get("method").and_then(Value::as_str).unwrap_or_default();
        let (kind, answer) = play(&mut calls, method, &params(&frame));
        if !write(&json!({"id": id, kind: answer})) || method == "shutdown" {
            break;
        }
    }
    Ok(Exit::Success)
}

/// Returns the parameters of a request, without the `x_` members, which differ between runs.
fn params(frame: &Value) -> Value {
    let mut params = frame.get("params").cloned().unwrap_or_default();
    if let Value::Object(members) = &mut params {
        members.retain(|name, _| !name.starts_with("x_"));
    }
    params
}

fn play(calls: &mut [RecordedCall], method: &str, params: &Value) -> (&'static str, Value) {
    let fits = |call: &RecordedCall| call.method == method && same(&call.params, params);
    let fresh = calls.iter().position(|call| !call.played && fits(call));
    let found =
        fresh.or_else(|| calls.iter().rposition(fits)).or_else(|| most_similar(calls, method, params));
    match found.and_then(|index| calls.get_mut(index)) {
        Some(call) => {
            call.played = true;
            call.answer.clone()
        }
        None if method == "shutdown" => ("result", json!({})),
        None => ("error", json!({"code": "execute_failed", "message": "this call was not recorded"})),
    }
}

/// Returns the recorded call of the same action that has the most attributes in common, but at least one. Other
/// attributes of the server may have changed since the recording.
fn most_similar(calls: &[RecordedCall], method: &str, params: &Value) -> Option<usize> {
    let attrs = |params: &Value| params.get("attrs").and_then(Value::as_object).cloned().unwrap_or_default();
    let asked = attrs(params);
    let alike = |call: &RecordedCall| {
        let of_action = call.method == method && call.params.get("action") == params.get("action");
        let recorded = attrs(&call.params);
        let common = recorded.iter().filter(|(name, value)| {
            !value.as_str().is_some_and(is_masked) && asked.get(*name).is_some_and(|asked| same(value, asked))
        });
        if of_action { common.count() } else { 0 }
    };
    let counted = calls.iter().map(alike).enumerate().filter(|(_, common)| *common > 0);
    counted.max_by_key(|(index, common)| (*common, std::cmp::Reverse(*index))).map(|(index, _)| index)
}

/// Compares a recorded value with a requested one. Masked secrets in the recording match any value.
fn same(recorded: &Value, asked: &Value) -> bool {
    match (recorded, asked) {
        (Value::String(text), _) if is_masked(text) => true,
        (Value::Object(one), Value::Object(other)) => {
            one.len() == other.len()
                && one.iter().all(|(name, value)| other.get(name).is_some_and(|other| same(value, other)))
        }
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(one, other)| same(one, other))
        }
        (Value::String(one), Value::String(other)) if one.contains("***") => {
            // Compare the text around the masked parts.
            one.split("***")
                .try_fold(other.as_str(), |rest, part| {
                    rest.find(part).and_then(|at| rest.get(at + part.len()..))
                })
                .is_some()
        }
        _ => recorded == asked,
    }
}

fn is_masked(text: &str) -> bool {
    text == "***" || text == REDACTED
}

fn calls(file: &Path, provider: Option<&str>) -> std::io::Result<Vec<RecordedCall>> {
    let mut asked: Vec<(u64, Value, RecordedCall)> = Vec::new();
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
                let answer = ("result", Value::Null);
                let call = RecordedCall { method, params: params(&frame), answer, played: false };
                asked.push((traced.process, id, call));
            }
            FrameSender::Provider => {
                let Some(index) =
                    asked.iter().position(|(process, open, _)| (*process, open) == (traced.process, &id))
                else {
                    continue;
                };
                let (_, _, mut call) = asked.swap_remove(index);
                call.answer = match frame.get("error") {
                    Some(error) => ("error", error.clone()),
                    None => ("result", frame.get("result").cloned().unwrap_or_else(|| json!({}))),
                };
                calls.push(call);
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
        assert!(same(&recorded, &json!({"identity": "web1", "token": "s3cret"})));
        assert!(!same(&recorded, &json!({"identity": "web2", "token": "s3cret"})));
    }
}
