//! The section `steps`.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_kit::provider::{Members, UndoRequest, Value};
use quartermaster_runtime::config::Faults;
use quartermaster_runtime::internal::ReleasedForm;
use quartermaster_runtime::{internal_released_form, internal_released_section};

use super::provider::ProviderSettings;
use crate::internal as living;
use crate::steps::{OnFailure, StepError, StepSpec};

/// One step.
#[derive(Debug, Clone)]
pub struct StepConfig {
    pub name: String,
    pub provider: String,
    pub action: String,
    pub attrs: Members,
    pub when: Option<Value>,
    pub timeout: Duration,
    pub undo: UndoRequest,
    pub tries: u32,
    pub on_failure: OnFailure,
    pub path: String,
}

internal_released_form! {
    StepConfig for living::StepConfig;
    same: name, provider, action, attrs, when, timeout, undo, tries, on_failure, path;
}
internal_released_section!(StepConfig);

impl StepConfig {
    /// Parses its templates.
    pub fn spec(&self) -> Result<StepSpec, StepError> {
        self.living().spec()
    }
}

/// The steps before and after `configure`.
#[derive(Debug, Clone)]
pub struct StepsConfig {
    pub before: Vec<StepConfig>,
    pub after: Vec<StepConfig>,
}

internal_released_section!(StepsConfig);

impl ReleasedForm for StepsConfig {
    type Living = living::StepsConfig;

    fn of(living: &Self::Living) -> Self {
        Self {
            before: living.before.iter().map(StepConfig::of).collect(),
            after: living.after.iter().map(StepConfig::of).collect(),
        }
    }

    /// A step keeps the newer keys from its place in the file, wherever the caller has moved it.
    fn apply_to(&self, living: &mut Self::Living) {
        let loaded = living.clone();
        let convert = |step: &StepConfig| {
            let is_its_source = |other: &&living::StepConfig| {
                other.path == step.path && (!step.path.is_empty() || other.name == step.name)
            };
            let mut converted = loaded.all().find(is_its_source).cloned().unwrap_or_default();
            step.apply_to(&mut converted);
            converted
        };

        living.before = self.before.iter().map(convert).collect();
        living.after = self.after.iter().map(convert).collect();
    }
}

impl StepsConfig {
    pub fn all(&self) -> impl Iterator<Item = &StepConfig> {
        self.before.iter().chain(&self.after)
    }

    pub const fn is_empty(&self) -> bool {
        self.before.is_empty() && self.after.is_empty()
    }

    /// Checks all steps. Those without a name, provider or action are removed.
    pub fn complete(&mut self, providers: &BTreeMap<String, ProviderSettings>, faults: &mut Faults) {
        let mut living = self.living();
        living.complete(&providers.living(), faults);
        *self = Self::of(&living);
    }
}
