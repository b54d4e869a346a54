//! Tests that an instance starts paused if its journal was restored or copied.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::journal::{HistoryLimits, JournalHandle};

/// Whether an instance starts paused with this directory.
fn starts_paused(directory: &Path) -> bool {
    let (_journal, restored) = JournalHandle::open(directory, HistoryLimits::STANDARD, 1000).unwrap();
    restored.paused.is_some()
}

fn used_directory() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    assert!(!starts_paused(directory.path()));
    directory
}

fn copy_of(original: &Path) -> tempfile::TempDir {
    // The clock of a file system is coarse.
    std::thread::sleep(Duration::from_millis(50));

    let copy = tempfile::tempdir().unwrap();
    for file in fs::read_dir(original).unwrap().flatten() {
        fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    copy
}

#[test]
fn only_the_copy_starts_paused() {
    let original = used_directory();
    let copy = copy_of(original.path());

    assert_eq!([&original, &copy].map(|directory| starts_paused(directory.path())), [false, true]);
}

#[test]
fn marker_says_what_the_file_cannot() {
    let original = used_directory();

    for (directory, marker, is_paused) in
        [(copy_of(original.path()), "moved", false), (original, "restored", true)]
    {
        let marker = directory.path().join(marker);
        fs::write(&marker, "").unwrap();

        assert_eq!(starts_paused(directory.path()), is_paused);
        assert!(!marker.exists());
        assert_eq!(starts_paused(directory.path()), is_paused);
    }
}

#[test]
fn marker_that_an_earlier_release_has_left_causes_no_pause() {
    for has_run_since in [false, true] {
        let directory = super::formats::directory(5, |_| {});
        let hours_later = |name: &str, hours: u64| {
            let file =
                fs::File::options().create(true).append(true).open(directory.path().join(name)).unwrap();
            let written = file.metadata().unwrap().modified().unwrap();
            file.set_modified(written + Duration::from_hours(hours)).unwrap();
        };
        hours_later("restored", 1);
        if has_run_since {
            hours_later("journal.redb", 2);
        }

        assert_eq!(starts_paused(directory.path()), !has_run_since);
        assert!(!directory.path().join("restored").exists());
    }
}
