//! Tests the scheduler with simulated hosts and paused time: no host is lost or provisioned twice, and none waits
//! for dead ones.

mod supervision;

use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler};
use quartermaster_actors::control::RunState;
use quartermaster_actors::discovery::{Discoverer, DiscoverySettings, SeenHost, SeenPort};
use quartermaster_actors::host::HelperFailure;
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::{AttemptError, AttemptResult, Counts, HostState};
use quartermaster_actors::scheduler::{
    CANNOT_CONFIRM, ForceHosts, ForgetOutcome, HostQuery, RetriedHosts, RetryPolicy, Roster, RosterSettings,
    Scheduler, SchedulerHandle, SchedulerSettings, SchedulerSnapshot, SharedRoster,
};
use quartermaster_actors::testing::{FakeFleet, FakeHelper, FakeHost, run_local};
use quartermaster_common::supervise::{ChildExited, ChildId, Ending, ExitNotice, Force, Slot, Stop};
use quartermaster_proto::choria::identity::Identity;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const MINUTE: Duration = Duration::from_mins(1);

/// Receives exit notices and ignores them.
struct Owner;

impl Actor for Owner {
    type Context = Context<Self>;
}

impl Handler<ChildExited> for Owner {
    type Result = ();
    fn handle(&mut self, _: ChildExited, _: &mut Self::Context) {}
}

/// A running `Scheduler` with fake servers and a fake helper.
struct SimulatedFleet {
    hosts: FakeFleet,
    helper: FakeHelper,
    run_state: watch::Sender<RunState>,
    slot: Slot<Scheduler>,
    scheduler: SchedulerHandle,
    settings: SchedulerSettings,
    recorder: Recorder,
    owner: actix::Addr<Owner>,
    lives: u64,
}

fn roster() -> RosterSettings {
    RosterSettings {
        max_pending: 1000,
        confirm_within: Duration::from_mins(2),
        queue: 50_000,
        in_flight: 16,
        silent: 4096,
        interval: MINUTE,
        busy: 2 * MINUTE,
        retry: RetryPolicy { first: MINUTE, cap: 15 * MINUTE, give_up_after: None },
    }
}

impl SimulatedFleet {
    async fn start(roster: RosterSettings, helper: FakeHelper) -> Self {
        let hosts = FakeFleet::default();
        let recorder = Recorder::new("test").unwrap();
        let (run_state, receiver) = watch::channel(RunState::working());
        let (publish, published) = watch::channel(SchedulerSnapshot::default());
        let slot = Slot::new("fleet", 100);
        let settings = SchedulerSettings {
            attempts: hosts.context(&helper, receiver, recorder.clone()),
            threads: 0,
            host_ping_every: Duration::from_secs(10),
            roster: SharedRoster::new(Roster::new(roster)),
            publish: Arc::new(publish),
        };
        tokio::task::spawn_local(Arc::clone(&settings.attempts.tracker).follow_servers());
        let scheduler = SchedulerHandle::new(slot.clone(), published);
        let mut site = Self {
            hosts,
            helper,
            run_state,
            slot,
            scheduler,
            settings,
            recorder,
            owner: Owner.start(),
            lives: 0,
        };
        site.start_keeper();
        // Its mailbox only has its full size after the start.
        sleep(Duration::from_millis(1)).await;
        site
    }

    fn notice(&mut self, name: &'static str) -> ExitNotice {
        self.lives += 1;
        ExitNotice::new(ChildId { name, generation: self.lives }, self.owner.clone().recipient())
    }

    /// Puts a new scheduler into the slot, like the supervisor after the old one has ended.
    fn start_keeper(&mut self) {
        let notice = self.notice("fleet");
        self.slot.set(Scheduler::new(self.settings.clone(), notice).start());
    }

    fn discover_every(&mut self, interval: Duration) {
        let scheduler = self.scheduler.clone();
        let seen = Arc::new(scheduler);
        let settings = DiscoverySettings {
            interval,
            component: "provision_mode_server".into(),
            link: Arc::new(self.hosts.clone()),
            seen,
            run_state: self.run_state.subscribe(),
            recorder: self.recorder.clone(),
        };
        let notice = self.notice("discovery");
        Discoverer::new(settings, notice).start();
    }

    fn announce(&self, name: &str) {
        self.scheduler.noticed(SeenHost::Answered(Identity::parse(name).unwrap())).unwrap();
    }

    fn add(&self, names: impl IntoIterator<Item = String>, host: FakeHost) {
        for name in names {
            self.hosts.add(&name, host);
        }
    }

