//! Tests `--select` in commands, the HTTP API and the web UI, with rules, an inventory and emulated servers.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;
use std::sync::{Arc, Mutex};

use futures::future::join_all;
use quartermaster_emulator::emulate::{FaultPlan, Fleet};
use quartermaster_test_support::files::write_private;
use quartermaster_test_support::wait::eventually_equals;
use quartermaster_test_support::{repository, require};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::canary::FLEET_LOGIN;
use crate::admission::single::{TOKEN, secret_of, showing};
use crate::cluster::shared::{share, site};
use crate::cluster::site::{Member, members};
use crate::control::permissions::documented;
use crate::control::site::{Ran, operation};
use crate::support::site::Site;
use crate::support::{Broker, BrokerOptions, eventually};

pub(super) const READ_TOKEN: &str = "a-token-that-may-only-read-things";
const TABLE: &str = "name,role,city\nwest1,db,New York\nwest2,web,Boston\neast1,db,Rome\neast2,web,Rome\n";

/// Replaces a file at once.
pub(super) fn put(site: &Site, name: &str, text: &str) {
    fs::write(site.path("new"), text).unwrap();
    fs::rename(site.path("new"), site.path(name)).unwrap();
}

/// The settings for the rules in `rules.yaml`, and for both tokens of the web listener.
pub(super) fn with_rules(site: &Site) -> String {
    let [rules, admin, read] = ["rules.yaml", "admin.token", "read.token"].map(|name| site.path(name));
    write_private(&admin, TOKEN);
    write_private(&read, READ_TOKEN);
    let (rules, admin, read) = (rules.display(), admin.display(), read.display());
    let web = format!("web: {{anonymous_read: true, admin_token_file: {admin}, read_token_file: {read}}}");
    format!("helper:\nrules: {rules}\nstate_dir: OWN.state\n{web}")
}

pub(super) async fn run(member: &Member, line: &str) -> Ran {
    let words = shell_words::split(line).unwrap();
    member.command(&words.iter().map(String::as_str).collect::<Vec<_>>()).await
}

/// The short names of the servers in a text, sorted.
fn names(text: &str) -> String {
    let known = ["east1", "east2", "west1", "west2"];
    Vec::from_iter(known.into_iter().filter(|name| text.contains(&format!("{name}.example.net")))).join(" ")
}

/// The names that a successful command prints.
async fn selected(member: &Member, line: &str) -> String {
    let ran = run(member, line).await;
    assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
    names(&ran.out)
}

async fn refused(member: &Member, line: &str, words: &str) {
    let ran = run(member, line).await;
    let said = ran.err.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(ran.code == Some(1) && said.contains(words) && names(&ran.out).is_empty(), "{line}: {ran:?}");
}

