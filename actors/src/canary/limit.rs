//! Computes the limit of the canary rollout: how many new servers may be unconfirmed, and when provisioning pauses.
//! The loop that grants slots (`mod.rs`) enforces it. The results come from the servers' records, so a pause
//! ends by itself when its missing servers come back.
//!
//! Each *revision* (a version of helper and configuration) has its own [`CanaryLimit`]. The limit is four times the
//! number of new servers that were confirmed within the last `confirm_within`, and at least `canary`. So it shrinks
//! again when that evidence gets old, because the inventory or a helper's data may have changed unnoticed. Provisioning
//! pauses if more than the share `pause_at` are *lost*, that is, did not come into service. A single lost server never
//! causes a pause. Provisioning also pauses, and gets no probes, once `canary` servers are lost with *untried* brokers,
//! which no confirmed server uses. Other servers say nothing about those brokers, however many are confirmed.
//!
//! During a pause, single servers are tried as *probes*, and `canary` successes in a row end the pause. A revision
//! only gets probes if the machines are the likely cause:
//!
//! - The revision is *proven*: it was within `pause_at` after `PROVEN_AFTER` new servers, or as many renewals.
//! - Or each lost server never answered `configure`, or got a configuration with which another server works, apart
//!   from its name and credentials.
//!
//! Broken machines tend to come in batches, so the probe is the server whose name differs most from those of the lost
//! ones. The first probe starts `confirm_within` after the latest loss. That wait doubles with each failed probe, up
//! to an hour.
//!
//! For example, five confirmations raise the limit to 20, and 20 more raise it to 100. With `pause_at` of 10%,
//! two lost servers among the first ten results pause provisioning.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quartermaster_common::backoff::Backoff;
use quartermaster_common::text::counted;
use quartermaster_kit::time::rounded;
use quartermaster_proto::choria::Identity;

use crate::servers::record::ServerProvisioning;
use crate::servers::results::{ProvisioningOutcome, ProvisioningResult, ProvisioningResults};
use crate::servers::settings::CanarySettings;
use crate::servers::time::UnixMillis;

/// Number of remembered revisions.
const MAX_REVISIONS: usize = 32;
/// Number of servers that the reason of a pause names.
const NAMED: usize = 5;
/// A revision is proven once it was within `pause_at` over this many servers.
const PROVEN_AFTER: usize = 20;
/// Each recent confirmation allows this many unconfirmed servers.
const SLOTS_PER_CONFIRMATION: usize = 4;
/// The longest backoff after probes have failed.
const MAX_PROBE_DELAY: Duration = Duration::from_hours(1);

/// How many new servers may be configured with a revision now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Clearance {
    /// This many servers may be unconfirmed.
    Open(usize),
    /// The revision is paused, but one server may test whether the pause can end.
    Probe,
    Paused,
}

/// The number of bytes with which both names begin.
fn common_prefix(one: &Identity, other: &Identity) -> usize {
    let pairs = one.as_str().bytes().zip(other.as_str().bytes());
    pairs.take_while(|(a, b)| a == b).count()
}

/// The canary limit of one revision of helper and configuration, with the results from which it follows.
#[derive(Debug)]
pub(crate) struct CanaryLimit {
    revision: String,
    results: ProvisioningResults,
    /// The new servers that were recently confirmed, by time. There may be more of them than `results` keeps.
    confirmations: BTreeSet<(UnixMillis, Identity)>,
    /// These losses are kept apart from `results`, because the confirmations of other servers would push them out of
    /// that window.
    lost_with_untried_brokers: BTreeMap<Identity, ProvisioningResult>,
    /// The revision has worked for enough servers to get probes during a pause.
    pub is_proven: bool,
}

/// The automatic pause of a revision with which too many servers did not come into service.
pub(crate) struct CanaryPause<'a> {
    /// The limit and the results of the paused revision.
    pub canary_limit: &'a CanaryLimit,
    /// The reason for the pause, for operators.
    pub pause_cause: String,
}

/// The counts of a revision's results at one moment.
#[derive(Default)]
struct Tally {
    confirmed: usize,
    lost: usize,
    /// Under way for longer than any confirmed server took.
    slow: usize,
}

impl CanaryLimit {
    fn tally(&self, now: UnixMillis, settings: &CanarySettings) -> Tally {
        let confirmed = self.results.finished().filter(|result| result.is_confirmed());
        let times = confirmed.clone().map(|result| result.at.since(result.provisioning.started));
        // A server that turned up after it was lost says nothing about the usual time. Until a time is known, all open
        // provisionings count as slow.
        let slowest = times.filter(|took| *took <= settings.confirm_within).max();
        let is_slow = |result: &&ProvisioningResult| Some(now.since(result.provisioning.started)) > slowest;

        Tally {
            confirmed: confirmed.count(),
            lost: self.results.lost(),
            slow: self.results.values().take_while(is_slow).filter(|result| result.is_under_way()).count(),
        }
    }

