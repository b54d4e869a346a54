//! Keeps the latest rehearsal of every server.
//!
//! A *rehearsal* predicts what would happen if a server were *called back* into provisioning mode. It repeats
//! the decisions of a *cycle* (an attempt to provision) on the *snapshot* in the server's stored record: what
//! the server reported and was sent last time.
//!
//! A result becomes *stale* when the snapshot changes, or the *edition*: a text that stands for the site's
//! rules, the table in which they look servers up, our keys, and whether this instance is the *responsible*
//! one, which makes the calls. Results are not stored, because each instance can work them out.

pub(super) mod port;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{RemoteHandle, join_all};
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::internal::{cores, spawn, spawn_blocking};
use tokio::time::{Instant, sleep, timeout_at};

use self::port::{Decider, RehearsalCase, RehearsalPort};
use self::summary::CachedOutlook;
use super::RolloutSettings;
use super::records::record::RecordEvent;
use super::records::{Records, RolloutState};
use crate::model::Rehearsal;
use crate::snapshot::{RecentSnapshots, SealedSnapshot, ServerSnapshot};

/// The pause between two batches in the background.
const PAUSE: Duration = Duration::from_millis(250);
/// The pause if nothing is stale, for look-ups over HTTP, and while servers are provisioned.
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// Number of servers in one batch.
const BATCH: usize = 128;
/// The size of a batch for look-ups over HTTP, and during a rush.
const SMALL_BATCH: usize = 8;
/// So many changes of records between two batches are a rush, in which provisioning needs the processors.
const RUSH: u64 = 300;
/// The most threads that share a batch for which an operator waits.
const MAX_THREADS: usize = 4;
/// How often all servers are rehearsed although no change is known.
const ALL_EVERY: Duration = Duration::from_hours(24);
/// The longest time between two samples. They notice what no file shows, such as a change in DNS or an
/// expiry.
const SAMPLE_EVERY: Duration = Duration::from_secs(30);
/// Beyond this size of all snapshots, new ones have no facts. In bytes.
const MAX_SNAPSHOT_BYTES: usize = 256 << 20;

/// The latest rehearsals. The table of records keeps it up to date.
#[derive(Default)]
pub struct Rehearsals {
    found: BTreeMap<Identity, Rehearsal>,
    /// Servers that have not been rehearsed since their snapshot or the site has changed.
    stale: BTreeSet<Identity>,
    edition: String,
    pub recent: RecentSnapshots,
    summary: Option<CachedOutlook>,
}

impl Rehearsals {
    pub fn get(&self, host: &Identity) -> Option<&Rehearsal> {
        self.found.get(host)
    }

    /// Handles a new record, or a new snapshot.
    pub fn reset(&mut self, host: &Identity) {
        self.remove(host);
        self.recent.remove(host);
        self.stale.insert(host.clone());
    }

    pub fn remove(&mut self, host: &Identity) {
        self.found.remove(host);
        self.stale.remove(host);
    }

    /// Marks all results as stale. They stay readable until they are replaced.
    fn doubt_all(&mut self) {
        self.stale.extend(self.found.keys().cloned());
        self.summary = None;
    }

    /// Selects up to `count` servers round-robin, beginning after `last`. Moves `last` to the last of them.
    fn in_turn(
        &self,
        last: &mut Option<Identity>,
        count: usize,
        selects: fn(&Rehearsal) -> bool,
    ) -> Vec<Identity> {
        let from = last.clone().map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.found.range((from, Bound::Unbounded));
        let earlier =
            self.found.iter().take_while(|(host, _)| last.as_ref().is_some_and(|last| *host <= last));

        let selected = later.chain(earlier).filter(|(_, found)| selects(found));
        let hosts: Vec<_> = selected.take(count).map(|(host, _)| host.clone()).collect();
        *last = hosts.last().cloned();
        hosts
    }
}

/// What would happen to the servers if they were called back.
pub struct Outlook {
    pub(super) settings: Arc<RolloutSettings>,
    pub(super) records: Arc<Records>,
    pub(super) rehearser: Option<Arc<dyn RehearsalPort>>,
}

