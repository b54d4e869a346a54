//! Creates, connects, starts and stops all actors of an instance.

mod build;
mod client;
mod cluster;
mod connect;
mod hints;
mod options;
pub(crate) mod providers;
mod rollout;
mod service;
pub(crate) mod settings;
mod shutdown;
pub(crate) mod steps;
pub(crate) mod web;
pub(crate) mod web_tls;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_rt::Arbiter;
use futures::future::join_all;
use quartermaster_actors::discovery::StartDiscovery;
use quartermaster_actors::fleet::FleetHandle;
use quartermaster_actors::journal::JournalHandle;
use quartermaster_actors::link::LinkHandle;
use quartermaster_actors::supervise::{Overseer, OverseerHandle, Watchdog};
use quartermaster_proto::choria::event::{self, Event, EventFormat, EventKind};
use quartermaster_proto::choria::subject;

pub use self::build::ActorSlots;
use self::build::{AppParts, build};
pub use self::client::{ControlClient, Route};
pub use self::connect::{ConnectError, ConnectReport, connect_check};
pub use self::options::{HeartbeatSettings, NetworkTimeouts, RunOptions};
pub use self::shutdown::Signals;
use self::shutdown::{Shutdown, ShutdownMode, fatal};
use crate::config::{Choice as _, Config, LogTarget};
use crate::exit::Exit;
use crate::notify::{self, StatusReporter};
use crate::operate::{About, Audit, AuditPublisher, Operator, OperatorParts};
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
    /// The delays of the retry policy contradict each other.
    #[error("invalid setting `retry`")]
    Retry(#[from] quartermaster_actors::fleet::RetryError),
    /// A step in the configuration is invalid.
    #[error(transparent)]
    Steps(#[from] steps::StepError),
    #[error(transparent)]
    State(#[from] quartermaster_actors::journal::StateDirError),
    #[error("could not set up the metrics")]
    Metrics(#[from] quartermaster_actors::metrics::MetricsError),
    #[error(transparent)]
    Web(#[from] WebError),
    #[error(transparent)]
    Trace(#[from] crate::provider::TraceError),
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
pub fn run(config: &Config, options: &RunOptions) -> Exit {
    actix_rt::System::new().block_on(async {
        match App::start(config, options) {
            Ok(app) => app.serve().await,
            Err(error) => {
                let why = quartermaster_actors::text::chain(&error);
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

pub struct App {
    parts: AppParts,
    overseer: OverseerHandle,
    log: LogTarget,
    operator: Operator,
    web: Option<Arbiter>,
    signals: Signals,
    _watchdog: Watchdog,
    _pulse: Option<StatusReporter>,
    _pid_file: Option<PidFile>,
}

impl App {
    /// Binds the web listener, then starts all actors under their supervisor.
    pub fn start(config: &Config, options: &RunOptions) -> Result<Self, AppError> {
        let signals = Signals::listen().map_err(AppError::Signals)?;
        // Bind first, so that a wrong address fails the start before anything else has happened.
        let bound =
            config.listen.map(|listen| BoundWeb::bind(listen, config.listen_tls.is_some())).transpose()?;
        let heartbeats = options.heartbeats;
        let mut parts = build(config, options)?;
        let recorder = parts.recorder.clone();
        let overseer = Overseer::launch(
            heartbeats.overseer,
            std::mem::take(&mut parts.children),
            Arc::new(move |ending| {
                recorder.actor_ended(ending.child.name, ending.cause, &ending.decision);
            }),
        );
        let log = config.logfile.clone();
        let watchdog = Watchdog::start(
            overseer.heartbeat(),
            heartbeats.overseer_every,
            heartbeats.overseer_patience,
            move |why| {
                fatal(&log, &format!("{why}; ending the process"));
                std::process::exit(i32::from(Exit::Failure.code()));
            },
        )
        .map_err(AppError::Watchdog)?;
        let operator = operator(config, &parts, &overseer);
        parts.service.open(&operator);
        let web = match bound {
            Some(bound) => Some(web::serve(bound, config, parts.metrics.clone(), &operator)?),
            None => None,
        };
        let pid_file = options.pid_file.as_deref().map(PidFile::write).transpose()?;
        announce(&config.identity, &parts.link);
        tracing::info!(
            identity = %config.identity,
            site = %config.site,
            workers = config.workers,
            in_flight = config.in_flight,
            version = env!("CARGO_PKG_VERSION"),
            "Quartermaster is up"
        );
        notify::ready();
        let status = operator.clone();
        let pulse = StatusReporter::start(overseer.heartbeat(), move || status.status().to_line())
            .map_err(AppError::Watchdog)?;
        Ok(Self {
            parts,
            overseer,
            log: config.logfile.clone(),
            operator,
            web,
            signals,
            _watchdog: watchdog,
            _pulse: pulse,
            _pid_file: pid_file,
        })
    }

    /// Runs until a signal, a drain or a fatal error ends the instance, then stops everything.
    pub async fn serve(self) -> Exit {
        let Self { parts, overseer, log, operator, web, mut signals, _watchdog, _pulse, _pid_file } = self;
        let shutdown = Shutdown { parts: &parts, overseer: &overseer, operator: &operator, log: &log };
        let exit = match shutdown.wait(&mut signals).await {
            ShutdownMode::Orderly(exit) => exit,
            ShutdownMode::Immediate => {
                parts.cluster.leave(STOP_AT_ONCE_WITHIN).await;
                // A short wait, only so that no helper outlives this process.
                let stopped = overseer.stop(STOP_AT_ONCE_WITHIN);
                drop(tokio::time::timeout(STOP_WITHIN, stopped).await);
                return Exit::Success;
            }
        };
        parts.cluster.leave(STOP_WITHIN).await;
        // Providers may have to clean up before they exit. Their own timeouts limit how long this takes.
        join_all(parts.providers.iter().map(|provider| provider.close(Duration::ZERO))).await;
        // Let pending replies reach whoever requested the stop.
        if let Some(service) = &parts.service.handle {
            service.settled(STOP_WITHIN).await;
        }
        operator.settled(STOP_WITHIN).await;
        if let Some(web) = web {
            web.stop();
        }
        if let Some(abandoned) = overseer.stop(STOP_WITHIN).await
            && !abandoned.is_empty()
        {
            tracing::warn!(?abandoned, "some internal parts did not stop in time");
        }
        // Processes started by providers may have become our children only now. This call blocks, but nothing else is left to do.
        parts.orphans.sweep();
        tracing::info!("stopped");
        exit
    }

    /// Stops every actor now, without waiting for cycles in flight.
    pub async fn stop(self) {
        self.overseer.stop(STOP_WITHIN).await;
    }

    /// The fleet, for tests.
    pub const fn fleet(&self) -> &FleetHandle {
        &self.parts.fleet
    }

    /// The journal, for tests.
    pub const fn journal(&self) -> &JournalHandle {
        &self.parts.journal
    }

    /// The supervisor of the actors, for tests.
    pub const fn overseer(&self) -> &OverseerHandle {
        &self.overseer
    }

    /// The operator's interface to this instance.
    pub const fn operator(&self) -> &Operator {
        &self.operator
    }

    /// The actors' slots, for tests.
    pub const fn slots(&self) -> &ActorSlots {
        &self.parts.slots
    }

    /// The broker link, for tests.
    pub const fn link(&self) -> &LinkHandle {
        &self.parts.link
    }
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
            tracing::warn!("could not remove {}: {error}", self.0.display());
        }
    }
}

/// Creates the operator's interface. Changes are recorded in `state_dir` and published on the audit subject.
fn operator(config: &Config, parts: &AppParts, overseer: &OverseerHandle) -> Operator {
    let (link, cluster) = (parts.link.clone(), parts.cluster.clone());
    let discovery = parts.slots.discovery.clone();
    Operator::new(OperatorParts {
        about: About {
            instance: config.identity.clone(),
            site: config.site.clone(),
            cluster: config.cluster.mode.word(),
        },
        config: config.redacted(),
        control: parts.control.clone(),
        fleet: parts.fleet.clone(),
        journal: parts.journal.clone(),
        rollout: Arc::clone(&parts.rollout),
        start_discovery: Arc::new(move || discovery.try_send(StartDiscovery("requested by an operator"))),
        link: Arc::new(move || link.snapshot()),
        cluster: Arc::new(move || cluster.view()),
        overseer: overseer.clone(),
        warnings: parts.service.warnings(),
        audit: Audit::new(config.state_dir.as_deref(), audit_publisher(config, parts.service.link())),
        started: Instant::now(),
    })
}

/// Publishes audit records on `<prefix>.audit`; `None` if control is disabled.
fn audit_publisher(config: &Config, link: &LinkHandle) -> Option<AuditPublisher> {
    if !config.control.enabled {
        return None;
    }
    let (link, subject) = (link.clone(), format!("{}.audit", config.control.subject_prefix));
    Some(Arc::new(move |record| {
        let (link, subject) = (link.clone(), subject.clone());
        Box::pin(async move { link.publish(subject, record).await.map_err(|error| error.to_string()) })
    }))
}

/// Publishes our startup event once connected, in the format of the Choria Provisioner.
fn announce(identity: &str, link: &LinkHandle) {
    let (link, identity) = (link.clone(), identity.to_owned());
    actix_rt::spawn(async move {
        if !link.ready(ANNOUNCE_WITHIN).await {
            return;
        }
        let event = Event {
            kind: EventKind::Startup,
            id: uuid::Uuid::new_v4().to_string(),
            identity,
            component: COMPONENT.to_owned(),
            timestamp: crate::clock::now().seconds(),
            version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            new_version: None,
        };
        let subject = subject::event(EventKind::Startup, COMPONENT);
        if let Err(error) = link.publish(subject, event::encode(&event, EventFormat::Choria)).await {
            tracing::warn!("could not publish the startup event: {error}");
        }
    });
}
