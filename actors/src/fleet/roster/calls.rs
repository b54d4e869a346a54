//! How the roster asks the records which servers we have taken out of service.

use std::fmt;
use std::time::Duration;

use quartermaster_proto::choria::Identity;

type Lookup = dyn Fn(&Identity) -> Option<Duration> + Send + Sync;

/// Without a lookup, no server is called.
#[derive(Default)]
pub struct OpenCalls(Option<Box<Lookup>>);

impl OpenCalls {
    pub fn new(called_for: impl Fn(&Identity) -> Option<Duration> + Send + Sync + 'static) -> Self {
        Self(Some(Box::new(called_for)))
    }

    /// The time since the server's call, unless it has served since.
    pub(super) fn called_for(&self, host: &Identity) -> Option<Duration> {
        self.0.as_ref()?(host)
    }

    pub(super) fn has(&self, host: &Identity) -> bool {
        self.called_for(host).is_some()
    }
}

impl fmt::Debug for OpenCalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OpenCalls(..)")
    }
}
