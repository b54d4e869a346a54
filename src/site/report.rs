//! Tells the operator which files differ, where they go, and what to restart in which order.
//!
//! A change of a site only writes to its directory; the operator has to bring it to the running network. The steps
//! for that follow from the staged files and from the descriptions before and after the change. The commands in them
//! are only printed, never run.
//!
//! Nothing has to be copied for a broker or an instance that runs from the site directory. If the site has joined an
//! existing network, others manage its brokers.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use quartermaster_actors::broker::ServerAddress;
use quartermaster_common::quote::quoted;
use quartermaster_proto::choria::network::PEER_PORT_OFFSET;

use super::credentials::PROVISIONING_JWT_FILE;
use super::description::{host_and_port, this_machine};
use super::git::GITIGNORE;
use super::merge::yaml::flow_style;
use super::networks::DEFAULT_NETWORK;
use super::operators::RULES;
use super::overrides::Override;
use super::texts::PKI;
use super::{Site, SiteError};

/// The unit of Choria's package reads this file.
const PACKAGED_BROKER_FILE: &str = "/etc/choria/broker.conf";
pub(crate) const CREATE_SECRET: &str = "kubectl create secret generic quartermaster --from-file=provisioner/";

/// The files that a running instance reads again when they change.
const RELOADED_FILES: [&str; 9] = [
    "rules.yaml",
    "operators.json",
    "ca.pem",
    "provisioner.pem",
    "provisioner.key",
    "signer.pem",
    "signer.key",
    "signer.jwt",
    "signer.seed",
];

pub(crate) struct Report {
    is_dry_run: bool,
    /// A line for each file that differs.
    files: Vec<String>,
    /// How the change protects the site less.
    weakenings: Vec<String>,
    /// A line for each key of the description that an edit has overruled.
    overrides: Vec<String>,
    steps: Vec<OperatorStep>,
    notes: Vec<String>,
}

/// One numbered thing that the operator has to do.
struct OperatorStep {
    sentence: String,
    /// The shell commands for it, if there are any.
    commands: Vec<String>,
}

impl Report {
    /// `edited` names the files in which edits of the operator were kept.
    pub(super) fn new(site: &Site, edited: &BTreeSet<String>) -> Result<Self, SiteError> {
        // Hidden files are the site's own records.
        let mut differences = site.files.changes()?;
        differences.retain(|change| {
            change.name == GITIGNORE || !change.name.split('/').any(|part| part.starts_with('.'))
        });

        let files = differences.iter().map(|change| {
            let remark = if edited.contains(&change.name) { " (your edits are kept)" } else { "" };
            format!("{:<9}{}{remark}", change.verb(), change.name)
        });

        let changed = differences.iter().map(|change| change.name.as_str()).collect();
        let mut steps = Steps { site, changed, list: Vec::new() };
        steps.add_preparations();
        steps.add_broker_steps();
        steps.add_instance_steps();
        steps.add_network_steps();
        steps.add_server_and_operator_steps();

        let overrides = site.overrides()?.into_iter();
        let overrides = overrides
            .map(|Override { key, value, file }| format!("`{key}` is {} in {file}", flow_style(&value)));

        Ok(Self {
            weakenings: site.description.weakenings(&site.applied_description),
            overrides: overrides.collect(),
            is_dry_run: site.args.dry_run,
            files: files.collect(),
            steps: steps.list,
            notes: site.notes.clone(),
        })
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.files.is_empty() && self.steps.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for weakening in &self.weakenings {
            writeln!(f, "This change weakens security: {weakening}.")?;
        }
        if !self.overrides.is_empty() {
            writeln!(f, "These edits override site.yaml. Remove them if you want site.yaml to apply:")?;
        }
        for line in &self.overrides {
            writeln!(f, "  {line}")?;
        }
        if !self.weakenings.is_empty() || !self.overrides.is_empty() {
            writeln!(f)?;
        }

        if self.files.is_empty() && !self.overrides.is_empty() {
            writeln!(f, "No file has to change.")?;
        } else if self.files.is_empty() {
            writeln!(f, "All files match site.yaml.")?;
        } else if self.is_dry_run {
            writeln!(f, "Nothing was written. These files would change:")?;
        } else {
            writeln!(f, "These files were changed:")?;
        }
        for line in &self.files {
            writeln!(f, "  {line}")?;
        }

        if !self.steps.is_empty() {
            writeln!(f, "\nNext, in this order:")?;
        } else if !self.is_empty() {
            writeln!(f, "\nNothing has to be copied or restarted.")?;
        }
        for (number, OperatorStep { sentence, commands }) in (1..).zip(&self.steps) {
            writeln!(f, "  {number}. {sentence}")?;
            for command in commands {
                writeln!(f, "       {command}")?;
            }
        }

        for note in &self.notes {
            writeln!(f, "\n{note}")?;
        }
        Ok(())
    }
}

