//! Benchmark runs with the keys and configuration that `quartermaster init` writes for a new deployment. nats-server
//! stands in for the Choria broker.
//!
//! Rules produce the configuration, unless the run asks for a helper, and the fleet connection confirms servers after
//! their restart.

use std::path::Path;

use serde_json::{Value, json};
use tokio::process::Command;

use super::CanaryMode;
use super::files::{set_key, write_script};
use super::measure::{BenchNetwork, BenchRun, CONFIRMED, Children, HELPER_MARGIN, wait_for_warm_up_fleet};
use super::probe::Probe;
use super::rules::NAMES;
use crate::emulate::{NetworkFiles, ProgressLine};
use crate::program;
use crate::stage::{LabError, free_port, start_broker};

/// The default of `staging.max_unconfirmed`.
const MAX_CANARY_LIMIT: usize = 2000;
/// `init` writes these secrets to files, but Choria Provisioner reads them only from its configuration.
const SECRET_FILES: [(&str, &str, &str); 2] = [
    ("token", "token_file", "provisioning.token"),
    ("broker_provisioning_password", "broker_provisioning_password_file", "broker.password"),
];
/// Both helpers read the directory of the server's key from their input, and print the reply with it in the place of
/// `@`.
const PYTHON_HELPER: &str = r#"#!/usr/bin/env python3
import json, sys
folder = json.load(sys.stdin)["ed25519_pubkey"]["directory"]
print(r"""REPLY""".replace("@", folder))
"#;
const PRELOAD: &str = include_str!("../../../../packaging/preload.py");
const SHELL_HELPER: &str = r#"input=$(grep -o '"directory":"[^"]*'); folder=${input##*'"'}
cat <<END
REPLY
END"#;

