//! The brake for new machines: how many may be unconfirmed, and when provisioning pauses. It follows from the records alone, so
//! all instances agree, and a pause ends when its servers turn up. Times are Unix milliseconds.

use std::collections::VecDeque;
use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::backoff::Backoff;

use crate::rollout::records::record::ServerChange;
use crate::rollout::records::results::{ChangeOutcome, ChangeResult, ChangeResults};
use crate::rollout::{StagingSettings, millis};

/// Number of remembered revisions.
const MAX_REVISIONS: usize = 32;
/// Number of servers that the reason of a pause names.
const NAMED: usize = 5;
/// A revision is proven once it was within `pause_at` over this many servers.
const PROOF: usize = 20;
/// The factor by which the limit grows.
const GROWTH: usize = 4;

/// What a revision may do now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    /// This many servers may be unconfirmed.
    Open(usize),
    /// It is paused, but one server may test whether that is still right.
    Probe,
    Paused,
}

/// The results of one revision of helper and configuration.
#[derive(Debug)]
pub struct Brake {
    revision: String,
    results: ChangeResults,
    pub limit: usize,
    /// Confirmations that have not yet raised the limit.
    confirmed: usize,
    pub is_proven: bool,
}

/// The results at one moment.
#[derive(Default)]
struct Tally {
    confirmed: usize,
    lost: usize,
    /// Pending for longer than any confirmed server took.
    slow: usize,
}

impl Brake {
    fn tally(&self, now: i64, settings: &StagingSettings) -> Tally {
        let confirmed = self.results.values().filter(|result| result.is_confirmed());
        let times = confirmed.clone().map(|result| result.at.saturating_sub(result.change.started));
        // A server that turned up after it was lost says nothing about the usual time.
        let slowest = times.filter(|took| *took <= millis(settings.confirm_within)).max().unwrap_or(-1);
        let is_slow = |result: &&ChangeResult| {
            result.is_pending() && now.saturating_sub(result.change.started) > slowest
        };
        Tally {
            confirmed: confirmed.count(),
            lost: self.results.values().filter(|result| result.is_lost()).count(),
            slow: self.results.values().filter(is_slow).count(),
        }
    }

    /// Ends a pause after enough probes, and raises the limit for each batch that is nearly all confirmed.
    fn advance(&mut self, now: i64, settings: &StagingSettings) {
        if let Some(from) = self.results.latest_streak(settings.canary, |result| result.change.is_probe) {
            self.start_over(from, settings);
        }
        let Tally { confirmed, lost, slow } = self.tally(now, settings);
        if settings.is_too_many(lost + slow, confirmed + lost + slow) {
            return;
        }
        self.is_proven |= confirmed + lost >= PROOF;
        while self.limit < settings.max_unconfirmed {
            let tolerated = self.limit * usize::from(settings.pause_at.0) / 100 + 1;
            let Some(left) = self.confirmed.checked_sub(self.limit.saturating_sub(tolerated).max(1)) else {
                break;
            };
            (self.confirmed, self.limit) = (left, (self.limit * GROWTH).min(settings.max_unconfirmed));
        }
    }

    fn start_over(&mut self, from: i64, settings: &StagingSettings) {
        if self.results.start_over(from) {
            self.limit = settings.canary.min(settings.max_unconfirmed);
            self.confirmed = self.results.values().filter(|result| result.is_confirmed()).count();
        }
    }

    pub fn clearance(&self, now: i64, settings: &StagingSettings) -> Clearance {
        let Tally { confirmed, lost, slow } = self.tally(now, settings);
        if settings.is_too_many(lost, confirmed + lost) {
            let is_due = self.is_proven && self.next_probe(settings).is_some_and(|at| at <= now);
            return if is_due { Clearance::Probe } else { Clearance::Paused };
        }
        // No further server is harmed between the first bad result and the pause.
        let withheld = if settings.is_too_many(lost + slow, confirmed + lost + slow) { lost } else { 0 };
        Clearance::Open(self.limit.saturating_sub(withheld))
    }

    /// `None` while a probe is under way.
    fn next_probe(&self, settings: &StagingSettings) -> Option<i64> {
        let probes = self.results.values().rev().take_while(|result| result.change.is_probe);
        match probes.clone().next() {
            Some(last) if last.is_pending() => return None,
            Some(last) if last.is_confirmed() => return Some(last.at),
            _ => {}
        }
        let failed = u32::try_from(probes.take_while(|result| result.is_lost()).count()).unwrap_or(u32::MAX);
        let delay = Backoff { first: settings.confirm_within, cap: Duration::from_hours(1) }.delay(failed);
        let last_loss =
            self.results.values().filter(|result| result.is_lost()).map(|result| result.at).max()?;
        Some(last_loss.saturating_add(millis(delay)))
    }

    /// How much of its name a machine shares with the latest lost ones. Broken machines tend to come in batches, so one that
    /// shares little is the better probe.
    pub fn likeness(&self, host: &Identity) -> usize {
        let shared = |lost: &Identity| {
            lost.as_str().bytes().zip(host.as_str().bytes()).take_while(|(a, b)| a == b).count()
        };
        self.lost()
            .take(NAMED)
            .map(|(lost, _)| shared(lost))
            .enumerate()
            .map(|(age, shared)| shared * (NAMED - age))
            .sum()
    }

