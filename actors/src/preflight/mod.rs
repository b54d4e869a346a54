//! Preflight checks: predict what would happen to a running server if it were reprovisioned now.
//!
//! A check repeats the decisions of a provisioning attempt on the server's snapshot. It sends nothing to the
//! server, and runs no provider step. `preflight/forecast` runs the checks for renewal, and `quartermaster diff`
//! for operators (docs/changes.md).
//!
//! `batch` has the sequence of checks. `programs.rs` tests the helper and the providers, and `route.rs` checks
//! whether the server's provisioning.jwt still leads to our brokers. `rows.rs` looks servers up in the inventory for
//! operators' selectors.

mod batch;
pub(crate) mod forecast;
mod keys;
pub(crate) mod programs;
mod route;
mod rows;
pub(crate) mod settings;
mod threads;

use std::sync::Arc;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_providers::provider::reload;

use self::batch::PreflightBatch;
use self::forecast::port::Decider;
use self::route::Routes;
use self::rows::RowSelection;
use crate::admission::NameBinding;
use crate::broker::{LinkHandle, Servers, SrvResolver};
use crate::model::{InstanceKeys, KeySet, PreflightReason, PreflightResult, SelectionError, Selectors};
use crate::rules::needs_inventory_rpc;
use crate::servers::FactReader;
use crate::snapshot::{RouteNote, ServerSnapshot, SnapshotKeys};

pub use self::forecast::departures::ConfirmedDestinations;
pub use self::forecast::port::{CredentialTerm, PreflightInput, PreflightPort, RowSelectionPort};
pub use self::forecast::selection::ROW_LOOKUPS_WITHIN;
pub use self::programs::ExternalPrograms;
pub use self::settings::PreflightSettings;

/// Maximum number of servers that are checked at once, and so of concurrent HTTP lookups.
const AT_ONCE: usize = 8;

/// Why reprovisioning would fail, or why its result is unknown: a reason code, and a message for operators.
type Problem = (PreflightReason, String);

/// Looks up the host key to which a server's name is bound.
pub type BindingLookup = Box<dyn Fn(&Identity) -> NameBinding + Send + Sync>;

/// Runs preflight checks. The tracker uses it through the trait `PreflightPort`.
pub struct PreflightChecker {
    settings: PreflightSettings,
    programs: ExternalPrograms,
    routes: Routes,
}

impl PreflightChecker {
    /// `brokers` are our provisioning brokers, and `link` is our connection to them, which a CLI command doesn't have.
    pub fn new(
        settings: PreflightSettings,
        programs: ExternalPrograms,
        brokers: Servers,
        resolver: Arc<dyn SrvResolver>,
        link: Option<LinkHandle>,
    ) -> Self {
        Self { settings, programs, routes: Routes::new(brokers, resolver, link) }
    }

    /// The reader of current facts, which only asks the servers whose checks may depend on them.
    pub fn fact_reader(self: Arc<Self>) -> FactReader {
        FactReader { are_facts_read: Box::new(move |host| self.reads_facts(host)) }
    }

    /// Whether the preflight check of this server may depend on its facts.
    pub(crate) fn reads_facts(&self, name: &Identity) -> bool {
        decision_reads_facts(&self.settings, &self.programs, name)
            || batch::steps::read_facts(&self.programs.steps)
    }

    /// Checks the servers concurrently with one version of the rules, and returns the results in the same order.
    async fn check_batch(
        &self,
        inputs: &[PreflightInput],
        is_before_reprovision: bool,
    ) -> Vec<PreflightResult> {
        let batch = PreflightBatch::begin(self, is_before_reprovision).await;
        let preflight_results: Vec<_> = inputs.iter().map(|input| batch.run_preflight(input)).collect();
        futures::stream::iter(preflight_results).buffered(AT_ONCE).collect().await
    }
}

/// Whether the rules or the helper may read this server's facts in a check. A helper may read anything, but is only
/// run if it allows dry runs.
fn decision_reads_facts(settings: &PreflightSettings, programs: &ExternalPrograms, name: &Identity) -> bool {
    match &settings.rules {
        Some(rules) => rules.references(name).iter().any(needs_inventory_rpc),
        None => programs.helper.is_some(),
    }
}

impl PreflightPort for PreflightChecker {
    fn keys(&self) -> &SnapshotKeys {
        &self.settings.keys
    }

    fn own_keys(&self) -> BoxFuture<'_, InstanceKeys> {
        Box::pin(self.settings.own_keys())
    }

    fn unapplied_rules(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(async { self.settings.rules.as_ref()?.unapplied().await })
    }

    fn reload_providers(&self) {
        self.programs.all_providers.iter().for_each(reload);
    }

    fn keys_in(&self, snapshot: &ServerSnapshot) -> KeySet {
        self.settings.keys_in(snapshot)
    }

    fn decider(&self) -> Decider {
        match (&self.settings.rules, &self.programs.helper) {
            (None, None) => Decider::Helper,
            (None, Some(helper)) => Decider::HelperWithDryRuns(helper.dry_runs_at_once()),
            (Some(rules), _) if rules.looks_up_over_http() => Decider::RulesOverHttp,
            (Some(_), _) => Decider::Rules,
        }
    }

    fn route<'a>(&'a self, claims: &'a ProvisioningClaims) -> BoxFuture<'a, RouteNote> {
        Box::pin(self.routes.note(claims))
    }

    fn recheck_routes(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.routes.recheck_watched())
    }

    fn refresh_inputs_version(&self) -> BoxFuture<'_, String> {
        Box::pin(async {
            let reload_count = match &self.settings.rules {
                Some(rules) => rules.reload_count().await,
                None => 0,
            };

            let networks = self.settings.network.monitored();
            let identities: Vec<_> =
                networks.map(|network| (network.client_identity(), network.current().trust)).collect();
            format!("{reload_count} {identities:?}")
        })
    }

    fn needs_facts(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let decides_by_facts = match &self.settings.rules {
                Some(rules) => rules.pin().await.reads_facts,
                None => self.programs.helper.is_some(),
            };
            // A renewal runs every step without `once`, and such a step may read facts.
            decides_by_facts || self.programs.steps.iter().any(|step| !step.once)
        })
    }

    fn row_selection<'a>(
        &'a self,
        selectors: &'a Selectors,
    ) -> BoxFuture<'a, Result<Box<dyn RowSelectionPort + 'a>, SelectionError>> {
        Box::pin(async move {
            let selection: Box<dyn RowSelectionPort> =
                Box::new(RowSelection::begin(&self.settings, selectors).await?);
            Ok(selection)
        })
    }

    fn run_preflight<'a>(&'a self, inputs: &'a [PreflightInput]) -> BoxFuture<'a, Vec<PreflightResult>> {
        Box::pin(self.check_batch(inputs, false))
    }

    fn run_final_preflight<'a>(
        &'a self,
        inputs: &'a [PreflightInput],
    ) -> BoxFuture<'a, Vec<PreflightResult>> {
        Box::pin(self.check_batch(inputs, true))
    }
}
