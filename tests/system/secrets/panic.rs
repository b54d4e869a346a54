//! Tests that neither panics in every actor nor the recovery reveal a secret.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use quartermaster::daemon::{App, RunOptions};
use quartermaster_actors::scheduler::ForceHosts;
use quartermaster_common::supervise::{Ending, Force, SupervisionSnapshot};
use quartermaster_common::telemetry::{self, LogConfig, LogFormat, LogLevel, LogTarget};
use quartermaster_emulator::emulate::{EmulatorSettings, Fleet, Network, PrepareSettings, prepare};
use quartermaster_test_support::canaries::Canaries;
use quartermaster_test_support::process::KillOnDrop;
use rustix::process::{Pid, Signal, kill_process};

use super::run::{POLICY, SETTING, TOKEN, decision, write_helper};
use crate::support::site::{PATIENCE, Site};
use crate::support::{Authority, BrokerOptions, eventually, replace};

const CHILD_FILES: &str = "QM_CANARY_FILES";
/// The log line of a forced panic.
const FORCED: &str = "A part of the program failed unexpectedly: forced by a fail point";

/// Whether all actors that are made to panic run in a later generation than this one.
fn have_restarted(actors: &SupervisionSnapshot, generation: u64) -> bool {
    let are_new = ["vault", "helper", "link", "metrics", "discovery", "fleet"].into_iter().all(|name| {
        actors.children.iter().any(|actor| actor.child.name == name && actor.child.generation > generation)
    });
    are_new && actors.all_running()
}

/// Not a test itself: the next test runs it in its own process.
#[test]
#[ignore = "child process"]
fn process_whose_actors_panic() {
    let files = std::env::var(CHILD_FILES).map(PathBuf::from).unwrap();
    let log = LogConfig { target: LogTarget::Stderr, level: LogLevel::Debug };
    telemetry::init(&log, Some(LogFormat::Json), None).unwrap();
    let mut config = Site::inside_files(&files.join("provisioner.yaml"), &files.join("choria.cfg"));
    config.roster.interval = Duration::from_secs(3);
    (config.roster.retry.first, config.roster.retry.cap) = (Duration::from_secs(1), Duration::from_secs(2));
    let exit = actix_rt::System::new().block_on(async move {
        let app = App::start(&config, &RunOptions::default(), None).unwrap();
        let (at, mut numbers) = (app.slots().clone(), app.scheduler().subscribe());
        let mut actors = app.supervisor().subscribe();
        actix_rt::spawn(async move {
            for (generation, ending) in [(1, Ending::Panic), (2, Ending::PanicInFuture)] {
                numbers.wait_for(|now| now.counts.provisioning >= 2).await.unwrap();
                at.scheduler.try_send(ForceHosts { ending, most: 2 }).unwrap();
                at.vault.try_send(Force(ending)).unwrap();
                at.helper.try_send(Force(ending)).unwrap();
                at.link.try_send(Force(ending)).unwrap();
                at.metrics.try_send(Force(ending)).unwrap();
                at.discovery.try_send(Force(ending)).unwrap();
                at.scheduler.try_send(Force(ending)).unwrap();

                actors.wait_for(|now| have_restarted(now, generation)).await.unwrap();
                // The last numbers may be those of the fleet that has panicked.
                numbers.mark_unchanged();
                numbers.changed().await.unwrap();
            }
        });
        app.serve().await
    });
    std::process::exit(i32::from(exit.code()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_panic_shows_a_secret() {
    let broker = BrokerOptions::new().start();
    let dir = tempfile::tempdir().unwrap();
    let settings = PrepareSettings {
        broker: format!("127.0.0.1:{}", broker.port()),
        token: TOKEN.to_owned(),
        workers: Some(2),
        ..PrepareSettings::default()
    };
    let files = prepare(dir.path(), &settings).unwrap().plain;
    let key = Authority::new("panic").client_rsa("node").key;
    write_helper(&files, &key);
    // Slow enough that servers are waiting when the actors panic.
    replace(&files.helper, "request=$(cat)", "request=$(cat); sleep 0.3");
    std::fs::write(files.dir.join("answers/default"), decision(&key).to_string()).unwrap();

    let mut canaries = Canaries::default();
    canaries.text("the provisioning token", TOKEN);
    canaries.text("a setting of the helper", SETTING);
    canaries.text("a policy of the helper", POLICY);
    canaries.text("the signing seed", &std::fs::read_to_string(files.dir.join("signer.seed")).unwrap());
    canaries.text("the header of a token", "eyJhbGciOi");
    canaries.key("the helper's key", &key);

    let mut servers = EmulatorSettings::new(Network::load(&files.dir).unwrap(), broker.url(), 60);
    servers.identity_format = "panic{}.example.net".to_owned();
    servers.tls = false;
    servers.restart_delay = Some(Duration::from_millis(50));
    servers.ramp = Duration::from_secs(6);
    let fleet = Fleet::start(servers).await.unwrap();
    let log = files.dir.join("stderr");
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "secrets::panic::process_whose_actors_panic", "--ignored", "--nocapture"])
        .env(CHILD_FILES, &files.dir)
        .env("RUST_BACKTRACE", "full")
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let mut child = KillOnDrop(child);
    let text = || std::fs::read_to_string(&log).unwrap();
    fleet.wait_until_all_provisioned(PATIENCE).await.unwrap_or_else(|error| panic!("{error}\n{}", text()));
    eventually("every actor has panicked", || text().matches(FORCED).count() >= 12).await;
    kill_process(Pid::from_child(&child.0), Signal::TERM).unwrap();
    let status = child.0.wait().unwrap();
    assert_eq!(status.code(), Some(0), "{}", text());
    canaries.assert_unseen(&[("the log".to_owned(), text().into_bytes())].into());
}
