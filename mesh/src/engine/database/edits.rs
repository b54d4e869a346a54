//! Keeps the last manual edit of each file that the engine has overwritten or deleted.
//!
//! The copies are encrypted like originals. They are files beside the database, named by the digest of their path,
//! so that `engine overwritten` can read them while the engine has the database open.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use quartermaster_common::durable;
use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::vault::BOX_OVERHEAD;

use super::DatabaseStore;
use super::large::CHUNK_BYTES;
use super::taken::DatabaseKey;
use crate::engine::disk::{ExistingFile, FilePath, chunks};

fn directory(database: &Path) -> PathBuf {
    database.with_added_extension("edits")
}

fn copy_of(database: &Path, path: &str) -> PathBuf {
    directory(database).join(Digest::of(path.as_bytes()).hex())
}

impl DatabaseStore {
    /// Replaces the saved edit of a path, and waits until it is on disk.
    pub(crate) fn save_edit(&self, path: &FilePath, file: ExistingFile) -> Result<(), FileFailure> {
        let directory = directory(&self.path);
        let copy = self.encrypt_into(&directory, &file.into_file());

        copy.and_then(|(copy, _)| durable::persist(copy, &copy_of(&self.path, path.as_str()))).map_err(
            |error| {
                let code =
                    if error.kind() == io::ErrorKind::StorageFull { FileCode::NoSpace } else { FileCode::Io };
                FileFailure::new(code, format!("saving the edited file in {}: {error}", directory.display()))
            },
        )
    }
}

/// Passes the saved edit of a path to `output`, chunk by chunk. Returns false if there is none.
pub(crate) fn read_edit(database: &Path, path: &str, mut output: impl FnMut(Vec<u8>)) -> io::Result<bool> {
    let copy = match File::open(copy_of(database, path)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        opened => opened?,
    };

    let mut key = DatabaseKey::beside(database);
    for sealed in chunks(&copy, CHUNK_BYTES + BOX_OVERHEAD) {
        output(key.open_bytes(&sealed?)?);
    }
    Ok(true)
}
