//! The configuration directory, which is kept in git: `mesh.yaml` with groups, assignments, values and the names of
//! secrets, and a directory for each module.

mod applied;
mod diff;
mod export;
mod migrate;
mod modules;
mod read;
mod review;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

pub(crate) use applied::AppliedDirectories;
pub(crate) use diff::{Difference, differences};
pub(crate) use export::export;
pub(crate) use modules::DirectoryDeclaration;
use quartermaster_mesh_proto::plan::Placement;
pub(crate) use read::value_from_file;
pub(crate) use review::{MeshFacts, VaultNames};

use crate::control::state::DeclaredState;

const FILE: &str = "mesh.yaml";
const MODULES: &str = "modules";
/// In a module's directory. The archive is for templates that must keep their digest.
const TEMPLATES: &str = "templates";
const ARCHIVE: &str = "templates.tar";

/// What `mesh.yaml` says.
#[derive(Debug, Default)]
pub(crate) struct ConfigDir {
    dir: PathBuf,
    /// Without the assignments.
    declared: DeclaredState,
    assignments: Vec<DirectoryAssignment>,
    /// The values with their merge keys as version 0.2.0 resolved them.
    earlier_merges: DeclaredState,
    /// Warnings by module, about numbers that Ansible's rules print in another spelling.
    respellings: BTreeMap<String, Vec<String>>,
    /// The line of each name.
    pub secrets: BTreeMap<String, usize>,
}

impl ConfigDir {
    pub(crate) fn is_at(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }
}

#[derive(Debug)]
struct DirectoryAssignment {
    /// A machine, or a group with its `@`.
    target: String,
    module: String,
    /// The directory in `modules`; `None` for a module that has no files to render.
    from: Option<String>,
    /// Values that are part of the assignment, such as ports and directories.
    placement: Placement,
    /// What is wrong with `placement` if a file follows Ansible's rules, which may depend on the stored
    /// plans.
    placement_fault: Option<String>,
}
