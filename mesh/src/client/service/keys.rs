//! The node's own keys: one for digests of contents with secrets, one that signs requests to the vault.
//!
//! Each is a file with 32 bytes in the client's state directory. A damaged digest key is replaced, which only
//! changes the digests in reports. A damaged signing key is an error, because the vault knows the node by it.

use std::io::Read as _;
use std::path::Path;
use std::{fmt, fs, io};

use aws_lc_rs::hmac;
use quartermaster_common::durable;
use quartermaster_common::file::{SMALL_FILE, read_bytes};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_mesh_proto::signature::public_key_of_seed;
use zeroize::Zeroizing;

use super::NodeError;
use crate::signer::SigningNkey;

/// File names in the state directory.
const DIGEST_KEY: &str = "digest.key";
const MACHINE_KEY: &str = "machine.key";
/// Largest file that is digested, in bytes.
const MAX_FILE: u64 = 64 * 1024 * 1024;

/// This node's key for digests of contents with secrets. A plain hash of a short password could be found by
/// guessing.
pub(in crate::client) struct DigestKey(Zeroizing<[u8; 32]>);

impl DigestKey {
    pub(crate) const fn new(bytes: Zeroizing<[u8; 32]>) -> Self {
        Self(bytes)
    }

    /// Returns `sha256:…`, or `hmac-sha256:…` if the content contains a secret.
    pub(crate) fn digest(&self, content: &[u8], sensitive: bool) -> String {
        if !sensitive {
            return Digest::of(content).to_string();
        }

        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.as_slice());
        format!("hmac-sha256:{}", hex::encode(hmac::sign(&key, content)))
    }
}

impl fmt::Debug for DigestKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("DigestKey([redacted])")
    }
}

/// Returns the digest key in this state directory and creates it if it doesn't exist. An invalid key is
/// replaced, and its file is kept under another name.
pub(super) fn digest_key(state: &Path) -> Result<DigestKey, NodeError> {
    let path = state.join(DIGEST_KEY);
    if let Err(error @ NodeError::Key { .. }) = read(&path) {
        let kept = path.with_extension("unreadable");
        tracing::warn!(
            %error, kept = %kept.display(),
            "the digest key was unreadable, so a new one was generated: the file digests in reports will change once"
        );
        fs::rename(&path, kept).map_err(NodeError::file(&path))?;
    }

    open_or_make(&path).map(DigestKey::new)
}

/// Returns the signing key in this state directory. Creates the directory and the key if they don't exist.
pub fn machine_key(state: &Path) -> Result<SigningNkey, NodeError> {
    durable::create_private_folder(state).map_err(NodeError::file(state))?;
    open_or_make(&state.join(MACHINE_KEY)).map(SigningNkey::from_seed)
}

/// Replaces the signing key with the one that the machine has joined with.
pub(super) fn store_machine_key(state: &Path, key: &SigningNkey) -> io::Result<()> {
    if public_key(state).is_ok_and(|stored| stored == key.public()) {
        return Ok(());
    }
    durable::replace(&state.join(MACHINE_KEY), key.expose())
}

/// Returns the public signing key, which must be registered with the vault. The client creates the key when
/// it starts for the first time.
pub(crate) fn public_key(state: &Path) -> Result<PublicNkey, NodeError> {
    let path = state.join(MACHINE_KEY);
    match read(&path) {
        Err(NodeError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Err(NodeError::NoKey { path: path.display().to_string() })
        }
        key => key.map(|key| public_key_of_seed(&key)),
    }
}

fn open_or_make(path: &Path) -> Result<Zeroizing<[u8; 32]>, NodeError> {
    match read(path) {
        Err(NodeError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
        other => return other,
    }

    let key: Zeroizing<[u8; 32]> = Zeroizing::new(rand::random());
    durable::replace(path, key.as_slice()).map_err(NodeError::file(path))?;
    Ok(key)
}

fn read(path: &Path) -> Result<Zeroizing<[u8; 32]>, NodeError> {
    let shown = || path.display().to_string();
    let bytes = read_bytes(path, SMALL_FILE).map_err(NodeError::file(path))?;
    let key = <[u8; 32]>::try_from(bytes.as_slice()).map_err(|_| NodeError::Key { path: shown() })?;
    Ok(Zeroizing::new(key))
}

/// Returns the digest of a file as it appears in reports: plain, or with the key in this state directory as
/// for files that contain a secret.
pub(crate) fn digest_of(state: &Path, file: &Path, is_plain: bool) -> Result<String, NodeError> {
    let fault = NodeError::file(file);
    let key = DigestKey(if is_plain { Zeroizing::default() } else { read(&state.join(DIGEST_KEY))? });

    let open = fs::File::open(file).map_err(fault)?;
    let length = open.metadata().map_err(fault)?.len();
    if length > MAX_FILE {
        return Err(fault(io::ErrorKind::FileTooLarge.into()));
    }

    // Allocate the whole buffer first, so that no part of the content remains in a buffer that had to grow.
    let mut content = Zeroizing::new(Vec::with_capacity(usize::try_from(length).unwrap_or_default() + 1));
    open.take(MAX_FILE).read_to_end(&mut content).map_err(fault)?;
    Ok(key.digest(&content, !is_plain))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_content_with_a_secret_is_not_found_among_plain_hashes() {
        let key = DigestKey::new(Zeroizing::new([7; 32]));
        let digest = key.digest(b"1234", true);
        assert!(digest.starts_with("hmac-sha256:") && digest.len() == 12 + 64);
        for guess in 0..10_000 {
            assert!(!digest.ends_with(&Digest::of(format!("{guess:04}").as_bytes()).hex()));
        }
        assert_ne!(digest, key.digest(b"1235", true));
        assert_ne!(digest, DigestKey::new(Zeroizing::new([8; 32])).digest(b"1234", true));
        assert_eq!(key.digest(b"1234", false), Digest::of(b"1234").to_string());
    }

    #[test]
    fn the_key_is_made_once_and_tells_the_digest_of_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("secret");
        fs::write(&file, "1234").unwrap();
        assert!(matches!(digest_of(directory.path(), &file, false), Err(NodeError::File { .. })));
        let key = digest_key(directory.path()).unwrap();
        let again = digest_key(directory.path()).unwrap();
        assert_eq!(key.digest(b"1234", true), again.digest(b"1234", true));
        assert_eq!(digest_of(directory.path(), &file, false).unwrap(), key.digest(b"1234", true));
        assert_eq!(digest_of(directory.path(), &file, true).unwrap(), Digest::of(b"1234").to_string());
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &fs::metadata(directory.path().join(DIGEST_KEY)).unwrap().permissions(),
        );
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn the_public_half_is_shown_once_there_is_a_key() {
        let directory = tempfile::tempdir().unwrap();
        assert!(matches!(public_key(directory.path()), Err(NodeError::NoKey { .. })));
        let made = machine_key(directory.path()).unwrap().public();
        assert_eq!(public_key(directory.path()).unwrap(), made);
    }

    #[test]
    fn a_key_for_digests_that_cannot_be_read_is_kept_and_replaced_and_one_that_signs_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(DIGEST_KEY);
        fs::write(&path, "of a newer version").unwrap();
        let key = digest_key(directory.path()).unwrap();
        assert_eq!(digest_key(directory.path()).unwrap().digest(b"1", true), key.digest(b"1", true));
        assert_eq!(fs::read(path.with_extension("unreadable")).unwrap(), b"of a newer version");
        fs::write(directory.path().join(MACHINE_KEY), "short").unwrap();
        assert!(matches!(machine_key(directory.path()), Err(NodeError::Key { .. })));
    }
}
