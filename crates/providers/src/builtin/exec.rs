//! `builtin/exec`: runs a program and waits for its end.
//!
//! The command in `undo` is not run now. It is returned as another call of the same action, which the caller makes if
//! the step has to be reversed.

use std::time::Duration;

use quartermaster_common::child::{Execution, Launch, RunEnding, RunError, RunLimits, execute};
use quartermaster_kit::provider::{
    DoneState, ErrorCode, Execute, Executed, Invocation, LogEvent, LogReader, Mask, Members, ProviderError,
    Value,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{AsyncProvider, Surroundings};

pub(crate) const SCHEMA: &str = r#"{"name":"exec","version":"1.0.0","protocol":"1","config":{},"actions":{
"run":{"description":"run a program and wait for its end; a status other than 0 is a failure",
"attrs":{"command":{"type":"list(string)","required":true,"description":"the program, searched in the PATH, and its arguments; no shell. Other users of the machine can read them, so do not pass secrets"},
"stdin":{"type":"string","x_sensitive":true,"description":"its standard input"},
"undo":{"type":"list(string)","description":"the command that undoes it"}},
"outputs":{"type":"object({stdout=string})"},"x_returns_undo":true}},
"x_extensions":{"max_in_flight":64,"cancel":true}}"#;

/// An upper bound; the timeout of the call ends first.
const MAX_RUN_TIME: Duration = Duration::from_hours(24 * 7);
/// Time between SIGTERM and SIGKILL.
const TERM_GRACE: Duration = Duration::from_secs(2);
/// How long to wait for the rest of the output after the program has exited.
const PIPE_GRACE: Duration = Duration::from_millis(200);
/// Maximum size of a program's output, in bytes.
const MAX_STDOUT: usize = 1024 * 1024;
const LOGGED_STDOUT_LINES: usize = 20;

pub(super) struct Exec {
    pub surroundings: Surroundings,
    /// Receives the lines that programs write to standard error.
    pub log: mpsc::Sender<String>,
    /// Whether the end of a failed program's standard output is logged too.
    pub logs_stdout: bool,
}

impl AsyncProvider for Exec {
    async fn execute(&self, call: Execute, stop: CancellationToken) -> Result<Executed, ProviderError> {
        tokio::select! {
            result = run(self, &call) => result,
            // Dropping the other future kills the program, which may have done a part of its work.
            () = stop.cancelled() => {
                let error = ProviderError::new(ErrorCode::Cancelled, "the command was canceled");
                Err(error.with_state(DoneState::Partial))
            }
        }
    }
}

fn string_list_attr(attrs: &Members, name: &str) -> Option<Vec<String>> {
    let items = attrs.get(name)?.as_list()?;
    Some(items.iter().filter_map(Value::as_str).map(str::to_owned).collect())
}

/// A line of a program's standard error as a structured log line that names the server. Many programs run at
/// once, so the reader of our log could not tell otherwise.
fn log_line_for_server(line: &str, server: &str) -> String {
    let LogEvent { level, message, mut fields } = LogReader::default().read(line.as_bytes());
    let level = format!("{level:?}").to_lowercase();
    for (name, value) in [("level", level.as_str()), ("msg", &message), ("host", server)] {
        fields.insert(name.to_owned(), value.into());
    }
    Value::Object(fields).to_json()
}

async fn run(exec: &Exec, call: &Execute) -> Result<Executed, ProviderError> {
    let (attrs, surroundings) = (&call.attrs, exec.surroundings.clone());
    let refused = |message: String| ProviderError::new(ErrorCode::ValidationFailed, message);
    let mut command = string_list_attr(attrs, "command").unwrap_or_default().into_iter();
    let Some(program) = command.next().filter(|program| !program.is_empty()) else {
        return Err(refused("`command` is empty; its first item must be the executable to run".to_owned()));
    };

    let launch = Launch {
        program: program.clone().into(),
        arguments: command.map(Into::into).collect(),
        environment: surroundings.environment,
        directory: surroundings.directory,
        user: None,
    };
    let limits = RunLimits {
        timeout: MAX_RUN_TIME,
        grace: TERM_GRACE,
        pipe_grace: PIPE_GRACE,
        max_stdout: MAX_STDOUT,
    };
    let input = attrs.get("stdin").and_then(Value::as_str).unwrap_or_default().as_bytes();

    // A builtin only gets a context from the steps of a server, whose name is in `run`.
    let server = call.context.as_ref().map(|context| context.run.as_str()).filter(|name| !name.is_empty());
    let log_line = |line: String| {
        // Drop the line if too many are waiting.
        let _ = exec
            .log
            .try_send(server.map_or_else(|| line.clone(), |server| log_line_for_server(&line, server)));
    };

    // The provider runner knows the secrets, and masks them.
    match execute(&launch, &limits, &surroundings.orphans, input, |_| true, &Mask::default(), log_line).await
    {
        Ok(run) => execution_result(&program, &run, attrs).inspect_err(|_| {
            if exec.logs_stdout {
                last_lines(&run.stdout).into_iter().for_each(log_line);
            }
        }),
        Err(RunError::Start(error)) => Err(refused(format!("{program} could not be started: {error}"))),
        Err(error @ RunError::Follow(_)) => {
            Err(ProviderError::new(ErrorCode::InternalError, error.to_string()))
        }
    }
}

fn last_lines(stdout: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(stdout);
    let skipped = text.lines().count().saturating_sub(LOGGED_STDOUT_LINES);
    text.lines().skip(skipped).map(|line| format!("stdout: {line}")).collect()
}

fn execution_result(program: &str, run: &Execution, attrs: &Members) -> Result<Executed, ProviderError> {
    let failed = |what: String| {
        let mut error = ProviderError::new(ErrorCode::ExecuteFailed, what);
        error.detail = Some(run.stderr.join("\n")).filter(|stderr| !stderr.is_empty());
        error
    };

    if run.ending == RunEnding::Overflowed {
        return Err(failed(format!("{program} printed more than {MAX_STDOUT} bytes to standard output")));
    }

    match run.status {
        Some(status) if status.success() => {
            let printed = String::from_utf8_lossy(&run.stdout);
            let undo = string_list_attr(attrs, "undo").filter(|command| !command.is_empty()).map(|command| {
                let command = command.into_iter().map(Value::from).collect();
                let attrs = Members::from([("command".to_owned(), Value::List(command))]);
                Invocation { action: "run".to_owned(), attrs }
            });

            let outputs = Members::from([("stdout".to_owned(), Value::from(&*printed))]);
            Ok(Executed { outputs, undo })
        }
        Some(status) => Err(failed(format!("{program} failed with {status}"))),
        None => Err(failed(format!("{program} ended, but its exit status is unknown"))),
    }
}
