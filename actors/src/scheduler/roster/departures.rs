//! The part of the roster that handles servers that have left provisioning mode. If such a server answers discovery
//! again, `reappearance` decides whether the answer is merely late, the restart has failed, or the machine was
//! reinstalled.
//!
//! The stored records in `servers` track whether a server came into service. The roster keeps the server's history for
//! a day. It keeps the provider steps for `confirm_within`, the time that a server has to come up, because they must be
//! undone if the server returns instead.

use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::{
    Departure, RESTART_GRACE, Roster, RosterEntry, RosterEvent, ServerState, SightingOutcome,
    UNFINISHED_GRACE, UPDATE_GRACE,
};
use crate::host::Resume;
use crate::journal::{AttemptFailure, LastCommand};
use crate::model::AttemptError;

/// An unconfirmed server that is seen in provisioning mode within this time has not applied its
/// configuration. If it is seen later, it was most likely reinstalled.
const COMES_BACK_WITHIN: Duration = Duration::from_mins(10);
/// How long a server stays in the roster after it has left.
const KEEP_DEPARTED: Duration = Duration::from_hours(24);
/// Maximum number of such servers. The oldest are removed first.
pub(super) const MAX_DEPARTED: usize = 50_000;

/// What the stored records say about whether a server has come into service.
#[derive(Debug, Clone, Copy, Default)]
pub struct Confirmation {
    /// The time since the server was confirmed to be in service. `None` if it was not.
    pub served_for: Option<Duration>,
    /// Whether any server was seen after its restart. Only then does a missing confirmation mean something.
    pub sees_restarts: bool,
}

/// What it means that a server answers in provisioning mode after it has left.
enum Reappearance {
    /// The server has not carried out its last command yet, or the answer was sent before it did.
    StillLeaving,
    /// The server was expected back, or its interrupted attempt has to be finished.
    Expected,
    /// The restart did not bring the server into service.
    CameBack,
    /// The server was reinstalled, or somebody else has reprovisioned it.
    Reinstalled,
}

impl Roster {
    /// Handles a server that was told to restart, update itself or shut down, or that is already in service.
    /// `began` is the start of its attempt.
    pub(super) fn depart(&mut self, identity: &Identity, how: Departure, began: Instant, now: Instant) {
        if let Some(entry) = self.hosts.get_mut(identity) {
            entry.clear_failures();
            entry.reply = None;
            // A startup event or a confirmation from an earlier departure says nothing about this one.
            entry.return_announced_at = None;
            entry.is_confirmed = false;
        }
        self.set_left(identity, how, began, now);
    }

    /// Sets the state `Left`, in which the server stays listed for a while. If too many servers have left, the
    /// oldest is removed.
    pub(super) fn set_left(&mut self, identity: &Identity, how: Departure, began: Instant, since: Instant) {
        let has_steps = self.hosts.get(identity).is_some_and(|entry| entry.steps.is_some());
        // Provider steps become final, and a server that was shut down is dropped, after the time that a server has
        // to come up. See `handle_departure_timeout`.
        let keep_for = match how {
            Departure::Told(command) if has_steps || command == LastCommand::ShutDown => {
                self.settings.confirm_within
            }
            _ => KEEP_DEPARTED,
        };
        self.set_state(identity, ServerState::Left { how, since, began }, Some(since + keep_for));

        self.departed.push_back((since, identity.clone()));
        if self.departed.len() > MAX_DEPARTED {
            self.release_oldest_departed();
        }
    }

    fn release_oldest_departed(&mut self) {
        let Some((left_at, oldest)) = self.departed.pop_front() else { return };
        let Some(entry) = self.hosts.get(&oldest) else { return };

        // The server may have returned since then, and may even have left again.
        if matches!(entry.state, ServerState::Left { since, .. } if since == left_at) {
            self.release(&oldest);
        }
    }

    /// Handles the timeout of a server that has not returned to provisioning mode. Its provider steps become final.
    pub(super) fn handle_departure_timeout(
        &mut self,
        identity: &Identity,
        how: Departure,
        since: Instant,
        now: Instant,
    ) {
        if how == Departure::Told(LastCommand::ShutDown) || since + KEEP_DEPARTED <= now {
            return self.release(identity);
        }

        self.drop_step_log(identity);
        self.set_timeout(identity, since + KEEP_DEPARTED);
    }

    /// Removes a server that has left, and makes its provider steps final.
    fn release(&mut self, identity: &Identity) {
        self.drop_step_log(identity);
        self.remove(identity);
        self.events.push(RosterEvent::Released(identity.clone()));
    }

