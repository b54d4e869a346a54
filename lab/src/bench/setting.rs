//! The parameters of a measurement. They are options of the command and part of the JSON report.

use std::path::Path;
use std::time::Duration;

use quartermaster_proto::time::whole_ms;
use serde::{Serialize, Serializer};

use quartermaster::config::parse_cfg_duration;

// No doc comment: clap would use it as the description of the command.
#[derive(Debug, Clone, Default, PartialEq, clap::Args, Serialize)]
pub struct BenchSetting {
    /// How many servers to provision
    #[arg(long, value_name = "N", default_value_t = 1000)]
    pub(crate) servers: usize,
    /// Connections of the fleet; use the number of servers for one each
    #[arg(long, value_name = "C", default_value_t = 1)]
    pub(crate) connections: usize,
    /// The provisioner's workers
    #[arg(long, value_name = "W", default_value_t = 4)]
    pub(crate) workers: usize,
    /// The helper: a small shell script for each server (exec), a long-running one (provider), or your own program
    #[arg(long, value_name = "exec|provider|PATH", default_value = "exec")]
    pub(crate) helper: String,
    /// Additional run time of the helper
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_cfg_duration)]
    #[serde(rename = "helper_delay_ms", serialize_with = "as_millis")]
    pub(crate) helper_delay: Duration,
    /// The kind of network
    #[arg(long, value_name = "KIND", default_value = "plain", value_parser = ["plain", "issuer", "x509"])]
    pub(crate) network: String,
    /// How servers are found: by their startup events (events), or by a discovery after the provisioner's start (discovery)
    #[arg(long, value_name = "HOW", default_value = "events", value_parser = ["events", "discovery"])]
    pub(crate) announce: String,
    /// Delay before each reply of a server
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_cfg_duration)]
    #[serde(rename = "reply_delay_ms", serialize_with = "as_millis")]
    pub(crate) reply_delay: Duration,
    /// Restart time of the servers instead of the real 2 s
    #[arg(long, value_name = "TIME", value_parser = parse_cfg_duration)]
    #[serde(rename = "restart_delay_ms", serialize_with = "as_millis")]
    pub(crate) restart_delay: Option<Duration>,
    /// Period over which the servers announce themselves
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_cfg_duration)]
    #[serde(rename = "ramp_ms", serialize_with = "as_millis")]
    pub(crate) ramp: Duration,
    /// Faults of the servers, see `quartermaster-lab emulate`
    #[arg(long, value_name = "FAULTS")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) fault: Vec<String>,
    /// Servers to provision before the measurement; not with --announce discovery
    #[arg(long, value_name = "N", default_value_t = 50)]
    pub(crate) warm_up: usize,
    /// Save the provisioner's state on disk (`state_dir`)
    #[arg(long = "on-disk")]
    pub(crate) state: bool,
    /// Add one server after all others and measure how long it waits
    #[arg(long)]
    pub(crate) lone: bool,
    /// One of the modes of `--staging`.
    #[arg(skip)]
    pub(crate) staging: StagingMode,
    /// Give up a run after this long
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_cfg_duration)]
    #[serde(skip)]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StagingMode {
    #[default]
    On,
    Off,
    Fleet,
}

impl StagingMode {
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::On => "with staging",
            Self::Off => "without staging",
            Self::Fleet => "with staging and fleet login",
        }
    }
}

/// For durations and optional ones.
fn as_millis<T: Copy + Into<Option<Duration>>, S: Serializer>(
    time: &T,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let time: Option<Duration> = (*time).into();
    time.map(whole_ms).serialize(serializer)
}

impl BenchSetting {
    /// The highest possible number of servers per minute with this helper delay; `None` without a delay.
    pub(super) fn helper_limit(&self) -> Option<f64> {
        #[expect(clippy::cast_precision_loss, reason = "a small number of workers")]
        let workers = self.workers as f64;
        (!self.helper_delay.is_zero()).then(|| workers * 60.0 / self.helper_delay.as_secs_f64())
    }

    /// Whether the servers are running before the provisioner starts.
    pub(super) fn discovered(&self) -> bool {
        self.announce == "discovery"
    }
}

/// Makes a relative path absolute. A plain name stays, because it is looked up in the PATH.
pub(super) fn absolute(program: &str) -> String {
    let absolute = std::path::absolute(program).ok().filter(|_| program.contains('/'));
    absolute.as_deref().map_or(program, |path: &Path| path.to_str().unwrap_or(program)).to_owned()
}
