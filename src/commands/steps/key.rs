//! The key that encrypts the secrets in records.

use std::fs::{DirBuilder, File};
use std::io::{self, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use quartermaster_actors::journal::{Seal, read_key};
use zeroize::Zeroizing;

use super::record::RecordError;
use crate::machine::user_folder;

/// More than the length of a key, in bytes.
const MAX_BYTES: u8 = 64;

/// Reads the key in this file, by default the user's own, or creates it. Without a home directory, there is no default key.
pub(crate) fn read_or_create(given: Option<&Path>) -> Result<Option<Seal>, RecordError> {
    let Some(path) = given.map(Path::to_owned).or_else(default_path) else { return Ok(None) };
    // `read_key` replaces a file that isn't a key, which must not happen to a file that was named by mistake.
    if given.is_some() && path.metadata().is_ok_and(|file| file.len() > 0) {
        return read(given);
    }
    let folder = path.parent().unwrap_or(Path::new(""));
    let made = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    made.and_then(|()| read_key(&path)).map_err(|source| RecordError::Key { path, source })
}

/// Reads the key in this file, by default the user's own. Returns `None` if the user has none.
pub fn read(given: Option<&Path>) -> Result<Option<Seal>, RecordError> {
    let Some(path) = given.map(Path::to_owned).or_else(default_path) else { return Ok(None) };
    let mut key = Zeroizing::new(Vec::with_capacity(MAX_BYTES.into()));
    let read = File::open(&path).and_then(|file| file.take(MAX_BYTES.into()).read_to_end(&mut key));
    let source = match read.map(|_| Seal::new(&key)) {
        Ok(seal) if seal.is_some() || given.is_none() => return Ok(seal),
        Err(error) if error.kind() == io::ErrorKind::NotFound && given.is_none() => return Ok(None),
        Ok(_) => io::Error::new(io::ErrorKind::InvalidData, "a key is a file of 32 bytes"),
        Err(error) => error,
    };
    Err(RecordError::Key { path, source })
}

fn default_path() -> Option<PathBuf> {
    Some(user_folder("XDG_STATE_HOME", ".local/state")?.join("record.key"))
}
