//! One provisioning attempt: its state, how it ends, and the retry loop that all requests to the server share.
//!
//! The actor `HostProvisioner` runs it, and `provision.rs` has the steps. An attempt can stop after any step until it
//! is *committed*, which it is once `configure` may have been sent. After that, a pause no longer stops it, but a
//! loss of *authority* does: this instance's leadership has expired, or its claim, which locks the server against
//! other instances.
//!
//! Before a request that changes the server, the intent is written to the journal. Authority is checked after that
//! write, because the disk may be slow.

use std::sync::Arc;
use std::time::Duration;

use actix::Recipient;
use quartermaster_common::backoff::Backoff;
use quartermaster_common::text::chain;
use quartermaster_common::threads::spawn;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::agents::{ActionOutput, decode_output};
use quartermaster_proto::choria::identity::Identity;
use quartermaster_proto::choria::rpc::{self, RpcError};
use quartermaster_proto::helper::HelperReply;
use rand::RngExt as _;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, info_span};
use zeroize::Zeroizing;

use super::ports::{ClaimEnd, ClaimedHost};
use super::progress::AttemptProgress;
use super::resume::ResumeState;
use super::rollback_deadline::OutageClock;
use super::rollback_gate::RollbackGate;
use super::server_data::ServerData;
use super::step_state::StepState;
use super::{AttemptContext, AttemptEnd, AttemptEvent, AttemptReport, AttemptStart, Features, Resume};
use crate::broker::{AgentCall, ConflictFlag, LinkError};
use crate::journal::Intent;
use crate::model::{AttemptError, AttemptOutcome, CallFailure, RemoteAction, Step, WRONG_TOKEN};

/// How long to wait for the first answer before the roster lets another attempt start in this one's place.
const FIRST_REPLY_WITHIN: Duration = Duration::from_secs(2);
/// How often an attempt that waits checks that it still has its claim.
const CHECK_CLAIM_EVERY: Duration = Duration::from_secs(1);
const MAX_REASON_CHARS: usize = 300;
/// How often delayed requests may replace the server's key before the attempt fails.
const MAX_REPLACED_KEYS: u32 = 3;
/// Error message of a server that is not in provisioning mode.
const NOT_PROVISIONING: &str = "not in provisioning mode";

/// The state of one server's attempt.
pub(super) struct Attempt {
    pub(super) identity: Identity,
    /// The attempt's number in the roster.
    pub(super) number: u64,
    pub(super) context: AttemptContext,
    pub(super) progress: AttemptProgress,
    scheduler: Recipient<AttemptReport>,
    /// Canceled to end the attempt at its next safe point.
    pub(super) stop: CancellationToken,
    /// Raised when one request gets two different replies, as from two machines with this name.
    pub(super) conflict: ConflictFlag,
    /// `None` until the server is claimed, and always if only one instance works at a time.
    pub(super) claim: Option<Arc<dyn ClaimedHost>>,
    /// 32 random hexadecimal digits that the server signs with its key.
    pub(super) nonce: String,

    pub(super) server: ServerData,
    /// The response of the rules or the helper. `None` until they have run.
    pub(super) reply: Option<Arc<HelperReply>>,
    pub(super) resume: ResumeState,
    pub(super) steps: StepState,
    pub(super) rollback_gate: RollbackGate,
    pub(super) clock: OutageClock,
    /// Reports the server as silent unless it answers soon. `None` once it has answered.
    first_reply_timer: Option<AbortHandle>,
}

/// One failed try of a request.
struct FailedTry {
    /// Our description of any kind of failure, for the operator.
    reason: String,
    /// The message with which the server has refused.
    refusal: Option<String>,
    can_retry: bool,
    kind: CallFailure,
    /// The request may have reached the server.
    may_have_arrived: bool,
}

