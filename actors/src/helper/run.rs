//! One run of the helper, and its errors. `runner.rs` calls these functions once a run has a *slot*, one of the limited
//! number of helpers that may run at once.
//!
//! A run is a new process, or a call if the helper is a provider. Every run has a timeout, and dropping its future
//! stops it. No error contains the helper's standard output, which may have secrets.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use quartermaster_common::child;
use quartermaster_common::child::{Execution, Launch, Orphans, RunEnding, RunError, RunLimits, SETPRIV};
use quartermaster_kit::provider::{CallContext, HostCode, Value};
use quartermaster_kit::time::rounded;
use quartermaster_proto::helper::{HelperReply, HelperReplyError, PROVISION, decode_reply, reply_of_outputs};
use quartermaster_providers::provider::{
    CallError, CallOutcome, JsonAction, ProviderCall, ProviderHandle, ProviderRequest,
};
use zeroize::Zeroizing;

use super::HelperSettings;
use crate::control::RunStateReceiver;
use crate::rules::RulesError;

/// How often a paused instance checks whether the provider's process is still running.
const PAUSED_POLL: Duration = Duration::from_millis(500);
/// How many characters of each line on a provider's standard error are kept with a failed run.
const MAX_PROVIDER_LINE_CHARS: usize = 512;

/// Runs the helper once with `input` as its standard input. Passes its standard error to `log` in lines of
/// limited length and number. The timeout starts with this call.
///
/// `orphans` kills the processes that the helper leaves behind. A helper that times out gets SIGTERM, and SIGKILL after
/// `grace`. `pipe_grace` limits the wait for its pipes after it has exited. A failed helper is not an error here:
/// `reply_of` interprets the result.
pub async fn execute(
    settings: &HelperSettings,
    orphans: &Orphans,
    input: &[u8],
    log: impl FnMut(String),
) -> Result<Execution, HelperError> {
    let launch = Launch {
        program: settings.program.clone().into(),
        arguments: settings.arguments.iter().map(Into::into).collect(),
        environment: settings.environment.clone(),
        directory: None,
        user: settings.user.clone(),
    };
    let limits = RunLimits {
        timeout: settings.timeout,
        grace: settings.grace,
        pipe_grace: settings.pipe_grace,
        max_stdout: settings.max_stdout,
    };

    // A child of the helper may keep the pipe open after the helper's exit. A whole reply ends that wait.
    let is_complete_reply = |output: &[u8]| decode_reply(output).is_ok();
    child::execute(&launch, &limits, orphans, input, is_complete_reply, &settings.mask, log).await.map_err(
        |error| match error {
            RunError::Start(source) => HelperError::Start { program: settings.program.clone(), source },
            RunError::Follow(source) => HelperError::Follow { program: settings.name(), source },
        },
    )
}

impl HelperSettings {
    /// Returns the reply if the run was successful: the helper exited with status 0 and wrote exactly one
    /// JSON object.
    pub fn reply_of(&self, run: &Execution) -> Result<HelperReply, HelperError> {
        let program = self.name();
        let stderr = run.stderr.clone();

        match run.ending {
            RunEnding::TimedOut => {
                return Err(HelperError::TimedOut { program, after: self.timeout, stderr });
            }
            RunEnding::Overflowed => {
                return Err(HelperError::TooMuchOutput { program, limit: self.max_stdout, stderr });
            }
            RunEnding::Ended => {}
        }

        // A helper of another user is started through `setpriv`, which reports a failed start on stderr.
        if self.user.is_some()
            && run.stdout.is_empty()
            && let Some(reason) = stderr.last().filter(|line| line.starts_with(SETPRIV))
        {
            let source = io::Error::other(reason.clone());
            return Err(HelperError::Start { program: self.program.clone(), source });
        }

        match run.status.map(|status| (status.code(), status.signal())) {
            Some((Some(0), _)) => {}
            Some((Some(code), _)) => return Err(HelperError::Exited { program, code, stderr }),
            Some((None, signal)) => {
                return Err(HelperError::Killed { program, signal: signal.unwrap_or_default(), stderr });
            }
            None => {
                let source = io::Error::other("could not read its exit status");
                return Err(HelperError::Follow { program, source });
            }
        }

        if run.stdout.is_empty() {
            return Err(HelperError::Silent { program, stderr });
        }
        let reply =
            decode_reply(&run.stdout).map_err(|source| HelperError::Reply { program, source, stderr })?;
        Ok(self.with_masked_message(reply))
    }

