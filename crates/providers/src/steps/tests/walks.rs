//! Tests that all steps are undone exactly once and newest first, whenever the process ends.

use std::sync::Arc;

use quartermaster_kit::provider::{Members, Value};

use super::super::*;
use super::world::{Cut, Skill, World, context, specs};

const NAMES: [&str; 4] = ["a", "b", "c", "fails"];

/// Number of points at which a whole run can be interrupted.
async fn points(skill: Skill) -> usize {
    let world = World::new(skill);
    world.live(&NAMES).await.unwrap();
    world.state().passed
}

#[tokio::test(start_paused = true)]
async fn finished_steps_are_undone_newest_first() {
    let world = World::new(Skill::Plain);

    let (ended, undone) = world.live(&NAMES).await.unwrap();
    assert!(matches!(ended, StepsOutcome::Failed { step, unknown: false, .. } if step == "fails"));
    assert_eq!(undone, Some(UndoResult { undone: 3, ..UndoResult::default() }));
    assert_eq!(world.state().log, ["+r/a", "+r/b", "+r/c", "-r/c", "-r/b", "-r/a"]);
    assert_eq!(world.ledger().left(), []);

    // A second run has nothing left to undo.
    assert_eq!(world.recover().await, UndoResult::default());
}

#[tokio::test(start_paused = true)]
async fn nothing_is_undone_after_a_success() {
    let world = World::new(Skill::Plain);
    assert_eq!(world.live(&["a", "b"]).await, Ok((StepsOutcome::AllDone, None)));
    assert_eq!(world.state().log, ["+r/a", "+r/b"]);
}

#[tokio::test(start_paused = true)]
async fn dropped_output_is_never_taken_for_absent() {
    let earlier = earlier::EarlierRun {
        outputs: Members::from([("first".to_owned(), Value::object([("id", "7".into())]))]),
        incomplete: [("first".to_owned(), [vec!["first".to_owned(), "id".to_owned()]].into())].into(),
        why_dropped: "it is too large".to_owned(),
    };
    let template = |value: Value| StepTemplate::read(&value).unwrap();

    for (attribute, when, dropped) in [
        ("${steps.first.id}", "${true}", None),
        ("${steps.first.chain}", "${false}", None),
        ("${steps.first.chain}", "${true}", Some("steps.first.chain")),
        ("${try(steps.first.chain, null)}", "${true}", Some("steps.first.chain")),
        ("${steps.first}", "${true}", Some("steps.first")),
        ("text", "${try(steps.first.chain, null) != null}", Some("steps.first.chain")),
    ] {
        let mut specs = specs(&["a"]);
        specs[0].attrs = template(Value::object([("x", attribute.into())]));
        specs[0].when = Some(template(when.into()));

        let context = World::new(Skill::Plain).context();
        let outcome = reopen::continue_run(&context, &specs, Members::new(), &earlier, 1).await.unwrap();

        let expected = dropped.map_or(StepsOutcome::AllDone, |name| StepsOutcome::Failed {
            step: "a".to_owned(),
            error: format!("`{name}` was not stored: it is too large"),
            unknown: false,
        });
        assert_eq!(outcome, expected, "{attribute} when {when}");
    }
}

