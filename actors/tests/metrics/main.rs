//! Tests the metrics that dashboards rely on, the log lines that searches rely on, and the actor that renders
//! the metrics.
#![expect(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, reason = "a test fails by panicking")]

mod lines;
mod providers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::metrics::{MetricsHandle, MetricsKeeper, Recorder};
use quartermaster_actors::model::{AttemptError, AttemptOutcome, Counts, LinkEvent, Step};
use quartermaster_common::supervise::{ChildState, Ending, ExitCause, Force, Supervisor, SupervisorSettings};

/// The operators' documentation.
const PAGE: &str = include_str!("../../../docs/reference/api.md");

/// Metrics exported by a real Choria Provisioner after one host, with site `lab`.
const PEER: &str = include_str!("../../../crates/proto/tests/vectors/choria-provisioner.metrics.txt");

const SOON: Duration = Duration::from_secs(20);

/// All counters, gauges and summaries of the Choria Provisioner.
const COUNTERS: [&str; 9] = [
    "discovered",
    "event_discovered",
    "discover_cycles",
    "discovery_errors",
    "provision_errors",
    "provisioned",
    "rpc_errors",
    "helper_errors",
    "helper_shutdown_requests",
];
const GAUGES: [&str; 4] = ["paused", "busy_workers", "work_queue_entries", "waiting_nodes"];
const SUMMARIES: [&str; 2] = ["rpc_time", "helper_time"];

/// A running keeper, queried like by the web server.
struct Scraper {
    recorder: Recorder,
    handle: MetricsHandle,
    supervisor: quartermaster_common::supervise::SupervisorHandle,
}

impl Scraper {
    async fn start() -> Self {
        Self::over(Recorder::new("lab").unwrap()).await
    }

    async fn over(recorder: Recorder) -> Self {
        Self::watched(recorder, 10 * SOON).await
    }

    async fn watched(recorder: Recorder, stuck_after: Duration) -> Self {
        let handle = MetricsHandle::new();
        let settings =
            SupervisorSettings { ping_every: Duration::from_millis(10), stuck_after, restarts_at_once: 1 };
        let keeper = MetricsKeeper::owned(&handle, &recorder);
        let supervisor = Supervisor::launch(settings, vec![Box::new(keeper)], Arc::new(|_| {}));
        let me = Self { recorder, handle, supervisor };
        me.until_generation(1).await;
        me
    }

    async fn until_generation(&self, generation: u64) {
        let mut states = self.supervisor.subscribe();
        let reached = states.wait_for(|now| {
            let keeper = &now.children[0];
            keeper.child.generation == generation && keeper.state == ChildState::Running
        });
        tokio::time::timeout(SOON, reached).await.unwrap().unwrap();
    }

    async fn scrape(&self) -> Scrape {
        Scrape::parse(&String::from_utf8(self.handle.render().await.unwrap()).unwrap())
    }

    async fn end(self) {
        assert_eq!(self.supervisor.stop(SOON).await, Some(vec![]));
    }
}

/// A parsed scrape.
#[derive(Debug, Default, PartialEq)]
struct Scrape {
    /// Types by metric name.
    types: BTreeMap<String, String>,
    helps: BTreeMap<String, String>,
    /// Values by series, with labels as written.
    series: BTreeMap<String, f64>,
}

impl Scrape {
    fn parse(text: &str) -> Self {
        let mut scrape = Self::default();
        for line in text.lines() {
            let (head, value) = line.rsplit_once(' ').unwrap();
            if let Some(family) = line.strip_prefix("# HELP ") {
                let (name, help) = family.split_once(' ').unwrap();
                scrape.helps.insert(name.to_owned(), help.to_owned());
            } else if let Some(family) = head.strip_prefix("# TYPE ") {
                assert!(scrape.types.insert(family.to_owned(), value.to_owned()).is_none(), "twice: {line}");
            } else {
                let value = value.parse().unwrap();
                assert!(scrape.series.insert(head.to_owned(), value).is_none(), "twice: {line}");
            }
        }
        scrape
    }

    fn value(&self, series: &str) -> f64 {
        *self.series.get(series).unwrap_or_else(|| panic!("no series {series} in {:#?}", self.series))
    }

