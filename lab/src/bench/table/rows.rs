//! What each table measures.

use std::time::Duration;

use super::columns::{DELIVERIES, FAILURES, FigureColumn, JOURNAL, MEMORY, PROCESSOR, RATE, SERVING};
use crate::bench::{BenchSetting, StagingMode};

/// Servers that are provisioned before a measurement without the login `fleet`, as many as in `bench`.
const WARM_UP: usize = 50;

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(super) enum FigureTable {
    Init,
    Fleets,
    Certificates,
    Instances,
    Memory,
}

/// The provisioner of a row. Rows of one that wasn't named are left out.
#[derive(Clone, Copy)]
pub(super) enum Measured {
    Current,
    Older,
    Choria,
}

pub(super) struct FigureRow {
    pub program: Measured,
    pub name: &'static str,
    pub setting: BenchSetting,
}

impl FigureTable {
    pub const fn columns(self) -> &'static [FigureColumn] {
        match self {
            Self::Init | Self::Certificates => &[RATE, FAILURES, PROCESSOR, MEMORY],
            Self::Fleets => &[RATE, PROCESSOR, MEMORY],
            Self::Instances => &[RATE, DELIVERIES, PROCESSOR],
            Self::Memory => &[SERVING, PROCESSOR, MEMORY, JOURNAL],
        }
    }

    /// `servers` is the size of the smallest fleet.
    pub fn rows(self, servers: usize) -> Vec<FigureRow> {
        use Measured::{Choria, Current, Older};

        // The settings of `init`, after staging has raised its limit.
        let init = BenchSetting {
            servers,
            connections: 1,
            instances: 1,
            brokers: 1,
            workers: 4,
            helper: "rules".to_owned(),
            network: "init".to_owned(),
            staging: StagingMode::Fleet,
            proven: true,
            timeout: Duration::from_mins(10),
            ..BenchSetting::default()
        };
        let row = |program, name, change: &dyn Fn(&mut BenchSetting)| {
            let mut setting = init.clone();
            change(&mut setting);
            FigureRow { program, name, setting }
        };
        let with_helper =
            |program, name, helper: &str| row(program, name, &|it| helper.clone_into(&mut it.helper));

        let certificates = |it: &mut BenchSetting| {
            "x509".clone_into(&mut it.network);
            it.staging = StagingMode::On;
            it.proven = false;
            it.warm_up = WARM_UP.min(servers);
        };
        let cluster = |it: &mut BenchSetting| {
            it.instances = 3;
            it.brokers = 3;
        };
        let large = |name, change: &dyn Fn(&mut BenchSetting)| {
            let mut large = row(Current, name, change);
            large.setting.servers *= 10;
            large
        };
        // Servers that prove the revision would stay in memory too.
        let new_instance = |program, name, few_facts| {
            let setting = BenchSetting { servers: 2 * servers, proven: false, few_facts, ..init.clone() };
            FigureRow { program, name, setting }
        };

        match self {
            Self::Init => vec![
                with_helper(Current, "rules", "rules"),
                with_helper(Older, "rules", "rules"),
                with_helper(Current, "Python helper, preloaded", "preload"),
                with_helper(Current, "Python helper", "python"),
                with_helper(Choria, "Python helper", "python"),
                with_helper(Current, "shell helper", "exec"),
                with_helper(Choria, "shell helper", "exec"),
            ],
            Self::Certificates => vec![
                row(Current, "rules and the local CA", &certificates),
                row(Older, "rules and the local CA", &certificates),
                row(Choria, "`x509.py`", &certificates),
            ],
            Self::Instances => vec![
                row(Current, "one instance", &|_| {}),
                row(Current, "three instances on three brokers", &cluster),
                row(Older, "one instance", &|_| {}),
                row(Older, "three instances on three brokers", &cluster),
            ],
            Self::Memory => vec![
                new_instance(Current, "two facts", true),
                new_instance(Current, "9 kB of facts", false),
                new_instance(Older, "two facts", true),
                new_instance(Older, "9 kB of facts", false),
            ],
            Self::Fleets => vec![
                large("as `init` writes", &|_| {}),
                large("without staging and `fleet`", &|it| it.staging = StagingMode::Off),
                large("with admission", &|it| it.admission = Some(Duration::ZERO)),
                large("three instances on three brokers", &cluster),
                large("as `init` writes", &|it| it.servers *= 5),
            ],
        }
    }
}
