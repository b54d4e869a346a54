//! Creates providers from their configuration.

use std::path::Path;

use actix::Actor as _;
use actix_rt::Arbiter;
use quartermaster_actors::metrics::{MetricsError, Recorder};
use quartermaster_common::child::Orphans;
use quartermaster_common::supervise::{RestartPolicy, SupervisedChild};
use quartermaster_providers::provider::{ProviderHandle, ProviderParts, ProviderRunner, ProviderSettings};
use serde_json::Value;

use crate::daemon::trace::{TraceError, TraceFile};

pub(super) struct ProviderFactory {
    pub recorder: Recorder,
    /// Cleans up the processes that child programs leave behind.
    pub orphans: Orphans,
    /// With `--trace-wire`, records the frames exchanged with providers.
    pub trace: Option<TraceFile>,
    /// All providers, which must be closed before this process exits.
    pub handles: Vec<ProviderHandle>,
    /// What the supervisor needs to start and restart their runners.
    pub children: Vec<Box<dyn SupervisedChild>>,
}

impl ProviderFactory {
    /// Creates the trace file if it has a path.
    pub(super) fn new(
        recorder: &Recorder,
        orphans: Orphans,
        trace: Option<&Path>,
    ) -> Result<Self, TraceError> {
        let trace = trace.map(TraceFile::create).transpose()?;
        Ok(Self { recorder: recorder.clone(), orphans, trace, handles: Vec::new(), children: Vec::new() })
    }

    /// Creates a provider whose runner has this name in the supervision tree. `mask` hides secrets in
    /// recorded frames, whether or not the provider's schema declares them.
    pub(super) fn create(
        &mut self,
        name: &'static str,
        mut settings: ProviderSettings,
        mask: fn(&mut Value),
    ) -> Result<ProviderHandle, MetricsError> {
        let sink = self.recorder.provider_sink(&settings.name)?;
        // This ID appears in the log, and the provider's processes get it as `X_PROVIDER_RUN`.
        settings.run = uuid::Uuid::new_v4().to_string();

        let trace = self.trace.as_ref();
        let trace = trace.map(|trace| trace.sink(&settings.name, move |frame| masked(frame, mask)));
        let mut parts = settings.into_parts(sink, self.orphans.clone());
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
        Err(_) => format!("({} bytes that are not valid JSON)", frame.len()),
    }
}

/// Starts a provider's runner on its own thread, for a single command. It isn't restarted; if it fails, the
/// outcome of its calls is unknown. It stops with the arbiter.
pub(crate) fn start_provider(parts: ProviderParts) -> (ProviderHandle, Arbiter) {
    let arbiter = Arbiter::new();
    let handle = ProviderHandle::new("provider", parts);

    let runner_handle = handle.clone();
    let runner = ProviderRunner::start_in_arbiter(&arbiter.handle(), move |_| runner_handle.runner());
    handle.slot().set(runner);
    (handle, arbiter)
}
