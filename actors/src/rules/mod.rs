//! The rules: a YAML file that produces each server's configuration, in place of a helper. See docs/rules.md.
//!
//! The helper runner evaluates [`Rules`] for provisioning attempts, and preflight checks evaluate a pinned version.
//! The rules and their *table*, the inventory with a row for each server, are reloaded when their files change. A
//! version that has errors or is still being written never replaces the last valid one.
//!
//! `file` parses the rules and `check` looks for mistakes in them. `lookup` finds a server's row in a `table` or over
//! HTTP. `evaluate` finds the matching rule, `inserted` checks the values that it inserts, and `reply` adds defaults.

mod cells;
mod check;
pub(crate) mod columns;
mod evaluate;
mod file;
pub(crate) mod fleet;
mod inputs;
mod inserted;
mod lookup;
mod pinned;
mod reply;
pub(crate) mod table;
#[cfg(test)]
mod tests;
mod text;
mod typos;
pub(crate) mod validate;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use quartermaster_common::config::Faults;
use quartermaster_common::threads::spawn_blocking;
use quartermaster_kit::provider::Members;
use quartermaster_proto::helper::{HelperInput, HelperReply, HelperReplyError};
use quartermaster_providers::steps::StepTemplate;
use tokio::sync::Mutex;
use tokio::time::sleep;

pub(crate) use self::cells::{EMPTY_PAGE, rewrite_cells_in_step};
pub use self::evaluate::{RuleMatch, RulesDecision};
use self::file::RuleSet;
pub use self::fleet::AdminList;
pub(crate) use self::inputs::{depends_on_reported_facts, needs_inventory_rpc};
pub(crate) use self::pinned::PinnedRules;
pub use self::reply::RulesSite;
pub use self::table::fuzz_inventory;
pub use self::validate::{RowCounts, validate_rules};
use crate::model::conditions::InventoryOutage;
use crate::vault::Stamp;

/// How often the files are checked for changes between evaluations.
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// A changed file is only read after it has stayed the same for this long, so that half of a table is not
/// taken for all of it.
const SETTLE_TIME: Duration = Duration::from_millis(250);

