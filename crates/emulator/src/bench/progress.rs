//! Reads the counters of a fleet of emulated servers, and tells when it is no use waiting for them.

use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::ChildStdout;

use crate::emulate::ProgressLine;
use crate::stage::{ChildProcess, LabError};

/// The output of a fleet that was started with a pipe.
pub(super) struct FleetOutput {
    lines: Lines<BufReader<ChildStdout>>,
    pub latest: ProgressLine,
}

impl FleetOutput {
    /// Runs `work`, and reads the fleet's output meanwhile. The fleet stands still if nobody does.
    pub(super) async fn keep_running_during<T>(
        &mut self,
        work: impl Future<Output = Result<T, LabError>>,
    ) -> Result<T, LabError> {
        let read_all = async { while self.next().await {} };
        tokio::select! {
            result = work => result,
            () = read_all => Err(LabError::Ended { how: "the emulator exited during the measurement".to_owned(), log: Vec::new() }),
        }
    }

    pub(super) fn of(fleet: &mut ChildProcess) -> Option<Self> {
        Some(Self { lines: BufReader::new(fleet.stdout()?).lines(), latest: ProgressLine::default() })
    }

    /// Reads the next line. Returns false at the end of the output.
    pub(super) async fn next(&mut self) -> bool {
        let Ok(Some(line)) = self.lines.next_line().await else { return false };
        if let Ok(line) = serde_json::from_str(&line) {
            self.latest = line;
        }
        true
    }

    pub(crate) const fn all_started(&self) -> bool {
        self.latest.totals.servers > 0 && self.latest.totals.down == 0
    }
}

/// The latest counters of a fleet that writes them to its log.
pub(super) fn logged_progress(fleet: &ChildProcess) -> ProgressLine {
    let lines = fleet.tail(3);
    lines.iter().rev().find_map(|line| serde_json::from_str(line).ok()).unwrap_or_default()
}

/// Why a fleet without faults will never be in service, given the provisioner's failed attempts. The first lost
/// server decides, because the canary rollout then holds the others back.
pub(super) fn why_never_in_service(
    ProgressLine { totals, defect, .. }: &ProgressLine,
    failures: u64,
) -> Option<String> {
    if totals.vanished > 0 {
        let why = defect.as_deref().unwrap_or("the reason is unknown");
        Some(format!("servers do not start with the configuration that they received: {why}"))
    } else if totals.relapses > 0 {
        Some("servers return to provisioning mode: set plugin.choria.server.provision to false".to_owned())
    } else if totals.stopped > 0 {
        Some("the helper's response shuts servers down".to_owned())
    } else if totals.configures == 0 && failures >= totals.servers.max(MIN_FAILURES) {
        Some(format!("{failures} provisioning attempts have failed, and no server was configured"))
    } else {
        None
    }
}

/// The counters of the fleet are a moment older than the provisioner's, and a single attempt may fail by
/// chance.
const MIN_FAILURES: u64 = 3;
