//! The helper runner: runs whatever produces a server's configuration. That is a helper process, which reads JSON
//! from standard input and writes its response to standard output, or a call to a provider, or the built-in rules.
//!
//! Provisioning attempts request runs through a [`HelperHandle`], and preflight checks request dry runs. Each run
//! needs one of a fixed number of slots (`workers`), and waits in a bounded queue until it gets one. [`HelperRunner`]
//! manages both, [`execute()`] is one run, and [`quartermaster_common::child`] handles the process. The response is
//! parsed here, but its content is not interpreted.

pub(crate) mod command;
mod run;
mod runner;

pub use self::command::{HelperWords, HelperWrapper};
pub use quartermaster_common::child::{Execution, Orphans, RunEnding, allowed_environment};
pub use run::{HelperError, execute};
#[cfg(feature = "testing")]
pub use runner::PanicInRun;
pub use runner::{HelperParts, HelperRunner};

use std::ffi::OsString;
use std::fmt;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use actix::Actor as _;
use quartermaster_common::section;
use quartermaster_common::supervise::{ChildSpec, RestartPolicy, Slot};
use quartermaster_kit::provider::Mask;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{HelperInput, HelperReply, dry_run_json};
use tokio::sync::oneshot;
use tokio::time::Instant;
use zeroize::Zeroizing;

use self::runner::{QueueDryRun, QueueRun, RunInput};

/// Maximum number of dry runs at once.
const MAX_DRY_RUNS: usize = 8;

section! {
    #[derive(Debug)]
    pub struct HelperSettings {
        /// (+) Timeout of one helper run or call.
        timeout as "helper_timeout": Duration = Duration::from_secs(10), in Duration::from_millis(1)..=Duration::from_hours(1);
        /// (+) The environment variables that the helper inherits: names, or prefixes such as `SITE_*`. Quartermaster's
        /// own credentials are never passed on. See docs/helpers.md#the-environment.
        env as "helper_env": Vec<String> = vec!["*".to_owned()];
        /// (+) Run the helper as `USER` or `USER:GROUP`, so that it can't read Quartermaster's keys. This needs
        /// additional privileges. See docs/helpers.md#run-the-helper-as-another-user.
        user as "helper_user": Option<String> = None, example "quartermaster-helper";
    }
    and {
        /// The program as configured: a path, or a name that is searched in the helper's `PATH`.
        program: String = String::new();
        /// The arguments. Don't put secrets here: every user of the machine can read them.
        arguments: Vec<String> = Vec::new();
        /// Maximum number of helpers running at the same time (`workers`).
        slots: NonZeroUsize = NonZeroUsize::MIN;
        /// Maximum length of the queue. Further runs are rejected.
        queue: usize = 1_024;
        /// Time between SIGTERM and SIGKILL.
        grace: Duration = Duration::from_secs(1);
        /// How long to wait for more output after the helper has exited while a child of it still holds the pipe.
        pipe_grace: Duration = Duration::from_millis(200);
        /// Maximum size of the standard output, in bytes.
        // limit: a helper's response: {bytes}
        max_stdout: usize = 16 * 1024 * 1024;
        /// The helper's complete environment.
        environment: Vec<(OsString, OsString)> = Vec::new();
        /// Hides our own secrets in the helper's standard error and in its messages.
        mask: Mask = Mask::default();
    }
}

impl HelperSettings {
    /// Settings with default limits: one slot, a queue of 1,024 runs, and our own environment without our
    /// secrets.
    pub fn new(program: impl Into<String>, arguments: Vec<String>) -> Self {
        let environment = allowed_environment(std::env::vars_os(), &["*"]);
        Self { program: program.into(), arguments, environment, ..Self::default() }
    }

    /// The helper's name in errors: the operator's own file, and not its interpreter or wrapper.
    fn name(&self) -> String {
        HelperWords::new(&self.program, &self.arguments).name().to_owned()
    }

    /// How many of the slots dry runs may have.
    fn dry_run_slots(&self) -> usize {
        (self.slots.get() / 2).clamp(1, MAX_DRY_RUNS)
    }
}

/// A request to run the helper for a host.
pub struct RunHelper {
    pub identity: Identity,
    /// The helper's standard input: JSON text. Contains secrets of the host.
    pub input: Vec<u8>,
}

impl fmt::Debug for RunHelper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RunHelper")
            .field("identity", &self.identity)
            .field("input", &format_args!("{} bytes", self.input.len()))
            .finish()
    }
}

/// The result of a successful run.
#[derive(Debug)]
pub struct HelperRun {
    pub reply: HelperReply,
    /// Whether a process was started for this run, which has exited.
    pub exited: bool,
    /// Time from getting a slot to the end of the run.
    pub took: Duration,
    /// Time in the queue before that.
    pub waited: Duration,
    /// The helper's last lines on standard error, oldest first; escaped and limited in length.
    pub stderr_tail: Vec<String>,
}

