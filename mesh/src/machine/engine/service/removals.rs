//! Removes the files of modules that are no longer assigned, and tells the client how far that has come.
//!
//! No request asks for this: it follows from the declarations. A removal is complete when the files are dealt
//! with and the module has no pending restart, reload or command.

use std::path::Path;
use std::sync::Arc;

use super::{Engine, RETRY_INTERVAL, or_logged};
use crate::machine::engine::declaration::Declarations;
use crate::machine::engine::ledger::LedgerError;
use crate::machine::engine::removal::{RemovalOutcome, UNKNOWN_ORIGINAL};
use crate::machine::engine::writer::FileWriter;
use crate::wire::fill::RemainingModules;

/// The result of one attempt to remove all files that are no longer declared.
struct RemovalPass {
    /// The modules to notify.
    modules: Vec<String>,
    is_done: bool,
}

impl Engine {
    /// Removes files whenever the declarations change, and again after a failure.
    pub(super) async fn follow_declarations(self: &Arc<Self>) {
        let mut receiver = self.declarations.clone();
        receiver.mark_changed();

        let mut is_done = true;
        loop {
            tokio::select! {
                changed = receiver.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_INTERVAL), if !is_done => {}
            }
            is_done = self.remove_undeclared().await;
        }
    }

    /// The declarations, unless they are a saved copy that may be out of date. That is no basis for removals.
    fn latest(&self) -> Option<Arc<Declarations>> {
        self.declarations.borrow().clone().filter(|latest| !latest.is_old)
    }

    /// Removes files and notifies their programs. Returns false if files are left to remove.
    async fn remove_undeclared(self: &Arc<Self>) -> bool {
        let removed = self.on_disk(Self::remove_files).await;
        *self.removal_error.lock() = removed.as_ref().err().cloned();
        let pass = match removed {
            Ok(pass) => pass,
            Err(error) => {
                tracing::error!(error, "failed to remove files that are no longer declared");
                return false;
            }
        };

        for module in pass.modules {
            self.run_pending_apart(module);
        }
        pass.is_done
    }

    fn remove_files(&self, writer: &mut FileWriter) -> Result<RemovalPass, LedgerError> {
        let mut modules = Vec::new();
        let Some(declarations) = self.latest() else { return Ok(RemovalPass { modules, is_done: true }) };

        // Modules that have left lose the files that were saved for rollbacks and, unless their originals are
        // restored, their pending actions.
        writer.drop_checkpoints(&declarations)?;
        writer.drop_notifications(&declarations)?;
        self.replaced.lock().forget_notified(writer.ledger());

        // Abandoned files are no longer declared, and no write request is expected that would remove them.
        for (module, paths) in writer.abandoned(&declarations) {
            self.replacing(writer, &module, |writer| writer.remove(&declarations, &module, &paths))?;
            modules.push(module);
        }

        // This deletes the saved copies of large files to which the ledger no longer refers.
        writer.store.sweep_large();
        self.note_removals(writer);
        self.status_changed.notify_one();
        Ok(RemovalPass { modules, is_done: writer.abandoned(&declarations).is_empty() })
    }

    /// Logs the writer's latest removals, and adds them to the status.
    pub(super) fn note_removals(&self, writer: &mut FileWriter) {
        for file in std::mem::take(&mut writer.removed) {
            let module = &file.module;
            let path = &file.path;
            match &file.result {
                Ok(RemovalOutcome::OriginalUnknown) => {
                    tracing::warn!(
                        module,
                        path,
                        error = UNKNOWN_ORIGINAL,
                        "no longer declared, but it could not be removed"
                    );
                }
                Ok(outcome) => tracing::info!(module, path, ?outcome, "no longer declared"),
                Err(error) => {
                    tracing::warn!(module, path, %error, "no longer declared, but it could not be removed");
                }
            }

            self.status.lock().add_removed(&file);
            self.status_changed.notify_one();
        }
    }

    /// The modules that have a plan or aren't completely removed; `None` until that is known.
    pub(super) async fn remaining(self: &Arc<Self>) -> Option<RemainingModules> {
        let found = self.on_disk(|engine, writer| {
            let Some(declarations) = engine.latest() else { return Ok(None) };
            Ok(Some(engine.list_remaining(writer, &declarations)))
        });
        or_logged(found.await)
    }

    fn list_remaining(&self, writer: &FileWriter, declarations: &Declarations) -> RemainingModules {
        let mut modules = RemainingModules::new();
        let mut add = |module: &str, failure: Option<String>| {
            let first_failure = modules.entry(module.to_owned()).or_default();
            if first_failure.is_none() {
                *first_failure = failure;
            }
        };
        let not_removed = |path: &str, why: &str| {
            format!("{} could not be removed: {why}", path.strip_prefix(&self.prefix).unwrap_or(path))
        };

        for (module, paths) in writer.abandoned(declarations) {
            for path in paths {
                let failure = writer.failed_removals.get(&path).map(|failure| failure.reason.clone());
                let failure = failure.or_else(|| self.removal_error.lock().clone());
                add(&module, failure.map(|why| not_removed(path.as_str(), &why)));
            }
        }

        for module in writer.ledger().modules_with_pending() {
            add(module, self.notification_failure(&writer.ledger().pending_of(module)));
        }

        // A file whose record can't be read is never removed.
        for row in &writer.ledger().unreadable {
            if let Some((module, path)) = row.module.as_deref().zip(row.file())
                && Path::new(path).exists()
            {
                add(module, Some(not_removed(path, &row.why)));
            }
        }

        // A module with a plan isn't being removed, so it is listed without a failure.
        let planned = declarations.iter().filter(|declaration| declaration.has_plan);
        modules.extend(planned.map(|declaration| (declaration.module.clone(), None)));
        modules
    }
}
