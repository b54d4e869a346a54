//! The default policy, and the machines that count neither for nor against a change.

use std::time::Duration;

use quartermaster_mesh_proto::rollout::{DEFAULT_POLICY, MaxParallel};
use tokio::time::sleep;

use super::world::Release;
use super::{NEVER, Run, simulate};
use crate::control::state::MachineState::{self, Changing, Healthy, Unchecked};
use crate::control::state::ModuleRolloutState::{Done, RolledBack};

impl Run {
    fn start_by_default(&self, release: Release) {
        self.start(release);
        self.world.borrow_mut().rollout().policy = DEFAULT_POLICY.clone();
    }

    fn damage(&self, node: &str, damage: Release) {
        let mut world = self.world.borrow_mut();
        let machine = world.machines.get_mut(node).unwrap();
        (machine.damage, machine.was_damaged) = (Some(damage), true);
    }

    fn in_state(&self, state: MachineState) -> Vec<String> {
        let world = self.world.borrow();
        let found = world.progress.machines.iter().filter(|(_, machine)| machine.state == state);
        found.map(|(node, _)| node.clone()).collect()
    }

    async fn reach(&self, node: &str, state: MachineState) {
        while !self.in_state(state).contains(&node.to_owned()) {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn default_updates_one_machine_and_then_a_quarter() {
    simulate(async |run| {
        run.start_by_default(Release::Good);

        assert_eq!(run.end().await, Done);
        let world = run.world.borrow();
        assert!(world.turns[1] >= world.turns[0] + Duration::from_secs(10));
        assert_eq!(world.most_at_risk, world.machines.len() / 4);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn default_gives_a_bad_change_to_one_machine() {
    for release in [Release::FailsLate, Release::StopsUnit, Release::CutsNetwork] {
        simulate(async |run| {
            run.start_by_default(release);

            assert_eq!(run.end().await, RolledBack);
            assert_eq!(run.world.borrow().turns.len(), 1);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn chosen_limit_needs_no_healthy_machine() {
    simulate(async |run| {
        run.world.borrow_mut().loss = 0.0;
        run.start_by_default(Release::Good);
        run.world.borrow_mut().rollout().policy.max_parallel = MaxParallel::Count(5);
        run.world.borrow_mut().rollout().has_chosen_limit = true;

        sleep(Duration::from_secs(8)).await;
        assert_eq!(run.world.borrow().turns.len(), 5);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failing_machine_counts_neither_way() {
    simulate(async |run| {
        run.damage("web0", Release::FillsDisk);
        run.start(Release::Good);
        assert_eq!(run.end().await, Done);
        assert_eq!(run.in_state(Unchecked), ["web0"]);

        // It is no canary either, so the next machine is still alone.
        let earlier = run.world.borrow().turns.len();
        run.start_by_default(Release::FailsLate);
        assert_eq!(run.end().await, RolledBack);
        assert_eq!(run.world.borrow().turns.len(), earlier + 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn repaired_machine_is_healthy() {
    simulate(async |run| {
        run.damage("web0", Release::FillsDisk);
        run.start(Release::Repairs);

        assert_eq!(run.end().await, Done);
        assert_eq!(run.in_state(Healthy).len(), run.world.borrow().machines.len());
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn unchecked_machine_is_no_canary() {
    simulate(async |run| {
        run.damage("web0", Release::StopsUnit);
        run.start_by_default(Release::FailsLate);
        // With a stopped unit and a passing check, web0 is unchecked.
        run.world.borrow_mut().machines.get_mut("web0").unwrap().has_check = false;

        assert_eq!(run.end().await, RolledBack);
        assert_eq!(run.world.borrow().turns.len(), 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn only_default_tolerates_silence_after_a_healthy_machine() {
    for (is_default, ending) in [(true, Done), (false, RolledBack)] {
        simulate(async |run| {
            (run.max_parallel, run.max_failures) = (1, 1);
            if is_default {
                run.start_by_default(Release::Good);
            } else {
                run.start(Release::Good);
            }
            run.reach("web3", Changing).await;
            run.switch_off("web3", NEVER);

            assert_eq!(run.end().await, ending);
            assert_eq!(run.in_state(Unchecked) == ["web3"], is_default);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn default_stores_an_untried_change() {
    simulate(async |run| {
        for node in run.without(Release::Good) {
            run.switch_off(&node, NEVER);
        }
        run.start_by_default(Release::Good);

        sleep(Duration::from_secs(55)).await;
        assert!(run.state().is_active(), "machines may only be reconnecting");
        assert_eq!(run.end().await, Done);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn default_tries_a_correction_without_the_machine_that_was_cut_off() {
    simulate(async |run| {
        run.world.borrow_mut().loss = 0.0;
        run.start_by_default(Release::CutsNetwork);
        sleep(Duration::from_secs(5)).await;
        run.start_by_default(Release::Fixed);

        assert_eq!(run.end().await, Done);
        assert_eq!(run.in_state(Unchecked), ["web0"]);
    })
    .await;
}
