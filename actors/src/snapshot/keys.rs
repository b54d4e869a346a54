//! Compresses and encrypts (*seals*) snapshots, the copies of what servers reported and were sent. A snapshot
//! contains a server's facts and provisioning.jwt, which may be secret. Everything that stores, sends or reads a
//! snapshot uses [`SnapshotKeys`]. A sealed snapshot can only be decrypted under the name of its server.
//!
//! A snapshot's facts (`input.inventory`) are large, so a sealed snapshot has two forms. One contains the facts. The
//! other only contains the key of its facts, which are encrypted and stored separately, and are *attached* in memory
//! when they are needed.
//!
//! There are two kinds of keys. *Deployment keys* are derived from secrets in the configuration, so other instances and
//! commands have them too. The instance's *own key* is the key of its journal (its local database). Decryption tries
//! all keys, so that a secret can be rotated.

use std::num::NonZeroU32;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use aws_lc_rs::pbkdf2;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use quartermaster_kit::json;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::envelope::wipe;
use secrecy::{ExposeSecret as _, SecretString};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::compression::{deflate, inflate};
use super::facts::seal_apart;
use super::{SealedFacts, ServerSnapshot};
use crate::journal::{Seal, existing_key};

/// Maximum size of an encrypted snapshot, in bytes of Base64. With the rest of the server's record, it fits into a
/// bucket for values of 64 KiB.
pub(super) const MAX_SEALED: usize = 48 << 10;
/// 100,000 rounds, because the secret may be a password, and running servers may be able to read what was
/// encrypted with it.
const PBKDF2_ROUNDS: NonZeroU32 = NonZeroU32::MIN.saturating_add(99_999);

/// An encrypted snapshot, which is serialized in Base64. It can only be decrypted under the name of its server.
#[derive(Clone, Deserialize)]
#[serde(from = "String")]
pub struct SealedSnapshot {
    content: SealedContent,
    /// The separately encrypted facts, while they are being stored or loaded. They are neither serialized nor
    /// compared.
    facts: Option<SealedFacts>,
}

#[derive(Clone, PartialEq, Eq)]
enum SealedContent {
    /// The journal shares this memory.
    Encrypted(Arc<[u8]>),
    /// Text that is not valid Base64, which is stored again unchanged.
    Damaged(Arc<str>),
}

impl PartialEq for SealedSnapshot {
    fn eq(&self, other: &Self) -> bool {
        self.content == other.content
    }
}

impl Eq for SealedSnapshot {}

impl SealedSnapshot {
    /// The length of the Base64 text in bytes, without the quotes of JSON.
    pub fn size(&self) -> usize {
        match &self.content {
            SealedContent::Encrypted(bytes) => encoded_size(bytes),
            SealedContent::Damaged(text) => text.len(),
        }
    }

    /// Whether one server record has room for both snapshots.
    pub(crate) fn fits_beside(&self, other: &Self) -> bool {
        self.size() + other.size() <= MAX_SEALED
    }

    pub(super) const fn from_bytes(bytes: Arc<[u8]>) -> Self {
        Self { content: SealedContent::Encrypted(bytes), facts: None }
    }

    /// Attaches facts, unless some are attached already.
    pub(crate) fn with_facts(self, facts: Option<SealedFacts>) -> Self {
        Self { content: self.content, facts: self.facts.or(facts) }
    }

    /// The attached facts in Base64, which a command gets beside the snapshot.
    pub fn encoded_facts(&self) -> Option<String> {
        self.facts.as_ref().map(|facts| STANDARD_NO_PAD.encode(facts))
    }

    /// Attaches the result of [`Self::encoded_facts`]. Damaged facts count as missing.
    #[must_use]
    pub fn with_encoded_facts(self, encoded: Option<&str>) -> Self {
        self.with_facts(encoded.and_then(|text| STANDARD_NO_PAD.decode(text).ok()).map(SealedFacts::from))
    }

