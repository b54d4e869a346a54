//! Gets the schema of a provider without a long-lived process: with the `schema` subcommand, or for programs
//! without it with `describe` (setting `compat.schema_probe: describe`).
//!
//! A probe sends no configuration and no secrets, and executes no action. Nothing has to be started for a
//! builtin.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::child::{Execution, Orphans, RunEnding, RunError, RunLimits, execute};
use quartermaster_kit::provider::{Body, Decoded, HostCode, Limits, ProviderError, Schema, Value, Warning};
use quartermaster_kit::time::rounded;

use super::call::{CallError, CallOutcome};
use super::program::{command, describe_start_error, verify};
use super::settings::{ProviderSettings, StrayStdout};
use crate::provider::ProviderSource;

const LIMITS: Limits = Limits::PROVIDER_SCHEMA;
/// Time between SIGTERM and SIGKILL, and for the output of a process that has exited.
const GRACE: Duration = Duration::from_millis(500);
/// `describe` and `shutdown`, sent at once.
const REQUESTS: &[u8] =
    b"{\"id\":1,\"method\":\"describe\",\"params\":{}}\n{\"id\":2,\"method\":\"shutdown\",\"params\":{}}\n";

#[derive(Debug, Clone)]
pub struct Probed {
    pub schema: Arc<Schema>,
    /// Problems in the schema that were tolerated.
    pub warnings: Vec<Warning>,
    /// The schema as the program's own JSON.
    pub printed: Vec<u8>,
}

/// Runs `<program> schema` and parses the output. For a builtin, returns the built-in schema.
pub async fn probe(settings: &ProviderSettings, orphans: &Orphans) -> Result<Probed, CallError> {
    if let ProviderSource::Builtin(builtin) = settings.source {
        return parse(builtin.schema_text().as_bytes())
            .map_err(|error| settings.error(CallOutcome::NotSent, HostCode::BadSchema, &error.message));
    }

    let probe = ProbeRun { settings, orphans, name: "schema", timeout: settings.timeouts.schema };
    let run = probe.run(&["schema"], b"", |output| Schema::from_probe(output).is_ok()).await?;

    probe.fail_if_stopped(&run)?;
    if !run.status.is_some_and(|status| status.success()) {
        let how = run.status.map_or_else(|| "no exit status".to_owned(), |status| status.to_string());
        let error = ProviderError::new(HostCode::Exited, format!("did not print its schema: {how}"));
        return Err(probe.failed(error, &run.stderr));
    }

    let tolerates_banner = settings.compat.stray_stdout == StrayStdout::Log;
    parse(if tolerates_banner { skip_banner(&run.stdout) } else { &run.stdout })
        .map_err(|error| probe.failed(error, &run.stderr))
}

/// The output from the first line that begins an object.
fn skip_banner(output: &[u8]) -> &[u8] {
    let lines = output.split_inclusive(|byte| *byte == b'\n');
    let banner: usize =
        lines.take_while(|line| !line.trim_ascii_start().starts_with(b"{")).map(<[u8]>::len).sum();
    output.get(banner..).filter(|rest| !rest.is_empty()).unwrap_or(output)
}

fn parse(printed: &[u8]) -> Result<Probed, ProviderError> {
    let Decoded { value, warnings } = Schema::from_probe(printed)?;
    Ok(Probed { schema: Arc::new(value), warnings, printed: printed.to_vec() })
}

/// Starts the program, sends `describe` and `shutdown`, and reads the schema.
pub async fn probe_by_describe(settings: &ProviderSettings, orphans: &Orphans) -> Result<Probed, CallError> {
    if matches!(settings.source, ProviderSource::Builtin(_)) {
        return probe(settings, orphans).await;
    }

    let probe = ProbeRun { settings, orphans, name: "describe", timeout: settings.timeouts.describe };
    let run = probe.run(&[], REQUESTS, |output| first_result(output).is_some()).await?;

    // Once the schema has arrived, it doesn't matter how the program ended.
    let Some(result) = first_result(&run.stdout) else {
        probe.fail_if_stopped(&run)?;
        return Err(probe.failed(ProviderError::new(HostCode::BadFrame, "did not answer"), &run.stderr));
    };

    let printed = result.get("schema").unwrap_or(&result).to_json().into_bytes();
    let read = Body::Result(result).describe().map_err(|error| probe.failed(error, &run.stderr))?;
    Ok(Probed { schema: Arc::new(read.value), warnings: read.warnings, printed })
}

/// One run of a program to get its schema.
struct ProbeRun<'a> {
    settings: &'a ProviderSettings,
    orphans: &'a Orphans,
    /// The subcommand or method, for error messages.
    name: &'static str,
    timeout: Duration,
}

impl ProbeRun<'_> {
    /// Checks the program and runs it. Its output may stay open after it has exited; `is_complete` says that
    /// there is no need to wait for more.
    async fn run(
        &self,
        arguments: &[&str],
        input: &[u8],
        is_complete: fn(&[u8]) -> bool,
    ) -> Result<Execution, CallError> {
        let verified = verify(self.settings).await?;

        let limits = RunLimits {
            timeout: self.timeout,
            grace: GRACE,
            pipe_grace: GRACE,
            max_stdout: LIMITS.max_bytes,
        };
        let launch = command(self.settings, &verified.path, arguments);

        execute(&launch, &limits, self.orphans, input, is_complete, &self.settings.mask, |_| {})
            .await
            .map_err(|error| {
                let (RunError::Start(source) | RunError::Follow(source)) = &error;
                self.failed(
                    ProviderError::new(
                        HostCode::SpawnFailed,
                        format!("{error}: {}", describe_start_error(self.settings, source)),
                    ),
                    &[],
                )
            })
    }

    fn fail_if_stopped(&self, run: &Execution) -> Result<(), CallError> {
        let (code, why) = match run.ending {
            RunEnding::Ended => return Ok(()),
            RunEnding::TimedOut => {
                let advice = self.settings.timeout_advice(self.name);
                (HostCode::Timeout, format!("did not exit within {}{advice}", rounded(self.timeout)))
            }
            RunEnding::Overflowed => {
                (HostCode::FrameTooLarge, format!("printed more than {} bytes", LIMITS.max_bytes))
            }
        };

        Err(self.failed(ProviderError::new(code, why), &run.stderr))
    }

    fn failed(&self, mut error: ProviderError, stderr: &[String]) -> CallError {
        error.message = format!("provider `{}`, {}: {}", self.settings.name, self.name, error.message);
        CallError { outcome: CallOutcome::NotSent, error: Box::new(error), stderr: stderr.to_vec() }
    }
}

/// The result of the first request, if it has arrived.
fn first_result(output: &[u8]) -> Option<Value> {
    let mut lines = output.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"));
    lines.find_map(|line| {
        let reply = Value::from_json(std::str::from_utf8(line).ok()?, &LIMITS).ok()?;
        if reply.get("id")?.as_u64()? == 1 { reply.get("result").cloned() } else { None }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_reply_to_the_first_request_is_accepted() {
        let result = |text: &str| first_result(text.as_bytes()).map(|value| value.to_json());
        assert_eq!(result("{\"id\":1,\"result\":{\"a\":1}}"), None);
        assert_eq!(result("hello\n\n{\"id\":1,\"result\":{\"a\":1}}\n").as_deref(), Some("{\"a\":1}"));
        assert_eq!(result("{\"id\":2,\"result\":{}}\n{\"id\":1,\"error\":{\"code\":\"x\"}}\n"), None);
    }
}
