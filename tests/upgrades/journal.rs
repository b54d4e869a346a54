//! Opens the provisioner's state folder of each release, and compares it with what that release showed before it was killed.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quartermaster_actors::host::Resume;
use quartermaster_actors::journal::{Clocks, HistoryLimits, JournalHandle, RestoredState, StateDirError};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::{AttemptResult, FailureReason, HostState};
use quartermaster_actors::scheduler::{RetryPolicy, Roster, RosterSettings, ServerState};
use quartermaster_actors::servers::ServerTracker;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::agents::ConfigureInput;
use quartermaster_test_support::samples;
use serde_json::{Value, json};
use tempfile::TempDir;

const RELEASES: [&str; 7] =
    ["929d29f", "313d80b9", "0152f7e9", "4bc09311", "626db1af", "83087a68", "b3269a25"];
/// The releases whose journal has an earlier format.
const CONVERTED: [&str; 3] = ["929d29f", "313d80b9", "0152f7e9"];
const MINUTE: Duration = Duration::from_mins(1);

struct Sample {
    release: &'static str,
    dir: TempDir,
}

impl Sample {
    fn of(release: &'static str) -> Self {
        Self { release, dir: samples::unpack(release, "provisioner") }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("provisioner").join(name)
    }

    /// The recorded reply to a command.
    fn seen(&self, name: &str) -> Value {
        let output: Value =
            serde_json::from_slice(&fs::read(self.path(&format!("seen/{name}.json"))).unwrap()).unwrap();
        output["answers"][0].clone()
    }

    /// The fixed clock: ten seconds after the pause, about when the instance was killed.
    fn now_ms(&self) -> i64 {
        (self.seen("status")["run_state"]["paused"]["since"].as_i64().unwrap() + 10) * 1000
    }

    fn try_open(&self) -> Result<(JournalHandle, RestoredState), StateDirError> {
        JournalHandle::open(&self.path("state"), HistoryLimits::STANDARD, self.now_ms())
    }

    fn open(&self) -> (JournalHandle, RestoredState) {
        self.try_open().unwrap()
    }

    /// The roster as the instance restores it, and the time of its start.
    fn roster(&self) -> (Roster, Instant) {
        let (roster, _, now) = self.restored();
        (roster, now)
    }

    fn restored(&self) -> (Roster, Arc<ServerTracker>, Instant) {
        let (journal, found) = self.open();
        let tracker = ServerTracker::for_tests(&journal, &Recorder::new("test").unwrap());
        assert!(
            found.hosts_with_only_steps.is_empty(),
            "{}: {:?}",
            self.release,
            found.hosts_with_only_steps
        );
        let mut roster = Roster::new(RosterSettings {
            max_pending: 1000,
            queue: 100,
            in_flight: 100,
            silent: 100,
            interval: MINUTE,
            busy: MINUTE,
            retry: RetryPolicy { first: 60 * MINUTE, cap: 120 * MINUTE, give_up_after: None },
            confirm_within: 2 * MINUTE,
        });
        let clocks = Clocks { now: Instant::now() + 60 * MINUTE, wall_ms: self.now_ms() };
        for host in found.hosts {
            tracker.store.complete(&host.host, host.server.state);
            roster.restore(host, clocks);
        }
        (roster, tracker, clocks.now)
    }

    fn files(&self) -> Vec<String> {
        let files = fs::read_dir(self.path("state")).unwrap();
        let mut names: Vec<_> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }
}

fn node(number: usize) -> Identity {
    Identity::parse(&format!("node{number}.example.net")).unwrap()
}

/// A recorded value with today's name for the cause and the step `take_back`.
fn renamed(value: &Value) -> Value {
    serde_json::from_str(&value.to_string().replace("\"take_back\"", "\"undo\"")).unwrap()
}

