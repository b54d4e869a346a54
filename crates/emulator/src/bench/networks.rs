//! `--two-networks`: the rules send half of the servers to a second broker, which has no route to the first.

use serde_json::json;

use super::files::replace_in;
use super::measure::{BenchRun, Children};
use crate::emulate::NetworkFiles;
use crate::stage::{LabError, free_port};

impl BenchRun<'_> {
    /// Other provisioners can't monitor several networks.
    pub(super) const fn has_two_networks(&self) -> bool {
        self.setting.two_networks && self.other_provisioner.is_none()
    }

    /// Starts the second broker, declares its network, and sends it the servers with even numbers.
    pub(super) async fn add_second_network(
        &self,
        network: &NetworkFiles,
        children: &mut Children,
    ) -> Result<(), LabError> {
        if !self.has_two_networks() {
            return Ok(());
        }

        let port = free_port()?;
        self.start_brokers(&network.dir, &[port], children).await?;

        let url = format!("nats://127.0.0.1:{port}");
        let networks = json!({"second": {"server": url}});
        replace_in(&network.config, "\nfleet:\n", &format!("\nfleet:\n  networks: {networks}\n"))?;

        let names = ["0", "2", "4", "6", "8"].map(|digit| format!("*{digit}.example.net"));
        let rule = json!({"names": names, "configuration": {"plugin.choria.middleware_hosts": url}});
        // In the network of `init`, `helper` is the file of the rules.
        replace_in(&network.helper, "\nrules:\n", &format!("\nrules:\n  - {rule}\n"))
    }
}
