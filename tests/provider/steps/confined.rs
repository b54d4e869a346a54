//! Tests the restrictions of providers' processes, which also apply to the processes they start.

use quartermaster_test_support::files::set_mode;

use super::folder::StepsFolder;
use super::observed::lines;
use crate::provider::support::program;

/// A provider that reports its own limits and privileges in its schema's description and its reply.
const TELLING: &str = r#"
import json, os, sys
limits = {line[:26].strip(): line[26:].split()[0] for line in open("/proc/self/limits").read().splitlines()[1:]}
status = dict(line.split(":\t", 1) for line in open("/proc/self/status").read().splitlines() if ":\t" in line)
told = {"files": limits["Max open files"], "memory": limits["Max address space"], "processes": limits["Max processes"],
        "rights": status["NoNewPrivs"].strip(), "uid": str(os.getuid()), "gid": str(os.getgid()),
        "groups": ",".join(map(str, os.getgroups()))}
SCHEMA = {"name": "telling", "version": "1", "protocol": "1", "config": {}, "actions": {"tell": {"attrs": {}, "outputs": {"type": "any"}}}}
if sys.argv[1:] == ["schema"]:
    print(json.dumps(SCHEMA))
    sys.exit()
for line in sys.stdin:
    frame = json.loads(line)
    result = {"describe": {"schema": SCHEMA}, "execute": {"outputs": told}}.get(frame["method"], {})
    print(json.dumps({"id": frame["id"], "result": result}), flush=True)
    if frame["method"] == "shutdown":
        break
"#;

/// Reports only its user IDs. Written in shell, because another user may not have access to the Python interpreter.
const TELLING_IDS: &str = r#"#!/bin/sh
schema='{"name":"telling","version":"1","protocol":"1","config":{},"actions":{"tell":{"attrs":{},"outputs":{"type":"any"}}}}'
[ "$1" = schema ] && { echo "$schema"; exit 0; }
while read -r line; do
  case "$line" in
  *'"describe"'*) echo "{\"id\":1,\"result\":{\"schema\":$schema}}" ;;
  *'"configure"'*) echo '{"id":2,"result":{}}' ;;
  *'"execute"'*) echo "{\"id\":3,\"result\":{\"outputs\":{\"ids\":\"$(id -u) $(id -g) $(id -G)\"}}}" ;;
  *) echo '{"id":4,"result":{}}'; exit ;;
  esac
done
"#;

fn site(confine: &str) -> StepsFolder {
    let site = StepsFolder::with_steps(&[]);
    let python = site.read("bin/things").lines().next().unwrap().to_owned();
    program(&site.path("bin"), "telling", &format!("{python}\n{TELLING}"));
    let steps = format!(
        "providers:\n  telling: {{source: \"exec:bin/telling\", confine: {{{confine}}}}}\n\
         steps:\n  before:\n    - {{name: it, provider: telling, action: tell}}\n"
    );
    site.write("steps.yaml", &steps);
    site
}

/// The report of a provider with these restrictions.
#[track_caller]
fn told(confine: &str) -> serde_json::Value {
    let site = site(confine);
    site.run(&["steps", "apply", "steps.yaml"]).ended(0);
    lines(&site.record())[2]["outputs"].clone()
}

#[test]
fn confinement_precedes_provider_start() {
    let free = told("");
    assert_eq!(free["rights"], "0", "{free}");
    let told = told("no_new_privileges: true, open_files: 64, memory: 2G, processes: 512");
    assert_eq!((&told["rights"], &told["files"]), (&"1".into(), &"64".into()), "{told}");
    assert_eq!((&told["memory"], &told["processes"]), (&"2147483648".into(), &"512".into()), "{told}");
    assert_eq!(told["uid"], free["uid"]);
}

#[test]
fn configured_user_is_enforced() {
    let confine = "uid: 65534, gid: 65533";
    if rustix::process::getuid().is_root() {
        for (confine, ids) in [(confine, "65534 65533 65533"), ("gid: 65533", "0 65533 65533")] {
            let site = site(confine);
            program(&site.path("bin"), "telling", TELLING_IDS);
            // The other user needs access to the program.
            set_mode(site.dir.path(), 0o755);
            site.run(&["steps", "apply", "steps.yaml"]).ended(0);
            assert_eq!(lines(&site.record())[2]["outputs"]["ids"], ids, "and no other group");
        }
    } else {
        site(confine)
            .run(&["steps", "apply", "steps.yaml"])
            .ended(1)
            .says(&["as the configured user or group"]);
    }
}

#[test]
fn unavailable_limits_are_reported_by_name() {
    for (confine, words) in [
        ("open_files: 1", "between 16 and"),
        ("memory: 1M", "at least 8M"),
        ("memory: lots", "not a valid size"),
        ("uid: -1", "between 0 and"),
    ] {
        let site = site(confine);
        site.run(&["steps", "plan", "steps.yaml"]).ended(1).says(&["confine", words]);
    }
    let misspelt = site("rights: 1");
    misspelt.run(&["steps", "plan", "steps.yaml"]).ended(1).says(&["confine.rights", "unknown key"]);
    // Exceeded limits appear as errors of the provider.
    let site = site("memory: 8M");
    let ran = site.run(&["steps", "plan", "steps.yaml"]);
    assert_eq!(ran.code, Some(1), "{ran:?}");
}
