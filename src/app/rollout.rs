//! Creates staged provisioning, renewal and the login `fleet`.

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
use quartermaster_actors::vault::{LoginFile, VaultEnvironment, VaultHandle, VaultKeeper};
use quartermaster_runtime::supervise::{RestartPolicy, SupervisedChild};
use quartermaster_runtime::text::chain;

use super::cluster::ClusterActors;
use super::{service, settings};
use crate::config::{Config, HelperCommand};
use crate::machine::link_parts;

/// If the helper is one of these programs, its script is among the arguments.
const INTERPRETERS: [&str; 9] = ["env", "sh", "bash", "dash", "python", "ruby", "perl", "node", "php"];
/// Of larger files, size and modification time stand for the content.
const MAX_HASHED: u64 = 4 << 20;

/// The connections to running servers, one for each collective. Their child specs are added to `children`.
pub(super) fn fleet_links(
    config: &Config,
    mut events: Vec<EventSubscription>,
    children: &mut Vec<Box<dyn SupervisedChild>>,
) -> Vec<LinkHandle> {
    let Some(fleet) = &config.fleet else { return Vec::new() };
    let (vault, keeper) =
        VaultKeeper::owned(settings::fleet_vault(config, fleet), VaultEnvironment::system());
    children.push(Box::new(keeper));
    let parts = link_parts(Arc::new(vault), service::log_changes("fleet"));
    let link = |collective: &String| {
        let mut settings = settings::fleet_link(config, fleet, collective);
        settings.events = std::mem::take(&mut events);
        let link = LinkHandle::new(settings, parts.clone());
        children.push(Box::new(link.child(RestartPolicy::standard())));
        link
    };
    fleet.collectives.iter().map(link).collect()
}

pub(super) struct Instance {
    pub identity: String,
    pub vault: VaultHandle,
    pub digest: RevisionDigest,
    pub logins: Vec<LoginFile>,
    pub cluster: ClusterActors,
    /// Those that a cycle needs.
    pub connections: [LinkHandle; 2],
}

impl InstancePort for Instance {
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, String>> {
        Box::pin(async { self.vault.signer_expires().await.map_err(|error| chain(&error)) })
    }

    fn logins(&self) -> Vec<OwnCredential> {
        self.logins.iter().filter_map(LoginFile::read).collect()
    }

    fn digest(&self) -> String {
        self.digest.current()
    }

    fn renews(&self) -> bool {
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

pub(super) fn shared_store(config: &Config, link: &LinkHandle) -> SharedStore {
    let replicas = Some(config.cluster.replicas).filter(|count| *count > 0);
    let collective = config.fleet.as_ref().and_then(|fleet| fleet.collectives.first());
    SharedStore {
        link: link.clone(),
        governor: GovernorSpec {
            name: "quartermaster".to_owned(),
            collective: collective.map_or(config.default_collective(), String::as_str).to_owned(),
            slots: config.staging.max_unconfirmed,
            // A server may need `confirm_within` to return, and again to restart.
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

/// `None` without a section `admission`.
pub(super) fn admissions(
    config: &Config,
    shared: Option<&SharedStore>,
    journal: &JournalHandle,
    recorder: &Recorder,
) -> Option<Arc<Admissions>> {
    let (settings, clock) = (config.admission.clone()?, Arc::new(quartermaster_runtime::clock::now));
    let bucket = shared
        .map(|shared| AdmissionBucket::new(shared.link.clone(), shared.bucket.clone(), &settings.secret));
    Some(Arc::new(Admissions::new(settings, bucket, journal.clone(), recorder.clone(), clock)))
}

/// Inode, size and time of the last change of a file.
type FileStamp = Option<(u64, u64, i64, i64)>;
/// The stamps of all files, and the digest of the rules.
type RevisionStamp = (Vec<FileStamp>, Vec<u8>);

/// The digest of the configuration and the files that decide what servers get, which are read again when they change.
pub(super) struct RevisionDigest {
    base: Context,
    /// The helper, and `jwt_verify_cert` and the CA if they are files.
    files: Vec<PathBuf>,
    rules: Option<Arc<Rules>>,
    last: Mutex<Option<(RevisionStamp, String)>>,
}

impl RevisionDigest {
    pub fn new(config: &Config) -> Self {
        let mut settings = config.redacted();
        if let Some(settings) = settings.as_object_mut() {
            // These differ between the instances of a cluster and have no effect on servers.
            for key in [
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
            ] {
                settings.remove(key);
            }
        }
        let mut base = Context::new(&SHA256);
        base.update(format!("{settings}{:?}", config.helper.arguments).as_bytes());
        let key = config.vault.jwt_verify_cert.iter().map(PathBuf::from).filter(|path| path.is_file());
        let helper = config.rules.is_none().then(|| helper_file(&config.helper));
        let ca = config
            .vault
            .certificates
            .as_ref()
            .and_then(|certificates| Some(certificates.ca.as_ref()?.certificate.clone()));
        Self {
            base,
            files: helper.into_iter().chain(key).chain(ca).collect(),
            rules: None,
            last: Mutex::new(None),
        }
    }

    pub fn with(self, rules: Option<Arc<Rules>>) -> Self {
        Self { rules, ..self }
    }

    fn current(&self) -> String {
        let Self { base, files, rules, last } = self;
        let metas: Vec<_> = files.iter().map(|file| std::fs::metadata(file).ok()).collect();
        let stamp = |meta: &Option<Metadata>| {
            meta.as_ref().map(|meta| (meta.ino(), meta.len(), meta.ctime(), meta.ctime_nsec()))
        };
        let stamps: RevisionStamp = (
            metas.iter().map(stamp).collect(),
            rules.as_ref().map(|rules| rules.digest()).unwrap_or_default(),
        );
        let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|(seen, _)| *seen != stamps);
        let (_, digest) = last.get_or_insert_with(|| {
            let mut digest = base.clone();
            digest.update(&stamps.1);
            for (file, meta) in files.iter().zip(&metas) {
                digest.update(&match meta {
                    Some(meta) if meta.len() > MAX_HASHED => {
                        format!("{} {}", meta.len(), meta.mtime()).into_bytes()
                    }
                    // A helper that only another user may read is recognized by its metadata.
                    _ => std::fs::read(file).unwrap_or_else(|_| format!("{:?}", stamp(meta)).into_bytes()),
                });
            }
            (stamps, hex::encode(digest.finish()).chars().take(8).collect::<String>())
        });
        digest.clone()
    }
}

fn helper_file(helper: &HelperCommand) -> PathBuf {
    let is_interpreter = |word: &str| {
        let name = word.rsplit('/').next().unwrap_or(word);
        INTERPRETERS.contains(&name.trim_end_matches(|c: char| c.is_ascii_digit() || c == '.'))
    };
    let script = helper.arguments.iter().find(|word| !is_interpreter(word) && Path::new(word).is_file());
    if let Some(script) = script.filter(|_| is_interpreter(&helper.program)) {
        return script.into();
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    quartermaster_runtime::child::find_program(Path::new(&helper.program), &path)
        .unwrap_or_else(|| helper.program.clone().into())
}

#[cfg(test)]
mod tests {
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
}
