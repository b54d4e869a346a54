//! Reports to systemd with the protocol of sd_notify(3): a slow start, ready, reloading, stopping, status and
//! watchdog keep-alives. The daemon and the mesh's services use it. Without `NOTIFY_SOCKET`, nothing is sent.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use sd_notify::NotifyState;

use crate::supervise::Heartbeat;

/// Longest time between two checks of the status.
const STATUS_EVERY: Duration = Duration::from_secs(5);
/// Checks of the heartbeat per watchdog period.
const CHECKS_PER_WATCHDOG_PERIOD: u32 = 4;
/// Each request for more time moves the start's deadline this far into the future, in microseconds.
const START_EXTENSION_USEC: u32 = 60_000_000;
/// The start is not extended for longer, so that one that hangs on a dead disk still fails.
const MAX_SLOW_START: Duration = Duration::from_mins(30);

pub(crate) fn has_service_manager() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Runs a part of the start that may take longer than `TimeoutStartSec`, and asks for more time meanwhile.
/// `systemctl status` shows `status`.
pub fn extend_start_while<T>(status: &str, work: impl FnOnce() -> T) -> T {
    if !has_service_manager() {
        return work();
    }

    let extend =
        || send(&[NotifyState::ExtendTimeoutUsec(START_EXTENSION_USEC), NotifyState::Status(status)]);
    repeat_while(STATUS_EVERY, MAX_SLOW_START, extend, work)
}

/// Calls `action` before `work`, and then regularly until `work` ends or `limit` has passed.
fn repeat_while<T>(
    every: Duration,
    limit: Duration,
    action: impl Fn() + Send,
    work: impl FnOnce() -> T,
) -> T {
    let began = Instant::now();
    action();

    std::thread::scope(|scope| {
        let (_end, ended) = mpsc::channel::<()>();
        let repeat = move || {
            while ended.recv_timeout(every) == Err(mpsc::RecvTimeoutError::Timeout) && began.elapsed() < limit
            {
                action();
            }
        };
        if let Err(error) = std::thread::Builder::new().name("notify".to_owned()).spawn_scoped(scope, repeat)
        {
            tracing::warn!(component = "notify", %error, "Could not start the thread that extends the start timeout");
        }
        work()
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn action_repeats_until_the_work_ends() {
        let (called, calls) = mpsc::channel();
        let wait_for_three = || (0..3).all(|_| calls.recv_timeout(Duration::from_mins(1)).is_ok());

        let every = Duration::from_millis(1);
        assert!(repeat_while(every, Duration::MAX, move || called.send(()).unwrap(), wait_for_three));
    }

    #[test]
    fn action_ends_at_the_limit() {
        let (called, calls) = mpsc::channel();
        // The calls end when the action is dropped.
        let count_calls = || calls.iter().take(2).count();

        let every = Duration::from_millis(1);
        assert_eq!(repeat_while(every, Duration::ZERO, move || called.send(()).unwrap(), count_calls), 1);
    }
}