    pub(crate) const fn take_facts(&mut self) -> Option<SealedFacts> {
        self.facts.take()
    }

    /// The encrypted bytes; `None` if the snapshot is damaged.
    pub(super) const fn bytes(&self) -> Option<&Arc<[u8]>> {
        match &self.content {
            SealedContent::Encrypted(bytes) => Some(bytes),
            SealedContent::Damaged(_) => None,
        }
    }

    /// Whether `key` decrypts this snapshot.
    pub(crate) fn has_key(&self, key: &Seal, host: &Identity) -> bool {
        decrypt(key, host, self).is_some()
    }

    /// Decrypts the snapshot, and adds the attached facts if they belong to it.
    pub(crate) fn open(&self, key: &Seal, host: &Identity) -> Option<ServerSnapshot> {
        self.decode(&decrypt(key, host, self)?)
    }

    fn decode(&self, compressed: &[u8]) -> Option<ServerSnapshot> {
        let mut snapshot: ServerSnapshot = decompress(compressed)?;
        if let Some(facts) = &self.facts {
            snapshot.add_facts(facts);
        }
        Some(snapshot)
    }
}

/// The length of these bytes in Base64.
pub(super) const fn encoded_size(bytes: &[u8]) -> usize {
    (bytes.len() * 4).div_ceil(3)
}

impl From<String> for SealedSnapshot {
    fn from(text: String) -> Self {
        match STANDARD_NO_PAD.decode(&text) {
            Ok(bytes) => Self::from_bytes(bytes.into()),
            Err(_) => Self { content: SealedContent::Damaged(text.into()), facts: None },
        }
    }
}

impl Serialize for SealedSnapshot {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.content {
            SealedContent::Encrypted(bytes) => serializer.serialize_str(&STANDARD_NO_PAD.encode(bytes)),
            SealedContent::Damaged(text) => serializer.serialize_str(text),
        }
    }
}

impl std::fmt::Debug for SealedSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SealedSnapshot({} bytes)", self.size())
    }
}

/// A key that is derived from a secret in the configuration. Derivation is slow, so it happens on first use.
struct DeploymentKey {
    secret: SecretString,
    derived: OnceLock<Option<DerivedKey>>,
}

/// One key in two forms: `seal` encrypts and decrypts, and `bytes` lets the journal store a copy.
struct DerivedKey {
    bytes: Zeroizing<[u8; 32]>,
    seal: Seal,
}

impl DeploymentKey {
    fn seal(&self) -> Option<&Seal> {
        Some(&self.derived()?.seal)
    }

    fn derived(&self) -> Option<&DerivedKey> {
        let derive = || {
            let mut key = Zeroizing::new([0; 32]);
            let secret = self.secret.expose_secret().as_bytes();
            pbkdf2::derive(
                pbkdf2::PBKDF2_HMAC_SHA256,
                PBKDF2_ROUNDS,
                b"quartermaster facts",
                secret,
                key.as_mut(),
            );
            let seal = Seal::new(key.as_ref())?;
            Some(DerivedKey { bytes: key, seal })
        };
        self.derived.get_or_init(derive).as_ref()
    }
}

/// All keys with which this process encrypts and decrypts snapshots, and the private parts of records.
pub struct SnapshotKeys {
    /// The deployment keys, with the preferred one first.
    deployment: Vec<DeploymentKey>,
    /// The journal's key, or else a random key for the life of this process.
    own: Option<Seal>,
    /// Whether other instances read our records of servers. If not, they are sealed with our own key, which still
    /// works after the deployment's passwords have changed.
    is_shared: bool,
}

impl SnapshotKeys {
    /// `secrets` are those that all instances have and no server has, the preferred one first.
    pub fn new(secrets: Vec<SecretString>, state_dir: Option<&Path>, is_shared: bool) -> Self {
        let deployment =
            secrets.into_iter().map(|secret| DeploymentKey { secret, derived: OnceLock::new() }).collect();
        let own = state_dir.and_then(existing_key).or_else(|| Seal::new(&Seal::make_key()?));
        Self { deployment, own, is_shared }
    }

