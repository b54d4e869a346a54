//! The history of each emulated server and the fleet's counters, for reports and tests.
//!
//! Tests use the history to show that no server was configured twice without a reason, such as a return to
//! provisioning mode.
//!
//! The counters change under one lock, and a change of phase moves a server from one counter to another. So
//! the counters of the phases always add up to `servers`.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use quartermaster_kit::time::{WallClock, whole_ms};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ServerPhase {
    /// Not started yet.
    #[default]
    Down,
    /// In provisioning mode, waiting for a provisioner.
    Provisioning,
    /// Told to restart, but still running: it answers discovery.
    Restarting,
    /// Running in normal mode.
    Provisioned,
    /// Told to shut down, but still running.
    Stopping,
    /// Shut down on request.
    Stopped,
    /// Disappeared without a shutdown request, or configured with dead brokers.
    Vanished,
    /// Without power. It comes back later with what is on its disk.
    Off,
}

/// A successful `configure` request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Configured {
    pub request: String,
    /// The identity of the provisioner that sent it.
    pub by: String,
    /// The sender's timestamp in Unix milliseconds. Protocol 1 has whole seconds.
    pub sent_ms: i64,
    /// When it was executed, in Unix milliseconds of the real clock, not the server's.
    pub at_ms: i64,
    /// A fault withheld the reply or made it unreadable.
    pub reply_lost: bool,
    /// The server found a problem in the configuration that would keep it from working.
    pub complaint: bool,
    /// How often the server had returned to provisioning mode before. A `configure` after that is not a
    /// repetition.
    pub relapses: u32,
}

/// A `reprovision` request that reached a server while it was in service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedReprovision {
    /// The identity of the provisioner that sent it.
    pub by: String,
    /// The sender's timestamp in Unix milliseconds. Protocol 1 has whole seconds.
    pub sent_ms: i64,
    /// When it arrived, in Unix milliseconds of the real clock.
    pub at_ms: i64,
    /// When the credentials that the server had then expire, in Unix seconds.
    pub expires: Option<i64>,
    /// False if the server refused it and stayed in service.
    pub was_accepted: bool,
}

#[derive(Debug, Clone, Default, Serialize)]
pub struct EmulatedHistory {
    pub phase: ServerPhase,
    pub configures: u32,
    pub configured: Vec<Configured>,
    /// Includes restarts for upgrades.
    pub restarts: u32,
    /// How often it came back in provisioning mode although it was configured.
    pub relapses: u32,
    /// How often its configuration was deleted, by `reprovision` or [`super::Fleet::reset`].
    pub resets: u32,
    pub updates: u32,
    /// Requests rejected because another client held the lock.
    pub lock_refusals: u32,
    /// Requests rejected because of a wrong token.
    pub token_refusals: u32,
    pub replies: u64,
    /// Replies to executed requests that a fault withheld or made unreadable.
    pub lost_replies: u32,
    /// Power cuts that ended.
    pub power_cuts: u32,
    /// Problems it found in what it received, such as a server token that doesn't verify or a key it can't
    /// decrypt.
    pub complaints: u32,
    /// SHA-256 of its latest configuration, in hexadecimal.
    pub config_digest: Option<String>,
    /// When the first of its token, its certificate and its CA expires, in Unix seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires: Option<i64>,
    /// The text of the last rejection or problem.
    pub last_error: Option<String>,
    /// The action of the last request.
    #[serde(skip)]
    pub last_action: Option<String>,
    /// Time of the first provisioning request since the last start in provisioning mode.
    #[serde(skip)]
    pub first_request: Option<WallClock>,
    /// Milliseconds from `first_request` to the restart request.
    #[serde(rename = "cycle_ms")]
    pub attempt_ms: Option<u64>,
}

impl EmulatedHistory {
    /// How often it returned to provisioning mode, for any reason.
    pub(super) fn returns_to_provisioning(&self) -> u32 {
        self.relapses + self.resets
    }

    /// `configure` requests after the first one, except those after a return to provisioning mode.
    pub fn duplicate_configures(&self) -> u32 {
        self.configures.saturating_sub(1).saturating_sub(self.returns_to_provisioning())
    }

