//! Servers that have left provisioning mode. Their records say what has become of them. The roster keeps their history and their
//! provider steps for a while, and decides what it means if one of them answers in provisioning mode.

use std::time::{Duration, Instant};

use quartermaster_proto::choria::identity::Identity;

use super::queue::Priority;
use super::{
    Departure, RESTART_GRACE, Roster, RosterEntry, RosterEvent, ServerState, SightingOutcome,
    UNFINISHED_GRACE, UPDATE_GRACE,
};
use crate::journal::{AttemptFailure, LastCommand};
use crate::model::CycleError;

/// An unconfirmed server that is seen in provisioning mode within this time has not applied its configuration. If it is seen
/// later, it was most likely reinstalled.
const COMES_BACK_WITHIN: Duration = Duration::from_mins(10);
/// How long a server stays in the roster after it has left.
const KEEP_DEPARTED: Duration = Duration::from_hours(24);
/// Maximum number of such servers. The oldest are removed first.
pub(super) const MAX_DEPARTED: usize = 50_000;

/// What the records say about a server.
#[derive(Debug, Clone, Copy, Default)]
pub struct Standing {
    /// The time since it was confirmed; `None` if it wasn't.
    pub served_for: Option<Duration>,
    /// Whether any server was seen after its restart. Only then does a missing confirmation mean something.
    pub sees_restarts: bool,
}

/// What it means that a server answers in provisioning mode after it has left.
enum Reappearance {
    /// It has not carried out its command yet, or the answer is from before that.
    Leaving,
    /// It was expected, or its cycle has to be finished.
    Continues,
    /// Its restart has not brought it into service.
    CameBack,
    /// It was reinstalled, or somebody else has called it back.
    New,
}

impl Roster {
    /// Handles a server that was told to restart, update itself or shut down, or that serves already.
    pub(super) fn depart(&mut self, identity: &Identity, how: Departure, began: Instant, now: Instant) {
        if let Some(entry) = self.hosts.get_mut(identity) {
            entry.succeed();
            (entry.decision, entry.announced_return, entry.is_confirmed) = (None, None, false);
        }
        self.set_left(identity, how, began, now);
    }

    /// Keeps the server for a while. If the list is full, the oldest one is removed.
    pub(super) fn set_left(&mut self, identity: &Identity, how: Departure, began: Instant, since: Instant) {
        let has_steps = self.hosts.get(identity).is_some_and(|entry| entry.steps.is_some());
        let wait = match how {
            Departure::Told(command) if has_steps || command == LastCommand::ShutDown => {
                self.settings.confirm_within
            }
            _ => KEEP_DEPARTED,
        };
        self.set(identity, ServerState::Left { how, since, began }, Some(since + wait));
        self.departed.push_back((since, identity.clone()));
        if self.departed.len() > MAX_DEPARTED
            && let Some((since, oldest)) = self.departed.pop_front()
            && self.hosts.get(&oldest).is_some_and(
                |entry| matches!(entry.state, ServerState::Left { since: known, .. } if known == since),
            )
        {
            self.release(&oldest);
        }
    }

    /// Handles the timeout of a server that has not returned since it left: its provider steps are there to stay.
    pub(super) fn stays_away(&mut self, identity: &Identity, how: Departure, since: Instant, now: Instant) {
        if how == Departure::Told(LastCommand::ShutDown) || since + KEEP_DEPARTED <= now {
            return self.release(identity);
        }
        self.finish_steps(identity);
        self.schedule(identity, since + KEEP_DEPARTED);
    }

    fn release(&mut self, identity: &Identity) {
        self.finish_steps(identity);
        self.remove(identity);
        self.events.push(RosterEvent::Released(identity.clone()));
    }

    /// Handles a server that is known to serve. Returns the time since the start of its cycle, or `None` if that is still running,
    /// if it was already confirmed, or if nothing that this instance has sent explains it.
    pub(crate) fn confirm(&mut self, identity: &Identity, now: Instant) -> Option<Duration> {
        let entry = self.hosts.get_mut(identity)?;
        let (must_undo, may_have_left) = (entry.must_undo(), entry.may_have_left());
        let was_known = entry.is_confirmed && matches!(entry.state, ServerState::Left { .. });
        let began = match &mut entry.state {
            ServerState::Left {
                how: Departure::Told(LastCommand::ShutDown) | Departure::Reported, ..
            } => return None,
            // Otherwise its provider steps wait for the next discovery.
            ServerState::Left { began, .. } if !must_undo => *began,
            ServerState::Retrying { began, .. } | ServerState::Failed { since: began } if may_have_left => {
                *began
            }
            ServerState::Provisioning { serves, .. } if may_have_left => {
                *serves = true;
                return None;
            }
            _ => return None,
        };
        self.serve(identity, Departure::Told(LastCommand::Restart), began, now);
        (!was_known).then(|| now.saturating_duration_since(began))
    }

