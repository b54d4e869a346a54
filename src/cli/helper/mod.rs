//! `quartermaster helper test`: runs the rules or the helper once, exactly like the daemon, and shows the input,
//! the output and the requests that would be sent to the server. Nothing is sent to the server.
//!
//! The configuration can come from an executable that runs once for each server, from a provider, or from a file of
//! rules. `sample.rs` generates sample input, and `outcome.rs` checks the response. `keyless.rs` loads the files
//! for `--rules`.

mod dry_run;
mod keyless;
mod outcome;
mod report;
mod sample;

#[cfg(test)]
mod tests;

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quartermaster_actors::helper::{HelperSettings, HelperWords, execute};
use quartermaster_actors::rules::{Rules, RulesDecision};
use quartermaster_actors::vault::{Security, examine_name};
use quartermaster_common::child::Orphans;
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::cli::screen::Terminal;
use quartermaster_common::config::Faults;
use quartermaster_common::exit::Exit;
use quartermaster_common::file::{DATA_FILE, decode, read_bytes, read_stream};
use quartermaster_common::text::causes;
use quartermaster_kit::provider::Value;
use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::helper::{
    HelperReply, NetworkTrust, PROVISION, PolicyCaller, dry_run_obstacle, locked_out_admins, policy_findings,
    reply_of_outputs, schema_problems,
};
use quartermaster_providers::provider::{
    CallOutcome, JsonAction, ProviderCall, ProviderEvent, ProviderHandle, ProviderReply, ProviderRequest,
};
use secrecy::ExposeSecret as _;
use zeroize::Zeroizing;

use self::outcome::{HelperDecision, HelperOutcome, ReplyContext, ServerInput};
use self::report::{HelperReport, InputOrigin};
use crate::cli::check::{Style, render};
use crate::cli::control::{NoInput, real_input};
use crate::config::loading::{Loaded, load};
use crate::config::settings::Config;
use crate::config::{HelperProtocol, PACKAGED_CHORIA_FILE, PACKAGED_FILE, initialised_file};
use crate::daemon::operators::admin_callers;
use crate::daemon::settings;
use crate::environment::SystemContext;

const NO_CHORIA_FILE: &str = "/dev/null";
/// The beginnings of the configuration keys whose faults affect the test.
const RELEVANT_KEYS: [&str; 4] = ["helper", "features", "rules", "certificates"];

#[derive(Debug, Clone, clap::Args)]
#[command(
    group = clap::ArgGroup::new("whom").required(true),
    after_help = "Nothing is sent to any server. Unless you pass --real, the helper's input says that this is a \
         dry run; a helper that ignores this still has its side effects. The command succeeds if the rules or the \
         helper produce a working configuration, or if they defer or shut down the server."
)]
pub struct HelperTestArgs {
    /// YAML configuration file; only the helper's settings must be valid [default: provisioner/provisioner.yaml
    /// if it exists, else /etc/quartermaster/provisioner.yaml]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Choria client configuration file, used to check that the result works on your network; without it, most
    /// problems are only warnings
    #[arg(long, value_name = "FILE")]
    pub choria_config: Option<PathBuf>,
    /// Test this rules file without keys, secrets or a running instance, for example in CI; --config then defaults to
    /// the provisioner.yaml beside it
    #[arg(long, value_name = "FILE", conflicts_with = "real")]
    pub rules: Option<PathBuf>,
    /// Pass this JSON file to the helper as its input (- is standard input)
    #[arg(long, value_name = "FILE", group = "whom")]
    pub server: Option<PathBuf>,
    /// Test this server, with its real data if a running instance has it, otherwise with sample facts
    #[arg(long, value_name = "NAME", group = "whom")]
    pub identity: Option<String>,
    /// Use sample facts without querying a running instance
    #[arg(long, requires = "identity", conflicts_with = "server")]
    pub sample: bool,
    /// Don't tell the helper that this is a dry run, so that it runs with all its side effects
    #[arg(long, conflicts_with = "dry_run")]
    pub real: bool,
    /// Run the helper only if `helper_dry_run` says that its dry runs have no side effects
    #[arg(long)]
    pub dry_run: bool,
    /// Show tokens, keys, passwords and the helper's arguments
    #[arg(long)]
    pub show_secrets: bool,
    /// Print one JSON object instead of text
    #[arg(long)]
    pub json: bool,
}

