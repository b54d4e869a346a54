//! Creates the handles and child specs of all actors of an instance, and connects them.
//!
//! Nothing runs yet. A handle reaches its actor through a slot, which has the current address, so handles can be passed
//! around before the start. The journal is opened before anything starts, so that no attempt is started twice. The
//! actors are started in the order of `children`, and stopped in the reverse one.

use std::sync::Arc;

use quartermaster_actors::broker::{BrokerLink, EventSubscription, LinkHandle, SinkFull};
use quartermaster_actors::control::{ControlHandle, LeadingUntil, RunState};
use quartermaster_actors::discovery::{Discoverer, DiscoverySettings, EventArrived, SeenPort};
use quartermaster_actors::helper::{HelperHandle, HelperParts, HelperRunner};
use quartermaster_actors::host::{AttemptContext, ReplyCheck};
use quartermaster_actors::journal::{HistoryLimits, JournalHandle, RestoredState, StateDirError};
use quartermaster_actors::metrics::{MetricsError, MetricsHandle, MetricsKeeper, Recorder};
use quartermaster_actors::model::{LinkEvent, PausedBy};
use quartermaster_actors::preflight::BindingLookup;
use quartermaster_actors::rules::Rules;
use quartermaster_actors::scheduler::{Scheduler, SchedulerHandle, SchedulerSettings, SchedulerSnapshot};
use quartermaster_actors::servers::{FleetConnection, RunningServers, ServerTracker, TrackerSettings};
use quartermaster_actors::vault::{PkiWatch, VaultEnvironment, VaultHandle, VaultKeeper};
use quartermaster_common::child::Orphans;
use quartermaster_common::clock::unix_ms;
use quartermaster_common::notify::extend_start_while;
use quartermaster_common::supervise::{ChildSpec, RestartPolicy, Slot, SupervisedChild};
use quartermaster_proto::choria::event::EventKind;
use quartermaster_proto::choria::subject;
use quartermaster_providers::provider::ProviderHandle;
use tokio::sync::watch;

use super::cluster::{self, ClusterActors};
use super::fleet_networks::{self, NetworkLinks};
use super::network::NetworkAccess;
use super::preflight::{BrokerAccess, SiteDecider, preflight_checker, site_programs};
use super::providers::ProviderFactory;
use super::revision::RevisionDigest;
use super::service::ControlService;
use super::steps::{site, step_providers};
use super::{AppError, NetworkTimeouts, RunOptions, settings, tracker};
use crate::config::settings::Config;
use crate::config::{ClaimsConnection, ClusterMode, HelperProtocol};
use crate::redact::redact;

/// The component of ordinary Choria servers in lifecycle events.
const SERVER_COMPONENT: &str = "server";
/// The attempts' actors get a thread for each core, within these limits.
const MIN_HOST_THREADS: usize = 2;
const MAX_HOST_THREADS: usize = 8;
const MAX_QUEUED_REQUESTS: usize = 1024;

/// Handles and child specs of all actors.
pub(super) struct AppParts {
    pub recorder: Recorder,
    pub control: ControlHandle,
    pub scheduler: SchedulerHandle,
    pub journal: JournalHandle,
    pub tracker: Arc<ServerTracker>,
    pub link: LinkHandle,
    pub fleet_links: Vec<LinkHandle>,
    pub network_links: Vec<NetworkLinks>,
    pub metrics: MetricsHandle,
    pub cluster: ClusterActors,
    pub service: ControlService,
    /// Providers to close before this process exits.
    pub providers: Vec<ProviderHandle>,
    /// Cleans up processes that helpers and providers leave behind.
    pub orphans: Orphans,
    pub rules: Option<Arc<Rules>>,
    pub replies: Arc<ReplyCheck>,
    pub slots: ActorSlots,
    /// Empty once the actors are started.
    pub children: Vec<Box<dyn SupervisedChild>>,
}

