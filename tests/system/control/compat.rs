//! Tests that instances and commands still have the members, filters, labels and routes that the first release's sample recorded,
//! and that commands report replies that they can't read.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::Path;

use futures::StreamExt as _;
use quartermaster_testkit::samples;
use serde_json::{Value, json};

use super::site::{Ran, client, good, heard, verb};
use crate::support::eventually;
use crate::support::site::{PATIENCE, Process, Site};

fn seen(sample: &Path, name: &str) -> String {
    std::fs::read_to_string(sample.join("provisioner/seen").join(name)).unwrap()
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

async fn run(site: &Site, words: &str) -> Ran {
    let url = site.broker.url();
    verb(&words.split(' ').chain(["--server", &url]).collect::<Vec<_>>()).await
}

/// Starts an instance with the first three servers of the sample: one is provisioned, one fails, and one is deferred.
async fn three_servers(site: &Site) -> (Process, quartermaster_lab::emulate::Fleet) {
    site.yaml("retry: {first: 1h, cap: 2h}\ninterval: 1h\nproviders: {things: {source: builtin/file}}");
    site.helper_also(
        r#"case $identity in node2*) exit 3 ;; node3*) echo '{"defer":true,"msg":"later"}'; exit ;; esac"#,
    );
    let mut process = site.run();
    process.ready().await;
    heard(&client(site).await).await;
    let fleet = site.servers("node", 3, |_| {}).await;
    let is_settled = || ["serving", "retrying", "deferred"].iter().all(|state| process.fleet(state) == 1);
    eventually("each server has had its attempt", is_settled).await;
    (process, fleet)
}

/// The paths of the members of `old` that `new` lacks. Lists are compared by their first items, and null matches everything.
fn missing(old: &Value, new: &Value, at: &str) -> Vec<String> {
    match (old, new) {
        (_, Value::Null) => Vec::new(),
        (Value::Object(members), _) => {
            let of_member = |(name, old): (&String, &Value)| match new.get(name) {
                Some(new) => missing(old, new, &format!("{at}.{name}")),
                None => vec![format!("{at}.{name}")],
            };
            members.iter().flat_map(of_member).collect()
        }
        (Value::Array(_), _) => missing(&old[0], &new[0], at),
        _ => Vec::new(),
    }
}

#[tokio::test]
async fn old_members_are_answered() {
    let (site, sample) = (Site::new(), samples::unpack("929d29f", "provisioner"));
    let (process, _fleet) = three_servers(&site).await;
    let none: [&str; 0] = [];
    for (words, file) in [("status", "status"), ("hosts", "hosts"), ("host node2.example.net", "host-node2")]
    {
        let old = parsed(&seen(sample.path(), &format!("{file}.json")));
        assert_eq!(missing(&old, &run(&site, &format!("{words} --json")).await.json(), ""), none, "{words}");
    }
    for route in ["status", "overview", "hosts", "hosts/node2.example.net"] {
        let old = parsed(&seen(sample.path(), &format!("http-api_v1_{}", route.replace('/', "_"))));
        assert_eq!(
            missing(&old, &parsed(&process.get(&format!("/api/v1/{route}")).unwrap().1), ""),
            none,
            "{route}"
        );
    }
    let old = parsed(&seen(sample.path(), "hosts.json"))["answers"][0]["hosts"].clone();
    let new = run(&site, "hosts --json").await.json()["answers"][0]["hosts"].clone();
    for host in 0..3 {
        for member in ["identity", "held_after", "confirmed"] {
            assert_eq!(new[host][member], old[host][member], "{host} {member}");
        }
    }
    assert_eq!(super::screen::overview(&process)["failures"][0]["identity"], "node2.example.net");

    let old = parsed(&seen(sample.path(), "config.json"))["answers"][0]["config"].clone();
    let new = run(&site, "config --json").await.json()["answers"][0]["config"].clone();
    // These have another type today, and the site's providers differ from the sample's.
    let other = [
        "files.choria_config",
        "files.config",
        "helper.arguments",
        "helper.program",
        "providers.crashing",
        "providers.things.config.dir",
    ];
    assert_eq!(missing(&old, &new, ""), other.map(|path| format!(".{path}")));
    assert_eq!(new["broker"]["servers"], json!([site.broker.url()]));

    // Root has recorded the sample. Choria names the certificate of any other user after that user.
    let mut security = old["security"].clone();
    if let Ok(user) = std::env::var("USER")
        && !rustix::process::geteuid().is_root()
    {
        security["certname"] = json!(format!("{user}.mcollective"));
    }
    assert_eq!(new["security"], security);

    for same in ["/cluster/ttl_seconds", "/control/login", "/broker/ttl_seconds", "/broker/connect_timeout"] {
        assert_eq!(new.pointer(same), old.pointer(same), "{same}");
    }
    assert_eq!(new["providers"]["things"]["builtin"], "file");

    for (words, code) in [("status", 0), ("host none.example.net", 1), ("status --prefix none", 1)] {
        let ran = run(&site, &format!("{words} --json")).await;
        assert_eq!((ran.code, ran.json()["exit"].clone()), (Some(code), json!(code)), "{words}");
    }
}

#[tokio::test]
async fn old_states_filter_hosts() {
    let site = Site::new();
    let (process, _fleet) = three_servers(&site).await;
    let client = client(&site).await;
    let cases: [(&str, &[u8]); 6] = [
        ("held", &[1]),
        ("cooling", &[2, 3]),
        ("known", &[]),
        ("in_flight", &[]),
        ("gave_up", &[]),
        ("done", &[]),
    ];
    for (state, nodes) in cases {
        let ran = run(&site, &format!("hosts --state {state} --json")).await;
        assert_eq!((ran.code, ran.err.lines().count()), (Some(0), 1), "{ran:?}");
        let pages = [
            ran.json()["answers"][0].clone(),
            good(&client, "quartermaster.hosts", json!({"state": state})).await,
            parsed(&process.get(&format!("/api/v1/hosts?state={state}")).unwrap().1),
        ];
        for page in pages {
            let names: Vec<_> =
                page["hosts"].as_array().unwrap().iter().map(|host| host["identity"].clone()).collect();
            assert_eq!(
                names,
                nodes.iter().map(|node| format!("node{node}.example.net")).collect::<Vec<_>>(),
                "{state}"
            );
        }
    }
    assert!(run(&site, "hosts --state gave_up").await.err.contains("use `--state failed`"));
    assert_eq!(parsed(&process.get("/api/v1/hosts?state=&text=").unwrap().1)["total"], 3);
    assert!(process.get("/hosts?state=cooling").unwrap().1.contains("node2.example.net"));
    assert!(!verb(&["hosts", "--help"]).await.out.contains("cooling"));
}

#[tokio::test]
async fn old_labels_and_events_are_served() {
    let (site, sample) = (Site::new(), samples::unpack("929d29f", "provisioner"));
    let (process, _fleet) = three_servers(&site).await;
    let series = process.series();
    let old = seen(sample.path(), "http-metrics");
    let families = ["quartermaster_dropped_sightings_total{", "quartermaster_cycle_ends_total{"];
    let old: Vec<_> = old.lines().filter(|line| families.iter().any(|name| line.starts_with(name))).collect();
    assert_eq!(old.len(), 34);
    for line in old {
        let (name_and_label, _) = line.split_once(',').unwrap();
        assert_eq!(series.iter().filter(|new| new.starts_with(name_and_label)).count(), 1, "{line}");
    }
    eventually("each cycle is counted once", || process.metric("quartermaster_cycle_ends_total") == 3).await;

    let mut stream = TcpStream::connect(("127.0.0.1", site.monitor)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.write_all(b"GET /events HTTP/1.0\r\nHost: localhost\r\n\r\n").unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    let parts = parsed(&lines.find_map(|line| Some(line.strip_prefix("data: ")?.to_owned())).unwrap());
    let ids: BTreeSet<_> = parts.as_object().unwrap().keys().map(String::as_str).collect();
    let old =
        BTreeSet::from(["state", "notices", "numbers", "states", "failures", "controls", "process", "title"]);
    assert!(ids.is_superset(&old), "{ids:?}");
    assert!(
        parts["numbers"].as_str().unwrap().contains("<dt>Failing</dt><dd><b>2</b> hosts</dd>"),
        "{parts}"
    );
}

#[tokio::test]
async fn pause_and_audit_log_are_continued() {
    for release in ["929d29f", "313d80b9", "0152f7e9", "4bc09311", "626db1af", "83087a68"] {
        let (site, sample) = (Site::new(), samples::unpack(release, "provisioner"));
        let state = sample.path().join("provisioner/state");
        let before = std::fs::read_to_string(state.join("audit.log")).unwrap();
        site.yaml(&format!("state_dir: {}", state.display()));
        let mut process = site.run();
        process.ready().await;
        heard(&client(&site).await).await;
        let paused = parsed(&seen(sample.path(), "status.json"))["answers"][0]["run_state"].clone();
        assert_eq!(process.status()["run_state"], paused, "{release}");
        assert_eq!(run(&site, "resume --why test").await.code, Some(0));
        let log = || std::fs::read_to_string(state.join("audit.log")).unwrap();
        eventually("the change is recorded", || log().len() > before.len()).await;
        let new = parsed(log().strip_prefix(&before).unwrap());
        assert_eq!((&new["format"], &new["verb"]), (&json!(2), &json!("resume")), "{release}");
        assert_eq!(missing(&parsed(before.lines().last().unwrap()), &new, ""), [""; 0], "{release}");
    }
}

/// Runs a command against an instance that answers every request with this reply.
async fn answered_with(site: &Site, reply: &str, words: &str) -> Ran {
    let client = client(site).await;
    let mut requests = client.subscribe("quartermaster.>").await.unwrap();
    // After this round trip, the broker knows the subscription.
    client.request("nobody", "".into()).await.unwrap_err();
    let answering = async {
        while let Some(request) = requests.next().await {
            client.publish(request.reply.unwrap(), reply.to_owned().into()).await.unwrap();
        }
    };
    tokio::select! {
        ran = tokio::time::timeout(PATIENCE, run(site, words)) => ran.expect("the command ends"),
        () = answering => panic!("the broker has ended"),
    }
}

fn recorded(sample: &Path, file: &str) -> String {
    parsed(&seen(sample, &format!("{file}.json")))["answers"][0].to_string()
}

#[tokio::test]
async fn replies_of_first_release_are_reported() {
    let (site, sample) = (Site::new(), samples::unpack("929d29f", "provisioner"));
    for (words, file) in [
        ("status", "status"),
        ("hosts", "hosts"),
        ("host node2.example.net", "host-node2"),
        ("watch", "status"),
        ("watch node2.example.net", "host-node2"),
    ] {
        let reply = recorded(sample.path(), file);
        let ran = answered_with(&site, &reply, words).await;
        assert_eq!((ran.code, ran.out.as_str()), (Some(1), ""), "{words}: {ran:?}");
        assert!(
            ran.err.starts_with("error: provisioner.example.net: the instance's reply cannot be parsed: "),
            "{words}: {ran:?}"
        );
        let ran = answered_with(&site, &reply, &format!("{words} --json")).await;
        assert_eq!((ran.code, ran.json()["answers"][0].to_string()), (Some(1), reply), "{words}");
        assert_eq!(ran.json()["errors"][0]["error"]["code"], "unreadable_reply", "{words}");
    }
}

#[tokio::test]
async fn replies_of_second_release_are_read() {
    let (site, sample) = (Site::new(), samples::unpack("313d80b9", "provisioner"));
    for (words, file) in [
        ("status", "status"),
        ("hosts", "hosts"),
        ("host node2.example.net", "host-node2"),
        ("config", "config"),
    ] {
        let ran = answered_with(&site, &recorded(sample.path(), file), words).await;
        assert!(ran.code == Some(0) && ran.out.contains("example.net"), "{words}: {ran:?}");
    }
}

#[tokio::test]
async fn invalid_replies_are_reported() {
    let site = Site::new();
    for reply in ["ok", "{}", r#"{"instance":"prov1.example.net"}"#] {
        for words in ["config", "hosts", "pause --why test", "watch"] {
            let ran = answered_with(&site, reply, words).await;
            assert!(
                ran.code == Some(1) && ran.err.contains("the instance's reply cannot be parsed"),
                "{reply}, {words}: {ran:?}"
            );
        }
    }
}
