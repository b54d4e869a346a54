//! Preflight checks: predict what would happen to a running server if it were reprovisioned now.
//!
//! A check repeats the decisions of a provisioning attempt on the server's *snapshot*, the encrypted copy of what it
//! reported and was sent last time. It sends nothing to the server, and runs no provider step. `preflight/forecast`
//! runs the checks for renewal, and `quartermaster diff` for operators (docs/diff.md).
//!
//! `batch` has the sequence of checks. `programs.rs` tests the helper and the providers, and `route.rs` checks
//! whether the server's provisioning.jwt still leads to our brokers.

mod batch;
pub(crate) mod forecast;
mod keys;
pub(crate) mod programs;
mod route;
pub(crate) mod site;

use std::sync::Arc;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_providers::provider::reload;

use self::batch::PreflightBatch;
use self::forecast::port::Decider;
use self::route::Routes;
use crate::admission::NameBinding;
use crate::broker::{LinkHandle, Servers, SrvResolver};
use crate::model::{InstanceKeys, KeySet, PreflightReason, PreflightResult};
use crate::rules::needs_inventory_rpc;
use crate::servers::FactReader;
use crate::snapshot::{RouteNote, ServerSnapshot, SnapshotKeys};

pub use self::forecast::port::{PreflightInput, PreflightPort};
pub use self::programs::ExternalPrograms;
pub use self::site::PreflightSettings;

/// Maximum number of servers that are checked at once, and so of concurrent HTTP lookups.
const AT_ONCE: usize = 8;

/// Why reprovisioning would fail, or why its result is unknown: a reason code, and a message for operators.
type Problem = (PreflightReason, String);

/// Looks up the host key to which a server's name is bound.
pub type BindingLookup = Box<dyn Fn(&Identity) -> NameBinding + Send + Sync>;

/// Runs preflight checks. The tracker uses it through the trait `PreflightPort`.
pub struct PreflightChecker {
    /// The settings, rules and keys that checks share with real attempts. `site.rules` is `None` if a helper is used.
    site: site::PreflightSettings,
    /// The helper, the providers and their steps. `programs.helper` is `None` unless the helper allows dry runs.
    programs: ExternalPrograms,
    routes: Routes,
}

impl PreflightChecker {
    /// `brokers` are our provisioning brokers, and `link` is our connection to them, which a CLI command doesn't have.
    pub fn new(
        site: site::PreflightSettings,
        programs: ExternalPrograms,
        brokers: Servers,
        resolver: Arc<dyn SrvResolver>,
        link: Option<LinkHandle>,
    ) -> Self {
        Self { site, programs, routes: Routes::new(brokers, resolver, link) }
    }

    /// The reader of current facts, which only asks the servers whose checks may depend on them.
    pub fn fact_reader(self: Arc<Self>) -> FactReader {
        FactReader { are_facts_read: Box::new(move |host| self.reads_facts(host)) }
    }

    /// Whether the preflight check of this server may depend on its facts. `needs_facts` answers that for all servers
    /// at once.
    pub(crate) fn reads_facts(&self, name: &Identity) -> bool {
        decision_reads_facts(&self.site, &self.programs, name)
            || batch::steps::read_facts(&self.programs.steps)
    }

    /// Checks the servers concurrently with one version of the rules, and returns the results in the same order.
    async fn check_batch(
        &self,
        cases: &[PreflightInput],
        is_before_reprovision: bool,
    ) -> Vec<PreflightResult> {
        let batch = PreflightBatch::begin(self, is_before_reprovision).await;
        let preflight_results: Vec<_> = cases.iter().map(|case| batch.run_preflight(case)).collect();
        futures::stream::iter(preflight_results).buffered(AT_ONCE).collect().await
    }
}

/// Whether the rules or the helper may read this server's facts in a check. A helper may read anything, but is only
/// run if it allows dry runs.
fn decision_reads_facts(
    site: &site::PreflightSettings,
    programs: &ExternalPrograms,
    name: &Identity,
) -> bool {
    match &site.rules {
        Some(rules) => rules.references(name).iter().any(needs_inventory_rpc),
        None => programs.helper.is_some(),
    }
}

impl PreflightPort for PreflightChecker {
    /// The keys that encrypt snapshots. They are unrelated to those of `own_keys` and `keys_in`.
    fn keys(&self) -> &SnapshotKeys {
        &self.site.keys
    }

    /// Fingerprints of the signing key, the root CAs and the provisioning tokens that provisioning would use now.
    fn own_keys(&self) -> BoxFuture<'_, InstanceKeys> {
        Box::pin(self.site.own_keys())
    }

    /// Why the rules in use are not those in the files.
    fn unapplied_rules(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(async { self.site.rules.as_ref()?.unapplied().await })
    }

    fn reload_providers(&self) {
        self.programs.all_providers.iter().for_each(reload);
    }

    /// Like `own_keys`, but the keys that a server has according to its snapshot.
    fn keys_in(&self, snapshot: &ServerSnapshot) -> KeySet {
        self.site.keys_in(snapshot)
    }

    /// What produces configurations, which determines the cost of a check. Checks never run a plain `Helper`.
    fn decider(&self) -> Decider {
        match (&self.site.rules, &self.programs.helper) {
            (None, None) => Decider::Helper,
            (None, Some(helper)) => Decider::HelperWithDryRuns(helper.dry_runs_at_once()),
            (Some(rules), _) if rules.looks_up_over_http() => Decider::RulesOverHttp,
            (Some(_), _) => Decider::Rules,
        }
    }

    /// Probes whether the brokers in these claims are ours, for the snapshot of a server that has just arrived.
    fn route<'a>(&'a self, claims: &'a ProvisioningClaims) -> BoxFuture<'a, RouteNote> {
        Box::pin(self.routes.note(claims))
    }

    fn have_routes_changed(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.routes.have_changed())
    }

    /// A string that changes with the rules, their lookup table, our caller ID, or a network's CA or issuer. Earlier
    /// preflight results are then stale.
    fn edition(&self) -> BoxFuture<'_, String> {
        Box::pin(async {
            let reload_count = match &self.site.rules {
                Some(rules) => rules.reload_count().await,
                None => 0,
            };

            let networks = self.site.network.monitored();
            // For each network: our client identity there, and the CA or issuer that it trusts.
            let identities: Vec<_> =
                networks.map(|network| (network.client_identity(), network.current().trust)).collect();
            format!("{reload_count} {identities:?}")
        })
    }

    /// Whether the check of any server may read facts. If not, the stored facts are not loaded for checks.
    fn needs_facts(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let decides_by_facts = match &self.site.rules {
                Some(rules) => rules.pin().await.reads_facts,
                None => self.programs.helper.is_some(),
            };
            // A renewal runs every step without `once`, and such a step may read facts.
            decides_by_facts || self.programs.steps.iter().any(|step| !step.once)
        })
    }

    fn run_preflight<'a>(&'a self, cases: &'a [PreflightInput]) -> BoxFuture<'a, Vec<PreflightResult>> {
        Box::pin(self.check_batch(cases, false))
    }

    /// The final checks just before the servers are reprovisioned. They add what is too costly for a whole fleet, such
    /// as a trial certificate for each name.
    fn run_final_preflight<'a>(&'a self, cases: &'a [PreflightInput]) -> BoxFuture<'a, Vec<PreflightResult>> {
        Box::pin(self.check_batch(cases, true))
    }
}
