//! Copies extended attributes, which include the ACL and the label of `SELinux`.
//!
//! The engine replaces a file by renaming a new one over it. Without this copy, every write would lose them.

use std::os::fd::OwnedFd;

use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fremovexattr, fsetxattr};
use rustix::io::Errno;

/// The kernel's limit for the list of names, and for a value.
const MAX_BYTES: usize = 64 * 1024;
const ACL: &[u8] = b"system.posix_acl_access";
/// These describe the old content, so they are never copied.
const CHECKSUMS: [&[u8]; 2] = [b"security.ima", b"security.evm"];
/// Like the set-ID bits, capabilities were meant for one owner, so they are only copied if the owner stays.
const CAPABILITIES: &[u8] = b"security.capability";

pub(super) struct XattrFailure {
    /// The escaped name of the attribute, or `list` if the names couldn't be read.
    pub name: String,
    pub error: Errno,
}

/// Gives `to` the extended attributes of `from`. Does nothing if the file system has none.
pub(super) fn copy_attributes(
    from: &OwnedFd,
    to: &OwnedFd,
    has_same_owner: bool,
) -> Result<(), XattrFailure> {
    let failed = |name: &[u8], error| XattrFailure {
        name: String::from_utf8_lossy(name).escape_debug().to_string(),
        error,
    };

    let mut list = vec![0; MAX_BYTES];
    let length = match flistxattr(from, &mut list) {
        Err(Errno::OPNOTSUPP) => return Ok(()),
        listed => listed.map_err(|error| XattrFailure { name: "list".to_owned(), error })?,
    };
    let names = list.get(..length).unwrap_or_default().split(|byte| *byte == 0);

    // The directory's default ACL may have given the new file one.
    let mut value = vec![0; MAX_BYTES];
    if fgetxattr(to, ACL, &mut value).is_ok() {
        fremovexattr(to, ACL).map_err(|error| failed(ACL, error))?;
    }

    for name in names.filter(|name| is_copied(name, has_same_owner)) {
        let length = match fgetxattr(from, name, &mut value) {
            Err(Errno::NODATA) => continue,
            read => read.map_err(|error| failed(name, error))?,
        };
        let wanted = value.get(..length).unwrap_or_default();

        // Setting a label may be forbidden even if the file already has it, so only differences are written.
        let mut present = vec![0; length];
        let read = fgetxattr(to, name, &mut present);
        if read != Ok(length) || present != wanted {
            fsetxattr(to, name, wanted, XattrFlags::empty()).map_err(|error| failed(name, error))?;
        }
    }
    Ok(())
}

fn is_copied(name: &[u8], has_same_owner: bool) -> bool {
    !name.is_empty() && !CHECKSUMS.contains(&name) && (has_same_owner || name != CAPABILITIES)
}
