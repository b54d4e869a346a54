//! Creates the settings of each actor from the configuration.
//!
//! An instance has up to three connections: for servers in provisioning mode, for running servers (`fleet`) and for
//! operators (`control`). Each has a link, a vault, and *hints*, which say what to change when it can't connect.
//!
//! With `Security::File`, credentials are certificates, and with `Security::Choria` they are tokens.

use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::broker::{
    ConnectHints, Hint, Inbox, LinkSettings, ReservedNames, ServerAddress, Servers,
};
use quartermaster_actors::helper::{HelperSettings, HelperWords, allowed_environment};
use quartermaster_actors::host::{AttemptSettings, ReplyCheck, SiteSteps};
use quartermaster_actors::rules::{Rules, RulesSite};
use quartermaster_actors::scheduler::RosterSettings;
use quartermaster_actors::vault::{
    KnownNetwork, PROVISIONER_USER, Security, TlsMode, VaultSettings, own_certificate,
};
use quartermaster_common::config::Faults;
use quartermaster_proto::choria::Generation;
use quartermaster_proto::choria::csr::CsrPolicy;
use quartermaster_proto::helper::OwnBrokers;
use quartermaster_providers::provider::{
    HELPER_PROVIDER, HELPER_WINDOW, ProviderSettings, ProviderSource, StartMode,
};

use super::fleet_networks;
use crate::config::settings::Config;
use crate::config::{Brokers, ClusterMode, ControlConfig, FleetConfig};

/// A helper's provider process exits after being idle for this long.
const HELPER_IDLE_TIMEOUT: Duration = Duration::from_mins(5);
/// Tells `preload.py` and `preload.rb` whether the `command` or the helper's `script` names the interpreter.
const INTERPRETER_VARIABLE: &str = "X_PROVIDER_INTERPRETER";
/// Concurrent requests on the control connection. It publishes audit records and little else.
const MAX_CONTROL_REQUESTS: usize = 256;
/// The file in `state_dir` that lists the issued server tokens.
pub(crate) const ISSUED_TOKENS_FILE: &str = "issued-tokens.jsonl";

pub(crate) fn roster(config: &Config) -> RosterSettings {
    RosterSettings { confirm_within: config.canary.confirm_within, ..config.roster }
}

/// The settings shared by all attempts.
pub(crate) fn attempt(config: &Config, steps: SiteSteps, reserved_names: ReservedNames) -> AttemptSettings {
    let deny = config.cert_deny_list.iter().map(|pattern| pattern.0.clone()).collect();
    AttemptSettings {
        csr: CsrPolicy { deny, names: config.csr_names.clone() },
        reserved_names,
        steps,
        replies: Arc::new(
            ReplyCheck::new(network(config), config.strict)
                .with_renewal(config.renewal.enabled)
                .with_canary(config.canary.enabled),
        ),
        ..config.attempt.clone()
    }
}

/// The network that servers are to join.
pub(crate) fn network(config: &Config) -> Arc<KnownNetwork> {
    let fleet = config.fleet.as_ref();
    let collectives = fleet.map_or_default(|fleet| fleet.collectives.clone());
    let lists_brokers = matches!(config.broker.servers, Servers::List(_));
    let token = fleet.and_then(|fleet| fleet.token_file.as_ref());
    let network = vault(config).network().with(lists_brokers, collectives, token);

    let brokers = own_brokers(config, &network);
    let callers = fleet.map_or_default(|fleet| fleet.callers.clone());
    let default = network.with_brokers(brokers).with_callers(callers);
    Arc::new(default.with_declared(fleet_networks::declared(config)))
}

/// The brokers that trust the CA or the issuer of choria.cfg.
fn own_brokers(config: &Config, network: &KnownNetwork) -> OwnBrokers {
    let host_and_port = |address: &ServerAddress| (address.host().to_owned(), address.port());

    let mut brokers = OwnBrokers::default();
    match &config.broker.servers {
        Servers::List(addresses) => brokers.addresses.extend(addresses.iter().map(host_and_port)),
        Servers::Srv { domain, .. } => brokers.srv_domain = Some(domain.clone()),
    }

    if let Some(fleet @ FleetConfig { server: Some(Brokers(addresses)), .. }) = &config.fleet
        && fleet_shares_trust(fleet, network)
    {
        brokers.addresses.extend(addresses.iter().map(host_and_port));
    }
    brokers
}

