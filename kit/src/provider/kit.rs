//! For programs that are providers, written in Rust. See docs/providers/writing.md for an example.
//!
//! Most providers call [`main`], which reads the host's requests as lines of JSON from standard input. One
//! with other streams calls [`serve`], and one with its own main loop uses [`Responder`].
//!
//! A provider only sees values that were validated with its schema, and no action before `configure` has
//! succeeded. A result that exceeds the host's limits is replaced with an error. That error keeps the undo if
//! it fits, because the action has taken effect.

use std::io::{self, BufRead, BufReader, IsTerminal as _, Write};
use std::process::ExitCode;

use super::pipes::PrivatePipes;
use super::{
    Attrs, Body, Call, CallId, Declared as _, EncodedFrame, ErrorCode, Execute, Executed, Incoming,
    Invocation, Limits, Members, ProviderError, Reply, Request, RequestError, Schema, SchemaError,
    UndoRequest, ValidationError, Value, decode_incoming, encode_reply,
};

const LIMITS: Limits = Limits::PROVIDER;

/// A provider. Calls are made one at a time. The [crate's documentation](crate) has an example.
pub trait Provider {
    /// The schema as JSON.
    fn schema(&self) -> &'static str;

    /// Configures the provider. Called before the first action, with values that were validated with the
    /// schema.
    ///
    /// # Errors
    /// Why the configuration can't be used.
    fn configure(&mut self, config: &Members) -> Result<(), ProviderError>;

    /// Runs an action. The attributes were validated with the schema. A returned undo is only sent if the
    /// host requested one.
    ///
    /// # Errors
    /// Why the action failed completely or partially.
    fn execute(&mut self, call: &Execute) -> Result<Executed, ProviderError>;
}

/// The main function of a provider. Prints the schema if called with `schema`, explains itself if run in a
/// terminal, and otherwise handles requests until the input ends.
///
/// Meanwhile standard input is empty and standard output leads to standard error, also for threads and child
/// programs.
pub fn main(provider: &mut impl Provider) -> ExitCode {
    let Ok(pipes) = PrivatePipes::take() else { return ExitCode::FAILURE };
    start(provider, std::env::args(), BufReader::new(&pipes.input), pipes.input.is_terminal(), &pipes.output)
        .into()
}

/// Like [`main`], with the caller's arguments and streams. Returns the exit code. Standard input and output
/// are only redirected while a method of the provider runs.
pub fn run(
    provider: &mut impl Provider,
    arguments: impl IntoIterator<Item = String>,
    input: impl BufRead,
    is_terminal: bool,
    output: impl Write,
) -> u8 {
    start(&mut PipeHidingProvider(provider), arguments, input, is_terminal, output)
}

/// Hides the protocol's pipes during each call, so that a stray print or a child program can't disturb it.
struct PipeHidingProvider<'p, P>(&'p mut P);

fn hide_pipes() -> Result<PrivatePipes, ProviderError> {
    PrivatePipes::take().map_err(|error| {
        ProviderError::new(ErrorCode::Unavailable, format!("cannot redirect standard output: {error}"))
    })
}

impl<P: Provider> Provider for PipeHidingProvider<'_, P> {
    fn schema(&self) -> &'static str {
        self.0.schema()
    }

    fn configure(&mut self, config: &Members) -> Result<(), ProviderError> {
        let _pipes = hide_pipes()?;
        self.0.configure(config)
    }

    fn execute(&mut self, call: &Execute) -> Result<Executed, ProviderError> {
        let _pipes = hide_pipes()?;
        self.0.execute(call)
    }
}

fn start(
    provider: &mut impl Provider,
    arguments: impl IntoIterator<Item = String>,
    input: impl BufRead,
    is_terminal: bool,
    mut output: impl Write,
) -> u8 {
    let mut arguments = arguments.into_iter();
    let program = arguments.next().unwrap_or_default();

    let result = if arguments.next().as_deref() == Some("schema") {
        writeln!(output, "{}", provider.schema())
    } else if is_terminal {
        let printed = writeln!(
            output,
            "{program} is a provider and is started by its host. To test it, run `quartermaster provider check {program}`."
        );
        printed.and(Err(io::ErrorKind::Unsupported.into()))
    } else {
        serve(provider, input, output)
    };

    u8::from(result.is_err())
}

