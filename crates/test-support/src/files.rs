//! Writes the scripts, keys and other files of a test, with permissions that don't depend on the umask.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Sets the permissions of a file or directory, such as `0o640`.
#[track_caller]
pub fn set_mode(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

/// Writes a file with these permissions.
#[track_caller]
pub fn write_with_mode(path: impl AsRef<Path>, content: impl AsRef<[u8]>, mode: u32) {
    let path = path.as_ref();
    fs::write(path, content).unwrap();
    set_mode(path, mode);
}

/// Like [`write_with_mode`], but atomic, for a file that a running program may be reading.
#[track_caller]
pub fn replace_with_mode(path: &Path, content: &str, mode: u32) {
    let name = path.file_name().unwrap().to_str().unwrap();
    let temporary = path.with_file_name(format!(".{name}.new"));

    write_with_mode(&temporary, content, mode);
    fs::rename(temporary, path).unwrap();
}

/// Writes a file that only its owner can read, such as a key.
#[track_caller]
pub fn write_private(path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
    write_with_mode(path, content, 0o600);
}

/// Writes a file that everybody can run. The content includes the `#!` line.
#[track_caller]
pub fn write_program(path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
    write_with_mode(path, content, 0o755);
}

/// Writes a program that runs these shell commands.
#[track_caller]
pub fn write_script(path: impl AsRef<Path>, commands: &str) {
    write_program(path, format!("#!/bin/sh\n{commands}\n"));
}
