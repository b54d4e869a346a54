//! Runs `image/install.sh` under systemd. The first test follows the README, with a real Choria broker and server.

use quartermaster_test_support::manual::code_blocks;
use quartermaster_test_support::require;

use crate::packaging::machine::Machine;
use crate::support::free_port;

const ATTESTATION: &str = "/etc/choria/evidence.json";
const UNITS: &str = "choria-server.service quartermaster-evidence.path quartermaster-rescue.timer";
/// What OpenSSH 8.0 prints.
const OLD_KEYGEN: &str = "#!/bin/sh\necho 'unknown option -- Y' >&2\nexit 1\n";

/// One machine that is both the operator's and web1, which has Choria's unit and a host key.
struct FirstServer(Machine);

impl FirstServer {
    fn new(server: &str) -> Self {
        require::programs(&["ssh-keygen", "openssl"]);
        let machine = Machine::boot();
        let program = machine.bring(env!("CARGO_BIN_EXE_quartermaster"));
        machine.must(&format!(
            "set -e; mkdir -p /srv/site /srv/home /etc/ssh; ln -sf {program} /usr/bin/
             hostname web1.example.net; echo '127.0.0.1 web1.example.net localhost' > /etc/hosts
             rm -f /etc/ssh/ssh_host_*; ssh-keygen -qt ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key"
        ));
        let unit =
            format!("[Service]\nUser=root\nExecStart={server}\n[Install]\nWantedBy=multi-user.target\n");
        machine.put("/etc/systemd/system/choria-server.service", &unit);
        Self(machine)
    }

    /// With the files of `init`, and a process in place of Choria.
    fn without_choria() -> Self {
        let site = Self::new("/bin/sleep infinity");
        site.must("quartermaster init --broker localhost --names '*.example.net'");
        site
    }

    fn must(&self, script: &str) -> String {
        let remote = r#"scp() { cp "$1" "$2" /srv/home; }; ssh() { (cd /srv/home && "$2"); }"#;
        self.0.must(&format!("set -e; exec 2>&1; cd /srv/site; {remote}; {script}"))
    }

    fn until(&self, script: &str) {
        self.0.until(script, &format!("cd /srv/site; {{ {script}; }} || {{ sleep 0.5; false; }}"));
    }
}

#[test]
fn readme_binds_the_first_server() {
    let site = FirstServer::new("/usr/bin/choria server --config=/etc/choria/server.conf");
    site.must(&format!("ln -sf {} /usr/bin/choria", site.0.bring(require::fetched("choria"))));
    let blocks = code_blocks("README.md").into_iter().filter(|(language, _)| language == "sh");
    let commands: String = blocks.map(|(_, text)| text).collect();
    let [init, broker, run, install, hosts] =
        <[&str; 5]>::try_from(commands.lines().collect::<Vec<_>>()).unwrap();

    let addresses = format!("localhost:{} --listen 127.0.0.1:{}", free_port(), free_port());
    site.must(&init.replace("choria.example.net", &addresses));
    for (line, log) in [(broker, "broker"), (run, "run")] {
        site.must(&line.replace('&', &format!("> /tmp/{log}.log 2>&1 &")));
    }
    site.until(hosts);
    assert_eq!(site.must(install), "Installed, and restarted Choria.\n");
    site.until(&format!("{hosts} | grep -w serving"));

    let host_key = site.must("ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub");
    let host = site.must("quartermaster host web1.example.net --json");
    assert!(host.contains(host_key.split(' ').nth(1).unwrap()), "{host}");
    assert_eq!(site.must("grep -c 'Provisioned web1' /tmp/run.log"), "1\n");
    assert_eq!(site.must(&format!("systemctl is-active {UNITS}")), "active\n".repeat(3));
    assert_eq!(site.must("stat -c %a /etc/choria/provisioning.jwt"), "600\n");

    site.must(install);
    assert!(
        site.must(&format!("cat {ATTESTATION}")).contains("BEGIN SSH SIGNATURE"),
        "the attestation stays"
    );
}

#[test]
fn old_openssh_gets_the_rest() {
    let site = FirstServer::without_choria();
    site.must("image/install.sh");
    assert!(site.must(&format!("cat {ATTESTATION}")).contains("announced"));
    site.must("rm /etc/choria/provisioning.jwt /usr/local/sbin/quartermaster-*");
    site.0.put("/srv/home/ssh-keygen", OLD_KEYGEN);

    let said = site.must("chmod +x /srv/home/ssh-keygen; PATH=/srv/home:$PATH image/install.sh");

    assert!(said.contains("attestation was not installed, because it needs OpenSSH 8.1"), "{said}");
    assert_eq!(site.must("ls /etc/choria | grep -e provisioning -e evidence"), "provisioning.jwt\n");
    assert_eq!(site.must("ls /usr/local/sbin | grep quartermaster"), "quartermaster-rescue\n");
    site.must("systemctl is-active choria-server");
}

#[test]
fn image_starts_nothing_and_keeps_no_attestation() {
    let site = FirstServer::without_choria();

    let said =
        site.must(&format!("mkdir -p /etc/choria; echo signed > {ATTESTATION}; image/install.sh --image"));

    assert!(said.contains("Delete /etc/ssh/ssh_host_*"), "{said}");
    assert!(site.must(&format!("cat {ATTESTATION}")).contains("announced"));
    assert_eq!(site.must(&format!("systemctl is-enabled {UNITS}")), "enabled\n".repeat(3));
    assert_eq!(site.must(&format!("systemctl is-active {UNITS} || true")), "inactive\n".repeat(3));
}

#[test]
fn root_directory_needs_choria_and_gets_everything() {
    let site = FirstServer::without_choria();
    site.must("mkdir -p disk/etc/systemd/system disk/usr/bin; cp $(command -v ssh-keygen; command -v openssl) disk/usr/bin");
    let refusal = site.must("! image/install.sh --root disk");
    assert!(refusal.contains("Install Choria"), "{refusal}");

    site.must(
        "cp /etc/systemd/system/choria-server.service disk/etc/systemd/system; image/install.sh --root disk",
    );

    assert_eq!(site.must(&format!("systemctl --root=disk is-enabled {UNITS}")), "enabled\n".repeat(3));
    assert_eq!(site.must("ls disk/etc/choria"), "evidence.json\nprovisioning.jwt\n");
    site.must("test ! -e /etc/choria/provisioning.jwt; test ! -e /usr/local/sbin/quartermaster-rescue");
}