/// Whether running servers are under the CA, or the issuer of tokens, that this instance's choria.cfg names.
/// They are, unless `fleet` has both brokers of its own and a token from another issuer.
fn fleet_shares_trust(fleet: &FleetConfig, network: &KnownNetwork) -> bool {
    fleet.server.is_none() || fleet.token_file.as_ref().is_none_or(|token| network.shares_issuer_with(token))
}

/// Whether the configuration shows that servers join the network of choria.cfg. A helper may send them
/// anywhere.
pub(crate) fn servers_join_own_network(config: &Config) -> bool {
    match &config.fleet {
        Some(fleet) => fleet_shares_trust(fleet, &network(config)),
        None => config.rules.is_some(),
    }
}

/// Reads the rules, if there are some and they have no errors.
pub(crate) fn rules(config: &Config) -> (Option<Rules>, Faults) {
    let Some(path) = &config.rules else { return Default::default() };
    open_rules(config, path, None)
}

/// Reads these rules, with `table` in place of their own if it is set.
pub(crate) fn open_rules(config: &Config, path: &Path, table: Option<&Path>) -> (Option<Rules>, Faults) {
    // Errors in steps are reported elsewhere.
    let steps = super::steps::site(config).unwrap_or_default();
    Rules::open_for_deployment(
        path,
        table,
        rules_site(config),
        steps.templates().cloned().collect(),
        super::operators::operator_list(config),
    )
}

/// What the rules know about the site.
pub(crate) fn rules_site(config: &Config) -> RulesSite {
    let brokers = broker_options(config);
    RulesSite { network: network(config), brokers, is_insecure: config.choria_insecure }
}

/// The Choria options with which a provisioned server finds its brokers.
fn broker_options(config: &Config) -> Vec<(&'static str, String)> {
    let fleet_brokers = config.fleet.as_ref().and_then(|fleet| fleet.server.as_ref());

    match (fleet_brokers, &config.broker.servers) {
        (Some(Brokers(addresses)), _) | (None, Servers::List(addresses)) => {
            // Choria servers only know this scheme, and always use TLS.
            let url = |address: &ServerAddress| address.to_string().replacen("tls://", "nats://", 1);
            let urls = addresses.iter().map(url).collect::<Vec<_>>().join(",");
            vec![("plugin.choria.middleware_hosts", urls), ("plugin.choria.use_srv", "false".to_owned())]
        }
        (None, Servers::Srv { domain, .. }) if !domain.is_empty() => {
            vec![("plugin.choria.srv_domain", domain.clone())]
        }
        (None, Servers::Srv { .. }) => Vec::new(),
    }
}

/// The largest possible number of attempts at the same time. Urgent servers may use `in_flight` a second time, and
/// attempts whose server has not answered yet have a limit of their own, `silent`.
pub(crate) const fn max_attempts(config: &Config) -> usize {
    config.roster.in_flight.saturating_mul(2).saturating_add(config.roster.silent)
}

fn workers(config: &Config) -> NonZeroUsize {
    NonZeroUsize::new(config.workers).unwrap_or(NonZeroUsize::MIN)
}

/// The helper and its limits. The queue has room for every possible attempt, so the runner never refuses a request.
pub(crate) fn helper(config: &Config) -> HelperSettings {
    let program = match &config.rules {
        Some(file) => file.display().to_string(),
        None => config.helper.program.clone(),
    };

    HelperSettings {
        program,
        arguments: config.helper.arguments.clone(),
        slots: workers(config),
        queue: max_attempts(config),
        environment: allowed_environment(std::env::vars_os(), &config.helper_runs.env),
        ..config.helper_runs.clone()
    }
}

/// The whole command of a long-running helper. An entry in `providers` may have a `wrapper` before its program.
pub(crate) fn helper_words(config: &Config) -> HelperWords {
    let wrapper = config.providers.get(HELPER_PROVIDER).map(|entry| entry.wrapper.clone());
    let mut words = wrapper.unwrap_or_default();
    words.extend(HelperWords::new(&config.helper.program, &config.helper.arguments).0);
    HelperWords(words)
}

