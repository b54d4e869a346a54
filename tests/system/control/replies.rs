//! Tests what commands and instances do with removed names, with replies that they can't read, and with the status of
//! an unsupported release.

use std::path::Path;

use futures::StreamExt as _;
use quartermaster_test_support::samples;
use serde_json::{Value, json};

use super::site::{Ran, ask, client, heard, operation};
use crate::support::eventually;
use crate::support::site::{PATIENCE, Site};

fn seen(sample: &Path, name: &str) -> String {
    std::fs::read_to_string(sample.join("provisioner/seen").join(name)).unwrap()
}

fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

async fn run(site: &Site, words: &str) -> Ran {
    let url = site.broker.url();
    operation(&words.split(' ').chain(["--server", &url]).collect::<Vec<_>>()).await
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
async fn removed_names_are_refused_with_their_replacement() {
    let site = Site::new();
    let mut process = site.run();
    process.ready().await;
    let client = client(&site).await;
    heard(&client).await;

    for (field, value, replacement) in [
        ("state", "in_flight", "`provisioning`"),
        ("state", "held", "`restarting` or `serving`"),
        ("state", "cooling", "`retrying` or `deferred`"),
        ("state", "gave_up", "`failed`"),
        ("state", "done", "`unconfirmed`"),
        ("state", "known", "`turned_away_total`"),
        ("cause", "take_back", "`undo`"),
    ] {
        let ran = run(&site, &format!("hosts --{field} {value}")).await;
        assert!(ran.code != Some(0) && ran.err.contains(replacement), "{ran:?}");

        let (reply, code) = ask(&client, "quartermaster.hosts", json!({field: value})).await;
        assert!(code.as_deref() == Some("400") && reply.to_string().contains(replacement), "{reply}");

        for route in ["/api/v1/hosts", "/hosts"] {
            let (status, body) = process.get(&format!("{route}?{field}={value}")).unwrap();
            assert!(status == 400 && body.contains("was removed"), "{route} {value}: {status} {body}");
        }
    }

    let (status, body) = process.get("/events").unwrap();
    assert!(status == 410 && body.contains("`/events/`"), "{status} {body}");
    assert_eq!(process.get("/api/v1/hosts?state=&text=").unwrap().0, 200);
    assert!(!operation(&["hosts", "--help"]).await.out.contains("cooling"));
}

#[tokio::test]
async fn pause_and_audit_log_are_continued() {
    for release in ["929d29f", "313d80b9", "0152f7e9", "4bc09311", "626db1af", "83087a68", "b3269a25"] {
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
async fn status_reports_an_unsupported_release() {
    let site = Site::new();
    for (release, is_supported) in [("313d80b9", false), ("83087a68", false), ("b3269a25", true)] {
        let reply = recorded(samples::unpack(release, "provisioner").path(), "status");
        let output = answered_with(&site, &reply, "status --json").await.json();

        let first = &output["verdict"]["findings"][0];
        assert_eq!(first["kind"] != "unsupported_release", is_supported, "{release}: {output}");
        assert_eq!(output["errors"], json!([]), "{release}");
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
