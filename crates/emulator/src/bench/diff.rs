//! Times `quartermaster diff` after a run. That command works out what each provisioned server would get from
//! the current rules, and groups the servers by the result. Other provisioners don't have it.

use std::time::Duration;

use serde_json::Value;
use tokio::process::Command;
use tokio::time::Instant;

use super::measure::BenchRun;
use crate::emulate::NetworkFiles;
use crate::stage::LabError;

/// The instance reads changed rules within this time. It then starts to compare servers by itself, but `diff`
/// doesn't use those results, so the wait gives it no head start.
const RULES_RELOAD_TIME: Duration = Duration::from_millis(1500);

/// Extends the last rule of `init` by a setting, which changes every server.
pub(super) fn changed_rules(rules: &str) -> String {
    format!("{rules}    configuration: {{loglevel: warn}}\n")
}

impl BenchRun<'_> {
    /// With `--diff`: changes a setting of every server in the rules, and returns the seconds from the start
    /// of the command to its end. It is an error unless the command finds that change for all of them.
    pub(super) async fn time_diff(&self, network: &NetworkFiles) -> Result<Option<f64>, LabError> {
        if !self.setting.diff || self.other_provisioner.is_some() {
            return Ok(None);
        }

        // In this network, `helper` is the file of the rules.
        let rules = std::fs::read_to_string(&network.helper).map_err(LabError::setup("the rules"))?;
        std::fs::write(&network.helper, changed_rules(&rules)).map_err(LabError::setup("the rules"))?;
        tokio::time::sleep(RULES_RELOAD_TIME).await;

        let mut command = Command::new(&self.programs.provisioner);
        // Only the measured servers are named `node…`; those of the warm-up are not.
        command.args(["diff", "node*", "--json", "--config"]).arg(&network.config).kill_on_drop(true);
        let began = Instant::now();
        let output =
            command.output().await.map_err(|source| LabError::Start { name: "diff".to_owned(), source })?;
        let took = began.elapsed();

        let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let first_group_field = |field: &str| printed.get("groups")?.get(0)?.get(field);
        let reports_change = first_group_field("result") == Some(&"differs".into())
            && first_group_field("hosts") == Some(&self.setting.servers.into());
        if !reports_change {
            let log = [output.stdout, output.stderr]
                .map(|text| String::from_utf8_lossy(&text).chars().take(500).collect());
            return Err(LabError::Ended {
                how: "`quartermaster diff` did not report the change to the rules".to_owned(),
                log: log.into(),
            });
        }
        Ok(Some(took.as_secs_f64()))
    }
}
