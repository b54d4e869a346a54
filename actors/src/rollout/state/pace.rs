//! The brake for renewals: how many servers may be called back at the same time.
//!
//! A renewal takes a working server down, so this brake is more careful than that for new machines. After a
//! pause, an idle time or a change, it begins with one server, and allows `canary` once that is confirmed.
//! More are only away at once in a hurry: after `quartermaster reprovision`, when they are about to expire,
//! or if the due servers would otherwise use up half of their remaining time.
//!
//! A loss that a new reply may have caused only holds what that reply changes; see `diffs.rs`. The holds here are for
//! all servers. Each has one cause, and says by itself when a single server may test whether that is gone. No hold
//! keeps servers back that are about to expire (by default, in the last tenth of their credential's life),
//! unless many were lost and cycles fail too.
//!
//! - While the helper fails, only servers that are about to expire are called. The failures of a single
//!   server may be its own, so another one is tried after `confirm_within`.
//! - After any other loss, one server is called at a time, until `canary` in a row are renewed. After `canary`
//!   such losses, only those that are about to expire are called, until the revision changes or an operator
//!   runs `resume`. If their replies are not to blame and the site has worked before, single servers are tried
//!   first, until two of them are lost too.
//! - Four times `canary` losses within a week hold renewal, however many were renewed in between. A closed
//!   firewall changes no reply, and a mistake may give each server another diff.
//! - So does a server that waits in provisioning mode because its diff is withheld.
//! - After a server was put back, the next one is called after `confirm_within`, or at once on request. From
//!   `canary` such servers in a row on, that delay doubles, up to an hour. One renewal ends it.

use std::collections::HashSet;
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use quartermaster_runtime::backoff::Backoff;

use super::diffs::{ConfirmedDiffs, DiffTallies, ReplyDiff};
use super::results::{ChangeOutcome, ChangeResult, ChangeResults};
use crate::rollout::counted;
use crate::rollout::settings::StagingSettings;
use crate::rollout::time::UnixMillis;

/// The longest delay between two servers that test whether renewal works again.
const MAX_DELAY: Duration = Duration::from_hours(1);
/// How many servers may be lost beyond `canary`, to find out whether the cause is still there.
pub(super) const PROBES: usize = 2;
/// So many times `canary` losses within this time hold renewal, whatever their cause.
const MAX_LOSSES: usize = 4;
const LOSSES_COUNT_FOR: Duration = Duration::from_hours(7 * 24);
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
        "renewal only calls servers that are about to expire, because {0} waits in provisioning mode and must not get {1}"
    )]
    Withholding(Identity, ReplyDiff),
    #[error(
        "renewal only calls servers that are about to expire, because the last {0} were shut down after their call, such as {1}. \
         If that is intended, run `quartermaster resume --why REASON`"
    )]
    Retiring(usize, Identity),
    #[error("renewal tries single servers, because {0} had to be put back: {1}")]
    PuttingBack(Identity, String),
    #[error(
        "renewal has stopped, because {0} is pending since it was called back: see `quartermaster host {0}`. \
         Servers that are about to expire are still called"
    )]
    Pending(Identity),
    #[error("renewal only calls servers that are about to expire while this revision is paused")]
    Suspect,
}

/// What the pace depends on besides the results of renewals.
pub struct PaceInputs<'a> {
    pub revision: &'a str,
    /// The revision has lost new machines, and its replies may be the cause.
    pub is_suspect: bool,
    pub has_proven_revision: bool,
    /// The latest server that was refused its name after a call, and since when.
    pub pending: Option<(UnixMillis, &'a Identity)>,
    /// When the rules' table or our keys last changed, if some server is known not to be shut down.
    pub data_changed: Option<UnixMillis>,
    /// The number of servers that are due.
    pub backlog: usize,
    /// The lost servers that still count, however long ago they were called.
    pub losses: &'a [(&'a Identity, ChangeResult)],
    pub diffs: &'a DiffTallies,
}

