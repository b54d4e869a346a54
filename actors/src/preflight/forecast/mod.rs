//! The renewal forecast: keeps the latest preflight check of every server up to date.
//!
//! A preflight check predicts what would happen if a server were reprovisioned now. The module `preflight` computes
//! it from the server's snapshot. This module decides when checks run: in a background loop, when an operator asks,
//! and just before renewal reprovisions a server.
//!
//! Results are only kept in memory. A *stale* result stays readable until the background loop replaces it. All results
//! become stale when their shared inputs change: the rules, their lookup table, the helper, our configuration and keys,
//! the last restore from a backup, and whether this instance renews servers.
//!
//! A check needs the server's Choria facts. *Stored* facts are those of its last provisioning, and are kept apart from
//! the snapshot (`snapshot/store`). *Current* facts are fetched from the running server (`facts.rs`). The *inventory*
//! is the lookup table of the rules, which is a file or an HTTP service.

pub(crate) mod cache;
pub(crate) mod departures;
mod fact_store;
mod facts;
mod host_keys;
mod losses;
pub(crate) mod port;
mod results;
pub(crate) mod selection;
mod summary;
mod sweep;
pub(crate) mod threads;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{OptionFuture, RemoteHandle, join_all};
use parking_lot::Mutex;
use quartermaster_common::threads::spawn;
use quartermaster_proto::choria::Identity;
use tokio::time::{Instant, sleep, timeout_at};

use self::fact_store::FactStore;
use self::facts::is_blocked_by_facts;
use self::port::{CredentialTerm, Decider, PreflightInput, PreflightPort};
use self::results::{CheckTrigger, FinishedBatch};
use self::selection::KeptSelections;
use self::summary::CachedForecast;
use self::sweep::{BatchTally, SweepPace};
use self::threads::{batches_at_once, on_another_thread};
use crate::model::PreflightResult;
use crate::servers::store::ServerStore;
use crate::servers::time::UnixMillis;
use crate::servers::wiring::TrackerSettings;
use crate::snapshot::store::{ConversionPass, FactsUnreadable};

/// The pause between two batches in the background.
const PAUSE: Duration = Duration::from_millis(250);
/// The pause if nothing is stale, if checks use an HTTP service or the helper, and while servers are being
/// provisioned.
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// Number of servers in one batch.
const BATCH: usize = 128;
/// The size of a batch if checks use an HTTP service or the helper, and while provisioning is busy.
const SMALL_BATCH: usize = 8;
/// With more record changes than this between two batches, provisioning is busy and needs the CPU.
const BUSY_RECORD_CHANGES: u64 = 300;
/// How often all servers are checked although no change is known.
const ALL_EVERY: Duration = Duration::from_hours(24);
/// The longest time between two samples. A sample rechecks a few servers to notice what no file shows, such as a
/// change in DNS or an expiry.
const SAMPLE_EVERY: Duration = Duration::from_secs(30);

/// Whether the result blocks a renewal, and might stop doing so without a change of our files. That is a predicted
/// failure, or a predicted shutdown that the server's facts may have caused.
fn is_blocked(result: &PreflightResult) -> bool {
    result.would_fail() || is_blocked_by_facts(result)
}

/// The renewal forecast: what would happen to each server if it were reprovisioned now.
pub struct Forecaster {
    pub(crate) settings: Arc<TrackerSettings>,
    pub(crate) store: Arc<ServerStore>,
    summary: Mutex<Option<CachedForecast>>,
    /// The current facts that running servers have reported, as opposed to those stored with their snapshots.
    facts: Mutex<FactStore>,
    selections: Mutex<KeptSelections>,
}

impl Forecaster {
    pub(crate) fn new(settings: Arc<TrackerSettings>, store: Arc<ServerStore>) -> Self {
        Self {
            settings,
            store,
            summary: Mutex::new(None),
            facts: Mutex::default(),
            selections: Mutex::default(),
        }
    }

