//! Checks whether a server would come into service with the configuration in the helper's response. Provisioning
//! (`config_checks.rs`), rollback and the preflight check all use it, so they agree.
//!
//! A configuration with a wrong value, with which the server would certainly not start, is *unusable*. It fails the
//! attempt, unless an operator has used `reprovision --force`. One that only lacks a setting is *incomplete*, because
//! `plugin.d` or a custom build of Choria could supply that. It fails the attempt with the setting `strict`, and for a
//! server that was reprovisioned without `--force`. Whatever is sent in spite of a problem is remembered for a warning
//! in `status`.
//!
//! Before a running server is reprovisioned, more is required: with renewal on, the configuration must also let us
//! reprovision the server again.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::agents::{CsrReply, Gen25519Reply};
use quartermaster_proto::choria::pem::encrypt_private_key;
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_proto::helper::{
    HelperReply, NetworkTrust, ReplyTarget, ServerCertainties, check_reply_with_certainties,
    problems_in_every_network,
};

use secrecy::ExposeSecret as _;

use super::{AttemptSettings, Features};
use crate::model::AttemptError;
use crate::vault::KnownNetwork;

/// Maximum number of servers that are remembered for the warning in `status`.
const MAX_REMEMBERED: usize = 1000;
/// How long a server is remembered for that warning.
const REMEMBERED_SECONDS: i64 = 24 * 60 * 60;

/// What configurations are checked against, and for which servers an unusable one was accepted.
#[derive(Debug, Default)]
pub struct ReplyCheck {
    /// Our broker networks: their addresses, and the CA or issuer that they trust.
    pub(super) network: Arc<KnownNetwork>,
    /// `strict`.
    is_strict: bool,
    /// `renewal.enabled`.
    is_renewal_enabled: bool,
    /// `staging.enabled`.
    has_canary: bool,
    /// Servers whose last reply was accepted in spite of a problem.
    accepted_unusable: Mutex<BTreeMap<Identity, UnusableReply>>,
}

#[derive(Debug)]
struct UnusableReply {
    /// In Unix seconds.
    at: i64,
    problem: String,
}

impl ReplyCheck {
    pub fn new(network: Arc<KnownNetwork>, is_strict: bool) -> Self {
        Self {
            network,
            is_strict,
            is_renewal_enabled: false,
            has_canary: false,
            accepted_unusable: Mutex::default(),
        }
    }

    /// With renewal, the check also looks for reasons why the server could not be reprovisioned.
    #[must_use]
    pub const fn with_renewal(mut self, is_enabled: bool) -> Self {
        self.is_renewal_enabled = is_enabled;
        self
    }

    /// With the canary rollout and `strict`, the check refuses a configuration that has none of its network's
    /// collectives, because that server could never be confirmed.
    #[must_use]
    pub const fn with_canary(mut self, is_enabled: bool) -> Self {
        self.has_canary = is_enabled;
        self
    }

    /// The warning about the latest unusable configuration that was accepted, for `status`. The attempt may have
    /// ended before it sent that configuration. `now` is in Unix seconds.
    pub fn warning(&self, now: i64) -> Option<String> {
        let mut accepted_unusable = self.accepted_unusable.lock();
        accepted_unusable.retain(|_, reply| now.saturating_sub(reply.at) < REMEMBERED_SECONDS);

        let (name, UnusableReply { problem, .. }) =
            accepted_unusable.iter().max_by_key(|(_, reply)| reply.at)?;
        let total_note = match accepted_unusable.len() {
            1 => String::new(),
            count => format!(" ({count} servers in total)"),
        };
        Some(format!(
            "the configuration for {name} will probably keep it out of service{total_note}: {problem}. Correct \
             the rules or the helper"
        ))
    }
}

/// What a server has sent, as far as the check of its reply needs it.
#[derive(Clone, Copy)]
pub(crate) struct ReplyRecipient<'a> {
    pub identity: &'a Identity,
    /// The server's new key, in a network that authenticates with tokens.
    pub key: Option<&'a Gen25519Reply>,
    /// The server's certificate request, in a network that authenticates with certificates.
    pub csr: Option<&'a CsrReply>,
    /// The claims of the server's provisioning.jwt, with which it connects to be provisioned.
    pub claims: Option<&'a ProvisioningClaims>,
    /// The reply is from a dry run, and the real one would have a certificate.
    pub helper_would_sign: bool,
}

enum Usability {
    Usable,
    /// The problem depends on something that we don't know, such as whether the reply's brokers are ours
    /// under another name.
    Doubtful(String),
    /// A required setting is missing.
    Incomplete(String),
    Unusable(String),
}

impl AttemptSettings {
    /// Fails if the server would certainly not come into service with this configuration, or could not be renewed
    /// again. Has no side effects.
    pub(crate) fn require_usable_and_renewable(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        now: i64,
    ) -> Result<(), AttemptError> {
        self.require_usable(reply, server, now)?;
        self.renewal_obstacle(reply)
            .map_or(Ok(()), |problem| Err(AttemptError::UnusableConfiguration(problem)))
    }

    /// Fails if the server would certainly not come into service with this configuration.
    ///
    /// This ignores `strict`. A rollback needs no check of renewal, because the server has just accepted a reprovision
    /// request with its previous configuration.
    pub(super) fn require_usable(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        now: i64,
    ) -> Result<(), AttemptError> {
        if let Usability::Unusable(problem) | Usability::Incomplete(problem) =
            self.usability(reply, server, now)?
        {
            return Err(AttemptError::UnusableConfiguration(problem));
        }
        key_problem(reply, *self.features).map_or(Ok(()), |problem| Err(AttemptError::SealKey(problem)))
    }

