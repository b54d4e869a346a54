//! Tests the recipes of docs/mesh/modules.md as they are printed, with Debian's programs under the packaged unit.
//! With them, `services.sh` tries health, turns and whole changes on a real nginx, and `postgresql.sh` a database.
//! `recovery.sh` checks that sshd and the engine survive a bad change, with systemd's default start limits.

use quartermaster_test_support::require;

use super::machine::Machine;
use crate::support::free_port;

const MANUAL: &str = include_str!("../../../docs/mesh/modules.md");

/// The first block in this language after a heading.
fn printed(heading: &str, language: &str) -> &'static str {
    let (_, section) = MANUAL.split_once(&format!("# {heading}")).unwrap();
    let (_, block) = section.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("```").unwrap().0
}

/// Runs these shell functions on a machine with the package and the commands of the manual.
fn run_steps(steps: &[&str]) {
    require::programs(&["/usr/bin/ssh-keygen", "/usr/bin/curl", "/usr/bin/pgrep"]);
    let machine = Machine::boot();
    machine.install();
    let nats = machine.bring(require::nats_server());
    let packages = machine.bring(require::fetched("debian-servers"));
    let [broker, ssh, http] = [(); 3].map(|()| free_port());

    machine.put("/etc/default/quartermaster-node", printed("Validate", ""));
    machine.must("mkdir -p /etc/quartermaster/commands");
    for name in ["sudo", "systemd", "sshd", "nginx"] {
        machine.put(&format!("/etc/quartermaster/commands/check-{name}"), printed(name, "sh"));
        machine.put(&format!("/tmp/{name}.json"), printed(name, "json"));
    }
    for (name, default, port) in [("sshd", "22", ssh), ("nginx", "80", http)] {
        let check = printed(&format!("A check for {name}"), "sh").replacen(default, &port.to_string(), 1);
        machine.put(&format!("/etc/quartermaster/commands/{name}-works"), &check);
    }

    let settings = format!("nats='{nats}' packages='{packages}' broker={broker} ssh={ssh} http={http}");
    let functions = concat!(
        include_str!("recipes.sh"),
        include_str!("services.sh"),
        include_str!("postgresql.sh"),
        include_str!("recovery.sh")
    );
    for step in steps {
        let done = machine.run(&format!("{settings}\n{functions}\n{step}"));
        let trace = String::from_utf8_lossy(&done.stderr);
        assert!(
            done.status.success(),
            "{step}: {trace}\n{}",
            machine.must("journalctl --no-pager --lines=50")
        );
    }
}

#[test]
fn recipes_guard_real_programs() {
    run_steps(&["set_up", "try_sudo", "try_systemd", "try_sshd", "try_nginx", "try_rollback"]);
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
