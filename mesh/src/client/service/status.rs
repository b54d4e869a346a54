//! The status of each module, with hints on where missing values were looked for. It never contains a value, is kept in memory, and
//! is served on a socket in the state folder, to root and the client's own user.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::os::unix::net::UnixStream as PlainStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quartermaster_kit::named_enum;
use quartermaster_kit::time::WallClock;
use quartermaster_runtime::suggest::near;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::NodeError;
use crate::bus::Bus;
use crate::check::{provision_of, secret_of};
use crate::client::Node;
use crate::client::engine::EngineReply;
use crate::client::lookup::RegistryView;
use crate::wire::plan::Plan;
use crate::wire::registry::ValueSource;
use crate::wire::report::{Action, MissingValue, Outcome, Report};
use crate::wire::{Kind, key, stamp};
use crate::{lock, peers};

/// File name in the state folder.
pub(super) const STATUS_SOCKET: &str = "status.sock";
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
    fn change(&self, module: &str, change: impl FnOnce(&mut ModuleProgress)) {
        change(lock(&self.0).entry(module.to_owned()).or_default());
    }

    pub fn set_state(&self, module: &str, state: ModuleState) {
        self.change(module, |progress| progress.state = state);
    }

    /// Sets the state together with its report, so that a status never contradicts itself.
    pub fn set_report(&self, module: &str, state: ModuleState, report: &Arc<Report>) {
        self.change(module, |progress| {
            progress.state = state;
            progress.report = Some(Arc::clone(report));
        });
    }

    pub fn written(&self, module: &str, answer: &EngineReply, now: WallClock) {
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
        lock(&self.0).get(module)?.report.clone()
    }

    pub fn remove(&self, module: &str) {
        lock(&self.0).remove(module);
    }

    pub fn counts(&self) -> BTreeMap<ModuleState, i64> {
        let mut counts = BTreeMap::new();
        for progress in lock(&self.0).values() {
            *counts.entry(progress.state).or_default() += 1;
        }
        counts
    }

    pub fn shown(&self) -> BTreeMap<String, ModuleStatus> {
        lock(&self.0).iter().map(|(module, progress)| (module.clone(), progress.shown())).collect()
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
    let Some(plan) = assigned.plan() else { return };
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
    let path = state.join(STATUS_SOCKET);
    let ask = || {
        let mut stream = PlainStream::connect(&path)?;
        stream.set_read_timeout(Some(LIMIT))?;
        let mut text = Vec::new();
        stream.read_to_end(&mut text)?;
        serde_json::from_slice(&text).map_err(io::Error::from)
    };
    ask().map_err(|source| NodeError::NoInstance { path: path.display().to_string(), source })
}

/// The context of a module that waits for values.
struct HintContext<'a> {
    node: &'a str,
    module: &'a str,
    plan: &'a Plan,
    registry: &'a RegistryView,
    /// Names of the config values that the module has.
    config: Vec<String>,
}