/// The helper as a long-running program, with as many processes as are needed for `workers` concurrent calls.
/// They start with the first call, because a paused or standby instance needs no helper, and stop when idle.
pub(crate) fn helper_provider(config: &Config) -> ProviderSettings {
    let workers = workers(config);
    let mut settings = if let Some(configured) = config.providers.get(HELPER_PROVIDER) {
        let mut settings = configured.with_environment();
        settings.max_in_flight = Some(configured.max_in_flight.unwrap_or(workers).min(workers));
        settings
    } else {
        let mut settings = ProviderSettings::new(HELPER_PROVIDER, config.helper.program.clone());
        settings.environment = allowed_environment(std::env::vars_os(), &config.helper_runs.env);
        settings.max_in_flight = Some(workers);
        settings.restart.window = HELPER_WINDOW;
        settings
    };

    set_helper_command(&mut settings, &config.helper.program, &config.helper.arguments);

    settings.user.clone_from(&config.helper_runs.user);
    settings.mask.clone_from(&config.helper_runs.mask);
    // `at_once` starts as many processes as that many calls need. It would override `instances`, so it is
    // not set if the site has chosen a number of processes.
    settings.at_once = if settings.instances.get() == 1 { Some(workers) } else { None };
    settings.queue = max_attempts(config);
    settings.start = StartMode::Lazy;
    settings.idle_stop = settings.idle_stop.or(Some(HELPER_IDLE_TIMEOUT));
    settings
}

/// Makes these the program and the arguments of a long-running helper, and sets what follows from them.
pub(crate) fn set_helper_command(settings: &mut ProviderSettings, program: &str, arguments: &[String]) {
    settings.source = ProviderSource::Program(program.into());
    settings.arguments = arguments.iter().map(Into::into).collect();

    let own = HelperWords::new(program, arguments);
    let whole = HelperWords([settings.wrapper.as_slice(), &own.0].concat());
    let wrapper = whole.wrapper();
    // Our wrappers read the helper again for each run.
    settings.code = if wrapper.is_some() { Vec::new() } else { own.loaded_files() };

    settings.environment.retain(|(name, _)| name != INTERPRETER_VARIABLE);
    if let Some(wrapper) = wrapper.filter(|wrapper| wrapper.language.is_some()) {
        let source = if wrapper.names_interpreter() { "command" } else { "script" };
        settings.environment.push((INTERPRETER_VARIABLE.into(), source.into()));
    }
}

/// The provisioning connection without its event subscriptions.
pub(crate) fn link(config: &Config) -> LinkSettings {
    let broker = &config.broker;
    let mut settings =
        LinkSettings::new(broker.servers.clone(), config.identity.as_str(), config.generation());
    settings.require_tls = !matches!(config.security, Security::Insecure);
    settings.hints = provisioning_hints(config);
    // Instances may share a client identity, and would then get each other's replies.
    if config.cluster.mode != ClusterMode::Off && config.cluster.own_replies {
        settings.inbox = Inbox::OwnCalls;
    }

    settings.ttl = broker.ttl;
    settings.connect_timeout = broker.connect_timeout;
    settings.discovery_timeout = broker.discovery_timeout;
    settings.max_pending = max_attempts(config).saturating_mul(2);

    // No server may get a certificate for these names, with which it could pose as a provisioner.
    settings.reserved_names = ReservedNames::except(&config.allow_reserved_names);
    if !identity_only_names_member(config) {
        settings.reserved_names.add(&config.identity);
    }
    settings.reserved_names.add(&config.certname);

    // With the certificate of another instance, a server could send all others back to provisioning mode.
    // A caller ID looks like `choria=NAME`.
    let callers = config.fleet.iter().flat_map(|fleet| &fleet.callers);
    for (_, name) in callers.filter_map(|caller| caller.split_once('=')) {
        settings.reserved_names.add(name);
    }

    // Networks may share a CA, so the brokers and our client identities in all of them are reserved too.
    for (_, network) in config.fleet.iter().flat_map(FleetConfig::declared_networks) {
        network.addresses().iter().for_each(|broker| settings.reserved_names.add(broker.host()));
    }
    for name in fleet_networks::monitored(config).filter_map(|network| network.certname()) {
        settings.reserved_names.add(&name);
    }
    settings
}

/// Whether the identity only tells the instances of a cluster apart, and is not in their credentials. It is then
/// usually the host name, which the Choria server on the same machine needs for its certificate.
fn identity_only_names_member(config: &Config) -> bool {
    let Security::File { certificate, .. } = &config.security else { return false };
    config.cluster.mode != ClusterMode::Off
        && own_certificate(certificate).is_some_and(|own| !own.has_name(&config.identity))
}

/// The connection to the running servers of one collective, without its event subscriptions.
pub(crate) fn fleet_link(config: &Config, fleet: &FleetConfig, collective: &str) -> LinkSettings {
    let mut settings = link(config);
    // Names of actors live as long as the process.
    settings.position = format!("fleet_link_{collective}").leak();
    collective.clone_into(&mut settings.collective);
    if let Some(brokers) = &fleet.server {
        settings.servers = Servers::List(brokers.0.clone());
    }
    settings.hints = fleet_hints(config, fleet);

    // Servers accept a replayed request for as long as it is valid, so this time is short. Protocol 1 allows
    // no less than 30 seconds.
    settings.action_ttl = Some(if settings.generation == Generation::V1 { 30 } else { 10 });
    settings
}

