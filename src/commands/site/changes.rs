//! Numbers the versions of `provisioner/`, so that `site install` knows what has happened since the installed one.

use serde::{Deserialize, Serialize};

use super::{Files, SiteError, state};

/// In `provisioner/`, and where that is installed.
pub(super) const CHANGES: &str = ".changes.json";

#[derive(Default, Serialize, Deserialize)]
pub(super) struct ChangeLog {
    pub count: u64,
    /// The old and the new name of each operator that was ever renamed, in order.
    pub renames: Vec<(String, String)>,
}

/// Counts the staged changes, if they concern the provisioner.
pub(super) fn record(files: &mut Files, renames: &[(String, String)]) -> Result<(), SiteError> {
    if !files.changes()?.iter().any(|change| change.name.starts_with("provisioner/")) {
        return Ok(());
    }

    let name = format!("provisioner/{CHANGES}");
    let mut log: ChangeLog = state::load(files, &name)?.unwrap_or_default();
    log.count = log.count.saturating_add(1);
    log.renames.extend_from_slice(renames);

    files.secret(name, state::encode(&log));
    Ok(())
}