/// Collects the steps of a report, in the order in which they have to be taken.
struct Steps<'a> {
    site: &'a Site,
    /// The names of the files that differ.
    changed: Vec<&'a str>,
    list: Vec<OperatorStep>,
}

impl Steps<'_> {
    fn add(&mut self, sentence: impl Into<String>) {
        self.add_commands(sentence, Vec::new());
    }

    fn add_commands(&mut self, sentence: impl Into<String>, commands: Vec<String>) {
        self.list.push(OperatorStep { sentence: sentence.into(), commands: chain_with_and(commands) });
    }

    /// The changed files directly in a directory.
    fn changed_in(&self, folder: &str) -> Vec<&str> {
        let split = self.changed.iter().filter_map(|name| name.rsplit_once('/'));
        split.filter(|(parent, _)| *parent == folder).map(|(_, file)| file).collect()
    }

    /// What has to be ready before anything restarts: DNS, the firewall and Vault.
    fn add_preparations(&mut self) {
        let Site { applied_description: before, description: after, .. } = self.site;

        // `former_brokers` keeps all renamings, so only those that this change adds need a step.
        for (old, new) in after.former_brokers.iter().filter(|(old, new)| old.host() != new.host()) {
            if before.former_brokers.get(old) != Some(new) {
                let old = old.host();
                let new = new.host();
                self.add(format!(
                    "Make both {new} and {old} resolve to the renamed broker. Servers need the old name for as \
                     long as it is in their provisioning.jwt or their configuration."
                ));
            }
        }

        let has_other_brokers = before.brokers != after.brokers;
        let has_other_domain = before.srv_domain != after.srv_domain;
        if after.srv_domain.is_some() && (has_other_brokers || has_other_domain) {
            let sentence = "Publish these records in DNS:".to_owned();
            self.list.push(OperatorStep { sentence, commands: srv_records(self.site) });
        }
        if has_other_domain && let Some(old) = &before.srv_domain {
            self.add(format!(
                "Keep the SRV records of {old} for as long as a provisioning.jwt names that domain."
            ));
        }
        for network in after.network_names().filter(|name| before.brokers_in(name) != after.brokers_in(name))
        {
            if let Some(warning) = peer_warning(after.own_brokers_in(network)) {
                self.add(warning);
            }
        }

        if after.vault.is_some() && before.names != after.names {
            let command =
                format!("vault patch {PKI}/roles/server allowed_domains={}", quoted(&after.names.join(",")));
            self.add_commands("Allow Vault to sign certificates for the new server names:", vec![command]);
        }
    }

    fn add_broker_steps(&mut self) {
        let site = self.site;
        let after = &site.description;

        let has_new_broker = after.brokers.iter().any(|broker| site.previous_address(broker).is_none());
        if after.joined && (has_new_broker || !self.changed_in("broker").is_empty()) {
            self.add(
                "On each broker, add the lines of broker/additions.conf to its configuration, copy the \
                 files that those lines refer to, and restart the broker.",
            );
        }

        for network in after.network_names() {
            self.add_broker_restarts(network);
        }
    }

    fn add_broker_restarts(&mut self, network: &str) {
        let site = self.site;
        let Site { applied_description: before, description: after, dir, .. } = site;

        // JetStream has to start afresh when a single broker becomes a cluster, or when a broker leaves.
        let is_reset = site.resets_storage(network);
        if is_reset {
            let records = match network {
                DEFAULT_NETWORK => ", and Quartermaster will write its records again",
                _ => "",
            };
            self.add(format!(
                "Stop {}, but leave Quartermaster running. JetStream will start with empty storage{records}. Back \
                 up your own streams first; the old data stays on disk.",
                list_of(before.brokers_in(network))
            ));
        }

        let resets = site.storage_resets(network);
        for broker in after.own_brokers_in(network) {
            if self.changed_in(&after.broker_subdirectory(broker)).is_empty() {
                continue;
            }

            let name = host_and_port(broker);
            // After a reset, all brokers start like new ones.
            let old = if is_reset { None } else { site.previous_address(broker) };
            let store = after.broker_store(dir, broker, resets);

            let sentence = match old.map(|old| before.broker_store(dir, old, resets)) {
                None => format!("Start the broker {name}:"),
                Some(old) if old != store => {
                    format!("Stop the broker {name}, move {old} to {store}, and start it:")
                }
                Some(_) => format!("Restart the broker {name}, and wait until it is back:"),
            };
            self.add_commands(sentence, broker_commands(site, broker));
        }

        if is_reset {
            let sentence = "Wait until this command reports no problem with the broker or JetStream:";
            self.add_commands(sentence, vec!["quartermaster status".to_owned()]);
        }
    }

    fn add_instance_steps(&mut self) {
        if self.site.description.kubernetes {
            self.add_pod_steps();
        } else {
            self.add_state_move();
            self.add_machine_steps();
        }
    }

    /// The move to Kubernetes, or new files for the pods there.
    fn add_pod_steps(&mut self) {
        let Site { applied_description: before, dir, .. } = self.site;

        if !before.kubernetes {
            let install_dir = before.provisioner_install_dir(dir);
            if !Path::new(&install_dir).starts_with(dir) {
                self.add(format!(
                    "If you have edited files in {install_dir}, make the same edits in provisioner/."
                ));
            }
            self.add_commands(
                "Create the secret, and install the Helm chart as described in docs/kubernetes.md:",
                vec![CREATE_SECRET.to_owned()],
            );
            self.add(
                "Run `quartermaster hosts` and `quartermaster removed` with --instance, once for a pod and once \
                 for an old instance. Stop the old instances only when the results match, and keep their state \
                 directories.",
            );
        } else if !self.changed_in("provisioner").is_empty() {
            let replace = format!("{CREATE_SECRET} --dry-run=client -o yaml | kubectl replace -f -");
            let restart = "kubectl rollout restart statefulset quartermaster".to_owned();
            self.add_commands("Replace the secret, and restart the pods:", vec![replace, restart]);
        }
    }

    /// The move of an instance's state, if its machine or its directory changes.
    fn add_state_move(&mut self) {
        let Site { applied_description: before, description: after, dir, .. } = self.site;
        let old_state = before.state_dir(dir);
        let state = after.state_dir(dir);

        // New members of a cluster get the records from JetStream, but a single instance has the only copy.
        let changes_machine = before.instances.iter().all(|old| !after.instances.contains(old));
        if changes_machine && !before.cluster {
            self.add(format!(
                "Stop Quartermaster, and move {old_state} to {state} on the first of the new machines."
            ));
        } else if old_state != state && Path::new(&old_state).starts_with(dir) {
            self.add(format!("Stop Quartermaster. `site install` moves its state to {state}."));
        } else if old_state != state {
            self.add(format!("Stop Quartermaster, and move {old_state} to {state}."));
        }
    }

    /// The instances that get new files, those that start, and those that stop.
    fn add_machine_steps(&mut self) {
        let site = self.site;
        let Site { applied_description: before, description: after, dir, .. } = site;

        let changed = self.changed_in("provisioner");
        let has_changed = !changed.is_empty();
        let needs_restart = changed.iter().any(|file| !RELOADED_FILES.contains(file));

        // An instance that ran alone has to share its records before another one starts.
        let (old, new): (Vec<_>, Vec<_>) =
            after.instances.iter().partition(|name| before.instances.contains(name));
        if has_changed {
            for name in old {
                let sentence = if needs_restart {
                    format!(
                        "Restart Quartermaster on {name}, and wait until `quartermaster status` shows it:"
                    )
                } else {
                    format!("Quartermaster on {name} reads its new files without a restart.")
                };
                self.add_commands(sentence, instance_commands(site, name, needs_restart));
            }
        }
        for name in new {
            self.add_commands(format!("Start Quartermaster on {name}:"), instance_commands(site, name, true));
        }

        for name in before.instances.iter().filter(|name| !after.instances.contains(name)) {
            self.add(format!(
                "Stop and disable Quartermaster on {name}. Delete {} on that machine, because it contains the \
                 signing key.",
                before.provisioner_install_dir(dir)
            ));
        }
    }

    /// What the rules have to follow, and the brokers that are no longer needed.
    fn add_network_steps(&mut self) {
        let site = self.site;
        let Site { applied_description: before, description: after, dir, .. } = site;

        for (name, _) in after.networks.iter().filter(|(name, brokers)| before.brokers_in(name) != *brokers) {
            self.add(format!(
                "To send servers to the network {name}, set `plugin.choria.middleware_hosts: {}` for them in your \
                 rules or helper; see docs/networks.md.",
                after.urls(name)
            ));
        }

        for name in site.removed_networks() {
            let brokers = before.brokers_in(name);
            self.add(format!(
                "Make sure that your rules, inventory or helper send no new server to {}.",
                list_of(brokers)
            ));

            for broker in brokers {
                let install_dir = before.broker_install_dir(dir, broker);
                let address = host_and_port(broker);
                if Path::new(&install_dir).starts_with(dir) {
                    self.add(format!("Stop the broker {address}."));
                } else {
                    self.add(format!(
                        "Stop and disable the broker {address}. Delete {install_dir} on that machine, because it \
                         contains the broker's keys."
                    ));
                }
            }
        }
    }

    fn add_server_and_operator_steps(&mut self) {
        let Site { applied_description: before, description: after, .. } = self.site;

        // Rules that refer to `fleet.admins` or `fleet.readers` produce another configuration even though their file is
        // unchanged.
        let has_other_operators = before.admins != after.admins || before.readers != after.readers;
        if self.changed.contains(&RULES) || has_other_operators || before.brokers != after.brokers {
            let commands = [
                "quartermaster diff",
                "quartermaster reprovision --outdated --wait --reason \"the deployment has changed\"",
            ];
            let sentence = "Reprovision the running servers to apply the change. If `diff` reports some servers \
                 as unknown, replace --outdated with '*':";
            self.add_commands(sentence, commands.map(str::to_owned).to_vec());
        }

        for operator in after.operators() {
            if !self.changed_in(&operator.folder).is_empty() {
                self.add(format!(
                    "Give the directory {}/ to the operator {}.",
                    operator.folder, operator.name
                ));
            }
        }

        if self.changed.contains(&PROVISIONING_JWT_FILE) {
            self.add(format!("Put {PROVISIONING_JWT_FILE} into /etc/choria in your machine images."));
        }
        if self.changed_in("image").iter().any(|file| *file != "provisioning.jwt") {
            self.add(
                "To update the attestation and rescue scripts, run image/install.sh for your machine images.",
            );
        }
        if after.upgrades != before.upgrades {
            self.add(format!(
                "Copy {PROVISIONING_JWT_FILE} to the running servers too, because a server's own copy determines whether \
                 it accepts upgrades."
            ));
        }
        if after.upgrades && !before.upgrades {
            self.add(
                "Set `features.upgrades` and `upgrades_repository`; see docs/helpers.md#upgrade-choria.",
            );
        }
        if after.admission && !before.admission {
            self.add(
                "New servers now need an invitation (join token), and quartermaster-evidence for host key \
                 attestation; see docs/admission.md.",
            );
        }
    }
}

