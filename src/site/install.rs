//! `site install`: puts the provisioner's files where they are used, and keeps the edits that were made
//! there.
//!
//! The destination records each file as it came from the site the last time. That version is the *base* of a
//! three-way merge between the installed file and the site's new one. The command needs only `provisioner/`,
//! so it also runs on machines without the site, and each step can be repeated.
//!
//! Conflicts and invalid files are found before anything is installed. The daemon's state directory is moved first, so
//! that the service never starts with the new files and without its journal. The new bases are recorded after the
//! files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use quartermaster_common::child::AccountDirectory;
use quartermaster_common::durable::{self, FileAccess};
use quartermaster_common::file::{SMALL_FILE, decode, read_bytes};
use zeroize::Zeroizing;

use super::changes::{CHANGE_LOG_FILE, ChangeLog};
use super::files::{GROUP_READ, digest, read, read_lossy, replace, unreadable, unusable, unwritable};
use super::layout::{SERVICE_FOLDER, SERVICE_STATE};
use super::merge::{Conflicts, Side, join, settings, yaml};
use super::state::{self, SecretText};
use super::{Description, Files, FolderArgs, SiteError, callers, staged};
use crate::daemon::operators::{OperatorRole, read_operators};

/// In `provisioner/`: the generated files as they were when the site became a service.
pub(super) const ORIGIN: &str = ".origin.json";
/// In the destination: the files as they came from the site the last time.
const INSTALLED: &str = ".installed.json";
/// In the site directory: a copy of [`INSTALLED`], because the site's owner may be unable to read the destination.
const LAST_INSTALLED: &str = ".site/installed.json";
const SERVICE_ACCOUNT: &str = "quartermaster";
const JOURNAL: &str = "journal.redb";
/// Marks a version of which only the digest is kept.
const DIGEST_PREFIX: &str = "sha256:";
/// Permission bits of a file.
const OWNER_EXECUTE: u32 = 0o100;
const WORLD_READ: u32 = 0o004;

/// The text or digest of each file.
type Versions = BTreeMap<String, SecretText>;
type Bytes = Zeroizing<Vec<u8>>;

#[derive(Debug, Clone, clap::Args)]
pub(super) struct InstallArgs {
    /// A copy of provisioner/ to install from [default: provisioner/ in the site directory]
    #[arg(value_name = "FOLDER")]
    source: Option<PathBuf>,
    /// Directory to install the files in [default: the one that they were generated for]
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    /// Directory to move the state to [default: `state_dir` of the configuration]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
}

/// The directory in which a configuration of Choria expects its key.
pub(super) fn key_directory(text: &str) -> Option<&Path> {
    key_path(text)?.parent().filter(|folder| folder.is_absolute())
}

fn key_path(text: &str) -> Option<&Path> {
    let keys = ["plugin.security.choria.seed_file", "plugin.security.file.key"];
    keys.into_iter().find_map(|key| settings::value(text, key)).map(Path::new)
}

/// The directory that the provisioner's files in `folder` are made for, if that is another one.
pub(crate) fn destination(folder: &Path) -> Option<PathBuf> {
    let choria_cfg = read_lossy(&folder.join("choria.cfg")).ok()?;
    let generated_for = key_directory(&choria_cfg)?;

    let is_used_in_place = generated_for.canonicalize().ok() == folder.canonicalize().ok();
    if is_used_in_place { None } else { Some(generated_for.to_owned()) }
}

/// The provisioner.yaml of a site if its key is usable on this machine, otherwise the configuration of an admin.
pub(crate) fn control_file(configuration: PathBuf) -> PathBuf {
    let choria_cfg = read_lossy(&configuration.with_file_name("choria.cfg")).unwrap_or_default();
    if key_path(&choria_cfg).is_none_or(|key| File::open(key).is_ok()) {
        return configuration;
    }

    // The configuration is SITE/provisioner/provisioner.yaml.
    let site = Files::view(configuration.ancestors().nth(2).unwrap_or(&configuration));
    let others = site.subdirectories("clients").into_iter().map(|name| format!("clients/{name}"));
    let admin = std::iter::once("client".to_owned()).chain(others).find(|folder| {
        let has = |name: &str| site.has(&format!("{folder}/{name}"));
        has("control.yaml") && (has("admin.seed") || has("admin.key"))
    });
    admin.map_or(configuration, |folder| site.path(&folder).join("control.yaml"))
}

/// The group that the provisioner's files can be given to.
pub(super) fn service_group() -> Result<Option<u32>, SiteError> {
    if !rustix::process::geteuid().is_root() {
        return Ok(None);
    }
    Ok(AccountDirectory::default().group(SERVICE_ACCOUNT)?.map(|group| group.gid))
}

