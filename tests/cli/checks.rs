//! Tests `check`, and the messages and exit codes of all commands.

use std::fs;
use std::os::unix::fs::symlink;

use quartermaster_test_support::files::set_mode;

use super::site::{BINARY, CFG, FLEET, Site, YAML, code, stderr, stdout};

/// Runs `check` with these files and expects this exit code and these words in its output.
#[track_caller]
fn checked(yaml: &str, cfg: &str, exit: i32, words: &[&str]) {
    Site::new(yaml, cfg).checked(exit, words);
}

#[test]
fn a_sound_site_has_no_faults() {
    checked(&format!("{YAML}{FLEET}"), CFG, 0, &["No problems found"]);
    checked(YAML, CFG, 0, &["warning: `fleet`: this section is not set", "0 errors, 1 warning"]);
}

#[test]
fn slow_steps_are_named_without_a_deadline() {
    let step = |name: &str, more: &str| {
        format!(
            "    - {{name: {name}, provider: run, action: run, attrs: {{command: [id]}}, once: false{more}}}\n"
        )
    };
    let steps =
        [step("plain", ""), step("quick", ", timeout: 90s"), step("again", ", timeout: 1m, tries: 2")];
    let slow_steps = |renewal: &str| {
        let yaml = format!(
            "{YAML}{FLEET}features: {{jwt: true}}\njwt_verify_cert: FOLDER/cert.pem\nrenewal: {renewal}\n\
             providers: {{run: {{source: builtin/exec}}}}\nsteps:\n  before:\n{}",
            steps.concat()
        );
        let text = stdout(&Site::new(&yaml, CFG).check(&[]));
        ["plain", "quick", "again"].map(|name| text.contains(&format!("the step {name:?} can keep")))
    };

    assert_eq!(slow_steps("{enabled: true, put_back: true}"), [true, false, true]);
    assert_eq!(slow_steps("{enabled: true, put_back: true, put_back_within: 90s}"), [false; 3]);
    assert_eq!(slow_steps("{enabled: true, put_back: false, put_back_within: 90s}"), [true, false, true]);
}

#[test]
fn renewal_needs_once_in_every_step() {
    let yaml = |enabled: bool, once: &str| {
        format!(
            "{YAML}{FLEET}features: {{jwt: true}}\njwt_verify_cert: FOLDER/cert.pem\nrenewal: {{enabled: {enabled}}}\n\
             state_dir: FOLDER/state\nproviders: {{run: {{source: builtin/exec}}}}\n\
             steps: {{after: [{{name: record, provider: run, action: run, attrs: {{command: [id]}}{once}}}]}}\n"
        )
    };

    checked(&yaml(true, ""), CFG, 1, &["error: `steps.after[0]`", "must set `once`"]);
    for accepted in [yaml(true, ", once: true"), yaml(true, ", once: false"), yaml(false, "")] {
        checked(&accepted, CFG, 0, &[]);
    }
}

#[test]
fn deadline_needs_rollback() {
    let yaml = format!("{YAML}{FLEET}renewal: {{put_back: false, put_back_within: 90s}}\n");
    checked(&yaml, CFG, 0, &["warning: `renewal.put_back_within`", "no effect"]);
    checked(&yaml.replace("90s", "0s"), CFG, 1, &["error: `renewal.put_back_within`"]);
}

#[test]
fn a_warning_is_no_error() {
    checked(
        &format!("{YAML}workerz: 1\n{FLEET}"),
        CFG,
        0,
        &["p.yaml:4:1: warning: `workerz`", "`workers`", "0 errors, 1 warning"],
    );
}

#[test]
fn a_wrong_file_is_told_with_its_line() {
    checked(
        &format!("{YAML}interval: 60\nworkers: \"8\"\n"),
        CFG,
        1,
        &["p.yaml:4:11: error: `interval`", "p.yaml:5:10:", "2 errors"],
    );
    checked("helper:\n\tx: 1\n", CFG, 1, &["p.yaml:2:1: error", "tab"]);
    checked("", CFG, 1, &["empty"]);
    checked(YAML, &CFG.replace("= file", "= fiel"), 1, &["choria.cfg:3:", "`file`"]);
}

#[test]
fn a_login_that_cannot_be_made_is_refused_instead_of_left_out() {
    let cfg = format!("{CFG}\nplugin.nats.credentials = FOLDER/p.yaml\n");
    checked(YAML, &cfg, 1, &["`plugin.nats.credentials`", "does not contain a user JWT"]);
}

