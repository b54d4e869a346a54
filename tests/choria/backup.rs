//! Runs the commands of docs/backup.md with real servers, on one instance and on a cluster.
use quartermaster_test_support::broker::free_port;

use super::admission::{AdmissionNetwork, CONFIG, PATIENT_ADMISSION, Shows};
use super::first_server::five_commands;
use super::support::PATIENCE;
use super::support::folder::{Folder, block, unchained};
use super::support::process::Process;

/// Stands for systemd on the machine of one instance.
struct Service {
    name: String,
    process: Option<Process>,
}

impl Service {
    fn install(folder: &mut Folder, number: usize) -> Self {
        let name = format!("p{number}");
        folder.run(&format!(
            "cd provisioner
            grep -v '^identity' choria.cfg > {name}.cfg
            echo 'identity = {name}.example.net' >> {name}.cfg
            grep -Ev '^(listen|state_dir|choria_cfg):' provisioner.yaml > {name}.yaml
            printf '%s\\n' 'listen: 127.0.0.1:{}' \"state_dir: $HOME/{name}\" 'choria_cfg: {name}.cfg' >> {name}.yaml
            chmod 600 {name}.*",
            free_port()
        ));

        let mut service = Self { name, process: None };
        service.start(folder);
        service
    }

    fn start(&mut self, folder: &mut Folder) {
        folder.start(&format!("quartermaster run --config provisioner/{}.yaml", self.name));
        self.process = folder.processes.pop();
        folder.answer(&format!("status --instance {}.example.net", self.name), |it| {
            it["ready"]["ready"] == true
        });
    }

    fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.terminate();
            process.wait("the instance to stop", PATIENCE);
        }
    }

    fn follow(&mut self, folder: &mut Folder, block: &str) {
        for line in block.lines() {
            match unchained(line) {
                "systemctl stop quartermaster" => self.stop(),
                "systemctl start quartermaster" => self.start(folder),
                line if line.starts_with("quartermaster backup") => {
                    folder.run(&format!("{line} --config provisioner/{}.yaml", self.name));
                }
                _ => drop(folder.run(&line.replace("/var/lib/quartermaster", &self.name))),
            }
        }
    }
}

fn restore(option: &str, instances: usize) {
    let [back_up, go_on, replace, end_revived, resume, empty] = [
        "backup state.tar.gz",
        "removed > removed.new",
        "tar -xzf",
        "uninvite",
        "--expiry-unknown",
        "stop quartermaster &&\nfind",
    ]
    .map(|words| block("backup", words));
    // `reprovision --wait` fails if the evidence is too late for the first attempt.
    let mut site = AdmissionNetwork::start(option, PATIENT_ADMISSION);
    drop(site.folder.processes.pop());
    if instances > 1 {
        site.folder
            .run(&format!("echo 'cluster: {{mode: shared, connection: fleet, ttl: 10s}}' >> {CONFIG}"));
    }
    let mut first = Service::install(&mut site.folder, 1);
    let mut others: Vec<_> =
        (2..=instances).map(|number| Service::install(&mut site.folder, number)).collect();

    site.order("quartermaster invite 'web*.example.net' --uses 3 --label role=web > old.json");
    let [web1, stolen] =
        ["web1", "web2"].map(|name| site.boot("true", name, Shows::Attestation, Some("old.json")));
    site.serves(&web1);
    site.serves(&stolen);
    let credential = site.credential(&stolen);
    first.follow(&mut site.folder, &back_up);
    site.folder.run(&go_on);

    let later = site.boot("true", "web3", Shows::Attestation, Some("old.json"));
    site.serves(&later);
    site.folder.run(&block("admission", "--revoke"));

    first.stop();
    for other in &mut others {
        other.follow(&mut site.folder, &empty);
    }
    if instances > 1 {
        drop(site.folder.processes.pop());
        site.folder.run("rm -r broker/streams");
        site.folder.follow(&five_commands()[1]);
    }
    first.follow(&mut site.folder, &replace);
    site.folder.answer("status", |status| status["ready"]["role"] == "paused");
    site.folder.answer("invitations", |valid| valid["total"] == 1);
    site.folder.answer("hosts", |page| page["total"] == 3);

    site.folder.run(&end_revived);
    let key = site.key_of(&later);
    site.order(&format!(
        "quartermaster accept web3.example.net --key {key} --label role=web --reason restored"
    ));
    site.folder.run(&resume);
    for other in &mut others {
        other.start(&mut site.folder);
        site.folder.answer(&format!("removed --instance {}.example.net", other.name), |it| it["total"] == 1);
    }

    assert_eq!(site.serves(&web1), site.key_of(&web1));
    assert_eq!(site.serves(&later), site.key_of(&later));
    site.folder.answer("host web1.example.net", |host| host["now"]["machine"]["labels"]["role"] == "web");
    site.folder.answer("removed", |removed| removed["machines"][0]["revoked"] == true);
    site.folder.answer("hosts", |page| page["total"] == 2);
    assert_eq!(site.credential(&stolen), credential);

    let stranger = site.boot("false", "web4", Shows::Attestation, Some("old.json"));
    site.order("quartermaster hosts --state pending | grep canceled");
    assert_eq!(site.credential(&stranger), "");
}

#[test]
#[ignore = "long: a second restore with real servers"]
fn one_instance_is_restored() {
    restore("--certificates", 1);
}

#[test]
fn cluster_is_restored() {
    restore("", 2);
}
