//! The sections within the settings of a provider.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use quartermaster_kit::provider::{AnyEncoding, ValueRules};
use quartermaster_runtime::internal::ReleasedForm as _;
use quartermaster_runtime::{internal_released_form, internal_released_section};
use secrecy::SecretString;

use crate::internal as living;
use crate::provider::compat::UndoForm;
use crate::provider::settings::ValueForm;
use crate::provider::{Inherit, MemorySize, PingMode, SchemaProbe, StrayStdout};

/// The section `timeouts`.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    pub schema: Duration,
    pub describe: Duration,
    pub configure: Duration,
    pub execute: Option<Duration>,
    pub write: Duration,
    pub shutdown: Duration,
    pub abandon: Duration,
    pub cancel: Duration,
    pub ping_every: Duration,
    pub ping: Duration,
}

internal_released_form! {
    Timeouts for living::Timeouts;
    same: schema, describe, configure, execute, write, shutdown, abandon, cancel, ping_every, ping;
}
internal_released_section!(Timeouts);

/// The section `restart`.
#[derive(Debug, Clone, Copy)]
pub struct Restart {
    pub min: Duration,
    pub max: Duration,
    pub limit: usize,
    pub window: Duration,
}

internal_released_form! {
    Restart for living::Restart;
    same: min, max, limit, window;
}
internal_released_section!(Restart);

/// The section `confine`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProviderConfine {
    pub no_new_privileges: bool,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub open_files: Option<u64>,
    pub memory: Option<MemorySize>,
    pub processes: Option<u64>,
}

internal_released_form! {
    ProviderConfine for living::ProviderConfine;
    same: no_new_privileges, uid, gid, open_files, memory, processes;
}
internal_released_section!(ProviderConfine);

/// The section `env`.
#[derive(Debug, Clone)]
pub struct ProviderEnv {
    pub mode: Inherit,
    pub pass: Vec<String>,
    pub set: BTreeMap<String, SecretString>,
}

internal_released_form! {
    ProviderEnv for living::ProviderEnv;
    same: mode, pass, set;
}
internal_released_section!(ProviderEnv);

impl ProviderEnv {
    /// The variables that a provider gets if we have these.
    pub fn apply(
        &self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Vec<(OsString, OsString)> {
        self.living().apply(variables)
    }
}

/// The section `compat`.
#[derive(Debug, Clone, Copy)]
pub struct ProviderCompat {
    pub stray_stdout: StrayStdout,
    pub ping: PingMode,
    pub schema_probe: SchemaProbe,
    pub undo: UndoForm,
    pub values: ValueForm,
    pub any_encoding: Option<AnyEncoding>,
}

internal_released_form! {
    ProviderCompat for living::ProviderCompat;
    same: stray_stdout, ping, schema_probe, undo, values, any_encoding;
}
internal_released_section!(ProviderCompat);

impl ProviderCompat {
    pub fn value_rules(self) -> ValueRules {
        self.living().value_rules()
    }
}
