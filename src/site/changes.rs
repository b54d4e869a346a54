//! Numbers the versions of `provisioner/`, so that `site install` knows what has happened since the installed
//! one.
//!
//! The log is a hidden file that is copied with the directory. With it, `site install` refuses files that are older
//! than the installed ones, and repeats the renames of operators in rules that were edited there.
//!
//! `count` rises with each commit that changes the directory, and the log is written in the same commit. `renames` is
//! only appended to, because `site install` takes the entries beyond the installed log's length for the new ones.

use serde::{Deserialize, Serialize};

use super::{Files, SiteError, state};

/// The name of the log in `provisioner/`, and in the directory where that is installed.
pub(super) const CHANGE_LOG_FILE: &str = ".changes.json";

#[derive(Default, Serialize, Deserialize)]
pub(super) struct ChangeLog {
    /// How often the directory has changed.
    pub count: u64,
    /// The old and the new name of each operator that was ever renamed, in order.
    pub renames: Vec<(String, String)>,
}

/// Adds the next version of the log to the files that are about to be written, if one is in `provisioner/`.
pub(super) fn record(files: &mut Files, renames: &[(String, String)]) -> Result<(), SiteError> {
    let concerns_provisioner = files.changes()?.iter().any(|change| change.name.starts_with("provisioner/"));
    if !concerns_provisioner {
        return Ok(());
    }

    let name = format!("provisioner/{CHANGE_LOG_FILE}");
    let mut log: ChangeLog = state::load(files, &name)?.unwrap_or_default();
    log.count = log.count.saturating_add(1);
    log.renames.extend_from_slice(renames);

    files.put_secret(name, state::encode(&log));
    Ok(())
}
