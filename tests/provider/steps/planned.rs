//! Tests the output of `plan`, and that it changes nothing.

use super::folder::StepsFolder;
use super::setup::{make, step};

const SERVER: &str = r#"{"identity":"web1.example.net","inventory":"{\"version\":\"0.29.4\",\"facts\":{\"os\":\"linux\",\"size\":12345678901234567.50}}"}"#;

#[test]
fn plan_shows_steps_without_running() {
    let first = step("first", "make", r#"name: a, size: "${server.facts.size}", file: data/x"#, "");
    let second = step("second", "make", r#"name: "b-${steps.first.id}", size: "${steps.first.size}""#, "");
    let site = StepsFolder::with_steps(&[first, second]);
    site.write("server.json", SERVER);
    let plan = site.run(&["steps", "plan", "steps.yaml", "--server", "server.json"]).ended(0);
    plan.says(&[
        "1. first: things make\n",
        "size = 12345678901234567.50",
        "2. second: things make\n",
        "name = \"b-${steps.first.id}\"",
        "can be undone by the provider",
    ]);
    assert_eq!((site.asked("schema"), site.asked("start"), site.asked("configure")), (1, 0, 0));
    assert_eq!(site.records(), Vec::<std::path::PathBuf>::new());
    let json = site.run(&["steps", "plan", "steps.yaml", "--json"]).ended(0);
    let json: serde_json::Value = serde_json::from_str(&json.out).unwrap();
    assert_eq!(json["steps"][0]["attrs"]["size"]["expression"], "${server.facts.size}");
    assert_eq!(json["steps"][0]["attrs"]["name"]["value"], "a");
    assert_eq!(json["steps"][1]["attrs"]["wait"]["value"], 10, "a default of the provider");
}

#[test]
fn provisioner_configuration_is_accepted() {
    let site = StepsFolder::with_steps(&[make("a", "")]);
    let steps = site.read("steps.yaml");
    site.write(
        "steps.yaml",
        &format!(
            "helper: /not/there\ninterval: soon\nstate_dir: /not/there\nfeatures: {{pki: true}}\n{steps}"
        ),
    );
    site.run(&["steps", "plan", "steps.yaml"]).ended(0).says(&["1. a: things make"]);
    site.write("steps.yaml", &steps.replace("steps:", "stepz:"));
    site.run(&["steps", "plan", "steps.yaml"]).ended(1).says(&["error: `stepz`: unknown key", "`steps`?"]);
    site.write("steps.yaml", "providers: {}\n");
    site.run(&["steps", "plan", "steps.yaml"]).ended(1).says(&["there are no steps"]);
    site.run(&["steps", "plan", "missing.yaml"]).ended(1).says(&["missing.yaml", "it cannot be read"]);
}

#[test]
fn pinned_schema_is_cached() {
    let site = StepsFolder::with_steps(&[make("a", "")]);
    let digest = {
        use sha2::Digest as _;
        hex::encode(sha2::Sha256::digest(std::fs::read(site.path("bin/things")).unwrap()))
    };
    let pinned = format!("\"exec:./bin/things\", sha256: \"{digest}\"");
    site.write("steps.yaml", &site.read("steps.yaml").replace("\"exec:./bin/things\"", &pinned));
    for _ in 0..3 {
        site.run(&["steps", "plan", "steps.yaml"]).ended(0);
    }
    assert_eq!(site.asked("schema"), 1);
    // Another program with the same name is rejected without running it.
    std::fs::write(site.path("bin/things"), "#!/bin/sh\necho '{}'\n").unwrap();
    site.run(&["steps", "plan", "steps.yaml"]).ended(1).says(&["has the SHA-256 digest"]);
}

#[test]
fn describe_replaces_schema_subcommand() {
    let site = StepsFolder::with_steps(&[make("a", "")]);
    site.says("no_schema", "true");
    site.run(&["steps", "plan", "steps.yaml"]).ended(1).says(&["no such subcommand"]);
    let described = "\"exec:./bin/things\", compat: {schema_probe: describe}";
    site.write("steps.yaml", &site.read("steps.yaml").replace("\"exec:./bin/things\"", described));
    site.run(&["steps", "plan", "steps.yaml"]).ended(0).says(&["1. a: things make"]);
    assert_eq!((site.asked("start"), site.asked("configure")), (1, 0));
}

#[test]
fn errors_name_their_line() {
    let steps = [
        step("a", "make", "nam: x, kind: c, size: many", ""),
        step("b", "make", r#"name: "${steps.a.idd}", size: [1], tags: "${steps.c.id}""#, ""),
        step("c", "mak", "", ""),
        step("d", "make", r#"name: "${var.none}""#, ", when: \"${server.facts.os}\""),
    ];
    let site = StepsFolder::with_steps(&steps);
    let plan = site.run(&["steps", "plan", "steps.yaml"]).ended(1);
    plan.says(&[
        "steps.yaml:5:7: error: `steps.before[0]`: action \"make\" requires the attribute `name`, string",
        "steps.yaml:5:",
        "`steps.before[0].attrs.nam`: action \"make\" has no such attribute",
        "`steps.before[0].attrs.kind`: the value is not one of the allowed values: \"a\", \"b\"",
        "`steps.before[0].attrs.size`: expected a number, found a string that is not a number",
        "steps.yaml:6:",
        "`steps.before[1].attrs.name`: `steps.a.idd`: there is no `idd`; known: id, size",
        "`steps.before[1].attrs.size`: expected number, found list",
        "`steps.before[1].attrs.tags`: `steps.c.id`: no earlier step has this name; known: a",
        "`steps.before[2].action`: provider \"things\" has no action \"mak\"; known: make, silent, unmake",
        "`steps.before[3].attrs.name`: there is no `var`; known: server, machine, helper, row, steps",
    ]);
    assert_eq!(site.asked("start"), 0);
}

#[test]
fn sample_server_decides_conditions() {
    let linux = step(
        "linux",
        "make",
        r#"name: "${server.identity}", note: "${server.version}""#,
        r#", when: "${server.facts.os == \"linux\"}""#,
    );
    let other = step(
        "other",
        "make",
        r#"name: "${server.facts.domain}""#,
        r#", when: "${server.facts.os != \"linux\"}""#,
    );
    let last = step("last", "make", r#"name: "${steps.other.id == null ? helper.msg : steps.other.id}""#, "");
    let site = StepsFolder::with_steps(&[linux, other, last]);
    site.write("server.json", SERVER);
    site.run(&["steps", "plan", "steps.yaml"])
        .ended(0)
        .says(&["1. linux: things make, if \"${server.facts.os"]);
    let server = ["--server", "server.json"];
    site.run(&[&["steps", "plan", "steps.yaml"], &server[..]].concat()).ended(0).says(&[
        "1. linux: things make\n",
        "name = \"web1.example.net\"",
        "note = \"0.29.4\"",
        "2. other: things make, skipped",
    ]);
    site.run(&["steps", "apply", "steps.yaml"])
        .ended(1)
        .says(&["the steps refer to `server.identity`, but no value was provided: add --server FILE"]);
    let apply = [&["steps", "apply", "steps.yaml"], &server[..]].concat();
    site.run(&apply)
        .ended(1)
        .says(&["the steps refer to `helper.msg`, but no value was provided: add --helper FILE"]);
    site.write("reply.json", r#"{"msg":"m"}"#);
    site.run(&[&apply[..], &["--helper", "reply.json"]].concat()).ended(0).says(&["skipped other"]);
    assert_eq!(site.things(), ["id-m", "id-web1.example.net"]);
    // What is missing for this server is reported before the first step.
    site.write("server.json", r#"{"identity":"web2","facts":{"os":"bsd"}}"#);
    site.run(&[&["steps", "plan", "steps.yaml"], &server[..]].concat())
        .ended(1)
        .says(&["`steps.before[1].attrs.name`: `server.facts.domain`: this value does not exist"]);
    site.write("server.json", "[1]");
    site.run(&apply).ended(1).says(&["server.json must contain a JSON object: found a list"]);
}