    /// Runs preflight checks in the background: for stale results, for all servers daily, and in between for a sample
    /// of the blocked servers and one other.
    pub(crate) async fn run(&self) {
        let Some(preflight_checker) = &self.settings.preflight_checker else { return };
        let sample_every = SAMPLE_EVERY.min(self.settings.canary.confirm_within / 4);
        let mut sampled_at = Instant::now();
        let mut all_invalidated_at = Instant::now();
        // The last blocked and the last other server that were sampled. The next sample continues after them.
        let mut last_failing = None;
        let mut last_good = None;
        let mut generation = self.store.lock().records.generation();
        let mut pace = SweepPace::new(sample_every, Instant::now());
        // The name at which the next batch of stale servers starts. Batches go round-robin in the order of names.
        let mut position = None;
        let mut is_sample_pending = false;
        let mut conversion = ConversionPass::default();

        loop {
            self.invalidate_if_inputs_changed().await;
            self.invalidate_rebound_names();

            let allowed = pace.allowance(self.batch_size(), Instant::now());
            let stale = self.next_stale_batch(&mut generation, position.as_ref(), allowed);
            if allowed > 0 && stale.is_empty() {
                pace.note_idle(Instant::now());
            }
            let tally = self.run_preflight_batch(CheckTrigger::Background, &stale).await;
            pace.note_batch(tally, Instant::now());
            position = self.position_after(&stale).or(position);
            self.store.snapshots().rekey(&stale);
            // An earlier release or a renewal may have left facts inside a record, where they take up memory.
            self.store.snapshots().move_facts_out_of_records(&stale, &mut conversion);

            // A sample that is due stays pending until `pace` allows checks again.
            let is_time_to_sample = sampled_at.elapsed() >= sample_every;
            is_sample_pending |= is_time_to_sample;
            if is_sample_pending && allowed > 0 {
                let sample = {
                    let preflight_results = &self.store.lock().records.preflight_results;
                    let failing =
                        preflight_results.select_round_robin(&mut last_failing, allowed, is_blocked);
                    let good =
                        preflight_results.select_round_robin(&mut last_good, 1, |result| !is_blocked(result));
                    [failing, good].concat()
                };
                let tally = self.run_preflight_batch(CheckTrigger::Background, &sample).await;
                pace.note_batch(tally, Instant::now());
                is_sample_pending = false;
            }

            if is_time_to_sample {
                // Routes are checked separately, because samples would take long to reach the few servers of an older
                // image that names other brokers.
                if preflight_checker.recheck_routes().await {
                    self.store.lock_mut().records.preflight_results.mark_all_stale();
                }
                self.mark_blameless_losses();
                self.prune_facts();
                sampled_at = Instant::now();
            }

            if all_invalidated_at.elapsed() >= ALL_EVERY {
                self.store.lock_mut().records.preflight_results.mark_all_stale();
                all_invalidated_at = Instant::now();
            }

            // Each new machine holds a canary slot until it is confirmed in service.
            let is_provisioning = self.store.lock().records.slots().len() > 0;
            let may_hurry = !stale.is_empty() && !is_provisioning && !self.uses_helper_or_http();
            sleep(if may_hurry { PAUSE } else { LONG_PAUSE }).await;
        }
    }

    /// Up to `allowed` servers with stale results, from `position` on. `generation` is the records' change counter at
    /// the last batch, and is updated.
    fn next_stale_batch(
        &self,
        generation: &mut u64,
        position: Option<&Identity>,
        allowed: usize,
    ) -> Vec<Identity> {
        // An instance that doesn't renew needs its results less urgently, so it yields to provisioning sooner.
        let busy_threshold =
            if self.store.is_responsible() { BUSY_RECORD_CHANGES } else { BUSY_RECORD_CHANGES / 10 };

        let records = &self.store.lock().records;
        let is_busy = records.generation() - *generation > busy_threshold;
        *generation = records.generation();

        let count = if is_busy { SMALL_BATCH.min(allowed) } else { allowed };
        records.preflight_results.stale_from(position, count)
    }

    /// Where the next batch starts: at the first server of this batch that is still stale, or else at its end.
    fn position_after(&self, batch: &[Identity]) -> Option<Identity> {
        let preflight_results = &self.store.lock().records.preflight_results;
        batch.iter().find(|host| preflight_results.stale().contains(*host)).or_else(|| batch.last()).cloned()
    }

    /// Whether the rules or the helper produce configurations, and how. `None` without preflight checks.
    fn decider(&self) -> Option<Decider> {
        self.settings.preflight_checker.as_ref().map(|preflight_checker| preflight_checker.decider())
    }

    /// Whether each preflight check queries an HTTP service or runs the helper. Their answers can change at any time.
    /// To limit their load, batches are then small.
    pub(crate) fn uses_helper_or_http(&self) -> bool {
        matches!(self.decider(), Some(Decider::RulesOverHttp | Decider::HelperWithDryRuns(_)))
    }

    /// The number of servers in a full batch.
    fn batch_size(&self) -> usize {
        match self.decider() {
            Some(Decider::HelperWithDryRuns(at_once)) => (2 * at_once).min(SMALL_BATCH),
            Some(Decider::RulesOverHttp) => SMALL_BATCH,
            _ => BATCH,
        }
    }

