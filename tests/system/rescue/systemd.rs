//! Follows docs/rescue.md under systemd, with a real Choria broker and server and the files of `init`.

use quartermaster_test_support::require;

use crate::packaging::machine::Machine;
use crate::support::free_port;

const PAGE: &str = include_str!("../../../docs/rescue.md");
const CONFIG: &str = "/etc/choria/server.conf";
const STATUS: &str = "/var/log/choria-status.json";
const INTERVAL: &str = "plugin.choria.status_update_interval";
/// What the unit of Choria's rpm has, and that of its Debian package lacks.
const RESTARTS: &str = "Restart=on-failure\nRestartSec=5s";

/// One machine with broker, provisioner and server. Unless a test starts the timer, it runs each check itself.
struct RescueMachine {
    machine: Machine,
    broker: String,
    rules: String,
}

impl RescueMachine {
    fn new(init: &str, unit: &str) -> Self {
        let machine = Machine::boot();
        let choria = machine.bring(require::fetched("choria"));
        let program = machine.bring(env!("CARGO_BIN_EXE_quartermaster"));
        machine.must(&format!(
            "mkdir -p /srv/site /etc/choria; ln -sf {choria} {program} /usr/bin/
             hostname web1.example.net; echo '127.0.0.1 localhost web1.example.net' > /etc/hosts"
        ));

        let broker = format!("localhost:{}", free_port());
        let mut site = Self { machine, broker, rules: String::new() };
        site.must(&format!(
            "quartermaster init --broker {} --names '*.example.net' --listen 127.0.0.1:{} {init}
             echo 'staging: {{confirm_within: 5s}}\nretry: {{first: 1s, cap: 2s}}' >> provisioner/provisioner.yaml
             echo '{{\"role\": \"web\"}}' > /etc/choria/facts.json",
            site.broker,
            free_port(),
        ));
        site.rules = site.must("cat provisioner/rules.yaml");

        site.add_unit("broker", "choria broker run --config=/srv/site/broker/broker.conf");
        site.add_unit("quartermaster", "quartermaster run\nWorkingDirectory=/srv/site");
        site.add_unit("choria-server", &format!("choria server --config={CONFIG}\nKillMode=process\n{unit}"));

        site.must(
            PAGE.split("```sh\n")
                .find(|block| block.starts_with("image/install.sh"))
                .unwrap()
                .split("```")
                .next()
                .unwrap(),
        );
        // These servers don't attest a host key.
        site.must("rm -f /etc/choria/evidence.json; systemctl daemon-reload");
        site.edit(
            "service",
            "[Service]\nEnvironment=QM_RESCUE_AFTER=2 QM_RESCUE_MAX_AFTER=2 QM_RESCUE_WAIT=2",
        );
        site
    }

    fn add_unit(&self, name: &str, command: &str) {
        let text = format!("[Service]\nUser=root\nExecStart=/usr/bin/{command}\n");
        self.machine.put(&format!("/etc/systemd/system/{name}.service"), &text);
    }

    fn edit(&self, kind: &str, text: &str) {
        let folder = format!("/etc/systemd/system/quartermaster-rescue.{kind}.d");
        self.must(&format!("mkdir -p {folder}; echo '{text}' > {folder}/test.conf; systemctl daemon-reload"));
    }

    fn must(&self, script: &str) -> String {
        self.machine.must(&format!("set -e; cd /srv/site; {script}"))
    }

    fn until(&self, script: &str) {
        self.machine.until(script, &format!("cd /srv/site; {{ {script}; }} || {{ sleep 0.5; false; }}"));
    }

    fn shows(&self, pattern: &str) {
        self.until(&format!("quartermaster hosts | grep '{pattern}'"));
    }

    fn serves_after(&self, note: &str) {
        self.until(&format!(
            "quartermaster host web1.example.net | grep '{note}' && quartermaster hosts | grep -w serving"
        ));
    }

    /// Adds a setting to the rules of `init`. Its value is in a table, so another value is no new revision.
    fn set(&self, key: &str, value: &str) {
        let often = if key == INTERVAL { String::new() } else { format!("    {INTERVAL}: 1\n") };
        let settings = format!("  configuration:\n{often}    {key}: ${{row.value}}\n");
        let rules = self.rules.replacen("  configuration:\n", &settings, 1) + "lookup: {file: hosts.csv}\n";

        self.machine
            .put("/srv/site/provisioner/hosts.csv", &format!("name,value\nweb1.example.net,{value}\n"));
        self.machine.put("/srv/site/provisioner/rules.yaml", &rules);
    }

    fn start(&self) {
        self.must("systemctl start broker quartermaster");
        self.until("quartermaster hosts");
        self.must("systemctl start choria-server");
    }

    fn check(&self, times: usize) {
        self.must(&"systemctl start quartermaster-rescue\n".repeat(times));
    }

    fn said(&self, words: &str) -> usize {
        self.must("journalctl --sync; journalctl -t quartermaster-rescue").matches(words).count()
    }

    /// Names, modes and contents.
    fn files(&self) -> String {
        self.must("find /etc/choria -type f -printf '%m ' -exec sha256sum {} ';' | sort")
    }

