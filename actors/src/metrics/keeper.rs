//! The actor that renders the metrics for the HTTP listener, and its handle.
//!
//! The actor runs on its own thread, so that scrapes don't delay anything else. It holds no values, so a restart
//! loses nothing. Scrapes are limited in number and in time.

use std::time::Duration;

use actix::{Actor, Context, Handler};
use quartermaster_common::supervise::{AskError, ChildSpec, ExitNotice, RestartPolicy, Slot};

use super::{MetricsError, Recorder};

const MAILBOX: usize = 64;

/// Renders the metrics. The values are kept in the recorder and survive a restart of this actor.
#[derive(Debug)]
pub struct MetricsKeeper {
    recorder: Recorder,
    /// Dropped with the actor, which tells its supervisor that it has ended.
    _notice: ExitNotice,
}

impl MetricsKeeper {
    /// The supervised actor for this handle. It restarts at once, then with backoff.
    pub fn owned(handle: &MetricsHandle, recorder: &Recorder) -> ChildSpec<Self> {
        let recorder = recorder.clone();
        ChildSpec::new(handle.slot().clone(), RestartPolicy::standard().at_once(), move |notice| Self {
            recorder: recorder.clone(),
            _notice: notice,
        })
    }
}

impl Actor for MetricsKeeper {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(MAILBOX);
    }
}

quartermaster_common::supervised!(MetricsKeeper);

impl Handler<RenderMetrics> for MetricsKeeper {
    type Result = Result<Vec<u8>, MetricsError>;

    fn handle(&mut self, _: RenderMetrics, _: &mut Self::Context) -> Self::Result {
        self.recorder.render()
    }
}

#[derive(Debug, Clone, Copy, actix::Message)]
#[rtype(result = "Result<Vec<u8>, MetricsError>")]
struct RenderMetrics;

/// Maximum number of concurrent scrapes. Further ones are rejected.
const MAX_RENDERINGS: usize = 8;
/// Timeout for rendering.
const RENDER_DEADLINE: Duration = Duration::from_secs(5);
/// How long to wait while the actor is starting, so that a scrape at this time doesn't leave a gap in the
/// graphs.
const START_DEADLINE: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum RenderError {
    /// The actor didn't respond.
    #[error("could not get the metrics")]
    Ask(#[from] AskError),
    /// Rendering failed.
    #[error(transparent)]
    Metrics(#[from] MetricsError),
}

/// A handle to the metrics actor. Stays valid when it is restarted.
#[derive(Debug, Clone)]
pub struct MetricsHandle {
    /// Holds the address of the actor that is running now.
    slot: Slot<MetricsKeeper>,
}

impl MetricsHandle {
    /// Creates a handle; the actor still has to be started.
    pub fn new() -> Self {
        Self { slot: Slot::new("metrics", MAX_RENDERINGS) }
    }

    /// For the owner of the actor.
    pub const fn slot(&self) -> &Slot<MetricsKeeper> {
        &self.slot
    }

    /// Renders all metrics in the Prometheus text format. Waits a few seconds at most.
    pub async fn render(&self) -> Result<Vec<u8>, RenderError> {
        // Ignore the result: the request reports whether the actor is running.
        self.slot.up(START_DEADLINE).await;
        Ok(self.slot.ask(RenderMetrics, RENDER_DEADLINE).await??)
    }
}

impl Default for MetricsHandle {
    fn default() -> Self {
        Self::new()
    }
}