    /// The reason for a deferral or a shutdown is logged and shown to operators.
    fn with_masked_message(&self, mut reply: HelperReply) -> HelperReply {
        reply.msg = self.mask.text(&reply.msg);
        reply
    }
}

/// Asks the provider for the configuration of one server, by calling its action `provision`.
///
/// The timeout starts when the provider has received the call, so the server waits while the provider's process is
/// being restarted.
pub(super) async fn provision(
    settings: &HelperSettings,
    provider: &ProviderHandle,
    host: &str,
    input: Zeroizing<Vec<u8>>,
) -> Result<HelperReply, HelperError> {
    let context = CallContext {
        run: provider.run_id().to_owned(),
        step: PROVISION.to_owned(),
        attempt: 1,
        key: host.to_owned(),
        ..CallContext::default()
    };
    let request = ProviderRequest::ExecuteJson(JsonAction {
        action: PROVISION.to_owned(),
        attrs: input,
        context: Some(context),
    });
    let call = ProviderCall { request, timeout: Some(settings.timeout), about: Some(host.into()) };

    // `executed` is only `None` if the answer belongs to another kind of request.
    let answer = provider.call(call, None).await;
    let executed =
        answer.map_err(|error| helper_error_of_call(settings, error))?.executed().ok_or(HelperError::Lost)?;
    let reply = reply_of_outputs(&Value::Object(executed.outputs)).map_err(|source| HelperError::Reply {
        program: settings.name(),
        source,
        stderr: Vec::new(),
    })?;
    Ok(settings.with_masked_message(reply))
}

/// Completes when this instance is paused and no process is running that could have received the call.
///
/// `runner.rs` runs this beside `provision`. A call that waits for the provider's process has no timeout yet, so this
/// is how a pause ends it. A call that a process may have received is left to finish.
pub(super) async fn wait_until_paused_without_process(
    provider: &ProviderHandle,
    mut run_state: RunStateReceiver,
) {
    loop {
        if run_state.wait_for(|state| !state.may_start_helpers()).await.is_err() {
            // The sender is gone because the process is shutting down. The owner will end this task.
            return std::future::pending().await;
        }
        // The number of the provider's processes that are ready for calls.
        if provider.snapshot().ready == 0 {
            return;
        }
        tokio::time::sleep(PAUSED_POLL).await;
    }
}

/// An error with a *host code* was raised by us, as the host of the provider's process, and not by the provider. An
/// `Unknown` outcome means that the provider may have acted.
pub(super) fn helper_error_of_call(settings: &HelperSettings, mut error: CallError) -> HelperError {
    let program = settings.name();
    let shorten = |line: String| line.chars().take(MAX_PROVIDER_LINE_CHARS).collect();
    let stderr = std::mem::take(&mut error.stderr).into_iter().map(shorten).collect();
    if matches!((error.outcome, error.host_code()), (CallOutcome::Unknown, Some(HostCode::Timeout))) {
        return HelperError::TimedOut { program, after: settings.timeout, stderr };
    }

    if error.host_code().is_some() {
        // The detail may quote the provider's standard output, which contains the server's secrets.
        error.error.detail = None;
    }
    HelperError::Provider { program, source: error, stderr }
}

