//! Sample hosts, some with hostile text.

use quartermaster_actors::journal::{AttemptRecord, HelperRecord, StepRecord};
use quartermaster_actors::model::{
    AttemptResult, Counts, CredentialView, FailureReason, HostShutdown, HostState, RecentShutdowns,
};
use quartermaster_actors::scheduler::{
    Advice, FailureGroup, FailureView, FleetOverview, HostView, OldestWaiting, Problem, SlowestStep,
};
use quartermaster_proto::choria::Identity;

pub(crate) const FIRST_NAME: &str = "a_host-1.example.net";

/// Text that a hostile helper could write.
const HOSTILE_TEXT: &str = "</pre><script>alert(1)</script> \u{1b}[2J\u{202e}evil\u{200b} & \"quoted\" 'x' <img src=x onerror=alert(1)>";

fn helper() -> HelperRecord {
    HelperRecord {
        exit: Some(1),
        ending: "exited with status 1".to_owned(),
        took_ms: 2340,
        stderr: vec!["asking the inventory".to_owned(), HOSTILE_TEXT.to_owned()],
    }
}

/// A host without any activity.
fn plain(name: &str, state: HostState) -> HostView {
    HostView { attempt: 1, ..HostView::new(Identity::parse(name).unwrap(), state) }
}

fn failed(name: &str, state: HostState) -> HostView {
    HostView {
        in_state_ms: 61_000,
        attempt: 3,
        failures: 2,
        waited_ms: 1500,
        retry_in_ms: (state == HostState::Retrying).then_some(119_000),
        first_seen_ms: 600_000,
        last_seen_ms: 4000,
        failure: Some(FailureView {
            cause: "helper".to_owned(),
            error: HOSTILE_TEXT.to_owned(),
            advice: Advice::new(
                FailureReason::Helper,
                HOSTILE_TEXT.to_owned(),
                &Identity::parse(name).unwrap(),
            ),
            ago_ms: 61_000,
            helper: Some(helper()),
        }),
        ..plain(name, state)
    }
}

/// All sample hosts, sorted by name.
pub(crate) fn hosts() -> Vec<HostView> {
    let mut hosts =
        vec![failed(FIRST_NAME, HostState::Retrying), failed("web-3.example.net", HostState::Failed)];
    for n in 0..250_u64 {
        hosts.push(HostView {
            in_state_ms: n * 1000,
            last_seen_ms: (250 - n) * 1000,
            step: (n % 2 == 1).then(|| "inventory".to_owned()),
            step_tries: (n % 2 == 1).then_some(2),
            in_step_ms: (n % 2 == 1).then_some(700),
            ..plain(
                &format!("node-{n:03}.example.net"),
                if n % 2 == 0 { HostState::Waiting } else { HostState::Provisioning },
            )
        });
    }
    let credential =
        CredentialView { issued: 0, expires: 1_700_000_000, renews: None, stranded: false, problem: None };
    hosts.push(HostView { credential: Some(credential), ..plain("done-1.example.net", HostState::Serving) });
    hosts.sort_by(|a, b| a.identity.cmp(&b.identity));
    hosts
}

pub(crate) fn overview() -> FleetOverview {
    let example = Identity::parse("web-3.example.net").unwrap();
    let advice = Advice::new(FailureReason::Helper, HOSTILE_TEXT.to_owned(), &example);
    let name = Identity::parse("stranger.example.net").unwrap();
    let shutdown = HostShutdown { name, at_ms: 1_700_000_000_000, message: Some(HOSTILE_TEXT.to_owned()) };
    FleetOverview {
        has_rules: false,
        is_approximate: false,
        listing: None,
        also_recorded: 0,
        shutdowns: RecentShutdowns { hosts: 1, latest: vec![shutdown], withheld: 0 },
        problems: vec![Problem { hosts: 2, since_ms: 2_520_000, example, advice }],
        counts: Counts::default(),
        oldest_waiting: Some(OldestWaiting {
            identity: Identity::parse("node-000.example.net").unwrap(),
            waited_ms: 252_000,
        }),
        slowest_step: Some(SlowestStep {
            identity: Identity::parse(FIRST_NAME).unwrap(),
            step: "inventory".to_owned(),
            tries: 2,
            took_ms: 12_400,
        }),
        failures: vec![FailureGroup {
            cause: "helper".to_owned(),
            hosts: 2,
            since_ms: 2_520_000,
            example: failed("web-3.example.net", HostState::Failed),
        }],
    }
}

/// Sorted from oldest to newest.
pub(crate) fn history() -> Vec<AttemptRecord> {
    let step = |step: &str, took_ms, error: Option<&str>| StepRecord {
        step: step.to_owned(),
        tries: 1,
        began_ms: 1_700_000_000_000,
        took_ms,
        error: error.map(str::to_owned),
    };
    let failed = AttemptRecord {
        attempt: 2,
        attempt_id: 17,
        began_ms: 1_700_000_000_000,
        took_ms: 2500,
        ending: AttemptResult::Failed,
        cause: Some("helper".to_owned()),
        error: Some(HOSTILE_TEXT.to_owned()),
        steps: vec![step("inventory", 120, None), step("helper", 2340, Some(HOSTILE_TEXT))],
        helper: Some(helper()),
    };
    let interrupted =
        AttemptRecord { attempt: 1, attempt_id: 3, ending: AttemptResult::Interrupted, ..failed.clone() };
    vec![interrupted, failed]
}
