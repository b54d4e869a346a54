//! Reprovisions running servers when their credentials are due for renewal, or when an operator asks for it.
//!
//! Choria only accepts new credentials in provisioning mode, so this module sends a server the `reprovision` request.
//! The server is then provisioned like any other. `ServerTracker::child` runs the loop, which repeats these steps:
//!
//! 1. Choose a list of *candidates* (`choice.rs`), among the servers that `decision.rs` allows.
//! 2. Check that each is running and passes a preflight check. It must also have no duplicate in provisioning mode,
//!    because both machines would answer our requests.
//! 3. Reprovision them one by one, at `renewal.rate`.
//!
//! A request is stored before it is sent, so that the server is still expected after a crash or a failover. In a
//! cluster, only one instance sends requests.
//!
//! No server is reprovisioned while the connection to its network is down, and afterwards renewal restarts with a
//! single server. While `jwt_signing_token` is unusable, preflight checks fail and block everything but emergency
//! renewals. An instance without preflight checks then reprovisions no server at all.

pub(crate) mod assessment;
mod authorization;
pub(crate) mod authorization_schedule;
mod capacity;
mod choice;
pub(crate) mod decision;
pub(crate) mod diffs;
pub(crate) mod failure_limit;
pub(crate) mod pace;
mod records;
pub(crate) mod requests;
pub(crate) mod returned;
pub(crate) mod rollback;
mod rollback_target;
pub(crate) mod schedule;
pub(crate) mod state;
pub(crate) mod status;
pub(crate) mod window;

pub use self::requests::{
    LeftOut, ReprovisionOptions, ReprovisionProgress, ReprovisionReceipt, WaitingRequest,
};

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quartermaster_common::threads::spawn;
use quartermaster_proto::choria::Identity;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::decision::{RenewalDecision, decide};
use self::pace::Urgency;
use crate::discovery::SeenHost;
use crate::model::RenewalResult;
use crate::preflight::forecast::Forecaster;
use crate::scan::{FleetScanner, ScanScope};
use crate::servers::record::{RecordEvent, ServerProvisioning};
use crate::servers::running::{PingResult, RunningServers};
use crate::servers::store::ServerStore;
use crate::servers::store::admission::RequestNotStored;
use crate::servers::time::UnixSeconds;
use crate::servers::wiring::TrackerSettings;
use crate::snapshot::SealedSnapshot;
use crate::vault::VaultError;
use crate::vault::latest_issuable_expiry;

/// Candidates that have waited this long are chosen and checked again.
const RECHECK_AFTER: Duration = Duration::from_secs(20);
/// If `MANY_SILENT` candidates stop responding together, a fleet scan looks for others, but at most once per
/// `MIN_SCAN_GAP`.
const MANY_SILENT: usize = 16;
const MIN_SCAN_GAP: Duration = Duration::from_secs(30);
/// The shortest and the longest time between two pings of a silent server.
const MIN_BACKOFF: Duration = Duration::from_secs(5);
const MAX_BACKOFF: Duration = Duration::from_mins(10);
/// How often to check again while no server may be reprovisioned.
const POLL: Duration = Duration::from_secs(1);
/// The shortest and the longest time between two searches for candidates while there are none.
const MIN_IDLE: Duration = Duration::from_millis(100);
const MAX_IDLE: Duration = Duration::from_mins(5);
/// The longest wait for a duplicate's reply, after the running server has replied.
const MAX_DUPLICATE_LAG: Duration = Duration::from_millis(100);

/// Sends reprovision requests and authorization checks to running servers.
pub struct Renewal {
    pub(crate) settings: Arc<TrackerSettings>,
    pub(crate) store: Arc<ServerStore>,
    pub(crate) fleet_scan: Arc<FleetScanner>,
    pub(crate) forecaster: Arc<Forecaster>,
    /// When silent candidates last triggered a fleet scan.
    pub(crate) last_scan_at: Mutex<Option<Instant>>,
}

