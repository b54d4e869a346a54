//! Creates what the tracker needs from the rest of the instance.
//!
//! That is the fleet connection, the store that the instances of a cluster share, and answers about this instance.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quartermaster_actors::admission::{AdmissionBucket, Admissions};
use quartermaster_actors::broker::{BucketSpec, EventSubscription, GovernorSpec, LinkHandle};
use quartermaster_actors::journal::JournalHandle;
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::OwnCredential;
use quartermaster_actors::servers::{AuthorizationChecker, InstancePort, SharedStore};
use quartermaster_actors::vault::{CredentialFile, PkiWatch, VaultEnvironment, VaultError, VaultHandle};
use quartermaster_common::supervise::{RestartPolicy, SupervisedChild};

use super::cluster::ClusterActors;
use super::fleet_networks::NetworkCredentials;
use super::network::NetworkAccess;
use super::revision::RevisionDigest;
use super::{service, settings};
use crate::api::Peers;
use crate::config::settings::Config;

/// The major and minor version of the first release that protects the names of servers.
const PROTECTS_NAMES_SINCE: (u64, u64) = (0, 7);

/// The connections to running servers, one for each collective (a Choria group of servers with subjects of
/// its own). Their actors are added to `children`, for the supervisor.
pub(super) fn fleet_links(
    config: &Config,
    network: &NetworkAccess,
    mut events: Vec<EventSubscription>,
    children: &mut Vec<Box<dyn SupervisedChild>>,
) -> Vec<LinkHandle> {
    let Some(fleet) = &config.fleet else { return Vec::new() };

    let (vault, keeper) = settings::fleet_vault(config, fleet).supervised(VaultEnvironment::system());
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

/// Answers the tracker's questions about this instance.
pub(super) struct Instance {
    pub identity: String,
    pub vault: VaultHandle,
    pub digest: Arc<RevisionDigest>,
    pub credential_files: Vec<CredentialFile>,
    pub network_credentials: Vec<NetworkCredentials>,
    pub pki: PkiWatch,
    pub cluster: ClusterActors,
    /// The connections without which no server can be provisioned: the provisioning connection, and the one that
    /// carries claims.
    pub connections: [LinkHandle; 2],
    /// `None` unless other instances can be asked.
    pub peers: Option<Arc<Peers>>,
}

impl InstancePort for Instance {
    fn signer_expires(&self) -> BoxFuture<'_, Result<Option<i64>, VaultError>> {
        Box::pin(self.vault.signer_expires())
    }

    fn own_credentials(&self) -> Vec<OwnCredential> {
        let of_networks = self.network_credentials.iter().flat_map(NetworkCredentials::read);
        self.credential_files
            .iter()
            .filter_map(CredentialFile::read)
            .chain(of_networks)
            .chain(self.pki.credentials())
            .collect()
    }

    fn pki_problem(&self) -> Option<String> {
        self.pki.problem()
    }

    fn digest(&self) -> String {
        self.digest.current()
    }

    fn renews(&self) -> bool {
        // Only one of the instances that share the work renews.
        self.cluster.is_first_member(&self.identity)
    }

    fn has_unprotecting_peer(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let Some(peers) = &self.peers else { return false };
            peers.has_release_before(PROTECTS_NAMES_SINCE).await
        })
    }

    fn can_provision(&self) -> bool {
        let claims = self.cluster.view().claims;
        self.connections.iter().all(LinkHandle::is_connected)
            && claims.is_none_or(|claims| claims.trouble.is_none())
    }
}

/// The files with the tokens and certificates of all connections.
pub(super) fn credential_files(config: &Config) -> Vec<CredentialFile> {
    let mut files = settings::vault(config).credential_files();
    let fleet = config.fleet.as_ref().and_then(|fleet| fleet.token_file.clone());
    files.extend(fleet.map(|path| CredentialFile::token("fleet.token_file", path)));
    if config.control.has_own_connection() {
        files.extend(settings::control_vault(config).credential_files());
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
            slots: config.canary.max_unconfirmed,
            // A running server may need `confirm_within` to return to provisioning mode, and again to
            // restart.
            max_age: 3 * config.canary.confirm_within,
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

/// The store that says which machine may have which name; `None` if any machine may have any name.
pub(super) fn admissions(
    config: &Config,
    shared: Option<&SharedStore>,
    journal: &JournalHandle,
    recorder: &Recorder,
) -> Option<Arc<Admissions>> {
    let settings = config.effective_admission()?;
    let clock = Arc::new(quartermaster_common::clock::now);
    let bucket = shared
        .map(|shared| AdmissionBucket::new(shared.link.clone(), shared.bucket.clone(), &settings.secret));
    Some(Arc::new(settings.open(bucket, journal.clone(), recorder.clone(), clock)))
}

/// `None` unless servers are asked whether they would accept a reprovision request.
pub(super) fn authorization_checker(config: &Config) -> Option<AuthorizationChecker> {
    let asks = config.renewal.enabled && config.renewal.ask_servers;
    asks.then(|| AuthorizationChecker { network: settings::network(config) })
}
