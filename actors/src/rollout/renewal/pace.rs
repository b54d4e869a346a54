//! The brake for renewals: how many servers may be *called back* into provisioning mode at the same time.
//!
//! A renewal takes a working server down, so this brake is more careful than that for new machines. It begins
//! with one server. Once that is *confirmed*, which means seen serving again, it allows the small number in
//! the setting `canary`. Servers that don't serve again (are *lost*) and failing *cycles* (attempts to
//! provision) put renewal on *hold*. A *revision* is one version of the configuration and of the *helper*,
//! which decides what servers get. Times are Unix milliseconds.
//!
//! The setting `confirm_within` is the time that a server has to come up, and `max_unconfirmed` is the most
//! servers that may ever be away at once.

use std::collections::HashSet;

use quartermaster_proto::choria::Identity;

use crate::rollout::records::results::{ChangeOutcome, ChangeResult, ChangeResults};
use crate::rollout::{StagingSettings, counted, millis};

/// Maximum number of servers of which it is remembered that their cycles fail.
const MAX_FAILING: usize = 10_000;
/// In a hurry, this many servers may be away for each one that was confirmed.
const CALLS_PER_CONFIRMATION: usize = 4;

/// Why a server is called back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The regular time to renew its credential has come.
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
        "renewal only calls servers that are about to expire, because {servers} did not serve again after {their} call, such as {1}. \
         Correct the helper or the configuration, or run `quartermaster resume --why REASON`",
        servers = counted(*.0, "server", "servers"),
        their = if *.0 == 1 { "its" } else { "their" }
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
    /// Sets or removes the result of a server's renewal. A confirmation is never removed.
    pub fn set(&mut self, host: &Identity, result: Option<ChangeResult>) {
        match result {
            Some(result) => {
                self.results.insert(host, result);
            }
            None if self.results.get(host).is_some_and(ChangeResult::is_confirmed) => {}
            None => {
                self.results.remove(host);
            }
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
        let Some(median) = times.get(times.len() / 2) else { return 0 };

        let rounds = i64::try_from(servers.div_ceil(settings.canary)).unwrap_or(i64::MAX);
        median.saturating_mul(rounds) / 1000
    }

    /// Begins with one server again.
    pub const fn be_careful(&mut self, now: i64) {
        self.careful_since = now;
    }

    /// The helper or our keys have failed for a server.
    pub fn cycle_failed(&mut self, host: &Identity, why: String, now: i64) {
        // The failures of a single server may be its own. Another server has to show that.
        let is_repetition = self.failing.len() == 1 && self.failing.contains(host);
        if self.broken.contains(host) || is_repetition {
            return;
        }

        if self.failing.len() < MAX_FAILING {
            self.failing.insert(host.clone());
        }
        self.failure = Some((now, why));
        self.be_careful(now);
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

    /// Forgets losses after enough good renewals, and notices an idle time. `resumed`: when an operator last
    /// released the brakes.
    pub fn advance(&mut self, now: i64, resumed: i64, settings: &StagingSettings) {
        // `streak` is when the latest `canary` confirmed renewals in a row began. If that is after a loss,
        // `start_over` drops all earlier results.
        let streak = self.results.latest_streak(settings.canary, |_| true);
        let first_loss =
            self.results.values().filter(|result| result.is_lost()).map(|result| result.change.started).min();
        let recovered = match (first_loss, streak) {
            (Some(loss), Some(streak)) if loss < streak => streak,
            _ => 0,
        };
        self.results.start_over(recovered.max(resumed));

        let is_recent = |result: &ChangeResult| {
            result.is_pending() || now.saturating_sub(result.at) < millis(settings.confirm_within)
        };
        if !self.results.values().any(is_recent) {
            self.be_careful(now);
        }
    }

    /// A change of helper or configuration may have cured the cause, so only the losses of this revision
    /// count.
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

    /// The most serious reason to hold renewal back, if there is any.
    pub fn hold(&self, revision: &str, now: i64, settings: &StagingSettings) -> Option<RenewalHold> {
        let lost = self.lost(revision).count();
        let latest_lost = self.lost(revision).next_back().map(|(host, _)| host);

        if lost >= settings.canary
            && let Some(host) = latest_lost
        {
            return Some(RenewalHold::Stopped(lost, host.clone()));
        }
        if let Some(why) = self.recent_failure(now, settings) {
            return Some(RenewalHold::Failing(why.clone()));
        }
        if let Some(retiring) = self.retiring(revision, settings) {
            return Some(retiring);
        }
        latest_lost.cloned().map(RenewalHold::Probing)
    }

    /// A mistake in the rules or the helper must not shut the whole fleet down. So renewal is held if the
    /// latest servers were all *retired*: shut down by the helper's decision instead of configured.
    fn retiring(&self, revision: &str, settings: &StagingSettings) -> Option<RenewalHold> {
        let ended = self.results.iter().rev().filter(|(_, result)| !result.is_pending());
        let mut retired = ended.take_while(|(_, result)| {
            result.outcome == ChangeOutcome::Retired && result.change.revision == revision
        });

        let (latest, _) = retired.next()?;
        let count = retired.count() + 1;
        (count >= settings.canary.max(2)).then(|| RenewalHold::Retiring(count, latest.clone()))
    }

    /// Whether another server may be called now. `is_suspect`: the revision has harmed new machines, and has
    /// not worked before.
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
        let is_stopped = matches!(hold, Some(RenewalHold::Stopped(..)));
        // Such a server is expected to fail its cycle, so only many lost servers hold it back.
        if urgency == Urgency::LastCall && !is_stopped {
            return pending < settings.max_unconfirmed;
        }

        if hold.is_none() && !is_suspect {
            return pending < self.limit(urgency, revision, settings);
        }

        // Something is wrong, so servers go one at a time, and not right after a loss.
        let last_loss = self.lost(revision).map(|(_, result)| result.at).max().unwrap_or(0);
        let has_waited = now.saturating_sub(last_loss) >= millis(settings.confirm_within);
        let has_recovered = self.results.values().next_back().is_some_and(ChangeResult::is_confirmed);
        let is_loss_recent = !has_waited && !has_recovered;
        if pending > 0 || is_loss_recent {
            return false;
        }

        // After a few losses, any server may test whether renewal works. Otherwise only those go that would
        // soon expire anyway, and not even they if cycles fail on top of many losses.
        let may_probe = matches!(hold, Some(RenewalHold::Probing(_))) && !is_suspect;
        let is_hopeless = is_stopped && self.recent_failure(now, settings).is_some();
        may_probe || (urgency >= Urgency::Expiring && !is_hopeless)
    }

    /// How many servers may be away at the same time while nothing is wrong.
    fn limit(&self, urgency: Urgency, revision: &str, settings: &StagingSettings) -> usize {
        let confirmed = self
            .results
            .values()
            .filter(|result| {
                result.change.started >= self.careful_since && result.change.revision == revision
            })
            .filter(|result| result.is_confirmed())
            .count();

        let limit = match (confirmed, urgency) {
            (0, _) => 1,
            (_, Urgency::Due) => settings.canary,
            _ => (confirmed * CALLS_PER_CONFIRMATION).max(settings.canary),
        };
        limit.min(settings.max_unconfirmed)
    }
}
