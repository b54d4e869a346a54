//! The errors and warnings about an HCL file, which are collected so that all of them can be shown at once.

use std::collections::BTreeSet;
use std::path::Path;

use quartermaster_runtime::child::printable;
use quartermaster_runtime::cli::out::say;

use crate::commands::steps::StepsError;
use crate::commands::steps::record::RunSecrets;

/// Faults in the order of their lines, which count from 1. Their texts quote no values, which may be secret.
#[derive(Debug, Default)]
pub struct LineFaults {
    pub errors: BTreeSet<(usize, String)>,
    warnings: BTreeSet<(usize, String)>,
}

impl LineFaults {
    pub fn error(&mut self, line: usize, what: impl Into<String>) {
        self.errors.insert((line, what.into()));
    }

    /// Adds an error for something that can't be used, and returns `None` in its place.
    pub fn reject<T>(&mut self, line: usize, what: impl Into<String>) -> Option<T> {
        self.error(line, what);
        None
    }

    pub fn warning(&mut self, line: usize, what: impl AsRef<str>) {
        self.warnings.insert((line, format!("warning: {}", what.as_ref())));
    }

    /// All errors in one line; `None` if there are none.
    pub fn summary(&self) -> Option<String> {
        if self.errors.is_empty() {
            return None;
        }

        let texts: Vec<String> =
            self.errors.iter().map(|(line, what)| format!("line {line}: {what}")).collect();
        Some(texts.join("; "))
    }

    /// Prints and removes all errors and warnings. Fails if there were errors.
    pub fn report(&mut self, file: &Path, secrets: &RunSecrets) -> Result<(), StepsError> {
        let Self { errors, warnings } = std::mem::take(self);
        for (line, what) in errors.iter().chain(&warnings) {
            let lines: Vec<String> =
                secrets.mask(what).lines().map(|line| printable(line.as_bytes())).collect();
            say(&format!("{}:{line}: {}\n", file.display(), lines.join("\n")));
        }

        if errors.is_empty() { Ok(()) } else { Err(StepsError::Faults) }
    }
}
