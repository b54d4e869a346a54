//! Refuses replies with which a server would not come into service, or remembers them for a warning.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::agents::{CsrReply, Gen25519Reply};
use quartermaster_proto::choria::token::ProvisioningClaims;
use quartermaster_proto::helper::{
    HelperReply, NetworkTrust, ReplyTarget, ServerCertainties, judge_reply_given,
};

use super::CycleSettings;
use crate::model::CycleError;
use crate::vault::KnownNetwork;

/// Maximum number of servers that are remembered.
const MAX_UNFIT: usize = 1000;
/// How long they are remembered, in seconds.
const REMEMBERED: i64 = 24 * 60 * 60;

#[derive(Debug, Default)]
pub struct ReplyCheck {
    network: Arc<KnownNetwork>,
    is_strict: bool,
    /// Servers whose last reply was sent in spite of a problem, with its time in Unix seconds.
    unfit: Mutex<BTreeMap<Identity, (i64, String)>>,
}

impl ReplyCheck {
    pub fn new(network: Arc<KnownNetwork>, is_strict: bool) -> Self {
        Self { network, is_strict, unfit: Mutex::default() }
    }

    /// For `status`. `now` is in Unix seconds.
    pub fn warning(&self, now: i64) -> Option<String> {
        let mut unfit = self.unfit.lock().unwrap_or_else(PoisonError::into_inner);
        unfit.retain(|_, (at, _)| now.saturating_sub(*at) < REMEMBERED);
        let (name, (_, problem)) = unfit.iter().max_by_key(|(_, (at, _))| at)?;
        let others = match unfit.len() {
            1 => String::new(),
            count => format!(" ({count} servers in all)"),
        };
        Some(format!(
            "{name} got a reply with which it will probably not come into service{others}: {problem}. `strict: true` refuses such replies"
        ))
    }
}

/// What a server has sent, as far as the check of its reply needs it.
#[derive(Clone, Copy)]
pub struct ReplyRecipient<'a> {
    pub identity: &'a Identity,
    pub key: Option<&'a Gen25519Reply>,
    pub csr: Option<&'a CsrReply>,
    pub claims: Option<&'a ProvisioningClaims>,
}

enum Fitness {
    Fit,
    /// It is only a problem if the reply's brokers are ours under another name.
    Doubtful(String),
    Unfit(String),
}

impl CycleSettings {
    /// Fails if the server would certainly not come into service with this reply. It has no side effects.
    pub(crate) fn require_fit(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        now: i64,
    ) -> Result<(), CycleError> {
        match self.fitness(reply, server, now)? {
            Fitness::Unfit(problem) => Err(CycleError::UnfitReply(problem)),
            Fitness::Fit | Fitness::Doubtful(_) => Ok(()),
        }
    }

    /// The same with `strict`. Otherwise the problem is remembered for a warning.
    pub(super) fn check_reply(
        &self,
        reply: &HelperReply,
        server: ReplyRecipient<'_>,
        now: i64,
    ) -> Result<(), CycleError> {
        let fitness = self.fitness(reply, server, now)?;
        if let Fitness::Doubtful(doubt) = &fitness {
            tracing::info!(host = %server.identity, "if it does not come into service, this may be why: {doubt}");
        }

        let mut unfit = self.replies.unfit.lock().unwrap_or_else(PoisonError::into_inner);
        match fitness {
            Fitness::Fit | Fitness::Doubtful(_) => drop(unfit.remove(server.identity)),
            Fitness::Unfit(problem) if self.replies.is_strict => return Err(CycleError::UnfitReply(problem)),
            Fitness::Unfit(problem) => {
                tracing::warn!(host = %server.identity, "it will probably not come into service: {problem}");
                if unfit.len() >= MAX_UNFIT {
                    unfit.pop_first();
                }
                unfit.insert(server.identity.clone(), (now, problem));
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
            will_be_certified: self.certifies(server.identity, reply)?,
        };

        let network = self.replies.network.current();
        if network.trust == NetworkTrust::Unknown {
            return Ok(Fitness::Fit);
        }

        let certain = ServerCertainties {
            joins_network: self.replies.network.is_destination_of(reply),
            provisions_by_default: server.claims.is_some_and(|claims| claims.chpd),
        };
        let problem_given =
            |certain| judge_reply_given(reply, &target, &network, certain, now).errors.into_iter().next();
        Ok(match problem_given(certain) {
            Some(problem) => Fitness::Unfit(problem),
            None if certain == ServerCertainties::ALL => Fitness::Fit,
            None => problem_given(ServerCertainties::ALL).map_or(Fitness::Fit, Fitness::Doubtful),
        })
    }
}
