//! Creates the [`ApiContext`], which carries out operators' requests, and the control service, which receives
//! them over NATS.
//!
//! The service uses the daemon's connection, or its own if `control` has credentials for another account or broker.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_actors::broker::{LinkHandle, LinkObserver};
use quartermaster_actors::discovery::StartDiscovery;
use quartermaster_actors::model::LinkEvent;
use quartermaster_actors::service::{Listeners, OPEN_TO_ALL, ServiceHandle, ServiceSettings};
use quartermaster_actors::vault::VaultEnvironment;
use quartermaster_common::clock::rfc3339;
use quartermaster_common::config::Choice as _;
use quartermaster_common::supervise::{RestartPolicy, SupervisedChild, SupervisorHandle};
use quartermaster_proto::choria::event::EventKind;
use quartermaster_proto::choria::subject;

use super::build::AppParts;
use super::network::NetworkAccess;
use super::operators::{OperatorGate, REQUESTS};
use super::settings;
use crate::api::{
    ApiContext, Audit, AuditPublisher, BrokerConnections, ClusterView, FilesInUse, HealthProblem, Peers,
};
use crate::config::ClusterMode;
use crate::config::settings::Config;
use crate::daemon::responder::{self, ControlResponder};

const JOURNAL_NOT_DURABLE: &str =
    "the journal cannot be written, so changes would be lost at a restart: check the disk of `state_dir`";

/// The control service of one instance.
pub(super) struct ControlService {
    pub link: LinkHandle,
    pub responder: ControlResponder,
    /// `None` if control is disabled.
    pub handle: Option<ServiceHandle>,
    /// `None` without `operators` or `fleet`.
    pub for_operators: Option<ServiceHandle>,
    pub listeners: Arc<Listeners>,
    pub children: Vec<Box<dyn SupervisedChild>>,
}

impl ControlService {
    /// Creates the service. It answers requests after [`ControlResponder::open`] has been called.
    pub(super) fn build(config: &Config, network: &NetworkAccess, daemon: &LinkHandle) -> Self {
        let responder = ControlResponder::new(&config.identity);
        let mut children: Vec<Box<dyn SupervisedChild>> = Vec::new();
        let listeners = Arc::default();
        if !config.control.enabled {
            let link = daemon.clone();
            return Self { link, responder, handle: None, for_operators: None, listeners, children };
        }

        let link = link(config, network, daemon, &mut children);
        let handle = ServiceHandle::new(service_settings(config, &link, &responder, &listeners));
        children.push(Box::new(handle.child(RestartPolicy::standard())));
        Self { link, responder, handle: Some(handle), for_operators: None, listeners, children }
    }

    /// Also answers the people in the file `operators`. They log in as ordinary Choria clients, so only the
    /// connection to running servers, `fleet`, is in their broker account.
    pub(crate) fn serve_operators(&mut self, config: &Config, fleet: Option<&LinkHandle>) {
        if !config.control.enabled {
            return;
        }
        let Some(file) = &config.operators else { return };
        let Some(link) = fleet else { return };

        // A relative path starts at the directory of the configuration file.
        let file = config.yaml_file.with_file_name("").join(file);

        // An unlisted service doesn't answer NATS service discovery, and doesn't rely on the broker's
        // permissions: `OperatorGate` checks each caller against the file.
        let handle = ServiceHandle::unlisted(ServiceSettings {
            prefix: REQUESTS.to_owned(),
            handler: OperatorGate::handler(file, config.identity.clone(), self.responder.clone()),
            ..service_settings(config, link, &self.responder, &self.listeners)
        });
        self.children.push(Box::new(handle.child(RestartPolicy::standard())));
        self.for_operators = Some(handle);
    }
}

/// The connection for control: the daemon's, or one with its own credentials, whose child specs are added to
/// `children`.
pub(super) fn link(
    config: &Config,
    network: &NetworkAccess,
    daemon: &LinkHandle,
    children: &mut Vec<Box<dyn SupervisedChild>>,
) -> LinkHandle {
    if !config.control.has_own_connection() {
        return daemon.clone();
    }

    let (vault, keeper) = settings::control_vault(config).supervised(VaultEnvironment::system());
    let parts = network.link_parts(Arc::new(vault), log_changes("control"));
    let link = LinkHandle::new(settings::control_link(config), parts);

    children.push(Box::new(keeper));
    children.push(Box::new(link.child(RestartPolicy::standard())));
    link
}

fn service_settings(
    config: &Config,
    link: &LinkHandle,
    responder: &ControlResponder,
    listeners: &Arc<Listeners>,
) -> ServiceSettings {
    let prefix = config.control.subject_prefix.clone();
    let instance = config.identity.clone();
    let metadata = [("site", config.site.clone()), ("instance", instance.clone())];

    ServiceSettings {
        name: responder::SERVICE,
        version: env!("CARGO_PKG_VERSION"),
        description: "Provisions Choria servers",
        metadata: BTreeMap::from(metadata.map(|(key, value)| (key.to_owned(), value))),
        endpoints: responder::endpoints(&prefix, &instance),
        started: rfc3339(quartermaster_common::clock::now().seconds()),
        handler: responder.handler(),
        busy: responder.busy(),
        link: link.clone(),
        // A broker user for control alone need not be allowed to publish requests.
        listeners: (!config.control.has_own_connection()).then(|| Arc::clone(listeners)),
        prefix,
        instance,
    }
}

