//! Kills the provisioner before and after every step of a cycle and restarts it: every server must be provisioned, none may be
//! configured again unless the reply to its `configure` was lost, and the helper must not be called again once its decision may
//! have been sent.

use std::time::Duration;

use quartermaster_emulator::emulate::{EmulatedHistory, FaultPlan, Fleet, ServerPhase};
use rustix::process::Signal;

use crate::support::site::{PATIENCE, Process, Site};
use crate::support::{eventually, replace};

/// Delay of each reply, so that a kill hits the step while it is in progress.
const REPLY: Duration = Duration::from_secs(1);

/// A provisioner killed this soon after a reply was sent may not have processed it.
const MARGIN: Duration = Duration::from_millis(400);

/// A step as observed from outside.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Seen {
    /// The server received this request.
    Call(&'static str),
    /// The helper is running.
    Helper,
}

const STEPS: [Seen; 6] = [
    Seen::Call("jwt"),
    Seen::Call("gen25519"),
    Seen::Call("inventory"),
    Seen::Helper,
    Seen::Call("configure"),
    Seen::Call("restart"),
];

/// A site whose servers and helper answer slowly enough for a kill to hit a chosen step.
struct SlowSite {
    site: Site,
}

impl SlowSite {
    fn new() -> Self {
        let site = Site::new();
        site.yaml(&format!("state_dir: {}", site.path("state").display()));
        let runs = site.path("runs");
        site.helper_also(&format!("echo \"$identity\" >> {}\nsleep {}", runs.display(), REPLY.as_secs()));
        Self { site }
    }

    async fn provisioner(&self) -> Process {
        let mut process = self.site.run();
        process.ready().await;
        process
    }

    async fn server(&self, number: usize) -> (Fleet, String) {
        let fleet = self
            .site
            .servers(&format!("cut{number}-"), 1, |settings| {
                settings.network = settings.network.clone().with(None, true);
                settings.faults = FaultPlan::parse(&format!("late:{}ms=all", REPLY.as_millis())).unwrap();
                settings.restart_delay = Some(Duration::from_secs(4));
            })
            .await;
        (fleet, format!("cut{number}-1.example.net"))
    }

    /// How often the helper was called for a server.
    fn runs(&self, server: &str) -> usize {
        let text = std::fs::read_to_string(self.site.path("runs")).unwrap_or_default();
        text.lines().filter(|line| *line == server).count()
    }

    async fn reached(&self, seen: Seen, fleet: &Fleet, server: &str) {
        eventually(&format!("{seen:?} has begun"), || match seen {
            Seen::Call(action) => fleet.server(server).unwrap().record.last_action.as_deref() == Some(action),
            Seen::Helper => self.runs(server) > 0,
        })
        .await;
    }

    /// Kills the provisioner this long after the given step of a new server has started, restarts it, and waits until the server
    /// is provisioned. Returns the server's record and the time of the kill.
    async fn kill_in_step(
        &self,
        process: &mut Process,
        number: usize,
        step: Seen,
        after: Duration,
    ) -> Killed {
        let (fleet, server) = self.server(number).await;
        self.reached(step, &fleet, &server).await;
        // The test is about this exact moment, so a fixed delay is right here.
        tokio::time::sleep(after).await;
        // `restart` shows that the reply to `configure` is in the journal.
        if step == Seen::Call("configure") && after > REPLY {
            self.reached(Seen::Call("restart"), &fleet, &server).await;
        }
        let was_answered = fleet.server(&server).unwrap().record.last_action.as_deref() == Some("restart");
        process.signal(Signal::KILL);
        let at_ms = quartermaster_common::clock::now().nanos() / 1_000_000;
        process.wait(PATIENCE).await;
        *process = self.provisioner().await;
        fleet
            .wait_until(PATIENCE, |stats| stats.provisioned + stats.stopped == 1)
            .await
            .unwrap_or_else(|error| panic!("killed in {step:?}: {error}\n{}", process.log()));
        let phase = || fleet.server(&server).unwrap().record.phase;
        eventually("it has done what it said", || phase() != ServerPhase::Stopping).await;
        let record = fleet.server(&server).unwrap().record;
        Killed { server, record, at_ms, was_answered }
    }

    /// Kills the provisioner this long after the start of each step, and restarts it.
    async fn kill_in_every_step(self, after: Duration) {
        let mut process = self.provisioner().await;
        for (number, step) in STEPS.into_iter().enumerate() {
            let Killed { server, record, at_ms: killed_ms, was_answered } =
                self.kill_in_step(&mut process, number, step, after).await;
            assert_eq!(record.phase, ServerPhase::Provisioned);
            let lost = !was_answered && record.configured[0].sent_ms <= killed_ms;
            let again = record.configures - 1;
            assert!(again <= u32::from(lost), "configured when killed in {step:?}:\n{}", process.log());
            if step == Seen::Call("configure") && after < REPLY {
                assert_eq!(again, 1, "the kill fell before the reply:\n{}", process.log());
            }
            assert_eq!(record.relapses, 0);
            if matches!(step, Seen::Call("configure" | "restart")) {
                assert_eq!(self.runs(&server), 1, "the decision is used again when killed in {step:?}");
            }
            assert!(self.runs(&server) <= 2);
        }
        process.assert_no_error();
    }
}

/// A server whose provisioner was killed.
struct Killed {
    server: String,
    record: EmulatedHistory,
    at_ms: i64,
    /// Whether `restart` had been requested, so that the reply to `configure` had arrived.
    was_answered: bool,
}

