//! Reads and parses the keys, tokens and NATS credentials that the rest of the vault uses.
//!
//! [`WatchedFile`] caches the parsed value and checks the file's metadata on each use, so a renewed credential needs
//! no restart. A file that fails to parse is an error, and the previous value is not used instead.

use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{Digest, SHA256, digest};
use nkeys::KeyPair;
use parking_lot::Mutex;
use quartermaster_common::file::{SMALL_FILE, decode_any, read_open_file};
use quartermaster_kit::time::WallClock;
use quartermaster_proto::choria::sign::SigningKey;
use quartermaster_proto::choria::token::{ClientClaims, VerifyKey, parse_client};
use secrecy::SecretString;
use zeroize::Zeroizing;

use super::VaultError;

/// A file that has changed more recently than this is read on each use: a second change within the resolution of the
/// file system's timestamps could not be detected.
const SETTLE_NANOS: i64 = 2_000_000_000;

/// Permission bits that private files should not have. Group read access is allowed: services read files
/// owned by root this way.
const OPEN_TO_OTHERS: u32 = 0o027;

/// Whether a file with this mode may hold a secret.
pub(crate) const fn is_closed_to_others(_: &Path, mode: u32) -> bool {
    mode & OPEN_TO_OTHERS == 0
}

/// Metadata that shows whether the content of a file has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    device: u64,
    inode: u64,
    length: u64,
    /// Seconds and nanoseconds, like `changed`.
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Stamp {
    pub(crate) fn of(meta: &Metadata) -> Self {
        Self {
            device: meta.dev(),
            inode: meta.ino(),
            length: meta.len(),
            modified: (meta.mtime(), meta.mtime_nsec()),
            changed: (meta.ctime(), meta.ctime_nsec()),
        }
    }

    /// Whether the last change is so long ago that a further one would give another stamp.
    fn is_settled(&self, now: WallClock) -> bool {
        let (seconds, nanos) = self.changed;
        let changed = seconds.saturating_mul(1_000_000_000).saturating_add(nanos);
        now.nanos().saturating_sub(changed) > SETTLE_NANOS
    }
}

/// A file and the last value parsed from it.
#[derive(Debug)]
pub(super) struct WatchedFile<T> {
    label: &'static str,
    pub(super) path: PathBuf,
    last: Mutex<Option<ParsedFile<T>>>,
}

#[derive(Debug)]
struct ParsedFile<T> {
    /// `None` if the file was read so soon after a change that the stamp can't be trusted.
    stamp: Option<Stamp>,
    digest: Digest,
    value: Arc<T>,
}

impl<T> WatchedFile<T> {
    pub(super) fn new(label: &'static str, path: &Path) -> Self {
        Self { label, path: path.to_owned(), last: Mutex::new(None) }
    }

    pub(super) fn optional(label: &'static str, path: Option<&Path>) -> Option<Self> {
        path.map(|path| Self::new(label, path))
    }

    /// Returns the parsed content of the file. Reads and parses it again only if it has changed.
    pub(super) fn get(
        &self,
        now: WallClock,
        parse: impl FnOnce(&str, &Path) -> Result<T, VaultError>,
    ) -> Result<Arc<T>, VaultError> {
        let meta =
            std::fs::metadata(&self.path).map_err(|source| unreadable(self.label, &self.path, source))?;
        let stamp = Stamp::of(&meta);

        let last = || self.last.lock();
        if let Some(known) = last().as_ref()
            && known.stamp == Some(stamp)
            && stamp.is_settled(now)
        {
            return Ok(Arc::clone(&known.value));
        }

        // Parsing an RSA key costs more than a signature, so the same text is not parsed twice.
        let (stamp, text) = read(self.label, &self.path)?;
        let digest = digest(&SHA256, text.as_bytes());
        let value = match self.value_with_digest(&digest) {
            Some(value) => value,
            None => Arc::new(parse(&text, &self.path)?),
        };

        *last() = Some(ParsedFile {
            stamp: stamp.is_settled(now).then_some(stamp),
            digest,
            value: Arc::clone(&value),
        });
        Ok(value)
    }

