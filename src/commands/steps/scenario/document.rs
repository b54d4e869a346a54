//! A scenario as it is written, before anything is evaluated. Lines are counted from 1.
//!
//! It is a block of an HCL file with providers, variables, actions and outputs
//! (docs/reference/scenarios.md). `read.rs` builds these types, which keep their lines
//! for error messages. A `sensitive` value is masked wherever it is shown.

use std::collections::BTreeMap;
use std::time::Duration;

use quartermaster_kit::provider::{Members, Type};
use quartermaster_providers::steps::StepRetry;

use super::expression::Expression;

pub type Attributes = BTreeMap<String, Expression>;

#[derive(Debug, Default)]
pub struct Scenario {
    pub name: String,
    pub providers: BTreeMap<String, Provider>,
    pub variables: BTreeMap<String, Variable>,
    /// In the order of the file.
    pub actions: Vec<Action>,
    pub outputs: Vec<Output>,
}

/// An entry of `required_providers`, with its `provider` block.
#[derive(Debug)]
pub struct Provider {
    pub line: usize,
    /// Like an entry of `providers` in the configuration, without `config`.
    pub settings: Members,
    pub config: Attributes,
    /// The line of the `provider` block, if there is one.
    pub config_line: Option<usize>,
}

#[derive(Debug)]
pub struct Variable {
    pub line: usize,
    pub ty: Type,
    pub default: Option<Expression>,
    pub sensitive: bool,
}

#[derive(Debug, Clone)]
pub struct Action {
    pub line: usize,
    /// The name of its step: its type and its own name, such as `record_create.www`.
    pub step: String,
    /// The provider's action.
    pub kind: String,
    /// The line and the value of `provider`.
    pub provider: Option<(usize, String)>,
    /// The line and the step of each item of `depends_on`.
    pub depends_on: Vec<(usize, String)>,
    pub attrs: Attributes,
    pub teardown: Option<Teardown>,
    pub timeout: Option<Duration>,
    pub attempts: u32,
    pub retry: StepRetry,
}

/// An action of the same provider that replaces the undo that the provider would return.
#[derive(Debug, Clone)]
pub struct Teardown {
    pub line: usize,
    pub kind: String,
    /// They may refer to the outputs of the action as `self`.
    pub attrs: Attributes,
}

/// A value that is shown after a successful run.
#[derive(Debug)]
pub struct Output {
    pub name: String,
    pub value: Expression,
    pub sensitive: bool,
}
