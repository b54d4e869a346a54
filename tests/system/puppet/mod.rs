//! Follows docs/puppet.md with Debian's Puppet and PuppetDB, on a machine of its own under systemd.

use std::process::Command;
use std::time::{Duration, Instant};

use quartermaster_test_support::manual::code_blocks;
use quartermaster_test_support::{repository, require};
use serde_json::{Value, json};

use crate::packaging::machine::Machine;
use crate::support::free_port;

const MODULES: &str = "/etc/puppet/code/modules";
/// Exits with 0 without changes, with 2 after changes, and with 4 or 6 after a failure.
const APPLY: &str =
    "puppet apply --detailed-exitcodes --color=false --show_diff --hiera_config=/srv/hiera.yaml /srv/site.pp";
const HIERA: &str = "version: 5\ndefaults: {datadir: /srv, data_hash: yaml_data}\nhierarchy: [{name: all, path: common.yaml}]\n";
const CHORIA_PROCESS: &str = "systemctl show --value --property=MainPID choria-server";

/// The first block of the page in this language that contains `words`.
fn block(language: &str, words: &str) -> String {
    let mut blocks = code_blocks("docs/puppet.md").into_iter();
    blocks.find(|(found, text)| found == language && text.contains(words)).unwrap().1
}

/// A machine that is both the operator's and web1, with the site directory in /srv/site.
struct Node(Machine);

impl Node {
    fn boot(init_options: &str) -> Self {
        require::programs(&["puppet", "ssh-keygen", "openssl"]);
        let node = Self(Machine::boot());
        let program = node.0.bring(env!("CARGO_BIN_EXE_quartermaster"));

        node.0.must(&format!(
            "set -e; mkdir -p /srv/site /etc/ssh; ln -sf {program} /usr/bin/
             hostname web1.example.net; echo '127.0.0.1 web1.example.net localhost' > /etc/hosts
             rm -f /etc/ssh/ssh_host_*; ssh-keygen -qt ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key"
        ));
        // Puppet gets no network, because Facter would ask the metadata services of clouds.
        node.0.put("/usr/sbin/puppet", "#!/bin/sh\nexec unshare --net /usr/bin/puppet \"$@\"\n");
        node.0.must("chmod +x /usr/sbin/puppet");

        let (broker, page) = (free_port(), free_port());
        node.must(&format!(
            "quartermaster init --broker localhost:{broker} --listen 127.0.0.1:{page} --names '*.example.net' {init_options}"
        ));
        node
    }

    fn must(&self, script: &str) -> String {
        self.0.must(&format!("set -e; exec 2>&1; cd /srv/site; {script}"))
    }

    fn until(&self, script: &str) {
        self.0.until(script, &format!("cd /srv/site; {{ {script}; }} || {{ sleep 0.5; false; }}"));
    }

    /// Installs a package `choria` with the real program, and a unit that is neither enabled nor started.
    fn install_choria(&self) {
        let choria = self.0.bring(require::fetched("choria"));
        self.must(
            "mkdir -p /srv/deb/DEBIAN /srv/deb/etc/choria /srv/deb/etc/systemd/system; chmod -R 755 /srv/deb",
        );
        self.0.put(
            "/srv/deb/DEBIAN/control",
            "Package: choria\nVersion: 1\nArchitecture: all\nMaintainer: none\nDescription: none\n",
        );
        self.0.put(
            "/srv/deb/etc/systemd/system/choria-server.service",
            "[Service]\nUser=root\nExecStart=/usr/bin/choria server --config=/etc/choria/server.conf\n\
             [Install]\nWantedBy=multi-user.target\n",
        );
        self.must(&format!(
            "ln -sf {choria} /usr/bin/choria; dpkg-deb --build /srv/deb; dpkg --install /srv/deb.deb; systemctl daemon-reload"
        ));
    }

