//! Tests the output and exit codes of the commands that control running instances.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use quartermaster_emulator::emulate::FaultPlan;
use rustix::process::{Pid, Signal, kill_process};

use super::site::{BINARY, Instance, client, good, operation};
use crate::support::site::{PATIENCE, Site};
use crate::support::{BrokerOptions, eventually};

const ONE: &str = "prov1.example.net";
const TWO: &str = "prov2.example.net";
const BAD: &str = "web2.example.net";

#[tokio::test]
async fn an_operator_watches_pauses_resumes_and_drains_two_instances() {
    let site = Site::new();
    let client = client(&site).await;
    let (mut one, mut two) = (Instance::start(&site, ONE, ""), Instance::start(&site, TWO, ""));
    one.answers(&client).await;
    two.answers(&client).await;
    for name in [ONE, TWO] {
        super::listeners::wait_for_names(&client, name, &serde_json::json!([ONE, TWO])).await;
    }
    let url = site.broker.url();
    let at = |arguments: &[&str]| -> Vec<String> {
        arguments.iter().copied().chain(["--server", &url, "--timeout", "40s"]).map(str::to_owned).collect()
    };
    let run = async |arguments: &[&str]| {
        let arguments = at(arguments);
        operation(&arguments.iter().map(String::as_str).collect::<Vec<_>>()).await
    };

    let ran = run(&["status"]).await;
    assert_eq!((ran.code, ran.err.as_str()), (Some(0), ""), "{ran:?}");
    assert!(ran.out.contains(ONE) && ran.out.contains(TWO) && ran.out.contains("leading"), "{}", ran.out);
    assert!(!ran.out.contains('\u{1b}'), "no escape sequence without a terminal");

    let ran = run(&["pause", "--reason", "the move", "--instance", TWO]).await;
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert!(ran.out.starts_with(&format!("{TWO}: provisioning and renewal paused")), "{}", ran.out);
    assert!(ran.out.contains("To end the pause, run: quartermaster resume"), "{}", ran.out);
    let status = run(&["status", "--json"]).await.json();
    assert_eq!(status["answers"][0]["ready"]["role"], "leading");
    assert_eq!(status["answers"][1]["ready"]["role"], "paused");
    let shown = run(&["status"]).await.out;
    assert!(
        shown.contains(&format!("{TWO}: paused by ann@")) && shown.contains("because the move"),
        "{shown}"
    );

    // One instance rejects it, the other one accepts it.
    let ran = run(&["discover", "--reason", "x", "--who", "bob"]).await;
    assert_eq!(ran.code, Some(1), "{ran:?}");
    assert!(
        ran.err.starts_with(&format!("error: {TWO}: not possible while this instance is paused by ann@")),
        "{}",
        ran.err
    );
    let ran = run(&["discover", "--reason", "x", "--instance", TWO, "--json"]).await;
    assert_eq!((ran.code, ran.json()["errors"][0]["error"]["code"].as_str()), (Some(1), Some("not_now")));

    let ran = run(&["flip", "--reason", "x", "--json"]).await;
    assert_eq!((ran.code, ran.json()["answers"].as_array().unwrap().len()), (Some(0), 2), "{ran:?}");
    let ran = run(&["resume", "--reason", "x", "--json"]).await;
    let changed: Vec<_> =
        ran.json()["answers"].as_array().unwrap().iter().map(|one| one["changed"].clone()).collect();
    assert_eq!(changed, [true, false], "only the first was paused after the flip");

    let ran = run(&["config", "--instance", ONE]).await;
    assert!(ran.code == Some(0) && ran.out.contains("\"token\": \"[redacted]\""), "{ran:?}");

    let ran = run(&["drain", "--reason", "a new version"]).await;
    assert_eq!(ran.code, Some(2), "all of them only when that is said: {ran:?}");
    let ran = run(&["drain", "--reason", "a new version", "--instance", ONE]).await;
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert_eq!(one.ended().await, Some(0), "{}", one.log());
    assert_eq!(run(&["drain", "--all", "--reason", "a new version"]).await.code, Some(0));
    assert_eq!(two.ended().await, Some(0), "{}", two.log());
    let ran = run(&["status"]).await;
    assert_eq!(
        (ran.code, ran.err.as_str()),
        (
            Some(1),
            "error: no instance responded: no instance is running with this subject prefix or instance name\n"
        )
    );
}

