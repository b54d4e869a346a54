//! Runs the fleet scan: a broadcast ping to all running servers, whose replies are compared with the records.
//!
//! The scan finds servers that somebody else has provisioned, and servers that have stopped responding.
//! `ServerTracker::child` runs the loops of this module. Renewal and operators can also start a scan.
//!
//! A scan runs at startup, after a reconnect, and every five times `confirm_within`, but at least hourly. A server
//! that misses a scan is *silent*. It only becomes *absent* if it stays silent for a whole interval and then misses a
//! direct ping too. After startup or a reconnect, the next scan is brought forward to the time when that interval
//! ends for a server that was already silent.
//!
//! The submodules add methods to `FleetScanner`:
//!
//! - `confirm` pings single servers after their provisioning, until they are in service.
//! - `duplicates` handles two machines with one name.
//! - `removed` and `ephemeral` drop the records of machines that have lost their names.
//! - `shared` lets one instance of a cluster scan for all.
//! - `networks` merges the scans of several broker networks, and `restored` corrects a network after a restore.
//! - `joined` detects networks whose brokers are connected.
//! - `incomplete` handles a scan that has lost replies.

mod confirm;
pub(crate) mod duplicates;
mod ephemeral;
mod incomplete;
mod joined;
mod networks;
mod removed;
pub(crate) mod replies;
mod restored;
mod shared;
pub(crate) mod silence;
pub(crate) mod state;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_common::text::chain;
use quartermaster_proto::choria::Identity;
use tokio::time::{sleep, timeout};

use self::networks::JoinedScan;
pub(crate) use self::networks::ScanScope;
use crate::broker::LinkError;
use crate::discovery::SeenHost;
use crate::model::network::NetworkName;
use crate::servers::credential::ServerCredential;
use crate::servers::networks::ScanCoverage;
use crate::servers::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::servers::running::PingResult;
use crate::servers::state::TrackerState;
use crate::servers::store::ServerStore;
use crate::servers::time::{UnixMillis, UnixSeconds};
use crate::servers::wiring::TrackerSettings;

/// The delay before a failed scan is repeated, and the longest wait for connections before the first scan.
const RETRY_EVERY: Duration = Duration::from_secs(10);
/// The time that servers need to reconnect after a broker outage. A second scan follows after this time.
const RECONNECT_TIME: Duration = Duration::from_secs(30);
/// How long an absent server's record is kept after its credentials expire, unless their lifetime was shorter.
const KEEP_ABSENT: Duration = Duration::from_hours(30 * 24);
/// Allows for clock skew: a provisioning that another instance has dated up to this long before our request may really
/// have happened after the reply.
const CLOCK_TOLERANCE: Duration = Duration::from_mins(1);
/// Maximum number of open pings.
const MAX_PINGS: usize = 256;
/// How often to check whether the first scan can start.
const CONNECTION_POLL: Duration = Duration::from_millis(100);
const BUCKET_POLL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScanError {
    /// The fleet connection to the network is down, for this reason.
    #[error("{0}")]
    Unreachable(String),
    #[error("{}", chain(.0))]
    Broadcast(LinkError),
    #[error("no server answered the fleet scan")]
    NoAnswer,
    /// Replies may have been lost, for this reason.
    #[error("the fleet scan is incomplete: {0}")]
    Incomplete(String),
}

/// A server that has been silent long enough to be absent.
pub(crate) struct MissingServer {
    host: Identity,
    /// Differs from `host` if the server's configuration has renamed it.
    running_name: Identity,
}

/// What is left to follow up after the replies to a scan have been applied to the records.
pub(crate) struct ScanSummary {
    missing: Vec<MissingServer>,
    /// The networks that were scanned without losing replies.
    coverage: ScanCoverage,
    /// The scanned networks in which no machine has answered.
    quiet: Vec<NetworkName>,
}

