//! Tests that a panic in any part of the client reveals no secret, and that the client continues by itself.
//!
//! The client runs in a child process of this test program with a special clock: the selected part panics
//! when it next reads the time, which every part does while it handles its data.

use std::backtrace::Backtrace;
use std::process::Command;
use std::sync::{Arc, Mutex};

use quartermaster_common::telemetry::{self, LogConfig, LogFormat, LogLevel, LogTarget};
use quartermaster_mesh::client::service::{self, NodeMetrics, Settings};
use quartermaster_mesh_proto::vault::GetRequest;
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use crate::support::{Options, Program, Site, eventually};

/// Environment variable with the client's arguments in the child process.
const CHILD: &str = "QM_NODE_PANICS";
/// The log line of a forced panic.
const FORCED: &str = "A part of the program failed unexpectedly: a trap of this test";

/// The value of a command line option.
fn value(arguments: &[String], flag: &str) -> String {
    let at = arguments.iter().position(|argument| argument == flag).unwrap();
    arguments[at + 1].clone()
}

/// Not a test itself: the next test runs it in its own process.
#[test]
#[ignore = "child process"]
fn process_whose_client_panics() {
    let arguments = std::env::var(CHILD).unwrap();
    let arguments: Vec<String> = serde_json::from_str(&arguments).unwrap();
    let log = LogConfig { target: LogTarget::Stderr, level: LogLevel::Debug };
    telemetry::init(&log, Some(LogFormat::Json), None).unwrap();
    let aim: Arc<Mutex<Option<&str>>> = Arc::default();
    let trap = Arc::clone(&aim);
    let clock = move || {
        let mut aim = trap.lock().unwrap();
        if aim.is_some_and(|part| Backtrace::force_capture().to_string().contains(part)) {
            *aim = None;
            drop(aim);
            panic!("a trap of this test");
        }
        quartermaster_common::clock::now()
    };
    let settings = Settings {
        node: value(&arguments, "--node"),
        servers: value(&arguments, "--server"),
        credentials: value(&arguments, "--creds").into(),
        pins: vec![value(&arguments, "--pin").parse().unwrap()],
        socket: value(&arguments, "--socket").into(),
        state: value(&arguments, "--state-dir").into(),
        allow_root: true,
        pace: 1,
    };
    let ended = actix::System::new().block_on(async move {
        for (kind, part) in [
            // When it receives a value.
            (SignalKind::user_defined1(), "client::module::"),
            // When a reply of the vault has been decrypted.
            (SignalKind::user_defined2(), "vault_answered"),
        ] {
            let (mut signals, aim) = (signal(kind).unwrap(), Arc::clone(&aim));
            actix_rt::spawn(async move {
                while signals.recv().await.is_some() {
                    *aim.lock().unwrap() = Some(part);
                    tracing::info!(part, "the trap is set");
                }
            });
        }
        let metrics = NodeMetrics::new().unwrap();
        service::run(settings, metrics, Arc::new(clock), |_| (), std::future::pending()).await
    });
    panic!("{ended:?}");
}

/// The public keys in the client's requests, in order.
fn keys(site: &Site) -> Vec<[u8; 32]> {
    let asked = site.tap.since(0, "mesh-vault.get.provisioner.web1");
    asked.iter().map(|asked| GetRequest::read(&asked.body).unwrap().key).collect()
}

/// Number of lines in the client's log that contain this text.
fn count(site: &Site, what: &str) -> usize {
    site.web1().log().lines().filter(|line| line.contains(what)).count()
}

/// Makes a part of the client panic at the next opportunity.
async fn aim(site: &Site, signal: Signal) {
    let set = count(site, "the trap is set");
    site.web1().client.as_ref().unwrap().signal(signal);
    eventually("the trap is set", || (count(site, "the trap is set") > set).then_some(())).await;
}

/// The panics are logged without secrets. The module continues with the values it has, and requests to the
/// vault use a new key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_panic_hides_secrets_and_recovers() {
    let mut site = Site::start(Options::default()).await;
    site.machines[0].start_engine().await;
    let arguments = serde_json::to_string(&site.web1().client_arguments()).unwrap();
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "panics::process_whose_client_panics", "--ignored", "--nocapture"]);
    command.env(CHILD, arguments).env("RUST_BACKTRACE", "full");
    let dir = site.web1().dir().to_owned();
    site.web1_mut().client = Some(Program::start(command, &dir, "node"));
    for (name, value) in [("pw", "canary-t19-first"), ("other", "canary-t19-other")] {
        site.store(&format!("own/forge/{name}"), value.as_bytes());
    }
    let module = site.web1().module("forge").file("a", "${secret:pw} ${secret:other}");
    site.assign(&module.secret("pw").secret("other")).await;
    site.web1().holds("a", "canary-t19-first canary-t19-other").await;
    site.tap.caught_up().await;
    let (first, asked) = (keys(&site)[0], keys(&site).len());

    aim(&site, Signal::USR1).await;
    site.store("own/forge/pw", b"canary-t19-second");
    site.web1().holds("a", "canary-t19-second canary-t19-other").await;
    site.tap.caught_up().await;
    assert_eq!((count(&site, FORCED), count(&site, "a module failed unexpectedly")), (1, 1));
    assert_eq!(keys(&site)[asked..], [first], "asked for the new value alone, with the key that is held");
    site.check_secrets();

    aim(&site, Signal::USR2).await;
    site.store("own/forge/pw", b"canary-t19-third");
    site.web1().holds("a", "canary-t19-third canary-t19-other").await;
    site.tap.caught_up().await;
    assert_eq!((count(&site, FORCED), count(&site, "an internal task of the client stopped")), (2, 1));
    // One more request with the key that was lost in the panic, then all others with the new one.
    let later = &keys(&site)[asked + 1..];
    assert_eq!(later[0], first);
    assert!(later.len() == 3 && later[1] == later[2] && later[1] != first, "{later:?}");
    site.web1_mut().client.as_mut().unwrap().assert_running();
    site.check_secrets();

    // The new key stays in use.
    site.store("own/forge/other", b"canary-t19-fourth");
    site.web1().holds("a", "canary-t19-third canary-t19-fourth").await;
    site.tap.caught_up().await;
    assert_eq!(keys(&site).last(), Some(&later[1]));
    site.check_secrets();
}