impl Process {
    fn assert_no_error(&self) {
        let log = self.log();
        let bad: Vec<_> =
            log.lines().filter(|line| line.contains("journal") && line.contains("ERROR")).collect();
        assert!(bad.is_empty(), "{bad:?}");
    }
}

#[tokio::test]
async fn kill_before_replies_still_provisions() {
    let bench = SlowSite::new();
    // The request whose reply was lost is sent again with the same decision.
    bench.kill_in_every_step(Duration::ZERO).await;
}

#[tokio::test]
async fn kill_after_replies_configures_once() {
    let bench = SlowSite::new();
    bench.kill_in_every_step(REPLY + 2 * MARGIN).await;
}

/// One kill before the reply and one after it.
const MOMENTS: [Duration; 2] = [Duration::ZERO, REPLY.saturating_add(MARGIN.saturating_mul(2))];

#[tokio::test]
async fn kill_during_gencsr_configures_once() {
    let bench = SlowSite::new();
    replace(&bench.site.files.config, "  ed25519: true", "  pki: true");
    // The kill after the reply must come before `configure`.
    bench.site.helper_also("sleep 4");
    let mut process = bench.provisioner().await;
    for (number, after) in MOMENTS.into_iter().enumerate() {
        let killed = bench.kill_in_step(&mut process, number, Seen::Call("gencsr"), after).await;
        assert_eq!((killed.record.phase, killed.record.configures), (ServerPhase::Provisioned, 1));
        // After the reply, the helper may already have been called. A decision about a certificate can't be reused, because it
        // belongs to one certificate request.
        assert!((1..=2).contains(&bench.runs(&killed.server)));
    }
    process.assert_no_error();
}

#[tokio::test]
async fn kill_during_shutdown_keeps_decision() {
    let bench = SlowSite::new();
    bench.site.helper_also(r#"printf '{"shutdown": true, "msg": "scrapped"}'; exit 0"#);
    let mut process = bench.provisioner().await;
    for (number, after) in MOMENTS.into_iter().enumerate() {
        let killed = bench.kill_in_step(&mut process, number, Seen::Call("shutdown"), after).await;
        assert_eq!((killed.record.phase, killed.record.configures), (ServerPhase::Stopped, 0));
        assert_eq!(bench.runs(&killed.server), 1, "the helper is asked once");
    }
    process.assert_no_error();
}

#[tokio::test]
async fn kill_during_update_updates_once() {
    let bench = SlowSite::new();
    replace(&bench.site.files.config, "  ed25519: true", "  ed25519: true\n  upgrades: true");
    bench.site.yaml("upgrades_repository: http://repository.example.net");
    replace(&bench.site.files.helper, "\\\"defer\\\": false", "\\\"upgrade\\\": \\\"9.9.9\\\"");
    let mut process = bench.provisioner().await;
    for (number, after) in MOMENTS.into_iter().enumerate() {
        let killed = bench.kill_in_step(&mut process, number, Seen::Call("release_update"), after).await;
        assert_eq!((killed.record.phase, killed.record.configures), (ServerPhase::Provisioned, 1));
        assert_eq!(killed.record.updates, 1);
        assert_eq!(bench.runs(&killed.server), 2, "once for each version");
    }
    process.assert_no_error();
}

#[tokio::test]
async fn history_survives_kill() {
    let bench = SlowSite::new();
    let mut process = bench.provisioner().await;
    let (fleet, server) = bench.server(0).await;
    bench.reached(Seen::Call("configure"), &fleet, &server).await;
    process.signal(Signal::KILL);
    process.wait(PATIENCE).await;
    process = bench.provisioner().await;
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == 1).await.unwrap();
    eventually("the cycle is over", || process.fleet("provisioning") == 0).await;
    let url = bench.site.broker.url();
    let told = std::process::Command::new(env!("CARGO_BIN_EXE_quartermaster"))
        .args(["host", &server, "--server", &url])
        .output()
        .unwrap();
    let told = String::from_utf8(told.stdout).unwrap();
    for words in [
        "attempt 1 (",
        "\n  the instance stopped during the provisioning attempt\n",
        "no reply was recorded",
        "attempt 2 (",
    ] {
        assert!(told.contains(words), "{words}:\n{told}");
    }
    process.signal(Signal::TERM);
    process.wait(PATIENCE).await;
    let path = bench.site.path("state");
    let limits = quartermaster_actors::journal::HistoryLimits::STANDARD;
    let now_ms = quartermaster_common::clock::now().nanos() / 1_000_000;
    let (journal, _) = quartermaster_actors::journal::JournalHandle::open(&path, limits, now_ms).unwrap();
    let identity = quartermaster_proto::choria::Identity::parse(&server).unwrap();
    let history = journal.history(&identity);
    let endings: Vec<_> = history.iter().map(|attempt| attempt.ending.name()).collect();
    assert_eq!(endings, ["lost", "provisioned"]);
    assert_eq!((history[0].attempt, history[1].attempt), (1, 2));
    let steps =
        |attempt: usize| history[attempt].steps.iter().map(|step| step.step.as_str()).collect::<Vec<_>>();
    assert_eq!(steps(0), ["jwt", "gen25519", "inventory", "helper", "server_token", "configure"]);
    assert_eq!(steps(1), ["configure", "restart"]);
    assert_eq!(history[0].helper.as_ref().unwrap().exit, Some(0));
}