    /// How many servers may be unconfirmed.
    pub(crate) fn limit(&self, now: UnixMillis, settings: &CanarySettings) -> usize {
        // This runs for each change of a server, and a large fleet has thousands of confirmations.
        let times = self.confirmations.iter().map(|(at, _)| *at);
        let outdated = times.clone().take_while(|at| now.since(*at) >= settings.confirm_within).count();
        let recent = self.confirmations.len() - outdated;

        // A loss only shows after `confirm_within`. Until then, the confirmations of a revision that works for most
        // servers would raise the limit without end. So while the slow servers would cause a pause, only the
        // confirmations from before the first of them are evidence.
        let Tally { confirmed, lost, slow } = self.tally(now, settings);
        let is_in_doubt = settings.is_too_many(lost + slow, confirmed.max(recent) + lost + slow);
        let first_doubt = self.results.values().find(|result| result.is_lost() || result.is_under_way());
        let until = first_doubt.filter(|_| is_in_doubt).map(|result| result.provisioning.started);

        let enough = settings.max_unconfirmed.div_ceil(SLOTS_PER_CONFIRMATION);
        let evidence = until
            .map_or(recent, |until| times.skip(outdated).take(enough).take_while(|at| *at <= until).count());
        (evidence * SLOTS_PER_CONFIRMATION).max(settings.initial_limit).min(settings.max_unconfirmed)
    }

    /// Ends a pause after enough probes, drops old confirmations, and notices when the revision is proven.
    fn advance(&mut self, now: UnixMillis, settings: &CanarySettings) {
        // After `canary` confirmed probes in a row, the losses before them no longer count.
        if let Some(from) =
            self.results.latest_streak(settings.initial_limit, |result| result.provisioning.is_probe)
        {
            self.start_over(from);
        }
        self.drop_confirmations_before(now - settings.confirm_within);

        if !self.is_proven {
            let Tally { confirmed, lost, slow } = self.tally(now, settings);
            let is_in_doubt = settings.is_too_many(lost + slow, confirmed + lost + slow);
            self.is_proven = confirmed + lost >= PROVEN_AFTER && !is_in_doubt;
        }
    }

    /// Disregards the finished provisionings that began before `from`, and the confirmations until then. Does nothing
    /// if they are disregarded already, so every `advance` may repeat the call.
    fn start_over(&mut self, from: UnixMillis) {
        if self.results.start_over(from) {
            self.drop_confirmations_before(from);
            self.lost_with_untried_brokers.retain(|_, loss| loss.provisioning.started >= from);
        }
    }

    fn drop_confirmations_before(&mut self, time: UnixMillis) {
        while self.confirmations.first().is_some_and(|(at, _)| *at < time) {
            self.confirmations.pop_first();
        }
    }

    /// Whether probes are allowed, because the losses are probably temporary or caused by the machines.
    pub(crate) fn may_probe(&self) -> bool {
        let mut losses = self.results.values().filter(|result| result.is_lost());
        self.is_proven || losses.all(|loss| loss.is_configuration_blameless)
    }

    /// How many servers with untried brokers may hold a slot. The lost ones have freed theirs, but still count.
    pub(crate) fn untried_limit(&self, settings: &CanarySettings) -> usize {
        // With a `canary` of 1, a second server has to be tried before the revision can pause.
        settings.initial_limit.saturating_sub(self.lost_with_untried_brokers.len()).max(1)
    }

    fn has_bad_brokers(&self, settings: &CanarySettings) -> bool {
        self.lost_with_untried_brokers.len() >= settings.initial_limit.max(2)
    }

    /// How many new servers this revision may have unconfirmed now, or whether it is paused.
    pub(crate) fn clearance(&self, now: UnixMillis, settings: &CanarySettings) -> Clearance {
        if self.has_bad_brokers(settings) {
            return Clearance::Paused;
        }
        if self.results.lost() == 0 {
            return Clearance::Open(self.limit(now, settings));
        }

        let Tally { confirmed, lost, slow } = self.tally(now, settings);
        if settings.is_too_many(lost, confirmed + lost) {
            let is_due = self.may_probe() && self.next_probe(settings).is_some_and(|at| at <= now);
            return if is_due { Clearance::Probe } else { Clearance::Paused };
        }

        // A lost server has freed its slot. If the slow servers would cause a pause once they are lost too, the limit
        // shrinks by those slots, so that no further servers take them while the pause is impending.
        let withheld = if settings.is_too_many(lost + slow, confirmed + lost + slow) { lost } else { 0 };
        Clearance::Open(self.limit(now, settings).saturating_sub(withheld))
    }

