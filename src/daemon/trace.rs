//! Writes the frames between this program and its providers to the file of `--trace-wire`, as one JSON object
//! in each line.
//!
//! All providers share the file, and each line is written under its lock, so lines never mix. After the first
//! failed write, nothing more is written.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use quartermaster_providers::provider::{TraceLine, TraceSink};
use serde::{Deserialize, Serialize};

/// The trace file can't be opened.
#[derive(Debug, thiserror::Error)]
#[error("could not write the provider trace to {}", path.display())]
pub struct TraceError {
    path: PathBuf,
    source: io::Error,
}

/// A trace file. Clones write to the same file. Values that the providers' schemas declare as secret are
/// masked.
#[derive(Debug, Clone)]
pub(crate) struct TraceFile {
    /// `None` after a write has failed.
    file: Arc<Mutex<Option<File>>>,
}

/// One line of a trace file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TracedFrame {
    /// Milliseconds since the provider's runner started.
    pub at_ms: f64,
    /// The name of the provider in the configuration.
    pub provider: String,
    /// The sequence number of the provider's process.
    pub process: u64,
    pub from: FrameSender,
    /// The frame as text, because providers may write invalid JSON.
    pub frame: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum FrameSender {
    Host,
    Provider,
}

impl TraceFile {
    /// Creates the file with mode 0600, or truncates an existing one.
    ///
    /// # Errors
    /// The file can't be opened for writing.
    pub(crate) fn create(path: &Path) -> Result<Self, TraceError> {
        let opened = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path);
        let file = opened.map_err(|source| TraceError { path: path.to_owned(), source })?;
        Ok(Self { file: Arc::new(Mutex::new(Some(file))) })
    }

    /// Returns the sink for the frames of one provider.
    pub(crate) fn sink(
        &self,
        provider: &str,
        mask: impl Fn(&str) -> String + Send + Sync + 'static,
    ) -> TraceSink {
        let trace = self.clone();
        let provider = provider.to_owned();

        Arc::new(move |line: TraceLine| {
            let from = if line.ours { FrameSender::Host } else { FrameSender::Provider };
            let traced = TracedFrame {
                at_ms: line.at.as_secs_f64() * 1e3,
                provider: provider.clone(),
                process: line.process,
                from,
                frame: mask(&line.frame),
            };
            trace.append(&traced);
        })
    }

    /// Writes one line. After the first failure, nothing more is written.
    fn append(&self, frame: &TracedFrame) {
        let Ok(mut line) = serde_json::to_string(frame) else { return };
        line.push('\n');

        let mut file = self.file.lock();
        let Some(open) = file.as_mut() else { return };
        if let Err(error) = open.write_all(line.as_bytes()) {
            tracing::warn!(component = "provider", "stopped writing the provider trace: {error}");
            *file = None;
        }
    }
}
