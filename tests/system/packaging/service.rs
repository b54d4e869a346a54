//! Tests the installed service under systemd, with a broker and servers.

use std::path::Path;
use std::time::Duration;

use quartermaster_emulator::emulate::Fleet;

use super::machine::Machine;
use super::shipped::{REPOSITORY, rpm_package};
use crate::support::site::{PATIENCE, Site};

/// Number of concurrent helpers.
const HELPERS: usize = 10;
/// Twice as many as helpers.
pub const SERVERS: usize = 20;

/// A site whose provisioner is the service on a machine.
pub struct Installed {
    pub machine: Machine,
    site: Site,
}

impl Installed {
    /// Installs the package with the site's files, without starting the service.
    fn new() -> Self {
        let machine = Machine::boot();
        machine.install();
        Self::on(machine)
    }

    /// Like [`Self::new`], on a machine that has the package.
    pub fn on(machine: Machine) -> Self {
        let site = Site::new();
        let installed = Self { machine, site };
        installed.configure("");
        installed
    }

    /// Copies the site's files to where the unit expects them. `helper_also` are shell lines added to the helper.
    fn configure(&self, helper_also: &str) {
        let Self { machine, site } = self;
        let old = site.files.dir.to_str().unwrap();
        for file in std::fs::read_dir(&site.files.dir).unwrap().flatten() {
            let (name, text) = (file.file_name(), std::fs::read_to_string(file.path()));
            if let Ok(text) = text {
                let path = format!("/etc/quartermaster/{}", name.to_str().unwrap());
                machine.put(&path, &text.replace(old, "/etc/quartermaster"));
                machine.must(&format!("chgrp quartermaster {path} && chmod 640 {path}"));
            }
        }
        let helper = std::fs::read_to_string(&site.files.helper).unwrap();
        let (before, after) = helper.split_once("printf").unwrap();
        machine.put("/etc/quartermaster/helper", &format!("{before}{helper_also}\nprintf{after}"));
        machine.must("chmod 755 /etc/quartermaster/helper");
        // Overwrite the shipped files to keep their owner and mode.
        let config = std::fs::read_to_string(&site.files.config).unwrap().replace(old, "/etc/quartermaster");
        let ours = ["helper:", "helper_timeout:", "logfile:", "workers:", "in_flight:"];
        let kept = config.lines().filter(|line| !ours.iter().any(|key| line.starts_with(key)));
        let ours = format!(
            "helper: /etc/quartermaster/helper\nlogfile: /var/log/quartermaster/quartermaster.log\nworkers: {HELPERS}\n\
             helper_timeout: 5m\nin_flight: {HELPERS}\n"
        );
        let config = format!("{}\n{ours}", kept.collect::<Vec<_>>().join("\n"));
        machine.put("/etc/quartermaster/provisioner.yaml", &config);
        let choria = std::fs::read_to_string(&site.files.choria_config).unwrap();
        machine.put("/etc/quartermaster/choria.cfg", &choria.replace(old, "/etc/quartermaster"));
    }

    fn log(&self) -> String {
        self.machine.must("cat /var/log/quartermaster/quartermaster.log")
    }

