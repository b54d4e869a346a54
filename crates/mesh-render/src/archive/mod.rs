//! Reads template archives into memory, with limits. Nothing is unpacked to disk.
//!
//! An archive with a link, a device, a duplicate name or a path that leads outside is rejected as a whole.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use flate2::read::MultiGzDecoder;
use quartermaster_kit::text::escape_bounded;
use quartermaster_mesh_proto::report::MissingReason;
use ruzstd::decoding::StreamingDecoder;
use tar::EntryType;

/// Largest archive that is fetched, in bytes.
// limit: a module's archive: {bytes}
pub const MAX_FETCHED: usize = 32 * 1024 * 1024;
/// Largest total size of an unpacked archive, in bytes.
// limit: a module's archive: {bytes} unpacked
pub const MAX_UNPACKED: u64 = 128 * 1024 * 1024;
/// Most entries in an archive, directories included.
// limit: a module's archive: {} files and directories
pub(crate) const MAX_ENTRIES: usize = 4_096;
/// Largest template, in bytes.
// limit: a module's archive: {bytes} for a template
pub(crate) const MAX_TEMPLATE: u64 = 1024 * 1024;

/// Template contents by name.
pub type Templates = BTreeMap<String, Arc<[u8]>>;

/// Why an archive is refused. These errors are permanent: only a different archive can succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    #[error("the archive has {0} bytes, more than the limit of {MAX_FETCHED}")]
    TooLong(usize),
    #[error("the archive unpacks to more than {MAX_UNPACKED} bytes")]
    Bomb,
    #[error("the archive has more than {MAX_ENTRIES} entries")]
    TooMany,
    #[error("`{}` is not a regular file", escape_bounded(.0, 120))]
    NotAFile(String),
    #[error("`{}` is not a relative path without `.` and `..`", escape_bounded(.0, 120))]
    Name(String),
    #[error("`{}` is listed twice", escape_bounded(.0, 120))]
    Twice(String),
    #[error("`{}` is larger than {MAX_TEMPLATE} bytes", escape_bounded(.0, 120))]
    Template(String),
    #[error("the archive cannot be read: {}", escape_bounded(.0, 120))]
    Damaged(String),
}

/// Reads a tar archive: plain, gzip or zstd, detected from its first bytes.
pub fn read(bytes: &[u8]) -> Result<Templates, ArchiveError> {
    if bytes.len() > MAX_FETCHED {
        return Err(ArchiveError::TooLong(bytes.len()));
    }

    match bytes {
        // The magic number of gzip.
        [0x1f, 0x8b, ..] => read_bounded(MultiGzDecoder::new(bytes)),
        // The magic number of zstd.
        [0x28, 0xb5, 0x2f, 0xfd, ..] => match StreamingDecoder::new(bytes) {
            Ok(decoder) => read_bounded(decoder),
            Err(error) => Err(ArchiveError::Damaged(error.to_string())),
        },
        plain => read_bounded(plain),
    }
}

fn read_bounded(unpacked: impl Read) -> Result<Templates, ArchiveError> {
    let mut archive = tar::Archive::new(unpacked.take(MAX_UNPACKED + 1));
    let templates = read_entries(&mut archive);

    // An archive that was cut off at the limit may look damaged or even complete, so the limit comes first.
    let exceeds_limit = archive.into_inner().limit() == 0;
    if exceeds_limit { Err(ArchiveError::Bomb) } else { templates }
}

fn read_entries(archive: &mut tar::Archive<impl Read>) -> Result<Templates, ArchiveError> {
    let damaged = |error: io::Error| ArchiveError::Damaged(error.to_string());
    let mut templates = Templates::new();
    for (index, entry) in archive.entries().map_err(damaged)?.enumerate() {
        let mut entry = entry.map_err(damaged)?;
        if index >= MAX_ENTRIES {
            return Err(ArchiveError::TooMany);
        }

        let raw = entry.path_bytes().into_owned();
        let shown = || String::from_utf8_lossy(&raw).into_owned();
        match entry.header().entry_type() {
            EntryType::Directory => continue,
            EntryType::Regular => {}
            _ => return Err(ArchiveError::NotAFile(shown())),
        }

        let name = plain_name(&raw).ok_or_else(|| ArchiveError::Name(shown()))?;
        if entry.size() > MAX_TEMPLATE {
            return Err(ArchiveError::Template(shown()));
        }

        let mut content = Vec::new();
        entry.by_ref().take(MAX_TEMPLATE + 1).read_to_end(&mut content).map_err(damaged)?;
        if u64::try_from(content.len()).is_ok_and(|length| length != entry.size()) {
            return Err(ArchiveError::Damaged(format!("`{name}` is truncated")));
        }

        if templates.insert(name, content.into()).is_some() {
            return Err(ArchiveError::Twice(shown()));
        }
    }

    Ok(templates)
}

/// Returns the name without a leading `./` if it is a relative path without `.`, `..` and empty parts.
fn plain_name(raw: &[u8]) -> Option<String> {
    let name = std::str::from_utf8(raw).ok()?;
    let name = name.strip_prefix("./").unwrap_or(name);
    let is_plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains('\0');
    name.split('/').all(is_plain).then(|| name.to_owned())
}

/// Why an archive could not be fetched.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// The archive isn't available yet.
    #[error("the archive is not available ({})", .0.name())]
    Waiting(MissingReason),
    #[error("the archive is larger than {MAX_FETCHED} bytes")]
    TooLong,
    /// The content can't be an archive.
    #[error("{0}")]
    Failed(String),
}

#[cfg(test)]
mod tests;
