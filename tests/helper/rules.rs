//! Tests `init`, and rules in its network, through the command line.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use quartermaster_test_support::require;
use serde_json::Value;
use tempfile::TempDir;

const INIT: &str = "init --broker choria.example.net --names *.example.net";

/// Returns the exit code and all output. No other program is in the `PATH`.
pub fn quartermaster(dir: &Path, line: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quartermaster"));
    let run =
        command.args(line.split(' ')).current_dir(dir).env_clear().stdin(Stdio::null()).output().unwrap();
    (run.status.code().unwrap(), String::from_utf8([run.stdout, run.stderr].concat()).unwrap())
}

pub fn initialised(options: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    let (code, text) = quartermaster(dir.path(), format!("{INIT} {options}").trim());
    assert!(code == 0 && text.contains("offline/      the network's root keys"), "{text}");
    dir
}

fn tested(dir: &Path, name: &str) -> Value {
    let (_, text) = quartermaster(dir, &format!("helper test --json --identity {name}"));
    serde_json::Deserializer::from_str(&text).into_iter().next().unwrap().unwrap_or_else(|_| panic!("{text}"))
}

/// All files below a folder, with their modes and contents.
fn files(dir: &Path) -> Vec<(String, u32, String)> {
    let mut found = Vec::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            let mode = path.metadata().unwrap().permissions().mode() & 0o777;
            found.push((path.display().to_string(), mode, fs::read_to_string(&path).unwrap()));
        }
    }
    found.sort();
    found
}

#[test]
fn init_protects_secrets_and_overwrites_nothing() {
    for options in ["", "--certificates"] {
        let dir = initialised(options);
        let before = files(dir.path());
        for (name, mode, text) in &before {
            let is_public = [
                ".pem",
                ".public",
                "choria.cfg",
                "client.conf",
                "choria.conf",
                "site.yaml",
                ".gitignore",
                "control.yaml",
                ".path",
                ".service",
                ".timer",
            ]
            .iter()
            .any(|ending| name.ends_with(ending));
            let is_script = text.starts_with("#!");
            assert_eq!(
                *mode,
                if is_script {
                    0o755
                } else if is_public {
                    0o644
                } else {
                    0o600
                },
                "{name}"
            );
            let mut offline =
                before.iter().filter(|(name, mode, _)| name.contains("/offline/") && *mode == 0o600);
            assert!(
                name.contains("/offline/") || offline.all(|(.., key)| !text.contains(key)),
                "{name} has an offline key"
            );
        }
        fs::remove_dir_all(dir.path().join("offline")).unwrap();
        let left = files(dir.path());
        let (code, text) = quartermaster(dir.path(), INIT);
        assert!(code == 1 && text.contains("exists, so nothing was written"), "{text}");
        assert_eq!(files(dir.path()), left);
    }
}