#[tokio::test]
async fn what_happened_to_a_host_is_told_attempt_by_attempt() {
    let site = Site::new();
    site.yaml("interval: 1h\nretry:\n  first: 10m");
    site.helper_also(&format!("if test $identity = {BAD}; then echo no address left >&2; exit 3; fi"));
    let client = client(&site).await;
    let mut instance = Instance::start(&site, ONE, "");
    instance.answers(&client).await;
    let fleet = site.servers("web", 3, |settings| settings.faults = FaultPlan::default()).await;
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == 2).await.unwrap();
    let url = site.broker.url();
    let has = async |state: &str, servers: usize| {
        let page = good(&client, "quartermaster.hosts", serde_json::json!({"state": state})).await;
        page["total"] == servers
    };
    while !(has("retrying", 1).await && has("serving", 2).await) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let ran = operation(&["host", BAD, "--server", &url]).await;
    assert_eq!(ran.code, Some(0), "{ran:?}");
    for words in [
        "retrying for ",
        ", next attempt in ",
        "attempt 1 (cycle",
        "failed after",
        "jwt",
        "exited with status 3",
        "| no address left",
    ] {
        assert!(ran.out.contains(words), "{words}:\n{}", ran.out);
    }
    let ran = operation(&["hosts", "--state", "serving", "--server", &url]).await;
    let lines: Vec<Vec<&str>> = ran.out.lines().map(|line| line.split('\t').collect()).collect();
    assert!(lines.len() == 2 && lines[0][..2] == ["web1.example.net", "serving"], "{}", ran.out);
    let ran = operation(&["hosts", "--limit", "1", "--server", &url, "--json"]).await.json();
    assert_eq!(
        (ran["answers"][0]["hosts"].as_array().unwrap().len(), ran["answers"][0]["next"].as_str()),
        (1, Some("web1.example.net"))
    );
    // `status` leaves out the failures of an instance that is too busy.
    let status = eventually("the figures are there", || {
        let out = Command::new(BINARY).args(["status", "--server", &url]).output().unwrap().stdout;
        String::from_utf8(out).ok().filter(|out| !out.is_empty() && !out.contains("did not respond"))
    })
    .await;
    assert!(status.contains("1 server is failing with cause `helper`, first seen "), "{status}");
    assert!(status.contains(&format!("ago, for example {BAD}: ")), "{status}");

    let attempts = async |expected: usize| {
        eventually("the attempt is in the history", || {
            let out = Command::new(BINARY).args(["host", BAD, "--server", &url]).output().unwrap().stdout;
            String::from_utf8(out).unwrap().matches("| no address left").count() == expected
        })
        .await;
    };
    let retry = async |which: &[&str]| {
        operation(&[&["retry", "--reason", "addresses are there", "--server", &url], which].concat()).await
    };
    assert_eq!(retry(&[BAD]).await.code, Some(0));
    attempts(2).await;
    assert!(operation(&["hosts", "--cause", "helper", "--server", &url]).await.out.contains(BAD));
    let ran = retry(&["--cause", "helper"]).await;
    assert_eq!((ran.code, ran.out), (Some(0), format!("{ONE}: 1 server is being retried\n")));
    attempts(3).await;
    let ran = retry(&["--cause", "jwt"]).await;
    assert_eq!((ran.code, ran.out), (Some(0), format!("{ONE}: no server is failing with this cause\n")));
    assert_eq!(retry(&["--cause", "no such"]).await.code, Some(1));
    assert_eq!((retry(&[]).await.code, retry(&[BAD, "--cause", "jwt"]).await.code), (Some(2), Some(2)));
    assert_eq!(operation(&["forget", BAD, "--reason", "gone", "--server", &url]).await.code, Some(0));
    let ran = operation(&["host", BAD, "--server", &url]).await;
    assert_eq!(ran.code, Some(1), "{ran:?}");
    assert!(ran.err.contains("unknown server"), "{ran:?}");
    fleet.stop().await;
}

#[tokio::test]
async fn a_failure_says_what_was_in_the_way_and_which_option_changes_it() {
    let site = Site::with(BrokerOptions::new().user("ops", "right"));
    let url = site.broker.url();
    let password = site.path("password");
    std::fs::write(&password, "wrong\n").unwrap();
    let login = ["--user", "ops", "--password-file", password.to_str().unwrap()];
    let run = async |more: &[&str]| {
        operation(&[&["status", "--server", &url, "--timeout", "3s"], more].concat()).await
    };

    let ran = run(&[]).await;
    assert_eq!(ran.code, Some(1), "no login: {ran:?}");
    assert!(ran.err.contains("authenticate with --creds, or with --user and --password-file"), "{ran:?}");
    let ran = run(&login).await;
    assert_eq!(ran.code, Some(1), "a wrong password: {ran:?}");
    assert!(ran.err.contains("refused the credentials"), "{ran:?}");
    std::fs::write(&password, "right\n").unwrap();
    let ran = run(&login).await;
    assert!(ran.code == Some(1) && ran.err.contains("no instance responded"), "nobody is there: {ran:?}");
    let ran = run(&[&login[..], &["--json"]].concat()).await;
    assert_eq!((ran.code, ran.json()["ok"].as_bool()), (Some(1), Some(false)));
    let ran = run(&["--creds", "/nonexistent.creds"]).await;
    assert_eq!(ran.code, Some(1), "{ran:?}");
    let ran = operation(&["status", "--server", "nats://127.0.0.1:1"]).await;
    assert!(ran.code == Some(1) && ran.err.contains("check --server"), "nobody listens: {ran:?}");
    assert_eq!(operation(&["status", "--server", "http://x"]).await.code, Some(2), "no such scheme");
    assert_eq!(operation(&["status"]).await.code, Some(2), "no way is given");
    assert_eq!(operation(&["pause", "--server", &url]).await.code, Some(2), "no reason is given");
    assert_eq!(operation(&["status", "--config", "nosuch.yaml"]).await.code, Some(1));
}