    /// The lost servers, the latest first.
    pub fn lost(&self) -> impl Iterator<Item = (&Identity, &str)> {
        self.results.iter().rev().filter_map(|(host, result)| match &result.outcome {
            ChangeOutcome::Lost(why) => Some((host, why.as_str())),
            _ => None,
        })
    }

    /// What is wrong; `None` if nothing is.
    pub fn finding(&self, now: i64, settings: &StagingSettings) -> Option<String> {
        self.lost().next()?;

        let Tally { confirmed, lost, .. } = self.tally(now, settings);
        let (all, revision) = (confirmed + lost, &self.revision);
        let (_, why) = self.lost().next().filter(|_| settings.is_too_many(lost, all))?;
        let names = self.lost().take(NAMED).map(|(host, _)| host.as_str()).collect::<Vec<_>>().join(", ");
        Some(format!(
            "{lost} of the last {all} servers with revision {revision} are not serving, such as {names} ({why})"
        ))
    }

    /// How its pause ends.
    pub fn advice(&self, settings: &StagingSettings) -> String {
        if self.is_proven {
            let (wait, canary) = (rounded(settings.confirm_within), settings.canary);
            format!(
                "This revision has worked before, so single servers are tried again after {wait}; {canary} good ones end the pause"
            )
        } else {
            "Correct the helper or the configuration, or run `quartermaster resume --why REASON`".to_owned()
        }
    }
}

/// The brakes of the recent revisions.
#[derive(Debug, Default)]
pub struct Brakes {
    settings: StagingSettings,
    /// The one that was used last is last.
    all: VecDeque<Brake>,
    /// When the newest change began.
    newest: i64,
    /// When an operator last released the brakes.
    resumed: i64,
}

impl Brakes {
    pub fn new(settings: StagingSettings) -> Self {
        Self { settings, ..Self::default() }
    }

    pub fn get(&self, revision: &str) -> Option<&Brake> {
        self.all.iter().rfind(|brake| brake.revision == revision)
    }

    /// The revision of the helper and configuration with this digest that was used last.
    pub fn latest(&self, digest: &str) -> String {
        let brake = self.all.iter().rfind(|brake| brake.revision.starts_with(digest));
        brake.map_or(digest, |brake| &brake.revision).to_owned()
    }

    /// Makes this the latest revision.
    pub fn using(&mut self, revision: &str) {
        let known = self.all.iter().rposition(|brake| brake.revision == revision);
        let brake = known.and_then(|index| self.all.remove(index)).unwrap_or_else(|| {
            let mut results = ChangeResults::default();
            results.start_over(self.resumed);
            let limit = self.settings.canary.min(self.settings.max_unconfirmed);
            Brake { revision: revision.to_owned(), results, limit, confirmed: 0, is_proven: false }
        });
        self.all.push_back(brake);
        self.all.drain(..self.all.len().saturating_sub(MAX_REVISIONS));
    }

    /// Learns of a change, in any order. The revision of the newest one is the latest.
    pub fn note(&mut self, change: &ServerChange) {
        if change.started >= self.newest {
            self.newest = change.started;
            self.using(&change.revision);
        } else if self.get(&change.revision).is_none() && self.all.len() < MAX_REVISIONS {
            self.using(&change.revision);
            self.all.rotate_right(1);
        }
    }

    /// A revision that has renewed enough servers has worked before, even if it has met few new machines.
    pub fn note_renewals(&mut self, revision: &str, renewals: &ChangeResults) {
        let unproven = self.all.iter_mut().rfind(|brake| brake.revision == revision && !brake.is_proven);
        let Some(brake) = unproven else { return };

        let own = renewals.values().filter(|result| result.change.revision == revision);
        let confirmed = own.clone().filter(|result| result.is_confirmed()).count();
        let lost = own.filter(|result| result.is_lost()).count();
        brake.is_proven = confirmed >= PROOF && !self.settings.is_too_many(lost, confirmed + lost);
    }

    /// Sets the result of a server's latest change as a new machine. Earlier confirmations still count; anything else ends.
    pub fn set(&mut self, host: &Identity, result: Option<ChangeResult>) {
        for brake in &mut self.all {
            if brake.results.get(host).is_some_and(|old| !old.is_confirmed()) {
                brake.results.remove(host);
            }
        }
        let Some(result) = result else { return };
        let revision = &result.change.revision;
        self.note(&result.change);
        let Some(brake) = self.all.iter_mut().rfind(|brake| brake.revision == *revision) else { return };
        brake.is_proven |= result.change.is_proven;
        let is_known = brake.results.get(host).is_some_and(|old| old.change.started == result.change.started);
        let is_new_confirmation = result.is_confirmed() && !is_known;
        if brake.results.insert(host, result) && is_new_confirmation {
            brake.confirmed += 1;
        }
    }

    /// Draws the conclusions from the results so far. `resumed`: when an operator last released the brakes.
    pub fn advance(&mut self, now: i64, resumed: i64) {
        self.resumed = resumed;
        for brake in &mut self.all {
            brake.start_over(resumed, &self.settings);
            brake.advance(now, &self.settings);
        }
    }
}
