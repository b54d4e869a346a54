//! The settings of a provider: an entry of `providers`, and what the caller adds to it.
//!
//! In `section!`, the fields before `and` are keys of the YAML file; those after it are set by code.

use std::ffi::OsString;
use std::fmt;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::call::{CallError, CallOutcome};
use super::confine::ProviderConfine;
use super::environment::{ProviderEnv, check_variables, is_variable_name};
use super::program::{ProgramChecks, ProgramDigest};
use super::restart::Restart;
use super::timeouts::Timeouts;
use quartermaster_common::config::HiddenMembers;
use quartermaster_common::config::fault::Faults;
use quartermaster_common::config::setting::{SettingType, text};
use quartermaster_common::config::yaml::YamlNode;
use quartermaster_common::{choices, section};
use quartermaster_kit::provider::{AnyEncoding, HostCode, Limits, Mask, Schema, is_name};
use serde_json::Value as Json;

use crate::builtin::Builtin;

/// The entry in `providers` for the helper, if it runs as a provider.
pub const HELPER_PROVIDER: &str = "helper";
/// Time window in which crashes of a helper are counted, and the pause after too many of them. It is short
/// because servers soon make their next attempt.
pub const HELPER_WINDOW: Duration = Duration::from_mins(1);

section! {
    /// The settings of a runner. The caller reads files and the environment.
    pub struct ProviderSettings {
        /// `exec:` followed by the executable's path, relative to this file, or `builtin/file` or `builtin/exec`. See
        /// docs/providers/index.md#builtin-providers.
        source: ProviderSource = ProviderSource::default(), example "exec:/usr/lib/providers/dns";
        /// The provider's configuration, as its schema defines it. It is never shown. Paths are relative to this file.
        config: HiddenMembers = HiddenMembers::default(), example "{endpoint: 'https://dns.example.net'}";
        /// YAML file with further keys of `config`, such as secrets. The path is relative to this file.
        config_file: Option<PathBuf> = None, example "dns-secrets.yaml";
        /// Only start an executable with this digest, which `quartermaster provider lock` prints.
        sha256: Option<ProgramDigest> = None, example "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
        /// After verifying `sha256`, `check` runs the original file, and `copy` a private copy.
        pin: PinMode = PinMode::Check;
        /// Timeouts for requests to the provider.
        timeouts: Timeouts = Timeouts::default();
        /// Maximum concurrent calls per process, unless the provider declares fewer. Default: 64.
        max_in_flight: Option<NonZeroUsize> = None, in NonZeroUsize::new(1)..=NonZeroUsize::new(1_000), example "8";
        /// Number of provider processes.
        instances: NonZeroUsize = NonZeroUsize::MIN, in NonZeroUsize::MIN..=MAX_INSTANCES;
        /// Working directory. Default: Quartermaster's.
        cwd: Option<PathBuf> = None, example "/var/lib/dns";
        /// Environment variables of the provider.
        env: ProviderEnv = ProviderEnv::default();
        /// How provider processes are restarted after a crash.
        restart: Restart = Restart::default();
        /// Workarounds for providers that don't follow the protocol.
        compat: ProviderCompat = ProviderCompat::default();
        /// Command that starts the executable, such as a sandbox.
        wrapper: Vec<String> = Vec::new(), example "[bwrap, --ro-bind, /, /, --tmpfs, /tmp, --unshare-net, --]";
        /// Fail a call if its outputs don't match the schema.
        strict_outputs: bool = false;
        /// `eager` starts the provider with Quartermaster, and `lazy` on its first call.
        start: StartMode = StartMode::Lazy;
        /// Stop a process that has been idle for this long.
        idle_stop: Option<Duration> = None;
        /// Text to show if the executable is missing.
        install_hint: Option<String> = None, example "apt install provider-dns";
        /// Maximum size of a protocol message, in bytes.
        max_frame_bytes: usize = DEFAULT_MAX_FRAME, in 4_096..=1_073_741_824;
        /// Limits for the provider and its child processes. See docs/providers/index.md#restrict-a-provider.
        confine: ProviderConfine = ProviderConfine::default();
    }
    and {
        name: String = String::new();
        arguments: Vec<OsString> = Vec::new();
        /// The files that a process only reads when it starts, if their changes are to be noticed.
        code: Vec<PathBuf> = Vec::new();
        /// Whether `builtin/exec` logs the standard output of a failed program, which may contain a credential.
        logs_stdout: bool = false;
        /// The user to run as: `USER` or `USER:GROUP`. `None` keeps our own.
        user: Option<String> = None;
        /// The programs that may be started at all.
        allowed: AllowedPrograms = AllowedPrograms::default();
        /// The base of relative paths in the configuration and in steps: the folder of the file that contains them.
        folder: PathBuf = PathBuf::new();
        /// Start as many processes as are needed for this many calls at once, given the limit that the provider declares.
        /// Takes precedence over `instances`.
        at_once: Option<NonZeroUsize> = None;
        /// The longest queue; further calls are rejected.
        queue: usize = 1_024;
        /// The complete environment of its processes, except for the variables that are always set.
        environment: Vec<(OsString, OsString)> = Vec::new();
        /// The secrets of the host, which are hidden like the provider's own.
        mask: Mask = Mask::default();
        /// The run id, for `X_PROVIDER_RUN` and the log.
        run: String = String::new();
        /// The output of its `schema` subcommand, if it was run. A process that declares something else causes a warning.
        probed: Option<Arc<Schema>> = None;
        /// Unit tests get the processes here instead of starting a program.
        #[cfg(test)]
        fakes: Option<super::tests::Fakes> = None;
    }
}

