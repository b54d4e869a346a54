//! Compares the records with the servers that are running.
//!
//! A census runs at the start, after a reconnect, and at an interval of five times `confirm_within`, but at
//! most an hour. A server that doesn't answer is silent. If it stays so for an interval and then misses a
//! ping too, it is absent. After a start or a reconnect, a census comes sooner if that time is over for a
//! server that was silent before.
//!
//! In a cluster, a census waits until the bucket has been read, or its servers would seem unknown. A server
//! may run under another name than that of its record, if its configuration gave it one.
//!
//! `confirm.rs` follows single servers after a change, and `duplicates.rs` handles two machines with one
//! name. `removed.rs` and `ephemeral.rs` drop the records of machines that have lost their names. `shared.rs`
//! lets one instance of a cluster take the census for all, and `networks.rs` joins the scans of several networks.
//! `incomplete.rs` handles a scan that has lost replies.

mod confirm;
pub(super) mod duplicates;
mod ephemeral;
mod incomplete;
mod networks;
mod removed;
mod restored;
mod shared;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_proto::choria::Identity;
use tokio::time::{sleep, timeout};

use self::networks::JoinedScan;
pub use self::networks::ScanScope;
use crate::discovery::SeenHost;
use crate::model::network::NetworkName;
use crate::rollout::records::Records;
use crate::rollout::servers::PingResult;
use crate::rollout::state::RolloutState;
use crate::rollout::state::credential::ServerCredential;
use crate::rollout::state::networks::ScanCoverage;
use crate::rollout::state::record::{RecordEvent, RecordPhase, ServerRecord};
use crate::rollout::time::{UnixMillis, UnixSeconds};
use crate::rollout::wiring::RolloutSettings;

const NOBODY_ANSWERS: &str = "no server answered the fleet scan";
const RETRY_EVERY: Duration = Duration::from_secs(10);
/// After a broker was away, servers need this long to connect again. A second census follows then.
const RECONNECT_TIME: Duration = Duration::from_secs(30);
/// How long an absent server is kept after its expiry; at most as long as its credential lived.
const KEEP_ABSENT: Duration = Duration::from_hours(30 * 24);
/// An answer may predate a change that another instance has dated up to this long before the request.
const CLOCK_TOLERANCE: Duration = Duration::from_mins(1);
/// Maximum number of open pings.
const MAX_PINGS: usize = 256;
/// How often to look whether the first census can begin.
const CONNECTION_POLL: Duration = Duration::from_millis(100);
const BUCKET_POLL: Duration = Duration::from_millis(200);

/// A server that has been silent long enough to be absent.
pub struct MissingServer {
    host: Identity,
    /// The name under which it serves.
    running: Identity,
}

pub struct CensusCount {
    missing: Vec<MissingServer>,
    coverage: ScanCoverage,
    /// The scanned networks in which no machine has answered.
    quiet: Vec<NetworkName>,
}

/// Finds out which servers are running.
pub struct CensusTaker {
    pub settings: Arc<RolloutSettings>,
    pub records: Arc<Records>,
}

impl CensusTaker {
    pub async fn run(&self) {
        tokio::join!(
            self.confirm_servers(),
            self.take_censuses(),
            self.retry_failed_networks(),
            self.follow_removals(),
            self.follow_ephemeral()
        );
    }

