//! Detects files that have changed on disk since the instance loaded them: its settings, and the code of providers
//! and of a long-running helper.
//!
//! The health summary reports these files, and `diff` and `reprovision --outdated` check for them. While there are
//! any, no server is known to be up to date, because preflight checks still use the old version.

use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use quartermaster_common::file::{SMALL_FILE, read_bytes};
use quartermaster_providers::provider::{HELPER_PROVIDER, ProviderHandle, changed_code, reload_error};

use super::{ApiContext, HealthProblem, ProblemKind, ProblemLevel};

const RESTART: &str = "restart that instance";

/// The files that an instance has loaded, for comparison with their current content.
pub(crate) struct FilesInUse {
    /// The files that are only read at startup, each with the digest that it had then.
    settings: Vec<(PathBuf, Vec<u8>)>,
    /// Includes the helper if it runs as a provider.
    providers: Vec<ProviderHandle>,
}

impl FilesInUse {
    pub(crate) fn new(settings: &[&Path], providers: Vec<ProviderHandle>) -> Self {
        let settings = settings.iter().filter_map(|path| Some((path.to_path_buf(), digest(path)?)));
        Self { settings: settings.collect(), providers }
    }

    /// One problem for each file that has changed since it was loaded. Rejected rules have a warning of their own.
    pub(crate) fn problems(&self, instance: &str) -> impl Iterator<Item = HealthProblem> {
        let changed =
            self.settings.iter().filter(|(path, loaded)| digest(path).is_some_and(|now| now != *loaded));
        let settings = changed.map(move |(path, _)| {
            (format!("{} has changed since {instance} started", path.display()), RESTART.to_owned())
        });
        let providers =
            self.providers.iter().filter_map(move |provider| changed_provider(provider, instance));

        settings.chain(providers).map(|(summary, fix)| {
            HealthProblem::new(ProblemLevel::Unproven, ProblemKind::Outdated, summary).fix(&fix)
        })
    }
}

/// The problem and its fix, if a process of this provider runs other code than that on disk.
fn changed_provider(provider: &ProviderHandle, instance: &str) -> Option<(String, String)> {
    let path = changed_code(provider)?.display();
    let name = provider.name();
    let who =
        if name == HELPER_PROVIDER { "the helper".to_owned() } else { format!("the provider `{name}` in") };
    let summary = format!("{who} {path} has changed, but {instance} has not loaded the new version");

    Some(match reload_error(provider) {
        Some(error) => (format!("{summary}: {error}"), format!("run `quartermaster check`, and {RESTART}")),
        None => (
            summary,
            format!("{RESTART}; a `retry` or a `reprovision` of any server also loads the new version"),
        ),
    })
}

impl ApiContext {
    /// One message for each changed file that is not in use, including the rules, with its fix.
    pub(super) async fn unapplied(&self) -> Vec<String> {
        let problems = (self.cluster)().problems.into_iter();
        let changed = problems.filter(|problem| problem.kind == ProblemKind::Outdated);

        let mut unapplied: Vec<_> = changed.map(|found| format!("{}: {}", found.text, found.fix)).collect();
        unapplied.extend(self.tracker.unapplied_rules().await);
        unapplied
    }
}

/// The SHA-256 digest of a file without its comments and empty lines. `None` if the file can't be read.
fn digest(path: &Path) -> Option<Vec<u8>> {
    let bytes = read_bytes(path, SMALL_FILE).ok()?;
    let lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii_end);

    let mut hash = Context::new(&SHA256);
    for line in lines.filter(|line| !line.is_empty() && !line.trim_ascii_start().starts_with(b"#")) {
        hash.update(line);
        hash.update(b"\n");
    }
    Some(hash.finish().as_ref().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_changed_setting_counts() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "site: ams\n").unwrap();
        let files = FilesInUse::new(&[file.path()], Vec::new());

        for (text, is_found) in [("# Amsterdam\r\n\r\nsite: ams \r\n", false), ("site: lon\n", true)] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(files.problems("p1").next().is_some(), is_found, "{text}");
        }
    }
}
