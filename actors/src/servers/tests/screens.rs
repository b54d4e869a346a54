//! Tests that all commands agree about each obstacle to renewal, using real records and preflight results.

use quartermaster_proto::choria::authorization_check::AuthorizationAnswer;

use super::*;
use crate::model::conditions::ConditionStatus;
use crate::model::{OwnCredential, PartChange};
use crate::renewal::authorization_schedule::AuthorizationResult;
use crate::renewal::rollback::Rollback;
use crate::servers::failure::RecordFailure;
use crate::servers::record::ServerProvisioning;

/// What the screens say about one server.
#[derive(Debug, PartialEq)]
struct Screens {
    /// `hosts` shows it as blocked.
    is_blocked: bool,
    /// The reason of its first false condition in `host`, which `hosts --cause` must select too.
    condition: Option<String>,
    /// The reason in `diff`.
    diff: Option<PreflightReason>,
    /// The health summary has a problem that covers it.
    is_reported: bool,
    /// `reprovision`: `planned`, `held`, `refused` or `in progress`.
    request: &'static str,
    /// `rotate` says why it is not reprovisioned.
    is_named_by_rotate: bool,
}

impl SimulatedTracker {
    fn happens(&self, name: &Identity, event: RecordEvent) {
        self.tracker().store.apply(&mut self.tracker().store.lock_mut(), name, event);
    }

    async fn screens(&self, name: &Identity) -> Screens {
        let tracker = self.tracker();
        let hosts = BTreeSet::from([name.clone()]);
        tracker.forecaster.run_preflight(std::slice::from_ref(name)).await;

        let problem = tracker.store.record(name).unwrap().credential.unwrap().problem;
        let conditions = tracker.forecaster.conditions(name);
        let condition = conditions.iter().find(|condition| condition.status == ConditionStatus::False);
        if let Some(condition) = condition {
            assert!(tracker.forecaster.with_condition(&condition.reason).contains(name));
            let command = format!(": `quartermaster reprovision {name} --reason REASON`");
            let without_command = problem.as_deref().map(|text| text.strip_suffix(&command).unwrap_or(text));
            assert_eq!(without_command, Some(condition.detail.as_str()), "`hosts` and `host` say the same");
        }

        *tracker.credentials.lock() = None;
        let (summary, credentials) = (tracker.forecaster.summary(), tracker.view().credentials);
        let gaps = summary.gaps.iter().flatten().filter(|gap| gap.condition.status == ConditionStatus::False);
        let counts = [summary.would_fail, summary.blocked, summary.would_shut_down, summary.locked_out];
        let problems = counts.iter().sum::<usize>() + gaps.count() + credentials.token_unknown;

        let mut keys = std::iter::successors(tracker.next_host_keys(None), |(last, _)| {
            tracker.next_host_keys(Some(last))
        });
        let is_named_by_rotate = keys.find(|(host, _)| host == name).unwrap().1.obstacle.is_some();

        let plan = tracker.renewal.request_reprovision(&hosts, ReprovisionOptions::default()).await;
        let request = match (plan.plan.hosts, plan.held, plan.refused) {
            (1, 0, 0) => "planned",
            (0, 1, 0) => "held",
            (0, 0, 1) => "refused",
            _ => "in progress",
        };
        if request == "held" {
            assert_eq!(
                tracker.renewal.progress(plan.request.unwrap()).stuck.len(),
                1,
                "`--wait` doesn't wait for it"
            );
        }

        Screens {
            is_blocked: problem.is_some(),
            condition: condition.map(|condition| condition.reason.clone()),
            diff: tracker.forecaster.of(name).and_then(|found| found.reason),
            is_reported: problems > 0 || credentials.stranded > 0 || summary.is_stopped,
            request,
            is_named_by_rotate,
        }
    }
}

fn blocked(condition: &str, diff: Option<PreflightReason>, request: &'static str, rotate: bool) -> Screens {
    let condition = (!condition.is_empty()).then(|| condition.to_owned());
    Screens { is_blocked: true, condition, diff, is_reported: true, request, is_named_by_rotate: rotate }
}

fn check(expected: &Screens, prepare: impl FnOnce(&SimulatedTracker, &Identity)) {
    simulate(async {
        let site = SimulatedTracker::renewing(1);
        prepare(&site, &host(0));
        assert_eq!(site.screens(&host(0)).await, *expected);
    });
}

fn with_credential(change: impl FnOnce(&mut ServerCredential)) -> impl FnOnce(&SimulatedTracker, &Identity) {
    let mut credential = credential(START);
    change(&mut credential);
    move |site, name| site.knows(name, credential)
}

