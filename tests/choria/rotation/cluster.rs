//! Three brokers, and three instances that each have their own copy of the files.
use std::net::{TcpListener, UdpSocket};

use quartermaster_test_support::broker::free_port;

use super::network::Network;
use crate::first_server::five_commands;
use crate::support::folder::Folder;

const INSTANCES: [&str; 3] = ["a", "b", "c"];

/// Copies the files as if to /etc/quartermaster of that machine.
fn install(network: &Network, name: &str) {
    network.folder.run(&format!(
        "quartermaster site install --to etc-{name} --state state-{name}
         cd etc-{name}
         sed \"s|/etc/quartermaster|$PWD|\" choria.cfg > local.cfg
         echo 'identity = {name}' >> local.cfg
         sed \"s|/etc/quartermaster|$PWD|; s| choria.cfg| local.cfg|; /^listen:/d; /^logfile:/d; /^state_dir:/d\" \
             provisioner.yaml > local.yaml
         printf 'state_dir: %s\\nlogfile: stderr\\nlisten: 127.0.0.1:{}\\n' $HOME/state-{name} >> local.yaml",
        free_port()
    ));
}

fn restart_instance(network: &mut Network, name: &str) {
    network.restart(name, &format!("quartermaster run --config etc-{name}/local.yaml"));
}

fn restart_brokers(network: &mut Network, ports: &[u16]) {
    for port in ports {
        network.restart(
            &port.to_string(),
            &format!("choria broker run --config broker/localhost-{port}/broker.conf"),
        );
    }
}

#[test]
#[ignore = "long: several rotations"]
fn service_rotates_all_keys() {
    // The port of its peers follows from that of its clients, which is reserved like `free_port` does it.
    let reserve =
        |port| TcpListener::bind(("127.0.0.1", port)).and_then(|_| UdpSocket::bind(("127.0.0.1", port))).ok();
    let reserved: Vec<_> =
        std::iter::repeat_with(|| free_port() - 1000).filter_map(reserve).take(3).collect();
    let ports: Vec<_> = reserved.iter().map(|socket| socket.local_addr().unwrap().port()).collect();

    let mut folder = Folder::new();
    folder.replacements[0].1 =
        ports.iter().map(|port| format!("localhost:{port}")).collect::<Vec<_>>().join(",");
    folder.run(&format!("{} --certificates", five_commands()[0]));
    folder.run("quartermaster site set service=true instances=a,b,c broker_folder=here admission=true");
    folder.change(
        "provisioner/provisioner.yaml",
        "invited, machine_keys: required",
        "anyone, machine_keys: optional",
    );
    folder.replacements.push((" --json", " --json --config client/control.yaml".to_owned()));

    let mut network = Network::in_folder(folder);
    restart_brokers(&mut network, &ports);
    for name in INSTANCES {
        install(&network, name);
        restart_instance(&mut network, name);
    }
    network.serve(&["web1"]);
    network.folder.answer("invite db1.example.net", |_| true);

    network.rotate("signer");
    install(&network, "a");
    install(&network, "b");
    network.is_held_by(&["instance", "web1"]);
    install(&network, "c");
    network.reaches("end");

    network.rotate("ca");
    for next in ["reissue", "switch", "retire", "end"] {
        for name in INSTANCES {
            install(&network, name);
        }
        if next == "reissue" {
            restart_brokers(&mut network, &ports[..2]);
            network.is_held_by(&["broker"]);
            restart_brokers(&mut network, &ports[2..]);
        } else if next != "switch" {
            restart_brokers(&mut network, &ports);
        }
        network.reaches(next);
    }

    network.rotate("token");
    network.deliver("web1");
    for next in ["retire", "end"] {
        for name in INSTANCES {
            install(&network, name);
            restart_instance(&mut network, name);
        }
        network.reaches(next);
    }

    network.answers("client", &["web1"]);
    assert!(network.is_signed_by("web1", "provisioner"));
    network.folder.answer("invitations", |report| report.to_string().contains("db1.example.net"));
}
