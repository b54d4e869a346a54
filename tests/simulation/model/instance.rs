//! The product's daemon and its commands as simulated processes.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use quartermaster::api::{ApiContext, OPERATIONS};
use quartermaster::config::load;
use quartermaster::daemon::{Daemon, RunOptions, SignalSource};
use quartermaster::environment::{HostNames, SystemContext};
use quartermaster::simulation_api::{ask_api, run_command};
use quartermaster_actors::metrics::MetricsHandle;
use quartermaster_common::child::Orphans;
use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;
use serde_json::Value;
use tokio::sync::Notify;

use super::broker::Brokers;
use super::launch::FOLDER;
use super::process::{Hardware, Process};
use crate::stage::{CALLER, InstanceFiles};

/// The variables and the name of a simulated machine.
struct System(BTreeMap<String, String>);

impl System {
    fn new() -> Self {
        Self([CALLER, ("USER", "operator")].map(|(name, value)| (name.to_owned(), value.to_owned())).into())
    }

    fn context(&self) -> SystemContext<'_> {
        SystemContext {
            env: &self.0,
            names: self,
            cwd: FOLDER.into(),
            is_root: false,
            cpus: NonZero::new(2).unwrap(),
        }
    }
}

impl HostNames for System {
    fn hostname(&self) -> String {
        "host.example.net".to_owned()
    }

    fn full_name(&self) -> Option<String> {
        Some(self.hostname())
    }

    fn domain(&self) -> Option<String> {
        Some("example.net".to_owned())
    }
}

pub struct Instance {
    process: Rc<Process>,
    state: PathBuf,
    handles: OnceCell<(Arc<ApiContext>, MetricsHandle)>,
    /// Stands for SIGTERM.
    pub terminate: Notify,
    pub exit: Cell<Option<Exit>>,
}

impl SignalSource for &Instance {
    async fn next(&mut self) -> &'static str {
        self.terminate.notified().await;
        "SIGTERM"
    }
}

impl Instance {
    pub fn start(name: String, hardware: Rc<Hardware>, brokers: Brokers, files: InstanceFiles) -> Rc<Self> {
        let process = Process::new(&name, hardware);
        let instance = Rc::new(Self {
            process,
            state: files.state,
            handles: OnceCell::new(),
            terminate: Notify::new(),
            exit: Cell::new(None),
        });

        let own = Rc::clone(&instance);
        drop(instance.process.spawn(async move {
            let (config, _) =
                load(&files.yaml, Some(&files.choria), &System::new().context()).usable().unwrap();
            let network = brokers.access(&name);
            let daemon =
                Daemon::start(&config, &RunOptions::default(), None, &network, Orphans::unadopted()).unwrap();

            own.handles.get_or_init(|| (Arc::clone(&daemon.api), daemon.metrics()));
            own.exit.set(Some(daemon.serve(&mut own.as_ref(), || ()).await));
            brokers.lock().hang_up(&name);
        }));
        instance
    }

    /// Destructors still write to the state folder, so a copy from before them takes its place.
    pub fn kill(self: Rc<Self>) {
        let state = self.state.clone();
        let copy = state.with_extension("killed");
        copy_folder(&state, &copy);

        self.process.kill();
        drop(self);
        let _ = fs::remove_dir_all(&state);
        fs::rename(copy, &state).unwrap();
        // This copy is no backup.
        fs::File::create(state.join("moved")).unwrap();
    }

    pub async fn ask(&self, operation: &str, fields: Value) -> Option<Value> {
        let operation = OPERATIONS.iter().find(|known| known.name == operation).unwrap();
        let fields = fields.as_object().cloned().unwrap_or_default();
        let api = Arc::clone(&self.handles.get()?.0);

        // Like that of the web listener, the thread stays for the tasks that a request leaves behind.
        let (sender, answer) = tokio::sync::oneshot::channel();
        drop(self.process.spawn(async move {
            let _ = sender.send(ask_api(&api, operation, fields).await);
            tokio::time::sleep(super::HTTP_TIMEOUT).await;
        }));
        Some(serde_json::from_slice(&answer.await.ok()?.ok()?).unwrap())
    }

    pub async fn metrics(&self) -> Option<String> {
        Some(String::from_utf8(self.handles.get()?.1.render().await.ok()?).unwrap())
    }
}

/// Replaces `to`. A missing folder counts as an empty one.
pub fn copy_folder(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    quartermaster_common::durable::create_private_folder(to).unwrap();
    for file in fs::read_dir(from).into_iter().flatten().flatten().filter(|file| file.file_name() != "moved")
    {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// Returns the exit code and the standard output.
pub async fn command(brokers: &Brokers, arguments: Vec<String>) -> (i32, String) {
    let output = tempfile::NamedTempFile::new_in(FOLDER).unwrap();
    let mut out = Out::new(Box::new(output.reopen().unwrap()));
    let network = brokers.access("operator");

    let process = Process::new("operator", Rc::default());
    let exit = process
        .spawn(async move { run_command(&network, &arguments, &System::new().context(), &mut out).await });
    let exit = exit.await.unwrap().unwrap();
    process.kill();
    (exit.code().into(), fs::read_to_string(output).unwrap())
}