section! {
    #[derive(Debug)]
    pub struct AllowedPrograms {
        /// (+) Only start providers from this directory, after resolving symbolic links.
        directory as "providers_dir": Option<PathBuf> = None, example "/usr/lib/providers";
        /// (+) Only start providers with these SHA-256 digests. An empty list allows none. Default: any.
        digests as "providers_allow": Option<Vec<ProgramDigest>> = None, example "[]";
    }
}

/// The largest frame in either direction, in bytes.
// limit: a message from a provider: {bytes} by default (`max_frame_bytes`)
pub(crate) const DEFAULT_MAX_FRAME: usize = 16 * 1024 * 1024;
/// Maximum number of open calls on one process, if the provider allows as many.
const DEFAULT_IN_FLIGHT: usize = 64;
const MAX_INSTANCES: NonZeroUsize = NonZeroUsize::MIN.saturating_add(255);

section! {
    #[derive(Debug, Copy)]
    pub struct ProviderCompat {
        /// If standard output has a line that is not a protocol message, `log` logs it, and `fail` stops the process.
        stray_stdout: StrayStdout = StrayStdout::Fail;
        /// `probe` sends liveness pings even if the provider doesn't declare them.
        ping: PingMode = PingMode::Declared;
        /// Use `describe` for a provider that has no `schema` subcommand.
        schema_probe: SchemaProbe = SchemaProbe::Schema;
        /// `auto` sends an object in a request's `undo` field, and `never` omits it.
        undo: UndoForm = UndoForm::Auto;
        /// `standard` interprets values as the protocol specifies.
        values: ValueForm = ValueForm::Standard;
        /// Which values of type `any` are sent with their type. `nested`: those inside another type. `plain`: none. `cty`: all.
        /// Default: `nested`.
        any_encoding: Option<AnyEncoding> = None, example "cty";
    }
}

choices! {
    pub enum PinMode { "check" => Check, "copy" => Copy }
    pub enum StartMode { "lazy" => Lazy, "eager" => Eager }
    pub enum StrayStdout { "fail" => Fail, "log" => Log }
    pub enum PingMode { "declared" => Declared, "probe" => Probe }
    pub enum SchemaProbe { "schema" => Schema, "describe" => Describe }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UndoForm {
    /// As the step specifies.
    Auto,
    /// Never. An undo that the provider returns anyway is kept.
    Never,
}

impl SettingType for UndoForm {
    const KIND: &'static str = "`auto` or `never`";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let removed = ("boolean", "make the provider accept an object in `undo`, and remove this setting");
        read_word(key, node, faults, &[("auto", Self::Auto), ("never", Self::Never)], removed)
    }

    fn show(&self) -> serde_json::Value {
        match self {
            Self::Auto => "auto".into(),
            Self::Never => "never".into(),
        }
    }
}

