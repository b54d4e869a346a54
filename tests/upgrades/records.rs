//! Opens the records of servers in the journal of each release, and compares them with what that release showed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::control::{ControlHandle, RunState};
use quartermaster_actors::journal::{HistoryLimits, JournalHandle};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::rollout::{Rollout, RolloutSettings};
use quartermaster_testkit::samples;
use serde_json::{Value, json};
use tokio::sync::watch;

#[test]
fn dates_losses_and_pause_are_kept() {
    for release in ["313d80b9", "0.2.0"] {
        let sample = samples::unpack(release, "records");
        let seen = std::fs::read(sample.path().join("records/seen/status.json")).unwrap();
        let seen = &serde_json::from_slice::<Value>(&seen).unwrap()["answers"][0];
        // The second start reads the converted file.
        for _ in 0..2 {
            let (journal, _) =
                JournalHandle::open(&sample.path().join("records/state"), HistoryLimits::STANDARD, 0)
                    .unwrap();
            let (state, recorder) =
                (Arc::new(watch::Sender::new(RunState::working())), Recorder::new("test").unwrap());
            let control = ControlHandle::new(state, recorder.clone(), journal.clone());
            let revision = seen["rollout"]["revision"].as_str().unwrap();
            let rollout =
                Rollout::new(RolloutSettings::for_tests(control, journal, recorder).with_digest(revision));
            let (view, seen) = (json!(rollout.view()), &seen["rollout"]);
            for member in ["/credentials/known", "/credentials/stranded", "/credentials/next_expiry"] {
                assert_eq!(view.pointer(member), seen.pointer(member), "{release}: {member}");
            }
            let stranded: BTreeSet<_> =
                rollout.expiring(Duration::ZERO).iter().map(ToString::to_string).collect();
            assert_eq!(json!(stranded), json!(["node2.example.net", "node4.example.net"]), "{release}");
            assert!(rollout.is_braked(), "{release}");
        }
    }
}
