//! The example providers of each release. Their folders are unchanged copies of `examples/providers`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use quartermaster_testkit::files::write_program;
use quartermaster_testkit::require;

use super::{StepsFolder, source};

const RELEASES: [&str; 2] = ["929d29f", "313d80b9"];

/// A Rust example, built with today's kit.
fn built(name: &str, release: &str) -> PathBuf {
    let examples = Path::new(env!("CARGO_BIN_EXE_quartermaster")).with_file_name("examples");
    let program = examples.join(format!("{name}-{release}"));
    if !program.is_file() {
        require::skip("the examples are not built: cargo build --examples");
    }
    program
}

/// A site whose provider is this program. Its requests are appended to `requests`.
fn recorded(program: &Path, config: &str, step: &str) -> StepsFolder {
    let site = StepsFolder::empty();
    let (program, requests) = (program.display(), site.path("requests"));
    let requests = requests.display();
    let logged = format!(
        "while read -r line; do printf '%s\\n' \"$line\" >>'{requests}'; printf '%s\\n' \"$line\"; done"
    );
    write_program(
        site.path("provider"),
        format!("#!/bin/sh\n[ $# = 0 ] || exec '{program}' \"$@\"\n{logged} | '{program}'\n"),
    );
    site.steps(&format!("source: 'exec:provider', config: {{{config}}}"), step);
    site
}

fn python_site(release: &str) -> StepsFolder {
    require::programs(&["python3"]);
    let site = StepsFolder::empty();
    for name in ["dns.py", "provision.py", "provider_kit.py"] {
        fs::copy(source(&format!("{release}/python/{name}")), site.path(name)).unwrap();
    }
    site
}

/// `Executed.undo` can't be both a `Vec` and an `Option`, so the examples of 929d29f need this one change.
#[test]
fn adapted_rust_examples_differ_in_one_line() {
    for (name, before, after) in
        [("provider", "vec![undo]", "Some(undo)"), ("provision", "Vec::new()", "None")]
    {
        let read = |folder: &str| fs::read_to_string(source(&format!("929d29f/{folder}/{name}.rs"))).unwrap();
        let (original, adapted) = (read("rust"), read("adapted"));
        let expected = original.replacen(&format!("undo: {before}"), &format!("undo: {after}"), 1);
        let adapted = adapted.lines().filter(|line| !line.starts_with("#![expect(deprecated"));
        assert_eq!(adapted.collect::<Vec<_>>(), expected.lines().collect::<Vec<_>>());
    }
}

#[test]
fn rust_counter_is_applied_and_undone() {
    for release in RELEASES {
        let step = "{name: a, provider: p, action: add, attrs: {name: web, by: 2}}";
        let site = recorded(&built("counter", release), "start: 5", step);
        site.apply(0);
        site.undo_steps();
        let requests = site.read("requests");
        let times = |attrs: &str| requests.matches(attrs).count();
        assert_eq!(
            (times(r#"{"by":2,"name":"web"}"#), times(r#"{"by":-2,"name":"web"}"#)),
            (1, 1),
            "{requests}"
        );
    }
}

#[test]
fn rust_helper_decides() {
    for release in RELEASES {
        let steps = "{name: a, provider: p, action: provision, attrs: {identity: a.example.net, inventory: '{}'}}, \
            {name: b, provider: p, action: provision, attrs: {identity: '${steps.a.configuration.collectives}', inventory: '{}'}}";
        let site = recorded(&built("provision", release), "brokers: b", steps);
        site.apply(0);
        let requests = site.read("requests");
        assert!(requests.contains(r#""identity":"mcollective,plain""#), "{requests}");
    }
}

#[test]
fn python_dns_is_applied_and_undone() {
    for release in RELEASES {
        let site = python_site(release);
        let settings =
            format!("source: 'exec:dns.py', config: {{file: '{}'}}", site.path("records").display());
        site.steps(&settings, "{name: a, provider: p, action: record_create, attrs: {zone: z, name: www}}");
        site.apply(0);
        assert_eq!(site.read("records"), r#"{"www.z": 300}"#);
        site.undo_steps();
        assert_eq!(site.read("records"), "{}");
    }
}

/// The first provider in docs/writing-a-provider.md of both releases.
const HELLO: &str = r#"#!/usr/bin/env python3
import provider_kit

SCHEMA = {"name": "hello", "version": "1.0.0", "protocol": "1", "config": {},
          "actions": {"greet": {"attrs": {"who": {"type": "string", "required": True}},
                                "outputs": {"type": "object({text=string})"}}}}

provider_kit.run(SCHEMA, {"greet": lambda attrs: {"text": "hello " + attrs["who"]}})
"#;

#[test]
fn documented_python_provider_passes_check() {
    for release in RELEASES {
        let site = python_site(release);
        write_program(site.path("hello.py"), HELLO);
        let said = site.exits(
            &["provider", "check", "./hello.py", "--timeout", "60", "--try", r#"greet={"who":"a"}"#],
            0,
        );
        assert!(said.contains("0 odd, 0 bad"), "{said}");
    }
}

#[test]
fn go_example_is_applied_and_undone() {
    require::programs(&["go"]);
    for release in RELEASES {
        let build = StepsFolder::empty();
        let output = Command::new("go")
            .args([
                "build",
                "-gcflags=all=-dwarf=false",
                "-buildvcs=false",
                "-o",
                build.path("program").to_str().unwrap(),
                ".",
            ])
            .current_dir(source(&format!("{release}/go")))
            .env("GOTOOLCHAIN", "local")
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let site = recorded(
            &build.path("program"),
            "",
            "{name: a, provider: p, action: reserve, attrs: {role: web}}",
        );
        site.apply(0);
        site.undo_steps();
        let requests = site.read("requests");
        assert_eq!(requests.matches(r#""action":"release""#).count(), 1, "{requests}");
    }
}
