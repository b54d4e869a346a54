//! What each reason means, in an operator's words. A headline has these instead of the message of one server.

use quartermaster_actors::internal::{FailureReason, decider};
use quartermaster_actors::model::RehearsalReason;

use super::{by_number, servers};

/// Such as `8 servers have an expired provisioning.jwt`. `has_rules` is false if a helper decides.
pub(super) fn failing(reason: FailureReason, count: usize, has_rules: bool) -> String {
    use FailureReason as Reason;

    let who = servers(count);
    let are = by_number(count, "is", "are");
    let were = by_number(count, "was", "were");
    let have = by_number(count, "has", "have");
    let their = by_number(count, "its", "their");
    let decider = decider(has_rules);

    match reason {
        Reason::NoReply => format!("{who} stopped answering"),
        Reason::WrongToken => format!("{who} {have} another provisioning token"),
        Reason::Refused => format!("{who} refused a request"),
        Reason::InvalidReply => format!("{who} sent a reply that cannot be read"),
        Reason::ExpiredJwt => format!("{who} {have} an expired provisioning.jwt"),
        Reason::InvalidJwt => format!("{who} {have} a provisioning.jwt that is not accepted"),
        Reason::Helper => format!("{decider} failed for {who}"),
        Reason::UnfitReply => format!("{who} would not work with the reply of {decider}"),
        Reason::Connection => format!("the connection to the broker was lost while provisioning {who}"),
        Reason::Csr => format!("{who} asked for a certificate that is not allowed"),
        Reason::KeyProof => format!("{who} could not prove {their} key"),
        Reason::Signing => format!("no credentials can be signed for {who}"),
        Reason::Update => format!("{who} could not update Choria"),
        Reason::Step => format!("a provider step failed for {who}"),
        Reason::StepUnknown => format!("{who} {have} a provider step that may be half done"),
        Reason::Undo => format!("provider steps cannot be undone for {who}"),
        Reason::Conflict => format!("different replies came in the name of {who}"),
        Reason::Duplicate => format!("{who} {have} the name of a running server"),
        Reason::CameBack => format!("{who} {are} in provisioning mode again after {their} restart"),
        Reason::Busy => format!("{who} {are} locked by another provisioner"),
        Reason::Journal => format!("the saved state of {who} cannot be read"),
        Reason::Internal => format!("provisioning of {who} was interrupted inside Quartermaster"),
        Reason::Pending => format!("{who} {were} not admitted"),
        Reason::Unconfirmed => format!("{who} {have} not been seen since {their} restart"),
    }
}

/// Continues `2 servers cannot be renewed: `. `None` if the reason is no failure, or is from a later release.
pub(super) const fn would_fail(reason: RehearsalReason) -> Option<&'static str> {
    use RehearsalReason as Reason;

    Some(match reason {
        Reason::ProvisioningJwt => "provisioning.jwt would no longer be accepted",
        Reason::BrokerGone => "provisioning.jwt leads to none of our brokers",
        Reason::BrokerSilent => "the broker in provisioning.jwt does not answer",
        Reason::OtherToken => "provisioning.jwt has another token",
        Reason::CallerDenied => "the policy does not allow this instance to call",
        Reason::CallRefused => "the last call was refused",
        Reason::NotAdmitted => "the running machine would not be admitted",
        Reason::NameRefused => "the name would get no certificate",
        Reason::LabelsUnknown => "the labels that the rules read are lost",
        Reason::LookupFailed => "the look-up in the inventory fails",
        Reason::RulesFail => "the rules fail",
        Reason::HelperFails => "the helper fails",
        Reason::ProviderDown => "a provider cannot be started",
        Reason::StepFails => "a step would fail",
        Reason::FactsChanged => "provisioning would fail with the current facts",
        Reason::WouldRefuse => "the call would be refused",
        Reason::Cloned => "several running machines answer to one name",
        Reason::WouldDefer => "provisioning would be deferred",
        Reason::ReplyUnfit => "the new configuration would not work",
        Reason::CannotSign => "no credentials can be signed",
        Reason::PutBack => "the last renewal failed, and the old configuration was put back",
        _ => return None,
    })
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

    #[test]
    fn every_failure_of_a_rehearsal_has_a_sentence() {
        for reason in RehearsalReason::EVERY {
            assert_eq!(would_fail(*reason).is_some(), reason.is_failure(), "{reason:?}");
        }
    }
}
