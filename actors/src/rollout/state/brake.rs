//! The brake for new machines: how many may be unconfirmed, and when provisioning pauses. It follows from the
//! servers' stored states alone, so all instances agree, and a pause ends when its servers turn up.
//!
//! Each revision has its own [`Brake`]. Its limit begins at the setting `canary` and grows as servers are
//! confirmed. It pauses if more than the share `pause_at` are lost. `is_too_many(bad, all)` makes that
//! comparison, but a single bad result is never too many.
//!
//! During a pause, single servers are tried as *probes*, and `canary` good ones in a row end it. Only a
//! *proven* revision gets probes, that is, one that was within `pause_at` after `PROOF` new servers, or as
//! many renewals. So does one whose lost servers all got a reply with which another server works, apart from
//! its name and credentials, or never answered `configure`.
//!
//! Broken machines tend to come in batches, so the probe is the server whose name differs most from those of
//! the lost ones. The first starts `confirm_within` after the latest loss. After each probe that doesn't come
//! up, that wait doubles, up to an hour.

use std::collections::VecDeque;
use std::time::Duration;

use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::backoff::Backoff;

use super::record::ServerChange;
use super::results::{ChangeOutcome, ChangeResult, ChangeResults};
use crate::rollout::counted;
use crate::rollout::settings::StagingSettings;
use crate::rollout::time::UnixMillis;

/// Number of remembered revisions.
const MAX_REVISIONS: usize = 32;
/// Number of servers that the reason of a pause names.
const NAMED: usize = 5;
/// A revision is proven once it was within `pause_at` over this many servers.
const PROOF: usize = 20;
/// The factor by which the limit grows.
const GROWTH: usize = 4;
/// The longest backoff after probes have failed.
const MAX_PROBE_DELAY: Duration = Duration::from_hours(1);

/// What a revision may do now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    /// This many servers may be unconfirmed.
    Open(usize),
    /// It is paused, but one server may test whether that is still right.
    Probe,
    Paused,
}

/// The number of bytes with which both names begin.
fn common_prefix(one: &Identity, other: &Identity) -> usize {
    let pairs = one.as_str().bytes().zip(other.as_str().bytes());
    pairs.take_while(|(a, b)| a == b).count()
}

/// The results of one revision of helper and configuration.
#[derive(Debug)]
pub struct Brake {
    revision: String,
    results: ChangeResults,
    /// How many servers may be unconfirmed.
    pub limit: usize,
    /// Confirmations that have not yet raised the limit.
    confirmed: usize,
    pub is_proven: bool,
}

/// A brake whose revision has lost too many servers.
pub struct AppliedBrake<'a> {
    pub brake: &'a Brake,
    /// What is wrong, for operators.
    pub finding: String,
}

/// The results at one moment.
#[derive(Default)]
struct Tally {
    confirmed: usize,
    lost: usize,
    /// Under way for longer than any confirmed server took.
    slow: usize,
}

impl Brake {
    fn tally(&self, now: UnixMillis, settings: &StagingSettings) -> Tally {
        let confirmed = self.results.values().filter(|result| result.is_confirmed());
        let times = confirmed.clone().map(|result| result.at.since(result.change.started));
        // A server that turned up after it was lost says nothing about the usual time. Until a time is known,
        // all open changes count as slow.
        let slowest = times.filter(|took| *took <= settings.confirm_within).max();
        let is_slow = |result: &&ChangeResult| {
            result.is_under_way() && Some(now.since(result.change.started)) > slowest
        };

        Tally {
            confirmed: confirmed.count(),
            lost: self.results.lost(),
            slow: self.results.values().filter(is_slow).count(),
        }
    }

    /// Ends a pause after enough probes, and raises the limit for each batch that is nearly all confirmed.
    fn advance(&mut self, now: UnixMillis, settings: &StagingSettings) {
        // After `canary` confirmed probes in a row, the losses before them no longer count.
        if let Some(from) = self.results.latest_streak(settings.canary, |result| result.change.is_probe) {
            self.start_over(from, settings);
        }
        if self.is_proven && self.limit >= settings.max_unconfirmed {
            return;
        }

        // Slow servers may still be lost, so the limit only grows if that would cause no pause.
        let Tally { confirmed, lost, slow } = self.tally(now, settings);
        if settings.is_too_many(lost + slow, confirmed + lost + slow) {
            return;
        }
        self.is_proven |= confirmed + lost >= PROOF;

        // A batch has `limit` servers. It counts as done without the share `pause_at` and one more server, so
        // that a few stragglers don't hold the growth up.
        while self.limit < settings.max_unconfirmed {
            let tolerated = self.limit * usize::from(settings.pause_at.0) / 100 + 1;
            let needed = self.limit.saturating_sub(tolerated).max(1);
            if self.confirmed < needed {
                break;
            }

            self.confirmed -= needed;
            self.limit = (self.limit * GROWTH).min(settings.max_unconfirmed);
        }
    }

