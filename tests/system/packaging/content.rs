//! Checks the contents of the package, also with Debian's and systemd's own tools.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use quartermaster_emulator::emulate::{PrepareSettings, prepare};
use quartermaster_test_support::require;

use super::shipped::{PROGRAMS, REPOSITORY, package, rpm_package, run, text_of, unpacked};
use crate::support::{BrokerOptions, Daemon, append, eventually};

fn read(path: impl AsRef<Path>) -> String {
    let path = path.as_ref();
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn shipped(path: &str) -> String {
    read(Path::new(REPOSITORY).join("packaging").join(path))
}

const UNITS: [&str; 6] = [
    "quartermaster.service",
    "quartermaster-engine.service",
    "quartermaster-node.service",
    "quartermaster-vault.service",
    "quartermaster-mesh.service",
    "quartermaster-join.service",
];

/// All values of a key in a unit, in order.
fn values<'a>(unit: &'a str, key: &str) -> Vec<&'a str> {
    let assigned = unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    assigned.collect()
}

#[test]
fn the_package_holds_program_units_pages_and_completions() {
    let tree = unpacked();
    let modes = [
        ("usr/bin/quartermaster", 0o755),
        ("usr/bin/quartermaster-lab", 0o755),
        ("usr/bin/quartermaster-mesh", 0o755),
        ("usr/lib/quartermaster/healthcheck", 0o755),
        ("usr/lib/quartermaster/with-changes", 0o755),
        ("usr/lib/quartermaster/validators/check-nginx", 0o755),
        ("usr/lib/quartermaster/validators/check-sshd", 0o755),
        ("usr/lib/quartermaster/validators/check-sudo", 0o755),
        ("usr/lib/quartermaster/validators/check-systemd", 0o755),
        ("usr/lib/systemd/system/quartermaster.service", 0o644),
        ("usr/lib/systemd/system/quartermaster-engine.service", 0o644),
        ("usr/lib/systemd/system/quartermaster-node.service", 0o644),
        ("usr/lib/systemd/system/quartermaster-vault.service", 0o644),
        ("usr/lib/sysusers.d/quartermaster.conf", 0o644),
        ("usr/lib/tmpfiles.d/quartermaster.conf", 0o644),
        ("etc/quartermaster/provisioner.yaml", 0o640),
        ("etc/quartermaster/choria.cfg", 0o640),
        ("etc/default/quartermaster", 0o644),
        ("etc/default/quartermaster-node", 0o644),
        ("etc/default/quartermaster-vault", 0o644),
        ("etc/logrotate.d/quartermaster", 0o644),
        ("usr/share/man/man1/quartermaster.1.gz", 0o644),
        ("usr/share/man/man1/quartermaster-run.1.gz", 0o644),
        ("usr/share/bash-completion/completions/quartermaster", 0o644),
        ("usr/share/zsh/vendor-completions/_quartermaster", 0o644),
        ("usr/share/fish/vendor_completions.d/quartermaster.fish", 0o644),
        ("usr/share/doc/quartermaster/production.md", 0o644),
        ("usr/share/doc/quartermaster/pictures/fleet.png", 0o644),
        ("usr/share/doc/quartermaster/examples/helpers/shell/simple.sh", 0o755),
        ("usr/share/doc/quartermaster/monitoring/alerts.yaml", 0o644),
        ("usr/share/doc/quartermaster/copyright", 0o644),
        ("usr/share/doc/quartermaster/LICENSE", 0o644),
        ("usr/share/doc/quartermaster/changelog.gz", 0o644),
        ("DEBIAN/postinst", 0o755),
        ("DEBIAN/prerm", 0o755),
        ("DEBIAN/postrm", 0o755),
    ];
    for (path, mode) in modes {
        let found = fs::metadata(tree.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
        assert_eq!(format!("{:o}", found.permissions().mode() & 0o7777), format!("{mode:o}"), "{path}");
    }
    let conffiles = read(tree.join("DEBIAN/conffiles"));
    let conffiles: BTreeSet<&str> = conffiles.lines().collect();
    let edited = [
        "/etc/default/quartermaster",
        "/etc/default/quartermaster-node",
        "/etc/default/quartermaster-vault",
        "/etc/logrotate.d/quartermaster",
        "/etc/quartermaster/choria.cfg",
        "/etc/quartermaster/provisioner.yaml",
    ];
    assert_eq!(
        conffiles,
        BTreeSet::from(edited),
        "an upgrade asks before it replaces what a site has edited"
    );
    let listed = text_of(&run("dpkg-deb", &["-c", package().to_str().unwrap()]));
    assert!(listed.lines().all(|line| line.split_whitespace().nth(1) == Some("root/root")), "{listed}");
}

#[test]
fn rpm_marks_documents_and_manual_pages() {
    let package = rpm_package();
    let format = "[%{FILEMODES:perms} %{FILENAMES} %{FILEFLAGS:fflags}\\n]";
    let listed =
        text_of(&run("rpm", &["--query", "--queryformat", format, "--package", package.to_str().unwrap()]));

    for expected in [
        "-rw-r--r-- /usr/share/man/man1/quartermaster.1.gz d",
        "-rw-r--r-- /usr/share/doc/quartermaster/production.md d",
        "-rwxr-xr-x /usr/share/doc/quartermaster/examples/helpers/shell/simple.sh d",
        // `--excludedocs` keeps a license.
        "-rw-r--r-- /usr/share/doc/quartermaster/copyright l",
    ] {
        assert!(listed.lines().any(|line| line == expected), "{expected}: {listed}");
    }

    for file in listed.lines().filter(|line| line.starts_with('-') && !line.contains("/copyright ")) {
        let is_document = file.contains(" /usr/share/doc/") || file.contains(" /usr/share/man/");
        assert_eq!(file.ends_with(" d"), is_document, "{file}");
    }
}

#[test]
#[ignore = "long: lintian reads the unoptimized binaries"]
fn lintian_finds_no_new_errors() {
    require::programs(&["lintian"]);
    let accepted = [
        // The project has no mail address.
        "bogus-mail-host",
        "bogus-mail-host-in-debian-changelog",
        // Only in the package of the tests. A release is static and compressed.
        "missing-dependency-on-libc",
        "uses-no-compression-for-data-tarball",
    ];

    let accepted = format!("--suppress-tags={}", accepted.join(","));
    text_of(&run("lintian", &["--allow-root", "--fail-on=error", &accepted, package().to_str().unwrap()]));
}

#[test]
fn the_units_are_ones_that_systemd_understands() {
    let tree = unpacked();
    require::programs(&["systemd-analyze"]);
    // systemd-analyze looks for the programs that the unit starts, so use the package's files as root.
    fs::create_dir_all(tree.join("bin")).unwrap();
    fs::copy("/bin/true", tree.join("bin/kill")).unwrap();
    fs::copy("/bin/true", tree.join("bin/grep")).unwrap();
    let root = format!("--root={}", tree.display());
    let verified = run(
        "systemd-analyze",
        &[&["verify", "--man=no", "--recursive-errors=no", &root], &UNITS[..]].concat(),
    );
    let said = String::from_utf8_lossy(&verified.stderr);
    let ours: Vec<_> = said.lines().filter(|line| line.contains("quartermaster")).collect();
    assert!(verified.status.success() && ours.is_empty(), "{said}");
}

#[test]
fn the_units_are_hardened_as_far_as_their_work_allows() {
    let tree = unpacked();
    require::programs(&["systemd-analyze"]);
    // 0 is fully confined, 100 not at all. Remaining points: the network, a normal user account, and memory that helpers with a
    // JIT compiler need. The engine runs as root and writes files of other accounts.
    for (unit, most) in UNITS.into_iter().zip(["20", "26", "17", "17", "17", "45"]) {
        let path = tree.join("usr/lib/systemd/system").join(unit);
        let threshold = format!("--threshold={most}");
        let judged = run(
            "systemd-analyze",
            &["security", "--offline=yes", &threshold, "--no-pager", path.to_str().unwrap()],
        );
        assert!(judged.status.success(), "{}", String::from_utf8_lossy(&judged.stdout));
    }
}

#[test]
fn the_unit_says_what_the_service_manager_has_to_know() {
    let unit = shipped("systemd/quartermaster.service");
    for (key, expected) in [
        ("Type", "notify"),
        ("KillMode", "mixed"),
        ("Restart", "always"),
        ("RestartPreventExitStatus", "2 78"),
        ("User", "quartermaster"),
        ("ProtectSystem", "strict"),
        ("NoNewPrivileges", "yes"),
        ("StateDirectory", "quartermaster"),
        ("LogsDirectory", "quartermaster"),
        ("RuntimeDirectory", "quartermaster"),
        ("OOMPolicy", "continue"),
    ] {
        assert_eq!(values(&unit, key), [expected], "{key}");
    }
    assert_eq!(values(&unit, "WatchdogSec"), ["90s"], "longer than the process's own patience of a minute");
    // The unit must mention the settings that helpers may need.
    for opened in [
        "ReadWritePaths=",
        "ProtectHome=",
        "NoNewPrivileges=no",
        "RestrictAddressFamilies=",
        "DeviceAllow=",
        "PrivateTmp=no",
    ] {
        assert!(unit.lines().any(|line| line.starts_with('#') && line.contains(opened)), "{opened}");
    }
}

#[test]
fn accounts_and_folders_are_made_as_the_unit_expects_them() {
    let tree = unpacked();
    require::programs(&["systemd-sysusers", "systemd-tmpfiles"]);
    let root = tempfile::tempdir().unwrap();
    fs::create_dir_all(root.path().join("etc")).unwrap();
    let at = format!("--root={}", root.path().display());
    let file = |name: &str| tree.join("usr/lib").join(name).to_str().unwrap().to_owned();
    text_of(&run("systemd-sysusers", &[&at, &file("sysusers.d/quartermaster.conf")]));
    let accounts = read(root.path().join("etc/passwd"));
    for home in ["mesh-provisioner-client", "quartermaster-vault"] {
        assert!(accounts.contains(&format!(":/var/lib/{home}:/usr/sbin/nologin")), "{accounts}");
    }
    let account = accounts.lines().find(|line| line.starts_with("quartermaster:")).unwrap();
    assert!(account.ends_with(":/var/lib/quartermaster:/usr/sbin/nologin"), "{accounts}");
    // Only root can give files away.
    require::root();
    text_of(&run("systemd-tmpfiles", &[&at, "--create", &file("tmpfiles.d/quartermaster.conf")]));
    let look = format!(
        "cd '{}' && stat -c '%a %u %g %n' etc/quartermaster var/lib/quartermaster var/log/quartermaster",
        root.path().display()
    );
    let found = text_of(&run("sh", &["-c", &look]));
    let id = account.split(':').nth(2).unwrap();
    let expected = format!(
        "750 0 {id} etc/quartermaster\n700 {id} {id} var/lib/quartermaster\n750 {id} {id} var/log/quartermaster\n"
    );
    assert_eq!(found, expected);
}

#[test]
fn logrotate_understands_its_rules() {
    // Only root can rotate another user's logs.
    require::root();
    let logrotate = require::debian_tool("logrotate", "logrotate", &["libpopt0"]);
    // The account in the rules doesn't exist on this machine.
    let rules = shipped("logrotate")
        .replace("quartermaster-vault quartermaster-vault", "root root")
        .replace("quartermaster quartermaster", "root root");
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("rules");
    fs::write(&path, rules).unwrap();
    let tried = run(logrotate, &["--debug", "--state", "/dev/null", path.to_str().unwrap()]);
    let said = String::from_utf8_lossy(&tried.stderr);
    assert!(tried.status.success() && !said.contains("error:"), "{said}");
}

#[test]
fn the_shipped_files_have_only_the_gaps_that_a_site_has_to_fill() {
    let tree = unpacked();
    let file = |name: &str| tree.join("etc/quartermaster").join(name).to_str().unwrap().to_owned();
    let checked = std::process::Command::new(super::shipped::BINARY)
        .args([
            "check",
            "--json",
            "--config",
            &file("provisioner.yaml"),
            "--choria-config",
            &file("choria.cfg"),
        ])
        .env("USER", "quartermaster")
        .output()
        .unwrap();
    assert_eq!(checked.status.code(), Some(1));
    let answer: serde_json::Value = serde_json::from_slice(&checked.stdout).unwrap();
    let faults = answer["faults"].as_array().unwrap();
    let of_yaml = faults
        .iter()
        .filter(|fault| fault["file"].as_str().is_some_and(|file| file.contains("provisioner.yaml")));
    // Another program on this machine may use the port.
    let is_busy = |fault: &&serde_json::Value| {
        fault["key"] == "listen" && fault["what"].as_str().is_some_and(|what| what.contains("already in use"))
    };
    let of_yaml: Vec<_> = of_yaml
        .filter(|fault| fault["key"] != "logfile" && fault["line"].is_number() && !is_busy(fault))
        .collect();
    assert!(of_yaml.is_empty(), "{of_yaml:?}");
    let errors = faults.iter().filter(|fault| fault["severity"] == "error");
    assert!(errors.clone().any(|fault| fault["key"] == "helper"), "{faults:?}");
}

#[test]
fn shells_accept_the_completions() {
    let tree = unpacked();
    require::programs(&["bash", "fish", "zsh"]);
    let path = format!("PATH={}:{}", tree.join("usr/bin").display(), std::env::var("PATH").unwrap());
    for (shell, script, asks) in [
        (
            "bash",
            "bash-completion/completions/quartermaster",
            "COMP_WORDS=(quartermaster hosts --state fa) COMP_CWORD=3 && _clap_complete_quartermaster quartermaster fa && echo ${COMPREPLY[*]}",
        ),
        (
            "fish",
            "fish/vendor_completions.d/quartermaster.fish",
            "complete --do-complete 'quartermaster hosts --state fa'",
        ),
        // In zsh, completion only works in the line editor.
        ("zsh", "zsh/vendor-completions/_quartermaster", "echo failed"),
    ] {
        let script = read(tree.join("usr/share").join(script)).replace("compdef _", ": _");
        let said = text_of(&run("env", &[&path, shell, "-c", &format!("{script}\n{asks}")]));
        assert_eq!(said.trim(), "failed", "{shell}");
    }
}

#[test]
fn every_command_has_a_manual_page() {
    require::programs(&["groff"]);
    let tree = unpacked();
    let pages = tree.join("usr/share/man/man1");
    for program in PROGRAMS {
        let path = tree.join("usr/bin").join(program);
        let commands = text_of(&run(path, &["--help"]));
        let commands = commands.split("Usage:").nth(1).unwrap().split("Options:").next().unwrap();
        for command in commands
            .lines()
            .filter(|line| line.starts_with("  ") && !line.starts_with("   "))
            .filter_map(|line| line.split_whitespace().next())
            .filter(|command| *command != "help")
        {
            assert!(pages.join(format!("{program}-{command}.1.gz")).exists(), "no page for {command}");
        }
    }
    for page in fs::read_dir(&pages).unwrap() {
        let page = page.unwrap().path();
        let formatted =
            run("sh", &["-c", &format!("gzip -dc '{}' | groff -man -Tutf8 -ww -z 2>&1", page.display())]);
        assert_eq!(text_of(&formatted), "", "{}", page.display());
    }
}

/// The arguments of a Dockerfile instruction.
fn instruction(word: &str) -> Vec<String> {
    let lines = shipped("docker/Dockerfile").replace("\\\n", " ");
    let found = lines.lines().filter_map(|line| line.strip_prefix(word)?.strip_prefix(' '));
    found.map(str::to_owned).collect()
}

#[actix::test]
async fn the_images_health_check_asks_a_running_instance() {
    let broker = BrokerOptions::new().start();
    let dir = tempfile::tempdir().unwrap();
    let settings =
        PrepareSettings { broker: format!("127.0.0.1:{}", broker.port()), ..PrepareSettings::default() };
    let files = prepare(dir.path(), &settings).unwrap().plain;
    append(&files.config, "listen: 127.0.0.1:0\n");
    let mut daemon = Daemon::start(&files);
    daemon.listens().await;
    let check = instruction("HEALTHCHECK").pop().unwrap();
    let command: Vec<String> = serde_json::from_str(check.split_once("CMD").unwrap().1).unwrap();
    assert_eq!(command, ["/usr/lib/quartermaster/healthcheck"]);
    let asks = |port: u16| {
        let mut check =
            std::process::Command::new(Path::new(REPOSITORY).join("packaging/docker/healthcheck"));
        check.env("QM_HEALTH_PORT", port.to_string()).output().unwrap().status.success()
    };
    eventually("it is healthy", || asks(daemon.web_port().unwrap())).await;
    let port = daemon.web_port().unwrap();
    daemon.signal(rustix::process::Signal::TERM);
    assert!(daemon.ended().await.success());
    assert!(!asks(port), "nobody answers there any more");
}

#[test]
fn the_image_is_without_root_and_begins_with_the_program() {
    assert_eq!(instruction("USER"), ["8322:8322"]);
    assert_eq!(
        instruction("ENTRYPOINT"),
        [r#"["/usr/bin/quartermaster"]"#],
        "without a shell in between that keeps signals"
    );
    assert_eq!(instruction("STOPSIGNAL"), ["SIGTERM"]);
}

#[test]
fn the_chart_has_the_version_of_the_programs() {
    let chart = shipped("helm/quartermaster/Chart.yaml");
    for key in ["version", "appVersion"] {
        assert!(chart.lines().any(|line| line == format!("{key}: {}", env!("CARGO_PKG_VERSION"))), "{key}");
    }
}

#[test]
fn documented_images_have_the_tag_of_the_chart() {
    let folders = ["docs", "packaging"].map(|folder| format!("{REPOSITORY}/{folder}"));
    let commands = text_of(&run("grep", &["-rhE", "docker (build|tag|push) ", &folders[0], &folders[1]]));
    let words = commands.split(|letter: char| letter.is_whitespace() || letter == '`');
    let names = words.filter_map(|word| word.rsplit('/').next());
    let images: BTreeSet<_> = names.filter(|name| name.split(':').next() == Some("quartermaster")).collect();

    assert_eq!(images, BTreeSet::from([concat!("quartermaster:", env!("CARGO_PKG_VERSION"))]), "{commands}");
}
