//! What [`decide`] is going to say when a server is due. Operators are shown this.

use std::borrow::Cow;
use std::time::Duration;

use quartermaster_proto::choria::Identity;

use super::RolloutState;
use super::decision::{CallConditions, CallObstacle, CallSubject, decide};
use super::record::ServerRecord;
use crate::model::{Rehearsal, RehearsalReason};
use crate::rollout::time::UnixMillis;

/// A renewal that is due within this time is judged as of then.
const FORESIGHT: Duration = Duration::from_hours(30 * 24);

pub struct Forecast<'a> {
    /// What stands in the way of its renewal, however far away that is.
    pub obstacle: Option<CallObstacle<'a>>,
    /// Why a renewal that is due soon would give it no more time, even at its last moment.
    pub gains_no_time: Option<CallObstacle<'a>>,
    /// Its latest rehearsal, with what only its record shows. `None` if it has had none.
    pub outlook: Option<Cow<'a, Rehearsal>>,
}

impl RolloutState {
    pub fn forecast<'a>(
        &'a self,
        host: &Identity,
        record: &'a ServerRecord,
        fleet: &CallConditions<'_>,
        now: UnixMillis,
    ) -> Forecast<'a> {
        let known = self.subject(host, record, now);
        let server = CallSubject { request: None, ..known };
        let obstacle_at = |time: UnixMillis| decide(&server, fleet, time.max(now)).obstacle();

        let is_due_soon = server.is_due(now.seconds() + FORESIGHT);
        let obstacle = server.renews.and_then(|due| obstacle_at(due.millis()));
        let last_moment = record.credential.expires.filter(|_| is_due_soon && !server.may_be_outdated);
        let at_last_moment = last_moment.and_then(|expires| obstacle_at(expires.millis()));

        let is_wanted = known.request.is_some() || known.is_due(now.seconds());
        let finding = if let Some(refusal) = &record.refusal {
            Some((RehearsalReason::CallRefused, refusal.clone()))
        } else if is_due_soon && obstacle == Some(CallObstacle::ProvisioningExpired) {
            Some((
                RehearsalReason::ProvisioningJwt,
                "its provisioning.jwt expires before its renewal".to_owned(),
            ))
        } else {
            record.put_back_failure().filter(|_| is_wanted).map(|failure| (RehearsalReason::PutBack, failure))
        };

        let outlook = server.rehearsal.map(|found| match finding {
            Some(finding) if !found.would_fail() => {
                Cow::Owned(Rehearsal::new(Some(finding), found.changes.clone()))
            }
            _ => Cow::Borrowed(found),
        });
        Forecast {
            obstacle,
            gains_no_time: at_last_moment.filter(|obstacle| obstacle.gains_no_time()),
            outlook,
        }
    }
}