    /// Marks all results as stale if the inputs that they share have changed.
    async fn invalidate_if_inputs_changed(&self) {
        let Some(preflight_checker) = &self.settings.preflight_checker else { return };
        let files = preflight_checker.refresh_inputs_version().await + self.store.digest().as_str();
        let is_responsible = self.store.is_responsible();

        let state = &mut *self.store.lock_mut();
        let inputs_version = format!(
            "{files} {is_responsible} {:?} {} {:?}",
            state.records.schedule().signer_expires,
            state.signer_error().is_some(),
            state.orders().restored_at
        );
        state.records.preflight_results.set_inputs_version(inputs_version, self.store.now_ms());
    }

    /// Marks a server's result as stale if its name was bound to another machine, here or on another instance.
    fn invalidate_rebound_names(&self) {
        let Some(admissions) = self.store.admissions() else { return };
        let names = admissions.take_rebound_names();

        let records = &mut self.store.lock_mut().records;
        for name in names {
            let host = records.recorded_name(&name).clone();
            records.preflight_results.mark_stale(&host);
        }
    }

    /// Runs the preflight checks of these servers now, and keeps the results.
    pub(crate) async fn run_preflight(&self, hosts: &[Identity]) {
        self.run_preflight_batch(CheckTrigger::OnDemand, hosts).await;
    }

    /// Runs the final preflight check before a server is reprovisioned. Returns whether it hit the inventory's rate
    /// limit, or `None` if the stored facts could not be read.
    pub(crate) async fn preflight_before_reprovision(&self, host: &Identity) -> Option<bool> {
        let tally =
            self.run_preflight_batch(CheckTrigger::BeforeReprovision, std::slice::from_ref(host)).await;
        (!tally.has_unreadable_facts).then_some(tally.is_rate_limited)
    }

    /// Checks the candidates for renewal that have no current result.
    ///
    /// Each is checked again just before it is reprovisioned. So if checks use the helper or an HTTP service, a stale
    /// result is good enough here.
    pub(crate) async fn preflight_candidates(&self, mut hosts: Vec<Identity>) {
        let is_costly = self.uses_helper_or_http();
        hosts.retain(|host| {
            let preflight_results = &self.store.lock().records.preflight_results;
            let checked_at = if is_costly {
                preflight_results.checked_at(host)
            } else {
                preflight_results.checked_at_unless_stale(host)
            };
            checked_at.is_none()
        });
        self.run_preflight(&hosts).await;
    }

    /// Loads the snapshots and facts of these servers, checks them as one batch, and keeps the results.
    async fn run_preflight_batch(&self, trigger: CheckTrigger, hosts: &[Identity]) -> BatchTally {
        let Some(preflight_checker) = self.settings.preflight_checker.as_ref().filter(|_| !hosts.is_empty())
        else {
            return BatchTally::default();
        };

        let inputs_version = self.store.lock().records.preflight_results.inputs_version().to_owned();
        let began = self.store.now_ms();
        let inputs: Vec<_> = hosts.iter().filter_map(|host| self.preflight_input(host)).collect();
        // Each digest changes when the cluster's bucket receives other stored facts of that server.
        let digests: Vec<_> =
            hosts.iter().map(|host| self.store.snapshots().shared_facts_digest(host)).collect();
        let (inputs, unreadable) = if preflight_checker.needs_facts().await {
            self.load_facts(inputs).await
        } else {
            (inputs, Vec::new())
        };
        let checked = self.check_with_current_facts(preflight_checker.as_ref(), trigger, &inputs).await;

        let results = inputs.into_iter().zip(checked).collect();
        let tally =
            self.store_batch_results(FinishedBatch { trigger, inputs_version, began, results, unreadable });

        // Facts reach the bucket after their record, and so may have arrived during the check.
        for (host, digest) in hosts.iter().zip(digests) {
            if self.store.snapshots().shared_facts_digest(host) != digest {
                self.store.lock_mut().records.preflight_results.mark_stale(host);
            }
        }
        tally
    }

    /// Attaches the stored facts to each input. The second list has the inputs whose facts can't be read.
    async fn load_facts(
        &self,
        inputs: Vec<PreflightInput>,
    ) -> (Vec<PreflightInput>, Vec<(PreflightInput, FactsUnreadable)>) {
        let snapshots = self.store.snapshots();
        let loads: Vec<_> = inputs
            .iter()
            .map(|input| {
                OptionFuture::from(
                    input.snapshot.clone().map(|sealed| snapshots.with_facts(&input.host, sealed)),
                )
            })
            .collect();
        let snapshots = join_all(loads).await;

        let mut loaded = Vec::new();
        let mut unreadable = Vec::new();
        for (input, snapshot) in inputs.into_iter().zip(snapshots) {
            match snapshot.transpose() {
                Ok(snapshot) => loaded.push(PreflightInput { snapshot, ..input }),
                Err(error) => unreadable.push((input, error)),
            }
        }
        (loaded, unreadable)
    }

