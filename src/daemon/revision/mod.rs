//! The digest of everything that decides what servers get, such as the rules or the helper.
//!
//! A new digest means a new revision, which ends an automatic pause. So only what the site has written counts,
//! and neither our defaults nor the order of our keys: an upgrade must not change the digest.

mod migrate;

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use parking_lot::Mutex;
use quartermaster_actors::helper::HelperWords;
use quartermaster_actors::rules::Rules;
use quartermaster_providers::provider::{HELPER_PROVIDER, ProviderHandle, changed_code};
use serde_json::Value;

use crate::config::settings::Config;

/// For a larger file, its size and modification time are hashed instead of its content.
const MAX_HASHED_BYTES: u64 = 4 << 20;
/// Length of a revision's digest, in hexadecimal digits.
const DIGEST_LENGTH: usize = 8;
/// The keys that only say how an instance works, and how fast. They can't correct what servers get.
const KEYS_OUTSIDE_REVISION: &[&str] = &[
    "admission",
    "broker_port",
    "broker_provisioning_password",
    "broker_provisioning_password_file",
    "choria_cfg",
    "choria_config",
    "cluster",
    "control",
    "facts_key_file",
    "files",
    "helper_dry_run",
    "identity",
    "in_flight",
    "interval",
    "leader_election",
    "lifecycle_component",
    "listen",
    "listen_tls",
    "logfile",
    "loglevel",
    "monitor_port",
    "operators",
    "queue",
    "rego_policy",
    "renewal.ask_servers",
    "renewal.between",
    "renewal.max_failures",
    "renewal.put_back_within",
    "renewal.rate",
    "renewal.window",
    "retry",
    "site",
    "staging",
    "state_dir",
    "web",
    "workers",
];

/// Inode, size, and the seconds and nanoseconds of the last change of a file; `None` without metadata. Its
/// debug form can be part of the digest, so another type would change revisions.
type FileStamp = Option<(u64, u64, i64, i64)>;

/// Shows without reading the files whether the digest has to be computed again.
#[derive(PartialEq)]
struct RevisionStamp {
    files: Vec<FileStamp>,
    rules_digest: Vec<u8>,
}

/// The digest of the configuration and the files that decide what servers get, which are read again when they
/// change.
pub(super) struct RevisionDigest {
    /// The settings to hash: first in the current format, then in those of earlier releases.
    settings: Vec<String>,
    /// The helper's arguments, which the view of the configuration hides.
    arguments: String,
    /// The helper, and `jwt_verify_cert` and the CA if they are files.
    files: Vec<PathBuf>,
    rules: Option<Arc<Rules>>,
    /// `None` unless the helper is a provider.
    helper: Option<ProviderHandle>,
    cached: Mutex<Option<(RevisionStamp, Arc<[String]>)>>,
}

impl RevisionDigest {
    pub(super) fn new(config: &Config) -> Self {
        let relevant = relevant_settings(config);
        let mut settings = vec![relevant.to_string()];
        settings.extend(migrate::settings(config, &relevant));
        let arguments = format!("{:?}", config.helper.arguments);

        let mut files = Vec::new();
        if config.rules.is_none() {
            files.push(HelperWords::new(&config.helper.program, &config.helper.arguments).file());
        }
        files.extend(config.vault.jwt_verify_cert.iter().map(PathBuf::from).filter(|path| path.is_file()));
        if let Some(certificates) = &config.vault.certificates
            && let Some(ca) = &certificates.ca
        {
            files.push(ca.certificate.clone());
        }

        Self { settings, arguments, files, rules: None, helper: None, cached: Mutex::new(None) }
    }

    pub(super) fn with_rules(self, rules: Option<Arc<Rules>>) -> Self {
        Self { rules, ..self }
    }

    pub(crate) fn with_providers(self, providers: Vec<ProviderHandle>) -> Self {
        Self { helper: providers.into_iter().find(|provider| provider.name() == HELPER_PROVIDER), ..self }
    }

    pub(super) fn current(&self) -> String {
        self.all().first().cloned().unwrap_or_default()
    }

    /// The digests that earlier releases give the same files, the latest release first.
    pub(super) fn earlier(&self) -> Vec<String> {
        self.all().iter().skip(1).cloned().collect()
    }

    fn all(&self) -> Arc<[String]> {
        let metadata: Vec<_> = self.files.iter().map(|file| std::fs::metadata(file).ok()).collect();
        let stamp = RevisionStamp {
            files: metadata.iter().map(|meta| file_stamp(meta.as_ref())).collect(),
            rules_digest: self.rules.as_ref().map_or_default(|rules| rules.digest()),
        };

        // A change that is not loaded yet must not end a pause, or be blamed for servers that the old code has lost.
        let runs_old_code = || self.helper.as_ref().and_then(changed_code).is_some();

        let mut cached = self.cached.lock();
        if let Some((cached_stamp, digests)) = cached.as_ref()
            && (*cached_stamp == stamp || runs_old_code())
        {
            return Arc::clone(digests);
        }

        let mut content = stamp.rules_digest.clone();
        for (file, meta) in self.files.iter().zip(&metadata) {
            content.extend(bytes_to_hash(file, meta.as_ref()));
        }

        let digests = self.settings.iter().map(|settings| self.digest(settings, &content)).collect();
        *cached = Some((stamp, Arc::clone(&digests)));
        digests
    }

    fn digest(&self, settings: &str, content: &[u8]) -> String {
        let mut hash = Context::new(&SHA256);
        hash.update(settings.as_bytes());
        hash.update(self.arguments.as_bytes());
        hash.update(content);
        hex::encode(hash.finish()).chars().take(DIGEST_LENGTH).collect()
    }
}

/// The written keys that affect servers, sorted.
fn relevant_settings(config: &Config) -> Value {
    let mut settings = config.written();

    for path in KEYS_OUTSIDE_REVISION {
        let (section, key) = match path.split_once('.') {
            Some((section, key)) => (settings.get_mut(section), key),
            None => (Some(&mut settings), *path),
        };
        if let Some(Value::Object(section)) = section {
            section.remove(key);
        }
    }

    settings.sort_all_objects();
    settings
}

fn file_stamp(meta: Option<&Metadata>) -> FileStamp {
    let meta = meta?;
    Some((meta.ino(), meta.len(), meta.ctime(), meta.ctime_nsec()))
}

/// What stands for a file in the digest: its content, unless it is too large or unreadable.
fn bytes_to_hash(file: &Path, meta: Option<&Metadata>) -> Vec<u8> {
    if let Some(meta) = meta
        && meta.len() > MAX_HASHED_BYTES
    {
        return format!("{} {}", meta.len(), meta.mtime()).into_bytes();
    }

    // A helper that only another user may read is recognized by its metadata.
    std::fs::read(file).unwrap_or_else(|_| format!("{:?}", file_stamp(meta)).into_bytes())
}

#[cfg(test)]
mod tests;
