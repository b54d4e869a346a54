//! The settings of a provider, and the functions that take them.

use std::ffi::OsString;
use std::fmt;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::provider::Schema;
use quartermaster_runtime::child::{Launch, Orphans};
use quartermaster_runtime::config::{Faults, HiddenMembers};
use quartermaster_runtime::internal::ReleasedForm;
use quartermaster_runtime::{internal_released_form, internal_released_section};

use crate::builtin::Builtin;
use crate::internal as living;
use crate::provider::{
    AllowedPrograms, CallError, PinMode, Probed, ProgramDigest, ProviderCompat, ProviderConfine, ProviderEnv,
    ProviderParts, ProviderSink, ProviderSource, Restart, StartMode, Timeouts, Trust,
};

/// An entry of `providers`, and what the caller adds to it.
#[derive(Clone)]
pub struct ProviderSettings {
    pub source: ProviderSource,
    pub config: HiddenMembers,
    pub sha256: Option<ProgramDigest>,
    pub pin: PinMode,
    pub timeouts: Timeouts,
    pub max_in_flight: Option<NonZeroUsize>,
    pub instances: NonZeroUsize,
    pub cwd: Option<PathBuf>,
    pub env: ProviderEnv,
    pub restart: Restart,
    pub compat: ProviderCompat,
    pub wrapper: Vec<String>,
    pub strict_outputs: bool,
    pub start: StartMode,
    pub idle_stop: Option<Duration>,
    pub install_hint: Option<String>,
    pub max_frame_bytes: usize,
    pub confine: ProviderConfine,
    pub name: String,
    pub arguments: Vec<OsString>,
    pub user: Option<String>,
    pub allowed: AllowedPrograms,
    pub folder: PathBuf,
    pub at_once: Option<NonZeroUsize>,
    pub queue: usize,
    pub environment: Vec<(OsString, OsString)>,
    pub run: String,
    pub probed: Option<Arc<Schema>>,
}

internal_released_form! {
    ProviderSettings for living::ProviderSettings;
    same: source, config, sha256, pin, max_in_flight, instances, cwd, wrapper, strict_outputs, start,
        idle_stop, install_hint, max_frame_bytes, name, arguments, user, allowed, folder, at_once, queue,
        environment, run, probed;
    converted: timeouts, env, restart, compat, confine;
}
internal_released_section!(ProviderSettings);

impl fmt::Debug for ProviderSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.living().fmt(f)
    }
}

impl ProviderSettings {
    pub fn new(name: impl Into<String>, program: impl Into<PathBuf>) -> Self {
        Self::of(&living::ProviderSettings::new(name, program))
    }

    pub fn builtin(name: impl Into<String>, builtin: Builtin) -> Self {
        Self::of(&living::ProviderSettings::builtin(name, builtin))
    }

    pub fn missing_hint(&self) -> Option<&str> {
        self.install_hint.as_deref().or_else(|| self.living().arguments_hint())
    }

    #[must_use]
    pub fn with_environment(&self) -> Self {
        Self::of(&self.living().with_environment())
    }

    pub fn trust(&self) -> Trust {
        self.living().trust()
    }

    pub fn is_probed_by_describe(&self) -> bool {
        self.living().is_probed_by_describe()
    }

    /// The absolute path of the program; empty for a builtin provider.
    pub fn program(&self) -> &Path {
        match &self.source {
            ProviderSource::Program(path) => path,
            ProviderSource::Builtin(_) => Path::new(""),
        }
    }

    pub fn complete(&mut self, name: &str, folder: &Path, faults: &mut Faults) {
        let mut living = self.living();
        living.complete(name, folder, faults);
        *self = Self::of(&living);
    }
}

impl ProviderParts {
    #[expect(clippy::needless_pass_by_value, reason = "the signature is released")]
    pub fn new(settings: ProviderSettings, record: ProviderSink, orphans: Orphans) -> Self {
        settings.living().into_parts(record, orphans)
    }
}

pub fn command(settings: &ProviderSettings, program: &Path, arguments: &[&str]) -> Launch {
    living::command(&settings.living(), program, arguments)
}

pub async fn probe(settings: &ProviderSettings, orphans: &Orphans) -> Result<Probed, CallError> {
    living::probe(&settings.living(), orphans).await
}

pub async fn probe_by_describe(settings: &ProviderSettings, orphans: &Orphans) -> Result<Probed, CallError> {
    living::probe_by_describe(&settings.living(), orphans).await
}