/// The pace at one moment.
#[derive(Debug, Clone)]
pub struct Pace {
    /// The gravest reason to hold renewal back.
    pub hold: Option<RenewalHold>,
    /// So much has failed that whoever waits for calls should give up.
    pub needs_operator: bool,
    /// About how long the due servers take, `canary` at a time.
    pub backlog_takes: Duration,
    away: usize,
    /// How many may be away without a hold.
    usual_limit: usize,
    hurried_limit: usize,
    /// `None` if last calls wait like those of other expiring servers.
    last_call_limit: Option<usize>,
    /// During a hold: from when a single server may go, and from when one that is expiring. `None` for never.
    probes_from: Option<UnixMillis>,
    expiring_from: Option<UnixMillis>,
    /// During a hold that only costs restarts: a request that is later than this needn't wait.
    requests_after: Option<UnixMillis>,
}

impl Pace {
    pub const OPEN: Self = Self {
        hold: None,
        needs_operator: false,
        backlog_takes: Duration::ZERO,
        away: 0,
        usual_limit: 1,
        hurried_limit: 1,
        last_call_limit: Some(1),
        probes_from: None,
        expiring_from: None,
        requests_after: None,
    };

    /// Whether another server may be called now. `requested`: when an operator has asked for it.
    pub fn has_room(&self, urgency: Urgency, requested: Option<UnixMillis>, now: UnixMillis) -> bool {
        if urgency == Urgency::LastCall
            && let Some(limit) = self.last_call_limit
        {
            return self.away < limit;
        }
        if self.hold.is_none() {
            return self.away < if urgency == Urgency::Due { self.usual_limit } else { self.hurried_limit };
        }

        let from = if urgency >= Urgency::Expiring { self.expiring_from } else { self.probes_from };
        let is_new_request = self.requests_after.is_some_and(|after| requested > Some(after));
        self.away == 0 && (is_new_request || from.is_some_and(|from| from <= now))
    }
}

/// A reason to hold renewal back, and from when a single server may test it. `None` for never.
type Hold = (RenewalHold, Option<UnixMillis>);

