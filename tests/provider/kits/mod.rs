//! The three kits protect the protocol from careless actions, and the guide is enough to write a provider.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use quartermaster_test_support::{repository, require};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::provider::support::{go_program, program, sample, text};
use crate::provider::verbs::check_good;

const SCHEMA: &str = r#"{"name":"careless","version":"1","protocol":"1","actions":{"noisy":{},"unsendable":{"attrs":{"kind":{"type":"string"}}},
"echo":{"attrs":{"records":{"type":"list(object({rr = object({type=string, value=string}), any: optional(any)\npair = tuple([map(string), any])}))"},"whole":{"type":"any"}}}}}"#;

/// Runs `steps apply` in `folder`. Returns the exit code and the output.
fn apply(folder: &Path, provider: &Value, steps: &Value) -> (Option<i32>, String) {
    fs::write(folder.join("schema.json"), SCHEMA).unwrap();
    fs::write(
        folder.join("s.yaml"),
        json!({"providers": {"p": provider}, "steps": {"before": steps}}).to_string(),
    )
    .unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
    command
        .args(["steps", "apply", "s.yaml", "--trace-wire", "wire"])
        .current_dir(folder)
        .env("XDG_STATE_HOME", folder.join("state"));
    let output = command.output().unwrap();
    (output.status.code(), text(&output.stdout) + &text(&output.stderr))
}

fn protects_the_protocol(folder: &Path, provider: &Value) {
    let lookalike = json!({"type": "string", "value": "192.0.2.1"});
    let attrs = json!({"records": [{"any": lookalike, "pair": [lookalike, [1]], "rr": lookalike}], "whole": lookalike});
    let step = |name: &str, action: &str, attrs: &Value| json!({"name": name, "provider": "p", "action": action, "attrs": attrs, "on_failure": "ignore"});
    let mut steps = vec![step("noisy", "noisy", &json!({}))];
    steps.extend(
        ["nan", "other", "large", "many", "deep"]
            .map(|kind| step(kind, "unsendable", &json!({"kind": kind}))),
    );
    steps.push(step("echo", "echo", &attrs));
    let (code, said) = apply(folder, provider, &steps.into());
    assert_eq!(code, Some(0), "{said}");
    for words in ["ok noisy", "printed", "[p] child", "0 -> /dev/null", "ok echo", &format!("got {attrs}")] {
        assert!(said.contains(words), "{words}: {said}");
    }
    assert_eq!(
        said.lines().filter(|line| line.starts_with("failed ") && line.contains("internal_error")).count(),
        5,
        "{said}"
    );
    assert!(!said.contains("unknown") && !said.contains("crashed"), "{said}");
    assert_eq!(
        fs::read_to_string(folder.join("wire")).unwrap().matches("x_undo").count(),
        5,
        "the undo is kept"
    );
    let inherited: BTreeSet<_> =
        fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fs::read_link(fd.ok()?.path()).ok()).collect();
    let open = said.lines().filter_map(|line| Some(line.split_once("-> ")?.1));
    let pipes: BTreeSet<_> =
        open.filter(|file| file.starts_with("pipe:") && !inherited.contains(Path::new(file))).collect();
    assert_eq!(pipes.len(), 1, "a child has only the pipe of the log: {said}");
}

#[test]
fn python_kit_protects_the_protocol() {
    require::programs(&["python3"]);
    let folder = TempDir::new().unwrap();
    fs::copy(sample("python/provider_kit.py"), folder.path().join("provider_kit.py")).unwrap();
    program(folder.path(), "p", include_str!("provider.py"));
    protects_the_protocol(folder.path(), &json!({"source": "exec:./p"}));
}

#[test]
fn go_kit_protects_the_protocol() {
    require::programs(&["go"]);
    let folder = TempDir::new().unwrap();
    for name in ["kit.go", "go.mod"] {
        fs::copy(sample("go").join(name), folder.path().join(name)).unwrap();
    }
    fs::write(folder.path().join("main.go"), include_str!("main.go")).unwrap();
    go_program(folder.path().to_str().unwrap(), folder.path());
    protects_the_protocol(folder.path(), &json!({"source": "exec:./program"}));
}

/// The first block of the guide in this language.
fn from_guide(language: &str) -> String {
    let pages = ["docs/providers/protocol.md", "docs/providers/writing.md"];
    let guide = pages.map(|page| fs::read_to_string(repository().join(page)).unwrap()).concat();
    guide.split_once(&format!("```{language}\n")).unwrap().1.split_once("```").unwrap().0.to_owned()
}

#[test]
fn rust_kit_builds_outside_and_protects_the_protocol_slow() {
    let folder = TempDir::new().unwrap();
    let package = folder.path().join("hello");
    fs::create_dir_all(package.join("src/bin")).unwrap();
    std::os::unix::fs::symlink(repository(), folder.path().join("quartermaster")).unwrap();
    fs::write(package.join("Cargo.toml"), from_guide("toml")).unwrap();
    fs::write(package.join("src/main.rs"), from_guide("rust")).unwrap();
    fs::write(package.join("src/bin/careless.rs"), include_str!("provider.rs")).unwrap();
    // The versions that are already downloaded.
    fs::copy(repository().join("Cargo.lock"), package.join("Cargo.lock")).unwrap();
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("provider-outside");
    let mut cargo = Command::new(env!("CARGO"));
    cargo
        .args(["build", "--offline"])
        .current_dir(&package)
        .env("CARGO_TARGET_DIR", &target)
        .env("CARGO_PROFILE_DEV_DEBUG", "false");
    let built = cargo.output().unwrap();
    assert!(built.status.success(), "{}", text(&built.stderr));
    check_good(&target.join("debug/hello"), &["--try", r#"greet={"who":"web1"}"#], 5);
    let source = format!("exec:{}/debug/careless", target.display());
    protects_the_protocol(folder.path(), &json!({"source": source}));
    protects_the_protocol(
        folder.path(),
        &json!({"source": source, "wrapper": ["/usr/bin/env", "OWN_STREAMS=1"]}),
    );
}

/// A provider that gives the guide's answers gets the guide's requests.
#[test]
fn guide_shows_the_real_requests() {
    let (folder, exchange) = (TempDir::new().unwrap(), from_guide("text"));
    let lines = |mark| exchange.lines().filter_map(move |line| line.strip_prefix(mark));
    let schema =
        serde_json::from_str::<Value>(lines("< ").next().unwrap()).unwrap()["result"]["schema"].to_string();
    let answers: String =
        lines("< ").flat_map(|answer| ["head -n 1 >>requests; echo '", answer, "'\n"]).collect();
    // The banner is covered by `stray_stdout`.
    program(
        folder.path(),
        "p",
        &format!("#!/bin/sh\necho Starting\n[ \"$1\" = schema ] && exec echo '{schema}'\n{answers}"),
    );
    let provider =
        json!({"source": "exec:./p", "config": {"dir": "/srv/notes"}, "compat": {"stray_stdout": "log"}});
    let (code, said) = apply(
        folder.path(),
        &provider,
        &json!([{"name": "s", "provider": "p", "action": "add", "attrs": {"name": "web1"}}]),
    );
    assert_eq!(code, Some(0), "{said}");
    let requests = fs::read_to_string(folder.path().join("requests")).unwrap();
    assert_eq!(requests.lines().collect::<Vec<_>>(), lines("> ").collect::<Vec<_>>());
}
