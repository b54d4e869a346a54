//! The configuration keys that control the roster, which schedules the servers in provisioning mode: the discovery
//! interval, the concurrency limit, the queue size and the retry policy.
//!
//! The roster runs up to `in_flight` provisioning attempts at once. An attempt whose server doesn't answer soon is
//! *silent*: it keeps waiting, but another attempt may start in its place.

use std::time::Duration;

use quartermaster_common::section;

section! {
    #[derive(Debug, Copy)]
    pub struct RosterSettings {
        /// How often discovery looks for servers in provisioning mode. Servers that send a startup event are
        /// provisioned immediately.
        interval: Duration = Duration::from_mins(1), in Duration::from_mins(1)..;
        /// (+) Maximum number of concurrent provisioning attempts. 0 means 32 times `workers`.
        in_flight: usize = 0, in 0..=10_000_000;
        /// (+) Maximum number of queued servers. A later discovery finds the others again.
        queue: usize = 50_000, in 0..=10_000_000;
        /// (+) Exponential backoff after a failed provisioning attempt. The delay doubles with each failure.
        retry: RetryPolicy = RetryPolicy::default();
    }
    and {
        /// Maximum number of additional attempts that wait for the first answer of a server.
        silent: usize = 4096;
        /// Retry delay if another provisioner holds a server's lock. The server keeps the lock for two minutes.
        busy: Duration = Duration::from_mins(2);
        /// `admission.max_pending`.
        max_pending: usize = 1000;
        /// Time that a server has to come up after its restart.
        confirm_within: Duration = Duration::from_mins(2);
    }
}

section! {
    /// When to retry a failed server. The delay doubles with each failure. It has a jitter of ±25 %, so that servers that failed
    /// together don't retry at the same time.
    #[derive(Copy)]
    #[derive(Debug)]
    pub struct RetryPolicy {
        /// The delay before the first retry.
        first: Duration = Duration::from_mins(1), in Duration::from_millis(1)..;
        /// The maximum delay between retries.
        cap: Duration = Duration::from_mins(15);
        /// Stop retrying a server that has been failing for this long.
        give_up_after: Option<Duration> = None;
    }
}
