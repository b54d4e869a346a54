//! The brake for renewals. A renewal takes a working server down, so it is more careful than that for new machines. Times are
//! Unix milliseconds.

use std::collections::HashSet;

use quartermaster_proto::choria::Identity;

use crate::rollout::records::results::{ChangeOutcome, ChangeResult, ChangeResults};
use crate::rollout::{StagingSettings, millis};

/// Maximum number of servers of which it is remembered that their cycles fail.
const MAX_FAILING: usize = 10_000;

/// Why a server is called back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    Due,
    /// An operator has asked for it, or so many are due that `canary` at a time would be too slow.
    Hurried,
    /// It is about to expire, so a call can't make things much worse.
    Expiring,
    /// Its cycle would fail, but waiting in provisioning mode is better than being locked out.
    LastCall,
}

/// Why renewal is held back.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenewalHold {
    #[error("renewal only calls servers that are about to expire while provisioning fails: {0}")]
    Failing(String),
    #[error("renewal tries single servers, because {0} did not serve again after the call")]
    Probing(Identity),
    #[error(
        "renewal only calls servers that are about to expire, because {0} servers did not serve again after their call, such as {1}. \
         Correct the helper or the configuration, or run `quartermaster resume --why REASON`"
    )]
    Stopped(usize, Identity),
    #[error(
        "renewal only calls servers that are about to expire, because the last {0} were shut down after their call, such as {1}. \
         If that is intended, run `quartermaster resume --why REASON`"
    )]
    Retiring(usize, Identity),
}

#[derive(Debug, Default)]
pub struct RenewalPace {
    results: ChangeResults,
    /// Only confirmations of later calls allow more than one at a time.
    careful_since: i64,
    /// The latest failure of the helper or our keys, unless a cycle has succeeded since.
    failure: Option<(i64, String)>,
    /// The servers of these failures.
    failing: HashSet<Identity>,
    /// Servers that failed although others succeeded afterwards. Their failures say nothing about the others.
    broken: HashSet<Identity>,
}

impl RenewalPace {
    pub fn set(&mut self, host: &Identity, result: Option<ChangeResult>) {
        match result {
            Some(result) => drop(self.results.insert(host, result)),
            None if self.results.get(host).is_some_and(ChangeResult::is_confirmed) => {}
            None => drop(self.results.remove(host)),
        }
    }

    pub const fn results(&self) -> &ChangeResults {
        &self.results
    }

    /// About how many seconds this many renewals take, `canary` at a time.
    pub fn seconds_for(&self, servers: usize, settings: &StagingSettings) -> i64 {
        let confirmed = self.results.values().filter(|result| result.is_confirmed());
        let mut times: Vec<_> =
            confirmed.map(|result| result.at.saturating_sub(result.change.started)).collect();
        times.sort_unstable();
        let rounds = i64::try_from(servers.div_ceil(settings.canary)).unwrap_or(i64::MAX);
        times.get(times.len() / 2).map_or(0, |usual| usual.saturating_mul(rounds) / 1000)
    }

    /// Begins with one server again.
    pub const fn be_careful(&mut self, now: i64) {
        self.careful_since = now;
    }

    /// The helper or our keys have failed for a server.
    pub fn cycle_failed(&mut self, host: &Identity, why: String, now: i64) {
        // The failures of a single server may be its own. Another server has to show that.
        let is_repetition = self.failing.len() == 1 && self.failing.contains(host);
        if !self.broken.contains(host) && !is_repetition {
            self.failing.extend((self.failing.len() < MAX_FAILING).then(|| host.clone()));
            self.failure = Some((now, why));
            self.be_careful(now);
        }
    }

    /// The helper and our keys have worked for a server.
    pub fn cycle_succeeded(&mut self, host: &Identity) {
        if self.broken.len() >= MAX_FAILING {
            self.broken.clear();
        }
        self.broken.extend(self.failing.drain());
        self.broken.remove(host);
        self.failure = None;
    }