    fn put_into_hiera(&self, provisioning_jwt: &str, invitation: &str) {
        let data = block("yaml hiera", "").replace("eyJ…", provisioning_jwt);
        let options = "lookup_options:\n  quartermaster::invitation: {convert_to: Sensitive}\n";
        let data = data.replace("lookup_options:\n", options);
        self.0.put("/srv/common.yaml", &format!("{data}quartermaster::invitation: {}\n", json!(invitation)));
    }

    /// Runs Puppet, which must exit with this code. Returns its log.
    #[track_caller]
    fn apply(&self, code: u8) -> String {
        let log = self.must(&format!("LANG=C.UTF-8 {APPLY} && echo exit 0 || echo exit $?"));
        assert!(log.ends_with(&format!("exit {code}\n")), "{log}");
        log
    }
}

fn class_enrolls_a_server_and_leaves_it_alone(init_options: &str) {
    let node = Node::boot(&format!("--admission {init_options}"));
    node.install_choria();
    node.must("choria broker run --config broker/broker.conf > /tmp/broker.log 2>&1 &");
    node.must("quartermaster run > /tmp/run.log 2>&1 &");
    node.until("quartermaster invite web1.example.net > invitation.json");

    let modules = node.0.bring(repository().join("examples/puppet"));
    node.must(&format!(
        "mkdir -p {MODULES}; cp -r {modules}/quartermaster {MODULES}/; {}",
        block("sh", "image/quartermaster-*")
    ));
    let [token, invitation] =
        ["image/provisioning.jwt", "invitation.json"].map(|file| node.must(&format!("cat {file}")));
    node.put_into_hiera(&token, &invitation);
    node.0.put("/srv/hiera.yaml", HIERA);
    node.0.put("/srv/site.pp", &block("puppet", "class"));

    let log = node.apply(2);
    assert!(!log.contains(token.trim()) && !log.contains(invitation.trim()), "{log}");
    node.until("quartermaster hosts | grep -w serving");

    let host_key = node.must("ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub");
    let host = node.must("quartermaster host web1.example.net --json");
    assert!(host.contains(host_key.split(' ').nth(1).unwrap()), "{host}");
    let units = "choria-server.service quartermaster-evidence.path quartermaster-rescue.timer";
    assert_eq!(node.must(&format!("systemctl is-active {units}")), "active\n".repeat(3));
    assert_eq!(node.must(&format!("systemctl is-enabled {units}")), "enabled\n".repeat(3));
    assert_eq!(node.must("cd /etc/choria; stat -c %a provisioning.jwt invitation.json"), "600\n600\n");

    // A new provisioning.jwt is all that changes, although provisioning has written to /etc/choria.
    let provisioned = "find /etc/choria -type f ! -name provisioning.jwt -exec cksum {} + | sort";
    let before = node.must(&format!("{provisioned}; {CHORIA_PROCESS}"));
    node.must("quartermaster site set upgrades=true");
    let new_token = node.must("cat image/provisioning.jwt");
    assert_ne!(new_token, token);
    node.put_into_hiera(&new_token, &invitation);
    node.apply(2);
    assert_eq!(node.must("cat /etc/choria/provisioning.jwt"), new_token);
    assert_eq!(node.must(&format!("{provisioned}; {CHORIA_PROCESS}")), before);

    // Puppet has nothing to do, even for a server that has been shut down.
    node.must("systemctl stop choria-server");
    node.apply(0);
    assert_eq!(node.must(CHORIA_PROCESS), "0\n");
}

#[test]
fn class_with_tokens() {
    class_enrolls_a_server_and_leaves_it_alone("");
}

#[test]
#[ignore = "long: the other kind of network"]
fn class_with_certificates() {
    class_enrolls_a_server_and_leaves_it_alone("--certificates");
}

