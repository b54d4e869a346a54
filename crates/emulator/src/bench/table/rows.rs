//! What each table measures.

use std::time::Duration;

use super::columns::{
    BUSIEST_THREAD, CPU_TIME, DELIVERED, DELIVERIES, FAILURES, FigureColumn, JOURNAL, MEMORY, RATE, RENEWAL,
    TIME_TO_SERVICE,
};
use crate::bench::{BenchSetting, CanaryMode};

/// Servers that are provisioned before a measurement without the fleet connection, as many as in `bench`.
const WARM_UP: usize = 50;
/// How long the helper of the table `slow-helper` waits, as if for another service.
const HELPER_DELAY: Duration = Duration::from_millis(200);
const ONE_INSTANCE: &str = "one instance";
const PYTHON: &str = "Python helper";
const SHELL: &str = "shell helper";

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(super) enum FigureTable {
    Init,
    Fleets,
    Certificates,
    Instances,
    Memory,
    Renewal,
    SlowHelper,
    Commands,
}

/// The provisioner of a row. The row is left out if the command line doesn't name that program.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MeasuredProgram {
    Current,
    Older,
    Choria,
}

pub(super) struct FigureRow {
    pub program: MeasuredProgram,
    pub name: &'static str,
    pub setting: BenchSetting,
    /// The row by which this one is divided in the table of ratios.
    pub base: Option<(MeasuredProgram, &'static str)>,
}

impl FigureRow {
    fn divided_by(self, program: MeasuredProgram, name: &'static str) -> Self {
        Self { base: Some((program, name)), ..self }
    }

    pub(super) fn title(&self) -> String {
        let program = match self.program {
            MeasuredProgram::Current => "Quartermaster",
            MeasuredProgram::Older => "older build",
            MeasuredProgram::Choria => "Choria Provisioner",
        };
        format!("{program}, {}", self.name)
    }
}

impl FigureTable {
    pub(super) const fn columns(self) -> &'static [FigureColumn] {
        match self {
            Self::Init | Self::Certificates => &[RATE, FAILURES, CPU_TIME, MEMORY],
            Self::Fleets | Self::Commands => &[RATE, CPU_TIME, BUSIEST_THREAD, MEMORY],
            Self::Instances => &[RATE, CPU_TIME, MEMORY, DELIVERIES, DELIVERED],
            Self::SlowHelper => &[RATE, CPU_TIME],
            Self::Renewal => &RENEWAL,
            Self::Memory => &[TIME_TO_SERVICE, CPU_TIME, MEMORY, JOURNAL],
        }
    }

    /// `servers` is the size of the smallest fleet.
    pub(super) fn rows(self, servers: usize) -> Vec<FigureRow> {
        use MeasuredProgram::{Choria, Current, Older};

        // The settings of `init`, after the canary rollout has raised its limit.
        let init = BenchSetting {
            servers,
            connections: 1,
            instances: 1,
            brokers: 1,
            workers: 4,
            helper: "rules".to_owned(),
            network: "init".to_owned(),
            staging: CanaryMode::Fleet,
            proven: true,
            timeout: Duration::from_mins(10),
            ..BenchSetting::default()
        };
        let row = |program, name, change: &dyn Fn(&mut BenchSetting)| {
            let mut setting = init.clone();
            change(&mut setting);
            FigureRow { program, name, setting, base: None }
        };
        let with_helper =
            |program, name, helper: &str| row(program, name, &|it| helper.clone_into(&mut it.helper));

        let certificates = |it: &mut BenchSetting| {
            "x509".clone_into(&mut it.network);
            it.staging = CanaryMode::On;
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
        // Without `proven`, because the servers that raise the canary limit would stay in memory too.
        let new_instance = |program, name, few_facts| {
            let setting = BenchSetting { servers: 2 * servers, proven: false, few_facts, ..init.clone() };
            FigureRow { program, name, setting, base: None }
        };
        let renewal = |name, skips_authorization_checks| {
            let setting =
                BenchSetting { renew: true, skips_authorization_checks, proven: false, ..init.clone() };
            FigureRow { program: Current, name, setting, base: None }
        };

        match self {
            // Rows that are compared run one after the other.
            Self::Init => vec![
                with_helper(Current, "rules", "rules").divided_by(Older, "rules"),
                with_helper(Older, "rules", "rules"),
                with_helper(Current, "Python helper, preloaded", "preload").divided_by(Choria, PYTHON),
                with_helper(Choria, PYTHON, "python"),
                with_helper(Current, PYTHON, "python").divided_by(Choria, PYTHON),
                with_helper(Older, PYTHON, "python").divided_by(Current, PYTHON),
                with_helper(Older, SHELL, "exec").divided_by(Current, SHELL),
                with_helper(Current, SHELL, "exec").divided_by(Choria, SHELL),
                with_helper(Choria, SHELL, "exec"),
            ],
            Self::Certificates => vec![
                row(Current, "rules and the local CA", &certificates).divided_by(Choria, "`x509.py`"),
                row(Older, "rules and the local CA", &certificates),
                row(Choria, "`x509.py`", &certificates),
            ],
            Self::Instances => {
                let setting = BenchSetting { servers: 3 * servers, ..init.clone() };
                [Current, Older].into_iter().flat_map(|program| instances(program, &setting)).collect()
            }
            Self::SlowHelper => {
                let setting =
                    BenchSetting { helper: "exec".to_owned(), helper_delay: HELPER_DELAY, ..init.clone() };
                instances(Current, &setting).into()
            }
            Self::Renewal => vec![renewal("rules", false), renewal("rules, `ask_servers: false`", true)],
            Self::Memory => vec![
                new_instance(Current, "two facts", true),
                new_instance(Current, "9 kB of facts", false),
                new_instance(Older, "two facts", true),
                new_instance(Older, "9 kB of facts", false),
            ],
            Self::Commands => [2 * servers, 20 * servers]
                .into_iter()
                .flat_map(|servers| [Current, Older].map(|program| (program, servers)))
                .map(|(program, servers)| {
                    let setting = BenchSetting { servers, times_commands: true, ..init.clone() };
                    FigureRow { program, name: "rules", setting, base: None }
                })
                .collect(),
            Self::Fleets => vec![
                large("settings of `init`", &|_| {}),
                large("without canary rollout or fleet connection", &|it| it.staging = CanaryMode::Off),
                large("with admission", &|it| it.admission = Some(Duration::ZERO)),
                large("three instances on three brokers", &cluster),
                large("settings of `init`", &|it| it.servers *= 5),
            ],
        }
    }
}

/// One instance with this setting, and clusters of two and three that are compared with it.
fn instances(program: MeasuredProgram, one: &BenchSetting) -> [FigureRow; 3] {
    let one = BenchSetting { skips_status: true, ..one.clone() };
    let cluster = |name, instances| {
        let setting = BenchSetting { instances, brokers: 3, ..one.clone() };
        FigureRow { program, name, setting, base: Some((program, ONE_INSTANCE)) }
    };
    [
        FigureRow { program, name: ONE_INSTANCE, setting: one.clone(), base: None },
        cluster("two instances on three brokers", 2),
        cluster("three instances on three brokers", 3),
    ]
}
