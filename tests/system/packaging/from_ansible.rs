//! Follows docs/mesh/ansible.md as it is printed, with Debian's nginx and sshd, whose files the real Ansible writes.

use std::fs;
use std::process::{Command, Stdio};

use quartermaster_test_support::files::write_program;
use quartermaster_test_support::require;
use tempfile::TempDir;

use super::recipes::{Server, printed};
use crate::packaging::shipped::text_of;

const GUIDE: &str = include_str!("../../../docs/mesh/ansible.md");
const SHOP: &str = "/etc/nginx/sites-available/shop";
const SSHD: &str = "/etc/ssh/sshd_config.d/site.conf";

const SHOP_TEMPLATE: &str = "\
# {{ ansible_managed }}
server {
    listen {{ web_listen }};
{% for name in web_names | sort %}
    server_name {{ name }};
{% endfor %}
    return 200 {{ inventory_hostname }};
}
";
const SSHD_TEMPLATE: &str = "\
{{ ansible_managed | comment }}
ListenAddress {{ web_ssh_listen }}
PasswordAuthentication {{ web_passwords | default(false) | ternary('yes', 'no') }}
";
const HANDLERS: &str = "\
- {name: reload nginx, systemd_service: {name: nginx, state: reloaded}}
- {name: restart sshd, systemd_service: {name: ssh, state: restarted}}
";