impl Outlook {
    /// Rehearses in the background: after a change, daily, and in between the failing servers and one other.
    pub(super) async fn run(&self) {
        let Some(rehearser) = &self.rehearser else { return };
        let sample_every = SAMPLE_EVERY.min(self.settings.staging.confirm_within / 4);
        let mut sampled_at = Instant::now();
        let mut doubted_at = Instant::now();
        let mut last_failing = None;
        let mut last_good = None;
        let mut generation = self.records.lock().records.generation;

        loop {
            self.follow_edition().await;
            self.follow_bindings();

            let stale = self.next_stale_batch(&mut generation);
            self.rehearse(&stale).await;
            self.rekey(&stale);

            if sampled_at.elapsed() >= sample_every {
                let sample = {
                    let rehearsals = &self.records.lock().records.rehearsals;
                    let failing = rehearsals.in_turn(&mut last_failing, self.batch(), Rehearsal::would_fail);
                    let good = rehearsals.in_turn(&mut last_good, 1, |found| !found.would_fail());
                    [failing, good].concat()
                };
                self.rehearse(&sample).await;

                // A route is where a server's provisioning.jwt leads. A sample would take long to meet the
                // few servers of an older image that names other brokers.
                if rehearser.have_routes_changed().await {
                    self.records.lock().records.rehearsals.doubt_all();
                }
                sampled_at = Instant::now();
            }

            if doubted_at.elapsed() >= ALL_EVERY {
                self.records.lock().records.rehearsals.doubt_all();
                doubted_at = Instant::now();
            }

            // Each new machine holds a slot until it is seen serving.
            let is_provisioning = self.records.lock().records.slots().len() > 0;
            let may_hurry = !stale.is_empty() && !is_provisioning && !self.is_over_http();
            sleep(if may_hurry { PAUSE } else { LONG_PAUSE }).await;
        }
    }

    /// The stale servers to rehearse next. `generation` is that of the records at the last batch, and is
    /// updated.
    fn next_stale_batch(&self, generation: &mut u64) -> Vec<Identity> {
        // An instance that calls no server back is in no hurry while others are provisioned.
        let rush = if self.records.is_responsible() { RUSH } else { RUSH / 10 };

        let records = &self.records.lock().records;
        let is_rush = records.generation - *generation > rush;
        *generation = records.generation;

        let count = if is_rush { SMALL_BATCH } else { self.batch() };
        records.rehearsals.stale.iter().take(count).cloned().collect()
    }

    /// Whether the rules look servers up in an HTTP service. Rehearsals then cause requests to it, so they
    /// use small batches and one thread.
    fn is_over_http(&self) -> bool {
        self.rehearser.as_ref().is_some_and(|rehearser| rehearser.decider() == Decider::RulesOverHttp)
    }

    fn batch(&self) -> usize {
        if self.is_over_http() { SMALL_BATCH } else { BATCH }
    }

    /// Marks all results as stale if the rules, their table, our keys or our role have changed.
    async fn follow_edition(&self) {
        let Some(rehearser) = &self.rehearser else { return };
        let files = rehearser.edition().await + self.records.digest().as_str();
        let is_responsible = self.records.is_responsible();

        let RolloutState { records, renewal, .. } = &mut *self.records.lock();
        let edition = format!(
            "{files} {is_responsible} {:?} {}",
            records.schedule.signer_expires,
            renewal.signer_error.is_some()
        );
        if records.rehearsals.edition != edition {
            records.rehearsals.edition = edition;
            records.rehearsals.doubt_all();
        }
    }

    /// Marks the results of servers as stale whose names have got another machine, here or on another
    /// instance.
    fn follow_bindings(&self) {
        let Some(admissions) = self.records.admissions() else { return };
        let names = admissions.take_rebound();

        let records = &mut self.records.lock().records;
        for name in names {
            let host = records.recorded_name(&name).clone();
            if records.rehearsals.found.contains_key(&host) {
                records.rehearsals.stale.insert(host);
            }
        }
    }

