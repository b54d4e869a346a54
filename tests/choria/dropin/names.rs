//! Name servers and brokers in a network namespace, found through many forms of resolv.conf.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::thread;

use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::rdata::{A, CNAME, NS, SRV};
use hickory_resolver::proto::rr::{Name, RData, Record};
use quartermaster_test_support::require;
use quartermaster_test_support::wait::eventually_blocking;
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use super::{Machine, assert_none};
use crate::support::process::Process;

const SERVICE: &str = "_mcollective-server._tcp";

/// resolv.conf, a setting of choria.cfg, and the broker that is reached.
///
/// The name server 127.0.0.1 works, .5 knows no name, .6 only works over TCP, .7 fails, .8 refuses, .9 and .10 are silent.
const CASES: &[(&[u8], &str, Option<&str>)] = &[
    (b"nameserver 127.0.0.1", "middleware_hosts = one.example.net:4222", Some("one")),
    (b"nameserver 127.0.0.1\nsearch example.org example.net", "middleware_hosts = one:4222", Some("one")),
    (b"nameserver 127.0.0.1", "middleware_hosts = half-dead.example.net:4222", Some("one")),
    (
        b"nameserver 127.0.0.1",
        "middleware_hosts = missing.example.net:4222, one.example.net:4223",
        Some("two"),
    ),
    (
        b"options timeout:3\nnameserver 127.0.0.9\nnameserver 127.0.0.1",
        "middleware_hosts = one.example.net:4222",
        Some("one"),
    ),
    (b"nameserver 127.0.0.1", "srv_domain = example.net", Some("one")),
    (b"nameserver 127.0.0.1", "srv_domain = example.net.", Some("one")),
    (b"nameserver 127.0.0.1", "srv_domain = old.example.net", Some("two")),
    (b"nameserver 127.0.0.1", "srv_domain = alias.example.net", Some("one")),
    (b"nameserver 127.0.0.1", "srv_domain = idn.example.net", Some("two")),
    (b"nameserver 127.0.0.1\nsearch example.net", "srv_domain = svc", Some("two")),
    (b"nameserver 127.0.0.1\nsearch example.org\ndomain example.net", "srv_domain = svc", Some("two")),
    (b"nameserver 127.0.0.1\nsearch example.net", "srv_domain = example.net", Some("one")),
    (
        b"nameserver 127.0.0.1\nsearch example.net\noptions odd ndots:5",
        "srv_domain = example.net",
        Some("two"),
    ),
    (b"nameserver 127.0.0.1\nsearch . a..b -- ~x example.net", "srv_domain = svc", Some("two")),
    (
        b"# M\xfcnchen\n; x\nlookup file\nnameserver x\nnameserver\t127.0.0.1 # ours\nsortlist x",
        "srv_domain = example.net",
        Some("one"),
    ),
    (b"", "srv_domain = example.net", Some("one")),
    (b"options timeout:0 attempts:5", "srv_domain = example.net", Some("one")),
    (
        b"options timeout:3\nnameserver 127.0.0.9\nnameserver 127.0.0.10\nnameserver 127.0.0.1",
        "srv_domain = example.net",
        Some("one"),
    ),
    (
        b"nameserver 127.0.0.7\nnameserver 127.0.0.8\nnameserver 127.0.0.1",
        "srv_domain = example.net",
        Some("one"),
    ),
    (b"nameserver 127.0.0.4\nnameserver 127.0.0.1", "srv_domain = example.net", Some("one")),
    (b"nameserver 127.0.0.3\nnameserver 127.0.0.1", "srv_domain = example.net", Some("one")),
    (b"nameserver 127.0.0.6", "srv_domain = example.net", Some("one")),
    (b"nameserver 127.0.0.9\noptions use-vc", "srv_domain = example.net", Some("one")),
    (b"nameserver 127.0.0.1\nsearch dc.example.net", "srv_domain = example.org", Some("one")),
    (b"nameserver 127.0.0.1", "srv_domain = example.org", None),
    (b"nameserver 127.0.0.5\nnameserver 127.0.0.1", "srv_domain = example.net", None),
    (
        b"nameserver 127.0.0.7\nnameserver 127.0.0.7\nnameserver 127.0.0.8\nnameserver 127.0.0.1",
        "srv_domain = example.net",
        None,
    ),
];

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn records(of: &str) -> Vec<RData> {
    let broker = |port, host| vec![RData::SRV(SRV::new(0, 0, port, name(host)))];
    match of.trim_end_matches('.').replace(SERVICE, "S").as_str() {
        "one.example.net" | "xn--mnchen-3ya.example.net" | "puppet.dc.example.net" => {
            vec![RData::A(A::new(127, 0, 0, 3))]
        }
        "half-dead.example.net" => [2, 3].map(|last| RData::A(A::new(127, 0, 0, last))).to_vec(),
        "S.example.net" => broker(4222, "one.example.net."),
        "S.svc.example.net" | "S.example.net.example.net" | "_x-puppet-mcollective._tcp.old.example.net" => {
            broker(4223, "one.example.net.")
        }
        "S.idn.example.net" => broker(4223, "xn--mnchen-3ya.example.net."),
        "S.alias.example.net" => vec![RData::CNAME(CNAME(name(&format!("{SERVICE}.example.net."))))],
        _ => Vec::new(),
    }
}

