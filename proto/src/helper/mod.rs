//! The interface of helpers: their input on stdin and their reply on stdout. See docs/protocols.md.

mod claims;
mod input;
mod reply;
mod value;

pub use claims::ServerClaimsOrder;
pub use input::{ATTRS, Features, HelperInput, PROVISION, schema_problems};
pub use reply::{HelperReply, decode_reply, reply_of_outputs};
pub use value::HelperReplyError;
