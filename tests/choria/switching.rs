//! Runs docs/switching.md as printed, with real servers and with files in the form of the Choria Provisioner.
//! Quartermaster stands in for that program too, with those files alone, so it keeps nothing about its servers.
use quartermaster_test_support::manual::{assert_shown, code_blocks};
use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::support::folder::{Folder, unchained};
use super::support::lab::lab;
use super::support::network::{Kind, Network};
use super::support::provisioner::Provisioner;
use super::support::site::Site;
use super::support::{PATIENCE, choria, eventually_blocking_within};

const WEB: &str = "web1.example.net";
const LATE: &str = "late.example.net";

/// The machine of the provisioner.
struct Machine {
    folder: Folder,
    old_program: Option<Provisioner>,
    network: Network,
    helper: Site,
}

impl Machine {
    fn with_old_program(kind: Kind, caller: &str) -> Self {
        require::programs(&["jq", "python3", "ruby"]);
        let network = Network::prepare(lab(), kind, &[WEB, LATE]);
        network.expire(if kind == Kind::Issuer { "signer.jwt" } else { "ca.pem" }, "30000h");
        network.expire(&format!("servers/{WEB}/provisioning.jwt"), "30000h");

        let mut folder = Folder::new();
        let path = |name: &str| folder.file(name).display().to_string();
        let replacements = [
            ("/etc/choria-provisioner", path("old")),
            ("/etc/quartermaster", path("provisioner")),
            ("/var/log/quartermaster", path("log")),
            ("/var/lib/quartermaster", path("state")),
            ("/etc/choria", network.server(WEB).folder().display().to_string()),
            ("-g quartermaster", "-g $(id -g)".to_owned()),
            ("CALLER", caller.to_owned()),
        ];
        folder.replacements.extend(replacements);
        folder.run(&format!(
            "mkdir -m 700 old provisioner log state; cd '{}'; cp choria.cfg ~/old
             cp provisioner.yaml ~/old/choria-provisioner.yaml; test ! -e issuer.seed || cp issuer.seed ~
             install -m 600 /dev/null ~/provisioner/provisioner.yaml",
            network.path().display()
        ));

        let helper = Site::open(network.path());
        let machine = Self { folder, old_program: Some(Provisioner::start(&network)), network, helper };
        machine.write_helper(kind, &json!({}));
        machine
    }

    /// A sample helper, whose policies are replaced by one for the admin and those in `more`.
    fn write_helper(&self, kind: Kind, more: &Value) {
        let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/helpers");
        let files = self.network.path().display();
        let program = if kind == Kind::Issuer {
            format!("{examples}/ruby/issuer.rb --issuer $(cat '{files}/issuer.public')")
        } else {
            format!("{examples}/python/x509.py --ca '{files}' --domain example.net")
        };

        let port = self.network.port();
        let policy = "policy default deny\nallow\tchoria=operator choria=tap.mcollective\t*\t*\t*\n";
        let own = json!({"action_policies": {"rpcutil.policy": policy}});
        let script = format!(
            "{program} --brokers nats://localhost:{port} < \"$1\" | jq 'del(.action_policies) + {own} * {more}'"
        );
        for name in [WEB, LATE] {
            self.helper.answer_by_script(name, &script);
        }
    }

    /// Runs a block, stands in for systemd, and returns the output.
    fn follow(&mut self, block: &str) -> String {
        let mut output = String::new();
        let mut script = String::new();

        for line in block.lines() {
            if line.starts_with("systemctl") {
                output += &self.folder.run(std::mem::take(&mut script).trim_end());
                self.act(unchained(line));
            } else {
                script.extend([line, "\n"]);
            }
        }
        output + &self.folder.run(&script)
    }

    fn act(&mut self, line: &str) {
        match line {
            "systemctl disable --now choria-provisioner" => self.old_program.take().unwrap().stop(),
            "systemctl enable --now choria-provisioner" => {
                self.old_program = Some(Provisioner::start(&self.network));
            }
            "systemctl disable --now quartermaster" => {
                let mut instance = self.folder.processes.pop().unwrap();
                instance.terminate();
                assert!(instance.wait("the instance to end", PATIENCE).success());
            }
            "systemctl enable --now quartermaster" => {
                self.folder.start("quartermaster run --config provisioner/provisioner.yaml");
                self.folder.answer("status", |status| status["ready"]["ready"] == true);
            }
            "systemctl restart quartermaster" => {
                self.act("systemctl disable --now quartermaster");
                self.act("systemctl enable --now quartermaster");
            }
            "quartermaster hosts" => self.folder.follow(line),
            _ => panic!("no stand-in for {line}"),
        }
    }
}

fn ends_with_a_renewed_server(kind: Kind, language: &str, caller: &str, credential: &str) {
    let mut machine = Machine::with_old_program(kind, caller);
    machine.network.start_binary(WEB, choria::OLD);
    machine.network.tap().startup(WEB, "server", 1);
    let first = machine.network.server(WEB).text(credential);

    let is_for_us = |name: &str| ["sh", "sh server", "json", language].contains(&name);
    let page: Vec<_> = code_blocks("docs/switching.md")
        .into_iter()
        .filter(|(name, _)| is_for_us(name))
        .map(|(_, text)| text)
        .collect();
    let [copy, exchange, login, policy, turn_on, allow, renew, all, back] = page.as_slice() else {
        panic!("{page:#?}")
    };

    let checked = machine.follow(copy);
    for lacking in
        ["after provisioning, add `fleet: {", "`renewal: {enabled: true}`", "`helper_dry_run: true`"]
    {
        assert!(checked.contains(lacking), "{checked}");
    }
    assert_shown("switching", "grep -vE", &checked);
    machine.follow(exchange);
    machine.follow(login);

    let tested = machine.folder.run("quartermaster helper test --identity web1.example.net");
    assert!(tested.contains(caller), "{tested}");
    machine.write_helper(kind, &serde_json::from_str(&policy.replace("CALLER", caller)).unwrap());
    let checked = machine.follow(turn_on);
    assert!(!checked.contains("note: to"), "{checked}");

    machine.follow(allow);
    assert_eq!(machine.network.server(WEB).text(credential), first);
    machine.act("quartermaster hosts");
    let renewed = machine.follow(renew);
    assert!(renewed.contains("up to date"), "{renewed}");
    assert_shown("switching", "first renewal", &renewed);
    machine.network.tap().startup(WEB, "server", 2);
    assert_ne!(machine.network.server(WEB).text(credential), first);
    machine.follow(all);

    // The old program takes new servers again.
    machine.follow(back);
    machine.network.start_server(LATE);
    machine.network.tap().startup(LATE, "server", 1);

    let collective = if kind == Kind::Issuer { "choria" } else { "mcollective" };
    eventually_blocking_within(PATIENCE, "both servers to obey the admin", || {
        let obeyed = machine.network.client(collective, "req rpcutil inventory --senders --sort").stdout;
        String::from_utf8(obeyed).unwrap().lines().eq([LATE, WEB]).then_some(())
    });
}

#[test]
fn with_certificates() {
    ends_with_a_renewed_server(
        Kind::X509,
        "sh certificates",
        "choria=provisioner.mcollective",
        "ssl/certificate.pem",
    );
}

#[test]
fn with_an_issuer() {
    ends_with_a_renewed_server(Kind::Issuer, "sh issuer", "choria=quartermaster", "server.jwt");
}