    /// Rehearses these servers now, and keeps the results.
    pub(super) async fn rehearse(&self, hosts: &[Identity]) {
        let Some(rehearser) = &self.rehearser else { return };
        if hosts.is_empty() {
            return;
        }

        let edition = self.records.lock().records.rehearsals.edition.clone();
        let cases: Vec<_> = hosts.iter().filter_map(|host| self.case(host)).collect();
        let results = rehearser.rehearse(&cases).await;

        let state = &mut *self.records.lock();
        let is_current = state.records.rehearsals.edition == edition;
        let was_complete = state.records.rehearsals.stale.is_empty();
        let mut has_news = false;
        for (case, found) in cases.iter().zip(results) {
            has_news |= self.keep(state, case, found);
        }

        // A result has changed although none was stale. So something has changed that no file shows, and it
        // may concern the other servers too.
        let rehearsals = &mut state.records.rehearsals;
        if has_news && was_complete {
            rehearsals.doubt_all();
        }

        // If the edition has changed meanwhile, the new results are already stale.
        for RehearsalCase { host, .. } in &cases {
            if is_current && rehearsals.found.contains_key(host) {
                rehearsals.stale.remove(host);
            }
        }
        rehearsals.summary = None;
    }

    fn case(&self, host: &Identity) -> Option<RehearsalCase> {
        let snapshot = self.records.lock().records.get(host)?.snapshot.clone();
        Some(RehearsalCase { host: host.clone(), snapshot })
    }

    /// Keeps a result, unless its snapshot was replaced meanwhile. Returns whether it differs from an earlier
    /// one.
    fn keep(&self, state: &mut RolloutState, case: &RehearsalCase, found: Rehearsal) -> bool {
        let host = &case.host;
        let is_overtaken = state.records.get(host).is_none_or(|record| record.snapshot != case.snapshot);
        if is_overtaken {
            return false;
        }

        let old = state.records.rehearsals.found.remove(host);
        let was_held = old.as_ref().is_some_and(Rehearsal::would_fail);
        let has_other_reason = old.as_ref().is_none_or(|old| old.reason != found.reason);
        let is_news = old.is_some_and(|old| has_other_reason || old.changes != found.changes);

        // Without the login for running servers, we call none back, so no call can fail.
        if has_other_reason && found.would_fail() && self.records.sees_servers() {
            self.settings.recorder.call_would_fail(host.as_str(), &found.detail);
        }
        // Renewal has passed the server over because its call would fail, and has to look at it again.
        if has_other_reason && was_held {
            state.records.plan_again(host);
            self.records.schedule_changed.notify_one();
        }

        state.records.rehearsals.found.insert(host.clone(), found);
        is_news
    }

    /// Encrypts snapshots again that have an earlier key, such as that of an instance before it joined a
    /// cluster.
    fn rekey(&self, hosts: &[Identity]) {
        let Some(rehearser) = &self.rehearser else { return };
        let is_responsible = self.records.is_responsible();

        for host in hosts {
            let state = &mut *self.records.lock();
            let Some(record) = state.records.get(host) else { continue };
            let Some(old) = &record.snapshot else { continue };

            // The instance that makes the calls may not have a new key yet. So the others only convert
            // snapshots that nobody else can read anyway. A record is pending while its server is being
            // changed.
            let may_rekey = is_responsible || rehearser.keys().is_only_ours(host, old);
            if may_rekey
                && let Some(rekeyed) = rehearser.keys().rekeyed(host, old)
                && !record.phase().is_pending()
            {
                self.records.apply(state, host, RecordEvent::Rekeyed(rekeyed));
            }
        }
    }

    /// Rehearses these servers in their order until the time is over, and returns how many are done. A batch
    /// that is under way then still ends in the background.
    pub async fn refresh(self: &Arc<Self>, hosts: &[Identity], time: Duration) -> usize {
        let end = Instant::now() + time;
        if timeout_at(end, self.follow_edition()).await.is_err() {
            return 0;
        }

        let mut done = 0;
        for batch in hosts.chunks(self.batch() * self.threads()) {
            let running = spawn(Arc::clone(self).rehearse_on_threads(batch.to_vec()));
            let is_finished = matches!(timeout_at(end, running).await, Ok(Ok(())));
            if !is_finished {
                break;
            }

            done += batch.len();
            if Instant::now() >= end {
                break;
            }
        }
        done
    }

