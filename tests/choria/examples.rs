//! Provisions a real server with each example of rules and helpers in the manual, on both kinds of network that `init`
//! creates. The server must be confirmed, and must accept a request of the admin.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use quartermaster_test_support::files::{write_private, write_script};
use quartermaster_test_support::manual::code_blocks;
use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::first_server::five_commands;
use super::support::PATIENCE;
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
    // A section is only a part of a file. `site::git` runs it.
    let blocks = blocks.filter(|(language, _)| language != "yaml section");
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
    let table = (1..=20)
        .map(|number| format!("web{number:02}.example.net,london,west\n"))
        .collect::<Vec<_>>()
        .concat();
    fs::write(folder.file("provisioner/hosts.csv"), format!("name,site,region\n{table}")).unwrap();
    let node = |number| {
        let trusted = json!({"extensions": {"pp_role": "web"}});
        json!({"certname": format!("web{number:02}.example.net"), "environment": "production", "trusted": trusted})
    };
    fs::write(
        folder.file("provisioner/nodes.json"),
        json!((1..=20).map(node).collect::<Vec<_>>()).to_string(),
    )
    .unwrap();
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

/// A sample helper or a documented response.
struct Helper {
    /// Its path in the repository.
    source: &'static str,
    command: String,
    /// The lines of provisioner.yaml that run the command. `SCRIPT` stands for a script that contains it.
    settings: String,
    /// A part of the report of `helper test`, if the helper is not meant to work with this command on this network.
    refusal: Option<&'static str>,
}

impl Helper {
    fn new(source: &'static str, arguments: &str) -> Self {
        Self::with_command(source, format!("{REPOSITORY}/{source} {arguments}"))
    }

    fn with_command(source: &'static str, command: String) -> Self {
        Self { source, command, settings: "helper: SCRIPT".to_owned(), refusal: None }
    }
}

/// Builds the sample in Go. With the compiler flags of tests/choria/lab, Go compiles its standard library only once.
fn build_go_helper(folder: &Folder) {
    let mut build = Command::new("go");
    build.args(["build", "-gcflags=all=-dwarf=false", "-ldflags=-s -w", "-buildvcs=false", "-o"]);
    build.arg(folder.file("bin/go-helper")).current_dir(Path::new(REPOSITORY).join("examples/helpers/go"));
    assert!(build.status().unwrap().success());
}

