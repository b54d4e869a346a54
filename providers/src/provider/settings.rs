//! Settings of a provider, and the rules that follow from them: the environment of its processes, and the backoff after crashes.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::provider::{HostCode, Limits, Members, Schema, ValueRules};
use quartermaster_runtime::backoff::Backoff;
use quartermaster_runtime::child::{WITHHELD_VARIABLES, is_listed};
use tokio::time::Instant;

use super::call::{CallError, CallOutcome};
use super::compat::UndoForm;
use super::program::Trust;
use crate::builtin::Builtin;

/// The largest frame in either direction, in bytes.
pub const DEFAULT_MAX_FRAME: usize = 16 * 1024 * 1024;
/// The longest queue; further calls are rejected.
const DEFAULT_QUEUE: usize = 1_024;
/// Maximum number of open calls on one process, if the provider allows as many.
const DEFAULT_IN_FLIGHT: usize = 64;

/// The configuration of a runner. The caller reads files and the environment.
#[derive(Clone)]
pub struct ProviderSettings {
    pub name: String,
    /// The absolute path of the program.
    pub program: PathBuf,
    /// A provider that is part of this program. If set, no process is started and `program` is ignored.
    pub builtin: Option<Builtin>,
    pub arguments: Vec<OsString>,
    /// A command to put in front of the program, such as a sandbox tool with its arguments.
    pub wrapper: Vec<OsString>,
    /// The user to run as: `USER` or `USER:GROUP`. `None` keeps our own.
    pub user: Option<String>,
    /// Checks of the program before it is started.
    pub trust: Trust,
    /// The configuration for the provider. Contains secrets.
    pub config: Members,
    /// The base of relative paths in the configuration and in steps: the folder of the file that contains them.
    pub folder: PathBuf,
    pub timeouts: Timeouts,
    /// Maximum number of open calls on one process. The provider's own limit applies too.
    pub max_in_flight: NonZeroUsize,
    /// The number of processes.
    pub instances: NonZeroUsize,
    /// Start as many processes as are needed for this many calls at once, given the limit that the provider declares. Takes
    /// precedence over `instances`.
    pub at_once: Option<NonZeroUsize>,
    /// The longest queue; further calls are rejected.
    pub queue: usize,
    /// The working directory of its processes. `None` uses our own.
    pub directory: Option<PathBuf>,
    /// The complete environment of its processes, except for the variables that are always set.
    pub environment: Vec<(OsString, OsString)>,
    /// The run id, for `X_PROVIDER_RUN` and the log.
    pub run: String,
    /// Backoff and limits for restarts after a crash.
    pub restart: Restart,
    /// Workarounds for providers that need them.
    pub compat: Compat,
    /// The largest frame in either direction, in bytes.
    pub max_frame: usize,
    /// Fail a call if its outputs don't match the schema.
    pub strict_outputs: bool,
    /// Start the processes with the runner instead of with the first call.
    pub eager: bool,
    /// Stop processes that were idle for this long. `None` keeps them.
    pub idle_stop: Option<Duration>,
    /// Shown if the program is missing: how to install it.
    pub install_hint: Option<String>,
    /// The output of its `schema` subcommand, if it was run. A process that declares something else causes a warning.
    pub probed: Option<Arc<Schema>>,
    /// Unit tests get the processes here instead of starting a program.
    #[cfg(test)]
    pub(super) fakes: Option<super::tests::Fakes>,
}