#[test]
fn a_missing_thing_is_told_with_its_key() {
    checked(&YAML.replace("/helper", "/helpre"), CFG, 1, &["p.yaml:1:9: error: `helper`", "helpre"]);
    checked(YAML, &CFG.replace("key.pem", "yek.pem"), 1, &["`plugin.security.file.key`", "yek.pem"]);
    checked(&YAML.replace("FOLDER/helper", "no-such-program-anywhere"), CFG, 1, &["not in the PATH"]);
    checked(&format!("{YAML}logfile: FOLDER/no/such/log\n"), CFG, 1, &["`logfile`"]);
}

#[test]
fn keys_that_do_not_fit_are_errors() {
    let site = Site::new(YAML, CFG);
    site.write("key.pem", "-----BEGIN PRIVATE KEY-----\nnonsense\n-----END PRIVATE KEY-----\n", 0o600);
    site.checked(1, &["choria.cfg:5:"]);
}

/// Uses recorded files of a real issuer network: a valid token and seed, but a signing token without chain data.
#[test]
fn a_signing_token_without_a_chain_is_an_error() {
    let yaml = format!(
        "{YAML}jwt_signing_key: FOLDER/signer.seed\njwt_signing_token: FOLDER/plain.jwt\njwt_verify_cert: FOLDER/issuer.public\n\
         features: {{ed25519: true}}\n"
    );
    let cfg = "identity = prov.example.net\nplugin.choria.middleware_hosts = 127.0.0.1:1\n\
               plugin.security.provider = choria\nplugin.security.choria.token_file = FOLDER/signer.jwt\n\
               plugin.security.choria.seed_file = FOLDER/signer.seed\n";
    let site = Site::new(&yaml, cfg);
    let signer = include_str!("../../crates/proto/tests/vectors/v2.signer.jwt");
    site.write("signer.jwt", signer, 0o600);
    site.write("signer.seed", include_str!("../../crates/proto/tests/vectors/v2.signer.seed"), 0o600);
    site.write("issuer.public", include_str!("../../crates/proto/tests/vectors/v2.issuer.public"), 0o600);
    site.write("plain.jwt", signer, 0o600);
    code(&site.check(&[]), 0);
    site.write("plain.jwt", &without_chain(signer), 0o600);
    site.checked(1, &["`jwt_signing_token`"]);
}

/// The token without its chain data. Its own signature is invalid then, too.
fn without_chain(token: &str) -> String {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    let mut parts: Vec<String> = token.trim().split('.').map(str::to_owned).collect();
    let mut claims: serde_json::Value =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(&parts[1]).unwrap()).unwrap();
    claims.as_object_mut().unwrap().remove("tcs").unwrap();
    parts[1] = URL_SAFE_NO_PAD.encode(claims.to_string());
    parts.join(".")
}

#[test]
fn a_helper_that_is_not_executable_is_an_error() {
    let site = Site::new(YAML, CFG);
    set_mode(site.path("helper"), 0o644);
    site.checked(1, &["not executable"]);
}

#[test]
fn a_wrong_command_line_is_2() {
    let site = Site::new(YAML, CFG);
    for line in [&["run"][..], &["nosuchverb"], &["run", "--config", "p.yaml", "--nosuch"], &[]] {
        code(&site.run(line), 2);
    }
}

#[test]
fn loose_modes_are_warned_about() {
    let site = Site::new(&format!("{YAML}{FLEET}logfile: FOLDER/q.log\n"), CFG);
    site.write("q.log", "", 0o644);
    for name in ["p.yaml", "key.pem"] {
        set_mode(site.path(name), 0o644);
    }
    let output = site.check(&[]);
    code(&output, 0);
    let text = stdout(&output);
    for word in ["`token`", "`plugin.security.file.key`", "`logfile`", "0 errors, 3 warnings"] {
        assert!(text.contains(word), "{word}:\n{text}");
    }
}

/// A site whose web listener has a token file and a certificate.
fn guarded() -> Site {
    let yaml = format!(
        "{YAML}{FLEET}listen: 0.0.0.0:9090\nlisten_tls:\n  certificate: FOLDER/cert.pem\n  key: FOLDER/key.pem\n\
         web:\n  admin_token_file: FOLDER/admin\n  read_token_file: FOLDER/read\n"
    );
    let site = Site::new(&yaml, CFG);
    for name in ["admin", "read"] {
        site.write(name, "0123456789abcdef\n", 0o600);
    }
    site
}

