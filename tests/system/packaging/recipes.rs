//! Tests the recipes of docs/mesh/modules.md as they are printed, with Debian's programs under the packaged unit.

use quartermaster_testkit::require;

use super::machine::Machine;
use crate::support::free_port;

const MANUAL: &str = include_str!("../../../docs/mesh/modules.md");

/// The first block in this language after a heading.
fn printed(heading: &str, language: &str) -> &'static str {
    let (_, section) = MANUAL.split_once(&format!("# {heading}")).unwrap();
    let (_, block) = section.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("```").unwrap().0
}

#[test]
fn recipes_guard_real_programs() {
    require::programs(&["/usr/bin/ssh-keygen", "/usr/bin/curl"]);
    let machine = Machine::boot();
    machine.install();
    let nats = machine.bring(require::nats_server());
    let packages = machine.bring(require::fetched("debian-servers"));

    machine.put("/etc/default/quartermaster-node", printed("Validate", ""));
    machine.must("mkdir -p /etc/quartermaster/commands");
    for name in ["sudo", "systemd", "sshd", "nginx"] {
        machine.put(&format!("/etc/quartermaster/commands/check-{name}"), printed(name, "sh"));
        machine.put(&format!("/tmp/{name}.json"), printed(name, "json"));
    }

    let [broker, ssh, http] = [(); 3].map(|()| free_port());
    let settings = format!("nats='{nats}' packages='{packages}' broker={broker} ssh={ssh} http={http}");
    for step in ["set_up", "try_sudo", "try_systemd", "try_sshd", "try_nginx", "try_rollback"] {
        let done = machine.run(&format!("{settings}\n{}\n{step}", include_str!("recipes.sh")));
        let trace = String::from_utf8_lossy(&done.stderr);
        assert!(
            done.status.success(),
            "{step}: {trace}\n{}",
            machine.must("journalctl --no-pager --lines=50")
        );
    }
}
