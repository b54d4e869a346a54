//! Checks whether a server would come into service with the configuration in the helper's reply.
//!
//! A reply with which the server would not come up is *unfit*. With the setting `strict`, such a reply fails
//! the cycle, and so it does for a server that was called back without `--force`. Otherwise it is sent, and
//! remembered for a warning in `status`.
//!
//! More is asked of the reply for a running server, if it need not be sent: with renewal on, it must also
//! leave us a way to call the server again.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::agents::{CsrReply, Gen25519Reply};
use quartermaster_proto::choria::pem::encrypt_private_key;
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_proto::helper::{
    HelperReply, NetworkTrust, ReplyTarget, ServerCertainties, judge_reply_given,
};

use secrecy::ExposeSecret as _;

use super::{CycleSettings, Features};
use crate::model::CycleError;
use crate::vault::KnownNetwork;

/// Maximum number of servers that are remembered.
const MAX_UNFIT: usize = 1000;
/// How long they are remembered, in seconds.
const REMEMBERED: i64 = 24 * 60 * 60;

#[derive(Debug, Default)]
pub struct ReplyCheck {
    pub(super) network: Arc<KnownNetwork>,
    is_strict: bool,
    /// `renewal.enabled`.
    pub(crate) renews: bool,
    /// `staging.enabled`.
    pub(crate) has_canary: bool,
    /// Servers whose last reply was sent in spite of a problem.
    unfit: Mutex<BTreeMap<Identity, SentUnfitReply>>,
}

#[derive(Debug)]
struct SentUnfitReply {
    /// In Unix seconds.
    at: i64,
    problem: String,
}

impl ReplyCheck {
    pub fn new(network: Arc<KnownNetwork>, is_strict: bool) -> Self {
        Self { network, is_strict, renews: false, has_canary: false, unfit: Mutex::default() }
    }

    /// The warning about the latest unfit reply, for `status`. `now` is in Unix seconds.
    pub fn warning(&self, now: i64) -> Option<String> {
        let mut unfit = self.unfit.lock();
        unfit.retain(|_, reply| now.saturating_sub(reply.at) < REMEMBERED);

        let (name, SentUnfitReply { problem, .. }) = unfit.iter().max_by_key(|(_, reply)| reply.at)?;
        let others = match unfit.len() {
            1 => String::new(),
            count => format!(" ({count} servers in total)"),
        };
        Some(format!(
            "{name} was sent a configuration that will probably keep it out of service{others}: {problem}. Set \
             `strict: true` to reject such configurations"
        ))
    }
}

/// What a server has sent, as far as the check of its reply needs it.
#[derive(Clone, Copy)]
pub struct ReplyRecipient<'a> {
    pub identity: &'a Identity,
    /// Its new key, for a network whose logins are tokens.
    pub key: Option<&'a Gen25519Reply>,
    /// Its certificate request, for a network whose logins are certificates.
    pub csr: Option<&'a CsrReply>,
    /// The contents of its provisioning.jwt, with which it logs in to be provisioned.
    pub claims: Option<&'a ProvisioningClaims>,
    /// The reply is from a dry run, and the real one would have a certificate.
    pub helper_would_sign: bool,
}

enum Fitness {
    Fit,
    /// The problem depends on something that we don't know, such as whether the reply's brokers are ours
    /// under another name.
    Doubtful(String),
    Unfit(String),
}

impl CycleSettings {
    /// Fails if the server would certainly not come into service with this reply, or not be renewed again. It has
    /// no side effects.
    pub(crate) fn require_fit(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        now: i64,
    ) -> Result<(), CycleError> {
        self.require_to_come_up(reply, server, now)?;
        self.renewal_obstacle(reply).map_or(Ok(()), |problem| Err(CycleError::UnfitReply(problem)))
    }

    /// Fails if the server would certainly not come into service with this reply. A stored reply needs no more,
    /// because its server has just obeyed a call with it.
    pub(super) fn require_to_come_up(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        now: i64,
    ) -> Result<(), CycleError> {
        if let Fitness::Unfit(problem) = self.fitness(reply, server, now)? {
            return Err(CycleError::UnfitReply(problem));
        }
        key_problem(reply, *self.features).map_or(Ok(()), |problem| Err(CycleError::SealKey(problem)))
    }

