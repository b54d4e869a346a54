//! The interface of helpers, which are the executables that produce each server's configuration: their input on
//! stdin and their response on stdout. See crates/proto/README.md.
//!
//! This module also checks a response, from a helper or from the rules: whether the server could start with it
//! (`needs`), and who could then send requests to the server (`policy`). Provisioning attempts, preflight checks
//! and `helper test` use the same checks.

pub(crate) mod input;
pub(crate) mod needs;
pub(crate) mod policy;
mod reply;

pub use input::{
    ATTRS, DRY_RUN, FactsError, Features, HelperInput, PROVISION, VerifiedMachine, dry_run_json,
    dry_run_obstacle, schema_problems,
};
pub use needs::{
    NetworkTrust, OwnBrokers, ReplyProblems, ReplyTarget, ServerCertainties, ServerNetwork,
    certificate_problems, check_reply_for_server, check_reply_with_certainties, problems_in_every_network,
    reprovision_obstacle, unreachable_collectives_problem,
};
pub use policy::findings::{locked_out_admins, policy_findings};
pub use policy::{PolicyCaller, ReprovisionAuthority, action_policies_allow};
pub use reply::{HelperReply, HelperReplyError, decode_reply, reply_of_outputs};
