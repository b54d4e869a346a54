//! Tests that are expected to fail, one for each fault in `month/known.rs`. With its fix, a fault leaves that
//! file, and its plan moves to `fixed.rs`.

use super::{Plan, assert_passes};

macro_rules! plans {
    ($($name:ident, $failure:literal: $plan:literal,)*) => {
        $(#[test]
        #[should_panic(expected = $failure)]
        fn $name() {
            let run = assert_passes(&Plan::parse($plan));
            let faults: Vec<_> = run.known_faults().iter().map(|fault| format!("it meets {fault}")).collect();
            assert!(faults.is_empty(), "{faults:?}");
        })*
    };
}

plans! {
    end_of_a_pause_leaves_the_brake_on, "it meets PauseReleasesBrake": "0 off 1 BadHelper:0+200@0 Pause:0+5@150",
    corrected_data_releases_the_brake, "it meets CorrectedDataKeepsBrake":
        "0 off 1 rules PolicyChange:0+1@0 BadData:0+200@2",
    dead_machines_keep_no_brake_on, "it meets DeadMachinesKeepBrake": "0 off 1 rules PolicyChange:0+1@0 BadBatch:0+150@2",
    dead_machines_stop_no_renewal, "it meets DeadMachinesStopRenewal": "0 off 1 DieInRenewal:0+20@0 Reprovision:0+1@600",
    dead_machines_hold_no_slots, "it meets DeadMachinesHoldSlots":
        "0 off 1 rules PolicyChange:0+1@0 DieInCycle:0+400@2 Kill:0+1@200",
    old_record_is_not_believed, "it meets OldRecordIsBelieved": "0 off 1 Restore:0+200@0",
}
