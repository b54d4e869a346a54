//! The engine's copy of each module's plan: which files it may write, and with which owner and mode.
//!
//! The client sends only the contents of files. The engine itself reads each module's assignment to this machine,
//! so that a client can't make it write a path or run a command that the plan doesn't list. If a plan can't be
//! read, the module's files are kept.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use quartermaster_mesh_proto::engine_socket::{Failure, FileCode, FileFailure, RequestCode, Write};
use quartermaster_mesh_proto::plan::{
    Assignment, Attributes, Contents, Digest, Format, Managed, OnChange, Planned, Validators, WriteMode,
    read_assignment, read_validators,
};
use quartermaster_mesh_proto::transition::Arrival;
use quartermaster_mesh_proto::{FieldError, key};

use super::disk::{Accounts, FileAttributes, FilePath, PathError};

/// Default mode of files that contain secrets.
const PRIVATE_MODE: u32 = 0o600;
const PRIVATE_MODE_WITH_GROUP: u32 = 0o640;
const DEFAULT_MODE: u32 = 0o644;
const OTHER_USERS_BITS: u32 = 0o007;
const SET_ID_BITS: u32 = 0o6000;

/// A path that a module's plan lists. Attributes that are not declared keep their current values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DeclaredFile {
    pub path: FilePath,
    pub write: WriteMode,
    pub attributes: Attributes,
    /// How to notify the program that uses the file.
    pub on_change: Option<OnChange>,
    /// The whole file is a secret.
    pub is_secret: bool,
    /// The command that must accept new content; may be empty.
    pub validate: Vec<String>,
}

impl DeclaredFile {
    /// The mode of a file that contains a secret and declares none. It keeps its `current` one if that excludes
    /// other users.
    pub(super) fn private_mode(&self, current: Option<u32>) -> u32 {
        let default = if self.attributes.group.is_some() { PRIVATE_MODE_WITH_GROUP } else { PRIVATE_MODE };
        current.filter(|mode| mode & OTHER_USERS_BITS == 0).unwrap_or(default)
    }
}

/// The part of a module's assignment that the engine needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EnginePlan {
    pub module: String,
    /// Digest of the assignment. Requests refer to it.
    pub digest: Digest,
    /// Revision in the assignment bucket; 0 if read from a directory.
    pub revision: u64,
    /// `None` if the plan can't be read. The module's files are then kept, not removed.
    pub files: Option<Vec<DeclaredFile>>,
    /// The check command of its rollout policy; may be empty.
    pub check: Vec<String>,
    /// False if the module is assigned without a plan.
    pub exists: bool,
}

impl EnginePlan {
    /// Reads a module's plan from its assignment to this machine.
    ///
    /// # Errors
    /// If the value is not a valid assignment for this machine and module.
    pub(super) fn read(node: &str, module: &str, value: &[u8], revision: u64) -> Result<Self, FieldError> {
        let (assignment, _) = read_assignment(&key::module_key(node, module)?, value)?;
        Ok(Self::new(assignment, value, revision))
    }

    /// Converts an assignment. `value` is its encoded form, from which the digest is computed.
    pub(super) fn new(assignment: Assignment, value: &[u8], revision: u64) -> Self {
        let policy = assignment.plan().and_then(|plan| plan.contents.rollout.as_ref());
        let check = policy.map_or_default(|policy| policy.check.clone());
        let module = assignment.module;
        let exists = assignment.planned != Planned::Nothing;

        let files = match assignment.planned {
            Planned::Nothing => Ok(Vec::new()),
            Planned::Unreadable(fault) => Err(fault.to_string()),
            Planned::Plan(plan) => match read_validators(value) {
                Ok(validators) => {
                    declared_files(&plan.contents, &validators).map_err(|error| error.to_string())
                }
                Err(fault) => Err(fault.to_string()),
            },
        };
        if let Err(error) = &files {
            tracing::warn!(module, error, "could not read the plan of a module; its files stay unchanged");
        }

        Self { module, digest: Digest::of(value), revision, files: files.ok(), check, exists }
    }

    /// The `on-change` actions of all files.
    pub(super) fn actions(&self) -> impl Iterator<Item = &OnChange> {
        self.files.iter().flatten().filter_map(|file| file.on_change.as_ref())
    }

