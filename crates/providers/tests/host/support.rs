//! Runs small Python programs as providers and inspects them.

pub use quartermaster_test_support::wait::eventually;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quartermaster_common::child::Orphans;
use quartermaster_kit::provider::{Execute, Executed, Limits, Members, UndoRequest, Value};
use quartermaster_providers::provider::{
    CallError, ProviderCall, ProviderEvent, ProviderHandle, ProviderReply, ProviderRequest, ProviderSettings,
    TraceLine,
};
use quartermaster_test_support::files::write_program;
use quartermaster_test_support::require;
use tempfile::TempDir;

/// Only limits failing tests.
pub const LIMIT: Duration = Duration::from_mins(4);

/// A provider's program in its own directory, and its settings.
pub struct PythonProvider {
    pub dir: TempDir,
    pub settings: ProviderSettings,
}

/// A provider that runs this Python code.
pub fn provider(text: &str) -> PythonProvider {
    let python = require::python();
    let dir = TempDir::new().unwrap();
    fs::write(dir.path().join("kit.py"), include_str!("kit.py")).unwrap();

    let program = dir.path().join("provider");
    let text = format!("#!{} -Ss\nfrom kit import *\n{text}\n", python.display());
    write_program(&program, &text);

    let mut settings = ProviderSettings::new("dns", program);
    settings = settings.with_environment();
    settings.restart.min = Duration::from_millis(20);
    settings.restart.max = Duration::from_millis(100);
    // An interpreter starts slowly on a busy machine.
    settings.timeouts.describe = Duration::from_secs(30);

    PythonProvider { dir, settings }
}

/// A runner with its handle and all its facts.
pub struct RunningProvider {
    pub dir: TempDir,
    pub handle: ProviderHandle,
    pub facts: Arc<Mutex<Vec<ProviderEvent>>>,
    pub trace: Arc<Mutex<Vec<TraceLine>>>,
}

impl PythonProvider {
    /// Sets the configuration.
    pub fn config(mut self, config: &str) -> Self {
        self.settings.config.0 = members(config);
        self
    }

    /// Changes the settings.
    pub fn with(mut self, change: impl FnOnce(&mut ProviderSettings)) -> Self {
        change(&mut self.settings);
        self
    }

    pub fn run(self) -> RunningProvider {
        let facts: Arc<Mutex<Vec<ProviderEvent>>> = Arc::default();
        let trace: Arc<Mutex<Vec<TraceLine>>> = Arc::default();
        let (into, traced) = (Arc::clone(&facts), Arc::clone(&trace));
        let record = Arc::new(move |fact| into.lock().unwrap().push(fact));

        let parts = self
            .settings
            .into_parts(record, Orphans::unadopted())
            .traced(Arc::new(move |line| traced.lock().unwrap().push(line)));
        RunningProvider { dir: self.dir, handle: ProviderHandle::start_alone(parts), facts, trace }
    }
}

impl RunningProvider {
    /// All lines that the provider received.
    pub fn received(&self) -> Vec<String> {
        self.file("received").lines().map(str::to_owned).collect()
    }

    /// The contents of a file that the provider wrote to its directory.
    pub fn file(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }

    /// All facts as text, except the number of transferred bytes.
    pub fn facts(&self) -> Vec<String> {
        let facts = self.facts.lock().unwrap();
        let telling = facts.iter().filter(|fact| !matches!(fact, ProviderEvent::Transferred(..)));
        telling.map(|fact| format!("{fact:?}")).collect()
    }

    pub fn has_fact(&self, part: &str) -> bool {
        self.facts().iter().any(|fact| fact.contains(part))
    }

    /// Calls `do` with this `x`.
    pub async fn act(&self, x: &str) -> Result<Executed, CallError> {
        limited(self.handle.execute("do", members(&format!("{{\"x\":{x}}}")))).await
    }

    pub async fn close(&self) {
        limited(self.handle.close(Duration::ZERO)).await;
    }
}

pub async fn limited<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(LIMIT, future).await.expect("no end within the limit of the test")
}

/// Parses JSON.
pub fn value(json: &str) -> Value {
    Value::from_json(json, &Limits { max_bytes: 64 << 20, max_depth: 128, max_items: 2_000_000 }).unwrap()
}

pub fn members(json: &str) -> Members {
    value(json).as_object().unwrap().clone()
}

pub fn json(members: &Members) -> String {
    Value::Object(members.clone()).to_json()
}

/// A call of an action that also requests its undo.
pub fn undoable(action: &str, attrs: &str) -> ProviderCall {
    let action =
        Execute { action: action.to_owned(), attrs: members(attrs), undo: UndoRequest::Auto, context: None };
    ProviderCall::new(ProviderRequest::Execute(action))
}

pub fn executed(answer: ProviderReply) -> Executed {
    match answer {
        ProviderReply::Executed(executed) => executed,
        other => panic!("{other:?}"),
    }
}

/// The error's code, outcome and message.
pub fn shown(error: &CallError) -> String {
    format!("{} {:?}: {}", error.code(), error.outcome, error.message())
}

/// Whether a process is running.
pub fn alive(pid: &str) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|rest| !rest.is_empty() && !rest.trim_start().starts_with(['Z', 'X']))
}

/// Whether a process exists, including zombies.
pub fn there(pid: &str) -> bool {
    Path::new(&format!("/proc/{}", pid.trim())).exists()
}
