//! Computes when each server is renewed, and keeps the queue from which the renewal loop takes due servers (through
//! `state.rs`). It also knows when our signing key and the CA expire.
//!
//! Each server has its own moment within `renewal.between` of its credential's lifetime. A hash of its name selects
//! that moment, so all instances agree on it. The server is *planned* until then, and *due* afterwards. Both sets may
//! have outdated entries, so the server's record is checked whenever an entry is taken.
//!
//! Shortly before the expiry, *emergency renewal* begins. If many servers expire together, it begins earlier, by the
//! *lead time* that is needed to reprovision all of them at `renewal.rate`.
//!
//! Two more limits affect the time. `renewal.window` is a recurring maintenance window, for which due servers wait. And
//! a server can only return to provisioning mode until its provisioning.jwt expires, at
//! `credential.provisioning_jwt_expires`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use quartermaster_proto::choria::Identity;

use crate::servers::credential::ServerCredential;
use crate::servers::record::{RecordPhase, ServerRecord};
use crate::servers::settings::{Percent, RenewalSettings};
use crate::servers::time::{DAY, UnixSeconds};

/// The shortest time between two attempts to renew a server.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long the lead times are reused, because computing them visits every record.
const LEAD_TIMES_KEPT: Duration = Duration::from_secs(30);

/// The CA of an issued certificate, according to a server's record. The greatest value is the CA of the latest
/// certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KnownCa {
    /// When the credential that came with it was issued.
    last_issued_at: UnixSeconds,
    pub expires: UnixSeconds,
}

/// The CA with which this instance signs certificates, from a file or in HashiCorp Vault.
#[derive(Debug, Clone, Copy)]
struct OwnCa {
    /// When this instance first saw this expiry. Until then, another CA may have signed.
    since: UnixSeconds,
    expires: UnixSeconds,
}

/// When to evaluate a due server again.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NextEvaluation {
    /// The longest delay.
    pub longest: Duration,
    /// A time at which the decision changes.
    pub until: Option<UnixSeconds>,
    /// The decision also changes when the present fleet-wide stop or backoff ends.
    pub waits_for_fleet: bool,
}

#[derive(Debug, Default)]
pub(crate) struct RenewalSchedule {
    settings: RenewalSettings,
    /// When to consider each server. May contain outdated entries.
    planned: BTreeSet<(UnixSeconds, Identity)>,
    /// Like `planned`, for due servers that wait while renewal is stopped or backing off. They become due at once
    /// when that ends.
    fleet_waiters: BTreeSet<(UnixSeconds, Identity)>,
    /// The due servers, ordered by expiry.
    due: BTreeSet<(UnixSeconds, Identity)>,
    /// The time of the last [`Self::pop_due`], by which a clock that was set back is noticed.
    last_checked: UnixSeconds,
    /// For each expiry, how long before it reprovisioning must begin so that all servers get their turn.
    lead_times: BTreeMap<UnixSeconds, Duration>,
    /// When `lead_times` was computed.
    lead_times_at: UnixSeconds,
    /// The CA of the latest certificate that any server has received.
    pub ca: Option<KnownCa>,
    /// The CA with which this instance would sign now. It differs from `ca` after a replacement, until a certificate is
    /// issued.
    own_ca: Option<OwnCa>,
    /// Expiry of `jwt_signing_token`. No token that we issue is accepted after that.
    pub signer_expires: Option<UnixSeconds>,
    /// `server_jwt_validity`; `None` if no tokens are issued.
    pub token_validity: Option<Duration>,
    /// The time that a server has to come back after a reprovision request.
    pub confirm_within: Duration,
}

impl RenewalSchedule {
    pub(crate) fn new(
        settings: RenewalSettings,
        token_validity: Option<Duration>,
        confirm_within: Duration,
    ) -> Self {
        Self { settings, token_validity, confirm_within, ..Self::default() }
    }

    pub(crate) const fn is_rollback_enabled(&self) -> bool {
        self.settings.rollback
    }

    pub(crate) const fn renews_automatically(&self) -> bool {
        self.settings.enabled
    }

    pub(crate) const fn settings(&self) -> &RenewalSettings {
        &self.settings
    }