    /// Moves all files below a directory. If a path becomes invalid, the plan counts as unreadable.
    #[must_use]
    pub(super) fn below(self, prefix: &str) -> Self {
        let moved = |file: DeclaredFile| {
            let path = FilePath::parse(&format!("{prefix}{}", file.path)).ok()?;
            Some(DeclaredFile { path, ..file })
        };
        Self { files: self.files.and_then(|files| files.into_iter().map(moved).collect()), ..self }
    }

    /// Stands for a module that has no assignment.
    pub(super) fn unassigned(module: String) -> Self {
        Self { files: Some(Vec::new()), exists: false, ..Self::unreadable(module) }
    }

    /// Stands for a module whose assignment was never valid, so that its files aren't removed.
    pub(super) fn unreadable(module: String) -> Self {
        Self { module, digest: Digest::of(b""), revision: 0, files: None, check: Vec::new(), exists: true }
    }
}

/// Lists the files of a plan: those that consist of a secret or a credential, then all others.
fn declared_files(contents: &Contents, validators: &Validators) -> Result<Vec<DeclaredFile>, PathError> {
    let mut files = Vec::new();
    let mut add = |path: &str, write, attributes: &Attributes, on_change: &Option<OnChange>, is_secret| {
        let validate = validators.get(path).cloned().unwrap_or_default();
        files.push(DeclaredFile {
            path: FilePath::parse(path)?,
            write,
            attributes: attributes.clone(),
            on_change: on_change.clone(),
            is_secret,
            validate,
        });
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
    for entry in &contents.paths {
        add(&entry.path, entry.write.clone(), &entry.attributes, &entry.on_change, false)?;
    }
    Ok(files)
}

/// Removes what has no effect, so that a change of it doesn't count as another way to write the file: only
/// blocks have markers.
fn merge_mode(mode: &WriteMode) -> WriteMode {
    match mode {
        WriteMode::Managed(managed) if managed.format != Format::Block => {
            WriteMode::Managed(Managed { merge: managed.merge, ..managed.format.into() })
        }
        other => other.clone(),
    }
}

/// All plans for a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct EnginePlans {
    modules: BTreeMap<String, Arc<EnginePlan>>,
    /// For each path, the modules that declare it and the file's index in their `files`. Built once, because
    /// every written file looks it up.
    claims: HashMap<FilePath, Vec<(Arc<EnginePlan>, usize)>>,
    /// The serial number and the cause of each module's last change, also for modules that were removed.
    pub(super) arrivals: BTreeMap<String, Arrival>,
    /// The directory in front of all paths; usually empty.
    pub(super) prefix: String,
    /// Such plans may be out of date: requests are served, but no module is removed.
    pub is_saved_copy: bool,
}

impl EnginePlans {
    pub(super) fn new(modules: BTreeMap<String, Arc<EnginePlan>>) -> Self {
        let mut claims = HashMap::<_, Vec<_>>::new();
        for plan in modules.values() {
            for (index, file) in plan.files.iter().flatten().enumerate() {
                claims.entry(file.path.clone()).or_default().push((Arc::clone(plan), index));
            }
        }
        Self { modules, claims, ..Self::default() }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<EnginePlan>> {
        self.modules.values()
    }

    pub(super) fn get(&self, module: &str) -> Option<&Arc<EnginePlan>> {
        self.modules.get(module)
    }

    /// The modules that declare a path, sorted by name, each with its entry for the file.
    pub(crate) fn claimants<'a>(
        &'a self,
        path: &FilePath,
    ) -> impl Iterator<Item = (&'a EnginePlan, &'a DeclaredFile)> + use<'a> {
        let claims = self.claims.get(path).into_iter().flatten();
        claims.filter_map(|(module, index)| Some((&**module, module.files.as_ref()?.get(*index)?)))
    }

    /// Finds the plan that a request refers to.
    ///
    /// # Errors
    /// [`RequestCode::Stale`] if the engine has a newer one. With other codes, the right one may still
    /// arrive, because client and engine receive assignments independently.
    pub(super) fn find(&self, request: &Write) -> Result<&Arc<EnginePlan>, Failure<RequestCode>> {
        let Some(known) = self.get(&request.module) else {
            let reason = "the module is not assigned to this machine";
            return Err(Failure::new(RequestCode::UnknownModule, reason));
        };

        // Without a revision, only the digest can be compared.
        match known.revision {
            0 if known.digest == request.plan => Ok(known),
            0 => Err(Failure::new(RequestCode::Behind, "has a different plan for the module")),
            revision if revision == request.revision && known.digest == request.plan => Ok(known),
            revision => {
                let is_behind = revision < request.revision;
                let code = if is_behind { RequestCode::Behind } else { RequestCode::Stale };
                Err(Failure::new(code, format!("has revision {revision} of the module")))
            }
        }
    }
}