#[tokio::test(start_paused = true)]
async fn after_two_crashes_at_any_point_everything_is_undone_exactly_once() {
    for skill in [Skill::Lookup, Skill::Idempotent] {
        let all = points(skill).await;
        assert!(all > 30, "{all}");

        for first in 1..=all {
            for second in 0..=all {
                let world = World::new(skill);
                world.state().cut = Some(first);
                assert_eq!(world.live(&NAMES).await, Err(Cut), "{first}");

                world.state().cut = (second > 0).then_some(first + second);
                let undone = match world.undo().await {
                    Ok(undone) => undone,
                    Err(_) => world.recover().await,
                };

                let state = world.state();
                assert_eq!(undone.left, [], "{skill:?} {first} {second}: {:?}", state.log);
                assert!(state.things.is_empty(), "{skill:?} {first} {second}: {:?}", state.log);
                for thing in ["r/a", "r/b", "r/c"] {
                    let count = |sign: &str| {
                        state.log.iter().filter(|line| **line == format!("{sign}{thing}")).count()
                    };
                    // A step that was repeated to find out its outcome still has only one effect.
                    assert!(
                        count("+") <= 1 && count("+") == count("-"),
                        "{skill:?} {first} {second}: {:?}",
                        state.log
                    );
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_with_an_unknown_outcome_is_left_and_the_others_are_undone() {
    let all = points(Skill::Plain).await;
    let mut asked = 0;

    for cut in 1..=all {
        let world = World::new(Skill::Plain);
        world.state().cut = Some(cut);
        assert_eq!(world.live(&NAMES).await, Err(Cut));

        let made = world.state().log.clone();
        let undone = world.recover().await;
        assert_eq!(undone.asks_operator, !undone.left.is_empty(), "{cut}");
        assert!(undone.left.len() <= 2, "{cut}: {:?}", undone.left);

        let unknown: Vec<_> = undone.left.iter().filter(|left| left.asks_operator()).collect();
        if unknown.is_empty() {
            assert!(undone.left.is_empty() && world.state().things.is_empty(), "{cut}");
            continue;
        }
        asked += 1;

        // Without an operator's decision, it is not sent again.
        let before = world.state().log.clone();
        assert!(world.recover().await.asks_operator);
        assert_eq!(world.state().log, before, "{cut}");

        // After an operator's decision, steps count as cleaned up, and undo calls are sent again.
        world.state().journal.push(LedgerRecord::Decided);
        assert_eq!(world.recover().await.left, [], "{cut}");
        let lost = &unknown[0];
        let stays = lost.why == UnresolvedReason::Unknown && made.contains(&format!("+{}", lost.key));
        let state = world.state();
        assert_eq!(
            state.things.keys().cloned().collect::<Vec<_>>(),
            if stays { vec![lost.key.clone()] } else { vec![] },
            "{cut}: {:?}",
            state.log
        );
    }

    assert!(asked > 10, "{asked}");
}

#[tokio::test(start_paused = true)]
async fn a_failed_undo_is_retried_and_then_left_for_the_next_one() {
    let world = World::new(Skill::Plain);
    world.state().broken_undos = 2;
    let (_, undone) = world.live(&["a", "fails"]).await.unwrap();
    assert_eq!(undone.unwrap().left, [], "tried three times");

    let world = World::new(Skill::Plain);
    world.state().broken_undos = 3;
    let (_, undone) = world.live(&["a", "b", "fails"]).await.unwrap();
    let undone = undone.unwrap();

    assert!(!undone.asks_operator);
    assert_eq!(undone.left.len(), 1);
    assert_eq!(undone.left[0].to_string(), "step b: the undo action p drop failed: unavailable: later");
    assert_eq!(world.state().log.last().unwrap(), "-r/a", "older steps are undone all the same");
    assert_eq!(world.recover().await, UndoResult { undone: 1, ..UndoResult::default() });
}

#[tokio::test(start_paused = true)]
async fn no_step_starts_after_a_stop_and_an_undo_can_be_continued() {
    let world = World::new(Skill::Plain);
    let stopped =
        StepContext { stops: Arc::new(|| true), ..context(Arc::new(world.clone()), Ledger::default()) };
    assert_eq!(stopped.run(&specs(&["a"]), Members::new()).await, Some(StepsOutcome::Stopped));
    assert_eq!(world.state().log, [""; 0]);

    world.live(&["a"]).await.unwrap();
    let stopped = StepContext { log: StepLog::of(world.ledger()), ..stopped };
    let undone = stopped.undo("a test", 3).await.unwrap();
    assert!(undone.stopped && !undone.asks_operator && undone.left.len() == 1);
    assert_eq!(world.recover().await.undone, 1);
}

#[tokio::test(start_paused = true)]
async fn conditions_and_references_decide_what_is_sent() {
    let world = World::new(Skill::Plain);
    let template = |text: &str| StepTemplate::read(&text.into()).unwrap();
    let mut specs = specs(&["a", "skipped", "b", "wrong", "last"]);

    specs[1].when = Some(template("${steps.a.id == \"other\"}"));
    specs[2].when = Some(template("${steps.skipped.id == null && steps.a.id == \"r/a\"}"));
    specs[3].attrs =
        StepTemplate::read(&[("x", Value::from("${steps.a.none}"))].into_iter().collect()).unwrap();
    specs[3].ignore_failure = true;

    let ledger = Ledger::of(&[LedgerRecord::Began { run: "r".to_owned(), scope: None }]);
    let context = context(Arc::new(world.clone()), ledger);
    assert_eq!(context.run(&specs, Members::new()).await, Some(StepsOutcome::AllDone));
    assert_eq!(world.state().log, ["+r/a", "+r/b", "+r/last"]);

    specs[3].ignore_failure = false;
    let context = StepContext { log: StepLog::default(), ..context };
    let Some(StepsOutcome::Failed { step, error, unknown: false }) =
        context.run(&specs, Members::new()).await
    else {
        panic!()
    };
    assert_eq!(
        (step.as_str(), error.as_str()),
        ("wrong", "attrs: `x`: `steps.a.none`: this value does not exist")
    );
}

#[tokio::test(start_paused = true)]
async fn ignored_unknown_outcome_has_null_outputs() {
    let world = World::new(Skill::Plain);
    world.live(&["a"]).await.unwrap();
    // Without its last record, the step was sent and has no result.
    world.state().journal.pop();

    let mut specs = specs(&["a", "b"]);
    specs[0].ignore_failure = true;
    specs[1].when = Some(StepTemplate::read(&"${steps.a.id == null}".into()).unwrap());
    assert_eq!(world.context().run(&specs, Members::new()).await, Some(StepsOutcome::AllDone));
    assert_eq!(world.state().log, ["+r/a", "+r/b"]);
    assert_eq!(world.ledger().outputs()["a"], Value::Null);
}

#[test]
fn an_undo_that_cannot_be_read_is_reported() {
    let mut ledger = Ledger::default();
    ledger.apply(&LedgerRecord::Began { run: "r".to_owned(), scope: None });
    ledger.apply(&LedgerRecord::Sent {
        step: "a".to_owned(),
        provider: "p".to_owned(),
        action: "make".to_owned(),
        key: "r/a".to_owned(),
        attempt: 1,
        at_ms: 0,
        attrs: None,
    });
    ledger.apply(&LedgerRecord::Ok { step: "a".to_owned(), ms: 1, outputs: None, undo: None });

    assert_eq!(ledger.left()[0].why, UnresolvedReason::Lost);
    assert!(ledger.left()[0].asks_operator());

    ledger.apply(&LedgerRecord::Decided);
    assert_eq!(ledger.left(), []);
}

/// A context that is stopped while it writes that a call is about to be sent.
fn stopped_while_writing(world: &World) -> StepContext {
    let (seen, before) = (world.clone(), world.state().journal.len());
    let is_call =
        |record: &LedgerRecord| matches!(record, LedgerRecord::Sent { .. } | LedgerRecord::UndoSent { .. });
    StepContext {
        stops: Arc::new(move || seen.state().journal[before..].iter().any(is_call)),
        ..world.context()
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_is_not_sent_after_a_stop_during_its_journal_entry() {
    let (world, specs) = (World::new(Skill::Plain), specs(&["a"]));
    assert_eq!(stopped_while_writing(&world).run(&specs, Members::new()).await, Some(StepsOutcome::Stopped));
    assert_eq!(world.state().log, [""; 0]);

    // Neither the step nor its undo is unknown afterwards, so both can be continued without an operator.
    assert_eq!(world.context().run(&specs, Members::new()).await, Some(StepsOutcome::AllDone));
    assert!(stopped_while_writing(&world).undo("a test", 3).await.unwrap().stopped);
    assert_eq!(world.state().log, ["+/a"]);
    assert_eq!(world.recover().await, UndoResult { undone: 1, ..UndoResult::default() });
}

#[tokio::test(start_paused = true)]
async fn an_outcome_stays_unknown_after_a_stop_during_the_journal_entry_of_its_repetition() {
    let world = World::new(Skill::Idempotent);
    world.live(&["a"]).await.unwrap();
    world.state().journal.pop();

    let undone = stopped_while_writing(&world).undo("a test", 3).await.unwrap();
    assert_eq!(undone.left[0].why, UnresolvedReason::Unknown);
    assert_eq!(world.recover().await.undone, 1);
}

#[test]
fn deep_outputs_survive_restart() {
    let deep = (0..120).fold(Value::Null, |inner, _| [inner].into_iter().collect());
    let mut outputs = Members::new();
    outputs.insert("deep".to_owned(), deep);
    let record = LedgerRecord::Ok { step: "a".to_owned(), ms: 1, outputs: Some(outputs), undo: None };

    let (open, secret) = record.split();
    assert_eq!(LedgerRecord::join(&open, Some(&secret.unwrap())), Some(record));
}
