//! The interface of helpers: their input on stdin and their reply on stdout. See docs/development/protocols.md.

mod input;
mod needs;
mod reply;

pub use input::{ATTRS, FactsError, Features, HelperInput, PROVISION, VerifiedMachine, schema_problems};
pub use needs::{NetworkTrust, ReplyProblems, ReplyTarget, ServerNetwork, judge_certificate, judge_reply};
pub use reply::{HelperReply, HelperReplyError, decode_reply, reply_of_outputs};
