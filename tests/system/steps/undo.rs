//! Tests steps before and after `configure` in a complete site: they are undone if the cycle fails before that, even if the provisioner
//! is killed in between.

use rustix::process::Signal;

use super::site::Steps;
use crate::support::eventually;
use crate::support::site::{PATIENCE, Process};

#[tokio::test]
async fn a_server_gets_its_record_and_certificate_before_it_is_configured_and_a_failure_later_takes_exactly_those_back()
 {
    let steps = Steps::new().all_before_configure();
    steps.refuse(true);
    let mut process = steps.site.run();
    process.ready().await;
    let fleet = steps.site.servers("web", 1, |_| {}).await;
    let server = "web1.example.net";
    steps.seen("done remove", 2).await;
    let log = steps.log();
    let operations: Vec<_> = log.iter().map(|line| line.rsplit_once(' ').unwrap().0).take(9).collect();
    assert_eq!(
        operations,
        [
            "begin record_create",
            "done record_create",
            "begin sign",
            "done sign",
            "begin enter",
            "begin remove",
            "done remove",
            "begin remove",
            "done remove"
        ]
    );
    let key = |line: &str| line.rsplit_once(' ').unwrap().1.to_owned();
    assert_eq!((key(&log[6]), key(&log[8])), (key(&log[3]), key(&log[1])), "newest first");
    assert_eq!(fleet.server(server).unwrap().record.configures, 0);
    steps.refuse(false);
    fleet.wait_until(PATIENCE, |stats| stats.provisioned == 1).await.unwrap();
    eventually("the cycle is over", || process.fleet("provisioning") == 0).await;
    steps.assert_complete(server);
    let (_, host) = process.get(&format!("/api/v1/hosts/{server}")).unwrap();
    for name in ["steps.record", "undo.record", "steps.inventory"] {
        assert!(host.contains(name), "{host}");
    }
    assert!(process.metric_with("quartermaster_steps_total", "result=\"undone\"") >= 2);
    assert!(process.metric_with("quartermaster_cycle_ends_total", "cause=\"step\"") >= 1);
    for text in ["Step record done", "Undoing the steps of web1.example.net", "Step certificate undone"] {
        assert!(process.log().contains(text), "{text}:\n{}", process.log());
    }
    process.signal(Signal::TERM);
    process.wait(PATIENCE).await;
}

/// Kills the provisioner while this action is blocked, before or after the provider has executed it.
async fn killed_at(place: &str, action: &str, refuse: bool) {
    let steps = if refuse { Steps::new().all_before_configure() } else { Steps::new() };
    steps.refuse(refuse);
    steps.hold(place, action);
    let mut process = steps.site.run();
    process.ready().await;
    let fleet = steps.site.servers("web", 1, |_| {}).await;
    let seen = if place == "before" { format!("begin {action}") } else { format!("done {action}") };
    steps.seen(&seen, 1).await;
    process.signal(Signal::KILL);
    process.wait(PATIENCE).await;
    // The killed provisioner's providers end when their input is closed.
    steps.let_go();
    let mut process: Process = steps.site.run();
    process.ready().await;
    if refuse {
        // The steps of the killed provisioner are undone before new ones are executed.
        steps.seen("done remove", 2).await;
        steps.refuse(false);
    }
    fleet
        .wait_until(PATIENCE, |stats| stats.provisioned == 1)
        .await
        .unwrap_or_else(|error| panic!("{place} {action}: {error}\n{}\n{:#?}", process.log(), steps.log()));
    eventually("the cycle is over", || process.fleet("provisioning") == 0).await;
    steps.assert_complete("web1.example.net");
    let log = steps.log();
    for line in log.iter().filter(|line| line.starts_with("done") && !line.starts_with("done remove")) {
        assert_eq!(log.iter().filter(|other| *other == line).count(), 1, "{place} {action}: {log:#?}");
    }
    process.signal(Signal::TERM);
    process.wait(PATIENCE).await;
}

#[tokio::test]
async fn killed_around_the_step_of_a_record() {
    killed_at("before", "record_create", false).await;
    killed_at("after", "record_create", false).await;
}

#[tokio::test]
async fn killed_around_the_step_of_a_certificate() {
    killed_at("before", "sign", false).await;
    killed_at("after", "sign", false).await;
}

#[tokio::test]
async fn killed_around_the_step_after_configure() {
    killed_at("before", "enter", false).await;
    killed_at("after", "enter", false).await;
}

#[tokio::test]
async fn killed_while_everything_is_taken_back() {
    killed_at("before", "remove", true).await;
    killed_at("after", "remove", true).await;
}