#[test]
fn wrong_command_lines_write_nothing() {
    let dir = TempDir::new().unwrap();
    for (line, code, expected) in [
        ("init --broker a,b --names a", 2, "one broker or three"),
        ("init --broker a,a,b --names a", 2, "listed twice"),
        ("init --broker a --names a/b", 2, "no server can match"),
        ("init --broker a --names a --vault http://vault.example.net", 2, "write https://"),
        ("init --broker a --names a --issuer missing.seed", 2, "--issuer needs --broker-ca"),
        ("init --broker a --names a --issuer missing.seed --broker-ca ca.pem", 1, "cannot read missing.seed"),
        ("init --broker a --names a --ca /dev/null", 1, "contains no PEM certificate"),
        ("init --renew", 1, "it contains no credentials that `init` created"),
        ("run", 2, "use --config"),
    ] {
        let (found, text) = quartermaster(dir.path(), line);
        assert!(found == code && text.contains(expected), "{line}: {found} {text}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn renew_signs_nothing_of_another_network() {
    for (options, login) in [("", "provisioner/fleet.jwt"), ("--certificates", "client/admin.pem")] {
        let (dir, other) = (initialised(options), initialised(options));
        fs::copy(other.path().join(login), dir.path().join(login)).unwrap();
        let before = files(dir.path());
        let (code, text) = quartermaster(dir.path(), "init --renew");
        assert!(
            code == 1 && text.contains(&format!("{login} cannot be used: it was not signed by this")),
            "{text}"
        );
        assert_eq!(files(dir.path()), before);
    }
}

#[test]
fn bundles_give_their_certificates_but_not_their_keys() {
    let (old, other) = (initialised(""), initialised(""));
    let read = |dir: &TempDir, name: &str| fs::read_to_string(dir.path().join("offline").join(name)).unwrap();
    let roots = read(&old, "ca.pem") + &read(&other, "ca.pem");
    fs::write(old.path().join("bundle.pem"), read(&old, "ca.key") + &roots).unwrap();
    for (dir, options) in
        [("a", "--ca bundle.pem"), ("b", "--issuer offline/issuer.seed --broker-ca bundle.pem")]
    {
        let (code, text) = quartermaster(old.path(), &format!("{INIT} --dir {dir} {options}"));
        assert_eq!(code, 0, "{text}");
        assert_eq!(fs::read_to_string(old.path().join(dir).join("client/ca.pem")).unwrap(), roots);
        let (_, text) = quartermaster(&old.path().join(dir), "check");
        assert!(text.contains("No problems found"), "{text}");
    }
}

#[test]
fn certificates_are_only_for_their_names() {
    let dir = initialised("--certificates");
    fs::write(dir.path().join("provisioner/rules.yaml"), "rules: [{names: ['*']}]").unwrap();
    let denied = tested(dir.path(), "admin.mcollective");
    assert!(denied["errors"].to_string().contains("cert_deny_list"), "{denied}");
    assert_eq!(tested(dir.path(), "web1.example.net")["decision"], "configure");
    assert!(
        tested(dir.path(), "web1.example.org")["errors"][0]
            .as_str()
            .unwrap()
            .contains("matches no pattern in `certificates.names`")
    );
    for name in ["signer.pem", "signer.key"] {
        fs::copy(
            initialised("--certificates").path().join("provisioner").join(name),
            dir.path().join("provisioner").join(name),
        )
        .unwrap();
    }
    let (code, text) = quartermaster(dir.path(), "check");
    assert!(code == 1 && text.contains("the private key does not match the first certificate"), "{text}");
}

#[test]
fn documented_rules_read_the_tables_of_pythons_csv_module() {
    let dir = initialised("");
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/rules.md")).unwrap();
    let rules = page.split("```yaml rules\n").nth(1).unwrap().split("```").next().unwrap();
    fs::write(dir.path().join("provisioner/rules.yaml"), rules).unwrap();
    for (delimiter, encoding, quoting) in [(",", "utf-8", 0), (";", "utf-8-sig", 1), ("\t", "utf-16", 0)] {
        let script = format!(
            r#"import csv
with open("provisioner/hosts.csv", "w", newline="", encoding="{encoding}") as file:
    csv.writer(file, delimiter={delimiter:?}, quoting={quoting}).writerows(
        [["Our servers"], [], ["Note", "Host", "Site"], ['a "b",\n;c\t', "DB1.example.net", "london"], ["", "mail1.example.net", "rome"]])"#
        );
        assert!(
            Command::new(require::python())
                .args(["-c", &script])
                .current_dir(dir.path())
                .status()
                .unwrap()
                .success()
        );
        let report = tested(dir.path(), "db1.example.net");
        assert_eq!(
            report["server_token"]["collectives"],
            serde_json::json!(["choria", "london"]),
            "{report:#}"
        );
        assert_eq!(report["server_token"]["permissions"]["streams"], true);
        assert_eq!(tested(dir.path(), "db2.example.net")["stdout"]["msg"], "not in the inventory");
        assert_eq!(
            tested(dir.path(), "mail1.example.net")["rules"][2]["why"],
            "the name matches none of `names`"
        );
    }
}

#[test]
fn rows_are_looked_up_over_http() {
    let (dir, listener) = (initialised(""), TcpListener::bind("127.0.0.1:0").unwrap());
    let rules = format!(
        "lookup: {{url: 'http://{}/hosts/{{key}}', key: '${{server.identity}}/../a?b #', token_file: admin.token, timeout: TIMEOUT}}\n\
         rules: [{{when: '${{row == null}}', defer: unknown}}, {{names: ['*'], defer: 'in ${{row.site}}'}}]",
        listener.local_addr().unwrap()
    );
    let large = format!("200 OK\r\n\r\n{}{{}}", " ".repeat(2 << 20));
    let cases = [
        ("200 OK\r\n\r\n{\"site\":\"rome\"}".to_owned(), "in rome"),
        ("404 Not Found\r\n\r\n".to_owned(), "unknown"),
        ("503 Busy\r\n\r\n{}".to_owned(), "the inventory lookup failed: status 503"),
        ("302 Found\r\nLocation: /other\r\n\r\n".to_owned(), "redirects are not followed"),
        ("200 OK\r\n\r\n<html>".to_owned(), "not a JSON object"),
        (large, "too large"),
        (String::new(), "timed out"),
    ];
    let (responses, (sender, requests)) = (cases.clone().map(|(response, _)| response), mpsc::channel());
    std::thread::spawn(move || {
        for response in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let head: Vec<_> = BufReader::new(&stream)
                .lines()
                .map(Result::unwrap)
                .take_while(|line| !line.is_empty())
                .collect();
            // The last connection stays open without a response.
            let kept = response.is_empty().then(|| stream.try_clone().unwrap());
            if kept.is_none() {
                drop(write!(stream, "HTTP/1.0 {response}"));
            }
            sender.send((head, kept)).unwrap();
        }
    });
    let token = fs::read_to_string(dir.path().join("provisioner/admin.token")).unwrap();
    for (response, expected) in cases {
        let timeout = if response.is_empty() { "5s" } else { "1m" };
        fs::write(dir.path().join("provisioner/rules.yaml"), rules.replace("TIMEOUT", timeout)).unwrap();

        let report = tested(dir.path(), "web1.example.net");
        let said = report["stdout"]["msg"].as_str().or(report["errors"][0].as_str()).unwrap();
        assert!(said.contains(expected) && !report.to_string().contains(&token), "{expected}: {said}");
        let (head, _) = requests.recv().unwrap();
        assert_eq!(head[0], "GET /hosts/web1.example.net%2F..%2Fa%3Fb%20%23 HTTP/1.1");
        assert!(head.contains(&format!("authorization: Bearer {token}")), "{head:?}");
    }
}

#[test]
fn verdict_and_rule_fit_a_small_terminal() {
    let dir = initialised("");
    let program = "stty rows 24; exec \"$0\" helper test --sample --identity web1.example.net";
    let mut shell = Command::new("sh");
    shell.args(["-c", program, env!("CARGO_BIN_EXE_quartermaster")]).current_dir(dir.path());

    let screen = quartermaster_test_support::terminal::on_terminal(&shell, 80);

    let rows: usize = screen.lines().map(|line| line.chars().count().div_ceil(80).max(1)).sum();
    assert!(
        rows < 24 && screen.contains(": matches\n") && screen.contains("  collectives = choria\n"),
        "{screen}"
    );
    assert!(screen.ends_with("good: the server would be configured and restarted\n"), "{screen}");
}
