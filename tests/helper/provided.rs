//! Tests long-running helpers (providers): `helper test`, `check`, the samples, and an older helper with `provider wrap`.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use quartermaster_test_support::files::write_program;
use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::folder::HelperFolder;
use super::support::{IDENTITY, recorded, repository};

const SCHEMA: &str = r#"{"name":"site","version":"1","protocol":"1","actions":{"provision":{"attrs":{"identity":{"type":"string"},"inventory":{"type":"string"}},"outputs":{"type":"any"}}}}"#;

fn built(example: &str) -> PathBuf {
    let binary = PathBuf::from(env!("CARGO_BIN_EXE_quartermaster"));
    binary.parent().unwrap().join("examples").join(example)
}

#[test]
fn the_python_sample_decides() {
    require::programs(&["python3"]);
    let sample = repository().join("examples/providers/python/provision.py");
    let (report, code) = HelperFolder::sample(&sample).json(&["--identity", IDENTITY]);
    assert_eq!((report["decision"].as_str(), code), (Some("configure"), Some(0)), "{report:#}");
    assert_eq!(report["ended"], "answered");
    assert_eq!(report["stderr"], json!(["[helper] web1.example.net becomes web"]));
    let warnings = report["warnings"].as_array().unwrap();
    assert!(
        warnings.len() == 1 && warnings[0].to_string().contains("unless Choria was built without TLS"),
        "{report:#}"
    );
    assert_eq!(
        report["stdout"]["configuration"]["plugin.choria.middleware_hosts"],
        "nats://broker.example.net:4222"
    );
    let (report, _) = HelperFolder::sample(&sample).json(&["--identity", "web1.elsewhere.net"]);
    assert_eq!(report["decision"], "defer", "{report:#}");
}

#[test]
fn the_rust_sample_decides() {
    // Built together with all tests of the package, but not with a single one.
    let sample = built("provision-provider");
    assert!(sample.exists(), "the examples are not built: cargo build --examples");
    let (report, code) = HelperFolder::sample(&sample).json(&["--identity", IDENTITY]);
    assert_eq!((report["decision"].as_str(), code), (Some("configure"), Some(0)), "{report:#}");
}

#[test]
fn wrap_runs_unchanged_helper() {
    let wrap = format!(
        "\"'{}' provider wrap -- FOLDER/old --site 'north sea'\"",
        env!("CARGO_BIN_EXE_quartermaster")
    );
    let site = HelperFolder::provider(&wrap, "");
    let old = site.program(
        "old",
        "cat > \"$0.got\"; echo \"site $2 in $HELPER_SITE\" >&2; echo '{\"configuration\":{\"plugin.choria.server.provision\":\"false\"}}'",
    );
    let file = repository().join("crates/proto/tests/vectors/v2.helper-input.json");
    let (report, code) = site.json(&["--real", "--server", file.to_str().unwrap()]);
    assert_eq!((report["decision"].as_str(), code), (Some("configure"), Some(0)), "{report:#}");
    assert_eq!(report["stderr"], json!(["[helper] site north sea in london"]));
    let got: Value = serde_json::from_slice(&fs::read(old.with_extension("got")).unwrap()).unwrap();
    assert_eq!(got, serde_json::from_slice::<Value>(&recorded("v2")).unwrap());

    site.program("old", "echo no such role >&2; exit 3");
    let (report, code) = site.json(&["--identity", IDENTITY]);
    assert_eq!((report["ended"].as_str(), code), (Some("not_answered"), Some(1)));
    let error = report["errors"][0].as_str().unwrap();
    assert!(error.contains("exited with status 3; last line on standard error: no such role"), "{error}");
}

