//! The entries of `providers`.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::provider::{AnyEncoding, Schema, ValueRules, is_name};
use quartermaster_providers::builtin::Builtin;
use quartermaster_providers::provider::{
    DEFAULT_MAX_FRAME, Inherit, ProgramDigest, Restart, Timeouts, UndoForm,
};
use quartermaster_runtime::child::{WITHHELD_VARIABLES, is_listed};
use secrecy::SecretString;
use serde_json::Value as Json;

use super::fault::Faults;
use super::setting::{SettingType, choices, section, text};
use super::values::HiddenMembers;
use super::yaml::{self, YamlNode};

/// The entry in `providers` that describes the helper if it is a provider.
pub const HELPER_PROVIDER: &str = "helper";
/// Time window in which crashes of a helper are counted, and the pause after too many of them. It is short because servers soon
/// make their next attempt.
pub const HELPER_WINDOW: Duration = Duration::from_mins(1);

section! {
    /// An entry of `providers`.
    pub struct ProviderConfig {
        /// `exec:` and the path of the program, relative to this file. Or a provider that is part of Quartermaster:
        /// `builtin/file` or `builtin/exec`, see docs/configuration.md#builtin-providers.
        source: ProviderSource = ProviderSource::default(), example "exec:/usr/lib/providers/dns";
        /// Configuration of the provider, by its schema. It may contain secrets and is never shown. Relative paths begin at
        /// this file.
        config: HiddenMembers = HiddenMembers::default(), example "{endpoint: 'https://dns.example.net'}";
        /// SHA-256 digest of the program, as printed by `quartermaster provider lock`. A program with another digest is not
        /// started. Default: not checked.
        sha256: Option<ProgramDigest> = None, example "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08";
        /// `copy`: run a private copy of the verified program. `check`: run the program itself.
        pin: PinMode = PinMode::Check;
        /// Limits for the responses of the provider.
        timeouts: Timeouts = Timeouts::default();
        /// Concurrent calls per process, if the provider accepts as many. Default: 64.
        max_in_flight: Option<NonZeroUsize> = None, in NonZeroUsize::new(1)..=NonZeroUsize::new(1_000), example "8";
        /// Number of processes.
        instances: NonZeroUsize = NonZeroUsize::MIN, in NonZeroUsize::MIN..=MAX_INSTANCES;
        /// Working folder of the processes. Default: that of Quartermaster.
        cwd: Option<PathBuf> = None, example "/var/lib/dns";
        /// Environment variables of the processes.
        env: ProviderEnv = ProviderEnv::default();
        /// How the processes are restarted after a crash.
        restart: Restart = Restart::default();
        /// Workarounds for providers that don't follow the protocol.
        compat: ProviderCompat = ProviderCompat::default();
        /// Command that starts the program, such as a sandbox.
        wrapper: Vec<String> = Vec::new(), example "[bwrap, --ro-bind, /, /, --tmpfs, /tmp, --unshare-net, --]";
        /// Fail a call if its outputs don't match the schema.
        strict_outputs: bool = false;
        /// `eager`: start with Quartermaster. `lazy`: start with the first call.
        start: StartMode = StartMode::Lazy;
        /// Stop a process after this long without work.
        idle_stop: Option<Duration> = None;
        /// Help text that is shown if the program is missing.
        install_hint: Option<String> = None, example "apt install provider-dns";
        /// Maximum length of a line, in both directions.
        max_frame_bytes: usize = DEFAULT_MAX_FRAME, in 4_096..=1_073_741_824;
        /// Restrictions for the processes and everything they start, see docs/configuration.md#restrict-a-provider.
        confine: ProviderConfine = ProviderConfine::default();
    }
    and {
        name: String = String::new();
        /// The schema reported by the program, for those who asked it.
        probed: Option<Arc<Schema>> = None;
    }
}

const MAX_INSTANCES: NonZeroUsize = NonZeroUsize::MIN.saturating_add(255);

section! {
    Timeouts:
    /// Limit for the subcommand `schema`.
    schema, in MILLISECOND..;
    /// Limit from the start of a process to its schema.
    describe, in MILLISECOND..;
    /// Limit for the response to `configure`, and to requests that change nothing.
    configure, in MILLISECOND..;
    /// Limit for one call of an action, unless the action has its own. 0s: no limit.
    execute;
    /// Limit for sending one message to the provider.
    write, in MILLISECOND..;
    /// Limit for the end of a process, after which it is killed.
    shutdown, in MILLISECOND..;
    /// Limit for the response to a call that was cancelled.
    cancel, in MILLISECOND..;
}

