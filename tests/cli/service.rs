//! Tests `check` as root with the permissions of the service's user.

use quartermaster_test_support::files::set_mode;
use quartermaster_test_support::require;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};

use super::site::{BINARY, CFG, FLEET, Site, YAML, code, stdout};

/// A change that makes the configuration wrong.
type Mistake = fn(&Site);

/// The user ID of `nobody`.
const NOBODY: u32 = 65534;

/// A site whose files `nobody` can read, and whose state and log directories belong to that user.
fn site(more: &str) -> Site {
    let yaml = format!("{YAML}state_dir: FOLDER/state\nlogfile: FOLDER/log/q.log\n{more}{FLEET}");
    let site = Site::new(&yaml, CFG);
    set_mode(site.folder.path(), 0o755);
    for file in ["p.yaml", "choria.cfg", "key.pem", "cert.pem", "ca.pem"] {
        chown(site.path(file), None, Some(NOBODY)).unwrap();
        set_mode(site.path(file), 0o640);
    }
    for folder in ["state", "log"] {
        fs::create_dir(site.path(folder)).unwrap();
        chown(site.path(folder), Some(NOBODY), Some(NOBODY)).unwrap();
    }
    site
}

/// The output of `check` with the permissions of `nobody`.
#[track_caller]
fn checked(site: &Site, exit: i32) -> String {
    let output = site.check(&["--user", "nobody"]);
    code(&output, exit);
    stdout(&output)
}

#[test]
fn a_site_that_is_made_for_the_user_has_no_problems_and_says_what_was_tested() {
    require::root();
    let said = checked(&site(""), 0);
    for words in
        ["ok: helper ", "ok: state directory ", "ok: log file ", "No problems found", "of the user `nobody`"]
    {
        assert!(said.contains(words), "{words}:\n{said}");
    }
}

#[test]
fn closing_a_secret_leaves_it_readable_for_the_user() {
    require::root();
    let site = site("");
    let file = site.path("p.yaml");
    set_mode(&file, 0o644);
    assert!(!checked(&site, 0).contains("chgrp"));

    chown(&file, Some(0), Some(0)).unwrap();
    let said = checked(&site, 0);
    assert!(said.contains(&format!("chgrp nogroup {0} && chmod 0640 {0}", file.display())), "{said}");
}

#[test]
fn what_the_user_may_not_do_is_told_with_the_key_and_the_fix() {
    require::root();
    let cases: [(Mistake, &[&str]); 9] = [
        (
            |site| set_mode(site.path("p.yaml"), 0o600),
            &["p.yaml: error: ", "chgrp nogroup ", "p.yaml && chmod 0640"],
        ),
        (
            |site| set_mode(site.path("key.pem"), 0o600),
            &["choria.cfg:5:", "`plugin.security.file.key`", "chgrp nogroup "],
        ),
        (
            |site| set_mode(site.path("helper"), 0o700),
            &["p.yaml:1:9: error: `helper`", "not executable by the user `nobody`"],
        ),
        (
            |site| site.write("helper", "#!/usr/bin/env no-such-ruby\n", 0o755),
            &["`helper`", "`no-such-ruby` does not exist"],
        ),
        (
            |site| {
                site.write("ruby", "#!/bin/sh\n", 0o700);
                site.write("helper", &format!("#!{}\n", site.path("ruby").display()), 0o755);
            },
            &["`helper`", "/ruby` is not executable"],
        ),
        (
            |site| chown(site.path("state"), Some(0), Some(0)).unwrap(),
            &["p.yaml:4:12: error: `state_dir`", "`nobody`"],
        ),
        (|site| site.write("state/journal.redb", "", 0o600), &["`state_dir`", "journal.redb"]),
        (
            |site| chown(site.path("log"), Some(0), Some(0)).unwrap(),
            &["p.yaml:5:10: error: `logfile`", "a directory that this user can write to"],
        ),
        (|site| site.write("log/q.log", "", 0o640), &["`logfile`", "chown nobody "]),
    ];
    for (mistake, words) in cases {
        let site = site("");
        mistake(&site);
        let said = checked(&site, 1);
        for word in words {
            assert!(said.contains(word), "{word}:\n{said}");
        }
        assert!(said.contains("1 error, 0 warnings"), "nothing else is wrong:\n{said}");
    }
}

#[test]
fn a_folder_that_is_closed_to_the_user_is_named() {
    require::root();
    let site = site("");
    let closed = site.path("closed");
    fs::create_dir(&closed).unwrap();
    set_mode(&closed, 0o700);
    fs::rename(site.path("helper"), closed.join("helper")).unwrap();
    let yaml = fs::read_to_string(site.path("p.yaml")).unwrap();
    fs::write(site.path("p.yaml"), yaml.replace("/helper", "/closed/helper")).unwrap();
    let said = checked(&site, 1);
    assert!(said.contains(&format!("cannot access the directory `{}`", closed.display())), "{said}");
}