/// The slot of each actor, which stays valid when the actor is restarted. For tests that observe a running
/// instance.
#[derive(Debug, Clone)]
pub struct ActorSlots {
    pub metrics: Slot<MetricsKeeper>,
    pub vault: Slot<VaultKeeper>,
    pub link: Slot<BrokerLink>,
    pub helper: Slot<HelperRunner>,
    pub scheduler: Slot<Scheduler>,
    pub discovery: Slot<Discoverer>,
}

fn read_rules(config: &Config) -> Result<Option<Rules>, AppError> {
    let (rules, faults) = settings::rules(config);
    if let Some(fault) = faults.errors().next() {
        return Err(AppError::Rules(fault.to_string()));
    }
    Ok(rules)
}

/// Creates the handles and child specs of all actors without starting them.
#[expect(clippy::too_many_lines, reason = "it shows how all parts are connected")]
pub(super) fn build(
    config: &Config,
    options: &RunOptions,
    rules: Option<Rules>,
    network: &NetworkAccess,
    orphans: Orphans,
) -> Result<AppParts, AppError> {
    let has_election = config.cluster.mode == ClusterMode::Election;
    let recorder = recorder(config, has_election)?;
    let (journal, restored) = extend_start_while("loading the journal", || open_journal(config))?;

    // With an election, the instance starts on standby, and only works until its leadership expires.
    let leading_until = has_election.then(LeadingUntil::new);
    let state = watch::Sender::new(RunState {
        paused: restored_pause(restored.paused.clone()),
        leading: !has_election,
        leading_until: leading_until.clone(),
        ..RunState::working()
    });
    let control = ControlHandle::new(Arc::new(state), recorder.clone(), journal.clone());

    let metrics = MetricsHandle::new();
    let metrics_keeper = MetricsKeeper::owned(&metrics, &recorder);
    let (vault, vault_keeper) = settings::vault(config).supervised(VaultEnvironment::system());
    let discovery_slot = Slot::new("discovery", MAX_QUEUED_REQUESTS);
    let link = build_link(config, network, options.network, &vault, &recorder, &discovery_slot);

    let mut factory = ProviderFactory::new(&recorder, orphans, options.trace_wire.as_deref())?;
    let rules = match rules {
        Some(rules) => Some(Arc::new(rules)),
        None => read_rules(config)?.map(Arc::new),
    };
    let helper = build_helper(config, rules.clone(), &control, &mut factory)?;
    let helper_runner = helper.child(RestartPolicy::standard().at_once());
    let step_providers = step_providers(config, &restored, &mut factory)?;
    let ProviderFactory { orphans, handles: providers, children: provider_runners, .. } = factory;

    let (publish, published) = watch::channel(SchedulerSnapshot::default());
    let scheduler_slot: Slot<Scheduler> = Slot::new("fleet", MAX_QUEUED_REQUESTS);
    let scheduler = SchedulerHandle::new(scheduler_slot.clone(), published);

    let mut service = ControlService::build(config, network, &link);
    let mut fleet_link_children = Vec::new();
    let fleet_events = subscriptions(server_events(), &discovery_slot);
    let fleet_links = tracker::fleet_links(config, network, fleet_events.clone(), &mut fleet_link_children);
    let network_links: Vec<_> = fleet_networks::monitored(config)
        .map(|fleet_network| fleet_network.connect(network, fleet_events.clone(), &mut fleet_link_children))
        .collect();
    service.serve_operators(config, fleet_links.first());
    // A link that doesn't use JetStream would not notice that its broker has lost its peers.
    LinkHandle::leave_together(&fleet_links.iter().chain([&link]).collect::<Vec<_>>());

    // Instances that share the work claim each server in a bucket, so that only one provisions it.
    let claims_link = match config.cluster.connection {
        ClaimsConnection::Provisioning => &link,
        ClaimsConnection::Control => &service.link,
        ClaimsConnection::Fleet => fleet_links.first().unwrap_or(&link),
    };
    let elect = |until| cluster::election(config, &link, &control, until, recorder.clone());
    let cluster = ClusterActors {
        election: leading_until.map(elect),
        claims: cluster::claims(config, claims_link, &control, &scheduler, recorder.clone()),
    };

    // Only active if HashiCorp Vault signs the servers' certificates.
    let pki = PkiWatch::default();
    let digest =
        Arc::new(RevisionDigest::new(config).with_rules(rules.clone()).with_providers(providers.clone()));
    let instance = tracker::Instance {
        identity: config.identity.clone(),
        vault: vault.clone(),
        digest: Arc::clone(&digest),
        credential_files: tracker::credential_files(config),
        network_credentials: fleet_networks::monitored(config)
            .map(|fleet_network| fleet_network.credentials())
            .collect(),
        pki: pki.clone(),
        cluster: cluster.clone(),
        connections: [link.clone(), claims_link.clone()],
        peers: super::service::peers(config, &service.link),
    };

    // The servers' records and their host key bindings can be kept in a bucket for all instances.
    let store_link = fleet_links.first().unwrap_or(claims_link);
    let shared = config.canary.shared.then(|| tracker::shared_store(config, store_link));
    let admissions = tracker::admissions(config, shared.as_ref(), &journal, &recorder);

    let attempt = Arc::new(settings::attempt(config, site(config)?, link.reserved_names()));
    let bindings = admissions.clone().map(|all| -> BindingLookup { Box::new(move |name| all.binding(name)) });
    let programs = site_programs(config, &helper, &providers);
    let preflight_checker = preflight_checker(
        config,
        BrokerAccess { network, link: Some(link.clone()) },
        Arc::clone(&attempt),
        SiteDecider { rules: rules.clone(), programs },
        bindings,
        vault.clone(),
        config.state_dir.as_deref(),
    );

    let preflight_checker = Arc::new(preflight_checker);

    let running_servers = |links: &[LinkHandle]| -> Arc<dyn RunningServers> {
        Arc::new(FleetConnection {
            links: links.to_vec(),
            provisioning: link.clone(),
            vault: vault.clone(),
            token: config.attempt.token.clone(),
        })
    };
    let tracker_settings = TrackerSettings {
        canary: config.canary,
        renewal: config.renewal.clone(),
        identity: config.identity.clone(),
        duplicates: config.duplicates,
        issues_credentials: config.attempt.features.ed25519 || config.attempt.features.pki,
        // Without that bucket, each instance of a cluster only knows the servers that it has provisioned.
        is_partial: config.cluster.mode != ClusterMode::Off && !config.canary.shared,
        token_validity: config.attempt.features.ed25519.then_some(config.vault.server_jwt_validity),
        instance: Arc::new(instance),
        admissions,
        shared,
        servers: config.fleet.is_some().then(|| running_servers(&fleet_links)),
        networks: network_links
            .iter()
            .map(|fleet_network| (fleet_network.name.clone(), running_servers(&fleet_network.links)))
            .collect(),
        directory: Arc::new(config.network_directory()),
        scheduler: Arc::new(scheduler.clone()),
        control: control.clone(),
        journal: journal.clone(),
        recorder: recorder.clone(),
        clock: Arc::new(quartermaster_common::clock::now),
        once_steps: config.steps.all().filter(|step| step.once).map(|step| step.name.clone()).collect(),
        authorization_checker: tracker::authorization_checker(config),
        fact_reader: config.fleet.is_some().then(|| Arc::clone(&preflight_checker).fact_reader()),
        preflight_checker: Some(preflight_checker),
        earlier_digests: Box::new(move || digest.earlier()),
    };
    let tracker = tracker_settings.open();

    let attempts = AttemptContext {
        settings: attempt,
        link: Arc::new(link.clone()),
        helper: Arc::new(helper),
        vault: Arc::new(vault.clone()),
        journal: journal.clone(),
        claims: cluster.claim_port(),
        tracker: Arc::clone(&tracker),
        steps: Some(Arc::new(step_providers)),
        run_state: control.subscribe(),
        recorder: recorder.clone(),
        wall_ms: unix_ms,
    };
    let replies = Arc::clone(&attempts.settings.replies);

    let scheduler_settings = SchedulerSettings {
        attempts,
        threads: quartermaster_common::threads::cores().clamp(MIN_HOST_THREADS, MAX_HOST_THREADS),
        host_ping_every: options.heartbeats.hosts_every,
        roster: settings::roster(config).restore(restored, &tracker, unix_ms()),
        publish: Arc::new(publish),
    };
    let scheduler_child =
        ChildSpec::new(scheduler_slot.clone(), RestartPolicy::standard().at_once(), move |notice| {
            Scheduler::new(scheduler_settings.clone(), notice)
        });

    // Discovered servers go to the scheduler or, if instances share the work, through the claims.
    let seen = cluster.seen_port(&scheduler);
    let discoverer = discoverer(config, discovery_slot.clone(), &link, seen, &control, &recorder, &tracker);
    let fleet_network_links = network_links.iter().flat_map(|fleet_network| &fleet_network.links);
    for link in fleet_links.iter().chain(fleet_network_links).chain([&link]) {
        tracker.clear_clock_skew_on_answer(link);
    }

    let slots = ActorSlots {
        metrics: metrics.slot().clone(),
        vault: vault.slot().clone(),
        link: link.slot().clone(),
        helper: helper_runner.slot().clone(),
        scheduler: scheduler_slot,
        discovery: discovery_slot,
    };

    let mut children: Vec<Box<dyn SupervisedChild>> = vec![
        Box::new(journal.owned(&recorder, unix_ms)),
        Box::new(metrics_keeper),
        Box::new(vault_keeper),
        Box::new(link.child(RestartPolicy::standard())),
        Box::new(scheduler_child),
        Box::new(discoverer),
        Box::new(helper_runner),
        Box::new(tracker.child()),
    ];
    let uses_vault_pki =
        config.vault.certificates.as_ref().is_some_and(|certificates| certificates.vault.is_some());
    if uses_vault_pki {
        children.push(Box::new(pki.child(vault)));
    }
    children.extend(fleet_link_children);
    children.extend(provider_runners);
    children.extend(cluster.children());
    children.append(&mut service.children);

    Ok(AppParts {
        recorder,
        control,
        scheduler,
        journal,
        tracker,
        link,
        fleet_links,
        network_links,
        metrics,
        cluster,
        service,
        providers,
        orphans,
        rules,
        replies,
        slots,
        children,
    })
}