impl ProviderSettings {
    /// Settings with default limits, no configuration and an empty environment. Processes start with the first call and keep
    /// running.
    pub fn new(name: impl Into<String>, program: impl Into<PathBuf>) -> Self {
        Self {
            name: name.into(),
            program: program.into(),
            builtin: None,
            arguments: Vec::new(),
            wrapper: Vec::new(),
            user: None,
            trust: Trust::default(),
            config: Members::new(),
            folder: PathBuf::new(),
            timeouts: Timeouts::default(),
            max_in_flight: NonZeroUsize::new(DEFAULT_IN_FLIGHT).unwrap_or(NonZeroUsize::MIN),
            instances: NonZeroUsize::MIN,
            at_once: None,
            queue: DEFAULT_QUEUE,
            directory: None,
            environment: Vec::new(),
            run: String::new(),
            restart: Restart::default(),
            compat: Compat::default(),
            max_frame: DEFAULT_MAX_FRAME,
            strict_outputs: false,
            eager: false,
            idle_stop: None,
            install_hint: None,
            probed: None,
            #[cfg(test)]
            fakes: None,
        }
    }

    /// Settings of a builtin with default limits.
    pub fn builtin(name: impl Into<String>, builtin: Builtin) -> Self {
        Self { builtin: Some(builtin), ..Self::new(name, PathBuf::new()) }
    }

    /// An error of this provider.
    pub(super) fn error(&self, outcome: CallOutcome, code: HostCode, what: &str) -> CallError {
        CallError::host(outcome, code, format!("provider `{}`: {what}", self.name))
    }

    /// The limits of a frame in either direction.
    pub(super) const fn limits(&self) -> Limits {
        Limits { max_bytes: self.max_frame, ..Limits::PROVIDER }
    }
}

impl fmt::Debug for ProviderSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProviderSettings")
            .field("name", &self.name)
            .field("program", &self.program)
            .field("instances", &self.instances)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    pub schema: Duration,
    /// From the start of the process to its answer to `describe`.
    pub describe: Duration,
    /// From writing the request to the answer. Also applies to `x/lookup` and `x/validate`.
    pub configure: Duration,
    /// From writing the request to the answer. `None` means no timeout. The timeout of the call or the action takes precedence.
    pub execute: Option<Duration>,
    /// The longest time that one write may be blocked.
    pub write: Duration,
    /// The whole shutdown. The request is sent at the start, standard input is closed after 3/5, SIGTERM is sent after 4/5 and
    /// SIGKILL at the end.
    pub shutdown: Duration,
    /// How long to wait for the answer to a cancelled call if the provider doesn't support `x/cancel`.
    pub abandon: Duration,
    /// How long to wait for the answer after sending `x/cancel`.
    pub cancel: Duration,
    /// Send a ping after this long without a frame, if the provider supports it.
    pub ping_every: Duration,
    /// How long to wait for the answer to a ping.
    pub ping: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            schema: Duration::from_secs(10),
            describe: Duration::from_secs(5),
            configure: Duration::from_secs(30),
            execute: Some(Duration::from_mins(10)),
            write: Duration::from_secs(30),
            shutdown: Duration::from_secs(5),
            abandon: Duration::from_secs(2),
            cancel: Duration::from_secs(10),
            ping_every: Duration::from_secs(30),
            ping: Duration::from_secs(10),
        }
    }
}

/// Restarts of crashed processes.
#[derive(Debug, Clone, Copy)]
pub struct Restart {
    /// The first delay. It doubles with each further crash; the actual delay is a random part of it.
    pub min: Duration,
    pub max: Duration,
    /// Number of crashes within the window that disables the provider.
    pub limit: usize,
    /// The time in which crashes are counted. A disabled provider is enabled again after this time.
    pub window: Duration,
}

