//! Sends authorization checks, which test whether a running server would accept a reprovision request, like
//! `kubectl auth can-i`.
//!
//! They reveal a policy that would prevent renewal long before the credentials expire. `ServerTracker::child` runs the
//! loop, `authorization_schedule.rs` schedules the checks, and `quartermaster diff` can request new ones. Each answer is
//! stored in the server's record.
//!
//! An answer may be forged, so it never blocks the renewal of its server. But the first check after a renewal decides
//! whether that renewal has succeeded, so a refusal then counts against `renewal.max_failures`.
//!
//! A check (`AuthorizationCheck`) is a reprovision request with invalid data. Choria authorizes a request before it decodes
//! the data, so the error shows whether the request is allowed (`AuthorizationAnswer`). Early releases of Choria decode nothing
//! and would really enter provisioning mode, so a check is only sent if the server's version is known to be safe.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::authorization_check::{AuthorizationAnswer, AuthorizationCheck};
use tokio::time::{Instant, sleep};

use super::{POLL, Renewal};
use crate::renewal::authorization_schedule::AuthorizationResult;
use crate::servers::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::servers::running::{AuthorizationChecker, PingResult};
use crate::servers::state::TrackerState;
use crate::servers::time::DAY;

/// The time between two checks if an operator or a renewal waits for the answer.
const URGENT_GAP: Duration = Duration::from_millis(5);
/// The time between two routine checks.
const GAP: Duration = Duration::from_millis(50);
/// The time between two routine checks while any server is being provisioned or renewed.
const BUSY_GAP: Duration = Duration::from_secs(1);
/// Maximum number of checks in flight.
const MAX_OPEN: usize = 64;
/// The delay before a server that was not reached is checked again.
const RETRY_AFTER: Duration = Duration::from_mins(2);
/// An answer that repeats the stored one is only written again after this time.
const REWRITE_SAME_ANSWER_AFTER: Duration = Duration::from_mins(1);
/// A request for more than [`MAX_OPEN`] servers skips those that have accepted a check within this time.
const RECENT: Duration = Duration::from_hours(1);

impl Renewal {
    /// Sends each check when it is due, forever. Returns at once if authorization checks are disabled.
    pub(crate) async fn run_authorization_checks(&self) {
        let Some(authorization_checker) = &self.settings.authorization_checker else { return };
        let mut open = FuturesUnordered::new();
        let mut last = Instant::now();
        self.store.lock_mut().records.authorization_checks.open.clear();

        loop {
            let client_identity = authorization_checker.client_identity_digest();
            self.store.lock_mut().records.set_client_identity(client_identity);

            let next = self.next_authorization_check().filter(|_| open.len() < MAX_OPEN);
            let wait = next.as_ref().map_or(POLL, |(_, gap)| gap.saturating_sub(last.elapsed()));
            if wait.is_zero()
                && let Some((host, _)) = next
            {
                self.store.lock_mut().records.authorization_checks.open.insert(host.clone());
                open.push(self.ask(client_identity, host));
                last = Instant::now();
                continue;
            }

            tokio::select! {
                biased;
                Some(()) = open.next() => {}
                () = self.store.authorization_check_due() => {}
                () = sleep(wait) => {}
            }
        }
    }

    /// Whether checks are enabled, this instance may reprovision servers now, and it has a fleet connection on which at
    /// least one network is reachable.
    fn can_send_checks(&self) -> bool {
        let is_on = self.store.lock().records.authorization_checks.active_client_identity().is_some();
        is_on
            && self.may_reprovision()
            && self.store.has_fleet_connection()
            && self.store.fleet_connection_problem().is_none()
    }

    /// Whether checks that no renewal waits for may be sent. Any pause stops those, even an automatic one.
    pub(super) fn may_send_routine_checks(&self) -> bool {
        self.can_send_checks() && self.settings.control.state().paused.is_none()
    }

    /// Whether this server may be checked now. Renewal may continue during an automatic pause, and so do the checks
    /// that it waits for.
    fn may_check_server(&self, host: &Identity) -> bool {
        let is_renewing =
            self.store.lock().records.get(host).is_some_and(ServerRecord::awaits_authorization_check);
        if is_renewing { self.can_send_checks() } else { self.may_send_routine_checks() }
    }

    /// The next server to check, and the minimum time since the previous check.
    fn next_authorization_check(&self) -> Option<(Identity, Duration)> {
        let (host, is_urgent) = self.store.lock().records.authorization_checks.next(self.store.now())?;
        if !self.may_check_server(&host) {
            return None;
        }
        if is_urgent {
            return Some((host, URGENT_GAP));
        }

        let state = self.store.lock();
        let is_busy = state.records.awaited_records().any(|(_, record)| record.phase().is_under_way());
        Some((host, if is_busy { BUSY_GAP } else { GAP }))
    }

