//! Detects at startup that the journal was restored from a backup, copied or damaged. Servers may have changed since
//! such a journal was written, so the instance then starts paused.
//!
//! The journal stores a *stamp* of its own file (birth time or inode), which a copy doesn't keep. A snapshot of a
//! whole volume does keep it, so an operator can also declare a restore by creating the marker file `restored`. The
//! marker file `moved` declares that a copy is the latest state. Markers are only removed once the pause and the
//! new stamp are on disk.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use super::JournalHandle;
use super::journal::{Journal, RowChange};
use super::state_dir::FILE;
use super::store::JournalFile;
use super::value::StoredValue;
use crate::model::PausedBy;

pub const RESTORED_FILE: &str = "restored";
pub const MOVED_FILE: &str = "moved";

/// This and the following are keys among the journal's values. The times are Unix milliseconds.
const STAMP_KEY: &str = "origin.file";
/// When a restore or a copy was last detected.
pub(super) const RESTORED_AT: &str = "origin.restored";
/// When the state was last recovered from a file that lacks the changes after a disk error.
pub(super) const OUTDATED_AT: &str = "origin.outdated";
/// When a damaged journal was replaced by an empty one. Deleted when the instance has decided whether to pause.
pub(super) const DAMAGED_AT: &str = "origin.damaged";
/// The start of the pause for a damaged journal, in Unix seconds.
const DAMAGE_PAUSE: &str = "origin.damage_pause";

impl JournalHandle {
    /// Pauses provisioning if a damaged journal was replaced, unless this instance had nothing in it whose loss could
    /// do harm.
    pub fn pause_if_damaged(&self, had_state: bool) {
        let Some((_, at_ms)) = self.values::<i64>(DAMAGED_AT).pop() else { return };

        self.change(|journal| {
            journal.set_value(DAMAGED_AT.to_owned(), None);
            if had_state && journal.paused.is_none() {
                let why = "the journal was damaged, so removals and host key bindings may be lost; see \
                    docs/backup.md#after-a-damaged-journal"
                    .to_owned();
                let since = at_ms / 1000;
                journal.set_value(DAMAGE_PAUSE.to_owned(), Some(since.to_string()));
                journal.pause(Some(PausedBy {
                    who: PausedBy::JOURNAL.to_owned(),
                    why,
                    since,
                    automatic: false,
                }));
            }
        });
    }

    /// Whether the present pause is the one that [`Self::pause_if_damaged`] has begun.
    pub(crate) fn is_paused_for_damage(&self) -> bool {
        let since = self.values::<i64>(DAMAGE_PAUSE).pop().map(|(_, since)| since);
        self.paused().is_some_and(|pause| pause.who == PausedBy::JOURNAL && Some(pause.since) == since)
    }
}

/// The stamp that distinguishes this file from a copy, as JSON. The birth time is preferred, because some file
/// systems reuse inodes at once, and others renumber them.
pub(super) fn stamp(path: &Path) -> Option<String> {
    let metadata = path.metadata().ok()?;
    let born = metadata.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());

    Some(match born.filter(|born| !born.is_zero()) {
        Some(born) => format!(r#""born {}""#, born.as_nanos()),
        None => format!(r#""inode {}""#, metadata.ino()),
    })
}

/// The change that stores the stamp of a new file at this path, so that the file is not taken for a copy.
pub(super) fn stamp_change(path: &Path) -> RowChange {
    RowChange::Value { key: STAMP_KEY.to_owned(), text: stamp(path).map(Into::into) }
}

/// Whether an instance has used the journal although the file `restored` was there already. A state
/// directory from before 0.4.0 can have a stale one.
pub(super) fn has_run_since_restore(directory: &Path) -> bool {
    let compare_times = || -> std::io::Result<bool> {
        let marked_at = directory.join(RESTORED_FILE).metadata()?.modified()?;
        let journal = directory.join(FILE).metadata()?;
        let written_at = journal.modified()?;

        // A backup that was copied in after the marker was created is newer than the marker too, without having been
        // used.
        let was_copied_later = journal.created().is_ok_and(|born| marked_at <= born && born <= written_at);
        Ok(marked_at < written_at && !was_copied_later)
    };
    compare_times().unwrap_or(false)
}

/// What was true of the journal's file before it was opened.
pub(super) struct FileBeforeOpening {
    pub stamp: Option<String>,
    /// The file has an earlier format, and [`has_run_since_restore`] is true.
    pub has_run_since_marker: bool,
}

/// Pauses provisioning if the journal was restored or copied, and notes when. Also stores the current stamp.
pub(super) fn pause_if_restored(
    journal: &mut Journal,
    directory: &Path,
    found: &FileBeforeOpening,
    file: Option<&JournalFile>,
    now_ms: i64,
) {
    let markers = [RESTORED_FILE, MOVED_FILE].map(|name| directory.join(name));
    let [is_marked_restored, is_moved] = markers.each_ref().map(|marker| marker.exists());
    let stored = journal.values.get(STAMP_KEY).and_then(StoredValue::text);
    let is_copy =
        stored.as_ref().zip(found.stamp.as_deref()).is_some_and(|(stored, found)| &**stored != found);
    // Each release that writes a stamp also removes the marker. So only a journal without a stamp can have a marker
    // that is left over from an earlier restore.
    let is_leftover = stored.is_none() && found.has_run_since_marker;

    if (is_marked_restored && !is_leftover) || (is_copy && !is_moved) {
        tracing::warn!(
            "the state in {} was restored or copied, so this instance starts paused",
            directory.display()
        );
        journal.set_value(RESTORED_AT.to_owned(), Some(now_ms.to_string()));

        if journal.paused.is_none() {
            let why = "the state directory was restored or copied".to_owned();
            journal.pause(Some(PausedBy {
                who: PausedBy::JOURNAL.to_owned(),
                why,
                since: now_ms / 1000,
                // Like an operator's pause. `automatic` is for the pause after too many servers did not come back.
                automatic: false,
            }));
        }
    }
    journal.set_value(STAMP_KEY.to_owned(), stamp(&directory.join(FILE)));

    // Remove the markers only after the pause and the new stamp are on disk.
    let is_saved = file.is_some_and(|file| file.write(&journal.writes).is_ok());
    if is_saved {
        journal.writes.clear();
        for marker in markers.iter().filter(|marker| marker.exists()) {
            if let Err(error) = std::fs::remove_file(marker) {
                tracing::warn!("could not remove {}: {error}", marker.display());
            }
        }
    }
}
