//! Tests the log lines of events.

use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::{AttemptError, AttemptOutcome, LinkEvent};
use quartermaster_common::supervise::ExitCause;

use super::SOON;

/// A log in memory, with one line per event: level, fields and message.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn logged(record: impl FnOnce(&Recorder)) -> Vec<String> {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_ansi(false)
        .without_time()
        .with_target(false)
        .with_writer(move || writer.clone())
        .finish();
    let recorder = Recorder::new("lab").unwrap();
    tracing::subscriber::with_default(subscriber, || record(&recorder));
    let bytes = log.0.lock().unwrap().clone();
    String::from_utf8(bytes).unwrap().lines().map(|line| line.trim_start().to_owned()).collect()
}

#[test]
fn a_discovered_host_is_logged_in_the_peers_words() {
    assert_eq!(
        logged(|recorder| recorder.host_discovered("web1")),
        [r#"INFO Adding web1 to the provision list after discovering it component="hosts" host="web1""#]
    );
}

#[test]
fn a_host_found_by_event_is_logged_in_the_peers_words() {
    assert_eq!(
        logged(|recorder| recorder.host_announced("web1")),
        [r#"INFO Adding web1 to the provision list after receiving an event component="hosts" host="web1""#]
    );
}

#[test]
fn an_attempt_is_logged_in_the_peers_words() {
    let took = Duration::from_millis(7);
    let failed = AttemptOutcome::Failed(AttemptError::Csr("it would not".to_owned()));
    let lines = logged(|recorder| {
        recorder.attempt_started("web1", 2, took);
        recorder.attempt_ended("web1", &AttemptOutcome::Provisioned, 2, took, None);
        recorder.attempt_ended("web1", &failed, 3, took, None);
    });
    assert_eq!(
        lines,
        [
            r#"INFO Provisioning web1 component="web1" host="web1" attempt=2 waited_ms=7"#,
            r#"INFO Provisioned web1 component="web1" host="web1" took_ms=7"#,
            r#"ERROR Could not provision web1: the server's certificate request was refused: it would not component="web1" host="web1" cause="csr" attempt=3 retry_in="never""#,
        ]
    );
}

#[test]
fn leadership_and_pauses_are_logged_in_the_peers_words() {
    let lines = logged(|recorder| {
        recorder.leadership_won();
        recorder.leadership_lost();
        recorder.discovery_skipped();
    });
    assert_eq!(
        lines,
        [
            r#"INFO Became leader after winning election component="hosts""#,
            r#"WARN Lost leadership component="hosts""#,
            r#"WARN Skipping discovery while paused component="hosts""#,
        ]
    );
}

#[test]
fn nothing_a_stranger_sends_can_begin_a_line_or_move_the_cursor() {
    let evil = "web1\nINFO Provisioned web2\r\u{1b}[2J\u{202e}";
    let owned = || evil.to_owned();
    let failed = AttemptOutcome::Failed(AttemptError::Csr(owned()));
    let deferred = AttemptOutcome::Deferred { message: owned() };
    let lines = logged(|recorder| {
        recorder.host_announced(evil);
        recorder.event_rejected(evil);
        recorder.link_event(&LinkEvent::ReplyRejected { host: owned(), reason: owned() });
        recorder.link_event(&LinkEvent::ConnectionChanged { connected: false, detail: owned() });
        recorder.helper_wrote_to_stderr(evil, evil);
        recorder.helper_ended(evil, SOON, SOON, Some(evil));
        recorder.attempt_ended(evil, &failed, 1, SOON, Some(SOON));
        recorder.attempt_ended(evil, &deferred, 1, SOON, Some(SOON));
        recorder.discovery_failed(evil);
        recorder.actor_ended("link", ExitCause::Failed, evil);
        recorder.call_ended(evil, "a", "b", SOON, Some(evil));
    });
    assert_eq!(lines.len(), 11, "{lines:#?}");
    for line in lines {
        assert!(!line.chars().any(|c| c.is_control() || c == '\u{202e}'), "{line:?}");
    }
}

#[test]
fn a_huge_error_is_cut() {
    let error = "x".repeat(1_000_000);
    let lines = logged(|recorder| recorder.discovery_failed(&error));
    assert!(lines[0].len() < 1200, "{}", lines[0].len());
}

#[test]
fn where_servers_are_seen_one_that_is_not_is_a_warning() {
    let lines = logged(|recorder| {
        recorder.host_unconfirmed("web1", true);
        recorder.host_unconfirmed("web1", false);
    });
    assert_eq!(
        lines[0],
        r#"WARN web1 was not seen as a server after its restart component="web1" host="web1""#
    );
    assert!(lines[1].starts_with("INFO The restart of web1 cannot be confirmed"), "{}", lines[1]);
}
