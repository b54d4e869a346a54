//! Changes a site while a real server serves.
use futures::StreamExt as _;

use super::messages::pause_and_resume;
use super::{CONFIG, Folder, fails, has, lacks};
use crate::first_server::{broker_ports, five_commands};
use crate::slow::admission::{ADMISSION, AdmissionNetwork};
use crate::support::folder::{block, blocks};
use crate::support::process::Process;
use crate::support::{PATIENCE, eventually_blocking_within};

const SERVER_CONFIG: &str = "servers/web1.example.net/server.conf";

/// Repeats a script until it succeeds with these words.
fn until(folder: &Folder, script: &str, words: &str) {
    eventually_blocking_within(PATIENCE, &format!("{words:?} from {script}"), || {
        let output = folder.attempt(script);
        (output.status.success() && String::from_utf8_lossy(&output.stdout).contains(words)).then_some(())
    });
}

fn start(folder: &mut Folder, line: &str) -> Process {
    folder.start(line);
    folder.processes.pop().unwrap()
}

fn stop(mut process: Process) {
    process.terminate();
    process.wait("the end of a program", PATIENCE);
}

fn update_servers(folder: &Folder) {
    until(folder, "quartermaster hosts --outdated", "web1.example.net");
    until(folder, "quartermaster reprovision --outdated --wait --reason test", "");
}

