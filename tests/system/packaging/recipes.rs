//! Tests the recipes of docs/mesh/modules.md as they are printed, with Debian's programs under the packaged unit.
//! `validators.sh` has further cases for the built-in validators.
//! With them, `services.sh` tries health, turns and whole changes on a real nginx, and `postgresql.sh` a database.
//! `recovery.sh` checks that sshd and the engine survive a bad change, with systemd's default start limits.

use quartermaster_test_support::require;

use super::machine::Machine;
use crate::support::free_port;

const MANUAL: &str = include_str!("../../../docs/mesh/modules.md");

/// The first block in this language after a heading.
pub(super) fn printed(page: &'static str, heading: &str, language: &str) -> &'static str {
    let (_, section) = page.split_once(&format!("# {heading}")).unwrap();
    let (_, block) = section.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("```").unwrap().0
}

/// A machine with the package, and with what the shell functions need.
pub(super) struct Server {
    pub machine: Machine,
    pub ssh: u16,
    pub http: u16,
    settings: String,
}

impl Server {
    pub(super) fn boot() -> Self {
        require::programs(&["/usr/bin/ssh-keygen", "/usr/bin/curl", "/usr/bin/pgrep"]);
        let machine = Machine::boot();
        machine.install();
        let nats = machine.bring(require::nats_server());
        let packages = machine.bring(require::fetched("debian-servers"));
        let [broker, ssh, http] = [(); 3].map(|()| free_port());

        let settings = format!("nats='{nats}' packages='{packages}' broker={broker} ssh={ssh} http={http}");
        Self { machine, ssh, http, settings }
    }

    /// Runs a script in /tmp that can call the shell functions, and returns its output.
    pub(super) fn step(&self, step: &str) -> String {
        let functions = concat!(
            include_str!("recipes.sh"),
            include_str!("validators.sh"),
            include_str!("services.sh"),
            include_str!("postgresql.sh"),
            include_str!("recovery.sh")
        );
        let done = self.machine.run(&format!("{}\n{functions}\n{step}", self.settings));

        let [output, trace] = [&done.stdout, &done.stderr].map(|text| String::from_utf8_lossy(text));
        assert!(
            done.status.success(),
            "{step}: {output}\n{trace}\n{}",
            self.machine.must("journalctl --no-pager --lines=50")
        );
        output.into_owned()
    }
}

/// Runs these shell functions on a machine with the commands and the entries of the manual.
fn run_steps(steps: &[&str]) {
    let server = Server::boot();
    let Server { machine, ssh, http, .. } = &server;

    machine.put("/etc/default/quartermaster-node", printed(MANUAL, "Your own commands", ""));
    machine.must("mkdir -p /etc/quartermaster/commands");
    machine.put("/etc/quartermaster/commands/own-nginx", printed(MANUAL, "Your own commands", "sh"));
    let entries = format!("[{}]", printed(MANUAL, "Built-in validators", "json"));
    for entry in serde_json::from_str::<Vec<serde_json::Value>>(&entries).unwrap() {
        machine.put(&format!("/tmp/{}.json", entry["template"].as_str().unwrap()), &entry.to_string());
    }
    for (name, default, port) in [("sshd", "22", ssh), ("nginx", "80", http)] {
        let check =
            printed(MANUAL, &format!("A check for {name}"), "sh").replacen(default, &port.to_string(), 1);
        machine.put(&format!("/etc/quartermaster/commands/{name}-works"), &check);
    }

    machine.must("chmod 755 /etc/quartermaster/commands/*");

    for step in steps {
        server.step(step);
    }
}

#[test]
fn recipes_guard_real_programs() {
    run_steps(&["set_up", "try_sudo", "try_systemd", "try_sshd", "try_nginx", "try_rollback"]);
}

#[test]
fn built_in_validators_need_no_option() {
    run_steps(&[
        "rm /etc/default/quartermaster-node",
        "set_up",
        "sudoers_are_tested_together",
        "units_are_tested_with_their_parts",
        "site_is_tested_with_its_link",
        "own_command_wins",
    ]);
}

#[test]
fn sshd_and_the_engine_recover() {
    run_steps(&["set_up", "rollback_brings_sshd_back", "command_restarts_the_engine_twice"]);
}

#[test]
fn postgresql_is_guarded() {
    require::programs(&["/usr/bin/pg_createcluster"]);
    run_steps(&[
        "set_up",
        "start_postgresql",
        "dead_cluster_is_rolled_back",
        "stopped_cluster_stays_stopped",
        "crashed_cluster_fails",
        "engine_restarts_itself_once",
    ]);
}

#[test]
#[ignore = "long: many rollouts with nginx"]
fn services_are_guarded() {
    run_steps(&[
        "set_up",
        "start_nginx",
        "failed_reload_is_noticed",
        "dead_unit_is_started",
        "stopped_units_stay_stopped",
        "crash_loop_fails",
        "modules_take_turns",
        "change_is_whole_or_absent",
    ]);
}