/// Returns the text for the user.
pub(super) fn install(
    args: &InstallArgs,
    options: &FolderArgs,
    is_forced: bool,
) -> Result<String, SiteError> {
    let absolute = |path: &Path| std::path::absolute(path).map_err(unreadable(path));
    let source = absolute(&args.source.clone().unwrap_or_else(|| options.dir.join("provisioner")))?;
    let _site_lock = match args.source {
        Some(_) => None,
        None => Some(Files::lock(&options.dir, options.dry_run)?),
    };

    let configuration = yaml::values(&read(&source.join("provisioner.yaml"))?).map_err(|error| {
        unusable(&source.join("provisioner.yaml"), format!("line {}: {error}", error.place.line))
    })?;
    let generated_for = destination(&source).ok_or_else(|| {
        unusable(
            &source,
            "Quartermaster is configured to run from this directory, so there is nothing to install. To run it \
             as a service, first run `quartermaster site set service=true`",
        )
    })?;
    let target = absolute(args.to.as_ref().unwrap_or(&generated_for))?;

    let state_dir = configuration.get("state_dir").and_then(|value| value.as_str()).unwrap_or(SERVICE_STATE);
    let is_service = generated_for == Path::new(SERVICE_FOLDER) || state_dir == SERVICE_STATE;
    let group = if is_service { service_group()? } else { None };

    let state_dir = absolute(args.state.as_deref().unwrap_or(Path::new(state_dir)))?;
    let state = StateMove::prepare(source.join("state"), state_dir)?;
    let installation = Installation::prepare(&source, &target, options, is_forced)?;
    if !is_forced {
        let writes = installation.writes.iter().map(|write| (write.path.as_path(), write.bytes.as_slice()));
        staged::require_valid(&target, &generated_for, &writes.collect::<Vec<_>>())?;
    }

    let mut lines: Vec<_> =
        installation.writes.iter().map(|write| format!("  written  {}", write.path.display())).collect();
    if let Some(state) = &state {
        lines.push(format!("  moved    {} to {}", state.from.display(), state.to.display()));
    }

    if !options.dry_run {
        // The state goes first, so that the service never starts with these files and without it.
        if let Some(state) = state {
            state.run(group)?;
        }
        installation.run(&target, group)?;

        if let Some(site) = source.parent().filter(|_| target == generated_for) {
            installation.record_in_site(site)?;
        }
    }

    if lines.is_empty() {
        return Ok(format!("{} is up to date.\n", target.display()));
    }
    let heading = if options.dry_run {
        "Nothing was written. Without --dry-run, these changes would be made"
    } else {
        "Installed"
    };
    Ok(format!("{heading}:\n{}", join(lines)))
}

/// A file in `source` that has changed since it was installed on this machine. `None` also if that can't be seen.
pub(crate) fn not_installed(source: &Path) -> Option<String> {
    let target = destination(source)?;
    let installed: Versions = match installed_versions(source, &target) {
        Ok(installed) => installed?,
        Err(_) => state::load(&Files::view(source.parent()?), LAST_INSTALLED).ok()??,
    };

    let needs_installing = |name: &String| {
        let Ok(Some(new)) = read_if_exists(&source.join(name)) else { return false };
        // It may have been copied by hand since.
        let is_already_in_target =
            || read_if_exists(&target.join(name)).is_ok_and(|found| found.as_ref() == Some(&new));
        installed.get(name) != Some(&recorded_version(name, &new)) && !is_already_in_target()
    };
    list_files(source, &is_never_installed).ok()?.into_iter().find(needs_installing)
}

/// The record in `target`. `None` if it has none, or belongs to another site.
fn installed_versions(source: &Path, target: &Path) -> Result<Option<Versions>, SiteError> {
    let installed: Option<Versions> = state::load(&Files::view(target), INSTALLED)?;
    let is_of_this_site =
        read_if_exists(&target.join("admin.token"))? == read_if_exists(&source.join("admin.token"))?;

    Ok(installed.filter(|_| is_of_this_site))
}

fn is_never_installed(name: &str) -> bool {
    name == "state" || name.starts_with('.')
}

/// All that has to be written to the destination.
struct Installation {
    writes: Vec<FileToInstall>,
    /// The site's files, as the bases for the next installation.
    versions: Versions,
    log: ChangeLog,
}

struct FileToInstall {
    path: PathBuf,
    bytes: Bytes,
    is_program: bool,
}