    fn value_with_digest(&self, digest: &Digest) -> Option<Arc<T>> {
        let last = self.last.lock();
        let known = last.as_ref()?;
        (known.digest.as_ref() == digest.as_ref()).then(|| Arc::clone(&known.value))
    }
}

impl WatchedFile<SigningKey> {
    pub(super) fn key(&self, now: WallClock) -> Result<Arc<SigningKey>, VaultError> {
        self.get(now, parse_key(self.label))
    }
}

impl WatchedFile<Token> {
    pub(super) fn token(&self, now: WallClock) -> Result<Arc<Token>, VaultError> {
        self.get(now, parse_token(self.label))
    }
}

fn unreadable(label: &'static str, path: &Path, source: std::io::Error) -> VaultError {
    VaultError::Read { what: label, path: path.to_owned(), source }
}

/// Reads a text file. Returns its text, which is zeroized when dropped, and the metadata of exactly this
/// content.
pub(super) fn read(label: &'static str, path: &Path) -> Result<(Stamp, Zeroizing<String>), VaultError> {
    let unreadable = |source| unreadable(label, path, source);
    let file = File::open(path).map_err(unreadable)?;
    let meta = file.metadata().map_err(unreadable)?;
    let bytes = read_open_file(&file, SMALL_FILE).map_err(unreadable)?;
    Ok((Stamp::of(&meta), decode_any(&bytes)))
}

/// Like [`read`], for a file whose errors are reported elsewhere.
pub(super) fn try_read(path: &Path) -> Option<Zeroizing<String>> {
    let (_, text) = read("", path).ok()?;
    Some(text)
}

/// A client token and its parsed claims.
pub(super) struct Token {
    pub(super) jwt: SecretString,
    pub(super) claims: ClientClaims,
}

/// Whether the token was issued for this key or contains no key.
pub(super) fn key_matches_token(seed: &SigningKey, token: &ClientClaims) -> bool {
    match (&token.standard.public_key, seed.ed25519_public()) {
        (None, _) => true,
        (Some(claimed), Some(public)) => *claimed == hex::encode(public),
        (Some(_), None) => false,
    }
}

pub(super) fn parse_key(label: &'static str) -> impl Fn(&str, &Path) -> Result<SigningKey, VaultError> {
    move |text, path| {
        SigningKey::from_text(text).map_err(|source| VaultError::Key {
            what: label,
            path: path.to_owned(),
            source,
        })
    }
}

pub(super) fn parse_token(label: &'static str) -> impl Fn(&str, &Path) -> Result<Token, VaultError> {
    move |text, path| {
        let claims = parse_client(text).map_err(|source| VaultError::Token {
            what: label,
            path: path.to_owned(),
            source,
        })?;
        Ok(Token { jwt: SecretString::from(text.trim()), claims })
    }
}

pub(super) fn parse_verify_key(text: &str, path: &Path) -> Result<VerifyKey, VaultError> {
    VerifyKey::from_text(text).map_err(|source| VaultError::Token {
        what: "jwt_verify_cert",
        path: path.to_owned(),
        source,
    })
}

/// A NATS credentials file: a user JWT, and the seed that signs the broker's challenge.
pub(super) struct NatsCredentials {
    pub(super) jwt: SecretString,
    pair: KeyPair,
}

impl NatsCredentials {
    pub(super) fn parse(text: &str, path: &Path) -> Result<Self, VaultError> {
        let unusable = |why| VaultError::NatsCredentials { path: path.to_owned(), why };
        let jwt = block(text, "USER JWT").ok_or_else(|| unusable("it does not contain a user JWT"))?;
        let seed = block(text, "NKEY SEED").ok_or_else(|| unusable("it does not contain a seed"))?;

        // Drop the library's error, since it may contain the seed.
        let pair = KeyPair::from_seed(seed).map_err(|_| unusable("its seed is not valid"))?;
        Ok(Self { jwt: SecretString::from(jwt), pair })
    }

    pub(super) fn sign(&self, nonce: &[u8]) -> Result<Vec<u8>, VaultError> {
        self.pair.sign(nonce).map_err(|_| VaultError::NatsSign)
    }
}