/// The setting remains so that `legacy` is refused. An unknown key would only cause a warning.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ValueForm {
    Standard,
}

impl SettingType for ValueForm {
    const KIND: &'static str = "`standard`";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let fix = "make the provider follow docs/providers/protocol.md, and remove this setting; \
            `any_encoding: plain` still sends values of type `any` as plain JSON";
        read_word(key, node, faults, &[("standard", Self::Standard)], ("legacy", fix))
    }

    fn show(&self) -> serde_json::Value {
        "standard".into()
    }
}

/// Reads one of `words`. The word `removed` is no longer supported, and its error gives the upgrade step.
fn read_word<T: SettingType + Copy>(
    key: &str,
    node: YamlNode,
    faults: &mut Faults,
    words: &[(&str, T)],
    (removed, upgrade_step): (&str, &str),
) -> Option<T> {
    let text = text(key, node, faults)?;
    let found = words.iter().find(|(word, _)| word.eq_ignore_ascii_case(&text));

    if removed.eq_ignore_ascii_case(&text) {
        faults.error(key, format!("`{removed}` is no longer supported"), upgrade_step);
    } else if found.is_none() {
        faults.error(key, format!("{text:?} is not a valid value"), &format!("use {}", T::KIND));
    }
    found.map(|(_, value)| *value)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProviderSource {
    /// The absolute path of a program. Only a configuration with errors has an empty one.
    Program(PathBuf),
    Builtin(Builtin),
}

impl Default for ProviderSource {
    fn default() -> Self {
        Self::Program(PathBuf::new())
    }
}

impl SettingType for ProviderSource {
    const KIND: &'static str = "text";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let source = text(key, node, faults)?;

        if let Some(name) = source.strip_prefix("builtin/") {
            let builtin = Builtin::from_name(name);
            if builtin.is_none() {
                let help = format!("known: {}", Builtin::ALL.map(Builtin::name).join(", "));
                faults.error(key, format!("unknown built-in provider {name:?}"), &help);
            }
            return builtin.map(Self::Builtin);
        }

        let program = source.strip_prefix("exec:").filter(|path| !path.is_empty());
        if program.is_none() {
            let help = "use `exec:PATH`, where PATH is absolute or relative to this file, or `builtin/NAME`";
            faults.error(key, "the source names neither an executable nor a built-in provider", help);
        }
        program.map(|path| Self::Program(path.into()))
    }

    fn show(&self) -> Json {
        match self {
            Self::Program(path) if path.as_os_str().is_empty() => "".into(),
            Self::Program(path) => format!("exec:{}", path.display()).into(),
            Self::Builtin(builtin) => builtin.to_string().into(),
        }
    }
}

impl fmt::Debug for ProviderSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProviderSettings")
            .field("name", &self.name)
            .field("source", &self.source)
            .field("instances", &self.instances)
            .finish_non_exhaustive()
    }
}

impl ProviderSettings {
    /// What to do if the program doesn't exist.
    pub fn missing_hint(&self) -> Option<&str> {
        self.install_hint.as_deref().or_else(|| self.arguments_hint())
    }

