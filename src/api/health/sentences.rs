//! One sentence for each reason why provisioning or a preflight check fails.
//!
//! `servers.rs` uses these sentences for the headline of the health summary, because they are true of all servers
//! with that reason, while an error message describes only one server.

use quartermaster_actors::model::{FailureReason, PreflightReason, decider};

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

/// Continues `2 servers cannot be renewed: `. `None` if the reason is no failure, or is from a later release.
pub(super) const fn would_fail(reason: PreflightReason) -> Option<&'static str> {
    use PreflightReason as Reason;

    Some(match reason {
        Reason::ProvisioningJwt => "provisioning.jwt would no longer be accepted",
        Reason::BrokerGone => "provisioning.jwt points to none of this deployment's brokers",
        Reason::BrokerSilent => "the broker in provisioning.jwt is not responding",
        Reason::OtherToken => "provisioning.jwt contains a different provisioning token",
        Reason::CallerDenied => "the server's policy does not allow reprovision requests from this instance",
        Reason::CallRefused => "the last reprovision request was refused",
        Reason::NotAdmitted => "the running machine would not be admitted",
        Reason::NameRefused => "no certificate would be issued for the server's name",
        Reason::LabelsUnknown => "the admission labels that the rules need are missing",
        Reason::LookupFailed => "the inventory lookup fails",
        Reason::RulesFail => "the rules fail",
        Reason::HelperFails => "the helper fails",
        Reason::ProviderDown => "a provider cannot be started",
        Reason::StepFails => "a provider step would fail",
        Reason::FactsChanged => "provisioning would fail with the current facts",
        Reason::WouldRefuse => "a reprovision request would be refused",
        Reason::Cloned => "several running machines share the same name",
        Reason::WouldDefer => "provisioning would be deferred",
        Reason::ReplyUnfit => "the new configuration would not work",
        Reason::CannotSign => "no credentials can be signed",
        Reason::RolledBack => "the last renewal failed and was rolled back",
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
    fn every_preflight_failure_has_a_sentence() {
        for reason in PreflightReason::ALL {
            assert_eq!(would_fail(reason).is_some(), reason.is_failure(), "{reason:?}");
        }
    }
}