#[tokio::test]
async fn an_instance_that_hangs_is_waited_for_no_longer_than_asked() {
    let site = Site::new();
    let client = client(&site).await;
    let mut instance = Instance::start(&site, ONE, "");
    instance.answers(&client).await;
    instance.signal(Signal::STOP);
    let url = site.broker.url();
    let ran = operation(&["status", "--instance", ONE, "--timeout", "5s", "--server", &url]).await;
    assert_eq!(
        (ran.code, ran.err.as_str()),
        (Some(1), "error: no instance responded: the request timed out\n")
    );
    instance.signal(Signal::CONT);
    instance.answers(&client).await;
}

#[tokio::test]
async fn the_daemons_own_files_are_login_enough() {
    let site = Site::with(BrokerOptions::new().user("provisioner", "p"));
    let mut instance =
        Instance::start(&site, ONE, "broker_provisioning_password: p\ncontrol:\n  subject_prefix: site.qm\n");
    let (config, choria) = (instance.config.clone(), instance.choria.clone());
    let files = ["--config", config.to_str().unwrap(), "--choria-config", choria.to_str().unwrap()];
    let mut ran = operation(&[&["status"], &files[..]].concat()).await;
    for _ in 0..100 {
        if ran.code == Some(0) {
            break;
        }
        assert!(instance.exited().is_none(), "{}", instance.log());
        tokio::time::sleep(Duration::from_millis(100)).await;
        ran = operation(&[&["status"], &files[..]].concat()).await;
    }
    assert!(ran.out.contains(ONE), "{ran:?}");
}

#[tokio::test]
async fn a_watch_goes_on_until_it_is_interrupted_or_nobody_reads() {
    let site = Site::new();
    let client = client(&site).await;
    let mut instance = Instance::start(&site, ONE, "");
    instance.answers(&client).await;
    let url = site.broker.url();
    let watch = || {
        let mut command = Command::new(BINARY);
        command.args(["watch", "--every", "100ms", "--json", "--server", &url]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap()
    };
    let mut watching = watch();
    let mut output = watching.stdout.take().unwrap();
    let mut read = String::new();
    while read.lines().count() < 3 {
        let mut some = [0; 4096];
        let count = output.read(&mut some).unwrap();
        assert!(count > 0, "it ended: {read}");
        read.push_str(std::str::from_utf8(&some[..count]).unwrap());
    }
    kill_process(Pid::from_child(&watching), Signal::INT).unwrap();
    assert_eq!(watching.wait().unwrap().code(), Some(0));

    let mut unread = watch();
    drop(unread.stdout.take());
    eventually("it ended when nobody read", || unread.try_wait().unwrap().is_some()).await;
    assert_eq!(unread.wait().unwrap().code(), Some(0));
}

#[tokio::test]
async fn a_host_is_followed_and_one_that_nobody_knows_is_not_guessed_in_silence() {
    let site = Site::new();
    let client = client(&site).await;
    let mut instance = Instance::start(&site, ONE, "");
    instance.answers(&client).await;
    let fleet = site.servers("web", 3, |settings| settings.faults = FaultPlan::default()).await;
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == 3).await.unwrap();
    let url = site.broker.url();
    let ran = operation(&["host", "web2", "--server", &url]).await;
    assert!(ran.code != Some(0) && ran.err.ends_with("did you mean `web2.example.net`?\n"), "{ran:?}");

    let mut command = Command::new(BINARY);
    command.args(["watch", BAD, "--every", "100ms", "--server", &url]);
    let mut watching = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let mut output = watching.stdout.take().unwrap();
    let (mut read, mut some) = (String::new(), [0; 4096]);
    while read.matches(&format!("{BAD} on {ONE}: ")).count() < 2 {
        let count = output.read(&mut some).unwrap();
        assert!(count > 0, "it ended: {read}");
        read.push_str(&String::from_utf8_lossy(&some[..count]));
    }
    kill_process(Pid::from_child(&watching), Signal::INT).unwrap();
    assert_eq!(watching.wait().unwrap().code(), Some(0));

    // What a shell runs to complete `host web`.
    let mut completing = Command::new(BINARY);
    completing.args(["--", "quartermaster", "host", "web", "--server", &url]);
    completing.env("COMPLETE", "bash").env("_CLAP_COMPLETE_INDEX", "2");
    // It offers nothing if the answer takes more than a second.
    let told = eventually("it completes in time", || {
        String::from_utf8(completing.output().unwrap().stdout).ok().filter(|told| !told.is_empty())
    })
    .await;
    assert_eq!(
        told.lines().collect::<Vec<_>>(),
        ["web1.example.net", "web2.example.net", "web3.example.net"]
    );
    fleet.stop().await;
}