/// What the attempt to reprovision one candidate means for the pace of the loop.
enum ReprovisionAttempt {
    /// The attempt counts against the rate, even if nothing was sent. It counts from this time, so that waiting for
    /// the disk doesn't lower the rate.
    Made(Instant),
    /// Nothing was sent, and the next candidate may follow at once.
    Skipped,
    /// The server has stopped responding since its check, so the other candidates are checked again.
    Silent,
}

impl Renewal {
    /// Runs the renewal loop forever. Returns at once without a fleet connection.
    pub(crate) async fn renew_servers(self: &Arc<Self>) {
        let Some(servers) = &self.settings.servers else { return };

        // The monotonic clock sets the pace, so a jump of the wall clock doesn't cause a burst.
        let gap = Duration::from_mins(1) / self.settings.renewal.rate.max(1);
        let mut next_request_at = Instant::now() + gap;
        let mut chosen_at = Instant::now();
        let mut checked_at = None::<Instant>;
        let mut candidates = VecDeque::new();

        loop {
            sleep_until(next_request_at).await;
            self.refresh_journal_state();

            // Preflight checks notice an unusable signing key too, but still allow an emergency renewal: a server
            // that is about to expire is better off waiting in provisioning mode.
            let signer = self.refresh_signer_expiry().await;
            let lacks_signer = signer.is_err() && self.settings.preflight_checker.is_none();
            if !self.may_reprovision() || self.store.fleet_connection_problem().is_some() || lacks_signer {
                // After the interruption, begin with a single server again.
                self.store.lock_mut().restart_slow_start(self.store.now_ms());
                checked_at = None;
                sleep(POLL).await;
                continue;
            }

            // `checked_at` is `None` while the list needs a check. Each round either checks the whole list, or
            // reprovisions one server of a checked list.
            if candidates.is_empty() || checked_at.is_some_and(|at| at.elapsed() > RECHECK_AFTER) {
                checked_at = None;
            }
            let needs_recheck = checked_at.is_none();
            if needs_recheck && (candidates.is_empty() || chosen_at.elapsed() > RECHECK_AFTER) {
                self.choose_candidates(&mut candidates);
                chosen_at = Instant::now();
            }

            if candidates.is_empty() {
                // Every change of a record wakes this loop.
                next_request_at = Instant::now() + MIN_IDLE;
                let _ = timeout(self.idle_time(), self.store.schedule_changed()).await;
                continue;
            }
            // The position of the first candidate that the pace allows, or of an emergency renewal, which may overtake
            // the others. There is none while too many servers are out of service or have failed.
            let Some(position) = self.next_permitted(&mut candidates) else {
                let _ = timeout(POLL, self.store.schedule_changed()).await;
                continue;
            };

            if needs_recheck {
                candidates = self.check_candidates(servers, candidates.into()).await;
                checked_at = Some(Instant::now());
                if candidates.is_empty() {
                    next_request_at = Instant::now() + gap.min(POLL);
                }
            } else if let Some(host) = candidates.remove(position) {
                match self.reprovision_candidate(servers, host).await {
                    ReprovisionAttempt::Made(at) => next_request_at = at + gap,
                    ReprovisionAttempt::Silent => checked_at = None,
                    ReprovisionAttempt::Skipped => {}
                }
            }
        }
    }

    /// Whether this instance may reprovision any server now.
    fn may_reprovision(&self) -> bool {
        // In a cluster, this needs the current records, and a fleet scan that this instance has run itself, because
        // another instance's report could be forged.
        if self.store.is_shared() {
            let state = self.store.lock();
            if !state.has_current_shared_state() || state.fleet_scan.is_from_other_instance() {
                return false;
            }
        }

        // Only a fleet scan shows the names to which several machines answer.
        if self.store.lock().fleet_scan.is_first_scan_pending {
            return false;
        }

        self.settings.control.state().admits()
            && self.store.is_responsible()
            && self.settings.instance.can_provision()
    }

    /// Updates the state with the expiry of `jwt_signing_token`, or with the reason why no token can be issued.
    pub(crate) async fn refresh_signer_expiry(&self) -> Result<(), VaultError> {
        let expires = self.settings.instance.signer_expires().await;
        self.store.lock_mut().note_signer(expires.as_ref().map(|expires| expires.map(UnixSeconds)));
        expires.map(drop)
    }