impl Default for Restart {
    fn default() -> Self {
        Self {
            min: Duration::from_millis(500),
            max: Duration::from_secs(30),
            limit: 5,
            window: Duration::from_mins(10),
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Compat {
    /// After the handshake, log lines on standard output that are not frames instead of ending the process.
    pub log_stray_stdout: bool,
    /// Send pings even if the provider doesn't declare support for them: any answer shows that it is alive.
    pub ping_probe: bool,
    pub undo: UndoForm,
    pub values: ValueRules,
}

/// The variables of [`Inherit::Clean`].
const CLEAN: [&str; 17] = [
    "PATH",
    "HOME",
    "USER",
    "LANG",
    "LC_ALL",
    "TZ",
    "TMPDIR",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "ALL_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
    "all_proxy",
];

/// Variables that providers never get, in addition to [`WITHHELD_VARIABLES`]. A `*` at the end matches any suffix.
const NOT_FOR_PROVIDERS: [&str; 4] = ["CHORIA_*", "MCOLLECTIVE_*", "NATS_*", "X_PROVIDER_*"];

/// How much of our environment a provider inherits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inherit {
    /// All variables except our own secrets. Used on the command line.
    All,
    /// Only common variables, such as `PATH` and those for proxies. Used in a service.
    Clean,
}

#[derive(Debug, Clone)]
pub struct EnvironmentRules {
    pub inherit: Inherit,
    /// More variables to pass on; a `*` at the end matches any suffix.
    pub pass: Vec<String>,
    /// Variables to set. Don't put secrets here: other processes may be able to read the environment.
    pub set: Vec<(OsString, OsString)>,
}

/// Applies the rules to `variables`.
pub fn environment(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    rules: &EnvironmentRules,
) -> Vec<(OsString, OsString)> {
    let passes = |name: &OsStr| match rules.inherit {
        Inherit::All => true,
        Inherit::Clean => is_listed(name, &CLEAN) || is_listed(name, &rules.pass),
    };
    let is_removed = |name: &OsStr| {
        is_listed(name, &WITHHELD_VARIABLES)
            || is_listed(name, &NOT_FOR_PROVIDERS)
            || rules.set.iter().any(|(set, _)| set == name)
    };
    let kept = variables.into_iter().filter(|(name, _)| passes(name) && !is_removed(name));
    kept.chain(rules.set.iter().cloned()).collect()
}

/// The recent crashes of a provider.
#[derive(Debug, Default)]
pub struct Crashes(VecDeque<Instant>);

impl Crashes {
    /// Counts a crash. Returns the delay before the next start: a random part of a maximum that doubles with each crash. `random` is
    /// uniform in `[0, 1)`.
    ///
    /// # Errors
    /// There were too many crashes. Returns their number.
    pub fn add(&mut self, restart: &Restart, now: Instant, random: f64) -> Result<Duration, usize> {
        self.0.push_back(now);
        self.0.retain(|crash| now.saturating_duration_since(*crash) <= restart.window);
        let crashes = self.0.len();
        if crashes >= restart.limit {
            return Err(crashes);
        }
        let doublings = u32::try_from(crashes.saturating_sub(1)).unwrap_or(u32::MAX);
        let longest = Backoff { first: restart.min, cap: restart.max }.delay(doublings);
        Ok(longest.mul_f64(random.clamp(0.0, 1.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results for crashes at these seconds, in the middle of the random range.
    fn delays(seconds: impl IntoIterator<Item = u64>) -> Vec<Result<u128, usize>> {
        let (start, mut crashes) = (Instant::now(), Crashes::default());
        let add = |second| crashes.add(&Restart::default(), start + Duration::from_secs(second), 0.5);
        seconds.into_iter().map(add).map(|delay| delay.map(|delay| delay.as_millis())).collect()
    }

    #[test]
    fn delays_double_and_five_crashes_within_ten_minutes_disable_the_provider() {
        assert_eq!(delays([0, 1, 2, 3, 4]), [Ok(250), Ok(500), Ok(1_000), Ok(2_000), Err(5)]);
    }

    #[test]
    fn crashes_far_apart_do_not_count_together() {
        assert_eq!(delays((0..20).map(|crash| crash * 601)), [Ok(250); 20]);
    }

    #[test]
    fn no_delay_is_longer_than_the_maximum() {
        let restart = Restart { limit: usize::MAX, ..Restart::default() };
        let (now, mut crashes) = (Instant::now(), Crashes::default());
        let longest = (0..100).map(|_| crashes.add(&restart, now, 1.0).unwrap()).max();
        assert_eq!(longest, Some(restart.max));
    }
}