/// Starts PuppetDB, and gives it four nodes, of which `old1` is deactivated. Returns its ports for HTTP and HTTPS.
fn start_puppetdb(node: &Node) -> (u16, u16) {
    let [database, http, https] = [(); 3].map(|()| free_port());
    let script = node.0.bring(repository().join("tests/system/puppet/puppetdb.sh"));
    node.must(&format!("sh {script} {database} {http} {https}"));

    let nodes = format!("curl -fsS http://127.0.0.1:{http}/pdb/query/v4/nodes");
    let end = Instant::now() + Duration::from_mins(6);
    while !node.0.run(&nodes).status.success() {
        assert!(Instant::now() < end, "{}", node.must("tail -n 40 /tmp/puppetdb.log"));
        std::thread::sleep(Duration::from_secs(1));
    }

    let now = node.must("date -u +%FT%TZ");
    let submit = |command: &str, version: u8, name: &str, mut payload: Value| {
        payload["certname"] = name.into();
        payload["producer_timestamp"] = now.trim().into();
        node.0.put("/srv/command.json", &payload.to_string());
        node.must(&format!(
            "curl -fsS -H 'Content-Type: application/json' -d @/srv/command.json \
             'http://127.0.0.1:{http}/pdb/cmd/v1?command={command}&version={version}&certname={name}&secondsToWaitForCompletion=60'"
        ));
    };
    for (host, environment, extensions) in [
        ("db1", "production", json!({"pp_role": "Database"})),
        ("web1", "production", json!({})),
        ("test1", "testing", json!({})),
        ("old1", "production", json!({})),
    ] {
        let name = format!("{host}.example.net");
        let values = json!({"pp_role": "claimed", "trusted": {"certname": name, "extensions": extensions}});
        submit(
            "replace_facts",
            5,
            &name,
            json!({"environment": environment, "producer": "puppet", "values": values}),
        );
    }
    submit("deactivate_node", 3, "old1.example.net", json!({}));
    (http, https)
}

#[test]
#[ignore = "long: PuppetDB takes a minute to start"]
fn puppetdb_is_the_inventory() {
    require::programs(&["curl", "pg_createcluster"]);
    require::success(
        "Debian's puppetdb",
        Command::new("test").args(["-f", "/usr/share/puppetdb/puppetdb.jar"]),
    );
    let node = Node::boot("");
    let (http, https) = start_puppetdb(&node);

    let export = format!("cd provisioner; {}", block("sh", "curl").replace(":8081", &format!(":{https}")));
    node.must(&export);
    let from_file = block("yaml puppetdb", "");
    let lookup = block("yaml puppetdb-http", "").replace(":8080", &format!(":{http}"));
    let over_http = format!("{lookup}{}", from_file.split_once('\n').unwrap().1);

    for rules in [&from_file, &over_http] {
        node.0.put("/srv/site/provisioner/rules.yaml", rules);
        for (host, decision, field, expected) in [
            ("db1", "configure", "/stdout/configuration/collectives", "choria,database"),
            ("web1", "configure", "/stdout/configuration/collectives", "choria,unassigned"),
            ("test1", "defer", "/stdout/msg", "its environment is testing"),
            ("old1", "defer", "/stdout/msg", "not in PuppetDB"),
            ("new1", "defer", "/stdout/msg", "not in PuppetDB"),
        ] {
            let test = format!("quartermaster helper test --identity {host}.example.net --sample --json");
            let report: Value = serde_json::from_str(&node.must(&test)).unwrap();
            assert_eq!(
                (&report["decision"], report.pointer(field)),
                (&json!(decision), Some(&json!(expected))),
                "{rules}"
            );
        }
    }

    // PuppetDB refuses a client without a certificate, and the previous export stays.
    let exported = node.must("cat provisioner/nodes.json");
    let without_certificate: Vec<_> = export.lines().filter(|line| !line.contains("--cert ")).collect();
    assert!(!node.0.run(&format!("cd /srv/site; {}", without_certificate.join("\n"))).status.success());
    assert_eq!(node.must("cat provisioner/nodes.json"), exported);
}
