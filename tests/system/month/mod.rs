//! A month in a few minutes: real brokers, the real program, emulated servers with short-lived credentials, and a seeded random
//! sequence of ordinary events. What the instances do and say is compared with the emulator all the time. See docs/development/faults.md.

mod events;
mod judge;
mod machines;
mod world;

use std::time::{Duration, Instant};

use futures::FutureExt as _;
use tokio::time::sleep;

use self::events::{Event, plan};
use self::judge::Judge;
use self::world::{Layout, World};
use crate::faults::stage::asked;

/// Time between two comparisons.
const TICK: Duration = Duration::from_secs(1);
/// Time limit for the recovery after the last event. It only matters for failing tests.
const RECOVERY: Duration = Duration::from_secs(200);

async fn live(world: &mut World, seed: u64) {
    let (mut judge, mut ahead, mut under_way) = (Judge::default(), plan(seed, world.layout), Vec::new());
    let mut calm_since = Instant::now();
    loop {
        let now = world.began.elapsed();
        let ended: Vec<Event> = under_way.extract_if(.., |event: &mut Event| event.until <= now).collect();
        for event in ended {
            event.end(world).await;
        }
        while let Some(mut event) = ahead.pop_front_if(|event| event.from <= now) {
            event.begin(world).await;
            under_way.push(event);
        }
        world.look_after().await;
        judge.compare(world, &under_way);
        if !ahead.is_empty() || !under_way.is_empty() {
            calm_since = Instant::now();
        } else {
            let open = judge.unfinished(world);
            if open.is_empty() {
                return;
            }
            assert!(
                calm_since.elapsed() < RECOVERY,
                "no recovery without an operator:\n{}{}",
                open.join("\n"),
                judge.summary()
            );
        }
        judge.follow_advice(world, calm_since.elapsed()).await;
        sleep(TICK).await;
    }
}

async fn month(seed: u64) {
    let layout = Layout::of(seed);
    eprintln!("QM_MONTH_SEED={seed}: {layout:?}");
    let mut world = World::start(seed, layout).await;
    if let Err(failure) = std::panic::AssertUnwindSafe(live(&mut world, seed)).catch_unwind().await {
        eprintln!("The logs of QM_MONTH_SEED={seed} are in {}", world.keep_files().display());
        std::panic::resume_unwind(failure);
    }
    world.tell(&format!("recovered, after {} renewals", world.machines.renewals()));
}

/// Or any other layout, with `QM_MONTH_SEED`.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn one_instance() {
    month(asked("QM_MONTH_SEED").unwrap_or(6)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn election() {
    month(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn shared_work() {
    month(2).await;
}

/// Each layout twice, six at a time.
#[test]
#[ignore = "long"]
fn random_seeds() {
    let first = u64::from(rand::random::<u32>());
    let run = |seed| {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        runtime.worker_threads(1).enable_all().build().unwrap().block_on(month(seed));
    };
    for first in [first, first + 6] {
        std::thread::scope(|scope| (first..first + 6).for_each(|seed| drop(scope.spawn(move || run(seed)))));
    }
}