    /// `renewal.max_failures`. `None` if it is not set.
    pub(crate) const fn max_failures(&self) -> Option<usize> {
        self.settings.max_failures
    }

    /// Plans the renewal of a server whose record has changed, and notes its CA if that is the latest one seen.
    pub(crate) fn add(&mut self, host: &Identity, record: &ServerRecord) {
        let credential = &record.credential;
        if let Some(expires) = credential.ca_expires {
            let ca = KnownCa { last_issued_at: credential.began(), expires };
            if self.ca.is_none_or(|known| known < ca) {
                self.ca = Some(ca);
            }
        }

        if is_running(record)
            && let Some(at) = self.renews(host, credential)
        {
            self.planned.insert((at, host.clone()));
        }
    }

    /// Notes when the CA expires with which this instance signs now.
    pub(crate) fn note_own_ca(&mut self, expires: UnixSeconds, now: UnixSeconds) {
        if self.own_ca.is_none_or(|known| known.expires != expires) {
            self.own_ca = Some(OwnCa { since: now, expires });
        }
    }

    /// Delays the next renewal of a server whose reprovision request has failed.
    pub(crate) fn postpone(&mut self, host: &Identity, credential: &ServerCredential, now: UnixSeconds) {
        let Some(at) = self.renews(host, credential) else { return };
        let Some(expires) = credential.expires else { return };

        let retry_at = now + retry_delay(expires, now, DAY);
        self.planned.remove(&(at, host.clone()));
        self.planned.insert((at.max(retry_at), host.clone()));
    }

    /// When the server is renewed. A hash of its name selects the moment, so it is the same on all instances.
    pub(crate) fn renews(&self, host: &Identity, credential: &ServerCredential) -> Option<UnixSeconds> {
        if !self.settings.enabled {
            return None;
        }

        let [start, end] = self.settings.between.0;
        let earliest = credential.at(start)?;
        let latest = credential.at(end)?;
        let window = latest.0.saturating_sub(earliest.0).max(1);

        let hash = digest(&SHA256, host.as_str().as_bytes());
        let offset = i64::from_be_bytes(*hash.as_ref().first_chunk()?).rem_euclid(window);
        Some(earliest + Duration::from_secs(offset.unsigned_abs()))
    }

    /// The maintenance window that is open at this time or opens next. `None` if none is configured, or if it opens
    /// too late for this credential or the server's provisioning.jwt.
    fn window_for(&self, credential: &ServerCredential, time: UnixSeconds) -> Option<Range<UnixSeconds>> {
        let open = self.settings.window.as_ref()?.next(time)?;
        let could_return = credential
            .provisioning_jwt_expires
            .is_none_or(|expires| open.start + self.confirm_within < expires);

        (could_return && !self.is_about_to_expire(credential, open.start)).then_some(open)
    }

    /// Until when a server that is due at `due` waits for `renewal.window`. `None` if it doesn't wait.
    pub(crate) fn wait_for_window(
        &self,
        credential: &ServerCredential,
        due: UnixSeconds,
        now: UnixSeconds,
    ) -> Option<UnixSeconds> {
        let earliest = due.max(now);
        let mut until = self.window_for(credential, earliest)?.start;

        // A server that has missed a window may be switched off during all of them. So it only waits for another one
        // until `window_ignored_from`, and is then renewed at any time.
        let has_missed_one = self.window_for(credential, due).is_some_and(|first| first.end <= now);
        if has_missed_one && let Some(latest) = self.window_ignored_from(credential) {
            until = until.min(latest);
        }
        (earliest < until).then_some(until)
    }

    /// Whether `renewal.between` is over, and so is the first window that the server could have used.
    pub(crate) fn is_overdue(
        &self,
        host: &Identity,
        credential: &ServerCredential,
        now: UnixSeconds,
    ) -> bool {
        let [_, end] = self.settings.between.0;
        let window = || self.window_for(credential, self.renews(host, credential)?);
        credential.at(end).is_some_and(|at| at < now) && window().is_none_or(|open| open.end <= now)
    }

    /// Halfway between the end of `renewal.between` and the expiry.
    fn window_ignored_from(&self, credential: &ServerCredential) -> Option<UnixSeconds> {
        let [_, end] = self.settings.between.0;
        credential.at(Percent(end.0.midpoint(100)))
    }

