//! Fetches template archives, verifies their digests and caches them.
//!
//! A plan names an archive by its place and its digest. [`TemplateStore`] looks for it in memory, then in the
//! [`Cache`] on disk, and only then has the [`Fetcher`] get it. An archive is in memory only once, and
//! concurrent calls for it share one fetch.

use std::collections::{BTreeSet, HashMap};
use std::fs::{File, Permissions};
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;
use std::{fs, io};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use quartermaster_common::durable;
use quartermaster_mesh_proto::plan::{Digest, Reference, Templates as TemplatesPlan};
use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_render::archive;
use quartermaster_mesh_render::archive::{FetchError, MAX_FETCHED, Templates};
use reqwest::{Client, StatusCode, redirect};
use rustix::fs::{Timespec, Timestamps, UTIME_NOW, futimens};
use serde::Deserialize;
use tokio::io::AsyncReadExt as _;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::broker::backoff::RetryDelays;
use crate::broker::{BrokerConnection, ConsumerError, DeliverPolicy, StreamFilter, read_all};
use crate::logged::OrLog as _;

/// Why an archive can't be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unavailable {
    pub error: FetchError,
    /// The backoff for the next attempt; `None` if only another plan can help.
    pub retry: Option<RetryDelays>,
}

type LoadResult = Result<Arc<Templates>, Unavailable>;

/// An archive while any module uses it. It is locked while it is being loaded.
type SharedArchive = Arc<Mutex<Weak<Templates>>>;

/// Loads archives. Each one is in memory only once, for all modules that use it, and on disk for the next
/// start.
#[derive(Debug)]
pub struct TemplateStore {
    fetcher: Fetcher,
    cache: Option<Cache>,
    in_memory: Mutex<HashMap<Digest, SharedArchive>>,
}

impl TemplateStore {
    /// Without a cache, archives are fetched again after every start.
    pub fn new(fetcher: Fetcher, cache: Option<Cache>) -> Self {
        Self { fetcher, cache, in_memory: Mutex::default() }
    }

    /// Tries once to load an archive. Concurrent calls for the same archive share one fetch.
    pub async fn get(&self, plan: &TemplatesPlan) -> Result<Arc<Templates>, Unavailable> {
        let shared = self.shared_archive(plan.digest).await;
        let mut archive = shared.lock().await;
        if let Some(templates) = archive.upgrade() {
            return Ok(templates);
        }

        let templates = self.obtain(plan).await?;
        *archive = Arc::downgrade(&templates);
        Ok(templates)
    }

    /// Returns the place of an archive in memory, and drops those that are no longer needed.
    async fn shared_archive(&self, digest: Digest) -> SharedArchive {
        let mut all = self.in_memory.lock().await;
        all.retain(|_, shared| {
            let is_requested = Arc::strong_count(shared) > 1;
            is_requested || shared.try_lock().is_ok_and(|templates| templates.strong_count() > 0)
        });

        Arc::clone(all.entry(digest).or_default())
    }

    /// Loads an archive from the cache, or else fetches it.
    async fn obtain(&self, plan: &TemplatesPlan) -> LoadResult {
        let digest = plan.digest;
        if let Some(cache) = self.cache.clone() {
            let loaded = spawn_blocking(move || Some(read(&cache.load(&digest)?))).await;
            if let Ok(Some(attempt)) = loaded {
                return attempt;
            }
        }

        let bytes = self.fetcher.fetch(&plan.reference).await.map_err(|error| {
            let is_waiting = matches!(error, FetchError::Waiting(_));
            let retry = if is_waiting { RetryDelays::NO_ANSWER } else { RetryDelays::WRONG_ARCHIVE };
            Unavailable { error, retry: Some(retry) }
        })?;

        let cache = self.cache.clone();
        let verified = spawn_blocking(move || verify_and_cache(&bytes, digest, cache.as_ref()));
        // A panic while reading the archive is a bug in this program. The archive is tried again later.
        verified.await.unwrap_or_else(|_| {
            Err(failed("the template archive cannot be read".to_owned(), Some(RetryDelays::WRONG_ARCHIVE)))
        })
    }

    /// Deletes the cached archives that no plan has named for a day.
    pub fn sweep(&self, named: BTreeSet<Digest>) {
        if let Some(cache) = self.cache.clone() {
            // The result doesn't matter.
            drop(spawn_blocking(move || cache.sweep(&named)));
        }
    }

    /// Adds an archive that is kept as long as the caller holds it.
    #[cfg(test)]
    pub async fn insert(&self, digest: Digest, templates: &Arc<Templates>) {
        self.in_memory.lock().await.insert(digest, Arc::new(Mutex::new(Arc::downgrade(templates))));
    }
}

fn verify_and_cache(bytes: &[u8], digest: Digest, cache: Option<&Cache>) -> LoadResult {
    let found = Digest::of(bytes);
    if found != digest {
        let what =
            format!("the template archive has the digest {found}, but the module's plan requires {digest}");
        return Err(failed(what, Some(RetryDelays::WRONG_ARCHIVE)));
    }

    if let Some(cache) = cache
        && let Err(error) = cache.store(&digest, bytes)
    {
        tracing::warn!(component = "client", %error, "could not cache a template archive");
    }
    read(bytes)
}

