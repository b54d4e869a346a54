//! The state of an instance for its operators, and the log of their changes.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_actors::control::{ControlHandle, RunState, RunStateReceiver};
use quartermaster_actors::fleet::FleetHandle;
use quartermaster_actors::journal::JournalHandle;
use quartermaster_actors::link::LinkSnapshot;
use quartermaster_actors::rollout::Rollout;
use quartermaster_actors::supervise::{OverseerHandle, SendRefused};
use serde_json::Value;
use tokio::sync::{Mutex, watch};

use super::audit::{Audit, AuditRecord};
use super::change::{ChangeEffect, ChangeReport, Reason, Via};
use super::report::{self, ClusterView, HealthView, ReadyView, StatusReport, fleet_view, run_state_view};
use super::{OperateError, rfc3339};

/// If the supervisor's last heartbeat is older than this, the instance isn't live. It beats every few seconds; the watchdog waits
/// longer before it ends the process.
const SILENT_LIMIT: Duration = Duration::from_secs(30);
/// How long a change waits for the previous one.
const TURN_LIMIT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct About {
    pub instance: String,
    /// May be empty.
    pub site: String,
    /// `off`, `election` or `shared`.
    pub cluster: &'static str,
}

/// What an [`Operator`] is made of.
pub struct OperatorParts {
    pub about: About,
    /// The active configuration without secrets.
    pub config: Value,
    pub control: ControlHandle,
    pub fleet: FleetHandle,
    pub journal: JournalHandle,
    pub rollout: Arc<Rollout>,
    /// Starts a discovery.
    pub start_discovery: Arc<dyn Fn() -> Result<(), SendRefused> + Send + Sync>,
    /// Returns the current state of the broker link.
    pub link: Arc<dyn Fn() -> LinkSnapshot + Send + Sync>,
    pub cluster: Arc<dyn Fn() -> ClusterView + Send + Sync>,
    /// The supervisor, for the state of every actor and its heartbeat.
    pub overseer: OverseerHandle,
    /// Returns current warnings for the operator.
    pub warnings: Arc<dyn Fn() -> Vec<String> + Send + Sync>,
    pub audit: Audit,
    pub started: Instant,
}

/// One instance, as its operators see it. `verbs.rs` defines what they can do with it. Cheap to clone.
#[derive(Clone)]
pub struct Operator(Arc<OperatorState>);

struct OperatorState {
    parts: OperatorParts,
    /// Serializes changes, so that a report only shows the effect of its own change.
    turn: Mutex<()>,
    drain: watch::Sender<bool>,
}

impl fmt::Debug for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Operator").field("about", &self.0.parts.about).finish_non_exhaustive()
    }
}

impl Operator {
    pub fn new(parts: OperatorParts) -> Self {
        Self(Arc::new(OperatorState { parts, turn: Mutex::new(()), drain: watch::Sender::new(false) }))
    }

    pub(super) fn parts(&self) -> &OperatorParts {
        &self.0.parts
    }

    pub fn about(&self) -> &About {
        &self.parts().about
    }

    pub fn run_state(&self) -> RunState {
        self.parts().control.state()
    }

    /// Subscribes to changes of the run state.
    pub fn watch_run_state(&self) -> RunStateReceiver {
        self.parts().control.subscribe()
    }

    /// Live means that the supervisor makes progress.
    pub fn health(&self) -> HealthView {
        let silent = self.parts().overseer.heartbeat().silent_for();
        let mut reasons = Vec::new();
        if silent > SILENT_LIMIT {
            reasons.push(format!("the main supervisor has not responded for {} s", silent.as_secs()));
        }
        HealthView { live: reasons.is_empty(), reasons }
    }

    /// Ready means live, connected to the broker and not draining. An instance can be ready as leader, on standby or paused.
    pub fn ready(&self) -> ReadyView {
        let parts = self.parts();
        report::readiness(&self.health(), &self.run_state(), &(parts.link)().state, (parts.cluster)())
    }

    /// The complete status, taken from published snapshots without waiting for an actor.
    pub fn status(&self) -> StatusReport {
        let OperatorParts { about, fleet, rollout, link, cluster, overseer, warnings, started, .. } =
            self.parts();
        let cluster = cluster();
        StatusReport {
            instance: about.instance.clone(),
            site: about.site.clone(),
            cluster: about.cluster.to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: started.elapsed().as_secs(),
            ready: self.ready(),
            warnings: [warnings(), rollout.warnings()].concat(),
            rollout: rollout.view(),
            run_state: run_state_view(&self.run_state()),
            link: report::link_view(link()),
            election: cluster.election,
            claims: cluster.claims,
            fleet: fleet_view(&fleet.snapshot()),
            actors: overseer.snapshot().children.into_iter().map(report::actor_view).collect(),
        }
    }

    /// Ends [`Operator::drain_requested`].
    pub(super) fn request_drain(&self) {
        self.0.drain.send_replace(true);
    }

    /// Waits until someone requests a drain.
    pub async fn drain_requested(&self) {
        let mut asked = self.0.drain.subscribe();
        // It can't fail, because `self` owns the sender.
        drop(asked.wait_for(|asked| *asked).await);
    }

    /// Waits until all pending audit records have been published, at most for `limit`.
    pub async fn settled(&self, limit: Duration) {
        self.parts().audit.settled(limit).await;
    }

    /// Waits for the previous change, makes this one, and logs and audits the result. A change concerns the whole instance, one
    /// host, or all hosts that fail with one cause.
    pub(super) async fn run_change(
        &self,
        verb: &'static str,
        [host, cause]: [Option<String>; 2],
        reason: &Reason,
        via: Via,
        changing: impl Future<Output = Result<ChangeEffect, OperateError>>,
    ) -> Result<ChangeReport, OperateError> {
        let done = match tokio::time::timeout(TURN_LIMIT, self.0.turn.lock()).await {
            Ok(_turn) => changing.await,
            Err(_) => Err(OperateError::Busy),
        };
        let outcome = match &done {
            Ok(effect) if effect.changed => "done",
            Ok(_) => "nothing_to_do",
            Err(error) => error.code(),
        };
        // An invalid request may contain anything, and changed nothing.
        if !matches!(done, Err(OperateError::BadInput { .. })) {
            self.record(verb, [host.clone(), cause], reason, via, outcome).await;
        }
        let ChangeEffect { changed, retried, reprovision } = done?;
        Ok(ChangeReport {
            instance: self.about().instance.clone(),
            verb: verb.to_owned(),
            host,
            retried,
            reprovision,
            changed,
            run_state: run_state_view(&self.run_state()),
            in_flight: self.parts().fleet.snapshot().counts.provisioning,
        })
    }

    /// Logs and audits a change.
    async fn record(
        &self,
        verb: &'static str,
        [host, cause]: [Option<String>; 2],
        reason: &Reason,
        via: Via,
        outcome: &'static str,
    ) {
        let About { instance, site, .. } = self.about().clone();
        let Reason { who, why } = reason.clone();
        let record = AuditRecord {
            time: rfc3339(crate::clock::now().seconds()),
            id: uuid::Uuid::new_v4().to_string(),
            instance,
            site,
            via: via.as_str(),
            verb,
            host,
            cause,
            who,
            why,
            outcome,
            run_state: run_state_view(&self.run_state()).says,
        };
        tracing::info!(
            component = "control",
            host = record.host,
            cause = record.cause,
            who = record.who,
            why = record.why,
            via = record.via,
            outcome,
            id = record.id,
            "{} requested {verb}: {outcome}; now {}",
            record.who,
            record.run_state
        );
        self.parts().audit.record(&record).await;
    }
}
