//! Tests that the record of a run can be read again, and that it contains no secrets.

use std::fs;
use std::path::Path;

use quartermaster_actors::journal::Seal;
use quartermaster_kit::provider::{Invocation, Limits, Members, Value};
use quartermaster_providers::steps::{Ledger, LedgerRecord, UnresolvedReason, UnresolvedStep};
use tempfile::TempDir;

use super::record::{OpenedRecord, RecordError, RecordedProvider, RunHeader, RunRecord, RunSecrets};

fn members(text: &str) -> Members {
    Value::from_json(text, &Limits::PROVIDER).unwrap().as_object().unwrap().clone()
}

fn header() -> RunHeader {
    let things = RecordedProvider { version: "1".to_owned(), schema_sha256: "00ff".to_owned() };
    let providers = [("things".to_owned(), things)].into();
    RunHeader { run: "r1".to_owned(), file: "/x/steps.yaml".into(), providers, ..RunHeader::default() }
}

fn records() -> Vec<LedgerRecord> {
    let step = || "a".to_owned();
    let call = |attrs: &str| Invocation { action: "unmake".to_owned(), attrs: members(attrs) };
    vec![
        LedgerRecord::Sent {
            step: step(),
            provider: "things".to_owned(),
            action: "make".to_owned(),
            key: "r1/a".to_owned(),
            attempt: 1,
            at_ms: 0,
            attrs: Some(members(r#"{"a":["x-s3cr3t",1.50],"b":null}"#)),
        },
        LedgerRecord::Ok {
            step: step(),
            ms: 4,
            outputs: Some(members(r#"{"id":"7"}"#)),
            undo: Some(vec![call(r#"{"id":"7"}"#), call(r#"{"s3cr3t":1}"#)]),
        },
        LedgerRecord::Undoing { why: "requested".to_owned() },
        LedgerRecord::UndoSent { step: step(), index: 0, attempt: 1 },
        LedgerRecord::Undone { step: step(), index: 0 },
        LedgerRecord::UndoSent { step: step(), index: 1, attempt: 1 },
        LedgerRecord::UndoFailed { step: step(), index: 1, error: "no".to_owned() },
    ]
}

/// Writes a record with all lines. Returns its text.
fn written(folder: &Path, key: Option<u8>) -> String {
    let secrets = RunSecrets::default();
    secrets.add([&Value::from("s3cr3t")]);
    let record =
        RunRecord::create(&folder.join("steps_r1.jsonl"), &header(), key.and_then(seal), secrets).unwrap();
    for known in &records() {
        record.write(known).unwrap();
    }
    record.end("failed", Some("a test")).unwrap();
    fs::read_to_string(folder.join("steps_r1.jsonl")).unwrap()
}

fn seal(byte: u8) -> Option<Seal> {
    Seal::new(&[byte; 32])
}

fn opened(folder: &Path, text: &str, key: u8) -> Result<Option<OpenedRecord>, RecordError> {
    let path = folder.join("again.jsonl");
    fs::write(&path, text).unwrap();
    RunRecord::open(&path, seal(key), RunSecrets::default())
}

#[test]
fn a_record_can_be_read_again_and_contains_no_secret() {
    let folder = TempDir::new().unwrap();
    let text = written(folder.path(), Some(7));
    assert!(!text.contains("s3cr3t"), "{text}");
    assert_eq!(text.matches("x_sealed").count(), 2, "{text}");
    assert!(text.lines().all(|line| line.starts_with("{\"t\":\"") && line.contains("\"at\":\"20")), "{text}");
    let OpenedRecord { header: read, ledger, .. } = opened(folder.path(), &text, 7).unwrap().unwrap();
    let began = LedgerRecord::Began { run: "r1".to_owned(), scope: None };
    let expected = Ledger::of(std::iter::once(&began).chain(&records()));
    assert_eq!((read, ledger), (header(), expected));
}

#[test]
fn without_the_key_only_encrypted_values_are_lost() {
    let folder = TempDir::new().unwrap();
    let of_another_key = written(folder.path(), Some(7));
    fs::remove_file(folder.path().join("steps_r1.jsonl")).unwrap();
    let without_a_key = written(folder.path(), None);
    for text in [of_another_key, without_a_key] {
        let ledger = opened(folder.path(), &text, 8).unwrap().unwrap().ledger;
        assert_eq!(ledger.entry("a").unwrap().attrs, None);
        assert!(!ledger.left().is_empty() && ledger.left().iter().all(UnresolvedStep::asks_operator));
    }
}

#[test]
fn a_record_that_was_cut_off_has_all_complete_lines() {
    let folder = TempDir::new().unwrap();
    let text = written(folder.path(), Some(7));
    for cut in 0..text.len() {
        let whole = text[..cut].rfind('\n').map_or(0, |end| end + 1);
        let opened = opened(folder.path(), &text[..cut], 7).unwrap();
        assert_eq!(opened.is_some(), whole > 0, "{cut}");
        let left = fs::read_to_string(folder.path().join("again.jsonl")).unwrap();
        assert_eq!(left, if whole > 0 { &text[..whole] } else { &text[..cut] }, "{cut}");
    }
}

#[test]
fn damaged_record_is_refused_and_unchanged() {
    let folder = TempDir::new().unwrap();
    let whole = written(folder.path(), Some(7)) + "{\"t\":\"undoi";
    for (from, to, expected) in [
        ("{\"t\":\"ok\"", "{\"t\":\"fine\"", &[3][..]),
        ("{\"t\":\"ok\"", "\"t\":\"ok\"", &[3]),
        ("\"undo\":[{\"action\"", "\"undo\":[{\"act\"", &[3]),
        ("{\"t\":\"sent\"", "{\"t\":\"sent2\"", &[2, 3]),
        ("{\"t\":\"undoing\"", "{\"t\":\"began\",\"run\":\"r2\"", &[4]),
    ] {
        let damaged = whole.replacen(from, to, 1);
        let error = opened(folder.path(), &damaged, 7).unwrap_err();
        assert!(
            matches!(&error, RecordError::Unreadable { lines, .. } if lines == expected),
            "{to}: {error}"
        );
        assert_eq!(fs::read_to_string(folder.path().join("again.jsonl")).unwrap(), damaged);
    }
    for text in ["{\"t\":\"sent\"}\n", "[]\n", "nothing\n", "nothing"] {
        assert!(matches!(opened(folder.path(), text, 7), Err(RecordError::Invalid(_))), "{text}");
    }
}

#[test]
fn newer_format_is_refused() {
    let folder = TempDir::new().unwrap();
    let text = written(folder.path(), Some(7));
    for newer in
        [text.replacen("\"format\":2", "\"format\":3", 1), text + "{\"t\":\"format\",\"format\":3}\n"]
    {
        assert!(
            matches!(opened(folder.path(), &newer, 7), Err(RecordError::Newer { format: 3, .. })),
            "{newer}"
        );
    }
}

#[test]
fn decision_does_not_resolve_an_encrypted_undo() {
    let folder = TempDir::new().unwrap();
    let text = written(folder.path(), Some(7)) + "{\"t\":\"decided\"}\n";
    let mut opened = opened(folder.path(), &text, 8).unwrap().unwrap();
    opened.decide().unwrap();
    let left: Vec<_> = opened.ledger.left().into_iter().map(|left| left.why).collect();
    assert_eq!(left, [UnresolvedReason::Lost]);
}

/// Every kind of line of format 1, in each of its forms.
const FORMAT_1: &str = r#"{"t":"run","run":"r","scenario":"web","file":"/srv/web.hcl","vars":{"zone":"z","url":"x:***@y"},"masked":["token"],"providers":{"p":{"schema_sha256":"00","sha256":"11","version":"1"}},"at":"T"}
{"t":"sent","step":"m.list","provider":"p","action":"m","key":"r/m.list","attempt":1,"attrs_sha256":"22","attrs":{},"undo":true,"at":"T"}
{"t":"failed","step":"m.list","error":"unavailable: not now","nothing_done":true,"at":"T"}
{"t":"sent","step":"m.list","provider":"p","action":"m","key":"r/m.list","attempt":2,"attrs_sha256":"22","attrs":{},"undo":true,"at":"T"}
{"t":"ok","step":"m.list","ms":1,"outputs":{"pin":"***"},"undo":[{"action":"first","attrs":{}},{"action":"second","attrs":{}},{"action":"third","attrs":{}}],"at":"T"}
{"t":"sent","step":"m.torn","provider":"p","action":"m","key":"r/m.torn","attempt":1,"attrs_sha256":"22","attrs":{},"at":"T"}
{"t":"ok","step":"m.torn","ms":1,"outputs":{"id":"7"},"undo":{"action":"teardown","attrs":{"id":"7"}},"at":"T"}
{"t":"sent","step":"m.stays","provider":"p","action":"m","key":"r/m.stays","attempt":1,"attrs_sha256":"22","attrs":{},"undo":true,"at":"T"}
{"t":"ok","step":"m.stays","ms":1,"outputs":{},"at":"T"}
{"t":"sent","step":"m.half","provider":"p","action":"m","key":"r/m.half","attempt":1,"attrs_sha256":"22","attrs":{},"undo":true,"at":"T"}
{"t":"failed","step":"m.half","error":"failed: half","nothing_done":false,"undo":{"action":"clean","attrs":{}},"at":"T"}
{"t":"failed","step":"m.unsent","error":"line 3: wrong","nothing_done":true,"at":"T"}
{"t":"sent","step":"m.open","provider":"p","action":"m","key":"r/m.open","attempt":1,"attrs_sha256":"22","attrs":{},"undo":true,"at":"T"}
{"t":"unknown","step":"m.open","why":"crashed","at":"T"}
{"t":"skipped","step":"m.later","at":"T"}
{"t":"outputs","outputs":{},"at":"T"}
{"t":"end","status":"failed","at":"T"}
{"t":"undoing","why":"asked for","at":"T"}
{"t":"undo_sent","step":"m.torn","call":0,"attempt":1,"at":"T"}
{"t":"undo_sent","step":"m.list","call":0,"attempt":1,"at":"T"}
{"t":"undone","step":"m.list","call":0,"ms":3,"at":"T"}
{"t":"undo_sent","step":"m.list","call":1,"attempt":1,"at":"T"}
{"t":"undo_failed","step":"m.list","call":1,"error":"no","at":"T"}
"#;

#[test]
fn format_1_is_read_and_continued() {
    let folder = TempDir::new().unwrap();
    let left = |ledger: &Ledger| ledger.left().iter().map(ToString::to_string).collect::<Vec<_>>();
    let OpenedRecord { record, header, ledger, .. } = opened(folder.path(), FORMAT_1, 7).unwrap().unwrap();
    let expected = [
        "step m.open: the outcome of the call to p m is unknown",
        "step m.half: the undo action p clean has not run yet",
        "step m.torn: the outcome of the undo action p teardown is unknown",
        "step m.list: the undo action p second failed: no",
        "step m.list: the undo action p third has not run yet",
    ];
    assert_eq!(left(&ledger), expected);
    assert_eq!(ledger.permanent().map(|entry| entry.step.as_str()).collect::<Vec<_>>(), ["m.stays"]);
    assert_eq!(ledger.outputs()["m.list"], Value::Null, "a masked output is lost");
    assert_eq!(header.scenario.as_deref(), Some("web"));

    record.write(&LedgerRecord::Undone { step: "m.list".to_owned(), index: 2 }).unwrap();
    drop(record);
    let continued = fs::read_to_string(folder.path().join("again.jsonl")).unwrap();
    assert!(continued.strip_prefix(FORMAT_1).unwrap().starts_with("{\"t\":\"format\",\"format\":2,"));
    assert_eq!(left(&opened(folder.path(), &continued, 7).unwrap().unwrap().ledger), expected[..4]);

    let decided = format!("{FORMAT_1}{{\"t\":\"decided\",\"at\":\"T\"}}\n");
    let ledger = opened(folder.path(), &decided, 7).unwrap().unwrap().ledger;
    assert!(ledger.left().len() == 4 && !ledger.left().iter().any(UnresolvedStep::asks_operator));
}
