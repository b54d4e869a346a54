//! Lets the roster look up whether a server is being reprovisioned. Such a server is out of service, so the roster
//! retries it sooner and never gives up on it.
//!
//! That fact belongs to the server's stored record in `servers`. The `Scheduler` installs a closure that reads
//! the records, so the roster keeps no copy that could become stale.

use std::fmt;
use std::time::Duration;

use quartermaster_proto::choria::Identity;

type Lookup = dyn Fn(&Identity) -> Option<Duration> + Send + Sync;

/// The servers that were sent a reprovision request and are not back in service. The default value contains no
/// server.
#[derive(Default)]
pub(crate) struct OpenReprovisions(Option<Box<Lookup>>);

impl OpenReprovisions {
    pub(crate) fn new(lookup: impl Fn(&Identity) -> Option<Duration> + Send + Sync + 'static) -> Self {
        Self(Some(Box::new(lookup)))
    }

    /// The time since the server's reprovision request. `None` if there was none, or the server has been in service
    /// since.
    pub(super) fn requested_ago(&self, host: &Identity) -> Option<Duration> {
        self.0.as_ref()?(host)
    }

    pub(super) fn contains(&self, host: &Identity) -> bool {
        self.requested_ago(host).is_some()
    }
}

impl fmt::Debug for OpenReprovisions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OpenReprovisions(..)")
    }
}
