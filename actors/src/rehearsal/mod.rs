//! Works out what would happen to a server if it were called back now. See docs/diff.md.
//!
//! A rehearsal repeats the decisions of a cycle from the server's snapshot. It sends nothing to the server, and runs no
//! helper and no step. `batch.rs` has the sequence, and `route.rs` the way from a provisioning.jwt to our brokers.

mod batch;
mod keys;
mod route;

use std::sync::Arc;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::token::ProvisioningClaims;

use self::batch::RehearsalBatch;
use self::route::Routes;
use crate::admission::{AdmissionSettings, NameBinding};
use crate::host::CycleSettings;
use crate::link::{Servers, SystemResolver};
use crate::model::{InstanceKeys, KeySet, Rehearsal, RehearsalReason};
use crate::rollout::{Decider, RehearsalCase, RehearsalPort};
use crate::rules::Rules;
use crate::snapshot::{RouteNote, ServerSnapshot, SnapshotKeys};
use crate::vault::{KnownNetwork, VaultHandle};

/// Maximum number of servers that are rehearsed at once, and so of look-ups over HTTP.
const AT_ONCE: usize = 8;

/// Why a call would fail or what is unknown, and the same in words.
type Finding = (RehearsalReason, String);

/// Returns what is known of a name.
pub type BindingLookup = Box<dyn Fn(&Identity) -> NameBinding + Send + Sync>;

/// What the cycles of a site decide with.
pub struct RehearsalSite {
    pub cycle: Arc<CycleSettings>,
    /// `None` with a helper.
    pub rules: Option<Arc<Rules>>,
    pub admission: Option<(AdmissionSettings, BindingLookup)>,
    pub network: Arc<KnownNetwork>,
    pub vault: VaultHandle,
    pub keys: SnapshotKeys,
    /// It has the login `fleet`. Otherwise no server is called, and only the decision is rehearsed.
    pub calls_back: bool,
}

pub struct Rehearser {
    site: RehearsalSite,
    routes: Routes,
}

impl Rehearser {
    /// `brokers` are those where the site listens for servers in provisioning mode.
    pub fn new(site: RehearsalSite, brokers: Servers, resolver: SystemResolver) -> Self {
        Self { site, routes: Routes::new(brokers, Arc::new(resolver)) }
    }
}

impl RehearsalPort for Rehearser {
    fn keys(&self) -> &SnapshotKeys {
        &self.site.keys
    }

    fn own_keys(&self) -> BoxFuture<'_, InstanceKeys> {
        Box::pin(self.site.own_keys())
    }

    fn keys_in(&self, snapshot: &ServerSnapshot) -> KeySet {
        self.site.keys_in(snapshot)
    }

    fn decider(&self) -> Decider {
        match &self.site.rules {
            None => Decider::Helper,
            Some(rules) if rules.looks_up_over_http() => Decider::RulesOverHttp,
            Some(_) => Decider::Rules,
        }
    }

    fn route<'a>(&'a self, claims: &'a ProvisioningClaims) -> BoxFuture<'a, RouteNote> {
        Box::pin(self.routes.note(claims))
    }

    fn have_routes_changed(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.routes.have_changed())
    }

    fn edition(&self) -> BoxFuture<'_, String> {
        Box::pin(async {
            let readings = match &self.site.rules {
                Some(rules) => rules.readings().await,
                None => 0,
            };
            let network = &self.site.network;
            format!("{readings} {} {:?}", network.caller(), network.current().trust)
        })
    }

    fn rehearse<'a>(&'a self, cases: &'a [RehearsalCase]) -> BoxFuture<'a, Vec<Rehearsal>> {
        Box::pin(async move {
            let batch = RehearsalBatch::begin(self).await;
            let rehearsals: Vec<_> = cases.iter().map(|case| batch.rehearse(case)).collect();
            futures::stream::iter(rehearsals).buffered(AT_ONCE).collect().await
        })
    }
}
