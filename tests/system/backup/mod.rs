//! Tests `quartermaster backup`. `packaging/production.rs` runs it as root for the sandboxed service, and
//! `tests/choria/backup.rs` follows the manual's restore with real servers.

mod failures;
mod secrets;

#[path = "."]
mod slow {
    mod restore;
}

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use quartermaster_test_support::require;

use crate::control::site::{Ran, operation};

async fn try_backup(state: &Path, file: &Path) -> Ran {
    operation(&["backup", "--state-dir", state.to_str().unwrap(), file.to_str().unwrap()]).await
}

async fn backup(state: &Path, file: &Path) -> Ran {
    let ran = try_backup(state, file).await;
    assert_eq!(ran.code, Some(0), "{ran:?}");
    ran
}

/// Replaces `directory` with the content of the archive.
fn unpack(archive: &Path, directory: &Path) {
    drop(fs::remove_dir_all(directory));
    fs::create_dir(directory).unwrap();
    require::programs(&["tar", "gzip"]);
    assert!(
        Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(directory).status().unwrap().success()
    );
}

fn names_in(directory: &Path) -> BTreeSet<String> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}
