//! How long the canary rollout may stay paused when its probes meet broken machines. Renewal has no probes.

use std::time::Duration;

use tokio::time::Instant;

use super::machines::{Group, Machines};
use super::timing::timing;

const LONGEST_WAIT: Duration = Duration::from_hours(1);

#[derive(Default)]
pub struct Probes {
    paused_since: Option<Instant>,
}

impl Probes {
    pub fn note_pause(&mut self, is_paused: bool) {
        self.paused_since = is_paused.then(|| self.paused_since.unwrap_or_else(Instant::now));
    }

    pub fn has_paused_for(&self, time: Duration) -> bool {
        self.paused_since.is_some_and(|since| since.elapsed() > time)
    }

    /// Whether a probe has died, and the wait that doubles with each of them is not over.
    pub fn are_backing_off(&self, machines: &Machines) -> bool {
        let Some(paused_since) = self.paused_since else { return false };
        let dead = machines
            .all
            .values()
            .filter(|machine| machine.is_broken() && machine.is_dead() && machine.group != Group::Visitor);
        let deaths: Vec<_> = dead.map(|machine| machine.since).filter(|at| *at > paused_since).collect();

        let confirm_within = timing().confirm_within;
        let wait = deaths.iter().fold(confirm_within, |wait, _| (2 * wait).min(LONGEST_WAIT));
        deaths.iter().max().is_some_and(|last| last.elapsed() < confirm_within + wait)
    }
}