    /// The key for data that other instances or commands have to read.
    fn shared_key(&self) -> Option<&Seal> {
        self.deployment.first().and_then(DeploymentKey::seal).or(self.own.as_ref())
    }

    /// The key for snapshots that are stored.
    fn storage_key(&self) -> Option<&Seal> {
        if self.is_shared { self.shared_key() } else { self.own.as_ref() }
    }

    /// Seals the snapshot as one value, which is the only form that earlier releases read facts from.
    pub(crate) fn seal(&self, host: &Identity, snapshot: &mut ServerSnapshot) -> Option<SealedSnapshot> {
        seal_as_one_value(self.storage_key()?, host, snapshot)
    }

    /// Seals the snapshot without its facts, which are attached to the result instead.
    pub(crate) fn seal_apart(
        &self,
        host: &Identity,
        snapshot: &mut ServerSnapshot,
    ) -> Option<SealedSnapshot> {
        seal_apart(self.storage_key()?, host, snapshot)
    }

    /// Converts the result of [`Self::seal`] to that of [`Self::seal_apart`]. `None` if the snapshot contains no
    /// facts.
    pub(crate) fn split(&self, host: &Identity, whole: &SealedSnapshot) -> Option<SealedSnapshot> {
        split(self.storage_key()?, host, self.open(host, whole)?)
    }

    /// The reverse of [`Self::split`]. `None` if no facts are attached.
    pub(crate) fn with_facts_inside(
        &self,
        host: &Identity,
        sealed: &SealedSnapshot,
    ) -> Option<SealedSnapshot> {
        sealed.facts.as_ref()?;
        let mut snapshot = self.open(host, sealed)?;
        self.seal(host, &mut snapshot).filter(|_| snapshot.has_facts())
    }

    /// Seals the snapshot again without its rollback configuration. `None` if it has none, or can't be decrypted.
    pub(crate) fn without_rollback_configuration(
        &self,
        host: &Identity,
        sealed: &SealedSnapshot,
    ) -> Option<SealedSnapshot> {
        let mut snapshot = self.open(host, sealed)?;
        snapshot.reply.take()?;
        self.seal(host, &mut snapshot)
    }

    /// Decrypts a snapshot. `None` if it was encrypted with none of these keys.
    pub fn open(&self, host: &Identity, sealed: &SealedSnapshot) -> Option<ServerSnapshot> {
        sealed.decode(&self.decrypt(host, sealed)?)
    }

    /// Encrypts the snapshot again for a command, which has the deployment's configuration but not our own key. No
    /// command needs the rollback configuration, which may have secrets. Attached facts stay as they are, because the
    /// snapshot contains their key.
    pub(crate) fn reseal_for_command(
        &self,
        host: &Identity,
        sealed: &SealedSnapshot,
    ) -> Option<SealedSnapshot> {
        let mut snapshot: ServerSnapshot = decompress(&self.decrypt(host, sealed)?)?;
        snapshot.sent = snapshot.sent_with_texts();
        snapshot.reply = None;
        Some(seal_as_one_value(self.shared_key()?, host, &mut snapshot)?.with_facts(sealed.facts.clone()))
    }

    /// The deployment key that decrypts this snapshot. The journal stores an encrypted copy of that key, so that it can
    /// read the snapshot's facts by itself.
    pub(super) fn deployment_key_of(&self, host: &Identity, sealed: &SealedSnapshot) -> Option<&[u8]> {
        let mut keys = self.deployment.iter().filter_map(DeploymentKey::derived);
        keys.find(|key| sealed.has_key(&key.seal, host)).map(|key| key.bytes.as_slice())
    }