    /// Pairs of successive `configure` requests without a return to provisioning mode in between, where the
    /// first one succeeded and its reply was sent. The network may still have lost that reply.
    pub fn repetitions(&self) -> impl Iterator<Item = (&Configured, &Configured)> {
        self.configured.iter().zip(self.configured.iter().skip(1)).filter(|(earlier, later)| {
            earlier.relapses == later.relapses && !earlier.reply_lost && !earlier.complaint
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FleetEvent {
    /// The server changed its phase (old, new).
    Phase(ServerPhase, ServerPhase),
    /// A request for this server was accepted.
    Request,
    /// A request was dropped without a reply because of its schema, filter, collective, time or protocol
    /// version.
    Dropped,
    /// `configure` succeeded. True if the server was already configured and hadn't returned to provisioning
    /// mode since.
    Configured(bool),
    Restarted,
    Relapsed,
    Updated,
    LockRefused,
    TokenRefused,
    Complaint,
    /// The time from the first provisioning request to the restart request.
    Attempt(Duration),
    /// The server waits this long before it restarts.
    RestartDelay(Duration),
    /// The server is back in service, this long after a restart has taken it out of service.
    Outage(Duration),
    /// The first authorization check since the server came into service.
    AuthorizationCheck,
    /// A fault withheld the reply to an executed request or made it unreadable.
    ReplyLost,
    PowerCut,
    Connected,
    Disconnected,
    /// A message could not be decoded.
    Unreadable,
    /// A message exceeds the broker's size limit.
    Unsendable,
}

/// The fleet's counters. Phases count servers in that phase now, all others count events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FleetStats {
    pub servers: u64,
    /// Not started yet.
    pub down: u64,
    /// In provisioning mode.
    pub provisioning: u64,
    /// About to restart.
    pub restarting: u64,
    /// Running in normal mode.
    pub provisioned: u64,
    /// Shutting down or shut down on request.
    pub stopped: u64,
    /// Disappeared without a shutdown request, or configured with dead brokers.
    pub vanished: u64,
    /// Without power, and coming back later.
    pub off: u64,
    pub requests: u64,
    pub dropped: u64,
    pub unreadable: u64,
    pub configures: u64,
    /// Successful `configure` calls to servers that were already configured and had not returned to
    /// provisioning mode since.
    pub repeated_configures: u64,
    pub restarts: u64,
    pub relapses: u64,
    pub updates: u64,
    pub lock_refusals: u64,
    pub token_refusals: u64,
    pub complaints: u64,
    pub lost_replies: u64,
    pub power_cuts: u64,
    pub unsendable: u64,
    /// Open connections.
    pub connected: u64,
    /// How often a connection was established.
    pub connects: u64,
}

/// How long the provisioning and the renewals of a fleet have taken.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FleetTimes {
    /// Median time from a server's first provisioning request to its restart request.
    #[serde(rename = "median_cycle_ms")]
    pub median_attempt_ms: Option<u64>,
    /// Time from the start of the first server to the latest `configure`.
    #[serde(rename = "worked_ms")]
    pub start_to_configured_ms: Option<u64>,
    /// Time from the first request to any server to the latest `configure`.
    #[serde(rename = "served_ms")]
    pub first_request_to_configured_ms: Option<u64>,
    /// Time from the start of the first server until the latest one was back from its restart.
    #[serde(rename = "back_ms")]
    pub start_to_serving_ms: Option<u64>,
    /// The sum of the delays that servers have chosen for their restarts.
    pub restart_delays_ms: u64,
    /// Median time from the end of a serving process until its server was back in service.
    pub median_outage_ms: Option<u64>,
    pub longest_outage_ms: Option<u64>,
    /// How many starts in normal mode were followed by an authorization check.
    pub asked: u64,
}

impl FleetStats {
    fn phase(&mut self, phase: ServerPhase) -> &mut u64 {
        match phase {
            ServerPhase::Down => &mut self.down,
            ServerPhase::Provisioning => &mut self.provisioning,
            ServerPhase::Restarting => &mut self.restarting,
            ServerPhase::Provisioned => &mut self.provisioned,
            ServerPhase::Stopping | ServerPhase::Stopped => &mut self.stopped,
            ServerPhase::Vanished => &mut self.vanished,
            ServerPhase::Off => &mut self.off,
        }
    }

    fn add(&mut self, event: FleetEvent) {
        let counter = match event {
            FleetEvent::Phase(before, after) => {
                *self.phase(before) -= 1;
                self.phase(after)
            }
            FleetEvent::Configured(is_repeated) => {
                self.repeated_configures += u64::from(is_repeated);
                &mut self.configures
            }
            FleetEvent::Connected => {
                self.connected += 1;
                &mut self.connects
            }
            FleetEvent::Disconnected => {
                self.connected = self.connected.saturating_sub(1);
                return;
            }
            FleetEvent::Attempt(_)
            | FleetEvent::RestartDelay(_)
            | FleetEvent::Outage(_)
            | FleetEvent::AuthorizationCheck => return,
            FleetEvent::Request => &mut self.requests,
            FleetEvent::Dropped => &mut self.dropped,
            FleetEvent::Restarted => &mut self.restarts,
            FleetEvent::Relapsed => &mut self.relapses,
            FleetEvent::Updated => &mut self.updates,
            FleetEvent::LockRefused => &mut self.lock_refusals,
            FleetEvent::TokenRefused => &mut self.token_refusals,
            FleetEvent::Complaint => &mut self.complaints,
            FleetEvent::ReplyLost => &mut self.lost_replies,
            FleetEvent::PowerCut => &mut self.power_cuts,
            FleetEvent::Unreadable => &mut self.unreadable,
            FleetEvent::Unsendable => &mut self.unsendable,
        };
        *counter += 1;
    }
}

/// The counters and times of a fleet, updated by all its connections.
#[derive(Debug)]
pub(super) struct Totals {
    figures: Mutex<FleetFigures>,
    /// Notified when a counter changes that somebody may wait for.
    pub(super) changed: Notify,
}

/// Consistent at any time, because they change together.
#[derive(Debug, Default)]
pub(super) struct FleetFigures {
    pub(super) stats: FleetStats,
    /// Milliseconds from each server's first provisioning request to its restart request.
    attempts: Vec<u64>,
    /// Milliseconds for which servers were out of service.
    outages: Vec<u64>,
    restart_delays: Duration,
    authorization_checks: u64,
    started: Option<Instant>,
    first_request: Option<Instant>,
    last_configured_at: Option<Instant>,
    last_back_at: Option<Instant>,
}

impl Totals {
    /// The counters of a fleet of `servers`, none of them started.
    pub(super) fn new(servers: usize) -> Self {
        let servers = servers as u64;
        let stats = FleetStats { servers, down: servers, ..FleetStats::default() };
        Self {
            figures: Mutex::new(FleetFigures { stats, ..FleetFigures::default() }),
            changed: Notify::new(),
        }
    }

    pub(super) fn figures(&self) -> MutexGuard<'_, FleetFigures> {
        self.figures.lock()
    }

    pub(super) fn add(&self, event: FleetEvent) {
        let mut figures = self.figures();
        figures.stats.add(event);
        match event {
            FleetEvent::Phase(ServerPhase::Down, _) => {
                figures.started.get_or_insert_with(Instant::now);
            }
            FleetEvent::Phase(_, ServerPhase::Provisioned) => figures.last_back_at = Some(Instant::now()),
            FleetEvent::Request => {
                figures.first_request.get_or_insert_with(Instant::now);
            }
            FleetEvent::Configured(_) => figures.last_configured_at = Some(Instant::now()),
            FleetEvent::Attempt(took) => figures.attempts.push(whole_ms(took)),
            FleetEvent::RestartDelay(delay) => figures.restart_delays += delay,
            FleetEvent::Outage(took) => figures.outages.push(whole_ms(took)),
            FleetEvent::AuthorizationCheck => figures.authorization_checks += 1,
            _ => {}
        }
        drop(figures);
        if !matches!(event, FleetEvent::Request | FleetEvent::Dropped | FleetEvent::Attempt(_)) {
            self.changed.notify_waiters();
        }
    }
}

impl FleetFigures {
    pub(super) fn times(&self) -> FleetTimes {
        let until_configured = |start: Option<Instant>| Some(whole_ms(self.last_configured_at? - start?));
        FleetTimes {
            median_attempt_ms: median(&self.attempts),
            start_to_configured_ms: until_configured(self.started),
            first_request_to_configured_ms: until_configured(self.first_request),
            start_to_serving_ms: self
                .last_back_at
                .zip(self.started)
                .map(|(last_back_at, started)| whole_ms(last_back_at - started)),
            restart_delays_ms: whole_ms(self.restart_delays),
            median_outage_ms: median(&self.outages),
            longest_outage_ms: self.outages.iter().copied().max(),
            asked: self.authorization_checks,
        }
    }
}

fn median(values: &[u64]) -> Option<u64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}
