//! A mesh as a folder, for git: `mesh.yaml` with groups, assignments, values and the names of secrets, and a folder for each module.

mod diff;
mod export;
mod modules;
mod read;

pub(crate) use diff::{Difference, differences};
pub(crate) use export::export;
pub(crate) use modules::Desired;

use std::collections::BTreeSet;
use std::path::PathBuf;

use crate::state::DeclaredState;
use crate::wire::plan::Placement;

const FILE: &str = "mesh.yaml";
const MODULES: &str = "modules";
/// In a module's folder. The archive is for templates that must keep their digest.
const TEMPLATES: &str = "templates";
const ARCHIVE: &str = "templates.tar";

/// What `mesh.yaml` says.
#[derive(Debug, Default)]
pub(crate) struct SiteFolder {
    dir: PathBuf,
    /// Without the assignments.
    declared: DeclaredState,
    assignments: Vec<FolderAssignment>,
    pub secrets: BTreeSet<String>,
}

#[derive(Debug)]
struct FolderAssignment {
    target: String,
    module: String,
    /// The folder in `modules`; `None` for a module without a plan.
    from: Option<String>,
    placement: Placement,
}