/// The credentials of the fleet connection. The broker's user `provisioner` never reaches them.
pub(crate) fn fleet_vault(config: &Config, fleet: &FleetConfig) -> VaultSettings {
    let mut settings = vault(config);
    settings.position = "fleet_vault";

    if settings.broker_user.as_deref() == Some(PROVISIONER_USER) {
        settings.broker_user = None;
        settings.broker_password = None;
    }

    if let Security::Choria { token_file, seed_file, .. } = &mut settings.security {
        *token_file = fleet.token_file.clone().unwrap_or_default();
        *seed_file = fleet.seed_file.clone().unwrap_or_default();
        // A connection has room for one signature, and a Choria broker requires that of the token's seed.
        settings.nats_credentials = None;
    }
    settings
}

/// The separate control connection, which only subscribes to its own inbox.
pub(crate) fn control_link(config: &Config) -> LinkSettings {
    let control = &config.control;
    let mut settings = plain_link(control, &config.identity);
    if control.server.is_none() {
        settings.servers = config.broker.servers.clone();
        settings.require_tls |= !matches!(config.security, Security::Insecure);
    }

    settings.hints = control_hints(control);
    settings.connect_timeout = config.broker.connect_timeout;
    settings
}

/// A plain NATS connection without the Choria protocol.
pub(crate) fn plain_link(control: &ControlConfig, name: &str) -> LinkSettings {
    let servers = control.server.as_ref().map_or_default(|brokers| brokers.0.clone());
    let wants_tls = servers.iter().any(ServerAddress::wants_tls) || control.has_tls();

    let mut settings = LinkSettings::new(Servers::List(servers), name, Generation::V1);
    settings.position = "control_link";
    settings.inbox = Inbox::Plain;
    settings.require_tls = wants_tls;
    settings.hints = command_line_hints();
    settings.max_pending = MAX_CONTROL_REQUESTS;
    settings
}

/// The credentials of the separate control connection. If it uses the provisioning brokers and has no TLS files, it
/// uses the daemon's.
pub(crate) fn control_vault(config: &Config) -> VaultSettings {
    let control = &config.control;
    let mut settings = plain_vault(control, &config.identity);
    if control.server.is_none() && !control.has_tls() {
        let daemon = vault(config);
        settings.own_tls = Some(daemon.client_tls());
        settings.tls = daemon.tls;
        settings.legacy_names = daemon.legacy_names;
    }
    settings
}

/// Plain NATS credentials. Without TLS files, the broker's certificate is verified with the CA certificates of the
/// system.
pub(crate) fn plain_vault(control: &ControlConfig, name: &str) -> VaultSettings {
    let mut settings = VaultSettings::new(name);
    settings.position = "control_vault";
    settings.broker_user.clone_from(&control.user);
    settings.broker_password.clone_from(&control.password);
    settings.nats_credentials.clone_from(&control.credentials);
    settings.threads = NonZeroUsize::MIN;

    if control.has_tls() {
        settings.own_tls = Some(control.tls());
        settings.tls = TlsMode::Verify;
    }
    settings
}

/// The vault's keys, tokens and passwords.
pub(crate) fn vault(config: &Config) -> VaultSettings {
    let mut settings = VaultSettings { certname: config.certname.clone(), ..config.vault.clone() };
    settings.tls = match &config.security {
        Security::Insecure => TlsMode::Off,
        // Like the Choria Provisioner, don't verify the broker's certificate without a CA.
        Security::Choria { tls, .. } if tls.ca.is_none() => TlsMode::Insecure,
        Security::File { .. } | Security::Choria { .. } => TlsMode::Verify,
    };

    settings.security = config.security.clone();
    settings.broker_user.clone_from(&config.broker.user);
    settings.broker_password.clone_from(&config.broker.password);
    settings.nats_credentials_key = "plugin.nats.credentials";
    settings.provisioning_token = config.attempt.token.clone();
    settings.previous_token = config.attempt.previous_token.clone();
    settings.issued_tokens = config.state_dir.as_ref().map(|state| state.join(ISSUED_TOKENS_FILE));

    settings.threads = signing_threads(&config.security);
    // All attempts may need signatures at the same time, and none may be refused.
    settings.queue = NonZeroUsize::new(max_attempts(config).saturating_mul(2)).unwrap_or(settings.queue);
    settings
}

