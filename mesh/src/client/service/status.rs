//! The status of each module, for users. It is kept in memory and served on a socket in the state folder, to root and the client's
//! own user.

use std::{
    collections::BTreeMap,
    io::{self, Read as _},
    os::unix::net::UnixStream as PlainStream,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use quartermaster_proto::{
    mesh::{
        plan::Planned,
        report::{Action, MissingValue, Outcome, Report},
        stamp,
    },
    named_enum,
    time::WallClock,
};
use serde::{Deserialize, Serialize};
use tokio::{io::AsyncWriteExt as _, net::UnixStream, time::timeout};

use super::{NodeError, hints::HintContext, settings};
use crate::{
    client::{bus::Bus, engine::EngineReply, node::Node},
    peers,
};

/// Maximum number of concurrent connections. Further ones wait.
const MAX_CONNECTIONS: usize = 4;
/// Timeout for a response.
const LIMIT: Duration = Duration::from_secs(5);

named_enum! {
    /// State of a module, as shown to users.
    #[derive(Default, PartialOrd, Ord)]
    pub enum ModuleState {
        /// The module has no plan.
        #[default]
        Unplanned = "unplanned",
        /// Waiting for the template archive.
        Fetching = "fetching",
        /// Waiting for values.
        Gathering = "gathering",
        /// A request to the engine is running or about to be sent.
        Writing = "writing",
        /// All files match the plan.
        Applied = "applied",
        /// An error prevents the plan from being applied.
        Failed = "failed",
    }
}

/// The data for `quartermaster-mesh node status`. It contains no file contents, values or digests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub node: String,
    /// Identifies this run of the client.
    pub run: String,
    pub connected: bool,
    /// The broker's last refusal since the connection was established, or the reason why there is no connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// The modules of this node by name.
    pub modules: BTreeMap<String, ModuleStatus>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ModuleStatus {
    /// `unplanned`, `fetching`, `gathering`, `writing`, `applied` or `failed`.
    pub state: String,
    /// Revision of the assignment to which the last report belongs.
    pub revision: u64,
    #[serde(default)]
    pub waiting: Vec<Missing>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Time of the next attempt, if waiting can help (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<String>,
    /// Number of files, as far as they have been written.
    #[serde(default)]
    pub files: usize,
    /// When the client last changed a file of the module in this run (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_write: Option<String>,
    /// When the engine last confirmed that all files are as planned (RFC 3339).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_look: Option<String>,
}

/// A missing value as in the report, with hints on how to find it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Missing {
    /// What is missing, why, and since when.
    #[serde(flatten)]
    pub waiting: MissingValue,
    /// Where it was looked for: a key in a bucket, a name in the vault, or a place in the plan.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub looked: Option<String>,
    /// A similar name that exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub near: Option<String>,
}

/// The state of a module.
#[derive(Debug, Clone, Default)]
struct ModuleProgress {
    state: ModuleState,
    report: Option<Arc<Report>>,
    files: usize,
    last_write: Option<WallClock>,
    last_look: Option<WallClock>,
}

impl ModuleProgress {
    fn shown(&self) -> ModuleStatus {
        let (mut waiting, mut reason, mut retry) = (Vec::new(), None, None);
        match self.report.as_ref().map(|report| &report.outcome) {
            Some(Outcome::Waiting { waiting: missing }) => {
                let bare =
                    |waiting: &MissingValue| Missing { waiting: waiting.clone(), looked: None, near: None };
                waiting.extend(missing.iter().map(bare));
            }
            Some(Outcome::Failed { reason: why, retry_at }) => {
                (reason, retry) = (Some(why.clone()), *retry_at);
            }
            _ => {}
        }
        let shown = |at: Option<WallClock>| at.map(stamp::text);
        ModuleStatus {
            state: self.state.name().to_owned(),
            revision: self.report.as_ref().map_or(0, |report| report.revision),
            waiting,
            reason,
            retry_at: shown(retry),
            files: self.files,
            last_write: shown(self.last_write),
            last_look: shown(self.last_look),
        }
    }
}

/// The states of all modules.
#[derive(Debug, Default)]
pub(in crate::client) struct Statuses(Mutex<BTreeMap<String, ModuleProgress>>);

impl Statuses {
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, ModuleProgress>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, module: &str, change: impl FnOnce(&mut ModuleProgress)) {
        change(self.all().entry(module.to_owned()).or_default());
    }

    pub(in crate::client) fn set_state(&self, module: &str, state: ModuleState) {
        self.change(module, |progress| progress.state = state);
    }

    /// Sets the state together with its report, so that a status never contradicts itself.
    pub(in crate::client) fn set_report(&self, module: &str, state: ModuleState, report: &Arc<Report>) {
        self.change(module, |progress| {
            progress.state = state;
            progress.report = Some(Arc::clone(report));
        });
    }

    pub(in crate::client) fn written(&self, module: &str, answer: &EngineReply, now: WallClock) {
        let EngineReply::Written(written) = answer else { return };
        self.change(module, |progress| {
            progress.files = progress.files.max(written.files.len());
            if written.files.iter().all(|file| file.err.is_none()) {
                progress.last_look = Some(now);
            }
            if written.files.iter().any(|file| file.action.is_some_and(Action::is_change)) {
                progress.last_write = Some(now);
            }
        });
    }

    pub(super) fn report(&self, module: &str) -> Option<Arc<Report>> {
        self.all().get(module)?.report.clone()
    }

    pub(in crate::client) fn remove(&self, module: &str) {
        self.all().remove(module);
    }

    pub(in crate::client) fn counts(&self) -> BTreeMap<ModuleState, i64> {
        let mut counts = BTreeMap::new();
        for progress in self.all().values() {
            *counts.entry(progress.state).or_default() += 1;
        }
        counts
    }

    pub(in crate::client) fn shown(&self) -> BTreeMap<String, ModuleStatus> {
        self.all().iter().map(|(module, progress)| (module.clone(), progress.shown())).collect()
    }
}

