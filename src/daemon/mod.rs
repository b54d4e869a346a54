//! The daemon behind `quartermaster run`: creates, connects, starts and stops all actors of an instance.
//!
//! `build` connects the actors, the top-level `Supervisor` runs them, and `shutdown` decides when the instance stops. A
//! watchdog thread ends the process if that supervisor hangs.
//!
//! The web listener is bound before any actor starts, so that a wrong address fails the start before anything
//! has happened. The service manager is only told that the instance is ready after the actors and the
//! listener have been started.

pub(crate) mod backup;
mod build;
mod cluster;
mod connect;
pub(crate) mod fleet_networks;
mod instance;
pub(crate) mod network;
pub(crate) mod operators;
mod peer_releases;
pub(crate) mod preflight;
pub(crate) mod providers;
pub(crate) mod responder;
mod revision;
mod service;
pub(crate) mod settings;
mod shutdown;
pub(crate) mod steps;
pub(crate) mod trace;
mod tracker;
pub(crate) mod web;

use std::path::{Path, PathBuf};
use std::time::Duration;

use actix_rt::Arbiter;
use quartermaster_actors::broker::{AgentDeadlines, LinkHandle, LinkSettings, Servers};
use quartermaster_actors::rules::Rules;
use quartermaster_actors::scheduler::{HOST_PING_EVERY, SchedulerHandle};
use quartermaster_common::child::Orphans;
use quartermaster_common::exit::Exit;
use quartermaster_common::notify;
use quartermaster_common::notify::StatusReporter;
use quartermaster_common::signals::Signals;
use quartermaster_common::supervise::{SupervisorHandle, SupervisorSettings, Watchdog};
use quartermaster_common::telemetry::LogTarget;
use quartermaster_proto::choria::event::{Event, EventFormat, EventKind};
use quartermaster_proto::choria::{Generation, event, subject};

use self::backup::BackupListener;
pub use self::build::ActorSlots;
pub(crate) use self::connect::{
    BrokerUnreachable, ConnectError, ConnectReport, ControlClient, Route, connect_check, network_checks,
    pki_check,
};
pub use self::instance::Daemon;
pub use self::network::NetworkAccess;
pub(crate) use self::peer_releases::unsupported_peers;
pub use self::shutdown::SignalSource;
use self::shutdown::fatal;
use crate::config::settings::Config;
use crate::web::{BoundWeb, WebError};

/// The component name in our lifecycle events; the Choria Provisioner uses the same.
const COMPONENT: &str = "provisioner";
/// Time limit for each step of an orderly stop, such as stopping the actors or leaving the cluster.
const STOP_WITHIN: Duration = Duration::from_secs(2);
/// The same limit for an immediate stop.
const STOP_AT_ONCE_WITHIN: Duration = Duration::from_millis(200);
/// If there is no connection within this time after the start, the startup event is not published.
const ANNOUNCE_WITHIN: Duration = Duration::from_hours(1);