    /// Handles a server that is confirmed to be in service, and returns the time since its attempt started.
    ///
    /// Returns `None` if the attempt is still running, if the server was already confirmed, or if no request of
    /// this instance explains why the server is in service.
    pub(crate) fn confirm(&mut self, identity: &Identity, now: Instant) -> Option<Duration> {
        let entry = self.hosts.get_mut(identity)?;
        // The server is in service, but the provider steps after `configure` may not have run. Another attempt
        // finishes them.
        if entry.may_have_outstanding_steps() && !matches!(entry.state, ServerState::Provisioning { .. }) {
            self.enqueue_to_finish_steps(identity, now);
            return None;
        }

        let must_undo = entry.must_undo();
        let may_have_left = entry.may_have_left();
        let was_confirmed = entry.is_confirmed && matches!(entry.state, ServerState::Left { .. });

        let began = match &mut entry.state {
            ServerState::Left {
                how: Departure::Told(LastCommand::ShutDown) | Departure::Reported, ..
            } => return None,
            // With provider steps to undo, the next discovery has to show whether the server has really left.
            ServerState::Left { began, .. } if !must_undo => *began,
            ServerState::Retrying { began, .. } | ServerState::Failed { since: began } if may_have_left => {
                *began
            }
            // The attempt is still running, so this is only noted for its end.
            ServerState::Provisioning { is_in_service, .. } if may_have_left => {
                *is_in_service = true;
                return None;
            }
            _ => return None,
        };

        self.mark_in_service(identity, Departure::Told(LastCommand::Restart), began, now);
        if was_confirmed { None } else { Some(now.saturating_duration_since(began)) }
    }

    /// Marks a server as in service, and discards all work that was left for it.
    pub(crate) fn mark_in_service(
        &mut self,
        identity: &Identity,
        how: Departure,
        began: Instant,
        now: Instant,
    ) {
        self.drop_step_log(identity);

        let Some(entry) = self.hosts.get_mut(identity) else { return };
        // No later attempt has to finish or undo anything.
        entry.commitment.set(None);
        entry.return_announced_at = None;

        if !matches!(entry.state, ServerState::Left { how: known, .. } if known == how) {
            self.depart(identity, how, began, now);
        }
        if let Some(entry) = self.hosts.get_mut(identity) {
            entry.is_confirmed = true;
        }
    }

    /// Handles a running server that was sent a reprovision request, by marking it as expected back.
    ///
    /// The server was in service, so the steps of its previous provisioning are final, and no attempt is left to
    /// continue. An entry that is not `Left` already treats the server as in provisioning mode, and stays as it is.
    pub(crate) fn reprovision_requested(&mut self, identity: &Identity, now: Instant) {
        match self.hosts.get(identity).map(|entry| entry.state) {
            // Without `has_answered`, the server would count as known only from a startup event, which anyone can send.
            None => self.insert(identity, RosterEntry { has_answered: true, ..RosterEntry::new(now) }),
            Some(ServerState::Left { .. }) => {
                self.drop_step_log(identity);
                self.change_entry(identity, RosterEntry::discard_interrupted_attempt);
            }
            Some(_) => return,
        }

        self.depart(identity, Departure::Told(LastCommand::Reprovision), now, now);
    }

    /// Handles a reprovisioned server that has arrived in provisioning mode.
    ///
    /// Each ping that the server answers there leads to this call, which normally queues it with priority. The server
    /// is out of service, so a retry delay that began before the reprovision request is skipped. A delay that began
    /// after the request is at most 30 s, and is not cut short.
    pub(crate) fn note_returned(&mut self, identity: &Identity, now: Instant) {
        self.reprovision_requested(identity, now);
        let requested_ago = self.reprovisions.requested_ago(identity).unwrap_or_default();
        self.change_entry(identity, |entry| {
            entry.history.last_seen = now;
            entry.has_answered = true;
        });

        let Some(entry) = self.hosts.get(identity) else { return };
        match entry.state {
            ServerState::Provisioning { .. } => {}
            // Already queued with this priority or a better one, which sorts lower.
            ServerState::Waiting { position, .. } if position.priority() <= Priority::Returned => {}
            ServerState::Retrying { since, .. } if now.saturating_duration_since(since) < requested_ago => {}
            // An undo was given up, and only an operator may restart it.
            _ if entry.needs_operator() && entry.must_undo() => {}
            // A machine that was just refused admission would otherwise be tried again after each ping.
            ServerState::Pending { .. }
                if entry
                    .admission_refusal()
                    .is_some_and(|refusal| now < refusal.at + self.settings.retry.first) => {}
            _ => self.enqueue(identity, now, Priority::Returned),
        }
    }

