//! The vault's two keys, and the encryption of its store.
//!
//! The *store key* comes from the operator's key file and encrypts each row of the store. The *box key* is
//! kept in the store; providers use its public half to encrypt deposits.

use std::fmt;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use aws_lc_rs::hmac;
use chacha20poly1305::aead::{AeadInOut as _, KeyInit as _};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use quartermaster_kit::time::WallClock;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::store::{SecretStore, SecretValue, StorageError};
use crate::local::private::is_private;
use crate::sealed::BoxKey;

const KEY_BYTES: usize = 32;
const ID_BYTES: usize = 8;

/// The row with the key for deposits. It is not a valid secret name, so it can't be requested.
const BOX_KEY: &str = "box-key";

/// Why a key file can't be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("could not read the vault's key from {path}")]
    Unreadable { path: String, source: std::io::Error },
    /// Other users can read or write the file.
    #[error("the vault's key in {path} has mode {mode:04o}, but must have 0400 or 0600")]
    TooOpen { path: String, mode: u32 },
    #[error("the vault's key in {path} is neither 32 bytes nor 64 hexadecimal digits")]
    Shape { path: String },
}

/// The key that encrypts the store. Wiped from memory when dropped.
#[derive(Clone)]
pub struct StoreKey(Zeroizing<[u8; KEY_BYTES]>);

impl fmt::Debug for StoreKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoreKey([redacted])")
    }
}

impl StoreKey {
    pub fn new(bytes: [u8; KEY_BYTES]) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Reads a key from a file with 32 bytes, or 64 hexadecimal digits and an optional line feed. Only the
    /// owner may have access.
    pub fn from_file(path: &Path) -> Result<Self, KeyError> {
        let name = || path.display().to_string();
        let unreadable = |source| KeyError::Unreadable { path: name(), source };

        let file = std::fs::File::open(path).map_err(unreadable)?;
        let mode = file.metadata().map_err(unreadable)?.permissions().mode() & 0o7777;
        if !is_private(path, mode) {
            return Err(KeyError::TooOpen { path: name(), mode });
        }

        // One byte more than the longest valid content, to detect files that are too long.
        let limit = 2 * KEY_BYTES + 2;
        // The buffer is never full, so it doesn't grow and leave a copy in memory.
        let mut content = Zeroizing::new(Vec::with_capacity(2 * limit));
        file.take(limit as u64).read_to_end(&mut content).map_err(unreadable)?;

        Self::parse(&content).ok_or_else(|| KeyError::Shape { path: name() })
    }

    fn parse(content: &[u8]) -> Option<Self> {
        let mut key = Zeroizing::new([0; KEY_BYTES]);
        if content.len() == KEY_BYTES {
            key.copy_from_slice(content);
        } else {
            let digits = content.strip_suffix(b"\n").unwrap_or(content);
            hex::decode_to_slice(digits, key.as_mut_slice()).ok()?;
        }
        Some(Self(key))
    }

    /// A MAC, with a key that is derived from this one.
    pub(super) fn authenticate(&self, message: &[u8]) -> hmac::Tag {
        let derived = Sha256::new().chain_update(b"qm-vault-rows\0").chain_update(self.0.as_slice());
        let derived = Zeroizing::new(<[u8; 32]>::from(derived.finalize()));
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, derived.as_slice()), message)
    }

    /// Identifies the key that a row is encrypted with. Derived from a hash, so it doesn't reveal the key.
    fn id(&self) -> [u8; ID_BYTES] {
        let hash: [u8; 32] =
            Sha256::new().chain_update(b"qm-vault-key\0").chain_update(self.0.as_slice()).finalize().into();
        hash.first_chunk().copied().unwrap_or_default()
    }
}

/// The key that deposits are encrypted for. Created if the store has none.
///
/// A key that this version can't read is kept, and deposits are rejected.
pub(crate) fn box_key(store: &mut SecretStore) -> Result<BoxKey, StorageError> {
    let stored = match store.get(BOX_KEY) {
        Err(StorageError::Newer { .. }) => None,
        stored => stored?,
    };
    if let Some(stored) = stored
        && let Ok(bytes) = <[u8; 32]>::try_from(stored.expose()).map(Zeroizing::new)
    {
        return Ok(BoxKey::from_bytes(&bytes));
    }

    let key = BoxKey::generate();
    if store.has(BOX_KEY) {
        tracing::error!(
            "cannot read the key that decrypts credentials deposited by providers, because a newer version \
             wrote it: deposits are rejected"
        );
    } else {
        let value = SecretValue::new(key.to_bytes().to_vec());
        store.put(BOX_KEY, &value, WallClock::from_seconds(0), &[])?;
    }
    Ok(key)
}

/// Version of the row format.
const ROW_FORMAT: u8 = 1;
const NONCE_BYTES: usize = 24;
/// Length of the header before the encrypted value: format version, key ID and nonce.
const HEAD_BYTES: usize = 1 + ID_BYTES + NONCE_BYTES;
/// Length of the authentication tag at the end.
const TAG_BYTES: usize = 16;

/// Why a row could not be decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum SealError {
    /// The format is newer than this version.
    #[error("it is encrypted in an unknown format")]
    Format,
    /// The row was encrypted with another key.
    #[error("it is encrypted with a different key")]
    OtherKey,
    /// The row is damaged, or was encrypted for another name or version.
    #[error("it is corrupted, or was encrypted for a different name or version")]
    Mismatch,
}

