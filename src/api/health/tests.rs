//! Tests the health summary with status reports that differ from a healthy one.

use quartermaster_actors::broker::LinkState;
use quartermaster_actors::model::{FailureReason, PreflightReason};
use quartermaster_actors::vault::PresentedCertificate;
use quartermaster_common::supervise::{Supervisor, SupervisorSettings};
use serde_json::{Value, json};

use super::*;
use crate::api::{ApiContext, StatusReply, joined_overview, tests};

fn merge(value: &mut Value, changes: &Value) {
    match changes.as_object() {
        Some(members) => members.iter().for_each(|(name, change)| merge(&mut value[name], change)),
        None => *value = changes.clone(),
    }
}

/// The status of `p1`, whose nine servers are in service and can be renewed, with these changes.
fn report(changes: &Value) -> StatusReport {
    let supervisor =
        Supervisor::launch(SupervisorSettings::default(), Vec::new(), std::sync::Arc::new(|_| {}));
    let state = LinkState::Connected { server: "b:4222".into(), server_name: "b".into(), max_payload: 1 };
    let link = std::sync::Arc::new(move || tests::link(state.clone()));

    let mut status = json!(ApiContext { link, ..tests::parts(supervisor) }.status());
    let forecast = json!({"same": 9, "sees_servers": true, "has_census": true, "renews": true, "gaps": []});
    merge(&mut status, &json!({"instance": "p1", "fleet": {"serving": 9}, "outlook": forecast}));
    merge(&mut status, changes);
    serde_json::from_value(status).unwrap()
}

fn judge(instances: &[&StatusReport], asked_all: bool) -> HealthSummary {
    let overview = &FleetOverview { counts: instances[0].fleet.counts, ..FleetOverview::default() };
    HealthSummary::new(InstanceReports {
        instances: instances.to_vec(),
        overview,
        silent: Vec::new(),
        asked_all,
    })
}

fn line(instances: &[&StatusReport]) -> String {
    let health_summary = judge(instances, true);
    format!("{} {}", health_summary.mark().sign(), health_summary.headline)
}

#[track_caller]
fn check(changes: &Value, expected: &str) {
    assert_eq!(line(&[&report(changes)]), expected);
}

fn found(result: &str, reason: &str, hosts: usize) -> Value {
    let group = json!({
        "result": result, "reason": reason, "detail": "it is so for NAME", "changes": [],
        "hosts": hosts, "names": ["web1"], "remedy": "do this",
    });
    json!({"same": 9 - hosts, result: hosts, "reasons": [group]})
}

#[actix::test]
async fn reason_of_a_pause_is_said_once() {
    let paused = json!({"who": "ann", "why": "move: rack 4", "since": 0});
    let health_summary = judge(&[&report(&json!({"run_state": {"paused": paused}}))], true);

    assert_eq!(health_summary.headline, "provisioning is paused: move: rack 4");
    assert_eq!(
        health_summary.problems[0].beyond(&health_summary.headline),
        "Paused by ann since 1970-01-01T00:00:00Z"
    );
}

#[actix::test]
async fn limited_rollback_is_one_line_of_advice_for_a_cluster() {
    let instance = |name: &str, count: usize, example: &str| {
        let forecast = json!({"limited_rollback": count, "limited_rollback_example": example});
        report(&json!({"instance": name, "cluster": "shared", "outlook": forecast}))
    };

    // The second instance has not checked all of the shared records yet.
    let health_summary = judge(&[&instance("p1", 3, "web1"), &instance("p2", 2, "web2")], true);

    assert!(health_summary.is_good && health_summary.problems.is_empty(), "{health_summary:?}");
    let [advice] = health_summary.advice.as_slice() else { panic!("{health_summary:?}") };
    assert!(advice.starts_with("rollback is limited for 3 servers"), "{advice}");
    assert!(advice.contains("quartermaster reprovision web1 --reason"), "{advice}");
    assert_eq!(judge(&[&report(&json!({}))], true).advice, [""; 0]);
}

