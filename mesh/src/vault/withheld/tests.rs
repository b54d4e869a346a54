use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::revision::SecretBatchId;

use super::*;
use crate::vault::SecretValue;
use crate::vault::record::{ChangeEvent, NewValue, WriteIntent};

const NOW: WallClock = WallClock::from_seconds(1_000);

/// A history with these changes, in which this batch has set `key`.
fn history(changes: &[u64], batch: u64) -> ModuleHistory {
    let secrets = [("key".to_owned(), SecretBatchId(batch))].into();
    ModuleHistory { changes: changes.to_vec(), secrets, batch: SecretBatchId(batch), is_rolling_out: false }
}

/// `cert` was set at the time 5, and `key` by the batch 2 of the change 20.
fn vault() -> (ModuleChanges, BTreeMap<String, SecretAge>) {
    let applied = vec![SecretBatchId(2), SecretBatchId(1)];
    let record = ModuleChanges { applied, history: history(&[10, 20], 2), ..ModuleChanges::default() };
    let age = |(name, changed): (&str, u64)| (name.to_owned(), SecretAge { changed, ..SecretAge::default() });
    (record, [("cert", 5), ("key", 21)].map(age).into())
}

fn declare(
    record: ModuleChanges,
    history: ModuleHistory,
    ages: &BTreeMap<String, SecretAge>,
) -> ModuleChanges {
    let withheld = secrets_to_withhold(&record, &history, ages);
    record.next(ChangeEvent::Declared(history, withheld), NOW)
}

fn set(record: ModuleChanges, staged_in: Option<u64>) -> ModuleChanges {
    let value = Some(SecretValue::new(b"again".to_vec()));
    let values = vec![NewValue { name: "key".to_owned(), value, staged_in: staged_in.map(SecretBatchId) }];
    let intent = WriteIntent { values, ..WriteIntent::default() };
    record.next(ChangeEvent::Begin { intent, named: [].into() }, NOW).next(ChangeEvent::Written, NOW)
}

fn withheld(record: &ModuleChanges) -> String {
    record.withheld.keys().cloned().collect::<Vec<_>>().join(" ")
}

#[test]
fn only_a_restore_withholds_secrets() {
    let rolling_out = |batch| ModuleHistory { is_rolling_out: true, ..history(&[10, 20], batch) };

    for (why, next, expected) in [
        ("a later change", history(&[10, 20, 30], 2), ""),
        ("many later changes", history(&[40, 50], 2), ""),
        ("a declaration from nothing", ModuleHistory { changes: vec![30], ..ModuleHistory::default() }, ""),
        ("an unknown module", ModuleHistory::default(), ""),
        ("a restored declaration", history(&[10], 1), "key"),
        ("a change on top of it", history(&[10, 30], 1), "key"),
        ("a rollout that has ended", rolling_out(2), "key"),
        ("a restored store", history(&[10, 20, 30], 3), "key"),
    ] {
        let (record, ages) = vault();
        assert_eq!(withheld(&declare(record, next, &ages)), expected, "{why}");
    }
}

#[test]
fn secret_that_the_broker_has_lost_counts_only_with_a_lost_change() {
    let (record, mut ages) = vault();
    ages.get_mut("cert").unwrap().is_newer_than_broker = true;

    assert_eq!(withheld(&declare(record.clone(), history(&[10, 20, 30], 2), &ages)), "");
    assert_eq!(withheld(&declare(record, history(&[10], 1), &ages)), "cert key");
}

#[test]
fn secret_that_was_set_again_early_is_not_lost() {
    let (record, mut ages) = vault();
    ages.get_mut("key").unwrap().is_current = true;
    assert_eq!(withheld(&declare(record, history(&[10, 20, 30], 3), &ages)), "");
}

#[test]
fn secret_returns_with_its_declaration_or_a_new_value() {
    let (record, ages) = vault();
    let restored = declare(record, history(&[10], 1), &ages);

    assert_eq!(withheld(&declare(restored.clone(), history(&[10, 30], 1), &ages)), "key");
    assert_eq!(withheld(&declare(restored.clone(), history(&[10, 20, 30], 2), &ages)), "");
    assert_eq!(withheld(&set(restored.clone(), Some(7))), "key");
    assert_eq!(withheld(&set(restored, None)), "");
}

#[test]
fn staged_value_of_a_lost_change_is_withheld_until_another_replaces_it() {
    let (record, ages) = vault();
    let restored = declare(set(record, Some(2)), history(&[10], 1), &ages);

    assert_eq!(restored.usable_staged("key"), None);
    assert_eq!(set(restored, Some(7)).usable_staged("key").map(|staged| staged.version), Some(7));
}