#[test]
fn the_helper_is_checked_with_the_rights_of_its_own_user() {
    require::root();
    let site = site("helper_user: daemon\n");
    set_mode(site.path("helper"), 0o750);
    let said = checked(&site, 1);
    assert!(said.contains("not executable by the user `daemon`"), "{said}");
    chown(site.path("helper"), None, Some(1)).unwrap();
    let said = checked(&site, 0);
    assert!(said.contains("as the user daemon"), "{said}");
    let yaml = fs::read_to_string(site.path("p.yaml")).unwrap();
    fs::write(site.path("p.yaml"), yaml.replace("daemon", "no-such-user")).unwrap();
    let said = checked(&site, 1);
    assert!(said.contains("p.yaml:6:14: error: `helper_user`: unknown user `no-such-user`"), "{said}");
}

/// A directory with a fake `systemctl` that prints these lines for the unit.
fn systemctl(site: &Site, unit: &str) -> PathBuf {
    let folder = site.path("bin");
    fs::create_dir(&folder).unwrap();
    site.write("bin/systemctl", &format!("#!/bin/sh\ncat <<'END'\nLoadState=loaded\n{unit}\nEND\n"), 0o755);
    folder
}

#[test]
fn the_installed_unit_says_who_runs_the_service_and_where_it_may_write() {
    require::root();
    let site = site("");
    let folder = site.folder.path().display().to_string();
    let unit = format!("User=nobody\nProtectSystem=strict\nReadWritePaths={folder}/log");
    let path = format!("{}:/usr/bin:/bin", systemctl(&site, &unit).display());
    let check = |more: &[&str]| {
        let line = [&["check"], more].concat();
        site.command(Path::new(BINARY), &line).env("PATH", &path).output().unwrap()
    };
    let output = check(&["--config", "p.yaml", "--choria-config", "choria.cfg"]);
    code(&output, 1);
    let said = stdout(&output);
    assert!(
        said.contains("with the permissions of the user `nobody`") && said.contains("1 error, 0 warnings"),
        "{said}"
    );
    assert!(
        said.contains("`state_dir`") && said.contains(&format!("ReadWritePaths={folder}/state")),
        "{said}"
    );

    // Without an option, it checks the files that the service uses.
    fs::rename(site.path("p.yaml"), site.path("my site.yaml")).unwrap();
    site.write("default", &format!("CONFIG={folder}/my site.yaml\n"), 0o644);
    site.write("more", &format!("CHORIA_CONFIG={folder}/choria.cfg\n"), 0o644);
    let files =
        ["default", "more"].map(|name| format!("EnvironmentFiles={folder}/{name} (ignore_errors=yes)"));
    let unit = format!("User=nobody\n{}", files.join("\n"));
    fs::remove_dir_all(site.path("bin")).unwrap();
    systemctl(&site, &unit);
    code(&check(&[]), 0);
}

#[test]
fn a_port_that_another_program_uses_is_told() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    for (yaml, key) in [
        (format!("listen: 127.0.0.1:{port}"), "`listen`"),
        (format!("monitor_port: {port}"), "`monitor_port`"),
    ] {
        let site = Site::new(&format!("{YAML}{yaml}\n"), CFG);
        let output = site.check(&[]);
        code(&output, 1);
        let said = stdout(&output);
        assert!(said.contains("p.yaml:4:") && said.contains(key), "{said}");
        assert!(said.contains("in use") && said.contains(&format!("ss -ltnp sport = :{port}")), "{said}");
    }
}

#[test]
fn a_network_without_security_is_told_which_key_it_needs() {
    let plain = "identity = prov.example.net\nplugin.choria.middleware_hosts = 127.0.0.1:1\n";
    let output = Site::new(&format!("{YAML}{FLEET}"), plain).check(&["--connect"]);
    code(&output, 1);
    let said = stdout(&output);
    assert!(said.contains("choria.cfg: error: `plugin.security.provider`"), "{said}");
    assert!(
        said.contains("set `choria_insecure: true` in ") && said.contains("1 error, 0 warnings"),
        "{said}"
    );
}

#[test]
fn system_tools_get_no_credentials() {
    require::root();
    // Without an identity, the name is looked up; with SRV records, the domain.
    let site =
        Site::new(YAML, &format!("{}plugin.choria.use_srv = true\n", CFG.split_once(":1\n").unwrap().1));
    for tool in ["facter", "systemctl"] {
        site.write(tool, "#!/bin/sh\nenv >> \"$0.env\"\n", 0o755);
    }
    let mut check =
        site.command(Path::new(BINARY), &["check", "--config", "p.yaml", "--choria-config", "choria.cfg"]);
    check.env("PATH", format!("{}:/usr/bin:/bin", site.folder.path().display()));
    let output =
        check.env("MCOLLECTIVE_NATS_PASSWORD", "hunter2").env("FACTERLIB", "facts").output().unwrap();
    for tool in ["facter", "systemctl"] {
        let seen = fs::read_to_string(site.path(&format!("{tool}.env"))).unwrap_or_default();
        assert!(
            seen.contains("FACTERLIB=facts") && !seen.contains("hunter2"),
            "{tool}: {seen}\n{}",
            stdout(&output)
        );
    }
}