    /// When emergency renewal begins: in the last 2 % of a credential's lifetime. That period is extended to the time
    /// that a few renewals take, or to the lead time, but not beyond 10 %.
    pub(crate) fn emergency_from(&self, credential: &ServerCredential) -> Option<UnixSeconds> {
        let (expires, life) = credential.expires.zip(credential.life())?;
        let period = (life / 50).max(3 * self.confirm_within).max(self.lead_time(expires)).min(life / 10);
        Some(expires - period)
    }

    pub(crate) fn is_about_to_expire(&self, credential: &ServerCredential, now: UnixSeconds) -> bool {
        self.emergency_from(credential).is_some_and(|from| from <= now)
    }

    /// Whether an emergency renewal can no longer wait for slow start, in which each lost server delays all others
    /// for `confirm_within`.
    ///
    /// That is the case in the second half of the emergency period, and within the lead time.
    pub(crate) fn is_too_late_for_slow_start(&self, credential: &ServerCredential, now: UnixSeconds) -> bool {
        let Some((from, expires)) = self.emergency_from(credential).zip(credential.expires) else {
            return false;
        };
        expires.since(now) <= expires.since(from) / 2 || self.is_within_lead_time(credential, now)
    }

    /// Whether the lead time has begun: so many servers expire with this one or soon after it that reprovisioning has
    /// to start.
    pub(crate) fn is_within_lead_time(&self, credential: &ServerCredential, now: UnixSeconds) -> bool {
        credential.expires.is_some_and(|expires| expires.since(now) <= self.lead_time(expires))
    }

    fn lead_time(&self, expires: UnixSeconds) -> Duration {
        self.lead_times.get(&expires).copied().unwrap_or_default()
    }

    /// The time to allow for reprovisioning this many servers. It is twice what `renewal.rate` needs, because checks
    /// take time too, and a skipped server is only evaluated now and then.
    fn time_for(&self, servers: usize) -> Duration {
        let servers = u32::try_from(servers).unwrap_or(u32::MAX);
        Duration::from_mins(2).saturating_mul(servers) / self.settings.rate.max(1)
    }

    /// Plans backwards from the last expiry, so that only servers that expire close together add up.
    fn update_lead_times(&mut self, servers: &BTreeMap<Identity, Box<ServerRecord>>, now: UnixSeconds) {
        // Servers that wait in provisioning mode after an emergency renewal still count, so that their emergency
        // doesn't end.
        let counted = servers.values().filter(|record| is_running(record) || record.is_reprovisioning());
        let mut counts = BTreeMap::<UnixSeconds, usize>::new();
        for expires in counted.filter_map(|record| record.credential.expires) {
            *counts.entry(expires).or_default() += 1;
        }

        self.lead_times.clear();
        self.lead_times_at = now;

        // `start` is when reprovisioning must begin for all servers that expire at `expires` or later.
        let mut start = UnixSeconds::END.millis();
        for (&expires, &count) in counts.range(now..).rev() {
            start = start.min(expires.millis()) - self.time_for(count);
            self.lead_times.insert(expires, expires.millis().since(start));
        }
    }

    /// Whether the server may be unable to return once its credential has expired. With an expired certificate, a
    /// server can't connect. What it does with an expired token depends on its version.
    pub(crate) fn expiry_may_lock_out(&self, credential: &ServerCredential) -> bool {
        self.settings.enabled && (self.token_validity.is_none() || credential.returns_by_itself != Some(true))
    }

    /// Whether to try a renewal to find out if an expiring CA has been replaced. Only a renewal shows the whole chain.
    ///
    /// Servers whose certificate ends with the CA are otherwise not renewed. There are two reasons to try one:
    ///
    /// - Our own CA lasts longer than `ca`, and no certificate has been issued since we first saw it.
    /// - A quarter of the time has passed that `ca` had left when it was last seen, and a server could still come back
    ///   before it expires.
    ///
    /// The renewal updates `last_issued_at`. If it has gained nothing, the other servers are therefore blocked again.
    pub(crate) fn may_have_new_ca(&self, now: UnixSeconds) -> bool {
        let Some(KnownCa { last_issued_at, expires }) = self.ca else { return false };

        let has_better_signer =
            self.own_ca.is_some_and(|own| own.since >= last_issued_at && own.expires > expires);
        let wait = (expires.since(last_issued_at) / 4).max(self.confirm_within);
        let has_waited = now >= last_issued_at + wait;
        let can_return = now < expires - self.confirm_within;

        has_better_signer || (can_return && has_waited)
    }

