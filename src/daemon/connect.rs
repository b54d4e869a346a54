//! Broker connections of commands: the connection test of `check --connect`, and the client that talks to running
//! instances.
//!
//! An instance has up to three links: for servers in provisioning mode, for running servers (`fleet`), and
//! for operators' commands (`control`).

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use quartermaster_actors::broker::{
    BrokerClient, ConnectHints, Hint, Inbox, LinkHandle, LinkSettings, LinkState, client_of,
};
use quartermaster_actors::metrics::Recorder;
use quartermaster_actors::model::NetworkName;
use quartermaster_actors::vault::{PkiReview, VaultEnvironment, VaultError, VaultHandle, VaultSettings};
use quartermaster_common::supervise::{
    RestartPolicy, Slot, SupervisedChild, Supervisor, SupervisorHandle, SupervisorSettings,
};
use quartermaster_kit::time::rounded;

use super::build::build_link;
use super::fleet_networks::{self, NetworkLinks};
use super::network::NetworkAccess;
use super::{NetworkTimeouts, STOP_AT_ONCE_WITHIN, STOP_WITHIN, service, settings, tracker};
use crate::api::{BrokerConnections, HealthProblem};
use crate::config::settings::Config;
use crate::config::{ClaimsConnection, ControlConfig};

/// How long to wait for a broker that can't be reached.
const CONNECT_WITHIN: Duration = Duration::from_secs(15);
/// How long it may take to try every broker once. Each silent name server and each dead address adds its
/// timeout.
const FIRST_ROUND_WITHIN: Duration = Duration::from_mins(3);
/// How long to wait for refusals. A broker doesn't confirm the subscriptions that it accepts.
const REFUSAL_WAIT: Duration = Duration::from_millis(300);
/// Time between two checks of the connection state.
const POLL_EVERY: Duration = Duration::from_millis(20);

type ConnectionProblems = Vec<(&'static str, HealthProblem)>;

/// Result of a successful connection test.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(crate) struct ConnectReport {
    /// The broker that answered, as `host:port`.
    pub broker: String,
    pub name: String,
    /// The largest message it accepts, in bytes.
    pub max_payload: u64,
    /// True if clients without credentials can send commands to this instance.
    pub control_open_to_all: bool,
}

/// Why a connection test failed, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConnectError {
    /// The configuration key that most likely needs a change.
    pub key: &'static str,
    pub what: String,
    pub help: String,
}

/// Connects once with the configured credentials, including those of `control` and `fleet`, and disconnects.
pub(crate) fn connect_check(config: &Config) -> Result<(ConnectReport, ConnectionProblems), ConnectError> {
    actix_rt::System::new().block_on(async {
        let recorder = Recorder::new(&config.site).map_err(|error| ConnectError {
            key: "site",
            what: quartermaster_common::text::chain(&error),
            help: String::new(),
        })?;

        let vault = settings::vault(config).start_alone(VaultEnvironment::system());
        let discovery = Slot::new("discovery", 1);
        let network = &NetworkAccess::real();
        let link = build_link(config, network, NetworkTimeouts::default(), &vault, &recorder, &discovery);
        let mut children: Vec<Box<dyn SupervisedChild>> =
            vec![Box::new(link.child(RestartPolicy::standard()))];
        let control = config.control.enabled.then(|| service::link(config, network, &link, &mut children));
        let fleet = tracker::fleet_links(config, network, Vec::new(), &mut children);

        let supervisor = Supervisor::launch(SupervisorSettings::default(), children, Arc::new(|_| ()));
        let report = check_connections(config, &link, control.as_ref(), fleet.first()).await;

        tokio::time::sleep(REFUSAL_WAIT).await;
        let connections = service::connections(config, &link, &fleet, control.as_ref());
        let problems = connections.problems(quartermaster_common::clock::now().seconds());

        supervisor.stop(STOP_WITHIN).await;
        let report = report?;
        try_signing(config, &vault).await?;
        Ok((report, problems))
    })
}

/// The result of connecting to one monitored entry of `fleet.networks`.
pub(crate) struct NetworkCheck {
    pub name: NetworkName,
    pub result: Result<(ConnectReport, ConnectionProblems), ConnectError>,
}

/// Connects to all monitored entries of `fleet.networks` at the same time, and disconnects.
pub(crate) fn network_checks(config: &Config) -> Vec<NetworkCheck> {
    actix_rt::System::new().block_on(async {
        let access = NetworkAccess::real();
        let mut children = Vec::new();
        let networks: Vec<_> = fleet_networks::monitored(config)
            .map(|network| network.connect(&access, Vec::new(), &mut children))
            .collect();

        let supervisor = Supervisor::launch(SupervisorSettings::default(), children, Arc::new(|_| ()));
        let check = async |network: &NetworkLinks| NetworkCheck {
            name: network.name.clone(),
            result: check_network(network).await,
        };
        let checks = join_all(networks.iter().map(check)).await;
        supervisor.stop(STOP_WITHIN).await;
        checks
    })
}

