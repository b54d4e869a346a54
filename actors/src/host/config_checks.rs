//! Decides whether the configuration from the rules or the helper may be sent to this server.
//!
//! `reply_check.rs` finds the problems of a configuration. This module chooses which of them end the attempt, and
//! that depends on the server: none gets a wrong value unless an operator has used `--force`, and one that we have
//! reprovisioned gets no incomplete configuration either. `Attempt::provision` runs these checks before any credentials
//! are issued; `credentials.rs` and `upgrade.rs` repeat some of them.

use quartermaster_proto::helper::HelperReply;

use super::attempt::{Attempt, AttemptStop};
use super::configuration::HelperWish;
use crate::model::network::{BrokerSettings, Departure, NetworkName};
use crate::model::{AttemptError, AttemptOutcome};
use crate::renewal::status::RenewalStatus;

impl Attempt {
    /// Ends the attempt if the configuration is unusable, would take a running server out of our reach, or its broker
    /// network is unreachable. The configuration
    /// need not be usable if the server `upgrades`, because it is then not sent.
    pub(super) async fn check_configuration(
        &self,
        reply: &HelperReply,
        upgrades: bool,
    ) -> Result<(), AttemptStop> {
        if !upgrades {
            self.check_reply(reply)?;
        }
        if let Some(departure) = self.unforced_departure(reply) {
            return Err(AttemptOutcome::Deferred { message: departure.to_string() }.into());
        }
        self.defer_if_unreachable(reply).await
    }

    /// Usually at most one. If `reply` renames the server, it may also have been reprovisioned under that name.
    pub(super) fn renewal_statuses(&self, reply: &HelperReply) -> Vec<RenewalStatus> {
        let serves_as = reply.serves_as();
        self.context.tracker.store.renewal_statuses(std::iter::once(&self.identity).chain(&serves_as))
    }

    /// How the configuration would take a server that we have reprovisioned out of our reach, without `--force`.
    fn unforced_departure(&self, reply: &HelperReply) -> Option<Departure> {
        let renewal = self.renewal_statuses(reply).into_iter().find(|renewal| !renewal.is_forced)?;
        self.context.tracker.forecaster.departure(&renewal.name, BrokerSettings::of(reply))
    }

    /// The network of the response's configuration, if that is acceptable and the network is unreachable at the moment.
    pub(super) fn unreachable_destination(&self) -> Option<NetworkName> {
        let reply = self.reply.as_ref()?;
        let network = self.context.settings.replies.network.placement_of(reply).network?;

        let is_blocked = HelperWish::of(reply) == Ok(HelperWish::Configure)
            && self.context.tracker.store.network_problem(&network).is_some()
            && self.unforced_departure(reply).is_none();
        is_blocked.then_some(network)
    }

    /// Ends the attempt if the response has no configuration, or one that this server must not get.
    pub(super) fn check_reply(&self, reply: &HelperReply) -> Result<(), AttemptError> {
        let settings = &self.context.settings;
        let now = (self.context.wall_ms)() / 1000;
        let renewals = self.renewal_statuses(reply);
        let own_renewal = renewals.iter().find(|renewal| renewal.name == self.identity);

        // Even without `strict`, a server gets no bad configuration if there is an alternative: it can be rolled
        // back, or this is its emergency renewal and it can wait in provisioning mode.
        if let Some(renewal) = own_renewal
            && let Err(error) = settings.require_usable_and_renewable(reply, self.recipient(), now)
            && (self.waits_after_emergency_renewal(renewal) || self.has_rollback_snapshot())
        {
            return Err(error);
        }
        self.reject_lockout(reply, &renewals)?;
        let is_forced = renewals.iter().any(|renewal| renewal.is_forced);
        settings.check_reply(reply, self.recipient(), is_forced, now)?;
        // For a reprovisioned server, the preflight check has covered the collectives, and `reprovision --force` may
        // have overruled it.
        if own_renewal.is_some() { Ok(()) } else { settings.require_confirmable(reply) }
    }

    /// Keeps the server in provisioning mode while we can't reach the network to which the configuration sends it.
    pub(super) async fn defer_if_unreachable(&self, reply: &HelperReply) -> Result<(), AttemptStop> {
        let store = &self.context.tracker.store;
        if store.has_several_networks()
            && let Some(network) = self.context.settings.replies.network.placement_of(reply).network
            && let Some(message) = store.refusal_of(&network).await
        {
            return Err(AttemptOutcome::Deferred { message }.into());
        }
        Ok(())
    }

    /// Fails if this configuration would lock out a server that we have reprovisioned, unless an operator has forced
    /// that. In provisioning mode, the server can at least be reached.
    pub(super) fn reject_lockout(
        &self,
        reply: &HelperReply,
        renewals: &[RenewalStatus],
    ) -> Result<(), AttemptError> {
        if renewals.iter().all(|renewal| renewal.is_forced) {
            return Ok(());
        }

        self.context.settings.require_usable(reply, self.recipient(), (self.context.wall_ms)() / 1000)
    }

    /// Whether this is an emergency renewal that was expected to fail, so that the server should wait in provisioning
    /// mode.
    ///
    /// The exception is a server whose action policy, as we last sent it, seemed to deny our reprovision request. That
    /// was then the expected failure, and it has not happened: the server is in provisioning mode, so it has accepted
    /// the request.
    fn waits_after_emergency_renewal(&self, renewal: &RenewalStatus) -> bool {
        let tracker = &self.context.tracker;
        let network = tracker.store.network_of(&self.identity);
        let our_client_identity =
            self.context.settings.replies.network.named(network.as_ref()).client_identity();
        let was_refusal_expected = || {
            tracker
                .store
                .snapshots()
                .last_policy(&self.identity)
                .is_some_and(|policy| policy.allows(&our_client_identity) == Some(false))
        };

        renewal.is_failure_foreseen && !renewal.is_forced && !was_refusal_expected()
    }
}