impl Installation {
    /// Merges the files in `source` with those in `target`, in memory.
    fn prepare(
        source: &Path,
        target: &Path,
        options: &FolderArgs,
        is_forced: bool,
    ) -> Result<Self, SiteError> {
        let installed: Option<Versions> = state::load(&Files::view(target), INSTALLED)?;
        let origin: Versions = state::load(&Files::view(source), ORIGIN)?.unwrap_or_default();

        // admin.token never changes, so it identifies a site. Files that were copied from this site by hand have no
        // record, so `origin` stands in as their base.
        let is_of_this_site =
            read_if_exists(&target.join("admin.token"))? == read_if_exists(&source.join("admin.token"))?;
        let mut bases = match installed {
            Some(installed) => installed,
            None if is_of_this_site => origin,
            None => Versions::new(),
        };

        // The log counts the site's changes of these files, so a lower count reveals an outdated copy.
        let log: ChangeLog = state::load(&Files::view(source), CHANGE_LOG_FILE)?.unwrap_or_default();
        let installed_log: ChangeLog =
            state::load(&Files::view(target), CHANGE_LOG_FILE)?.unwrap_or_default();
        if is_of_this_site && log.count < installed_log.count && !is_forced {
            let why = "it is older than the installed files, so installing it could restore a removed admin or \
                 a retired key. Install from the current site directory, or add --force";
            return Err(unusable(source, why));
        }
        // The log lists every rename of an admin or reader. Only those since the last installation are new.
        let renames = log.renames.get(installed_log.renames.len()..).unwrap_or_default();

        let mut conflicts = Conflicts::new(&options.conflicts);
        let mut writes = Vec::new();
        let mut versions = Versions::new();

        for name in list_files(source, &is_never_installed)? {
            let path = target.join(&name);
            let new = read_if_exists(&source.join(&name))?.unwrap_or_default();
            let found = read_if_exists(&path)?;
            let base = bases.remove(&name);

            let result = match &found {
                Some(found) if *found != new && is_credential(&name) => {
                    let winner = credential_winner(&name, &path, base.as_ref(), found, &mut conflicts);
                    winner.choose(found, &new).clone()
                }
                // The package's placeholder has no edits to keep, so it falls through and is replaced.
                Some(found) if *found != new && !is_package_placeholder(&name, found) => {
                    let mut file = InstalledFile { name: &name, path: &path, base, found: found.clone() };
                    if name == "rules.yaml" {
                        file.apply_operator_changes(&operators_in(target), &operators_in(source), renames)?;
                    }
                    file.merge(&new, &mut conflicts)
                }
                _ => new.clone(),
            };

            if found.as_ref() != Some(&result) {
                let is_program =
                    source.join(&name).metadata().is_ok_and(|meta| meta.mode() & OWNER_EXECUTE != 0);
                writes.push(FileToInstall { path, bytes: result, is_program });
            }
            versions.insert(name.clone(), recorded_version(&name, &new));
        }

        conflicts.require_none()?;
        Ok(Self { writes, versions, log })
    }

    /// Does nothing for a copy of `provisioner/` that lies in no site.
    fn record_in_site(&self, site: &Path) -> Result<(), SiteError> {
        let Some(access) = access_of(&site.join(state::STATE)) else { return Ok(()) };

        let path = site.join(LAST_INSTALLED);
        replace(&path, state::encode(&self.versions).as_bytes(), access).map_err(unwritable(&path))
    }

    fn run(&self, target: &Path, group: Option<u32>) -> Result<(), SiteError> {
        let default_access = access_for_new_files(target, group);
        let mask = if default_access.mode & GROUP_READ == 0 { 0o700 } else { 0o750 };
        let access = |mode: u32| FileAccess { mode: mode & mask, ..default_access };

        for FileToInstall { path, bytes, is_program } in &self.writes {
            // A file keeps its permissions unless everybody may read it: a placeholder may get secrets now.
            let existing = access_of(path).filter(|found| found.mode & WORLD_READ == 0);
            let wanted = existing.unwrap_or_else(|| access(if *is_program { 0o750 } else { 0o640 }));

            durable::create_parents(path, access(0o750), &mut Vec::new()).map_err(unwritable(path))?;
            replace(path, bytes, wanted).map_err(unwritable(path))?;
        }

        for (name, text) in
            [(INSTALLED, state::encode(&self.versions)), (CHANGE_LOG_FILE, state::encode(&self.log))]
        {
            let path = target.join(name);
            replace(&path, text.as_bytes(), access(0o600)).map_err(unwritable(&path))?;
        }
        Ok(())
    }
}

