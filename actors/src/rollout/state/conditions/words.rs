//! What operators read about a condition.

use quartermaster_proto::choria::Identity;

use super::{Condition, Ground};
use crate::model::conditions::{ConditionKind as Kind, RenewalCondition};
use crate::model::{RENEW_LOGIN, expiry_remedy};
use crate::rollout::state::decision::CallObstacle;

impl Condition<'_> {
    pub fn view(&self, host: &Identity) -> RenewalCondition {
        RenewalCondition {
            kind: self.kind,
            status: self.status(),
            reason: self.reason().to_owned(),
            detail: self.detail(),
            remedy: self.remedy(host),
            observed: self.observed.map(|at| at.0),
        }
    }

    pub const fn reason(&self) -> &'static str {
        match self.ground {
            Ground::Answered => "answered",
            Ground::SentPolicy => "sent_policy",
            Ground::Rehearsed => "rehearsed",
            Ground::Confirmed => "confirmed",
            Ground::Found(reason, _) => reason.name(),
            Ground::GainsNoTime(_) => "gains_no_time",
            Ground::LoginEnds(_) => "login_ends",
            Ground::ShutsDown => "shuts_down",
            Ground::DiffIsHeld => "change_is_held",
            Ground::Failed(_) => "failed",
            Ground::NotAsked => "not_asked",
            Ground::NoAnswer => "no_answer",
            Ground::DidNotAgree => "did_not_agree",
            Ground::NotObserved => "not_observed",
        }
    }

    pub fn detail(&self) -> String {
        let text = match &self.ground {
            Ground::Answered => "it has said so",
            Ground::SentPolicy => "the policy that it was sent allows that",
            Ground::Rehearsed => "rehearsed",
            Ground::Confirmed => "seen serving",
            Ground::Found(_, detail) => detail,
            Ground::GainsNoTime(obstacle) => return obstacle.to_string(),
            Ground::LoginEnds(key) => return format!("`{key}` expires before its renewal"),
            Ground::ShutsDown => return CallObstacle::WouldShutDown.to_string(),
            Ground::DiffIsHeld => return CallObstacle::DiffIsHeld.to_string(),
            Ground::Failed(why) => why,
            Ground::NotAsked => "it has not been asked lately whether it would obey a call",
            Ground::NoAnswer => "it runs, but does not say whether it would obey a call",
            Ground::DidNotAgree => {
                "it did not agree to a call when it was last asked, and is no longer asked"
            }
            Ground::NotObserved => missing(self.kind).0,
        };
        text.to_owned()
    }

    fn remedy(&self, host: &Identity) -> String {
        let text = match &self.ground {
            Ground::Answered | Ground::SentPolicy | Ground::Rehearsed | Ground::Confirmed => "",
            Ground::Found(reason, _) => return reason.remedy(host.as_str()),
            Ground::GainsNoTime(CallObstacle::SignerEndsFirst) => {
                return format!("for `jwt_signing_token`: {RENEW_LOGIN}");
            }
            Ground::GainsNoTime(CallObstacle::CaEndsFirst) => "replace the CA, see docs/rotation.md",
            Ground::LoginEnds(key) => expiry_remedy(key),
            Ground::DiffIsHeld => "correct the rules or the helper; see: quartermaster diff {host}",
            Ground::ShutsDown => "correct the rules or their table; see: quartermaster diff {host}",
            Ground::GainsNoTime(_) | Ground::Failed(_) | Ground::DidNotAgree => {
                "correct the cause, then: quartermaster reprovision {host} --why corrected"
            }
            Ground::NotAsked => "end any pause and switch off any clone, then: quartermaster diff {host}",
            Ground::NoAnswer => {
                "give it its provisioning.jwt back and restart Choria there, then: quartermaster diff {host}"
            }
            Ground::NotObserved => missing(self.kind).1,
        };
        text.replace("{host}", host.as_str())
    }
}

/// Which evidence is missing, and how to get it.
const fn missing(kind: Kind) -> (&'static str, &'static str) {
    match kind {
        Kind::Obeys => (
            "it cannot be asked, and its policy or its token is unknown",
            "see docs/reference/renewal.md#the-question",
        ),
        Kind::Returns => (
            "its provisioning.jwt is unknown, or was made without --default",
            "give it one that was, then: quartermaster reprovision {host} --why replaced",
        ),
        Kind::Signed => (
            "no rehearsal has signed for it",
            "let the helper sign in dry runs too, then: quartermaster diff {host}",
        ),
        Kind::Steps => {
            ("a step depends on a value that only a real run has", "see docs/renewal.md#can-it-be-renewed")
        }
        Kind::Decided => (
            "its reply, or the upgrade that comes first, could not be checked",
            "its next renewal shows it, or: quartermaster reprovision {host} --why check",
        ),
        Kind::Other => ("its reply could not be checked", "quartermaster diff {host}"),
        Kind::LastAttempt => ("it has not been seen serving since", "quartermaster host {host}"),
    }
}