    /// Takes a census whenever one is due, unless another instance reports its own first.
    pub async fn take_censuses(&self) {
        if !self.records.sees_servers() {
            return;
        }
        {
            let census = &mut self.records.change().census;
            census.is_first_pending = !census.was_taken();
        }

        // Not being connected yet is no reason for a warning.
        let connected = async {
            while self.records.connections().any(|(_, servers)| servers.problem().is_some()) {
                sleep(CONNECTION_POLL).await;
            }
        };
        let _ = timeout(RETRY_EVERY, connected).await;

        let mut is_new_connection = true;
        let mut connected_at = self.records.now_ms();
        let mut report = None;
        let mut reconnected = self.reconnected();
        loop {
            // Otherwise, servers whose records are in the bucket would seem unknown.
            while self.settings.shared.is_some() && !self.records.read().bucket.is_read() {
                sleep(BUCKET_POLL).await;
            }

            if let Some(report) = report {
                self.adopt_report(report);
            } else {
                reconnected = self.reconnected();
                self.take_census().await;
            }

            let is_incomplete = self.scan_loss().is_some();
            let has_failed = is_incomplete || self.records.read().census.error.is_some();
            let wait = if is_incomplete {
                incomplete::RESCAN_AFTER
            } else if has_failed {
                RETRY_EVERY
            } else if is_new_connection {
                connected_at = self.records.now_ms();
                RECONNECT_TIME
            } else {
                self.time_until_census(connected_at)
            };

            is_new_connection = false;
            let due = async {
                is_new_connection =
                    timeout(wait.min(self.records.census_interval()), &mut reconnected).await.is_ok();
                // Only its own census shows that this instance can hear the servers again.
                if !has_failed && !is_new_connection {
                    self.leave_time_for_report().await;
                }
            };
            report = tokio::select! {
                () = due => None,
                () = self.rescan_due() => None,
                report = self.next_report(), if !has_failed => report,
            };
        }
    }

    /// A whole interval, unless servers were silent before the connection was made at `connected_at`. Then the
    /// next census comes when their time is over.
    fn time_until_census(&self, connected_at: UnixMillis) -> Duration {
        let interval = self.records.census_interval();
        let census = &self.records.read().census;

        let earlier = census.silent.all().values().filter(|since| **since < connected_at);
        let ends = earlier.map(|since| *since + interval);
        match ends.filter(|end| *end > census.began).min() {
            Some(end) => end.since(census.began).max(RECONNECT_TIME),
            None => interval,
        }
    }

    async fn take_census(&self) {
        let began = self.records.now_ms();
        let counted = self.find_absent(ScanScope::AllNetworks, began).await;
        {
            let census = &mut self.records.change().census;
            census.began = began;
            census.is_first_pending = false;
            census.error = counted.as_ref().err().cloned();
        }

        if let Ok(coverage) = counted
            && self.scan_loss().is_none()
            && let Err(error) = self.share_census(began, &coverage).await
        {
            tracing::debug!(
                component = "rollout",
                "could not share the fleet scan, so each instance has to run \
                its own: {error}"
            );
        }
    }

    /// Counts the running servers, and pings those that have been silent for long.
    async fn find_absent(&self, scope: ScanScope, began: UnixMillis) -> Result<ScanCoverage, String> {
        let CensusCount { missing, coverage, mut quiet } = self.count_running(scope).await?;

        let ping = async |server: MissingServer| {
            let result = self.records.ping(&server.running).await;
            (server.host, result)
        };
        let mut pings = futures::stream::iter(missing).map(ping).buffer_unordered(MAX_PINGS);
        while let Some((host, result)) = pings.next().await {
            let may_have_answered = self.may_have_lost_reply(&host);
            let state = &mut *self.records.change();
            match result {
                PingResult::Answered { .. } => self.found_running(state, &host, None, began),
                PingResult::Silent if state.census.silent.contains(&host) && !may_have_answered => {
                    self.found_absent(state, &host);
                }
                PingResult::Silent | PingResult::Unknown => {}
            }
        }

        // They may all be gone, or we may be unable to hear them. Both have to be said.
        quiet.retain(|network| self.expects_answers(network, began));
        let is_all_in_doubt = quiet.len() == coverage.networks.len();
        let errors = quiet.into_iter().map(|network| (network, NOBODY_ANSWERS.to_owned()));
        self.records.change().networks.scan_errors.extend(errors);

        if is_all_in_doubt { Err(NOBODY_ANSWERS.to_owned()) } else { Ok(coverage) }
    }

