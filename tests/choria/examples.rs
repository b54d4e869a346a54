//! Provisions a real server with each example of rules and helpers in the manual, on both kinds of network that `init`
//! creates. The server must be confirmed, and must accept a request of the admin.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;

use quartermaster_testkit::files::{write_private, write_script};
use quartermaster_testkit::internal::code_blocks;
use quartermaster_testkit::require;
use serde_json::{Value, json};

use super::first_server::five_commands;
use super::support::folder::{Folder, block, unchained};

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");
const CONFIG: &str = "provisioner/provisioner.yaml";
const DOCUMENTED_ISSUER: &str = "1454a451cdefe5937da64a79faffa6e54f3c083ae78f72bb7f39a7aa37975c8b";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Tokens,
    Certificates,
}

/// The pages below this directory of the repository.
fn pages(directory: &str) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(Path::new(REPOSITORY).join(directory)).unwrap().map(Result::unwrap) {
        let path = format!("{directory}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            found.extend(pages(&path));
        } else if entry.path().extension().is_some_and(|ending| ending == "md") {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Every complete rules file in the manual, also one that a shell block writes.
fn documented_rules() -> Vec<String> {
    let blocks = pages("docs").into_iter().flat_map(|page| code_blocks(&page));
    let files = blocks.map(|(_, text)| match text.split_once("rules.yaml <<'END'\n") {
        Some((_, rest)) => rest.split("END\n").next().unwrap().to_owned(),
        None => text,
    });

    let starts_list = |line: &str| line.split('#').next().unwrap().trim_end() == "rules:";
    files.filter(|text| text.lines().any(starts_list)).collect()
}

/// Answers like NetBox and Foreman at once, for any name. Returns its address.
fn start_inventory() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());

    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let request: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let name = request[0].split([' ', '&', '=', 'D']).find(|word| word.starts_with("web")).unwrap();

            let row = json!({
                "name": name, "status": {"value": "active"}, "site": {"slug": "ams1"},
                "build": false, "location_name": "Default Location", "hostgroup_title": "base/web",
            });
            let rows = Vec::from_iter(name.contains('.').then_some(row));
            write!(stream, "HTTP/1.0 200 OK\r\n\r\n{}", json!({"results": rows})).unwrap();
        }
    });
    address
}

/// The files of `init`, with a running broker.
fn deployment(kind: Kind) -> Folder {
    let mut folder = Folder::new();
    let option = if kind == Kind::Certificates { " --certificates" } else { "" };
    let commands = five_commands();
    folder.run(&format!("{}{option}", unchained(&commands[0])));
    folder.follow(&commands[1]);
    folder
}

/// Starts a new server with the role `web`, and waits until it is confirmed and accepts a request of the admin.
fn bring_into_service(folder: &mut Folder, name: &str) {
    let server = format!("servers/{name}.example.net");
    folder.run(&format!("mkdir -p {server} && echo '{{\"role\": \"web\"}}' > {server}/facts.json"));
    folder.follow(&five_commands()[3].replace("web1", name));

    folder.logs(&format!("Confirmed {name}.example.net"));
    folder.obey(&format!("client/choria req rpcutil ping -I {name}.example.net"), &[name]);
}

fn rules_work(kind: Kind) {
    let mut folder = deployment(kind);
    let inventory = start_inventory();
    let table =
        (1..=20).map(|number| format!("web{number:02}.example.net,london\n")).collect::<Vec<_>>().concat();
    fs::write(folder.file("provisioner/hosts.csv"), format!("name,site\n{table}")).unwrap();
    fs::create_dir(folder.file("provisioner/inventory")).unwrap();
    fs::write(folder.file("provisioner/inventory/hosts"), block("inventories", "[all:vars]")).unwrap();
    for token in ["netbox", "foreman"] {
        write_private(folder.file(&format!("provisioner/{token}.token")), "user:secret");
    }
    folder.follow(&five_commands()[2]);

    let examples = documented_rules();
    assert!(examples.len() >= 7, "{examples:?}");
    for (example, number) in examples.iter().zip(1..) {
        println!("{example}");
        let rules = example
            .replace("https://netbox.example.net", &inventory)
            .replace("https://foreman.example.net", &inventory)
            .replace("  ca: foreman.pem\n", "");
        fs::write(folder.file("provisioner/rules.yaml"), rules).unwrap();

        // An instance would keep the previous rules if these had errors.
        assert!(
            folder.run("quartermaster check --rules provisioner/rules.yaml").contains("No problems found")
        );
        bring_into_service(&mut folder, &format!("web{number:02}"));
    }
}