    /// A space in the file's name suggests that somebody has written a command line as `source`.
    pub(crate) fn arguments_hint(&self) -> Option<&'static str> {
        let has_arguments =
            self.program().to_string_lossy().rsplit('/').next().is_some_and(|name| name.contains(' '));
        has_arguments.then_some(
            "`source` cannot contain command-line arguments, so put the provider's \
            settings in `config`",
        )
    }

    /// Settings with default limits, no configuration and an empty environment.
    pub fn new(name: impl Into<String>, program: impl Into<PathBuf>) -> Self {
        Self { name: name.into(), source: ProviderSource::Program(program.into()), ..Self::default() }
    }

    pub fn builtin(name: impl Into<String>, builtin: Builtin) -> Self {
        Self { name: name.into(), source: ProviderSource::Builtin(builtin), ..Self::default() }
    }

    /// A copy for a runner, whose processes get what `env` lets through of our environment.
    #[must_use]
    pub fn with_environment(&self) -> Self {
        Self { environment: self.env.apply(std::env::vars_os()), ..self.clone() }
    }

    /// Checks of the program before it is started.
    pub fn trust(&self) -> ProgramChecks {
        ProgramChecks {
            sha256: self.sha256,
            runs_private_copy: self.pin == PinMode::Copy,
            allowed: self.allowed.clone(),
        }
    }

    pub(super) fn max_in_flight(&self) -> usize {
        self.max_in_flight.map_or(DEFAULT_IN_FLIGHT, NonZeroUsize::get)
    }

    pub(super) fn error(&self, outcome: CallOutcome, code: HostCode, what: &str) -> CallError {
        CallError::host(outcome, code, format!("provider `{}`: {what}", self.name))
    }

    /// The end of the message about a timeout of this method. Each method of the start-up has a key of its name.
    pub(super) fn timeout_advice(&self, method: &str) -> String {
        format!("; if it needs longer, raise `providers.{}.timeouts.{method}`", self.name)
    }

    pub(super) const fn is_builtin(&self) -> bool {
        matches!(self.source, ProviderSource::Builtin(_))
    }

    /// The limits of a frame in either direction.
    pub(super) const fn limits(&self) -> Limits {
        Limits { max_bytes: self.max_frame_bytes, ..Limits::PROVIDER }
    }

    /// True if the schema comes from a `describe` request instead of the subcommand `schema`.
    pub fn is_probed_by_describe(&self) -> bool {
        self.compat.schema_probe == SchemaProbe::Describe
    }

    /// The absolute path of the program; empty for a builtin provider.
    pub fn program(&self) -> &Path {
        match &self.source {
            ProviderSource::Program(path) => path,
            ProviderSource::Builtin(_) => Path::new(""),
        }
    }

    /// Checks an entry and resolves its relative paths, which start at `folder`.
    pub fn complete(&mut self, name: &str, folder: &Path, faults: &mut Faults) {
        let entry = format!("providers.{name}");
        let key = |key: &str| format!("{entry}.{key}");

        name.clone_into(&mut self.name);
        folder.clone_into(&mut self.folder);

        if !is_name(name) {
            let help = "use letters, digits, _ and -, starting with a letter";
            faults.error(&entry, "this is not a valid provider name", help);
        }
        if !faults.is_set(&key("source")) {
            let help = "set `source: exec:<path of the executable>` or `source: builtin/<name>`";
            faults.error(&entry, "the provider has no `source`", help);
        }

        match &mut self.source {
            // The missing or invalid source has been reported already.
            ProviderSource::Program(path) if path.as_os_str().is_empty() => {}
            ProviderSource::Program(path) => *path = folder.join(&*path),
            ProviderSource::Builtin(_) => {
                for key in ["sha256", "pin", "wrapper", "install_hint", "confine"].map(key) {
                    if faults.is_set(&key) {
                        let help = "remove this key, or run the provider as a separate process, such as \
                            `quartermaster provider builtin file`";
                        faults.error(
                            &key,
                            "this key does not apply to a built-in provider, which runs inside Quartermaster",
                            help,
                        );
                    }
                }
            }
        }

        self.cwd = self.cwd.take().map(|cwd| folder.join(cwd));
        // In the file, zero turns these two limits off.
        self.timeouts.execute = self.timeouts.execute.filter(|limit| !limit.is_zero());
        self.idle_stop = self.idle_stop.filter(|idle| !idle.is_zero());

        check_variables(&key("env.pass"), &self.env.pass, faults);
        for name in self.env.set.keys().filter(|name| !is_variable_name(name)) {
            let key = key(&format!("env.set.{name}"));
            faults.error(&key, "this is not a valid variable name", "use a name such as TZ");
        }
    }
}

impl SettingType for ProgramDigest {
    const KIND: &'static str = "SHA-256 digest";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let digest = Self::parse(&text(key, node, faults)?);
        let help = "use the 64 hexadecimal digits that `quartermaster provider lock PROGRAM` prints";
        digest.or_else(|| faults.reject(key, "the value is not a SHA-256 digest", help))
    }

    fn show(&self) -> Json {
        self.to_string().into()
    }
}