/// The declared owner, group and mode. `None` if not declared. The same type holds the original attributes
/// that the engine has replaced in a managed file, so that it can give them back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct DeclaredAttributes {
    pub user: Option<u32>,
    pub group: Option<u32>,
    pub mode: Option<u32>,
}

impl DeclaredAttributes {
    /// Looks up the owner and the group. A file that `is_private` must not be accessible to other users.
    pub(crate) fn new(
        accounts: &Accounts,
        file: &DeclaredFile,
        is_private: bool,
    ) -> Result<Self, FileFailure> {
        let user = file.attributes.owner.as_deref().map(|name| accounts.user(name)).transpose()?;
        let group = file.attributes.group.as_deref().map(|name| accounts.group(name)).transpose()?;

        let mode = file.attributes.mode.map(|mode| u32::from(mode.bits()));
        if is_private && mode.is_some_and(|mode| mode & OTHER_USERS_BITS != 0) {
            let reason = "the file contains a secret, but its declared mode gives other users access";
            return Err(FileFailure::new(FileCode::NotDeclared, reason));
        }

        Ok(Self { user, group, mode })
    }

    /// Returns the attributes that the file gets.
    ///
    /// Each value comes from the first of these that has it: the plan, the existing file, what was `recorded`
    /// at the last write, the defaults for a new file of the user and group in `own`. The set-ID bits are
    /// cleared if the owner or group changes, because they were meant for the previous one.
    pub(crate) fn resolve(
        self,
        existing: Option<FileAttributes>,
        recorded: Option<FileAttributes>,
        own: (u32, u32),
    ) -> FileAttributes {
        let before = existing.or(recorded);
        let (own_user, own_group) = own;
        let user = self.user.or(before.map(|before| before.user)).unwrap_or(own_user);
        let group = self.group.or(before.map(|before| before.group)).unwrap_or(own_group);
        let mode = self.mode.or(before.map(|before| before.mode)).unwrap_or(DEFAULT_MODE);

        let has_new_owner = before.is_some_and(|before| before.user != user || before.group != group);
        FileAttributes { user, group, mode: if has_new_owner { mode & !SET_ID_BITS } else { mode } }
    }

    /// Updates the replaced attributes in `self`: adds those that a file has now and is about to lose, unless
    /// an earlier value is known. One that gets its original value again is dropped, as there is nothing to
    /// give back.
    pub(crate) fn with_replaced(self, current: FileAttributes, new: FileAttributes) -> Self {
        let replaced = |known: Option<u32>, current: u32, new: u32| {
            let original = known.unwrap_or(current);
            (original != new).then_some(original)
        };

        Self {
            user: replaced(self.user, current.user, new.user),
            group: replaced(self.group, current.group, new.group),
            mode: replaced(self.mode, current.mode, new.mode),
        }
    }

    /// Those of a file's attributes that are declared here.
    pub(crate) fn select(self, of: FileAttributes) -> Self {
        Self {
            user: self.user.and(Some(of.user)),
            group: self.group.and(Some(of.group)),
            mode: self.mode.and(Some(of.mode)),
        }
    }

    /// Gives a file these attributes back.
    pub(crate) fn restore(self, current: FileAttributes) -> FileAttributes {
        FileAttributes {
            user: self.user.unwrap_or(current.user),
            group: self.group.unwrap_or(current.group),
            mode: self.mode.unwrap_or(current.mode),
        }
    }

    /// True if the attributes match everything that is declared.
    pub(crate) fn is_met_by(self, attributes: FileAttributes) -> bool {
        self.user.is_none_or(|user| user == attributes.user)
            && self.group.is_none_or(|group| group == attributes.group)
            && self.mode.is_none_or(|mode| mode == attributes.mode)
    }
}
