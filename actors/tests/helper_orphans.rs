//! Tests that helpers leave no processes, zombies or file descriptors, even if they leave their process
//! group. A single test, because it changes the whole process and counts its children.

#[cfg(test)]
mod helper_support;

use std::num::NonZeroUsize;
use std::process::Command;
use std::time::Duration;

use helper_support::{Script, alive_in, children, defunct_children, eventually, open_files, script};
use quartermaster_actors::control::RunState;
use quartermaster_actors::helper::{
    FailedRun, HelperError, HelperHandle, HelperParts, HelperRun, Orphans, RunHelper,
};
use quartermaster_actors::metrics::Recorder;
use quartermaster_proto::choria::Identity;
use tokio::sync::watch;

/// The helper's behaviour depends on the last digit of the host's name. All kinds leave a running process.
const KINDS: &str = r#"
read line
answer='{"defer":true}'
case $line in
  *0.*) echo "$answer" ;;
  *1.*) (setsid sleep 600 >/dev/null 2>&1 </dev/null &) ; echo "$answer" ;;
  *2.*) setsid sh -c 'sleep 600 & sleep 600 & exit' >/dev/null 2>&1 & echo "$answer" ;;
  *3.*) exit 0 ;;
  *4.*) (setsid sleep 600 &) ; echo "$answer" ;;
  *5.*) env -i setsid sleep 600 >/dev/null 2>&1 & echo "$answer" ;;
  *6.*) (true &) ; (setsid true &) ; exit 4 ;;
  *7.*) setsid setsid setsid sleep 600 >/dev/null 2>&1 & exit 5 ;;
  *8.*) kill -9 $$ ;;
  *9.*) (setsid sh -c 'trap "" TERM; sleep 600' &) ; trap '' TERM; sleep 600 ;;
esac"#;

/// A runner for the script `KINDS`.
struct OrphaningHelper {
    script: Script,
    handle: HelperHandle,
    _state: watch::Sender<RunState>,
}

#[cfg(test)]
impl OrphaningHelper {
    fn start(orphans: Orphans) -> Self {
        // The 50 runs that never end wait side by side, so the limit can be far beyond what the others need.
        let mut script = script(KINDS).within(Duration::from_secs(10));
        script.settings.grace = Duration::from_millis(50);
        script.settings.slots = NonZeroUsize::new(58).unwrap();
        script.settings.queue = 1_000;
        let (state, run_state) = watch::channel(RunState::working());
        let recorder = Recorder::new("test").unwrap();
        let parts = HelperParts::new(script.settings.clone(), run_state, recorder, orphans);
        Self { script, handle: HelperHandle::start_alone(parts), _state: state }
    }

    async fn run(&self, hosts: std::ops::Range<u32>) -> Vec<Result<HelperRun, FailedRun>> {
        futures::future::join_all(hosts.map(|number| {
            let identity = Identity::parse(&format!("h{number}.example.net")).unwrap();
            let input = format!("{identity}\n").into_bytes();
            self.handle.run(RunHelper { identity, input })
        }))
        .await
    }
}

#[actix::test]
async fn five_hundred_runs_leave_no_process_no_defunct_entry_and_no_descriptor_slow() {
    let orphans = Orphans::adopt().unwrap();
    let bench = OrphaningHelper::start(orphans.clone());
    // A child process of other code that exits at once but is waited for later. It is registered.
    let (mut neighbour, entry) = orphans.own(|| Command::new("true").spawn()).unwrap();

    bench.run(0..10).await;
    eventually("the first ten left nothing", || alive_in(bench.script.dir.path()).is_empty()).await;
    // An unregistered child process.
    let mut unrelated = Command::new("true").spawn().unwrap();
    bench.run(10..11).await;
    assert!(unrelated.wait().unwrap().success(), "who waits for a child within seconds gets its status");
    let files = open_files();

    let results = bench.run(20..520).await;
    let answered = results.iter().filter(|result| result.is_ok()).count();
    assert_eq!(answered, 250, "kinds 0, 1, 2, 4 and 5 answer");
    let timed_out = results
        .iter()
        .filter(|result| matches!(result, Err(FailedRun { error: HelperError::TimedOut { .. }, .. })))
        .count();
    assert_eq!(timed_out, 50, "kind 9 does not");

    // Kind 5 has no mark in its environment, so look for it among our children.
    eventually("no process is left", || alive_in(bench.script.dir.path()).is_empty()).await;
    let neighbour_id = i32::try_from(neighbour.id()).unwrap();
    eventually("nor a child but the neighbour's", || children().keys().all(|pid| *pid == neighbour_id)).await;
    assert!(neighbour.wait().unwrap().success(), "a child in the books is never taken from its owner");
    drop(entry);
    assert_eq!(defunct_children(), 0);
    // The thread that looks for orphans opens files in /proc for a moment.
    eventually("no descriptor is left", || open_files() <= files).await;

    // A child process that nobody waits for is reaped eventually.
    start_and_forget();
    eventually("the unclaimed child is reaped", || children().is_empty()).await;
}

#[expect(clippy::zombie_processes, reason = "that nobody waits for it is what is tested")]
#[cfg(test)]
fn start_and_forget() {
    Command::new("true").spawn().unwrap();
}