    /// When [`Self::pop_due`] may have another server.
    pub(crate) fn next_due(&self) -> Option<UnixSeconds> {
        if self.due.is_empty() {
            self.planned.first().into_iter().chain(self.fleet_waiters.first()).map(|(at, _)| *at).min()
        } else {
            // The start of the epoch, which means at once.
            Some(UnixSeconds::default())
        }
    }

    /// Removes and returns the due server that expires first, with its expiry. `schedule_evaluation` schedules it
    /// again.
    pub(crate) fn pop_due(
        &mut self,
        servers: &BTreeMap<Identity, Box<ServerRecord>>,
        now: UnixSeconds,
    ) -> Option<(Identity, UnixSeconds)> {
        let was_clock_set_back = now < self.last_checked;
        self.last_checked = now;
        if was_clock_set_back {
            // Postponed servers may now be planned far too late.
            self.planned.clear();
            self.fleet_waiters.clear();
            for (host, record) in servers {
                self.add(host, record);
            }
        }

        for waiting in [&mut self.planned, &mut self.fleet_waiters] {
            while waiting.first().is_some_and(|(at, _)| *at <= now) {
                let (_, host) = waiting.pop_first()?;
                let expires = servers.get(&host).and_then(|record| record.credential.expires);
                if let Some(expires) = expires {
                    self.due.insert((expires, host));
                }
            }
        }

        loop {
            let (expires, host) = self.due.pop_first()?;

            // The entry is outdated if the server has been changed or renewed since it was planned.
            let Some(record) = servers.get(&host) else { continue };
            let credential = &record.credential;
            if !is_running(record) || self.renews(&host, credential).is_none_or(|at| at > now) {
                continue;
            }

            // Lead times don't matter while there is time to reprovision the whole fleet.
            let is_near = (now..=now + self.time_for(servers.len())).contains(&expires);
            let is_recent = (self.lead_times_at..self.lead_times_at + LEAD_TIMES_KEPT).contains(&now);
            if is_near && !is_recent {
                self.update_lead_times(servers, now);
            }
            return Some((host, expires));
        }
    }

    /// Schedules the next evaluation of a due server.
    pub(crate) fn schedule_evaluation(
        &mut self,
        host: &Identity,
        expires: UnixSeconds,
        now: UnixSeconds,
        NextEvaluation { longest, until, waits_for_fleet }: NextEvaluation,
    ) {
        let until = until.filter(|until| *until > now).unwrap_or(UnixSeconds::END);
        let at = (now + retry_delay(expires, now, longest)).min(until);
        if waits_for_fleet { &mut self.fleet_waiters } else { &mut self.planned }.insert((at, host.clone()));
    }

    pub(crate) fn has_fleet_waiters(&self) -> bool {
        !self.fleet_waiters.is_empty()
    }

    /// Makes the servers due again that have waited while renewal was stopped or backing off.
    pub(crate) fn release_fleet_waiters(&mut self) {
        let fleet_waiters = std::mem::take(&mut self.fleet_waiters);
        self.planned.extend(fleet_waiters.into_iter().map(|(_, host)| (UnixSeconds::default(), host)));
    }
}

/// The time until the next attempt: a tenth of the distance to the expiry, so attempts are most frequent around it.
fn retry_delay(expires: UnixSeconds, now: UnixSeconds, longest: Duration) -> Duration {
    let distance = expires.since(now).max(now.since(expires));
    (distance / 10).clamp(MIN_RETRY_DELAY, longest)
}

/// Whether the server is in service and can be sent a reprovision request, which needs a connection to its broker
/// network.
///
/// An `Unverified` server is assumed to run: it was configured by an instance that could not ping it.
pub(super) fn is_running(record: &ServerRecord) -> bool {
    matches!(record.phase(), RecordPhase::Serving | RecordPhase::Unverified) && !record.is_unmonitored()
}
