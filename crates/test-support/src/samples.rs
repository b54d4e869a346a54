//! Unpacks the data that earlier releases have stored, from `tests/upgrades/stored`, for tests that the current
//! code still opens it. Each test gets a copy of its own.

use std::fs::File;

use flate2::read::GzDecoder;
use tempfile::TempDir;

/// Unpacks the sample `name` (`provisioner`, `runs` or `mesh`) of a release into a new directory, which then
/// has a directory of that name. The files are unchanged, so paths in them begin with `/tmp/qm-sample`.
pub fn unpack(release: &str, name: &str) -> TempDir {
    let file = crate::repository().join(format!("tests/upgrades/stored/{release}/{name}.tar.gz"));
    let mut archive = tar::Archive::new(GzDecoder::new(File::open(file).unwrap()));
    archive.set_preserve_permissions(true);
    let folder = TempDir::new().unwrap();
    archive.unpack(folder.path()).unwrap();
    folder
}