/// Handles requests until the host requests a shutdown or the input ends.
///
/// # Errors
/// The input can't be read, the output can't be written, or the schema is invalid.
pub fn serve(
    provider: &mut impl Provider,
    mut input: impl BufRead,
    mut output: impl Write,
) -> io::Result<()> {
    let mut responder = Responder::new(provider.schema()).map_err(io::Error::other)?;
    let mut line = Vec::new();

    loop {
        line.clear();
        if input.read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }

        let (frame, is_last) = match responder.receive(&line) {
            HostMessage::Nothing | HostMessage::Cancel(_) => continue,
            HostMessage::Answered(frame) => (frame, false),
            HostMessage::Shutdown(frame) => (frame, true),
            HostMessage::Configure(id, config) => {
                (responder.configured(id, provider.configure(&config)), false)
            }
            HostMessage::Execute(id, call) => {
                let result = provider.execute(&call);
                (responder.executed(id, &call.action, call.undo, result), false)
            }
        };

        output.write_all(&frame)?;
        output.flush()?;
        if is_last {
            return Ok(());
        }
    }
}

/// The provider's side of the protocol without I/O: decodes requests, validates them with the schema and
/// encodes the replies.
///
/// ```
/// use quartermaster_kit::provider::kit::{HostMessage, Responder};
///
/// let schema = r#"{"name": "dns", "version": "1.0.0", "protocol": "1", "actions": {"flush": {}}}"#;
/// let mut responder = Responder::new(schema)?;
///
/// let line = br#"{"id": 1, "method": "configure", "params": {}}"#;
/// let HostMessage::Configure(id, _config) = responder.receive(line) else { unreachable!() };
///
/// let reply = responder.configured(id, Ok(()));
/// assert_eq!(std::str::from_utf8(&reply)?.trim_end(), r#"{"id":1,"result":{}}"#);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Responder {
    /// The schema as written by its author, because it may contain members that only another host uses.
    raw_schema: Value,
    schema: Schema,
    is_configured: bool,
}

/// What a provider has to do after a line from its host.
#[derive(Debug)]
pub enum HostMessage {
    /// Send no reply. The line is blank, an unknown notification, or has no readable id.
    Nothing,
    /// Send this reply.
    Answered(EncodedFrame),
    /// Send this reply and exit.
    Shutdown(EncodedFrame),
    /// Use this configuration, and pass the result to [`Responder::configured`].
    Configure(CallId, Members),
    /// Run this action, and pass the result to [`Responder::executed`].
    Execute(CallId, Execute),
    /// Cancel the action with this id. It must still be answered.
    Cancel(CallId),
}

impl Responder {
    /// Creates a responder for a provider with this schema.
    ///
    /// # Errors
    /// The schema is invalid.
    pub fn new(schema: &str) -> Result<Self, SchemaError> {
        let raw_schema =
            Value::from_json(schema, &LIMITS).map_err(|error| SchemaError::Missing(error.to_string()))?;
        let schema = Schema::from_value(&raw_schema)?.value;

        Ok(Self { raw_schema, schema, is_configured: false })
    }

    /// Maximum number of calls that a host has open at once.
    pub fn max_in_flight(&self) -> usize {
        let declared =
            self.schema.extensions.as_ref().map_or(1, |extensions| extensions.max_in_flight.max(1));
        usize::try_from(declared).unwrap_or(usize::MAX)
    }