fn check_servers(sample: &Sample) {
    use HostState::{Deferred, Failed, Retrying, Serving, Waiting};
    let (roster, tracker, now) = sample.restored();
    // The table in the sample's description. Interrupted cycles wait for their next attempt.
    let states = [Serving, Retrying, Deferred, Failed, Retrying, Waiting, Waiting, Serving];
    for (number, state) in (1..).zip(states) {
        let what = format!("{}, node{number}", sample.release);
        let (entry, seen) =
            (roster.get(&node(number)).expect(&what), sample.seen("hosts")["hosts"][number - 1].clone());
        assert_eq!(
            (
                entry.state.name().or_else(|| tracker.store.state(&node(number))),
                json!(entry.history.failures)
            ),
            (Some(state), seen["failures"].clone()),
            "{what}"
        );
        let failure = entry.history.failure.as_ref().map(|failure| json!([failure.cause, failure.error]));
        let expected = match state {
            Deferred => Some(json!(["deferred", "not in the inventory yet"])),
            _ => seen["failure"].as_object().map(|seen| renamed(&json!([seen["cause"], seen["error"]]))),
        };
        assert_eq!(failure, expected, "{what}");
        if let ServerState::Retrying { since, until, .. } = entry.state {
            // The whole wait, which doesn't depend on when it was shown. Each number was rounded to milliseconds.
            let wait = seen["in_state_ms"].as_u64().unwrap() + seen["retry_in_ms"].as_u64().unwrap();
            assert!(
                since < now && (until - since).abs_diff(Duration::from_millis(wait)).as_millis() <= 3,
                "{what}"
            );
        }
    }
}

#[test]
fn servers_keep_state_failure_and_wait() {
    for release in RELEASES {
        let sample = Sample::of(release);
        check_servers(&sample);
        // The second start reads the converted file.
        check_servers(&sample);

        let mut files = vec!["audit.log", "journal.key", "journal.redb", "lock"];
        if release == "b3269a25" {
            files.insert(1, "issued-tokens.jsonl");
        }
        assert_eq!(sample.files(), files, "{release}");
    }
}

#[test]
fn stored_failures_get_reasons() {
    use FailureReason::{Helper, StepUnknown, Undo};
    for release in RELEASES {
        let sample = Sample::of(release);

        // The second start reads the converted file.
        for _ in 0..2 {
            let (roster, _) = sample.roster();
            let reason = |number| roster.get(&node(number)).unwrap().history.failure.as_ref().unwrap().reason;
            assert_eq!(
                [2, 3, 4, 5].map(reason),
                [Some(Helper), None, Some(StepUnknown), Some(Undo)],
                "{release}"
            );
        }
    }
}

#[test]
fn attempts_in_flight_continue_without_undo() {
    for release in RELEASES {
        let (mut roster, now) = Sample::of(release).roster();
        let next = std::iter::from_fn(|| roster.start_next(now))
            .map(|attempt| (attempt.identity, attempt.commitment.resume()));
        let next: BTreeMap<_, _> = next.collect();
        assert_eq!(next.keys().collect::<Vec<_>>(), [&node(6), &node(7)], "{release}");
        let Some(Resume::Configure(material)) = &next[&node(6)] else { panic!("{release}: {next:?}") };
        let input: ConfigureInput<'_> = serde_json::from_str(material.expose()).unwrap();
        assert!(input.config.contains("node6.example.net"), "{release}");
        assert_eq!(next[&node(7)], Some(Resume::Restart { sent: true }), "{release}");
    }
}

#[test]
fn interrupted_attempts_keep_their_steps() {
    for release in RELEASES {
        let sample = Sample::of(release);
        let (journal, _) = sample.open();
        for number in [6, 7] {
            let running = sample.seen(&format!("host-node{number}"))["running"].clone();
            let [lost] = journal.history(&node(number)).try_into().unwrap();
            assert_eq!(
                (lost.ending, json!(lost.attempt_id)),
                (AttemptResult::Lost, running["cycle"].clone()),
                "{release}"
            );
            let steps =
                running["steps"].as_array().unwrap().iter().map(|step| step["step"].as_str().unwrap());
            assert_eq!(
                lost.steps.iter().map(|step| &step.step).collect::<Vec<_>>(),
                steps.collect::<Vec<_>>()
            );
        }
    }
}

