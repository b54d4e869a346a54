//! The mesh's private signing keys, which are NATS nkeys. Operators sign what machines are to do with the
//! controller key, and each machine signs its requests to the vault with its own key.
//!
//! A private key is zeroed when it is dropped, and is never printed.

use std::fmt;
use std::path::Path;

use async_nats::HeaderMap;
use aws_lc_rs::hmac;
use nkeys::{KeyPair, KeyPairType, decode_seed};
use quartermaster_common::file::{SMALL_FILE, read_any_text};
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::rollout::SignedText;
use quartermaster_mesh_proto::signature::{HEADER, next_serial, public_key_of_seed, sign};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use crate::error::MeshError;
use crate::sealed::BoxKey;

/// Precedes a seed that must only be used over TLS, on a broker that also accepts plain connections. Releases
/// that don't know the brokers' CA then find no seed, instead of using it without TLS.
pub(crate) const TLS_SEED: &str = "tls-seed: ";

/// The first user seed (`SU…`) in the text of a key or credentials file.
pub(crate) fn find_seed(text: &str) -> Option<&str> {
    text.lines().map(|line| line.trim().trim_start_matches(TLS_SEED)).find(|line| line.starts_with("SU"))
}

/// A private key. It is zeroed when dropped and never printed.
#[derive(Clone)]
pub struct SigningNkey(Zeroizing<[u8; 32]>);

impl fmt::Debug for SigningNkey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "SigningNkey({}, [redacted])", self.public())
    }
}

impl Serialize for SigningNkey {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&self.text())
    }
}

impl<'de> Deserialize<'de> for SigningNkey {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::parse(<&str>::deserialize(from)?).ok_or_else(|| serde::de::Error::custom("not a user seed"))
    }
}

impl SigningNkey {
    pub fn from_seed(seed: impl Into<Zeroizing<[u8; 32]>>) -> Self {
        Self(seed.into())
    }

    /// Reads a file with a user seed (`SU…`).
    pub fn read(path: &Path) -> Result<Self, MeshError> {
        let text = read_any_text(path, SMALL_FILE).map_err(MeshError::read(path))?;
        Self::parse(&text).ok_or_else(|| MeshError::NoSeed(path.to_owned()))
    }

    pub fn generate() -> Self {
        Self::from_seed(rand::random::<[u8; 32]>())
    }

    /// Finds the line with a user seed.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        decode_seed(find_seed(text)?).ok().map(|(_, seed)| Self::from_seed(seed))
    }

    /// The user seed (`SU…`).
    pub(crate) fn text(&self) -> Zeroizing<String> {
        let seed = KeyPair::new_from_raw(KeyPairType::User, *self.0).and_then(|pair| pair.seed());
        Zeroizing::new(seed.unwrap_or_default())
    }

    pub(crate) fn expose(&self) -> &[u8; 32] {
        &self.0
    }

    /// Derives a key that reveals nothing about this one.
    pub(crate) fn derive(&self, label: &str) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.expose()), label.as_bytes());
        let mut seed = Zeroizing::new([0; 32]);
        seed.copy_from_slice(tag.as_ref());
        Self(seed)
    }

    /// Decrypts what was encrypted for the public key, with [`crate::sealed::box_key_of`].
    pub(crate) fn box_key(&self) -> BoxKey {
        BoxKey::from_bytes(&Zeroizing::new(ed25519_dalek::SigningKey::from_bytes(&self.0).to_scalar_bytes()))
    }

    /// The public key with the prefix of an operator or an account of NATS.
    pub(crate) fn public_as(&self, kind: KeyPairType) -> String {
        KeyPair::new_from_raw(kind, *self.0).map_or_default(|pair| pair.public_key())
    }

    /// Returns the plain Ed25519 signature of a text.
    pub(crate) fn sign_bytes(&self, text: &[u8]) -> Vec<u8> {
        KeyPair::new_from_raw(KeyPairType::User, *self.0).and_then(|pair| pair.sign(text)).unwrap_or_default()
    }

    /// The public key, which others pin or register.
    pub fn public(&self) -> PublicNkey {
        public_key_of_seed(&self.0)
    }

    /// Returns the signature header for a body that is published to this subject. `serial` is signed too, so
    /// that readers can refuse an older message.
    pub fn sign(&self, serial: u64, subject: &str, body: &[u8]) -> String {
        sign(&self.0, serial, subject, body)
    }

    /// Returns the headers for a request that is sent now. Its serial number is the time, which the vault
    /// checks.
    pub fn sign_request(&self, now: WallClock, subject: &str, body: &[u8]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        let now_millis = next_serial(0, now);
        headers.insert(HEADER, self.sign(now_millis, subject, body).as_str());
        headers
    }

    /// Signs the JSON of a record. `purpose` takes the place of the subject, so that the signature is valid
    /// for nothing else.
    pub fn sign_record(&self, purpose: &str, record: &impl Serialize) -> SignedText {
        let text = serde_json::to_string(record).unwrap_or_default();
        SignedText { signature: self.sign(0, purpose, text.as_bytes()), text }
    }
}

#[cfg(test)]
mod tests {
    use quartermaster_mesh_proto::signature::verify;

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
