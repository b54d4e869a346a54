//! Reads the directories `group_vars` and `host_vars` beside an Ansible inventory, after `TableFile` has parsed it.
//!
//! They have a file or a directory of variables for each group or host, under its name. An error in a host's files
//! fails only that host, whereas an error in a group's files rejects the inventory. Every path that is read is added to
//! `tracked_files`, so that the rules are reloaded when it changes.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use quartermaster_common::config::{Fault, Faults, Severity};

use super::variables::{Variables, is_encrypted};
use super::{AnsibleInventory, tree};
use crate::rules::TrackedFiles;
use crate::rules::table::decoded::{CellCache, DecodedCells};
use crate::rules::table::file::MAX_FILE;
use crate::rules::table::index::{RowDefect, RowIndex};
use crate::rules::table::{TableError, TableLayout, refuse_conflict_markers};
use crate::rules::text::read_text;

/// The extensions that may follow the name of a group or host. Only the first that exists is read.
const ENDINGS: [&str; 4] = ["", ".yml", ".yaml", ".json"];
/// Maximum nesting of directories, which symbolic links can make endless.
const MAX_DEPTH: usize = 8;

impl AnsibleInventory {
    /// Stores the variables of each group and host in `from_vars_files`. `inventory` is the path of the inventory file,
    /// and the keys of `index` are the names of its hosts.
    pub(in crate::rules::table) fn read_vars_directories(
        &mut self,
        inventory: &Path,
        index: &RowIndex,
        layout: &TableLayout,
        faults: &mut Faults,
        tracked_files: &mut TrackedFiles,
    ) {
        // The output of `ansible-inventory --list` has these variables already.
        if self.is_export {
            return;
        }

        let files = list_directory(&inventory.with_file_name("group_vars"), faults, tracked_files);
        for group in self.groups.values_mut() {
            if let Some(path) = find_vars_path(&files, &group.name) {
                group.from_vars_files =
                    Variables::of(read_variables(path, 0, layout, faults, tracked_files), layout);
            }
        }

        let files = list_directory(&inventory.with_file_name("host_vars"), faults, tracked_files);
        for host in index.entries().iter().map(|entry| index.key(entry)) {
            let Some(path) = find_vars_path(&files, host) else { continue };
            // The index has a host once for each of its groups.
            if self.from_vars_files.contains_key(host) {
                continue;
            }

            // An error in these files only fails their host, so it becomes a warning, and `None` marks the
            // host.
            let mut host_faults = Faults::default();
            let variables =
                Variables::of(read_variables(path, 0, layout, &mut host_faults, tracked_files), layout);
            let is_valid = host_faults.may_start();
            self.from_vars_files.insert(host.to_owned(), is_valid.then_some(variables));

            for fault in host_faults.list() {
                faults.push(Fault { severity: Severity::Warning, ..fault.clone() });
            }
        }
    }
}

/// The file or directory with the variables of this group or host.
fn find_vars_path<'f>(files: &'f BTreeMap<String, PathBuf>, name: &str) -> Option<&'f PathBuf> {
    ENDINGS.into_iter().find_map(|ending| files.get(&format!("{name}{ending}")))
}

/// The entries of a directory by their names. A missing directory counts as empty.
fn list_directory(
    directory: &Path,
    faults: &mut Faults,
    tracked_files: &mut TrackedFiles,
) -> BTreeMap<String, PathBuf> {
    tracked_files.add(directory);
    let named = |entry: std::fs::DirEntry| (entry.file_name().to_string_lossy().into_owned(), entry.path());

    let files =
        std::fs::read_dir(directory).and_then(|entries| entries.map(|entry| entry.map(named)).collect());
    files.unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            let what = format!("the directory cannot be read: {error}");
            faults.about_file(Severity::Error, directory, None, what, "correct the permissions");
        }
        BTreeMap::new()
    })
}

/// Reads the variables of a file, or of a directory's files in the order of their names.
fn read_variables(
    path: &Path,
    depth: usize,
    layout: &TableLayout,
    faults: &mut Faults,
    tracked_files: &mut TrackedFiles,
) -> DecodedCells {
    // A directory at `MAX_DEPTH` is read like a file, which fails and is reported.
    if !path.is_dir() || depth == MAX_DEPTH {
        tracked_files.add(path);
        return read_file(path, layout, faults).unwrap_or_default();
    }

    let mut variables = DecodedCells::new();
    for (name, path) in list_directory(path, faults, tracked_files) {
        let ending = name.rfind('.').and_then(|dot| name.get(dot..)).unwrap_or_default();
        let is_hidden = name.starts_with('.') || name.ends_with('~');
        // Files need no extension or one of `ENDINGS`. Subdirectories are only read if they have no extension.
        let has_valid_ending = ending.is_empty() || (ENDINGS.contains(&ending) && !path.is_dir());
        if !is_hidden && has_valid_ending {
            variables.extend(read_variables(&path, depth + 1, layout, faults, tracked_files));
        }
    }
    variables
}

/// Reads the variables that the rules need from a YAML or JSON file. With `None`, `faults` has the reason.
fn read_file(path: &Path, layout: &TableLayout, faults: &mut Faults) -> Option<DecodedCells> {
    let text = read_text(path, MAX_FILE, faults)?;
    if let Err(error) = refuse_conflict_markers(&text) {
        error.report(Severity::Error, path, faults);
        return None;
    }
    if is_encrypted(&text) {
        let what = "the file is encrypted with Ansible Vault, so the rules cannot read its variables";
        let help = "if the rules need them, use the output of `ansible-inventory --list`";
        faults.about_file(Severity::Warning, path, None, what, help);
        return None;
    }

    let invalid = |defect: RowDefect| {
        let is_map = defect != RowDefect::NotAMap;
        let (what, help) = if is_map {
            defect.texts()
        } else {
            ("the file is not a map of variables", "write `name: value`")
        };
        TableError::new(1, what, help)
    };
    let must_decode = |name: &str| layout.must_decode(name);
    let decode =
        |json: &str| tree::variables(json.trim(), must_decode, &mut CellCache::default()).map_err(invalid);
    let variables = tree::to_json(text).and_then(|json| decode(&json));
    match variables {
        Ok(variables) => Some(variables),
        Err(error) => {
            error.report(Severity::Error, path, faults);
            None
        }
    }
}
