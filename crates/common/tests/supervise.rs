//! Forces every kind of ending of a supervised actor and checks the owner's reaction. These tests use several
//! threads and therefore real time. They wait for published states, never for a fixed time.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::{Actor, Context, Handler, Message};
use quartermaster_common::supervise::{
    ActorEnding, AskError, ChildExited, ChildId, ChildSnapshot, ChildSpec, ChildState, Ending, ExitCause,
    ExitNotice, Force, Liveness, RestartPolicy, SendRefused, Slot, SupervisedChild, SupervisionSnapshot,
    Supervisor, SupervisorHandle, SupervisorSettings, Watchdog, release_blocked_threads, task,
};
use quartermaster_common::supervised;

/// Time limit for things that must happen. Only failing tests reach it.
const SOON: Duration = Duration::from_secs(20);

#[derive(Debug)]
struct Worker {
    notice: ExitNotice,
    stalled: bool,
}

impl Actor for Worker {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(2);
    }
}

supervised!(Worker, |me| if me.stalled {
    Liveness::Stalled("no progress".to_owned())
} else {
    Liveness::Alive
});

#[derive(Debug, Message)]
#[rtype(result = "u64")]
struct ObserveGeneration;

impl Handler<ObserveGeneration> for Worker {
    type Result = u64;

    fn handle(&mut self, _: ObserveGeneration, _: &mut Self::Context) -> u64 {
        self.notice.child().generation
    }
}

#[derive(Debug, Message)]
#[rtype(result = "()")]
enum Do {
    Fail,
    Stall,
}

impl Handler<Do> for Worker {
    type Result = ();

    fn handle(&mut self, what: Do, ctx: &mut Self::Context) {
        match what {
            Do::Fail => {
                self.notice.fail("the disk is full");
                actix::ActorContext::stop(ctx);
            }
            Do::Stall => self.stalled = true,
        }
    }
}

fn fast() -> RestartPolicy {
    RestartPolicy { first: Duration::from_millis(5), cap: Duration::from_millis(20), at_once: false }
}

/// Time after which an actor counts as stuck, in tests about stuck actors. In other tests they never do,
/// because a panic may take long: its backtrace is written before the actor is dropped.
const STUCK: Duration = Duration::from_secs(4);

fn watching(stuck_after: Duration) -> SupervisorSettings {
    SupervisorSettings { ping_every: Duration::from_millis(10), stuck_after, restarts_at_once: 2 }
}

fn worker(slot: &Slot<Worker>, policy: RestartPolicy) -> ChildSpec<Worker> {
    ChildSpec::new(slot.clone(), policy, |notice| Worker { notice, stalled: false })
}

type Endings = Arc<Mutex<Vec<ActorEnding>>>;

fn start_supervisor(children: Vec<Box<dyn SupervisedChild>>) -> (SupervisorHandle, Endings) {
    start_supervisor_within(10 * SOON, children)
}

fn start_supervisor_within(
    stuck_after: Duration,
    children: Vec<Box<dyn SupervisedChild>>,
) -> (SupervisorHandle, Endings) {
    let endings = Endings::default();
    let seen = Arc::clone(&endings);
    let observer = move |ending: &ActorEnding| seen.lock().unwrap().push(ending.clone());
    let handle = Supervisor::launch(watching(stuck_after), children, Arc::new(observer));
    (handle, endings)
}

async fn until(
    handle: &SupervisorHandle,
    what: impl Fn(&SupervisionSnapshot) -> bool,
) -> SupervisionSnapshot {
    let mut states = handle.subscribe();
    let reached = tokio::time::timeout(SOON, states.wait_for(|now| what(now))).await;
    reached.unwrap_or_else(|_| panic!("never reached; now {:?}", handle.snapshot())).unwrap().clone()
}

fn is_running(child: &ChildSnapshot, generation: u64) -> bool {
    child.child.generation == generation && child.state == ChildState::Running
}

async fn until_running(handle: &SupervisorHandle, name: &str, generation: u64) -> SupervisionSnapshot {
    until(handle, |now| now.child(name).is_some_and(|child| is_running(child, generation))).await
}

