//! Tests the script `quartermaster-rescue`: on a model of a machine, and under systemd with real Choria.

mod systemd;

use std::process::Command;

use quartermaster_test_support::{repository, require};

use crate::support::free_port;

/// A class of `test_script.py`.
fn model(class: &str) -> Command {
    require::programs(&["bash", "flock", "openssl"]);
    let mut command = Command::new(require::python());
    command.arg("-B").arg(repository().join("tests/system/rescue/test_script.py")).arg(class);
    command
}

fn passes(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn decisions() {
    passes(&mut model("Decisions"));
}

#[test]
fn sequences() {
    passes(&mut model("Sequences"));
}

#[test]
#[ignore = "long: runs the script once for each of its commands"]
fn interruptions() {
    passes(&mut model("Interruptions"));
}

#[test]
#[ignore = "long: runs the script once for each of its commands"]
fn failing_commands() {
    passes(&mut model("FailingCommands"));
}

#[test]
fn srv_records() {
    let libraries = [
        "libdbus-1-3",
        "libjansson4",
        "libmnl0",
        "libnetfilter-conntrack3",
        "libnfnetlink0",
        "libnftables1",
        "libnftnl11",
        "libxtables12",
    ];
    let dnsmasq = require::debian_tool("dnsmasq-base", "dnsmasq", &libraries);
    passes(model("SrvRecords").env("DNSMASQ", dnsmasq).env("DNS_PORT", free_port().to_string()));
}
