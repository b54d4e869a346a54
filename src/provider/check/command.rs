//! `provider check`: prepares the test cases and runs them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::child::{Launch, Orphans};
use quartermaster_actors::provider::{ProviderSettings, command, probe};
use quartermaster_proto::provider::{
    Call, Configure, Declared as _, HostHello, Members, Schema, ValidationError,
};

use super::process::TestedProcess;
use super::report::{CheckReport, Verdict};
use super::{cases, extensions};
use crate::cli::out::{Out, say};
use crate::config::parse_cfg_duration;
use crate::exit::Exit;
use crate::provider::command::{GivenError, explained, members, settings};

#[derive(Debug, Clone, clap::Args)]
#[command(
    after_help = "Starts the program several times, configures it and sends invalid requests; actions are \
only executed with --try. It succeeds if no problem is found."
)]
pub struct ProviderCheckArgs {
    /// The provider's program
    #[arg(value_name = "PROGRAM")]
    pub program: PathBuf,
    /// Its configuration: a JSON object, or @ and the name of a file with one
    #[arg(long, value_name = "JSON", default_value = "{}")]
    pub config: String,
    /// Execute this action with these attributes, then undo it: ACTION=JSON; may be given several times
    #[arg(long = "try", value_name = "ACTION=JSON")]
    pub tries: Vec<String>,
    /// Maximum time for a response
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = parse_cfg_duration)]
    pub timeout: Duration,
    /// One JSON object instead of a table
    #[arg(long)]
    pub json: bool,
}

/// The parameters of all test cases.
pub struct CheckSetup {
    pub launch: Launch,
    pub orphans: Orphans,
    pub schema: Arc<Schema>,
    pub config: Members,
    pub hello: Option<HostHello>,
    pub limit: Duration,
    pub tries: Vec<(String, Members)>,
}

impl CheckSetup {
    /// Starts the provider and calls `describe`.
    pub async fn described(&self) -> Result<TestedProcess, String> {
        let mut process = TestedProcess::start(&self.launch, &self.orphans).await?;
        process
            .ask(Call::Describe, self.limit)
            .await?
            .describe()
            .map_err(|error| format!("describe: {error}"))?;
        Ok(process)
    }

    /// Starts the provider and configures it.
    pub async fn ready(&self) -> Result<TestedProcess, String> {
        let mut process = self.described().await?;
        let config = self.schema.config.write(self.config.clone());
        let call = Call::Configure(Configure { config, host: self.hello.clone() });
        let body = process.ask(call, self.limit).await.map_err(|error| format!("configure: {error}"))?;
        body.configure().map_err(|error| format!("configure: {error}"))?;
        Ok(process)
    }
}

pub async fn run(args: &ProviderCheckArgs, out: &mut Out) -> Exit {
    let (config, tries) = match given(args) {
        Ok(given) => given,
        Err((error, exit)) => {
            say(&format!("{error}\n"));
            return exit;
        }
    };
    let mut settings = settings(&args.program);
    let limit = args.timeout.max(Duration::from_secs(1));
    settings.timeouts.schema = limit;
    if !settings.program.is_file() {
        say(&format!("{} is not a file\n", args.program.display()));
        return Exit::Failure;
    }
    let report = check(settings, config, tries, limit).await;
    out.text(&if args.json { report.json() } else { report.text() });
    report.exit()
}

type Tries = Vec<(String, Members)>;

fn given(args: &ProviderCheckArgs) -> Result<(Members, Tries), (String, Exit)> {
    let exit = |error: GivenError| {
        let exit = match error {
            GivenError::Read { .. } => Exit::Failure,
            GivenError::Json { .. } => Exit::Usage,
        };
        (quartermaster_actors::text::causes(&error), exit)
    };
    let config = members("--config", &args.config).map_err(exit)?;
    let mut tries = Vec::new();
    for one in &args.tries {
        let (action, attrs) = one.split_once('=').unwrap_or((one, "{}"));
        tries.push((action.to_owned(), members("--try", attrs).map_err(exit)?));
    }
    Ok((config, tries))
}

async fn check(settings: ProviderSettings, config: Members, tries: Tries, limit: Duration) -> CheckReport {
    let mut report =
        CheckReport { program: settings.program.display().to_string(), ..CheckReport::default() };
    let orphans = Orphans::unadopted();
    let launch = command(&settings, &settings.program, &[]);

    let probed = probe(&settings, &orphans).await;
    let printed = match &probed {
        Ok(probed) => {
            Ok(cases::odd_or_good(&probed.warnings.iter().map(ToString::to_string).collect::<Vec<_>>()))
        }
        Err(error) => Err(cases::refused(&error.error, explained(error))),
    };
    report.add("schema", "prints its schema with the argument `schema`, and exits", printed);
    let expected = "answers `describe` in time, with the same schema";
    let schema = match cases::describe(&launch, &orphans, limit, probed.as_ref().ok()).await {
        Ok((schema, verdict)) => {
            report.add("describe", expected, Ok(verdict));
            schema
        }
        Err(verdict) => {
            report.add("describe", expected, Err(verdict));
            return report;
        }
    };
    report.provider = Some(format!("{} {}", schema.name, schema.version).trim().to_owned());
    let config = match schema.config.check(&config) {
        Ok(config) => config,
        Err(complaints) => {
            let why = format!("--config does not match the schema: {}", ValidationError::join(&complaints));
            report.add("configure", "accepts its configuration", Err(Verdict::Bad(why)));
            return report;
        }
    };
    let hello = match extensions::agree(&schema) {
        Ok(hello) => hello,
        Err(why) => {
            let expected = "requires only extensions that this host supports";
            report.add("require", expected, Err(Verdict::Bad(why)));
            return report;
        }
    };
    let setup = CheckSetup { launch, orphans, schema, config, hello, limit, tries };
    cases::run(&setup, &mut report).await;
    extensions::run(&setup, &mut report).await;
    report
}
