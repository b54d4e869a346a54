//! A seeded month of a team: three brokers, two `serve`, a vault, two operators, and machines with real
//! clients and engines.
//!
//! `QM_NODE_SEED` chooses the order of the events; their timing differs from run to run. `make test-long`
//! deals two decks with a random seed. To repeat a seed, run
//! `QM_NODE_SEED=3 make test-long TEST_ARGS=month::changes`.
//!
//! The module `app` has a rollout policy, and a bad change makes its health check fail. The mesh must settle
//! after each single change and each week. `tally.rs` lists the checks. The month does not check Jinja
//! templates, `validate`, restarts of programs, denied secrets, providers or logins that expire.

mod commands;
mod deck;
mod disk;
mod faults;
mod files;
mod indirect;
mod judge;
mod layout;
mod machines;
mod model;
mod network;
mod quiet;
mod status;
mod tally;

use std::time::{Duration, Instant};

use quartermaster_common::clock::{now, rfc3339};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use self::commands::Finished;
use self::deck::{Edit, Event, Manner, Order, RESHAPES, Reshape, Week};
use self::files::FileWatcher;
use self::layout::Layout;
use self::machines::Machines;
use self::model::Model;
use self::network::Network;
use self::status::Claim;
use self::tally::Tally;
use crate::support::{Ready, Team, sized};

const MAX_PARALLEL: usize = 2;
/// How long a command may run, and how long the mesh may take to recover or to settle.
const TIMEOUT: Duration = Duration::from_mins(4);
/// The pause between two queries while the month waits.
const POLL: Duration = Duration::from_millis(500);
/// The folders of the two operators. Only the first has the vault's socket.
const OPERATORS: [&str; 2] = ["mesh", "other"];

struct Month {
    random: StdRng,
    began: Instant,
    /// The number of the last change.
    number: u32,
    model: Model,
    tally: Tally,
    layout: Layout,
    files: FileWatcher,
    moving: FileWatcher,
    motd: FileWatcher,
    /// What `show` has called `applied` since the mesh last settled.
    claims: Vec<Claim>,
    machines: Machines,
    commands: JoinSet<Finished>,
    /// Since when all brokers and services have been working.
    healthy_since: Option<Instant>,
    /// False from a loss of the brokers' data until the services are healthy again.
    is_repaired: bool,
    network: Network,
    team: Team,
}

impl Month {
    async fn new(seed: u64) -> Self {
        let team = Team::init(3, "").await;
        Self {
            random: StdRng::seed_from_u64(seed),
            began: Instant::now(),
            number: 0,
            model: Model::default(),
            tally: Tally::default(),
            layout: Layout::default(),
            files: FileWatcher::start(layout::APP),
            moving: FileWatcher::start(layout::MOVING),
            motd: FileWatcher::start(layout::MOTD),
            claims: Vec::new(),
            machines: Machines::default(),
            commands: JoinSet::new(),
            healthy_since: None,
            is_repaired: true,
            network: Network::new(&team).await,
            team,
        }
    }

    fn say(&self, what: &str) {
        eprintln!("{:6.1} s, {}: {what}", self.began.elapsed().as_secs_f64(), rfc3339(now().seconds()));
    }

    fn operator(&mut self) -> &'static str {
        OPERATORS.choose(&mut self.random).unwrap()
    }

    /// Sets up the mesh, with backups that lack a removal and a change of every kind.
    async fn set_up(&mut self) {
        let everything = Order::good(Edit::FolderAndSecret, Manner::AtOnce);
        self.team.copy_keys("other");
        self.team.copy_keys(status::READER);
        self.start_all();
        self.team.wait_for(Ready::Vault).await;
        self.recover().await;

        self.team.ok("group add web web[1-5]").await;
        let first = self.prepare(everything, "other");
        self.carry_out(first).await;
        for _ in 0..5 {
            let name = self.machines.next_name();
            self.install(&name, "first").await;
        }
        self.settle().await;

        self.back_up();
        self.recover().await;
        self.steal("web5", "mesh").await;
        let second = self.prepare(everything, "mesh");
        self.carry_out(second).await;
        self.settle().await;
    }

    async fn week(&mut self, week: Week) {
        for order in week.quiet {
            self.change_alone(order).await;
        }
        for (kind, is_bad) in week.indirect {
            Box::pin(self.change_indirectly(kind, is_bad)).await;
        }

        for event in week.busy {
            self.say(&format!("{event:?}"));
            match event {
                Event::Change(order) => self.start_change(order),
                Event::Race => self.race(),
                Event::Machine(event) => self.machine_event(event).await,
                Event::Fault(fault) => self.fault(fault).await,
            }

            let pause = *[0, 100, 500, 1_500].choose(&mut self.random).unwrap();
            sleep(Duration::from_millis(pause)).await;
            // After a short pause, the next event is to meet this one while it is under way.
            if pause > 1_000 {
                self.look().await;
            }
        }

        self.say("the week is over");
        self.switch_all_on().await;
        self.settle().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "long: minutes in real time, with little else running"]
async fn changes_and_faults_match_the_model() {
    let seed =
        std::env::var("QM_NODE_SEED").map_or_else(|_| sized(1, rand::random()), |seed| seed.parse().unwrap());
    eprintln!("QM_NODE_SEED={seed}");

    // The NATS client logs every login that a removed machine tries.
    let errors = Targets::new().with_default(LevelFilter::ERROR).with_target("async_nats", LevelFilter::OFF);
    let _ = tracing_subscriber::fmt().with_test_writer().finish().with(errors).try_init();

    let mut month = Month::new(seed).await;
    Box::pin(month.set_up()).await;

    for _ in 0..sized(1, 2) {
        for (week, reshape) in deck::deal(&mut month.random).into_iter().zip(RESHAPES) {
            Box::pin(month.reshape(reshape)).await;
            Box::pin(month.week(week)).await;
        }
    }

    // The faults of the last week must leave a mesh that works, too.
    Box::pin(month.change_alone(Order::good(Edit::FolderAndSecret, Manner::Awaited))).await;
    Box::pin(month.reshape(Reshape::Restore)).await;
    month.tally.assert_complete();
}