async fn check_network(network: &NetworkLinks) -> Result<(ConnectReport, ConnectionProblems), ConnectError> {
    let reports =
        try_join_all(network.links.iter().map(|link| wait_until_connected(link, network.hints))).await?;
    let report = reports.into_iter().next().ok_or_else(|| ConnectError {
        key: network.section,
        what: "no collective is configured for this network".to_owned(),
        help: "set `collectives`".to_owned(),
    })?;

    tokio::time::sleep(REFUSAL_WAIT).await;
    let links = network.links.iter().map(|link| (network.section, link.clone())).collect();
    let connections = BrokerConnections { links, announcements: String::new() };
    Ok((report, connections.problems(quartermaster_common::clock::now().seconds())))
}

/// Asks the external Vault server that signs certificates about its token, role and CA. It needs no broker.
pub(crate) fn pki_check(config: &Config) -> Result<PkiReview, VaultError> {
    actix_rt::System::new().block_on(async {
        settings::vault(config).start_alone(VaultEnvironment::system()).review_pki().await
    })
}

/// Checks the signers of certificates and tokens that the configuration uses.
async fn try_signing(config: &Config, vault: &VaultHandle) -> Result<(), ConnectError> {
    let failed = |key, page: &str, error: VaultError| ConnectError {
        key,
        what: quartermaster_common::text::chain(&error),
        help: format!("see docs/{page}"),
    };

    if settings::vault(config).certificates.is_some_and(|certificates| certificates.ca.is_some()) {
        vault
            .check_certificate_signer()
            .await
            .map_err(|error| failed("certificates.ca", "certificates.md", error))?;
    }
    if config.attempt.features.ed25519 {
        vault.check_token_signer().await.map_err(|error| failed("jwt_signing_token", "renewal.md", error))?;
    }
    Ok(())
}

/// Waits for each connection in turn, and checks the store in which instances share what they know about
/// servers. The report is about the provisioning connection.
async fn check_connections(
    config: &Config,
    link: &LinkHandle,
    control: Option<&LinkHandle>,
    fleet: Option<&LinkHandle>,
) -> Result<ConnectReport, ConnectError> {
    let mut report = wait_until_connected(link, settings::provisioning_hints(config)).await?;

    if let Some((link, fleet)) = fleet.zip(config.fleet.as_ref()) {
        wait_until_connected(link, settings::fleet_hints(config, fleet))
            .await
            .map_err(|error| ConnectError { what: format!("fleet connection: {}", error.what), ..error })?;
    }

    if let Some(control) = control {
        let hints = if config.control.has_own_connection() {
            settings::control_hints(&config.control)
        } else {
            settings::provisioning_hints(config)
        };
        wait_until_connected(control, hints)
            .await
            .map_err(|error| ConnectError { what: format!("control connection: {}", error.what), ..error })?;

        // This publishes without credentials to a random subject below that of `drain`, so it stops no instance.
        let drain_subject = format!("{}.drain.{}", config.control.subject_prefix, config.identity);
        report.control_open_to_all = control.is_open_to_all(drain_subject).await;
    }

    // An instance reaches the store through `fleet`, or else through `cluster.connection`.
    let store_link = match (fleet, control) {
        (Some(fleet), _) => fleet,
        (None, Some(control)) if config.cluster.connection == ClaimsConnection::Control => control,
        (None, _) => link,
    };
    if config.canary.shared {
        tracker::shared_store(config, store_link).check().await.map_err(|what| ConnectError {
            key: "staging.shared",
            what: format!(
                "the shared state in JetStream is unusable, so provisioning would be blocked: {what}"
            ),
            help: "see docs/clusters.md#what-the-broker-must-allow".to_owned(),
        })?;
    }
    Ok(report)
}

