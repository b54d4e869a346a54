//! `bench --admission`: runs in which the provisioner checks which machine gets which name.
//!
//! Each emulated machine then shows an invitation, and a host key attestation for the key that its server has just
//! made.

use std::time::Duration;

use quartermaster_kit::time::whole_ms;
use serde_json::json;
use tokio::process::Command;

use super::files::set_key;
use super::measure::BenchRun;
use crate::emulate::NetworkFiles;
use crate::stage::LabError;

const INVITATION: &str = "invitation.json";
/// `invite` may fail at first, because the provisioner takes commands shortly after it serves metrics.
const INVITE_TRIES: usize = 50;

impl BenchRun<'_> {
    /// `None` without admission, which includes the runs of another provisioner, since that lacks the feature.
    fn attestation_delay(&self) -> Option<Duration> {
        self.setting.admission.filter(|_| self.other_provisioner.is_none())
    }

    pub(super) fn configure_admission(&self, network: &NetworkFiles) -> Result<(), LabError> {
        if self.attestation_delay().is_none() {
            return Ok(());
        }
        let key_file = self.dir.join("admission.key");
        std::fs::write(&key_file, hex::encode(rand::random::<[u8; 32]>()))
            .map_err(LabError::setup("the admission key file"))?;
        set_key(&network.config, "admission", &json!({"new": "invited", "key_file": key_file}))
    }

    /// Asks the running provisioner for an invitation for all servers. Does nothing without admission.
    pub(super) async fn invite(&self, network: &NetworkFiles) -> Result<(), LabError> {
        let mut log = Vec::new();
        for _ in 0..self.attestation_delay().map_or(0, |_| INVITE_TRIES) {
            let mut invite = Command::new(&self.programs.provisioner);
            invite
                .args(["invite", "*", "--uses", "1000000", "--valid-for", "1d", "--config"])
                .arg(&network.config);
            let run = invite.arg("--choria-config").arg(&network.choria_config).output().await;
            let run = run.map_err(|source| LabError::Start { name: "invite".to_owned(), source })?;
            if run.status.success() {
                return std::fs::write(self.dir.join(INVITATION), run.stdout)
                    .map_err(LabError::setup("the invitation"));
            }
            log = vec![String::from_utf8_lossy(&run.stderr).into_owned()];
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        if log.is_empty() {
            Ok(())
        } else {
            Err(LabError::Ended { how: "`quartermaster invite` failed".to_owned(), log })
        }
    }

    pub(super) fn add_attestation_options(&self, fleet: &mut Command) {
        if let Some(delay) = self.attestation_delay() {
            fleet
                .arg(format!("--evidence={}ms", whole_ms(delay)))
                .arg("--invitation")
                .arg(self.dir.join(INVITATION));
        }
    }
}
