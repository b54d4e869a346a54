//! Tests that records can be restored, and that their public part contains no secrets.

use quartermaster_kit::provider::{Invocation, Members, Value};

use super::super::*;

fn members(text: &str) -> Members {
    [("k".to_owned(), Value::from(text))].into()
}

#[test]
fn records_can_be_restored_and_their_open_part_has_no_secrets() {
    let undo = || Some(vec![Invocation { action: "drop".to_owned(), attrs: members("hunter2") }]);
    let step = || "a".to_owned();
    let records = [
        LedgerRecord::Began { run: "r".to_owned(), scope: Some(members("hunter2")) },
        LedgerRecord::Began { run: "r".to_owned(), scope: None },
        LedgerRecord::Sent {
            step: step(),
            provider: "p".to_owned(),
            action: "make".to_owned(),
            key: "r/a".to_owned(),
            attempt: 2,
            at_ms: 7,
            attrs: Some(members("hunter2")),
        },
        LedgerRecord::Ok { step: step(), ms: 3, outputs: Some(members("hunter2")), undo: undo() },
        LedgerRecord::Ok { step: step(), ms: 3, outputs: Some(Members::new()), undo: Some(Vec::new()) },
        LedgerRecord::Failed { step: step(), error: "no".to_owned(), clean: true, undo: Some(Vec::new()) },
        LedgerRecord::Failed { step: step(), error: "no".to_owned(), clean: false, undo: undo() },
        LedgerRecord::Skipped { step: step(), why: None },
        LedgerRecord::Skipped { step: step(), why: Some("x".to_owned()) },
        LedgerRecord::Undoing { why: "x".to_owned() },
        LedgerRecord::UndoSent { step: step(), index: 1, attempt: 2 },
        LedgerRecord::Undone { step: step(), index: 1 },
        LedgerRecord::UndoFailed { step: step(), index: 1, error: "no".to_owned() },
        LedgerRecord::Decided,
    ];

    for record in records {
        let (open, secret) = record.split();
        assert!(!open.contains("hunter2"), "{open}");
        assert!(!format!("{record:?}").contains("hunter2"));
        let again = LedgerRecord::join(&open, secret.as_ref().map(|secret| secret.as_str()));
        assert_eq!(again, Some(record));
    }

    assert_eq!(LedgerRecord::join("{}", None), None);
}

#[test]
fn unreadable_secrets_are_none() {
    let (open, _) =
        LedgerRecord::Ok { step: "a".to_owned(), ms: 1, outputs: None, undo: Some(Vec::new()) }.split();
    assert_eq!(
        LedgerRecord::join(&open, None),
        Some(LedgerRecord::Ok { step: "a".to_owned(), ms: 1, outputs: None, undo: None })
    );
}
