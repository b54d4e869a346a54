//! The command line of the commands that talk to instances.
//!
//! The subcommand of an operation is generated from its entry in `OPERATIONS`, with an argument for each field of the
//! request. The shell completion for the names of servers and instances is here too; it asks the instances for them.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, Resettable, TypedValueParser as _};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Args as _, Command, FromArgMatches, Subcommand};
use clap_complete::{ArgValueCompleter, CompletionCandidate};
use quartermaster_actors::model::Selector;
use quartermaster_common::duration::parse_duration;
use quartermaster_common::suggest::near;
use quartermaster_common::telemetry::plain_text;
use quartermaster_proto::choria::Identity;
use serde_json::Value;

use super::ask::Instances;
use super::diff::DiffArgs;
use super::health_summary::FailOn;
use super::reprovision::ReprovisionArgs;
use super::route::route;
use crate::api::removed_names;
use crate::api::{
    FieldKind, KEEP_RUNNING, MATCH_CASE, OPERATIONS, Operation, RequestField, RequestFields, SELECT, SENT_MS,
    SINCE_MS, find_operation,
};
use crate::environment;

/// Options of all these commands.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(
    next_help_heading = "Connection options",
    after_help = "The command succeeds only if it succeeds on every instance that it was sent to."
)]
pub struct AccessArgs {
    /// Broker to connect to: nats://host:port or tls://host:port, several separated by commas
    #[arg(long, value_name = "URL", env = "QUARTERMASTER_SERVER")]
    pub server: Option<String>,
    /// NATS credentials file for the broker
    #[arg(long, value_name = "FILE", requires = "server", env = "QUARTERMASTER_CREDS")]
    pub creds: Option<PathBuf>,
    /// User name for the broker
    #[arg(long, value_name = "NAME", requires = "server", requires = "password_file")]
    pub user: Option<String>,
    /// File that contains the password for --user
    #[arg(long, value_name = "FILE", requires = "user")]
    pub password_file: Option<PathBuf>,
    /// CA certificates to verify the broker, PEM [default: the system's CAs]
    #[arg(long, value_name = "FILE", requires = "server")]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate, PEM
    #[arg(long, value_name = "FILE", requires = "tls_key", requires = "tls_ca")]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert, PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// Connect with the credentials in this YAML configuration file [default, without --server: the file that
    /// `init` created in the current directory, else the packaged service's]
    #[arg(long, value_name = "FILE", conflicts_with = "server")]
    pub config: Option<PathBuf>,
    /// Choria client configuration file for --config [default: the user's or the system's]
    #[arg(long, value_name = "FILE", requires = "config")]
    pub choria_config: Option<PathBuf>,
    /// NATS subject prefix [default: quartermaster, or the one in the configuration]
    #[arg(long, value_name = "SUBJECT")]
    pub prefix: Option<String>,
    /// Send the command only to the instance with this identity [default: all]
    #[arg(long, value_name = "NAME", help_heading = Resettable::Reset, add = ArgValueCompleter::new(complete_instances))]
    pub instance: Option<String>,
    /// Timeout for the connection, and for responses
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = time)]
    pub timeout: Duration,
    /// Print JSON
    #[arg(long, help_heading = Resettable::Reset)]
    pub json: bool,
}

fn time(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(Duration::ZERO) => Err("the duration must be greater than zero".to_owned()),
        Ok(time) => Ok(time),
        Err(error) => Err(error.to_string()),
    }
}

/// Arguments of `watch`.
#[derive(Debug, Clone, clap::Args)]
pub struct WatchArgs {
    /// Name of the server [default: show the status of all instances]
    #[arg(add = ArgValueCompleter::new(complete_servers))]
    pub name: Option<String>,
    /// Refresh interval
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = time)]
    pub every: Duration,
    /// The connection.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// The options that the command handles itself, instead of sending them to the instances.
#[derive(Debug, Clone)]
pub enum LocalOptions {
    None,
    Status(Vec<FailOn>),
    Diff(DiffArgs),
    Reprovision(ReprovisionArgs),
}

/// The command of an operation, with its request.
#[derive(Debug, Clone)]
pub struct OperationCommand {
    pub operation: &'static Operation,
    pub fields: RequestFields,
    pub options: LocalOptions,
    pub access: AccessArgs,
}

impl Subcommand for OperationCommand {
    fn augment_subcommands(command: Command) -> Command {
        command.subcommands(OPERATIONS.iter().filter(|operation| operation.is_command).map(subcommand_for))
    }

    fn augment_subcommands_for_update(command: Command) -> Command {
        Self::augment_subcommands(command)
    }

    fn has_subcommand(name: &str) -> bool {
        find_operation(name).is_some_and(|operation| operation.is_command)
    }
}

impl FromArgMatches for OperationCommand {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let chosen = matches.subcommand().and_then(|(name, matches)| Some((find_operation(name)?, matches)));
        let Some((operation, matches)) = chosen else {
            return Err(clap::Error::new(ErrorKind::MissingSubcommand));
        };

