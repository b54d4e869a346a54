//! Creates providers from their configuration.

use std::ffi::OsString;
use std::path::Path;

use actix::Actor as _;
use actix_rt::Arbiter;
use quartermaster_actors::metrics::{MetricsError, Recorder};
use quartermaster_providers::provider::{
    Compat, EnvironmentRules, ProviderHandle, ProviderParts, ProviderRunner, ProviderSettings, Trust,
    environment,
};
use quartermaster_runtime::child::Orphans;
use quartermaster_runtime::supervise::{RestartPolicy, SupervisedChild};
use secrecy::ExposeSecret as _;
use serde_json::Value;

use crate::app::trace::{TraceError, TraceFile};
use crate::config::{
    Config, PinMode, PingMode, ProviderConfig, ProviderConfine, ProviderSource, StartMode, StrayStdout,
};

/// Creates the providers of an instance.
pub(super) struct ProviderFactory {
    pub recorder: Recorder,
    pub orphans: Orphans,
    /// With `--trace-wire`, records the frames exchanged with providers.
    pub trace: Option<TraceFile>,
    /// All providers, which must be closed before this process exits.
    pub handles: Vec<ProviderHandle>,
    /// The child specs of their runners.
    pub children: Vec<Box<dyn SupervisedChild>>,
}

impl ProviderFactory {
    /// Creates the trace file if it has a path.
    pub fn new(recorder: &Recorder, trace: Option<&Path>) -> Result<Self, TraceError> {
        let trace = trace.map(TraceFile::create).transpose()?;
        let orphans = Orphans::adopt().unwrap_or_else(|error| {
            tracing::warn!("cannot clean up processes that helpers leave behind: {error}");
            Orphans::unadopted()
        });
        Ok(Self { recorder: recorder.clone(), orphans, trace, handles: Vec::new(), children: Vec::new() })
    }

    /// Creates a provider whose runner has this name in the supervision tree. `mask` hides secrets in recorded frames, whether or
    /// not the provider's schema declares them.
    pub fn create(
        &mut self,
        name: &'static str,
        mut settings: ProviderSettings,
        mask: fn(&mut Value),
    ) -> Result<ProviderHandle, MetricsError> {
        let sink = self.recorder.provider_sink(&settings.name)?;
        settings.run = uuid::Uuid::new_v4().to_string();
        let trace = self.trace.as_ref();
        let trace = trace.map(|trace| trace.sink(&settings.name, move |frame| masked(frame, mask)));
        let mut parts = ProviderParts::new(settings, sink, self.orphans.clone());
        if let Some(trace) = trace {
            parts = parts.traced(trace);
        }
        let handle = ProviderHandle::new(name, parts);
        self.children.push(Box::new(handle.child(RestartPolicy::standard())));
        self.handles.push(handle.clone());
        Ok(handle)
    }
}

fn masked(frame: &str, mask: fn(&mut Value)) -> String {
    match serde_json::from_str(frame) {
        Ok(mut value) => {
            mask(&mut value);
            value.to_string()
        }
        // Not JSON, so it may contain anything.
        Err(_) => format!("({} bytes that are not a frame)", frame.len()),
    }
}

/// Starts a provider's runner on its own thread, for a single command. It isn't restarted; if it fails, the outcome of its calls is
/// unknown. It stops with the arbiter.
pub fn start_provider(parts: ProviderParts) -> (ProviderHandle, Arbiter) {
    let arbiter = Arbiter::new();
    let handle = ProviderHandle::new("provider", parts);
    let own = handle.clone();
    handle.slot().set(ProviderRunner::start_in_arbiter(&arbiter.handle(), move |_| own.runner()));
    (handle, arbiter)
}

/// The settings for a provider in this configuration.
pub fn settings(config: &Config, provider: &ProviderConfig) -> ProviderSettings {
    let mut settings = match &provider.source {
        ProviderSource::Builtin(builtin) => ProviderSettings::builtin(provider.name.clone(), *builtin),
        ProviderSource::Program(program) => ProviderSettings::new(provider.name.clone(), program.clone()),
    };
    settings.wrapper =
        launcher(&provider.confine).into_iter().chain(provider.wrapper.iter().map(OsString::from)).collect();
    settings.trust = Trust {
        sha256: provider.sha256,
        copy: provider.pin == PinMode::Copy,
        directory: config.providers_dir.clone(),
        allowed: config.providers_allow.clone(),
    };
    settings.folder = config.yaml_file.parent().map(Path::to_owned).unwrap_or_default();
    settings.config = provider.config.0.clone();
    settings.timeouts = provider.timeouts;
    settings.max_in_flight = provider.max_in_flight.unwrap_or(settings.max_in_flight);
    settings.instances = provider.instances;
    settings.directory.clone_from(&provider.cwd);
    let set = provider.env.set.iter().map(|(name, value)| (name.into(), value.expose_secret().into()));
    let rules =
        EnvironmentRules { inherit: provider.env.mode, pass: provider.env.pass.clone(), set: set.collect() };
    settings.environment = environment(std::env::vars_os(), &rules);
    settings.restart = provider.restart;
    settings.compat = Compat {
        log_stray_stdout: provider.compat.stray_stdout == StrayStdout::Log,
        ping_probe: provider.compat.ping == PingMode::Probe,
        undo: provider.compat.undo,
        values: provider.compat.value_rules(),
    };
    settings.max_frame = provider.max_frame_bytes;
    settings.strict_outputs = provider.strict_outputs;
    settings.eager = provider.start == StartMode::Eager;
    settings.idle_stop = provider.idle_stop;
    settings.install_hint.clone_from(&provider.install_hint);
    settings.probed.clone_from(&provider.probed);
    settings
}

/// This program, even if its file has been replaced or deleted.
const SELF: &str = "/proc/self/exe";

/// The command line prefix that applies these restrictions to a program. Empty if there are none.
fn launcher(confine: &ProviderConfine) -> Vec<OsString> {
    if *confine == ProviderConfine::default() {
        return Vec::new();
    }
    let mut words: Vec<OsString> = [SELF, "provider", "confined"].map(OsString::from).to_vec();
    if confine.no_new_privileges {
        words.push("--no-new-privileges".into());
    }
    let numbers = [
        ("uid", confine.uid.map(u64::from)),
        ("gid", confine.gid.map(u64::from)),
        ("open-files", confine.open_files),
        ("memory", confine.memory.map(|size| size.0)),
        ("processes", confine.processes),
    ];
    let given = numbers.into_iter().filter_map(|(name, number)| Some((name, number?)));
    words.extend(given.map(|(name, number)| format!("--{name}={number}").into()));
    words.push("--".into());
    words
}