    /// Asks all servers at once, and notes who answers.
    pub async fn count_running(&self, scope: ScanScope) -> Result<CensusCount, String> {
        let began = self.records.now_ms();
        let JoinedScan { found, coverage, incomplete, quiet, newly_located } =
            self.scan_networks(scope, began).await?;
        // A removed or replaced machine may still answer, and must not count for the name's record.
        let found = self.without_ousted(found, &coverage).await;

        if let Some(example) = found.twice.first() {
            self.settings.recorder.names_shared(example.as_str(), found.twice.len());
        }
        self.records.note_scanned_clones(&mut self.records.change(), found.twice, &coverage);

        let mut running = HashSet::new();
        for (name, credential) in found.running {
            let state = &mut *self.records.change();
            let host = state.records.recorded_name(&name).clone();
            self.found_running(state, &host, credential, began);
            if let Some(network) = newly_located.get(&name) {
                self.records.assign_network(state, &host, network);
            }
            running.insert(host);
        }

        let missing = self.note_silence(&running, began, &coverage);
        let state = &mut *self.records.change();
        state.networks.scanned.extend(coverage.networks.iter().cloned().chain(incomplete));
        match (scope, &found.loss) {
            (ScanScope::AllNetworks, None) => state.note_census(false),
            (ScanScope::AllNetworks, Some(_)) => state.note_incomplete_scan(),
            (ScanScope::FailedNetworks, _) => {}
        }

        match found.loss {
            Some(loss) if coverage.networks.is_empty() => {
                Err(format!("the fleet scan is incomplete: {loss}"))
            }
            _ => Ok(CensusCount { missing, coverage, quiet }),
        }
    }

    /// Whether any server in this network should have answered a census that began at this time.
    fn expects_answers(&self, network: &NetworkName, began: UnixMillis) -> bool {
        let is_expected = |record: &ServerRecord| match record.phase() {
            RecordPhase::Serving => record.since < began,
            // They are only known to be silent, which they would also be if we could not hear them.
            RecordPhase::Absent => !record.is_retired(),
            RecordPhase::Lost => record.change.is_none(),
            _ => false,
        };
        let may_be_gone = |host: &Identity| {
            self.records.admissions().is_some_and(|admissions| admissions.is_ephemeral(host))
        };

        let state = self.records.read();
        let is_there =
            |record: &ServerRecord| state.networks.of(record).unwrap_or(NetworkName::of_default()) == network;
        state
            .records
            .all()
            .iter()
            .any(|(host, record)| is_expected(record) && is_there(record) && !may_be_gone(host))
    }

    /// Handles an answer to a request that was sent at `asked`. `credential` is the token that has signed it.
    pub fn found_running(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        credential: Option<ServerCredential>,
        asked: UnixMillis,
    ) {
        let was_silent = state.census.silent.remove(host);
        if was_silent {
            // The renewal of credentials has passed it over while it was silent, so it is scheduled again.
            state.end_rest(host);
            state.plan_again(host);
        }

        let known = state.records.get(host);
        // The answer may be from before a change that is under way, or that came after the request.
        let may_be_outdated = known.is_some_and(|known| known.phase().is_under_way() || known.since > asked);
        let lacks_room = known.is_none() && state.records.is_full();
        if may_be_outdated || lacks_room || self.records.is_removed(host) {
            return;
        }

        let is_cloned = state.is_cloned(host);
        let other = credential
            .filter(|shown| known.is_none_or(|known| has_other_token(known, shown, is_cloned, asked)));
        let ends_doubt = known.zip(credential).is_some_and(|(known, shown)| {
            state.may_be_outdated(known) && known.credential.is_same_as(&shown)
        });
        let phase = known.map(ServerRecord::phase);

        if ends_doubt && other.is_none() {
            self.records.apply(state, host, RecordEvent::Verified);
        }
        match (other, phase) {
            (Some(credential), _) => self.records.apply(state, host, RecordEvent::Discovered(credential)),
            // A *sighted* record only says that the server runs, and is not stored.
            (None, None) => {
                self.records.adopt(state, host, Some(ServerRecord::sighted(self.records.now_ms())));
            }
            // `Unverified`: the instance that configured it had no login to see it running.
            (None, Some(RecordPhase::Absent | RecordPhase::Unverified)) => self.confirm(state, host),
            // It has been out of service since we changed it. Only a ping shows whether it has the token of
            // that change.
            (None, Some(RecordPhase::Lost | RecordPhase::Returned)) => state.ping_soon(host),
            (None, Some(_)) => state.records.note_answer(host, self.records.now_ms()),
        }
    }

