//! Chooses which configuration `check` looks at when it runs in a site directory.
//!
//! `site install` copies the provisioner's files from that directory to the place where the service uses them, so a
//! machine can have two versions of them. The notes here tell the operator which one is meant.

use std::path::Path;

use quartermaster_common::cli::out::say;

use crate::config::{PACKAGED_FILE, PROVISIONER_YAML};
use crate::site::install::destination;
use crate::site::is_clone;

/// Whether `check` should check this configuration from `init` instead of the service's. Prints a note if both may
/// exist.
pub(super) fn announce_and_choose_local(file: &Path) -> bool {
    if file.ancestors().nth(2).is_some_and(is_clone) {
        say("note: this directory has no keys, so it looks like a git clone; `quartermaster check --rules \
             provisioner/rules.yaml` and `quartermaster helper test --rules provisioner/rules.yaml --identity NAME` need none\n");
    }

    let packaged = Path::new(PACKAGED_FILE);
    // The paths in its choria.cfg show which directory the files were generated for. `None` if they are already there.
    let made_for = file.parent().and_then(destination);
    let is_made_for_service = made_for.as_deref() == packaged.parent();

    if !is_made_for_service {
        note_if_generated_elsewhere(file);

        // An error is no proof of absence: perhaps only the service can look into its directory.
        let may_have_service = !matches!(packaged.try_exists(), Ok(false));
        if may_have_service {
            say(&format!(
                "note: checking {PROVISIONER_YAML}; to check the service's {PACKAGED_FILE}, run this command \
                 in another directory\n"
            ));
        }
        return true;
    }

    say(&format!(
        "note: checking {PACKAGED_FILE}, which the service uses; `quartermaster site install` copies provisioner/ there\n"
    ));
    // An instance has run in this directory, and what it has learnt about servers is still in this database.
    if file.with_file_name("state/journal.redb").exists() {
        say(
            "note: the service does not have the server records and host key bindings in provisioner/state; \
             `quartermaster site install` moves them to the service\n",
        );
    }
    false
}

/// Prints a note if this configuration from `init` was generated for another directory.
pub(crate) fn note_if_generated_elsewhere(file: &Path) {
    if let Some(home) = file.parent().and_then(destination)
        && !file.ancestors().nth(2).is_some_and(is_clone)
    {
        say(&format!(
            "note: using {PROVISIONER_YAML}, which was generated for {}; the files there may differ. If this \
             directory has moved, run `quartermaster site apply`\n",
            home.display()
        ));
    }
}