/// The first non-empty line after `-----BEGIN … <name>-----`.
fn block<'t>(text: &'t str, name: &str) -> Option<&'t str> {
    let is_begin = |line: &str| line.starts_with("-----BEGIN") && line.trim_end_matches('-').ends_with(name);
    let mut after_begin = text.lines().map(str::trim).skip_while(|line| !is_begin(line)).skip(1);

    // In an empty block, the next line is its `-----END`.
    after_begin.find(|line| !line.is_empty()).filter(|line| !line.starts_with('-'))
}

#[cfg(test)]
mod tests {
    use secrecy::ExposeSecret as _;

    use super::*;

    fn far_ahead() -> WallClock {
        WallClock::from_seconds(9_000_000_000)
    }

    #[test]
    fn an_unchanged_file_is_parsed_once() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "first").unwrap();
        let watched = WatchedFile::new("test", file.path());
        let get = |now| watched.get(now, |text, _| Ok(text.to_owned())).unwrap();
        let first = get(far_ahead());
        assert!(Arc::ptr_eq(&first, &get(far_ahead())), "answered from memory");
        std::fs::write(file.path(), "other").unwrap();
        // The length is the same, and both writes may fall into one tick of the file system's clock.
        file.as_file().set_modified(std::time::UNIX_EPOCH).unwrap();
        let changed = get(far_ahead());
        assert_eq!(*changed, "other");
        assert!(Arc::ptr_eq(&changed, &get(far_ahead())));
    }

    #[test]
    fn a_file_changed_a_moment_ago_is_read_each_time() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let watched = WatchedFile::new("test", file.path());
        let changed = std::fs::metadata(file.path()).unwrap().ctime();
        let get = |now| watched.get(now, |text, _| Ok(text.to_owned())).unwrap();
        let at = |seconds| WallClock::from_seconds(changed + seconds);
        let trusts_stamp = || watched.last.lock().as_ref().unwrap().stamp.is_some();
        let first = get(at(1));
        // The clock may also be set back.
        for (seconds, is_trusted) in [(1, false), (-5, false), (4, true)] {
            assert!(Arc::ptr_eq(&first, &get(at(seconds))), "the same text is parsed once");
            assert_eq!(trusts_stamp(), is_trusted, "{seconds}");
        }
    }

    #[test]
    fn an_invalid_file_is_not_cached() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let watched = WatchedFile::<String>::new("test", file.path());
        let refuse = |_: &str, _: &Path| Err(VaultError::Panicked);
        assert!(watched.get(far_ahead(), refuse).is_err());
        assert!(watched.get(far_ahead(), refuse).is_err());
        assert!(watched.get(far_ahead(), |text, _| Ok(text.to_owned())).is_ok());
    }

    fn file(jwt: &str, seed: &str) -> String {
        format!(
            "-----BEGIN NATS USER JWT-----\n{jwt}\n------END NATS USER JWT------\n\n\
             ************************* IMPORTANT *************************\n\
             -----BEGIN USER NKEY SEED-----\r\n{seed}\r\n------END USER NKEY SEED------\n"
        )
    }

    #[test]
    fn a_credentials_file_gives_its_token_and_signs_with_its_seed() {
        let pair = KeyPair::new_user();
        let read = NatsCredentials::parse(&file("a.b.c", &pair.seed().unwrap()), Path::new("x")).unwrap();
        assert_eq!(read.jwt.expose_secret(), "a.b.c");
        pair.verify(b"nonce", &read.sign(b"nonce").unwrap()).unwrap();
    }

    #[test]
    fn errors_name_the_problem_without_secrets() {
        let seed = KeyPair::new_user().seed().unwrap();
        for (text, words) in [
            (String::new(), "does not contain a user JWT"),
            (file("", &seed), "does not contain a user JWT"),
            (file("a.b.c", ""), "does not contain a seed"),
            (file("a.b.c", "SUSECRET"), "its seed is not valid"),
        ] {
            let error = NatsCredentials::parse(&text, Path::new("x.creds")).err().unwrap().to_string();
            assert!(
                error.contains(words) && error.contains("x.creds") && !error.contains("SUSECRET"),
                "{error}"
            );
        }
    }
}