#[test]
fn tokens_and_certificate_of_the_web_listener_are_tried() {
    let faulty = |name: &str, text: &str, mode: u32, words: &str| {
        let site = guarded();
        code(&site.check(&[]), 0);
        assert!(stdout(&site.check(&[])).contains("No problems found"), "{}", stdout(&site.check(&[])));
        site.write(name, text, mode);
        let output = site.check(&[]);
        code(&output, 1);
        assert!(stdout(&output).contains(words), "{words} is missing in:\n{}", stdout(&output));
    };
    faulty("admin", "0123456789abcdef\n", 0o644, "`web.admin_token_file`");
    faulty("read", "short\n", 0o600, "5 characters");
    faulty("cert.pem", "nothing\n", 0o600, "`listen_tls.certificate`");
}

#[test]
fn the_file_modes_that_the_documentation_gives_are_not_warned_about() {
    let site = guarded();
    for name in ["admin", "read", "key.pem", "p.yaml"] {
        set_mode(site.path(name), 0o640);
    }
    assert!(stdout(&site.check(&[])).contains("No problems found"), "{}", stdout(&site.check(&[])));
}

#[test]
fn listener_without_a_token_needs_no_warning() {
    checked(&format!("{YAML}{FLEET}monitor_port: 9090\n"), CFG, 0, &["No problems found"]);
    checked(&format!("{YAML}{FLEET}listen: 9090\n"), CFG, 0, &["No problems found"]);
}

#[test]
fn renewal_and_admission_need_a_state_directory_and_a_decision() {
    for (section, key) in [
        ("renewal: {enabled: true}", "renewal.enabled"),
        ("admission: {new: anyone}", "admission"),
        ("renewal: {between: [2%, 3%]}", "renewal.between"),
    ] {
        let errors = |more: &str| {
            let output = Site::new(&format!("{YAML}{FLEET}{section}\n{more}"), CFG).check(&["--json"]);
            let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
            let faults = report["faults"].as_array().unwrap().iter();
            faults.filter(|fault| fault["key"] == key && fault["severity"] == "error").count()
        };

        let is_about_storage = key != "renewal.between";
        assert_eq!(
            errors("") - errors("state_dir: FOLDER/state\n"),
            usize::from(is_about_storage),
            "{section}"
        );
        assert!(errors("") > 0, "{section}");
    }
}

#[test]
fn json_is_for_machines() {
    let output = Site::new(&format!("{YAML}interval: 60\n"), CFG).check(&["--json"]);
    code(&output, 1);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let fault = &report["faults"][0];
    assert_eq!(report["ok"], false);
    assert_eq!((fault["severity"].as_str(), fault["key"].as_str()), (Some("error"), Some("interval")));
    assert_eq!((fault["line"].as_u64(), fault["column"].as_u64()), (Some(4), Some(11)));
}

#[test]
fn json_has_exit_code_and_kinds() {
    let step =
        "providers:\n  p: {source: SOURCE}\nsteps:\n  before:\n    - {name: s, provider: p, action: none}\n";
    for (yaml, flags, expected) in [
        (YAML.to_owned(), "--json", None),
        (format!("{YAML}interval: 60\n"), "--json", Some("config")),
        (format!("{YAML}{}", step.replace("SOURCE", "builtin/file")), "--json", Some("config")),
        (format!("{YAML}{}", step.replace("SOURCE", "'exec:/bin/false'")), "--json", Some("files")),
        (YAML.replace("FOLDER/helper", "FOLDER/none"), "--json", Some("files")),
        (format!("{YAML}features: {{jwt: true}}\njwt_verify_cert: FOLDER/none\n"), "--json", Some("files")),
        (YAML.to_owned(), "--json --connect", Some("broker")),
    ] {
        let output = Site::new(&yaml, CFG).check(&flags.split(' ').collect::<Vec<_>>());
        let exit = i32::from(expected.is_some());
        code(&output, exit);
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(report["exit"], exit);
        let error = report["faults"].as_array().unwrap().iter().find(|fault| fault["severity"] == "error");
        assert_eq!(error.map(|error| error["kind"].as_str().unwrap()), expected, "{report}");
    }
}

#[test]
fn no_secret_is_shown() {
    for yaml in [
        format!("{YAML}interval: 60\n"),
        YAML.replace("\ntoken: ", "\ntoken: ["),
        YAML.replace("token: s3cret", "token: 12s3cret: ["),
    ] {
        for more in [&[][..], &["--json"]] {
            let output = Site::new(&yaml, CFG).check(more);
            let all = stdout(&output) + &stderr(&output);
            assert!(!all.contains("s3cret"), "{all}");
        }
    }
}

