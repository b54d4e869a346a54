//! The key that encrypts the secrets in the record of a run, the file in which `steps apply` notes what it
//! has done and how to undo it.
//!
//! `apply` creates it when it is first needed, and `undo` reads it. It is `quartermaster/record.key` in
//! the user's state directory.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use quartermaster_actors::journal::{Seal, read_key};
use quartermaster_common::durable;
use zeroize::Zeroizing;

use super::record::RecordError;
use crate::environment::user_folder;

/// How many bytes are read. It is more than a key has, so that a longer file is noticed.
const MAX_BYTES: u8 = 64;

/// Reads the key, or creates it. Without a home directory, there is no key.
pub(super) fn read_or_create() -> Result<Option<Seal>, RecordError> {
    let Some(path) = key_path() else { return Ok(None) };

    let folder = path.parent().unwrap_or(Path::new(""));
    let made = durable::create_private_folder(folder);
    made.and_then(|()| read_key(&path)).map_err(|source| RecordError::Key { path, source })
}

/// Reads the key. Returns `None` if the user has none, or if it is unusable.
pub(super) fn read() -> Result<Option<Seal>, RecordError> {
    let Some(path) = key_path() else { return Ok(None) };

    let mut key = Zeroizing::new(Vec::with_capacity(MAX_BYTES.into()));
    let read = File::open(&path).and_then(|file| file.take(MAX_BYTES.into()).read_to_end(&mut key));

    match read {
        Ok(_) => Ok(Seal::new(&key)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(RecordError::Key { path, source }),
    }
}

fn key_path() -> Option<PathBuf> {
    Some(user_folder("XDG_STATE_HOME", ".local/state")?.join("record.key"))
}