/// Finds out which servers are running, by fleet scans and by pings of single servers.
pub struct FleetScanner {
    pub(crate) settings: Arc<TrackerSettings>,
    pub(crate) store: Arc<ServerStore>,
}

impl FleetScanner {
    /// Runs all loops of this module. Never returns.
    pub(crate) async fn run(&self) {
        tokio::join!(
            self.confirm_servers(),
            self.scan_periodically(),
            self.retry_failed_networks(),
            self.erase_removed_records(),
            self.ping_removed_machines(),
            self.monitor_ephemeral_machines()
        );
    }

    /// Scans the fleet whenever a scan is due, unless another instance reports its own scan first. Returns at once
    /// without a fleet connection.
    ///
    /// Each round runs a scan or adopts a report, and then waits for the first of these events:
    ///
    /// - The delay ends. It is short after an incomplete or failed scan, `RECONNECT_TIME` after the first scan on a
    ///   new connection, and otherwise at most one interval. Unless its scan failed, an instance that expects a report
    ///   then waits for a grace period too.
    /// - A connection to a broker network is made again. The next scan starts at once.
    /// - The last scan turns out to have lost replies.
    /// - Another instance's report arrives. After a failed scan, reports are ignored.
    pub(crate) async fn scan_periodically(&self) {
        if !self.store.has_fleet_connection() {
            return;
        }
        {
            let fleet_scan = &mut self.store.lock_mut().fleet_scan;
            // Renewal waits for the first scan, unless only this task has restarted.
            fleet_scan.is_first_scan_pending = !fleet_scan.has_completed_own_scan();
        }

        // Not being connected yet is no reason for a warning.
        let connected = async {
            while self.store.connections().any(|(_, servers)| servers.problem().is_some()) {
                sleep(CONNECTION_POLL).await;
            }
        };
        let _ = timeout(RETRY_EVERY, connected).await;

        let mut is_new_connection = true;
        let mut connected_at = self.store.now_ms();
        // The result of another instance's scan, which replaces our own in the next round.
        let mut report = None;
        let mut reconnected = self.reconnected();
        loop {
            // In a cluster, wait for the shared records, or the servers that they describe would seem unknown.
            while self.settings.shared.is_some() && !self.store.lock().bucket.is_read() {
                sleep(BUCKET_POLL).await;
            }

            if let Some(report) = report {
                self.adopt_report(report);
            } else {
                reconnected = self.reconnected();
                self.run_regular_scan().await;
            }

            let is_incomplete = self.scan_loss().is_some();
            let has_failed = is_incomplete || self.store.lock().fleet_scan.error.is_some();
            let wait = if is_incomplete {
                incomplete::RESCAN_AFTER
            } else if has_failed {
                RETRY_EVERY
            } else if is_new_connection {
                connected_at = self.store.now_ms();
                RECONNECT_TIME
            } else {
                self.time_until_next_scan(connected_at)
            };

            is_new_connection = false;
            let due = async {
                is_new_connection =
                    timeout(wait.min(self.store.scan_interval()), &mut reconnected).await.is_ok();
                // After a failure or a reconnect, only our own scan shows that we can hear the servers again.
                if !has_failed && !is_new_connection {
                    self.wait_report_grace_period().await;
                }
            };
            report = tokio::select! {
                () = due => None,
                () = self.rescan_due() => None,
                report = self.next_report(), if !has_failed => report,
            };
        }
    }

    /// The time until the next scan, normally a whole interval.
    ///
    /// If servers were already silent before we connected at `connected_at`, the scan is due as soon as the first of
    /// them has been silent for an interval.
    fn time_until_next_scan(&self, connected_at: UnixMillis) -> Duration {
        let interval = self.store.scan_interval();
        let fleet_scan = &self.store.lock().fleet_scan;

        let earlier = fleet_scan.silent.all().values().filter(|since| **since < connected_at);
        let ends = earlier.map(|since| *since + interval);
        match ends.filter(|end| *end > fleet_scan.began).min() {
            Some(end) => end.since(fleet_scan.began).max(RECONNECT_TIME),
            None => interval,
        }
    }