    /// Updates the state with whether the journal is unwritable, and returns that.
    pub(crate) fn refresh_journal_state(&self) -> bool {
        let is_unwritable = self.settings.journal.is_unwritable();
        self.store.lock_mut().note_journal(is_unwritable);
        is_unwritable
    }

    /// Updates the state with the expiry of this instance's own credentials, and of the CA with which it signs.
    pub(crate) fn refresh_own_credentials(&self) {
        let own_credentials = self.settings.instance.own_credentials();
        let own_ca = latest_issuable_expiry(&own_credentials).map(UnixSeconds);
        self.store.lock_mut().note_own_credentials(own_credentials, own_ca, self.store.now());
    }

    /// How long to wait while there are no candidates.
    fn idle_time(&self) -> Duration {
        let records = &self.store.lock().records;
        let until_due = records.schedule().next_due().map_or(MAX_IDLE, |at| at.since(self.store.now()));
        // No notification marks the end of a backoff, so poll while any server is waiting.
        let is_anybody_waiting = !records.requested().is_empty() || records.schedule().has_fleet_waiters();
        let longest = if is_anybody_waiting { POLL } else { MAX_IDLE };
        until_due.clamp(POLL, longest)
    }

    /// Returns the candidates that are running, and still *in line* after their preflight check: due or requested, and
    /// blocked by nothing but the pace of renewal.
    async fn check_candidates(
        self: &Arc<Self>,
        servers: &Arc<dyn RunningServers>,
        hosts: Vec<Identity>,
    ) -> VecDeque<Identity> {
        let count_silent = || self.store.lock().fleet_scan.silent.all().len();
        let silent_before = count_silent();
        let checks = join_all(hosts.iter().map(|host| self.check_candidate(servers, host.clone())));
        // The checks wait for duplicates to answer anyway, so fetching facts meanwhile takes no extra time.
        let (checks, ()) = tokio::join!(checks, self.forecaster.fetch_candidate_facts(&hosts));

        let last_scan_at = || self.last_scan_at.lock();
        let may_scan = last_scan_at().is_none_or(|at| at.elapsed() >= MIN_SCAN_GAP);
        // Many candidates have stopped responding at once. One fleet scan finds all such servers, instead of one ping
        // for each.
        if may_scan && count_silent() >= silent_before + MANY_SILENT {
            let scanned = self.fleet_scan.scan_and_update_records(ScanScope::AllNetworks).await;
            self.store.lock_mut().fleet_scan.error = scanned.err().map(|error| error.to_string());
            *last_scan_at() = Some(Instant::now());
        }

        let running: Vec<_> = checks.into_iter().flatten().collect();
        self.forecaster.preflight_candidates(running.clone()).await;
        self.in_line(running).into()
    }

    /// Returns the server if it is running, and no other machine with its name waits in provisioning mode.
    async fn check_candidate(
        self: &Arc<Self>,
        servers: &Arc<dyn RunningServers>,
        host: Identity,
    ) -> Option<Identity> {
        let running = self.store.lock().records.running_name(&host);
        // The server isn't reprovisioned if a machine that an operator has removed could return in its place.
        if let Some(why) = self.store.removal_obstacle(&running) {
            self.store.reprovision_failed(&mut self.store.lock_mut(), &host, RenewalResult::Refused, &why);
            return None;
        }

        let original = self.store.ping(&running);
        let duplicate = self.fleet_scan.ping_duplicate(servers.as_ref(), &host);
        match tokio::join!(original, duplicate) {
            (PingResult::Answered { .. }, PingResult::Silent) => {
                let state = &mut *self.store.lock_mut();
                state.fleet_scan.silent.remove(&host);
                state.end_backoff(&host);
                return Some(host);
            }
            (PingResult::Answered { .. }, PingResult::Answered { .. }) => {
                spawn(Arc::clone(self).retry_without_duplicate(host));
            }
            (PingResult::Silent, _) => self.back_off_silent_server(&host),
            // One of the pings has no clear result, so the server goes back into the schedule.
            _ => self.store.lock_mut().reschedule_renewal(&host),
        }
        None
    }