    /// When the next probe may begin: at once after a success, and with exponential backoff after failures. `None`
    /// while a probe is in progress.
    fn next_probe(&self, settings: &CanarySettings) -> Option<UnixMillis> {
        let probes = self.results.values().rev().take_while(|result| result.provisioning.is_probe);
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
    pub(crate) fn name_similarity(&self, host: &Identity) -> usize {
        let mut name_similarity = 0;
        for (age, (lost, _)) in self.lost().take(NAMED).enumerate() {
            // The latest loss weighs most.
            name_similarity += common_prefix(lost, host) * (NAMED - age);
        }
        name_similarity
    }

    /// The servers that did not come into service, with their reasons, the latest first.
    pub(crate) fn lost(&self) -> impl Iterator<Item = (&Identity, &str)> {
        let older =
            self.lost_with_untried_brokers.iter().filter(|(host, _)| self.results.get(host).is_none());
        self.results.iter().rev().chain(older).filter_map(|(host, result)| match &result.outcome {
            ProvisioningOutcome::Lost(why) => Some((host, why.as_str())),
            _ => None,
        })
    }

    /// The reason for pausing this revision, for operators. `None` if it is not paused.
    pub(crate) fn pause_cause(&self, now: UnixMillis, settings: &CanarySettings) -> Option<String> {
        if self.results.lost() == 0 && !self.has_bad_brokers(settings) {
            return None;
        }

        let revision = &self.revision;
        let Tally { confirmed, lost, .. } = self.tally(now, settings);
        let all = confirmed + lost;
        let (servers, examples): (_, Vec<_>) = if settings.is_too_many(lost, all) {
            let servers = format!("{lost} of the last {all} servers provisioned with revision {revision}");
            (servers, self.lost().take(NAMED).collect())
        } else if self.has_bad_brokers(settings) {
            let untried = &self.lost_with_untried_brokers;
            let servers = format!(
                "{} servers provisioned with revision {revision} and with brokers that no confirmed server uses",
                untried.len()
            );
            (servers, self.lost().filter(|(host, _)| untried.contains_key(*host)).take(NAMED).collect())
        } else {
            return None;
        };

        let (_, why) = examples.first()?;
        let names = examples.iter().map(|(host, _)| host.as_str()).collect::<Vec<_>>().join(", ");
        Some(format!("{servers} are not in service, such as {names} ({why})"))
    }

    /// Tells operators how the pause ends.
    pub(crate) fn advice(&self, settings: &CanarySettings) -> String {
        if self.may_probe() && !self.has_bad_brokers(settings) {
            let explanation = if self.is_proven {
                "This revision has worked before"
            } else {
                "The fault seems to be with those machines"
            };
            let wait = rounded(settings.confirm_within);
            let successes_end =
                counted(settings.initial_limit, "success in a row ends", "successes in a row end");
            format!(
                "{explanation}, so provisioning is retried after {wait}, one server at a time; {successes_end} \
                the pause"
            )
        } else {
            "Correct the rules or the helper, or run `quartermaster resume --reason REASON`".to_owned()
        }
    }
}

/// The canary limits of the recent revisions.
#[derive(Debug, Default)]
pub(crate) struct CanaryLimits {
    settings: CanarySettings,
    /// Ordered by use, with the latest revision at the back.
    all: VecDeque<CanaryLimit>,
    /// When the newest provisioning began.
    newest: UnixMillis,
    /// When an operator last ran `resume`.
    resumed_at: UnixMillis,
}

impl CanaryLimits {
    pub(crate) fn new(settings: CanarySettings) -> Self {
        Self { settings, ..Self::default() }
    }

    pub(crate) fn get(&self, revision: &str) -> Option<&CanaryLimit> {
        self.all.iter().rfind(|canary| canary.revision == revision)
    }

    /// The limits of all revisions that begin with this digest of the rules or the helper and our settings.
    pub(crate) fn of_digest(&self, digest: &str) -> impl Iterator<Item = &CanaryLimit> {
        self.all.iter().filter(move |canary| canary.revision.starts_with(digest))
    }

    /// Whether any revision counts this server as lost.
    pub(crate) fn counts_loss(&self, host: &Identity) -> bool {
        self.all.iter().any(|canary| {
            canary.results.get(host).is_some_and(ProvisioningResult::is_lost)
                || canary.lost_with_untried_brokers.contains_key(host)
        })
    }

    /// Stops blaming the losses on brokers that a confirmed server uses.
    pub(crate) fn note_tried_brokers(&mut self, are_tried: impl Fn(u64) -> bool) {
        for canary in &mut self.all {
            let losses = &mut canary.lost_with_untried_brokers;
            losses.retain(|_, loss| loss.provisioning.brokers.is_some_and(|brokers| !are_tried(brokers)));
        }
    }

