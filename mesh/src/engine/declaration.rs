//! The engine's copy of each module's declaration: which files it may write, and with which owner and mode.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::disk::{Accounts, FileAttributes, FilePath, PathError};
use crate::wire::fill::{Failure, FileCode, FileFailure, RequestCode, Write};
use crate::wire::plan::{
    Assignment, Attributes, Contents, Digest, Format, Managed, OnChange, Planned, WriteMode, read_assignment,
};
use crate::wire::{FieldError, key};

/// Default mode of files that contain secrets.
const PRIVATE: u32 = 0o600;
/// Default mode of other new files.
const ORDINARY: u32 = 0o644;
/// Permission bits for other users.
const OTHERS: u32 = 0o007;
/// The set-user-ID and set-group-ID bits.
const SET_ID: u32 = 0o6000;

/// A file that a module's plan lists. Attributes that are not declared keep their current values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredFile {
    pub path: FilePath,
    pub write: WriteMode,
    pub attributes: Attributes,
    /// How to notify the program that uses the file.
    pub on_change: Option<OnChange>,
    /// The whole file is a secret.
    pub is_secret: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Declaration {
    pub module: String,
    /// Digest of the assignment. Requests refer to it.
    pub plan: Digest,
    /// Revision in the assignment bucket; 0 if read from a folder.
    pub revision: u64,
    /// `None` if the plan can't be read. The module's files are then kept, not removed.
    pub files: Option<Vec<DeclaredFile>>,
    /// The check command of its rollout policy; may be empty.
    pub check: Vec<String>,
}

impl Declaration {
    /// Reads a module's declaration from its assignment to this machine.
    ///
    /// # Errors
    /// If the value is not a valid assignment for this machine and module.
    pub fn read(node: &str, module: &str, value: &[u8], revision: u64) -> Result<Self, FieldError> {
        let (assignment, _) = read_assignment(&key::module_key(node, module)?, value)?;
        Ok(Self::new(assignment, value, revision))
    }

    /// Converts an assignment. `value` is its encoded form, from which the digest is computed.
    pub fn new(assignment: Assignment, value: &[u8], revision: u64) -> Self {
        let policy = assignment.plan().and_then(|plan| plan.contents.rollout.as_ref());
        let check = policy.map(|policy| policy.check.clone()).unwrap_or_default();
        let module = assignment.module;
        let files = match assignment.planned {
            Planned::Nothing => Ok(Vec::new()),
            Planned::Unreadable(fault) => Err(fault.to_string()),
            Planned::Plan(plan) => declared_files(&plan.contents).map_err(|error| error.to_string()),
        };
        if let Err(error) = &files {
            tracing::warn!(module, error, "could not read the plan of a module; its files stay unchanged");
        }
        Self { module, plan: Digest::of(value), revision, files: files.ok(), check }
    }

    /// Moves all files below a folder.
    #[must_use]
    pub fn below(self, prefix: &str) -> Self {
        let moved = |file: DeclaredFile| {
            Some(DeclaredFile { path: FilePath::parse(&format!("{prefix}{}", file.path)).ok()?, ..file })
        };
        Self { files: self.files.and_then(|files| files.into_iter().map(moved).collect()), ..self }
    }

    /// Stands for a module whose assignment was never valid, so that its files aren't removed.
    pub fn unreadable(module: String) -> Self {
        Self { module, plan: Digest::of(b""), revision: 0, files: None, check: Vec::new() }
    }
}

fn declared_files(contents: &Contents) -> Result<Vec<DeclaredFile>, PathError> {
    let mut files = Vec::new();
    let mut add = |path: &str, write, attributes: &Attributes, on_change: &Option<OnChange>, is_secret| {
        let (attributes, on_change) = (attributes.clone(), on_change.clone());
        files.push(DeclaredFile { path: FilePath::parse(path)?, write, attributes, on_change, is_secret });
        Ok(())
    };
    let secrets = contents.secrets.iter().map(|one| (&one.path, &one.attributes, &one.on_change));
    let credentials = contents.provisions.iter().map(|one| (&one.path, &one.attributes, &one.on_change));
    for (path, attributes, on_change) in secrets.chain(credentials) {
        let Some(path) = path else { continue };
        add(path, WriteMode::Owned, attributes, on_change, true)?;
    }
    for file in &contents.files {
        add(&file.path, merge_mode(&file.write), &file.attributes, &file.on_change, false)?;
    }
    Ok(files)
}

/// Removes what has no effect, so that a change of it doesn't count as another way to write the file: only blocks have markers.
fn merge_mode(mode: &WriteMode) -> WriteMode {
    match mode {
        WriteMode::Managed(managed) if managed.format != Format::Block => {
            WriteMode::Managed(Managed { merge: managed.merge, ..managed.format.into() })
        }
        other => other.clone(),
    }
}

/// All declarations for a machine. If two modules declare the same path, the module whose name sorts first owns it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Declarations {
    modules: BTreeMap<String, Arc<Declaration>>,
    /// For each path, the module that owns it and the file's index in `files`. Built once, because every written file looks it
    /// up.
    owners: HashMap<FilePath, (Arc<Declaration>, usize)>,
    /// A saved copy that may be out of date: files may be written, but none are removed.
    pub is_old: bool,
}