    /// The input for a server's check. `None` if it has no record, or its network is not monitored.
    fn preflight_input(&self, host: &Identity) -> Option<PreflightInput> {
        let snapshot =
            self.store.lock().records.get(host).filter(|record| !record.is_unmonitored())?.snapshot.clone();
        Some(PreflightInput { host: host.clone(), snapshot, term: self.credential_term(host) })
    }

    /// `None` if it is not known when the server's credentials were issued or when they expire.
    pub fn credential_term(&self, host: &Identity) -> Option<CredentialTerm> {
        let credential = self.store.lock().records.get(host)?.credential;
        let began = Some(credential.began()).filter(|began| !began.is_unset())?;
        Some(CredentialTerm { began: began.0, expires: credential.expires?.0 })
    }

    /// Runs the preflight checks of these servers in order until `time` is up, and returns how many are done. A batch
    /// that is still running then finishes in the background.
    pub async fn refresh(self: &Arc<Self>, hosts: &[Identity], time: Duration) -> usize {
        let end = Instant::now() + time;
        if timeout_at(end, self.invalidate_if_inputs_changed()).await.is_err() {
            return 0;
        }

        let mut done = 0;
        for batch in hosts.chunks(self.batch_size() * batches_at_once(self.decider())) {
            let running = spawn(Arc::clone(self).preflight_on_threads(batch.to_vec()));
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

    /// Checks the first batch on this thread, and each further batch on a thread of its own.
    async fn preflight_on_threads(self: Arc<Self>, hosts: Vec<Identity>) {
        let mut batches = hosts.chunks(self.batch_size());
        let first = batches.next().unwrap_or_default();
        let others: Vec<_> = batches.map(|batch| self.start_thread(batch.to_vec())).collect();

        self.run_preflight(first).await;
        join_all(others).await;
    }

    fn start_thread(self: &Arc<Self>, hosts: Vec<Identity>) -> RemoteHandle<()> {
        let forecaster = Arc::clone(self);
        on_another_thread(async move { forecaster.run_preflight(&hosts).await })
    }

    /// Checks these servers for an operator who waits: first those without a current result, and then, while `time`
    /// lasts, all others. Returns how many servers are left with an outdated result.
    pub async fn catch_up(self: &Arc<Self>, hosts: &BTreeSet<Identity>, time: Duration) -> usize {
        let began = Instant::now();
        let now = self.store.now_ms();
        // No result is older than time zero, so this only checks the servers without a current one.
        let left = self.refresh_older(hosts, UnixMillis::default(), time).await;
        if left > 0 {
            return left;
        }

        // The second pass rechecks the results that count as current. If one of them turns out different, such as after
        // an edit in an HTTP inventory, all others become stale, so they are counted afterwards.
        self.refresh_older(hosts, now, time.saturating_sub(began.elapsed())).await;
        let preflight_results = &self.store.lock().records.preflight_results;
        let is_behind = |host: &&Identity| {
            preflight_results.checked_at_unless_stale(host).is_none() && preflight_results.get(host).is_some()
        };
        hosts.iter().filter(is_behind).count()
    }

    /// Checks those of these servers whose result is stale or older than `since`, the oldest first. Returns how many
    /// are left when `time` is up.
    pub(crate) async fn refresh_older(
        self: &Arc<Self>,
        hosts: &BTreeSet<Identity>,
        since: UnixMillis,
        time: Duration,
    ) -> usize {
        let began = Instant::now();
        if timeout_at(began + time, self.invalidate_if_inputs_changed()).await.is_err() {
            return hosts.len();
        }

        let mut older = {
            let preflight_results = &self.store.lock().records.preflight_results;
            let older = hosts.iter().filter(|host| !preflight_results.is_checked_since(host, since));
            older
                .map(|host| (preflight_results.checked_at_unless_stale(host), host.clone()))
                .collect::<Vec<_>>()
        };
        older.sort();

        let older: Vec<_> = older.into_iter().map(|(_, host)| host).collect();
        older.len() - self.refresh(&older, time.saturating_sub(began.elapsed())).await
    }

    pub(crate) fn preflight_checker(&self) -> Option<&dyn PreflightPort> {
        self.settings.preflight_checker.as_deref()
    }

    /// The preflight checker, if snapshots are worth storing in records. They aren't if there is no fleet connection,
    /// and the helper allows no dry runs.
    pub(crate) fn preflight_for_snapshots(&self) -> Option<&dyn PreflightPort> {
        let preflight_checker = self.settings.preflight_checker.as_deref()?;
        (self.store.has_fleet_connection() || preflight_checker.decider() != Decider::Helper)
            .then_some(preflight_checker)
    }
}
