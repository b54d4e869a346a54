//! One sentence for each reason why provisioning fails.
//!
//! `servers.rs` uses these sentences for the headline of the health summary, because they are true of all servers
//! with that reason, while an error message describes only one server.

use quartermaster_actors::model::{FailureReason, decider};

use super::{by_number, servers};

/// Such as `8 servers have an expired provisioning.jwt`. `has_rules` is false if a helper produces the
/// configuration.
pub(super) fn failing(reason: FailureReason, count: usize, has_rules: bool) -> String {
    use FailureReason as Reason;

    let who = servers(count);
    let are = by_number(count, "is", "are");
    let were = by_number(count, "was", "were");
    let have = by_number(count, "has", "have");
    let their = by_number(count, "its", "their");
    let decider = decider(has_rules);

    match reason {
        Reason::NoReply => format!("{who} stopped responding"),
        Reason::WrongToken => format!("{who} {have} a different provisioning token"),
        Reason::Refused => format!("{who} refused a request"),
        Reason::InvalidReply => format!("{who} sent an invalid reply"),
        Reason::ExpiredJwt => format!("{who} {have} an expired provisioning.jwt"),
        Reason::InvalidJwt => format!("{who} {have} an invalid provisioning.jwt"),
        Reason::Helper => format!("{decider} failed for {who}"),
        Reason::UnfitReply => format!("{decider} produced an unusable configuration for {who}"),
        Reason::Connection => format!("the connection to the broker was lost while provisioning {who}"),
        Reason::Csr => format!("{who} requested a certificate that is not allowed"),
        Reason::KeyProof => format!("{who} could not prove possession of {their} private key"),
        Reason::Signing => format!("no credentials can be signed for {who}"),
        Reason::Update => format!("{who} could not update Choria"),
        Reason::Step => format!("a provider step failed for {who}"),
        Reason::StepUnknown => format!("{who} {have} a provider step that may be partly applied"),
        Reason::Undo => format!("provider steps cannot be undone for {who}"),
        Reason::Conflict => format!("conflicting replies were received for {who}"),
        Reason::Duplicate => format!("{who} {have} the same name as a running server"),
        Reason::CameBack => format!("{who} {are} in provisioning mode again after {their} restart"),
        Reason::Busy => format!("{who} {are} locked by another provisioner"),
        Reason::Journal => format!("the saved state of {who} cannot be read"),
        Reason::Internal => format!("provisioning of {who} was interrupted by an internal error"),
        Reason::Pending => format!("{who} {were} not admitted"),
        Reason::Unconfirmed => format!("{who} did not come back after {their} restart"),
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn sentence_agrees_with_the_number() {
        assert_eq!(failing(FailureReason::ExpiredJwt, 8, true), "8 servers have an expired provisioning.jwt");
        assert_eq!(failing(FailureReason::Pending, 1, true), "1 server was not admitted");
    }

    #[test]
    fn rules_are_not_called_a_helper() {
        for reason in FailureReason::ALL {
            assert!(!failing(reason, 2, true).contains("helper"), "{reason:?}");
        }
    }
}
