//! Compresses and encrypts snapshots.

use std::io::Read as _;
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use aws_lc_rs::pbkdf2;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};
use quartermaster_kit::json;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::envelope::wipe;
use secrecy::{ExposeSecret as _, SecretString};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::ServerSnapshot;
use crate::journal::{Seal, existing_key};

/// Maximum size of an encrypted snapshot, in bytes. With its record, it fits into a bucket for values of 64 KiB.
const MAX_SEALED: usize = 48 << 10;
/// Maximum size before compression, in bytes.
const MAX_OPEN: usize = 1 << 20;
/// The secret may be a password, and running servers may be able to read what was encrypted with it.
const STRETCHING: NonZeroU32 = NonZeroU32::MIN.saturating_add(99_999);

/// An encrypted snapshot, in Base64. It only opens under the name of its server.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct SealedSnapshot(Arc<str>);

impl SealedSnapshot {
    /// In bytes.
    pub fn size(&self) -> usize {
        self.0.len()
    }
}

impl From<String> for SealedSnapshot {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl Serialize for SealedSnapshot {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl std::fmt::Debug for SealedSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SealedSnapshot({} bytes)", self.size())
    }
}

/// A key that follows from a secret of the configuration. Deriving it is slow, so that waits for its first use.
struct SiteKey {
    secret: SecretString,
    seal: OnceLock<Option<Seal>>,
}

impl SiteKey {
    fn seal(&self) -> Option<&Seal> {
        let derive = || {
            let mut key = Zeroizing::new([0; 32]);
            let secret = self.secret.expose_secret().as_bytes();
            pbkdf2::derive(
                pbkdf2::PBKDF2_HMAC_SHA256,
                STRETCHING,
                b"quartermaster facts",
                secret,
                key.as_mut(),
            );
            Seal::new(key.as_ref())
        };
        self.seal.get_or_init(derive).as_ref()
    }
}

pub struct SnapshotKeys {
    /// The preferred one comes first.
    site: Vec<SiteKey>,
    /// That of the journal, or one for the life of this process.
    own: Option<Seal>,
    /// Other instances read the records. A single instance uses its own key, which no new password can take away.
    is_shared: bool,
}

impl SnapshotKeys {
    /// `secrets` are those that all instances have and no server has, the preferred one first.
    pub fn new(secrets: Vec<SecretString>, state_dir: Option<&Path>, is_shared: bool) -> Self {
        let site = secrets.into_iter().map(|secret| SiteKey { secret, seal: OnceLock::new() }).collect();
        let own = state_dir.and_then(existing_key).or_else(|| Seal::new(&Seal::make_key()?));
        Self { site, own, is_shared }
    }

    /// The key for what others have to read.
    fn common(&self) -> Option<&Seal> {
        self.site.first().and_then(SiteKey::seal).or(self.own.as_ref())
    }

    fn for_records(&self) -> Option<&Seal> {
        if self.is_shared { self.common() } else { self.own.as_ref() }
    }

    /// Leaves the facts out if they are too large.
    pub(crate) fn seal(&self, host: &Identity, mut snapshot: ServerSnapshot) -> Option<SealedSnapshot> {
        let key = self.for_records()?;
        let seal = |snapshot: &ServerSnapshot| encrypt(key, host, &compress(snapshot)?);

        seal(&snapshot).or_else(|| {
            snapshot.drop_facts();
            seal(&snapshot)
        })
    }

    /// `None` if it was encrypted with none of these keys.
    pub fn open(&self, host: &Identity, sealed: &SealedSnapshot) -> Option<ServerSnapshot> {
        let compressed = self.decrypt(host, sealed)?;

        let mut text = Zeroizing::new(Vec::with_capacity(4 * compressed.len()));
        DeflateDecoder::new(compressed.as_slice()).take(MAX_OPEN as u64).read_to_end(&mut text).ok()?;
        serde_json::from_slice(&text).ok()
    }

    /// The snapshot for a command that has the site's configuration.
    pub(crate) fn for_command(&self, host: &Identity, sealed: &SealedSnapshot) -> Option<SealedSnapshot> {
        encrypt(self.common()?, host, &self.decrypt(host, sealed)?)
    }

    /// Whether no other instance can read it.
    pub(crate) fn is_only_ours(&self, host: &Identity, sealed: &SealedSnapshot) -> bool {
        self.own.as_ref().is_some_and(|own| decrypt(own, host, sealed).is_some())
    }

    /// The snapshot under today's key, if it has an earlier one.
    pub(crate) fn rekeyed(&self, host: &Identity, sealed: &SealedSnapshot) -> Option<SealedSnapshot> {
        let key = self.for_records()?;
        if decrypt(key, host, sealed).is_some() {
            return None;
        }
        encrypt(key, host, &self.decrypt(host, sealed)?)
    }

    fn decrypt(&self, host: &Identity, sealed: &SealedSnapshot) -> Option<Zeroizing<Vec<u8>>> {
        let others = self.own.iter().chain(self.site.iter().filter_map(SiteKey::seal));
        self.for_records().into_iter().chain(others).find_map(|key| decrypt(key, host, sealed))
    }
}

fn compress(snapshot: &ServerSnapshot) -> Option<Zeroizing<Vec<u8>>> {
    let text = json::to_secret_bytes(snapshot);
    if text.len() > MAX_OPEN {
        return None;
    }

    let mut compressed = Zeroizing::new(Vec::with_capacity(text.len()));
    DeflateEncoder::new(text.as_slice(), Compression::fast()).read_to_end(&mut compressed).ok()?;
    wipe(text);
    Some(compressed)
}

/// The journal's key also encrypts other things, under the bare name.
fn label(host: &Identity) -> String {
    format!("snapshot of {host}")
}

fn encrypt(key: &Seal, host: &Identity, compressed: &[u8]) -> Option<SealedSnapshot> {
    let text = STANDARD_NO_PAD.encode(key.close_bytes(&label(host), compressed)?);
    (text.len() <= MAX_SEALED).then(|| text.into())
}

fn decrypt(key: &Seal, host: &Identity, sealed: &SealedSnapshot) -> Option<Zeroizing<Vec<u8>>> {
    if sealed.size() > MAX_SEALED {
        return None;
    }
    key.open_bytes(&label(host), &STANDARD_NO_PAD.decode(&*sealed.0).ok()?)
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
        let sealed = keys(&["old"]).seal(&web1, with_facts("{}".to_owned())).unwrap();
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
    fn large_facts_are_left_out() {
        let keys = keys(&[]);
        let random: String = (0..4000).map(|_| uuid::Uuid::new_v4().to_string()).collect();

        for facts in [random, "x".repeat(2 << 20)] {
            let sealed = keys.seal(&name("web1"), with_facts(facts)).unwrap();
            let opened = keys.open(&name("web1"), &sealed).unwrap();
            assert_eq!((opened.input.inventory.len(), opened.version.as_str()), (0, "0.30.0"));
        }
    }
}
