use super::*;

const NOW: WallClock = WallClock::from_seconds(1_000);

fn new(name: &str, staged_in: Option<u64>) -> NewValue {
    let value = Some(SecretValue::new(b"new".to_vec()));
    NewValue { name: name.to_owned(), value, staged_in: staged_in.map(SecretBatchId) }
}

fn names(list: &[&str]) -> BTreeSet<String> {
    list.iter().map(|name| (*name).to_owned()).collect()
}

fn begin(values: Vec<NewValue>, is_held: bool) -> ChangeEvent {
    let named = values.iter().map(|new| new.name.clone()).collect();
    ChangeEvent::Begin { intent: WriteIntent { values, is_held, ..WriteIntent::default() }, named }
}

fn play(events: impl IntoIterator<Item = ChangeEvent>) -> ModuleChanges {
    events.into_iter().fold(ModuleChanges::default(), |record, event| record.next(event, NOW))
}

fn activate(record: &ModuleChanges, declared: &[u64]) -> ChangeEvent {
    let declared: Vec<_> = declared.iter().copied().map(SecretBatchId).collect();
    let active = ActiveBatches { target: *declared.last().unwrap(), ..ActiveBatches::default() };
    ChangeEvent::Activate { expected: record.batches(), active, declared }
}

fn being_written(record: &ModuleChanges) -> Vec<&str> {
    record.writing.iter().flat_map(|intent| &intent.values).map(|new| new.name.as_str()).collect()
}

#[test]
fn values_are_staged_together_or_not_at_all() {
    let earlier = play([begin(vec![new("a", Some(1))], false), ChangeEvent::Written]);
    let begun = earlier.clone().next(begin(vec![new("a", Some(2)), new("b", Some(2))], false), NOW);
    assert_eq!(begun.staged, earlier.staged);

    assert_eq!(begun.clone().next(ChangeEvent::Cancelled, NOW), earlier);

    let written = begun.next(ChangeEvent::Written, NOW);
    assert_eq!(written.staged.values().map(|staged| staged.version).collect::<Vec<_>>(), [2, 2]);
}

#[test]
fn value_for_all_ends_a_staged_one() {
    let staged = [begin(vec![new("a", Some(1)), new("b", Some(1))], false), ChangeEvent::Written];
    let at_once = [begin(vec![new("a", None)], false), ChangeEvent::Written];

    assert!(play(staged.into_iter().chain(at_once)).staged.keys().eq(["b"]));
}

#[test]
fn hold_ends_with_a_release_or_after_half_a_minute() {
    let held = play([begin(vec![new("a", Some(1))], true), ChangeEvent::Written]);
    let is_held = |record: &ModuleChanges, at| record.staged["a"].is_held(WallClock::from_seconds(at));
    assert_eq!([970, 1_029, 1_030].map(|at| is_held(&held, at)), [false, true, false]);

    let released = held.next(ChangeEvent::Release(names(&["a"])), NOW);
    assert!(!is_held(&released, 1_000));

    let abandoned = released.next(ChangeEvent::Abandon(names(&["a"])), NOW);
    assert_eq!(abandoned.clone().next(ChangeEvent::Release(names(&["a"])), NOW), abandoned);
}

#[test]
fn only_declared_batches_are_written_in_their_order() {
    let batches = [(1, "a"), (2, "b"), (3, "c")];
    let record =
        play(batches.map(|(id, name)| ChangeEvent::Prepare(SecretBatchId(id), vec![new(name, None)])));

    let outdated = activate(&ModuleChanges::default(), &[1]);
    assert_eq!(record.clone().next(outdated, NOW), record);

    let begun = record.clone().next(activate(&record, &[3, 9, 1]), NOW);
    assert_eq!(being_written(&begun), ["c", "a"]);
    assert_eq!(begun.batches(), record.batches());

    let batches = begun.next(ChangeEvent::Written, NOW).batches();
    assert_eq!((batches.active.target, batches.prepared), (SecretBatchId(1), vec![SecretBatchId(2)]));
}

#[test]
fn later_change_is_not_overwritten_by_a_prepared_one() {
    let prepare = || ChangeEvent::Prepare(SecretBatchId(1), vec![new("a", None), new("b", None)]);
    let set = play([prepare(), begin(vec![new("a", None)], false), ChangeEvent::Written]);
    let restored = play([prepare(), ChangeEvent::Outdated(names(&["a"]))]);

    for record in [set, restored] {
        assert_eq!(being_written(&record.clone().next(activate(&record, &[1]), NOW)), ["b"]);
    }
}
