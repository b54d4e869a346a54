//! Rollouts in simulated time. They are judged by what the simulated machines went through, not by their
//! records.
//!
//! One or two real workers run at once. Requests and acknowledgements are lost, workers are killed, and
//! rollouts are paused, undone or replaced. This must hold:
//!
//! - Fewer than `max_parallel` + `max_failures` machines have an unproven revision at once, and a good change
//!   uses exactly `max_parallel` places.
//! - `healthy`, `failed`, `restored` and `unconfirmed` are true when they are stored.
//! - A good change reaches every machine that is online, and no machine keeps a bad one.
//!
//! Staged secrets, bucket entries and restored brokers are not simulated; `mesh/tests/node/month` has those.
//! To run more seeds: `QM_SIM_SEEDS=1000 cargo test --workspace --lib control::`.

mod tolerance;
mod world;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use self::world::{MIN_HEALTHY, OFFLINE_TIMEOUT, Release, World, serve};
use crate::control::seeds;
use crate::control::state::ModuleRolloutState::{Done, Paused, RolledBack, Running};
use crate::control::state::{MachineState, ModuleRolloutState};

const NEVER: Duration = Duration::from_hours(24);

struct Run {
    world: Rc<RefCell<World>>,
    workers: Vec<JoinHandle<()>>,
    max_parallel: usize,
    max_failures: u8,
}

/// Runs a scenario for each seed, with one or two workers and a policy that depend on it.
async fn simulate(scenario: impl AsyncFn(&mut Run)) {
    for seed in seeds(20) {
        let mut random = StdRng::seed_from_u64(seed);
        let machines = random.random_range(7..=10);
        let max_parallel = random.random_range(1..=3);
        let max_failures = random.random_range(1..=2);
        let workers = random.random_range(1..=2);
        let world = Rc::new(RefCell::new(World::new(random, machines)));
        world.borrow_mut().loss = 0.002;

        let run = async {
            let workers = (0..workers).map(|_| spawn_local(serve(Rc::clone(&world)))).collect();
            scenario(&mut Run { world: Rc::clone(&world), workers, max_parallel, max_failures }).await;
        };
        LocalSet::new().run_until(run).await;
        assert_eq!(world.borrow().untruths, [""; 0]);
    }
}

impl Run {
    fn start(&self, release: Release) {
        self.world.borrow_mut().start(release, self.max_parallel, self.max_failures.into());
    }

    fn switch_off(&self, node: &str, time: Duration) {
        self.world.borrow_mut().machines.get_mut(node).unwrap().online_from = Instant::now() + time;
    }

    fn state(&self) -> ModuleRolloutState {
        self.world.borrow_mut().rollout().state
    }

    fn without(&self, release: Release) -> Vec<String> {
        let world = self.world.borrow();
        world.machines.iter().filter(|(_, one)| one.given != release).map(|(node, _)| node.clone()).collect()
    }

    /// Waits until a random moment before a rollout can have passed.
    async fn wait_a_while(&self) {
        let millis = self.world.borrow_mut().random.random_range(0..12_000);
        sleep(Duration::from_millis(millis)).await;
    }

    /// Waits for the end of the rollout. During the first minute, workers are killed at random.
    async fn end(&mut self) -> ModuleRolloutState {
        let began = Instant::now();
        while self.state().is_active() {
            assert!(began.elapsed() < Duration::from_mins(15), "no end: {:?}", self.world.borrow().progress);
            sleep(Duration::from_millis(700)).await;

            if began.elapsed() < Duration::from_mins(1) && self.world.borrow_mut().random.random_bool(0.05) {
                self.workers.remove(0).abort();
                self.workers.push(spawn_local(serve(Rc::clone(&self.world))));
            }
        }
        self.state()
    }

    /// Each failure that the policy tolerates frees a place.
    fn assert_contained(&self) {
        let at_risk = self.world.borrow().most_at_risk;
        assert!(at_risk < self.max_parallel + usize::from(self.max_failures), "{at_risk} machines at risk");
    }
}

