//! Runs this program as a provider: `provider builtin NAME` serves a builtin, and `provider wrap -- CMD`
//! serves a helper that needs one process per server.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::num::NonZeroU32;

use quartermaster_actors::helper::{HelperError, HelperSettings, execute};
use quartermaster_common::child::Orphans;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::duration::parse_duration;
use quartermaster_common::exit::Exit;
use quartermaster_kit::provider::{DoneState, ErrorCode, Execute, Executed, Members, ProviderError, Value};
use quartermaster_proto::helper::{ATTRS, DRY_RUN, PROVISION};
use quartermaster_providers::builtin::{AsyncProvider, Builtin, Surroundings, serve};
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use super::{CommandError, CommandResult, inherited_environment, json_object};

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "For tests, and for other applications that run providers. In Quartermaster's \
    configuration, use `source: builtin/NAME` instead of this command.")]
pub struct BuiltinArgs {
    /// The built-in provider
    #[arg(value_name = "NAME", value_parser = ["exec", "file"])]
    pub name: String,
    /// Print the schema and exit
    #[arg(value_name = "schema", value_parser = ["schema"], hide = true)]
    pub what: Option<String>,
}

/// Runs until the host sends `shutdown` or closes standard input.
pub(crate) async fn builtin(args: &BuiltinArgs, out: &mut Out) -> CommandResult {
    let Some(builtin) = Builtin::from_name(&args.name) else { return Ok(Exit::Usage) };
    if args.what.is_some() {
        out.text(&format!("{}\n", builtin.schema_text()));
        return Ok(Exit::Success);
    }
    if std::io::stdin().is_terminal() {
        say("a provider cannot be run from a terminal, because Quartermaster or another host application \
                starts it; to see its schema, run `quartermaster provider schema PROGRAM`\n");
        return Ok(Exit::Usage);
    }

    let surroundings =
        Surroundings { environment: inherited_environment(), directory: None, orphans: Orphans::unadopted() };
    let served = builtin.run(surroundings, tokio::io::stdin(), tokio::io::stdout(), tokio::io::stderr());
    served.await.map(|()| Exit::Success).map_err(|error| CommandError::Serve(error.into()))
}

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "In a configuration:\n  helper: quartermaster provider wrap -- /opt/helpers/helper.rb \
--site london\n  helper_protocol: provider\nIf the last argument is `schema`, only the schema is printed. \
For a helper that requires `schema` as its last argument, write a wrapper script."
)]
pub struct WrapArgs {
    /// Maximum number of concurrent helper processes; the provisioner's `workers` also applies
    #[arg(long, value_name = "N", default_value = "64")]
    pub at_once: NonZeroU32,
    /// Timeout for each helper process; the provisioner's `helper_timeout` also applies
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    pub timeout: std::time::Duration,
    /// The helper and its arguments
    #[arg(last = true, required = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// Runs until the host sends `shutdown` or closes standard input.
pub(crate) async fn wrap(args: &WrapArgs, out: &mut Out) -> CommandResult {
    let schema = schema(args.at_once);
    // A host asks for the schema by appending this word, so it ends up after the helper's arguments.
    if args.command.last().is_some_and(|last| last == "schema") {
        out.text(&schema);
        return Ok(Exit::Success);
    }

    let Some((program, arguments)) = args.command.split_first() else { return Ok(Exit::Usage) };
    if std::io::stdin().is_terminal() {
        return Err(CommandError::WrapperOnTerminal);
    }

    let orphans = Orphans::adopt().unwrap_or_else(|error| {
        say(&format!("cannot clean up processes that the helper leaves behind: {error}\n"));
        Orphans::unadopted()
    });
    let mut helper = HelperSettings::new(program.clone(), arguments.to_vec());
    helper.timeout = args.timeout;
    helper.environment = helper_environment();

    let wrapped = WrappedHelper { helper, orphans: orphans.clone() };
    let served = serve(&schema, wrapped, tokio::io::stdin(), tokio::io::stdout()).await;
    orphans.sweep();
    served.map(|()| Exit::Success).map_err(|error| CommandError::Serve(error.into()))
}

/// This process's environment, without the variables that are meant for a provider.
fn helper_environment() -> Vec<(OsString, OsString)> {
    let is_for_provider = |name: &OsString| name.to_string_lossy().starts_with("X_PROVIDER_");
    std::env::vars_os().filter(|(name, _)| !is_for_provider(name)).collect()
}

/// The schema of a wrapped helper, as a line of JSON: one action, whose attributes are the helper's input.
fn schema(at_once: NonZeroU32) -> String {
    let attrs = ATTRS.map(|name| match name {
        "identity" => format!(r#""{name}":{{"type":"string","required":true}}"#),
        "inventory" => format!(r#""{name}":{{"type":"string"}}"#),
        _ => format!(r#""{name}":{{"type":"any"}}"#),
    });
    let attrs = format!(r#"{},"{DRY_RUN}":{{"type":"bool"}}"#, attrs.join(","));

    format!(
        "{{\"name\":\"wrapped-helper\",\"version\":\"{}\",\"protocol\":\"1\",\"config\":{{}},\"actions\":{{\"{PROVISION}\":{{\
         \"description\":\"run the helper once for a server\",\"attrs\":{{{attrs}}},\"outputs\":{{\"type\":\"any\"}}}}}},\
         \"x_extensions\":{{\"max_in_flight\":{at_once},\"cancel\":true}}}}\n",
        env!("CARGO_PKG_VERSION")
    )
}

/// The helper as a provider with the action `provision`.
struct WrappedHelper {
    helper: HelperSettings,
    orphans: Orphans,
}

impl AsyncProvider for WrappedHelper {
    async fn execute(&self, call: Execute, stop: CancellationToken) -> Result<Executed, ProviderError> {
        tokio::select! {
            result = provision(&self.helper, &self.orphans, &call.attrs) => result,
            // Dropping the other future kills the helper.
            () = stop.cancelled() => {
                let error = ProviderError::new(ErrorCode::Cancelled, "the helper was canceled");
                // The helper may have changed something before it was killed.
                Err(error.with_state(DoneState::Partial))
            }
        }
    }
}

/// Runs the helper once. Dropping the future ends the helper and every process it started.
async fn provision(
    helper: &HelperSettings,
    orphans: &Orphans,
    attrs: &Members,
) -> Result<Executed, ProviderError> {
    let identity = attrs.get("identity").and_then(Value::as_str).unwrap_or_default();
    let failed = |error: &HelperError| ProviderError::new(ErrorCode::ExecuteFailed, error.chain());
    let input = input(attrs);
    let run = execute(helper, orphans, &input, |line| forward_log(identity, &line));
    let execution = run.await.map_err(|error| failed(&error))?;

    // Validate the reply like the daemon does, so that error messages are the same.
    helper.reply_of(&execution).map_err(|error| failed(&error))?;
    let text = String::from_utf8_lossy(&execution.stdout);
    let invalid =
        |_| ProviderError::new(ErrorCode::ExecuteFailed, "the helper's response is not a JSON object");
    Ok(Executed { outputs: json_object(&text).map_err(invalid)?, undo: None })
}

/// Builds the helper's input: a JSON object with the fields [`ATTRS`], in this order. Missing ones are `null`, except
/// for `machine` (the verified host key), which a helper only gets with `admission`. A dry run also has `dry_run`.
fn input(attrs: &Members) -> Zeroizing<Vec<u8>> {
    let is_sent = |name: &&str| !["machine", DRY_RUN].contains(name) || attrs.contains_key(*name);
    let names = ATTRS.into_iter().chain([DRY_RUN]).filter(is_sent);

    let mut text = Zeroizing::new(String::from("{"));
    for (index, name) in names.enumerate() {
        let value = Zeroizing::new(attrs.get(name).unwrap_or(&Value::Null).to_json());
        let comma = if index == 0 { "" } else { "," };
        for part in [comma, "\"", name, "\":", &value] {
            text.push_str(part);
        }
    }

    text.push('}');
    Zeroizing::new(std::mem::take(&mut *text).into_bytes())
}

/// Forwards a line of the helper's standard error to the host, as a log event about this server.
fn forward_log(identity: &str, line: &str) {
    let event = Value::object([("level", "info".into()), ("msg", line.into()), ("host", identity.into())]);
    say(&format!("{}\n", event.to_json()));
}