/// The samples that support both kinds of network. None is told a collective or a caller ID.
fn samples(folder: &Folder, brokers: &str, issuer: Option<&str>) -> Vec<Helper> {
    let option = issuer.map_or_default(|key| format!("--issuer {key}"));

    let first = block("helpers", "issuer.rb --brokers")
        .replace("helper: /opt/helpers/issuer.rb", "")
        .replace("nats://choria.example.net:4222", brokers)
        .replace("--issuer ISSUER-KEY", &option);

    let active = (1..=20).map(|number| (format!("web{number:02}.example.net"), json!({"state": "active"})));
    let mut site = json!({"version": "", "brokers": brokers, "servers": active.collect::<Value>()});
    if let Some(key) = issuer {
        site["issuer"] = key.into();
    }
    let site_file = folder.file(&format!("site{}.json", issuer.unwrap_or_default()));
    fs::write(&site_file, site.to_string()).unwrap();

    let go = format!("{} --brokers {brokers} {option}", folder.file("bin/go-helper").display());
    let rust = Path::new(env!("CARGO_BIN_EXE_quartermaster")).with_file_name("examples/provision-provider");
    let settings = block("providers/writing", "exec:/opt/helpers/provision.py")
        .replace("/opt/helpers/provision.py", "SCRIPT")
        .replace("nats://choria.example.net:4222", brokers);
    let settings = match issuer {
        Some(key) => settings.replace("ISSUER-KEY", key),
        None => settings.replace(r#", issuer: "ISSUER-KEY""#, ""),
    };
    let provider = |helper| Helper { settings: settings.clone(), ..helper };

    vec![
        Helper::new("examples/helpers/ruby/issuer.rb", first.trim()),
        Helper::new("examples/helpers/shell/simple.sh", &format!("{option} {brokers}")),
        Helper::new("examples/helpers/python/decide.py", &format!("--site {}", site_file.display())),
        Helper::with_command("examples/helpers/go/main.go", go),
        provider(Helper::new("examples/providers/python/provision.py", "")),
        provider(Helper::with_command("examples/providers/rust/provision.rs", rust.display().to_string())),
    ]
}

/// Each sample helper and each documented response.
fn helpers(folder: &Folder, kind: Kind) -> Vec<Helper> {
    let brokers = format!("nats://{}", folder.replacements[0].1);
    let issuer = folder.run("sed -n 's/^plugin.security.issuer.choria.public *= *//p' broker/broker.conf");
    let issuer = (kind == Kind::Tokens).then(|| issuer.trim());

    let mut helpers = samples(folder, &brokers, issuer);
    if kind == Kind::Tokens {
        let without_issuer = samples(folder, &brokers, None).into_iter();
        helpers.extend(without_issuer.map(|helper| Helper { refusal: Some("issuer is required"), ..helper }));
    }

    let arguments =
        format!("--ca {} --domain example.net --brokers {brokers}", folder.file("offline").display());
    helpers.push(Helper {
        refusal: (kind == Kind::Tokens).then_some("this network uses tokens"),
        ..Helper::new("examples/helpers/python/x509.py", &arguments)
    });

    // Here Quartermaster signs, because the certificates in the manual are shortened.
    let responses = code_blocks("docs/helpers.md").into_iter().map(|(_, text)| text);
    for (response, number) in responses.filter(|text| text.contains("choria_provision.policy")).zip(1..) {
        let only_for = if response.contains("server_claims") { Kind::Tokens } else { Kind::Certificates };
        let file = folder.file(&format!("response{number}.json"));
        let response = response
            .replace("nats://broker.example.net:4222", &brokers)
            .replace(DOCUMENTED_ISSUER, issuer.unwrap_or(DOCUMENTED_ISSUER));
        fs::write(&file, response).unwrap();

        let filter =
            ".identity as $name | $shown[0] | del(.certificate, .ca) | .configuration.identity = $name";
        let command = format!("jq --slurpfile shown {} '{filter}'", file.display());
        helpers.push(Helper {
            refusal: (kind != only_for).then_some("not good"),
            ..Helper::with_command("docs/helpers.md", command)
        });
    }
    helpers
}

/// Fails if the repository has a sample that is not among these helpers.
fn assert_complete(helpers: &[Helper]) {
    let mut list = Command::new("sh");
    list.args(["-c", "ls -d examples/helpers/*/*.* examples/providers/*/provision.*"])
        .current_dir(REPOSITORY);
    let listed = String::from_utf8(list.output().unwrap().stdout).unwrap();

    let mut expected: BTreeSet<_> = listed.lines().filter(|path| !path.ends_with("go.mod")).collect();
    expected.insert("docs/helpers.md");
    assert_eq!(helpers.iter().map(|helper| helper.source).collect::<BTreeSet<_>>(), expected);
    assert_eq!(helpers.iter().filter(|helper| helper.source == "docs/helpers.md").count(), 2);
}

/// Checks that the server's policy has a line that lets Quartermaster reprovision it.
fn assert_renewable(folder: &Folder, name: &str, kind: Kind) {
    let caller =
        if kind == Kind::Tokens { "choria=quartermaster" } else { "choria=quartermaster.mcollective" };
    let policy = folder.text(&format!("servers/{name}.example.net/policies/choria_provision.policy"));
    let callers =
        policy.lines().find_map(|line| line.strip_prefix("allow\t")?.strip_suffix("\treprovision\t*\t*"));
    assert!(callers.is_some_and(|callers| callers.split(' ').any(|allowed| allowed == caller)), "{policy}");
}

fn helpers_work(kind: Kind) {
    require::programs(&["go", "jq", "openssl", "python3", "ruby"]);
    let mut folder = deployment(kind);
    build_go_helper(&folder);
    let helpers = helpers(&folder, kind);
    assert_complete(&helpers);

    let config = folder.text(CONFIG);
    for (helper, number) in helpers.iter().zip(1..) {
        println!("{}", helper.command);
        let name = format!("web{number:02}");
        let script = folder.file(&format!("helper{number}"));
        write_script(&script, &format!("exec {} \"$@\"", helper.command));
        let settings = helper.settings.replace("SCRIPT", script.to_str().unwrap());
        fs::write(folder.file(CONFIG), config.replace("rules: rules.yaml", &settings)).unwrap();

        let tested =
            folder.attempt(&format!("quartermaster helper test --sample --identity {name}.example.net"));
        let report = String::from_utf8_lossy(&tested.stdout);
        assert_eq!(tested.status.success(), helper.refusal.is_none(), "{report}");
        if let Some(words) = helper.refusal {
            assert!(report.contains(words), "{report}");
            continue;
        }

        folder.follow(&five_commands()[2]);
        bring_into_service(&mut folder, &name);
        assert_renewable(&folder, &name, kind);

        // Only the broker keeps running, because the next helper needs another configuration.
        for mut process in folder.processes.drain(1..) {
            process.terminate();
            process.wait("Quartermaster and the server to stop", PATIENCE);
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