    pub async fn servers(&self) -> Fleet {
        self.site.servers("web", SERVERS, |_| ()).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_package_as_shipped_runs_as_its_own_account_and_its_log_can_be_rotated() {
    let installed = Installed::new();
    let machine = &installed.machine;
    machine.must("systemd-analyze verify quartermaster.service && systemctl start quartermaster");
    assert_eq!(machine.property("ActiveState"), "active");
    machine.until(
        "it is connected",
        "systemctl show --value -p StatusText quartermaster | grep -q 'working; connected'",
    );
    // Only root may write the configuration, only the group may read it, and the service owns its log.
    let modes = machine.must(
        "stat -c '%a %U %G %n' /etc/quartermaster /etc/quartermaster/provisioner.yaml /etc/quartermaster/choria.cfg \
         /var/lib/quartermaster /var/log/quartermaster /var/log/quartermaster/quartermaster.log",
    );
    let expected = "750 root quartermaster /etc/quartermaster\n\
        640 root quartermaster /etc/quartermaster/provisioner.yaml\n\
        640 root quartermaster /etc/quartermaster/choria.cfg\n\
        700 quartermaster quartermaster /var/lib/quartermaster\n\
        750 quartermaster quartermaster /var/log/quartermaster\n\
        640 quartermaster quartermaster /var/log/quartermaster/quartermaster.log\n";
    assert_eq!(modes, expected);
    let owner = machine.must("ps -o user= -p $(systemctl show --value -p MainPID quartermaster)");
    assert!("quartermaster".starts_with(owner.trim().trim_end_matches('+')), "{owner}");
    let version = machine.must("/usr/sbin/choria-provisioner --version");
    assert!(version.starts_with("choria-provisioner "), "{version}");
    let fleet = installed.servers().await;
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == SERVERS as u64).await.unwrap();

    // Rotate the log with the shipped rules: it is renamed, created again, and the service is notified.
    let logrotate = machine.bring_debian_tool("logrotate", &["libpopt0"]);
    machine.must(&format!("'{logrotate}' --force --state /run/rotate.state /etc/logrotate.d/quartermaster"));
    machine.until(
        "it goes on in the new file",
        "grep -q 'Reopened the log file' /var/log/quartermaster/quartermaster.log",
    );
    let rotated = machine
        .must("cd /var/log/quartermaster && stat -c '%a %U %n' * && grep -c 'is up' quartermaster.log.1");
    assert_eq!(rotated, "640 quartermaster quartermaster.log\n640 quartermaster quartermaster.log.1\n1\n");
    machine.must("systemctl reload quartermaster");
    machine.until("it has reloaded", "test $(systemctl show --value -p ActiveState quartermaster) = active");
    assert_eq!(machine.property("NRestarts"), "0");
    machine.must("systemctl stop quartermaster");
    assert_eq!(
        (machine.property("Result").as_str(), machine.property("ExecMainStatus").as_str()),
        ("success", "0")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: installs the package"]
async fn a_restart_with_ten_helpers_at_work_leaves_no_server_half_done() {
    let installed = Installed::new();
    let machine = &installed.machine;
    // A helper that receives SIGTERM records it.
    installed.configure(
        "trap 'echo TERM >> /var/lib/quartermaster/heard' TERM\necho $identity >> /var/lib/quartermaster/started\n\
         if [ -e /var/lib/quartermaster/endless ]; then sleep 300; fi\n\
         if [ -e /var/lib/quartermaster/slow ]; then for n in 1 2 3 4; do sleep 1; done; fi",
    );
    machine.must("touch /var/lib/quartermaster/slow && systemctl start quartermaster");
    let fleet = installed.servers().await;
    machine.until("ten helpers are at work", "test $(wc -l < /var/lib/quartermaster/started) -ge 10");
    machine.must("systemctl restart quartermaster && rm /var/lib/quartermaster/slow");
    let journal = machine.journal();
    assert!(!journal.contains("timed out") && !journal.contains("Killing process"), "{journal}");
    assert!(
        !machine.run("test -e /var/lib/quartermaster/heard").status.success(),
        "helpers heard of the stop"
    );
    machine.must("systemctl kill --kill-who=main --signal=HUP quartermaster");
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == SERVERS as u64).await.unwrap();
    for (name, server) in fleet.report().servers {
        assert_eq!(
            (server.record.configures, server.record.restarts),
            (1, 1),
            "{name}: {server:?}\n{}",
            installed.log()
        );
    }
    assert_eq!(machine.property("NRestarts"), "0");

    // The same with helpers that don't end in time: the main process kills them long before its own time limit.
    machine.must("touch /var/lib/quartermaster/endless && rm /var/lib/quartermaster/started");
    let others = installed.site.servers("db", SERVERS, |_| ()).await;
    machine.until("ten helpers are at work", "test $(wc -l < /var/lib/quartermaster/started) -ge 10");
    machine.must("rm /var/lib/quartermaster/endless && systemctl restart quartermaster");
    let journal = machine.journal();
    assert!(!journal.contains("timed out") && !journal.contains("Killing process"), "{journal}");
    others.wait_until(PATIENCE, |stats| stats.provisioned == SERVERS as u64).await.unwrap();
    for (name, server) in others.report().servers {
        let (configures, restarts) = (server.record.configures, server.record.restarts);
        assert_eq!((configures, restarts), (1, 1), "{name}: {server:?}\n{}", installed.log());
    }
}

#[test]
#[ignore = "long: installs the package"]
fn what_may_not_be_written_is_named_and_not_tried_again() {
    let installed = Installed::new();
    let machine = &installed.machine;
    // This configuration works by hand but fails as a service.
    let yaml = "/etc/quartermaster/provisioner.yaml";
    machine.must(&format!(
        "sed -i 's|^logfile:.*|logfile: /srv/q.log|' {yaml} && install -d -o quartermaster /srv"
    ));
    assert!(!machine.run("systemctl start quartermaster").status.success());
    // The last log lines appear in the journal a moment after the service's end.
    machine.until(
        "it says which folder",
        "journalctl --unit=quartermaster | grep 'Read-only file system' | grep -q '`/srv`'",
    );
    assert_eq!(
        (machine.property("ActiveState").as_str(), machine.property("NRestarts").as_str()),
        ("failed", "0")
    );
    assert_eq!(machine.property("ExecMainStatus"), "78");

    // One line in the unit allows the directory, as the message says.
    machine.must(
        "mkdir -p /run/systemd/system/quartermaster.service.d && install -d -o quartermaster /srv/logs && \
         printf '[Service]\\nReadWritePaths=/srv/logs\\n' > /run/systemd/system/quartermaster.service.d/open.conf && \
         systemctl daemon-reload && systemctl reset-failed quartermaster",
    );
    machine.must(&format!(
        "sed -i 's|^logfile:.*|logfile: /srv/logs/q.log|' {yaml} && systemctl start quartermaster"
    ));
    machine.must("test -s /srv/logs/q.log");

    // A wrong configuration is reported in the journal, and the service is not restarted.
    machine.must(&format!("systemctl stop quartermaster && echo 'workers: many' >> {yaml}"));
    assert!(!machine.run("systemctl start quartermaster").status.success());
    assert_eq!(
        (machine.property("ExecMainStatus").as_str(), machine.property("NRestarts").as_str()),
        ("78", "0")
    );
    machine.until("it says which key", "journalctl --unit=quartermaster | grep -q workers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: installs the package"]
async fn a_helper_that_may_not_write_names_the_path_in_the_log() {
    let installed = Installed::new();
    let machine = &installed.machine;
    installed.configure("echo $identity >> /srv/inventory || exit 1");
    machine.must("install -d -o quartermaster /srv && systemctl start quartermaster");
    let fleet = installed.servers().await;
    machine.until(
        "the helper's own words are in the log",
        "grep -q '/srv/inventory: Read-only file system' /var/log/quartermaster/quartermaster.log",
    );
    fleet.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: installs the package"]
async fn helpers_run_as_another_user_with_what_the_guide_adds_to_the_unit() {
    let installed = Installed::new();
    let machine = &installed.machine;
    let guide = std::fs::read_to_string(Path::new(REPOSITORY).join("docs/helpers.md")).unwrap();
    let added = guide.split("```ini helper_user\n").nth(1).unwrap().split("```").next().unwrap();
    let folder = "/run/systemd/system/quartermaster.service.d";
    machine.must(&format!(
        "useradd --system --user-group --no-create-home quartermaster-helper; mkdir {folder}"
    ));
    machine.put(&format!("{folder}/helper.conf"), added);
    installed.configure(
        "id -un >&2; cat /etc/quartermaster/signer.seed >&2; cat /proc/$PPID/environ >&2; (setsid sleep 600 &)",
    );
    machine.must(
        "mv /etc/quartermaster/helper /usr/local/bin/helper && \
         sed -i 's|^helper:.*|helper: /usr/local/bin/helper\\nhelper_user: quartermaster-helper|' /etc/quartermaster/provisioner.yaml && \
         systemctl daemon-reload && systemctl start quartermaster",
    );
    let fleet = installed.servers().await;
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == SERVERS as u64).await.unwrap();
    let log = installed.log();
    let said = |words: &str| log.lines().filter(|line| line.contains(words)).count();
    assert_eq!(said("Helper output: quartermaster-helper\""), SERVERS, "{log}");
    assert_eq!(said("signer.seed: Permission denied"), SERVERS, "{log}");
    assert_eq!(said("environ: Permission denied"), SERVERS, "{log}");
    machine.until("what helpers left behind has ended", "! pgrep -u quartermaster-helper");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long: installs the package"]
async fn a_supervisor_that_hangs_is_ended_and_started_again() {
    let installed = Installed::new();
    let machine = &installed.machine;
    machine.must(
        "mkdir -p /run/systemd/system/quartermaster.service.d && \
         printf '[Service]\\nWatchdogSec=6s\\n' > /run/systemd/system/quartermaster.service.d/soon.conf && \
         systemctl daemon-reload && systemctl start quartermaster",
    );
    let pid = machine.property("MainPID");
    // Longer than the watchdog's limit.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert_eq!((machine.property("MainPID"), machine.property("NRestarts").as_str()), (pid.clone(), "0"));
    let freeze = "import ctypes, sys, time\nlibc = ctypes.CDLL(None)\n\
        [libc.ptrace(request, int(sys.argv[1]), None, None) for request in (0x4206, 0x4207)]\ntime.sleep(20)\n";
    machine.put("/run/freeze.py", freeze);
    let thread = machine.must(&format!(
        "grep -l '^actix-rt|system' /proc/{pid}/task/*/comm | sed 's|.*/task/||;s|/comm||' | sort -n | head -n 1"
    ));
    machine.must(&format!("systemd-run --collect python3 /run/freeze.py {}", thread.trim()));
    machine.until(
        "it is started again",
        "test $(systemctl show --value -p NRestarts quartermaster) -ge 1 && systemctl is-active quartermaster",
    );
    machine.until("the journal says why", "journalctl --unit=quartermaster | grep -q atchdog");
}

#[test]
#[ignore = "long: installs the package"]
fn a_token_made_and_modes_set_as_documented_work_and_are_not_warned_about() {
    let installed = Installed::new();
    let machine = &installed.machine;
    let read = |page: &str| std::fs::read_to_string(format!("{REPOSITORY}/docs/{page}")).unwrap();
    let page = read("control.md");
    machine.must(page.lines().find(|line| line.starts_with("openssl rand")).unwrap());
    // For the site's own keys and tokens.
    let page = read("production.md");
    let modes = page.split('`').find(|code| code.starts_with("chgrp quartermaster FILE")).unwrap();
    machine.must(&modes.replace("FILE", "/etc/quartermaster/signer.seed"));
    machine.must("printf 'web:\\n  admin_token_file: /etc/quartermaster/admin.token\\n' >> /etc/quartermaster/provisioner.yaml");

    let account = "setpriv --reuid quartermaster --regid quartermaster --init-groups";
    let files = "--config /etc/quartermaster/provisioner.yaml --choria-config /etc/quartermaster/choria.cfg";
    for before in ["", account] {
        let checked = machine.must(&format!("{before} quartermaster check {files}"));
        assert!(!checked.contains("mode 0") && checked.contains("0 errors"), "{before}: {checked}");
    }
    machine.must("systemctl start quartermaster");
    machine.until("the verbs find the service by themselves", "quartermaster status");
    let order = r#"{"who": "kim@ops", "why": "broker upgrade"}"#;
    let pause = format!("http://127.0.0.1:{}/api/v1/pause", installed.site.monitor);
    machine.until(
        "the page takes the token",
        &format!(
            "curl -sf -H \"Authorization: Bearer $(cat /etc/quartermaster/admin.token)\" -d '{order}' {pause}"
        ),
    );
}

#[test]
#[ignore = "long: installs the package"]
fn a_drained_service_is_started_again_and_a_stopped_one_stays_down() {
    let installed = Installed::new();
    let machine = &installed.machine;
    machine.must("systemctl start quartermaster");
    let url = installed.site.broker.url();
    let pid = machine.property("MainPID");
    // Everyone who can reach a broker without permissions can do this.
    machine.until("it is drained", &format!("quartermaster drain --all --reason test --server {url}"));
    machine.until(
        "it is started again",
        &format!("systemctl is-active quartermaster && test $(systemctl show --value -p MainPID quartermaster) != {pid}"),
    );
    machine.must("systemctl stop quartermaster");
    assert_eq!(machine.property("ActiveState"), "inactive");
}

#[test]
#[ignore = "long: installs the package"]
fn the_package_goes_and_takes_what_a_purge_may_take() {
    let installed = Installed::new();
    let machine = &installed.machine;
    machine.must("systemctl enable --now quartermaster && systemctl is-enabled quartermaster");
    // An upgrade restarts running services.
    let before = machine.property("MainPID");
    machine.install();
    assert_ne!(machine.property("MainPID"), before);
    assert_eq!(machine.property("ActiveState"), "active");
    machine.must("dpkg --remove quartermaster");
    assert!(
        !machine.run("test -e /usr/bin/quartermaster || systemctl is-active quartermaster").status.success()
    );
    machine.must("! test -L /usr/sbin/choria-provisioner");
    machine.must("test -e /etc/quartermaster/provisioner.yaml && test -e /var/lib/quartermaster");
    machine.must("dpkg --purge quartermaster");
    machine.must("! test -e /etc/quartermaster/provisioner.yaml && ! test -e /var/lib/quartermaster && ! test -e /var/log/quartermaster");
}

#[test]
fn deb_obeys_policy_rc_d() {
    let installed = Installed::new();
    let machine = &installed.machine;
    machine.must("systemctl enable --now quartermaster.service quartermaster-join.path");

    let first = machine.property("MainPID");
    machine.install();
    let second = machine.property("MainPID");
    assert_ne!(second, first, "without a policy, an upgrade restarts the service");
    assert_eq!(machine.property("ActiveState"), "active");

    machine.put("/usr/sbin/policy-rc.d", "#!/bin/sh\n[ \"$1\" != quartermaster.service ] || exit 101\n");
    machine.must("chmod 755 /usr/sbin/policy-rc.d");
    machine.install();
    assert_eq!(machine.property("MainPID"), second, "the policy forbids the restart");

    machine.must("dpkg --remove quartermaster");
    assert_eq!(machine.property("MainPID"), second, "the policy forbids the stop");
    let unprotected = machine.must("systemctl show --value --property=ActiveState quartermaster-join.path");
    assert_eq!(unprotected, "inactive\n");
    assert_eq!(machine.must("find /etc/systemd/system -name 'quartermaster*'"), "", "all units are disabled");
}

#[test]
fn rpm_restarts_and_stops_the_service_without_debian_tools() {
    let package = rpm_package();
    let machine = Machine::boot();
    machine.must("rm /usr/bin/deb-systemd-invoke");
    // Debian's rpm has no database of installed packages, so dependencies can't be checked.
    let rpm = "rpm --force-debian --nodeps";
    let install = format!("{rpm} --upgrade --replacepkgs {}", machine.bring(package));
    machine.must(&install);

    let installed = Installed::on(machine);
    let machine = &installed.machine;
    machine.must("systemctl enable --now quartermaster");
    let before = machine.property("MainPID");
    machine.must(&install);
    assert_ne!(machine.property("MainPID"), before);
    assert_eq!(machine.property("ActiveState"), "active");

    machine.must(&format!("{rpm} --erase quartermaster"));
    assert_eq!(machine.property("ActiveState"), "inactive");
    assert_eq!(machine.must("find /etc/systemd/system /usr/share/doc -name 'quartermaster*'"), "");
}
