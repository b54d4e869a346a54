//! Tests each row of the table in docs/admission.md with real servers, the real script and OpenSSH, in both kinds of network.
use quartermaster_test_support::require;
use serde_json::Value;

use super::first_server::five_commands;
use super::support::folder::Folder;
use super::support::process::Process;
use super::support::{PATIENCE, eventually_blocking_within};

pub const CONFIG: &str = "provisioner/provisioner.yaml";
pub const ADMISSION: &str = "admission: {new: invited, machine_keys: required}";
/// For tests in which the evidence must be in time for the first attempt.
pub const PATIENT_ADMISSION: &str = "admission: {new: invited, machine_keys: required, evidence_within: 20s}";

/// What a machine does besides running its Choria server.
#[derive(Clone, Copy)]
pub enum Shows<'a> {
    Nothing,
    Attestation,
    AttestationFor(&'a str),
    /// The last evidence of the machine in this folder.
    CopyOf(&'a str),
}

/// A machine in the folder `PLACE/NAME.example.net`. It is switched off on drop.
pub struct Machine {
    pub dir: String,
    _processes: Vec<Process>,
}

/// The network of `init --admission`, with a running broker and provisioner.
pub struct AdmissionNetwork {
    pub folder: Folder,
}

impl AdmissionNetwork {
    pub fn start(option: &str, admission: &str) -> Self {
        require::programs(&["ssh-keygen"]);
        let (mut folder, commands) = (Folder::new(), five_commands());
        folder.follow(&format!("{} --admission {option}", commands[0]));
        // On a busy machine, the script may be too slow for one attempt.
        folder.change(
            CONFIG,
            ADMISSION,
            &format!("{admission}\nretry: {{first: 10s, cap: 10s}}\nstaging: {{canary: 20}}"),
        );
        folder.change(
            "provisioner/rules.yaml",
            "  configuration:\n",
            "  configuration:\n    plugin.site.role: '${try(machine.labels.role, \"none\")}'\n",
        );
        commands[1..3].iter().for_each(|line| folder.follow(line));
        folder.answer("status", |status| status["ready"]["ready"] == true);
        Self { folder }
    }

    pub fn restart_with(&mut self, old: &str, new: &str) {
        drop(self.folder.processes.pop());
        self.folder.change(CONFIG, old, new);
        self.folder.follow(&five_commands()[2]);
        self.folder.answer("status", |status| status["ready"]["ready"] == true);
    }

    /// Repeats a command, because a busy instance may not answer in time.
    pub fn order(&self, line: &str) {
        eventually_blocking_within(PATIENCE, line, || {
            self.folder.attempt(line).status.success().then_some(())
        });
    }

    /// Boots a machine. Its host key is made at its first boot.
    pub fn boot(&mut self, place: &str, name: &str, shows: Shows<'_>, invitation: Option<&str>) -> Machine {
        let (dir, own) = (format!("{place}/{name}.example.net"), format!("{name}.example.net"));
        self.folder.run(&format!("mkdir -p {dir}; cp image/provisioning.jwt {dir}; [ -e {dir}/host ] || ssh-keygen -qt ed25519 -N '' -f {dir}/host"));
        if let Some(file) = invitation {
            self.folder.run(&format!("cp {file} {dir}/invitation.json"));
        }
        let first = self.folder.processes.len();
        // This loop stands for the path unit, which tests/system/admission/boot.rs runs.
        let watch = |name: &str| {
            format!(
                "sh -c 'cd {dir}; while sleep 0.1; do for key in server.seed ssl/private.pem; do \
                 if [ -e $key ]; then if [ ! -e evidence.json ] || [ $key -nt evidence.json ]; then ~/image/quartermaster-evidence . host {name}; fi; fi; done; done'"
            )
        };
        match shows {
            Shows::Nothing => {}
            Shows::Attestation => self.folder.start(&watch(&own)),
            Shows::AttestationFor(other) => self.folder.start(&watch(other)),
            Shows::CopyOf(other) => drop(self.folder.run(&format!("cp {other}/evidence.json {dir}"))),
        }
        self.folder.start(&format!("boot {dir}"));
        Machine { dir, _processes: self.folder.processes.split_off(first) }
    }

    pub fn key_of(&self, machine: &Machine) -> String {
        self.folder.run(&format!("ssh-keygen -lf {}/host", machine.dir)).split(' ').nth(1).unwrap().to_owned()
    }

    pub fn wait(&self, machine: &Machine, is: impl Fn(&Value) -> bool) -> Value {
        let name = machine.dir.split_once('/').unwrap().1;
        // A server that is known only counts as back when it answers a discovery.
        let looks = |answer: &Value| {
            is(&answer["now"]) || (self.folder.attempt("quartermaster discover --reason test"), false).1
        };
        self.folder.answer(&format!("host {name}"), looks)["now"].take()
    }

    pub fn is_configured(&self, machine: &Machine) -> bool {
        let config = std::fs::read_to_string(self.folder.file(&format!("{}/server.conf", machine.dir)));
        config.is_ok_and(|config| config.contains("plugin.site.role"))
    }

    /// Waits until it serves, and returns the key to which its name is bound.
    pub fn serves(&self, machine: &Machine) -> Value {
        eventually_blocking_within(PATIENCE, &format!("{} to be configured", machine.dir), || {
            self.folder.attempt("quartermaster discover --reason test");
            self.is_configured(machine).then_some(())
        });
        self.wait(machine, |now| now["state"] == "serving")["machine"]["key"].take()
    }

    pub fn is_pending(&self, machine: &Machine, reason: &str) {
        self.wait(machine, |now| now["state"] == "pending" && now["note"].as_str().unwrap().contains(reason));
        assert!(!self.is_configured(machine), "{}", machine.dir);
        for credential in
            ["server.jwt", "ssl/certificate.pem"].into_iter().filter(|_| machine.dir.starts_with("false"))
        {
            assert!(!self.folder.file(&format!("{}/{credential}", machine.dir)).exists(), "{}", machine.dir);
        }
    }

    /// Runs the command that `host` recommends.
    pub fn accept(&self, machine: &Machine) {
        let line = eventually_blocking_within(PATIENCE, "the command", || {
            let shown = self
                .folder
                .attempt(&format!("quartermaster host {}", machine.dir.split_once('/').unwrap().1));
            Some(
                String::from_utf8(shown.stdout)
                    .unwrap()
                    .split_once("is yours: ")?
                    .1
                    .lines()
                    .next()?
                    .to_owned(),
            )
        });
        assert!(line.contains(&self.key_of(machine)), "{line}");
        self.order(&line);
    }

    pub fn renewals(&self) -> usize {
        self.folder.processes.last().unwrap().output().matches("Renewed ").count()
    }

    /// Switches it off, and deletes its configuration.
    pub fn reset(&self, machine: Machine) {
        let dir = machine.dir.clone();
        drop(machine);
        self.folder.run(&format!("rm {dir}/server.conf"));
    }
}

fn new_names(option: &str) {
    let mut site = AdmissionNetwork::start(option, ADMISSION);
    site.order("quartermaster invite 'web*.example.net' --label role=web > once.json");
    site.order("quartermaster invite 'web*.example.net' --uses 50 --valid-for 2h > valid.json");
    site.order("quartermaster invite 'web*.example.net' --valid-for 1s > expired.json");
    let web1 = site.boot("true", "web1", Shows::Attestation, Some("once.json"));
    assert_eq!(site.serves(&web1), site.key_of(&web1));
    assert!(site.folder.text(&format!("{}/server.conf", web1.dir)).contains("plugin.site.role=web\n"));

    let impostors = [
        ("web2", Shows::Nothing, None, "sent no host key attestation"),
        ("web3", Shows::Attestation, None, "presented no invitation"),
        ("web4", Shows::Attestation, Some("once.json"), "has no uses left"),
        ("web5", Shows::Attestation, Some("expired.json"), "expired at"),
        ("db1", Shows::Attestation, Some("valid.json"), "only valid for web*.example.net"),
        ("web6", Shows::CopyOf(&web1.dir), Some("valid.json"), "does not cover the key"),
        (
            "web7",
            Shows::AttestationFor("web8.example.net"),
            Some("valid.json"),
            "for a different name, web8.example.net",
        ),
        ("web9", Shows::Nothing, Some("valid.json"), "sent no host key attestation"),
    ];
    let impostors = impostors
        .map(|(name, shows, invitation, reason)| (site.boot("false", name, shows, invitation), reason));
    for (machine, reason) in &impostors {
        site.is_pending(machine, reason);
    }
    let invitations = site.folder.answer("invitations", |_| true)["invitations"].take();
    assert_eq!((invitations.as_array().unwrap().len(), &invitations[0]["used"]), (1, &0.into()));

    let [(without_attestation, _), (web3, _), rest @ ..] = impostors;
    drop(rest);
    site.accept(&web3);
    assert_eq!(site.serves(&web3), site.key_of(&web3));
    site.restart_with("new: invited", "new: anyone");
    let db2 = site.boot("true", "db2", Shows::Attestation, None);
    assert_eq!(site.serves(&db2), site.key_of(&db2));
    site.is_pending(&without_attestation, "sent no host key attestation");
}

fn bound_names(option: &str) {
    let mut site = AdmissionNetwork::start(option, ADMISSION);
    site.order("quartermaster invite 'web*.example.net' --uses 50 --label role=web > valid.json");
    let [web1, web2, web3] =
        ["web1", "web2", "web3"].map(|name| site.boot("true", name, Shows::Attestation, Some("valid.json")));
    let keys = [&web1, &web2, &web3].map(|machine| site.serves(machine));
    site.folder.run("rm true/*/invitation.json");
    site.order("quartermaster reprovision web1.example.net --reason test");
    eventually_blocking_within(PATIENCE, "the renewal", || (site.renewals() == 1).then_some(()));

    // While the machines are off, others claim their names.
    let copied = web3.dir.clone();
    for machine in [web1, web2, web3] {
        site.reset(machine);
    }
    site.order("quartermaster forget web1.example.net --reason test");
    let [other_key, no_key, replayed, other_case] = [
        ("web1", Shows::Attestation),
        ("web2", Shows::Nothing),
        ("web3", Shows::CopyOf(&copied)),
        ("WEB2", Shows::Attestation),
    ]
    .map(|(name, shows)| site.boot("false", name, shows, Some("valid.json")));
    site.is_pending(
        &other_key,
        &format!(
            "is bound to the host key {}, but this machine has a different host key",
            keys[0].as_str().unwrap()
        ),
    );
    site.is_pending(&no_key, "sent no host key attestation");
    site.is_pending(&replayed, "does not cover the key");
    site.is_pending(&other_case, "has a different host key");
    drop((no_key, replayed, other_case));

    // web1 was reinstalled, web2 was only reset, and web3 is retired.
    site.accept(&other_key);
    site.order("quartermaster remove web3.example.net --reason retired");
    let (web2, web3) = (
        site.boot("true", "web2", Shows::Attestation, None),
        site.boot("next", "web3", Shows::Attestation, Some("valid.json")),
    );
    assert_eq!(
        [&other_key, &web2, &web3].map(|machine| site.serves(machine)),
        [&other_key, &web2, &web3].map(|machine| site.key_of(machine))
    );
    assert!(site.key_of(&web2) == keys[1] && site.key_of(&web3) != keys[2]);
    assert!(site.folder.text(&format!("{}/server.conf", other_key.dir)).contains("plugin.site.role=web\n"));
}

fn known_names(option: &str) {
    let mut site = AdmissionNetwork::start(option, "# no admission");
    let [web1, web2, web3] =
        [("web1", Shows::Attestation), ("web2", Shows::Nothing), ("web3", Shows::Nothing)]
            .map(|(name, shows)| site.boot("true", name, shows, None));
    site.serves(&web1);
    assert_eq!([&web2, &web3].map(|machine| site.serves(machine)), [Value::Null, Value::Null]);
    site.restart_with("# no admission", PATIENT_ADMISSION);
    // The killed instance may not have stored that they serve.
    site.serves(&web1);
    site.serves(&web2);
    site.serves(&web3);

    site.reset(web3);
    let web3 = site.boot("true", "web3", Shows::Attestation, None);
    site.order("quartermaster reprovision web1.example.net web2.example.net --reason test");
    site.is_pending(&web3, "the name belongs to a server that has been in service");
    eventually_blocking_within(2 * PATIENCE, "both renewals", || (site.renewals() == 2).then_some(()));
    assert_eq!([site.serves(&web1), site.serves(&web2)], [site.key_of(&web1).into(), Value::Null]);

    // A server whose host key was replaced counts against the failure limit.
    site.folder.run(&format!("rm {0}/host; ssh-keygen -qt ed25519 -N '' -f {0}/host", web1.dir));
    site.order("quartermaster reprovision web1.example.net --reason test");
    site.is_pending(&web1, "has a different host key");
    site.folder.answer("status", |status| {
        status["rollout"]["pending_after_call"] == 1 && status["outlook"]["failed"] == 1
    });
    site.accept(&web1);
    assert_eq!(site.serves(&web1), site.key_of(&web1));
    site.folder.answer("status", |status| status["outlook"]["failed"] == 0);
}

/// Defines each test for both kinds of network. With certificates, CI runs only the first.
macro_rules! in_both_networks {
    ($first:ident, $($test:ident),*) => {
        mod tokens {
            #[test] fn $first() { super::$first(""); }
            $(#[test] fn $test() { super::$test(""); })*
        }
        mod certificates {
            #[test] fn $first() { super::$first("--certificates"); }
            $(
                #[test]
                #[ignore = "long: the other kind of network"]
                fn $test() { super::$test("--certificates"); }
            )*
        }
    };
}
pub(crate) use in_both_networks;

in_both_networks!(new_names, bound_names, known_names);
