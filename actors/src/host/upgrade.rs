//! Upgrades Choria on a server, if the helper asks for another version and `features.upgrades` is set.
//!
//! `Attempt::provision` does this instead of `configure`. The server restarts in provisioning mode with the new
//! version, and a later attempt configures it. The checks of the configuration are skipped for such a server, so they
//! are made here if an optional upgrade fails and the configuration is sent after all.

use quartermaster_proto::choria::agents::MessageReply;
use quartermaster_proto::helper::HelperReply;
use zeroize::Zeroizing;

use super::attempt::{Attempt, AttemptStop};
use super::configuration::{ServerSoftware, update_request};
use crate::model::{AttemptError, Step, UPDATE};

impl Attempt {
    /// Whether the server is to be upgraded instead of being configured.
    pub(super) fn needs_upgrade(&self, reply: &HelperReply) -> bool {
        self.context.settings.features.upgrades && self.update_request(reply).is_some()
    }

    /// Returns true if the server is upgrading, and false if it is to be configured with its current version.
    pub(super) async fn upgrade(&mut self, reply: &HelperReply) -> Result<bool, AttemptStop> {
        if self.try_upgrade(reply).await? {
            return Ok(true);
        }

        // The configuration is sent after all, so check that the server would come into service with it.
        // `check_configuration` has skipped that check.
        self.check_reply(reply)?;
        Ok(false)
    }

    /// The input of `release_update`, or why the update is impossible. `None` if the helper wants no other
    /// version.
    fn update_request(&self, reply: &HelperReply) -> Option<Result<Zeroizing<String>, &'static str>> {
        let software = match &self.server.inventory {
            Some(inventory) => {
                ServerSoftware { version: &inventory.version, is_upgradable: inventory.upgradable }
            }
            None => ServerSoftware::default(),
        };

        let request = update_request(reply, software, self.context.settings.repository(), self.token())?;
        Some(request.map(|input| input.to_json()))
    }

    /// Updates the server's software. Returns false if the helper wants no other version, or if the update
    /// failed and updates are optional.
    async fn try_upgrade(&mut self, reply: &HelperReply) -> Result<bool, AttemptStop> {
        let Some(request) = self.update_request(reply) else { return Ok(false) };
        self.enter(Step::Update)?;

        // The input contains our provisioning token. During a token rotation we have two, and `call_with_token`
        // tries the second if the server refuses the first, so the input is built for each try.
        let input = |attempt: &Self| attempt.update_request(reply).and_then(Result::ok).unwrap_or_default();
        let reason = match request {
            Err(reason) => reason.to_owned(),
            Ok(_) => match self.call_with_token::<MessageReply>(UPDATE, input, None).await {
                Ok(_) => return Ok(true),
                Err(AttemptStop::Failed(AttemptError::Call { reason, .. })) => reason,
                Err(stop) => return Err(stop),
            },
        };

        let error = AttemptError::Update { version: reply.upgrade.clone(), reason };
        if self.context.settings.upgrades_optional {
            tracing::warn!(host = %self.identity, "{error}; continuing, because upgrades are optional");
            return Ok(false);
        }
        Err(error.into())
    }
}
