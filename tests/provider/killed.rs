//! Tests that no provider is left when its host is killed, because a provider ends when its input is closed.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use quartermaster_test_support::require;
use quartermaster_test_support::wait::eventually_blocking;
use tempfile::TempDir;

use super::support::program;

pub fn alive(pid: &str) -> bool {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|rest| !rest.is_empty() && !rest.trim_start().starts_with(['Z', 'X']))
}

/// Starts `provider check`, which waits for 10 minutes.
fn check(provider: &Path) -> Child {
    Command::new(env!("CARGO_BIN_EXE_quartermaster"))
        .args(["provider", "check", provider.to_str().unwrap(), "--timeout", "600"])
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

#[test]
fn a_provider_in_the_tutorials_style_ends_with_its_host_killed() {
    require::programs(&["sh"]);
    let folder = TempDir::new().unwrap();
    // It describes itself and then takes a long time to configure.
    let slow = r#"#!/bin/sh
schema='{"name":"slow","version":"1","protocol":"1","actions":{"do":{}}}'
[ "$1" = schema ] && { echo "$schema"; exit 0; }
read -r line
echo "{\"id\":1,\"result\":{\"schema\":$schema}}"
read -r line && echo $$ >> "${0%/*}/pids" && while read -r line; do :; done
"#;
    let slow = program(folder.path(), "slow", slow);
    let pids = folder.path().join("pids");
    let read = |pids: &Path| fs::read_to_string(pids).unwrap_or_default();
    let mut host = check(&slow);
    eventually_blocking("the provider is being configured", || read(&pids).lines().count() == 1);
    let pid = read(&pids);
    assert!(alive(&pid));
    // After SIGKILL the host can't clean up.
    host.kill().unwrap();
    host.wait().unwrap();
    eventually_blocking("the provider has ended", || !alive(&pid));
}

#[test]
fn what_a_provider_of_the_python_kit_started_ends_with_a_host_that_was_killed() {
    require::programs(&["python3"]);
    let folder = TempDir::new().unwrap();
    let slow = format!(
        "#!/usr/bin/env python3\nimport os, subprocess, sys\nsys.path.insert(0, {kit:?})\nimport provider_kit\n\
         here = os.path.dirname(os.path.abspath(__file__))\n\
         def configure(config):\n    child = subprocess.Popen(['sleep', '600'], stdin=subprocess.DEVNULL)\n    \
         open(here + '/pids', 'a').write('%d\\n%d\\n' % (os.getpid(), child.pid))\n    os.kill(os.getppid(), 9)\n\
         provider_kit.run({{'name': 'slow', 'version': '1', 'protocol': '1', 'actions': {{'do': {{}}}}}}, {{}}, configure)\n",
        kit = super::support::sample("python").display().to_string()
    );
    let slow = program(folder.path(), "slow", &slow);
    // It kills its host as soon as it is configured.
    let mut host = check(&slow);
    host.wait().unwrap();
    let pids = fs::read_to_string(folder.path().join("pids")).unwrap();
    assert_eq!(pids.lines().count(), 2);
    eventually_blocking("both have ended", || pids.lines().all(|pid| !alive(pid)));
}

/// A provider with its name, its configuration, and an action with its attributes.
type Kit = (&'static str, String, &'static str, &'static str);

/// The available samples of the three languages. They write their PID to a file before they start.
fn kits(folder: &Path) -> Vec<Kit> {
    let mut kits = Vec::new();
    let noting = |name: &str, command: &str| {
        let text = format!(
            "#!/bin/sh\n[ \"$1\" = schema ] || echo $$ >>\"${{0%/*}}/{name}.pid\"\nexec {command} \"$@\"\n"
        );
        program(folder, name, &text);
    };
    require::programs(&["python3", "go"]);
    noting("python", &format!("python3 '{}'", super::support::sample("python/dns.py").display()));
    let config = format!("{{file: {:?}}}", folder.join("records.json").display().to_string());
    kits.push(("python", config, "record_create", "{zone: example.test, name: www}"));
    let binary = super::support::go_program("examples/providers/go", folder);
    noting("go", &format!("'{}'", binary.display()));
    kits.push(("go", "{}".to_owned(), "reserve", "{role: web}"));
    let counter = super::support::rust_sample();
    noting("rust", &format!("'{}'", counter.display()));
    kits.push(("rust", "{}".to_owned(), "add", "{name: a, by: 2}"));
    kits
}

#[test]
fn providers_of_all_three_kits_end_with_a_host_that_was_killed() {
    let folder = TempDir::new().unwrap();
    let kits = kits(folder.path());
    // A provider that never replies to `configure`, so the host keeps waiting.
    let slow = "#!/bin/sh\nschema='{\"name\":\"slow\",\"version\":\"1\",\"protocol\":\"1\",\"actions\":{\"do\":{}}}'\n[ \"$1\" = schema ] && { echo \"$schema\"; exit 0; }\n\
        read -r line\necho \"{\\\"id\\\":1,\\\"result\\\":{\\\"schema\\\":$schema}}\"\nread -r line\necho $$ >\"${0%/*}/slow.pid\"\nwhile read -r line; do :; done\n";
    program(folder.path(), "slow", slow);
    let slow: Kit = ("slow", "{}".to_owned(), "do", "{}");
    let all = || kits.iter().chain([&slow]);
    let limits = "timeouts: {describe: 1m, schema: 1m, configure: 10m}";
    let provider = |(name, config, ..): &Kit| {
        format!("  {name}: {{source: \"exec:{name}\", {limits}, config: {config}}}\n")
    };
    let step = |(name, _, action, attrs): &Kit| {
        format!("    - {{name: {name}, provider: {name}, action: {action}, attrs: {attrs}}}\n")
    };
    let (providers, steps): (String, String) = (all().map(provider).collect(), all().map(step).collect());
    let steps = format!("providers:\n{providers}steps:\n  before:\n{steps}");
    fs::write(folder.path().join("steps.yaml"), steps).unwrap();
    let mut host = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
        .args(["steps", "apply", "steps.yaml"])
        .current_dir(folder.path())
        .env("HOME", folder.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let pid = |name: &str| fs::read_to_string(folder.path().join(format!("{name}.pid"))).unwrap_or_default();
    eventually_blocking("all of them run", || {
        all().all(|(name, ..)| pid(name).ends_with('\n') && alive(&pid(name)))
    });
    host.kill().unwrap();
    host.wait().unwrap();
    eventually_blocking("all of them have ended", || all().all(|(name, ..)| !alive(&pid(name))));
}
