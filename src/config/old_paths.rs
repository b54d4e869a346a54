//! The paths that earlier releases had for items that have moved or have another name.

pub use crate::machine::SystemContext as Surroundings;
pub use quartermaster_actors::vault::{ClientTls as TlsFiles, Security};
pub use quartermaster_proto::helper::Features;
pub use quartermaster_providers::provider::{
    HELPER_PROVIDER, HELPER_WINDOW, MemorySize, PinMode, PingMode, ProviderConfine, ProviderEnv,
    ProviderSource, SchemaProbe, StartMode, StrayStdout,
};
pub use quartermaster_providers::steps::{OnFailure, StepConfig, StepsConfig};
pub use quartermaster_runtime::config::{
    Choice, FaultKind, KeyDefinition, TextPosition as Place, TextPosition,
};
pub use quartermaster_runtime::duration::{DurationError, parse_cfg_duration, parse_duration, show_duration};
pub use quartermaster_runtime::shell::{SplitError, split};
pub use quartermaster_runtime::telemetry::{LogConfig, LogLevel, LogTarget};

pub mod fault {
    pub use quartermaster_runtime::config::{
        Fault, FaultKind, Faults, Severity, TextPosition as Place, TextPosition,
    };
}

pub mod surroundings {
    pub use crate::machine::{
        Environment, HostNames as Names, ProcessEnvironment, SystemContext as Surroundings,
    };
}

pub mod yaml {
    pub use quartermaster_runtime::config::yaml::{
        YamlDocument, YamlError, YamlKey, YamlNode, YamlValue, parse,
    };
    pub use {YamlDocument as Document, YamlKey as Key, YamlNode as Node, YamlValue as Value};
}
