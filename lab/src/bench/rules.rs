//! Runs with rules instead of a helper: in a test network, or in one of `quartermaster init`.

use std::path::PathBuf;

use serde_json::json;
use tokio::process::Command;

use super::files::{set_key, write_script};
use super::measure::{BenchNetwork, BenchRun, Children};
use crate::emulate::NetworkFiles;
use crate::program;
use crate::stage::{StageError, free_port, start_broker};

const NAMES: &str = "*.example.net";
/// What `issuer.rb` decides, as far as rules can.
const RULES: &str = r#"rules:
  - names: ["*.example.net"]
    action_policies: {rpcutil.policy: "policy default deny\nallow\t*\tping inventory\t*\t*\n"}
    configuration: {registerinterval: 300, plugin.site.role: "${server.facts.role}"}
"#;

/// Replaces the helper of a network of this kind.
pub(super) fn use_rules(network: &NetworkFiles, kind: &str) -> Result<(), StageError> {
    std::fs::write(network.dir.join("rules.yaml"), RULES).map_err(StageError::setup("the rules"))?;
    set_key(&network.config, "helper", &json!(null))?;
    if kind == "x509" {
        let certificates = json!({"names": [NAMES], "ca": {"certificate": "ca.pem", "key": "ca.key"}});
        set_key(&network.config, "certificates", &certificates)?;
    }
    set_key(&network.config, "rules", &json!("rules.yaml"))
}

/// Writes the example helper for a network of this kind, and returns its command line.
pub(super) fn example_helper(network: &NetworkFiles, kind: &str) -> Result<PathBuf, StageError> {
    let dir = network.dir.display();
    let (source, arguments) = match kind {
        "x509" => (include_str!("../../../examples/helpers/python/x509.py"), format!("--ca '{dir}'")),
        "issuer" => {
            let issuer = std::fs::read_to_string(network.dir.join("issuer.public"));
            let issuer = issuer.map_err(StageError::setup("the helper"))?;
            (include_str!("../../../examples/helpers/ruby/issuer.rb"), format!("--issuer {issuer}"))
        }
        _ => return Ok(network.dir.join("static.sh")),
    };
    let file = network.dir.join("example");
    // The mode stays when the text is replaced.
    write_script(&file, "")?;
    std::fs::write(&file, source).map_err(StageError::setup("the helper"))?;
    Ok(format!("'{}' {arguments} --domain example.net --brokers nats://localhost:4222", file.display())
        .into())
}

impl BenchRun<'_> {
    /// Like [`Self::stage`], with the files of `quartermaster init`. nats-server stands in for the Choria broker.
    pub(crate) async fn initialise(&self, children: &mut Children) -> Result<BenchNetwork, StageError> {
        let (port, monitor) = (free_port()?, free_port()?);
        // A folder that is kept may have the network of an earlier run.
        let dir = (1..u16::MAX)
            .map(|number| self.dir.join(format!("network{number}")))
            .find(|dir| !dir.exists())
            .unwrap_or_default();
        let mut init = Command::new(program("quartermaster").map_err(StageError::Program)?);
        let (broker, listen) = (format!("127.0.0.1:{port}"), format!("127.0.0.1:{monitor}"));
        init.args(["init", "--broker", &broker, "--names", NAMES, "--listen", &listen, "--dir"]).arg(&dir);
        self.view.say(&format!("$ quartermaster init --broker {broker} --names '{NAMES}'"));
        let run =
            init.output().await.map_err(|source| StageError::Start { name: "init".to_owned(), source })?;
        if !run.status.success() {
            let log = vec![String::from_utf8_lossy(&run.stderr).into_owned()];
            return Err(StageError::Ended { how: format!("init ended with {}", run.status), log });
        }
        let [config, choria_config, helper] =
            ["provisioner.yaml", "choria.cfg", "rules.yaml"].map(|name| dir.join("provisioner").join(name));
        set_key(&config, "workers", &self.setting.workers.into())?;
        let [certificate, key] =
            ["broker.pem", "broker.key"].map(|name| json!(dir.join("broker").join(name)));
        let (file, text) = (
            dir.join("nats-server.conf"),
            format!(
                "listen: \"{broker}\"\nallow_non_tls: true\ntls {{\n  cert_file: {certificate}\n  key_file: {key}\n  timeout: 30\n}}\n"
            ),
        );
        std::fs::write(&file, text).map_err(StageError::setup("the broker's configuration"))?;
        let mut command = Command::new(&self.programs.nats_server);
        command.arg("--config").arg(file);
        children.broker = Some(start_broker(command, self.dir, port).await?);
        Ok(BenchNetwork { network: NetworkFiles { dir, config, choria_config, helper }, monitor, port })
    }
}
