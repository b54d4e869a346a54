//! Finds problems with broker connections that are established: a refused subscription, or a broker certificate
//! that expires soon.
//!
//! Each instance checks its own connections, and both `status` and `check --connect` show the results. A problem
//! that several connections share is reported once.

use quartermaster_actors::broker::{LinkCondition, LinkHandle};
use quartermaster_actors::vault::PresentedCertificate;
use quartermaster_common::clock::rfc3339;

use super::{HealthProblem, ProblemKind, ProblemLevel};

const HOUR: i64 = 3600;
const WEEK: i64 = 7 * 24 * HOUR;

/// All broker connections of an instance.
pub(crate) struct BrokerConnections {
    /// Each connection with its name, such as `fleet`.
    pub links: Vec<(&'static str, LinkHandle)>,
    /// The subject on which servers in provisioning mode announce themselves.
    pub announcements: String,
}

impl BrokerConnections {
    /// Each problem once, with the name of the first connection that has it.
    pub(crate) fn problems(&self, now: i64) -> Vec<(&'static str, HealthProblem)> {
        let mut problems = Vec::new();
        for (connection, link) in &self.links {
            let condition = link.condition();
            let expiry =
                condition.certificate.and_then(|presented| certificate(&condition.broker, presented, now));

            for problem in self.subscriptions(connection, &condition).into_iter().chain(expiry) {
                if problems.iter().all(|(_, known)| *known != problem) {
                    problems.push((*connection, problem));
                }
            }
        }
        problems
    }

    /// Reports a refused subscription. Only those to replies and announcements are a problem, because a broker that
    /// was set up for Choria Provisioner or an earlier release need not allow more.
    fn subscriptions(&self, connection: &str, condition: &LinkCondition) -> Option<HealthProblem> {
        let refused = &condition.denied_subscriptions;
        let needed = refused.get(&condition.reply_subject).or_else(|| refused.get(&self.announcements));
        let subject = needed.or_else(|| refused.first())?;

        let summary = format!("the broker refuses the subscription to `{subject}`");
        let others = if refused.len() > 1 { " and others" } else { "" };
        let text = format!("{summary}{others} on the `{connection}` connection");

        let problem = match needed {
            Some(_) => HealthProblem::bad(ProblemKind::Subscription, summary),
            None => HealthProblem::note(ProblemKind::Subscription, "the broker refuses a subscription"),
        };
        Some(
            problem
                .text(text)
                .fix("allow the subscription in the broker's permissions, then restart the instance"),
        )
    }
}

/// Reports a broker's certificate that expires soon or has expired. `now` is in Unix seconds.
pub(super) fn certificate(broker: &str, presented: PresentedCertificate, now: i64) -> Option<HealthProblem> {
    if !presented.expires_soon(now) {
        return None;
    }

    // Short-lived certificates are always in their last week, and are replaced before their last tenth.
    let PresentedCertificate { issued, expires, is_verified } = presented;
    let left = expires.saturating_sub(now);
    let lifetime = expires.saturating_sub(issued);
    let is_urgent = left < (lifetime / 10).clamp(HOUR, WEEK);
    // A connection that doesn't verify the certificate keeps working after the certificate has expired.
    let level = if is_urgent && is_verified { ProblemLevel::Bad } else { ProblemLevel::Note };

    let end = format!("{} at {}", if left < 0 { "expired" } else { "expires" }, rfc3339(expires));
    let problem =
        HealthProblem::new(level, ProblemKind::BrokerCertificate, format!("the broker's certificate {end}"))
            .text(format!("the TLS certificate of the broker {broker} {end}"));
    Some(problem.fix(
        "renew the certificate (`quartermaster init --renew` if `init` created it), then \
        restart the broker",
    ))
}