    /// The revision that was used last among those with this digest of helper and configuration. A revision
    /// begins with its digest, and the helper may add to that.
    pub(crate) fn latest(&self, digest: &str) -> String {
        let canary = self.all.iter().rfind(|canary| canary.revision.starts_with(digest));
        canary.map_or(digest, |canary| &canary.revision).to_owned()
    }

    /// Makes this the latest revision.
    pub(crate) fn set_latest(&mut self, revision: &str) {
        let position = self.all.iter().rposition(|canary| canary.revision == revision);
        let known = position.and_then(|index| self.all.remove(index));
        let canary = known.unwrap_or_else(|| self.new_canary_limit(revision));

        self.all.push_back(canary);
        while self.all.len() > MAX_REVISIONS {
            self.all.pop_front();
        }
    }

    fn new_canary_limit(&self, revision: &str) -> CanaryLimit {
        let mut results = ProvisioningResults::default();
        results.start_over(self.resumed_at);

        CanaryLimit {
            revision: revision.to_owned(),
            results,
            confirmations: BTreeSet::new(),
            lost_with_untried_brokers: BTreeMap::new(),
            is_proven: false,
        }
    }

    /// Registers the revision of a provisioning. Provisionings may arrive in any order, and the revision of the newest
    /// one is the latest.
    pub(crate) fn note(&mut self, provisioning: &ServerProvisioning) {
        if provisioning.started >= self.newest {
            self.newest = provisioning.started;
            self.set_latest(&provisioning.revision);
        } else if self.get(&provisioning.revision).is_none() && self.all.len() < MAX_REVISIONS {
            // An older provisioning must not make its revision the latest, so the new entry moves to the front.
            self.set_latest(&provisioning.revision);
            self.all.rotate_right(1);
        }
    }

    /// Marks a revision as proven if it has renewed enough servers, even if it has provisioned few new ones.
    pub(crate) fn note_renewals(&mut self, revision: &str, renewals: &ProvisioningResults) {
        let unproven = self.all.iter_mut().rfind(|canary| canary.revision == revision && !canary.is_proven);
        let Some(canary) = unproven else { return };

        let own = renewals.values().filter(|result| result.provisioning.revision == revision);
        let confirmed = own.clone().filter(|result| result.is_confirmed()).count();
        let lost = own.filter(|result| result.is_lost()).count();
        canary.is_proven = confirmed >= PROVEN_AFTER && !self.settings.is_too_many(lost, confirmed + lost);
    }

    /// Sets the result of a server's latest provisioning as a new server.
    ///
    /// Its earlier confirmations still count, but a loss or an open provisioning is withdrawn from every revision. That
    /// is how a pause ends when lost servers come back. [`Self::note_tried_brokers`] must follow.
    pub(crate) fn set(&mut self, host: &Identity, result: Option<ProvisioningResult>) {
        let mut was_unconfirmed = false;
        for canary in &mut self.all {
            was_unconfirmed |= canary.lost_with_untried_brokers.remove(host).is_some();
            if canary.results.get(host).is_some_and(|old| !old.is_confirmed()) {
                canary.results.remove(host);
                was_unconfirmed = true;
            }
        }

        let Some(result) = result else { return };
        let revision = &result.provisioning.revision;
        self.note(&result.provisioning);
        let Some(canary) = self.all.iter_mut().rfind(|canary| canary.revision == *revision) else { return };
        // Each provisioning records whether its revision was proven when it began, so that `is_proven` can be restored
        // from the records.
        canary.is_proven |= result.provisioning.is_proven;

        // A record is reported again whenever it changes, but one confirmation must only raise the limit once.
        let is_known = canary
            .results
            .get(host)
            .is_some_and(|old| old.provisioning.started == result.provisioning.started);
        // A record that is read from storage was never seen unconfirmed. Its `at` is no confirmation if it is long
        // after the provisioning, but the time when the server became absent or came back.
        let is_prompt = result.at.since(result.provisioning.started) <= 2 * self.settings.confirm_within;
        let is_new_confirmation = result.is_confirmed() && !is_known && (was_unconfirmed || is_prompt);

        let at = result.at;
        let loss = (result.is_lost() && !result.is_configuration_blameless).then(|| result.clone());
        let is_in_window = canary.results.insert(host, result);
        if is_in_window && is_new_confirmation {
            canary.confirmations.insert((at, host.clone()));
        }
        if is_in_window && let Some(loss) = loss {
            canary.lost_with_untried_brokers.insert(host.clone(), loss);
        }
    }

    /// Updates all limits for the results so far. `resumed_at` is when an operator last ran `resume`.
    pub(crate) fn advance(&mut self, now: UnixMillis, resumed_at: UnixMillis) {
        self.resumed_at = resumed_at;
        for canary in &mut self.all {
            canary.start_over(resumed_at);
            canary.advance(now, &self.settings);
        }
    }
}