/// Ends the actor and expects a new one with the same name, and the cause counted once.
async fn check_replaced(end: impl FnOnce(&Slot<Worker>), cause: ExitCause) -> ChildSnapshot {
    let slot = Slot::new("worker", 8);
    let stuck_after = if cause == ExitCause::Stuck { STUCK } else { 10 * SOON };
    let (handle, endings) = start_supervisor_within(stuck_after, vec![Box::new(worker(&slot, fast()))]);
    until_running(&handle, "worker", 1).await;

    end(&slot);
    let child = until_running(&handle, "worker", 2).await.children.remove(0);

    assert_eq!(slot.ask(ObserveGeneration, SOON).await, Ok(2));
    let mut expected = [0; 4];
    expected[cause.index()] = 1;
    assert_eq!(child.endings, expected);
    let seen = endings.lock().unwrap().clone();
    assert_eq!(seen.iter().map(|e| (e.child.generation, e.cause)).collect::<Vec<_>>(), [(1, cause)]);

    release_blocked_threads();
    assert_eq!(handle.stop(SOON).await, Some(vec![]));
    child
}

fn force(ending: Ending) -> impl FnOnce(&Slot<Worker>) {
    move |slot| slot.try_send(Force(ending)).unwrap()
}

#[actix::test]
async fn a_child_that_stops_is_restarted() {
    check_replaced(force(Ending::Stop), ExitCause::Stopped).await;
}

#[actix::test]
async fn a_child_that_panics_in_a_handler_is_restarted() {
    check_replaced(force(Ending::Panic), ExitCause::Panicked).await;
}

#[actix::test]
async fn a_child_that_panics_in_its_own_future_is_restarted() {
    check_replaced(force(Ending::PanicInFuture), ExitCause::Panicked).await;
}

#[actix::test]
async fn a_child_that_hangs_is_replaced() {
    let child = check_replaced(force(Ending::Hang), ExitCause::Stuck).await;
    assert!(child.last_decision.contains("no response within 4 s"), "{}", child.last_decision);
}

#[actix::test]
async fn a_child_that_blocks_its_thread_is_replaced_on_another() {
    check_replaced(force(Ending::BlockThread), ExitCause::Stuck).await;
}

#[actix::test]
async fn a_stalled_child_is_replaced_although_it_answers() {
    let child = check_replaced(|slot| slot.try_send(Do::Stall).unwrap(), ExitCause::Stuck).await;
    assert!(child.last_decision.ends_with("(no progress)"), "{}", child.last_decision);
}

#[actix::test]
async fn a_child_that_fails_is_restarted_and_its_reason_is_shown() {
    let child = check_replaced(|slot| slot.try_send(Do::Fail).unwrap(), ExitCause::Failed).await;
    assert!(child.last_decision.ends_with("(the disk is full)"), "{}", child.last_decision);
}

#[actix::test]
async fn a_panic_in_the_factory_is_handled_like_any_end() {
    let slot = Slot::new("worker", 8);
    let tries = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&tries);
    let owned = ChildSpec::new(slot.clone(), fast(), move |notice| {
        assert!(counted.fetch_add(1, Ordering::Relaxed) > 1, "not yet");
        Worker { notice, stalled: false }
    });

    let (handle, _) = start_supervisor(vec![Box::new(owned)]);
    let now = until_running(&handle, "worker", 3).await;

    assert_eq!(now.children[0].endings, [0, 2, 0, 0]);
    handle.stop(SOON).await;
}

#[actix::test]
async fn the_late_end_of_an_abandoned_instance_is_ignored() {
    let slot = Slot::new("worker", 8);
    let (handle, endings) = start_supervisor_within(STUCK, vec![Box::new(worker(&slot, fast()))]);
    until_running(&handle, "worker", 1).await;
    let old = slot.addr().unwrap();

    slot.try_send(Force(Ending::BlockThread)).unwrap();
    until_running(&handle, "worker", 2).await;
    release_blocked_threads();
    until_closed(&old).await;

    // The second actor panics and is replaced. If the first one's exit notice had been counted again, there
    // would be a fourth.
    slot.try_send(Force(Ending::Panic)).unwrap();
    until_running(&handle, "worker", 3).await;

    let seen: Vec<_> = endings.lock().unwrap().iter().map(|e| (e.child.generation, e.cause)).collect();
    assert_eq!(seen, [(1, ExitCause::Stuck), (2, ExitCause::Panicked)]);
    handle.stop(SOON).await;
}

