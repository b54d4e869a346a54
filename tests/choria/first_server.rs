//! Follows the README and the tutorial from nothing to a renewed server, with the Choria broker and a real server.
use std::net::{TcpListener, UdpSocket};

use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::manual::assert_shown;
use quartermaster_test_support::require;
use serde_json::Value;

use super::support::folder::{Folder, block, blocks};
use super::support::{PATIENCE, choria, eventually_blocking_within};

const CONFIG: &str = "provisioner/provisioner.yaml";
const SERVER: &str = "servers/web1.example.net";

/// The five commands of the README.
pub fn five_commands() -> Vec<String> {
    let lines: Vec<_> = blocks("README.md").concat().lines().map(str::to_owned).collect();
    assert_eq!(lines.len(), 5);
    lines
}

/// Runs the commands after `init`, and waits for a renewal that nobody asks for. `credential` is a file of the server.
fn serve_and_renew(folder: &mut Folder, credential: &str) {
    folder.change(CONFIG, "validity: 90d", "validity: 15m");
    folder.change(CONFIG, "put_back_within: 90s}", "put_back_within: 90s, between: [1%, 2%]}");
    for line in &five_commands()[1..] {
        folder.follow(line);
    }
    let file = folder.file(&format!("{SERVER}/{credential}"));
    let first = eventually_blocking_within(PATIENCE, "a credential", || std::fs::read(&file).ok());
    folder.logs("Renewed web1.example.net");
    eventually_blocking_within(PATIENCE, "another credential", || {
        std::fs::read(&file).ok().filter(|now| *now != first)
    });
    let logs = folder.run("cat *.log");
    assert!(
        logs.contains("Connection `fleet`: connected") && !logs.contains("Permissions Violation"),
        "{logs}"
    );
    assert!(!logs.contains("TLS handshake error"), "{logs}");

    let check = folder.run("quartermaster check --connect");
    assert!(check.contains("No problems found"), "{check}");
    let status = folder.answer("status", |_| true);
    assert!(status["warnings"].as_array().is_none_or(Vec::is_empty), "{status}");
}

/// Switches web2 on, and waits until it has been renewed, and both servers obey the admin.
fn add_old_server(folder: &mut Folder) {
    folder.install("web2", choria::OLD);
    folder.follow(&five_commands()[3].replace("web1", "web2"));
    folder.logs(&format!("Choria Server version {}", choria::OLD));
    folder.logs("Renewed web2.example.net");

    for server in ["web1", "web2"] {
        folder.obey(&format!("client/choria req rpcutil inventory -I {server}.example.net"), &[server]);
    }
}

/// Asks OpenSSL about the server's certificate, which the record must have.
fn check_certificate(folder: &Folder) {
    let text = eventually_blocking_within(PATIENCE, "a certificate", || {
        let script = format!(
            "cp {SERVER}/ssl/certificate.pem seen.pem
             openssl verify -x509_strict -purpose sslclient -CAfile offline/ca.pem -untrusted seen.pem seen.pem
             openssl x509 -in seen.pem -noout -serial -ext subjectAltName,extendedKeyUsage"
        );
        Some(folder.attempt(&script))
            .filter(|run| run.status.success())
            .map(|run| String::from_utf8(run.stdout).unwrap())
    });
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    assert!(
        lines.contains(&"DNS:web1.example.net") && lines.contains(&"TLS Web Client Authentication"),
        "{text}"
    );
    let serial = lines[1].strip_prefix("serial=").unwrap().trim_start_matches('0');
    let record = folder.text("provisioner/state/issued-certificates.jsonl");
    let mut records = record.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    assert!(
        records.any(|line| line["serial"] == serial && line["name"] == "web1.example.net"),
        "{serial}: {record}"
    );
}