/// New files are for those who may read the installed token, or else for the service's group, or else for the
/// directory's owner.
fn access_for_new_files(target: &Path, group: Option<u32>) -> FileAccess {
    if let Some(access) = access_of(&target.join("admin.token")) {
        return access;
    }
    if group.is_some() {
        return FileAccess { mode: 0o640, user: None, group };
    }

    match access_of(target) {
        Some(folder) => FileAccess { mode: 0o600, ..folder },
        None => FileAccess { mode: 0o600, user: None, group: None },
    }
}

/// The permissions and owners of an existing file or directory.
fn access_of(path: &Path) -> Option<FileAccess> {
    let meta = path.metadata().ok()?;
    Some(FileAccess { mode: meta.mode() & 0o777, user: Some(meta.uid()), group: Some(meta.gid()) })
}

/// A key, token or certificate can't be merged. The site's one wins, unless somebody has replaced the
/// installed one, which is a conflict.
fn credential_winner(
    name: &str,
    path: &Path,
    base: Option<&SecretText>,
    found: &[u8],
    conflicts: &mut Conflicts<'_>,
) -> Side {
    let is_replaced =
        base.is_some_and(|base| base.0.starts_with(DIGEST_PREFIX) && *base != recorded_version(name, found));
    if !is_replaced {
        return Side::New;
    }

    let why = "this file was replaced after it was installed; to keep using it, copy it to provisioner/ in the \
         site directory";
    conflicts.add(&path.display().to_string(), why)
}

/// A file in the destination that differs from the site's.
struct InstalledFile<'a> {
    name: &'a str,
    path: &'a Path,
    /// Its version when it came from the site, if that is known.
    base: Option<SecretText>,
    found: Bytes,
}

impl InstalledFile<'_> {
    /// Applies the changes of admins and readers to an edited rules.yaml, because a removed admin must also
    /// leave the access policies that exist only here. The base gets the same changes, so that the merge
    /// doesn't take them for local edits.
    fn apply_operator_changes(
        &mut self,
        before: &Description,
        after: &Description,
        renames: &[(String, String)],
    ) -> Result<(), SiteError> {
        let is_edited = self.base != Some(recorded_version(self.name, &self.found));
        if !is_edited || before == after {
            return Ok(());
        }

        let found = decode(&self.found).map_err(|error| unusable(self.path, error.to_string()))?;
        let rules = callers::update(&found, before, after, renames);
        self.found = rules.into_bytes().into();
        if let Some(SecretText(base)) = &mut self.base {
            *base = callers::update(base, before, after, renames).into();
        }
        Ok(())
    }

    /// Returns the content that the file is to have, given the site's `new` one.
    fn merge(self, new: &Bytes, conflicts: &mut Conflicts<'_>) -> Bytes {
        let Self { name, path, base, found } = self;
        let shown = path.display().to_string();

        let is_unchanged_in_site = base == Some(recorded_version(name, new));
        if is_unchanged_in_site {
            return found;
        }

        // A site never changes its token, so a different one is a conflict even if nobody has edited it.
        if name == "admin.token" {
            let why = "this file differs from the one in the site directory, so the installed keys may belong to \
                 another deployment; installing would replace them";
            return conflicts.add(&shown, why).choose(found, new.clone());
        }

        let is_unedited = base == Some(recorded_version(name, &found));
        if is_unedited {
            return new.clone();
        }

        // Both sides have changed. They can only be merged if all three versions are known as text.
        if let Some(SecretText(base)) = &base
            && !base.starts_with(DIGEST_PREFIX)
            && let Ok(found) = decode(&found)
            && let Ok(new) = decode(new)
        {
            return conflicts.merge(&shown, base, &found, &new).as_bytes().to_vec().into();
        }

        let why = "this file differs from the one in the site directory and can't be merged; --keep or \
             --overwrite applies to the whole file";
        conflicts.add(&shown, why).choose(found, new.clone())
    }
}

/// A description with just the operators that the provisioner's files in this directory know, and the kind of
/// network. That is all that `callers::update` needs.
fn operators_in(folder: &Path) -> Description {
    // Only a network with certificates has this file.
    let mut description =
        Description { certificates: folder.join("image.public").exists(), ..Description::default() };

    if let Ok(known) = read_operators(&folder.join("operators.json")) {
        let names = |role| {
            known.iter().filter(|(_, known)| known.role == role).map(|(name, _)| name.clone()).collect()
        };
        description.admins = names(OperatorRole::Admin);
        description.readers = names(OperatorRole::Reader);
    }
    description
}

