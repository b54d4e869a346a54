//! What the engine must know about a change of a module besides its new assignment: why it happens, and which
//! paths move between modules.
//!
//! It is a header with a signature of its own, because a removal has no body, and because a rollback repeats
//! the old assignment byte for byte.
//!
//! The entries of two modules can arrive in either order, and a file that moves between them must never be
//! missing.

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};

use super::message::{decode, encode};
use super::nkey::PublicNkey;
use super::rollout::ShortDigest;
use super::signature::{SignatureError, sign, verify};

/// The header: a signature, a space, and the JSON of a [`Transition`] in base64.
pub const HEADER: &str = "Mesh-Transition";
/// Maximum number of paths in a header. The broker stores headers of up to 64 KiB.
const MAX_PATHS: usize = 1_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeCause {
    #[default]
    Ordinary,
    /// A rollback or an undo.
    Rollback,
    /// A change with `--restore`: files that leave the module get their originals back.
    Restore,
    /// A change with `--keep-files`: files that leave the module stay as they are. Releases that would delete
    /// them can't read this cause, and refuse the entry.
    Keep,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Transition {
    pub cause: ChangeCause,
    /// Paths that must stay until another module has arrived.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gives: Vec<Handover>,
    /// Paths that may be written although another module still declares them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub takes: Vec<Handover>,
    /// The digests of the paths that were only declared by a revision that was rolled back. A rollback
    /// without this list applies to all paths.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undone: Option<BTreeSet<ShortDigest>>,
    /// The digests of the paths that have left with `--keep-files`, in this change or an earlier one. A machine
    /// may only see the latest entry.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub kept: BTreeSet<ShortDigest>,
    /// This plan or an earlier one has dropped a file, so the machine may wait for `--restore` or `--keep-files`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_dropped_files: bool,
}

/// Paths that move to or from another module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    pub module: String,
    /// The handover is over when the machine has an entry of that module with at least this serial number.
    pub serial: u64,
    /// The digests of the paths. `None` if there are too many to list; then it applies to all.
    pub paths: Option<BTreeSet<ShortDigest>>,
}

impl Handover {
    pub fn covers(&self, path: &str) -> bool {
        self.paths.as_ref().is_none_or(|paths| paths.contains(&ShortDigest::of(path)))
    }
}

/// The last accepted entry of a module, which may be its removal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    pub serial: u64,
    pub transition: Transition,
}

impl Transition {
    /// Takes over what the operator has chosen in earlier changes, because a machine may only see the latest
    /// entry. `--keep-files` holds for its paths, and `--restore` until further paths leave the module.
    pub fn inherit_choices(
        &mut self,
        old: &Self,
        old_paths: &BTreeSet<ShortDigest>,
        new_paths: &BTreeSet<ShortDigest>,
    ) {
        let has_no_choice = self.cause == ChangeCause::Ordinary;
        if has_no_choice && old.cause == ChangeCause::Restore && old_paths.is_subset(new_paths) {
            self.cause = ChangeCause::Restore;
        }

        let newly_kept = old_paths.iter().filter(|_| self.cause == ChangeCause::Keep);
        self.kept =
            old.kept.iter().chain(newly_kept).filter(|path| !new_paths.contains(path)).copied().collect();
    }

    pub fn keeps(&self, path: &str) -> bool {
        self.kept.contains(&ShortDigest::of(path))
    }

    /// Whether a rollback removes this path. Other paths had already left the plan before the change that is
    /// rolled back.
    pub fn undoes(&self, path: &str) -> bool {
        self.undone
            .as_ref()
            .map_or(self.cause == ChangeCause::Rollback, |paths| paths.contains(&ShortDigest::of(path)))
    }