#[test]
fn the_default_file_is_printed_and_loads() {
    let site = Site::new(YAML, CFG);
    let output = site.run(&["check", "--print-default"]);
    code(&output, 0);
    site.write("p.yaml", &format!("{}\nhelper: /bin/true\n", stdout(&output)), 0o640);
    site.checked(0, &["0 errors"]);
}

#[test]
fn help_version_completions_and_manual_are_answers() {
    let site = Site::new(YAML, CFG);
    for line in [
        &["--help"][..],
        &["--version"],
        &["run", "--help"],
        &["completions", "bash"],
        &["completions", "fish"],
        &["man"],
    ] {
        let output = site.run(line);
        code(&output, 0);
        assert!(!output.stdout.is_empty() && output.stderr.is_empty(), "{line:?}");
    }
    code(&site.run(&["man", "--dir", "pages"]), 0);
    assert!(site.path("pages/quartermaster-run.1").exists());
}

#[test]
fn run_refuses_what_check_refuses() {
    let site = Site::new(&format!("{YAML}features: {{pki: true}}\ncert_deny_list: ['(']\n"), CFG);
    let output = site.run(&["run", "--config", "p.yaml", "--choria-config", "choria.cfg"]);
    code(&output, 78);
    assert!(stderr(&output).contains("is not a valid regular expression"), "{}", stderr(&output));
    assert_eq!(output.stdout, [] as [u8; 0]);
}

#[test]
fn a_log_file_that_cannot_be_opened_is_an_error() {
    let site = Site::new(&format!("{YAML}logfile: FOLDER\n"), CFG);
    code(&site.run(&["run", "--config", "p.yaml", "--choria-config", "choria.cfg"]), 78);
}

#[test]
fn a_broker_that_is_not_there_is_told_with_the_key() {
    let output = Site::new(YAML, CFG).check(&["--connect", "--json"]);
    code(&output, 1);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let fault = &report["faults"][0];
    assert_eq!(
        (fault["key"].as_str(), fault["line"].as_u64()),
        (Some("plugin.choria.middleware_hosts"), Some(2))
    );
    assert!(fault["help"].as_str().unwrap().contains("firewall"), "{fault}");
}

/// When called as `choria-provisioner` through a link, it accepts the Choria Provisioner's command line.
#[test]
fn a_link_named_as_the_peer_takes_the_peers_line() {
    let site = Site::new(&format!("{YAML}interval: 60\n"), CFG);
    let link = site.path("choria-provisioner");
    symlink(BINARY, &link).unwrap();
    for line in [
        &["--config", "p.yaml", "--choria-config", "choria.cfg", "--pid", "p.pid", "--debug"][..],
        &["--no-debug", "run", "--config=p.yaml", "--choria-config=choria.cfg"],
    ] {
        let output = site.command(&link, line).output().unwrap();
        code(&output, 78);
        assert!(stderr(&output).contains("`interval`"), "{}", stderr(&output));
        assert!(!site.path("p.pid").exists(), "nothing is written before the configuration is right");
    }
    let version = site.command(&link, &["--version"]).output().unwrap();
    code(&version, 0);
    assert!(stdout(&version).starts_with("choria-provisioner "), "{}", stdout(&version));
}

#[test]
fn why_it_could_not_start_is_on_stderr_although_the_log_is_a_file() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let more = format!("listen: {}\nlogfile: FOLDER/q.log\n", taken.local_addr().unwrap());
    let site = Site::new(&(YAML.to_owned() + &more), CFG);
    let output = site.run(&["run", "--config", "p.yaml", "--choria-config", "choria.cfg"]);
    code(&output, 1);
    let said = stderr(&output);
    assert!(said.contains("could not start") && said.contains("in use"), "{said}");
    assert!(fs::read_to_string(site.path("q.log")).unwrap().contains("in use"));
}

#[test]
fn invalid_bytes_pass_only_in_comments_of_other_programs() {
    let appended = |name: &str, bytes: &[u8]| {
        let site = Site::new(&format!("{YAML}{FLEET}"), CFG);
        let before = std::fs::read(site.path(name)).unwrap();
        std::fs::write(site.path(name), [&before, bytes].concat()).unwrap();
        site
    };

    for name in ["choria.cfg", "cert.pem"] {
        appended(name, b"\n# Z\xfcrich\n").checked(0, &["No problems found"]);
    }
    appended("choria.cfg", b"\nplugin.nats.user = z\xfcrich\n")
        .checked(1, &["`plugin.nats.user`", "not UTF-8"]);
    appended("p.yaml", b"\n# Z\xfcrich\n").checked(1, &["UTF-8"]);
}