/// Compares the list of issued tokens with the claims of the server's token, as Python decodes them.
fn check_token_list(folder: &Folder) {
    let file = folder.file(&format!("{SERVER}/server.jwt"));
    let token = eventually_blocking_within(PATIENCE, "a token", || {
        std::fs::read_to_string(&file).ok().filter(|token| token.split('.').count() == 3)
    });
    let payload = token.split('.').nth(1).unwrap();
    let script = format!("import base64; print(base64.urlsafe_b64decode('{payload}==').decode())");
    let claims: Value = serde_json::from_str(&folder.run(&format!("python3 -c \"{script}\""))).unwrap();

    let list = folder.text("provisioner/state/issued-tokens.jsonl");
    let lines: Vec<Value> = list.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let expected = serde_json::json!({
        "name": "web1.example.net",
        "id": claims["jti"],
        "public_key": claims["public_key"],
        "issued": claims["iat"],
        "expires": claims["exp"],
    });
    assert!(lines.contains(&expected), "{expected}: {list}");
    // It has been renewed, after a preflight check whose trial token is not listed.
    assert!(lines.len() >= 2 && lines.iter().all(|line| line["name"] == "web1.example.net"), "{list}");
}

#[test]
fn readme_with_tokens() {
    let mut folder = Folder::new();
    folder.follow(&five_commands()[0]);
    folder.run("mv offline safe");
    serve_and_renew(&mut folder, "server.jwt");
    check_token_list(&folder);
    folder.client_is_allowed("choria");
}

#[test]
fn readme_with_both_versions_slow() {
    let mut folder = Folder::new();
    folder.follow(&five_commands()[0]);
    serve_and_renew(&mut folder, "server.jwt");
    add_old_server(&mut folder);
}

#[test]
fn readme_with_the_local_ca_slow() {
    let mut folder = Folder::new();
    folder.follow(&format!("{} --certificates", five_commands()[0]));
    folder.run("rm offline/ca.key");
    serve_and_renew(&mut folder, "ssl/certificate.pem");
    check_certificate(&folder);
    add_old_server(&mut folder);
}

#[test]
fn readme_with_vault_slow() {
    let (vault, mut folder) = (require::fetched("vault"), Folder::new());
    let address = format!("127.0.0.1:{}", free_port());
    folder.replacements.push(("https://vault.example.net:8200", format!("http://{address}")));
    std::os::unix::fs::symlink(vault, folder.file("bin/vault")).unwrap();
    // It saves its root token in the home folder, like a login.
    folder.start(&format!("vault server -dev -dev-listen-address={address}"));
    folder.logs("Root Token");
    folder.prints("certificates", "--vault");
    assert!(!folder.file("vault/bundle.pem").exists() && !folder.file("provisioner/signer.key").exists());
    serve_and_renew(&mut folder, "ssl/certificate.pem");
    check_certificate(&folder);

    let role = format!("vault patch -address=http://{address} choria-pki/roles/server");
    folder.run(&format!("{role} server_flag=true"));
    folder.follow(&five_commands()[3].replace("web1", "web2"));
    folder.logs("the server could use it to impersonate a broker");
    assert!(!folder.file("servers/web2.example.net/server.conf").exists());
    folder.change(CONFIG, "sign/server", "sign/other");
    let check = String::from_utf8(folder.attempt("quartermaster check --connect").stdout).unwrap();
    assert!(
        check.contains("a trial certificate has failed: the request was refused by Vault with status 403"),
        "{check}"
    );
}

/// Gives web1 a host key and the announcement of the install script. A loop stands for its path unit.
fn attest(folder: &mut Folder) {
    folder.run(&format!(
        r#"mkdir -p {SERVER}; ssh-keygen -qt ed25519 -N '' -f {SERVER}/host
           sed -n "s/^announcement='\(.*\)'$/\1/p" image/install.sh > {SERVER}/evidence.json"#
    ));
    folder.start(&format!(
        "sh -c 'cd {SERVER}; while sleep 0.1; do \
         if [ server.seed -nt evidence.json ]; then ~/image/quartermaster-evidence . host web1.example.net; fi; done'"
    ));
}