#[derive(Debug, Default)]
pub struct RenewalPace {
    results: ChangeResults,
    confirmed_diffs: ConfirmedDiffs,
    /// Only confirmations of later calls allow more than one at a time.
    careful_since: UnixMillis,
    /// The latest failure of the helper or our keys, unless a cycle has succeeded since.
    failure: Option<(UnixMillis, String)>,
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
                if put_back_cause(&result).is_some() {
                    self.careful_since = self.careful_since.max(result.at);
                }
                self.confirmed_diffs.note(&result);
                self.results.insert(host, result);
            }
            None if self.results.get(host).is_some_and(ChangeResult::is_confirmed) => {}
            None => {
                self.results.remove(host);
            }
        }
    }

    pub fn has_retired(&self) -> bool {
        self.results.values().any(|result| result.outcome == ChangeOutcome::Retired)
    }

    pub const fn results(&self) -> &ChangeResults {
        &self.results
    }

    pub const fn confirmed_diffs(&self) -> &ConfirmedDiffs {
        &self.confirmed_diffs
    }

    /// About how long this many renewals take, `canary` at a time.
    fn time_for(&self, servers: usize, settings: &StagingSettings) -> Duration {
        let confirmed = self.results.values().filter(|result| result.is_confirmed());
        let mut times: Vec<_> = confirmed.map(|result| result.at.since(result.change.started)).collect();
        times.sort_unstable();

        let median = times.get(times.len() / 2).copied().unwrap_or_default();
        median.saturating_mul(u32::try_from(servers.div_ceil(settings.canary)).unwrap_or(u32::MAX))
    }

    /// Begins with one server again.
    pub const fn be_careful(&mut self, now: UnixMillis) {
        self.careful_since = now;
    }

    /// The helper or our keys have failed for a server.
    pub fn cycle_failed(&mut self, host: &Identity, why: String, now: UnixMillis) {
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

    /// Ends the probing after enough good renewals, and notices an idle time. `resumed`: when an operator last
    /// released the brakes.
    pub fn advance(&mut self, now: UnixMillis, resumed: UnixMillis, settings: &StagingSettings) {
        // `streak` is when the latest `canary` confirmed renewals in a row began. If that is after a loss,
        // `start_over` drops all earlier results.
        let streak = self.results.latest_streak(settings.canary, |_| true);
        let losses = self.results.values().filter(|result| result.is_general_loss());
        let first_loss = losses.map(|result| result.change.started).min();
        let recovered = match (first_loss, streak) {
            (Some(loss), Some(streak)) if loss < streak => streak,
            _ => UnixMillis::default(),
        };
        self.results.start_over(recovered.max(resumed));

        let is_recent =
            |result: &ChangeResult| result.is_under_way() || now.since(result.at) < settings.confirm_within;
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
        self.results
            .iter()
            .filter(move |(_, result)| result.is_general_loss() && result.change.revision == revision)
    }

    fn recent_failure(&self, now: UnixMillis, settings: &StagingSettings) -> Option<&String> {
        let (at, why) = self.failure.as_ref()?;
        (now.since(*at) < settings.confirm_within).then_some(why)
    }

    pub fn at(&self, inputs: &PaceInputs<'_>, now: UnixMillis, settings: &StagingSettings) -> Pace {
        let revision = inputs.revision;
        let failure = self.recent_failure(now, settings);
        let has_lost_many = self.lost(revision).count() >= settings.canary;

        let losses = self.losses(inputs, settings);
        let (many_losses, few_losses) = if has_lost_many { (losses, None) } else { (None, losses) };
        let scattered = scattered_losses(inputs, now, settings);
        let withholding = withholding(inputs);
        let is_stopped = has_lost_many || scattered.is_some() || withholding.is_some();
        let graver = [
            self.pending(inputs).map(|hold| (hold, None)),
            scattered.map(|hold| (hold, None)),
            withholding.map(|hold| (hold, None)),
            many_losses,
            failure.map(|why| (RenewalHold::Failing(why.clone()), None)),
            self.retiring(inputs, settings),
            few_losses,
        ];
        let mut holds: Vec<Hold> = graver.into_iter().flatten().collect();
        let is_only_putting_back = holds.is_empty() && !inputs.is_suspect;
        holds.extend(self.putting_back(revision, now, settings));
        holds.extend(inputs.is_suspect.then_some((RenewalHold::Suspect, None)));

        let needs_operator = is_stopped
            || self.put_back(revision).count() >= settings.canary && !holds.is_empty()
            || holds.iter().any(|hold| {
                matches!(
                    hold,
                    (RenewalHold::Pending(_) | RenewalHold::Retiring(..) | RenewalHold::Suspect, None)
                )
            });
        let is_hopeless = has_lost_many && failure.is_some();
        let latest_put_back = self.put_back(revision).map(|(_, result, _)| result.at).max();

        Pace {
            probes_from: holds
                .iter()
                .try_fold(UnixMillis::default(), |latest, (_, from)| Some(latest.max((*from)?))),
            hold: holds.into_iter().next().map(|(hold, _)| hold),
            needs_operator,
            backlog_takes: self.time_for(inputs.backlog, settings),
            away: self.results.under_way(),
            usual_limit: self.limit(Urgency::Due, revision, settings),
            hurried_limit: self.limit(Urgency::Hurried, revision, settings),
            // Such a server is expected to fail its cycle, so only many lost servers hold it back.
            last_call_limit: (!has_lost_many).then_some(settings.max_unconfirmed),
            expiring_from: (!is_hopeless).then(|| self.after_losses(revision, settings.confirm_within)),
            requests_after: latest_put_back.filter(|_| is_only_putting_back),
        }
    }

    /// The end of this delay after the latest loss. It is over once a later server has been renewed.
    fn after_losses(&self, revision: &str, delay: Duration) -> UnixMillis {
        let has_recovered = self.results.values().next_back().is_some_and(ChangeResult::is_confirmed);
        let last_loss = self.lost(revision).map(|(_, result)| result.at).max();
        last_loss.filter(|_| !has_recovered).map(|at| at + delay).unwrap_or_default()
    }

    /// After a few losses, any server may test whether renewal works. After many, only if no reply is to blame and
    /// the site has worked before, so that the machines may simply have been switched off.
    fn losses(&self, inputs: &PaceInputs<'_>, settings: &StagingSettings) -> Option<Hold> {
        let lost = self.lost(inputs.revision);
        let (latest, _) = lost.clone().next_back()?;

        let mut failed_probes = 0;
        if let Some((_, last_canary)) = lost.clone().nth(settings.canary.saturating_sub(1)) {
            let has_worked =
                inputs.has_proven_revision || self.results.values().any(ChangeResult::is_confirmed);
            let is_blameless = lost.clone().all(|(_, loss)| loss.is_reply_blameless);
            failed_probes = lost.clone().filter(|(_, loss)| loss.change.started > last_canary.at).count();

            if !has_worked || !is_blameless || failed_probes >= PROBES {
                return Some((RenewalHold::Stopped(lost.count(), latest.clone()), None));
            }
        }

        let delay = backoff(settings, MAX_DELAY, failed_probes);
        Some((RenewalHold::Probing(latest.clone()), Some(self.after_losses(inputs.revision, delay))))
    }

    /// The next server would most likely be pending too, unless one has been renewed since.
    fn pending(&self, inputs: &PaceInputs<'_>) -> Option<RenewalHold> {
        let (since, host) = inputs.pending?;
        let is_refuted =
            self.results.values().any(|result| result.is_confirmed() && result.change.started > since);
        (!is_refuted).then(|| RenewalHold::Pending(host.clone()))
    }

    /// The servers that were put back since the last one that was renewed, the latest first, with their causes.
    fn put_back<'a>(
        &'a self,
        revision: &'a str,
    ) -> impl Iterator<Item = (&'a Identity, &'a ChangeResult, &'a str)> {
        let latest = self.results.iter().rev().take_while(|(_, result)| !result.is_confirmed());
        let own = latest.filter(move |(_, result)| result.change.revision == revision);
        own.filter_map(|(host, result)| Some((host, result, put_back_cause(result)?)))
    }

    /// The delay grows once `canary` attempts in a row have failed. Servers that were away together count as one.
    fn putting_back(&self, revision: &str, now: UnixMillis, settings: &StagingSettings) -> Option<Hold> {
        let (host, latest, cause) = self.put_back(revision).next()?;

        let pairs = self.put_back(revision).zip(self.put_back(revision).skip(1));
        let repetitions =
            pairs.filter(|((_, later, _), (_, earlier, _))| later.change.started >= earlier.at).count();
        let delay = backoff(settings, MAX_DELAY, (repetitions + 2).saturating_sub(settings.canary));

        let from = latest.at + delay;
        (now < from).then(|| (RenewalHold::PuttingBack(host.clone(), cause.to_owned()), Some(from)))
    }

    /// A mistake in the rules or the helper must not shut the whole fleet down. So renewal is held if the
    /// latest servers were all retired: shut down by the helper's decision instead of configured. A later
    /// change of the data may have corrected the mistake.
    fn retiring(&self, inputs: &PaceInputs<'_>, settings: &StagingSettings) -> Option<Hold> {
        let ended = self.results.iter().rev().filter(|(_, result)| !result.is_under_way());
        let mut retired = ended.take_while(|(_, result)| {
            result.outcome == ChangeOutcome::Retired && result.change.revision == inputs.revision
        });

        let (latest, result) = retired.next()?;
        let count = retired.count() + 1;
        let probes_from = inputs.data_changed.filter(|changed| *changed > result.at);

        (count >= settings.canary.max(2)).then(|| (RenewalHold::Retiring(count, latest.clone()), probes_from))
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

/// `None` also if it was put back to spare it a diff, which says nothing about servers with other diffs.
fn put_back_cause(result: &ChangeResult) -> Option<&str> {
    match &result.outcome {
        ChangeOutcome::PutBack(cause) if !result.change.is_withheld => Some(cause),
        _ => None,
    }
}

fn scattered_losses(
    inputs: &PaceInputs<'_>,
    now: UnixMillis,
    settings: &StagingSettings,
) -> Option<RenewalHold> {
    let recent = inputs.losses.iter().filter(|(_, loss)| {
        loss.is_general_loss() && !loss.is_waiting && now.since(loss.at) < LOSSES_COUNT_FOR
    });

    let count = recent.clone().count() + inputs.diffs.losses();
    let example = recent.map(|(host, _)| *host).min().or_else(|| inputs.diffs.example())?;
    (count >= MAX_LOSSES * settings.canary).then(|| RenewalHold::Stopped(count, example.clone()))
}

/// The next server might have to wait too, because nothing shows its diff before its call.
fn withholding(inputs: &PaceInputs<'_>) -> Option<RenewalHold> {
    let waiting = inputs.losses.iter().filter(|(_, loss)| loss.waits_for_diff());
    let (host, loss) = waiting.min_by_key(|(host, _)| *host)?;
    Some(RenewalHold::Withholding((*host).clone(), loss.change.diff.clone()?))
}

fn backoff(settings: &StagingSettings, cap: Duration, failures: usize) -> Duration {
    Backoff { first: settings.confirm_within, cap }.delay(u32::try_from(failures).unwrap_or(u32::MAX))
}
