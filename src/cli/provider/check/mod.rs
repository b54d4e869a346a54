//! `provider check`: tests whether a program conforms to the provider protocol. Prepares the test cases, runs
//! them, and shows the results as a table or JSON.
//!
//! The protocol comes from Orchard, another program that runs providers. Quartermaster tolerates more, so the
//! report marks what would break Orchard. The cases are in `cases.rs`.

mod cases;
mod process;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_common::child::{Launch, Orphans};
use quartermaster_common::cli::out::{Out, say};
use quartermaster_common::cli::{fit_to_terminal, table};
use quartermaster_common::duration::parse_cfg_duration;
use quartermaster_common::exit::Exit;
use quartermaster_common::file::{DATA_FILE, read_text};
use quartermaster_kit::provider::{
    Call, Configure, Declared as _, HostHello, HostOffer, Members, Schema, ValidationError,
};
use quartermaster_providers::provider::{ProviderSettings, command, probe};
use serde::Serialize;

use self::process::{LIMITS, ProcessError, TestedProcess};
use crate::cli::provider::{CommandError, CommandResult, NotAnObject, explained, json_object, settings};

/// Maximum number of concurrent calls in a test.
const MAX_IN_FLIGHT: u32 = 64;

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Starts the provider several times, configures it and sends invalid requests. Actions are \
        only executed with --try. Exits with status 0 if no problem is found."
)]
pub struct ProviderCheckArgs {
    /// The provider's executable
    #[arg(value_name = "PROGRAM")]
    pub program: PathBuf,
    /// The provider's configuration: a JSON object, or @FILE to read it from a file
    #[arg(long, value_name = "JSON", default_value = "{}")]
    pub config: String,
    /// Execute this action with these attributes, then undo it; may be repeated
    #[arg(long = "try", value_name = "ACTION=JSON")]
    pub tries: Vec<String>,
    /// Timeout for each response
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_cfg_duration)]
    pub timeout: Duration,
    /// Print one JSON object instead of a table
    #[arg(long)]
    pub json: bool,
}

pub(super) struct CheckSetup {
    pub launch: Launch,
    pub orphans: Orphans,
    pub schema: Arc<Schema>,
    pub config: Members,
    /// The agreed protocol extensions; `None` if the provider declares none.
    pub hello: Option<HostHello>,
    pub timeout: Duration,
    pub tries: Tries,
}

impl CheckSetup {
    pub(super) async fn start_described(&self) -> Result<TestedProcess, ProcessError> {
        let mut process = TestedProcess::start(&self.launch, &self.orphans).await?;
        let reply = process.ask(Call::Describe, self.timeout).await?;
        reply.describe().map_err(|error| ProcessError::Call { method: "describe", source: error.into() })?;
        Ok(process)
    }

    pub(super) async fn start_configured(&self) -> Result<TestedProcess, ProcessError> {
        let mut process = self.start_described().await?;
        let config = self.schema.config.write(self.config.clone());
        let call = Call::Configure(Configure { config, host: self.hello.clone() });
        let body = process
            .ask(call, self.timeout)
            .await
            .map_err(|error| ProcessError::Call { method: "configure", source: error.into() })?;
        body.configure().map_err(|error| ProcessError::Call { method: "configure", source: error.into() })?;
        Ok(process)
    }
}

pub(crate) async fn run(args: &ProviderCheckArgs, out: &mut Out) -> CommandResult {
    let (config, tries) = match json_arguments(args) {
        Ok(parsed) => parsed,
        Err(error) => {
            say(&format!("{error}\n"));
            return Ok(error.exit());
        }
    };

    let mut settings = settings(&args.program);
    let timeout = args.timeout.max(Duration::from_secs(1));
    settings.timeouts.schema = timeout;
    if !settings.program().is_file() {
        let advice = crate::unix_account::how_to_read(settings.program());
        return Err(CommandError::NoProgram { program: args.program.clone(), advice });
    }

    let report = check(settings, config, tries, timeout).await;
    out.escaped(&if args.json { report.json() } else { report.text() });
    Ok(report.exit())
}

/// The actions of `--try`, each with its attributes.
type Tries = Vec<(String, Members)>;

