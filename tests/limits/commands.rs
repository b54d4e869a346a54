//! Gives the programs inputs that are made to exhaust them, with 300 MiB of memory and 20 s of processor time.

use std::process::Command;

use quartermaster_test_support::files::write_with_mode;
use quartermaster_test_support::require;
use tempfile::TempDir;

const YAML: &str = "helper: /bin/cat\nchoria_insecure: true\n";
const CHECK: &str = "check --config p.yaml --choria-config c.cfg";
const STEP: &str =
    "steps: {before: [{name: s, provider: p, action: a}]}\nproviders: {p: {source: 'exec:./p'}}\n";

struct Folder(TempDir);

impl Folder {
    fn with(files: &[(&str, &str)]) -> Self {
        require::programs(&["prlimit"]);
        let folder = TempDir::new().unwrap();
        for (name, text) in
            [("p.yaml", YAML), ("c.cfg", "identity = p\nplugin.choria.middleware_hosts = b:1\n")]
                .iter()
                .chain(files)
        {
            write_with_mode(folder.path().join(name), text, 0o700);
        }
        Self(folder)
    }

    /// Runs a command, which must end by itself with this code and print these words.
    #[track_caller]
    fn ends(&self, command: &str, code: i32, words: &str) {
        let (name, arguments) = command
            .strip_prefix("mesh ")
            .map_or(("quartermaster", command), |rest| ("quartermaster-mesh", rest));
        let program = std::path::Path::new(env!("CARGO_BIN_EXE_quartermaster")).with_file_name(name);
        let mut limited = Command::new("prlimit");
        limited
            .args([&format!("--data={}", 300 << 20), "--cpu=20", "--core=0"])
            .arg(program)
            .args(arguments.split(' '));
        let output = limited.current_dir(self.0.path()).env("HOME", self.0.path()).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        let end = &text[text.floor_char_boundary(text.len().saturating_sub(2_000))..];
        assert_eq!(output.status.code(), Some(code), "{command}: {end}");
        assert!(text.split_whitespace().collect::<Vec<_>>().join(" ").contains(words), "{command}: {end}");
        assert!(text.len() < 1 << 20, "{command} printed {} bytes", text.len());
    }
}

fn check_yaml(more: &str, code: i32, words: &str) {
    Folder::with(&[("p.yaml", &format!("{YAML}{more}"))]).ends(CHECK, code, words);
}

#[test]
fn endless_files_are_refused() {
    let folder = Folder::with(&[
        ("rules.yaml", "rules: /dev/zero\nchoria_insecure: true\n"),
        ("key.yaml", &format!("{YAML}features: {{jwt: true}}\njwt_verify_cert: /dev/zero\n")),
        (
            "web.yaml",
            &format!("{YAML}listen: 127.0.0.1:0\nlisten_tls: {{certificate: /dev/zero, key: /dev/zero}}\n"),
        ),
        ("steps.yaml", STEP),
    ]);
    for command in [
        "check --config /dev/zero --choria-config c.cfg",
        "check --config p.yaml --choria-config /dev/zero",
        "check --config rules.yaml --choria-config c.cfg",
        "check --config key.yaml --choria-config c.cfg",
        "check --config web.yaml --choria-config c.cfg",
        "helper test --config p.yaml --server /dev/zero",
        "steps plan steps.yaml --server /dev/zero",
        "provider check /bin/cat --config @/dev/zero",
        "provider replay /dev/zero",
    ] {
        folder.ends(command, 1, "is larger than");
    }
}

#[test]
fn yaml_copies_are_limited() {
    check_yaml(
        &format!("a: &a \"{}\"\nz: [{}]\n", "x".repeat(500_000), "*a, ".repeat(15_000)),
        1,
        "expand to too much data",
    );
    let keys: String =
        (0..6_000).flat_map(|number| ["k".to_owned(), number.to_string(), ": 1, ".to_owned()]).collect();
    check_yaml(&format!("a: {{{keys}{}}}\n", "<<: {}, ".repeat(6_000)), 1, "expand to too much data");
    check_yaml(&format!("a: &a 1\n{}", "b: &b [*a]\na: &a [*b]\n".repeat(50)), 1, "more than 32 levels");
    check_yaml(&format!("a: [{}]\n", "1,".repeat(500_000)), 1, "more than 20000 values");
    check_yaml(&format!("a: {}", "[".repeat(1_000_000)), 1, "more than 32 levels");
    let tags = format!("%TAG !a! {}\n---\n{}", "x".repeat(500_000), "- !a!x v\n".repeat(19_000));
    Folder::with(&[("p.yaml", &tags)]).ends(CHECK, 1, "longer than 1024 bytes");
}