/// Lets each command run only if those before it have succeeded.
pub(crate) fn chain_with_and(commands: Vec<String>) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for command in commands {
        // The shell learns no result of a command in the background, so those at the start need no chain.
        let Some(before) = lines.last_mut().filter(|before| !before.ends_with('&')) else {
            lines.push(command);
            continue;
        };

        before.push_str(" &&");
        // Without the braces, `&` would send the whole chain into the background.
        lines.push(if command.ends_with('&') { format!("{{ {command} }}") } else { command });
    }
    lines
}

/// The commands that deliver the files of a broker, and start or restart it.
pub(crate) fn broker_commands(site: &Site, broker: &ServerAddress) -> Vec<String> {
    let folder = site.description.broker_subdirectory(broker);
    let install_dir = site.description.broker_install_dir(&site.dir, broker);
    let configuration = quoted(&format!("{install_dir}/broker.conf"));
    if Path::new(&install_dir) == site.dir.join(&folder) {
        return vec![format!("choria broker run --config {configuration} &")];
    }

    let host = broker.host();
    let ssh = |command: &str| format!("ssh {host} {}", quoted(command));
    let mut commands = vec![
        ssh(&format!("mkdir -p {}", quoted(&install_dir))),
        format!("scp -p {}/*.* {}", quoted(&folder), scp_target(host, &format!("{install_dir}/"))),
    ];
    if configuration != PACKAGED_BROKER_FILE {
        commands.push(ssh(&format!("ln -sf {configuration} {PACKAGED_BROKER_FILE}")));
    }
    commands.push(ssh("systemctl enable choria-broker && systemctl restart choria-broker"));
    commands
}

