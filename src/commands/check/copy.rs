//! Tells the files in the folder of `init` from the copy that the service uses.

use std::path::Path;

use quartermaster_runtime::cli::out::say;

use crate::commands::site::install::destination;
use crate::config::{INITIALISED_FILE, PACKAGED_FILE};

/// Whether `check` is to check this configuration of `init`, and not the service's. Says which, if there are two.
pub(super) fn is_checked_here(file: &Path) -> bool {
    let packaged = Path::new(PACKAGED_FILE);
    if file.parent().and_then(destination).as_deref() != packaged.parent() {
        note_destination(file);
        // Only the service may be able to look into its folder.
        if !matches!(packaged.try_exists(), Ok(false)) {
            say(&format!(
                "note: checking {INITIALISED_FILE}; for the service's {PACKAGED_FILE}, change the folder\n"
            ));
        }
        return true;
    }

    say(&format!(
        "note: checking {PACKAGED_FILE}, which the service uses; `quartermaster site install` copies provisioner/ there\n"
    ));
    if file.with_file_name("state/journal.redb").exists() {
        say(
            "note: the service lacks the records and bindings in provisioner/state, which that command moves\n",
        );
    }
    false
}

/// Says so if this configuration of `init` is made for another folder.
pub(crate) fn note_destination(file: &Path) {
    if let Some(home) = file.parent().and_then(destination) {
        say(&format!(
            "note: using {INITIALISED_FILE}, which is made for {}; the files there may differ. If this folder has \
             moved, run `quartermaster site apply`\n",
            home.display()
        ));
    }
}