    /// Handles one line of input.
    pub fn receive(&self, line: &[u8]) -> HostMessage {
        let Request { id, call } = match decode_incoming(line, &LIMITS) {
            Ok(Incoming::Request(request)) => request,
            Ok(Incoming::Cancel(cancel)) => return HostMessage::Cancel(cancel.id),
            Err(RequestError { id: Some(id), error }) => return HostMessage::Answered(reply(id, Err(error))),
            Ok(Incoming::Blank | Incoming::Unknown) | Err(_) => return HostMessage::Nothing,
        };

        let message = match call {
            Call::Describe => {
                let result = Value::object([("schema", self.raw_schema.clone())]);
                Ok(HostMessage::Answered(reply(id, Ok(Body::Result(result)))))
            }
            Call::Shutdown => Ok(HostMessage::Shutdown(reply(id, Ok(Body::empty())))),
            Call::Configure(configure) => validate_attrs(&self.schema.config, configure.config)
                .map(|config| HostMessage::Configure(id, config)),
            Call::Execute(execute) => {
                self.validate_call(execute).map(|execute| HostMessage::Execute(id, execute))
            }
            other => {
                let message = format!("no such method: {}", other.method());
                Err(ProviderError::new(ErrorCode::UnknownMethod, message))
            }
        };

        message.unwrap_or_else(|error| HostMessage::Answered(reply(id, Err(error))))
    }

    fn validate_call(&self, mut execute: Execute) -> Result<Execute, ProviderError> {
        if !self.is_configured {
            let message = "`configure` must be called before `execute`";
            return Err(ProviderError::new(ErrorCode::InvalidRequest, message));
        }

        let Some(action) = self.schema.actions.get(&execute.action) else {
            let known: Vec<&str> = self.schema.actions.keys().map(String::as_str).collect();
            let message = format!("no such action: {}; known: {}", execute.action, known.join(", "));
            return Err(ProviderError::new(ErrorCode::UnknownAction, message));
        };

        execute.attrs = validate_attrs(&action.attrs, execute.attrs)?;
        Ok(execute)
    }

    /// Encodes the reply to `configure`. If it succeeded, actions are accepted from now on.
    pub fn configured(&mut self, id: CallId, result: Result<(), ProviderError>) -> EncodedFrame {
        self.is_configured |= result.is_ok();
        reply(id, result.map(|()| Body::empty()))
    }

    /// Encodes the reply to `execute`. An undo is only sent if the host requested one.
    pub fn executed(
        &self,
        id: CallId,
        action: &str,
        undo: UndoRequest,
        result: Result<Executed, ProviderError>,
    ) -> EncodedFrame {
        let mut done = match result {
            Ok(done) => done,
            Err(error) => return reply(id, Err(error)),
        };

        // On the wire, a nested value that is declared as `any` is wrapped together with its actual type.
        // `write_outputs` and `write_undo` add these wrappers.
        if let Some(declared) = self.schema.actions.get(action) {
            done.outputs = declared.write_outputs(done.outputs);
        }
        done.undo = done.undo.filter(|_| undo.is_wanted()).map(|undo| self.schema.write_undo(undo));

        // The action has taken effect, so the host needs the undo even if the outputs are too large to send.
        let undo = done.undo.clone();
        reply_or_error(id, Body::executed(done), undo)
    }
}

/// Converts attributes from their form on the wire, and validates them with their declaration.
fn validate_attrs(declared: &Attrs, written: Members) -> Result<Members, ProviderError> {
    declared
        .check(&declared.read(written))
        .map_err(|errors| ProviderError::new(ErrorCode::ValidationFailed, ValidationError::join(&errors)))
}

/// Encodes a reply. One that the host would refuse is replaced with an error.
fn reply(id: CallId, result: Result<Body, ProviderError>) -> EncodedFrame {
    let body = result.unwrap_or_else(|error| Body::Error(Box::new(error)));
    reply_or_error(id, body, None)
}

/// Encodes `body`. If it exceeds the host's limits, encodes an error instead, with `undo` if that fits.
fn reply_or_error(id: CallId, body: Body, undo: Option<Invocation>) -> EncodedFrame {
    let encode = |body| {
        let frame = encode_reply(&Reply { id, body }, &LIMITS).map_err(|error| error.to_string())?;
        crate::json::check(frame.trim_ascii_end(), &LIMITS).map_err(|error| error.to_string())?;
        Ok::<_, String>(frame)
    };

    encode(body).unwrap_or_else(|why| {
        let mut error = ProviderError::new(ErrorCode::InternalError, why);
        let bare = Body::Error(Box::new(error.clone()));
        error.more.undo = undo;
        // An error without an undo always fits.
        encode(Body::Error(Box::new(error))).or_else(|_| encode(bare)).unwrap_or_default()
    })
}
