//! What the rollout needs of the part that rehearses.
//!
//! A rehearsal needs the cycle's code, which itself depends on the rollout, so the rollout only knows it by
//! this trait.

use futures::future::BoxFuture;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::token::ProvisioningClaims;

use crate::model::{InstanceKeys, KeySet, Rehearsal};
use crate::snapshot::{RouteNote, SealedSnapshot, ServerSnapshot, SnapshotKeys};

/// What decides about the servers of a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decider {
    /// The site's own program. Rehearsals don't run it.
    Helper,
    /// Rules that Quartermaster evaluates itself.
    Rules,
    /// Each decision is a request to somebody else's service.
    RulesOverHttp,
    /// The site's own program, which allows dry runs. The number is how many may run at once.
    HelperWithDryRuns(usize),
}

/// A server to rehearse, with the snapshot from its record.
#[derive(Debug, Clone)]
pub struct RehearsalCase {
    pub host: Identity,
    pub snapshot: Option<SealedSnapshot>,
}

pub trait RehearsalPort: Send + Sync {
    /// The keys that encrypt snapshots.
    fn keys(&self) -> &SnapshotKeys;

    /// The signer, the roots and the provisioning tokens that a cycle would use now.
    fn own_keys(&self) -> BoxFuture<'_, InstanceKeys> {
        Box::pin(async { InstanceKeys::default() })
    }

    /// The keys that a server has according to its snapshot.
    fn keys_in(&self, _: &ServerSnapshot) -> KeySet {
        KeySet::default()
    }

    fn decider(&self) -> Decider;

    /// Notes whether a provisioning.jwt with these claims leads to our brokers, for the snapshot of a server
    /// that has just arrived.
    fn route<'a>(&'a self, claims: &'a ProvisioningClaims) -> BoxFuture<'a, RouteNote>;

    /// Whether the provisioning.jwt of any server leads elsewhere than at its rehearsal.
    fn have_routes_changed(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }

    /// A text that changes with the rules, their table and our login. Earlier rehearsals are then repeated.
    fn edition(&self) -> BoxFuture<'_, String>;

    /// Why the rules in use are not those in the files.
    fn unapplied_rules(&self) -> BoxFuture<'_, Option<String>> {
        Box::pin(async { None })
    }

    /// Gives all later calls of providers new processes.
    fn reload_providers(&self) {}

    /// Whether a check may read facts. If not, they are not loaded for it.
    fn needs_facts(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { true })
    }

    /// Returns one result for each case, in the same order.
    fn rehearse<'a>(&'a self, cases: &'a [RehearsalCase]) -> BoxFuture<'a, Vec<Rehearsal>>;

    /// The same just before the servers are called. It may add checks that are too costly for a whole
    /// fleet, such as a trial certificate for each name.
    fn rehearse_calls<'a>(&'a self, cases: &'a [RehearsalCase]) -> BoxFuture<'a, Vec<Rehearsal>> {
        self.rehearse(cases)
    }
}
