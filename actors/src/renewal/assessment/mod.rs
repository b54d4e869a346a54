//! Answers "will this server be renewed?" for every screen.
//!
//! [`TrackerState::assess`] makes one [`Assessment`] from a server's record, its preflight check and the failure
//! limit. `views.rs` turns that into what each command shows, and `counts.rs` into the figures of the health
//! summary, so the screens can't contradict each other. An assessment only informs: `renewal/decision.rs` decides when a
//! server is reprovisioned, and shares only the type [`Obstacle`] with it.

mod attention;
pub(crate) mod conditions;
mod counts;
mod obstacle;
mod views;

use std::time::Duration;

use quartermaster_proto::choria::Identity;

pub(crate) use self::conditions::{Condition, Observations, conditions};
pub(crate) use self::counts::ForecastCounts;
pub(crate) use self::obstacle::Obstacle;
pub(crate) use self::views::RequestOutcome;
use super::decision::{FleetState, RenewalDecision, RenewalSubject, decide};
use crate::servers::record::{RecordPhase, ReprovisionRequest, ServerRecord};
use crate::servers::state::TrackerState;
use crate::servers::time::UnixMillis;

/// How long a server that has come into service gets no advice about checks that have not run yet.
const NEW_FOR: Duration = Duration::from_mins(1);

/// Everything that operators are told about the renewal of one server.
pub(crate) struct Assessment<'a> {
    /// The server's inputs to a renewal decision, such as its record and its preflight result.
    pub server: RenewalSubject<'a>,
    /// What must be true for a renewal, in the order in which `quartermaster host` lists it.
    pub conditions: [Condition<'a>; 6],
    /// Set if the server is not running with what we last sent it.
    pub out_of_service: Option<Obstacle<'a>>,
    /// The expiry of the server's provisioning.jwt is unknown, so the server may be unable to return to provisioning
    /// mode. It is therefore only renewed at an operator's request.
    pub needs_request: bool,
    /// The server was provisioned moments ago, so its first checks are still to come.
    pub is_new: bool,
}

impl<'a> Assessment<'a> {
    /// What the renewal loop would do if an operator made this reprovision request.
    pub(crate) fn if_requested(
        &self,
        request: ReprovisionRequest,
        fleet: &FleetState<'_>,
        now: UnixMillis,
    ) -> RenewalDecision<'a> {
        decide(&RenewalSubject { request: Some(request), ..self.server }, fleet, now)
    }
}

impl TrackerState {
    /// Collects what is known about one server, and evaluates the conditions for its renewal.
    pub(crate) fn assess<'a>(
        &'a self,
        host: &Identity,
        record: &'a ServerRecord,
        now: UnixMillis,
    ) -> Assessment<'a> {
        let server = self.subject(host, record, now);
        let preflight_results = &self.records.preflight_results;
        let schedule = self.records.schedule();
        let tally = self.renewal_tally();

        let known = Observations {
            server,
            checked_at: preflight_results.checked_at(host).map(UnixMillis::seconds),
            is_superseded: preflight_results.predates_input_change(host),
            has_known_bad_diff_during_stop: tally.failed() >= self.max_failures()
                && server.has_known_bad_diff(&tally),
            active_client_identity: self.records.authorization_checks.active_client_identity(),
            own_credentials: self.own_credentials(),
            schedule,
        };
        Assessment {
            server,
            conditions: conditions(&known, now.seconds()),
            out_of_service: self.why_out_of_service(record, now),
            needs_request: schedule.renews_automatically()
                && record.credential.provisioning_jwt_expires.is_none(),
            is_new: record.phase() == RecordPhase::Restarting
                || (record.phase() == RecordPhase::Serving && now.since(record.phase_since) < NEW_FOR),
        }
    }

    /// Why the server is not running with what we last sent it.
    fn why_out_of_service<'a>(&self, record: &'a ServerRecord, now: UnixMillis) -> Option<Obstacle<'a>> {
        if self.is_locked_out(record, now.seconds()) {
            return Some(Obstacle::LockedOut { has_token: self.records.schedule().token_validity.is_some() });
        }

        let why = record.failure.as_deref()?;
        if record.phase().is_stuck_out_of_service() {
            Some(Obstacle::OutOfService(why))
        } else {
            (!record.is_configured()).then_some(Obstacle::Failed(why))
        }
    }
}