impl From<LinkError> for FailedTry {
    fn from(error: LinkError) -> Self {
        let (kind, may_have_arrived) = match error {
            LinkError::TimedOut { .. } => (CallFailure::NoReply, true),
            LinkError::Malformed { .. } => (CallFailure::InvalidReply, true),
            LinkError::ConnectionLost | LinkError::Down => (CallFailure::Disconnected, true),
            LinkError::NotConnected { .. } => (CallFailure::Disconnected, false),
            LinkError::TooLarge { .. } => (CallFailure::TooLarge, false),
            LinkError::Sign { .. } | LinkError::QueueFull => (CallFailure::Other, false),
        };
        Self { reason: chain(&error), refusal: None, can_retry: error.can_retry(), kind, may_have_arrived }
    }
}

/// Why an attempt does not continue.
#[derive(Debug)]
pub(super) enum AttemptStop {
    End(AttemptOutcome),
    Failed(AttemptError),
    /// A delayed request replaced the server's key. Everything that depends on the key must be repeated.
    KeyReplaced,
    /// Another instance may have claimed the server. Nothing may be undone either.
    ClaimLost,
    /// The roster has started another attempt for the server.
    Replaced,
}

impl From<AttemptOutcome> for AttemptStop {
    fn from(outcome: AttemptOutcome) -> Self {
        Self::End(outcome)
    }
}

impl From<AttemptError> for AttemptStop {
    fn from(error: AttemptError) -> Self {
        Self::Failed(error)
    }
}

impl Attempt {
    pub(super) fn new(start: AttemptStart, stop: CancellationToken) -> Self {
        let AttemptStart { identity, number, context, reply, commitment, progress, steps, owner, span } =
            start;
        // From now on, an earlier attempt that is still running can't write to the ledger.
        steps.set_owner(number);
        // If its configuration has renamed the server, it returns under the new name, and its record moves there.
        context.tracker.store.note_arrival(&identity);

        Self {
            steps: StepState::new(steps),
            resume: ResumeState::new(commitment),
            rollback_gate: RollbackGate::default(),
            conflict: ConflictFlag::for_attempt(span),
            nonce: hex::encode(rand::rng().random::<[u8; 16]>()),
            clock: OutageClock::start(),
            identity,
            number,
            context,
            reply,
            progress,
            scheduler: owner,
            stop,
            claim: None,
            server: ServerData::default(),
            first_reply_timer: None,
        }
    }

    /// Runs the attempt and reports its end, unless the roster has replaced it.
    pub(super) async fn run(mut self) {
        if let Some(claims) = self.context.claims.clone() {
            // For a resumed attempt or a renewal, a claim from before a restart of this instance is taken over at
            // once.
            let is_resumed = self.resume.commitment().resume().is_some() || self.is_in_renewal();
            let claim = claims.take(self.identity.clone(), is_resumed, self.resume.commitment().clone());
            match self.unless_stopped(claim).await {
                Ok(Some(claim)) => self.claim = Some(claim),
                // Don't undo anything: another instance may be working on the server.
                Ok(None) => return self.finish(AttemptOutcome::Elsewhere),
                Err(_) => return self.finish(AttemptOutcome::Interrupted),
            }
        }

        let outcome = match self.provision_with_current_key().await {
            Ok(outcome) | Err(AttemptStop::End(outcome)) => outcome,
            Err(AttemptStop::Failed(error)) => AttemptOutcome::Failed(error),
            // The attempt could not start over with a new key.
            Err(AttemptStop::KeyReplaced) => AttemptOutcome::Failed(AttemptError::KeyReplaced),
            Err(AttemptStop::ClaimLost) => {
                tracing::info!(host = %self.identity, "abandoning this provisioning attempt, because another \
                    instance may have claimed the server");
                return self.finish(AttemptOutcome::Interrupted);
            }
            Err(AttemptStop::Replaced) => {
                tracing::debug!(host = %self.identity, "abandoning this provisioning attempt, because a newer one \
                    has replaced it");
                return;
            }
        };

        let Some(outcome) = self.undo_unless_done(outcome).await else { return };
        self.finish(outcome);
    }

