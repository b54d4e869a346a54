//! The host provisioner: an actor that runs one provisioning attempt (an `Attempt`) for one server.
//!
//! The scheduler starts one for each server in provisioning mode, receives its reports, and can stop or replace it. An
//! attempt writes its intent to the journal before it changes a server. Once `configure` may have been sent, this
//! attempt or the next one restarts the server.
//!
//! Start with `provision.rs`, which has the sequence of steps. `attempt.rs` has what all steps share. `resume.rs`
//! finishes interrupted attempts, `rollback_gate.rs` leads to renewal rollback, and `provider_steps.rs` changes other
//! systems.

mod admission;
mod attempt;
mod canary_slot;
mod commitment;
mod config_checks;
mod configuration;
mod credentials;
mod diff;
mod duplicate;
mod helper_run;
mod late_attestation;
mod name_conflict;
mod once;
pub(crate) mod ports;
mod progress;
pub(crate) mod provider_steps;
mod provision;
pub(crate) mod reply_check;
mod requests;
mod rescue;
mod resume;
mod rollback;
mod rollback_deadline;
mod rollback_gate;
mod rollback_trigger;
mod server_data;
mod settings;
mod snapshot;
mod step_port;
pub(crate) mod step_roots;
mod step_state;
#[cfg(test)]
mod tests;
mod token;
mod upgrade;

pub use self::ports::{ClaimEnd, ClaimedHost};
pub use self::provider_steps::with_row_values_interpreted;
pub use self::reply_check::key_problem;
pub use self::step_roots::{helper_variable, root_types, variables_of_row};
pub(crate) use commitment::Material;
pub use commitment::{Commitment, Resume};
pub use configuration::{
    HelperWish, ProvisionerParts, ServerSoftware, configure_request, restart_request, update_request,
};
#[cfg(any(test, feature = "testing"))]
pub(crate) use ports::HelperAnswer;
pub(crate) use ports::HelperPort;
pub use ports::{CertificateError, ClaimPort, HelperFailure, LinkPort, VaultPort};
pub use progress::AttemptProgress;
pub use reply_check::ReplyCheck;
pub(crate) use reply_check::ReplyRecipient;
pub use settings::{AttemptSettings, FeatureKeys, SiteSteps};

use std::sync::Arc;

use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, Handler, Recipient, WrapFuture};
use quartermaster_common::supervise::ExitNotice;
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::helper::HelperReply;
use quartermaster_providers::steps::{StepLog, StepPort};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, Span};

use self::attempt::Attempt;
use crate::control::RunStateReceiver;
use crate::journal::JournalHandle;
use crate::metrics::Recorder;
use crate::model::AttemptOutcome;
use crate::servers::ServerTracker;

pub use quartermaster_proto::helper::Features;

/// The settings of all attempts, and everything they use.
#[derive(Clone)]
pub struct AttemptContext {
    pub settings: Arc<AttemptSettings>,
    pub link: Arc<dyn LinkPort>,
    /// The rules or the helper, which produce a server's configuration.
    pub helper: Arc<dyn HelperPort>,
    pub vault: Arc<dyn VaultPort>,
    pub journal: JournalHandle,
    /// Locks a server against other instances. `None` if only one instance works at a time.
    pub claims: Option<Arc<dyn ClaimPort>>,
    /// Runs provider steps, which change other systems such as DNS; `None` if none are configured.
    pub steps: Option<Arc<dyn StepPort>>,
    /// Grants the canary slot for each `configure`, and monitors the server afterwards.
    pub tracker: Arc<ServerTracker>,
    /// Whether this instance is paused, and until when it is the leader.
    pub run_state: RunStateReceiver,
    /// Updates the metrics, and writes the log messages that belong to them.
    pub recorder: Recorder,
    /// The wall clock, in Unix milliseconds.
    pub wall_ms: fn() -> i64,
}

/// An attempt to run.
pub struct AttemptStart {
    pub identity: Identity,
    /// The attempt's number in the roster, which is this instance's list of servers in provisioning mode.
    pub number: u64,
    pub context: AttemptContext,
    /// The helper's response from the previous attempt, to use instead of a new run; see `AttemptEnd::reply`.
    pub reply: Option<Arc<HelperReply>>,
    /// Whether the server may be configured already, and what an interrupted earlier attempt left to finish.
    pub commitment: Commitment,
    /// Where the attempt publishes its progress.
    pub progress: AttemptProgress,
    /// The log of the provider steps for this server.
    pub steps: StepLog,
    /// Receives the reports of the attempt.
    pub owner: Recipient<AttemptReport>,
    /// The tracing span for all log messages of this attempt.
    pub span: Span,
}

/// Runs one attempt.
pub struct HostProvisioner {
    /// `None` once the actor has started.
    attempt: Option<(Attempt, Span)>,
    stop: CancellationToken,
    _notice: ExitNotice,
}

impl HostProvisioner {
    /// `notice` tells the owner when the actor ends, including by a panic.
    pub fn new(start: AttemptStart, notice: ExitNotice) -> Self {
        let stop = CancellationToken::new();
        let span = start.span.clone();
        let attempt = Attempt::new(start, stop.clone());

        Self { attempt: Some((attempt, span)), stop, _notice: notice }
    }
}

impl Actor for HostProvisioner {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        let Some((attempt, span)) = self.attempt.take() else { return };
        ctx.spawn(attempt.run().instrument(span).into_actor(self).map(|(), _, ctx| ctx.stop()));
    }
}

impl Handler<StopAttempt> for HostProvisioner {
    type Result = ();

    fn handle(&mut self, _: StopAttempt, _: &mut Self::Context) {
        self.stop.cancel();
    }
}

quartermaster_common::supervised!(HostProvisioner);

/// A report of an attempt to its owner.
#[derive(Debug, actix::Message)]
#[rtype(result = "()")]
pub struct AttemptReport {
    /// The attempt's number in the roster.
    pub attempt_id: u64,
    pub event: AttemptEvent,
}

#[derive(Debug)]
pub enum AttemptEvent {
    /// The server is slow to answer its first request, or its host key attestation is awaited.
    ///
    /// The owner may give the attempt's lane to another server, so that vanished servers don't delay the others.
    Silent,
    /// The server has answered for the first time, or the wait for its attestation is over.
    Answered,
    /// Admission allows the machine to use the name that it claims, so the owner stops showing it as pending.
    Admitted,
    Ended(AttemptEnd),
}

/// The end of an attempt, and what the next one needs to know.
#[derive(Debug)]
pub struct AttemptEnd {
    pub outcome: AttemptOutcome,
    /// True if the next attempt has to finish something: the last request changes the server and got no reply, or the
    /// server has not confirmed its restart.
    pub unfinished: bool,
    /// The helper's response, for the next attempt to reuse.
    ///
    /// Only set if another provisioner held Choria's provisioning lock on the server, and the response depends on no
    /// key or certificate request, which each attempt creates anew.
    pub reply: Option<Arc<HelperReply>>,
}

/// Asks an attempt to end at its next safe point.
#[derive(Debug, actix::Message)]
#[rtype(result = "()")]
pub struct StopAttempt;