    /// Whether the snapshot is encrypted with our own key, so that no other instance can read it.
    pub(crate) fn is_sealed_with_own_key(&self, host: &Identity, sealed: &SealedSnapshot) -> bool {
        self.own.as_ref().is_some_and(|own| sealed.has_key(own, host))
    }

    /// Encrypts the snapshot again with the current key. `None` if it has that key already, or can't be
    /// opened.
    pub(crate) fn rekeyed(&self, host: &Identity, sealed: &SealedSnapshot) -> Option<SealedSnapshot> {
        let key = self.storage_key()?;
        if sealed.has_key(key, host) {
            return None;
        }
        encrypt(key, host, &self.decrypt(host, sealed)?)
    }

    /// Encrypts the snapshot again with our own key, for a backup. `None` if it can't be opened.
    pub(crate) fn with_own_key(&self, host: &Identity, sealed: &SealedSnapshot) -> Option<SealedSnapshot> {
        encrypt(self.own.as_ref()?, host, &self.decrypt(host, sealed)?)
    }

    /// Like [`Self::with_own_key`], for the result of [`Self::seal_part`].
    pub(crate) fn part_with_own_key(&self, label: &str, sealed: &str) -> Option<String> {
        Some(
            STANDARD_NO_PAD
                .encode(self.own.as_ref()?.encrypt_bytes(label, &self.decrypt_part(label, sealed)?)?),
        )
    }

    /// Encrypts another part of a server's record, which can only be decrypted with the same `label`.
    pub(crate) fn seal_part(&self, label: &str, part: &impl Serialize) -> Option<String> {
        Some(STANDARD_NO_PAD.encode(self.storage_key()?.encrypt_bytes(label, &compress(part)?)?))
    }

    /// Decrypts the result of `seal_part`. `None` if it is too large or damaged, or no key fits.
    pub(crate) fn open_part<T: DeserializeOwned>(&self, label: &str, sealed: &str) -> Option<T> {
        decompress(&self.decrypt_part(label, sealed)?)
    }

    fn decrypt_part(&self, label: &str, sealed: &str) -> Option<Zeroizing<Vec<u8>>> {
        if sealed.len() > MAX_SEALED {
            return None;
        }
        let encrypted = STANDARD_NO_PAD.decode(sealed).ok()?;
        self.all().find_map(|key| key.decrypt_bytes(label, &encrypted))
    }

    /// All keys to try for decryption, with the likeliest first.
    fn all(&self) -> impl Iterator<Item = &Seal> {
        let others = self.own.iter().chain(self.deployment.iter().filter_map(DeploymentKey::seal));
        self.storage_key().into_iter().chain(others)
    }

    fn decrypt(&self, host: &Identity, sealed: &SealedSnapshot) -> Option<Zeroizing<Vec<u8>>> {
        self.all().find_map(|key| decrypt(key, host, sealed))
    }
}

/// Seals the snapshot as one value. If it is too large, drops the texts of its policies, then the facts, and then the
/// rollback configuration.
///
/// These are removed from `snapshot` itself, and `has_oversized_facts` records why the facts are missing.
pub(super) fn seal_as_one_value(
    key: &Seal,
    host: &Identity,
    snapshot: &mut ServerSnapshot,
) -> Option<SealedSnapshot> {
    let seal = |snapshot: &ServerSnapshot| {
        let compressed = compress(snapshot)?;
        let sealed = encrypt(key, host, &compressed);
        wipe(compressed);
        sealed
    };

    if let Some(sealed) = seal(snapshot) {
        return Some(sealed);
    }

    if snapshot.sent.drop_policy_texts()
        && let Some(sealed) = seal(snapshot)
    {
        return Some(sealed);
    }

    snapshot.has_oversized_facts |= snapshot.has_facts();
    snapshot.drop_facts();
    if let Some(sealed) = seal(snapshot) {
        return Some(sealed);
    }

    snapshot.reply = None;
    seal(snapshot)
}

