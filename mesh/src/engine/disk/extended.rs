//! Copies extended attributes, which include the ACL and the label of `SELinux`.

use std::os::fd::OwnedFd;

use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fremovexattr, fsetxattr};
use rustix::io::Errno;

/// The kernel's limit for the list of names, and for a value.
const MAX_BYTES: usize = 64 * 1024;
const ACL: &[u8] = b"system.posix_acl_access";
/// They are about the old content.
const CHECKSUMS: [&[u8]; 2] = [b"security.ima", b"security.evm"];
/// Like the set-ID bits, they were meant for the file of one owner.
const CAPABILITIES: &[u8] = b"security.capability";

/// The error has the name of the attribute.
pub(super) fn copy(from: &OwnedFd, to: &OwnedFd, has_same_owner: bool) -> Result<(), (String, Errno)> {
    let (mut list, mut value) = (vec![0; MAX_BYTES], vec![0; MAX_BYTES]);
    let length = match flistxattr(from, &mut list) {
        Err(Errno::OPNOTSUPP) => return Ok(()),
        listed => listed.map_err(|error| ("list".to_owned(), error))?,
    };
    let names = list.get(..length).unwrap_or_default().split(|byte| *byte == 0);
    let failed = |name: &[u8], error| (String::from_utf8_lossy(name).escape_debug().to_string(), error);
    // The folder's default ACL may have given the new file one.
    if fgetxattr(to, ACL, &mut value).is_ok() {
        fremovexattr(to, ACL).map_err(|error| failed(ACL, error))?;
    }
    for name in names.filter(|name| {
        !name.is_empty() && !CHECKSUMS.contains(name) && (has_same_owner || *name != CAPABILITIES)
    }) {
        let length = match fgetxattr(from, name, &mut value) {
            Err(Errno::NODATA) => continue,
            read => read.map_err(|error| failed(name, error))?,
        };
        let (wanted, mut own) = (value.get(..length).unwrap_or_default(), vec![0; length]);
        // A label that the file already has may be one that can't be set.
        if fgetxattr(to, name, &mut own) != Ok(length) || own != wanted {
            fsetxattr(to, name, wanted, XattrFlags::empty()).map_err(|error| failed(name, error))?;
        }
    }
    Ok(())
}
