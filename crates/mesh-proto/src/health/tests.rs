//! The verdict for each kind of facts.

use super::*;

fn facts(words: &str) -> ModuleFacts {
    let mut programs = Observation { actions: Some(1), ..Observation::default() };
    for word in words.split(' ') {
        let condition = match word {
            "unwritten" => return ModuleFacts::Failed(String::new()),
            "unset" => return ModuleFacts::Waiting { reason: String::new(), needs_operator: true },
            "unserved" => return ModuleFacts::Waiting { reason: String::new(), needs_operator: false },
            "writing" => return ModuleFacts::Pending(String::new()),
            "running" => UnitCondition::Running("1".to_owned()),
            "finished" => UnitCondition::Finished,
            "starting" => UnitCondition::Changing,
            "stopped" => UnitCondition::Stopped,
            "died" => UnitCondition::Died(String::new()),
            "unknown" => UnitCondition::Unknown(String::new()),
            "part-died" | "part-stopped" => {
                let died = UnitCondition::Died(String::new());
                let condition = if word == "part-died" { died } else { UnitCondition::Stopped };
                programs.related.insert(word.to_owned(), condition);
                continue;
            }
            _ => {
                programs.lacks_systemd |= word == "container";
                programs.is_unreadable |= word == "mute";
                programs.job = programs.job.or((word == "job").then(String::new));
                programs.is_busy |= word == "busy";
                programs.check_error = programs.check_error.or((word == "bad").then(String::new));
                continue;
            }
        };
        programs.units.insert(word.to_owned(), condition);
    }
    ModuleFacts::Applied(programs)
}

fn name(health: &ChangeHealth) -> &'static str {
    match health.verdict {
        Verdict::Failed(_) => "failed",
        Verdict::Incomplete(_) => "incomplete",
        Verdict::Pending(_) => "pending",
        Verdict::CheckFailed(_) => "check",
        Verdict::Unchecked(_) => "unchecked",
        Verdict::Healthy => "healthy",
    }
}

#[test]
fn only_what_was_observed_is_healthy() {
    // The facts of a module, and the verdict if it is the changed one, a collector, or shares a program.
    for (words, expected) in [
        ("files", ["healthy", "healthy", "healthy"]),
        ("running finished", ["healthy", "healthy", "healthy"]),
        ("running stopped", ["unchecked", "unchecked", "healthy"]),
        ("unknown", ["unchecked", "unchecked", "healthy"]),
        ("running died", ["failed", "failed", "healthy"]),
        ("running part-died", ["failed", "failed", "healthy"]),
        ("running part-stopped", ["healthy", "healthy", "healthy"]),
        ("starting bad", ["pending", "pending", "check"]),
        ("stopped bad", ["check", "check", "check"]),
        ("busy died bad", ["pending", "pending", "pending"]),
        ("writing", ["pending", "pending", "pending"]),
        ("unwritten", ["failed", "failed", "healthy"]),
        ("unset", ["incomplete", "unchecked", "healthy"]),
        ("unserved", ["pending", "unchecked", "healthy"]),
    ] {
        let with =
            |relation| ChangeHealth::of(facts("running"), &[("other".to_owned(), relation, facts(words))]);
        let found =
            [ChangeHealth::of(facts(words), &[]), with(Relation::Collector), with(Relation::SharedProgram)];
        assert_eq!(found.each_ref().map(name), expected, "{words}");
    }
}

#[test]
fn only_stopped_units_and_missing_systemd_are_skipped() {
    for (own, collector, expected) in [
        ("stopped", "files", HealthCause::Skipped),
        ("container unknown", "files", HealthCause::Skipped),
        ("running", "stopped", HealthCause::Skipped),
        ("unknown", "files", HealthCause::Other),
        ("stopped unknown", "files", HealthCause::Other),
        ("stopped", "unset", HealthCause::Other),
        ("stopped bad", "files", HealthCause::Other),
        ("mute unknown stopped", "files", HealthCause::Unreadable),
        ("mute unknown busy", "files", HealthCause::Unreadable),
        ("job busy", "writing", HealthCause::Job),
    ] {
        let affected = [("other".to_owned(), Relation::Collector, facts(collector))];
        assert_eq!(ChangeHealth::of(facts(own), &affected).cause, expected, "{own}, {collector}");
    }
}

#[test]
fn resting_and_unknown_units_have_not_stopped() {
    let units = ChangeHealth::of(facts("finished unknown stopped part-stopped"), &[]).units.unwrap();
    assert_eq!(units, [("part-stopped".to_owned(), None), ("stopped".to_owned(), None)].into());
}

#[test]
fn reply_without_a_cause_is_read() {
    let health = ChangeHealth::read(br#"{"verdict":{"unchecked":"why"},"units":{},"actions":1}"#).unwrap();
    assert_eq!((name(&health), health.cause), ("unchecked", HealthCause::Other));
}

#[test]
fn client_of_an_unsupported_release_has_failed() {
    for reply in [r#"{"applied":{"units":{"a":"1"},"check_error":null}}"#, r#"{"pending":"why"}"#] {
        let verdict = ChangeHealth::read(reply.as_bytes()).unwrap().verdict;
        assert!(
            matches!(verdict, Verdict::Failed(reason) if reason.contains("unsupported release")),
            "{reply}"
        );
    }
}