impl HintContext<'_> {
    /// Returns where a missing value was looked for.
    fn place(&self, missing: &MissingValue) -> Option<String> {
        let name = missing.name.as_str();
        if missing.kind == "registry" {
            return Some(format!("{name} in the bucket {}", key::REGISTRY));
        }
        let kind = Kind::from_name(&missing.kind)?;
        if kind.is_placement() {
            return Some(format!("placement.{}.{name} of its plan", kind.name()));
        }
        let source = &self.registry.entries.get(&kind)?.source;
        match kind {
            Kind::Config => {
                let key = key::config_key(self.node, self.module, name).ok()?;
                Some(format!("{key} in the bucket {}", self.registry.bucket(kind, "")?))
            }
            Kind::Bound => {
                // The name has a key only if the provider serves the other keys.
                let name = if name.contains(':') { name.to_owned() } else { format!("{name}:") };
                let (entry, _) = provision_of(self.plan, &name).ok()?;
                let (provision, local) = (entry.provision.as_str(), entry.local.as_deref());
                let key = key::bound_key(self.node, self.module, provision, local).ok()?;
                Some(format!("{key} in the bucket {}", self.registry.bucket(kind, &entry.provider)?))
            }
            Kind::Collected => {
                let keys = key::collect_key(self.node, name, "*").ok()?.replace("=2A", "*");
                Some(format!("{keys} in the bucket {}", self.registry.bucket(kind, "")?))
            }
            Kind::Secret => {
                let ValueSource::Vault(vault) = source else { return None };
                let name = secret_of(self.module, self.node, self.plan, name)?;
                Some(format!("{name} at {}", vault.request))
            }
            _ => None,
        }
    }

    /// Returns a similar name that exists.
    fn similar_name(&self, missing: &MissingValue) -> Option<String> {
        let kind = Kind::from_name(&missing.kind)?;
        let found = if kind == Kind::Config {
            near(&missing.name, self.config.iter().map(String::as_str))
        } else {
            near(&missing.name, self.plan.placement.get(&kind)?.keys().map(String::as_str))
        };
        found.map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {

    use std::collections::BTreeMap;
    use std::sync::Arc;

    use crate::wire::plan::read_assignment;
    use crate::wire::registry::RegistryEntry;
    use crate::wire::report::MissingReason;
    use quartermaster_kit::time::WallClock;

    use super::*;

    const PLAN: &str = r#"{"node":"web1","module":"forge","provisioning":{
      "templates":{"reference":"file:/t","digest":"sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"},
      "placement":{"port":{"http":80}},"secrets":[{"name":"pw"}],
      "provisions":[{"provision":"sql","provider":"db","credential":"pair","local":"main"}]}}"#;

    /// Checks where a value was looked for and which similar name is suggested; `-` for neither.
    fn check(kind: &str, name: &str, looked: &str, near: &str) {
        let (assignment, _) = read_assignment("web1.forge", PLAN.as_bytes()).unwrap();
        let entries: BTreeMap<_, _> =
            RegistryEntry::defaults(None).into_iter().map(|entry| (entry.kind, entry)).collect();
        let registry = RegistryView { unknown: None, entries: Arc::new(entries) };
        let context = HintContext {
            node: "web1",
            module: "forge",
            plan: assignment.plan().unwrap(),
            registry: &registry,
            config: vec!["http.port".to_owned(), "title".to_owned()],
        };
        let missing = MissingValue {
            kind: kind.to_owned(),
            name: name.to_owned(),
            why: MissingReason::NoEntry,
            since: WallClock::from_seconds(0),
        };
        let shown = |found: Option<String>| found.unwrap_or_else(|| "-".to_owned());
        assert_eq!(
            (shown(context.place(&missing)), shown(context.similar_name(&missing))),
            (looked.to_owned(), near.to_owned())
        );
    }

    #[test]
    fn what_is_missing_is_named_with_its_place_and_what_is_like_it() {
        check("config", "Title", "web1.forge.Title in the bucket mesh-config_resolved", "title");
        check(
            "config",
            "http.prot",
            "web1.forge.http=2Eprot in the bucket mesh-config_resolved",
            "http.port",
        );
        check("config", "colour", "web1.forge.colour in the bucket mesh-config_resolved", "-");
        check("port", "htpp", "placement.port.htpp of its plan", "http");
        check("dir", "data", "placement.dir.data of its plan", "-");
        check("secret", "pw", "own/forge/pw at mesh-vault.get", "-");
        check("bound", "sql.main", "web1.forge.sql.main in the bucket db_bound", "-");
        check("bound", "sql.main:host", "web1.forge.sql.main in the bucket db_bound", "-");
        check("collected", "c:d", "web1.c=3Ad.* in the bucket mesh-provisioner_collect", "-");
        check("registry", "config", "config in the bucket mesh-provisioner_registry", "-");
        check("templates", "file:/t", "-", "-");
        check("engine", "", "-", "-");
    }
}
