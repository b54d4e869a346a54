//! Gets the permission of the canary rollout to configure a server, and stores the planned change in its record.
//!
//! A slot allows one server to be configured but not yet confirmed as in service. The number of slots is limited for
//! each revision of the rules or helper, so that a mistake reaches only a few servers. `Attempt::provision` takes a
//! slot before it runs provider steps, upgrades or configures the server. A rollback records its change here too.

use std::sync::Arc;
use std::time::Duration;

use quartermaster_kit::text::escape_bounded;
use quartermaster_proto::choria::authorization_check::AuthorizationCheck;
use quartermaster_proto::helper::HelperReply;
use secrecy::{ExposeSecret as _, SecretString};

use super::attempt::{Attempt, AttemptStop};
use super::credentials::IssuedConfiguration;
use crate::model::network::BrokerSettings;
use crate::model::{AttemptOutcome, Step};
use crate::servers::{PlannedProvisioning, ServerCredential};

const MAX_REVISION_CHARS: usize = 64;
/// A shorter wait for a slot is not shown as a step.
const SHORT_WAIT: Duration = Duration::from_secs(1);

impl Attempt {
    /// Waits for a canary slot, and then checks that the server's network is still reachable.
    ///
    /// Each revision has its own limit. The argument `revision` is the digest of the rules or helper and our settings
    /// from before the helper ran. It is extended to `digest[+newer digest][+the response's own revision]`.
    pub(super) async fn take_slot(
        &mut self,
        mut revision: String,
        issued: &IssuedConfiguration,
    ) -> Result<(), AttemptStop> {
        let reply = &issued.reply;
        let tracker = Arc::clone(&self.context.tracker);

        // If the helper was replaced in the meantime, either version may have responded, so the revision names both.
        // The canary rollout drops a waiting request whose revision doesn't begin with the current digest, and the
        // next attempt then asks the new helper.
        let current_digest = tracker.store.digest();
        if current_digest != revision && !current_digest.is_empty() {
            revision = format!("{revision}+{current_digest}");
        }
        let helper_revision = escape_bounded(&reply.revision, MAX_REVISION_CHARS);
        if !helper_revision.is_empty() {
            revision = format!("{revision}+{helper_revision}");
        }

        let token = issued.token.as_ref().map(SecretString::expose_secret);
        let mut change = self.plan_change(revision, reply, token);
        let credential = change.credential;
        // In an emergency renewal, new credentials that expire no later than the old ones would lock the server out
        // just as soon. The server is deferred instead, because we can still reach it in provisioning mode.
        if tracker.renewal.should_stay_in_provisioning_mode(&self.identity, &credential) {
            let (kind, signer) =
                if token.is_some() { ("token", "`jwt_signing_token`") } else { ("certificate", "the CA") };
            let message =
                format!("the server's new {kind} would expire no later than its current one: renew {signer}");
            return Err(AttemptOutcome::Deferred { message }.into());
        }

        change.diff = self.diff_of(reply, token);
        change.skips_authorization_check = self.is_forced_despite_a_problem(reply);
        change.snapshot = self.snapshot(reply, token, &credential).await;
        // This fails if the same configuration has already locked the server out twice.
        self.check_rescue(reply, &mut change)?;
        // An emergency renewal is refused a diff that is known to be bad, and waits for its turn in slow start. This
        // comes last, so that no other attempt takes the same place in slow start.
        if let Some(diff) = &change.diff {
            self.admit_change(diff, &change.revision).await?;
        }
        self.record_change(change).await?;

        // The network may have become unreachable during the wait for a slot.
        self.defer_if_unreachable(reply).await
    }

    /// Whether an operator's `--force` lets through a configuration that is unusable, or with which we could not
    /// reprovision the server again.
    fn is_forced_despite_a_problem(&self, reply: &HelperReply) -> bool {
        let store = &self.context.tracker.store;
        store.renewal_status(&self.identity).is_some_and(|renewal| renewal.is_forced)
            && self
                .context
                .settings
                .require_usable_and_renewable(reply, self.recipient(), store.now().0)
                .is_err()
    }

    /// What the server's record is to say about this configuration and this token.
    pub(super) fn plan_change(
        &self,
        revision: String,
        reply: &HelperReply,
        token: Option<&str>,
    ) -> PlannedProvisioning {
        let version = self.server.inventory.as_ref().map_or("", |inventory| &inventory.version);
        let credential =
            ServerCredential::new(reply, token, self.server.claims.as_deref()).with_choria_version(version);

        // The record recognizes the server's replies by the token that signs them.
        let mut change =
            PlannedProvisioning::new(revision, credential, token.filter(|_| reply.signs_replies()));
        change.serves_as = reply.serves_as();
        change.placement = self.context.settings.replies.network.placement_of(reply);
        change.earlier_facts.clone_from(&self.server.earlier_facts);
        change.accepts_checks = AuthorizationCheck::for_version(version).is_some();
        change.brokers = Some(BrokerSettings::of(reply).digest());
        change
    }

    /// Waits until the canary rollout has granted a slot, and has stored the change in the server's record.
    ///
    /// If the tracker grants none, for example after a loss of leadership, the attempt ends and starts over later.
    pub(super) async fn record_change(&mut self, change: PlannedProvisioning) -> Result<(), AttemptStop> {
        let tracker = Arc::clone(&self.context.tracker);
        let host = self.identity.clone();
        let mut slot = Box::pin(tracker.canary.take_slot(&host, change));
        let first_wait = self.unless_stopped(tokio::time::timeout(SHORT_WAIT, &mut slot)).await?;
        let is_granted = if let Ok(granted) = first_wait {
            granted
        } else {
            self.enter(Step::Canary)?;
            self.unless_stopped(slot).await?
        };

        if is_granted { Ok(()) } else { Err(AttemptOutcome::Interrupted.into()) }
    }
}
