//! The interface through which the tracker runs preflight checks, which predict what reprovisioning a server would
//! do.
//!
//! The module `preflight` implements it, and tests use fakes. Preflight checks reuse the code of provisioning attempts,
//! which itself depends on the tracker, so this trait avoids a circular dependency.

use futures::future::BoxFuture;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::token::ProvisioningClaims;
use serde::{Deserialize, Serialize};

use crate::model::{InstanceKeys, KeySet, PreflightResult, SelectedServers, SelectionError, Selectors};
use crate::snapshot::{RouteNote, SealedSnapshot, ServerSnapshot, SnapshotKeys};

/// What produces the configurations of servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decider {
    /// The deployment's helper, which preflight checks don't run.
    Helper,
    /// Rules that Quartermaster evaluates itself.
    Rules,
    /// Rules that look each server up in an HTTP service.
    RulesOverHttp,
    /// The deployment's helper, which allows dry runs. The number is how many may run at once.
    HelperWithDryRuns(usize),
}

/// The input of one preflight check: a server's name, and the encrypted snapshot of its last provisioning.
#[derive(Debug, Clone)]
pub struct PreflightInput {
    pub host: Identity,
    pub snapshot: Option<SealedSnapshot>,
    /// `None` if it is not known when the server's credentials expire.
    pub term: Option<CredentialTerm>,
}

/// When a server's token or certificate was issued and when it expires, in Unix seconds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct CredentialTerm {
    pub began: i64,
    pub expires: i64,
}

/// A selection of servers by their rows in the inventory, to which servers are added in batches.
pub trait RowSelectionPort: Send + Sync {
    /// Whether the snapshots must have their facts, because the lookup key reads them.
    fn needs_facts(&self) -> bool;

    /// Looks these servers up, and selects those that match.
    fn add<'a>(&'a mut self, inputs: &'a [PreflightInput]) -> BoxFuture<'a, ()>;

    /// Fails if a selected column was in none of the rows.
    fn finish(self: Box<Self>) -> Result<SelectedServers, SelectionError>;
}

/// Runs preflight checks, and gives access to the keys and rules that they use.
pub trait PreflightPort: Send + Sync {
    /// The keys that encrypt snapshots.
    fn keys(&self) -> &SnapshotKeys;

    /// Fingerprints of the signing key, the root CAs and the provisioning tokens that provisioning would use now.
    fn own_keys(&self) -> BoxFuture<'_, InstanceKeys> {
        Box::pin(async { InstanceKeys::default() })
    }

    /// Like `own_keys`, for the signing key, root CAs and provisioning token that a server has, by its snapshot.
    fn keys_in(&self, _: &ServerSnapshot) -> KeySet {
        KeySet::default()
    }

    /// Whether the rules or the helper produce configurations, which determines the cost of a check.
    fn decider(&self) -> Decider;

    /// Probes whether the addresses in a provisioning.jwt with these claims lead to our brokers.
    ///
    /// An attempt stores the result in the server's snapshot. The server has just reached us through these addresses,
    /// so a later preflight check can compare its own probe with one from a time when they worked.
    fn route<'a>(&'a self, claims: &'a ProvisioningClaims) -> BoxFuture<'a, RouteNote>;

    /// Probes the routes again, and returns whether any server's provisioning.jwt leads to a different broker than at
    /// its last preflight check.
    fn recheck_routes(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    /// Reloads changed rules, and returns a string that changes with them, their lookup table, our client identity, or
    /// a network's CA or issuer. All preflight checks are then repeated.
    fn refresh_inputs_version(&self) -> BoxFuture<'_, String>;

    /// Why the rules in use are not those in the files. `None` if they are.
    fn unapplied_rules(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(async { None })
    }

    /// Makes all later provider calls use new processes.
    fn reload_providers(&self) {}

    /// Whether a check may read facts. If not, they are not loaded for it.
    fn needs_facts(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    /// Opens the inventory of the rules, to select servers by the columns that these selectors name.
    fn row_selection<'a>(
        &'a self,
        _: &'a Selectors,
    ) -> BoxFuture<'a, Result<Box<dyn RowSelectionPort + 'a>, SelectionError>> {
        Box::pin(async { Err(SelectionError::NoInventory) })
    }

    /// Runs the preflight checks. Returns one result for each input, in the same order.
    fn run_preflight<'a>(&'a self, inputs: &'a [PreflightInput]) -> BoxFuture<'a, Vec<PreflightResult>>;

    /// Runs the final preflight checks just before the servers are reprovisioned. These may include checks that are
    /// too costly for a whole fleet, such as a trial certificate for each name.
    fn run_final_preflight<'a>(
        &'a self,
        inputs: &'a [PreflightInput],
    ) -> BoxFuture<'a, Vec<PreflightResult>> {
        self.run_preflight(inputs)
    }
}
