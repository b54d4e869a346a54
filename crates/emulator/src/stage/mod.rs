//! What the demos and benchmarks share: their error type, working directory and child processes, the handling of
//! Ctrl-C, progress output, and reading the provisioner's metrics.

mod process;

pub use process::{ChildProcess, NatsServerArg, Usage, free_port, start_broker};

use std::io;
use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use quartermaster_common::exit::Exit;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::emulate::PrepareError;
use crate::terminal::{interrupted, report_error};

#[derive(Debug, thiserror::Error)]
pub enum LabError {
    #[error("nats-server not found: install it in the PATH, use --nats-server, or run tools/get-nats-server")]
    NoBroker,
    #[error("could not find a Quartermaster binary")]
    Program(#[source] io::Error),
    #[error("could not prepare {what}")]
    Setup { what: &'static str, source: io::Error },
    #[error("could not prepare the network")]
    Prepare(#[from] PrepareError),
    #[error("could not prepare the mesh")]
    Mesh(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("could not start {name}")]
    Start { name: String, source: io::Error },
    #[error("{what} within {} s\n{}", limit.as_secs(), log.join("\n"))]
    TooLate {
        what: &'static str,
        limit: Duration,
        /// The last lines of its log.
        log: Vec<String>,
    },
    /// A child process ended too early.
    #[error("{how}\n{}", log.join("\n"))]
    Ended {
        how: String,
        /// The last lines of its log.
        log: Vec<String>,
    },
}

impl LabError {
    /// For `map_err`, with an error of the mesh.
    pub fn mesh(source: impl std::error::Error + Send + Sync + 'static) -> Self {
        Self::Mesh(Box::new(source))
    }

    /// For `map_err`; `what` could not be prepared.
    pub fn setup(what: &'static str) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Setup { what, source }
    }
}

/// Runs a command and prints its error.
pub fn block_on(command: impl Future<Output = Result<Exit, LabError>>) -> Exit {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let outcome =
        runtime.map_err(LabError::setup("the async runtime")).and_then(|runtime| runtime.block_on(command));
    outcome.unwrap_or_else(|error| report_error(&error))
}

/// Drops `work` when the process is asked to end, and returns `None`. The caller stops the processes it
/// started in any case.
pub async fn until_interrupted<T>(
    work: impl Future<Output = Result<T, LabError>>,
) -> Result<Option<T>, LabError> {
    let interrupted = interrupted().map_err(LabError::setup("the signal handlers"))?;
    tokio::select! {
        outcome = work => outcome.map(Some),
        () = interrupted => {
            let _ = writeln!(io::stderr(), "interrupted: stopping all processes");
            Ok(None)
        }
    }
}

/// The directory for keys, configuration and logs: the one to keep, or a temporary one that is deleted when
/// the second value is dropped.
pub fn work_dir(keep: Option<&Path>) -> Result<(PathBuf, Option<TempDir>), LabError> {
    if let Some(keep) = keep {
        let created = std::fs::create_dir_all(keep).and_then(|()| std::path::absolute(keep));
        return Ok((created.map_err(LabError::setup("the directory for --keep"))?, None));
    }
    let temporary = tempfile::Builder::new().prefix("quartermaster-lab-").tempdir();
    let temporary = temporary.map_err(LabError::setup("a temporary directory"))?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}

/// Only applies without a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ProvisioningProgress {
    pub(crate) provisioned: u64,
    pub(crate) waiting: u64,
    pub(crate) restarting: u64,
    pub(crate) failures: u64,
    pub(crate) helper_runs: u64,
}

/// Shows how many servers are provisioned: as a bar on a terminal, and otherwise as occasional lines.
pub(crate) struct ProgressView {
    bar: Option<ProgressBar>,
    servers: u64,
    last: Option<(Instant, ProvisioningProgress)>,
}

impl ProgressView {
    pub(crate) fn new(servers: u64) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::with_draw_target(Some(servers), ProgressDrawTarget::stderr());
            let style = ProgressStyle::with_template("{bar:40} {pos}/{len} provisioned, {msg} [{elapsed}]");
            bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
            bar.set_message("starting");
            bar
        });
        Self { bar, servers, last: None }
    }

    pub(crate) fn say(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.println(text),
            None => {
                // Ignore a closed stderr.
                let _ = writeln!(std::io::stderr(), "{text}");
            }
        }
    }

    pub(crate) fn show(&mut self, progress: ProvisioningProgress) {
        let details = format!(
            "{} waiting, {} restarting, {} failures, {} helper runs",
            progress.waiting, progress.restarting, progress.failures, progress.helper_runs
        );
        if let Some(bar) = &self.bar {
            bar.set_position(progress.provisioned);
            bar.set_message(details);
            return;
        }
        let due =
            self.last.is_none_or(|(at, shown)| at.elapsed() >= PROGRESS_LINE_INTERVAL && shown != progress);
        if due {
            self.last = Some((Instant::now(), progress));
            self.say(&format!("{}/{} provisioned, {details}", progress.provisioned, self.servers));
        }
    }

    pub(crate) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

