//! Checks the files that `site install` is about to install, before any of them is written.
//!
//! The installation is assembled in a temporary directory: changed files are copies, and all others are links to the
//! installed ones. The configuration, the keys, the rules and the inventory are read from there as an instance would read
//! them. Helpers and file permissions are left to `check`, which needs the rights of the service for them.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use quartermaster_common::config::{Faults, Severity};
use quartermaster_common::file::{DATA_FILE, decode, read_bytes};
use regex::bytes::{NoExpand, Regex};
use zeroize::Zeroizing;

use super::SiteError;
use super::files::unwritable;
use crate::cli::check::{Style, examine_credentials, render};
use crate::config::loading::{Loaded, load};
use crate::daemon::settings;
use crate::environment;

const PREFIX: &str = ".quartermaster-check";
/// These may name other files of the installation by their absolute paths.
const CONFIGURATIONS: [&str; 3] = ["provisioner.yaml", "choria.cfg", "rules.yaml"];

/// A file that is about to be installed: its path and its content.
pub(super) type NewFile<'a> = (&'a Path, &'a [u8]);

/// Fails if an instance could not start with `target` after these writes. The files are made for the directory
/// `install_dir`.
pub(super) fn require_valid(
    target: &Path,
    install_dir: &Path,
    writes: &[NewFile<'_>],
) -> Result<(), SiteError> {
    // Beside the destination, relative paths such as `../inventory` lead to the same files.
    let beside = target.parent().and_then(|parent| tempfile::TempDir::with_prefix_in(PREFIX, parent).ok());
    let staged =
        beside.map_or_else(|| tempfile::TempDir::with_prefix(PREFIX), Ok).map_err(unwritable(target))?;
    let staged = staged.path();

    // The copies contain secrets.
    fs::set_permissions(staged, fs::Permissions::from_mode(0o700))
        .and_then(|()| assemble(target, staged, writes))
        .and_then(|()| redirect_paths(staged, install_dir))
        .map_err(unwritable(staged))?;

    let errors = errors_in(staged);
    if errors.may_start() {
        return Ok(());
    }

    let report = render(&errors, Style::Lines).replace(&*staged.to_string_lossy(), &target.to_string_lossy());
    Err(SiteError::Refused(format!(
        "nothing was installed, because Quartermaster could not start with the resulting \
         files:\n{report}Correct the file in the site directory's provisioner/, or in {} if you have edited it \
         there. To install it anyway, add --force",
        target.display()
    )))
}

/// Fills `staged` with what the directory `installed` would contain after the writes.
fn assemble(installed: &Path, staged: &Path, writes: &[NewFile<'_>]) -> io::Result<()> {
    let mut names: Vec<PathBuf> = match fs::read_dir(installed) {
        Ok(entries) => entries.map(|entry| Ok(entry?.file_name().into())).collect::<io::Result<_>>()?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        Err(error) => return Err(error),
    };
    let below = writes.iter().filter_map(|(path, _)| path.strip_prefix(installed).ok()?.iter().next());
    names.extend(below.map(PathBuf::from));
    names.sort();
    names.dedup();

    for name in names {
        let (real, copy) = (installed.join(&name), staged.join(&name));
        match writes.iter().find(|(path, _)| path.starts_with(&real)) {
            None => symlink(&real, &copy)?,
            Some((path, bytes)) if *path == real => write_private(&copy, bytes)?,
            Some(_) => {
                fs::create_dir(&copy)?;
                assemble(&real, &copy, writes)?;
            }
        }
    }
    Ok(())
}

/// Creates a new file, so it never writes through a link.
fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?.write_all(bytes)
}

/// Makes absolute paths below `install_dir` lead to the staged files.
fn redirect_paths(staged: &Path, install_dir: &Path) -> io::Result<()> {
    let (old, new) = (format!("{}/", install_dir.display()), format!("{}/", staged.display()));
    let old = Regex::new(&regex::escape(&old)).map_err(io::Error::other)?;

    for file in CONFIGURATIONS.map(|name| staged.join(name)) {
        // The check reports a file that is needed and can't be read.
        let Ok(bytes) = read_bytes(&file, DATA_FILE) else { continue };
        // Invalid bytes stay as they are, so that the check judges them as the provisioner will.
        let text = decode(&bytes);
        let content = text.as_ref().map_or(bytes.as_slice(), |text| text.as_bytes());
        if old.is_match(content) {
            fs::remove_file(&file)?;
            write_private(
                &file,
                Zeroizing::new(old.replace_all(content, NoExpand(new.as_bytes())).into_owned()).as_slice(),
            )?;
        }
    }
    Ok(())
}

fn errors_in(staged: &Path) -> Faults {
    let choria = Some(staged.join("choria.cfg")).filter(|file| file.exists());
    let Loaded { config, mut faults } =
        load(&staged.join("provisioner.yaml"), choria.as_deref(), &environment::system_context());

    if let Some(mut config) = config {
        faults.absorb(settings::rules(&config).1);
        examine_credentials(&config, &mut faults);
        config.downgrade_unused_errors(&mut faults);
    }
    faults.only(|fault| fault.severity == Severity::Error)
}