pub(super) fn get(member: &mut Member, path: &str, header: &str) -> (u16, String) {
    member.process().request(&format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n{header}\r\n\r\n")).unwrap()
}

pub(super) fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

/// Logs in to the web UI, and returns the header with the session's cookie.
pub(super) fn log_in(member: &mut Member, token: &str) -> String {
    let form = format!("who=kim&token={token}");
    let head = "POST /login HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/x-www-form-urlencoded";
    let answer =
        member.process().exchange(&format!("{head}\r\nContent-Length: {}\r\n\r\n{form}", form.len()));
    let answer = answer.unwrap();
    format!("Cookie: {}", answer.split_once("set-cookie: ").expect(&answer).1.split(';').next().unwrap())
}

/// Two instances that share the work, and two servers in each of two networks. The eastern ones have a label.
struct Regions {
    instances: Vec<Member>,
    fleets: [Fleet; 2],
    site: Site,
    east: Broker,
    _dir: TempDir,
}

impl Regions {
    async fn start() -> Self {
        let (site, dir) = site();
        let east = BrokerOptions::new().start();
        put(&site, "hosts.csv", TABLE);
        put(&site, "rules.yaml", &Self::rules(&east, "info"));

        let callers = "callers: [choria=p1.example.net, choria=p2.example.net]";
        let fleet = format!("fleet: {{{callers}, networks: {{east: {{server: '{}'}}}}}}", east.url());
        let cluster = format!(
            "cluster: {{mode: shared}}\nadmission: {{new: invited, key_file: {}}}",
            site.path("key").display()
        );
        write_private(site.path("key"), "k".repeat(64));
        let mut instances = members(&site, &dir, 2, &format!("{}\n{fleet}\n{cluster}", with_rules(&site)));
        share(&mut instances).await;

        let mut fleets = Vec::new();
        for (seed, (region, label)) in (1..).zip([("east", "--label rack=a"), ("west", "")]) {
            let secret =
                secret_of(&run(&instances[0], &format!("invite '{region}*' --uses 2 {label}")).await.out);
            let servers = site.servers(region, 2, |settings| {
                showing(seed, Some(&secret))(settings);
                settings.faults = FaultPlan::parse("dials_brokers=all").unwrap();
            });
            fleets.push(servers.await);
        }
        for instance in &mut instances {
            eventually("all serve", || instance.process().fleet("serving") == 4).await;
        }
        Self { instances, fleets: fleets.try_into().ok().unwrap(), site, east, _dir: dir }
    }

    fn rules(east: &Broker, level: &str) -> String {
        let eastern = json!({"loglevel": level, "plugin.choria.middleware_hosts": [east.url()]});
        let rules = json!([{"names": ["east*"], "configuration": eastern}, {"names": ["west*"], "configuration": {"loglevel": level}}]);
        json!({"lookup": {"file": "hosts.csv", "domain": "example.net"}, "rules": rules}).to_string()
    }

    /// How often each server was configured, in the order of their names.
    fn configures(&self) -> Vec<u64> {
        let servers = self.fleets.iter().flat_map(|fleet| fleet.report().servers.into_values());
        servers.map(|server| server.record.configures.into()).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn commands_reach_only_the_selected_servers() {
    let regions = Regions::start().await;
    let instance = &regions.instances[0];

    // Each command waits a while for further instances, so they run at once.
    let cases = [
        ("--select network=east", "east1 east2"),
        ("--select network=default", "west1 west2"),
        ("--select network=east --select row.role!=db", "east2"),
        ("--select label.rack!=a '*1.example.net'", "west1"),
        ("--select label.rack=a --select row.Role=db", "east1"),
        ("--select 'row.city=New York'", "west1"),
        ("--select row.role=mail", ""),
    ];
    join_all(cases.map(async |(selectors, expected)| {
        assert_eq!(selected(instance, &format!("hosts {selectors}")).await, expected, "{selectors}");
        assert_eq!(selected(instance, &format!("diff --json {selectors}")).await, expected, "{selectors}");
    }))
    .await;
    join_all(["hosts", "diff", "reprovision --reason typo"].map(async |command| {
        refused(instance, &format!("{command} --select network!=eats"), "the networks are: default, east")
            .await;
        refused(instance, &format!("{command} --select row.rol!=db"), "did you mean `row.role`?").await;
        refused(instance, &format!("{command} --select label.rakc!=a"), "no server has the label").await;
        refused(instance, &format!("{command} --select label.rakc="), "no server has the label").await;
    }))
    .await;
    for wrong in
        ["--select role=db", "--select network=east --cancel", "--select network=east --all --outdated", ""]
    {
        assert_eq!(run(instance, &format!("reprovision --reason x {wrong}")).await.code, Some(2), "{wrong}");
    }

    // A preview selects by the previewed table.
    put(&regions.site, "next.csv", "name,tier\nwest1,1\nwest2,2\neast1,2\neast2,1\n");
    let preview =
        format!("diff --json --table {} --select row.tier=1", regions.site.path("next.csv").display());
    assert_eq!(selected(instance, &preview).await, "east2 west1");
    assert_eq!(selected(instance, &format!("{preview} --select network=east")).await, "east2");

    put(&regions.site, "rules.yaml", &Regions::rules(&regions.east, "warn"));
    selected(instance, "reprovision --outdated --select network=east --wait --reason first").await;
    assert_eq!(regions.configures(), [2, 2, 1, 1]);
    assert_eq!(selected(instance, "hosts --outdated --select row.role=db").await, "west1");

    // Neither an exact name nor a row that may be either gets past a selector.
    selected(instance, "reprovision west1.example.net --select network=east --wait --reason none").await;
    put(&regions.site, "hosts.csv", &format!("{TABLE}west1,web,Boston\n"));
    let matching = "east2 west2";
    for (command, expected) in
        [("hosts", matching), ("diff --json", matching), ("reprovision --wait --reason web", "")]
    {
        let ran = run(instance, &format!("{command} --select row.role!=db")).await;
        let (found, errors) = match serde_json::from_str::<Value>(&ran.out) {
            Ok(json) => (json["groups"].to_string(), json["unreadable_rows"].to_string()),
            Err(_) => (ran.out.clone(), ran.err.clone()),
        };
        assert_eq!((ran.code, &*names(&errors)), (Some(1), "west1"), "{ran:?}");
        assert!(expected.is_empty() || names(&found) == expected, "{ran:?}");
    }
    assert_eq!(regions.configures(), [2, 3, 1, 2]);
    assert!(regions.instances.iter().any(|instance| instance.log().contains("select row.role!=db")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn web_takes_selectors_and_columns_only_from_admins() {
    let mut regions = Regions::start().await;
    let instance = &mut regions.instances[1];
    let admins = [bearer(TOKEN), log_in(instance, TOKEN)];
    let readers = [bearer(READ_TOKEN), log_in(instance, READ_TOKEN), "Accept: */*".to_owned()];

    for (path, admin, both) in [
        ("/api/v1/hosts", &admins[0], "network%3Deast&select=row.role%3Ddb"),
        ("/api/v1/diff", &admins[0], "network%3Deast&select=row.role%3Ddb"),
        ("/hosts", &admins[1], "network%3Deast+'row.role+%3D+db'"),
        ("/outdated", &admins[1], "network%3Deast+row.role%3Ddb"),
    ] {
        // The header of a page may name a server too.
        let content = |(status, body): (u16, String)| (status, names(body.rsplit("<main").next().unwrap()));
        assert_eq!(
            content(get(instance, &format!("{path}?select={both}"), admin)),
            (200, "east1".into()),
            "{path}"
        );
        assert_eq!(get(instance, &format!("{path}?select=row.nothing%3Da"), admin).0, 400, "{path}");

        for reader in &readers {
            let by_network = content(get(instance, &format!("{path}?select=network!%3Deast"), reader));
            assert_eq!(by_network, (200, "west1 west2".into()), "{path}");
            // The answer is the same whether or not the column exists.
            for column in ["role", "nothing"] {
                let answer = content(get(instance, &format!("{path}?select=row.{column}%3Ddb"), reader));
                assert_eq!(answer, (403, String::new()), "{path} {reader}");
            }
        }
    }

    let request =
        json!({"select": ["row.role=db", "network=default"], "who": "kim", "why": "test"}).to_string();
    let (status, body) = instance.process().post("/api/v1/reprovision", TOKEN, &request).unwrap();
    assert_eq!(serde_json::from_str::<Value>(&body).unwrap()["reprovision"]["hosts"], 1, "{status} {body}");
    eventually("west1 is reprovisioned", || regions.configures() == [1, 1, 2, 1]).await;
}

/// An HTTP inventory with a row for west1 and west2, an error for west3, and nothing else. Notes the paths.
fn http_inventory() -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hosts/{{key}}", listener.local_addr().unwrap());
    let asked = Arc::new(Mutex::new(Vec::new()));
    let paths = Arc::clone(&asked);

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let head: Vec<_> = BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else { continue };
            let row = |site| json!({"name": path.rsplit('/').next(), "site": {"slug": site}}).to_string();
            let (status, body) = match path {
                "/hosts/west1.example.net" => (200, row("ams")),
                "/hosts/west2.example.net" => (200, row("rom")),
                "/hosts/west3.example.net" => (500, String::new()),
                _ => (404, String::new()),
            };
            paths.lock().unwrap().push(path.to_owned());
            let _ = write!(
                stream,
                "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
        }
    });
    (url, asked)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn http_inventory_is_only_asked_for_operators() {
    let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
    let (url, asked) = http_inventory();
    put(&site, "rules.yaml", &json!({"lookup": {"url": url}, "rules": [{"names": ["west*"]}]}).to_string());
    let control = BrokerOptions::new().extra(&documented()).start();
    let login = format!("control: {{server: '{}', user: instance, password: secret1}}", control.url());
    let mut instance =
        members(&site, &dir, 1, &format!("{}\n{FLEET_LOGIN}\n{login}", with_rules(&site))).remove(0);
    instance.start();
    instance.process().ready().await;
    let _servers = site.servers("west", 4, |_| ()).await;
    eventually("all serve", || instance.process().fleet("serving") == 4).await;

    put(&site, "reader", "secret2");
    put(&site, "operator", "secret3");
    let run_as = async |user: &str, line: &str| {
        let login =
            format!("--server {} --user {user} --password-file {}", control.url(), site.path(user).display());
        operation(&format!("{line} {login} --timeout 30s").split(' ').collect::<Vec<_>>()).await
    };
    eventually_equals(Some(0), || async { run_as("reader", "hosts --select network=default").await.code })
        .await;

    for command in ["hosts", "diff --json"] {
        let ran = run_as("reader", &format!("{command} --select row.site.slug=ams")).await;
        assert!(ran.code == Some(1) && format!("{}{}", ran.out, ran.err).contains("admin"), "{ran:?}");
    }
    assert_eq!(*asked.lock().unwrap(), [""; 0]);

    let ran = run_as("operator", "hosts --select row.site.slug!=ams").await;
    assert_eq!((ran.code, ran.out.lines().count(), &*names(&ran.out)), (Some(1), 1, "west2"), "{ran:?}");
    assert!(ran.err.contains("west3.example.net") && !ran.err.contains("west4"), "{ran:?}");
    let ran = run_as("operator", "reprovision --reason typo --select row.site.slgu!=ams").await;
    assert!(ran.code == Some(1) && ran.err.contains("site.slgu") && ran.out.is_empty(), "{ran:?}");

    // A later page looks nothing up.
    asked.lock().unwrap().clear();
    for (after, expected) in [("", "west1"), ("&after=west1.example.net", "west2")] {
        let path = format!("/api/v1/hosts?select=row.site.slug!%3Dx&most=1{after}");
        assert_eq!(names(&get(&mut instance, &path, &bearer(TOKEN)).1), expected);
        assert_eq!(asked.lock().unwrap().len(), 4);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long: the program of an earlier release"]
async fn earlier_release_refuses_selectors() {
    let program =
        require::success("b3269a25", Command::new(repository().join("tools/get-release")).arg("b3269a25"));
    let (site, dir) = (Site::new(), tempfile::tempdir().unwrap());
    let mut instance = members(&site, &dir, 1, FLEET_LOGIN).remove(0);
    instance.start_program(&program);
    instance.process().ready().await;
    let _servers = site.servers("west", 1, |_| ()).await;
    eventually("it serves", || instance.process().fleet("serving") == 1).await;

    for command in ["hosts", "diff", "reprovision --all --reason x", "reprovision --outdated --reason x"] {
        refused(&instance, &format!("{command} --select network=default"), "--select: unknown field").await;
        refused(&instance, &format!("{command} --select row.role=db"), "select").await;
    }
    assert!(!instance.log().contains("requested reprovision"), "{}", instance.log());
}
