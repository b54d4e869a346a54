//! Creates what the rollout needs from the rest of the instance.
//!
//! That is the login `fleet`, the store that the instances of a cluster share, and the digest of everything
//! that decides what servers get, such as the rules or the helper. A new digest means a new revision, for
//! which staging starts again with a few servers. So a key that earlier releases lack must not change the
//! digest while it has its default.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use futures::future::BoxFuture;
use quartermaster_actors::admission::{AdmissionBucket, Admissions};
use quartermaster_actors::journal::JournalHandle;
use quartermaster_actors::link::{BucketSpec, EventSubscription, GovernorSpec, LinkHandle};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::OwnCredential;
use quartermaster_actors::rollout::{InstancePort, SharedStore};
use quartermaster_actors::rules::Rules;
use quartermaster_actors::vault::{LoginFile, PkiWatch, VaultEnvironment, VaultHandle, VaultKeeper};
use quartermaster_runtime::supervise::{RestartPolicy, SupervisedChild};
use quartermaster_runtime::text::chain;

use super::cluster::ClusterActors;
use super::network::NetworkAccess;
use super::{service, settings};
use crate::config::{Config, HelperCommand};

/// If the helper is one of these programs, its script is among the arguments.
const INTERPRETERS: [&str; 12] = [
    "env",
    "sh",
    "bash",
    "dash",
    "python",
    "ruby",
    "perl",
    "node",
    "php",
    "preload.py",
    "preload.rb",
    "quartermaster",
];
/// Of larger files, size and modification time stand for the content.
const MAX_HASHED: u64 = 4 << 20;
/// Length of a revision's digest, in hexadecimal digits.
const DIGEST_LENGTH: usize = 8;
/// Configuration keys that differ between the instances of a cluster and have no effect on servers.
const KEYS_OUTSIDE_REVISION: [&str; 12] = [
    "helper_dry_run",
    "identity",
    "files",
    "choria_config",
    "choria_cfg",
    "state_dir",
    "facts_key_file",
    "listen",
    "monitor_port",
    "logfile",
    "web",
    "admission",
];

/// The connections to running servers, one for each collective (a Choria group of servers with subjects of
/// its own). Their actors are added to `children`, for the supervisor.
pub(super) fn fleet_links(
    config: &Config,
    network: &NetworkAccess,
    mut events: Vec<EventSubscription>,
    children: &mut Vec<Box<dyn SupervisedChild>>,
) -> Vec<LinkHandle> {
    let Some(fleet) = &config.fleet else { return Vec::new() };

    let (vault, keeper) =
        VaultKeeper::owned(settings::fleet_vault(config, fleet), VaultEnvironment::system());
    children.push(Box::new(keeper));
    let parts = network.link_parts(Arc::new(vault), service::log_changes("fleet"));

    let mut links = Vec::new();
    for collective in &fleet.collectives {
        let mut settings = settings::fleet_link(config, fleet, collective);
        // Only the first link subscribes, so that each event arrives once.
        settings.events = std::mem::take(&mut events);

        let link = LinkHandle::new(settings, parts.clone());
        children.push(Box::new(link.child(RestartPolicy::standard())));
        links.push(link);
    }
    links
}

/// Answers the rollout's questions about this instance.
pub(super) struct Instance {
    pub identity: String,
    pub vault: VaultHandle,
    pub digest: RevisionDigest,
    pub logins: Vec<LoginFile>,
    pub pki: PkiWatch,
    pub cluster: ClusterActors,
    /// The connections without which no server can be provisioned: the one to waiting servers, and the one on
    /// which instances claim servers for themselves.
    pub connections: [LinkHandle; 2],
}

impl InstancePort for Instance {
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, String>> {
        Box::pin(async { self.vault.signer_expires().await.map_err(|error| chain(&error)) })
    }

    fn logins(&self) -> Vec<OwnCredential> {
        self.logins.iter().filter_map(LoginFile::read).chain(self.pki.credentials()).collect()
    }

    fn pki_problem(&self) -> Option<String> {
        self.pki.problem()
    }

    fn digest(&self) -> String {
        self.digest.current()
    }

    fn renews(&self) -> bool {
        // Only one of the instances that share the work renews.
        self.cluster.is_first(&self.identity)
    }

    fn can_provision(&self) -> bool {
        let claims = self.cluster.view().claims;
        self.connections.iter().all(LinkHandle::is_connected)
            && claims.is_none_or(|claims| claims.trouble.is_none())
    }
}