    /// Ends the attempt: tells `servers` if the server may have been configured, releases the claim, and reports the
    /// outcome to the `Scheduler`.
    fn finish(self, outcome: AttemptOutcome) {
        if let Some(timer) = &self.first_reply_timer {
            timer.abort();
        }
        if let AttemptOutcome::ShutDown { message } = &outcome {
            self.context.recorder.shutdown_requested(self.identity.as_str(), message);
        }
        if self.resume.is_unfinished() {
            // The request may have worked without a reply, so begin to look for the running server.
            let fleet_scan = &self.context.tracker.fleet_scan;
            match outcome.error() {
                Some(
                    AttemptError::Call { step: Step::Configure, kind: CallFailure::NoReply, .. }
                    | AttemptError::ProviderStep { .. }
                    | AttemptError::ProviderStepUnknown { .. },
                ) => {
                    // No restart was sent. If the server stays away, the configuration is not blamed.
                    fleet_scan.configure_unanswered(&self.identity);
                }
                _ => fleet_scan.expect_restart(&self.identity),
            }
        }

        // The next attempt continues this one instead of starting over, with two special cases:
        // - If the server is configured and the provider steps after that may not be done, those steps must be finished
        //   even without the claim.
        // - Otherwise, an expired claim leaves nothing to continue, because another instance may have started over.
        let is_cut_short = matches!(outcome, AttemptOutcome::Elsewhere | AttemptOutcome::Interrupted);
        let unfinished = if self.has_unfinished_steps() {
            self.resume.is_unfinished() || is_cut_short
        } else {
            self.resume.is_unfinished() && !self.has_claim_expired()
        };
        if let Some(claim) = self.claim {
            claim.end(claim_end(&outcome));
        }

        // If another provisioner held the server's lock (`Busy`), the next attempt reuses the decision. It can't if
        // that depends on a key or certificate request, because the next attempt creates new ones.
        let Features { pki, ed25519, .. } = *self.context.settings.features;
        let is_reusable = outcome == AttemptOutcome::Busy && !pki && !ed25519;
        let reply = if is_reusable { self.reply } else { None };

        let end = AttemptEnd { outcome, unfinished, reply };
        self.scheduler.do_send(AttemptReport { attempt_id: self.number, event: AttemptEvent::Ended(end) });
    }

    fn start_first_reply_timer(&mut self) {
        let scheduler = self.scheduler.clone();
        let attempt_id = self.number;

        let timer = spawn(async move {
            sleep(FIRST_REPLY_WITHIN).await;
            scheduler.do_send(AttemptReport { attempt_id, event: AttemptEvent::Silent });
        });
        self.first_reply_timer = Some(timer.abort_handle());
    }

    /// Provisions the server. Starts over if a delayed request replaces its key, or if several machines
    /// answer and one of them can be singled out.
    async fn provision_with_current_key(&mut self) -> Result<AttemptOutcome, AttemptStop> {
        self.start_first_reply_timer();

        let mut resume = self.resume.commitment().resume();
        let mut replaced_keys = 0;
        loop {
            self.clock.reset_wait_time();
            match self.resume_or_provision(resume.take()).await {
                // Start over within this attempt, unless provider steps may have used the old key. In that case, this
                // attempt ends and undoes them, and the next one starts over.
                Err(AttemptStop::KeyReplaced)
                    if !self.steps.may_need_undo() && replaced_keys < MAX_REPLACED_KEYS =>
                {
                    replaced_keys += 1;
                    self.server.key = None;
                    self.reply = None;
                }
                result => {
                    if let Err(stop) = &result
                        && self.resolve_name_conflict(stop).await
                    {
                        continue;
                    }

                    // Keep what the server has reported for `helper test`, even if the attempt has failed.
                    self.remember_helper_input();
                    self.add_facts_to_details(matches!(result, Ok(AttemptOutcome::Provisioned)));
                    return result;
                }
            }
        }
    }