    /// Runs one regular scan, records its error, and publishes a complete result to the other instances.
    async fn run_regular_scan(&self) {
        let began = self.store.now_ms();
        let scanned = self.scan_and_mark_absent(ScanScope::AllNetworks, began).await;
        {
            let fleet_scan = &mut self.store.lock_mut().fleet_scan;
            fleet_scan.began = began;
            fleet_scan.is_first_scan_pending = false;
            fleet_scan.error = scanned.as_ref().err().map(ToString::to_string);
        }

        if let Ok(coverage) = scanned
            && self.scan_loss().is_none()
            && let Err(error) = self.publish_scan_report(began, &coverage).await
        {
            tracing::debug!(
                component = "rollout",
                "could not share the fleet scan, so each instance has to run \
                its own: {error}"
            );
        }
    }

    /// Scans the fleet, pings the servers that have been silent for a whole interval, and marks those that still
    /// don't answer as absent.
    ///
    /// Returns the networks that were scanned completely. Fails if servers were expected in each of them, and none
    /// has answered.
    async fn scan_and_mark_absent(
        &self,
        scope: ScanScope,
        began: UnixMillis,
    ) -> Result<ScanCoverage, ScanError> {
        let ScanSummary { missing, coverage, mut quiet } = self.scan_and_update_records(scope).await?;

        let ping = async |server: MissingServer| {
            let result = self.store.ping(&server.running_name).await;
            (server.host, result)
        };
        let mut pings = futures::stream::iter(missing).map(ping).buffer_unordered(MAX_PINGS);
        while let Some((host, result)) = pings.next().await {
            let may_have_answered = self.may_have_lost_reply(&host);
            let state = &mut *self.store.lock_mut();
            match result {
                PingResult::Answered { .. } => self.note_running(state, &host, None, began),
                // During the ping, another reply may have ended the silence, or the scan may have turned out to be
                // incomplete. In either case, the server may be running.
                PingResult::Silent if state.fleet_scan.silent.contains(&host) && !may_have_answered => {
                    self.mark_absent(state, &host);
                }
                PingResult::Silent | PingResult::Unknown => {}
            }
        }

        // A network without any reply is reported as an error: either all of its servers are down, or we can't hear
        // them.
        quiet.retain(|network| self.expects_answers(network, began));
        let is_all_quiet = quiet.len() == coverage.networks.len();
        let errors = quiet.into_iter().map(|network| (network, ScanError::NoAnswer.to_string()));
        self.store.lock_mut().networks.scan_errors.extend(errors);

        if is_all_quiet { Err(ScanError::NoAnswer) } else { Ok(coverage) }
    }

    /// Broadcasts a ping, updates the records of the servers that reply, and notes the others as silent.
    pub(crate) async fn scan_and_update_records(&self, scope: ScanScope) -> Result<ScanSummary, ScanError> {
        let began = self.store.now_ms();
        let JoinedScan { found, coverage, incomplete, quiet, newly_located } =
            self.scan_networks(scope, began).await?;
        // A removed or replaced machine may still answer, and must not count for the name's record.
        let found = self.without_former_owners(found, &coverage).await;

        if let Some(example) = found.duplicate_names.first() {
            self.settings.recorder.names_shared(example.as_str(), found.duplicate_names.len());
        }
        self.store.note_scanned_clones(&mut self.store.lock_mut(), found.duplicate_names, &coverage);

        let mut running = HashSet::new();
        for (name, credential) in found.running {
            let state = &mut *self.store.lock_mut();
            let host = state.records.recorded_name(&name).clone();
            self.note_running(state, &host, credential, began);
            if let Some(network) = newly_located.get(&name) {
                self.store.assign_network(state, &host, network);
            }
            running.insert(host);
        }

        let missing = self.note_silence(&running, began, &coverage);
        let state = &mut *self.store.lock_mut();
        state.networks.scanned.extend(coverage.networks.iter().cloned().chain(incomplete));
        match (scope, &found.loss) {
            (ScanScope::AllNetworks, None) => state.note_fleet_scan(false),
            (ScanScope::AllNetworks, Some(_)) => state.note_incomplete_scan(),
            (ScanScope::FailedNetworks, _) => {}
        }

        match found.loss {
            Some(loss) if coverage.networks.is_empty() => Err(ScanError::Incomplete(loss)),
            _ => Ok(ScanSummary { missing, coverage, quiet }),
        }
    }