#[actix::test]
async fn stop_of_renewal_is_said_once() {
    let health_summary = |hold: &str| judge(&[&report(&json!({"rollout": {"renewal_held": hold}}))], true);

    let short = "renewal tries single servers, because web1 did not serve again after the call";
    assert_eq!(health_summary(short).headline, short);
    assert_eq!(health_summary(short).problems[0].beyond(short), "");

    let start = "the change of plugin.choria.middleware_hosts (new brokers: londn.example.net:4222) is held, because 2";
    let long = format!("{start} servers did not serve again with it, such as lon1.example.net");
    assert_eq!(health_summary(&long).headline, format!("{start} servers …"));
    assert_eq!(health_summary(&long).problems[0].beyond(&format!("{start} servers …")), long);
}

#[actix::test]
async fn problems_about_servers_have_their_reason() {
    for reason in PreflightReason::ALL {
        assert_eq!(reason.failure_summary().is_some(), reason.is_failure(), "{reason:?}");
        let result = if reason.is_failure() { "would_fail" } else { "unknown" };
        let health_summary = judge(&[&report(&json!({"outlook": found(result, reason.name(), 2)}))], true);
        assert_eq!(json!(health_summary)["findings"][0]["reason"], reason.name());
    }

    let status = report(&json!({"fleet": {"failed": 1}}));
    for reason in FailureReason::ALL {
        let problem = json!({"hosts": 1, "since_ms": 0, "example": "web1", "reason": reason.name()});
        let problems = vec![serde_json::from_value(problem).unwrap()];
        let overview = &FleetOverview { counts: status.fleet.counts, problems, ..FleetOverview::default() };
        let site =
            InstanceReports { instances: vec![&status], overview, silent: Vec::new(), asked_all: true };
        assert_eq!(json!(HealthSummary::new(site))["findings"][0]["reason"], reason.name());
    }
}

#[actix::test]
async fn good_needs_confirmation() {
    check(&json!({}), "✓ Healthy: 9 servers in service, all ready for renewal");
    check(&json!({"fleet": {"serving": 0}}), "? no server has been discovered yet");
    check(&json!({"fleet": {"serving": 0, "waiting": 3}}), "? no server is known to be in service");
    check(&json!({"outlook": {"has_census": false}}), "? the first fleet scan has not finished yet");
    check(
        &json!({"outlook": {"same_before_change": 8}}),
        "✓ 9 servers in service, all ready for renewal; 8 not checked for drift since the last \
         configuration change",
    );
    check(&json!({"outlook": {"same": 0}}), "? the preflight check has not run yet for 9 servers");
    check(
        &json!({"outlook": {"unrehearsed": 1}}),
        "✓ 9 servers in service; the preflight check has not run yet for 1 server",
    );
}

#[actix::test]
async fn unknown_is_named_and_not_bad() {
    for reason in ["helper_decides", "facts_unknown", "route_unknown"] {
        check(
            &json!({"outlook": found("unknown", reason, 4)}),
            "✓ 9 servers in service; renewal readiness \
            unknown for 4 servers",
        );
    }
    check(
        &json!({"rollout": {"credentials": {"token_unknown": 2}}}),
        "✓ 9 servers in service; 2 servers must be reprovisioned once before automatic renewal can start",
    );
    check(&json!({"version": "0.5.0"}), "✗ p1 runs an unsupported release");
    check(&json!({"outlook": {"renews": false}}), "✓ 9 servers in service; renewal is disabled");
    check(
        &json!({"outlook": {"sees_servers": false, "has_census": false}}),
        "✓ 9 servers came into service; no monitoring or renewal without a fleet connection",
    );
    check(
        &json!({"outlook": {"sees_servers": false}, "fleet": {"serving": 0, "unconfirmed": 2, "deferred": 1}}),
        "? no server is failing, but the restart of 2 servers is not confirmed; 1 deferred",
    );
}

#[actix::test]
async fn blocked_renewal_is_named_early() {
    let forecast = json!({"blocked": 2, "blocked_by": "the CA expires"});
    check(&json!({"outlook": forecast}), "✓ 9 servers in service; the next renewal is blocked for 2 servers");
    check(
        &json!({"outlook": forecast, "rollout": {"credentials": {"overdue": 1}}}),
        "✗ 2 servers cannot be renewed: the CA expires",
    );
}

#[actix::test]
async fn good_names_its_limits() {
    check(
        &json!({"fleet": {"deferred": 2}, "outlook": {"same": 6, "outdated": 3, "unbound": 4}, "missing": ["p2"]}),
        "✓ 9 of 11 servers in service, all ready for renewal; p2 is missing from the cluster, and 3 more notes",
    );
}