#[test]
fn healthy_server_has_no_obstacle() {
    let healthy = Screens { is_blocked: false, is_reported: false, ..blocked("", None, "planned", false) };
    check(&healthy, |_, _| ());
}

#[test]
fn obstacles_of_the_preflight_check() {
    use PreflightReason::{Cloned, WouldDefer};

    check(&blocked("would_defer", Some(WouldDefer), "held", true), |site, name| {
        site.world().findings.insert(name.clone(), WouldDefer);
    });
    check(&blocked("shuts_down", None, "refused", true), |site, _| {
        site.world().changes = vec![PartChange::shutdown()];
    });
    check(&blocked("cloned", Some(Cloned), "held", true), |site, name| {
        let store = &site.tracker().store;
        store.note_clones(&mut store.lock_mut(), [name.clone()].into());
    });
}

#[test]
fn obstacles_of_dates() {
    let jwt = Some(PreflightReason::ProvisioningJwt);
    let jwt_ends = |end: Option<i64>| with_credential(move |old| old.provisioning_jwt_expires = end.map(at));

    check(&blocked("provisioning_jwt", jwt, "refused", true), jwt_ends(Some(START + 60)));
    check(&blocked("provisioning_jwt", jwt, "planned", false), jwt_ends(Some(START + DAY)));
    check(&blocked("", None, "planned", false), jwt_ends(None));
    check(
        &blocked("gains_no_time", None, "refused", true),
        with_credential(|old| old.ca_expires = old.expires),
    );
    check(&blocked("gains_no_time", None, "planned", false), with_credential(|old| old.not_extended = true));
    check(&blocked("login_ends", None, "planned", false), |site, _| {
        let own = OwnCredential { key: "fleet".to_owned(), expires: START + DAY };
        site.tracker().store.lock_mut().note_own_credentials(vec![own], None, at(START));
    });

    simulate(async {
        let site = SimulatedTracker::start(|settings| {
            settings.renewal.enabled = true;
            settings.token_validity = Some(Duration::from_hours(365 * 24));
        });
        site.knows(&host(0), credential(START));
        site.tracker().store.lock_mut().note_signer(Ok(Some(at(START + YEAR))));
        assert_eq!(site.screens(&host(0)).await, blocked("gains_no_time", None, "refused", true));
    });
}

#[test]
fn obstacles_of_the_last_attempt() {
    use PreflightReason::{CallRefused, WouldRefuse};
    let renewal = || ServerProvisioning {
        is_renewal: true,
        revision: "4f2a".to_owned(),
        ..ServerProvisioning::default()
    };

    check(&blocked("would_refuse", Some(WouldRefuse), "planned", false), |site, name| {
        site.tracker().store.lock_mut().records.set_client_identity(1);
        site.happens(
            name,
            RecordEvent::AuthorizationChecked(AuthorizationResult {
                says: AuthorizationAnswer::Refuses,
                at: at(START),
                client_identity: 1,
            }),
        );
    });
    check(&blocked("call_refused", Some(CallRefused), "planned", false), |site, name| {
        site.happens(name, RecordEvent::Refused("denied".to_owned()));
    });
    check(&blocked("failed", None, "planned", false), |site, name| {
        site.tracker()
            .store
            .lock_mut()
            .records
            .note_failed_reprovision(name, "a removed machine has its name");
    });
    check(&blocked("put_back", Some(ROLLED_BACK), "planned", true), |site, name| {
        let rollback = Rollback { times: 1, ..Rollback::default() };
        let planned = PlannedProvisioning {
            rollback: Some(rollback),
            credential: credential(START),
            ..Default::default()
        };
        site.happens(name, RecordEvent::Configuring(renewal(), Box::new(planned), None));
        site.happens(name, RecordEvent::Answered);
    });
    check(&blocked("", None, "in progress", true), |site, name| {
        site.happens(name, RecordEvent::Reprovisioning(renewal()));
        site.happens(name, RecordEvent::Returned(RecordFailure::other("deferred")));
    });
    check(&blocked("", None, "planned", false), |site, name| {
        site.knows(name, credential(START - 2 * YEAR));
        site.happens(name, RecordEvent::WentAbsent);
    });
}

#[test]
fn known_bad_change_during_a_stop() {
    simulate(async {
        let site = SimulatedTracker::stopped(6).await;
        let spared = site.world().serving.keys().next().unwrap().clone();

        assert_eq!(site.screens(&spared).await, blocked("change_is_held", None, "held", true));
    });
}