    /// Disregards the changes that began before `from`, and returns to the initial limit.
    fn start_over(&mut self, from: UnixMillis, settings: &StagingSettings) {
        let is_new_start = self.results.start_over(from);
        if is_new_start {
            self.limit = settings.initial_limit();
            self.confirmed = self.results.values().filter(|result| result.is_confirmed()).count();
        }
    }

    /// Whether there is reason to think that its losses lie with the machines, or will pass.
    pub fn may_probe(&self) -> bool {
        let mut losses = self.results.values().filter(|result| result.is_lost());
        self.is_proven || losses.all(|loss| loss.is_reply_blameless)
    }

    pub fn clearance(&self, now: UnixMillis, settings: &StagingSettings) -> Clearance {
        if self.results.lost() == 0 {
            return Clearance::Open(self.limit);
        }

        let Tally { confirmed, lost, slow } = self.tally(now, settings);
        if settings.is_too_many(lost, confirmed + lost) {
            let is_due = self.may_probe() && self.next_probe(settings).is_some_and(|at| at <= now);
            return if is_due { Clearance::Probe } else { Clearance::Paused };
        }

        // If the slow servers would cause a pause once they are lost, no others take the places of lost ones.
        // So no further server is harmed between the first bad result and the pause.
        let withheld = if settings.is_too_many(lost + slow, confirmed + lost + slow) { lost } else { 0 };
        Clearance::Open(self.limit.saturating_sub(withheld))
    }

    /// When the next probe may begin: at once after a good one, and ever later after each failed one. `None`
    /// while one is under way.
    fn next_probe(&self, settings: &StagingSettings) -> Option<UnixMillis> {
        let probes = self.results.values().rev().take_while(|result| result.change.is_probe);
        match probes.clone().next() {
            Some(last) if last.is_under_way() => return None,
            Some(last) if last.is_confirmed() => return Some(last.at),
            _ => {}
        }

        let failed = u32::try_from(probes.take_while(|result| result.is_lost()).count()).unwrap_or(u32::MAX);
        let delay = Backoff { first: settings.confirm_within, cap: MAX_PROBE_DELAY }.delay(failed);
        let last_loss =
            self.results.values().filter(|result| result.is_lost()).map(|result| result.at).max()?;
        Some(last_loss + delay)
    }

    /// How much of its name a machine shares with the latest lost ones. Broken machines tend to come in
    /// batches, so one that shares little is the better probe.
    pub fn likeness(&self, host: &Identity) -> usize {
        let mut likeness = 0;
        for (age, (lost, _)) in self.lost().take(NAMED).enumerate() {
            // The latest loss weighs most.
            likeness += common_prefix(lost, host) * (NAMED - age);
        }
        likeness
    }

    /// The lost servers, the latest first.
    pub fn lost(&self) -> impl Iterator<Item = (&Identity, &str)> {
        self.results.iter().rev().filter_map(|(host, result)| match &result.outcome {
            ChangeOutcome::Lost(why) => Some((host, why.as_str())),
            _ => None,
        })
    }

    /// What is wrong; `None` if nothing is.
    pub fn finding(&self, now: UnixMillis, settings: &StagingSettings) -> Option<String> {
        if self.results.lost() == 0 {
            return None;
        }

        let Tally { confirmed, lost, .. } = self.tally(now, settings);
        let all = confirmed + lost;
        if !settings.is_too_many(lost, all) {
            return None;
        }

        let revision = &self.revision;
        let (_, why) = self.lost().next()?;
        let names = self.lost().take(NAMED).map(|(host, _)| host.as_str()).collect::<Vec<_>>().join(", ");
        Some(format!(
            "{lost} of the last {all} servers provisioned with revision {revision} are not in service, such as \
             {names} ({why})"
        ))
    }

