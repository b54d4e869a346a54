//! Files with keys and other private data.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use quartermaster_common::durable;

/// Permission bits that a key file may have.
const PRIVATE: u32 = 0o600;
/// Mode of a credential that systemd passes to a service user with an ACL. The group bits show the mask of
/// the ACL; only the service user can access the directory.
const SYSTEMD_CREDENTIAL: u32 = 0o440;

/// An existing file keeps its mode, and also its content if the disk is full.
pub(crate) fn write_keeping_mode(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // The path is resolved so that a symbolic link stays, and its target is replaced.
    let Ok(existing) = fs::canonicalize(path) else { return fs::write(path, bytes) };
    let mode = fs::metadata(&existing)?.permissions().mode();

    durable::replace_with_mode(&existing, bytes, mode, &existing.with_file_name("."))
}

/// Returns true if only the owner can access a key file with these permission bits, or if it is a systemd
/// credential of this service.
pub(crate) fn is_private(path: &Path, mode: u32) -> bool {
    let credentials_directory = std::env::var_os("CREDENTIALS_DIRECTORY");
    is_private_with_credentials_in(path, mode, credentials_directory.as_deref().map(Path::new))
}

fn is_private_with_credentials_in(path: &Path, mode: u32, credentials_directory: Option<&Path>) -> bool {
    let is_owner_only = mode & !PRIVATE == 0;
    let is_credential = path.parent().is_some_and(|directory| Some(directory) == credentials_directory);
    is_owner_only || (is_credential && mode == SYSTEMD_CREDENTIAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_private_to_its_owner_or_handed_over() {
        let handed = Some(Path::new("/run/credentials/quartermaster-vault.service"));
        let key = Path::new("/run/credentials/quartermaster-vault.service/vault-key");
        for (mode, everywhere, among_credentials) in [
            (0o400, true, true),
            (0o600, true, true),
            (0o440, false, true),
            (0o640, false, false),
            (0o444, false, false),
            (0o700, false, false),
        ] {
            assert_eq!(is_private_with_credentials_in(key, mode, None), everywhere, "{mode:o}");
            assert_eq!(
                is_private_with_credentials_in(Path::new("/etc/vault.key"), mode, handed),
                everywhere,
                "{mode:o}"
            );
            assert_eq!(is_private_with_credentials_in(key, mode, handed), among_credentials, "{mode:o}");
        }
    }
}