        let options = match operation.name {
            "diff" => LocalOptions::Diff(DiffArgs::from_arg_matches(matches)?),
            "reprovision" => LocalOptions::Reprovision(ReprovisionArgs::from_arg_matches(matches)?),
            "status" => {
                LocalOptions::Status(matches.get_many("fail_on").into_iter().flatten().copied().collect())
            }
            _ => LocalOptions::None,
        };

        let fields = given_fields(operation, matches);
        let access = AccessArgs::from_arg_matches(matches)?;
        Ok(Self { operation, fields, options, access })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The fields of the request that have a value on the command line.
fn given_fields(operation: &'static Operation, matches: &ArgMatches) -> RequestFields {
    let given = fields_with_options(operation).filter_map(|field| {
        let value = match field.kind {
            FieldKind::Flag if matches.get_flag(&field.name) => Value::Bool(true),
            // An instance refuses a field that it doesn't know, even if it is false.
            FieldKind::Flag => return None,
            FieldKind::List => matches.get_many::<String>(&field.name)?.cloned().collect(),
            _ => field.value(matches.get_one::<String>(&field.name)?),
        };
        Some((field.name.clone(), value))
    });
    given.collect()
}

/// The fields that the user can set. `diff` only offers `names` and `select`, because it fetches all pages by itself.
/// Times and `match_case` are added when the request is sent. Only the web UI limits `retry` to a list of `names`.
pub(super) fn fields_with_options(
    operation: &'static Operation,
) -> impl Iterator<Item = &'static RequestField> {
    let fields = operation
        .fields
        .iter()
        .filter(|field| ![SENT_MS, SINCE_MS, MATCH_CASE, KEEP_RUNNING].contains(&field.name.as_ref()));
    let fields = fields.filter(|field| (operation.name, field.name.as_str()) != ("retry", "names"));
    fields.filter(|field| operation.name != "diff" || ["names", SELECT].contains(&field.name.as_str()))
}

fn subcommand_for(operation: &'static Operation) -> Command {
    let mut command = Command::new(operation.name).args(fields_with_options(operation).map(argument));
    command = match operation.name {
        "diff" => DiffArgs::augment_args(command),
        "reprovision" => {
            ReprovisionArgs::augment_args(command).mut_arg(SELECT, |select| select.conflicts_with("cancel"))
        }
        "status" => command.arg(FailOn::argument()),
        // An invitation for new machines has a secret. The command makes it and its digest itself.
        "invite" => command
            .mut_arg("why", |why| why.required(false).default_value("new machines"))
            .mut_arg("digest", |digest| digest.hide(true)),
        _ => command,
    };

    // A dry run changes nothing, so it needs no reason.
    if operation.field("dry_run").is_some() {
        command = command.mut_arg("why", |why| {
            why.required(false)
                .required_unless_present("dry_run")
                .default_value_if("dry_run", "true", "dry run")
        });
    }

    // The user must give exactly one option of `one_of`. For `drain`, `--all` is no field of the request: it
    // only confirms that `--instance` was left out on purpose.
    if operation.one_of.contains(&"all") && operation.field("all").is_none() {
        let all = Arg::new("all").long("all").action(ArgAction::SetTrue);
        command = command.arg(all.help(format!("Apply `{}` to all instances", operation.name)));
    }

    command = AccessArgs::augment_args(command).about(operation.about);
    if !operation.one_of.is_empty() {
        // Selectors narrow any of these options, or stand alone.
        let has_selectors = operation.field(SELECT).is_some();
        command = command.group(ArgGroup::new("one_of").required(!has_selectors).args(operation.one_of));
        if has_selectors {
            let servers = ArgGroup::new("servers").args(operation.one_of).arg(SELECT);
            command = command.group(servers.required(true).multiple(true));
        }
    }
    command
}

/// Names of hosts and IDs are positional arguments, all other fields are options.
pub(super) fn argument(field: &'static RequestField) -> Arg {
    let name = field.name.as_str();
    let arg = Arg::new(name).required(field.is_required).value_name(field.value_name.as_str());
    let arg = arg.help(field.description.trim_end_matches('.'));

    if name == "name" {
        return arg.add(ArgValueCompleter::new(complete_servers));
    }
    if name == "id" {
        return arg;
    }

    let arg = match &field.kind {
        FieldKind::List if name == "labels" => {
            return arg.long("label").value_name("NAME=VALUE").action(ArgAction::Append);
        }
        FieldKind::List if name == SELECT => {
            let checked = |text: &str| text.parse::<Selector>().map(|_| text.to_owned());
            return arg.long(SELECT).value_name("KEY=VALUE").action(ArgAction::Append).value_parser(checked);
        }
        FieldKind::Choice(values) => {
            let shown = values.iter().map(|value| PossibleValue::new(value.as_str()));
            // Removed values pass the first check, so that their error can name the replacement.
            let removed = removed_names::values(name).map(|value| PossibleValue::new(value).hide(true));
            let field = name.to_owned();
            let refuse_removed =
                move |value: String| removed_names::refusal(&field, &value).map_or(Ok(value), Err);
            arg.value_parser(PossibleValuesParser::new(shown.chain(removed)).try_map(refuse_removed))
        }
        FieldKind::Number { .. } => arg.value_parser(number),
        FieldKind::Text { .. } => arg,
        FieldKind::Flag => arg.value_name(Resettable::Reset).action(ArgAction::SetTrue),
        FieldKind::List => return arg.num_args(1..).add(ArgValueCompleter::new(complete_servers)),
    };

    match name {
        "who" => {
            let help = "Your name, for the log and the audit log [default: user name and host name]";
            arg.long(name).help(help).required(false)
        }
        // The command asks for as many pages as needed.
        "most" => arg
            .long("limit")
            .alias(name)
            .value_name("NUMBER")
            .help("Maximum number of servers per instance; 0 = all [default: 100]"),
        "why" => arg.long("reason").alias(name).value_name("TEXT"),
        "expires_within" | "valid_for" => arg.long(field.option.as_str()).value_name("TIME"),
        _ => arg.long(field.option.as_str()),
    }
}

