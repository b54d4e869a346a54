//! Packs a copy of the state as a .tar.gz, which `tar -xzf` unpacks into a state directory.
//!
//! The archive includes the marker `restored`, so an instance starts paused however the archive was unpacked.

use std::fs::File;
use std::io::{self, BufWriter, Read as _, Write as _};

use flate2::Compression;
use flate2::write::GzEncoder;
use quartermaster_actors::journal::RESTORED_FILE;
use quartermaster_common::child::AccountDirectory;
use quartermaster_common::clock;
use tar::{Builder, EntryType, Header};

use super::state::{StateCopy, StateFile};

pub(super) fn write(copy: &StateCopy, output: &File) -> io::Result<()> {
    let common = common_header(copy.owner);
    // Most of a large journal is encrypted, so more effort would gain little.
    let mut archive = Builder::new(GzEncoder::new(BufWriter::new(output), Compression::fast()));

    archive.append(&header(&common, RESTORED_FILE, 0), io::empty())?;
    for StateFile { name, file, len } in &copy.files {
        let mut content = file.take(*len);
        archive.append(&header(&common, name, *len), &mut content)?;
        if content.limit() > 0 {
            return Err(io::Error::other(format!("{name} was truncated during the backup: try again")));
        }
    }

    archive.into_inner()?.finish()?.flush()
}

fn common_header((uid, gid): (u32, u32)) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_mode(0o600);
    header.set_mtime(clock::now().seconds().try_into().unwrap_or_default());
    header.set_uid(uid.into());
    header.set_gid(gid.into());

    // The account may have other IDs on another machine. `tar` only uses the IDs if a name is missing.
    let accounts = AccountDirectory::default();
    if let Ok(Some(user)) = accounts.user(&uid.to_string()) {
        drop(header.set_username(&user.name));
    }
    if let Ok(Some(group)) = accounts.group(&gid.to_string()) {
        drop(header.set_groupname(&group.name));
    }
    header
}

/// Names begin with `./`, like those of `tar -C DIRECTORY .`, so that the same commands restore both kinds of archive.
/// `Header::set_path` would remove that prefix.
fn header(common: &Header, name: &str, len: u64) -> Header {
    let mut header = common.clone();
    for (place, byte) in header.as_old_mut().name.iter_mut().zip(format!("./{name}").bytes()) {
        *place = byte;
    }
    header.set_size(len);
    header.set_cksum();
    header
}