    /// Advances time until `done` is true, at most by `limit`. Returns the time it took.
    async fn until(&self, limit: Duration, done: impl Fn(&Self) -> bool) -> Duration {
        let start = Instant::now();
        while !done(self) {
            assert!(start.elapsed() < limit, "not within {limit:?}: {:?}", self.scheduler.snapshot());
            sleep(Duration::from_millis(100)).await;
        }
        start.elapsed()
    }
}

fn exit_1() -> HelperFailure {
    HelperFailure::Failed(AttemptError::helper(false, "exit 1"))
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{prefix}{n}.example.net")).collect()
}

#[tokio::test(start_paused = true)]
async fn a_queue_of_ten_and_two_hundred_hosts_all_get_done_and_none_twice() {
    run_local(async {
        let slow = FakeHelper::new(Duration::from_secs(1), |_| Ok(r#"{"configuration":{"a":"b"}}"#.into()));
        let mut site =
            SimulatedFleet::start(RosterSettings { queue: 10, in_flight: 4, ..roster() }, slow).await;
        site.add(names("web", 200), FakeHost::default());
        site.discover_every(MINUTE);
        site.until(60 * MINUTE, |site| site.hosts.restarted() == 200).await;
        assert_eq!(site.hosts.configured_twice(), Vec::<String>::new());
        assert!(site.hosts.most_talking() <= 4, "{}", site.hosts.most_talking());
        // Repeated old events change nothing.
        for name in names("web", 200) {
            for _ in 0..50 {
                site.scheduler.noticed(SeenHost::Started(Identity::parse(&name).unwrap(), 1, -1000)).unwrap();
            }
        }
        sleep(10 * MINUTE).await;
        assert_eq!(site.hosts.configured_twice(), Vec::<String>::new());
        assert_eq!(site.helper.runs(), 200);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn machines_that_vanish_do_not_hold_up_those_that_are_there() {
    run_local(async {
        let site = SimulatedFleet::start(roster(), FakeHelper::configuring()).await;
        site.add(names("dead", 1000), FakeHost { vanished: true, ..FakeHost::default() });
        site.add(names("live", 50), FakeHost::default());
        for name in names("dead", 1000) {
            site.announce(&name);
        }
        sleep(Duration::from_secs(2)).await;
        for name in names("live", 50) {
            site.announce(&name);
        }
        let took = site.until(5 * MINUTE, |site| site.hosts.restarted() == 50).await;
        // 1,000 dead hosts, 16 at a time, with a timeout of 2 s: the last live host waits little longer than
        // that.
        assert!(took < Duration::from_secs(140), "{took:?}");
        let most_calls = names("dead", 1000).iter().map(|name| site.hosts.host(name).calls).max();
        // The restarted hosts were never seen in normal mode.
        let over = Counts { unconfirmed: 50, ..Counts::default() };
        site.until(10 * MINUTE, |site| site.scheduler.snapshot().counts == over).await;
        assert!(most_calls <= Some(5), "calls to one dead host: {most_calls:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_host_that_always_fails_is_tried_ever_more_rarely_and_others_are_not_held_up() {
    run_local(async {
        let helper = FakeHelper::new(Duration::from_millis(5), |host| match host.as_str() {
            "bad.example.net" => Err(exit_1()),
            _ => Ok(r#"{"configuration":{"a":"b"}}"#.into()),
        });
        let mut site = SimulatedFleet::start(roster(), helper).await;
        site.add(["bad.example.net".to_owned()], FakeHost::default());
        site.add(names("good", 20), FakeHost::default());
        site.discover_every(MINUTE);
        site.until(MINUTE, |site| site.hosts.restarted() == 20).await;
        sleep(60 * MINUTE).await;
        let attempts = site.helper.runs() - 20;
        // Retry delays of 1, 2, 4, 8, 15, 15 and 15 minutes, each varied by a quarter.
        assert!((6..=10).contains(&attempts), "{attempts} attempts in an hour");
        let failures = site.scheduler.overview().await.unwrap().failures;
        assert_eq!((failures.len(), failures[0].cause.as_str(), failures[0].hosts), (1, "helper", 1));
        assert!(failures[0].example.retry_in_ms.is_some());
        let hour = 60 * 60 * 1000;
        assert!(failures[0].since_ms >= hour, "since its first attempt, not its last: {failures:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn age_of_the_process_never_shortens_a_step_and_single_steps_are_retried() {
    run_local(async {
        let site = SimulatedFleet::start(roster(), FakeHelper::configuring()).await;
        sleep(3 * 24 * 60 * MINUTE).await;
        site.add(["web.example.net".to_owned()], FakeHost { configure_fails: 2, ..FakeHost::default() });
        site.announce("web.example.net");
        site.until(MINUTE, |site| site.hosts.restarted() == 1).await;
        assert_eq!(site.hosts.host("web.example.net").configured, 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_lets_nothing_new_begin_and_work_goes_on_at_once_after_it() {
    run_local(async {
        let mut site = SimulatedFleet::start(roster(), FakeHelper::configuring()).await;
        site.run_state.send_modify(|state| state.leading = false);
        site.add(names("web", 10), FakeHost::default());
        site.discover_every(MINUTE);
        sleep(5 * MINUTE).await;
        assert_eq!(site.hosts.restarted(), 0);
        assert_eq!(site.helper.runs(), 0);
        site.run_state.send_modify(|state| state.leading = true);
        site.until(Duration::from_secs(5), |site| site.hosts.restarted() == 10).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn draining_finishes_what_is_in_flight_and_admits_nothing() {
    run_local(async {
        let slow = FakeHelper::new(Duration::from_secs(5), |_| Ok(r#"{"configuration":{"a":"b"}}"#.into()));
        let site = SimulatedFleet::start(RosterSettings { in_flight: 3, ..roster() }, slow).await;
        site.add(names("web", 10), FakeHost::default());
        for name in names("web", 10) {
            site.announce(&name);
        }
        site.until(MINUTE, |site| site.helper.runs() == 3).await;
        site.run_state.send_modify(|state| state.draining = true);
        site.until(MINUTE, |site| site.scheduler.snapshot().counts.provisioning == 0).await;
        assert_eq!(site.hosts.restarted(), 3);
        sleep(MINUTE).await;
        assert_eq!(site.helper.runs(), 3);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn asked_to_end_attempts_stop_before_configure_and_the_hosts_stay_as_they_were() {
    run_local(async {
        let slow = FakeHelper::new(Duration::from_secs(5), |_| Ok(r#"{"configuration":{"a":"b"}}"#.into()));
        let site = SimulatedFleet::start(roster(), slow).await;
        site.add(names("web", 3), FakeHost::default());
        for name in names("web", 3) {
            site.announce(&name);
        }
        site.until(MINUTE, |site| site.helper.runs() == 3).await;
        site.run_state.send_modify(|state| state.draining = true);
        site.scheduler.end_attempts().unwrap();
        site.until(MINUTE, |site| site.scheduler.snapshot().counts.provisioning == 0).await;
        assert_eq!(site.hosts.restarted(), 0);
        assert_eq!(site.scheduler.snapshot().failed, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn what_happened_to_a_host_is_told_attempt_by_attempt() {
    run_local(async {
        let helper = FakeHelper::new(Duration::from_millis(5), |_| Err(exit_1()));
        let site = SimulatedFleet::start(roster(), helper).await;
        site.add(["bad.example.net".to_owned()], FakeHost::default());
        site.announce("bad.example.net");
        site.until(MINUTE, |site| site.scheduler.snapshot().failed == 1).await;
        let bad = Identity::parse("bad.example.net").unwrap();
        let view = site.scheduler.host(bad.clone()).await.unwrap().unwrap();
        assert_eq!((view.state, view.failures, view.attempt), (HostState::Retrying, 1, 2));
        let failure = view.failure.unwrap();
        assert_eq!((failure.cause.as_str(), failure.helper.unwrap().exit), ("helper", Some(1)));
        // A retry by an operator ends the wait.
        assert!(site.scheduler.retry(bad.clone()).await.unwrap());
        site.until(MINUTE, |site| site.scheduler.snapshot().failed == 2).await;
        let history = site.settings.attempts.journal.history(&bad);
        assert_eq!(history.len(), 2);
        let steps: Vec<_> = history[0].steps.iter().map(|step| step.step.as_str()).collect();
        assert_eq!(steps, ["inventory", "helper"]);
        assert_eq!(history[0].ending, AttemptResult::Failed);
        assert_eq!(history[0].helper.as_ref().unwrap().stderr, ["a made-up line"]);
        assert!(history[0].steps[1].error.as_ref().unwrap().contains("exit 1"));
        assert_eq!(site.scheduler.forget(bad.clone()).await.unwrap(), ForgetOutcome::Forgotten);
        assert_eq!(site.scheduler.forget(bad.clone()).await.unwrap(), ForgetOutcome::Unknown);
        assert_eq!(site.settings.attempts.journal.history(&bad), []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn all_hosts_that_fail_for_one_cause_are_tried_again_at_once() {
    run_local(async {
        let helper = FakeHelper::new(Duration::from_millis(5), |_| Err(exit_1()));
        let site = SimulatedFleet::start(roster(), helper).await;
        site.add(names("bad", 1200), FakeHost::default());
        for name in names("bad", 1200) {
            site.announce(&name);
        }
        site.until(MINUTE, |site| site.scheduler.snapshot().counts.retrying == 1200).await;
        let runs = site.helper.runs();
        assert_eq!(site.scheduler.retry_cause("jwt", None).await.unwrap(), RetriedHosts::default());
        assert_eq!(
            site.scheduler.retry_cause("helper", None).await.unwrap(),
            RetriedHosts { hosts: 1200, ..RetriedHosts::default() }
        );
        site.until(MINUTE / 4, |site| site.helper.runs() == runs + 1200).await;
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_deferred_host_has_not_failed_and_tells_what_the_helper_said() {
    run_local(async {
        let defer = r#"{"defer":true,"msg":"not before the move"}"#;
        let site =
            SimulatedFleet::start(roster(), FakeHelper::new(Duration::from_millis(5), |_| Ok(defer.into())))
                .await;
        site.add(["web.example.net".to_owned()], FakeHost::default());
        site.announce("web.example.net");
        site.until(MINUTE, |site| site.scheduler.snapshot().counts.deferred == 1).await;
        let web = Identity::parse("web.example.net").unwrap();
        let view = site.scheduler.host(web.clone()).await.unwrap().unwrap();
        assert_eq!((view.state, view.failure), (HostState::Deferred, None));
        assert_eq!(view.note.as_deref(), Some("deferred: not before the move"));
        assert_eq!(site.scheduler.overview().await.unwrap().failures, []);
        let history = site.settings.attempts.journal.history(&web);
        assert!(history[0].steps.iter().all(|step| step.error.is_none()), "{history:?}");
        for (cause, expected) in [("helper", 0), ("internal", 0), ("deferred", 1)] {
            let query = HostQuery { cause: Some(cause.to_owned()), ..HostQuery::default() };
            assert_eq!(site.scheduler.hosts(query).await.unwrap().total, expected, "{cause}");
            assert_eq!(site.scheduler.retry_cause(cause, None).await.unwrap().hosts, expected, "{cause}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_server_serves_once_it_was_seen_and_is_unconfirmed_until_then() {
    run_local(async {
        let site = SimulatedFleet::start(roster(), FakeHelper::configuring()).await;
        site.add(names("web", 3), FakeHost::default());
        let ids: Vec<_> = names("web", 3).iter().map(|name| Identity::parse(name).unwrap()).collect();
        for name in names("web", 3) {
            site.announce(&name);
        }
        site.until(MINUTE, |site| site.scheduler.snapshot().counts.restarting == 3).await;
        site.until(3 * MINUTE, |site| site.scheduler.snapshot().counts.unconfirmed == 3).await;
        let note = async |id: &Identity| site.scheduler.host(id.clone()).await.unwrap().unwrap().note;
        assert_eq!(note(&ids[0]).await.as_deref(), Some(CANNOT_CONFIRM), "nobody was ever seen here");
        for id in &ids[1..] {
            site.scheduler.noticed(SeenHost::Serves(id.clone())).unwrap();
        }
        site.until(MINUTE, |site| site.scheduler.snapshot().counts.serving == 2).await;
        assert!(note(&ids[0]).await.unwrap().contains("can reach its broker"));
        assert_eq!(site.scheduler.snapshot().failed, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn hosts_are_shown_page_by_page_and_what_deserves_a_look() {
    run_local(async {
        let slow = FakeHelper::new(MINUTE, |_| Ok(r#"{"configuration":{"a":"b"}}"#.into()));
        let site = SimulatedFleet::start(RosterSettings { in_flight: 2, ..roster() }, slow).await;
        site.add(names("web", 30), FakeHost::default());
        for name in names("web", 30) {
            site.announce(&name);
        }
        sleep(Duration::from_secs(20)).await;
        let waiting = HostQuery { state: Some(HostState::Waiting), most: 20, ..HostQuery::default() };
        let first = site.scheduler.hosts(waiting.clone()).await.unwrap();
        assert_eq!((first.hosts.len(), first.total), (20, 28));
        let rest = site
            .scheduler
            .hosts(HostQuery { after: first.next.map(|name| name.to_string()), ..waiting })
            .await
            .unwrap();
        assert_eq!((rest.hosts.len(), rest.next), (8, None));
        let overview = site.scheduler.overview().await.unwrap();
        assert_eq!(overview.slowest_step.unwrap().step, "helper");
        assert!(overview.oldest_waiting.unwrap().waited_ms >= 20_000);
        let busy = HostQuery { state: Some(HostState::Provisioning), most: 9, ..HostQuery::default() };
        let busy = site.scheduler.hosts(busy).await.unwrap();
        assert_eq!(busy.hosts[0].step.as_deref(), Some("helper"));
        let running = site.scheduler.running(busy.hosts[0].identity.clone()).await.unwrap().unwrap();
        assert_eq!((running.ending, running.steps.len()), (AttemptResult::Running, 2));
    })
    .await;
}