const SCRAPE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BYTES: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct MetricSample {
    pub(crate) name: String,
    /// As written, without the braces.
    labels: String,
    pub(crate) value: f64,
}

impl MetricSample {
    /// The value of a label. Doesn't support escaped quotes, which don't occur in the metrics we read.
    pub(crate) fn label(&self, name: &str) -> Option<&str> {
        let start = format!("{name}=\"");
        let mut found = self.labels.match_indices(&start);
        let at = found.find_map(|(at, _)| {
            let before = self.labels.get(..at)?;
            (before.is_empty() || before.ends_with(',')).then_some(at)
        })?;
        self.labels.get(at + start.len()..)?.split('"').next()
    }
}

/// All samples of one scrape.
#[derive(Debug, Clone, Default)]
pub(crate) struct Samples(pub(crate) Vec<MetricSample>);

impl Samples {
    /// The metrics on a local port; `None` if they aren't available.
    pub(crate) async fn get(port: u16) -> Option<Self> {
        let text = tokio::time::timeout(SCRAPE_TIMEOUT, http_get(port, "/metrics")).await.ok()?;
        Some(Self::parse(&text.ok()?))
    }

    /// Waits until the provisioner serves metrics on this port.
    pub(crate) async fn wait(provisioner: &mut ChildProcess, port: u16) -> Result<(), LabError> {
        let is_served = async || Self::get(port).await.is_some();
        provisioner.wait_until("the provisioner did not serve metrics", is_served).await
    }

    /// Adds the values of another instance.
    pub(crate) fn add(&mut self, other: Self) {
        for sample in other.0 {
            match self.0.iter_mut().find(|own| (&own.name, &own.labels) == (&sample.name, &sample.labels)) {
                Some(own) => own.value += sample.value,
                None => self.0.push(sample),
            }
        }
    }

    /// Sums a metric over all its labels.
    pub(crate) fn sum(&self, name: &str) -> f64 {
        self.0.iter().filter(|sample| sample.name == name).map(|sample| sample.value).sum()
    }

    pub(crate) fn parse(text: &str) -> Self {
        let mut samples = Vec::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            // Label values may contain spaces, so the value starts after the closing brace.
            let (name, labels, rest) = match line.split_once('{') {
                Some((name, rest)) => {
                    let (labels, rest) = rest.rsplit_once('}').unwrap_or((rest, ""));
                    (name, labels, rest)
                }
                None => line.split_once(' ').map_or((line, "", ""), |(name, rest)| (name, "", rest)),
            };
            if let Some(value) = rest.split_whitespace().next().and_then(|word| word.parse::<f64>().ok()) {
                samples.push(MetricSample { name: name.to_owned(), labels: labels.to_owned(), value });
            }
        }
        Self(samples)
    }
}

/// Sends a request to a local port. Returns the body of a response with status 200.
pub async fn http_get(port: u16, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes()).await?;
    let mut response = String::new();
    stream.take(MAX_BYTES).read_to_string(&mut response).await?;
    match response.split_once("\r\n\r\n") {
        Some((head, body)) if head.split_whitespace().nth(1) == Some("200") => Ok(body.to_owned()),
        _ => Err(io::Error::other("the HTTP status is not 200")),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_metric_is_summed_over_its_labels() {
        let text = "# HELP a x\n# TYPE a counter\na{site=\"x } y\",rpc=\"p#q\"} 2\na{site=\"\"} 3\nb 1.5 1700000000\n\nbad\n";
        let samples = Samples::parse(text);
        assert_eq!((samples.sum("a"), samples.sum("b"), samples.0.len()), (5.0, 1.5, 3));
    }

    #[test]
    fn a_label_is_found_by_its_whole_name() {
        let samples = Samples::parse("a_bucket{site=\"rpc=\",big_le=\"7\",le=\"0.5\"} 3");
        let label = |name| samples.0.first().and_then(|sample| sample.label(name));
        assert_eq!((label("le"), label("site"), label("rpc")), (Some("0.5"), Some("rpc="), None));
    }
}