#[derive(Debug, thiserror::Error)]
enum JsonArgumentError {
    #[error("cannot read {file}: {error}")]
    Read { file: String, error: std::io::Error },
    #[error("{option} must be a JSON object, or @FILE for a file that contains one: {why}")]
    NotAnObject { option: &'static str, why: NotAnObject },
}

impl JsonArgumentError {
    const fn exit(&self) -> Exit {
        match self {
            Self::Read { .. } => Exit::Failure,
            Self::NotAnObject { .. } => Exit::Usage,
        }
    }
}

/// Parses `--config` and `--try`.
fn json_arguments(args: &ProviderCheckArgs) -> Result<(Members, Tries), JsonArgumentError> {
    let config = members("--config", &args.config)?;
    let mut tries = Vec::new();
    for argument in &args.tries {
        let (action, attrs) = argument.split_once('=').unwrap_or((argument, "{}"));
        tries.push((action.to_owned(), members("--try", attrs)?));
    }
    Ok((config, tries))
}

/// Parses the value of an option: a JSON object, or `@` and the name of a file with one.
fn members(option: &'static str, given: &str) -> Result<Members, JsonArgumentError> {
    let text = match given.strip_prefix('@') {
        Some(file) => read_text(file, DATA_FILE)
            .map_err(|error| JsonArgumentError::Read { file: file.to_owned(), error })?,
        None => given.to_owned().into(),
    };

    json_object(&text).map_err(|why| JsonArgumentError::NotAnObject { option, why })
}

/// Runs all cases. It ends early without a schema, a valid configuration or an agreement on extensions.
async fn check(settings: ProviderSettings, config: Members, tries: Tries, timeout: Duration) -> CheckReport {
    let mut report =
        CheckReport { program: settings.program().display().to_string(), ..CheckReport::default() };
    let orphans = Orphans::unadopted();
    let launch = command(&settings, settings.program(), &[]);

    let probed = probe(&settings, &orphans).await;
    let printed = match &probed {
        Ok(probed) => Ok(cases::outcome_of_deviations(&probed.warnings, Vec::new())),
        Err(error) => Err(cases::outcome_of_bad_schema(&error.error, explained(error))),
    };
    report.add("schema", "prints its schema with the argument `schema`, and exits", printed);

    let expected = "answers `describe` in time, with the same schema";
    let described = cases::describe(&launch, &orphans, timeout, probed.as_ref().ok()).await;
    report.add("describe", expected, described.clone().map(|(_, outcome)| outcome));
    let Ok((schema, _)) = described else { return report };
    report.provider = Some(format!("{} {}", schema.name, schema.version).trim().to_owned());

    let config = match schema.config.check(&config) {
        Ok(config) => config,
        Err(complaints) => {
            let why = format!("--config does not match the schema: {}", ValidationError::join(&complaints));
            report.add("configure", "accepts its configuration", Err(CaseOutcome::Violation(why)));
            return report;
        }
    };

    let offer = HostOffer::new(MAX_IN_FLIGHT, LIMITS.max_bytes);
    let hello = match schema.extensions.as_ref().map(|declared| offer.agree(declared)).transpose() {
        Ok(hello) => hello,
        Err(error) => {
            let expected = "requires only protocol extensions that Quartermaster supports";
            report.add("require", expected, Err(CaseOutcome::Violation(error.message)));
            return report;
        }
    };

    let setup = CheckSetup { launch, orphans, schema, config, hello, timeout, tries };
    cases::run(&setup, &mut report).await;
    report
}

/// The result of a test case.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "verdict", content = "why")]
pub(super) enum CaseOutcome {
    Good,
    /// The provider works, but deviates from the protocol in a minor way.
    #[serde(rename = "odd")]
    MinorDeviation(String),
    /// The provider violates the protocol, but in a way that doesn't affect Orchard.
    #[serde(rename = "bad")]
    Violation(String),
    /// Orchard would refuse the provider or fail the step.
    StopsOrchard(String),
    /// Not tested, with the reason.
    Skipped(String),
}

impl CaseOutcome {
    const fn is_bad(&self) -> bool {
        matches!(self, Self::Violation(_) | Self::StopsOrchard(_))
    }
}

impl From<String> for CaseOutcome {
    fn from(why: String) -> Self {
        Self::Violation(why)
    }
}

impl From<ProcessError> for CaseOutcome {
    fn from(error: ProcessError) -> Self {
        Self::Violation(error.to_string())
    }
}

/// An `Err` has ended the test case early.
pub(super) type CaseResult = Result<CaseOutcome, CaseOutcome>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct TestCase {
    pub case: &'static str,
    pub expected: &'static str,
    #[serde(flatten)]
    pub outcome: CaseOutcome,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(super) struct CheckReport {
    pub program: String,
    /// The name and version of the provider, once known.
    pub provider: Option<String>,
    pub cases: Vec<TestCase>,
}

impl CheckReport {
    pub(super) fn add(&mut self, case: &'static str, expected: &'static str, result: CaseResult) {
        let (Ok(outcome) | Err(outcome)) = result;
        self.cases.push(TestCase { case, expected, outcome });
    }

    fn count(&self, which: impl Fn(&CaseOutcome) -> bool) -> usize {
        self.cases.iter().filter(|case| which(&case.outcome)).count()
    }

    pub(super) fn text(&self) -> String {
        let mut table = table(&["case", "a good provider", "found"]);
        for TestCase { case, expected, outcome } in &self.cases {
            let found = match outcome {
                CaseOutcome::Good => "good".to_owned(),
                CaseOutcome::MinorDeviation(why) => format!("odd: {why}"),
                CaseOutcome::Violation(why) => format!("BAD: {why}"),
                CaseOutcome::StopsOrchard(why) => format!("BAD, breaks Orchard: {why}"),
                CaseOutcome::Skipped(why) => format!("not tried: {why}"),
            };
            table.add_row([*case, *expected, found.as_str()]);
        }

        let bad = self.count(CaseOutcome::is_bad);
        let stops = self.count(|outcome| matches!(outcome, CaseOutcome::StopsOrchard(_)));
        let odd = self.count(|outcome| matches!(outcome, CaseOutcome::MinorDeviation(_)));
        let skipped = self.count(|outcome| matches!(outcome, CaseOutcome::Skipped(_)));
        let good = self.count(|outcome| *outcome == CaseOutcome::Good);

        let table = fit_to_terminal(table, usize::MAX);
        let who = self.provider.as_deref().unwrap_or("not a provider");
        format!(
            "{} ({who})\n{table}\n{good} good, {odd} odd, {bad} bad ({stops} would break Orchard), {skipped} not tried\n",
            self.program
        )
    }

    pub(super) fn json(&self) -> String {
        serde_json::to_string_pretty(self).map_or_else(|_| "{}\n".to_owned(), |text| text + "\n")
    }

    /// Success if no case failed.
    pub(super) fn exit(&self) -> Exit {
        if self.count(CaseOutcome::is_bad) == 0 { Exit::Success } else { Exit::Failure }
    }
}
