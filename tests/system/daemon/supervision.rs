//! Ends every actor of the running provisioner in every way: each is restarted, and every server is provisioned.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use actix::dev::ToEnvelope;
use actix::{Actor, Handler};
use quartermaster::daemon::{ActorSlots, App, HeartbeatSettings, RunOptions};
use quartermaster_actors::scheduler::ForceHosts;
use quartermaster_common::supervise::{ChildState, Ending, ExitCause, Force, Slot, SupervisionSnapshot};
use quartermaster_common::telemetry::LogTarget;

use crate::support::site::{Inside, PATIENCE, Site, watched_closely};
use crate::support::sized;

/// Servers whose cycles are in progress when an actor ends.
fn servers() -> usize {
    sized(10, 30)
}

const fn cause(ending: Ending) -> ExitCause {
    match ending {
        Ending::Stop => ExitCause::Stopped,
        Ending::Panic | Ending::PanicInFuture => ExitCause::Panicked,
        Ending::Hang | Ending::BlockThread => ExitCause::Stuck,
    }
}

async fn in_flight(inside: &Inside) {
    let mut numbers = inside.scheduler.subscribe();
    let busy = numbers.wait_for(|now| now.counts.provisioning >= 2);
    tokio::time::timeout(PATIENCE, busy).await.expect("servers are taken").unwrap();
}