    fn renewal_obstacle(&self, reply: &HelperReply) -> Option<String> {
        self.replies.renews.then(|| self.replies.network.renewal_obstacle(reply)).flatten()
    }

    /// With `strict` and the canary rollout, fails if the server could never be confirmed, because it would be in none
    /// of the collectives of its network. Only a login on the machine could repair that.
    pub(super) fn require_confirmable(&self, reply: &HelperReply) -> Result<(), CycleError> {
        let ReplyCheck { network, is_strict, has_canary, .. } = &*self.replies;
        let problem = (*is_strict && *has_canary).then(|| network.outside_collectives(reply)).flatten();
        problem.map_or(Ok(()), |problem| Err(CycleError::UnfitReply(problem)))
    }

    /// With `strict`, fails if the server would certainly not come into service. Other problems are warnings.
    pub(super) fn check_reply(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        now: i64,
    ) -> Result<(), CycleError> {
        let fitness = self.fitness(reply, server, now)?;
        if let Fitness::Doubtful(doubt) = &fitness {
            tracing::info!(host = %server.identity, "possible cause if the server does not come into service: {doubt}");
        }
        if let Some(problem) = self.renewal_obstacle(reply) {
            tracing::warn!(host = %server.identity, "{problem}");
        }

        let mut unfit = self.replies.unfit.lock();
        match fitness {
            Fitness::Fit | Fitness::Doubtful(_) => {
                unfit.remove(server.identity);
            }
            Fitness::Unfit(problem) if self.replies.is_strict => return Err(CycleError::UnfitReply(problem)),
            Fitness::Unfit(problem) => {
                tracing::warn!(host = %server.identity, "the server will probably not come into service with this \
                    configuration: {problem}");
                if unfit.len() >= MAX_UNFIT {
                    unfit.pop_first();
                }
                unfit.insert(server.identity.clone(), SentUnfitReply { at: now, problem });
            }
        }
        Ok(())
    }

    fn fitness(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        now: i64,
    ) -> Result<Fitness, CycleError> {
        if reply.configuration.is_empty() {
            return Err(CycleError::EmptyConfiguration);
        }

        let target = ReplyTarget {
            identity: server.identity,
            token_folder: server.key.map(|key| key.directory.as_str()),
            csr: server.csr,
            organisation: server.claims.map(|claims| claims.ou.as_str()),
            will_be_certified: server.helper_would_sign || self.certifies(server.identity, reply)?,
        };

        let destination = self.replies.network.of_reply(reply);
        let network = destination.current();
        // Without knowing whether logins use certificates or tokens, there is nothing to judge the reply by.
        if network.trust == NetworkTrust::Unknown {
            return Ok(Fitness::Fit);
        }

        // Our CA or issuer only matters if the reply names our brokers. With the claim `chpd`, a server stays
        // in provisioning mode unless its configuration forbids that. Here, false means "not known".
        let certain = ServerCertainties {
            joins_network: destination.is_destination_of(reply),
            provisions_by_default: server.claims.is_some_and(|claims| claims.chpd),
        };
        let problem_given =
            |certain| judge_reply_given(reply, &target, &network, certain, now).errors.into_iter().next();

        // A problem that only appears when the uncertain facts are assumed to be true is a doubt.
        Ok(match problem_given(certain) {
            Some(problem) => Fitness::Unfit(problem),
            None if certain == ServerCertainties::ALL => Fitness::Fit,
            None => problem_given(ServerCertainties::ALL).map_or(Fitness::Fit, Fitness::Doubtful),
        })
    }
}

/// Why the private key in this reply can't be encrypted for its server.
pub fn key_problem(reply: &HelperReply, features: Features) -> Option<String> {
    let key = reply.key.as_ref()?;
    if !features.jwt {
        return Some("set `features.jwt: true`, which fetches the server's public key".to_owned());
    }

    // Any secret will do for this.
    encrypt_private_key(key.expose_secret(), &[0; 32], [0; 16]).err().map(|error| error.to_string())
}
