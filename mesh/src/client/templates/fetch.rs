//! Fetches archives from the location in a plan.

use std::{io, path::Path, sync::LazyLock, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE};
use quartermaster_proto::mesh::{plan::Reference, report::MissingReason};
use reqwest::{Client, StatusCode, redirect};
use serde::Deserialize;
use tokio::{fs::File, io::AsyncReadExt as _, sync::Mutex, time::timeout};

use crate::{
    archive::MAX_FETCHED,
    client::bus::{Bus, ConsumerError, DeliverPolicy, StreamFilter, read_all},
};

/// Timeout for a fetch.
const LIMIT: Duration = Duration::from_mins(1);
/// Maximum number of redirects. All of them must use HTTPS.
const MAX_REDIRECTS: usize = 3;

/// Why an archive could not be fetched.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// The archive isn't available yet.
    #[error("it does not exist ({})", .0.name())]
    Waiting(MissingReason),
    #[error("it has more than {MAX_FETCHED} bytes")]
    TooLong,
    /// The content can't be an archive.
    #[error("{0}")]
    Failed(String),
}

/// Fetches archives from the broker's object store, from files, or over HTTPS with the system's root certificates.
#[derive(Debug)]
pub struct Fetcher {
    bus: Option<Bus>,
    /// Created when it is first needed, because it loads all root certificates.
    web: LazyLock<Option<Client>>,
    /// Ensures that only one object is read at a time, because an account can't read more.
    object: Mutex<()>,
}

impl Fetcher {
    /// Creates a fetcher. Without `bus`, objects in the object store are reported as not available yet.
    pub fn new(bus: Option<Bus>) -> Self {
        // This fails if another part of the process has already installed a provider, which does no harm.
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let web = || {
            let redirects = redirect::Policy::limited(MAX_REDIRECTS);
            Client::builder().https_only(true).redirect(redirects).referer(false).timeout(LIMIT).build().ok()
        };
        Self { bus, web: LazyLock::new(web), object: Mutex::default() }
    }

    pub async fn fetch(&self, reference: &Reference) -> Result<Vec<u8>, FetchError> {
        let _turn = match reference {
            Reference::NatsObject { .. } => Some(self.object.lock().await),
            Reference::File(_) | Reference::Https(_) => None,
        };
        let fetched = async {
            match reference {
                Reference::File(path) => file(Path::new(path)).await,
                Reference::Https(address) => self.web(address).await,
                Reference::NatsObject { bucket, name } => match &self.bus {
                    Some(bus) => object(bus, bucket, name).await,
                    None => Err(FetchError::Waiting(MissingReason::NoAnswer)),
                },
            }
        };
        timeout(LIMIT, fetched).await.unwrap_or(Err(FetchError::Waiting(MissingReason::NoAnswer)))
    }

    async fn web(&self, address: &str) -> Result<Vec<u8>, FetchError> {
        let silent = |error: reqwest::Error| {
            tracing::debug!(error = %error.without_url(), "could not fetch an archive");
            FetchError::Waiting(MissingReason::NoAnswer)
        };
        let Some(web) = &*self.web else { return Err(FetchError::Waiting(MissingReason::NoAnswer)) };
        let mut answer = web.get(address).send().await.map_err(silent)?;
        match answer.status() {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND | StatusCode::GONE => {
                return Err(FetchError::Waiting(MissingReason::Absent));
            }
            _ => return Err(FetchError::Waiting(MissingReason::NoAnswer)),
        }
        let mut bytes = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(silent)? {
            if bytes.len() + chunk.len() > MAX_FETCHED {
                return Err(FetchError::TooLong);
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }
}

async fn file(path: &Path) -> Result<Vec<u8>, FetchError> {
    let unreadable = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => FetchError::Waiting(MissingReason::Absent),
        _ => FetchError::Waiting(MissingReason::NoAnswer),
    };
    let file = File::open(path).await.map_err(unreadable)?;
    let mut bytes = Vec::new();
    let limit = u64::try_from(MAX_FETCHED).unwrap_or(u64::MAX).saturating_add(1);
    file.take(limit).read_to_end(&mut bytes).await.map_err(unreadable)?;
    if bytes.len() > MAX_FETCHED { Err(FetchError::TooLong) } else { Ok(bytes) }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredObject {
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

/// Reads a whole object from a JetStream object store, with our own consumers. Fails if it doesn't exist, if the broker doesn't
/// respond, or if its format isn't supported.
async fn object(bus: &Bus, bucket: &str, name: &str) -> Result<Vec<u8>, FetchError> {
    let stream = format!("OBJ_{bucket}");
    let target = |filter: String| StreamFilter { stream: stream.clone(), filter, is_bucket: false };
    let about = target(format!("$O.{bucket}.M.{}", URL_SAFE.encode(name)));
    let found = read_all(bus, &about, DeliverPolicy::LastPerSubject, 1, 64 * 1024)
        .await
        .map_err(|error| waiting(&error))?;
    let Some(info) = found.into_iter().next().and_then(|entry| entry.body) else {
        return Err(FetchError::Waiting(MissingReason::Absent));
    };
    let info: StoredObject =
        serde_json::from_slice(&info).map_err(|_| FetchError::Waiting(MissingReason::NoAnswer))?;
    if info.deleted {
        return Err(FetchError::Waiting(MissingReason::Absent));
    }
    if info.options.link.is_some() || !info.nuid.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(FetchError::Failed("the object is a link or cannot be read".to_owned()));
    }
    if info.size > MAX_FETCHED {
        return Err(FetchError::TooLong);
    }
    if info.size == 0 {
        return Ok(Vec::new());
    }
    let chunks = target(format!("$O.{bucket}.C.{}", info.nuid));
    let found = read_all(bus, &chunks, DeliverPolicy::All, info.chunks, MAX_FETCHED)
        .await
        .map_err(|error| waiting(&error))?;
    let bytes: Vec<u8> = found.into_iter().filter_map(|entry| entry.body).flatten().collect();
    // The size doesn't match if the object is being replaced at the moment.
    if bytes.len() == info.size { Ok(bytes) } else { Err(FetchError::Waiting(MissingReason::NoAnswer)) }
}

const fn waiting(error: &ConsumerError) -> FetchError {
    match error {
        ConsumerError::NoStream => FetchError::Waiting(MissingReason::NoBucket),
        _ => FetchError::Waiting(MissingReason::NoAnswer),
    }
}