    /// Ends all that is left to do for a server that serves.
    pub(super) fn serve(&mut self, identity: &Identity, how: Departure, began: Instant, now: Instant) {
        self.finish_steps(identity);
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        entry.commitment.set(None);
        entry.announced_return = None;
        if !matches!(entry.state, ServerState::Left { how: known, .. } if known == how) {
            self.depart(identity, how, began, now);
        }
        if let Some(entry) = self.hosts.get_mut(identity) {
            entry.is_confirmed = true;
        }
    }

    /// Handles a running server that was told to return to provisioning mode.
    pub(crate) fn called_back(&mut self, identity: &Identity, now: Instant) {
        match self.hosts.get(identity).map(|entry| entry.state) {
            None => self.insert(identity, RosterEntry { answered: true, ..RosterEntry::new(now) }),
            Some(ServerState::Left { .. }) => {
                self.finish_steps(identity);
                self.change(identity, RosterEntry::drop_resume);
            }
            Some(_) => return,
        }
        self.depart(identity, Departure::Told(LastCommand::Reprovision), now, now);
    }

    /// Handles a server that was called back and waits in provisioning mode. It is out of service, so it skips its retry delay.
    pub(crate) fn returned(&mut self, identity: &Identity, now: Instant) {
        self.called_back(identity, now);
        let Some(entry) = self.hosts.get_mut(identity) else { return };
        (entry.history.last_seen, entry.answered) = (now, true);
        match entry.state {
            ServerState::Provisioning { .. } => {}
            ServerState::Waiting { position, .. } if position.priority() <= Priority::Returned => {}
            _ if entry.needs_operator() => {}
            ServerState::Pending { .. }
                if entry.refusal().is_some_and(|refusal| now < refusal.at + self.settings.retry.first) => {}
            _ => self.enqueue(identity, now, Priority::Returned),
        }
    }

    /// Handles the discovery reply of a server that has left.
    pub(super) fn reappeared(
        &mut self,
        identity: &Identity,
        standing: Standing,
        unseen_for: Duration,
        now: Instant,
        random: f64,
    ) -> Option<SightingOutcome> {
        let entry = self.hosts.get_mut(identity)?;
        let reappearance = entry.reappearance(standing, unseen_for, self.settings.confirm_within, now);
        entry.announced_return = None;
        let priority = match reappearance {
            Reappearance::Leaving => return None,
            Reappearance::Continues => Priority::Retry,
            Reappearance::New => {
                entry.drop_resume();
                Priority::Answered
            }
            Reappearance::CameBack => {
                entry.drop_resume();
                let (began, attempt) = (entry.state.since(), entry.attempt());
                let failure = AttemptFailure::of(&CycleError::CameBack, now);
                return Some(SightingOutcome::CameBack {
                    attempt,
                    retry_in: self.fail(identity, began, failure, random),
                });
            }
        };
        self.enqueue(identity, now, priority);
        Some(SightingOutcome::Queued)
    }
}

impl RosterEntry {
    /// Whether it could be serving although its cycle has not said so: a reply was lost or is late, or another provisioner has it.
    pub(crate) fn may_have_left(&self) -> bool {
        match self.state {
            ServerState::Provisioning { .. } => self.must_continue(),
            ServerState::Retrying { .. } | ServerState::Failed { .. } => !self.must_undo(),
            ServerState::Waiting { .. } | ServerState::Left { .. } | ServerState::Pending { .. } => false,
        }
    }

    fn reappearance(
        &self,
        standing: Standing,
        unseen_for: Duration,
        confirm_within: Duration,
        now: Instant,
    ) -> Reappearance {
        use Reappearance::{CameBack, Continues, Leaving, New};
        let ServerState::Left { how, since, .. } = self.state else { return Leaving };
        let left_for = now.saturating_duration_since(since);
        // How long after it left it has announced a start in provisioning mode.
        let started_after = self.announced_return.map(|at| at.saturating_duration_since(since));
        let is_unfinished = self.must_continue() && unseen_for < UNFINISHED_GRACE;
        match (how, standing.served_for, started_after) {
            (Departure::Told(LastCommand::ShutDown), ..) => Leaving,
            (Departure::Told(LastCommand::Update), ..) if left_for < UPDATE_GRACE => Leaving,
            (Departure::Told(LastCommand::Update | LastCommand::Reprovision), ..) => Continues,

            // It has served. The answer may have been sent before that.
            (_, Some(served_for), None) if served_for.min(left_for) < RESTART_GRACE => Leaving,
            (_, Some(_), _) | (Departure::Reported, ..) => New,

            (Departure::Vanished, ..) if is_unfinished => Continues,
            (Departure::Vanished, ..) => New,

            // It was told to restart, and is not confirmed. One that stays in provisioning mode says so at once. One that says so
            // later has been serving, if this instance can't see that.
            (_, None, Some(after))
                if after >= RESTART_GRACE.min(confirm_within)
                    && !standing.sees_restarts
                    && !self.must_continue() =>
            {
                New
            }
            // The restart was sent without a reply, and did not reach it.
            (_, None, None) if is_unfinished && left_for >= RESTART_GRACE => Continues,
            (_, None, None) if left_for < confirm_within.max(RESTART_GRACE) => Leaving,
            (_, None, _) if left_for < confirm_within + COMES_BACK_WITHIN => CameBack,
            (_, None, _) => New,
        }
    }
}