    fn threads(&self) -> usize {
        if self.is_over_http() {
            return 1;
        }
        cores().min(MAX_THREADS)
    }

    /// Rehearses the first batch on this thread, and each further one on another.
    async fn rehearse_on_threads(self: Arc<Self>, hosts: Vec<Identity>) {
        let mut batches = hosts.chunks(self.batch());
        let first = batches.next().unwrap_or_default();
        let others: Vec<_> = batches.map(|batch| self.start_thread(batch.to_vec())).collect();

        self.rehearse(first).await;
        join_all(others).await;
    }

    /// Dropping the handle ends the work, so the thread doesn't outlive this runtime.
    fn start_thread(self: &Arc<Self>, hosts: Vec<Identity>) -> RemoteHandle<()> {
        let outlook = Arc::clone(self);
        let (work, handle) = async move { outlook.rehearse(&hosts).await }.remote_handle();

        spawn_blocking(|| tokio::runtime::Handle::current().block_on(work));
        handle
    }

    /// Like [`Self::refresh`], beginning with those that have not been rehearsed since the last change.
    /// Returns how many of these are left.
    pub async fn catch_up(self: &Arc<Self>, hosts: &BTreeSet<Identity>, time: Duration) -> usize {
        let began = Instant::now();
        if timeout_at(began + time, self.follow_edition()).await.is_err() {
            return hosts.len();
        }

        // They have batches of their own, so that a few new records don't wait for the others.
        let stale = &self.records.lock().records.rehearsals.stale & hosts;
        let others: Vec<_> = hosts.difference(&stale).cloned().collect();
        let first: Vec<_> = stale.into_iter().collect();
        let done = self.refresh(&first, time.saturating_sub(began.elapsed())).await;
        if done < first.len() {
            return first.len() - done;
        }

        let others_done = self.refresh(&others, time.saturating_sub(began.elapsed())).await;
        if others_done == others.len() {
            return 0;
        }

        // A server that was provisioned meanwhile has no result yet, and has missed no change.
        let rehearsals = &self.records.lock().records.rehearsals;
        others
            .iter()
            .filter(|host| rehearsals.stale.contains(*host) && rehearsals.get(host).is_some())
            .count()
    }

    /// `None` if no rehearsal could make use of a snapshot: we can't call servers back, and a helper program
    /// decides, which rehearsals never run.
    pub(crate) fn rehearser_for_records(&self) -> Option<&dyn RehearsalPort> {
        let rehearser = self.rehearser.as_deref()?;
        (self.records.sees_servers() || rehearser.decider() != Decider::Helper).then_some(rehearser)
    }

    pub(crate) fn has_room_for_facts(&self) -> bool {
        self.records.lock().records.snapshot_bytes < MAX_SNAPSHOT_BYTES
    }

    /// Keeps the snapshot of a server's latest cycle in memory, for [`Self::latest_snapshot`].
    pub(crate) fn keep_recent(&self, host: &Identity, snapshot: ServerSnapshot) {
        let Some(rehearser) = &self.rehearser else { return };
        if let Some(sealed) = rehearser.keys().seal(host, snapshot) {
            self.records.lock().records.rehearsals.recent.insert(host, sealed);
        }
    }

    /// The snapshot in a server's record, encrypted again for a command, which has the site's configuration
    /// but not this instance's own key.
    pub fn snapshot(&self, host: &Identity) -> Option<SealedSnapshot> {
        let rehearser = self.rehearser.as_ref()?;
        let sealed = self.case(host)?.snapshot?;
        rehearser.keys().for_command(host, &sealed)
    }

    /// Like [`Self::snapshot`], but for the server's latest cycle, even if that has failed.
    pub fn latest_snapshot(&self, host: &Identity) -> Option<SealedSnapshot> {
        let recent = self.records.lock().records.rehearsals.recent.get(host).cloned();
        match recent {
            Some(recent) => self.rehearser.as_ref()?.keys().for_command(host, &recent),
            None => self.snapshot(host),
        }
    }
}
