//! The rules or the helper that `diff` tries instead of those in use. They run in the command's process.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::control::RunState;
use quartermaster_actors::helper::{HelperHandle, HelperParts, HelperWords, HelperWrapper};
use quartermaster_actors::metrics::{MetricsError, Recorder};
use quartermaster_actors::model::{PreflightReason, PreflightResult};
use quartermaster_actors::preflight::ExternalPrograms;
use quartermaster_actors::rules::Rules;
use quartermaster_common::child::{Orphans, find_program};
use quartermaster_common::cli::out::say;
use quartermaster_common::shell;
use quartermaster_common::text::chain;
use quartermaster_providers::provider::ProviderHandle;
use tokio::sync::watch;

use crate::cli::check::{Style, render};
use crate::config::HelperProtocol;
use crate::config::loading::load;
use crate::config::settings::Config;
use crate::daemon::preflight::SiteDecider;
use crate::daemon::settings;
use crate::daemon::steps::known_steps;
use crate::environment::SystemContext;

/// How many bytes of a `#!` line Linux reads.
const MAX_SHEBANG_BYTES: u64 = 256;

const PROVIDER_NEEDS_CONFIG: &str = "the new helper failed for every server. Like the current helper, it was \
    run once per server, and not as a provider. If the new helper is a provider, copy provisioner.yaml, set \
    `helper` to its command without a wrapper, set `helper_protocol: provider`, and repeat this command with \
    `--config COPY`";

/// Why the candidate of `diff` can't be loaded. `needs` starts the message, such as "--helper needs".
#[derive(Debug, thiserror::Error)]
pub(super) enum CandidateError {
    #[error("{needs} the provisioner's configuration file: pass it with --config")]
    NoConfig { needs: &'static str },
    #[error("{needs} a valid configuration: {fault}")]
    InvalidConfig { needs: &'static str, fault: String },
    #[error("--table needs --rules, because this deployment uses a helper instead of rules")]
    NoRules,
    #[error("the rules in {} or their lookup table have errors", .0.display())]
    InvalidRules(PathBuf),
    #[error(
        "--helper runs the helper once for every server, which the configuration must allow with \
         `helper_dry_run: true`; see docs/helpers.md#dry-runs"
    )]
    NoDryRuns,
    #[error("the command in --helper cannot be parsed: {0}")]
    InvalidCommand(#[from] shell::SplitError),
    #[error("--helper is empty: specify the command to run")]
    EmptyCommand,
    #[error("{}", chain(.0))]
    Metrics(#[from] MetricsError),
}

pub(super) struct Candidate {
    pub config: Arc<Config>,
    rules: Option<Arc<Rules>>,
    helper: Option<HelperHandle>,
    /// The helper's process, if it is a provider.
    provider: Option<ProviderHandle>,
    /// The helper is run once for each server because the configuration says so, and not because its own
    /// command names a wrapper.
    is_assumed_exec: bool,
}

impl Candidate {
    /// Without `path`, it is the active rules with another table.
    pub(super) fn rules(
        config: Option<Arc<Config>>,
        path: Option<&Path>,
        table: Option<&Path>,
        system: &SystemContext<'_>,
    ) -> Result<Self, CandidateError> {
        let config = require_valid_config(config, "--rules and --table need", system)?;
        let path = path.or(config.rules.as_deref()).ok_or(CandidateError::NoRules)?;
        let table = table.map(|table| system.cwd.join(table));

        let (rules, faults) = settings::open_rules(&config, path, table.as_deref());
        if !faults.list().is_empty() {
            say(&render(&faults, Style::of_terminal(false, system.env)));
        }

        let rules = rules.ok_or_else(|| CandidateError::InvalidRules(path.to_owned()))?;
        Ok(Self {
            config,
            rules: Some(Arc::new(rules)),
            helper: None,
            provider: None,
            is_assumed_exec: false,
        })
    }

    /// `command` is written like the key `helper`. All other settings of the helper are those of the configuration,
    /// and so is the wrapper.
    pub(super) fn helper(
        config: Option<Arc<Config>>,
        command: &str,
        system: &SystemContext<'_>,
    ) -> Result<Self, CandidateError> {
        let config = require_valid_config(config, "--helper needs", system)?;
        if !config.helper_dry_run {
            return Err(CandidateError::NoDryRuns);
        }

        let words = shell::split(command)?;
        let given = HelperWords(words);
        let names_wrapper = given.wrapper().is_some();
        let (whole, protocol) = command_and_protocol(given, &config);
        let is_assumed_exec =
            !names_wrapper && (protocol == HelperProtocol::Exec || whole.wrapper().is_some());

        let HelperWords(words) = whole;
        let (program, arguments) = words.split_first().ok_or(CandidateError::EmptyCommand)?;

        let mut runs = settings::helper(&config);
        runs.program.clone_from(program);
        runs.arguments = arguments.to_vec();

        let recorder = Recorder::new(&config.site)?;
        let run_state = watch::Sender::new(RunState::working()).subscribe();
        let orphans = Orphans::unadopted();
        if let Err(error) = crate::cli::interrupt::kill_on_interrupt(&orphans) {
            quartermaster_common::cli::out::say(&format!(
                "warning: Ctrl-C would leave helpers running: {error}\n"
            ));
        }
        let mut parts = HelperParts::new(runs, run_state, recorder, orphans);

        let is_provider = protocol == HelperProtocol::Provider;
        let provider = is_provider.then(|| start_provider(&config, program, arguments));
        if let Some(provider) = &provider {
            parts = parts.provided(provider.clone());
        }
        let helper = Some(HelperHandle::start_alone(parts));
        Ok(Self { config, rules: None, helper, provider, is_assumed_exec })
    }

    /// Advice on how to preview a provider, if these results suggest that one was run as an ordinary helper.
    ///
    /// The helper can't be asked whether it is a provider: an ordinary one would take the question for a real run.
    pub(crate) fn provider_hint<'a>(
        &self,
        results: impl Iterator<Item = &'a PreflightResult>,
    ) -> Option<&'static str> {
        let mut has_failed = false;
        for found in results {
            match found.reason {
                Some(PreflightReason::HelperFails | PreflightReason::ReplyUnfit) => has_failed = true,
                // The helper has responded in its own protocol.
                None | Some(PreflightReason::WouldDefer) => return None,
                Some(_) => {}
            }
        }
        (self.is_assumed_exec && has_failed).then_some(PROVIDER_NEEDS_CONFIG)
    }