#[actix::test]
async fn counts_alone_make_it_bad() {
    check(
        &json!({"fleet": {"absent": 1}}),
        "✓ 9 of 10 servers in service, all ready for renewal; 1 not responding",
    );
    check(&json!({"fleet": {"retrying": 1}}), "✗ 1 of 10 servers needs attention");
    check(&json!({"fleet": {"serving": 0, "absent": 9}}), "✗ 9 of 9 servers stopped responding");
    check(&json!({"fleet": {"serving": 4, "absent": 5}}), "✗ 5 of 9 servers stopped responding");
    check(&json!({"outlook": {"silent": 9}}), "✗ 9 of 9 servers stopped responding");
    check(
        &json!({"fleet": {"absent": 20}, "outlook": {"retired": 20}}),
        "✓ Healthy: 9 servers in service, all ready for renewal",
    );
}

#[actix::test]
async fn headline_names_the_cause() {
    // One server has all of these problems.
    let late = json!({"renewal_held": "cycles fail", "credentials": {"overdue": 1, "stranded": 1}});

    check(
        &json!({"rollout": late, "outlook": found("would_fail", "call_refused", 2)}),
        "✗ 2 servers cannot be renewed: the last reprovision request was refused",
    );
    check(
        &json!({"rollout": late, "warnings": ["cycles fail", "the signer has expired"]}),
        "✗ the signer has expired; 1 of 9 servers needs attention",
    );
    check(&json!({"rollout": late, "fleet": {"failed": 1}}), "✗ 1 of 10 servers needs attention");
    check(
        &json!({"rollout": late, "outlook": {"locked_out": 1}}),
        "✗ 1 server is locked out: the token or certificate expired while the server was not responding",
    );
}

#[actix::test]
async fn headline_has_one_count_with_all_servers() {
    let mut forecast = found("would_fail", "rules_fail", 7);
    forecast["attention"] = json!({"hosts": 7, "not_responding": 0});
    let status = report(&json!({"fleet": {"serving": 103, "failed": 3}, "outlook": forecast}));

    for (also_recorded, count) in [(0, 10), (2, 8)] {
        let overview =
            &FleetOverview { counts: status.fleet.counts, also_recorded, ..FleetOverview::default() };
        let site =
            InstanceReports { instances: vec![&status], overview, silent: Vec::new(), asked_all: true };
        let HealthSummary { headline, problems, .. } = HealthSummary::new(site);

        assert_eq!(
            headline,
            format!("{count} of 106 servers need attention (cannot be renewed, cannot be provisioned)")
        );
        assert!(problems[0].beyond(&headline).starts_with("7 servers cannot be renewed, such as web1"));
    }

    // One of the six that are absent is locked out, and the seventh server is overdue.
    let forecast = json!({"locked_out": 1, "attention": {"hosts": 2, "not_responding": 1}});
    check(
        &json!({"fleet": {"serving": 3, "absent": 6}, "outlook": forecast, "rollout": {"credentials": {"overdue": 1}}}),
        "✗ 7 of 9 servers need attention (locked out, not responding, overdue for renewal)",
    );
}

#[actix::test]
async fn expired_credentials_are_told_from_a_failed_restart() {
    let status = report(&json!({"rollout": {"credentials": {"stranded": 3, "expired": 2}}}));

    let problems = judge(&[&status], true).problems;
    assert_eq!(problems[0].text, "1 server has not returned to service after a restart by Quartermaster");
    assert_eq!(problems[1].text, "the credentials of 2 servers have expired");
}

/// The kinds of the entries that a screen shows.
fn shown_kinds(health_summary: &HealthSummary) -> Vec<ProblemKind> {
    let shown = health_summary.problems.iter().filter(|problem| !problem.is_repetition);
    shown.map(|problem| problem.kind).collect()
}