/// The files with the tokens and certificates of all logins.
pub(super) fn logins(config: &Config) -> Vec<LoginFile> {
    let mut files = LoginFile::all(&settings::vault(config));
    let fleet = config.fleet.as_ref().and_then(|fleet| fleet.token_file.clone());
    files.extend(fleet.map(|path| LoginFile::token("fleet.token_file", path)));
    if config.control.has_login() {
        files.extend(LoginFile::all(&settings::control_vault(config)));
    }
    files
}

/// The bucket has what is known about each server. The governor is a semaphore in the broker, with one slot
/// for each server that is being changed and has not yet been seen running again.
pub(super) fn shared_store(config: &Config, link: &LinkHandle) -> SharedStore {
    let replicas = Some(config.cluster.replicas).filter(|count| *count > 0);
    let collective = config.fleet.as_ref().and_then(|fleet| fleet.collectives.first());

    SharedStore {
        link: link.clone(),
        governor: GovernorSpec {
            name: "quartermaster".to_owned(),
            collective: collective.map_or(config.default_collective(), String::as_str).to_owned(),
            slots: config.staging.max_unconfirmed,
            // A running server may need `confirm_within` to return to provisioning mode, and again to
            // restart.
            max_age: 3 * config.staging.confirm_within,
            replicas,
        },
        bucket: BucketSpec {
            name: "QUARTERMASTER_FLEET".to_owned(),
            description: "Staged provisioning, and when the credentials of servers expire".to_owned(),
            ttl: Duration::ZERO,
            replicas,
        },
    }
}

/// The store that says which machine may have which name; `None` without a section `admission`.
pub(super) fn admissions(
    config: &Config,
    shared: Option<&SharedStore>,
    journal: &JournalHandle,
    recorder: &Recorder,
) -> Option<Arc<Admissions>> {
    let settings = config.admission.clone()?;
    let clock = Arc::new(quartermaster_runtime::clock::now);
    let bucket = shared
        .map(|shared| AdmissionBucket::new(shared.link.clone(), shared.bucket.clone(), &settings.secret));
    Some(Arc::new(Admissions::new(settings, bucket, journal.clone(), recorder.clone(), clock)))
}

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
    /// The hash of the configuration, which doesn't change while the process runs.
    base: Context,
    /// The helper, and `jwt_verify_cert` and the CA if they are files.
    files: Vec<PathBuf>,
    rules: Option<Arc<Rules>>,
    cached: Mutex<Option<(RevisionStamp, String)>>,
}

impl RevisionDigest {
    pub fn new(config: &Config) -> Self {
        let mut settings = config.redacted();
        if let Some(settings) = settings.as_object_mut() {
            for key in KEYS_OUTSIDE_REVISION {
                settings.remove(key);
            }
        }

        // A key that earlier releases lack must not change the revision while it has its default.
        for list in ["/steps/before", "/steps/after"] {
            let steps =
                settings.pointer_mut(list).and_then(serde_json::Value::as_array_mut).into_iter().flatten();
            for step in steps.filter_map(serde_json::Value::as_object_mut) {
                step.retain(|key, value| key != "once" || *value == true);
            }
        }

        let mut base = Context::new(&SHA256);
        base.update(format!("{settings}{:?}", config.helper.arguments).as_bytes());

        let mut files = Vec::new();
        if config.rules.is_none() {
            files.push(helper_file(&config.helper));
        }
        files.extend(config.vault.jwt_verify_cert.iter().map(PathBuf::from).filter(|path| path.is_file()));
        if let Some(certificates) = &config.vault.certificates
            && let Some(ca) = &certificates.ca
        {
            files.push(ca.certificate.clone());
        }

        Self { base, files, rules: None, cached: Mutex::new(None) }
    }

    pub fn with_rules(self, rules: Option<Arc<Rules>>) -> Self {
        Self { rules, ..self }
    }

    fn current(&self) -> String {
        let metadata: Vec<_> = self.files.iter().map(|file| std::fs::metadata(file).ok()).collect();
        let stamp = RevisionStamp {
            files: metadata.iter().map(|meta| file_stamp(meta.as_ref())).collect(),
            rules_digest: self.rules.as_ref().map(|rules| rules.digest()).unwrap_or_default(),
        };

        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((cached_stamp, digest)) = cached.as_ref()
            && *cached_stamp == stamp
        {
            return digest.clone();
        }

        let mut hash = self.base.clone();
        hash.update(&stamp.rules_digest);
        for (file, meta) in self.files.iter().zip(&metadata) {
            hash.update(&bytes_to_hash(file, meta.as_ref()));
        }

        let digest: String = hex::encode(hash.finish()).chars().take(DIGEST_LENGTH).collect();
        *cached = Some((stamp, digest.clone()));
        digest
    }
}