    /// How its pause ends.
    pub fn advice(&self, settings: &StagingSettings) -> String {
        if self.may_probe() {
            let evidence = if self.is_proven {
                "This revision has worked before"
            } else {
                "The fault seems to be with those machines"
            };
            let wait = rounded(settings.confirm_within);
            let good_ones_end = counted(settings.canary, "success in a row ends", "successes in a row end");
            format!(
                "{evidence}, so provisioning is retried after {wait}, one server at a time; {good_ones_end} \
                the pause"
            )
        } else {
            "Correct the rules or the helper, or run `quartermaster resume --reason REASON`".to_owned()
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
    newest: UnixMillis,
    /// When an operator last released the brakes.
    resumed: UnixMillis,
}

impl Brakes {
    pub fn new(settings: StagingSettings) -> Self {
        Self { settings, ..Self::default() }
    }

    pub fn get(&self, revision: &str) -> Option<&Brake> {
        self.all.iter().rfind(|brake| brake.revision == revision)
    }

    pub fn of_digest(&self, digest: &str) -> impl Iterator<Item = &Brake> {
        self.all.iter().filter(move |brake| brake.revision.starts_with(digest))
    }

    /// Whether any revision counts this server as lost.
    pub fn counts_loss(&self, host: &Identity) -> bool {
        self.all.iter().any(|brake| brake.results.get(host).is_some_and(ChangeResult::is_lost))
    }

    /// Notes that the cause of this server's loss seems to be gone. The new settings may be just as wrong, so
    /// they get no higher limit than a new revision.
    pub fn note_correction(&mut self, host: &Identity) {
        for brake in &mut self.all {
            if brake.results.get(host).is_some_and(ChangeResult::is_lost) {
                brake.limit = self.settings.initial_limit();
                brake.confirmed = 0;
            }
        }
    }

    /// The revision that was used last among those with this digest of helper and configuration. A revision
    /// begins with its digest, and the helper may add to that.
    pub fn latest(&self, digest: &str) -> String {
        let brake = self.all.iter().rfind(|brake| brake.revision.starts_with(digest));
        brake.map_or(digest, |brake| &brake.revision).to_owned()
    }

    /// Makes this the latest revision.
    pub fn using(&mut self, revision: &str) {
        let position = self.all.iter().rposition(|brake| brake.revision == revision);
        let known = position.and_then(|index| self.all.remove(index));
        let brake = known.unwrap_or_else(|| self.new_brake(revision));

        self.all.push_back(brake);
        while self.all.len() > MAX_REVISIONS {
            self.all.pop_front();
        }
    }

    fn new_brake(&self, revision: &str) -> Brake {
        let mut results = ChangeResults::default();
        results.start_over(self.resumed);

        let limit = self.settings.initial_limit();
        Brake { revision: revision.to_owned(), results, limit, confirmed: 0, is_proven: false }
    }

    /// Learns of a change, in any order. The revision of the newest one is the latest.
    pub fn note(&mut self, change: &ServerChange) {
        if change.started >= self.newest {
            self.newest = change.started;
            self.using(&change.revision);
        } else if self.get(&change.revision).is_none() && self.all.len() < MAX_REVISIONS {
            // An older change must not make its revision the latest, so the new brake moves to the front.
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

    /// Sets the result of a server's latest change as a new machine. Its earlier confirmations still count,
    /// but a loss or an open change is withdrawn from every revision. That is how a pause ends when lost
    /// servers turn up.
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
        // Each change records whether its revision was proven when it began, so the proof can be restored
        // from the servers' states.
        brake.is_proven |= result.change.is_proven;

        let is_known = brake.results.get(host).is_some_and(|old| old.change.started == result.change.started);
        let is_new_confirmation = result.is_confirmed() && !is_known;
        let is_counted = brake.results.insert(host, result);
        if is_counted && is_new_confirmation {
            brake.confirmed += 1;
        }
    }

    /// Draws the conclusions from the results so far. `resumed`: when an operator last released the brakes.
    pub fn advance(&mut self, now: UnixMillis, resumed: UnixMillis) {
        self.resumed = resumed;
        for brake in &mut self.all {
            brake.start_over(resumed, &self.settings);
            brake.advance(now, &self.settings);
        }
    }
}