/// Why the rules produced no response for a server. No message contains values, which may be secret.
#[derive(Debug, thiserror::Error)]
pub enum RulesError {
    #[error("the input of the rules is not valid")]
    Input(#[source] serde_json::Error),
    #[error(transparent)]
    Facts(#[from] quartermaster_proto::helper::FactsError),
    #[error("{place}: {problem}")]
    Expression { place: String, problem: String },
    #[error("the inventory lookup failed: {0}")]
    Lookup(String),
    #[error("the output of {place} is invalid")]
    Reply { place: String, source: HelperReplyError },
}

/// A [`RulesError`], and whether it only means that the inventory was unavailable.
#[derive(Debug)]
pub(crate) struct RulesFailure {
    pub error: RulesError,
    pub outage: Option<InventoryOutage>,
}

impl From<RulesError> for RulesFailure {
    fn from(error: RulesError) -> Self {
        Self { error, outage: None }
    }
}

/// The files that an attempt to read the rules has used, each with its metadata from just before it was read.
///
/// The metadata is `None` for a missing file, so that its creation counts as a change too.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct TrackedFiles(Vec<(PathBuf, Option<Stamp>)>);

impl TrackedFiles {
    fn add(&mut self, path: &Path) {
        self.0.push((path.to_owned(), std::fs::metadata(path).ok().as_ref().map(Stamp::of)));
    }

    fn with_current_metadata(&self) -> Self {
        let mut now = Self::default();
        for (path, _) in &self.0 {
            now.add(path);
        }
        now
    }
}

/// The last version of the rules that had no errors.
struct ActiveRules {
    set: Arc<RuleSet>,
    /// Why the newer version in the files was rejected, if there is one.
    reload_error: Option<String>,
}

/// What the rules depend on besides their own file.
#[derive(Default)]
pub(crate) struct RulesSources {
    /// Takes the place of `lookup.file`.
    pub table: Option<PathBuf>,
    /// The expressions of the provider steps, which may read `row` too.
    pub steps: Vec<StepTemplate>,
    /// The file from which the rules' value `fleet.admins` comes: the caller IDs of the deployment's admins. `None` if
    /// the configuration doesn't set `operators`.
    pub admins: Option<AdminList>,
    /// The rules are only checked, so the credentials of an HTTP inventory need not exist.
    pub skips_secrets: bool,
}

/// A rules file and its inventory, which are reloaded when they change.
pub struct Rules {
    path: PathBuf,
    sources: Arc<RulesSources>,
    site: RulesSite,
    /// The number of successful reloads.
    reload_count: AtomicU64,
    current: RwLock<ActiveRules>,
    /// The files as they were last read. Locked during a reload.
    tracked_files: Mutex<TrackedFiles>,
}

impl Rules {
    /// Reads the rules and their table. Returns `None` if they have errors. The faults have warnings too.
    pub fn open(path: &Path, site: RulesSite) -> (Option<Self>, Faults) {
        Self::open_with_table(path, None, site)
    }

    /// Like [`Self::open`], with another file in place of `lookup.file`.
    pub(crate) fn open_with_table(
        path: &Path,
        table: Option<&Path>,
        site: RulesSite,
    ) -> (Option<Self>, Faults) {
        Self::read(path, RulesSources { table: table.map(Path::to_owned), ..RulesSources::default() }, site)
    }

    /// Reads and checks the rules file at `path`. Returns the rules, unless they have an error, and all problems.
    ///
    /// `table` replaces the inventory file that the rules name in `lookup.file`. `site` has the deployment's defaults
    /// for responses. `steps` are the templates of its provider steps, which may read a server's inventory row too, and
    /// `admins` provides the value `fleet.admins`.
    pub fn open_for_deployment(
        path: &Path,
        table: Option<&Path>,
        site: RulesSite,
        steps: Vec<StepTemplate>,
        admins: Option<AdminList>,
    ) -> (Option<Self>, Faults) {
        let table = table.map(Path::to_owned);
        Self::read(path, RulesSources { table, steps, admins, skips_secrets: false }, site)
    }

    fn read(path: &Path, sources: RulesSources, site: RulesSite) -> (Option<Self>, Faults) {
        let (set, faults, tracked_files) = RuleSet::read(path, &sources);
        let rules = set.map(|set| Self {
            path: path.to_owned(),
            sources: Arc::new(sources),
            site,
            reload_count: AtomicU64::new(0),
            current: RwLock::new(ActiveRules { set: Arc::new(set), reload_error: None }),
            tracked_files: Mutex::new(tracked_files),
        });
        (rules, faults)
    }

    /// Evaluates the rules for one server. `input` is the JSON that a helper would get.
    pub async fn decide(&self, input: &[u8]) -> RulesDecision {
        match serde_json::from_slice(input) {
            Ok(input) => self.decide_on(&input).await,
            Err(error) => RulesDecision { tried_rules: Vec::new(), reply: Err(RulesError::Input(error)) },
        }
    }

    /// Like `decide`, for an input that is already parsed. Changed files are reloaded first.
    pub(crate) async fn decide_on(&self, input: &HelperInput) -> RulesDecision {
        self.reload_if_changed().await;

        let mut tried_rules = Vec::new();
        let reply = self.active_set().first_match(input, &self.site, &mut tried_rules).await;
        RulesDecision { tried_rules, reply: reply.map_err(|failure| failure.error) }
    }

    /// Evaluates the current rules for one server.
    pub async fn reply_for(&self, input: &HelperInput) -> Result<HelperReply, RulesError> {
        self.pin().await.decide(input).await.map_err(|failure| failure.error)
    }

    /// Looks a server up in the inventory, and returns the top-level variables, such as `row`, that this adds for its
    /// provider steps.
    pub async fn row_variables(&self, input: &HelperInput) -> Result<Members, RulesError> {
        self.active_set().row_variables(input).await.map_err(|failure| failure.error)
    }

    /// The present version of the rules, which later changes of the files don't affect.
    pub(crate) async fn pin(&self) -> PinnedRules<'_> {
        self.reload_if_changed().await;
        PinnedRules::new(self.active_set(), &self.site)
    }

    /// The number of successful reloads, which changes whenever the rules or their table do.
    pub(crate) async fn reload_count(&self) -> u64 {
        self.reload_if_changed().await;
        self.reload_count.load(Ordering::SeqCst)
    }

    pub(crate) fn looks_up_over_http(&self) -> bool {
        self.active_set().lookup.as_ref().is_some_and(lookup::RowLookup::is_over_http)
    }

    /// The SHA-256 of the rules in use, and of `fleet.admins` if they read it.
    ///
    /// It is a part of the revision, so a new digest starts a canary rollout. A new row in the inventory should not
    /// cause that, so the table is left out.
    pub fn digest(&self) -> Vec<u8> {
        self.active_set().digest.clone()
    }

    /// Whether the rules in use refer to `machine`: a server's verified host key and its labels.
    pub(crate) fn refers_to_machine(&self) -> bool {
        self.active_set().templates().any(|template| evaluate::refers_to(template, "machine"))
    }

    /// What `quartermaster status` should say about the rules or their table.
    pub fn warning(&self) -> Option<String> {
        let current = self.current.read();
        current.reload_error.clone().or_else(|| current.set.lookup.as_ref()?.warning())
    }

    /// The title and the output of each rule that configures servers, for `quartermaster check`. Values that depend on
    /// the server are assumed to be valid.
    pub fn known_replies(&self) -> Vec<(String, HelperReply)> {
        self.active_set().known_replies(&self.site)
    }

    /// Why the rules in use are not those in the files. `None` if they are.
    pub(crate) async fn unapplied(&self) -> Option<String> {
        self.reload_if_changed().await;

        let tracked_files = self.tracked_files.lock().await;
        if tracked_files.with_current_metadata() != *tracked_files {
            return Some(format!("{} or its inventory file is still being written", self.path.display()));
        }
        self.current.read().reload_error.clone()
    }

    /// Reloads changed files between evaluations, such as corrected rules during a pause. Never returns.
    pub(crate) async fn watch(self: Arc<Self>) {
        loop {
            sleep(WATCH_EVERY).await;
            self.reload_if_changed().await;
        }
    }

    fn active_set(&self) -> Arc<RuleSet> {
        Arc::clone(&self.current.read().set)
    }

    /// If a file changes again during `SETTLE_TIME` or while it is read, this returns without updating `tracked_files`,
    /// so the next call starts over. A version with errors does update `tracked_files`, and so is only read and
    /// reported once.
    async fn reload_if_changed(&self) {
        let mut tracked_files = self.tracked_files.lock().await;
        let changed = tracked_files.with_current_metadata();
        if changed == *tracked_files {
            return;
        }

        sleep(SETTLE_TIME).await;
        if tracked_files.with_current_metadata() != changed {
            return;
        }

        let path = self.path.clone();
        let sources = Arc::clone(&self.sources);
        let reading = spawn_blocking(move || RuleSet::read(&path, &sources));
        let Ok((set, faults, read_files)) = reading.await else { return };
        // A file has changed while it was being read.
        if read_files.with_current_metadata() != read_files {
            return;
        }

        *tracked_files = read_files;
        self.activate(set, &faults);
    }

    /// Puts newly read rules into use. `set` is `None` if they have errors.
    fn activate(&self, set: Option<RuleSet>, faults: &Faults) {
        let mut current = self.current.write();
        if let Some(set) = set {
            tracing::info!("reloaded the rules from {}", self.path.display());
            for fault in faults.warnings() {
                tracing::warn!("{fault}");
            }

            *current = ActiveRules { set: Arc::new(set), reload_error: None };
            self.reload_count.fetch_add(1, Ordering::SeqCst);
        } else {
            let first = faults.errors().next().map_or_default(ToString::to_string);
            let warning = format!("the changed rules have errors, so the previous ones stay in use: {first}");
            tracing::error!("{warning}");
            current.reload_error = Some(warning);
        }
    }
}