#[test]
fn cancelled_wrap_kills_its_processes() {
    let site = HelperFolder::provider("unused", "");
    let old = site.program("old", "cat >/dev/null; echo $$ > \"$0.pid\"; sleep 600 & wait");
    let mut wrap = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
        .args(["provider", "wrap", "--"])
        .arg(&old)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = wrap.stdin.take().unwrap();
    let frames = [
        r#"{"id":1,"method":"configure","params":{"config":{}}}"#,
        r#"{"id":2,"method":"execute","params":{"action":"provision","attrs":{"identity":"web1"}}}"#,
    ];
    writeln!(input, "{}", frames.join("\n")).unwrap();
    let pid = loop {
        match fs::read_to_string(old.with_extension("pid")).unwrap_or_default().trim() {
            "" => std::thread::sleep(std::time::Duration::from_millis(10)),
            pid => break pid.to_owned(),
        }
    };
    writeln!(input, r#"{{"method":"x/cancel","params":{{"id":2,"reason":"timeout","grace_ms":1000}}}}"#)
        .unwrap();
    writeln!(input, r#"{{"id":3,"method":"shutdown","params":{{}}}}"#).unwrap();
    let output = wrap.wait_with_output().unwrap();
    let answers = String::from_utf8(output.stdout).unwrap();
    let answers: Vec<Value> = answers.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(answers[1]["error"]["code"], "cancelled", "{answers:?}");
    assert_eq!(answers[2], json!({"id": 3, "result": {}}));
    assert_eq!(output.status.code(), Some(0));
    // It may be a zombie for a moment until its new parent reaps it.
    let is_gone = || {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.rsplit(')')
            .next()
            .is_none_or(|rest| rest.is_empty() || rest.trim_start().starts_with(['Z', 'X']))
    };
    let end = std::time::Instant::now() + std::time::Duration::from_mins(1);
    while !is_gone() {
        assert!(std::time::Instant::now() < end, "what the helper was is still there");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
}

#[test]
fn check_explains_unsuitable_providers() {
    assert_eq!(HelperFolder::declaring(SCHEMA, "").check(), Vec::<String>::new());
    let cases = [
        (
            SCHEMA.replace("\"provision\"", "\"decide\""),
            "does not declare the action `provision`; declared actions: decide",
        ),
        (
            SCHEMA.replace(
                "\"identity\":{\"type\":\"string\"}",
                "\"role\":{\"type\":\"string\",\"required\":true}",
            ),
            "requires the attribute `role`",
        ),
        (
            SCHEMA.replace(
                "\"inventory\":{\"type\":\"string\"}",
                "\"jwt\":{\"type\":\"any\",\"required\":true}",
            ),
            "requires the attribute `jwt`, which is not available",
        ),
        (
            SCHEMA.replace("\"inventory\":{\"type\":\"string\"}", "\"inventory\":{\"type\":\"map(string)\"}"),
            "attribute `inventory` has the wrong type map(string)",
        ),
        (SCHEMA.replace("\"protocol\":\"1\"", "\"protocol\":\"2\""), "protocol"),
    ];
    for (schema, words) in cases {
        let faults = HelperFolder::declaring(&schema, "").check();
        assert!(faults.len() == 1 && faults[0].starts_with("helper "), "{words}: {faults:?}");
        assert!(faults[0].contains(words), "{words}: {faults:?}");
    }
    let exec = HelperFolder::provider("FOLDER/old", "");
    exec.program("old", "cat >/dev/null; echo '{}'");
    let faults = exec.check();
    assert!(faults[0].contains("schema"), "{faults:?}");
}

#[test]
fn provider_failures_are_explained() {
    require::programs(&["python3"]);
    let cases = [
        (
            "answer({'outputs': {'configuration': {'a': 1}}})",
            "`configuration[\"a\"]` should be a string but is number 1",
        ),
        ("error('conflict', 'no rack')", "conflict: no rack"),
        ("sys.exit('gave up')", "exited with status 1"),
        ("print('hello', flush=True)", "bad_frame"),
    ];
    for (line, words) in cases {
        let site = HelperFolder::provider("FOLDER/provider", "");
        let program = format!(
            "#!/usr/bin/env python3\nimport json, sys\ndef send(frame): print(json.dumps(frame), flush=True)\n\
             for line in sys.stdin:\n    frame = json.loads(line)\n    id, method = frame['id'], frame['method']\n    \
             answer = lambda result: send({{'id': id, 'result': result}})\n    \
             error = lambda code, message: send({{'id': id, 'error': {{'code': code, 'message': message}}}})\n    \
             if method == 'describe': answer({{'schema': json.loads('''{SCHEMA}''')}})\n    \
             elif method == 'execute': {line}\n    else: answer({{}})\n    if method == 'shutdown': break\n"
        );
        let path = site.path("provider");
        write_program(&path, program);
        let (report, code) = site.json(&["--real", "--identity", IDENTITY]);
        let error = report["errors"][0].as_str().unwrap_or_default();
        assert!(error.contains(words), "{words}: {report:#}");
        assert_eq!(code, Some(1), "{report:#}");
    }
}

#[test]
fn huge_line_fails_in_bounded_memory() {
    let site = HelperFolder::provider("FOLDER/provider", "helper_timeout: 5m");
    // The line waits until the memory is being watched.
    let go = site.path("go").display().to_string();
    site.program(
        "provider",
        &format!(
            "schema='{SCHEMA}'\n[ \"$1\" = schema ] && {{ echo \"$schema\"; exit 0; }}\n\
             read -r line; echo \"{{\\\"id\\\":1,\\\"result\\\":{{\\\"schema\\\":$schema}}}}\"\n\
             read -r line; echo '{{\"id\":2,\"result\":{{}}}}'\n\
             read -r line; until [ -e '{go}' ]; do sleep 0.05; done\n\
             head -c 104857600 /dev/zero | tr '\\0' x; echo; read -r line"
        ),
    );
    let mut host = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
        .args(["helper", "test", "--real", "--json", "--identity", IDENTITY, "--config"])
        .arg(site.path("c.yaml"))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut peak = 0u64;
    while host.try_wait().unwrap().is_none() {
        let status = fs::read_to_string(format!("/proc/{}/status", host.id())).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let now = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
        peak = peak.max(now.unwrap_or(0));
        if peak > 0 {
            fs::write(&go, "").unwrap();
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    let report: Value = serde_json::from_slice(&host.wait_with_output().unwrap().stdout).unwrap();
    let error = report["errors"][0].as_str().unwrap_or_default();
    assert!(error.contains("frame_too_large") && error.contains("16777216 bytes"), "{report:#}");
    assert!(peak > 0 && peak < 100 * 1024, "{peak} KiB at the most");
}
