//! `--instances`: further provisioners that share the work with the first.

use std::path::Path;

use tokio::process::Command;

use super::files::set_key;
use super::measure::{BenchNetwork, BenchRun, Children};
use crate::stage::{LabError, Samples, free_port};

impl BenchRun<'_> {
    /// The number of provisioners of this run. Another program that is measured for comparison runs alone.
    pub(super) fn instances(&self) -> u8 {
        if self.other_provisioner.is_some() { 1 } else { self.setting.instances }
    }

    pub(super) fn quartermaster_command(&self, config: &Path, choria_config: &Path) -> Command {
        let mut command = Command::new(&self.programs.provisioner);
        command.arg("run").arg("--config").arg(config).arg("--choria-config").arg(choria_config);
        command
    }

    /// Starts all instances but the first, and waits until each knows all the others. Returns the ports of their
    /// metrics.
    pub(super) async fn start_peers(
        &self,
        setup: &BenchNetwork,
        children: &mut Children,
    ) -> Result<Vec<u16>, LabError> {
        let (network, mut ports) = (&setup.network, Vec::new());
        for number in 2..=self.instances() {
            let (name, port) = (format!("provisioner{number}"), free_port()?);
            let [config, choria] =
                ["yaml", "cfg"].map(|ending| network.config.with_file_name(format!("{name}.{ending}")));
            std::fs::read_to_string(&network.choria_config)
                .map(|text| text + format!("identity = {name}.example.net\n").as_str())
                .and_then(|text| std::fs::write(&choria, text))
                .and_then(|()| std::fs::copy(&network.config, &config))
                .map_err(LabError::setup("the configuration"))?;
            // Each instance needs a port and a state directory of its own. The configuration that `quartermaster
            // init` writes has both `listen` and `state_dir`.
            set_key(&config, "listen", &serde_json::Value::Null)?;
            set_key(&config, "monitor_port", &port.into())?;
            if self.setting.state || self.setting.network == "init" {
                set_key(&config, "state_dir", &self.dir.join(&name).to_string_lossy().into())?;
            }
            children.peers.push(self.start(&name, self.quartermaster_command(&config, &choria), false)?);
            ports.push(port);
        }
        let all = f64::from(self.instances());
        for (peer, port) in children.peers.iter_mut().zip(&ports) {
            let knows_all = async |port| {
                Samples::get(port).await.is_some_and(|samples| samples.sum(MEMBERS_METRIC) >= all)
            };
            let is_sharing = async || knows_all(*port).await && knows_all(setup.metrics_port).await;
            peer.wait_until("the Quartermaster instances did not form a cluster", is_sharing).await?;
        }
        Ok(ports)
    }
}

const MEMBERS_METRIC: &str = "quartermaster_cluster_members";