/// Waits until the link is connected, or until further attempts are pointless.
async fn wait_until_connected(link: &LinkHandle, hints: ConnectHints) -> Result<ConnectReport, ConnectError> {
    let started = tokio::time::Instant::now();
    let no_hint = Hint { key: hints.address.key, help: "" };
    let error = |what, hint: Hint| ConnectError { key: hint.key, what, help: hint.help.to_owned() };

    loop {
        if let LinkState::Connected { server, server_name, max_payload } = link.snapshot().state {
            return Ok(ConnectReport {
                broker: server,
                name: server_name,
                max_payload: u64::try_from(max_payload).unwrap_or(u64::MAX),
                control_open_to_all: false,
            });
        }

        // A broker that refuses us would do so again; one that can't be reached may be starting.
        if let Some(failure) = link.last_failure()
            && (!failure.is_unreachable || started.elapsed() >= CONNECT_WITHIN)
        {
            return Err(error(failure.what, failure.hint.unwrap_or(no_hint)));
        }
        if started.elapsed() >= FIRST_ROUND_WITHIN {
            return Err(error(format!("no broker answered within {}", rounded(FIRST_ROUND_WITHIN)), no_hint));
        }

        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// How a command reaches the control service of running instances.
#[derive(Debug, Clone)]
pub(crate) enum Route {
    /// With these credentials and brokers.
    Server(Box<ControlConfig>),
    /// With the configuration of an instance.
    Instance(Arc<Config>),
}

/// Why a command has no connection to a broker.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BrokerUnreachable {
    /// Every broker was tried once.
    #[error("{last_error}")]
    Failed { last_error: String },
    #[error("no broker answered within {}", rounded(*.0))]
    TimedOut(Duration),
}

/// A command's connection to the broker, with the supervisor that runs it.
#[derive(Debug)]
pub(crate) struct ControlClient {
    link: LinkHandle,
    supervisor: SupervisorHandle,
}

impl ControlClient {
    /// Connects, trying every broker once. Requires a running actix system.
    pub(crate) async fn open(
        route: &Route,
        network: &NetworkAccess,
        timeout: Duration,
    ) -> Result<Self, BrokerUnreachable> {
        match route {
            Route::Server(control) => {
                let link = settings::plain_link(control, "quartermaster");
                Self::connect(link, settings::plain_vault(control, "quartermaster"), network, timeout).await
            }
            Route::Instance(config) => Self::open_as_instance(config, network, timeout).await,
        }
    }

    /// Like [`Self::open`], with the credentials of an instance.
    pub(super) async fn open_as_instance(
        config: &Config,
        network: &NetworkAccess,
        timeout: Duration,
    ) -> Result<Self, BrokerUnreachable> {
        let (link, vault) = if config.control.has_own_connection() {
            (settings::control_link(config), settings::control_vault(config))
        } else {
            // Don't use the instance's inbox: its replies are not for this client.
            (LinkSettings { inbox: Inbox::Plain, ..settings::link(config) }, settings::vault(config))
        };
        Self::connect(link, vault, network, timeout).await
    }

    async fn connect(
        mut link_settings: LinkSettings,
        vault_settings: VaultSettings,
        network: &NetworkAccess,
        timeout: Duration,
    ) -> Result<Self, BrokerUnreachable> {
        link_settings.connect_timeout = link_settings.connect_timeout.min(timeout);

        let vault = vault_settings.start_alone(VaultEnvironment::system());
        let parts = network.link_parts(Arc::new(vault), Arc::new(|_| ()));
        let link = LinkHandle::new(link_settings, parts);
        let child = link.child(RestartPolicy::standard());
        let supervisor =
            Supervisor::launch(SupervisorSettings::default(), vec![Box::new(child)], Arc::new(|_| ()));

        let client = Self { link, supervisor };
        match client.wait_until_connected(timeout).await {
            Ok(()) => Ok(client),
            Err(why) => {
                client.close().await;
                Err(why)
            }
        }
    }

    async fn wait_until_connected(&self, timeout: Duration) -> Result<(), BrokerUnreachable> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            match self.link.snapshot().state {
                LinkState::Connected { .. } => return Ok(()),
                LinkState::Connecting { rounds, last_error, .. } if rounds > 0 => {
                    return Err(BrokerUnreachable::Failed { last_error });
                }
                LinkState::Connecting { .. } if tokio::time::Instant::now() >= deadline => {
                    return Err(BrokerUnreachable::TimedOut(timeout));
                }
                LinkState::Connecting { .. } => tokio::time::sleep(POLL_EVERY).await,
            }
        }
    }

    /// The client of the current connection; `None` while disconnected.
    pub(crate) fn client(&self) -> Option<Arc<dyn BrokerClient>> {
        client_of(&self.link)
    }

    /// Completes when the broker refuses this subject, at any time after this call.
    pub(crate) fn refusal_of(&self, subject: String) -> impl Future<Output = ()> + use<> {
        self.link.refusal_of(vec![subject])
    }

    pub(crate) async fn close(self) {
        self.supervisor.stop(STOP_AT_ONCE_WITHIN).await;
    }
}