/// Parses an archive with the right digest. There is no retry for an invalid one, because only a different
/// plan can help.
fn read(bytes: &[u8]) -> LoadResult {
    archive::read(bytes).map(Arc::new).map_err(|error| failed(error.to_string(), None))
}

const fn failed(reason: String, retry: Option<RetryDelays>) -> Unavailable {
    Unavailable { error: FetchError::Failed(reason), retry }
}

const FETCH_TIMEOUT: Duration = Duration::from_mins(1);
/// Largest description of an object that is read, in bytes.
const MAX_INFO: usize = 64 * 1024;
/// Maximum number of redirects. All of them must use HTTPS.
const MAX_REDIRECTS: usize = 3;

const NO_ANSWER: FetchError = FetchError::Waiting(MissingReason::NoAnswer);
const ABSENT: FetchError = FetchError::Waiting(MissingReason::Absent);

/// Fetches archives from the broker's object store, from files, or over HTTPS with the system's root
/// certificates.
#[derive(Debug)]
pub struct Fetcher {
    connection: Option<BrokerConnection>,
    /// Created when it is first needed, because it loads all root certificates.
    http_client: LazyLock<Option<Client>>,
    /// Ensures that only one object is read at a time. The broker allows an account one consumer for that,
    /// which a second read would take over.
    object: Mutex<()>,
}

impl Fetcher {
    /// Creates a fetcher. Without `connection`, objects in the object store are reported as not available yet.
    pub fn new(connection: Option<BrokerConnection>) -> Self {
        // This fails if another part of the process has already installed a provider, which does no harm.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

        let http_client = || {
            let redirects = redirect::Policy::limited(MAX_REDIRECTS);
            Client::builder()
                .user_agent(quartermaster_common::USER_AGENT)
                .https_only(true)
                .redirect(redirects)
                .referer(false)
                .timeout(FETCH_TIMEOUT)
                .build()
                .or_log("create the HTTP client")
        };
        Self { connection, http_client: LazyLock::new(http_client), object: Mutex::default() }
    }

    pub async fn fetch(&self, reference: &Reference) -> Result<Vec<u8>, FetchError> {
        let _turn = match reference {
            Reference::NatsObject { .. } => Some(self.object.lock().await),
            Reference::File(_) | Reference::Https(_) => None,
        };

        let fetched = async {
            match reference {
                Reference::File(path) => fetch_file(Path::new(path)).await,
                Reference::Https(address) => self.fetch_https(address).await,
                Reference::NatsObject { bucket, name } => {
                    fetch_object(self.connection.as_ref().ok_or(NO_ANSWER)?, bucket, name).await
                }
            }
        };
        timeout(FETCH_TIMEOUT, fetched).await.unwrap_or(Err(NO_ANSWER))
    }

    async fn fetch_https(&self, address: &str) -> Result<Vec<u8>, FetchError> {
        let request_failed = |error: reqwest::Error| no_answer(&error.without_url());
        let Some(http_client) = &*self.http_client else { return Err(NO_ANSWER) };

        let mut answer = http_client.get(address).send().await.map_err(request_failed)?;
        match answer.status() {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND | StatusCode::GONE => return Err(ABSENT),
            status => return Err(no_answer(&status)),
        }

        let mut bytes = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(request_failed)? {
            if bytes.len() + chunk.len() > MAX_FETCHED {
                return Err(FetchError::TooLong);
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }
}

/// Reports only say that there was no answer, so the cause is logged.
fn no_answer(error: &dyn std::fmt::Display) -> FetchError {
    tracing::debug!(component = "client", %error, "could not fetch a template archive");
    NO_ANSWER
}

async fn fetch_file(path: &Path) -> Result<Vec<u8>, FetchError> {
    let unreadable = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => ABSENT,
        _ => no_answer(&error),
    };

    let file = tokio::fs::File::open(path).await.map_err(unreadable)?;
    let mut bytes = Vec::new();
    let limit = u64::try_from(MAX_FETCHED).unwrap_or(u64::MAX).saturating_add(1);
    file.take(limit).read_to_end(&mut bytes).await.map_err(unreadable)?;

    if bytes.len() > MAX_FETCHED { Err(FetchError::TooLong) } else { Ok(bytes) }
}

/// The entry that describes an object in a NATS object store.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredObject {
    /// The ID in the subject of its chunks.
    nuid: String,
    size: usize,
    chunks: u64,
    deleted: bool,
    options: ObjectOptions,
}

#[derive(Default, Deserialize)]
struct ObjectOptions {
    link: Option<serde::de::IgnoredAny>,
}

