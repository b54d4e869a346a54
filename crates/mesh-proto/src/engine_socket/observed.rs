//! The engine's reply to the request `check`.

use serde::{Deserialize, Serialize};

use super::encode_line;
use crate::health::{Observation, UnitCondition};
use crate::message::decode;
use crate::rollout::ProgramHealth;
use crate::version::UNSUPPORTED_MACHINE;

#[derive(Serialize, Deserialize)]
pub struct CheckReply {
    id: u64,
    ok: CheckResult,
}

#[derive(Serialize, Deserialize)]
struct CheckResult {
    /// A summary of `observed`, without which a client of 0.6.0 can't read the reply.
    #[serde(flatten)]
    programs: ProgramHealth,
    /// `None` from an engine of an unsupported release.
    observed: Option<Observation>,
}

impl CheckReply {
    /// The reply as a line, including the line feed.
    pub fn encode(id: u64, observed: Observation) -> Vec<u8> {
        let invocation =
            |condition: &_| if let UnitCondition::Running(id) = condition { Some(id.clone()) } else { None };
        let units = observed.units.iter().map(|(unit, condition)| (unit.clone(), invocation(condition)));
        let programs = ProgramHealth { units: units.collect(), check_error: observed.check_error.clone() };
        encode_line(&Self { id, ok: CheckResult { programs, observed: Some(observed) } })
    }

    /// Returns `None` if the engine has rejected the request.
    pub fn read(line: &[u8]) -> Option<Observation> {
        let unsupported =
            || Observation { check_error: Some(UNSUPPORTED_MACHINE.to_owned()), ..Observation::default() };
        Some(decode::<Self>(line).ok()?.ok.observed.unwrap_or_else(unsupported))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn summary_is_written_but_not_needed() {
        let units = [("a".to_owned(), UnitCondition::Died("why".to_owned()))].into();
        let observed = Observation { units, actions: Some(3), ..Observation::default() };
        let reply: Value = serde_json::from_slice(&CheckReply::encode(2, observed.clone())).unwrap();
        assert_eq!(reply["ok"]["units"], json!({"a": null}));

        let without_summary = json!({"id": 2, "ok": {"observed": reply["ok"]["observed"]}});
        assert_eq!(CheckReply::read(without_summary.to_string().as_bytes()), Some(observed));
    }

    #[test]
    fn engine_of_an_unsupported_release_fails_the_check() {
        let observed = CheckReply::read(br#"{"id":2,"ok":{"units":{"a":"1"},"check_error":null}}"#).unwrap();
        assert!(observed.check_error.unwrap().contains("unsupported release"));
    }
}
