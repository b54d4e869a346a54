//! The client for HashiCorp Vault and OpenBao, which the provisioner and the mesh share. [`VaultClient`]
//! authenticates and sends requests; their content is up to the caller. [`HttpClient`] also serves other requests
//! that carry a secret.

#![warn(unreachable_pub)]

mod http;
mod lease;
mod rate_limit;
mod session;
mod trust;

pub use http::HttpClient;
pub use lease::TokenLife;
pub use session::{VaultAccess, VaultAuth, VaultClient, error_text};

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use quartermaster_common::file::{decode, read_open_file};
use url::{Host, Url};
use zeroize::Zeroizing;

/// Maximum size of a credential file, in bytes.
// limit: certificates, keys, tokens, credentials: {bytes} for a credential of Vault or an HTTP inventory
const MAX_CREDENTIAL: u64 = 64 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Get,
    Post,
    Delete,
}

#[derive(Debug, Clone, Copy)]
pub struct HttpLimits {
    /// For a whole request.
    pub timeout: Duration,
    /// Maximum size of a response, in bytes.
    pub max_body: usize,
}

/// The status and the body of a response.
pub type HttpResponse = (u16, Zeroizing<Vec<u8>>);

/// Why there is no response. It contains neither the URL nor a credential.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct RequestError(pub String);

#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The address is invalid, or would send secrets without encryption.
    #[error(
        "`{0}` is not a valid Vault or OpenBao address: use https://HOST:PORT; http:// is only allowed for a \
            loopback address"
    )]
    Address(String),
    #[error("`{0}` is not a valid mount or path in Vault or OpenBao")]
    Mount(String),
    #[error("cannot use {path}")]
    File { path: String, source: std::io::Error },
    #[error("{path} has mode {mode:04o}, but a credentials file must have mode 0400 or 0600")]
    TooOpen { path: String, mode: u32 },
    #[error("{path} does not contain PEM certificates")]
    Certificates { path: String },
    #[error("could not set up the HTTPS client: {0}")]
    Client(String),
}

/// Whether a file with these permission bits may hold a credential.
pub type IsPrivate = fn(&Path, u32) -> bool;

/// Whether others in the network can't read requests to this address.
pub fn is_confidential(url: &Url) -> bool {
    let is_loopback = match url.host() {
        Some(Host::Ipv4(host)) => host.is_loopback(),
        Some(Host::Ipv6(host)) => host.is_loopback(),
        Some(Host::Domain(host)) => host == "localhost",
        None => false,
    };
    url.scheme() == "https" || url.scheme() == "http" && is_loopback
}

/// Reads a credential from a file with a single line.
pub fn read_credential(path: &Path, is_private: IsPrivate) -> Result<Zeroizing<String>, SetupError> {
    let file_error = |source| SetupError::File { path: path.display().to_string(), source };
    let handle = std::fs::File::open(path).map_err(file_error)?;
    let metadata = handle.metadata().map_err(file_error)?;
    let mode = metadata.permissions().mode() & 0o7777;
    if !is_private(path, mode) {
        return Err(SetupError::TooOpen { path: path.display().to_string(), mode });
    }
    let bytes = read_open_file(&handle, MAX_CREDENTIAL).map_err(file_error)?;
    let mut text = decode(&bytes).map_err(|error| file_error(std::io::Error::other(error)))?;
    let length = text.trim_end_matches(['\r', '\n']).len();
    text.truncate(length);
    Ok(text)
}