    pub(super) fn decider(&self) -> SiteDecider {
        SiteDecider {
            rules: self.rules.clone(),
            programs: ExternalPrograms::new(self.helper.clone(), Vec::new(), known_steps(&self.config)),
        }
    }

    pub(super) async fn close(self) {
        if let Some(provider) = self.provider {
            provider.close(Duration::ZERO).await;
        }
    }
}

/// The complete command for a new helper, and its protocol. A helper that expects one server's input must never be
/// started as a provider, because nothing would tell it that this is a dry run.
fn command_and_protocol(new: HelperWords, config: &Config) -> (HelperWords, HelperProtocol) {
    if new.wrapper().is_some() {
        return (new, HelperProtocol::Provider);
    }

    let in_use = HelperWords::new(&config.helper.program, &config.helper.arguments);
    let is_provider = config.helper_protocol == HelperProtocol::Provider;
    let (Some(wrapper), Some(program)) = (in_use.wrapper().filter(|_| is_provider), new.0.first()) else {
        return (new, config.helper_protocol);
    };

    if wrapper_can_run(&wrapper, Path::new(program)) {
        (HelperWords([wrapper.words, new.0.as_slice()].concat()), HelperProtocol::Provider)
    } else {
        (new, HelperProtocol::Exec)
    }
}

/// False for a program in another language than the wrapper's, such as an interpreter.
fn wrapper_can_run(wrapper: &HelperWrapper<'_>, program: &Path) -> bool {
    let Some(language) = wrapper.language else { return true };

    let mut start = Vec::new();
    let read =
        std::fs::File::open(program).and_then(|file| file.take(MAX_SHEBANG_BYTES).read_to_end(&mut start));
    if read.is_err() {
        // If the file is not a program in the PATH either, the wrapper reports why it can't be read.
        return find_program(program, &std::env::var_os("PATH").unwrap_or_default()).is_none();
    }

    let start = String::from_utf8_lossy(&start);
    match start.lines().next() {
        Some(line) if line.starts_with("#!") => line.contains(language),
        _ => !start.contains('\0'),
    }
}

fn start_provider(config: &Config, program: &str, arguments: &[String]) -> ProviderHandle {
    let mut settings = settings::helper_provider(config);
    settings::set_helper_command(&mut settings, program, arguments);
    // The configured digest belongs to the active helper, not to the candidate.
    settings.sha256 = None;
    "diff".clone_into(&mut settings.run);

    ProviderHandle::start_alone(settings.into_parts(Arc::new(drop), Orphans::unadopted()))
}

/// Checks the whole configuration, because connecting has only checked the part that it needs.
fn require_valid_config(
    config: Option<Arc<Config>>,
    needs: &'static str,
    system: &SystemContext<'_>,
) -> Result<Arc<Config>, CandidateError> {
    let config = config.ok_or(CandidateError::NoConfig { needs })?;

    match load(&config.yaml_file, Some(&config.choria_file), system).faults.errors().next() {
        Some(error) => Err(CandidateError::InvalidConfig { needs, fault: error.to_string() }),
        None => Ok(config),
    }
}