    fn names(&self) -> BTreeSet<&String> {
        self.series.keys().collect()
    }
}

/// Checks that all metrics of the Choria Provisioner exist, with their names, labels and types.
fn check_contract(scrape: &Scrape) {
    let peer = Scrape::parse(PEER);
    assert!(peer.series.len() > 10, "the recording is there");
    for (family, kind) in &peer.types {
        assert_eq!(scrape.types.get(family), Some(kind), "{family}");
    }
    for series in peer.series.keys() {
        scrape.value(series);
    }
    for (kind, names) in [("counter", &COUNTERS[..]), ("gauge", &GAUGES[..]), ("summary", &SUMMARIES[..])] {
        for name in names {
            let family = format!("choria_provisioner_{name}");
            assert_eq!(scrape.types.get(&family).map(String::as_str), Some(kind), "{family}");
        }
    }
    for series in scrape.series.keys().filter(|series| series.starts_with("choria_")) {
        assert!(series.contains("site=\"lab\""), "{series}");
        assert!(!series.contains("_total") && !series.contains("quantile="), "{series}");
    }
    for (family, help) in &peer.helps {
        assert_ne!(scrape.helps.get(family), Some(help), "the help texts are our own");
    }
}

type Event = Box<dyn Fn(&Recorder)>;

/// The events of one attempt, in order.
fn whole_attempt() -> Vec<Event> {
    const HOST: &str = "web1.example.net";
    let counted =
        |counts: Counts| -> Event { Box::new(move |recorder: &Recorder| recorder.fleet_counted(counts)) };
    let call = |agent: &'static str, action: &'static str| -> Event {
        Box::new(move |recorder: &Recorder| {
            recorder.call_ended(HOST, agent, action, Duration::from_millis(250), None);
        })
    };
    vec![
        Box::new(|recorder: &Recorder| recorder.discovery_ended(1, Duration::from_secs(1))),
        Box::new(|recorder: &Recorder| recorder.host_discovered(HOST)),
        counted(Counts { waiting: 1, ..Counts::default() }),
        Box::new(|recorder: &Recorder| recorder.attempt_started(HOST, 1, Duration::from_millis(3))),
        counted(Counts { provisioning: 1, ..Counts::default() }),
        call("choria_provision", "jwt"),
        call("rpcutil", "inventory"),
        Box::new(|recorder: &Recorder| {
            recorder.helper_ended(HOST, Duration::from_millis(1500), Duration::from_millis(20), None);
        }),
        call("choria_provision", "configure"),
        call("choria_provision", "restart"),
        Box::new(|recorder: &Recorder| {
            recorder.attempt_ended(HOST, &AttemptOutcome::Provisioned, 1, Duration::from_secs(3), None);
        }),
        counted(Counts { restarting: 1, ..Counts::default() }),
    ]
}

#[actix::test]
async fn every_series_of_the_peer_is_there_before_during_and_after_the_first_host() {
    let scraper = Scraper::start().await;
    let before = scraper.scrape().await;
    check_contract(&before);
    for event in whole_attempt() {
        event(&scraper.recorder);
        let during = scraper.scrape().await;
        check_contract(&during);
        assert_eq!(before.names(), during.names(), "no series comes or goes");
    }
    scraper.end().await;
}

