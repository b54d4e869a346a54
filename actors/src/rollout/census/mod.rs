//! Compares the records with the servers that are running: at the start, after a reconnect, and periodically.
//! `confirm.rs` follows single servers after a change, and `duplicates.rs` handles two machines with one name.
//! `removed.rs` and `ephemeral.rs` drop the records of machines that have lost their names.

mod confirm;
pub(super) mod duplicates;
mod ephemeral;
mod removed;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::text::chain;
use tokio::time::{Instant, sleep, timeout};

use crate::rollout::records::Records;
use crate::rollout::records::RolloutState;
use crate::rollout::records::record::{RecordEvent, RecordPhase, ServerCredential, ServerRecord};
use crate::rollout::renewal::schedule::DAY;
use crate::rollout::servers::{PingResult, RunningServers};
use crate::rollout::{RolloutSettings, millis};

const RETRY_EVERY: Duration = Duration::from_secs(10);
/// After a broker was away, servers need this long to connect again. A second census follows then.
const RECONNECT_TIME: Duration = Duration::from_secs(30);
/// How long an absent server is kept after its expiry, in seconds; at most as long as its credential lived.
const KEEP_ABSENT: i64 = 30 * DAY;
const MAX_PINGS: usize = 256;

#[derive(Default)]
pub struct CensusState {
    /// Servers that have not answered the latest censuses, and since when, in Unix milliseconds.
    pub silent: HashMap<Identity, i64>,
    /// The names that several machines have answered to in the last census.
    pub cloned: BTreeSet<Identity>,
    /// The names under which a machine has answered in the last census although it was removed or replaced.
    pub ousted: BTreeSet<Identity>,
    /// Bound names that are called back although another machine waits under them in provisioning mode.
    pub contested: BTreeSet<Identity>,
    /// Since when each ephemeral machine has been silent while this instance could have heard it.
    away_since: HashMap<Identity, Instant>,
    /// Bound names that have answered in provisioning mode after their restart. That only counts once the machine has shown its key.
    pub doubted: BTreeSet<Identity>,
    /// Without the login `fleet`: a startup event has confirmed a server.
    pub has_seen_restart: bool,
    /// A census has ended. Until then, a name without a record may well be that of a running server.
    pub was_taken: bool,
    /// Why the last census failed.
    pub error: Option<String>,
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
            self.follow_removals(),
            self.follow_ephemeral()
        );
    }

    pub async fn take_censuses(&self) {
        let Some(servers) = &self.settings.servers else { return };

        // Not being connected yet is no reason for a warning.
        let connected = async {
            while servers.problem().is_some() {
                sleep(Duration::from_millis(100)).await;
            }
        };
        let _ = timeout(RETRY_EVERY, connected).await;

        let mut is_new_connection = true;
        loop {
            let reconnected = servers.reconnected();
            // Otherwise, servers whose records are in the bucket would seem unknown.
            while self.settings.shared.is_some() && !self.records.lock().bucket.is_read {
                sleep(Duration::from_millis(200)).await;
            }
            let error = self.take_census(servers.as_ref()).await.err();
            let wait = match &error {
                Some(_) => RETRY_EVERY,
                None if is_new_connection => RECONNECT_TIME,
                None => self.records.census_interval(),
            };
            self.records.lock().census.error = error;
            is_new_connection = timeout(wait.min(self.records.census_interval()), reconnected).await.is_ok();
        }
    }

    async fn take_census(&self, servers: &dyn RunningServers) -> Result<(), String> {
        let began = self.records.now_ms();
        let missing = self.count_running(servers).await?;

        let ping = async |(host, name): (Identity, Identity)| (host, self.records.ping(servers, &name).await);
        let mut pings = futures::stream::iter(missing).map(ping).buffer_unordered(MAX_PINGS);
        while let Some((host, result)) = pings.next().await {
            let state = &mut *self.records.lock();
            match result {
                PingResult::Answered { .. } => self.found_running(state, &host, None, began),
                PingResult::Silent if state.census.silent.contains_key(&host) => {
                    self.found_absent(state, &host);
                }
                PingResult::Silent | PingResult::Unknown => {}
            }
        }
        Ok(())
    }

    /// Asks all servers at once, and notes who answers. Returns the result of [`Self::note_silence`].
    pub async fn count_running(
        &self,
        servers: &dyn RunningServers,
    ) -> Result<Vec<(Identity, Identity)>, String> {
        let began = self.records.now_ms();
        let found = servers.census().await.map_err(|error| chain(&error))?;
        let is_anybody_heard = !found.running.is_empty();
        let found = self.without_ousted(servers, found).await;
        let mut running = HashSet::new();
        if let Some(example) = found.twice.first() {
            self.settings.recorder.names_shared(example.as_str(), found.twice.len());
        }
        self.records.lock().census.cloned = found.twice;
        for (name, credential) in found.running {
            let state = &mut *self.records.lock();
            let host = state.records.recorded_name(&name).clone();
            self.found_running(state, &host, credential, began);
            running.insert(host);
        }
        self.records.lock().census.was_taken = true;
        self.records.changed.send_replace(());
        // If nobody answers, it is more likely that we can't hear them.
        if !is_anybody_heard {
            let is_serving =
                |record: &ServerRecord| record.phase() == RecordPhase::Serving && record.since < began;
            let may_be_gone =
                |host: &Identity| self.records.admissions().is_some_and(|all| all.is_ephemeral(host));
            let state = self.records.lock();
            let is_expected =
                state.records.all().iter().any(|(host, record)| is_serving(record) && !may_be_gone(host));
            return if is_expected { Err("none of them answers".to_owned()) } else { Ok(Vec::new()) };
        }
        Ok(self.note_silence(&running, began))
    }

    /// Handles an answer to a request that was sent at `asked`. `credential` is the token that has signed it.
    pub fn found_running(
        &self,
        state: &mut RolloutState,
        host: &Identity,
        credential: Option<ServerCredential>,
        asked: i64,
    ) {
        if state.census.silent.remove(host).is_some() {
            state.renewal.resting.remove(host);
            state.records.plan_again(host);
            self.records.schedule_changed.notify_one();
        }

        let known = state.records.get(host);
        if known.is_some_and(|known| known.phase().is_pending() || known.since > asked)
            || (known.is_none() && state.records.is_full())
            || self.records.is_removed(host)
        {
            return;
        }
        // The token is signed a moment before its record is made.
        let newer = credential.filter(|new| {
            known.is_none_or(|known| known.version == 0 || known.credential.issued < new.issued)
        });
        match (newer, known.map(ServerRecord::phase)) {
            (Some(credential), _) => self.records.apply(state, host, RecordEvent::Discovered(credential)),
            (None, None) => {
                drop(self.records.adopt(state, host, Some(ServerRecord::sighted(self.records.now_ms()))));
            }
            (None, Some(RecordPhase::Absent | RecordPhase::Unverified)) => self.confirm(state, host),
            // Only a ping shows whether it has the token of its change.
            (None, Some(RecordPhase::Lost | RecordPhase::Returned)) => {
                state
                    .records
                    .awaited
                    .entry(host.clone())
                    .and_modify(|awaited| awaited.next_check = Some(Instant::now()));
                self.records.awaited_changed.notify_one();
            }
            (None, Some(_)) => state.records.note(host, Some(self.records.now_ms()), None),
        }
    }

    /// Notes who is missing, and drops those that have been absent for long. Returns those that have been silent long enough to
    /// be absent, with the names under which they run.
    fn note_silence(&self, running: &HashSet<Identity>, began: i64) -> Vec<(Identity, Identity)> {
        let (state, now) = (&mut *self.records.lock(), self.records.now());
        let (mut missing, mut gone) = (Vec::new(), Vec::new());
        for (host, record) in state
            .records
            .all()
            .iter()
            .filter(|(host, record)| !running.contains(*host) && record.since < began)
        {
            let ServerCredential { issued, expires, .. } = record.credential;
            match record.phase() {
                RecordPhase::Serving | RecordPhase::Unverified => {
                    let since = *state.census.silent.entry(host.clone()).or_insert(began);
                    if began - since >= millis(self.records.census_interval()) {
                        missing.push((host.clone(), state.records.running_name(host)));
                    }
                }
                RecordPhase::Absent if !self.records.is_bound(host) => {
                    let keep = expires
                        .map_or(KEEP_ABSENT, |expires| expires.saturating_sub(issued).min(KEEP_ABSENT));
                    gone.extend(
                        (expires.unwrap_or(record.since / 1000).saturating_add(keep) < now)
                            .then(|| host.clone()),
                    );
                }
                _ => {}
            }
        }
        for host in gone {
            self.settings.recorder.absent_dropped(host.as_str());
            self.records.replace(state, &host, None);
            self.records.tell_fleet(crate::discovery::SeenHost::Elsewhere(host));
        }
        missing
    }

    fn found_absent(&self, state: &mut RolloutState, host: &Identity) {
        let record = state.records.get(host);
        let times = record.and_then(|record| record.credential.expires).zip(state.census.silent.get(host));
        // A server that fell silent after its expiry was most likely refused, so it stays stranded.
        if times.is_some_and(|(expires, since)| expires <= since / 1000) {
            self.records.apply(state, host, RecordEvent::Expired);
        } else if record.is_some_and(|record| record.version > 0) {
            self.settings.recorder.host_absent(host.as_str());
            self.records.apply(state, host, RecordEvent::Silent);
        } else {
            self.records.adopt(state, host, None);
        }
    }
}