    /// Removes the other machine with this server's name, and then makes the server a candidate again.
    async fn retry_without_duplicate(self: Arc<Self>, host: Identity) {
        let removed = self.fleet_scan.remove_duplicate(&host).await;

        let state = &mut *self.store.lock_mut();
        match removed {
            Ok(()) => state.reschedule_renewal(&host),
            Err(error) => {
                self.store.reprovision_failed(state, &host, RenewalResult::Refused, &error.to_string());
            }
        }
    }

    /// Postpones the renewal of a server that doesn't respond, so that it isn't counted as lost. The longer it has
    /// been silent, the longer the backoff.
    fn back_off_silent_server(&self, host: &Identity) {
        let now = self.store.now_ms();
        let state = &mut *self.store.lock_mut();
        if state.records.get(host).is_none() {
            return;
        }
        self.store.reprovision_failed(
            state,
            host,
            RenewalResult::Unreachable,
            "the server is not responding",
        );

        let since = state.fleet_scan.silent.note(host, now);
        state.back_off(host, now.seconds(), (now.since(since) / 4).clamp(MIN_BACKOFF, MAX_BACKOFF));
    }

    /// Runs a final preflight check and ping, and then stores and sends the reprovision request.
    async fn reprovision_candidate(
        self: &Arc<Self>,
        servers: &Arc<dyn RunningServers>,
        host: Identity,
    ) -> ReprovisionAttempt {
        // The check is repeated, because the inventory may have changed while the server was on the list.
        let checked = self.forecaster.preflight_before_reprovision(&host).await;
        let for_rollback = if self.store.is_rollback_enabled() {
            self.store.snapshots().load(&host).await
        } else {
            Ok(None)
        };
        let (Some(was_rate_limited), Ok(for_rollback)) = (checked, for_rollback) else {
            // The stored facts can't be read, so the preflight check or a rollback would lack them.
            self.store.lock_mut().reschedule_renewal(&host);
            return ReprovisionAttempt::Made(Instant::now());
        };
        if self.in_line([host.clone()]).is_empty() {
            // If the inventory's rate limit was hit, wait, or all other candidates would hit it too.
            return if was_rate_limited {
                ReprovisionAttempt::Made(Instant::now())
            } else {
                ReprovisionAttempt::Skipped
            };
        }

        let running = self.store.lock().records.running_name(&host);
        let (route, token) = match ping_original(&self.fleet_scan, servers.as_ref(), &host, &running).await {
            PingResult::Answered { route, token } => (route, token),
            PingResult::Silent => {
                self.back_off_silent_server(&host);
                return ReprovisionAttempt::Silent;
            }
            PingResult::Unknown => {
                self.store.lock_mut().reschedule_renewal(&host);
                return ReprovisionAttempt::Skipped;
            }
        };

        // The answer has shown the server's network, if that was not known before.
        let Some(network) = self.store.connection_to(&host) else { return ReprovisionAttempt::Skipped };
        let Some(urgency) = self.record_reprovision(&host, token.as_deref(), for_rollback.as_ref()) else {
            return ReprovisionAttempt::Skipped;
        };
        let recorded_at = Instant::now();

        // The request is stored before it is sent, so that the server is still expected after a crash or a failover.
        // Admission stores it too, so that the server is admitted under its name when it returns.
        self.settings.journal.flushed().await;
        let noted = self.store.note_reprovision_request(&host, &running).await;
        let written = self.store.write_record(&host).await;
        let stored = noted.and(written.map_err(RequestNotStored::Bucket));
        if let Err(error) = &stored {
            self.settings.recorder.reprovision_skipped(host.as_str(), &error.to_string());
        }
        // The journal may have failed, or a pause may have started, during the writes.
        let lacks_journal = self.refresh_journal_state() && !urgency.is_emergency();
        if stored.is_err() || lacks_journal || !self.settings.control.state().admits() {
            self.store.apply(&mut self.store.lock_mut(), &host, RecordEvent::HadNoEffect);
            return ReprovisionAttempt::Made(Instant::now());
        }

        self.settings.recorder.reprovision_started(host.as_str());
        // From now on, not even a pause keeps the server from being provisioned.
        self.settings.control.set_reprovision_in_progress(true);

        let store = Arc::clone(&self.store);
        spawn(async move {
            match network.reprovision(&running, route).await {
                Ok(is_accepted) => {
                    store.tell_scheduler(SeenHost::ReprovisionSent(host));
                    if is_accepted {
                        store.note_request_accepted(&running).await;
                    }
                }
                Err(why) => {
                    store.reprovision_refused(
                        &mut store.lock_mut(),
                        &host,
                        RenewalResult::Refused,
                        &why.to_string(),
                    );
                }
            }
        });
        ReprovisionAttempt::Made(recorded_at)
    }