#[actix::test]
async fn the_numbers_follow_one_host_through_its_attempt_and_the_waiting_gauge_returns_to_zero() {
    let scraper = Scraper::start().await;
    let before = scraper.scrape().await;
    let zero = before.series.iter().filter(|(name, _)| name.starts_with("choria_"));
    for (series, value) in zero {
        assert_eq!(value.to_bits(), 0, "{series} starts at zero");
    }
    let events = whole_attempt();
    let (first, rest) = events.split_at(3);
    for event in first {
        event(&scraper.recorder);
    }
    let waiting = r#"choria_provisioner_waiting_nodes{site="lab"}"#;
    assert!((scraper.scrape().await.value(waiting) - 1.0).abs() < 1e-9);
    for event in rest {
        event(&scraper.recorder);
    }
    let after = scraper.scrape().await;
    for (series, expected) in [
        (waiting, 0.0),
        (r#"choria_provisioner_work_queue_entries{site="lab"}"#, 0.0),
        (r#"choria_provisioner_busy_workers{site="lab"}"#, 0.0),
        (r#"choria_provisioner_discovered{site="lab"}"#, 1.0),
        (r#"choria_provisioner_event_discovered{site="lab"}"#, 0.0),
        (r#"choria_provisioner_discover_cycles{site="lab"}"#, 1.0),
        (r#"choria_provisioner_provisioned{site="lab"}"#, 1.0),
        (r#"choria_provisioner_provision_errors{site="lab"}"#, 0.0),
        (r#"choria_provisioner_rpc_time_count{rpc="choria_provision#jwt",site="lab"}"#, 1.0),
        (r#"choria_provisioner_rpc_time_sum{rpc="choria_provision#jwt",site="lab"}"#, 0.25),
        (r#"choria_provisioner_rpc_time_count{rpc="choria_provision#gencsr",site="lab"}"#, 0.0),
        (r#"choria_provisioner_rpc_errors{rpc="rpcutil#inventory",site="lab"}"#, 0.0),
        (r#"choria_provisioner_helper_time_sum{site="lab"}"#, 1.5),
        (r#"choria_provisioner_helper_time_count{site="lab"}"#, 1.0),
        (r#"quartermaster_cycle_ends_total{cause="provisioned",site="lab"}"#, 1.0),
        (r#"quartermaster_step_seconds_count{site="lab",step="helper"}"#, 1.0),
        (r#"quartermaster_queue_wait_seconds_count{site="lab"}"#, 1.0),
    ] {
        assert!((after.value(series) - expected).abs() < 1e-9, "{series}: {}", after.value(series));
    }
    scraper.end().await;
}

#[actix::test]
async fn the_series_of_an_election_are_there_for_those_who_take_part() {
    let scraper = Scraper::over(Recorder::in_election("lab", "prov1.example.net").unwrap()).await;
    let series = [
        r#"choria_election_campaigns{election="provisioner",identity="prov1.example.net",state="candidate"}"#,
        r#"choria_election_campaigns{election="provisioner",identity="prov1.example.net",state="leader"}"#,
        r#"choria_election_leader{election="provisioner",identity="prov1.example.net"}"#,
        r#"choria_election_interval_seconds{election="provisioner",identity="prov1.example.net"}"#,
    ];
    let values = |scrape: &Scrape| series.map(|series| format!("{}", scrape.value(series)));
    assert_eq!(values(&scraper.scrape().await), ["0", "0", "0", "0"]);
    for leading in [false, true, true] {
        scraper.recorder.campaigned(leading);
    }
    scraper.recorder.leadership_won();
    scraper.recorder.campaign_due(Duration::from_millis(400));
    assert_eq!(values(&scraper.scrape().await), ["1", "2", "1", "0.4"]);
    scraper.recorder.leadership_lost();
    assert_eq!(values(&scraper.scrape().await), ["1", "2", "0", "0.4"]);
    scraper.end().await;

    let alone = Scraper::start().await;
    assert!(!alone.scrape().await.series.keys().any(|name| name.starts_with("choria_election")));
    alone.end().await;
}

#[test]
fn the_page_for_operators_explains_why_attempts_end() {
    // The generated reference lists the names of steps.
    for cause in AttemptOutcome::labels().filter(|cause| !Step::ALL.map(Step::name).contains(cause)) {
        assert!(PAGE.contains(&format!("`{cause}`")), "{cause}");
    }
}

/// Records one event and checks that exactly these series increase by one.
async fn check_counts(event: impl Fn(&Recorder), expected: &[&str]) {
    let scraper = Scraper::start().await;
    let ours = |name: &str| name.starts_with("choria_") || name.starts_with("quartermaster_");
    let before = scraper.scrape().await;
    event(&scraper.recorder);
    let after = scraper.scrape().await;
    let changed: BTreeSet<_> = after
        .series
        .iter()
        .filter(|(name, value)| ours(name) && (before.value(name) - **value).abs() > 1e-12)
        .map(|(name, value)| {
            assert!((value - before.value(name) - 1.0).abs() < 1e-9, "{name} by {value}");
            name.replace(",site=\"lab\"", "").replace("site=\"lab\"", "").replace("{,", "{").replace("{}", "")
        })
        .collect();
    assert_eq!(changed, expected.iter().map(|name| (*name).to_owned()).collect());
    scraper.end().await;
}

#[actix::test]
async fn a_startup_event_counts_as_event_discovered() {
    check_counts(|recorder| recorder.host_announced("web1"), &["choria_provisioner_event_discovered"]).await;
}

#[actix::test]
async fn a_failed_discovery_counts_as_an_attempt_and_an_error() {
    let expected = ["choria_provisioner_discover_cycles", "choria_provisioner_discovery_errors"];
    check_counts(|recorder| recorder.discovery_failed("no answer"), &expected).await;
}

/// Checks the metrics of an attempt with this outcome.
async fn check_ended(outcome: &AttemptOutcome, cause: &str, is_error: bool) {
    let ends = format!("quartermaster_cycle_ends_total{{cause=\"{cause}\"}}");
    let expected = ["choria_provisioner_provision_errors", ends.as_str()];
    let ended = |recorder: &Recorder| recorder.attempt_ended("web1", outcome, 1, SOON, Some(SOON));
    check_counts(ended, &expected[usize::from(!is_error)..]).await;
}

#[actix::test]
async fn a_failed_host_counts_by_its_cause() {
    check_ended(&AttemptOutcome::Failed(AttemptError::Csr("refused".to_owned())), "csr", true).await;
}

#[actix::test]
async fn a_deferred_host_counts_as_an_error_as_with_the_peer() {
    check_ended(&AttemptOutcome::Deferred { message: "later".to_owned() }, "deferred", true).await;
}

#[actix::test]
async fn a_host_locked_by_another_provisioner_is_no_error() {
    check_ended(&AttemptOutcome::Busy, "busy", false).await;
}

#[actix::test]
async fn a_helpers_shutdown_request_is_counted() {
    let event = |recorder: &Recorder| recorder.shutdown_requested("web1", "not ours");
    check_counts(event, &["choria_provisioner_helper_shutdown_requests"]).await;
}

#[actix::test]
async fn a_paused_instance_says_so() {
    check_counts(|recorder| recorder.paused(true), &["choria_provisioner_paused"]).await;
}

#[actix::test]
async fn an_actors_end_counts_by_actor_and_cause() {
    for (actor, label) in [("link", "link"), ("provider_dns", "provider"), ("unheard of", "other")] {
        let series = format!("quartermaster_actor_endings_total{{actor=\"{label}\",cause=\"stuck\"}}");
        check_counts(|recorder| recorder.actor_ended(actor, ExitCause::Stuck, ""), &[&series]).await;
    }
}

#[actix::test]
async fn a_login_counts_and_sets_the_link_state() {
    let connected = LinkEvent::ConnectionChanged { connected: true, detail: String::new() };
    let expected = ["quartermaster_link_connected", "quartermaster_link_connects_total"];
    check_counts(|recorder| recorder.link_event(&connected), &expected).await;
}

#[actix::test]
async fn a_dropped_sighting_counts_by_stage() {
    let series = "quartermaster_dropped_sightings_total{lane=\"events\",stage=\"events\"}";
    check_counts(|recorder| recorder.sighting_dropped("events"), &[series]).await;
}

#[actix::test]
async fn a_call_outside_the_list_makes_no_series() {
    check_counts(|recorder| recorder.call_ended("web1", "rpcutil", "none", SOON, None), &[]).await;
}

#[actix::test]
async fn servers_that_wait_for_a_retry_are_still_to_be_provisioned() {
    let scraper = Scraper::start().await;
    scraper.recorder.fleet_counted(Counts { retrying: 3, serving: 5, unconfirmed: 2, ..Counts::default() });
    let scrape = scraper.scrape().await;
    assert!((scrape.value(r#"choria_provisioner_waiting_nodes{site="lab"}"#) - 3.0).abs() < 1e-9);
    assert!((scrape.value(r#"quartermaster_hosts{site="lab",state="unconfirmed"}"#) - 2.0).abs() < 1e-9);
    scraper.end().await;
}

#[test]
fn no_cause_stands_twice_in_its_set_and_every_step_is_there() {
    let causes: Vec<_> = AttemptOutcome::labels().collect();
    assert_eq!(causes.iter().collect::<BTreeSet<_>>().len(), causes.len());
    for step in Step::ALL.into_iter().filter(|step| *step != Step::Canary) {
        // Steps of providers share one label value, before and after `configure`.
        let cause = if matches!(step, Step::Before | Step::After) { "step" } else { step.name() };
        assert!(causes.contains(&cause), "{cause}");
    }
}

/// Resident memory of this process in bytes.
fn resident(scrape: &Scrape) -> f64 {
    scrape.value("process_resident_memory_bytes")
}

/// Runs in its own process, so that no other test uses memory in it.
#[test]
fn fifty_thousand_hosts_with_distinct_errors_add_no_series_and_no_memory() {
    const ALONE: &str = "QM_TEST_ALONE";
    const NAME: &str = "fifty_thousand_hosts_with_distinct_errors_add_no_series_and_no_memory";
    if std::env::var_os(ALONE).is_some() {
        actix::System::new().block_on(fifty_thousand_hosts());
        return;
    }
    let alone = std::process::Command::new(std::env::current_exe().unwrap())
        .args(["--exact", NAME])
        .env(ALONE, "1")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&alone.stdout);
    assert!(alone.status.success() && said.contains("1 passed"), "{said}");
}

async fn fifty_thousand_hosts() {
    let scraper = Scraper::start().await;
    let before = scraper.scrape().await;
    for n in 0..50_000 {
        let host = format!("host{n}.example.net");
        scraper.recorder.host_announced(&host);
        let error = (n % 3 == 0).then(|| format!("error {n}"));
        let took = Duration::from_millis(n % 7);
        scraper.recorder.call_ended(&host, "choria_provision", "jwt", took, error.as_deref());
        let reason = format!("reason {n}");
        scraper.recorder.link_event(&LinkEvent::ReplyRejected { host: host.clone(), reason });
        let failed = AttemptOutcome::Failed(AttemptError::invalid_token(format!("distinct error {n}")));
        scraper.recorder.attempt_ended(&host, &failed, 1, took, Some(SOON));
    }
    let after = scraper.scrape().await;
    assert_eq!(before.names(), after.names());
    assert!((after.value(r#"choria_provisioner_provision_errors{site="lab"}"#) - 50_000.0).abs() < 1e-9);
    // Even a few series per host would need more.
    let grown = resident(&after) - resident(&before);
    assert!(grown < 48.0 * 1024.0 * 1024.0, "grew by {grown} bytes");
    scraper.end().await;
}

/// Ends the keeper by force. The restarted one must still have all values.
async fn check_numbers_survive(ending: Ending) {
    let scraper = Scraper::watched(Recorder::new("lab").unwrap(), Duration::from_secs(8)).await;
    scraper.recorder.host_announced("web1");
    scraper.handle.slot().try_send(Force(ending)).unwrap();
    scraper.until_generation(2).await;
    let after = scraper.scrape().await;
    assert!((after.value(r#"choria_provisioner_event_discovered{site="lab"}"#) - 1.0).abs() < 1e-9);
    quartermaster_common::supervise::release_blocked_threads();
    scraper.end().await;
}

#[actix::test]
async fn the_numbers_survive_a_keeper_that_stops() {
    check_numbers_survive(Ending::Stop).await;
}

#[actix::test]
async fn the_numbers_survive_a_keeper_that_panics() {
    check_numbers_survive(Ending::Panic).await;
    check_numbers_survive(Ending::PanicInFuture).await;
}

#[actix::test]
async fn the_numbers_survive_a_keeper_that_hangs() {
    check_numbers_survive(Ending::Hang).await;
}

#[actix::test]
async fn the_numbers_survive_a_keeper_that_blocks_its_thread() {
    check_numbers_survive(Ending::BlockThread).await;
}