    /// Why we could not reprovision a server with this configuration. Always `None` while renewal is disabled.
    fn renewal_obstacle(&self, reply: &HelperReply) -> Option<String> {
        self.replies.is_renewal_enabled.then(|| self.replies.network.renewal_obstacle(reply)).flatten()
    }

    /// With `strict` and the canary rollout, fails if the server could never be confirmed, because it would be in
    /// none of the collectives of its network. Repairing that would need access to the machine.
    pub(super) fn require_confirmable(&self, reply: &HelperReply) -> Result<(), AttemptError> {
        let ReplyCheck { network, is_strict, has_canary, .. } = &*self.replies;
        let problem = (*is_strict && *has_canary).then(|| network.outside_collectives(reply)).flatten();
        problem.map_or(Ok(()), |problem| Err(AttemptError::UnusableConfiguration(problem)))
    }

    /// Fails if the configuration is unusable, or with `strict` if it is incomplete. Other problems are only logged and
    /// remembered for `status`, and so are all problems after `reprovision --force`.
    pub(super) fn check_reply(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        is_forced: bool,
        now: i64,
    ) -> Result<(), AttemptError> {
        let usability = self.usability(reply, server, now)?;
        if let Usability::Doubtful(doubt) = &usability {
            tracing::info!(host = %server.identity, "possible cause if the server does not come into service: {doubt}");
        }
        if let Some(problem) = self.renewal_obstacle(reply) {
            tracing::warn!(host = %server.identity, "{problem}");
        }

        let mut accepted_unusable = self.replies.accepted_unusable.lock();
        match usability {
            Usability::Usable | Usability::Doubtful(_) => {
                accepted_unusable.remove(server.identity);
            }
            Usability::Unusable(problem) if !is_forced => {
                return Err(AttemptError::UnusableConfiguration(problem));
            }
            Usability::Incomplete(problem) if !is_forced && self.replies.is_strict => {
                return Err(AttemptError::UnusableConfiguration(problem));
            }
            Usability::Unusable(problem) | Usability::Incomplete(problem) => {
                tracing::warn!(host = %server.identity, "the server will probably not come into service with this \
                    configuration: {problem}");
                if accepted_unusable.len() >= MAX_REMEMBERED {
                    accepted_unusable.pop_first();
                }
                accepted_unusable.insert(server.identity.clone(), UnusableReply { at: now, problem });
            }
        }
        Ok(())
    }

    /// Judges the configuration. Fails if it is empty, or needs a certificate that we may not issue for this name.
    fn usability(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        now: i64,
    ) -> Result<Usability, AttemptError> {
        if reply.configuration.is_empty() {
            return Err(AttemptError::EmptyConfiguration);
        }

        let target = ReplyTarget {
            identity: server.identity,
            token_folder: server.key.map(|key| key.directory.as_str()),
            csr: server.csr,
            organisation: server.claims.map(|claims| claims.ou.as_str()),
            will_be_certified: server.helper_would_sign || self.certifies(server.identity, reply)?,
        };

        // The network whose brokers the configuration names, if the deployment has several.
        let destination = self.replies.network.destination_of(reply);
        let network = destination.current();
        // Without knowing whether the network uses certificates or tokens, only the settings that don't
        // depend on that can be checked.
        if network.trust == NetworkTrust::Unknown {
            let problem = problems_in_every_network(reply).into_iter().next();
            return Ok(problem.map_or(Usability::Usable, Usability::Unusable));
        }

        // Some problems depend on two assumptions, for which false means "not known":
        // - `joins_network`: the reply names our brokers. Only then must it fit our CA or issuer.
        // - `provisions_by_default`: provisioning.jwt has the claim `chpd`, with which a server stays in provisioning
        //   mode unless its configuration forbids that.
        let certainties = ServerCertainties {
            joins_network: destination.is_destination_of(reply),
            provisions_by_default: server.claims.is_some_and(|claims| claims.provisions_by_default),
            has_no_other_settings: true,
        };
        let problem_given = |certainties| {
            check_reply_with_certainties(reply, &target, &network, certainties, now).errors.into_iter().next()
        };

        // A problem that only appears when both assumptions are taken as true is a doubt.
        Ok(match problem_given(certainties) {
            Some(problem) => problem_given(ServerCertainties { has_no_other_settings: false, ..certainties })
                .map_or(Usability::Incomplete(problem), Usability::Unusable),
            None if certainties == ServerCertainties::ALL => Usability::Usable,
            None => problem_given(ServerCertainties::ALL).map_or(Usability::Usable, Usability::Doubtful),
        })
    }
}

/// Why the private key in this reply can't be encrypted for its server.
pub fn key_problem(reply: &HelperReply, features: Features) -> Option<String> {
    let key = reply.key.as_ref()?;
    if !features.jwt {
        return Some("set `features.jwt: true`, which fetches the server's public key".to_owned());
    }

    // This is a trial whose result is discarded, so zeros will do for the secret and the initialization vector.
    encrypt_private_key(key.expose_secret(), &[0; 32], [0; 16]).err().map(|error| error.to_string())
}