/// The authenticated data. It ensures that a row can only be decrypted with its own name and version.
fn associated_data(name: &str, version: u64) -> Vec<u8> {
    [b"qm-vault/1\0".as_slice(), name.as_bytes(), b"\0", &version.to_be_bytes()].concat()
}

/// Encrypts a value for a name and version.
///
/// # Errors
/// [`SealError::Format`] if the value is too long for the cipher, which can't happen here.
pub(super) fn seal(key: &StoreKey, name: &str, version: u64, value: &[u8]) -> Result<Vec<u8>, SealError> {
    let nonce: [u8; NONCE_BYTES] = rand::random();

    // Encrypt in place in a buffer that is large enough, so that no plaintext copy is left in memory.
    let mut row = Zeroizing::new(Vec::with_capacity(HEAD_BYTES + value.len() + TAG_BYTES));
    row.push(ROW_FORMAT);
    row.extend_from_slice(&key.id());
    row.extend_from_slice(&nonce);
    row.extend_from_slice(value);

    let cipher = XChaCha20Poly1305::new((&*key.0).into());
    let body = row.get_mut(HEAD_BYTES..).ok_or(SealError::Format)?;
    let tag = cipher
        .encrypt_inout_detached(&XNonce::from(nonce), &associated_data(name, version), body.into())
        .map_err(|_| SealError::Format)?;
    row.extend_from_slice(&tag);
    Ok(std::mem::take(&mut *row))
}

/// Decrypts a row that [`seal`] created for the same name and version.
pub(super) fn open(
    key: &StoreKey,
    name: &str,
    version: u64,
    row: &[u8],
) -> Result<Zeroizing<Vec<u8>>, SealError> {
    let row = match row.split_first() {
        Some((&ROW_FORMAT, rest)) => rest,
        Some((&format, _)) if format > ROW_FORMAT => return Err(SealError::Format),
        _ => return Err(SealError::Mismatch),
    };

    let (id, row) = row.split_first_chunk::<ID_BYTES>().ok_or(SealError::Mismatch)?;
    let (nonce, row) = row.split_first_chunk::<NONCE_BYTES>().ok_or(SealError::Mismatch)?;
    if *id != key.id() {
        return Err(SealError::OtherKey);
    }

    let (body, tag) = row.split_last_chunk::<TAG_BYTES>().ok_or(SealError::Mismatch)?;
    let mut value = Zeroizing::new(body.to_vec());
    XChaCha20Poly1305::new((&*key.0).into())
        .decrypt_inout_detached(
            nonce.into(),
            &associated_data(name, version),
            value.as_mut_slice().into(),
            tag.into(),
        )
        .map_err(|_| SealError::Mismatch)?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[track_caller]
    fn check(content: &[u8], mode: u32, expected: &str) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        fs::write(&path, content).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        let said = match StoreKey::from_file(&path) {
            Ok(key) => hex::encode(key.0.as_slice()),
            Err(error) => error.to_string(),
        };
        assert!(said.contains(expected), "{said}");
    }

    #[test]
    fn a_key_is_bytes_or_digits() {
        check(&[0xab; 32], 0o400, &"ab".repeat(32));
        check("AB".repeat(32).as_bytes(), 0o600, &"ab".repeat(32));
        check(format!("{}\n", "ab".repeat(32)).as_bytes(), 0o600, &"ab".repeat(32));
    }

    #[test]
    fn anything_else_is_no_key() {
        for content in [&b""[..], &[1; 31], &[1; 33], "xy".repeat(32).as_bytes(), "ab".repeat(33).as_bytes()]
        {
            check(content, 0o600, "neither 32 bytes nor 64");
        }
        check(&[1; 32], 0o640, "has mode 0640");
        check(&[1; 32], 0o604, "has mode 0604");
    }

    #[test]
    fn a_key_shows_nothing_of_itself() {
        let key = StoreKey::new([7; 32]);
        assert_eq!(format!("{key:?}"), "StoreKey([redacted])");
        assert_ne!(key.id(), StoreKey::new([8; 32]).id());
    }

    #[test]
    fn a_row_opens_under_its_own_name_and_version_alone() {
        let key = StoreKey::new([1; 32]);
        let row = seal(&key, "own/a/b", 3, b"value").unwrap();
        assert_eq!(open(&key, "own/a/b", 3, &row).unwrap().as_slice(), b"value");
        assert_eq!(open(&key, "own/a/c", 3, &row), Err(SealError::Mismatch));
        assert_eq!(open(&key, "own/a/b", 2, &row), Err(SealError::Mismatch));
        assert_eq!(open(&StoreKey::new([2; 32]), "own/a/b", 3, &row), Err(SealError::OtherKey));
        assert!(!row.windows(5).any(|part| part == b"value"));
        assert_ne!(row, seal(&key, "own/a/b", 3, b"value").unwrap(), "each sealing has a nonce of its own");
    }

    #[test]
    fn a_changed_row_does_not_open() {
        let key = StoreKey::new([1; 32]);
        let row = seal(&key, "n", 1, b"").unwrap();
        for at in 0..row.len() {
            let mut changed = row.clone();
            changed[at] ^= 1;
            assert!(open(&key, "n", 1, &changed).is_err(), "{at}");
            assert!(open(&key, "n", 1, &row[..at]).is_err(), "{at}");
        }
    }
}
