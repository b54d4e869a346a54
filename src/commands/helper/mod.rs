//! `quartermaster helper test`: runs the site's helper once, exactly like the daemon, and shows its input, its output and the
//! requests that would be sent to the server. Nothing is sent.

mod outcome;
mod report;
mod sample;

#[cfg(test)]
mod tests;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use quartermaster_actors::helper::{HelperSettings, execute};
use quartermaster_actors::rules::RulesDecision;
use quartermaster_actors::vault::Security;
use quartermaster_kit::provider::Value;
use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::helper::{HelperReply, NetworkTrust, PROVISION, reply_of_outputs, schema_problems};
use quartermaster_providers::provider::{
    CallOutcome, JsonAction, ProviderCall, ProviderEvent, ProviderHandle, ProviderParts, ProviderReply,
    ProviderRequest,
};
use quartermaster_runtime::child::Orphans;
use quartermaster_runtime::cli::out::{Out, say};
use quartermaster_runtime::config::Faults;
use quartermaster_runtime::exit::Exit;
use quartermaster_runtime::file::{DATA_FILE, decode, read_bytes, read_stream};
use quartermaster_runtime::text::causes;
use secrecy::ExposeSecret as _;
use zeroize::Zeroizing;

use self::outcome::{HelperDecision, ReplyContext, ServerInput};
use self::report::{HelperReport, InputOrigin};
use crate::app::settings;
use crate::commands::check::{Style, render};
use crate::commands::control::real_input;
use crate::config::{Config, HelperProtocol, PACKAGED_CHORIA_FILE, PACKAGED_FILE, initialised_file, load};

const NO_FILE: &str = "/dev/null";

#[derive(Debug, Clone, clap::Args)]
#[command(
    group = clap::ArgGroup::new("whom").required(true),
    after_help = "Nothing is sent to any server. It succeeds if the server would come into service with the reply; deferring and stopping a server are valid replies."
)]
pub struct HelperTestArgs {
    /// YAML configuration file; only the settings of the helper must be valid [default: that of `init` in this folder, else that of the service]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Choria client configuration file, by whose network the reply is judged; without one, most problems are only warnings
    #[arg(long, value_name = "FILE")]
    pub choria_config: Option<PathBuf>,
    /// Use this recorded input for the helper, unchanged (- is standard input)
    #[arg(long, value_name = "FILE", group = "whom")]
    pub server: Option<PathBuf>,
    /// Use this server's real input if an instance has it, otherwise a sample with invented facts
    #[arg(long, value_name = "NAME", group = "whom")]
    pub identity: Option<String>,
    /// Use the sample without asking an instance
    #[arg(long, requires = "identity", conflicts_with = "server")]
    pub sample: bool,
    /// Show tokens, keys and passwords
    #[arg(long)]
    pub show_secrets: bool,
    /// One JSON object instead of text
    #[arg(long)]
    pub json: bool,
}

