//! Reads YAML configuration. Every package defines its own keys with [`section!`](crate::section);
//! [`setting`] explains how.

pub mod fault;
pub mod setting;
mod values;
pub mod yaml;

pub use self::fault::{ConfigSchema, Fault, FaultKind, Faults, Severity, TextPosition};
pub use self::setting::{Choice, SettingType};
pub use self::values::HiddenMembers;
