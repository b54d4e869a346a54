//! Tests changes of the run state, and what is stored and reported about them.

use std::sync::Arc;

use quartermaster_actors::control::{ControlHandle, RunState};
use quartermaster_actors::journal::JournalHandle;
use quartermaster_actors::metrics::{EventLog, Recorder};
use quartermaster_actors::model::PausedBy;
use tokio::sync::watch;

fn control() -> (ControlHandle, JournalHandle, EventLog) {
    let (recorder, log) = Recorder::logged().unwrap();
    let journal = JournalHandle::in_memory();
    let state = Arc::new(watch::Sender::new(RunState::working()));
    (ControlHandle::new(state, recorder, journal.clone()), journal, log)
}

/// All recorded changes between paused and working, including the first report.
fn pauses(log: &EventLog) -> Vec<bool> {
    let log = log.lock().unwrap();
    let pauses = log.iter().map(|message| match message.as_str() {
        "Paused" => true,
        "Working" => false,
        other => panic!("nothing else is recorded: {other}"),
    });
    pauses.collect()
}

#[tokio::test]
async fn a_pause_records_who_why_and_when() {
    let (control, journal, log) = control();
    control.pause("kim".to_owned(), "maintenance".to_owned(), 1_700_000_000).await;
    let by = PausedBy {
        who: "kim".to_owned(),
        why: "maintenance".to_owned(),
        since: 1_700_000_000,
        automatic: false,
    };
    let paused = RunState { paused: Some(Arc::new(by)), ..RunState::working() };
    assert_eq!(control.state(), paused);
    assert!(paused.is_paused() && !paused.admits());
    assert_eq!(journal.paused().map(|stored| stored.who), Some("kim".to_owned()));
    control.resume().await;
    assert_eq!(control.state(), RunState::working());
    assert_eq!(journal.paused(), None);
    assert_eq!(pauses(&log), [false, true, false]);
}

#[tokio::test]
async fn lost_leadership_pauses_and_an_operators_pause_remains() {
    let (control, _, log) = control();
    control.lead(false);
    assert!(control.state().is_paused());
    control.pause("kim".to_owned(), String::new(), 0).await;
    control.lead(true);
    assert!(control.state().is_paused(), "the operator's pause holds");
    control.resume().await;
    assert!(!control.state().is_paused());
    assert_eq!(pauses(&log), [false, true, false], "paused for two reasons is paused once");
}

#[tokio::test]
async fn receivers_are_only_notified_of_changes() {
    let (control, ..) = control();
    let mut changes = control.subscribe();
    control.lead(true);
    assert!(!changes.has_changed().unwrap());
    control.drain();
    assert!(changes.has_changed().unwrap());
    let state = changes.borrow_and_update().clone();
    assert!(state.draining && !state.admits() && !state.is_paused());
}