/// The commands that install the provisioner's files on a machine, and with `restarts` also (re)start it.
fn instance_commands(site: &Site, machine: &str, restarts: bool) -> Vec<String> {
    let install_dir = site.description.provisioner_install_dir(&site.dir);
    let is_local = machine == this_machine();

    let mut commands = Vec::new();
    if !is_local {
        // The state stays here: each instance has its own.
        let install = "d=$(mktemp -d) && tar -xC $d && quartermaster site install $d && rm -r $d";
        commands.push(format!("tar -cC provisioner --exclude=./state . | ssh {machine} '{install}'"));
    } else if Path::new(&install_dir) != site.dir.join("provisioner") {
        commands.push("quartermaster site install".to_owned());
    }

    if restarts {
        let start = if site.description.service {
            "systemctl enable quartermaster && systemctl restart quartermaster".to_owned()
        } else {
            format!("quartermaster run --config {} &", quoted(&format!("{install_dir}/provisioner.yaml")))
        };
        commands.push(if is_local { start } else { format!("ssh {machine} {}", quoted(&start)) });
    }
    commands
}

/// The records with which servers in provisioning mode find the brokers.
pub(crate) fn srv_records(site: &Site) -> Vec<String> {
    let Some(domain) = &site.description.srv_domain else { return Vec::new() };
    let record = |broker: &ServerAddress| {
        format!("_choria-provisioner._tcp.{domain}. IN SRV 0 0 {} {}.", broker.port(), broker.host())
    };
    site.description.brokers.iter().map(record).collect()
}

/// The warning about the unprotected ports between brokers, if they are a cluster.
pub(crate) fn peer_warning(brokers: &[ServerAddress]) -> Option<String> {
    if brokers.len() < 2 {
        return None;
    }

    let ports: BTreeSet<_> =
        brokers.iter().map(|broker| broker.port().saturating_add(PEER_PORT_OFFSET)).collect();
    let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
    Some(format!(
        "The brokers connect to each other on port {ports} without authentication or TLS. Use a firewall to \
         block that port for all other machines."
    ))
}

fn list_of(brokers: &[ServerAddress]) -> String {
    brokers.iter().map(host_and_port).collect::<Vec<_>>().join(", ")
}

fn scp_target(host: &str, path: &str) -> String {
    let is_ipv6 = host.contains(':');
    let target = if is_ipv6 { format!("[{host}]:{path}") } else { format!("{host}:{path}") };
    quoted(&target)
}