    pub(super) fn report(&self, event: AttemptEvent) {
        self.scheduler.do_send(AttemptReport { attempt_id: self.number, event });
    }

    /// Whether we have reprovisioned the server, which is therefore out of service. A pause then doesn't stop the
    /// attempt.
    pub(super) fn is_in_renewal(&self) -> bool {
        self.context.tracker.store.renewal_status(&self.identity).is_some()
    }

    pub(super) fn is_committed(&self) -> bool {
        self.resume.commitment().is_committed()
    }

    /// True if this instance must not even finish what it started, because another one may be working on the
    /// server.
    pub(super) fn has_lost_authority(&self) -> bool {
        self.context.run_state.borrow().has_lapsed() || self.has_claim_expired()
    }

    pub(super) fn has_claim_expired(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.has_expired())
    }

    /// Completes soon after the claim has expired, and never if the attempt needs none.
    async fn wait_for_claim_expiry(&self) {
        let Some(claim) = &self.claim else { return std::future::pending().await };
        while !claim.has_expired() {
            sleep(CHECK_CLAIM_EVERY).await;
        }
    }

    fn check_authority(&self) -> Result<(), AttemptStop> {
        if !self.has_lost_authority() {
            return Ok(());
        }

        if self.is_committed() {
            Err(AttemptError::AuthorityLost.into())
        } else {
            Err(AttemptOutcome::Interrupted.into())
        }
    }

    /// Whether an attempt that is not committed has to end: it was told to stop, the instance is paused, or the claim
    /// is no longer valid.
    ///
    /// For a reprovisioned server, a pause doesn't count, but the loss of leadership does.
    fn must_stop(&self) -> bool {
        let is_in_renewal = self.is_in_renewal();
        let holds_claim = self.claim.as_ref().is_none_or(|claim| claim.holds());
        self.stop.is_cancelled()
            || self.context.run_state.borrow().stops_attempt(is_in_renewal)
            || !holds_claim
    }

    /// Starts a step, if the attempt may continue.
    pub(super) fn enter(&mut self, step: Step) -> Result<(), AttemptStop> {
        self.resume.note_step(step);
        self.enter_try(step, 1, None)
    }

    /// `try_number` counts from 1.
    fn enter_try(
        &self,
        step: Step,
        try_number: u32,
        previous_error: Option<&str>,
    ) -> Result<(), AttemptStop> {
        self.check_authority()?;

        if !self.is_committed() {
            if self.conflict.is_raised() {
                return Err(AttemptError::Conflict.into());
            }
            if self.must_stop() {
                return Err(AttemptOutcome::Interrupted.into());
            }
        }
        // The next attempt may have started over, and the server's token must be for its latest key. Only a server
        // that is configured already is still finished.
        if self.resume.commitment().is_revoked() && !matches!(step, Step::After | Step::Restart) {
            return Err(AttemptStop::Replaced);
        }
        if self.is_key_replaced() {
            return Err(AttemptStop::KeyReplaced);
        }

        self.progress.note(step, try_number, previous_error, Instant::now().into_std());
        Ok(())
    }

    /// Waits for work that does not change the server, or until the attempt is stopped or has lost its claim.
    pub(super) async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, AttemptStop> {
        if self.is_committed() {
            return Ok(work.await);
        }

        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(AttemptOutcome::Interrupted.into()),
            // Another instance may have the server by now.
            () = self.wait_for_claim_expiry() => Err(AttemptOutcome::Interrupted.into()),
            result = work => Ok(result),
        }
    }

    /// Sends a request until the server gives a valid reply or all tries have failed. The next attempt continues from
    /// `resume_from` if this one is interrupted after the request was sent.
    pub(super) async fn call<T: ActionOutput>(
        &mut self,
        action: RemoteAction,
        input: &Zeroizing<String>,
        resume_from: Option<Resume>,
    ) -> Result<T, AttemptStop> {
        let RemoteAction { step, tries, .. } = action;
        self.resume.note_step(step);

        let mut last_error: Option<String> = None;
        let mut number = 0;
        let mut was_sent = false;

        loop {
            number += 1;
            self.enter_try(step, number, last_error.as_deref())?;
            if number == 1 {
                // A new key invalidates the token of a configured server.
                let changes_server = action.changes_server || (step == Step::Gen25519 && self.is_committed());
                if changes_server {
                    self.record_intent(step, resume_from.as_ref()).await?;
                }
            }

            let FailedTry { reason, refusal, can_retry, kind, may_have_arrived } =
                match self.request(action, input).await? {
                    Ok(output) => return Ok(output),
                    Err(failed) => failed,
                };

            // The server may have been changed, so the attempt counts as unfinished, even if later tries can't be sent.
            if may_have_arrived && action.changes_server {
                self.resume.note_unknown_result();
            }
            // `was_sent` covers all tries, for the error below if the last one finds the link disconnected. A reply
            // that is an error or invalid also shows that the request was sent.
            was_sent |= may_have_arrived || kind != CallFailure::Disconnected;

            // After an earlier attempt has sent the restart, silence most likely means that it worked; if not,
            // discovery finds the server again.
            if kind == CallFailure::NoReply && action.may_be_gone {
                return Err(AttemptOutcome::AlreadyServing.into());
            }
            let is_last = number >= tries;
            if kind == CallFailure::Disconnected && is_last {
                return Err(AttemptError::Connection { step, reason, may_have_arrived: was_sent }.into());
            }
            if is_last || !can_retry {
                return Err(AttemptError::Call { step, tries: number, reason, kind, refusal }.into());
            }

            let reason = escape_bounded(&reason, MAX_REASON_CHARS);
            self.progress.note(step, number, Some(&reason), Instant::now().into_std());
            last_error = Some(reason);
            let retry_delay = sleep(backoff(number));
            // A request that may have changed the server is retried even if the attempt is told to stop.
            if action.changes_server { retry_delay.await } else { self.unless_stopped(retry_delay).await? }
        }
    }

    /// Writes to the journal that the server is about to be changed, and checks that this attempt may still change
    /// it.
    async fn record_intent(&self, step: Step, resume_from: Option<&Resume>) -> Result<(), AttemptStop> {
        let at_ms = (self.context.wall_ms)();
        let material = match resume_from {
            Some(Resume::Configure(material)) => Some(material.expose()),
            Some(Resume::Restart { .. } | Resume::Undo) | None => None,
        };
        let intent = Intent {
            step: step.name().to_owned(),
            at_ms,
            steps: self.progress.records(Instant::now().into_std(), at_ms),
            helper: self.progress.helper(),
        };
        self.context.journal.record_intent(&self.identity, self.number, intent, material).await;

        // Check everything else after the write, because the disk may be slow.
        let is_latest_attempt = self.resume.commitment().commit(resume_from.cloned());
        // A configured server is restarted even if the roster has replaced this attempt.
        if step == Step::Configure && !is_latest_attempt {
            return Err(AttemptStop::Replaced);
        }

        // A restart only finishes the attempt, so it does not need a confirmed claim, only one that can't have
        // expired.
        if step != Step::Restart
            && let Some(claim) = &self.claim
            && !claim.confirm().await
        {
            return Err(AttemptStop::ClaimLost);
        }
        self.check_authority()
    }

    /// Records that the server is configured. From now on, the next attempt only restarts it.
    pub(super) fn note_configured(&self) {
        self.context.journal.change(|journal| journal.confirm(self.number, Step::Configure.name()));
        self.resume.commitment().commit(Some(Resume::Restart { sent: false }));
    }

    /// Sends one request and decodes the reply. The outer error ends the attempt, the inner one only this try.
    async fn request<T: ActionOutput>(
        &mut self,
        action: RemoteAction,
        input: &Zeroizing<String>,
    ) -> Result<Result<T, FailedTry>, AttemptStop> {
        let RemoteAction { agent, name, .. } = action;
        let call = AgentCall {
            identity: self.identity.clone(),
            agent,
            action: name,
            data: input.clone(),
            conflict: self.conflict.clone(),
        };

        let span = info_span!("step", step = name);
        let began = Instant::now();
        let reply = self.context.link.call(call).instrument(span.clone());
        let reply = if action.changes_server { reply.await } else { self.unless_stopped(reply).await? };
        let reply = reply.map_err(FailedTry::from);

        span.in_scope(|| {
            let error = reply.as_ref().err().map(|failed| failed.reason.as_str());
            self.context.recorder.call_ended(self.identity.as_str(), agent, name, began.elapsed(), error);
        });

        let payload = match reply {
            Ok(payload) => payload,
            Err(failed) => return Ok(Err(failed)),
        };

        self.resume.note_reply();
        if let Some(timer) = self.first_reply_timer.take() {
            timer.abort();
            self.report(AttemptEvent::Answered);
        }

        match rpc::decode_reply(&payload).and_then(|reply| decode_output(&reply)) {
            Ok(output) => Ok(Ok(output)),
            Err(error) => self.handle_error_reply(action, &error).map(Err),
        }
    }

    /// Handles an error reply or an invalid reply. An `Err` ends the attempt without further tries.
    ///
    /// A server that says it is not in provisioning mode needs nothing from us, provided that this attempt is not
    /// committed, or that an earlier one has sent the restart (`may_be_gone`). Otherwise that reply is an ordinary
    /// refusal.
    fn handle_error_reply(&self, action: RemoteAction, error: &RpcError) -> Result<FailedTry, AttemptStop> {
        // Another provisioner holds Choria's own lock on the server.
        if error.is_lock_refusal() {
            return Err(AttemptOutcome::Busy.into());
        }

        let (kind, reason, can_retry) = match error {
            RpcError::Refused { message, .. }
                if message.contains(NOT_PROVISIONING) && (action.may_be_gone || !self.is_committed()) =>
            {
                return Err(AttemptOutcome::AlreadyServing.into());
            }
            RpcError::Refused { message, .. } => {
                // Choria has no status code for a wrong token. A retry would only add another line to the server's
                // log.
                let has_other_token = message.contains(WRONG_TOKEN);
                let kind = if has_other_token { CallFailure::WrongToken } else { CallFailure::Refused };
                (kind, format!("the server refused: {message}"), !has_other_token)
            }
            error => (CallFailure::InvalidReply, format!("invalid reply: {}", chain(error)), true),
        };
        let refusal =
            if let RpcError::Refused { message, .. } = error { Some(message.clone()) } else { None };
        Ok(FailedTry { reason, refusal, can_retry, kind, may_have_arrived: false })
    }
}

/// What the end of this attempt means for other instances.
const fn claim_end(outcome: &AttemptOutcome) -> ClaimEnd {
    match outcome {
        AttemptOutcome::Provisioned
        | AttemptOutcome::Updating
        | AttemptOutcome::ShutDown { .. }
        | AttemptOutcome::AlreadyServing => ClaimEnd::Done,
        AttemptOutcome::Deferred { .. }
        | AttemptOutcome::Pending(_)
        | AttemptOutcome::Busy
        | AttemptOutcome::Failed(_) => ClaimEnd::Again,
        AttemptOutcome::Interrupted | AttemptOutcome::Elsewhere | AttemptOutcome::Undone => {
            ClaimEnd::Untouched
        }
    }
}

/// The delay after failed try `number`: 0.75 s, 1 s, then 2 s, with a jitter of ±50 %.
fn backoff(number: u32) -> Duration {
    const BACKOFF: Backoff = Backoff { first: Duration::from_millis(500), cap: Duration::from_secs(2) };
    BACKOFF
        .delay(number.saturating_sub(1))
        .max(Duration::from_millis(750))
        .mul_f64(rand::rng().random_range(0.5..1.5))
}
