//! Tests a running instance: its log file and how it ends.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use quartermaster_test_support::process::KillOnDrop;
use quartermaster_test_support::wait::eventually_blocking;

use super::site::{BINARY, CFG, Site, YAML, code, stderr};

/// A running instance that logs to `q.log`. Its broker doesn't exist.
struct Running {
    child: KillOnDrop,
    log: PathBuf,
}

impl Running {
    fn start(site: &Site) -> Self {
        // The umask that removes no permissions.
        let line =
            format!("umask 000; exec '{BINARY}' run --config p.yaml --choria-config choria.cfg --pid p.pid");
        let child = KillOnDrop(site.command(Path::new("/bin/sh"), &["-c", &line]).spawn().unwrap());
        let running = Self { child, log: site.path("q.log") };
        eventually_blocking("the log has lines", || {
            fs::metadata(&running.log).is_ok_and(|log| log.len() > 0)
        });
        running
    }

    fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.child.0);
        rustix::process::kill_process(pid, signal).unwrap();
    }
}

fn with_log() -> Site {
    Site::new(&format!("{YAML}logfile: FOLDER/q.log\n"), CFG)
}

#[test]
fn a_log_file_is_private_json_without_secrets_whatever_the_umask() {
    let site = with_log();
    let mut running = Running::start(&site);
    eventually_blocking("the instance is up", || site.path("p.pid").exists());
    running.signal(rustix::process::Signal::TERM);
    assert_eq!(
        running.child.0.wait().unwrap().code(),
        Some(0),
        "{}",
        fs::read_to_string(&running.log).unwrap()
    );
    assert!(!site.path("p.pid").exists());
    let mode = fs::metadata(&running.log).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, 0o640, "{mode:o}");
    let text = fs::read_to_string(&running.log).unwrap();
    assert!(!text.contains("s3cret"), "{text}");
    for line in text.lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        for key in ["time", "level", "msg", "component"] {
            assert!(line[key].is_string(), "{key}: {line}");
        }
    }
}

#[test]
fn a_hangup_opens_the_log_anew() {
    let site = with_log();
    let running = Running::start(&site);
    eventually_blocking("the instance is up", || site.path("p.pid").exists());
    fs::rename(&running.log, site.path("q.log.1")).unwrap();
    running.signal(rustix::process::Signal::HUP);
    eventually_blocking("it goes on in a new file", || {
        fs::read_to_string(&running.log).is_ok_and(|text| text.contains("Reopened the log file"))
    });
}

#[test]
fn the_port_of_the_running_instance_is_free_for_its_next_start() {
    // Below the range for outgoing connections, which could take the port.
    let is_free = |port: &u16| std::net::TcpListener::bind(("127.0.0.1", *port)).is_ok();
    let port = (rand::random_range(11_000..11_900)..12_000).find(is_free).unwrap();
    let more = format!("logfile: FOLDER/q.log\nstate_dir: FOLDER/state\nlisten: 127.0.0.1:{port}\n");
    let site = Site::new(&format!("{YAML}{more}"), CFG);
    let running = Running::start(&site);
    eventually_blocking("the instance is up", || site.path("p.pid").exists());
    site.checked(0, &[&format!("ok: web listener 127.0.0.1:{port}")]);
    // An instance with another state directory can't use the same port.
    let yaml = fs::read_to_string(site.path("p.yaml")).unwrap();
    fs::write(site.path("p.yaml"), yaml.replace("/state", "/other")).unwrap();
    site.checked(1, &["`listen`"]);
    drop(running);
}

#[test]
fn a_start_that_fails_after_all_parts_are_up_says_so_on_stderr() {
    let site = with_log();
    let output =
        site.run(&["run", "--config", "p.yaml", "--choria-config", "choria.cfg", "--pid", "no/p.pid"]);
    code(&output, 1);
    let said = stderr(&output);
    assert!(said.starts_with("error: could not start: could not write the process id to no/p.pid"), "{said}");
    assert!(fs::read_to_string(site.path("q.log")).unwrap().contains("no/p.pid"));
}