/// Runs each step of the tutorial, and compares what it prints with the page.
fn follow_the_tutorial(folder: &mut Folder) {
    let [_, broker, run, switch_on, hosts] = <[String; 5]>::try_from(five_commands()).unwrap();
    let (address, home) = (folder.replacements[0].1.clone(), folder.run("pwd -P").trim().to_owned());
    folder.replacements.push(("/home/ann/choria", home));

    folder.prints("tutorial", "quartermaster init");

    folder.follow(&broker);
    folder.follow(&run);
    folder.logs("Connection `fleet`: connected");
    let log = folder.processes[1].output().replace(&address, "choria.example.net:4222");
    assert_shown("tutorial", &run, &log);

    attest(folder);
    folder.follow(&switch_on);
    folder.follow(&hosts);
    assert_shown("tutorial", &hosts, &folder.paste(&format!("{hosts}\n")).1);

    folder.prints("tutorial", "helper test");
    folder.comes_to_print("tutorial", "quartermaster diff");
    folder.prints("tutorial", "quartermaster reprovision");
    folder.comes_to_print("tutorial", "rpcutil ping");
    folder.comes_to_print("tutorial", "quartermaster status");
}

#[test]
fn tutorial_slow() {
    let (mut folder, blocks) = (Folder::new(), blocks("docs/tutorial.md"));
    let first: Vec<_> = blocks[..3].iter().flat_map(|block| block.lines()).collect();
    assert_eq!(first, five_commands());

    follow_the_tutorial(&mut folder);

    let ping = block("tutorial", "rpcutil ping");
    folder.logs("Renewed web1.example.net");
    assert!(folder.text(&format!("{SERVER}/server.conf")).contains("collectives=choria,london\n"));
    folder.install("web2", choria::OLD);
    folder.follow(&five_commands()[3].replace("web1", "web2"));
    folder.obey(&ping.replace("london", "paris"), &["web2"]);

    folder.run("echo web1.example.net,rome >> provisioner/hosts.csv");
    folder.answer("status", |status| {
        status["warnings"].to_string().contains("lines 2 and 4 are both for web1.example.net")
    });
    folder.follow(&five_commands()[3].replace("web1", "web3"));
    folder.logs("not in the inventory");
    folder.obey(&ping, &["web1"]);
}

#[test]
fn logins_are_renewed_slow() {
    for (option, collective) in [("", "choria"), ("--certificates", "mcollective")] {
        let (mut folder, commands) = (Folder::new(), five_commands());
        folder.follow(&format!("{} {option} --validity 1s", commands[0]));
        let check = eventually_blocking_within(PATIENCE, "the logins to expire", || {
            Some(folder.run("quartermaster check")).filter(|check| check.contains("expired"))
        });
        assert!(check.contains("--renew"), "{check}");

        folder.run("quartermaster init --renew");

        assert!(folder.run("quartermaster check").contains("No problems found"));
        for line in &commands[1..] {
            folder.follow(line);
        }
        folder.client_is_allowed(collective);
    }
}

/// The ports of three brokers, and the sockets that reserve them.
pub fn broker_ports() -> (Vec<u16>, Vec<UdpSocket>) {
    // The port of its peers follows from that of its clients, which is reserved like `free_port` does it.
    let reserve =
        |port| TcpListener::bind(("127.0.0.1", port)).and_then(|_| UdpSocket::bind(("127.0.0.1", port))).ok();
    let reserved = std::iter::repeat_with(|| free_port() - 1000).filter_map(reserve).take(3);
    reserved.map(|socket| (socket.local_addr().unwrap().port(), socket)).unzip()
}

#[test]
fn three_brokers_form_a_cluster_slow() {
    let (mut folder, commands) = (Folder::new(), five_commands());
    let (ports, _reserved) = broker_ports();
    folder.replacements[0].1 =
        ports.iter().map(|port| format!("localhost:{port}")).collect::<Vec<_>>().join(",");
    folder.follow(&commands[0]);
    for port in ports {
        let own = format!("broker/localhost-{port}");
        folder.change(
            &format!("{own}/broker.conf"),
            "/etc/choria/broker",
            folder.file(&own).to_str().unwrap(),
        );
        folder.change(&format!("{own}/broker.conf"), "/var/lib/choria", folder.file(&own).to_str().unwrap());
        folder.start(&format!("choria broker run --config {own}/broker.conf"));
    }
    folder.change(CONFIG, "strict: true", "strict: true\ncluster: {mode: shared, connection: fleet}");
    for line in &commands[2..] {
        folder.follow(line);
    }
    drop(folder.processes.remove(0));
    folder.client_is_allowed("choria");
}
