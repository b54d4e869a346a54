//! The outputs of steps that an earlier run has done, such as a server's steps with `once`.
//!
//! Not all outputs can be stored. A step that reads a dropped one fails and says so; it never sees the value as
//! absent, even if its expression has a default.

use std::collections::{BTreeMap, BTreeSet};

use quartermaster_kit::provider::{Members, Segment};

use super::{StepReference, StepTemplate};

/// The keys that lead to a value, beginning with the name of its step.
pub type OutputPath = Vec<String>;

#[derive(Debug, Default)]
pub struct EarlierRun {
    /// By the name of the step.
    pub outputs: Members,
    /// The steps whose outputs are incomplete, each with the values that were kept whole.
    pub incomplete: BTreeMap<String, BTreeSet<OutputPath>>,
    /// Why outputs are dropped, and what to do about it.
    pub why_dropped: String,
}

impl EarlierRun {
    /// The error for a step that evaluates these templates, if one of them refers to a dropped output.
    pub(super) fn dropped_output<'t>(&self, read: impl Iterator<Item = &'t StepTemplate>) -> Option<String> {
        let is_dropped = |path: OutputPath| {
            let mut steps =
                self.incomplete.iter().filter(|(step, _)| path.first().is_none_or(|it| it == *step));
            steps.any(|(_, kept)| !kept.iter().any(|kept| path.starts_with(kept)))
        };

        let mut references = read.flat_map(StepTemplate::references);
        let dropped = references.find(|reference| output_path(reference).is_some_and(is_dropped))?;
        Some(format!("`{dropped}` was not stored: {}", self.why_dropped))
    }
}

/// The output that a reference reads, or `None` if it reads another root. A list counts as one value.
pub fn output_path(reference: &StepReference) -> Option<OutputPath> {
    let keys = reference.below("steps")?.iter().map_while(|segment| match segment {
        Segment::Key(name) => Some(name.clone()),
        Segment::Index(_) => None,
    });
    Some(keys.collect())
}

/// The part of `outputs`, which are by step, that these paths lead to.
pub fn select_outputs<'p>(outputs: &Members, paths: impl IntoIterator<Item = &'p OutputPath>) -> Members {
    let reference =
        |path: &OutputPath| StepReference { path: path.iter().cloned().map(Segment::Key).collect() };
    let references: Vec<_> = paths.into_iter().map(reference).collect();
    super::referenced_values(outputs, &references)
}
