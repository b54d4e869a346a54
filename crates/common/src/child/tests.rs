//! Tests of the parts without I/O: standard error and the environment.

use std::ffi::OsString;

use quartermaster_kit::provider::{Mask, Value};

use super::allowed_environment;
use super::execute::{MAX_BYTES, MAX_LINE, MAX_LINES, StderrLines, TAIL_LINE, TAIL_LINES};

/// Feeds chunks and returns the logged lines and the last lines.
fn lines(chunks: &[&[u8]]) -> (Vec<String>, Vec<String>) {
    let mut logged = Vec::new();
    let mut log = |line| logged.push(line);
    let mut lines = StderrLines::default();
    for chunk in chunks {
        lines.push(chunk, &mut log);
    }
    let tail = lines.finish(&mut log);
    (logged, tail)
}

#[track_caller]
fn check_lines(chunks: &[&[u8]], expected: &[&str]) {
    assert_eq!(lines(chunks).0, expected);
}

#[test]
fn secret_is_masked_where_its_line_is_cut() {
    let mut lines = StderrLines::default();
    lines.mask = Mask::new([&Value::from("s3cret-token")]);
    let mut logged = Vec::new();

    for length in [0, TAIL_LINE - 6, MAX_LINE - 6] {
        let line = format!("{}s3cret-token\n", ".".repeat(length));
        lines.push(line.as_bytes(), &mut |line| logged.push(line));
    }
    let tail = lines.finish(&mut drop);

    let shown: Vec<_> = logged.iter().map(|line| line.trim_start_matches('.')).collect();
    assert_eq!(shown, ["***", "***", "***… (6 more bytes)"]);
    assert!(!tail.concat().contains("s3"), "{tail:?}");
}

#[test]
fn lines_may_arrive_in_parts() {
    check_lines(&[b"one\ntw", b"o\n", b"\n\nthree"], &["one", "two", "three"]);
}

#[test]
fn carriage_returns_at_the_end_of_lines_are_removed() {
    check_lines(&[b"dos\r\nx\r", b"\n"], &["dos", "x"]);
}

#[test]
fn control_characters_are_escaped() {
    check_lines(&[b"a\rb\x1b[2Jc\x00\tt\n"], &["a\\u{d}b\\u{1b}[2Jc\\u{0}\tt"]);
    check_lines(&["x\u{2028}y\u{202e}z\u{85}\n".as_bytes()], &["x\\u{2028}y\\u{202e}z\\u{85}"]);
    check_lines(&[b"not \xff utf\n"], &["not \u{fffd} utf"]);
}

#[test]
fn long_lines_are_truncated_with_the_number_of_dropped_bytes() {
    let chunk = [b'x'; 1024];
    let chunks: Vec<&[u8]> = (0..300).map(|_| chunk.as_slice()).collect();
    let (logged, tail) = lines(&chunks);
    let rest = 300 * 1024 - MAX_LINE;
    assert_eq!(logged, [format!("{}… ({rest} more bytes)", "x".repeat(MAX_LINE))]);
    assert!(tail[0].len() < MAX_LINE);
}

#[test]
fn logged_lines_are_limited_and_the_last_ones_are_kept() {
    let text: String = (0..5_000).fold(String::new(), |text, n| text + &format!("line {n}\n"));
    let (logged, tail) = lines(&[text.as_bytes()]);

    assert_eq!(logged.len(), MAX_LINES + 1);
    assert_eq!(logged.last().unwrap(), "… 4800 more lines (42400 bytes) not logged");
    assert_eq!(tail.len(), TAIL_LINES);
    assert_eq!(tail.last().unwrap(), "line 4999");

    let long = "y".repeat(MAX_LINE - 1) + "\n";
    let logged = lines(&[long.repeat(150).as_bytes()]).0;
    assert!(logged.iter().map(String::len).sum::<usize>() < MAX_BYTES + 200, "{}", logged.len());
}

#[test]
fn text_is_truncated_between_characters() {
    let text = "ä".repeat(MAX_LINE) + "\n";
    let (logged, tail) = lines(&[text.as_bytes()]);
    assert!(logged[0].starts_with("ää") && tail[0].ends_with("ä…"));
}

#[track_caller]
fn check_environment(allowed: &[&str], expected: &[&str]) {
    let ours = ["PATH", "PATHOLOGY", "CA_PASSWORD", "CHORIA_SITE", "MCOLLECTIVE_CERTNAME"];
    let secret = [
        "MCOLLECTIVE_NATS_PASSWORD",
        "QUARTERMASTER_CREDS",
        "QM_MESH_SITE",
        "CREDENTIALS_DIRECTORY",
        "NOTIFY_SOCKET",
        "WATCHDOG_USEC",
        "OTEL_EXPORTER_OTLP_HEADERS",
    ];

    let variables = ours.into_iter().chain(secret).map(|name| (OsString::from(name), OsString::from("v")));
    let names: Vec<_> = allowed_environment(variables, allowed).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, expected, "{allowed:?}");
}

#[test]
fn helpers_get_the_environment_without_our_own_secrets() {
    check_environment(&["*"], &["PATH", "PATHOLOGY", "CA_PASSWORD", "CHORIA_SITE", "MCOLLECTIVE_CERTNAME"]);
    check_environment(&["PATH", "CA_*"], &["PATH", "CA_PASSWORD"]);
    check_environment(&["MCOLLECTIVE_*", "NOTIFY_SOCKET"], &["MCOLLECTIVE_CERTNAME"]);
    check_environment(&[], &[]);
}