fn recorder(config: &Config, has_election: bool) -> Result<Recorder, MetricsError> {
    if has_election {
        Recorder::in_election(&config.site, &config.identity)
    } else {
        Recorder::new(&config.site)
    }
}

/// Opens the journal in `state_dir`, before anything else starts, so that no attempt is started twice. Without
/// `state_dir`, logs a warning and keeps everything in memory.
fn open_journal(config: &Config) -> Result<(JournalHandle, RestoredState), StateDirError> {
    let Some(path) = &config.state_dir else {
        tracing::warn!(
            component = "app",
            "state_dir is not set: the list of servers, their history and any pause are only in memory, and will \
             be lost when this instance restarts"
        );
        return Ok((JournalHandle::in_memory(), RestoredState::default()));
    };

    let (journal, mut restored) = JournalHandle::open(path, HistoryLimits::STANDARD, unix_ms())?;
    journal.pause_if_damaged(
        config.fleet.is_some() || config.admission.is_some() || config.steps.all().next().is_some(),
    );
    restored.paused = journal.paused();

    let interrupted = restored.hosts.iter().filter(|host| host.interrupted.is_some()).count();
    tracing::info!(component = "app",
        path = %path.display(),
        servers = restored.hosts.len(),
        in_flight = interrupted,
        durable = journal.is_durable(),
        "loaded the journal"
    );
    Ok((journal, restored))
}

