//! Reads and checks the configuration files, which are compatible with the Choria Provisioner.
//!
//! Each key of the YAML file is defined once, as a field of a struct in `keys`, `sections`, `providers` or `steps`; `setting`
//! explains how. `rules` checks combinations of keys. `choria_cfg` reads choria.cfg and the files it includes, and `network` checks
//! its values. `load` does all of this.

pub mod choria_cfg;
mod default_file;
mod duration;
pub mod fault;
pub mod keys;
mod load;
mod network;
mod providers;
mod rollout;
mod rules;
mod sections;
mod setting;
mod shell;
mod steps;
pub mod system;
mod values;
pub mod yaml;

pub use default_file::default_file;
pub use duration::{DurationError, parse_cfg_duration, parse_duration, show_duration};
pub use fault::{Fault, Faults, SECRET_KEYS, Severity, TextPosition};
pub use keys::Config;
pub use load::{Loaded, PACKAGED_CHORIA_FILE, PACKAGED_FILE, load, load_steps};
pub use network::BrokerConfig;
pub use providers::{
    HELPER_PROVIDER, HELPER_WINDOW, MemorySize, PinMode, PingMode, ProviderConfig, ProviderConfine,
    ProviderSource, SchemaProbe, StartMode, StrayStdout,
};
pub use rollout::FleetConfig;
pub use sections::{
    Brokers, ClaimsConnection, ClusterMode, ControlConfig, DEFAULT_DENY_LIST, HelperCommand, HelperProtocol,
    ListenAddress, ListenTls, LogConfig, LogLevel, LogTarget, WebConfig,
};
pub use setting::{Choice, KeyDefinition};
pub use shell::{SplitError, split};
pub use steps::{OnFailure, StepConfig, StepsConfig};
pub use system::SystemContext;

#[cfg(test)]
mod recorded;