/// What the packages' scripts would do, without starting a server on all addresses.
const INSTALL: &str = "
    set_up
    id sshd || useradd --system sshd
    mkdir -p /run/sshd
    cp /usr/share/openssh/sshd_config /etc/ssh/sshd_config
    ssh-keygen -A
    systemctl stop nginx ssh
    rm -f /etc/nginx/sites-enabled/* /etc/nginx/conf.d/* /etc/ssh/sshd_config.d/*
    ln -s /etc/nginx/sites-available/default /etc/nginx/sites-enabled/default";

/// All that a write, a restart or a reload would change.
const STATE: &str = "
    find /etc/nginx /etc/ssh /var/lib/shop ! -type d -printf '%p %i %C@\\n' | sort
    stat -c '%i %z' /var/lib/shop
    systemctl show nginx ssh --property=InvocationID,MainPID,ActiveState,ExecReload,StateChangeTimestampMonotonic";

/// Ansible's control node. In place of ssh, it has a script that enters the machine.
struct Ansible(TempDir);

impl Ansible {
    fn with_role(server: &Server, declaration: &str) -> Self {
        require::programs(&["/usr/bin/python3"]);
        let directory = tempfile::tempdir().unwrap();
        let (_, values) = declaration.split_once("    web:\n").unwrap();

        for (path, text) in [
            ("roles/web/tasks/main.yml", printed(GUIDE, "The role", "yaml")),
            ("roles/web/handlers/main.yml", HANDLERS),
            ("roles/web/defaults/main.yml", values),
            ("roles/web/templates/shop.j2", SHOP_TEMPLATE),
            ("roles/web/templates/sshd.j2", SSHD_TEMPLATE),
            ("site.yml", "- {hosts: web1, gather_facts: false, roles: [web]}\n"),
        ] {
            let path = directory.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        let enter = server.machine.entrance();
        let ssh = format!(
            "#!/bin/sh\nfor last; do :; done\nexec {enter} env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin sh -c \"$last\"\n"
        );
        write_program(directory.path().join("ssh"), &ssh);
        Self(directory)
    }

    /// Runs the playbook, and returns its output.
    fn play(&self, options: &[&str]) -> String {
        let directory = self.0.path();
        let mut command = Command::new("timeout");
        command.args(["240", &format!("{}/ansible-playbook", require::fetched("ansible"))]);
        command.args(["--inventory", "web1,", "site.yml"]).args(options).current_dir(directory);

        command.env("ANSIBLE_HOME", directory).env("ANSIBLE_SSH_EXECUTABLE", directory.join("ssh")).envs([
            ("ANSIBLE_SSH_TRANSFER_METHOD", "piped"),
            ("ANSIBLE_SSH_ARGS", "-C"),
            ("ANSIBLE_PIPELINING", "true"),
            ("ANSIBLE_REMOTE_TMP", "/tmp/ansible"),
            ("ANSIBLE_PYTHON_INTERPRETER", "/usr/bin/python3"),
            ("LC_ALL", "C.UTF-8"),
        ]);
        text_of(&command.stdin(Stdio::null()).output().unwrap())
    }
}

/// Gives the guide's addresses the server's own ports on the loopback interface.
fn localized(server: &Server, text: &str) -> String {
    text.replace("192.0.2.10:80", &format!("127.0.0.1:{}", server.http))
        .replace("192.0.2.10:22", &format!("127.0.0.1:{}", server.ssh))
}

/// Runs the guide's preview, and compares its exit code and its output with the guide's.
fn expect_preview(server: &Server, code: u8, shown: &str) {
    let preview = printed(GUIDE, "Preview", "sh").trim();
    let output = server.step(&format!("status=0; {preview} || status=$?; test $status = {code}"));
    assert_eq!(output, localized(server, shown));
}

#[test]
fn machine_moves_from_ansible_without_a_restart() {
    let server = Server::boot();
    let machine = &server.machine;
    server.step(INSTALL);

    let declaration = localized(&server, printed(GUIDE, "Write the module", "yaml"));
    let ansible = Ansible::with_role(&server, &declaration);
    let played = ansible.play(&[]);
    assert!(played.contains("changed=7 "), "{played}");
    server.step("eventually serves '' web1; ssh-keyscan -T 20 -p $ssh 127.0.0.1 | grep ssh-ed25519");

    machine.must(&format!("cp -r {} /tmp", machine.bring(ansible.0.path().join("roles"))));
    server.step(printed(GUIDE, "Write the module", "sh"));
    let plan = printed(GUIDE, "Write the module", "json");
    machine.put("/tmp/site/modules/web/module.json", plan);
    machine.put("/tmp/site/mesh.yaml", &declaration);
    server.step("eventually quartermaster-mesh status --fail-on any; quartermaster-mesh check site --strict");

    // The preview shows a planted difference, and leaves it alone.
    machine
        .must(&format!("sed -i s/www.example/old.example/ {SHOP}; chown www-data {SHOP}; chmod 664 {SHOP}"));
    let planted = machine.must(STATE);
    let shown: Vec<_> =
        GUIDE.split("```text\n").skip(1).map(|rest| rest.split_once("```").unwrap().0).collect();
    expect_preview(&server, 1, shown[0]);
    assert_eq!(machine.must(STATE), planted);

    ansible.play(&[]);
    let before = machine.must(STATE);
    expect_preview(&server, 0, shown[1]);
    server.step(printed(GUIDE, "Assign the module", "sh"));
    server.step("reports web '\"applied\"'");
    assert_eq!(machine.must(STATE), before, "the takeover has changed something");

    let mut plan: serde_json::Value = serde_json::from_str(plan).unwrap();
    plan["files"].as_array_mut().unwrap().retain(|file| file["path"] != SSHD);
    machine.put("/tmp/site/modules/web/module.json", &plan.to_string());
    server.step(printed(GUIDE, "Hand a file back", "sh"));
    assert_eq!(machine.must(STATE), before, "handing the file back has changed something");
    let checked = ansible.play(&["--check", "--diff"]);
    assert!(checked.contains("changed=0 "), "{checked}");

    // The mesh corrects the link, which is still its own, and leaves sshd's file alone.
    server.step(&format!(
        "echo '# edited' >> {SSHD}
         rm /etc/nginx/sites-enabled/shop
         systemctl restart quartermaster-node
         eventually test -L /etc/nginx/sites-enabled/shop
         grep edited {SSHD}"
    ));
}