    /// Handles the discovery reply of a server that has left. Returns `None` if the reply means nothing yet. `random`
    /// is the jitter of a retry.
    ///
    /// `unseen_for` is the time since the server's previous sighting.
    pub(super) fn handle_reappearance(
        &mut self,
        identity: &Identity,
        confirmation: Confirmation,
        unseen_for: Duration,
        now: Instant,
        random: f64,
    ) -> Option<SightingOutcome> {
        let entry = self.hosts.get_mut(identity)?;
        let reappearance = entry.reappearance(confirmation, unseen_for, self.settings.confirm_within, now);
        entry.return_announced_at = None;

        let priority = match reappearance {
            Reappearance::StillLeaving => return None,
            Reappearance::Expected => Priority::Retry,
            Reappearance::Reinstalled => {
                entry.discard_interrupted_attempt();
                Priority::Answered
            }
            Reappearance::CameBack => {
                entry.discard_interrupted_attempt();
                let began = entry.state.since();
                let attempt = entry.attempt();
                let failure = AttemptFailure::of(&AttemptError::CameBack, now);
                let retry_in = self.retry_or_give_up(identity, began, failure, random);
                return Some(SightingOutcome::CameBack { attempt, retry_in });
            }
        };

        self.enqueue(identity, now, priority);
        Some(SightingOutcome::Queued)
    }
}

impl RosterEntry {
    /// Whether the server is in the queue only because its `restart` request got no reply.
    pub(crate) fn waits_to_repeat_restart(&self) -> bool {
        matches!(self.state, ServerState::Waiting { .. })
            && self.commitment.resume() == Some(Resume::Restart { sent: true })
    }

    /// Whether the server could be in service although its attempt has not reported success: a reply was lost or is
    /// late, or another provisioner has configured the server.
    pub(crate) fn may_have_left(&self) -> bool {
        match self.state {
            ServerState::Provisioning { .. } => self.must_continue(),
            ServerState::Retrying { .. } | ServerState::Failed { .. } => !self.must_undo(),
            ServerState::Waiting { .. } | ServerState::Left { .. } | ServerState::Pending { .. } => false,
        }
    }

    /// Distinguishes a late answer from a failed restart and from a new installation, mostly by the time since the
    /// server left.
    ///
    /// After its command, a server usually still answers for `RESTART_GRACE` (15 s) or `UPDATE_GRACE` (10 s). In the
    /// usual case, the server was told to restart, is not confirmed, and has sent no startup event. Its answer then
    /// means `StillLeaving` during `confirm_within`, `CameBack` for a further `COMES_BACK_WITHIN`, and `Reinstalled`
    /// after that.
    ///
    /// A server that may be configured can seem to disappear while its broker is suspended. So if it was unseen for
    /// less than `UNFINISHED_GRACE` (15 min), its interrupted attempt continues, and it is not configured afresh.
    fn reappearance(
        &self,
        confirmation: Confirmation,
        unseen_for: Duration,
        confirm_within: Duration,
        now: Instant,
    ) -> Reappearance {
        use Reappearance::{CameBack, Expected, Reinstalled, StillLeaving};

        let ServerState::Left { how, since, .. } = self.state else { return StillLeaving };
        let left_for = now.saturating_duration_since(since);
        // How long after leaving the server announced a start in provisioning mode.
        let started_after = self.return_announced_at.map(|at| at.saturating_duration_since(since));
        // The last attempt may have configured the server, and the server has not been gone for long.
        let is_unfinished = self.must_continue() && unseen_for < UNFINISHED_GRACE;
        // The server has not been seen to start again, so it may still come up and need what its steps have
        // created.
        let may_need_steps = self.may_rely_on_steps() && started_after.is_none();

        match (how, confirmation.served_for, started_after) {
            (Departure::Told(LastCommand::ShutDown), ..) => StillLeaving,
            (Departure::Told(LastCommand::Update), ..) if left_for < UPDATE_GRACE => StillLeaving,
            (Departure::Told(LastCommand::Update | LastCommand::Reprovision), ..) => Expected,

            // The server has been in service. The answer may have been sent before that.
            (_, Some(served_for), None) if served_for.min(left_for) < RESTART_GRACE => StillLeaving,
            (_, Some(_), _) | (Departure::Reported, ..) => Reinstalled,

            (Departure::Vanished, ..) if is_unfinished || may_need_steps => Expected,
            (Departure::Vanished, ..) => Reinstalled,

            // From here on, the server was told to restart and is not confirmed.
            //
            // A server that stays in provisioning mode sends its startup event at once. If the event came later,
            // and this instance can't see running servers, assume that the server was in service in between.
            (_, None, Some(after))
                if after >= RESTART_GRACE.min(confirm_within)
                    && !confirmation.sees_restarts
                    && !self.must_continue() =>
            {
                Reinstalled
            }
            // The `restart` request got no reply, and evidently did not reach the server.
            (_, None, None) if is_unfinished && left_for >= RESTART_GRACE => Expected,
            (_, None, None) if left_for < confirm_within.max(RESTART_GRACE) => StillLeaving,
            (_, None, _) if left_for < confirm_within + COMES_BACK_WITHIN => CameBack,
            (_, None, _) => Reinstalled,
        }
    }
}