    /// Notes which servers are silent, and drops those that have been absent for long. Returns those that
    /// have been silent long enough to be absent.
    fn note_silence(
        &self,
        running: &HashSet<Identity>,
        began: UnixMillis,
        coverage: &ScanCoverage,
    ) -> Vec<MissingServer> {
        let state = &mut *self.records.change();
        let now = self.records.now();
        let mut missing = Vec::new();
        let mut gone = Vec::new();

        // What the journal has kept may be older than a change that another instance has made.
        let records = &state.records;
        state
            .census
            .silent
            .retain(|host, since| records.get(host).is_some_and(|record| record.since <= since));

        for (host, record) in state.records.all() {
            let has_changed_meanwhile = record.since >= began;
            if running.contains(host) || has_changed_meanwhile || !state.is_covered(record, coverage) {
                continue;
            }

            match record.phase() {
                RecordPhase::Serving | RecordPhase::Unverified => {
                    let since = state.census.silent.note(host, began);
                    if began.since(since) >= self.records.census_interval() {
                        missing.push(MissingServer {
                            host: host.clone(),
                            running: state.records.running_name(host),
                        });
                    }
                }
                // A bound name still belongs to its machine, so it stays listed.
                RecordPhase::Absent if !self.records.is_bound(host) && kept_until(record) < now => {
                    gone.push(host.clone());
                }
                _ => {}
            }
        }

        for host in gone {
            self.settings.recorder.absent_dropped(host.as_str());
            self.records.replace(state, &host, None);
            self.records.tell_fleet(SeenHost::Elsewhere(host));
        }
        missing
    }

    /// Handles a missing server that has not answered its ping either.
    fn found_absent(&self, state: &mut RolloutState, host: &Identity) {
        let record = state.records.get(host);
        let expires = record.and_then(|record| record.credential.expires);
        let has_expired_first = match (expires, state.census.silent.since(host)) {
            (Some(expires), Some(silent_since)) => expires <= silent_since.seconds(),
            _ => false,
        };

        // A server that fell silent after its expiry was most likely refused by the broker, so it counts as
        // lost instead of switched off.
        if has_expired_first {
            self.records.apply(state, host, RecordEvent::Expired);
        } else if record.is_some_and(ServerRecord::is_stored) {
            self.settings.recorder.host_absent(host.as_str());
            self.records.apply(state, host, RecordEvent::Silent);
        } else {
            // All that was known of it is that it ran, so the record is dropped.
            self.records.adopt(state, host, None);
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
    // Somebody else has provisioned it. A token that we issue is signed a moment before its record is made.
    let is_newer = known.is_only_sighted() || known.credential.issued < shown.issued;

    // It has gone back to an earlier state, as with a snapshot of its disk.
    let is_settled = known.is_configured() && known.since + CLOCK_TOLERANCE < asked && !is_cloned;
    is_newer || (is_settled && known.credential.token_id.is_some() && !known.credential.is_same_as(shown))
}

/// Until when the record of an absent server is kept.
fn kept_until(record: &ServerRecord) -> UnixSeconds {
    match record.credential.expires.zip(record.credential.life()) {
        Some((expires, life)) => expires + life.min(KEEP_ABSENT),
        None => record.since.seconds() + KEEP_ABSENT,
    }
}
