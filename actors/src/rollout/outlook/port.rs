//! What the rollout needs of the part that rehearses.

use futures::future::BoxFuture;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::token::ProvisioningClaims;

use crate::model::{InstanceKeys, KeySet, Rehearsal};
use crate::snapshot::{RouteNote, SealedSnapshot, ServerSnapshot, SnapshotKeys};

/// What decides about the servers of a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Decider {
    Helper,
    Rules,
    /// Each decision is a request to somebody else's service.
    RulesOverHttp,
}

#[derive(Debug, Clone)]
pub struct RehearsalCase {
    pub host: Identity,
    pub snapshot: Option<SealedSnapshot>,
}

pub trait RehearsalPort: Send + Sync {
    fn keys(&self) -> &SnapshotKeys;
    /// The signer, the roots and the provisioning tokens that a cycle would use now.
    fn own_keys(&self) -> BoxFuture<'_, InstanceKeys> {
        Box::pin(async { InstanceKeys::default() })
    }
    /// Those that a server has.
    fn keys_in(&self, _: &ServerSnapshot) -> KeySet {
        KeySet::default()
    }
    fn decider(&self) -> Decider;
    /// For the snapshot of a server that has just arrived with these claims.
    fn route<'a>(&'a self, claims: &'a ProvisioningClaims) -> BoxFuture<'a, RouteNote>;
    /// Whether the provisioning.jwt of any server leads elsewhere than at its rehearsal.
    fn have_routes_changed(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { false })
    }
    /// A text that changes with the rules, their table and our login.
    fn edition(&self) -> BoxFuture<'_, String>;
    /// Returns one result for each case, in the same order.
    fn rehearse<'a>(&'a self, cases: &'a [RehearsalCase]) -> BoxFuture<'a, Vec<Rehearsal>>;
}
