//! What a rehearsal asks of the site's own programs: a dry run of the helper, and whether the providers of steps
//! can be started. No step is run.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::HelperInput;
use quartermaster_proto::internal::throwaway_ed25519;
use quartermaster_providers::internal::KnownStep;
use quartermaster_providers::provider::ProviderHandle;
use quartermaster_runtime::text::chain;

use super::Finding;
use crate::helper::{DryRun, HelperHandle};
use crate::model::RehearsalReason as Reason;
use crate::rehearsal::site::RehearsalSite;
use crate::vault::throwaway::throwaway_request;

#[derive(Default)]
pub struct SitePrograms {
    /// `None` unless the site allows dry runs of it.
    pub(super) helper: Option<HelperHandle>,
    providers: Vec<ProviderHandle>,
    /// With the helper, if that is a provider, and those of steps that a renewal can do without.
    pub(super) all_providers: Vec<ProviderHandle>,
    pub(super) steps: Vec<KnownStep>,
    /// The program that is started for each server.
    helper_file: Option<PathBuf>,
    /// The programs of `providers`.
    provider_files: Vec<PathBuf>,
    /// One of the providers did not start when it was last tried.
    has_failed: AtomicBool,
}

impl SitePrograms {
    /// `providers` are those without which no renewal succeeds.
    pub fn new(helper: Option<HelperHandle>, providers: Vec<ProviderHandle>, steps: Vec<KnownStep>) -> Self {
        Self { helper, providers, steps, ..Self::default() }
    }

    /// Adds the paths of the programs, so that a missing one shows without being run.
    #[must_use]
    pub fn with_files(self, helper_file: Option<PathBuf>, provider_files: Vec<PathBuf>) -> Self {
        Self { helper_file, provider_files, ..self }
    }

    /// Adds the providers that an operator's `retry` or `reprovision` reloads.
    #[must_use]
    pub fn with_all_providers(self, all_providers: Vec<ProviderHandle>) -> Self {
        Self { all_providers, ..self }
    }

    pub(super) fn check_helper(&self) -> Option<Finding> {
        let file = self.helper_file.as_ref().filter(|file| is_unusable(file))?;
        Some((Reason::HelperFails, format!("the helper {} is missing or not executable", file.display())))
    }

    /// A provider that is idle may have stopped on purpose, so it is only started before a call or after a failure.
    pub(super) async fn check_providers(&self, is_before_call: bool) -> Option<Finding> {
        let is_disabled = |provider: &ProviderHandle| provider.snapshot().failure.is_some();
        let is_in_doubt = self.has_failed.load(Ordering::Relaxed)
            || self.providers.iter().any(is_disabled)
            || self.provider_files.iter().any(|file| is_unusable(file));
        if !is_before_call && !is_in_doubt {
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

/// Whether no user could run it. The helper's may see files that we can't.
fn is_unusable(program: &Path) -> bool {
    const EXECUTABLE: u32 = 0o111;

    match program.metadata() {
        _ if program.is_relative() => false,
        Ok(file) => file.mode() & EXECUTABLE == 0,
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

impl RehearsalSite {
    /// Gives `input` throwaway keys, so that nobody can use what the helper signs, and runs it.
    pub(super) async fn dry_run(
        &self,
        helper: &HelperHandle,
        name: &Identity,
        input: &mut HelperInput,
    ) -> Result<DryRun, Finding> {
        let failed = |why: String| (Reason::HelperFails, why);

        if let Some(stored) = &mut input.csr {
            // A request that today's settings refuse has a finding of its own.
            let checked = self.cycle.check_csr(name, &stored.csr);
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