impl BenchRun<'_> {
    /// Runs `init` and starts the brokers.
    pub(crate) async fn set_up_with_init(&self, children: &mut Children) -> Result<BenchNetwork, LabError> {
        let (port, metrics_port) = (free_port()?, free_port()?);
        let other_ports = (1..self.setting.brokers).map(|_| free_port());
        let ports = std::iter::once(Ok(port)).chain(other_ports).collect::<Result<Vec<_>, _>>()?;
        // A directory from `--keep` may have the network of an earlier run.
        let dir = (1..u16::MAX)
            .map(|number| self.dir.join(format!("network{number}")))
            .find(|dir| !dir.exists())
            .unwrap_or_default();
        // An older build must write its own configuration. Another program in the provisioner's place may have no
        // `init`.
        let mut init = if self.programs.has_init {
            Command::new(&self.programs.provisioner)
        } else {
            Command::new(program("quartermaster").map_err(LabError::Program)?)
        };
        let broker = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
        let listen = format!("127.0.0.1:{metrics_port}");
        init.args(["init", "--broker", &broker, "--names", NAMES, "--listen", &listen, "--dir"]).arg(&dir);
        self.view.say(&format!("$ quartermaster init --broker {broker} --names '{NAMES}'"));
        let run =
            init.output().await.map_err(|source| LabError::Start { name: "init".to_owned(), source })?;
        if !run.status.success() {
            let log = vec![String::from_utf8_lossy(&run.stderr).into_owned()];
            return Err(LabError::Ended {
                how: format!("`quartermaster init` ended with {}", run.status),
                log,
            });
        }
        let [config, choria_config, helper] =
            ["provisioner.yaml", "choria.cfg", "rules.yaml"].map(|name| dir.join("provisioner").join(name));
        set_key(&config, "workers", &self.setting.workers.into())?;
        self.start_brokers(&dir, &ports, children).await?;
        Ok(BenchNetwork { network: NetworkFiles { dir, config, choria_config, helper }, metrics_port, port })
    }

    /// Starts a broker on each port, with the certificate that `init` made for it. Several brokers form a
    /// cluster. Several instances of the provisioner need JetStream, in which they share their work.
    pub(super) async fn start_brokers(
        &self,
        network: &Path,
        ports: &[u16],
        children: &mut Children,
    ) -> Result<(), LabError> {
        let routes = ports.iter().map(|_| free_port()).collect::<Result<Vec<_>, _>>()?;
        let urls = json!(routes.iter().map(|port| format!("nats://127.0.0.1:{port}")).collect::<Vec<_>>());
        for (port, route) in ports.iter().zip(&routes) {
            let certificate_dir =
                if ports.len() > 1 { format!("broker/127.0.0.1-{port}") } else { "broker".to_owned() };
            let [certificate, key] =
                ["broker.pem", "broker.key"].map(|name| json!(network.join(&certificate_dir).join(name)));
            let dir = if children.broker.is_none() {
                self.dir.to_owned()
            } else {
                self.dir.join(format!("broker{port}"))
            };
            let mut text = vec![
                format!("listen: \"127.0.0.1:{port}\"\nserver_name: broker{port}\nallow_non_tls: true"),
                format!("tls {{\n  cert_file: {certificate}\n  key_file: {key}\n  timeout: 30\n}}"),
            ];
            text.extend(
                (self.instances() > 1)
                    .then(|| format!("jetstream {{ store_dir: {} }}", json!(dir.join("jetstream")))),
            );
            text.extend((ports.len() > 1).then(|| {
                format!("cluster {{\n  name: bench\n  listen: \"127.0.0.1:{route}\"\n  routes: {urls}\n}}")
            }));
            let file = dir.join("nats-server.conf");
            std::fs::create_dir_all(&dir)
                .and_then(|()| std::fs::write(&file, text.join("\n") + "\n"))
                .map_err(LabError::setup("the broker's configuration"))?;
            let mut command = Command::new(&self.programs.nats_server);
            command.arg("--config").arg(file);
            children.enable_monitoring(&mut command)?;
            let broker = start_broker(command, &dir, *port).await?;
            match children.broker {
                None => children.broker = Some(broker),
                Some(_) => children.brokers.push(broker),
            }
        }
        Ok(())
    }

    /// Changes only what the setting asks for. Another provisioner has no rules, and gets the shell helper
    /// instead.
    pub(super) fn adapt_init_config(&self, setup: &BenchNetwork) -> Result<(), LabError> {
        let (setting, config) = (self.setting, &setup.network.config);
        let mut changes = Vec::new();
        if setting.helper != "rules" || self.other_provisioner.is_some() {
            let (helper, reply) = (self.dir.join("helper"), helper_reply(setup)?);
            let mut script = SHELL_HELPER.replace("REPLY", &reply.replace('@', "$folder"));
            if !setting.helper_delay.is_zero() {
                script = format!("sleep {}\n{script}", setting.helper_delay.as_secs_f64());
                let limit = format!("{}s", (setting.helper_delay + HELPER_MARGIN).as_secs());
                changes.extend(self.other_provisioner.is_none().then(|| ("helper_timeout", json!(limit))));
            }
            write_script(&helper, &script)?;
            // The file stays executable when its text is replaced.
            if ["python", "preload"].contains(&setting.helper.as_str()) {
                std::fs::write(&helper, PYTHON_HELPER.replace("REPLY", &reply))
                    .map_err(LabError::setup("the helper"))?;
            }
            changes.extend([("rules", Value::Null), ("helper", json!(helper))]);

            if setting.helper == "preload" && self.other_provisioner.is_none() {
                let wrapper = self.dir.join("preload.py");
                write_script(&wrapper, "")?;
                std::fs::write(&wrapper, PRELOAD).map_err(LabError::setup("the helper"))?;

                let command = format!("'{}' '{}'", wrapper.display(), helper.display());
                changes.extend([("helper", json!(command)), ("helper_protocol", json!("provider"))]);
            }
        }
        if self.other_provisioner.is_some() {
            changes.extend([
                ("monitor_port", json!(setup.metrics_port)),
                ("logfile", json!(self.dir.join("other.log"))),
            ]);
            for (key, file_key, file) in SECRET_FILES {
                let secret = std::fs::read_to_string(config.with_file_name(file))
                    .map_err(LabError::setup("the secrets of the other provisioner"))?;
                changes.extend([(file_key, Value::Null), (key, json!(secret.trim_end()))]);
            }
        }
        if setting.staging != CanaryMode::Fleet {
            // `renewal` and `duplicates` need the fleet connection, so they are removed with it.
            changes.extend(["fleet", "renewal", "duplicates"].map(|key| (key, Value::Null)));
        }
        changes.extend((setting.staging == CanaryMode::Off).then(|| ("staging", json!({"enabled": false}))));
        changes.extend(
            (self.instances() > 1)
                .then(|| ("cluster", json!({"mode": "shared", "replicas": setting.brokers}))),
        );
        changes.iter().try_for_each(|(key, value)| set_key(config, key, value))
    }

    /// With `--proven`: provisions servers until the canary rollout has raised its limit, so that the measurement
    /// doesn't include its slow start. They keep running, or the rollout would count them as failures.
    pub(super) async fn raise_canary_limit(
        &self,
        network: &NetworkFiles,
        probe: &mut Probe,
        children: &mut Children,
    ) -> Result<(), LabError> {
        if !self.setting.proven || self.other_provisioner.is_some() {
            return Ok(());
        }
        let servers = self.setting.servers.min(MAX_CANARY_LIMIT);
        let mut command = self.fleet_command(network, servers, "proof{}.example.net");
        command.args(["--restart-delay", "100ms"]);
        // A single connection has a wildcard, and would also get the requests for the measured servers.
        command.args(["--connections", "2"]);
        children.warm_up_fleet = Some(self.start("proof", command, false)?);

        let is_done = |_: &ProgressLine, probe: &Probe| probe.latest().sum(CONFIRMED) >= servers as f64;
        wait_for_warm_up_fleet("the servers for --proven were not confirmed", probe, children, is_done).await
    }
}

/// What the rules of `init` decide, for a helper.
fn helper_reply(setup: &BenchNetwork) -> Result<String, LabError> {
    let config = std::fs::read_to_string(&setup.network.config).map_err(LabError::setup("the helper"))?;
    let issuer = config
        .lines()
        .find_map(|line| line.strip_prefix("jwt_verify_cert: "))
        .unwrap_or_default()
        .trim_matches('"');
    let configuration = json!({
        "collectives": "choria",
        "plugin.choria.middleware_hosts": format!("nats://127.0.0.1:{}", setup.port),
        "plugin.choria.server.provision": "false",
        "plugin.security.provider": "choria",
        "plugin.security.choria.token_file": "@/server.jwt",
        "plugin.security.choria.seed_file": "@/server.seed",
        "plugin.security.issuer.names": "choria",
        "plugin.security.issuer.choria.public": issuer,
    });
    let policies = json!({"choria_provision.policy": "policy default deny\nallow\t*\treprovision\t*\t*\n"});
    Ok(json!({"configuration": configuration, "action_policies": policies}).to_string())
}