/// Accepts a number, which [`RequestField::value`] reads later.
fn number(text: &str) -> Result<String, std::num::ParseIntError> {
    text.parse::<u64>().map(|_| text.to_owned())
}

/// Timeout for connecting to the broker, and again for the responses.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of names to request from each instance.
const MAX_COMPLETIONS: usize = 200;

fn complete_servers(current: &OsStr) -> Vec<CompletionCandidate> {
    let bodies = query_instances("hosts", hosts_containing(current.to_str().unwrap_or_default()));
    let hosts = bodies.iter().filter_map(|body| body.get("hosts")?.as_array()).flatten();
    let named = hosts.filter_map(|host| Some((host.get("identity")?.as_str()?, host.get("state")?.as_str())));
    candidates(current, named)
}

fn complete_instances(current: &OsStr) -> Vec<CompletionCandidate> {
    let bodies = query_instances("ping", RequestFields::new());
    let named = bodies
        .iter()
        .filter_map(|body| Some((body.get("instance")?.as_str()?, body.get("role").and_then(Value::as_str))));
    candidates(current, named)
}

/// Returns the known server whose name is most similar to an unknown name.
pub(super) async fn similar_host(name: &str, instances: &Instances<'_>) -> Option<String> {
    let prefix = name.split('.').next().unwrap_or(name);
    let replies = instances.ask("hosts", hosts_containing(prefix)).await.ok()?;
    let pages: Vec<_> = replies.bodies().filter_map(|body| body.get("hosts")?.as_array()).collect();
    let names = pages.into_iter().flatten().filter_map(|host| host.get("identity")?.as_str());

    // Every listed name contains the first label of `name`, so the shortest is a good guess if none is similar.
    let similar = near(name, names.clone()).or_else(|| names.min_by_key(|name| name.len()))?;
    Some(plain_text(similar, false))
}

/// A request for hosts whose name contains this text.
fn hosts_containing(text: &str) -> RequestFields {
    [("text".to_owned(), text.into()), ("most".to_owned(), MAX_COMPLETIONS.into())].into_iter().collect()
}

/// Returns the names that start with the current word, with their states as descriptions.
fn candidates<'a>(
    current: &OsStr,
    named: impl Iterator<Item = (&'a str, Option<&'a str>)>,
) -> Vec<CompletionCandidate> {
    let Some(prefix) = current.to_str() else { return Vec::new() };

    let candidate = |(name, state): (&str, Option<&str>)| {
        CompletionCandidate::new(name).help(state.map(|state| state.to_owned().into()))
    };

    // The shell inserts the name unquoted, so only offer valid identities.
    let is_offered = |(name, _): &(&str, _)| name.starts_with(prefix) && Identity::parse(name).is_ok();
    named.filter(is_offered).map(candidate).collect()
}

/// The connection options on the unfinished command line, which the shell passes after `--`.
fn access_args_typed_so_far() -> Option<AccessArgs> {
    let words = std::env::args_os().skip_while(|word| word != "--").skip(1);
    let command = OperationCommand::augment_subcommands(Command::new("quartermaster"))
        .subcommand(WatchArgs::augment_args(Command::new("watch")));

    let matches = command.ignore_errors(true).try_get_matches_from(words).ok()?;
    let (_, options) = matches.subcommand()?;
    AccessArgs::from_arg_matches(options).ok()
}

/// Queries all instances, using the connection options that are already on the command line. Returns nothing
/// if the broker can't be reached in time.
fn query_instances(operation: &'static str, fields: RequestFields) -> Vec<Value> {
    let Some(mut access) = access_args_typed_so_far() else { return Vec::new() };
    access.timeout = COMPLETION_TIMEOUT;
    access.instance = None;
    let Ok((route, prefix)) = route(&access, &environment::system_context(), |_| {}) else {
        return Vec::new();
    };

    let replies = actix_rt::System::new().block_on(async {
        let instances = Instances::connect(&access, &route, prefix).await.ok()?;
        instances.ask(operation, fields).await.ok()
    });
    replies.into_iter().flat_map(|replies| replies.replies).filter_map(|reply| reply.body.ok()).collect()
}