    /// Whether any server in this network should have answered a scan that started at `began`.
    fn expects_answers(&self, network: &NetworkName, began: UnixMillis) -> bool {
        let is_expected = |record: &ServerRecord| match record.phase() {
            RecordPhase::Serving => record.phase_since < began,
            // These servers may be running: they would also seem silent if we could not hear them. A retired server is
            // one that we have shut down. A lost one without a provisioning fell silent after its expiry.
            RecordPhase::Absent => !record.is_retired(),
            RecordPhase::Lost => record.provisioning.is_none(),
            _ => false,
        };
        let may_be_gone =
            |host: &Identity| self.store.admissions().is_some_and(|admissions| admissions.is_ephemeral(host));

        let state = self.store.lock();
        let is_there = |record: &ServerRecord| {
            state.networks.of(record).unwrap_or(NetworkName::default_network()) == network
        };
        state
            .records
            .all()
            .iter()
            .any(|(host, record)| is_expected(record) && is_there(record) && !may_be_gone(host))
    }

    /// Updates a server's record after it has replied to a ping that was sent at `asked`. `credential` is the token
    /// that signed the reply, if it was verified.
    ///
    /// The reply is ignored if it may be older than the record, if a new record doesn't fit, or if an operator has
    /// removed the machine. Otherwise a token that contradicts the record replaces the record. Without such a token,
    /// the record's phase decides what the reply means.
    pub(crate) fn note_running(
        &self,
        state: &mut TrackerState,
        host: &Identity,
        credential: Option<ServerCredential>,
        asked: UnixMillis,
    ) {
        let was_silent = state.fleet_scan.silent.remove(host);
        if was_silent {
            // Renewal skipped the server while it was silent, so schedule it again.
            state.end_backoff(host);
            state.reschedule_renewal(host);
        }

        let known = state.records.get(host);
        // The reply may predate a provisioning that is in progress, or that started after the ping.
        let may_be_stale =
            known.is_some_and(|known| known.phase().is_under_way() || known.phase_since > asked);
        let lacks_room = known.is_none() && state.records.is_full();
        if may_be_stale || lacks_room || self.store.is_removed(host) {
            return;
        }

        let is_cloned = state.is_cloned(host);
        // The token of the reply, if the record doesn't describe it.
        let other = credential
            .filter(|shown| known.is_none_or(|known| has_other_token(known, shown, is_cloned, asked)))
            .map(|shown| self.store.with_provisioning_jwt_expiry(known, shown));
        // A record from a backup is in doubt until its server shows the recorded token.
        let verifies_restored_record = known.zip(credential).is_some_and(|(known, shown)| {
            state.may_be_outdated(known) && known.credential.is_same_as(&shown)
        });
        let phase = known.map(ServerRecord::phase);

        if verifies_restored_record && other.is_none() {
            self.store.apply(state, host, RecordEvent::TokenVerified);
        }
        match (other, phase) {
            (Some(credential), _) => self.store.apply(state, host, RecordEvent::OtherTokenShown(credential)),
            (None, None) => {
                self.store.adopt(state, host, Some(ServerRecord::seen_running(self.store.now_ms())));
            }
            (None, Some(RecordPhase::Absent | RecordPhase::Unverified)) => self.confirm(state, host),
            // The server has been out of service since we last provisioned it. Only a direct ping shows whether it has
            // the token that we issued then.
            (None, Some(RecordPhase::Lost | RecordPhase::Returned)) => state.ping_soon(host),
            (None, Some(_)) => state.records.note_answer(host, self.store.now_ms()),
        }
    }

