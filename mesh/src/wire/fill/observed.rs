//! The engine's reply to the request `check`.
//!
//! It has the members of a [`ProgramHealth`], and the whole [`Observation`] in one more. Programs up to
//! version 0.4 neither write nor read that one.

use serde::{Deserialize, Serialize};

use super::remaining::line;
use crate::wire::health::Observation;
use crate::wire::message::decode;
use crate::wire::rollout::ProgramHealth;

#[derive(Serialize, Deserialize)]
pub(crate) struct CheckReply {
    id: u64,
    ok: CheckResult,
}

#[derive(Serialize, Deserialize)]
struct CheckResult {
    #[serde(flatten)]
    programs: ProgramHealth,
    observed: Option<Observation>,
}

impl CheckReply {
    /// The reply as a line, including the line feed.
    pub fn encode(id: u64, observed: Observation) -> Vec<u8> {
        line(&Self { id, ok: CheckResult { programs: observed.released(), observed: Some(observed) } })
    }

    /// Returns `None` if the engine has rejected the request.
    pub fn read(line: &[u8]) -> Option<Observation> {
        let CheckResult { programs, observed } = decode::<Self>(line).ok()?.ok;
        Some(observed.unwrap_or_else(|| programs.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::fill::{Body, Reply};
    use crate::wire::health::UnitCondition;

    #[test]
    fn client_and_engine_may_differ_in_version() {
        let units = [("a".to_owned(), UnitCondition::Died("why".to_owned()))].into();
        let observed = Observation { units, actions: Some(3), ..Observation::default() };
        let line = CheckReply::encode(2, observed.clone());
        assert_eq!(CheckReply::read(&line), Some(observed));

        let programs = ProgramHealth { units: [("a".to_owned(), None)].into(), check_error: None };
        assert_eq!(Reply::read(&line).unwrap().body, Body::Checked(programs));

        let earlier = CheckReply::read(br#"{"id":2,"ok":{"units":{"a":"1"},"check_error":"no"}}"#).unwrap();
        assert_eq!(earlier.units["a"], UnitCondition::Running("1".to_owned()));
        assert_eq!((earlier.check_error.as_deref(), earlier.actions), (Some("no"), None));
    }
}