async fn until_closed(addr: &actix::Addr<Worker>) {
    quartermaster_test_support::wait::eventually("the actor has ended", || !addr.connected()).await;
}

#[actix::test]
async fn lower_children_are_restarted_with_their_owner() {
    let (fleet, finder) = (Slot::new("fleet", 8), Slot::new("finder", 8));
    let (handle, endings) = start_supervisor(vec![
        Box::new(worker(&fleet, fast())),
        Box::new(worker(&finder, fast()).below("fleet")),
    ]);
    until_running(&handle, "finder", 1).await;

    fleet.try_send(Force(Ending::Panic)).unwrap();
    until_running(&handle, "fleet", 2).await;
    let now = until_running(&handle, "finder", 2).await;

    assert_eq!(now.child("finder").unwrap().endings, [0; 4], "a cancelled child has not failed");
    assert_eq!(endings.lock().unwrap().len(), 1);
    handle.stop(SOON).await;
}

#[actix::test]
async fn the_end_of_a_lower_child_does_not_affect_its_owner() {
    let (fleet, finder) = (Slot::new("fleet", 8), Slot::new("finder", 8));
    let (handle, _) = start_supervisor(vec![
        Box::new(worker(&fleet, fast())),
        Box::new(worker(&finder, fast()).below("fleet")),
    ]);
    until_running(&handle, "finder", 1).await;

    finder.try_send(Force(Ending::Panic)).unwrap();
    until_running(&handle, "finder", 2).await;

    assert_eq!(fleet.ask(ObserveGeneration, SOON).await, Ok(1));
    handle.stop(SOON).await;
}

#[actix::test]
async fn children_end_with_their_supervisor() {
    let slot = Slot::new("worker", 8);
    let (handle, _) = start_supervisor(vec![Box::new(worker(&slot, fast()))]);
    until_running(&handle, "worker", 1).await;
    let addr = slot.addr().unwrap();

    handle.force(Ending::Panic);
    tokio::time::timeout(SOON, handle.ended()).await.unwrap();

    until_closed(&addr).await;
    assert!(!slot.is_up(), "the slot is empty");
}

async fn check_watchdog_sees(ending: Ending) {
    let (handle, _) = start_supervisor(vec![]);
    let (said, heard) = tokio::sync::oneshot::channel();
    let last_resort = |why| said.send(why).unwrap();
    let dog = Watchdog::start(handle.heartbeat(), Duration::from_millis(50), 5, last_resort).unwrap();

    handle.force(ending);
    let why = tokio::time::timeout(SOON, heard).await.unwrap().unwrap();

    assert_eq!(why, "the main supervisor has not responded for 250 ms");
    drop(dog);
    release_blocked_threads();
}

#[actix::test]
async fn the_watchdog_sees_a_supervisor_whose_thread_is_blocked() {
    check_watchdog_sees(Ending::BlockThread).await;
}

#[actix::test]
async fn the_watchdog_sees_a_supervisor_that_is_gone() {
    check_watchdog_sees(Ending::Stop).await;
}

#[actix::test]
async fn stop_returns_the_abandoned_children() {
    let (first, second) = (Slot::new("first", 8), Slot::new("second", 8));
    let (handle, endings) =
        start_supervisor(vec![Box::new(worker(&first, fast())), Box::new(worker(&second, fast()))]);
    until(&handle, SupervisionSnapshot::all_running).await;

    first.try_send(Force(Ending::Hang)).unwrap();
    assert_eq!(handle.stop(Duration::from_secs(10)).await, Some(vec!["first"]));

    assert!(handle.snapshot().children.iter().all(|child| child.state == ChildState::Retired));
    assert!(endings.lock().unwrap().is_empty(), "an ordered stop is no ending to count");
    assert!(!first.is_up() && !second.is_up());
}

#[actix::test]
async fn many_children_can_be_restarted_at_once() {
    let slots: Vec<_> = ["a", "b", "c", "d", "e", "f"].map(|name| Slot::new(name, 8)).into();
    let children = slots
        .iter()
        .map(|slot| Box::new(worker(slot, fast().at_once())) as Box<dyn SupervisedChild>)
        .collect();
    let (handle, _) = start_supervisor(children);
    until(&handle, SupervisionSnapshot::all_running).await;

    for slot in &slots {
        slot.try_send(Force(Ending::Panic)).unwrap();
    }

    until(&handle, |now| now.children.iter().all(|child| is_running(child, 2))).await;
    handle.stop(SOON).await;
}

