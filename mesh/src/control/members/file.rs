//! The file in which a [`MemberCache`](super::MemberCache) keeps the mesh's members and revoked keys: a line
//! with its format, and then one line of JSON for each record.
//!
//! Format 1 lacks the first line and has the same records, so writing the file again converts it. The release
//! that wrote format 1 skips that line, and therefore reads format 2 as well.

use std::io;
use std::path::Path;

use quartermaster_common::file::{decode, decode_any};
use quartermaster_mesh_proto::join::MeshMember;
use quartermaster_mesh_proto::message::encode;
use quartermaster_mesh_proto::rollout::SignedText;
use serde::{Deserialize, Serialize};

use super::Access;
use crate::format::{self, Version};

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Line {
    Member(Box<MeshMember>),
    /// A signed list of revoked keys. Skipping a damaged one could let a removed machine back in.
    Access(SignedText),
    /// The name of an ephemeral machine that is no longer a member.
    Forgotten(String),
}

/// Who has written a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writer {
    /// `serve` and the vault append to their files, so a crash can cut off the last line.
    Service,
    /// `quartermaster-mesh export`, whose file operators keep in git. No damaged line is tolerated there.
    Export,
}

impl Writer {
    /// The error for a line, which is counted from 1.
    pub(super) fn unreadable(self, line: usize, why: impl std::fmt::Display) -> io::Error {
        let fix = match self {
            Self::Service => "restore the file from a backup, or delete it if the broker has all members",
            Self::Export => {
                "restore the file from git; or, if the broker has all members, delete it and run \
                 `quartermaster-mesh export DIR --members`"
            }
        };
        let message = format!(
            "line {line} is damaged ({why}), and may contain the revocation of a machine's keys: {fix}"
        );
        io::Error::new(io::ErrorKind::InvalidData, message)
    }
}

pub(super) fn first_line() -> Vec<u8> {
    encode_line(&Version { format: format::MEMBERS })
}

pub(super) fn encode_line(line: &impl Serialize) -> Vec<u8> {
    [encode(line), b"\n".to_vec()].concat()
}

/// Whether a crash may have left this line incomplete.
///
/// The first line is never appended. A power cut can leave zeros, but only after the last revocation, because each
/// of those is synced.
fn is_interrupted(writer: Writer, number: usize, line: &str) -> bool {
    let is_incomplete = !line.ends_with('\n') || line.contains('\0');
    writer == Writer::Service && number > 1 && is_incomplete
}

/// Returns all records with the numbers of their lines, or fails.
pub(super) fn parse(path: &Path, bytes: &[u8], writer: Writer) -> io::Result<Vec<(usize, Line)>> {
    // An interrupted write can end within a character. That line is dropped below.
    let text = decode_any(bytes);
    if let Err(error) = decode(bytes)
        && let Some(line) = text.split_inclusive('\n').nth(error.line - 1)
        && !is_interrupted(writer, error.line, line)
    {
        return Err(writer.unreadable(error.line, "not UTF-8; save the file as UTF-8"));
    }
    let mut records = Vec::new();

    for (number, line) in (1..).zip(text.split_inclusive('\n')) {
        if line.trim().is_empty() {
            continue;
        }

        let error = match parse_record(line) {
            Ok(record) => {
                records.push((number, record));
                continue;
            }
            Err(error) => error,
        };

        // A merge in git may have moved or repeated the first line.
        if let Ok(version) = serde_json::from_str::<Version>(line) {
            format::check_up_to(format::MEMBERS, "the file", Some(version.format))
                .map_err(io::Error::other)?;
            continue;
        }

        if !is_interrupted(writer, number, line) {
            let why = if error.is_data() { "unknown record type" } else { "not valid JSON" };
            return Err(writer.unreadable(number, why));
        }

        tracing::warn!(
            component = "mesh",
            file = %path.display(),
            line = number,
            "a line of the members file was not written completely; the record is read from the broker again"
        );
    }
    Ok(records)
}

fn parse_record(line: &str) -> serde_json::Result<Line> {
    let record = serde_json::from_str(line)?;
    if let Line::Access(signed) = &record {
        serde_json::from_str::<Access>(&signed.text)?;
    }
    Ok(record)
}