/// Sends an admin's request again with the login of a reader, also as another command.
fn copies_are_refused(folder: &Folder) {
    let file = |name: &str| folder.file(&format!("laptops/monitoring/{name}"));
    let options = async_nats::ConnectOptions::new()
        .add_root_certificates(file("ca.pem"))
        .add_client_certificate(file("reader.pem"), file("reader.key"));

    actix_rt::System::new().block_on(async {
        let client = options.connect(format!("tls://{}", folder.replacements[0].1)).await.unwrap();
        let mut requests = client.subscribe("quartermaster_operators.resume").await.unwrap();
        let send = async |verb: &str, body| {
            let reply = client.request(format!("quartermaster_operators.{verb}"), body).await.unwrap();
            has(&String::from_utf8_lossy(&reply.payload), "not from a known operator");
        };
        send("pause", r#"{"who":"oncall","why":"only-once"}"#.into()).await;

        folder.run("cd laptops/oncall; quartermaster resume --reason only-once --timeout 20s");
        let copy = requests.next().await.unwrap().payload;
        lacks(&String::from_utf8_lossy(&copy), "only-once");
        send("resume", copy.clone()).await;
        send("pause", copy).await;
    });
    assert_eq!(folder.run("grep -c only-once provisioner/state/audit.log"), "1\n");
}

fn operators(option: &str, collective: &str) {
    let mut folder = Folder::new();
    let commands = five_commands();
    folder.follow(&format!("{} {option}", commands[0]));
    folder.run(&blocks("docs/tutorial.md")[3]);
    for line in &commands[1..] {
        folder.follow(line);
    }
    pause_and_resume(&folder, if option.is_empty() { "NATS_TOKEN" } else { "NATS_CERT" });

    for line in block("site", "add admin").lines().take(2) {
        folder.run(line);
    }
    update_servers(&folder);
    folder.run("mv clients laptops");
    let secrets = "cd provisioner; cat provisioning.token broker.password; grep -hE '.{64}' signer.[sk]e*";
    for secret in folder.run(secrets).lines() {
        lacks(&folder.run("cat laptops/*/*"), secret);
    }

    // Choria's status 0 is success, and 1 a refusal.
    let answers = |who: &str, action: &str, status: u8| {
        let input = if action == "get_config_item" { "item=identity" } else { "" };
        let summary = r#"jq -r '.replies[] | "\(.sender) \(.statuscode)"'"#;
        let call = format!("laptops/{who}/choria req rpcutil {action} {input} --json | {summary}");
        until(&folder, &call, &format!("web1.example.net {status}\n"));
    };
    answers("oncall", "get_config_item", 0);
    answers("monitoring", "inventory", 0);
    answers("monitoring", "get_config_item", 1);

    let reader = "--config laptops/monitoring/control.yaml --timeout 20s";
    until(&folder, &format!("quartermaster hosts {reader}"), "web1.example.net");
    for command in ["pause --reason x", "forget web1.example.net --reason x", "invite web2.example.net"] {
        has(&fails(&folder, &format!("quartermaster {command} {reader}")), "monitoring has read-only access");
    }
    for command in ["hosts", "diff"] {
        let by_column = format!("quartermaster {command} --select row.role=db {reader}");
        has(&fails(&folder, &by_column).replace('\n', " "), "read-only");
    }
    assert_eq!(folder.run("grep forbidden provisioner/state/audit.log | grep -c monitoring"), "3\n");
    folder.run(&format!("quartermaster status --fail-on paused,broker {reader}"));

    let discover = "cd laptops/oncall; quartermaster discover --reason";
    until(&folder, &format!("{discover} first"), "");
    has(&folder.run("grep first provisioner/state/audit.log"), "\"oncall\"");

    // With tokens, the broker keeps a reader from seeing requests.
    if collective == "mcollective" {
        copies_are_refused(&folder);
    }

    folder.run("quartermaster site remove admin oncall");
    until(&folder, &format!("! ({discover} second 2>&1)"), "your access was removed");
    lacks(&folder.text("provisioner/state/audit.log"), "\"second\"");
    update_servers(&folder);
    answers("oncall", "ping", 1);
    answers("monitoring", "ping", 0);
}

#[test]
#[ignore = "long: the other kind of network"]
fn operators_with_tokens() {
    operators("", "choria");
}

#[test]
fn operators_with_certificates() {
    operators("--certificates", "mcollective");
}

#[test]
fn removed_admins_invitations_are_named() {
    let network = AdmissionNetwork::start("", ADMISSION);
    let folder = &network.folder;
    folder.run("quartermaster site add admin oncall");
    folder.run("quartermaster invite 'db*' --uses 50 --config clients/oncall/control.yaml --timeout 20s");
    folder.run("quartermaster invite 'web*' --timeout 20s");

    let report = folder.run("quartermaster site remove admin oncall");
    has(&report, "db*, by oncall, used 0 of 50");
    lacks(&report, "web*");

    folder.run(report.lines().find(|line| line.contains("quartermaster uninvite")).unwrap());
    let left = folder.run("quartermaster invitations --timeout 20s");
    has(&left, "web*");
    lacks(&left, "db*");
}

/// Starts an instance as on a machine of its own, without any state.
fn new_instance(folder: &mut Folder, name: &str) -> Process {
    folder.run(&format!(
        "quartermaster site install --to {name} && echo 'identity = {name}' >> {name}/choria.cfg
         sed -i '/^listen:/d; s,/etc/state,/{name}/state,' {name}/provisioner.yaml"
    ));
    start(folder, &format!("quartermaster run --config {name}/provisioner.yaml"))
}

/// The record of web1 is only of use to `diff` if it still has its snapshot.
fn knows_everything(folder: &Folder, instance: &str) {
    until(folder, &format!("quartermaster invitations {instance}"), "db1.example.net");
    until(folder, &format!("quartermaster hosts --outdated {instance}"), "web1.example.net");
}

fn growth(option: &str) {
    let mut folder = Folder::new();
    let commands = five_commands();
    let (ports, _reserved) = broker_ports();
    folder.replacements[0].1 = format!("localhost:{}", ports[0]);
    folder.follow(&format!("{} {option} --broker-folder here", commands[0]));
    folder.run(&format!("echo 'admission: {{new: anyone, machine_keys: optional}}' >> {CONFIG}"));
    let broker = start(&mut folder, &commands[1]);
    let first = start(&mut folder, &commands[2]);
    folder.follow(&commands[3]);
    folder.follow(&commands[4]);
    until(&folder, "quartermaster invite db1.example.net", "");

    // The state moves with the files, and from there into JetStream. The new admin makes web1 outdated.
    folder.run("quartermaster site set provisioner_folder=$PWD/etc admins=admin,x && quartermaster site add instance b c");
    folder.change(CONFIG, "connection: fleet", "connection: fleet, ttl: 10s");
    has(&fails(&folder, "quartermaster site install"), "stop it first");
    until(&folder, "quartermaster hosts", "web1.example.net");
    stop(first);
    folder.run("quartermaster site install");
    let first = start(&mut folder, "quartermaster run --config etc/provisioner.yaml");
    knows_everything(&folder, "");
    let second = new_instance(&mut folder, "b");
    knows_everything(&folder, "--instance b");
    stop(first);

    // The running instance fills the empty JetStream of the cluster. The server only knows the broker's old name.
    folder.run("quartermaster site rename broker localhost 127.0.0.1");
    folder.run(&format!("quartermaster site add broker 127.0.0.1:{} 127.0.0.1:{}", ports[1], ports[2]));
    drop(broker);
    for port in &ports {
        folder.start(&format!("choria broker run --config broker/127.0.0.1-{port}/broker.conf"));
    }
    let _third = new_instance(&mut folder, "c");
    knows_everything(&folder, "--instance c");
    stop(second);

    has(&fails(&folder, "quartermaster reprovision --outdated --reason test"), "not installed");
    // The site's owner may not read the record of what root has installed.
    folder.run("mv etc/.installed.json record && mkdir etc/.installed.json");
    has(&fails(&folder, "quartermaster reprovision --outdated --reason test"), "not installed");
    folder.run("rmdir etc/.installed.json && mv record etc/.installed.json");
    folder.run("quartermaster site install");
    update_servers(&folder);
    has(&folder.text(SERVER_CONFIG), &format!("127.0.0.1:{}", ports[2]));
    folder.follow("quartermaster hosts");

    folder.run("echo '# an edit' >> provisioner/rules.yaml");
    has(&fails(&folder, "quartermaster hosts --outdated"), "not installed");
}

#[test]
fn growth_with_tokens() {
    growth("");
}

#[test]
#[ignore = "long: the other kind of network"]
fn growth_with_certificates() {
    growth("--certificates");
}
