//! Checks a value on the command line that a Jinja template would read differently than it looks.
//!
//! `config set` reads its argument as JSON, or else as text. So `no` becomes a text, which counts as true,
//! and `1.10` becomes a number, which loses its spelling.

use quartermaster_common::config::yaml::ansible::Scalar;
use quartermaster_mesh_proto::plan::FilePlan;
use quartermaster_mesh_proto::value::Json;
use quartermaster_mesh_render::yaml_value::respelling;

use crate::control::state::{DeclaredState, ModuleSetting, PLAN, read_plan};
use crate::error::MeshError;

/// Each variant has the message for the operator.
pub(super) enum Ambiguity {
    /// A word such as `no`, which is stored as text.
    FalseWord(String),
    /// A number such as `1.10`.
    Spelling(String),
}

impl Ambiguity {
    pub(super) fn of(argument: &str) -> Option<Self> {
        let as_text = format!("'\"{argument}\"' to store it as a string");
        if Json::read(argument).is_some() {
            return Some(Self::Spelling(format!("{}: write {as_text}", respelling(argument)?)));
        }

        let what = format!("`{argument}` would count as true in Jinja templates: write false, or {as_text}");
        (Scalar::of(argument) == Scalar::Bool(false)).then_some(Self::FalseWord(what))
    }

    /// Returns a warning, unless the module is known to have no Jinja templates. If it is known to have some,
    /// a word such as `no` is refused.
    pub(super) fn check(self, declared: &DeclaredState, module: &str) -> Result<Option<String>, MeshError> {
        // Without an assignment, nothing is known about the module's templates yet.
        let has_jinja = declared.values.get(&ModuleSetting::new(module, PLAN)).map(|assignments| {
            let mut plans = assignments.values().filter_map(|text| read_plan(text));
            plans.any(|plan| plan.contents.files.iter().any(FilePlan::follows_ansible))
        });

        match (self, has_jinja) {
            (_, Some(false)) => Ok(None),
            (Self::FalseWord(what), Some(true)) => Err(MeshError::refused(what)),
            (Self::FalseWord(what) | Self::Spelling(what), _) => Ok(Some(what)),
        }
    }
}
