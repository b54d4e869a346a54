//! Code shared by all long-running commands: logging, signals, notifications to systemd, and the listener for
//! metrics.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use actix_web::{HttpResponse, web};
use prometheus::{Registry, TextEncoder};
use quartermaster_common::cli::LogArgs;
use quartermaster_common::cli::out::say;
use quartermaster_common::exit::Exit;
use quartermaster_common::http::serve_http;
use quartermaster_common::notify::StatusReporter;
use quartermaster_common::signals::Signals;
use quartermaster_common::supervise::Heartbeat;
use quartermaster_common::telemetry::{LogConfig, LogLevel, LogTarget, plain_text};
use quartermaster_common::text::causes;
use quartermaster_common::{notify, telemetry};

use super::site::fail;

/// Runs a program until it ends or receives a stop signal. `work` gets a future that resolves on the signal.
///
/// `host` is added to all log lines. It also notifies systemd that the program is stopping;
/// [`start_systemd_reporter`] sends the other notifications.
pub(super) fn run_until_stopped<F, E>(
    log: &LogArgs,
    host: Option<&str>,
    work: impl FnOnce(std::pin::Pin<Box<dyn Future<Output = ()>>>) -> F,
    exit: impl FnOnce(&E) -> Exit,
) -> Exit
where
    F: Future<Output = Result<(), E>>,
    E: std::error::Error,
{
    let level = if log.debug { LogLevel::Debug } else { LogLevel::Info };
    // Can't fail, because no log file is opened.
    let _ = telemetry::init(&LogConfig { target: LogTarget::Stderr, level }, log.log_format, host);

    let done = actix::System::new().block_on(async {
        let mut signals =
            Signals::listen().map_err(|error| fail(&format!("cannot listen for signals: {error}")))?;
        let stop = async move {
            let signal = signals.next().await;
            tracing::info!("{signal}: stopping");
            notify::stopping();
        };

        work(Box::pin(stop)).await.map_err(|error| {
            print_error(&error);
            exit(&error)
        })
    });

    match done {
        Ok(()) => Exit::Success,
        Err(exit) => exit,
    }
}

/// Notifies systemd that the program is ready, then sends watchdog and status notifications until the result
/// is dropped.
///
/// `status` must not block.
pub(super) fn start_systemd_reporter(
    heartbeat: Heartbeat,
    status: impl FnMut() -> String + Send + 'static,
) -> Option<StatusReporter> {
    let reporter = StatusReporter::start(heartbeat, status).unwrap_or_else(|error| {
        tracing::warn!(%error, "could not set up notifications to the service manager");
        None
    });
    notify::ready();
    reporter
}

/// Returns the path of a systemd credential, whether or not the file exists. Returns `None` if
/// `CREDENTIALS_DIRECTORY` isn't set.
pub(super) fn systemd_credential(name: &str) -> Option<PathBuf> {
    std::env::var_os("CREDENTIALS_DIRECTORY").map(|directory| Path::new(&directory).join(name))
}

/// Prints an error with its causes.
pub(super) fn print_error(error: &dyn std::error::Error) -> Exit {
    fail(&plain_text(&causes(error), false))
}

/// Like [`print_error`], for an error that a restart doesn't fix.
pub(super) fn print_config_error(error: &dyn std::error::Error) -> Exit {
    print_error(error);
    Exit::Config
}

/// Binds an address. The error is the exit code, and has already been printed.
pub(super) fn listen(address: &str) -> Result<TcpListener, Exit> {
    TcpListener::bind(address).map_err(|error| {
        say(&format!("error: cannot listen on {address}: {error}\n"));
        // A port in use may be free later, so a restart can help.
        if error.kind() == ErrorKind::AddrInUse { Exit::Failure } else { Exit::Config }
    })
}

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A bound listener that doesn't accept requests yet.
pub(super) struct MetricsServer {
    registry: Registry,
    listener: TcpListener,
}

impl MetricsServer {
    /// Binds the address and registers the metrics that `new` creates.
    ///
    /// # Errors
    /// The exit code. The error has already been printed.
    pub(super) fn bind<M>(
        address: &str,
        new: impl FnOnce(&Registry) -> Result<M, prometheus::Error>,
    ) -> Result<(Self, M), Exit> {
        let registry = Registry::new();
        let metrics = new(&registry).map_err(|error| {
            say(&format!("error: could not serve the metrics: {error}\n"));
            Exit::Config
        })?;
        Ok((Self { registry, listener: listen(address)? }, metrics))
    }

    /// Serves the metrics on the current actix system until it stops. `refresh` is called before each
    /// response.
    pub(super) fn serve(self, refresh: impl Fn() + Clone + Send + 'static) {
        let Self { registry, listener } = self;
        // Useful if the system chose the port.
        if let Ok(address) = listener.local_addr() {
            tracing::info!(%address, "serving metrics");
        }

        let routes = move |routes: &mut web::ServiceConfig| {
            let page = move || {
                refresh();
                let text = TextEncoder::new().encode_to_string(&registry.gather());
                std::future::ready(match text {
                    Ok(text) => HttpResponse::Ok().content_type(CONTENT_TYPE).body(text),
                    Err(error) => {
                        tracing::debug!(%error, "could not encode the metrics");
                        HttpResponse::InternalServerError().finish()
                    }
                })
            };
            routes.route("/metrics", web::get().to(page));
        };

        if let Err(error) = serve_http(vec![listener], None, routes) {
            tracing::warn!(%error, "could not start the listener for metrics");
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_port_in_use_may_be_free_the_next_time_and_a_wrong_address_stays_wrong() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let exit = |address: &str| MetricsServer::bind(address, |_| Ok(())).err().unwrap();
        assert_eq!(exit(&taken.local_addr().unwrap().to_string()), Exit::Failure);
        assert_eq!(exit("nonsense"), Exit::Config);
    }
}