/// Whether this is a file that the site makes and nobody edits: a key, a token, a certificate or the list of
/// operators.
fn is_credential(name: &str) -> bool {
    let Some((stem, ending)) = name.rsplit_once('.') else { return false };
    let is_key_or_token =
        ["provisioner", "signer", "fleet"].contains(&stem) && ["jwt", "seed", "pem", "key"].contains(&ending);
    is_key_or_token || name == "operators.json"
}

/// Whether it is a configuration that sets no more than that of the package.
fn is_package_placeholder(name: &str, bytes: &[u8]) -> bool {
    const PACKAGED: &str = include_str!("../../packaging/provisioner.yaml");
    let sets_nothing =
        |line: &str| line.starts_with('#') || PACKAGED.lines().any(|packaged| packaged == line);
    ["provisioner.yaml", "choria.cfg"].contains(&name)
        && str::from_utf8(bytes).is_ok_and(|text| text.lines().all(sets_nothing))
}

/// What is recorded of a file: its text, or only its digest if it is large, binary or a credential.
fn recorded_version(name: &str, bytes: &[u8]) -> SecretText {
    let is_small = u64::try_from(bytes.len()).is_ok_and(|size| size <= SMALL_FILE);
    match str::from_utf8(bytes) {
        Ok(text) if is_small && !is_credential(name) => SecretText(text.to_owned().into()),
        _ => SecretText(format!("{DIGEST_PREFIX}{}", digest(bytes)).into()),
    }
}

/// The move of an instance's journal and other state, from the site directory to where it is used from now on.
struct StateMove {
    from: PathBuf,
    to: PathBuf,
    /// They keep instances from using either directory meanwhile.
    _locks: Vec<File>,
}

impl StateMove {
    /// `None` if there is nothing to move.
    fn prepare(from: PathBuf, to: PathBuf) -> Result<Option<Self>, SiteError> {
        if !from.join(JOURNAL).exists() || from.canonicalize().ok() == to.canonicalize().ok() {
            return Ok(None);
        }

        let mut locks = Vec::new();
        for folder in [&from, &to] {
            let Ok(lock) = File::open(folder.join("lock")) else { continue };
            lock.try_lock().map_err(|_| {
                unusable(folder, "a running instance is using this state directory; stop it first")
            })?;
            locks.push(lock);
        }

        // After an interrupted move, both have the same journal.
        if to.join(JOURNAL).exists()
            && read_if_exists(&to.join(JOURNAL))? != read_if_exists(&from.join(JOURNAL))?
        {
            return Err(SiteError::Refused(format!(
                "nothing was written, because both {} and {} contain a journal. Decide which server records and \
                 host key bindings to keep, and move the other directory away",
                from.display(),
                to.display()
            )));
        }
        Ok(Some(Self { from, to, _locks: locks }))
    }

    fn run(&self, group: Option<u32>) -> Result<(), SiteError> {
        let user = match group {
            Some(_) => AccountDirectory::default().user(SERVICE_ACCOUNT)?.map(|user| user.uid),
            None => None,
        };

        // Without this marker, the instance would treat the copied journal as a restored backup.
        let marker = self.to.join(quartermaster_actors::journal::MOVED_FILE);
        replace(&marker, &[], FileAccess { mode: 0o600, user, group }).map_err(unwritable(&marker))?;

        // The journal comes last, because it is useless without its key.
        let mut names = list_files(&self.from, &|name| name == "lock")?;
        names.sort_by_key(|name| name == JOURNAL);
        for name in names {
            let bytes = read_if_exists(&self.from.join(&name))?.unwrap_or_default();
            let path = self.to.join(name);
            replace(&path, &bytes, FileAccess { mode: 0o600, user, group }).map_err(unwritable(&path))?;
        }

        fs::remove_dir_all(&self.from).map_err(unwritable(&self.from))
    }
}

fn read_if_exists(path: &Path) -> Result<Option<Bytes>, SiteError> {
    let metadata = match path.metadata() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        result => result.map_err(unreadable(path))?,
    };
    read_bytes(path, metadata.len()).map(Some).map_err(unreadable(path))
}

/// `is_skipped` only sees the names at the top.
fn list_files(folder: &Path, is_skipped: &dyn Fn(&str) -> bool) -> Result<Vec<String>, SiteError> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).map_err(unreadable(folder))? {
        let path = entry.map_err(unreadable(folder))?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| unusable(&path, "its name is not UTF-8; rename it"))?;
        if is_skipped(name) {
            continue;
        }

        if path.is_dir() {
            names.extend(list_files(&path, &|_| false)?.iter().map(|below| format!("{name}/{below}")));
        } else if path.is_file() {
            names.push(name.to_owned());
        }
    }
    names.sort();
    Ok(names)
}
