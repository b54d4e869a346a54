//! Reads and creates symbolic links. No operation here follows one.

use std::os::fd::OwnedFd;

use quartermaster_mesh_proto::engine_socket::FileFailure;
use quartermaster_mesh_proto::plan::Digest;
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, Stat, Uid};
use rustix::io::Errno;

use super::directory::system_error;
use super::{DirectoryCache, FileAttributes, FilePath, OpenDirectory};

/// A new link is named like a temporary file for a target with this name, until it is placed.
pub(super) const STAGED_NAME: &str = "staged-link";

/// A symbolic link as it is on disk.
#[derive(Debug)]
pub(crate) struct ExistingLink {
    pub target: Vec<u8>,
    pub attributes: FileAttributes,
}

impl ExistingLink {
    /// Linux gives every link this mode, and ignores it.
    pub(crate) const MODE: u32 = 0o777;

    /// Returns `None` if there is nothing with this name, or something other than a link.
    pub(crate) fn read(directory: &OpenDirectory, name: &str) -> Result<Option<Self>, FileFailure> {
        let fault = |error| system_error(&format!("checking {name}"), error);
        let Some((fd, stat)) = open_link(directory, name).map_err(fault)? else { return Ok(None) };

        let target = fs::readlinkat(&fd, "", Vec::new()).map_err(fault)?.into_bytes();
        let attributes = FileAttributes { user: stat.st_uid, group: stat.st_gid, mode: Self::MODE };
        Ok(Some(Self { target, attributes }))
    }

    /// Stands for a link wherever a file has the SHA-256 of its content. The prefix tells it from a file that
    /// contains the target.
    pub(crate) fn sha256_of(target: &[u8]) -> String {
        Digest::of(&[b"\0symbolic link\0", target].concat()).hex()
    }
}

impl DirectoryCache {
    pub(crate) fn link(&mut self, path: &FilePath) -> Result<Option<ExistingLink>, FileFailure> {
        let Some(directory) = self.open(path)? else { return Ok(None) };
        ExistingLink::read(&directory, path.name())
    }
}

/// Opens the link itself, if the name is that of a link.
fn open_link(directory: &OpenDirectory, name: &str) -> Result<Option<(OwnedFd, Stat)>, Errno> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let fd = match fs::openat(directory, name, flags, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(None),
        opened => opened?,
    };

    let stat = fs::fstat(&fd)?;
    Ok((FileType::from_raw_mode(stat.st_mode) == FileType::Symlink).then_some((fd, stat)))
}

/// Creates a link and opens it. Fails with `EEXIST` if the name is taken, or another process has replaced the
/// new link.
pub(super) fn create_link(directory: &OpenDirectory, name: &str, target: &[u8]) -> Result<OwnedFd, Errno> {
    fs::symlinkat(target, directory, name)?;

    let (fd, _) = open_link(directory, name)?.ok_or(Errno::EXIST)?;
    let is_ours = fs::readlinkat(&fd, "", Vec::new())?.as_bytes() == target;
    if is_ours { Ok(fd) } else { Err(Errno::EXIST) }
}

/// Changes the owner of an open link, and not that of its target.
pub(super) fn set_link_owner(link: &OwnedFd, attributes: FileAttributes) -> Result<(), Errno> {
    let user = Uid::from_raw(attributes.user);
    let group = Gid::from_raw(attributes.group);
    fs::chownat(link, "", Some(user), Some(group), AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW)
}