const MILLISECOND: Duration = Duration::from_millis(1);

section! {
    Restart:
    /// Delay before the first restart.
    min;
    /// The longest delay.
    max;
    /// Number of crashes within `window` after which the provider counts as failed.
    limit, in 1..=1_000;
    /// The time in which crashes are counted.
    window;
}

section! {
    pub struct ProviderEnv {
        /// `clean`: a short list of variables. `inherit`: everything except Quartermaster's own secrets.
        mode: Inherit = Inherit::Clean;
        /// Names of further variables to pass on.
        pass: Vec<String> = Vec::new(), example "[AWS_PROFILE]";
        /// Variables and their values.
        set: BTreeMap<String, SecretString> = BTreeMap::new(), example "{TZ: UTC}";
    }
}

section! {
    pub struct ProviderCompat {
        /// `log`: log invalid lines on standard output. `fail`: end the process.
        stray_stdout: StrayStdout = StrayStdout::Fail;
        /// `probe`: check for signs of life although the provider doesn't declare support for it.
        ping: PingMode = PingMode::Declared;
        /// `describe`: for a program without the subcommand `schema`.
        schema_probe: SchemaProbe = SchemaProbe::Schema;
        /// How an undo is requested. `auto`: with an object, or with `true` if the provider asks for a boolean. `boolean`: with
        /// `true`. `never`: not at all.
        undo: UndoForm = UndoForm::Auto;
        /// `legacy`: `null` gets the default, only `x_path` marks a path, a default in a string is JSON, `any` is plain JSON,
        /// and outputs are not converted.
        values: ValueForm = ValueForm::Standard;
        /// Which values of type `any` are sent with their type. `nested`: those inside another type. `plain`: none. `cty`: all.
        /// Default: `nested`, or `plain` with `values: legacy`.
        any_encoding: Option<AnyEncoding> = None, example "cty";
    }
}

impl ProviderCompat {
    pub fn value_rules(&self) -> ValueRules {
        let is_legacy = self.values == ValueForm::Legacy;
        let usual = if is_legacy { AnyEncoding::Plain } else { AnyEncoding::Nested };
        ValueRules { any_encoding: self.any_encoding.unwrap_or(usual), is_legacy }
    }
}

section! {
    /// Restrictions for a provider's processes. Whatever is `None` is inherited from this process.
    #[derive(PartialEq, Eq)]
    pub struct ProviderConfine {
        /// No program can gain privileges, for example by setuid.
        no_new_privileges: bool = false;
        /// Numeric user to run as. Quartermaster needs the privilege to change it.
        uid: Option<u32> = None, in Some(0)..=Some(MAX_ID), example "990";
        /// Numeric group to run as. All supplementary groups are dropped.
        gid: Option<u32> = None, in Some(0)..=Some(MAX_ID), example "990";
        /// Open files per process.
        open_files: Option<u64> = None, in Some(16)..=Some(1_048_576), example "256";
        /// Address space per process, in bytes or with a unit. Go programs reserve far more than they use.
        memory: Option<MemorySize> = None, in Some(MemorySize(8 << 20)).., example "2G";
        /// Processes and threads. All those of the same user count.
        processes: Option<u64> = None, in Some(1)..=Some(4_194_304), example "64";
    }
}

/// 4,294,967,295 means "unchanged" in system calls.
const MAX_ID: u32 = u32::MAX - 1;

choices! {
    pub enum PinMode { "check" => Check, "copy" => Copy }
    pub enum StartMode { "lazy" => Lazy, "eager" => Eager }
    pub enum StrayStdout { "fail" => Fail, "log" => Log }
    pub enum PingMode { "declared" => Declared, "probe" => Probe }
    pub enum SchemaProbe { "schema" => Schema, "describe" => Describe }
    pub enum ValueForm { "standard" => Standard, "legacy" => Legacy }
}
choices! {
    Inherit { "clean" => Clean, "inherit" => All }
    UndoForm { "auto" => Auto, "boolean" => Boolean, "never" => Never }
    AnyEncoding { "nested" => Nested, "plain" => Plain, "cty" => Cty }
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
                faults.error(key, format!("unknown builtin provider {name:?}"), &help);
            }
            return builtin.map(Self::Builtin);
        }
        let program = source.strip_prefix("exec:").filter(|path| !path.is_empty());
        if program.is_none() {
            let help = "use `exec:` and the path of the program, absolute or relative to this file, or `builtin/` and a name";
            faults.error(key, "it has no program", help);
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

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd)]
pub struct MemorySize(pub u64);

