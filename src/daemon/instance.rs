//! The running actors of an instance, without what belongs to its process: signals, web listener, watchdog
//! and PID file. So a simulation can run several of them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quartermaster_actors::metrics::MetricsHandle;
use quartermaster_actors::rules::Rules;
use quartermaster_common::child::Orphans;
use quartermaster_common::exit::Exit;
use quartermaster_common::supervise::{Supervisor, SupervisorHandle};
use quartermaster_common::telemetry::LogTarget;

use super::build::{AppParts, build};
use super::network::NetworkAccess;
use super::shutdown::{Shutdown, ShutdownMode, SignalSource};
use super::{AppError, RunOptions, STOP_AT_ONCE_WITHIN, STOP_WITHIN, service};
use crate::api::ApiContext;
use crate::config::settings::Config;

pub struct Daemon {
    pub(super) parts: AppParts,
    pub(super) supervisor: SupervisorHandle,
    log: LogTarget,
    pub api: Arc<ApiContext>,
}

impl Daemon {
    /// Starts all actors under their supervisor. Without `rules`, it reads those of the configuration.
    pub fn start(
        config: &Config,
        options: &RunOptions,
        rules: Option<Rules>,
        network: &NetworkAccess,
        orphans: Orphans,
    ) -> Result<Self, AppError> {
        let mut parts = build(config, options, rules, network, orphans)?;
        let recorder = parts.recorder.clone();
        let supervisor = Supervisor::launch(
            options.heartbeats.supervisor,
            std::mem::take(&mut parts.children),
            Arc::new(move |ending| {
                recorder.actor_ended(ending.child.name, ending.cause, &ending.decision);
            }),
        );

        let api = service::api(config, &parts, &supervisor);
        // Operators' requests over NATS need the finished instance, so they are only answered from here on.
        parts.service.responder.open(Arc::clone(&api));
        Ok(Self { parts, supervisor, log: config.logfile.clone(), api })
    }

    pub fn metrics(&self) -> MetricsHandle {
        self.parts.metrics.clone()
    }

    /// Runs until a signal, a drain or a fatal error ends the instance, then stops everything. It calls
    /// `stop_listener` while the actors can still answer.
    pub async fn serve(self, signals: &mut impl SignalSource, stop_listener: impl FnOnce()) -> Exit {
        let Self { parts, supervisor, log, api } = self;
        let shutdown = Shutdown { parts: &parts, supervisor: &supervisor, api: &api, log: &log };
        let exit = match shutdown.wait(signals).await {
            ShutdownMode::Orderly(exit) => exit,
            ShutdownMode::Immediate => {
                parts.cluster.leave(STOP_AT_ONCE_WITHIN).await;
                let stopped = supervisor.stop(STOP_AT_ONCE_WITHIN);
                drop(tokio::time::timeout(STOP_WITHIN, stopped).await);
                // The actor that runs a child program kills its processes only after it has reported its end,
                // and we may exit before that.
                parts.orphans.kill_all();
                return Exit::Success;
            }
        };

        parts.cluster.leave(STOP_WITHIN).await;
        // Providers may have to clean up before they exit. Their own timeouts limit how long this takes.
        join_all(parts.providers.iter().map(|provider| provider.close(Duration::ZERO))).await;

        // Let pending replies reach whoever requested the stop.
        for service in parts.service.handle.iter().chain(&parts.service.for_operators) {
            service.settled(STOP_WITHIN).await;
        }
        api.audit.settled(STOP_WITHIN).await;

        stop_listener();
        if let Some(abandoned) = supervisor.stop(STOP_WITHIN).await
            && !abandoned.is_empty()
        {
            tracing::warn!(component = "app", ?abandoned, "some internal components did not stop in time");
        }

        // Processes that providers left behind may have become our children only now. This call blocks, but nothing
        // else is left to do.
        parts.orphans.sweep();
        tracing::info!(component = "app", "stopped");
        exit
    }
}