fn file_stamp(meta: Option<&Metadata>) -> FileStamp {
    let meta = meta?;
    Some((meta.ino(), meta.len(), meta.ctime(), meta.ctime_nsec()))
}

/// What stands for a file in the digest: its content, unless it is too large or unreadable.
fn bytes_to_hash(file: &Path, meta: Option<&Metadata>) -> Vec<u8> {
    if let Some(meta) = meta
        && meta.len() > MAX_HASHED
    {
        return format!("{} {}", meta.len(), meta.mtime()).into_bytes();
    }

    // A helper that only another user may read is recognized by its metadata.
    std::fs::read(file).unwrap_or_else(|_| format!("{:?}", file_stamp(meta)).into_bytes())
}

/// Whether a word of a command names an interpreter, with any folder and version, such as
/// `/usr/bin/python3.12`.
fn is_interpreter(word: &str) -> bool {
    let name = word.rsplit('/').next().unwrap_or(word);
    INTERPRETERS.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'))
}

/// The file with the helper's code: its script, or else the program itself.
fn helper_file(helper: &HelperCommand) -> PathBuf {
    let script = helper.arguments.iter().find(|word| !is_interpreter(word) && Path::new(word).is_file());
    if is_interpreter(&helper.program)
        && let Some(script) = script
    {
        return script.into();
    }

    let path = std::env::var_os("PATH").unwrap_or_default();
    quartermaster_runtime::child::find_program(Path::new(&helper.program), &path)
        .unwrap_or_else(|| helper.program.clone().into())
}

#[cfg(test)]
mod tests {
    use quartermaster_actors::vault::{CertificateSettings, LocalCa};

    use super::*;

    #[test]
    fn the_digest_follows_the_script_and_the_configuration() {
        let folder = tempfile::tempdir().unwrap();
        let [script, log] =
            ["helper.py", "log"].map(|name| folder.path().join(name).to_str().unwrap().to_owned());
        let helper =
            HelperCommand { program: "python3".to_owned(), arguments: vec![script.clone(), log.clone()] };
        let config = Config { helper, ..Config::default() };
        std::fs::write(&script, "old").unwrap();
        let digest = RevisionDigest::new(&config);
        let current = || digest.current();
        let first = current();
        std::fs::write(log, "a line").unwrap();
        assert_eq!(
            first,
            RevisionDigest::new(&Config { identity: "prov2".to_owned(), ..config.clone() }).current()
        );
        assert_ne!(first, RevisionDigest::new(&Config { choria_insecure: true, ..config }).current());
        std::fs::write(script, "corrected").unwrap();
        assert_ne!(first, current());
    }

    #[test]
    fn the_digest_follows_a_wrapped_helper() {
        let folder = tempfile::tempdir().unwrap();
        for command in [
            "FOLDER/preload.py FOLDER/helper",
            "ruby FOLDER/preload.rb FOLDER/helper --site london",
            "quartermaster provider wrap -- FOLDER/helper",
        ] {
            for file in ["preload.py", "preload.rb", "helper"] {
                std::fs::write(folder.path().join(file), "old").unwrap();
            }
            let mut words =
                command.split(' ').map(|word| word.replace("FOLDER", folder.path().to_str().unwrap()));
            let helper = HelperCommand { program: words.next().unwrap(), arguments: words.collect() };
            let digest = RevisionDigest::new(&Config { helper, ..Config::default() });
            let first = digest.current();

            std::fs::write(folder.path().join("helper"), "corrected").unwrap();

            assert_ne!(digest.current(), first, "{command}");
        }
    }

    #[test]
    fn replaced_key_file_begins_a_revision() {
        let folder = tempfile::tempdir().unwrap();
        let signer = folder.path().join("signer.pem");
        let verifier = folder.path().join("verifier.pem");
        std::fs::write(&signer, "old").unwrap();
        std::fs::write(&verifier, "old").unwrap();

        let mut config = Config::default();
        let ca = LocalCa { certificate: signer.clone(), ..LocalCa::default() };
        config.vault.certificates = Some(CertificateSettings { ca: Some(ca), ..Default::default() });
        config.vault.jwt_verify_cert = Some(verifier.to_str().unwrap().to_owned());
        let digest = RevisionDigest::new(&config);
        let first = digest.current();

        for file in [signer, verifier] {
            std::fs::write(&file, "replaced").unwrap();
            assert_ne!(digest.current(), first, "{}", file.display());

            std::fs::write(&file, "old").unwrap();
            assert_eq!(digest.current(), first, "{}", file.display());
        }
    }
}
