//! Waits until a module has all inputs of one revision. Its files stay as they are meanwhile.
//!
//! Plan, config values and secrets arrive separately and in any order, and the manifest says which belong
//! together. Without this wait, a file could get a new user name with the old password.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quartermaster_mesh_proto::report::MissingReason;
use quartermaster_mesh_proto::restore::DECLARATION;
use quartermaster_mesh_proto::revision::{Manifest, REVISION};
use quartermaster_mesh_render::check::{NeededValue, Prepared};
use quartermaster_mesh_render::render::Values;

use super::{Blocked, Module};
use crate::broker::backoff::RetryDelays;
use crate::broker::seen::RenderedRevision;
use crate::client::OwnAssignment;
use crate::client::lookup::{ValueSources, ValueState};
use crate::client::revision::{MissingPart, Requested, is_part_of_revision};
use crate::client::service::ModuleState;

/// A shorter wait is part of any change, and not worth a report from every machine.
const REPORT_AFTER: Duration = Duration::from_secs(5);

impl Module {
    /// Returns the wanted values as soon as they all belong to one revision.
    pub(super) async fn whole_revision(
        &mut self,
        assigned: &OwnAssignment,
        wants: &BTreeSet<NeededValue>,
    ) -> (ValueSources, BTreeMap<NeededValue, ValueState>) {
        let began = self.node.timers.now().mono;
        let mut retry_at = began + RetryDelays::NO_ANSWER.delay(0);
        let mut retries = 0_u32;
        let mut requested = Requested::new();

        loop {
            // A rollback may have begun in the meantime. It holds the module back while it changes the
            // inputs.
            self.signals.wait_until_released().await;
            let manifest = self.manifest(assigned, wants);
            let missing = match self.node.read(&self.name, assigned, wants) {
                // The manifest changed during the read, so it isn't known which one the values match.
                Ok(_) if self.manifest(assigned, wants) != manifest => continue,
                Ok(inputs) => {
                    // The engine is told later which revision they belong to.
                    self.revision_notice.manifest = manifest;
                    self.signals.end_wait();
                    return inputs;
                }
                Err(missing) => missing,
            };

            let now = self.node.timers.now().mono;
            if now >= retry_at {
                retries = retries.saturating_add(1);
                retry_at = now + RetryDelays::NO_ANSWER.delay(retries);
                requested.clear();
            }
            self.request_again(&missing, &mut requested);

            let mut wake_at = retry_at;
            if now >= began + REPORT_AFTER {
                let part = (REVISION.to_owned(), missing.name(), MissingReason::NotLoaded);
                self.report_missing(ModuleState::Gathering, [part]);
                self.signals.begin_wait(self.revision);
            } else {
                wake_at = wake_at.min(began + REPORT_AFTER);
            }

            tokio::select! {
                () = self.signals.input.notified() => {}
                () = self.node.timers.sleep_until(Some(wake_at)) => {}
            }
        }
    }

    /// Records that the files are rendered from these values. Fails if they would undo a newer revision,
    /// because the declaration was restored from a backup.
    pub(super) fn accept_revision(&self, prepared: &Prepared, values: &Values<'_>) -> Result<(), Blocked> {
        let seen_versions = &self.node.seen_versions;
        let manifest = self.revision_notice.manifest.as_ref();
        let next = manifest
            .and_then(|manifest| RenderedRevision::of(manifest, &values.found, &self.node.digest_key));
        let Some(next) = next else { return Ok(()) };
        let last = seen_versions.rendered_revision(&self.name);

        if let Err(incomplete) = values.complete(prepared) {
            // The items of an older revision must not reach other modules either.
            let is_older = last.is_some_and(|last| last.change > next.change);
            return if is_older { Err(incomplete.into()) } else { Ok(()) };
        }

        let Some(accepted) = last.map_or(Some(next), |last| last.followed_by(next)) else {
            return Err(Blocked::Missing(
                [(DECLARATION.to_owned(), String::new(), MissingReason::Outdated)].into(),
            ));
        };

        seen_versions.note_rendered_revision(&self.name, accepted);
        if last.is_some() {
            // After a crash, the files must not be newer than what the client remembers.
            seen_versions.save();
        }
        Ok(())
    }

    /// The manifest, if the module reads a config value or a secret of its own. Other values are not part of
    /// a revision.
    fn manifest(&self, assigned: &OwnAssignment, wants: &BTreeSet<NeededValue>) -> Option<Manifest> {
        if !wants.iter().any(is_part_of_revision) {
            return None;
        }
        self.node.state().manifest(&self.name, assigned).unwrap_or_default()
    }

    /// Asks the vault again for the secrets that don't fit, unless they are already in `requested`. `batch`
    /// identifies the set of secrets that the manifest names, so a manifest with another one causes new
    /// requests at once.
    fn request_again(&self, missing: &MissingPart, requested: &mut Requested) {
        let MissingPart::Secrets(names, batch) = missing else { return };

        for name in names {
            let request = (name.clone(), *batch);
            if requested.contains(&request) {
                continue;
            }

            let is_queued = self.node.request_secret_again(name);
            if is_queued {
                requested.insert(request);
            }
        }
    }
}
