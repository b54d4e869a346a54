//! Connects the web listener with the [`ApiContext`], which executes requests such as `status` or `pause`. It also
//! reads the listener's tokens for reading and for changes, and its certificate.
//!
//! The certificate is reloaded during a TLS handshake if its files have changed. If the new pair can't be used, the
//! error is logged once and the old one stays in use.

use std::fmt;
use std::io::Read as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_rt::Arbiter;
use parking_lot::Mutex;
use quartermaster_actors::metrics::MetricsHandle;
use quartermaster_common::file::{SMALL_FILE, decode, read_any_text};
use quartermaster_common::tls::{KeyPairError, certified_key};
use quartermaster_proto::choria::certificate::certificates;
use quartermaster_proto::choria::pem::{PemError, private_key};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use secrecy::SecretString;
use zeroize::Zeroizing;

use crate::api::{ApiContext, run_for_cluster};
use crate::config::ListenTls;
use crate::config::settings::Config;
use crate::web::{
    AccessSettings, BoundWeb, MAX_TOKEN, MIN_TOKEN, RunOperation, TokenFileError, TokenSource, WebError,
    WebState,
};

/// The permissions that a token file must not have: writing for the group, and everything for others.
const FORBIDDEN_MODE: u32 = 0o027;
/// How much of a token file is read, in bytes. It is more than a token may have, so that a longer one is
/// noticed.
const MAX_TOKEN_FILE: usize = MAX_TOKEN + 64;

/// Starts to serve on the bound listener.
pub(super) fn serve(
    bound: BoundWeb,
    config: &Config,
    metrics: MetricsHandle,
    api: &Arc<ApiContext>,
) -> Result<Arbiter, WebError> {
    let source = |file: PathBuf| -> TokenSource { Arc::new(move || read_token(&file)) };
    let tls = config.listen_tls.clone().map(ReloadingCertificate::server).transpose();
    let tls = tls.map_err(|error| WebError::Tls(Box::new(error)))?;
    let access = AccessSettings {
        admin: config.web.admin_token_file.clone().map(source),
        read: config.web.read_token_file.clone().map(source),
        anonymous_read: config.web.anonymous_read,
        names: config.web.names.clone(),
        tls: tls.is_some(),
    };

    let running = api.clone();
    let run: RunOperation = Arc::new(move |operation, fields| run_for_cluster(&running, operation, fields));
    let state = WebState { metrics, api: api.clone(), run, access };
    bound.serve(state, tls)
}

/// Reads a token file. It must contain one line of the allowed length and must not be writable by the group
/// or accessible for others.
pub(crate) fn read_token(path: &Path) -> Result<SecretString, TokenFileError> {
    let file = std::fs::File::open(path).map_err(TokenFileError::Unreadable)?;
    let metadata = file.metadata().map_err(TokenFileError::Unreadable)?;
    if !metadata.is_file() {
        return Err(TokenFileError::NoFile);
    }
    let mode = metadata.permissions().mode() & 0o7777;
    if mode & FORBIDDEN_MODE != 0 {
        return Err(TokenFileError::Open { mode });
    }

    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_TOKEN_FILE));
    let limit = u64::try_from(MAX_TOKEN_FILE).unwrap_or(u64::MAX);
    file.take(limit).read_to_end(&mut bytes).map_err(TokenFileError::Unreadable)?;
    let text = decode(&bytes).map_err(|_| TokenFileError::NoText)?;

    let token = text.trim_end();
    if !(MIN_TOKEN..=MAX_TOKEN).contains(&token.len()) {
        return Err(TokenFileError::Length { length: token.len() });
    }
    if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(TokenFileError::NoText);
    }
    Ok(SecretString::from(token))
}

/// Shortest time between two checks of the files. They are checked during TLS handshakes.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Why the listener's certificate can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ListenTlsError {
    #[error("cannot read `{}`", .0.display())]
    Read(PathBuf, #[source] std::io::Error),
    #[error("`{}` cannot be used", .0.display())]
    Content(PathBuf, #[source] PemError),
    #[error(transparent)]
    KeyPair(#[from] KeyPairError),
    #[error("failed to set up TLS")]
    Unusable(#[source] rustls::Error),
}

/// Reads the certificate chain and the private key.
pub(crate) fn read_certificate(files: &ListenTls) -> Result<CertifiedKey, ListenTlsError> {
    let chain = read_pem(&files.certificate, certificates)?;
    Ok(certified_key(chain, read_pem(&files.key, private_key)?.der())?)
}

fn read_pem<T>(path: &Path, parse: fn(&str) -> Result<T, PemError>) -> Result<T, ListenTlsError> {
    let text =
        read_any_text(path, SMALL_FILE).map_err(|source| ListenTlsError::Read(path.to_owned(), source))?;
    parse(&text).map_err(|source| ListenTlsError::Content(path.to_owned(), source))
}

/// The metadata that shows whether a file was changed or replaced.
#[derive(PartialEq)]
struct PemFileStamp {
    mtime: i64,
    mtime_nsec: i64,
    inode: u64,
}

/// The stamps of the certificate and of the key; `None` if a file's metadata can't be read.
type FileStamps = [Option<PemFileStamp>; 2];

struct LoadedCertificate {
    key: Arc<CertifiedKey>,
    stamp: FileStamps,
    checked: Instant,
}

/// Resolves to the current certificate. If a new pair can't be used, the error is logged and the old one
/// stays in use.
pub(super) struct ReloadingCertificate {
    files: ListenTls,
    current: Mutex<LoadedCertificate>,
}

/// Leaves out the private key.
impl fmt::Debug for ReloadingCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReloadingCertificate").field("files", &self.files).finish_non_exhaustive()
    }
}

impl ReloadingCertificate {
    /// TLS settings that use the certificate: TLS 1.2 or newer, no client certificates.
    pub(super) fn server(files: ListenTls) -> Result<ServerConfig, ListenTlsError> {
        let current = LoadedCertificate {
            stamp: stamp(&files),
            key: Arc::new(read_certificate(&files)?),
            checked: Instant::now(),
        };
        let certificate = Self { files, current: Mutex::new(current) };

        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
            .map_err(ListenTlsError::Unusable)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(certificate));
        Ok(config)
    }

    /// The certificate to present at this time.
    fn key_at(&self, now: Instant) -> Arc<CertifiedKey> {
        let mut current = self.current.lock();
        if now.saturating_duration_since(current.checked) >= CHECK_EVERY {
            current.checked = now;
            self.reload_if_changed(&mut current);
        }
        Arc::clone(&current.key)
    }

    fn reload_if_changed(&self, current: &mut LoadedCertificate) {
        let stamp = stamp(&self.files);
        if stamp == current.stamp {
            return;
        }

        // The stamp of unusable files is kept too, so that their error is logged only once.
        current.stamp = stamp;
        match read_certificate(&self.files) {
            Ok(key) => {
                current.key = Arc::new(key);
                tracing::info!(component = "web", "Loaded the new certificate of the web listener");
            }
            Err(error) => {
                let error = quartermaster_common::text::chain(&error);
                tracing::error!(
                    component = "web",
                    "The new certificate cannot be used, keeping the old one: {error}"
                );
            }
        }
    }
}