/// Connection changes of the daemon's link are in the metrics; those of other links are only logged.
pub(super) fn log_changes(component: &'static str) -> LinkObserver {
    Arc::new(move |event| match event {
        LinkEvent::ConnectionChanged { connected: true, detail } => {
            tracing::info!(component, "Connection `{component}`: {detail}");
        }
        LinkEvent::ConnectionChanged { detail, .. } => {
            tracing::warn!(component, "Connection `{component}`: {detail}");
        }
        _ => {}
    })
}

/// All connections of an instance, each once.
pub(super) fn connections(
    config: &Config,
    provisioning: &LinkHandle,
    fleet: &[LinkHandle],
    control: Option<&LinkHandle>,
) -> BrokerConnections {
    let mut links = vec![("provisioning", provisioning.clone())];
    links.extend(fleet.iter().map(|link| ("fleet", link.clone())));
    if config.control.enabled && config.control.has_own_connection() {
        links.extend(control.map(|link| ("control", link.clone())));
    }

    BrokerConnections {
        links,
        announcements: subject::event(EventKind::Startup, &config.lifecycle_component),
    }
}

/// Changes are audited in `state_dir` and on the audit subject.
pub(super) fn api(config: &Config, parts: &AppParts, supervisor: &SupervisorHandle) -> Arc<ApiContext> {
    let link = parts.link.clone();
    let discovery = parts.slots.discovery.clone();

    Arc::new(ApiContext {
        instance: config.identity.clone(),
        site: config.site.clone(),
        cluster_mode: config.cluster.mode.word(),
        config: config.redacted(),
        control: parts.control.clone(),
        scheduler: parts.scheduler.clone(),
        journal: parts.journal.clone(),
        tracker: Arc::clone(&parts.tracker),
        start_discovery: Arc::new(move || discovery.try_send(StartDiscovery("requested by an operator"))),
        link: Arc::new(move || link.snapshot()),
        cluster: cluster_source(config, parts),
        peers: peers(config, &parts.service.link),
        listeners: Arc::clone(&parts.service.listeners),
        supervisor: supervisor.clone(),
        warnings: warning_source(config, parts),
        advice: advice_source(parts.service.handle.clone()),
        audit: Audit::new(config.state_dir.as_deref(), audit_publisher(config, &parts.service.link)),
        started: tokio::time::Instant::now().into_std(),
        change_lock: tokio::sync::Mutex::default(),
        drain: tokio_util::sync::CancellationToken::new(),
    })
}

/// Returns the current value of a part of the status each time that it is called.
type StatusSource<T> = Arc<dyn Fn() -> T + Send + Sync>;

fn cluster_source(config: &Config, parts: &AppParts) -> StatusSource<ClusterView> {
    let cluster = parts.cluster.clone();
    let mut connections = connections(config, &parts.link, &parts.fleet_links, Some(&parts.service.link));
    for network in &parts.network_links {
        connections.links.extend(network.links.iter().map(|link| (network.section, link.clone())));
    }
    let tracker = Arc::clone(&parts.tracker);
    let files = FilesInUse::new(&[&config.yaml_file, &config.choria_file], parts.providers.clone());
    let instance = config.identity.clone();

    Arc::new(move || {
        let of_connections = connections.problems(quartermaster_common::clock::now().seconds());
        let problems =
            of_connections.into_iter().map(|(_, problem)| problem).chain(files.problems(&instance));
        let of_networks = tracker.store.network_health_problems().into_iter().map(HealthProblem::of_network);
        ClusterView { problems: problems.chain(of_networks).collect(), ..cluster.view() }
    })
}

fn warning_source(config: &Config, parts: &AppParts) -> StatusSource<Vec<String>> {
    let has_state_dir = config.state_dir.is_some();
    let journal = parts.journal.clone();
    let rules = parts.rules.clone();
    let replies = Arc::clone(&parts.replies);

    Arc::new(move || {
        let mut warnings = Vec::new();
        if has_state_dir && !journal.is_durable() {
            warnings.push(JOURNAL_NOT_DURABLE.to_owned());
        }
        warnings.extend(rules.as_ref().and_then(|rules| rules.warning()));
        warnings.extend(replies.warning(quartermaster_common::clock::now().seconds()));
        warnings
    })
}

/// Advice is about what should be improved although nothing fails: here, that clients without credentials can send
/// commands.
fn advice_source(service: Option<ServiceHandle>) -> StatusSource<Vec<String>> {
    Arc::new(move || {
        let is_open = service.as_ref().is_some_and(|service| service.snapshot().open_to_all);
        if is_open { vec![OPEN_TO_ALL.to_owned()] } else { Vec::new() }
    })
}

/// The client for the other instances of a cluster, which needs the control service.
pub(super) fn peers(config: &Config, link: &LinkHandle) -> Option<Arc<Peers>> {
    if config.cluster.mode == ClusterMode::Off || !config.control.enabled {
        return None;
    }

    let prefix = config.control.subject_prefix.clone();
    Some(Arc::new(Peers::new(link.clone(), prefix, config.identity.clone(), config.site.clone())))
}

/// Publishes audit records on `<prefix>.audit`; `None` if control is disabled.
fn audit_publisher(config: &Config, link: &LinkHandle) -> Option<AuditPublisher> {
    if !config.control.enabled {
        return None;
    }

    let link = link.clone();
    let subject = format!("{}.audit", config.control.subject_prefix);
    Some(Arc::new(move |record| {
        let link = link.clone();
        let subject = subject.clone();
        Box::pin(async move { link.publish(subject, record).await })
    }))
}