    fn is_left_alone(&self) {
        let state =
            || (self.files(), self.must("systemctl show -p InvocationID -p ActiveState choria-server"));
        let before = state();
        self.check(3);
        assert_eq!(state(), before);
    }

    /// Waits until the server has been provisioned this many times, and is missed.
    fn is_lost(&self, times: usize) {
        self.until(&format!("test $(journalctl -u quartermaster | grep -c 'Provisioned web1') = {times}"));
        self.shows("unconfirmed");
    }
}

fn wrong_port(init: &str, collective: &str) {
    let site = RescueMachine::new(init, "");
    site.set("plugin.choria.middleware_hosts", &format!("localhost:{}", free_port()));
    site.start();
    site.is_lost(1);

    site.must("systemctl stop choria-server");
    site.is_left_alone();
    site.must("systemctl stop broker; systemctl start choria-server");
    site.is_left_alone();

    // It gets the same reply once more, and not a third time.
    site.must("systemctl start broker");
    site.until("quartermaster hosts && quartermaster check --connect");
    site.check(2);
    site.is_lost(2);
    let files = site.files();
    site.check(3);
    site.until("quartermaster host web1.example.net --json | grep 'went missing twice'");

    // These attempts have replaced its key.
    site.must("systemctl stop quartermaster");
    site.check(2);
    assert_eq!(site.files(), files);

    site.set("plugin.choria.middleware_hosts", &site.broker);
    site.start();
    site.check(2);
    site.serves_after("the server stopped answering after an earlier configuration");
    site.check(1);
    assert_eq!(site.said("Rescuing this server, because its configuration has never connected"), 3);
    site.must("test ! -e /var/lib/quartermaster-rescue/saved");

    let ping = format!("HOME=/root USER=root client/choria ping --names --target {collective} -F");
    site.until(&format!("{ping} role=web | grep -x web1.example.net"));
    assert!(!site.must(&format!("{ping} role=db || true")).contains("web1"));
}

#[test]
#[ignore = "long: the other kind of network"]
fn wrong_port_with_tokens() {
    wrong_port("", "choria");
}

#[test]
fn wrong_port_with_certificates() {
    wrong_port("--certificates", "mcollective");
}

fn expiry(init: &str) {
    let site = RescueMachine::new(init, "");
    site.set("loglevel", "warn");
    site.must(
        "sed -i 's/validity: 90d/validity: 1m/; s/enabled: true/enabled: false/' provisioner/provisioner.yaml",
    );
    site.start();
    site.shows("serving");
    site.until(&format!("grep -E '\"uptime\":([2-9].|[0-9]{{3}}),' {STATUS}"));
    site.is_left_alone();

    site.must("systemctl stop quartermaster broker");
    site.until(&format!("test $(($(date +%s) - $(date -r {CONFIG} +%s))) -gt 62"));
    site.is_left_alone();

    // From here on, the timer runs the checks.
    site.must("sed -i 's/validity: 1m/validity: 90d/' provisioner/provisioner.yaml");
    site.edit("service", "[Service]\nEnvironment=QM_RESCUE_AFTER=10 QM_RESCUE_WAIT=100");
    site.edit(
        "timer",
        "[Timer]\nOnActiveSec=1s\nOnUnitInactiveSec=1s\nRandomizedDelaySec=0\nAccuracySec=1ms",
    );
    site.must("systemctl start broker quartermaster quartermaster-rescue.timer");
    site.until("journalctl -t quartermaster-rescue | grep 'Rescuing this server, because its credentials'");
    site.serves_after("credentials had expired, then it reappeared in provisioning mode");
}

#[test]
fn expired_token() {
    expiry("");
}

#[test]
#[ignore = "long: the other kind of network"]
fn expired_certificate() {
    expiry("--certificates");
}

#[test]
fn outage_of_its_own_broker() {
    let site = RescueMachine::new("", "");
    let own = format!("127.0.0.1:{}", free_port());
    site.set("plugin.choria.middleware_hosts", &own);
    site.must(&format!(
        "systemd-run --unit=own --socket-property=ListenStream={own} /lib/systemd/systemd-socket-proxyd {}",
        site.broker.replace("localhost", "127.0.0.1")
    ));
    site.start();
    site.shows("serving");

    site.must("systemctl stop own.socket own.service");
    site.until(&format!("grep '\"connected_server\":\"\"' {STATUS}"));
    site.is_left_alone();

    // What a reboot does.
    site.must("rm -r /run/quartermaster-rescue; systemctl restart choria-server");
    site.is_left_alone();
}

fn crash(unit: &str) {
    let site = RescueMachine::new("", unit);
    // Choria panics as soon as it has connected.
    site.set(INTERVAL, "0");
    site.start();
    site.is_lost(1);
    site.until("! systemctl is-active choria-server");

    if unit == RESTARTS {
        site.must("systemctl stop choria-server");
        site.is_left_alone();
        site.must("systemctl start choria-server");
    }

    site.set(INTERVAL, "1");
    site.until("systemctl start quartermaster-rescue; test -e /var/lib/quartermaster-rescue/saved");
    site.serves_after("the server stopped answering after an earlier configuration");
}

#[test]
fn crash_as_on_debian() {
    crash("");
}

#[test]
fn crash_loop_as_on_rhel() {
    crash(RESTARTS);
}