#[test]
fn pending_undo_needs_no_decision() {
    for release in RELEASES {
        let sample = Sample::of(release);
        let (mut roster, now) = sample.roster();
        let (counts, seen) = (roster.counts(), sample.seen("status")["fleet"].clone());
        let pending = seen.get("not_taken_back").unwrap_or(&seen["pending_undo"]);
        assert_eq!(
            json!([counts.pending_undo, counts.undecided]),
            json!([pending, seen["undecided"]]),
            "{release}"
        );

        let ledger = roster.get(&node(5)).unwrap().steps.as_ref().unwrap().ledger();
        assert!(ledger.undo_reason().unwrap().contains("no more things"), "{release}");
        let [left] = ledger.left().try_into().unwrap();
        assert_eq!(
            (&*left.step, &*left.action, left.asks_operator()),
            ("record", "remove", false),
            "{release}"
        );
        assert!(roster.retry(&node(5), now));
        let attempt =
            std::iter::from_fn(|| roster.start_next(now)).find(|attempt| attempt.identity == node(5));
        assert_eq!(attempt.unwrap().commitment.resume(), Some(Resume::Undo), "{release}");
    }
}

#[test]
fn pause_and_history_are_kept() {
    for release in RELEASES {
        let sample = Sample::of(release);
        let (journal, found) = sample.open();
        assert_eq!(json!(found.paused), sample.seen("status")["run_state"]["paused"], "{release}");
        assert_eq!(found.next_attempt_id, 9, "{release}");
        for number in [1, 2, 3, 4, 5, 8] {
            let seen = renamed(&sample.seen(&format!("host-node{number}"))["history"]);
            assert_eq!(json!(journal.history(&node(number))), seen, "{release}, node{number}");
        }
    }
}

#[test]
fn expiry_dates_are_kept() {
    for release in ["313d80b9", "0152f7e9", "4bc09311", "626db1af", "83087a68", "b3269a25"] {
        let sample = Sample::of(release);
        let values = sample.open().0.values::<Value>("");
        for number in [1, 8] {
            let seen = sample.seen(&format!("host-node{number}"))["now"]["credential"]["expires"].clone();
            let is_kept = |(key, value): &(String, Value)| {
                key.ends_with(node(number).as_str()) && value["expires"] == seen
            };
            assert!(seen.is_number() && values.iter().any(is_kept), "{release}, node{number}: {values:?}");
        }
    }
}

/// An instance whose disk is full sets its journal aside, and may be upgraded before it can write a new one.
#[test]
fn dates_are_read_from_an_old_journal_set_aside() {
    let sample = Sample::of("0152f7e9");
    fs::rename(sample.path("state/journal.redb"), sample.path("state/journal.redb.aside-1")).unwrap();

    let values = sample.open().0.values::<Value>("credential.");
    let seen = sample.seen("host-node1")["now"]["credential"]["expires"].clone();
    assert!(seen.is_number() && values.iter().any(|(_, record)| record["expires"] == seen), "{values:?}");
}

/// Until the rename, a crash leaves the old journal and a copy: empty, partly written, complete, or converted.
#[test]
fn crash_during_conversion_loses_nothing() {
    for release in CONVERTED {
        let other = Sample::of(release);
        let old = fs::read(other.path("state/journal.redb")).unwrap();
        drop(other.open());
        let converted = fs::read(other.path("state/journal.redb")).unwrap();
        for copy in [&[], &old[..old.len() / 2], &old[..], &converted[..]] {
            let sample = Sample::of(release);
            fs::write(sample.path("state/journal.redb.new"), copy).unwrap();
            check_servers(&sample);
            assert_eq!(sample.files(), ["audit.log", "journal.key", "journal.redb", "lock"]);
        }
    }
}

#[test]
fn failed_conversion_leaves_old_journal() {
    for release in CONVERTED {
        let sample = Sample::of(release);
        let old = fs::read(sample.path("state/journal.redb")).unwrap();
        fs::create_dir(sample.path("state/journal.redb.new")).unwrap();
        let error = sample.try_open().unwrap_err();
        assert!(matches!(error, StateDirError::Conversion { .. }), "{release}: {error}");
        assert!(fs::read(sample.path("state/journal.redb")).unwrap() == old, "{release}");
        fs::remove_dir(sample.path("state/journal.redb.new")).unwrap();
        check_servers(&sample);
    }
}