#[actix::test]
async fn servers_without_expiry_dates_are_shown_once() {
    let judge_with = |without_facts: usize| {
        let mut status = report(&json!({
            "rollout": {"credentials": {"expiry_unknown": 1, "token_unknown": 3}},
            "outlook": found("unknown", "facts_unknown", without_facts),
        }));
        let credentials = &status.tracker.credentials;
        let unknown = [credentials.unknown_expiry(), credentials.unknown_jwt()];
        status.warnings = unknown.map(|unknown| unknown.unwrap().warning()).into();
        judge(&[&status], true)
    };

    let health_summary = judge_with(4);
    assert_eq!(
        health_summary.headline,
        "4 servers may not be renewed in time, because their expiry dates are unknown"
    );
    assert_eq!(health_summary.problems[0].fix, "quartermaster reprovision --expiry-unknown --reason REASON");
    assert_eq!(shown_kinds(&health_summary), [ProblemKind::Warning]);

    // `--fail-on` and scripts select by these.
    let entries = &json!(health_summary)["findings"];
    assert_eq!([&entries[1]["kind"], &entries[2]["reason"]], ["renewal", "facts_unknown"]);
    assert_eq!(shown_kinds(&judge_with(5)), [ProblemKind::Warning, ProblemKind::Unknown]);
}

#[actix::test]
async fn servers_that_did_not_come_back_are_counted_and_shown_once() {
    let judge_with = |stranded: usize| {
        let mut forecast = found("would_fail", "reply_unfit", 4);
        forecast["attention"] = json!({"hosts": 4, "not_responding": 0});
        let status = report(&json!({
            "fleet": {"serving": 4, "unconfirmed": 2}, "outlook": forecast,
            "rollout": {"credentials": {"stranded": stranded}},
        }));
        let problem = json!({"hosts": 2, "since_ms": 0, "example": "web1", "reason": "unconfirmed"});
        let problems = vec![serde_json::from_value(problem).unwrap()];
        let overview = &FleetOverview { counts: status.fleet.counts, problems, ..FleetOverview::default() };
        HealthSummary::new(InstanceReports {
            instances: vec![&status],
            overview,
            silent: Vec::new(),
            asked_all: true,
        })
    };

    let health_summary = judge_with(2);
    assert_eq!(
        health_summary.headline,
        "6 of 6 servers need attention (4 cannot be renewed, 2 out of service)"
    );
    assert_eq!(shown_kinds(&health_summary), [ProblemKind::WouldFail, ProblemKind::Failing]);

    // The third server has another problem too, and the table of failures lacks it.
    let health_summary = judge_with(3);
    assert_eq!(health_summary.headline, "6 of 6 servers need attention (cannot be renewed, out of service)");
    assert!(shown_kinds(&health_summary).contains(&ProblemKind::Stranded));
}

#[actix::test]
async fn pause_for_lost_records_says_what_to_check() {
    for (who, has_checks) in [("quartermaster", true), ("ann", false)] {
        let paused = json!({"who": who, "why": "x", "since": 0});
        let problems = judge(&[&report(&json!({"run_state": {"paused": paused}}))], true).problems;
        assert_eq!(problems[0].fix.contains("`quartermaster hosts`"), has_checks, "{problems:?}");
    }
}

#[actix::test]
async fn silent_server_is_named() {
    let status = report(&json!({"outlook": {"silent": 1, "silent_example": "web6"}}));

    let problems = judge(&[&status], true).problems;
    assert_eq!(problems[0].text, "1 of 9 servers stopped responding: web6");
    assert!(problems[0].fix.ends_with("run: quartermaster forget web6 --reason gone"), "{problems:?}");
}

#[actix::test]
async fn headline_names_a_stop_of_renewal_once() {
    let stopped = |stranded: usize| {
        let tracker =
            json!({"renewal_held": "renewal is stopped, because …", "credentials": {"stranded": stranded}});
        json!({"rollout": tracker, "outlook": {"is_stopped": true}})
    };

    check(&stopped(0), "✗ renewal is stopped, because …");
    check(
        &stopped(5),
        "✗ 5 servers have not returned to service after a restart by Quartermaster; renewal is stopped",
    );
}

