//! Exit codes and JSON of the commands that need no running instance.

use super::facts::{Facts, Part};
use super::json::note_output;
use super::site::{CommandFolder, FILES};

#[test]
fn exit_codes_and_json_hold() {
    let (site, mut facts) = (CommandFolder::new(), Facts::of(Part::Tools));
    let plain = site.prepare("");
    site.write("wrong.yaml", &format!("{plain}workers: many\n"));
    site.write("lacking.yaml", &plain.replace("helper.sh", "none.sh"));
    site.write("failing.yaml", &plain.replace("helper.sh", "failing.sh"));
    site.write("net/plain/failing.sh", "#!/bin/sh\nexit 1\n");
    let (wrong, lacking) = (FILES.replace("p.yaml", "wrong.yaml"), FILES.replace("p.yaml", "lacking.yaml"));

    for (situation, arguments) in [
        ("check, all is well", &*format!("check {FILES}")),
        ("check, wrong configuration", &format!("check {wrong}")),
        ("check, helper is missing", &format!("check {lacking}")),
        ("check --connect, no broker", &format!("check --connect {FILES}")),
        ("run, wrong configuration", &format!("run {wrong}")),
        ("run, helper is missing", &format!("run {lacking}")),
        ("helper test, helper fails", "helper test --config failing.yaml --identity a.example.net"),
        ("provider check, bad provider", "provider check ./p.py"),
        ("provider schema, no such program", "provider schema ./none"),
    ] {
        site.exit_code(&mut facts, situation, &format!("quartermaster {arguments}"));
    }

    site.start_broker("-c net/nats-server.conf");
    for (command, arguments) in [
        ("check", &*wrong),
        ("check", &format!("--connect {FILES}")),
        ("helper test", "--config p.yaml --identity a.example.net"),
        ("provider check", "./p.py"),
        ("provider schema", "./p.py"),
    ] {
        note_output(&mut facts, command, &site.json(&format!("quartermaster {command} {arguments}")));
    }
    facts.compare();
}
