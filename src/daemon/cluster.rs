//! Creates the actors with which several instances work as a cluster.
//!
//! With `cluster.mode: election`, one leader provisions all servers. With `shared`, all instances work, and
//! each claims a server in a key-value bucket before it provisions it.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::broker::{BucketSpec, LinkHandle};
use quartermaster_actors::cluster::claim::{ClaimHandle, ClaimSettings};
use quartermaster_actors::cluster::election::{ElectionHandle, ElectorSettings};
use quartermaster_actors::control::{ControlHandle, LeadingUntil};
use quartermaster_actors::discovery::SeenPort;
use quartermaster_actors::host::ClaimPort;
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::scheduler::SchedulerHandle;
use quartermaster_common::supervise::{RestartPolicy, SupervisedChild};

use crate::api::{ClusterView, claims_view, election_view};
use crate::config::ClusterMode;
use crate::config::settings::Config;

/// Each second, an instance may take over up to `in_flight` / `TAKEOVER_DIVISOR` hosts that another instance should
/// have started to provision.
const TAKEOVER_DIVISOR: usize = 4;
/// Timeout for the broker's reply to a claim request.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes part in the same election as Choria Provisioner, and changes the run state when this instance becomes the
/// leader or stops being it. `until` is the deadline of its leadership, which each heartbeat extends.
pub(crate) fn election(
    config: &Config,
    link: &LinkHandle,
    control: &ControlHandle,
    until: LeadingUntil,
    recorder: Recorder,
) -> ElectionHandle {
    let settings = ElectorSettings::like_choria_provisioner(
        &config.identity,
        link.clone(),
        control.clone(),
        until,
        recorder,
    );
    ElectionHandle::new(settings)
}

/// With `cluster.mode: shared`, claims hosts in a key-value bucket and passes the claimed ones to `scheduler`,
/// the actor that queues and provisions them.
pub(crate) fn claims(
    config: &Config,
    link: &LinkHandle,
    control: &ControlHandle,
    scheduler: &SchedulerHandle,
    recorder: Recorder,
) -> Option<ClaimHandle> {
    if config.cluster.mode != ClusterMode::Shared {
        return None;
    }

    let in_flight = config.roster.in_flight;
    Some(ClaimHandle::new(ClaimSettings {
        identity: config.identity.clone(),
        bucket: BucketSpec {
            name: config.cluster.bucket.clone(),
            description: "Servers being provisioned, each claimed by one Quartermaster".to_owned(),
            ttl: config.cluster.ttl,
            // With 0, the number depends on whether the brokers are a cluster.
            replicas: Some(config.cluster.replicas).filter(|count| *count > 0),
        },
        link: link.clone(),
        run_state: control.subscribe(),
        scheduler: scheduler.clone(),
        in_flight,
        help: in_flight.div_ceil(TAKEOVER_DIVISOR),
        // How many hosts of other instances are remembered.
        most: config.roster.queue,
        interval: config.roster.interval,
        limit: CLAIM_TIMEOUT,
        recorder,
    }))
}

/// The actors that only an instance in a cluster has. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct ClusterActors {
    pub election: Option<ElectionHandle>,
    pub claims: Option<ClaimHandle>,
}

impl ClusterActors {
    /// The child specs of its actors.
    pub(super) fn children(&self) -> Vec<Box<dyn SupervisedChild>> {
        let mut children: Vec<Box<dyn SupervisedChild>> = Vec::new();
        if let Some(election) = &self.election {
            children.push(Box::new(election.child(RestartPolicy::standard())));
        }
        if let Some(claims) = &self.claims {
            children.push(Box::new(claims.child(RestartPolicy::standard())));
        }
        children
    }

    /// `None` unless instances share the work.
    pub(crate) fn claim_port(&self) -> Option<Arc<dyn ClaimPort>> {
        let claims = self.claims.clone()?;
        Some(Arc::new(claims))
    }

    /// Where discovered hosts are reported: to the scheduler or, if work is shared, to the claims, which pass on
    /// those to provision.
    pub(crate) fn seen_port(&self, scheduler: &SchedulerHandle) -> Arc<dyn SeenPort> {
        match self.claims.clone() {
            Some(claims) => Arc::new(claims),
            None => Arc::new(scheduler.clone()),
        }
    }

    /// Whether this instance is the first of those that share the work, or shares it with nobody. The first
    /// one does what must only be done once, such as renewing the credentials of running servers.
    pub(crate) fn is_first_member(&self, identity: &str) -> bool {
        let Some(claims) = &self.claims else { return true };
        claims.snapshot().members.first().is_some_and(|first| first == identity)
    }

    /// The cluster as this instance sees it.
    pub(super) fn view(&self) -> ClusterView {
        let missing = self.election.iter().flat_map(ElectionHandle::missing);
        ClusterView {
            election: self.election.as_ref().map(|election| election_view(election.snapshot())),
            claims: self.claims.as_ref().map(|claims| claims_view(claims.snapshot())),
            missing: missing.chain(self.claims.iter().flat_map(ClaimHandle::missing)).collect(),
            problems: Vec::new(),
        }
    }

    /// Releases claims and leadership, so that other instances needn't wait until they expire.
    pub(super) async fn leave(&self, timeout: Duration) {
        if let Some(claims) = &self.claims
            && !claims.leave(timeout).await
        {
            tracing::warn!(
                component = "app",
                "could not notify the other instances that this one is stopping; they take over its servers when \
                 its claims expire"
            );
        }

        let Some(election) = &self.election else { return };
        if !election.hand_over(timeout).await {
            tracing::warn!(
                component = "app",
                "could not hand over leadership; another instance takes over when the leader's lease expires"
            );
        }
    }
}