/// Seals the snapshot and its facts separately. `None` if the snapshot has no facts, or would lose them.
pub(super) fn split(key: &Seal, host: &Identity, mut snapshot: ServerSnapshot) -> Option<SealedSnapshot> {
    if !snapshot.has_facts() {
        return None;
    }
    seal_apart(key, host, &mut snapshot).filter(|_| snapshot.has_separate_facts())
}

fn compress(value: &impl Serialize) -> Option<Zeroizing<Vec<u8>>> {
    let text = json::to_secret_bytes(value);
    let compressed = deflate(&text);
    wipe(text);
    compressed
}

fn decompress<T: DeserializeOwned>(compressed: &[u8]) -> Option<T> {
    let text = inflate(compressed)?;
    let value = serde_json::from_slice(&text).ok();
    wipe(text);
    value
}

/// The associated data that binds a snapshot to its server. The label has a prefix because the journal's key also
/// encrypts other things, under the bare name.
fn label(host: &Identity) -> String {
    format!("snapshot of {host}")
}

/// `None` if the result exceeds `MAX_SEALED` in Base64.
fn encrypt(key: &Seal, host: &Identity, compressed: &[u8]) -> Option<SealedSnapshot> {
    let bytes = key.encrypt_bytes(&label(host), compressed)?;
    (encoded_size(&bytes) <= MAX_SEALED).then(|| SealedSnapshot::from_bytes(bytes.into()))
}

fn decrypt(key: &Seal, host: &Identity, sealed: &SealedSnapshot) -> Option<Zeroizing<Vec<u8>>> {
    if sealed.size() > MAX_SEALED {
        return None;
    }

    key.decrypt_bytes(&label(host), sealed.bytes()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(secrets: &[&str]) -> SnapshotKeys {
        SnapshotKeys::new(secrets.iter().map(|secret| (*secret).into()).collect(), None, true)
    }

    fn name(text: &str) -> Identity {
        Identity::parse(text).unwrap()
    }

    fn with_facts(inventory: String) -> ServerSnapshot {
        let mut snapshot = ServerSnapshot::default();
        snapshot.input.inventory = inventory;
        snapshot.version = "0.30.0".to_owned();
        snapshot
    }

    #[test]
    fn opens_only_with_key_and_name() {
        let web1 = name("web1");
        let sealed = keys(&["old"]).seal(&web1, &mut with_facts("{}".to_owned())).unwrap();
        let both = keys(&["new", "old"]);
        let new = keys(&["new"]);

        assert_eq!(both.open(&web1, &sealed).unwrap().input.inventory, "{}");
        assert!(both.open(&name("web2"), &sealed).is_none());
        assert!(new.open(&web1, &sealed).is_none());

        let rekeyed = both.rekeyed(&web1, &sealed).unwrap();
        assert!(new.open(&web1, &rekeyed).is_some());
        assert_eq!(both.rekeyed(&web1, &rekeyed), None);
    }

    #[test]
    fn stored_form_is_kept() {
        for stored in [r#""c2Vh+/""#, r#""""#, r#""a\"b\\\n""#] {
            let sealed: SealedSnapshot = serde_json::from_str(stored).unwrap();

            assert_eq!(serde_json::to_string(&sealed).unwrap(), stored);
        }
    }

    #[test]
    fn large_facts_are_left_out() {
        let keys = keys(&[]);
        let random: String = (0..4000).map(|_| uuid::Uuid::new_v4().to_string()).collect();

        for facts in [random, "x".repeat(2 << 20)] {
            let sealed = keys.seal(&name("web1"), &mut with_facts(facts)).unwrap();
            let opened = keys.open(&name("web1"), &sealed).unwrap();
            assert_eq!((opened.input.inventory.len(), opened.version.as_str()), (0, "0.30.0"));
        }
    }
}
