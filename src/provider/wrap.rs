//! `provider wrap -- CMD`: runs a helper that needs one process per server as a provider, so that a site can use both.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::num::NonZeroU32;
use std::rc::Rc;

use futures::future::LocalBoxFuture;
use quartermaster_actors::builtin::{AsyncProvider, serve};
use quartermaster_actors::helper::{HelperError, HelperSettings, Orphans, execute};
use quartermaster_actors::text::causes;
use quartermaster_proto::helper::{ATTRS, PROVISION};
use quartermaster_proto::provider::{
    DoneState, ErrorCode, Execute, Executed, Limits, Members, ProviderError, Value,
};
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

use crate::cli::out::{Out, say};
use crate::config::parse_duration;
use crate::exit::Exit;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "In a configuration:\n  helper: quartermaster provider wrap -- /opt/helpers/helper.rb \
--site london\n  helper_protocol: provider\nIf the last argument is `schema`, only the schema is printed. \
For a helper that requires `schema` as its last argument, write a wrapper script."
)]
pub struct WrapArgs {
    /// Maximum number of helpers at a time; also limited by the host's `workers`
    #[arg(long, value_name = "N", default_value = "64")]
    pub at_once: NonZeroU32,
    /// Maximum run time of a helper; also limited by the host's `helper_timeout`
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_duration)]
    pub timeout: std::time::Duration,
    /// The helper and its arguments
    #[arg(last = true, required = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// Runs until the host sends `shutdown` or closes standard input.
pub async fn run(args: &WrapArgs, out: &mut Out) -> Exit {
    let schema = schema(args.at_once);
    if args.command.last().is_some_and(|last| last == "schema") {
        out.text(&schema);
        return Exit::Success;
    }
    let Some((program, arguments)) = args.command.split_first() else { return Exit::Usage };
    if std::io::stdin().is_terminal() {
        say(
            "a provider is started by its host: set `helper_protocol: provider`, and `helper` to this command.\n",
        );
        return Exit::Failure;
    }
    let orphans = match Orphans::adopt() {
        Ok(orphans) => orphans,
        Err(error) => {
            say(&format!("cannot clean up processes that the helper leaves behind: {error}\n"));
            Orphans::unadopted()
        }
    };
    let mut helper = HelperSettings::new(program.clone(), arguments.to_vec());
    helper.timeout = args.timeout;
    helper.environment = inherited();
    let wrapped = Box::new(WrappedHelper { helper: Rc::new(helper), orphans: orphans.clone() });
    let served = serve(&schema, wrapped, tokio::io::stdin(), tokio::io::stdout()).await;
    orphans.sweep();
    match served {
        Ok(()) => Exit::Success,
        Err(error) => {
            say(&format!("{}\n", causes(&error)));
            Exit::Failure
        }
    }
}

/// This process's environment, without the variables that are meant for a provider.
fn inherited() -> Vec<(OsString, OsString)> {
    let ours = |name: &OsString| name.to_string_lossy().starts_with("X_PROVIDER_");
    std::env::vars_os().filter(|(name, _)| !ours(name)).collect()
}

fn schema(at_once: NonZeroU32) -> String {
    let attrs = ATTRS.map(|name| match name {
        "identity" => format!(r#""{name}":{{"type":"string","required":true}}"#),
        "inventory" => format!(r#""{name}":{{"type":"string"}}"#),
        _ => format!(r#""{name}":{{"type":"any"}}"#),
    });
    let attrs = attrs.join(",");
    format!(
        "{{\"name\":\"wrapped-helper\",\"version\":\"{}\",\"protocol\":\"1\",\"config\":{{}},\"actions\":{{\"{PROVISION}\":{{\
         \"description\":\"run the helper once for a server\",\"attrs\":{{{attrs}}},\"outputs\":{{\"type\":\"any\"}}}}}},\
         \"x_extensions\":{{\"max_in_flight\":{at_once},\"cancel\":true}}}}\n",
        env!("CARGO_PKG_VERSION")
    )
}

/// The helper as a provider with the action `provision`.
struct WrappedHelper {
    helper: Rc<HelperSettings>,
    orphans: Orphans,
}

impl AsyncProvider for WrappedHelper {
    fn configure(&mut self, _: &Members) -> Result<(), ProviderError> {
        Ok(())
    }

    fn execute(
        &self,
        call: Execute,
        stop: CancellationToken,
    ) -> LocalBoxFuture<'static, Result<Executed, ProviderError>> {
        let (helper, orphans) = (Rc::clone(&self.helper), self.orphans.clone());
        Box::pin(async move {
            tokio::select! {
                result = provision(&helper, &orphans, &call.attrs) => result,
                () = stop.cancelled() => {
                    let error = ProviderError::new(ErrorCode::Cancelled, "the helper was cancelled");
                    Err(error.with_state(DoneState::Partial))
                }
            }
        })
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
    let run = execute(helper, orphans, &input, |line| complain(identity, &line));
    let execution = run.await.map_err(|error| failed(&error))?;
    // Validate the reply like the daemon does, so that error messages are the same.
    execution.reply(helper).map_err(|error| failed(&error))?;
    let text = String::from_utf8_lossy(&execution.stdout);
    match Value::from_json(&text, &Limits::PROVIDER) {
        Ok(Value::Object(outputs)) => Ok(Executed { outputs, undo: None }),
        _ => {
            Err(ProviderError::new(ErrorCode::ExecuteFailed, "the reply of the helper is not a JSON object"))
        }
    }
}

/// Builds the helper's input: a JSON object with the members [`ATTRS`], in this order. Missing ones are `null`.
fn input(attrs: &Members) -> Zeroizing<Vec<u8>> {
    let mut text = Zeroizing::new(String::from("{"));
    for (index, name) in ATTRS.iter().enumerate() {
        let value = Zeroizing::new(attrs.get(*name).unwrap_or(&Value::Null).to_json());
        let comma = if index == 0 { "" } else { "," };
        for part in [comma, "\"", name, "\":", &value] {
            text.push_str(part);
        }
    }
    text.push('}');
    Zeroizing::new(std::mem::take(&mut *text).into_bytes())
}

/// Forwards a line of the helper's standard error to the host, as a log event about this server.
fn complain(identity: &str, line: &str) {
    let event: Value = [("level", "info"), ("msg", line), ("host", identity)]
        .into_iter()
        .map(|(name, text)| (name, Value::from(text)))
        .collect();
    say(&format!("{}\n", event.to_json()));
}