#[actix::test]
async fn an_empty_slot_rejects_messages() {
    let slot: Slot<Worker> = Slot::new("worker", 8);
    assert_eq!(slot.try_send(Do::Stall), Err(SendRefused::Down { slot: "worker" }));
    assert_eq!(slot.ask(ObserveGeneration, SOON).await, Err(AskError::Down { slot: "worker" }));
}

struct Deaf;

impl Actor for Deaf {
    type Context = Context<Self>;
}

impl Handler<ChildExited> for Deaf {
    type Result = ();

    fn handle(&mut self, _: ChildExited, _: &mut Self::Context) {}
}

/// A worker on the test's own thread, in a slot with room for two messages. It has started when this returns.
async fn lone_worker() -> Slot<Worker> {
    let slot = Slot::new("worker", 2);
    let notice = ExitNotice::new(ChildId { name: "worker", generation: 1 }, Deaf.start().recipient());
    slot.set(Worker { notice, stalled: false }.start());
    assert_eq!(slot.ask(ObserveGeneration, SOON).await, Ok(1));
    slot
}

#[actix::test]
async fn a_full_mailbox_rejects_messages() {
    let slot = lone_worker().await;
    // The worker runs on this thread, so it reads nothing until we await.
    let taken = (0..10).filter(|_| slot.try_send(Do::Stall).is_ok()).count();
    assert_eq!(taken, 2, "of 10 with room for 2");
    assert_eq!(slot.try_send(Do::Stall), Err(SendRefused::Full { slot: "worker" }));
}

#[actix::test]
async fn too_many_requests_are_rejected_at_once() {
    let slot = lone_worker().await;
    slot.try_send(Force(Ending::Hang)).unwrap();

    let ask = || slot.ask(ObserveGeneration, SOON);
    let (first, second, third) = (ask(), ask(), ask());
    tokio::select! {
        biased;
        _ = first => unreachable!("nobody answers"),
        _ = second => unreachable!("nobody answers"),
        refused = third => assert_eq!(refused, Err(AskError::Full { slot: "worker" })),
    }
}

#[actix::test]
async fn an_unanswered_request_times_out() {
    let slot = lone_worker().await;
    slot.try_send(Force(Ending::Hang)).unwrap();
    tokio::time::pause();
    let after = Duration::from_secs(30);
    let silence = slot.ask(ObserveGeneration, after).await;
    assert_eq!(silence, Err(AskError::TimedOut { slot: "worker", after }));
}

#[actix::test]
async fn a_request_fails_if_the_actor_ends() {
    let slot = lone_worker().await;
    slot.try_send(Force(Ending::Panic)).unwrap();
    assert_eq!(slot.ask(ObserveGeneration, SOON).await, Err(AskError::Dropped { slot: "worker" }));
}

#[actix::test]
async fn a_slot_can_be_awaited() {
    let slot: Slot<Worker> = Slot::new("worker", 8);
    assert!(!slot.up(Duration::from_millis(1)).await);
    let (handle, _) = start_supervisor(vec![Box::new(worker(&slot, fast()))]);
    assert!(slot.up(SOON).await);
    handle.stop(SOON).await;
}

#[actix::test]
async fn a_task_is_restarted_when_it_returns_fails_or_panics() {
    let starts = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&starts);
    let spec = task("task", fast(), move || {
        let start = count.fetch_add(1, Ordering::SeqCst);
        async move {
            match start {
                0 => Ok(()),
                1 => Err("no answer".into()),
                2 => panic!("on purpose"),
                _ => std::future::pending().await,
            }
        }
    });

    let (handle, endings) = start_supervisor(vec![Box::new(spec)]);
    until_running(&handle, "task", 4).await;

    let causes: Vec<ExitCause> = endings.lock().unwrap().iter().map(|ending| ending.cause).collect();
    assert_eq!(causes, [ExitCause::Stopped, ExitCause::Failed, ExitCause::Panicked]);
    assert_eq!(handle.stop(SOON).await, Some(vec![]), "a waiting task can be stopped");
    assert_eq!(starts.load(Ordering::SeqCst), 4);
}
