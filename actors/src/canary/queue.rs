//! The queue of provisioning attempts that wait for a *slot*, the canary rollout's permission to configure a new
//! server.
//!
//! An attempt adds a [`SlotRequest`] once the helper has produced its configuration. The loop in `canary/` grants
//! requests in order, as far as the [`Clearance`] of their revision (the version of helper and configuration) allows.
//! Brokers are *untried* if no confirmed server has the same set, and at most `canary` unconfirmed servers have such
//! brokers. Servers for unmonitored networks can't be confirmed, so they only wait during a pause.
//!
//! A request that has waited during a pause is never granted, because its configuration may be the cause of the
//! pause. It is *refreshed* instead: the request is dropped, so that its attempt starts over and runs the helper
//! again.
//!
//! A pause typically ends like this:
//!
//! 1. While the clearance is `Paused`, all waiting requests become outdated, and one is refreshed at intervals.
//! 2. The clearance becomes `Probe`. The refreshed attempt returns with a new request, which is granted as the probe.
//! 3. The clearance becomes `Open`, and all outdated requests are refreshed at once.

use std::cell::LazyCell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quartermaster_proto::choria::Identity;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::canary::limit::Clearance;
use crate::servers::record::PlannedProvisioning;
use crate::servers::state::TrackerState;
use crate::servers::time::{UnixMillis, UnixSeconds};

/// During a pause, the helper is asked again for one server this often, because it may name a new revision.
const REFRESH_EVERY: Duration = Duration::from_secs(10);
/// The interval while a probe is due, because a probe needs a fresh configuration.
const PROBE_REFRESH_EVERY: Duration = Duration::from_secs(1);
/// The interval while the latest revision is not paused.
const QUICK_REFRESH_EVERY: Duration = Duration::from_millis(100);

/// An attempt's request to configure its server.
pub(crate) struct SlotRequest {
    pub host: Identity,
    /// What the attempt is about to send, with its revision and a digest of its brokers.
    pub planned: PlannedProvisioning,
    /// The request has waited during a pause, so its configuration may be the cause of that pause. Such a request is
    /// never granted.
    pub is_outdated: bool,
    /// When the server's credentials were issued, as known at the time of the request.
    pub issued: Option<UnixSeconds>,
    /// When the attempt began to wait.
    pub since: Instant,
    /// Sending grants the slot. Dropping the sender makes the attempt start over.
    pub granted: oneshot::Sender<()>,
}

/// A request that the canary limit of its revision allows.
pub(crate) struct GrantableRequest {
    pub request: SlotRequest,
    /// How many servers may be unconfirmed. `None` for a probe.
    pub limit: Option<usize>,
}

#[derive(Default)]
pub(crate) struct SlotQueue {
    /// At most one request for each attempt.
    waiting: VecDeque<SlotRequest>,
    /// When an outdated request was last refreshed.
    last_refresh: Option<Instant>,
    /// The server whose request was refreshed last, until its attempt asks for a slot again.
    refreshing: Option<Identity>,
}

impl SlotQueue {
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The number of attempts that have waited for longer than this.
    pub(crate) fn waiting_longer_than(&self, time: Duration) -> usize {
        let is_open = |request: &&SlotRequest| !request.granted.is_closed();
        self.waiting.iter().filter(is_open).filter(|request| request.since.elapsed() > time).count()
    }

    pub(crate) fn push(&mut self, request: SlotRequest) {
        self.refreshing.take_if(|host| *host == request.host);
        self.waiting.push_back(request);
    }

    /// Returns a request to the front of the queue, because it got no slot after all.
    pub(crate) fn push_front(&mut self, request: SlotRequest) {
        self.waiting.push_front(request);
    }

    /// The revisions with this digest for which attempts wait.
    pub(crate) fn revisions(&self, digest: &str) -> Vec<&str> {
        let mut revisions = Vec::new();
        for request in &self.waiting {
            let revision = request.planned.revision.as_str();
            if !revisions.contains(&revision) && revision.starts_with(digest) {
                revisions.push(revision);
            }
        }
        revisions
    }
}

impl TrackerState {
    /// The position and the limit of the first request that may be granted while `used` slots are taken. A probe has no
    /// limit.
    pub(crate) fn first_grantable(
        &self,
        clearances: &BTreeMap<String, Clearance>,
        used: usize,
    ) -> Option<(usize, Option<usize>)> {
        // Any slot that no record here explains, such as one that another instance has just taken, may have gone to a
        // server with untried brokers.
        let tried = LazyCell::new(|| self.records.slots_with_tried_brokers());

        let mut current = self.queue.waiting.iter().enumerate().filter(|(_, request)| !request.is_outdated);
        current.find_map(|(position, SlotRequest { planned, .. })| {
            // A request whose revision has no clearance has arrived during this round, and waits for the next.
            let limit = match *clearances.get(&planned.revision)? {
                Clearance::Paused => return None,
                Clearance::Probe => return Some((position, None)),
                Clearance::Open(_) if planned.placement.is_unmonitored => usize::MAX,
                Clearance::Open(limit) if self.records.are_brokers_untried(planned.brokers) => {
                    let canary = self.records.canary_limits.get(&planned.revision);
                    let untried =
                        canary.map_or(self.canary.initial_limit, |canary| canary.untried_limit(&self.canary));
                    limit.min(untried + *tried)
                }
                Clearance::Open(limit) => limit,
            };
            (used < limit).then_some((position, Some(limit)))
        })
    }