/// Restores an operator's pause from before the restart.
fn restored_pause(stored: Option<PausedBy>) -> Option<Arc<PausedBy>> {
    let PausedBy { who, why, since, .. } = stored.as_ref()?;
    tracing::warn!(
        component = "app",
        who,
        why,
        since,
        "provisioning is still paused from before the restart"
    );
    stored.map(Arc::new)
}

fn discoverer(
    config: &Config,
    slot: Slot<Discoverer>,
    link: &LinkHandle,
    seen: Arc<dyn SeenPort>,
    control: &ControlHandle,
    recorder: &Recorder,
    tracker: &ServerTracker,
) -> ChildSpec<Discoverer> {
    let skews = tracker.clock_skew_table();
    let ttl = settings::link(config).ttl;
    let settings = DiscoverySettings {
        interval: config.roster.interval,
        component: config.lifecycle_component.clone(),
        link: Arc::new(link.clone()),
        seen,
        run_state: control.subscribe(),
        recorder: recorder.clone(),
    };

    // `below` makes it start after the scheduler, and end with it.
    ChildSpec::new(slot, RestartPolicy::standard().at_once(), move |notice| {
        Discoverer::new(settings.clone(), notice).with_clock_check(Arc::clone(&skews), ttl)
    })
    .below("fleet")
}

