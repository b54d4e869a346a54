//! The interface of helpers, the programs with which a site decides how each server is configured: their
//! input on stdin and their reply on stdout. See proto/README.md.

pub(crate) mod input;
pub(crate) mod needs;
pub(crate) mod policy;
mod reply;

pub use input::{ATTRS, FactsError, Features, HelperInput, PROVISION, VerifiedMachine, schema_problems};
pub use needs::{
    NetworkTrust, OwnBrokers, ReplyProblems, ReplyTarget, ServerCertainties, ServerNetwork,
    judge_certificate, judge_reply, judge_reply_given,
};
pub use policy::denies_call_back;
pub use reply::{HelperReply, HelperReplyError, decode_reply, reply_of_outputs};

// Paths of earlier releases.
#[doc(hidden)]
pub use crate::choria::chain::ServerClaimsOrder;
