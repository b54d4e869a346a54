//! Finds out whether every local user can read a file. A live preview only shows the content of such files.
//!
//! Whatever can't be checked counts as private. So does any ACL, because it may exclude a user.

use std::fs::File;
use std::os::fd::AsFd;

use rustix::fs::fgetxattr;
use rustix::io::Errno;

use super::{ExistingFile, FileAttributes, FilePath, OpenDirectory};

const READ_BY_ALL: u32 = 0o444;
const SEARCH_BY_ALL: u32 = 0o111;

impl FileAttributes {
    pub(crate) const fn lets_all_read(self) -> bool {
        self.mode & READ_BY_ALL == READ_BY_ALL
    }

    pub(crate) const fn lets_all_search(self) -> bool {
        self.mode & SEARCH_BY_ALL == SEARCH_BY_ALL
    }
}

impl ExistingFile {
    /// Returns the open file if it lets everybody read it. With a second hard link, it may have come from a
    /// directory that protects it.
    pub(crate) fn into_public(self) -> Option<File> {
        let is_plain = self.attributes.lets_all_read() && self.links == 1;
        Some(self.into_file()).filter(|file| is_plain && lacks_acl(file))
    }
}

/// Whether everybody can pass through all directories above the path. Those that don't exist yet count as open.
/// The directory of `--prefix` stands for `/`, so its parents don't count.
pub(crate) fn is_reachable_by_all(path: &FilePath, prefix: &str) -> bool {
    let parent = |entry: &FilePath| FilePath::parse(entry.directory()).ok().filter(|up| up.is_below(prefix));
    std::iter::successors(Some(path.clone()), parent).all(|entry| match OpenDirectory::open(&entry) {
        Ok(Some(directory)) => {
            directory.attributes().is_ok_and(FileAttributes::lets_all_search) && lacks_acl(&directory)
        }
        Ok(None) => true,
        Err(_) => false,
    })
}

fn lacks_acl(fd: impl AsFd) -> bool {
    // With an empty buffer, the call only asks for the length.
    let length = fgetxattr(fd, "system.posix_acl_access", &mut [0_u8; 0]);
    matches!(length, Err(Errno::NODATA | Errno::OPNOTSUPP))
}