/// Reads a whole object from a JetStream object store, with our own consumers. Fails if it doesn't exist, if
/// the broker doesn't respond, or if its format isn't supported.
async fn fetch_object(
    connection: &BrokerConnection,
    bucket: &str,
    name: &str,
) -> Result<Vec<u8>, FetchError> {
    let waiting = |error| match error {
        ConsumerError::NoStream => FetchError::Waiting(MissingReason::NoBucket),
        _ => no_answer(&error),
    };
    let stream = format!("OBJ_{bucket}");
    let target = |filter: String| StreamFilter { stream: stream.clone(), filter, is_bucket: false };

    let info_filter = target(format!("$O.{bucket}.M.{}", URL_SAFE.encode(name)));
    let found = read_all(connection, &info_filter, DeliverPolicy::LastPerSubject, 1, MAX_INFO)
        .await
        .map_err(waiting)?;
    let info = found.into_iter().next().and_then(|entry| entry.body).ok_or(ABSENT)?;
    let info: StoredObject =
        serde_json::from_slice(&info).or_log("read the metadata of a template archive").ok_or(NO_ANSWER)?;

    if info.deleted {
        return Err(ABSENT);
    }

    // The ID becomes part of a subject filter, so it must have no dots or wildcards.
    if info.options.link.is_some() || !info.nuid.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(FetchError::Failed(
            "the archive in the object store is a link or cannot be read".to_owned(),
        ));
    }
    if info.size > MAX_FETCHED {
        return Err(FetchError::TooLong);
    }
    if info.size == 0 {
        return Ok(Vec::new());
    }

    let chunks = target(format!("$O.{bucket}.C.{}", info.nuid));
    let found =
        read_all(connection, &chunks, DeliverPolicy::All, info.chunks, MAX_FETCHED).await.map_err(waiting)?;
    let bytes: Vec<u8> = found.into_iter().filter_map(|entry| entry.body).flatten().collect();
    // The size doesn't match if the object is being replaced at the moment.
    if bytes.len() == info.size { Ok(bytes) } else { Err(NO_ANSWER) }
}

/// How long an archive is kept that is no longer named in any plan.
const UNUSED_ARCHIVE_LIFETIME: Duration = Duration::from_hours(24);

/// An operation on the cache failed.
#[derive(Debug, thiserror::Error)]
#[error("failed to {doing} in the template cache")]
pub struct CacheError {
    doing: &'static str,
    source: io::Error,
}

/// The directory with the archives.
#[derive(Debug, Clone)]
pub struct Cache(PathBuf);

impl Cache {
    /// Opens the cache in this directory. It is created if it doesn't exist, and only its owner can access
    /// it.
    pub fn open(directory: PathBuf) -> Result<Self, CacheError> {
        let fault = |source| CacheError { doing: "create the directory", source };
        durable::create_private_folder(&directory).map_err(fault)?;
        fs::set_permissions(&directory, Permissions::from_mode(0o700)).map_err(fault)?;
        Ok(Self(directory))
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.0.join(format!("sha256-{}", digest.hex()))
    }

    /// Returns the archive with this digest, or `None` if it is missing or corrupted. A corrupted one is
    /// deleted.
    pub fn load(&self, digest: &Digest) -> Option<Vec<u8>> {
        let path = self.path(digest);
        let mut bytes = Vec::new();
        let limit = u64::try_from(MAX_FETCHED).ok()? + 1;

        let file = File::open(&path).or_log("open a cached archive")?;
        file.take(limit).read_to_end(&mut bytes).or_log("read a cached archive")?;
        if Digest::of(&bytes) == *digest {
            return Some(bytes);
        }

        tracing::warn!(component = "client", %digest, "a cached template archive is corrupted and will be \
            fetched again");
        fs::remove_file(&path).or_log("remove a cached archive");
        None
    }

    /// Stores an archive atomically, so that it is never incomplete.
    pub fn store(&self, digest: &Digest, bytes: &[u8]) -> Result<(), CacheError> {
        durable::replace(&self.path(digest), bytes)
            .map_err(|source| CacheError { doing: "save an archive", source })
    }

    /// Deletes the archives that no plan has named for a day. Call this regularly with the digests of all
    /// archives that plans name.
    pub fn sweep(&self, named: &BTreeSet<Digest>) {
        let Some(entries) = fs::read_dir(&self.0).or_log("list the cached archives") else { return };
        let named: BTreeSet<PathBuf> = named.iter().map(|digest| self.path(digest)).collect();

        for path in entries.flatten().map(|entry| entry.path()) {
            if named.contains(&path) {
                touch(&path);
            } else if is_old(&path) {
                fs::remove_file(&path).or_log("remove a cached archive");
            }
        }
    }
}

/// The modification time of a file is the last time that a plan named the archive.
fn touch(path: &Path) {
    let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
    if let Some(file) = File::open(path).or_log("open a cached archive") {
        futimens(&file, &Timestamps { last_access: now, last_modification: now })
            .or_log("mark a cached archive as used");
    }
}

fn is_old(path: &Path) -> bool {
    let modified = fs::symlink_metadata(path).and_then(|metadata| metadata.modified());
    modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > UNUSED_ARCHIVE_LIFETIME))
}

#[cfg(test)]
mod tests;