/// Creates the site's helper: rules, a provider, or else a process for each request.
fn build_helper(
    config: &Config,
    rules: Option<Arc<Rules>>,
    control: &ControlHandle,
    factory: &mut ProviderFactory,
) -> Result<HelperHandle, MetricsError> {
    let recorder = factory.recorder.clone();
    let orphans = factory.orphans.clone();

    let mut parts = HelperParts::new(settings::helper(config), control.subscribe(), recorder, orphans);
    if let Some(rules) = rules {
        parts = parts.with_rules(rules);
    } else if config.helper_protocol == HelperProtocol::Provider {
        parts = parts.provided(factory.create("provider", settings::helper_provider(config), redact)?);
    }
    Ok(HelperHandle::new(parts))
}

/// Creates the provisioning connection. Its events go to the actor in `discovery`.
pub(super) fn build_link(
    config: &Config,
    network: &NetworkAccess,
    timeouts: NetworkTimeouts,
    vault: &VaultHandle,
    recorder: &Recorder,
    discovery: &Slot<Discoverer>,
) -> LinkHandle {
    let mut settings = settings::link(config);
    timeouts.apply_to(&mut settings);

    let mut events = vec![subject::event(EventKind::Startup, &config.lifecycle_component)];
    events.extend(server_events());
    // `lifecycle_component`, under which servers in provisioning mode announce themselves, may be `server` too.
    events.dedup();
    settings.events = subscriptions(events, discovery);

    let credentials = Arc::new(vault.clone());
    let recorder = recorder.clone();
    let observer = Arc::new(move |event: LinkEvent| recorder.link_event(&event));
    let link = LinkHandle::new(settings, network.link_parts(credentials, observer));

    // Not a warning: a healthy link finds its reply subject by trying one that the broker may refuse.
    link.divert_notices(|notice| tracing::info!(component = "client", "Broker connection: {notice}"));
    link
}

/// The subjects of events of running servers. If a startup event was missed, the next alive event reveals the
/// server.
fn server_events() -> Vec<String> {
    vec![
        subject::event(EventKind::Startup, SERVER_COMPONENT),
        subject::event(EventKind::Alive, SERVER_COMPONENT),
    ]
}

fn subscriptions(subjects: Vec<String>, discovery: &Slot<Discoverer>) -> Vec<EventSubscription> {
    let subscription = |subject| {
        let slot = discovery.clone();
        EventSubscription {
            subject,
            stage: "events",
            sink: Arc::new(move |payload| slot.try_send(EventArrived(payload)).map_err(|_| SinkFull)),
        }
    };
    subjects.into_iter().map(subscription).collect()
}
