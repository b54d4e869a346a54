//! The checks at the end of each fault test.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use quartermaster_emulator::emulate::{ServerPhase, ServerReport};

use super::stage::{CONNECTIONS, Cause, Stage};

/// The reply to a `configure` reached the provisioner's socket, but the part that handled it ended before recording it. A hanging
/// part loses everything until it is replaced some seconds later. Range of `end - reply` in milliseconds; a busy machine may take
/// a second to process a reply.
const LOST_WITH_A_PART: RangeInclusive<i64> = -6_000..=1_000;
const LOST_WITH_THE_PROCESS: RangeInclusive<i64> = -100..=3_000;
/// In these tests, requests on a lost connection fail after 0.5 s. The sender's timestamp in protocol 1 is rounded down to whole
/// seconds, so only a shorter distance proves that a reply was in time.
const GIVEN_UP_MS: i64 = 500;
/// The reply was sent while the broker was stopping or starting, so it may not have been delivered. Range of `end - reply` in
/// milliseconds.
const LOST_WITH_THE_BROKER: RangeInclusive<i64> = -1_000..=1_000;
/// After two seconds, a frozen broker delivers its messages to a connection that the provisioner has already closed.
const LOST_WITH_A_FROZEN_BROKER: RangeInclusive<i64> = -2_600..=1_000;

/// Allowed memory growth of an idle provisioner, in bytes: 500 servers with their history and last helper output, and memory that
/// the allocator keeps after floods.
const MEMORY: u64 = 128 << 20;
/// Allowed growth in open files, for connections in progress.
const FILES: usize = 3;
/// Allowed growth in threads, because a thread pool of the runtime grows when it is first used.
const THREADS: usize = 6;

impl Stage {
    /// Checks that no server was lost or configured too often, and that no resources leak.
    pub async fn judge(mut self) {
        self.calm_down().await;
        self.nobody_is_lost();
        self.nobody_was_configured_twice();
        self.idle().await;
        self.nothing_is_held().await;
        let ended = self.provisioner.stop().await;
        assert_eq!(ended.code(), Some(0), "{}: {}", self.told(), self.provisioner.tail());
        self.nobody_was_configured_twice_by_the_record();
        self.fleet.stop().await;
    }

    /// Checks that the provisioner's records explain every `configure` after the first.
    fn nobody_was_configured_twice_by_the_record(&self) {
        let wrong = super::record::complaints(&[self.path("state")], &self.fleet.report().servers);
        assert!(wrong.is_empty(), "{}: {}", self.told(), wrong.join("\n"));
    }

    fn nobody_is_lost(&self) {
        let report = self.fleet.report();
        for (name, server) in &report.servers {
            let expected =
                if self.gone.contains(name) { ServerPhase::Vanished } else { ServerPhase::Provisioned };
            assert_eq!(server.record.phase, expected, "{}: {name}: {server:?}", self.told());
        }
        // If a late request replaced a server's key, this is noticed before the restart and the server is configured again.
        let last_bad = |one: &&ServerReport| one.record.configured.last().is_some_and(|last| last.complaint);
        let unhappy: Vec<_> = report.servers.values().filter(last_bad).collect();
        assert!(unhappy.is_empty(), "{}: {unhappy:#?}", self.told());
    }

    fn nobody_was_configured_twice(&self) {
        let report = self.fleet.report();
        let (mut lost, mut excused, mut wrong) = (0, 0, Vec::new());
        let with_broker = if self.row.freezes { LOST_WITH_A_FROZEN_BROKER } else { LOST_WITH_THE_BROKER };
        for (name, server) in &report.servers {
            for (earlier, later) in server.record.repetitions() {
                // A reply that a broker delivered after the request had timed out counts as lost.
                let in_time = |at: &i64| at - earlier.sent_ms < GIVEN_UP_MS && *at <= later.at_ms;
                let delivered = self.witness.delivered(&earlier.request).filter(in_time);
                match delivered {
                    None => lost += 1,
                    Some(at) if self.ended(Cause::Broker, at, with_broker.clone()) => lost += 1,
                    Some(at) if self.ended(Cause::Part, at, LOST_WITH_A_PART) => excused += 1,
                    Some(at) if self.ended(Cause::Process, at, LOST_WITH_THE_PROCESS) => excused += 1,
                    Some(at) => wrong.push(format!(
                        "{name}: configured at {} and again at {}, though the reply was handed over at {at}",
                        earlier.at_ms, later.at_ms
                    )),
                }
            }
        }
        let totals = report.totals;
        eprintln!(
            "{}: {} configures of {} servers, {} repeated: {lost} replies lost on the way, {excused} with their receiver; {} \
             power cuts, {} withheld by servers, {} ends, {} shipped provisioners killed and {} others, the last one ran since \
             round {}",
            self.told(),
            totals.configures,
            totals.servers,
            totals.repeated_configures,
            totals.power_cuts,
            totals.lost_replies,
            self.ends.len(),
            self.kills[1],
            self.kills[0],
            self.started,
        );
        // On a busy machine, the provisioner may read a reply only after its request has timed out. The provisioner's own records are
        // checked exactly, below.
        assert!(
            wrong.len() * 5 <= report.servers.len(),
            "{}: {}\n{:?}",
            self.told(),
            wrong.join("\n"),
            self.ends
        );
    }

    fn ended(&self, cause: Cause, at: i64, window: RangeInclusive<i64>) -> bool {
        self.ends.iter().any(|end| end.cause == cause && window.contains(&(end.at_ms - at)))
    }

    /// Waits until temporary resources are released.
    async fn nothing_is_held(&self) {
        let before = self.before;
        let end = Instant::now() + Duration::from_secs(20);
        loop {
            let now = self.provisioner.held();
            let flat = now.files <= before.files + FILES
                && now.threads <= before.threads + THREADS
                && now.children == 0
                && now.resident <= before.resident + MEMORY;
            let (ours, theirs) = self.connections();
            if flat && ours == 1 && theirs == CONNECTIONS {
                eprintln!("{}: {before:?} before, {now:?} after", self.told());
                return;
            }
            assert!(
                Instant::now() < end,
                "{}: it held {before:?} and holds {now:?}; it has {ours} connections, the servers {theirs}",
                self.told()
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Number of connections at the brokers: the provisioner's, and all others.
    pub fn connections(&self) -> (usize, usize) {
        let names: Vec<String> = (0..self.brokers.len()).flat_map(|broker| self.names_at(broker)).collect();
        let ours = names.iter().filter(|name| name.starts_with("provisioner")).count();
        (ours, names.len() - ours)
    }

    /// Number of the provisioner's connections at one broker.
    pub fn ours_at(&self, broker: usize) -> usize {
        self.names_at(broker).iter().filter(|name| name.starts_with("provisioner")).count()
    }

    fn names_at(&self, broker: usize) -> Vec<String> {
        let connz = self.brokers[broker].monitor("/connz?limit=10000");
        let list = connz["connections"].as_array().cloned().unwrap_or_default();
        list.iter().map(|one| one["name"].as_str().unwrap_or_default().to_owned()).collect()
    }
}
