//! Logging: text for terminals, JSON lines for files. Text received from the network can't forge a line.
//!
//! Each event is one line and one write. Every value is escaped, limited in length and has its own key. Lines
//! for the systemd journal have a priority prefix, and text lines there have no time.

mod layer;
#[cfg(feature = "otel")]
mod otel;
mod settings;
mod sink;
#[cfg(test)]
mod tests;

use std::io;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::Arc;

use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

pub(crate) use self::layer::LogLayer;
pub use self::layer::plain_text;
pub use self::settings::{LogConfig, LogLevel, LogTarget};
pub use self::sink::say;
pub(crate) use self::sink::{LogFile, Sink, is_journal};
use crate::notify;

/// How a line looks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// Human-readable: time, level, component, message, `key=value`.
    Text,
    /// One JSON object per line, starting with the fields `time level msg component host`.
    Json,
}

#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("failed to open the log file `{path}`")]
    Open {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[cfg(feature = "otel")]
    #[error("failed to set up the OpenTelemetry trace exporter")]
    Traces(#[source] opentelemetry_otlp::ExporterBuildError),
}

#[derive(Debug, Clone)]
pub struct Telemetry {
    file: Option<Arc<LogFile>>,
    #[cfg(feature = "otel")]
    traces: Option<self::otel::Traces>,
}

/// Sets up logging for the whole process, including panics. If `format` is `None`, the format is JSON in a
/// file and text elsewhere. `host` is the value of that field in lines that don't have one. Fails if the log
/// file can't be opened.
pub fn init(
    log: &LogConfig,
    format: Option<LogFormat>,
    host: Option<&str>,
) -> Result<Telemetry, TelemetryError> {
    let mut file = None;
    let sink: Sink = match &log.target {
        LogTarget::Stdout => Arc::new(|line| {
            let mut out = io::stdout().lock();
            out.write_all(line.as_bytes())?;
            out.flush()
        }),
        LogTarget::Stderr => Arc::new(|line| io::stderr().lock().write_all(line.as_bytes())),
        LogTarget::Discard => Arc::new(|_| Ok(())),
        LogTarget::File(path) => {
            let opened = LogFile::open(path)
                .map_err(|source| TelemetryError::Open { path: path.clone(), source })
                .map(Arc::new)?;
            file = Some(Arc::clone(&opened));
            Arc::new(move |line| opened.line(line))
        }
    };

    let format = format.unwrap_or(if file.is_some() { LogFormat::Json } else { LogFormat::Text });
    let to_journal = match log.target {
        LogTarget::Stdout => is_journal(io::stdout()),
        LogTarget::Stderr => is_journal(io::stderr()),
        LogTarget::Discard | LogTarget::File(_) => false,
    };
    let lines = LogLayer::new(format, log.level, sink, to_journal, host);

    #[cfg(feature = "otel")]
    let (spans, traces) = self::otel::layer()?.unzip();
    let subscriber = tracing_subscriber::registry();
    #[cfg(feature = "otel")]
    let subscriber = subscriber.with(spans);

    // If it was already set up, as in tests, the first subscriber stays in use.
    if subscriber.with(lines).try_init().is_ok() {
        std::panic::set_hook(Box::new(log_panic));
    }

    if let Some(mode) = file.as_ref().and_then(|file| file.loose_mode()) {
        tracing::warn!(
            component = "log",
            mode = format!("{mode:04o}"),
            "Other users can read the log file, which contains server names and errors. Restrict it with chmod 0640"
        );
    }

    Ok(Telemetry {
        file,
        #[cfg(feature = "otel")]
        traces,
    })
}

impl Telemetry {
    /// Sends the remaining traces. Must be called before the process ends.
    pub fn close(&self) {
        #[cfg(feature = "otel")]
        if let Some(traces) = &self.traces {
            traces.close();
        }
    }

    /// Reopens the log file after log rotation. Also tells the service manager, even without a log file,
    /// because it may be waiting for the end of a reload.
    pub fn reopen(&self) {
        notify::reloading();
        if let Some(file) = &self.file {
            match file.reopen() {
                Ok(()) => tracing::info!(component = "log", "Reopened the log file"),
                Err(error) => {
                    tracing::error!(component = "log", %error, "Failed to reopen the log file, keeping the old one");
                }
            }
        }
        notify::ready();
    }

    /// Calls [`reopen`](Self::reopen) on each SIGHUP. With neither a log file nor a service manager, SIGHUP
    /// keeps its default action and ends the process.
    pub fn reopen_on_hangup(&self) {
        if self.file.is_none() && !notify::has_service_manager() {
            return;
        }

        let telemetry = self.clone();
        let (starting, started) = std::sync::mpsc::sync_channel::<()>(0);
        let spawned = std::thread::Builder::new().name("log-reopen".to_owned()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let Ok(runtime) = runtime else { return };
            runtime.block_on(async {
                let hangup = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup());
                let Ok(mut hangup) = hangup else { return };
                drop(starting);

                while hangup.recv().await.is_some() {
                    telemetry.reopen();
                }
            });
        });

        // Until the thread has its handler, SIGHUP would end the process.
        let _ = started.recv();
        if let Err(error) = spawned {
            tracing::error!(component = "log", %error, "SIGHUP will not reopen the log file");
        }
    }
}

fn log_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let what = panic.payload_as_str().unwrap_or_default();
    let place = panic.location().map_or_default(ToString::to_string);
    tracing::error!(component = "panic", place, "A part of the program failed unexpectedly: {what}");

    // A panic of the main thread ends the process. The log may be a file, so also report it on standard
    // error.
    if std::thread::current().name() == Some("main") {
        say(&format!("error: the program failed unexpectedly at {place}: {what}\n"));
    }
}
