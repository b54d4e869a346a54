//! The sequence of steps that takes a server from provisioning mode to service: fetch what the server can say about
//! itself, ask the rules or the helper, send the result with `configure`, and restart the server.
//!
//! Any step before `configure` may end the attempt. From `configure` on, the server has to be restarted, by this
//! attempt or the next one. `resume.rs` decides whether an attempt starts here or finishes an earlier one, and
//! `rollback_gate.rs` whether a failure leads to a rollback.
//!
//! Each step is a method in another file of `host`. It returns an `AttemptStop` to end the attempt early, which need
//! not be a failure.

use super::attempt::{Attempt, AttemptStop};
use super::configuration::HelperWish;
use crate::model::{AttemptOutcome, Step};

impl Attempt {
    /// Provisions one server, from the first request to its restart.
    pub(super) async fn provision(&mut self) -> Result<AttemptOutcome, AttemptStop> {
        let features = self.context.settings.features;
        let duplicate = self.start_duplicate_check();
        if features.jwt && self.server.claims.is_none() {
            self.jwt().await?; // fetches and verifies provisioning.jwt
        }
        if features.ed25519 {
            self.gen25519().await?; // the server creates a key, and proves that it has it
        }
        let attests = self.uses_attestation(); // the attestation is a fact, and signs the new key
        if !attests {
            self.inventory().await.or_else(|stop| self.postpone_for_rollback(stop))?;
        }
        if features.pki {
            self.gencsr().await?; // fetches and checks a certificate request
        }
        if attests {
            self.inventory_and_admission().await.or_else(|stop| self.postpone_for_rollback(stop))?;
        }
        self.refuse_duplicate(duplicate).await?;
        self.refuse_protected_name().await?; // it may belong to a server that is switched off
        self.allow_rollback().await?; // from here on, a failed renewal may be rolled back

        let (reply, digest) = self.ask_helper().await?; // ends the attempt if the server is deferred
        if HelperWish::of(&reply)? == HelperWish::Shutdown {
            return self.shutdown_for_helper(&reply.msg).await;
        }
        let upgrades = self.needs_upgrade(&reply);
        self.check_configuration(&reply, upgrades).await?; // would the server come into service?
        self.look_up_row().await?; // its row in the inventory, for provider steps
        self.bind_name(&reply).await?; // to its host key, now that the helper has accepted it
        let issued = self.issue_credentials(reply, upgrades).await?;

        self.take_slot(digest, &issued).await?; // waits while too many servers are unconfirmed
        if upgrades && self.upgrade(&issued.reply).await? {
            return Ok(AttemptOutcome::Updating); // a later attempt configures the new version
        }
        self.run_steps(Step::Before).await?; // provider steps, such as creating a DNS record
        self.defer_if_unreachable(&issued.reply).await?; // the steps may have taken minutes
        self.configure(self.material(&issued)).await?;
        self.run_steps_and_restart().await
    }

    /// Finishes a server that has its configuration. A resumed attempt and a rollback also end here.
    pub(super) async fn run_steps_and_restart(&mut self) -> Result<AttemptOutcome, AttemptStop> {
        // No provider steps run during a rollback.
        if !self.context.tracker.store.is_rolled_back(&self.identity) {
            self.run_steps(Step::After).await?;

            // The server may have restarted by itself while one of the steps kept failing, and then needs no restart.
            if self.steps.may_need_undo() && self.context.tracker.store.served_for(&self.identity).is_some() {
                return Ok(AttemptOutcome::AlreadyServing);
            }
        }
        // `false`: no earlier attempt has sent `restart`.
        self.restart(false).await
    }
}