/// The command of each sample helper and each documented response, and the kind of network if it is only for one.
fn helpers(folder: &Folder, kind: Kind) -> Vec<(String, Option<Kind>)> {
    let samples = format!("{REPOSITORY}/examples/helpers");
    let brokers = format!("nats://{}", folder.replacements[0].1);
    let issuer = folder.run("sed -n 's/^plugin.security.issuer.choria.public *= *//p' broker/broker.conf");
    let issuer = if kind == Kind::Tokens { issuer.trim() } else { DOCUMENTED_ISSUER };
    let renewer = "choria=quartermaster.mcollective";

    let first = block("helpers", "issuer.rb --brokers")
        .replace("helper: /opt/helpers", &format!("{samples}/ruby"))
        .replace("nats://choria.example.net:4222", &brokers);
    let first = match kind {
        Kind::Tokens => first.replace("ISSUER-KEY", issuer),
        Kind::Certificates => first.replace("--issuer ISSUER-KEY", ""),
    };

    let active = (1..=20).map(|number| (format!("web{number:02}.example.net"), json!({"state": "active"})));
    let site =
        json!({"version": "", "brokers": brokers, "renewer": renewer, "servers": active.collect::<Value>()});
    fs::write(folder.file("site.json"), site.to_string()).unwrap();

    let mut helpers = vec![
        (first.trim().to_owned(), None),
        (format!("{samples}/shell/simple.sh {brokers} example.net {renewer}"), Some(Kind::Certificates)),
        (
            format!("{samples}/python/decide.py --site {}", folder.file("site.json").display()),
            Some(Kind::Certificates),
        ),
    ];

    // Here Quartermaster signs, because the certificates in the manual are shortened.
    let responses = code_blocks("docs/helpers.md").into_iter().map(|(_, text)| text);
    for (response, number) in responses.filter(|text| text.contains("choria_provision.policy")).zip(1..) {
        let only_for = if response.contains("server_claims") { Kind::Tokens } else { Kind::Certificates };
        let file = folder.file(&format!("response{number}.json"));
        let response =
            response.replace("nats://broker.example.net:4222", &brokers).replace(DOCUMENTED_ISSUER, issuer);
        fs::write(&file, response).unwrap();

        let filter =
            ".identity as $name | $shown[0] | del(.certificate, .ca) | .configuration.identity = $name";
        helpers.push((format!("jq --slurpfile shown {} '{filter}'", file.display()), Some(only_for)));
    }
    helpers
}

fn helpers_work(kind: Kind) {
    require::programs(&["jq", "python3", "ruby"]);
    let mut folder = deployment(kind);
    let helper = folder.file("helper");
    folder.change(CONFIG, "rules: rules.yaml", &format!("helper: {}", helper.display()));
    let examples = helpers(&folder, kind);
    assert_eq!(examples.len(), 5);

    write_script(&helper, "exit 1");
    folder.follow(&five_commands()[2]);
    for ((command, only_for), number) in examples.into_iter().zip(1..) {
        println!("{command}");
        write_script(&helper, &format!("exec {command}"));

        let name = format!("web{number:02}");
        let tested =
            folder.attempt(&format!("quartermaster helper test --sample --identity {name}.example.net"));
        let is_for_network = only_for.is_none_or(|only_for| only_for == kind);
        assert_eq!(tested.status.success(), is_for_network, "{}", String::from_utf8_lossy(&tested.stdout));
        if is_for_network {
            bring_into_service(&mut folder, &name);
        }
    }
}

#[test]
fn rules_work_with_tokens() {
    rules_work(Kind::Tokens);
}

#[test]
fn rules_work_with_certificates() {
    rules_work(Kind::Certificates);
}

#[test]
fn helpers_work_with_tokens() {
    helpers_work(Kind::Tokens);
}

#[test]
fn helpers_work_with_certificates() {
    helpers_work(Kind::Certificates);
}

#[test]
fn server_outside_the_collectives_waits_for_corrected_rules() {
    let mut folder = deployment(Kind::Certificates);
    let rules = "provisioner/rules.yaml";
    folder.change(rules, "  configuration:\n", "  configuration:\n    collectives: [choria, london]\n");
    folder.follow(&five_commands()[2]);
    folder.follow(&five_commands()[3]);

    folder.answer("hosts", |answer| answer.to_string().contains("unfit_reply"));
    assert!(!folder.file("servers/web1.example.net/server.conf").exists());

    folder.change(rules, "[choria, london]", "['${fleet.collective}', london]");
    folder.run("quartermaster retry web1.example.net --reason corrected");
    folder.logs("Confirmed web1.example.net");
}
