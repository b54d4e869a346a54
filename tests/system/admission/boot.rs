//! Follows docs/mesh/setup.md from power-on to a secret file: a real Choria broker and server, systemd, and the package.

use std::fmt::Write as _;

use quartermaster_test_support::require;
use serde_json::Value;

use crate::packaging::machine::Machine;
use crate::support::free_port;

fn blocks(language: &str) -> Vec<String> {
    let page =
        concat!(include_str!("../../../docs/admission.md"), include_str!("../../../docs/mesh/setup.md"));
    page.split(&format!("```{language}\n"))
        .skip(1)
        .map(|rest| rest.split("```").next().unwrap().to_owned())
        .collect()
}

/// What cloud-init does with the documented user data, as a script. PyYAML reads it, as in cloud-init.
fn cloud_init(machine: &Machine, user_data: &str) -> String {
    machine.put("/tmp/user-data", user_data);
    let read = "/usr/bin/python3 -c 'import json, yaml; print(json.dumps(yaml.safe_load(open(\"/tmp/user-data\"))))'";
    let data: Value = serde_json::from_str(&machine.must(read)).unwrap();
    let mut script = format!("hostname {}\n", data["fqdn"]);
    for file in data["write_files"].as_array().unwrap() {
        let [path, content, mode] = ["path", "content", "permissions"].map(|key| file[key].as_str().unwrap());
        writeln!(script, "install -m {mode} /dev/stdin {path} <<'END'\n{}\nEND", content.trim()).unwrap();
    }
    script + "rm -f /etc/ssh/ssh_host_*; ssh-keygen -A\n"
}

fn from_power_on_to_files(option: &str) {
    require::programs(&["ssh-keygen", "openssl"]);
    let blocks = blocks("sh");
    let machine = Machine::boot();
    let program = machine.bring(require::fetched("choria"));
    let nats = machine.bring(require::nats_server());
    machine.install();

    let [choria, mesh, page] = [(); 3].map(|()| free_port());
    machine.must("mkdir -p /srv/site /etc/choria /etc/ssh");
    machine.must(&format!(
        "ln -s '{program}' /usr/local/bin/choria && ln -s '{nats}' /usr/local/bin/nats-server"
    ));
    // The operator's programs run on the same machine. A command is repeated until the one before it has started.
    let operator = |line: &str| {
        // Equal ports stay equal.
        let line = line.replace("--broker choria.example.net", "--broker localhost:4222");
        let line = line.replace(":4222", &format!(":{choria}")).replace(":4333", &format!(":{mesh}"));
        let line = line.replace("mesh.example.net", "127.0.0.1");
        let line = line.replace("--admission", &format!("--admission --listen 127.0.0.1:{page} {option}"));
        let line =
            line.strip_suffix('&').map_or(line.clone(), |line| format!("{line} >> /tmp/operator.log 2>&1 &"));
        machine.until(&line, &format!("cd /srv/site; export QM_MESH_SITE=$PWD/mesh USER=ann PATH=/usr/local/bin:/usr/bin:/bin; {line}"));
    };
    machine.must("cd /srv/site && mkdir -p site/modules/app/templates && printf hunter2 > password.txt");
    machine.put("/srv/site/site/mesh.yaml", "assignments: {web1.example.net: [app]}\n");
    machine.put("/srv/site/site/modules/app/templates/app.conf", "${secret:password}");
    let module = r#"{"files": [{"path": "/etc/app.conf", "template": "app.conf", "owner-at-runtime": "owned"}], "secrets": [{"name": "password"}]}"#;
    machine.put("/srv/site/site/modules/app/module.json", module);
    let [image, init, network] = ["install.sh", "--mesh", "own/app/password"]
        .map(|word| blocks.iter().find(|block| block.contains(word)).unwrap());
    init.lines().chain(network.lines()).filter(|line| !line.starts_with("export")).for_each(operator);

    let user_data =
        self::blocks("yaml").into_iter().find(|block| block.starts_with("#cloud-config")).unwrap();
    let invitation = machine.must("cat /srv/site/invitation.json");
    let user_data = user_data.replace(r#"{"quartermaster_invitation":"…"}"#, invitation.trim());
    machine.put("/usr/local/bin/cloud-init", &cloud_init(&machine, &user_data));
    let unit = |name: &str, text: &str| {
        machine.put(
            &format!("/etc/systemd/system/{name}.service"),
            &format!("{text}\n[Install]\nWantedBy=multi-user.target\n"),
        );
        machine.must(&format!("systemctl enable {name}"));
    };
    unit(
        "cloud-init",
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/sh -ec 'sleep 1; . /usr/local/bin/cloud-init'",
    );
    unit("choria-server", &format!("[Service]\nExecStart={program} server --config=/etc/choria/server.conf"));
    operator(&format!("{image}systemctl enable quartermaster-join"));

    // The boot. From here on, the test only looks.
    machine.must("systemctl start --no-block multi-user.target");
    machine.until("the secret is in its file", "grep -qx hunter2 /etc/app.conf");
    let host_key = machine.must("ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub");
    operator(&format!(
        "quartermaster host web1.example.net | grep -F 'is bound to the host key {}'",
        host_key.split(' ').nth(1).unwrap()
    ));
    let (log, journal) = (machine.must("cat /tmp/operator.log"), machine.must("journalctl --no-pager"));
    assert!(
        !journal.contains("ordering cycle") && log.contains("Provisioned web1.example.net"),
        "{journal}\n{log}"
    );
}

#[test]
fn with_tokens() {
    from_power_on_to_files("");
}

#[test]
#[ignore = "long: the other kind of network"]
fn with_certificates() {
    from_power_on_to_files("--certificates");
}