#[tokio::test(start_paused = true)]
async fn good_change_reaches_all() {
    simulate(async |run| {
        run.switch_off("web0", OFFLINE_TIMEOUT);
        run.start(Release::Good);

        assert_eq!(run.end().await, Done);
        assert_eq!(run.without(Release::Good), [""; 0]);
        assert_eq!(run.world.borrow().most_at_risk, run.max_parallel);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn bad_change_is_contained_and_undone() {
    for (release, shown) in [
        (Release::FailsLate, MachineState::Restored),
        (Release::StopsUnit, MachineState::Unconfirmed),
        (Release::FillsDisk, MachineState::Unconfirmed),
        (Release::CutsNetwork, MachineState::Unconfirmed),
    ] {
        simulate(async |run| {
            run.start(release);

            assert_eq!(run.end().await, RolledBack);
            assert_eq!(run.without(Release::Old), [""; 0]);
            assert!(run.world.borrow().progress.machines.values().any(|one| one.shown_state() == shown));
            run.assert_contained();
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn undo_restores_all() {
    simulate(async |run| {
        run.start(Release::Good);
        run.wait_a_while().await;
        run.world.borrow_mut().rollouts.roll_back("undone".to_owned(), None);

        assert_eq!(run.end().await, RolledBack);
        assert_eq!(run.without(Release::Old), [""; 0]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn pause_stops_turns() {
    simulate(async |run| {
        run.world.borrow_mut().loss = 0.0;
        run.start(Release::Good);
        run.wait_a_while().await;
        run.world.borrow_mut().rollout().state = Paused;

        // A turn that was just granted still begins.
        let deadline = Instant::now() + Duration::from_millis(400);
        sleep(2 * OFFLINE_TIMEOUT).await;
        assert!(run.world.borrow().turns.iter().all(|at| *at < deadline));
        assert_eq!(run.state(), Paused);

        run.world.borrow_mut().rollout().state = Running;
        assert_eq!(run.end().await, Done);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn replacement_keeps_the_limit() {
    for (first, second, state, result) in [
        (Release::FailsLate, Release::Fixed, Done, Release::Fixed),
        (Release::Good, Release::FailsLate, RolledBack, Release::Old),
    ] {
        simulate(async |run| {
            // So that the machines that go first are not the first by name.
            run.switch_off("web0", Duration::from_secs(2));
            run.start(first);
            run.wait_a_while().await;
            run.start(second);

            assert_eq!(run.end().await, state);
            assert_eq!(run.without(result), [""; 0]);
            run.assert_contained();
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn offline_machine_gets_its_timeout() {
    simulate(async |run| {
        run.switch_off("web3", NEVER);
        run.start(Release::Good);

        assert_eq!(run.end().await, Done);
        assert_eq!(run.without(Release::Good), ["web3"]);
        assert!(run.world.borrow().turns.last().unwrap().elapsed() >= MIN_HEALTHY + OFFLINE_TIMEOUT);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn untried_change_is_not_stored() {
    simulate(async |run| {
        for node in run.without(Release::Good) {
            run.switch_off(&node, NEVER);
        }
        run.start(Release::Good);

        assert_eq!(run.end().await, RolledBack);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn steps_store_only_their_machines() {
    simulate(async |run| {
        run.start(Release::Good);
        assert_eq!(run.end().await, Done);

        // As waiting, changing and healthy.
        let world = run.world.borrow();
        assert_eq!(world.machines_stored, 3 * world.machines.len());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn watching_moves_and_retrying_does_not() {
    simulate(async |run| {
        let standstill = || {
            let world = run.world.borrow();
            world.seconds() - world.progress.moved.unwrap().at
        };
        run.world.borrow_mut().loss = 0.0;
        run.world.borrow_mut().is_blocked = true;
        run.start(Release::Good);
        run.world.borrow_mut().rollout().policy.min_healthy_time.0 = NEVER;

        sleep(Duration::from_mins(2)).await;
        assert!(standstill() > 110);

        run.world.borrow_mut().is_blocked = false;
        for _ in 0..4 {
            sleep(Duration::from_secs(30)).await;
            assert!(standstill() < 30);
        }
    })
    .await;
}