#[actix::test]
async fn shutdowns_are_named_and_keep_the_mark() {
    let latest = json!([{"name": "db7", "at_ms": 0, "message": "not on the list"}]);

    for (changes, expected) in [
        (json!({}), "✓ 9 servers in service, all ready for renewal"),
        (json!({"fleet": {"serving": 0}}), "? no server is known to be in service"),
        (json!({"fleet": {"retrying": 1}}), "✗ 1 of 10 servers needs attention"),
        (json!({"warnings": ["the signer has expired"]}), "✗ the signer has expired"),
    ] {
        let status = report(&changes);
        let shutdowns = serde_json::from_value(json!({"hosts": 40, "latest": latest})).unwrap();
        let overview = &FleetOverview { counts: status.fleet.counts, shutdowns, ..FleetOverview::default() };
        let site =
            InstanceReports { instances: vec![&status], overview, silent: Vec::new(), asked_all: true };

        let health_summary = HealthSummary::new(site);
        let line = format!("{} {}", health_summary.mark().sign(), health_summary.headline);
        assert_eq!(line, format!("{expected}; 40 shut down in the last day"));
        assert_eq!(
            health_summary.problems.last().unwrap().text,
            "40 servers were shut down in the last day, such as db7: not on the list"
        );
    }
}

#[actix::test]
async fn wording_decides_nothing() {
    let warnings = json!(["the lease expires in May"]);
    check(&json!({"warnings": warnings}), "✗ the lease expires in May");
    check(
        &json!({"warnings": warnings, "advice": warnings}),
        "✓ Healthy: 9 servers in service, all ready for renewal",
    );

    let status =
        report(&json!({"ready": {"reasons": ["draining.example.net is full"]}, "warnings": ["is full"]}));
    let problems = judge(&[&status], true).problems;
    assert_eq!(problems[0].fix, "quartermaster check --connect");
    assert_eq!(problems[1].text, "is full");
}

#[actix::test]
async fn standbys_need_a_leader() {
    let mut changes = json!({"cluster": "election", "election": {"state": "candidate", "campaigns": 1}});
    let leader = report(&changes);
    merge(&mut changes, &json!({"instance": "p2", "run_state": {"leading": false}}));
    assert_eq!(line(&[&report(&changes)]), "✗ the cluster has no leader");

    changes["ready"]["leader"] = json!({"name": "p1", "own": false, "for_seconds": 9, "silent_seconds": 1});
    assert_eq!(
        line(&[&report(&changes)]),
        "? this instance is on standby; only the leader p1 knows whether \
        servers are failing"
    );
    assert_eq!(line(&[&report(&changes), &leader]), "✓ Healthy: 9 servers in service, all ready for renewal");

    changes["outlook"] = found("would_fail", "caller_denied", 9);
    assert_eq!(
        line(&[&leader, &report(&changes)]),
        "✗ 9 servers cannot be renewed: the server's policy does not allow reprovision requests \
         from this instance"
    );
}

#[actix::test]
async fn promise_needs_renewal_on_every_instance() {
    let renewing = report(&json!({"cluster": "shared"}));

    for forecast in [json!({"renews": false}), json!({"sees_servers": false})] {
        let other = report(&json!({"cluster": "shared", "instance": "p2", "outlook": forecast}));
        assert_eq!(
            line(&[&renewing, &other]),
            "✓ 9 servers in service; renewal is disabled on some instances"
        );
    }
}

#[actix::test]
async fn partial_view_is_not_good() {
    let status = report(&json!({"claims": {"members": ["p1", "p2"], "held": 0, "elsewhere": 0}}));

    assert_eq!(line(&[&status]), "✗ p2 did not respond");
    assert_eq!(judge(&[&status], false).mark(), Mark::Unproven);
}

#[actix::test]
async fn shared_servers_count_once() {
    for (is_partial, expected) in [(false, "; 3 outdated"), (true, "; 6 outdated")] {
        let status = report(
            &json!({"cluster": "shared", "rollout": {"is_partial": is_partial}, "outlook": {"outdated": 3}}),
        );
        assert!(line(&[&status, &status]).ends_with(expected));
    }
}

#[actix::test]
async fn a_single_paused_instance_is_named() {
    let pause = json!({"who": "ann", "why": "the move", "since": 0});
    let paused = report(&json!({"instance": "p2", "run_state": {"paused": pause}}));

    let since = "by ann since 1970-01-01T00:00:00Z: the move";
    assert_eq!(
        judge(&[&report(&json!({})), &paused], true).problems[0].text,
        format!("p2 is paused {since}")
    );
    assert_eq!(judge(&[&paused], true).problems[0].text, format!("Paused {since}"));
}

