//! Explains file permission problems in terms of this machine's user accounts.
//!
//! The configuration loader and the commands use it to name the current user in an error, and to suggest the
//! command that grants access to a file or closes it to others. It only suggests commands, and changes no
//! permissions.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use quartermaster_common::child::AccountDirectory;
pub(crate) use quartermaster_common::child::{AccountError, UnixAccount};
use rustix::fs::{Access, access};
use rustix::process::{getegid, geteuid};

/// The name of the current thread's effective user, or the uid if it has no name.
pub(crate) fn user_name() -> String {
    let uid = geteuid().as_raw().to_string();
    AccountDirectory::default().user(&uid).ok().flatten().map_or(uid, |user| user.name)
}

fn group_name() -> String {
    let gid = getegid().as_raw().to_string();
    AccountDirectory::default().group(&gid).ok().flatten().map_or(gid, |group| group.name)
}

/// The command that closes `file` to others, and leaves it readable for the current user.
pub(crate) fn how_to_close(file: &Path) -> String {
    let has_our_user_or_group =
        |meta: std::fs::Metadata| meta.uid() == geteuid().as_raw() || meta.gid() == getegid().as_raw();
    let chmod = format!("chmod 0640 {}", file.display());

    if std::fs::metadata(file).is_ok_and(has_our_user_or_group) {
        chmod
    } else {
        format!("chgrp {} {} && {chmod}", group_name(), file.display())
    }
}

/// How to give the current user read access to `file`. `None` unless the permissions of the file or of a directory
/// above it deny access.
pub(crate) fn how_to_read(file: &Path) -> Option<String> {
    let denied = |path: &Path, wanted| access(path, wanted) == Err(rustix::io::Errno::ACCESS);

    // Start at the root, because everything below a closed directory is denied too.
    let mut folders: Vec<&Path> = file.ancestors().skip(1).collect();
    folders.reverse();
    if let Some(folder) = folders.into_iter().find(|folder| denied(folder, Access::EXEC_OK)) {
        return Some(format!(
            "the user `{}` cannot access the directory `{}`: grant this user access to the \
             directory, or move the file",
            user_name(),
            folder.display()
        ));
    }

    denied(file, Access::READ_OK).then(|| {
        let file = file.display();
        format!(
            "let the user `{}` read the file: chgrp {} {file} && chmod 0640 {file}",
            user_name(),
            group_name()
        )
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use rustix::thread::CapabilitySet;

    use super::*;

    #[test]
    fn what_a_user_may_not_read_is_told_with_the_folder_or_the_file_that_is_in_the_way() {
        if !geteuid().is_root() {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let open =
            |path: &Path, mode| std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
        let file = folder.path().join("key");
        std::fs::write(&file, "").unwrap();
        open(&file, 0o600);
        open(folder.path(), 0o700);
        let nobody = UnixAccount::find("nobody", None, &[]).unwrap();
        let told =
            || nobody.run_as(CapabilitySet::empty(), || how_to_read(&file)).unwrap().unwrap_or_default();
        let closed = format!("cannot access the directory `{}`", folder.path().display());
        assert!(told().contains(&closed), "{}", told());
        open(folder.path(), 0o755);
        assert!(told().starts_with("let the user `nobody` read the file: chgrp "), "{}", told());
        open(&file, 0o644);
        assert_eq!(told(), "");
        assert!(geteuid().is_root(), "this thread is who it was");
    }
}
