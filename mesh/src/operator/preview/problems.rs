//! What keeps machines from writing their files, and which of it is a reason to refuse a change.
//!
//! The preview of a change finds the problems of each machine before and after it. Only a failure that is
//! both certain and new refuses the change. Machines with the same problem share a message.

use std::collections::BTreeMap;

use quartermaster_mesh_proto::join::NamePattern;
use quartermaster_mesh_render::check::mistakes::HiddenValue;
use serde::Serialize;

use super::machine::MachinePreview;
use crate::error::MeshError;

/// Number of names or ranges of machines in a message.
const MAX_NAMED: usize = 5;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Problem {
    /// `place` is the path of a file, or the name of a collection of texts that the module contributes to;
    /// `None` for the whole module.
    Fails { place: Option<String>, error: String },
    /// The `other` module declares `taken`, which is this path or one of its directories.
    Conflict { path: String, other: String, taken: String },
    /// Nobody has set this value, so the module waits for it.
    Missing { kind: String, name: String },
    /// The error may be due to the dummy values for unknown values, such as secrets.
    MayFail { place: String, error: String },
    /// The operator can't fetch the templates, for this reason.
    NoTemplates(String),
    /// A file is written with a default in place of a value that is set.
    Hidden(HiddenValue),
    /// A file is written, but probably not as it was meant.
    Pitfall(String),
}

/// Says where something is declared. It gets a machine, a module and, optionally, one of the module's paths.
pub(crate) type Locate<'a> = &'a dyn Fn(&str, &str, Option<&str>) -> String;

#[derive(Debug, Serialize)]
pub(crate) struct UnsetValue {
    machines: Vec<String>,
    module: String,
    kind: String,
    name: String,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct PreviewFindings {
    /// The certain failures that the change would cause.
    pub faults: Vec<String>,
    /// They include the missing values.
    pub warnings: Vec<String>,
    pub missing: Vec<UnsetValue>,
}

impl PreviewFindings {
    /// Returns the warnings, unless there is a fault.
    pub(crate) fn warnings_unless_faulty(self) -> Result<Vec<String>, MeshError> {
        if self.faults.is_empty() { Ok(self.warnings) } else { Err(MeshError::Refused(self.faults)) }
    }
}

/// Machines by module, problem, and whether they have it already.
#[derive(Default)]
pub(super) struct ProblemList<'a>(BTreeMap<(&'a str, Problem, bool), Vec<String>>);

impl Problem {
    /// Whether this counts as a problem that the machine already had, and so doesn't refuse the change. A
    /// file that fails may fail in another way afterwards, so that it can be repaired step by step.
    fn is_same_problem_as(&self, earlier: &Self) -> bool {
        match (self, earlier) {
            (Self::Fails { place: Some(place), .. }, Self::Fails { place: Some(before), .. }) => {
                place == before
            }
            // One of the two is a failure of the whole module, which covers each of its files.
            (Self::Fails { .. }, Self::Fails { .. }) => true,
            (Self::Conflict { path, .. }, Self::Conflict { path: before, .. }) => path == before,
            (Self::Hidden(hidden), Self::Hidden(before)) => hidden.is_same_as(before),
            _ => self == earlier,
        }
    }
}

impl<'a> ProblemList<'a> {
    /// Adds a machine's problems. One that it had before is only reported for a module whose files or values
    /// the change sets.
    pub(super) fn add(
        &mut self,
        node: &str,
        before: &MachinePreview<'_>,
        after: MachinePreview<'a>,
        is_named: impl Fn(&str) -> bool,
    ) {
        for (module, problem) in after.problems {
            let existed_before =
                before.problems_of(module).any(|earlier| problem.is_same_problem_as(earlier));
            if !existed_before || is_named(module) {
                self.0.entry((module, problem, existed_before)).or_default().push(node.to_owned());
            }
        }
    }

    pub(super) fn describe(self, locate: Locate<'_>) -> PreviewFindings {
        let mut found = PreviewFindings::default();
        for ((module, problem, existed_before), machines) in self.0 {
            let names = machine_names(&machines);
            let node = machines.first().map_or("", String::as_str);
            let source = locate(node, module, None);
            let is_silent = matches!(problem, Problem::Hidden(_));
            let is_certain = is_silent || matches!(problem, Problem::Fails { .. } | Problem::Conflict { .. });

            let text = match problem {
                Problem::Fails { place: Some(place), error } => {
                    format!("{source}: {error} (for {place} on {names})")
                }
                Problem::Fails { place: None, error } => format!("{source}: {error} (on {names})"),
                Problem::Conflict { path, other, taken } => {
                    let own = locate(node, module, Some(&path));
                    let other = locate(node, &other, Some(&taken));
                    if path == taken {
                        format!("{own}: {path} also belongs to {other} on {names}: keep it in one module")
                    } else {
                        format!(
                            "{own}: {path} needs the directory {taken}, which is a file of {other} on {names}"
                        )
                    }
                }
                Problem::Missing { kind, name } => {
                    let text =
                        format!("{kind} {name} is not set, so the module {module} is not applied on {names}");
                    found.missing.push(UnsetValue { machines, module: module.to_owned(), kind, name });
                    text
                }
                Problem::MayFail { place, error } => {
                    format!(
                        "{source}: {place} cannot be rendered with dummy values, and may fail on {names}: {error}"
                    )
                }
                Problem::Hidden(hidden) => format!("{source}: {hidden} (on {names})"),
                Problem::Pitfall(what) => format!("{source}: {what} (on {names})"),
                Problem::NoTemplates(why) => {
                    format!(
                        "{source}: the module's files were not checked, because the templates cannot be read: {why}"
                    )
                }
            };

            match (is_certain, existed_before) {
                (_, true) if is_silent => {
                    found.warnings.push(format!("already wrong before this change: {text}"));
                }
                (true, false) => found.faults.push(text),
                (true, true) => found.warnings.push(format!("already failing before this change: {text}")),
                (false, _) => found.warnings.push(text),
            }
        }
        found
    }
}

/// For example `db1 web[1-30]`. A long list is cut.
pub(crate) fn machine_names(machines: &[String]) -> String {
    let patterns = NamePattern::covering(machines);
    match patterns.split_at_checked(MAX_NAMED) {
        Some((named, [_, ..])) => format!("{} and others, {} in total", named.join(" "), machines.len()),
        _ => patterns.join(" "),
    }
}