#[test]
fn certificate_is_bad_near_its_end() {
    for (hours_of_life, hours_left, is_verified, expected) in [
        (9000, 800, true, None),
        (9000, 700, true, Some(ProblemLevel::Note)),
        (9000, 160, true, Some(ProblemLevel::Bad)),
        (9000, -1, true, Some(ProblemLevel::Bad)),
        (9000, -1, false, Some(ProblemLevel::Note)),
        (24, 8, true, Some(ProblemLevel::Note)),
        (24, 2, true, Some(ProblemLevel::Bad)),
    ] {
        let presented = PresentedCertificate { issued: 0, expires: hours_of_life * 3600, is_verified };
        let problem = connections::certificate("b", presented, (hours_of_life - hours_left) * 3600);
        assert_eq!(problem.map(|problem| problem.level), expected, "{hours_left} of {hours_of_life}");
    }
}

/// An instance that is retrying `x`. The shared records have `x` and `y` as unconfirmed.
fn retrying_x(instance: &str, changes: &Value) -> StatusReply {
    let fleet = json!({"retrying": 1, "unconfirmed": 1, "shared": {"serving": 9, "unconfirmed": 2}});
    let status = report(&json!({"instance": instance, "fleet": fleet}));
    let problem = |name, reason| json!({"hosts": 1, "since_ms": 0, "example": name, "reason": reason});
    let row = |name, state, reason| json!({"name": name, "state": state, "recorded": "unconfirmed", "reason": reason, "rank": 1});

    let rows = [row("x", "retrying", "helper"), row("y", "unconfirmed", "unconfirmed")];
    let mut overview = json!({
        "counts": status.fleet.counts,
        "failures": [],
        "problems": [problem("x", "helper"), problem("y", "unconfirmed")],
        "listing": {"hosts": rows, "is_cut": false},
    });
    merge(&mut overview, changes);
    StatusReply {
        status,
        overview: serde_json::from_value(overview).unwrap(),
        others: Vec::new(),
        health_summary: None,
    }
}

#[actix::test]
async fn server_on_two_instances_hides_no_lost_one() {
    let overview = joined_overview(&retrying_x("p2", &json!({})), &[retrying_x("p1", &json!({}))]);

    let counts = overview.counts;
    assert_eq!((counts.retrying, counts.unconfirmed, counts.serving), (1, 1, 9));
    let problems = overview.problems.iter().map(|problem| (problem.example.as_str(), problem.hosts));
    assert_eq!(problems.collect::<Vec<_>>(), [("x", 1), ("y", 1)]);
    assert!(!overview.is_approximate);
}

#[actix::test]
async fn server_that_two_instances_and_its_record_count_is_subtracted_once() {
    let row =
        json!({"name": "x", "state": "retrying", "reason": "helper", "rank": 1, "is_also_recorded": true});
    let changes = json!({"also_recorded": 1, "listing": {"hosts": [row]}});

    assert_eq!(joined_overview(&retrying_x("p2", &changes), &[retrying_x("p1", &changes)]).also_recorded, 1);
}

#[actix::test]
async fn counts_are_approximate_without_all_names() {
    for listing in [json!(null), json!({"is_cut": true})] {
        let first = retrying_x("p1", &json!({}));
        let overview = &joined_overview(&first, &[retrying_x("p2", &json!({"listing": listing}))]);

        let site =
            InstanceReports { instances: vec![&first.status], overview, silent: Vec::new(), asked_all: true };
        assert!(HealthSummary::new(site).headline.ends_with("(counts are approximate)"));
    }
}

#[actix::test]
async fn clock_skew_is_one_note_for_a_cluster() {
    let latest = json!([{"host": "web2", "ahead_seconds": -3600}, {"host": "web1", "ahead_seconds": 121}]);
    let instance = |name: &str, hosts: usize| {
        let skews = json!({"hosts": hosts, "is_truncated": true, "latest": latest});
        report(&json!({"instance": name, "cluster": "shared", "clock_skews": skews}))
    };

    let health_summary = judge(&[&instance("p1", 256), &instance("p2", 200)], true);

    assert!(health_summary.is_good && health_summary.problems.len() == 1, "{health_summary:?}");
    assert_eq!(
        health_summary.headline,
        "9 servers in service, all ready for renewal; clock skew on at least 256 servers"
    );
    assert!(
        health_summary.problems[0].text.contains("web2 (1 h behind), web1 (2 min ahead)"),
        "{health_summary:?}"
    );
}