/// The answer of the name server whose address ends in `server`.
fn answer(question: &[u8], server: u8, is_udp: bool) -> Vec<u8> {
    let mut message = Message::from_vec(question).unwrap().into_response();
    (message.metadata.authoritative, message.metadata.recursion_available) = (true, true);
    let (mut owner, kind) = (message.queries[0].name().clone(), message.queries[0].query_type());
    let mut found = records(&owner.to_lowercase().to_ascii());
    match server {
        3 => {
            message.edns = None;
            (message.metadata.authoritative, message.metadata.recursion_available) = (false, false);
            message.add_authority(Record::from_rdata(
                name("net."),
                60,
                RData::NS(NS(name("a.example.org."))),
            ));
        }
        7 => message.metadata.response_code = ResponseCode::ServFail,
        8 => message.metadata.response_code = ResponseCode::Refused,
        6 if is_udp => message.metadata.truncation = true,
        _ if server == 5 || found.is_empty() => message.metadata.response_code = ResponseCode::NXDomain,
        _ => {
            if let Some(RData::CNAME(target)) = found.first().cloned() {
                message.add_answer(Record::from_rdata(owner, 60, found.remove(0)));
                (found, owner) = (records(&target.to_ascii()), target.0);
            }
            let wanted = found.into_iter().filter(|data| data.record_type() == kind);
            message.add_answers(wanted.map(|data| Record::from_rdata(owner.clone(), 60, data)));
        }
    }
    message.to_vec().unwrap()
}

fn start_name_server(server: u8) {
    let address = SocketAddr::from(([127, 0, 0, server], 53));
    let (udp, tcp) = (UdpSocket::bind(address).unwrap(), TcpListener::bind(address).unwrap());
    thread::spawn(move || {
        let mut question = [0; 4096];
        while let Ok((length, from)) = udp.recv_from(&mut question) {
            if server < 9 {
                let _ = udp.send_to(&answer(&question[..length], server, true), from);
            }
        }
    });
    thread::spawn(move || {
        for mut stream in tcp.incoming().flatten() {
            thread::spawn(move || -> std::io::Result<()> {
                loop {
                    let mut length = [0; 2];
                    stream.read_exact(&mut length)?;
                    let mut question = vec![0; u16::from_be_bytes(length).into()];
                    stream.read_exact(&mut question)?;
                    let answer = answer(&question, server, false);
                    stream.write_all(
                        &[&u16::try_from(answer.len()).unwrap().to_be_bytes(), answer.as_slice()].concat(),
                    )?;
                }
            });
        }
    });
}

/// A port that behaves like a machine that is off: its queue is full, so the kernel answers nothing.
fn dead_port(address: SocketAddr) -> Vec<std::os::fd::OwnedFd> {
    let socket = || {
        rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::NONBLOCK, None)
            .unwrap()
    };
    let sockets: Vec<_> = (0..4).map(|_| socket()).collect();
    rustix::net::bind(&sockets[0], &address).unwrap();
    rustix::net::listen(&sockets[0], 0).unwrap();
    for client in &sockets[1..] {
        let _ = rustix::net::connect(client, &address);
    }
    sockets
}

#[test]
fn brokers_are_found_as_in_choria() {
    const INSIDE: &str = "QM_IN_NAMESPACE";
    Machine::require();
    let nats = require::nats_server();
    if std::env::var_os(INSIDE).is_none() {
        require::success(
            "a network namespace",
            Command::new("unshare").args(["-rn", "ip", "link", "set", "lo", "up"]),
        );
        let mut again = Command::new("unshare");
        again
            .args(["-rn", "sh", "-c", r#"ip link set lo up && exec "$@""#, "sh"])
            .arg(std::env::current_exe().unwrap());
        let output = again
            .args(["--exact", "slow::dropin::names::brokers_are_found_as_in_choria"])
            .env(INSIDE, "1")
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        return assert!(text.contains("1 passed"), "{text}");
    }
    [1, 3, 5, 6, 7, 8, 9, 10].into_iter().for_each(start_name_server);
    let _dead = dead_port(([127, 0, 0, 2], 4222).into());
    let root = tempfile::tempdir().unwrap();
    let _brokers = [("one", "4222"), ("two", "4223")].map(|(name, port)| {
        let mut command = Command::new(nats);
        command.args(["-a", "127.0.0.3", "-p", port, "-n", name]);
        let broker = Process::start(&mut command, &root.path().join(name));
        eventually_blocking("the broker", || TcpStream::connect(format!("127.0.0.3:{port}")).is_ok());
        broker
    });
    let compare = |number: usize| {
        let ((conf, setting, expected), folder) = (CASES[number], root.path().join(number.to_string()));
        let security = "plugin.security.provider = file\nplugin.security.file.certificate = none\nplugin.security.file.key = none\nplugin.security.file.ca = none";
        fs::create_dir(&folder).unwrap();
        fs::write(
            folder.join("choria.cfg"),
            format!("identity = p.example.net\n{security}\nplugin.choria.{setting}\n"),
        )
        .unwrap();
        fs::write(folder.join("hosts"), "").unwrap();
        fs::write(folder.join("resolv.conf"), conf).unwrap();
        let (go, ours) =
            (Machine(&folder).go(&["--disable-tls", "3"]), Machine(&folder).ours("choria_insecure: true\n"));
        let is_expected = go.as_deref().ok() == expected && ours.as_deref().ok() == expected;
        (!is_expected).then(|| {
            format!(
                "{} with {setting}: expected {expected:?}\n  Go: {go:?}\n  ours: {ours:?}",
                conf.escape_ascii()
            )
        })
    };
    // Most of the time is spent waiting for timeouts.
    let problems: Vec<String> = thread::scope(|scope| {
        let share = |first| {
            scope.spawn(move || (first..CASES.len()).step_by(9).filter_map(compare).collect::<Vec<_>>())
        };
        (0..9).map(share).collect::<Vec<_>>().into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert_none(&problems);
}
