//! The key that encrypts the secrets in the record of a run, the file in which `steps apply` notes what it
//! has done and how to undo it.
//!
//! `apply` creates it when it is first needed, and `undo` reads it. Unless the command line names a file, it
//! is `quartermaster/record.key` in the user's state directory.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use quartermaster_actors::journal::{Seal, read_key};
use quartermaster_runtime::durable;
use zeroize::Zeroizing;

use super::record::RecordError;
use crate::machine::user_folder;

/// How many bytes are read. It is more than a key has, so that a longer file is noticed.
const MAX_BYTES: u8 = 64;

/// Reads the key in this file, by default the user's own, or creates it. Without a home directory, there is
/// no default key.
pub(crate) fn read_or_create(given: Option<&Path>) -> Result<Option<Seal>, RecordError> {
    let Some(path) = given.map(Path::to_owned).or_else(default_path) else { return Ok(None) };

    // `read_key` replaces a file that isn't a key, which must not happen to a file that was named by mistake.
    if given.is_some() && path.metadata().is_ok_and(|file| file.len() > 0) {
        return read(given);
    }

    let folder = path.parent().unwrap_or(Path::new(""));
    let made = durable::create_private_folder(folder);
    made.and_then(|()| read_key(&path)).map_err(|source| RecordError::Key { path, source })
}

/// Reads the key in this file, by default the user's own. Returns `None` if the user has none.
pub fn read(given: Option<&Path>) -> Result<Option<Seal>, RecordError> {
    let Some(path) = given.map(Path::to_owned).or_else(default_path) else { return Ok(None) };

    let mut key = Zeroizing::new(Vec::with_capacity(MAX_BYTES.into()));
    let read = File::open(&path).and_then(|file| file.take(MAX_BYTES.into()).read_to_end(&mut key));

    // An unusable default key counts as no key, but a file that the user has named must be a key.
    let is_default = given.is_none();
    let source = match read {
        Ok(_) => match Seal::new(&key) {
            Some(seal) => return Ok(Some(seal)),
            None if is_default => return Ok(None),
            None => io::Error::new(
                io::ErrorKind::InvalidData,
                "the encryption key of run files must be exactly 32 bytes",
            ),
        },
        Err(error) if is_default && error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => error,
    };
    Err(RecordError::Key { path, source })
}

fn default_path() -> Option<PathBuf> {
    Some(user_folder("XDG_STATE_HOME", ".local/state")?.join("record.key"))
}