#[test]
fn rules_are_limited() {
    let exponents = format!("rules: [{{configuration: {{a: \"{}\"}}}}]\n", "${1e4000}".repeat(200_000));
    for (rules, words) in [
        (format!("[{}]", "1,".repeat(2_000_000)), "more than 20000 values"),
        (exponents, "more than 400 zeros"),
    ] {
        let files = [("p.yaml", "rules: r.yaml\nchoria_insecure: true\n"), ("r.yaml", &rules)];
        Folder::with(&files).ends(CHECK, 1, words);
    }
}

#[test]
fn values_of_a_schema_are_limited() {
    let attr = serde_json::json!({"type": "number", "x_enum": vec!["1e4000"; 190_000]});
    let schema = serde_json::json!({"name": "p", "version": "1", "protocol": "1", "actions": {"a": {"attrs": {"n": attr}}}});
    let files = [("p", "#!/bin/sh\nexec cat schema\n"), ("schema", &schema.to_string())];
    Folder::with(&files).ends("provider schema ./p", 1, "more than 16 MiB of memory");
}

#[test]
#[ignore = "long: large input"]
fn many_mistakes_are_reported_quickly_slow() {
    let lines = |form: &str, count| {
        (0..count).map(|number: usize| form.replace('N', &number.to_string())).collect::<String>()
    };
    check_yaml(&lines("kN:\tv\n", 6_000), 0, "unknown key");
    check_yaml(&format!("cert_deny_list: ['{}']\n", "{".repeat(300_000)), 0, "not used");
    check_yaml(
        &format!("features: {{pki: true}}\ncert_deny_list: [{}]\n", lines("'\\w{15}N', ", 60)),
        1,
        "patterns",
    );
    Folder::with(&[(
        "c.cfg",
        &format!("identity = p\nplugin.choria.use_srv = 0\n{}", "junk\n".repeat(200_000)),
    )])
    .ends(CHECK, 0, "key = value");
    Folder::with(&[(
        "c.cfg",
        &format!("identity = p\nplugin.choria.use_srv = 0\n{}", lines("plugin.choria.kN = 1\n", 40_000)),
    )])
    .ends(CHECK, 0, "ok");
}

#[test]
fn exponents_of_a_provider_are_limited() {
    let provider = r#"#!/bin/sh
schema='{"name":"p","version":"1","protocol":"1","actions":{"a":{}}}'
[ "$1" = schema ] && exec echo "$schema"
read -r _; echo "{\"id\":1,\"result\":{\"schema\":$schema}}"
read -r _; echo '{"id":2,"result":{}}'
read -r _; exec cat line -
"#;
    let line =
        format!("{{\"id\":3,\"result\":{{\"outputs\":{{\"a\":[{}1]}}}}}}\n", "1e4000,".repeat(190_000));
    Folder::with(&[("s.yaml", STEP), ("p", provider), ("line", &line)]).ends(
        "steps apply s.yaml",
        1,
        "numbers whose exponents add",
    );
}

#[test]
fn facts_fail_only_where_they_are_used() {
    let rule = |value: &str| format!("rules: [{{configuration: {{a: \"${{{value}}}\"}}}}]\n");
    let nested = format!("{}0{},", "{\"\":".repeat(5), "}".repeat(5));
    for (items, words) in [
        ("1e4000,".repeat(90_000), "numbers whose exponents add"),
        ("{\"\":0},".repeat(90_000), "more than 8 MiB"),
        (nested.repeat(25_000), "more than 8 MiB"),
    ] {
        let facts = format!("{{\"facts\":{{\"a\":[{items}1]}}}}");
        let server = serde_json::json!({"identity": "web1", "inventory": facts}).to_string();
        for (value, code, words) in [("server.facts.a[0]", 1, words), ("server.identity", 0, "web1")] {
            let files = [
                ("p.yaml", "rules: r.yaml\nchoria_insecure: true\n"),
                ("r.yaml", &rule(value)),
                ("s.json", &server),
            ];
            Folder::with(&files).ends("helper test --config p.yaml --server s.json", code, words);
        }
    }
}