/// What is tested.
struct TestSubject {
    config: Config,
    /// `None` for a helper.
    rules: Option<Rules>,
    /// The caller IDs of the admins. Empty if they are unknown.
    admins: Vec<String>,
}

/// An error that prevents the test from producing a report.
#[derive(Debug, thiserror::Error)]
enum TestError {
    #[error("cannot read {}", .file.display())]
    Read { file: PathBuf, source: std::io::Error },
    #[error("{} is not valid helper input: it must be a JSON object with a string `identity`", .file.display())]
    Input { file: PathBuf, source: serde_json::Error },
    #[error(
        "cannot use --dry-run, because the helper might ignore it. If the helper has no side effects in dry \
         runs, set `helper_dry_run: true`; see docs/helpers.md#dry-runs"
    )]
    DryRunNotAllowed,
    #[error("--identity")]
    Identity(#[from] quartermaster_proto::choria::identity::IdentityError),
    #[error("--identity")]
    Ambiguous(#[from] crate::api::AmbiguousName),
    #[error(transparent)]
    Sample(#[from] sample::SampleError),
    #[error("cannot start the test")]
    Runtime(#[from] std::io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Runs the helper once and prints a report.
pub(crate) fn run(args: &HelperTestArgs, out: &mut Out) -> Exit {
    let system = crate::environment::system_context();
    let (subject, faults) = match &args.rules {
        Some(file) => keyless::load(args, file, &system),
        None => load_configuration(args, &system),
    };
    if !faults.list().is_empty() {
        say(&render(&faults, Style::of_terminal(false, system.env)));
    }
    let Some(subject) = subject.filter(|_| faults.may_start()) else { return Exit::Failure };

    match test(args, &subject) {
        Ok(report) => {
            // Whoever asks for the secrets wants to see everything.
            let screen = Terminal::of_stdout().zip(Terminal::rows_of_stdout()).filter(|_| !args.show_secrets);
            out.escaped(&match screen {
                _ if args.json => report.json(),
                Some((terminal, rows)) => report.screen(terminal, rows.saturating_sub(2)),
                None => report.text(),
            });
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

/// Loads the configuration, with those of its problems that affect the helper.
fn load_configuration(args: &HelperTestArgs, system: &SystemContext<'_>) -> (Option<TestSubject>, Faults) {
    let yaml =
        args.config.clone().or_else(|| initialised_file(system)).unwrap_or_else(|| PACKAGED_FILE.into());
    if args.config.is_none()
        && let Some(why) = crate::config::why_default_is_inaccessible(system)
    {
        say(&format!("error: {why}, or use --config\n"));
        return (None, Faults::default());
    }
    if args.config.is_none() && yaml.as_os_str() != PACKAGED_FILE {
        crate::cli::check::copy::note_if_generated_elsewhere(&yaml);
    }

    let mut loaded = load_files(&yaml, args.choria_config.as_deref(), system);
    let mut relevant = Faults::default();
    for fault in loaded.faults.list() {
        let key = fault.key.as_deref().unwrap_or_default();
        if loaded.config.is_none() || RELEVANT_KEYS.iter().any(|prefix| key.starts_with(prefix)) {
            relevant.push(fault.clone());
        }
    }

    // Without a choria.cfg the network is unknown, so don't judge the reply by the default, Puppet's files.
    if let Some(config) = &mut loaded.config
        && config.choria_file == Path::new(NO_CHORIA_FILE)
    {
        config.security = Security::Insecure;
    }

    let (rules, faults) = loaded.config.as_ref().map_or_default(settings::rules);
    relevant.absorb(faults);

    (loaded.config.map(|config| TestSubject { admins: admin_callers(&config), config, rules }), relevant)
}

/// Loads the YAML file with the given choria.cfg, or with one that is known to belong to it.
pub(super) fn load_files(yaml: &Path, choria: Option<&Path>, system: &SystemContext<'_>) -> Loaded {
    if choria.is_some() {
        return load(yaml, choria, system);
    }

    // Helper authors often have no choria.cfg, and that of the user may be for another network.
    let loaded = load(yaml, Some(Path::new(NO_CHORIA_FILE)), system);
    let Some(config) = &loaded.config else { return loaded };

    let packaged = Path::new(PACKAGED_CHORIA_FILE);
    if yaml == Path::new(PACKAGED_FILE) && packaged.exists() {
        load(yaml, Some(packaged), system)
    } else if config.choria_cfg.is_some() {
        // The YAML file names its choria.cfg itself.
        load(yaml, None, system)
    } else {
        loaded
    }
}

/// Whether Quartermaster would add a certificate to this reply, or why it refuses to.
fn would_add_certificate(config: &Config, name: &Identity, reply: &HelperReply) -> Result<bool, String> {
    if !config.attempt.certifies(name, reply).map_err(|error| error.to_string())? {
        return Ok(false);
    }

    match examine_name(&settings::vault(config), name, quartermaster_common::clock::now()) {
        Some(refusal) => Err(refusal),
        None => Ok(true),
    }
}

/// Whether the helper is told that this is a dry run. Rules have no side effects, so they need not know.
const fn is_dry_run(args: &HelperTestArgs, config: &Config) -> bool {
    !args.real && config.rules.is_none()
}

/// Gets the input, asks the helper or the rules, and judges the reply.
fn test(args: &HelperTestArgs, subject: &TestSubject) -> Result<HelperReport, TestError> {
    let (config, rules) = (&subject.config, subject.rules.as_ref());
    let may_be_dry = config.helper_dry_run || rules.is_some();
    if args.dry_run && !may_be_dry {
        return Err(TestError::DryRunNotAllowed);
    }

    let (mut input, server, origin) = input(args, config, quartermaster_common::clock::now().seconds())?;
    if is_dry_run(args, config) {
        input = dry_run::with_flag(&input)?;
    }

    let settings = settings::helper(config);
    let mut report = HelperReport::new(&settings, &server.identity, args.server.as_deref(), &input);
    report.note_origin(origin);
    report.dry_run = rules.is_none().then(|| dry_run::has_flag(&input));
    report.may_ignore_dry_run = !config.helper_dry_run;

    let reply = match (rules, config.helper_protocol) {
        (Some(rules), _) => apply_rules(rules, &input, &mut report)?,
        (None, HelperProtocol::Exec) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            // Like in the daemon, terminate processes that the helper leaves behind.
            let orphans = Orphans::adopt()?;
            super::interrupt::kill_on_interrupt(&orphans)?;
            let reply = runtime.block_on(execute_once(&settings, &orphans, &input, &mut report));
            orphans.sweep();
            reply
        }
        (None, HelperProtocol::Provider) => {
            let words = HelperWords::new(&settings.program, &settings.arguments);
            let reply = call_provider(config, settings.timeout, &input, &mut report);
            reply.map_err(|why| format!("helper `{}` returned no valid response: {why}", words.name()))
        }
    };

    match reply {
        Ok(reply) => report.outcome = judge(&reply, &server, subject, &report, settings.timeout),
        Err(error) => report.outcome.errors.push(error),
    }

    if !args.show_secrets {
        report.redact();
    }
    Ok(report)
}

/// What the daemon would do with `reply`, with warnings about the run that `report` describes.
fn judge(
    reply: &HelperReply,
    server: &ServerInput,
    TestSubject { config, admins, .. }: &TestSubject,
    report: &HelperReport,
    timeout: Duration,
) -> HelperOutcome {
    // As in a preflight check, a helper that signs certificates may skip signing in a dry run.
    let certifies = would_add_certificate(config, &server.identity, reply);
    let is_unsigned = config.attempt.features.pki && reply.certificate.is_empty() && certifies == Ok(false);
    let would_sign = is_unsigned && config.helper_dry_run && report.dry_run == Some(true);

    let networks = settings::network(config);
    let network = networks.destination_of(reply);
    let site = ReplyContext {
        features: *config.attempt.features,
        upgrades_repository: &config.attempt.upgrades_repository,
        upgrades_optional: config.attempt.upgrades_optional,
        token: config.attempt.token.expose_secret(),
        // After the helper has run: a certificate is valid from the moment when it was signed.
        now: quartermaster_common::clock::now().seconds(),
        network: network.current(),
        joins_network: network.is_destination_of(reply),
        certifies: if would_sign { Ok(true) } else { certifies },
    };
    let mut outcome = outcome::outcome(reply, server, &site);
    if would_sign && outcome.decision == HelperDecision::Configure {
        outcome.warnings.push(
            "the helper returned no `certificate` in this dry run, so signing was not tested".to_owned(),
        );
    }

    let name = server.identity.as_str();
    if site.features.pki && config.cert_deny_list.iter().any(|pattern| pattern.0.is_match(name)) {
        outcome
            .errors
            .push(format!("{name} matches `cert_deny_list`, so its certificate request would be refused"));
        outcome.decision = HelperDecision::Fail;
    }

    if let Some(stdout) = &report.stdout {
        outcome.warnings.extend(outcome::unknown_keys(stdout));
    }

    // Renewal sends its requests over the fleet connection, so the server's action policy must allow that connection's
    // caller IDs. These are only known with a choria.cfg. A deferred server gets no policy yet, and without `fleet` or
    // a known network there is nothing to check.
    let knows_callers = config.fleet.is_some() && config.choria_file != Path::new(NO_CHORIA_FILE);
    let callers = if knows_callers { network.fleet_callers() } else { vec![PolicyCaller::default()] };
    let checks_policy = config.fleet.is_some() || site.network.trust != NetworkTrust::Unknown;
    if checks_policy
        && !networks.is_destination_unmonitored(reply)
        && outcome.decision != HelperDecision::Defer
    {
        outcome.warnings.extend(outcome::missing_policy(reply, &callers));
    }
    if outcome.decision == HelperDecision::Configure {
        let mut findings = policy_findings(reply);
        if findings.is_empty() && knows_callers {
            findings.extend(locked_out_admins(reply, admins));
        }
        outcome.warnings.extend(findings);
        outcome.warnings.extend(networks.destination_warning(reply).filter(|_| knows_callers));

        if knows_callers && let Some(problem) = networks.outside_collectives(reply) {
            outcome.note_outside_collectives(problem, config.strict && config.canary.enabled);
        }
    }

    let checks_renewal =
        knows_callers && config.renewal.enabled && outcome.decision == HelperDecision::Configure;
    if checks_renewal && networks.renewal_obstacle(reply).is_some() {
        let warning = "this configuration would prevent renewal, so only new servers receive it; reprovisioning a running \
             server with it fails unless you use `reprovision --force`";
        outcome.warnings.push(warning.to_owned());
    }

    if report.took * 2 > timeout {
        outcome.warnings.push(format!(
            "the run took {}, more than half of `helper_timeout` ({})",
            rounded(report.took),
            rounded(timeout)
        ));
    }
    outcome
}

/// Returns the reply of the rules, or why there is none.
fn apply_rules(
    rules: &Rules,
    input: &[u8],
    report: &mut HelperReport,
) -> Result<Result<HelperReply, String>, TestError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let started = Instant::now();
    let RulesDecision { tried_rules, reply } = runtime.block_on(rules.decide(input));
    report.took = started.elapsed();
    report.rules = Some(tried_rules);

    let json = reply.as_ref().ok().map(|found| Zeroizing::new(found.value.to_json()));
    report.record_outputs(json.as_deref().map(String::as_str));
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
    report.record_execution(&execution);
    settings.reply_of(&execution).map_err(|error| error.chain())
}

/// The helper's input as JSON and parsed, and its origin: a file, a running instance, or a sample.
fn input(
    args: &HelperTestArgs,
    config: &Config,
    now: i64,
) -> Result<(Zeroizing<Vec<u8>>, ServerInput, InputOrigin), TestError> {
    if let Some(file) = &args.server {
        let bytes = read(file).map_err(|source| TestError::Read { file: file.clone(), source })?;
        let server = serde_json::from_slice(&bytes)
            .map_err(|source| TestError::Input { file: file.clone(), source })?;
        return Ok((bytes, server, InputOrigin::Requested));
    }

    let identity = Identity::parse(args.identity.as_deref().unwrap_or_default())?;
    let sample = || {
        let claims = sample::claims_of_site(&config.yaml_file)?;
        let token = config.attempt.token.expose_secret();
        sample::input(&identity, *config.attempt.features, token, claims.as_ref(), now)
    };
    let can_reach_instances =
        config.choria_file != Path::new(NO_CHORIA_FILE) || config.control.has_own_connection();
    let (mut input, origin) = if args.sample || args.rules.is_some() {
        (sample()?, InputOrigin::Requested)
    } else if can_reach_instances {
        match real_input(config, &identity) {
            Ok((input, from)) => (input, InputOrigin::Real(from)),
            Err(NoInput::Ambiguous(name)) => return Err(name.into()),
            Err(NoInput::Unavailable(why)) => (sample()?, InputOrigin::SampleInstead(why)),
        }
    } else {
        (
            sample()?,
            InputOrigin::SampleInstead(
                "without --choria-config, no running instance can be queried".to_owned(),
            ),
        )
    };

    // A helper only gets the verified host key if admission is enabled. Rules always get it.
    if !config.attempt.features.admission && config.rules.is_none() {
        input.machine = None;
    }

    if is_dry_run(args, config) && matches!(origin, InputOrigin::Real(_)) {
        dry_run::replace_keys(&mut input).map_err(sample::SampleError::from)?;
    }

    let bytes = Zeroizing::new(input.to_json());
    let server = serde_json::from_slice(&bytes)?;
    Ok((bytes, server, origin))
}

/// Reads a file, or standard input for `-`, and converts it to UTF-8.
fn read(file: &Path) -> std::io::Result<Zeroizing<Vec<u8>>> {
    let bytes = if file.as_os_str() == "-" {
        let stdin = std::io::stdin();
        if stdin.is_terminal() {
            return Err(std::io::Error::other("standard input is a terminal"));
        }
        read_stream(stdin.lock(), DATA_FILE)?
    } else {
        read_bytes(file, DATA_FILE)?
    };

    let text = decode(&bytes).map_err(std::io::Error::other)?;
    Ok(Zeroizing::new(text.as_bytes().to_vec()))
}

/// Starts a helper that is a provider, makes one call and stops it. Returns its reply, or why there is none.
fn call_provider(
    config: &Config,
    timeout: Duration,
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
            lines.lock().push(line);
        });

        let mut settings = settings::helper_provider(config);
        "test".clone_into(&mut settings.run);
        if settings::helper_words(config).has_preloader() {
            // The wrapper then reports slow imports on standard error.
            settings.environment.push(("X_PROVIDER_PROFILE".into(), "1".into()));
        }
        // Don't restart it after a failure.
        settings.restart.limit = 1;
        let provider = ProviderHandle::start_alone(settings.into_parts(record, Orphans::unadopted()));

        let reply = provision(&provider, config, timeout, input, report).await;
        provider.close(Duration::ZERO).await;
        report.stderr = std::mem::take(&mut *stderr.lock());
        reply
    })
}

/// Checks that the provider can act as a helper, and calls its action `provision`.
async fn provision(
    provider: &ProviderHandle,
    config: &Config,
    timeout: Duration,
    input: &[u8],
    report: &mut HelperReport,
) -> Result<HelperReply, String> {
    report.record_outputs(None);
    let schema = provider.start().await.map_err(|error| format!("the provider did not start: {error}"))?;
    let problems = schema_problems(&schema, *config.attempt.features);
    if !problems.is_empty() {
        return Err(format!("the provider cannot be used as a helper: {}", problems.join("; ")));
    }

    if let Some(why) = dry_run_obstacle(&schema).filter(|_| dry_run::has_flag(input)) {
        report.dry_run = None;
        return Err(format!("{why}; declare it, or run the helper with its side effects by adding --real"));
    }

    let action = JsonAction { action: PROVISION.to_owned(), attrs: input.to_vec().into(), context: None };
    let call =
        ProviderCall { request: ProviderRequest::ExecuteJson(action), timeout: Some(timeout), about: None };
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

    report.record_outputs(Some(&Zeroizing::new(outputs.to_json())));
    reply_of_outputs(&outputs).map_err(|error| format!("the provider's outputs are invalid: {error}"))
}