    /// Takes the first request that may be granted from the queue. A probe uses up the clearance of its
    /// revision.
    pub(crate) fn take_next_grantable(
        &mut self,
        clearances: &mut BTreeMap<String, Clearance>,
        used: usize,
    ) -> Option<GrantableRequest> {
        let (position, limit) = self.first_grantable(clearances, used)?;
        let request = self.queue.waiting.remove(position)?;

        if limit.is_none() {
            clearances.insert(request.planned.revision.clone(), Clearance::Paused);
        }
        Some(GrantableRequest { request, limit })
    }

    /// Refreshes the outdated requests whose turn has come, and returns the clearance of each revision in the queue.
    pub(crate) fn refresh_outdated_requests(
        &mut self,
        digest: &str,
        is_draining: bool,
        now: UnixMillis,
    ) -> BTreeMap<String, Clearance> {
        let Self { records, queue, inherited_pause, canary, .. } = self;
        let SlotQueue { waiting, last_refresh, refreshing } = queue;
        let clearance_of = |revision: &str| match records.canary_limits.get(revision) {
            _ if inherited_pause.is_some() => Clearance::Paused,
            Some(canary_limit) => canary_limit.clearance(now, canary),
            None => Clearance::Open(canary.initial_limit),
        };

        let latest = records.canary_limits.latest(digest);
        let is_latest_open = matches!(clearance_of(&latest), Clearance::Open(_));
        let is_refresh_due = last_refresh.is_none_or(|last| last.elapsed() >= PROBE_REFRESH_EVERY);

        // The first outdated request is refreshed next, and so becomes the probe. Put the server first whose name is
        // least like the names of those that did not come back: broken machines tend to come in batches, and this
        // one is the least likely to share their fault.
        if is_refresh_due
            && let Some(canary_limit) = records.canary_limits.get(&latest)
            && clearance_of(&latest) == Clearance::Probe
        {
            waiting
                .make_contiguous()
                .sort_by_cached_key(|request| canary_limit.name_similarity(&request.host));
        }

        // Dropping a request makes its attempt start over, and so run the helper again.
        let mut clearances: BTreeMap<String, Clearance> = BTreeMap::new();
        waiting.retain_mut(|request| {
            let revision = &request.planned.revision;
            // A revision begins with the digest of helper and configuration. If that differs, one of them has been
            // edited, perhaps to correct configurations like this one.
            if !revision.starts_with(digest) {
                return false;
            }

            let clearance = if let Some(known) = clearances.get(revision) {
                *known
            } else {
                let clearance = clearance_of(revision);
                clearances.insert(revision.clone(), clearance);
                clearance
            };

            // A request that only becomes outdated now is not refreshed before the next call.
            let was_outdated = request.is_outdated;
            if clearance == Clearance::Paused {
                request.is_outdated = true;
            }

            let every = refresh_interval(clearance, is_draining, is_latest_open, refreshing.is_some());
            let is_refreshed = was_outdated && last_refresh.is_none_or(|last| last.elapsed() >= every);
            if is_refreshed {
                *last_refresh = Some(Instant::now());
                *refreshing = Some(request.host.clone());
            }
            !is_refreshed && !request.granted.is_closed()
        });
        clearances
    }
}

/// The shortest time between two refreshes of outdated requests.
fn refresh_interval(
    clearance: Clearance,
    is_draining: bool,
    is_latest_open: bool,
    is_refreshing: bool,
) -> Duration {
    match clearance {
        // The pause is over, so all servers may get a new configuration at once.
        Clearance::Open(_) => Duration::ZERO,
        // The instance is stopping, and waits for these attempts to end.
        _ if is_draining => Duration::ZERO,
        // If the helper names several revisions, one may be paused while the latest is not.
        Clearance::Paused if is_latest_open => QUICK_REFRESH_EVERY,
        // The best probe may need some seconds to return, for example to rule out a duplicate. A worse one must
        // not overtake it.
        Clearance::Probe if !is_refreshing => PROBE_REFRESH_EVERY,
        Clearance::Probe | Clearance::Paused => REFRESH_EVERY,
    }
}