    /// Forgets losses after enough good renewals, and notices an idle time. `resumed`: when an operator last released the brakes.
    pub fn advance(&mut self, now: i64, resumed: i64, settings: &StagingSettings) {
        let streak = self.results.latest_streak(settings.canary, |_| true);
        let last_loss =
            self.results.values().filter(|result| result.is_lost()).map(|result| result.change.started).min();
        self.results.start_over(
            streak.filter(|from| last_loss.is_some_and(|lost| lost < *from)).unwrap_or(0).max(resumed),
        );
        let is_recent = |result: &ChangeResult| {
            result.is_pending() || now.saturating_sub(result.at) < millis(settings.confirm_within)
        };
        if !self.results.values().any(is_recent) {
            self.be_careful(now);
        }
    }

    /// A change of helper or configuration may have cured the cause, so only the losses of this revision count.
    fn lost<'a>(
        &'a self,
        revision: &'a str,
    ) -> impl DoubleEndedIterator<Item = (&'a Identity, &'a ChangeResult)> + Clone {
        self.results.iter().filter(move |(_, result)| result.is_lost() && result.change.revision == revision)
    }

    fn recent_failure(&self, now: i64, settings: &StagingSettings) -> Option<&String> {
        let (at, why) = self.failure.as_ref()?;
        (now.saturating_sub(*at) < millis(settings.confirm_within)).then_some(why)
    }

    pub fn hold(&self, revision: &str, now: i64, settings: &StagingSettings) -> Option<RenewalHold> {
        let (lost, latest) =
            (self.lost(revision).count(), self.lost(revision).next_back().map(|(host, _)| host.clone()));
        match (latest, self.recent_failure(now, settings)) {
            (Some(host), _) if lost >= settings.canary => Some(RenewalHold::Stopped(lost, host)),
            (_, Some(why)) => Some(RenewalHold::Failing(why.clone())),
            (host, None) => self.retiring(revision, settings).or_else(|| host.map(RenewalHold::Probing)),
        }
    }

    /// A mistake in the rules or the helper must not shut the whole fleet down.
    fn retiring(&self, revision: &str, settings: &StagingSettings) -> Option<RenewalHold> {
        let ended = self.results.iter().rev().filter(|(_, result)| !result.is_pending());
        let mut retired = ended.take_while(|(_, result)| {
            result.outcome == ChangeOutcome::Retired && result.change.revision == revision
        });

        let (latest, _) = retired.next()?;
        let count = retired.count() + 1;
        (count >= settings.canary.max(2)).then(|| RenewalHold::Retiring(count, latest.clone()))
    }

    /// Whether another server may be called now. `is_suspect`: the revision is unproven and has harmed new machines.
    pub fn permits(
        &self,
        urgency: Urgency,
        revision: &str,
        is_suspect: bool,
        now: i64,
        settings: &StagingSettings,
    ) -> bool {
        let pending = self.results.values().filter(|result| result.is_pending()).count();
        let hold = self.hold(revision, now, settings);
        if urgency == Urgency::LastCall && !matches!(hold, Some(RenewalHold::Stopped(..))) {
            return pending < settings.max_unconfirmed;
        }

        if hold.is_none() && !is_suspect {
            let counts = |result: &&ChangeResult| {
                result.change.started >= self.careful_since && result.change.revision == revision
            };
            let confirmed =
                self.results.values().filter(counts).filter(|result| result.is_confirmed()).count();
            let most = match (confirmed, urgency) {
                (0, _) => 1,
                (_, Urgency::Due) => settings.canary,
                _ => (confirmed * 4).max(settings.canary),
            };
            return pending < most.min(settings.max_unconfirmed);
        }
        let last_loss = self.lost(revision).map(|(_, result)| result.at).max().unwrap_or(0);
        let has_waited = now.saturating_sub(last_loss) >= millis(settings.confirm_within);
        let has_recovered = self.results.values().next_back().is_some_and(ChangeResult::is_confirmed);
        let may_probe =
            matches!(hold, Some(RenewalHold::Probing(_))) && !is_suspect && (has_waited || has_recovered);
        let is_hopeless =
            matches!(hold, Some(RenewalHold::Stopped(..))) && self.recent_failure(now, settings).is_some();
        pending == 0
            && (may_probe || (urgency >= Urgency::Expiring && !is_hopeless && (has_waited || has_recovered)))
    }
}
