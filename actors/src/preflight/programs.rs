//! The preflight checks that involve the deployment's executables: a dry run of the helper, and whether the helper
//! and the providers can be started.
//!
//! `batch` calls these checks, and `src/daemon` supplies the handles. No provider step is run. The helper only gets
//! throwaway keys, so nobody can use what it signs in a dry run.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use quartermaster_common::text::chain;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::throwaway::throwaway_ed25519;
use quartermaster_proto::helper::HelperInput;
use quartermaster_providers::provider::ProviderHandle;
use quartermaster_providers::steps::KnownStep;

use super::Problem;
use crate::helper::{DryRun, HelperHandle};
use crate::model::PreflightReason as Reason;
use crate::preflight::settings::PreflightSettings;
use crate::vault::throwaway::throwaway_request;

/// The helper, the providers and the provider steps on which a renewal depends.
#[derive(Default)]
pub struct ExternalPrograms {
    /// `None` unless `helper_dry_run` allows preflight checks to run the helper.
    pub(super) helper: Option<HelperHandle>,
    /// The providers without which no renewal succeeds.
    providers: Vec<ProviderHandle>,
    /// All providers, including the helper if it is one, and those that a renewal can do without.
    pub(super) all_providers: Vec<ProviderHandle>,
    /// The configured provider steps, whose templates `batch/steps.rs` evaluates.
    pub(super) steps: Vec<KnownStep>,
    /// The helper executable that is started for each server.
    helper_file: Option<PathBuf>,
    /// The executables of `providers`.
    provider_files: Vec<PathBuf>,
    /// One of `providers` did not start in the last `check_providers`, so the next check tries to start them again.
    has_failed: AtomicBool,
}

impl ExternalPrograms {
    /// `providers` are those without which no renewal succeeds.
    pub fn new(helper: Option<HelperHandle>, providers: Vec<ProviderHandle>, steps: Vec<KnownStep>) -> Self {
        Self { helper, providers, steps, ..Self::default() }
    }

    /// Adds the paths of the executables, so that a missing one is noticed without running it.
    #[must_use]
    pub fn with_files(self, helper_file: Option<PathBuf>, provider_files: Vec<PathBuf>) -> Self {
        Self { helper_file, provider_files, ..self }
    }

    /// Sets `all_providers`, which an operator's `retry` or `reprovision` reloads. The checks only use `providers`.
    #[must_use]
    pub fn with_all_providers(self, all_providers: Vec<ProviderHandle>) -> Self {
        Self { all_providers, ..self }
    }

    /// Reports a helper that is missing or not executable.
    pub(super) fn check_helper(&self) -> Option<Problem> {
        let file = self.helper_file.as_ref().filter(|file| is_unusable(file))?;
        Some((Reason::HelperFails, format!("the helper {} is missing or not executable", file.display())))
    }

    /// Reports a provider that can't be started. An idle provider may have exited on purpose, so providers are only
    /// started just before a server is reprovisioned, or if there is a sign of a failure.
    pub(super) async fn check_providers(&self, is_before_reprovision: bool) -> Option<Problem> {
        let is_disabled = |provider: &ProviderHandle| provider.snapshot().failure.is_some();
        let is_in_doubt = self.has_failed.load(Ordering::Relaxed)
            || self.providers.iter().any(is_disabled)
            || self.provider_files.iter().any(|file| is_unusable(file));
        if !is_before_reprovision && !is_in_doubt {
            return None;
        }

        for provider in &self.providers {
            if let Err(error) = provider.start().await {
                self.has_failed.store(true, Ordering::Relaxed);
                return Some((
                    Reason::ProviderDown,
                    format!("a provider step would fail: {}", error.message()),
                ));
            }
        }

        self.has_failed.store(false, Ordering::Relaxed);
        None
    }
}

/// Whether the file is certainly missing or not executable. Other errors don't count, because the helper's user may
/// see files that we can't.
fn is_unusable(program: &Path) -> bool {
    const EXECUTABLE: u32 = 0o111;

    match program.metadata() {
        // A relative path may be resolved differently when the executable is started.
        _ if program.is_relative() => false,
        Ok(file) => file.mode() & EXECUTABLE == 0,
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

impl PreflightSettings {
    /// Replaces the keys in `input` with throwaway ones, so that nobody can use what the helper signs, and runs the
    /// helper in a dry run.
    pub(super) async fn dry_run(
        &self,
        helper: &HelperHandle,
        name: &Identity,
        input: &mut HelperInput,
    ) -> Result<DryRun, Problem> {
        let failed = |why: String| (Reason::HelperFails, why);

        if let Some(stored) = &mut input.csr {
            // The throwaway certificate request (CSR) asks for the same names as the server's stored one. If the
            // current settings refuse the stored one, another check (`check_name`) reports that.
            let checked = self.attempt.check_csr(name, &stored.csr);
            let names = checked.map_or_else(|_| vec![name.to_string()], |checked| checked.names);
            let request = throwaway_request(names, stored.ssldir.clone()).await;
            *stored = request.map_err(|error| failed(chain(&error)))?;
        }
        if let Some(stored) = &mut input.ed25519_pubkey {
            *stored = throwaway_ed25519(&stored.directory).map_err(|error| failed(chain(&error)))?;
        }

        helper.dry_run(name.clone(), input).await.map_err(|error| failed(error.chain()))
    }
}
