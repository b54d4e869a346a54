//! Signing keys: the controller's for assignments and the registry, and a node's for its requests to the vault.

use std::fmt;
use std::path::Path;

use async_nats::HeaderMap;
use nkeys::decode_seed;
use quartermaster_proto::mesh::signature::{HEADER, PublicNkey, next_serial, public_of, sign};
use quartermaster_proto::time::WallClock;
use zeroize::Zeroizing;

use super::error::MeshError;

/// A private key. It is zeroed when dropped and never printed.
#[derive(Clone)]
pub struct SigningNkey(Zeroizing<[u8; 32]>);

impl fmt::Debug for SigningNkey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "SigningNkey({}, [redacted])", self.public())
    }
}

impl SigningNkey {
    pub fn from_seed(seed: impl Into<Zeroizing<[u8; 32]>>) -> Self {
        Self(seed.into())
    }

    /// Reads a file with a user seed (`SU…`).
    pub fn read(path: &Path) -> Result<Self, MeshError> {
        let text = std::fs::read_to_string(path).map(Zeroizing::new).map_err(MeshError::read(path))?;
        let seed = text.lines().map(str::trim).find(|line| line.starts_with("SU"));
        let decoded = seed.and_then(|seed| decode_seed(seed).ok());
        decoded.map(|(_, seed)| Self::from_seed(seed)).ok_or_else(|| MeshError::NoSeed(path.to_owned()))
    }

    /// The public key, which others pin or register.
    pub fn public(&self) -> PublicNkey {
        public_of(&self.0)
    }

    /// Returns the signature header for a body that is published to this subject.
    pub fn sign(&self, serial: u64, subject: &str, body: &[u8]) -> String {
        sign(&self.0, serial, subject, body)
    }

    /// Returns the headers for a request that is sent now.
    pub fn sign_request(&self, now: WallClock, subject: &str, body: &[u8]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(HEADER, self.sign(next_serial(0, now), subject, body).as_str());
        headers
    }
}

#[cfg(test)]
mod tests {
    use nkeys::KeyPair;
    use quartermaster_proto::mesh::signature::verify;

    use super::*;

    #[test]
    fn what_is_signed_is_believed_by_who_pins_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let pair = KeyPair::new_user();
        let path = dir.path().join("key");
        std::fs::write(&path, format!("{}\n", pair.seed().unwrap())).unwrap();
        let signer = SigningNkey::read(&path).unwrap();
        assert_eq!(signer.public().to_string(), pair.public_key());
        let header = signer.sign(7, "a.b", b"{}");
        assert_eq!(verify(Some(&header), &[signer.public()], "a.b", b"{}"), Ok(7));
        assert!(!format!("{signer:?}").contains(&pair.seed().unwrap()));
    }

    #[test]
    fn a_file_without_a_seed_is_named_and_not_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, "SUxyz").unwrap();
        let error = SigningNkey::read(&path).unwrap_err().to_string();
        assert!(error.contains("does not contain a user seed") && !error.contains("SUxyz"), "{error}");
        assert!(matches!(SigningNkey::read(&dir.path().join("none")), Err(MeshError::Read { .. })));
    }
}