/// Sends the status to every client that connects.
pub(super) async fn serve_status(node: Arc<Node>, bus: Bus, path: PathBuf) -> Result<(), String> {
    let socket = peers::bind(&path, 0o600, None);
    let socket = socket.map_err(|error| format!("could not serve the status: {error}"))?;
    let handle = |stream| send_status(stream, Arc::clone(&node), bus.clone());
    peers::serve(&socket, MAX_CONNECTIONS, peers::is_root_or_own, handle).await
}

async fn send_status(mut stream: UnixStream, node: Arc<Node>, bus: Bus) {
    let mut modules = node.statuses.shown();
    for (module, status) in &mut modules {
        explain(&node, module, status);
    }
    let status = Status {
        node: node.name.clone(),
        run: node.run.clone(),
        connected: bus.is_connected(),
        refused: bus.refused(),
        modules,
    };
    let text = serde_json::to_vec(&status).unwrap_or_default();
    // The reader may have disconnected.
    let _ = timeout(LIMIT, async {
        stream.write_all(&text).await?;
        stream.shutdown().await
    })
    .await;
}

/// Adds where the missing values were looked for, and similar names that exist.
fn explain(node: &Node, module: &str, status: &mut ModuleStatus) {
    let Some(assigned) = node.assigned(module) else { return };
    let Planned::Plan(plan) = &assigned.planned else { return };
    let state = node.state();
    let context = HintContext {
        node: &node.name,
        module,
        plan,
        registry: &state.registry,
        config: state.config_names(module),
    };
    for missing in &mut status.waiting {
        missing.looked = context.place(&missing.waiting);
        missing.near = context.similar_name(&missing.waiting);
    }
}

/// Asks the client with this state folder for its status. Fails if no client responds.
pub fn ask_status(state: &Path) -> Result<Status, NodeError> {
    let path = settings::status_socket(state);
    let ask = || {
        let mut stream = PlainStream::connect(&path)?;
        stream.set_read_timeout(Some(LIMIT))?;
        let mut text = Vec::new();
        stream.read_to_end(&mut text)?;
        serde_json::from_slice(&text).map_err(io::Error::from)
    };
    ask().map_err(|source| NodeError::NoInstance { path: path.display().to_string(), source })
}