impl Declarations {
    pub fn new(modules: BTreeMap<String, Arc<Declaration>>) -> Self {
        let mut owners = HashMap::new();
        for declaration in modules.values() {
            for (index, file) in declaration.files.iter().flatten().enumerate() {
                owners.entry(file.path.clone()).or_insert_with(|| (Arc::clone(declaration), index));
            }
        }
        Self { modules, owners, is_old: false }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<Declaration>> {
        self.modules.values()
    }

    pub fn get(&self, module: &str) -> Option<&Arc<Declaration>> {
        self.modules.get(module)
    }

    /// The module that owns a path, and its declaration of the file.
    pub fn owner(&self, path: &FilePath) -> Option<(&Declaration, &DeclaredFile)> {
        let (declaration, index) = self.owners.get(path)?;
        Some((declaration, declaration.files.as_ref()?.get(*index)?))
    }

    /// Finds the declaration of a requested file.
    ///
    /// # Errors
    /// [`FileCode::NotDeclared`], [`FileCode::PathTaken`], and [`FileCode::PathRefused`] for an invalid path.
    pub(crate) fn find_file(
        &self,
        declaration: &Declaration,
        path: &str,
    ) -> Result<&DeclaredFile, FileFailure> {
        let path = FilePath::parse(path)
            .map_err(|error| FileFailure::new(FileCode::PathRefused, error.to_string()))?;
        let not_declared = |reason: &str| FileFailure::new(FileCode::NotDeclared, reason);
        let (owner, file) = self.owner(&path).ok_or_else(|| not_declared("no module has this path"))?;
        if owner.module == declaration.module {
            return Ok(file);
        }
        if declaration.files.iter().flatten().any(|file| file.path == path) {
            let reason = format!("the path belongs to the module {}", owner.module);
            return Err(FileFailure::new(FileCode::PathTaken, reason));
        }
        Err(not_declared("the module's plan does not have this path"))
    }

    /// Finds the declaration that a request refers to.
    ///
    /// # Errors
    /// [`RequestCode::Stale`] if the engine has a newer one. With other codes, the right one may still arrive.
    pub fn find(&self, request: &Write) -> Result<&Arc<Declaration>, Failure<RequestCode>> {
        let Some(known) = self.get(&request.module) else {
            let reason = "the module is not declared on this machine";
            return Err(Failure::new(RequestCode::UnknownModule, reason));
        };
        // Without a revision, only the digest can be compared.
        match known.revision {
            0 if known.plan == request.plan => Ok(known),
            0 => Err(Failure::new(RequestCode::Behind, "has another plan")),
            revision if revision == request.revision && known.plan == request.plan => Ok(known),
            revision => {
                let is_behind = revision < request.revision;
                let code = if is_behind { RequestCode::Behind } else { RequestCode::Stale };
                Err(Failure::new(code, format!("has revision {revision}")))
            }
        }
    }
}

/// The declared owner, group and mode. `None` if not declared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DeclaredAttributes {
    pub user: Option<u32>,
    pub group: Option<u32>,
    pub mode: Option<u32>,
}

impl DeclaredAttributes {
    /// Looks up the owner and the group. A file that `is_private` must not be accessible to other users.
    pub fn new(accounts: &Accounts, file: &DeclaredFile, is_private: bool) -> Result<Self, FileFailure> {
        let user = file.attributes.owner.as_deref().map(|name| accounts.user(name)).transpose()?;
        let group = file.attributes.group.as_deref().map(|name| accounts.group(name)).transpose()?;
        let mode = file.attributes.mode.map(|mode| u32::from(mode.bits()));
        if is_private && mode.is_some_and(|mode| mode & OTHERS != 0) {
            let reason = "it contains a secret, but its declared mode gives other users access";
            return Err(FileFailure::new(FileCode::NotDeclared, reason));
        }
        Ok(Self { user, group, mode: mode.or(is_private.then_some(PRIVATE)) })
    }

    /// Returns the attributes that the file gets.
    ///
    /// Each value comes from the first of these that has it: the declaration, the existing file, the ledger, the defaults for a
    /// new file of the user and group in `own`. The set-ID bits are cleared if the owner or group changes, because they were
    /// meant for the previous one.
    pub fn resolve(
        self,
        existing: Option<FileAttributes>,
        recorded: Option<FileAttributes>,
        own: (u32, u32),
    ) -> FileAttributes {
        let before = existing.or(recorded);
        let user = self.user.or(before.map(|before| before.user)).unwrap_or(own.0);
        let group = self.group.or(before.map(|before| before.group)).unwrap_or(own.1);
        let mode = self.mode.or(before.map(|before| before.mode)).unwrap_or(ORDINARY);
        let has_new_owner = before.is_some_and(|before| (before.user, before.group) != (user, group));
        FileAttributes { user, group, mode: if has_new_owner { mode & !SET_ID } else { mode } }
    }

    /// The mode for an existing managed file with a secret: its own, unless other users have access.
    pub(crate) const fn private_mode(had: u32) -> u32 {
        if had & OTHERS == 0 { had } else { had & !0o077 }
    }

    /// Adds the attributes that a file has now and is about to lose, unless an earlier value is known.
    pub(crate) fn with_replaced(self, had: FileAttributes, gets: FileAttributes) -> Self {
        let old = |known: Option<u32>, had: u32, gets: u32| known.or(Some(had)).filter(|old| *old != gets);
        Self {
            user: old(self.user, had.user, gets.user),
            group: old(self.group, had.group, gets.group),
            mode: old(self.mode, had.mode, gets.mode),
        }
    }

    /// Gives a file these attributes back.
    pub(crate) fn restore(self, has: FileAttributes) -> FileAttributes {
        FileAttributes {
            user: self.user.unwrap_or(has.user),
            group: self.group.unwrap_or(has.group),
            mode: self.mode.unwrap_or(has.mode),
        }
    }

    /// True if the attributes match everything that is declared.
    pub(crate) fn is_met_by(self, attributes: FileAttributes) -> bool {
        self.user.is_none_or(|user| user == attributes.user)
            && self.group.is_none_or(|group| group == attributes.group)
            && self.mode.is_none_or(|mode| mode == attributes.mode)
    }
}
