//! The process group of a command. Nothing in it outlives the command, and what is killed is named.
//!
//! A program that was started with `nohup program &` stays in the group. It would run in the engine's sandbox
//! and end with the engine, so it belongs in a unit of its own.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use quartermaster_common::process_stat::ProcessStat;
use quartermaster_kit::text::escape_bounded;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::process::Child;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of programs in a message, and of characters in a name.
const MAX_NAMED: usize = 3;
const MAX_NAME: usize = 40;

/// The group with this leader. It is killed when this is dropped.
pub(super) struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    pub(super) fn of(leader: &Child) -> Self {
        Self(leader.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)))
    }

    /// Kills what still runs after the grace period, and returns its names for a message.
    pub(super) async fn end(mut self, grace_period: Duration) -> Option<String> {
        let group = self.0?;
        let deadline = Instant::now() + grace_period;

        let mut running = running_programs(group).await;
        while running.is_some() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            running = running_programs(group).await;
        }

        self.0 = None;
        let is_killed = kill_process_group(group, Signal::KILL).is_ok();
        running.filter(|_| is_killed)
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The group may already be empty.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// The names of the programs that run in a group, or `None` if none does.
async fn running_programs(group: Pid) -> Option<String> {
    test_kill_process_group(group).ok()?;

    let group = group.as_raw_nonzero().get();
    let members =
        tokio::task::spawn_blocking(move || members_of(group, processes())).await.unwrap_or_default();
    describe(&members)
}

/// The processes that `/proc` shows.
fn processes() -> impl Iterator<Item = ProcessStat> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| ProcessStat::read(entry.file_name().display()))
}

fn members_of(group: i32, processes: impl Iterator<Item = ProcessStat>) -> Vec<ProcessStat> {
    processes.filter(|process| process.group == group).collect()
}

/// Names the running members of a group that is known to exist.
fn describe(members: &[ProcessStat]) -> Option<String> {
    // `/proc` may hide the processes of other users.
    if members.is_empty() {
        return Some("a process".to_owned());
    }

    // In a container, init may never reap a zombie.
    let running = members.iter().filter(|member| !member.is_zombie);
    let names: BTreeSet<_> = running.map(|member| escape_bounded(&member.name, MAX_NAME)).collect();
    let quoted: Vec<_> = names.iter().take(MAX_NAMED).map(|name| format!("`{name}`")).collect();
    match names.len() {
        0 => None,
        1..=MAX_NAMED => Some(quoted.join(", ")),
        _ => Some(format!("{} and others", quoted.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_members_are_named() {
        let cases: [(&[&str], _); 5] = [
            (&["8 (app) S 1 7 7", "9 (app) R 8 7 7", "10 (other) S 7 10 7"], Some("`app`")),
            (&["8 (a) Z 1 (b) S 1 7 7", "9 (gone) Z 1 7 7"], Some("`a) Z 1 (b`")),
            (&["9 (gone) Z 1 7 7"], None),
            (&[], Some("a process")),
            (
                &["8 (d) S 1 7", "9 (c) S 1 7", "10 (b) S 1 7", "11 (a) S 1 7"],
                Some("`a`, `b`, `c` and others"),
            ),
        ];
        for (stats, expected) in cases {
            let padded = |stat| ProcessStat::parse(&format!("{stat}{}", " 0".repeat(20))).unwrap();
            let members = members_of(7, stats.iter().map(padded));
            assert_eq!(describe(&members).as_deref(), expected, "{stats:?}");
        }
    }
}