    /// The header for the entry with this serial number and subject; `None` if there is nothing to say.
    pub fn header(mut self, seed: &[u8; 32], serial: u64, subject: &str) -> Option<String> {
        if self == Self::default() {
            return None;
        }

        // A list of paths that no longer fits is left out, and then applies to all paths.
        if self.kept.len() > MAX_PATHS {
            self.kept.clear();
            if self.cause == ChangeCause::Ordinary {
                self.cause = ChangeCause::Keep;
            }
        }
        let mut remaining = MAX_PATHS - self.kept.len();
        let handovers = self.gives.iter_mut().chain(&mut self.takes).map(|handover| &mut handover.paths);
        for paths in std::iter::once(&mut self.undone).chain(handovers) {
            let count = paths.as_ref().map_or(0, BTreeSet::len);
            if count > remaining {
                *paths = None;
            } else {
                remaining -= count;
            }
        }

        let text = STANDARD.encode(encode(&self));
        let signature = sign(seed, serial, &signed_subject(subject), text.as_bytes());
        Some(format!("{signature} {text}"))
    }

    /// Reads a header without checking its signature.
    pub fn read(header: &str) -> Option<Self> {
        let (_, text) = header.split_once(' ')?;
        decode(&STANDARD.decode(text).ok()?).ok()
    }

    /// Checks that a header belongs to the entry with this serial number and subject, and is signed with one
    /// of the trusted keys in `pins`.
    pub fn verify(
        header: &str,
        pins: &[PublicNkey],
        serial: u64,
        subject: &str,
    ) -> Result<(), SignatureError> {
        let (signature, text) = header.split_once(' ').ok_or(SignatureError::Malformed)?;
        let signed_serial = verify(Some(signature), pins, &signed_subject(subject), text.as_bytes())?;

        if signed_serial == serial { Ok(()) } else { Err(SignatureError::Mismatch) }
    }
}

/// What is signed in place of the subject. No subject has a space, so this signature can't pass for that of
/// an entry.
fn signed_subject(subject: &str) -> String {
    format!("transition {subject}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signature::public_key_of_seed;

    const SEED: [u8; 32] = [7; 32];

    #[test]
    fn header_belongs_to_one_entry() {
        let transition = Transition { cause: ChangeCause::Rollback, ..Transition::default() };
        let header = transition.clone().header(&SEED, 7, "a.b").unwrap();
        let check =
            |seed, serial, subject| Transition::verify(&header, &[public_key_of_seed(seed)], serial, subject);

        assert_eq!(Transition::read(&header), Some(transition));
        assert_eq!(check(&SEED, 7, "a.b"), Ok(()));
        assert_eq!(check(&SEED, 8, "a.b"), Err(SignatureError::Mismatch));
        assert_eq!(check(&SEED, 7, "a.c"), Err(SignatureError::Mismatch));
        assert_eq!(check(&[8; 32], 7, "a.b"), Err(SignatureError::OtherKey));
    }

    #[test]
    fn restore_holds_until_further_paths_leave() {
        use ChangeCause::{Keep, Ordinary, Restore, Rollback};
        let paths = |names: &str| names.split_whitespace().map(ShortDigest::of).collect();
        let after = |old, cause, new_paths| {
            let mut transition = Transition { cause, ..Transition::default() };
            let old = Transition { cause: old, ..Transition::default() };
            transition.inherit_choices(&old, &paths("/a /b"), &paths(new_paths));
            transition.cause
        };

        assert_eq!(after(Restore, Ordinary, "/a /b"), Restore);
        assert_eq!(after(Restore, Ordinary, "/a /b /c"), Restore);
        assert_eq!(after(Restore, Ordinary, "/a /c"), Ordinary);
        assert_eq!(after(Restore, Keep, "/a /b"), Keep);
        assert_eq!(after(Restore, Rollback, "/a /b"), Rollback);
        assert_eq!(after(Rollback, Ordinary, "/a /b"), Ordinary);
    }

    #[test]
    fn many_paths_fit_a_header() {
        let paths = Some((0..900).map(|number| ShortDigest::of(format!("/{number}"))).collect());
        let gives = vec![Handover { module: "b".to_owned(), serial: 1, paths }; 5];
        let header = Transition { gives, ..Transition::default() }.header(&SEED, 7, "a.b").unwrap();

        assert!(header.len() < 32 * 1024);
        assert!(Transition::read(&header).unwrap().gives.iter().all(|handover| handover.covers("/899")));
    }
}
