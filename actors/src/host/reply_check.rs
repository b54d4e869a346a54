//! Refuses replies with which a server would not come into service, or remembers them for a warning.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use quartermaster_proto::choria::Identity;
use quartermaster_proto::helper::{
    HelperReply, NetworkTrust, ReplyTarget, ServerCertainties, judge_reply_given,
};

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

    pub(super) fn check(
        &self,
        reply: &HelperReply,
        server: &ReplyTarget<'_>,
        provisions_by_default: bool,
        now: i64,
    ) -> Result<(), CycleError> {
        let network = self.network.current();
        if network.trust == NetworkTrust::Unknown {
            return Ok(());
        }

        let joins_network = self.network.is_destination_of(reply);
        let certain = ServerCertainties { joins_network, provisions_by_default };
        let problem = judge_reply_given(reply, server, &network, certain, now).errors.into_iter().next();

        let mut unfit = self.unfit.lock().unwrap_or_else(PoisonError::into_inner);
        match problem {
            None => drop(unfit.remove(server.identity)),
            Some(problem) if self.is_strict => return Err(CycleError::UnfitReply(problem)),
            Some(problem) => {
                tracing::warn!(host = %server.identity, "it will probably not come into service: {problem}");
                if unfit.len() >= MAX_UNFIT {
                    unfit.pop_first();
                }
                unfit.insert(server.identity.clone(), (now, problem));
            }
        }
        Ok(())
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