const UNITS: [(char, u64); 3] = [('G', 1 << 30), ('M', 1 << 20), ('K', 1 << 10)];

impl SettingType for MemorySize {
    const KIND: &'static str = "size";

    fn read(key: &str, node: YamlNode, faults: &mut Faults) -> Option<Self> {
        let text = match node.value {
            yaml::YamlValue::Integer(bytes) => bytes.to_string(),
            _ => text(key, node, faults)?,
        };
        let unit = UNITS.into_iter().find_map(|(unit, bytes)| Some((text.strip_suffix(unit)?, bytes)));
        let (number, unit) = unit.unwrap_or((&text, 1));
        let bytes = number.trim().parse::<u64>().ok().and_then(|number| number.checked_mul(unit));
        let help = "use a number of bytes, or a size such as 512M or 2G";
        bytes.map(Self).or_else(|| faults.reject(key, format!("{text:?} is not a valid size"), help))
    }

    fn show(&self) -> Json {
        let unit = UNITS.into_iter().find(|(_, bytes)| self.0 > 0 && self.0.is_multiple_of(*bytes));
        unit.map_or_else(|| self.0.into(), |(unit, bytes)| format!("{}{unit}", self.0 / bytes).into())
    }
}

impl ProviderConfig {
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
    pub(super) fn complete(&mut self, name: &str, folder: &Path, faults: &mut Faults) {
        let entry = format!("providers.{name}");
        let key = |key: &str| format!("{entry}.{key}");
        name.clone_into(&mut self.name);
        if !is_name(name) {
            let help = "use letters, digits, _ and -, starting with a letter";
            faults.error(&entry, "this is not a valid provider name", help);
        }
        if !faults.is_set(&key("source")) {
            let help = "set `source: exec:<path of the program>` or `source: builtin/<name>`";
            faults.error(&entry, "it has no source", help);
        }
        match &mut self.source {
            ProviderSource::Program(path) if path.as_os_str().is_empty() => {}
            ProviderSource::Program(path) => *path = folder.join(&*path),
            ProviderSource::Builtin(_) => {
                for key in ["sha256", "pin", "wrapper", "install_hint", "confine"].map(key) {
                    if faults.is_set(&key) {
                        let help = "remove it, or run the provider as a separate program: `quartermaster provider builtin`";
                        faults.error(&key, "a builtin provider is not a separate program", help);
                    }
                }
            }
        }
        self.cwd = self.cwd.take().map(|cwd| folder.join(cwd));
        self.timeouts.execute = self.timeouts.execute.filter(|limit| !limit.is_zero());
        self.idle_stop = self.idle_stop.filter(|idle| !idle.is_zero());
        check_variables(&key("env.pass"), &self.env.pass, faults);
        for name in self.env.set.keys().filter(|name| !is_variable(name)) {
            let key = key(&format!("env.set.{name}"));
            faults.error(&key, "it is not a valid variable name", "use a name such as TZ");
        }
    }
}

fn is_variable(name: &str) -> bool {
    name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
        && name.bytes().next().is_some_and(|b| !b.is_ascii_digit())
}

/// Checks a list of environment variables to pass on. Our own are always left out; it is only an error to list one explicitly.
pub(super) fn check_variables(key: &str, names: &[String], faults: &mut Faults) {
    for (index, name) in names.iter().enumerate() {
        let key = format!("{key}[{index}]");
        if name != "*" && !is_variable(name.strip_suffix('*').unwrap_or(name)) {
            let help = "use a name such as TZ, a prefix such as SITE_*, or * for all variables";
            faults.error(&key, format!("{name:?} is not a valid variable name"), help);
        } else if is_listed(name.as_ref(), &WITHHELD_VARIABLES) {
            let what =
                format!("{name} may contain credentials of the provisioner, which are never passed on");
            faults.error(&key, what, "remove it, and use other credentials");
        }
    }
}

#[cfg(test)]
#[path = "providers_tests.rs"]
mod tests;