/// Why an instance could not be started.
#[derive(Debug, thiserror::Error)]
pub enum AppError {
    /// A step in the configuration is invalid.
    #[error(transparent)]
    Steps(#[from] quartermaster_providers::steps::StepError),
    #[error("{0}")]
    Rules(String),
    #[error(transparent)]
    State(#[from] quartermaster_actors::journal::StateDirError),
    #[error("could not set up the metrics")]
    Metrics(#[from] quartermaster_actors::metrics::MetricsError),
    #[error(transparent)]
    Web(#[from] WebError),
    #[error(transparent)]
    Trace(#[from] crate::daemon::trace::TraceError),
    #[error("could not write the process id to {}", path.display())]
    Pid {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("could not listen for signals")]
    Signals(#[source] std::io::Error),
    #[error("could not start the watchdog")]
    Watchdog(#[source] std::io::Error),
}

/// Runs the provisioner until a signal, a drain or a fatal error ends it. Logging must be set up already.
///
/// A caller that has already read the rules passes them, so that their inventory is not read a second time.
pub(crate) fn run(config: &Config, options: &RunOptions, rules: Option<Rules>) -> Exit {
    let unsupported = unsupported_peers(config);
    for problem in &unsupported {
        fatal(&config.logfile, &format!("could not start: {}: {}", problem.text, problem.fix));
    }
    if !unsupported.is_empty() {
        return Exit::Config;
    }

    actix_rt::System::new().block_on(async {
        match App::start(config, options, rules) {
            Ok(app) => app.serve().await,
            Err(error) => {
                let why = quartermaster_common::text::chain(&error);
                let help = match error {
                    AppError::Web(_) => "; `quartermaster check` shows what to change",
                    _ => "",
                };
                fatal(&config.logfile, &format!("could not start: {why}{help}"));
                Exit::Failure
            }
        }
    })
}

/// A running instance.
pub struct App {
    /// Dropped before the daemon unlocks `state_dir`, so that it doesn't remove the socket of the next instance.
    _backups: Option<BackupListener>,
    daemon: Daemon,
    web: Option<Arbiter>,
    signals: Signals,
    _watchdog: Watchdog,
    _reporter: Option<StatusReporter>,
    _pid_file: Option<PidFile>,
}

impl App {
    /// Binds the web listener, then starts all actors under their supervisor.
    pub fn start(config: &Config, options: &RunOptions, rules: Option<Rules>) -> Result<Self, AppError> {
        let signals = Signals::listen().map_err(AppError::Signals)?;

        // Bind first, so that a wrong address fails the start before anything else has happened.
        let bound =
            config.listen.map(|listen| BoundWeb::bind(listen, config.listen_tls.is_some())).transpose()?;

        let orphans = Orphans::adopt().unwrap_or_else(|error| {
            tracing::warn!(component = "app", "cannot clean up processes that helpers leave behind: {error}");
            Orphans::unadopted()
        });
        let daemon = Daemon::start(config, options, rules, &NetworkAccess::real(), orphans)?;
        let Daemon { parts, supervisor, api, .. } = &daemon;

        let watchdog = start_watchdog(supervisor, &options.heartbeats, config.logfile.clone())?;
        let web = match bound {
            Some(bound) => Some(web::serve(bound, config, daemon.metrics(), api)?),
            None => None,
        };

        let backups = config.state_dir.as_deref().and_then(|state_dir| {
            let log_failure = |error: &std::io::Error| {
                tracing::warn!(
                    component = "app",
                    "could not create the socket for backups in `state_dir`, so `quartermaster backup FILE` only works \
                     while this instance is stopped: {error}"
                );
            };
            BackupListener::start(state_dir, &parts.tracker).inspect_err(log_failure).ok()
        });

        let pid_file = options.pid_file.as_deref().map(PidFile::write).transpose()?;
        announce(&config.identity, &parts.link);
        tracing::info!(component = "app",
            identity = %config.identity,
            site = %config.site,
            workers = config.workers,
            in_flight = config.roster.in_flight,
            version = env!("CARGO_PKG_VERSION"),
            "Quartermaster is up"
        );

        notify::ready();
        let status = api.clone();
        let reporter = StatusReporter::start(supervisor.heartbeat(), move || status.status().to_line())
            .map_err(AppError::Watchdog)?;

        Ok(Self {
            _backups: backups,
            daemon,
            web,
            signals,
            _watchdog: watchdog,
            _reporter: reporter,
            _pid_file: pid_file,
        })
    }

    /// Runs until a signal, a drain or a fatal error ends the instance, then stops everything.
    pub async fn serve(self) -> Exit {
        let Self { _backups: backups, daemon, web, mut signals, _watchdog, _reporter, _pid_file } = self;
        let stop_listener = || {
            drop(backups);
            if let Some(web) = web {
                web.stop();
            }
        };
        daemon.serve(&mut signals, stop_listener).await
    }

    /// Stops every actor now, without waiting for the servers that are being provisioned.
    pub async fn stop(self) {
        self.daemon.supervisor.stop(STOP_WITHIN).await;
    }

    /// The scheduler, for tests.
    pub const fn scheduler(&self) -> &SchedulerHandle {
        &self.daemon.parts.scheduler
    }

    /// The supervisor of the actors, for tests.
    pub const fn supervisor(&self) -> &SupervisorHandle {
        &self.daemon.supervisor
    }

    /// The actors' slots, for tests.
    pub const fn slots(&self) -> &ActorSlots {
        &self.daemon.parts.slots
    }
}

/// Starts the thread that ends the process if the supervisor makes no progress.
fn start_watchdog(
    supervisor: &SupervisorHandle,
    heartbeats: &HeartbeatSettings,
    log: LogTarget,
) -> Result<Watchdog, AppError> {
    Watchdog::start(
        supervisor.heartbeat(),
        heartbeats.supervisor_every,
        heartbeats.supervisor_patience,
        move |why| {
            fatal(&log, &format!("{why}; exiting"));
            std::process::exit(i32::from(Exit::Failure.code()));
        },
    )
    .map_err(AppError::Watchdog)
}

/// The PID file; removed on drop.
struct PidFile(PathBuf);

impl PidFile {
    fn write(path: &Path) -> Result<Self, AppError> {
        std::fs::write(path, std::process::id().to_string())
            .map_err(|source| AppError::Pid { path: path.to_owned(), source })?;
        Ok(Self(path.to_owned()))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::warn!(component = "app", "could not remove {}: {error}", self.0.display());
        }
    }
}

/// Publishes our startup event once connected, in the format of the Choria Provisioner.
fn announce(identity: &str, link: &LinkHandle) {
    let link = link.clone();
    let identity = identity.to_owned();

    actix_rt::spawn(async move {
        if !link.ready(ANNOUNCE_WITHIN).await {
            return;
        }

        let event = Event {
            kind: EventKind::Startup,
            id: uuid::Uuid::new_v4().to_string(),
            identity,
            component: COMPONENT.to_owned(),
            timestamp: quartermaster_common::clock::now().seconds(),
            version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            new_version: None,
        };
        let subject = subject::event(EventKind::Startup, COMPONENT);
        if let Err(error) = link.publish(subject, event::encode(&event, EventFormat::Choria)).await {
            tracing::warn!(component = "app", "could not publish the startup event: {error}");
        }
    });
}

/// Command line options of `run`, and settings that only tests change.
#[derive(Debug, Clone, Default)]
pub struct RunOptions {
    /// `--pid`: the PID file, written after startup and removed at the end.
    pub pid_file: Option<PathBuf>,
    /// `--trace-wire`: the file that records the frames exchanged with providers.
    pub trace_wire: Option<PathBuf>,
    pub heartbeats: HeartbeatSettings,
    pub network: NetworkTimeouts,
}

/// Heartbeat intervals of the actors. The defaults suit a busy machine; tests use shorter ones to detect a
/// hang sooner.
#[derive(Debug, Clone, Copy)]
pub struct HeartbeatSettings {
    pub supervisor: SupervisorSettings,
    /// Time between checks of the actors that each provision one server.
    pub hosts_every: Duration,
    /// Time between the watchdog's checks of the supervisor.
    pub supervisor_every: Duration,
    /// Consecutive checks without progress of the supervisor before the process ends.
    pub supervisor_patience: u32,
}

impl Default for HeartbeatSettings {
    fn default() -> Self {
        Self {
            supervisor: SupervisorSettings::default(),
            hosts_every: HOST_PING_EVERY,
            supervisor_every: Duration::from_secs(10),
            supervisor_patience: 6,
        }
    }
}

/// Network timeouts that aren't configurable. Tests with many faults shorten them.
#[derive(Debug, Clone, Copy)]
pub struct NetworkTimeouts {
    /// Time between pings on an idle connection.
    pub ping_interval: Duration,
    /// Factor for the backoff between connection attempts.
    pub backoff_scale: f64,
    /// Timeouts for replies of Choria agents.
    pub deadlines: AgentDeadlines,
    /// Additional time to wait for replies after the connection was lost.
    pub lost_grace: Duration,
}

impl Default for NetworkTimeouts {
    fn default() -> Self {
        let LinkSettings { ping_interval, backoff_scale, deadlines, lost_grace, .. } =
            LinkSettings::new(Servers::List(Vec::new()), "", Generation::V1);
        Self { ping_interval, backoff_scale, deadlines, lost_grace }
    }
}

impl NetworkTimeouts {
    const fn apply_to(self, link: &mut LinkSettings) {
        link.ping_interval = self.ping_interval;
        link.backoff_scale = self.backoff_scale;
        link.deadlines = self.deadlines;
        link.lost_grace = self.lost_grace;
    }
}