impl ResolvesServerCert for ReloadingCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.key_at(Instant::now()))
    }
}

fn stamp(files: &ListenTls) -> FileStamps {
    [&files.certificate, &files.key].map(|path| {
        let metadata = std::fs::metadata(path).ok()?;
        Some(PemFileStamp {
            mtime: metadata.mtime(),
            mtime_nsec: metadata.mtime_nsec(),
            inode: metadata.ino(),
        })
    })
}

#[cfg(test)]
mod tests {

    use secrecy::ExposeSecret as _;

    use super::*;

    fn read(content: &str, mode: u32) -> Result<String, String> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        std::fs::write(&file, content).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        read_token(&file).map(|token| token.expose_secret().to_owned()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_line_of_a_private_file_is_a_token() {
        assert_eq!(read("0123456789abcdef\n", 0o600), Ok("0123456789abcdef".to_owned()));
        assert_eq!(read("0123456789abcdef", 0o440), Ok("0123456789abcdef".to_owned()));
    }

    #[test]
    fn a_file_for_everybody_is_refused() {
        for mode in [0o644, 0o602, 0o620, 0o601] {
            assert!(
                read("0123456789abcdef", mode).unwrap_err().contains("can read or change the token file"),
                "{mode:o}"
            );
        }
    }

    #[test]
    fn what_is_no_token_is_refused() {
        assert!(read("short\n", 0o600).unwrap_err().contains("5 characters"));
        assert!(read("", 0o600).unwrap_err().contains("0 characters"));
        assert!(read("0123456789\nabcdef0123", 0o600).unwrap_err().contains("one line"));
        assert!(read("0123456789 abcdef", 0o600).unwrap_err().contains("one line"));
        assert!(read(&"x".repeat(MAX_TOKEN + 1), 0o600).unwrap_err().contains("1025 characters"));
        assert!(read(&"é".repeat(20), 0o600).unwrap_err().contains("one line"));
        assert!(matches!(read_token(Path::new("/no/such/file")), Err(TokenFileError::Unreadable(_))));
        assert!(matches!(read_token(Path::new("/")), Err(TokenFileError::NoFile)));
    }

    fn write(files: &ListenTls, name: &str) {
        let issued = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        std::fs::write(&files.certificate, issued.cert.pem()).unwrap();
        std::fs::write(&files.key, issued.signing_key.serialize_pem()).unwrap();
    }

    #[test]
    fn a_changed_certificate_is_shown_and_a_broken_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let files = ListenTls { certificate: at("c.pem"), key: at("k.pem") };
        write(&files, "one.example.net");
        let key = Arc::new(read_certificate(&files).unwrap());
        let born = Instant::now();
        let current =
            Mutex::new(LoadedCertificate { key: Arc::clone(&key), stamp: [None, None], checked: born });
        let certificate = ReloadingCertificate { files: files.clone(), current };
        write(&files, "two.example.net");
        assert_eq!(certificate.key_at(born).cert, key.cert, "not checked again yet");
        let second = certificate.key_at(born + CHECK_EVERY);
        assert_ne!(second.cert, key.cert);
        std::fs::write(&files.key, "nothing").unwrap();
        certificate.current.lock().stamp = [None, None];
        assert_eq!(certificate.key_at(born + CHECK_EVERY * 2).cert, second.cert);
    }

    #[test]
    fn what_is_wrong_with_the_files_is_said() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let files = ListenTls { certificate: at("c.pem"), key: at("k.pem") };
        assert!(matches!(read_certificate(&files), Err(ListenTlsError::Read(..))));
        write(&files, "one.example.net");
        std::fs::write(&files.certificate, "").unwrap();
        let empty = quartermaster_common::text::causes(&read_certificate(&files).unwrap_err());
        assert!(
            empty.ends_with("c.pem` cannot be used: it does not contain a certificate in PEM"),
            "{empty}"
        );
        write(&files, "one.example.net");
        let other = rcgen::generate_simple_self_signed(["x".to_owned()]).unwrap();
        std::fs::write(&files.key, other.signing_key.serialize_pem()).unwrap();
        assert_eq!(
            read_certificate(&files).unwrap_err().to_string(),
            "the certificate does not match the key"
        );
        assert!(ReloadingCertificate::server(files).is_err());
    }
}