    /// Records the reprovision request of a server that has just answered with `token`. Returns `None` if the server
    /// may not be reprovisioned now after all.
    ///
    /// `for_rollback` is the server's snapshot with its facts attached.
    fn record_reprovision(
        &self,
        host: &Identity,
        token: Option<&str>,
        for_rollback: Option<&SealedSnapshot>,
    ) -> Option<Urgency> {
        let digest = self.store.digest();
        let now = self.store.now_ms();
        let state = &mut *self.store.lock_mut();
        let record = state.records.get(host)?;

        let server = state.subject(host, record, now);
        let fleet = self.fleet_state(state, &digest);
        let RenewalDecision::Reprovision { urgency } = decide(&server, &fleet, now) else {
            state.reschedule_renewal(host);
            return None;
        };

        // The server will probably get no configuration, but waits in provisioning mode instead of being locked out.
        let is_expected_to_wait = urgency == Urgency::Emergency { is_expected_to_wait: true };
        if is_expected_to_wait {
            self.settings.recorder.emergency_renewal_started(host.as_str());
        }
        // A forced (`reprovision --force`) or emergency renewal is never rolled back. Neither is a server that may not
        // be running its recorded configuration, because a rollback could restore permissions that were withdrawn.
        let is_forced = server.is_forced(now.seconds());
        let can_roll_back = fleet.schedule.is_rollback_enabled()
            && !urgency.is_emergency()
            && !is_forced
            && state.runs_recorded_configuration(host, record, token);

        let provisioning = ServerProvisioning {
            started: now,
            diff: server.diff(),
            revision: fleet.revision,
            by: self.settings.identity.clone(),
            is_renewal: true,
            is_expected_to_stay_out: is_expected_to_wait || server.is_meant_to_shut_down(),
            rollback_identity: can_roll_back.then(|| host.clone()),
            ..ServerProvisioning::default()
        };
        self.store.apply(state, host, RecordEvent::Reprovisioning(provisioning));
        // Facts are normally stored apart from the record, but a rollback needs them with the snapshot.
        if let Some(loaded) = for_rollback.filter(|_| can_roll_back) {
            self.store.snapshots().move_facts_into_record(state, host, loaded);
        }
        Some(urgency)
    }
}

/// Pings a running server. The result is unknown if a duplicate has started since its check.
async fn ping_original(
    fleet_scan: &FleetScanner,
    servers: &dyn RunningServers,
    host: &Identity,
    running: &Identity,
) -> PingResult {
    // A duplicate answers about as quickly as the original. So after the original's reply, wait as long again for the
    // duplicate, instead of waiting for that ping's timeout. The future `duplicate` only ends if one answers.
    let original = async {
        let began = Instant::now();
        let answer = fleet_scan.store.ping(running).await;
        sleep(began.elapsed().min(MAX_DUPLICATE_LAG)).await;
        answer
    };
    let duplicate = async {
        if !matches!(fleet_scan.ping_duplicate(servers, host).await, PingResult::Answered { .. }) {
            std::future::pending::<()>().await;
        }
    };

    tokio::select! {
        biased;
        () = duplicate => PingResult::Unknown,
        answer = original => answer,
    }
}