    /// Checks one server, and stores its answer or schedules a retry.
    async fn ask(&self, client_identity: u64, host: Identity) {
        let record = self.store.lock().records.get(&host).cloned().unwrap_or_default();
        let says = self.send_authorization_check(&host, &record).await;

        let now = self.store.now();
        let can_send_checks = self.can_send_checks();
        let state = &mut *self.store.lock_mut();
        state.records.authorization_checks.open.remove(&host);
        // If the server has changed meanwhile, it already has a new check scheduled. But it is always recorded that a
        // server took the check for a real reprovision request.
        let has_reprovisioned = says == Ok(AuthorizationAnswer::Obeyed);
        if !has_reprovisioned && !is_still_in_service(state, &host, &record) {
            return;
        }

        let says = match says {
            Ok(says) => says,
            // We can't send checks now, so the check that the renewal waits for stays due instead of timing out.
            Err(_) if record.awaits_authorization_check() && !can_send_checks => return,
            Err(delay) => {
                if record.awaits_authorization_check() {
                    // The renewal stops waiting for the check, and doesn't count as failed.
                    self.store.apply(state, &host, RecordEvent::CheckTimedOut);
                }
                return state.records.authorization_checks.move_to(&host, now + delay);
            }
        };
        let repeated = state.records.authorization_checks.answer(&record).filter(|old| old.says == says);
        if repeated.is_some_and(|old| now.since(old.at) < REWRITE_SAME_ANSWER_AFTER) {
            return state.records.authorization_checks.note(&host, Some(&record));
        }

        self.store.apply(
            state,
            &host,
            RecordEvent::AuthorizationChecked(AuthorizationResult { says, at: now, client_identity }),
        );
        // `Unclear` includes a timeout. One reply may have been lost, so the first such result is retried soon.
        if says == AuthorizationAnswer::Unclear && repeated.is_none() {
            state.records.authorization_checks.move_to(&host, now + RETRY_AFTER);
        }
    }

    /// Pings a server, and sends it a check if that is safe with its Choria version. The error is the delay until the
    /// next try, which is a day if the version is unknown or unsafe.
    async fn send_authorization_check(
        &self,
        host: &Identity,
        record: &ServerRecord,
    ) -> Result<AuthorizationAnswer, Duration> {
        // The version comes from the encrypted snapshot, because the rest of the record could be forged.
        let authorization_check = || {
            let snapshot = self.store.snapshots().open(host, record.snapshot.as_ref()?)?;
            AuthorizationCheck::for_version(&snapshot.version)
        };
        let authorization_check = authorization_check().ok_or(DAY)?;

        // The server's configuration may have renamed it.
        let running = record.serves_as.as_ref().unwrap_or(host);
        let PingResult::Answered { route, token } = self.fleet_scan.ping_owner(running).await else {
            return Err(RETRY_AFTER);
        };

        // The snapshot's version only applies to the machine that we configured. A clone, or a machine with another
        // token, may run a version that would take the check for a real request.
        let is_known = {
            let state = self.store.lock();
            is_still_in_service(&state, host, record)
                && state.runs_recorded_configuration(host, record, token.as_deref())
        };
        if !is_known || !self.may_check_server(host) {
            return Err(self.store.scan_interval());
        }
        let answer =
            AuthorizationChecker::ask(running, route, authorization_check).await.ok_or(RETRY_AFTER)?;
        if answer == AuthorizationAnswer::Obeyed {
            self.store.note_reprovisioned_by_check(running).await;
        }
        Ok(answer)
    }

    /// Schedules new checks of these servers. If there are at most `MAX_OPEN`, waits up to `timeout` for their
    /// answers.
    pub async fn recheck_authorization(&self, hosts: &[Identity], timeout: Duration) {
        if !self.may_send_routine_checks() {
            return;
        }

        let are_few = hosts.len() <= MAX_OPEN;
        let now = self.store.now();
        for host in hosts {
            let state = &mut *self.store.lock_mut();
            let answer =
                state.records.get(host).and_then(|record| state.records.authorization_checks.answer(record));
            let has_accepted = answer.is_some_and(|answer| {
                answer.says == AuthorizationAnswer::Allows && now.since(answer.at) < RECENT
            });
            if are_few || !has_accepted {
                state.request_authorization_check(host, are_few);
            }
        }

        let end = Instant::now() + timeout;
        let is_awaited = |host| self.store.lock().records.authorization_checks.is_awaited(host);
        while are_few && Instant::now() < end && hosts.iter().any(is_awaited) {
            sleep(URGENT_GAP).await;
        }
    }
}

/// Whether the server has stayed in service, unchanged, since this copy of its record was made.
fn is_still_in_service(state: &TrackerState, host: &Identity, asked: &ServerRecord) -> bool {
    state.records.get(host).is_some_and(|record| {
        record.phase() == RecordPhase::Serving && record.phase_since == asked.phase_since
    })
}
