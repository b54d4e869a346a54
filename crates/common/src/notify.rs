//! Reports to systemd with the protocol of sd_notify(3): ready, reloading, stopping, status and watchdog
//! keep-alives. The daemon and the mesh's services use it. Without `NOTIFY_SOCKET`, nothing is sent.

use std::sync::mpsc;
use std::time::Duration;

use sd_notify::NotifyState;

use crate::supervise::Heartbeat;

/// Longest time between two checks of the status.
const STATUS_EVERY: Duration = Duration::from_secs(5);
/// Checks of the heartbeat per watchdog period.
const CHECKS_PER_WATCHDOG_PERIOD: u32 = 4;

pub(crate) fn has_service_manager() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

pub fn ready() {
    send(&[NotifyState::Ready]);
}

/// Reports that the instance starts to reload; [`ready`] has to follow.
pub(crate) fn reloading() {
    // Newer versions of systemd require the time. Without a clock, send the rest.
    match NotifyState::monotonic_usec_now() {
        Ok(now) => send(&[NotifyState::Reloading, now]),
        Err(_) => send(&[NotifyState::Reloading]),
    }
}

pub fn stopping() {
    send(&[NotifyState::Stopping]);
}

fn send(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(component = "notify", %error, "Could not notify the service manager");
    }
}

/// Sends the status and watchdog keep-alives from its own thread. Dropping it ends the thread.
#[derive(Debug)]
pub struct StatusReporter {
    _end: mpsc::Sender<()>,
}

impl StatusReporter {
    /// Starts the thread if there is a service manager. `status` is called every few seconds and must not
    /// block. The `heartbeat` is a counter that the supervisor of this process's actors raises regularly. A
    /// keep-alive is only sent if it has risen, so that the service manager ends a process whose supervisor
    /// hangs.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(
        heartbeat: Heartbeat,
        mut status: impl FnMut() -> String + Send + 'static,
    ) -> std::io::Result<Option<Self>> {
        if !has_service_manager() {
            return Ok(None);
        }

        let watchdog = sd_notify::watchdog_enabled();
        let every = watchdog.map_or(STATUS_EVERY, |limit| {
            limit.checked_div(CHECKS_PER_WATCHDOG_PERIOD).unwrap_or(STATUS_EVERY).min(STATUS_EVERY)
        });

        let (end, ended) = mpsc::channel();
        std::thread::Builder::new().name("notify".to_owned()).spawn(move || {
            let (mut beats, mut last) = (None, String::new());
            loop {
                let now = heartbeat.beats();
                if watchdog.is_some() && beats != Some(now) {
                    beats = Some(now);
                    send(&[NotifyState::Watchdog]);
                }

                let current = status();
                if current != last {
                    send(&[NotifyState::Status(&current)]);
                    last = current;
                }

                match ended.recv_timeout(every) {
                    Err(mpsc::RecvTimeoutError::Timeout) => {}
                    Ok(()) | Err(mpsc::RecvTimeoutError::Disconnected) => return,
                }
            }
        })?;
        Ok(Some(Self { _end: end }))
    }
}