/// An error that prevents the test from producing a report.
#[derive(Debug, thiserror::Error)]
enum TestError {
    #[error("cannot read {}", .file.display())]
    Read { file: PathBuf, source: std::io::Error },
    #[error("{} is not helper input: it must be a JSON object with a string `identity`", .file.display())]
    Input { file: PathBuf, source: serde_json::Error },
    #[error("--identity")]
    Identity(#[from] quartermaster_proto::choria::identity::IdentityError),
    #[error(transparent)]
    Sample(#[from] sample::SampleError),
    #[error("{0}")]
    Rules(String),
    #[error("cannot start")]
    Runtime(#[from] std::io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Runs the helper once and prints a report.
pub fn run(args: &HelperTestArgs, out: &mut Out) -> Exit {
    let Some(config) = configuration(args) else { return Exit::Failure };
    match test(args, &config) {
        Ok(report) => {
            out.escaped(&if args.json { report.json() } else { report.text() });
            report.exit()
        }
        Err(error) => {
            say(&format!("{}\n", causes(&error)));
            match error {
                TestError::Identity(_) => Exit::Usage,
                _ => Exit::Failure,
            }
        }
    }
}

/// Loads the configuration and prints its errors. Fails only because of errors that affect the helper.
fn configuration(args: &HelperTestArgs) -> Option<Config> {
    let system = crate::machine::system_context();
    let yaml =
        args.config.clone().or_else(|| initialised_file(&system)).unwrap_or_else(|| PACKAGED_FILE.into());
    if args.config.is_none()
        && let Some(why) = crate::config::closed_default(&system)
    {
        say(&format!("error: {why}, or use --config\n"));
        return None;
    }
    if args.config.is_none() && yaml.as_os_str() != PACKAGED_FILE {
        crate::commands::check::copy::note_destination(&yaml);
    }
    // Helper authors often have no choria.cfg, and that of the user may be for another network.
    let mut loaded = load(&yaml, Some(args.choria_config.as_deref().unwrap_or(Path::new(NO_FILE))), &system);
    if let Some(config) = loaded.config.as_ref().filter(|_| args.choria_config.is_none()) {
        let packaged = Some(Path::new(PACKAGED_CHORIA_FILE))
            .filter(|file| yaml == Path::new(PACKAGED_FILE) && file.exists());
        if config.choria_cfg.is_some() || packaged.is_some() {
            loaded = load(&yaml, packaged, &system);
        }
    }
    let mut relevant = Faults::default();
    for fault in loaded.faults.list() {
        let key = fault.key.as_deref().unwrap_or_default();
        if loaded.config.is_none()
            || ["helper", "features", "rules", "certificates"].iter().any(|known| key.starts_with(known))
        {
            relevant.push(fault.clone());
        }
    }
    if let Some(config) = &mut loaded.config {
        relevant.absorb(settings::rules(config).1);
        if config.choria_file == Path::new(NO_FILE) {
            config.security = Security::Insecure;
        }
    }
    if !relevant.list().is_empty() {
        say(&render(&relevant, Style::of_terminal(false, system.env)));
    }
    loaded.config.filter(|_| relevant.may_start())
}

fn test(args: &HelperTestArgs, config: &Config) -> Result<HelperReport, TestError> {
    let (input, server, origin) = input(args, config, quartermaster_runtime::clock::now().seconds())?;
    let settings = settings::helper(config);
    let mut report = HelperReport::new(&settings, &server.identity, args.server.as_deref(), &input);
    report.note_origin(origin);
    let reply = match config.helper_protocol {
        _ if config.rules.is_some() => apply_rules(config, &input, &mut report)?,
        HelperProtocol::Exec => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            // Like in the daemon, terminate processes that the helper leaves behind.
            let orphans = Orphans::adopt()?;
            let reply = runtime.block_on(execute_once(&settings, &orphans, &input, &mut report));
            orphans.sweep();
            reply
        }
        HelperProtocol::Provider => call_provider(config, settings.timeout, &input, &mut report),
    };
    match reply {
        Ok(reply) => {
            let network = settings::network(config);
            let site = ReplyContext {
                features: *config.cycle.features,
                upgrades_repository: &config.cycle.upgrades_repository,
                upgrades_optional: config.cycle.upgrades_optional,
                token: config.cycle.token.expose_secret(),
                // After the helper has run: a certificate is valid from the moment when it was signed.
                now: quartermaster_runtime::clock::now().seconds(),
                network: network.current(),
                joins_network: network.is_destination_of(&reply),
                certifies: config
                    .cycle
                    .certifies(&server.identity, &reply)
                    .map_err(|error| error.to_string()),
            };
            let mut outcome = outcome::outcome(&reply, &server, &site);
            let name = server.identity.as_str();
            if site.features.pki && config.cert_deny_list.iter().any(|pattern| pattern.0.is_match(name)) {
                outcome.errors.push(format!(
                    "{name} matches `cert_deny_list`, so its certificate request would be refused"
                ));
                outcome.decision = HelperDecision::Fail;
            }
            let is_known = config.fleet.is_some() && config.choria_file != Path::new(NO_FILE);
            let callers = if is_known { network.callers() } else { Vec::new() };
            outcome.warnings.extend(report.stdout.as_ref().map(outcome::unknown_keys).unwrap_or_default());
            if outcome.decision != HelperDecision::Defer
                && (config.fleet.is_some() || site.network.trust != NetworkTrust::Unknown)
            {
                outcome.warnings.extend(outcome::missing_policy(&reply, &callers));
            }
            if report.took * 2 > settings.timeout {
                outcome.warnings.push(format!(
                    "it took {}, more than half of helper_timeout ({})",
                    rounded(report.took),
                    rounded(settings.timeout)
                ));
            }
            report.outcome = outcome;
        }
        Err(error) => report.outcome.errors.push(error),
    }
    if !args.show_secrets {
        report.redact();
    }
    Ok(report)
}

/// Returns the reply of the rules, or why there is none.
fn apply_rules(
    config: &Config,
    input: &[u8],
    report: &mut HelperReport,
) -> Result<Result<HelperReply, String>, TestError> {
    let (rules, faults) = settings::rules(config);
    let rules = rules.ok_or_else(|| {
        TestError::Rules(faults.errors().next().map(ToString::to_string).unwrap_or_default())
    })?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let started = Instant::now();
    let RulesDecision { verdicts, reply } = runtime.block_on(rules.decide(input));
    (report.took, report.rules) = (started.elapsed(), Some(verdicts));
    report.answered(
        reply.as_ref().ok().map(|found| Zeroizing::new(found.value.to_json())).as_deref().map(String::as_str),
    );
    Ok(reply.map(|found| found.reply).map_err(|error| causes(&error)))
}

/// Runs the helper's program. Returns its reply, or why there is none.
async fn execute_once(
    settings: &HelperSettings,
    orphans: &Orphans,
    input: &[u8],
    report: &mut HelperReport,
) -> Result<HelperReply, String> {
    let started = Instant::now();
    let execution = execute(settings, orphans, input, |line| report.stderr.push(line)).await;
    report.took = started.elapsed();
    let execution = execution.map_err(|error| error.chain())?;
    report.ended(&execution);
    settings.reply_of(&execution).map_err(|error| error.chain())
}

fn input(
    args: &HelperTestArgs,
    config: &Config,
    now: i64,
) -> Result<(Zeroizing<Vec<u8>>, ServerInput, InputOrigin), TestError> {
    if let Some(file) = &args.server {
        let bytes = read(file).map_err(|source| TestError::Read { file: file.clone(), source })?;
        let server = serde_json::from_slice(&bytes)
            .map_err(|source| TestError::Input { file: file.clone(), source })?;
        return Ok((bytes, server, InputOrigin::AsAsked));
    }
    let identity = Identity::parse(args.identity.as_deref().unwrap_or_default())?;
    let sample = || sample::input(&identity, *config.cycle.features, config.cycle.token.expose_secret(), now);
    let has_login = config.choria_file != Path::new(NO_FILE) || config.control.has_login();
    let (mut input, origin) = match (has_login && !args.sample).then(|| real_input(config, &identity)) {
        Some(Ok((input, from))) => (input, InputOrigin::Real(from)),
        Some(Err(why)) => (sample()?, InputOrigin::Invented(why)),
        None if args.sample => (sample()?, InputOrigin::AsAsked),
        None => {
            (sample()?, InputOrigin::Invented("without --choria-config, no instance can be asked".to_owned()))
        }
    };
    if !config.cycle.features.admission && config.rules.is_none() {
        input.machine = None;
    }

    let bytes = Zeroizing::new(input.to_json());
    let server = serde_json::from_slice(&bytes)?;
    Ok((bytes, server, origin))
}

fn read(file: &Path) -> std::io::Result<Zeroizing<Vec<u8>>> {
    let bytes = match std::io::stdin() {
        _ if file.as_os_str() != "-" => read_bytes(file, DATA_FILE)?,
        stdin if stdin.is_terminal() => return Err(std::io::Error::other("standard input is a terminal")),
        stdin => read_stream(stdin.lock(), DATA_FILE)?,
    };
    Ok(Zeroizing::new(decode(&bytes).map_err(std::io::Error::other)?.as_bytes().to_vec()))
}

/// Starts a helper that is a provider, makes one call and stops it. Returns its reply, or why there is none.
fn call_provider(
    config: &Config,
    limit: Duration,
    input: &[u8],
    report: &mut HelperReport,
) -> Result<HelperReply, String> {
    actix_rt::System::new().block_on(async {
        let stderr: Arc<Mutex<Vec<String>>> = Arc::default();
        let lines = Arc::clone(&stderr);
        let record = Arc::new(move |event: ProviderEvent| {
            let line = match event {
                ProviderEvent::Log(_, line) => line.text,
                ProviderEvent::Warning(_, what) => format!("(provider: {what})"),
                _ => return,
            };
            lines.lock().unwrap_or_else(PoisonError::into_inner).push(line);
        });
        let mut settings = settings::helper_provider(config);
        "test".clone_into(&mut settings.run);
        // Don't restart it after a failure.
        settings.restart.limit = 1;
        let provider =
            ProviderHandle::start_alone(ProviderParts::new(settings, record, Orphans::unadopted()));

        let reply = provision(&provider, config, limit, input, report).await;
        provider.close(Duration::ZERO).await;
        report.stderr = std::mem::take(&mut *stderr.lock().unwrap_or_else(PoisonError::into_inner));
        reply
    })
}

async fn provision(
    provider: &ProviderHandle,
    config: &Config,
    limit: Duration,
    input: &[u8],
    report: &mut HelperReport,
) -> Result<HelperReply, String> {
    report.answered(None);
    let schema = provider.start().await.map_err(|error| format!("the provider did not start: {error}"))?;
    let problems = schema_problems(&schema, *config.cycle.features);
    if !problems.is_empty() {
        return Err(format!("the provider cannot be used as a helper: {}", problems.join("; ")));
    }
    let action = JsonAction { action: PROVISION.to_owned(), attrs: input.to_vec().into(), context: None };
    let call =
        ProviderCall { request: ProviderRequest::ExecuteJson(action), timeout: Some(limit), about: None };
    let begun = Instant::now();
    let answer = provider.call(call, None).await;
    report.took = begun.elapsed();
    let outputs = match answer {
        Ok(ProviderReply::Executed(done)) => Value::Object(done.outputs),
        Ok(_) => Value::Null,
        Err(mut error) => {
            if error.outcome == CallOutcome::Unknown {
                // It may quote standard output, which can contain secrets.
                error.error.detail = None;
            }
            return Err(error.to_string());
        }
    };
    report.answered(Some(&Zeroizing::new(outputs.to_json())));
    reply_of_outputs(&outputs).map_err(|error| format!("the outputs are invalid: {error}"))
}