    /// Notes the servers that did not reply as silent, and drops records that have been absent for long. Returns the
    /// servers that have been silent for a whole interval.
    fn note_silence(
        &self,
        running: &HashSet<Identity>,
        began: UnixMillis,
        coverage: &ScanCoverage,
    ) -> Vec<MissingServer> {
        let state = &mut *self.store.lock_mut();
        let now = self.store.now();
        let mut missing = Vec::new();
        let mut gone = Vec::new();

        // A silence that was loaded from the journal may predate a provisioning that another instance has started since.
        let records = &state.records;
        state
            .fleet_scan
            .silent
            .retain(|host, since| records.get(host).is_some_and(|record| record.phase_since <= since));

        for (host, record) in state.records.all() {
            let has_changed_meanwhile = record.phase_since >= began;
            if running.contains(host) || has_changed_meanwhile || !state.is_covered(record, coverage) {
                continue;
            }

            match record.phase() {
                RecordPhase::Serving | RecordPhase::Unverified => {
                    let since = state.fleet_scan.silent.note(host, began);
                    if began.since(since) >= self.store.scan_interval() {
                        missing.push(MissingServer {
                            host: host.clone(),
                            running_name: state.records.running_name(host),
                        });
                    }
                }
                // A protected name still belongs to its machine, so its record is kept.
                RecordPhase::Absent if kept_until(record) < now && !self.store.is_protected(host, record) => {
                    gone.push(host.clone());
                }
                _ => {}
            }
        }

        for host in gone {
            self.settings.recorder.absent_dropped(host.as_str());
            self.store.replace(state, &host, None);
            self.store.tell_scheduler(SeenHost::Elsewhere(host));
        }
        missing
    }

    /// Handles a missing server that has not answered its ping either.
    fn mark_absent(&self, state: &mut TrackerState, host: &Identity) {
        let record = state.records.get(host);
        let expires = record.and_then(|record| record.credential.expires);
        let has_expired_first = match (expires, state.fleet_scan.silent.since(host)) {
            (Some(expires), Some(silent_since)) => expires <= silent_since.seconds(),
            _ => false,
        };

        // A server that fell silent after its expiry was most likely refused by the broker, so it counts as
        // lost instead of switched off.
        if has_expired_first {
            self.store.apply(state, host, RecordEvent::Expired);
        } else if record.is_some_and(ServerRecord::is_stored) {
            self.settings.recorder.host_absent(host.as_str());
            self.store.apply(state, host, RecordEvent::WentAbsent);
        } else {
            // The record only said that the server was running, so it is dropped.
            self.store.adopt(state, host, None);
        }
    }
}

/// Whether the token that a server has shown contradicts its record.
fn has_other_token(
    known: &ServerRecord,
    shown: &ServerCredential,
    is_cloned: bool,
    asked: UnixMillis,
) -> bool {
    // A newer token means that somebody else has provisioned the server. Our own tokens are signed just before their
    // record is written.
    let is_newer = known.is_only_seen_running() || known.credential.issued < shown.issued;

    // Any other token means that the machine has reverted to an earlier state, for example to a disk snapshot. That
    // only follows if the server should have had the recorded token when it replied, and the reply can't be from a
    // clone, which is another machine with the same name.
    let is_settled = known.is_configured() && known.phase_since + CLOCK_TOLERANCE < asked && !is_cloned;
    is_newer || (is_settled && known.credential.token_id.is_some() && !known.credential.is_same_as(shown))
}

/// Until when the record of an absent server is kept.
fn kept_until(record: &ServerRecord) -> UnixSeconds {
    match record.credential.expires.zip(record.credential.life()) {
        Some((expires, life)) => expires + life.min(KEEP_ABSENT),
        None => record.phase_since.seconds() + KEEP_ABSENT,
    }
}