/// Why a helper run returned no response. `program` is the helper as configured, or the executable that could not be
/// started. No text contains the helper's standard output, which may be secret.
#[derive(Debug, thiserror::Error)]
pub enum HelperError {
    /// This instance is paused by an operator or because another one is the leader. Nothing was started.
    #[error("helper `{program}` was not started: this instance is paused")]
    Paused { program: String },
    /// All slots are in use and the queue is full.
    #[error("helper `{program}` was not started: {queued} runs are already waiting")]
    QueueFull { program: String, queued: usize },
    /// The runner isn't running; its owner restarts it.
    #[error("the helper was not started, because the internal component that runs helpers is not running")]
    Down,
    /// The runner or this run ended without an answer. The helper was killed if it was running.
    #[error("the helper run was aborted, because the internal component that runs helpers stopped or failed")]
    Lost,
    #[error("failed to start helper `{program}`")]
    Start { program: String, source: io::Error },
    /// The helper's pipes or its exit could not be monitored.
    #[error("failed to monitor helper `{program}`")]
    Follow { program: String, source: io::Error },
    /// The helper didn't finish in time and was stopped together with everything it started.
    #[error("helper `{program}` was stopped: it did not finish within {}{}", rounded(*.after), last_stderr_line(.stderr))]
    TimedOut { program: String, after: Duration, stderr: Vec<String> },
    /// The helper wrote too much to standard output and was stopped.
    #[error("helper `{program}` was stopped: it wrote more than {limit} bytes to standard output{}", last_stderr_line(.stderr))]
    TooMuchOutput { program: String, limit: usize, stderr: Vec<String> },
    /// The helper exited with an error.
    #[error("helper `{program}` exited with status {code}{}", last_stderr_line(.stderr))]
    Exited { program: String, code: i32, stderr: Vec<String> },
    /// The helper was killed by a signal that we didn't send.
    #[error("helper `{program}` was killed by signal {signal}{}", last_stderr_line(.stderr))]
    Killed { program: String, signal: i32, stderr: Vec<String> },
    /// The helper exited successfully without any output.
    #[error("zero bytes received from helper `{program}`{}", last_stderr_line(.stderr))]
    Silent { program: String, stderr: Vec<String> },
    /// The helper is a provider, and the call failed.
    #[error("helper `{program}` returned no usable response{}", stderr_unless_provider_error(.source, .stderr))]
    Provider { program: String, source: CallError, stderr: Vec<String> },
    /// Rules take the place of the helper.
    #[error(transparent)]
    Rules(#[from] RulesError),
    /// The helper's output is not a valid response.
    #[error("the response of helper `{program}` is invalid{}", last_stderr_line(.stderr))]
    Reply { program: String, source: HelperReplyError, stderr: Vec<String> },
}

impl HelperError {
    /// The error and its causes in one line.
    pub fn chain(&self) -> String {
        quartermaster_common::text::causes(self)
    }

    /// The helper's last lines on standard error, oldest first; escaped and limited in length.
    pub fn stderr(&self) -> &[String] {
        match self {
            Self::TimedOut { stderr, .. }
            | Self::TooMuchOutput { stderr, .. }
            | Self::Exited { stderr, .. }
            | Self::Killed { stderr, .. }
            | Self::Silent { stderr, .. }
            | Self::Provider { stderr, .. }
            | Self::Reply { stderr, .. } => stderr,
            Self::Paused { .. }
            | Self::QueueFull { .. }
            | Self::Down
            | Self::Lost
            | Self::Rules(_)
            | Self::Start { .. }
            | Self::Follow { .. } => &[],
        }
    }
}

/// The end of the error message for a failed call. Empty if the provider returned an error, whose own message is the
/// better explanation.
fn stderr_unless_provider_error(error: &CallError, stderr: &[String]) -> String {
    if error.outcome == CallOutcome::Failed { String::new() } else { last_stderr_line(stderr) }
}

/// Formats the last line of standard error as the end of an error message.
fn last_stderr_line(stderr: &[String]) -> String {
    stderr.last().map_or_default(|line| format!("; last line on standard error: {line}"))
}
