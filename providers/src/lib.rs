//! Runs providers, which are long-running processes that execute actions such as creating a DNS record, and that
//! speak JSON Lines. The provisioner and `quartermaster steps` use this package.
//!
//! [`provider`] manages the processes, [`builtin`] has the providers that need no process, and [`steps`] calls
//! providers in order and undoes what they did.

pub mod builtin;
pub mod provider;
mod released;
pub mod steps;

/// What our packages share only with each other. Any release may change or remove it.
#[doc(hidden)]
pub mod internal {
    pub use crate::provider::confine::ProviderConfine;
    pub use crate::provider::environment::ProviderEnv;
    pub use crate::provider::inspect::{changed_code, declared_schema};
    pub use crate::provider::probe::{probe, probe_by_describe};
    pub use crate::provider::program::command;
    pub use crate::provider::reload::{reload, reload_error};
    pub use crate::provider::restart::Restart;
    pub use crate::provider::settings::{ProviderCompat, ProviderSettings};
    pub use crate::provider::timeouts::Timeouts;
    pub use crate::steps::config::{StepConfig, StepsConfig};
    pub use crate::steps::earlier::{EarlierRun, OutputPath, output_path, select_outputs};
    pub use crate::steps::reopen::continue_run;
    pub use crate::steps::resolve::{
        FailingStep, KnownStep, ResolvedStep, StepProblem, failing_at_renewal, resolve_steps,
    };
}