/// The result of a dry run for a preflight check.
pub(crate) enum DryRun {
    Replied(Box<HelperReply>),
    /// The helper is a provider and was not called, because it would mistake the dry run for a real one. The text says
    /// why.
    Withheld(&'static str),
}

#[derive(Debug)]
pub struct FailedRun {
    pub error: HelperError,
    /// Time since the run got a slot; zero if it got none.
    pub took: Duration,
}

impl From<HelperError> for FailedRun {
    fn from(error: HelperError) -> Self {
        Self { error, took: Duration::ZERO }
    }
}

/// A handle to the helper runner. Cheap to clone; stays valid when the runner is restarted.
#[derive(Clone)]
pub struct HelperHandle {
    slot: Slot<HelperRunner>,
    parts: Arc<HelperParts>,
}

#[expect(clippy::result_large_err, reason = "a successful run is as large")]
impl HelperHandle {
    /// Creates a handle. Its owner has to supervise [`HelperHandle::child`].
    pub fn new(parts: HelperParts) -> Self {
        // A `Slot` is unrelated to `HelperSettings::slots`. Only tests use its limit of 16 requests.
        Self { slot: Slot::new("helper", 16), parts: Arc::new(parts) }
    }

    /// Starts a runner without a supervisor on the current arbiter.
    pub fn start_alone(parts: HelperParts) -> Self {
        let handle = Self::new(parts);
        handle.slot.set(HelperRunner::new(Arc::clone(&handle.parts), None).start());
        handle
    }

    pub const fn slot(&self) -> &Slot<HelperRunner> {
        &self.slot
    }

    /// The actor that runs the helpers.
    pub fn child(&self, policy: RestartPolicy) -> ChildSpec<HelperRunner> {
        let parts = Arc::clone(&self.parts);
        ChildSpec::new(self.slot.clone(), policy, move |notice| {
            HelperRunner::new(Arc::clone(&parts), Some(notice))
        })
    }

    /// Runs the helper once and waits for its result. Calls get their slots in order; then the run takes at
    /// most the configured timeout plus a grace period. Dropping the future removes the run from the queue or
    /// stops it.
    pub async fn run(&self, run: RunHelper) -> Result<HelperRun, FailedRun> {
        self.queue(run.identity, RunInput::Json(Zeroizing::new(run.input))).await
    }

    /// Like [`Self::run`], with an input that isn't encoded yet.
    pub(crate) async fn run_on(
        &self,
        identity: Identity,
        input: HelperInput,
    ) -> Result<HelperRun, FailedRun> {
        self.queue(identity, RunInput::Plain(Box::new(input))).await
    }

    async fn queue(&self, identity: Identity, input: RunInput) -> Result<HelperRun, FailedRun> {
        // This limits the queue. The permit belongs to the caller, so it isn't lost if the runner is
        // replaced.
        let Ok(_permit) = self.parts.queue_permits.try_acquire() else {
            let settings = &self.parts.settings;
            let error = HelperError::QueueFull { program: settings.name(), queued: settings.queue };
            return Err(error.into());
        };

        let runner = self.slot.addr().ok_or(HelperError::Down)?;
        let (answer, answer_receiver) = oneshot::channel();
        let attempt_span = tracing::Span::current();
        runner.do_send(QueueRun { identity, input, since: Instant::now(), attempt_span, answer });

        self.slot.answer_of(&runner, answer_receiver).await.unwrap_or(Err(HelperError::Lost.into()))
    }

    /// Runs the helper for a preflight check. Real runs have priority, and the input tells the helper that this is a
    /// dry run.
    pub(crate) async fn dry_run(
        &self,
        identity: Identity,
        input: &HelperInput,
    ) -> Result<DryRun, HelperError> {
        // Dry runs may only have some of the slots. Unlike a real run, one beyond the limit waits instead of failing.
        let _permit = self.parts.dry_run_permits.acquire().await;

        let runner = self.slot.addr().ok_or(HelperError::Down)?;
        let (answer, answer_receiver) = oneshot::channel();
        runner.do_send(QueueDryRun { identity, input: Zeroizing::new(dry_run_json(input)), answer });

        self.slot.answer_of(&runner, answer_receiver).await.unwrap_or(Err(HelperError::Lost))
    }

    pub(crate) fn dry_runs_at_once(&self) -> usize {
        self.parts.settings.dry_run_slots()
    }

    /// The current state of the runner. Doesn't ask the actor and never waits for it.
    pub fn snapshot(&self) -> HelperSnapshot {
        HelperSnapshot { running: self.parts.running.get(), queued: self.parts.queued.get() }
    }

    pub(crate) fn rules(&self) -> Option<&crate::rules::Rules> {
        self.parts.rules()
    }

    pub fn program(&self) -> &str {
        &self.parts.settings.program
    }
}

/// The state of the runner at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HelperSnapshot {
    /// Number of running helpers.
    pub running: usize,
    /// Number of runs waiting for a slot.
    pub queued: usize,
}