/// Threads for signing: half the CPU cores, because bursts of signatures must leave room for other work. With
/// RSA, signatures are most of the work, so a machine with two cores uses both.
fn signing_threads(security: &Security) -> NonZeroUsize {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let uses_rsa = matches!(security, Security::File { .. });
    let min_threads = if uses_rsa { cores.min(2) } else { 1 };
    NonZeroUsize::new(cores.div_ceil(2).max(min_threads)).unwrap_or(NonZeroUsize::MIN)
}

const fn hint(key: &'static str, help: &'static str) -> Hint {
    Hint { key, help }
}

/// For the provisioning connection.
pub(super) fn provisioning_hints(config: &Config) -> ConnectHints {
    let provider = config.choria.text("plugin.security.provider");
    ConnectHints {
        address: match config.broker.servers {
            Servers::List(_) => hint(
                "plugin.choria.middleware_hosts",
                "check `plugin.choria.middleware_hosts`, the network and the firewall",
            ),
            Servers::Srv { .. } => hint(
                "plugin.choria.middleware_hosts",
                "set `plugin.choria.middleware_hosts`, or correct the SRV records of `plugin.choria.srv_domain`",
            ),
        },
        tls: match config.security {
            Security::Insecure => hint(
                "choria_insecure",
                "the broker requires TLS: remove `choria_insecure` and set `plugin.security.provider`",
            ),
            Security::File { .. } if provider == Some("certmanager") => hint(
                "plugin.choria.ssldir",
                "ca.pem in `plugin.choria.ssldir` must be the CA of the broker's certificate",
            ),
            Security::File { .. } if provider != Some("file") => hint(
                "plugin.choria.ssldir",
                "certs/ca.pem in `plugin.choria.ssldir` must be the CA of the broker's certificate",
            ),
            Security::File { .. } => hint(
                "plugin.security.file.ca",
                "`plugin.security.file.ca` must be the CA of the broker's certificate",
            ),
            Security::Choria { .. } => hint(
                "plugin.security.choria.ca",
                "`plugin.security.choria.ca` must be the CA of the broker's certificate",
            ),
        },
        no_tls: hint(
            "choria_insecure",
            "enable TLS in the broker, or set `choria_insecure: true` for a network without it",
        ),
        login: match (&config.broker.password, config.broker.user.as_deref()) {
            (Some(_), Some(user)) if user != PROVISIONER_USER => {
                hint("plugin.nats.pass", "correct `plugin.nats.user` and `plugin.nats.pass`")
            }
            (None, _) if config.vault.nats_credentials.is_some() => hint(
                "plugin.nats.credentials",
                "`plugin.nats.credentials` must belong to a user of the broker",
            ),
            _ => hint(
                "broker_provisioning_password",
                "`broker_provisioning_password` must be the broker's `plugin.choria.network.provisioning.client_password`",
            ),
        },
    }
}

/// For the connections to running servers.
pub(super) fn fleet_hints(config: &Config, fleet: &FleetConfig) -> ConnectHints {
    let mut hints = provisioning_hints(config);
    if fleet.server.is_some() {
        hints.address = hint("fleet.server", "check `fleet.server`, the network and the firewall");
    }

    hints.login = match fleet.token_file {
        Some(_) => {
            hint("fleet.token_file", "`fleet.token_file` must be a valid client token of the broker's issuer")
        }
        None => hint("fleet", "the broker must accept the certificate in choria.cfg as a client certificate"),
    };
    hints
}

/// For a control connection with its own credentials.
pub(super) const fn control_hints(control: &ControlConfig) -> ConnectHints {
    ConnectHints {
        address: hint(
            "control.server",
            "check `control.server` (the broker for operators' commands), the network and the firewall",
        ),
        tls: hint("control.ca", "`control.ca` must be the CA of the broker's certificate"),
        no_tls: hint("control.server", "enable TLS in the broker, or remove `tls://` and `control.ca`"),
        login: if control.credentials.is_some() {
            hint(
                "control.credentials",
                "set `control.credentials` to the credentials file of a valid broker user",
            )
        } else {
            hint("control.user", "correct `control.user` and `control.password`")
        },
    }
}

/// For credentials given on the command line.
pub(super) const fn command_line_hints() -> ConnectHints {
    ConnectHints {
        address: hint("--server", "check --server, the network and the firewall"),
        tls: hint("--tls-ca", "set the CA of the broker's certificate with --tls-ca"),
        no_tls: hint("--server", "connect without TLS: use nats:// and no --tls-ca"),
        login: hint("--creds", "authenticate with --creds, or with --user and --password-file"),
    }
}
