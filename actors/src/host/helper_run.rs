//! Asks the rules or the helper what to do with a server: configure it, defer it or shut it down.
//!
//! `Attempt::provision` calls this after the server has passed its checks of token, key, admission and duplicate names.
//! Only from here on is the server's report kept, because an unauthorized machine could otherwise replace the facts
//! of the server that owns the name.

use std::sync::Arc;

use quartermaster_kit::json;
use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::helper::{HelperInput, HelperReply};
use tracing::{Instrument as _, info_span};

use super::attempt::{Attempt, AttemptStop};
use super::configuration::HelperWish;
use super::ports::{HelperAnswer, HelperFailure};
use crate::canary::shutdown_limit::ShutdownRefusal;
use crate::journal::ServerDetails;
use crate::model::{AttemptError, AttemptOutcome, Step};

pub(super) const MAX_MESSAGE_CHARS: usize = 300;

impl Attempt {
    /// Returns the helper's response, and the digest of the helper and our settings. Ends the attempt if the helper
    /// defers the server.
    ///
    /// The digest names the revision in the canary rollout. It is taken before the helper runs, so that `take_slot`
    /// notices if the helper is replaced in the meantime.
    pub(super) async fn ask_helper(&mut self) -> Result<(Arc<HelperReply>, String), AttemptStop> {
        if let Some(inventory) = &self.server.inventory {
            self.progress
                .note_details(ServerDetails::reported(&inventory.version, (self.context.wall_ms)() / 1000));
        }
        // Even if the attempt stores no snapshot, the helper's input is then kept for `quartermaster helper test`.
        self.server.has_unrecorded_input = true;

        let digest = self.context.tracker.store.digest();
        Ok((self.run_helper().await?, digest))
    }

    /// Shuts the server down because the helper asks for that. A later rollback must not overrule this decision.
    ///
    /// The server is deferred instead if we have reprovisioned it and no operator has allowed a shutdown, or if it is
    /// new and the shutdown limit is reached.
    pub(super) async fn shutdown_for_helper(&mut self, reason: &str) -> Result<AttemptOutcome, AttemptStop> {
        let tracker = &self.context.tracker;
        let permission = match tracker.store.renewal_status(&self.identity) {
            None => tracker.grant_shutdown(&self.identity).await,
            Some(renewal) if renewal.may_shut_down => Ok(()),
            Some(_) => Err(ShutdownRefusal::NotRequested),
        };
        if let Err(why) = permission {
            let message = if reason.is_empty() { why.to_string() } else { format!("{why}: {reason}") };
            return Err(
                AttemptOutcome::Deferred { message: escape_bounded(&message, MAX_MESSAGE_CHARS) }.into()
            );
        }

        self.context.tracker.store.forbid_rollback(&self.identity);
        self.shutdown(reason).await
    }

    /// Runs the rules or the helper, unless the attempt has a response already.
    ///
    /// An earlier attempt passes its response on if the server refused a request because another provisioner had
    /// locked it.
    async fn run_helper(&mut self) -> Result<Arc<HelperReply>, AttemptStop> {
        if let Some(reply) = &self.reply {
            return Ok(Arc::clone(reply));
        }

        self.enter(Step::Helper)?;
        let input = self.helper_input()?;
        let run = self.context.helper.run_on(self.identity.clone(), input);
        let HelperAnswer { reply, run } =
            self.wait_for_helper(run.instrument(info_span!("step", step = "helper"))).await?;
        self.progress.note_helper(run);

        let reply = match reply {
            Ok(reply) => Arc::<HelperReply>::from(reply),
            Err(HelperFailure::Paused) => return Err(AttemptOutcome::Interrupted.into()),
            Err(HelperFailure::Failed(error)) => return Err(error.into()),
        };

        let wish = HelperWish::of(&reply)?;
        if wish != HelperWish::Shutdown {
            self.context.tracker.withdraw_shutdown(&self.identity);
        }
        if wish == HelperWish::Defer {
            return Err(
                AttemptOutcome::Deferred { message: escape_bounded(&reply.msg, MAX_MESSAGE_CHARS) }.into()
            );
        }
        self.reply = Some(Arc::clone(&reply));
        Ok(reply)
    }

    /// The error that ends the attempt because the rules or the helper have failed.
    pub(super) fn helper_failure(&self, why: &str) -> AttemptStop {
        AttemptError::helper(self.context.helper.is_rules(), why).into()
    }

    fn helper_input(&self) -> Result<HelperInput, AttemptStop> {
        let inventory = match &self.server.inventory {
            // A helper gets the inventory with sorted keys. The rules don't depend on their order.
            Some(inventory) if self.context.helper.is_rules() => inventory.raw.get().to_owned(),
            Some(inventory) => json::sorted(inventory.raw.get()).map_err(|error| {
                AttemptError::InvalidReply { step: Step::Inventory, reason: error.to_string() }
            })?,
            None => String::new(),
        };

        Ok(self.server_input(inventory)?)
    }
}