/// Forces every kind of ending of one actor while servers are in progress. `lost_replies`: the ending may lose the reply to a
/// `configure`, which is then sent again.
async fn every_ending<A>(name: &'static str, slot: impl Fn(&ActorSlots) -> Slot<A>, lost_replies: bool)
where
    A: Actor + Handler<Force>,
    A::Context: ToEnvelope<A, Force>,
{
    let site = Site::new();
    site.yaml("workers: 4");
    site.helper_also("sleep 0.2");
    let inside = site.inside_with(watched_closely(), |_| ()).await;
    let slot = slot(&inside.positions);
    for ending in Ending::ALL {
        let fleet = site.servers(&format!("{name}-{ending:?}-").to_lowercase(), servers(), |_| ()).await;
        in_flight(&inside).await;
        let before = inside.supervisor.snapshot().child(name).unwrap().clone();
        let lives = || {
            let now = inside.supervisor.snapshot();
            ["link", "vault"].map(|part| now.child(part).unwrap().child.generation)
        };
        let before_it = lives();
        slot.addr().expect("somebody is in the position").do_send(Force(ending));
        let mut states = inside.supervisor.subscribe();
        let back = states.wait_for(|now| {
            let child = now.child(name).unwrap();
            child.child.generation > before.child.generation && child.state == ChildState::Running
        });
        tokio::time::timeout(PATIENCE, back)
            .await
            .unwrap_or_else(|_| panic!("{name} after {ending:?}: {:?}", inside.supervisor.snapshot()))
            .unwrap();
        fleet
            .wait_until_all_provisioned(PATIENCE)
            .await
            .unwrap_or_else(|error| panic!("{name} {ending:?}: {error}"));
        inside.release_threads().await;
        let after = inside.supervisor.snapshot().child(name).unwrap().clone();
        // At least one more: on a busy machine, an actor may also count as stuck without being forced.
        let index = cause(ending).index();
        assert!(after.endings[index] > before.endings[index], "{name} {ending:?}: {after:?}");
        let report = fleet.report();
        // Only if the link and the vault weren't restarted as stuck meanwhile.
        if !lost_replies && lives() == before_it {
            assert_eq!(report.duplicate_configures, 0, "{name} {ending:?}: {report:?}");
        }
        let unrestarted = report.servers.values().filter(|server| server.record.restarts == 0).count();
        assert_eq!(unrestarted, 0, "{name} {ending:?}");
        fleet.stop().await;
    }
}

#[tokio::test]
#[ignore = "long: ends each actor in each way"]
async fn every_server_is_provisioned_however_any_actor_ends() {
    // Run them concurrently, because they mostly wait for restarts and timeouts.
    tokio::join!(
        every_ending("metrics", |at| at.metrics.clone(), false),
        every_ending("vault", |at| at.vault.clone(), true),
        every_ending("link", |at| at.link.clone(), true),
        every_ending("helper", |at| at.helper.clone(), false),
        every_ending("fleet", |at| at.scheduler.clone(), false),
        every_ending("discovery", |at| at.discovery.clone(), false),
    );
}

#[tokio::test]
async fn a_host_whose_actor_ends_in_any_way_fails_visibly_and_is_provisioned_later() {
    let site = Site::new();
    site.yaml("workers: 4");
    // No cycle may end before one is forced to.
    let hold = site.path("hold");
    site.helper_also(&format!("while [ -e '{}' ]; do sleep 0.1; done; sleep 0.2", hold.display()));
    let inside = site.inside_with(watched_closely(), |_| ()).await;
    for ending in Ending::ALL {
        std::fs::write(&hold, "").unwrap();
        let fleet = site.servers(&format!("host-{ending:?}-").to_lowercase(), servers(), |_| ()).await;
        in_flight(&inside).await;
        let failed = inside.scheduler.snapshot().failed;
        let scheduler = inside.positions.scheduler.addr().unwrap();
        assert_eq!(scheduler.send(ForceHosts { ending, most: 1 }).await.unwrap(), 1);
        std::fs::remove_file(&hold).unwrap();
        fleet
            .wait_until_all_provisioned(PATIENCE)
            .await
            .unwrap_or_else(|error| panic!("{ending:?}: {error}"));
        inside.release_threads().await;
        let now = inside.scheduler.snapshot().failed;
        // All actors on a blocked thread fail with it; a hanging actor fails alone.
        let most = if ending == Ending::BlockThread { servers() as u64 } else { 1 };
        assert!((failed + 1..=failed + most).contains(&now), "{ending:?}: {failed} failures became {now}");
        let report = fleet.report();
        assert_eq!(report.duplicate_configures, 0, "{ending:?}: {report:?}");
        crate::support::eventually("all cycles have ended", || {
            inside.scheduler.snapshot().counts.provisioning == 0
        })
        .await;
        fleet.stop().await;
    }
    let snapshot = inside.supervisor.snapshot();
    assert_eq!(snapshot.child("fleet").unwrap().child.generation, 1, "their keeper lives on: {snapshot:?}");
}

/// Ends the actor in this slot. There may be none, because of earlier endings.
fn strike<A>(slot: &Slot<A>, ending: Ending)
where
    A: Actor + Handler<Force>,
    A::Context: ToEnvelope<A, Force>,
{
    if let Some(addr) = slot.addr() {
        addr.do_send(Force(ending));
    }
}

#[tokio::test]
async fn every_server_is_provisioned_while_actors_end_all_over_the_place() {
    let site = Site::new();
    site.yaml("workers: 4");
    site.helper_also("sleep 0.1");
    let inside = site.inside_with(watched_closely(), |_| ()).await;
    let at = inside.positions.clone();
    let fleet = site.servers("web", 150, |_| ()).await;
    in_flight(&inside).await;
    for ending in [Ending::Panic, Ending::Hang, Ending::PanicInFuture] {
        for position in 0..7 {
            // Short enough that the next actor ends before the last one is back.
            tokio::time::sleep(Duration::from_millis(80)).await;
            match position {
                0 => strike(&at.link, ending),
                1 => strike(&at.scheduler, ending),
                2 => strike(&at.helper, ending),
                3 => strike(&at.vault, ending),
                4 => strike(&at.discovery, ending),
                5 => strike(&at.metrics, ending),
                _ => {
                    if let Some(scheduler) = at.scheduler.addr() {
                        scheduler.do_send(ForceHosts { ending, most: 5 });
                    }
                }
            }
        }
    }
    fleet.wait_until_all_provisioned(3 * PATIENCE).await.unwrap();
    let mut states = inside.supervisor.subscribe();
    let calm = states.wait_for(SupervisionSnapshot::all_running);
    tokio::time::timeout(PATIENCE, calm).await.expect("everybody is back").unwrap();
    let snapshot = inside.supervisor.snapshot();
    let struck = ["link", "fleet", "helper", "vault", "discovery", "metrics"];
    let again = |name: &&str| {
        snapshot.children.iter().any(|child| child.child.name == *name && child.child.generation > 1)
    };
    assert!(struck.iter().all(again), "{snapshot:?}");
    let report = fleet.report();
    // The link ended three times. Each time a server may have lost the reply to its `configure`.
    let most = report.servers.values().map(|server| server.duplicate_configures).max();
    assert!(most <= Some(3), "{report:?}");
}

const CHILD_FILES: &str = "QM_PROVE_FILES";
const CHILD_ENDING: &str = "QM_PROVE_ENDING";

/// Not a test itself: the next test runs it in its own process.
#[test]
#[ignore = "child process"]
fn process_whose_supervisor_ends() {
    let (files, ending) = (std::env::var(CHILD_FILES).unwrap(), std::env::var(CHILD_ENDING).unwrap());
    let files = PathBuf::from(files);
    let ending = Ending::ALL.into_iter().find(|one| format!("{one:?}") == ending).unwrap();
    let mut config = Site::inside_files(&files.join("provisioner.yaml"), &files.join("choria.cfg"));
    config.logfile = LogTarget::Discard;
    let exit = actix_rt::System::new().block_on(async move {
        let supervisor_every = Duration::from_millis(500);
        let watching = HeartbeatSettings { supervisor_every, supervisor_patience: 4, ..watched_closely() };
        let options = RunOptions { heartbeats: watching, ..RunOptions::default() };
        let app = App::start(&config, &options, None).unwrap();
        app.supervisor().force(ending);
        app.serve().await
    });
    std::process::exit(i32::from(exit.code()));
}

#[tokio::test]
async fn a_process_whose_supervisor_ends_in_any_way_ends_with_a_failure() {
    let site = Site::new();
    for ending in Ending::ALL {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "daemon::slow::supervision::process_whose_supervisor_ends",
                "--ignored",
                "--nocapture",
            ])
            .env(CHILD_FILES, &site.files.dir)
            .env(CHILD_ENDING, format!("{ending:?}"))
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let end = std::time::Instant::now() + PATIENCE;
        let status = loop {
            if let Some(status) = child.try_wait().unwrap() {
                break status;
            }
            if std::time::Instant::now() > end {
                child.kill().unwrap();
                child.wait().unwrap();
                panic!("{ending:?}: the process goes on without a supervisor");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        let said = std::io::read_to_string(child.stderr.take().unwrap()).unwrap();
        assert!(status.code() == Some(1) && said.contains("error: "), "{ending:?}: {said}");
    }
}
