//! Tests with requests that reach the server long after they timed out, or after their attempt was replaced.

use super::world::{Says, World, all, cause, world};
use crate::model::{AttemptOutcome, Step};

#[test]
fn a_key_that_a_late_request_replaced_is_made_again_with_all_that_was_made_of_it() {
    for step in [Step::Inventory, Step::Helper, Step::ServerToken] {
        let mut world = world(all());
        world.late_key_at = Some(step);
        let story = world.play();
        let count = |what: &str| story.asked.iter().filter(|asked| asked.starts_with(what)).count();
        assert_eq!(story.outcome, AttemptOutcome::Provisioned, "{step:?}");
        assert_eq!(count("choria_provision#gen25519"), 2, "{step:?}: {:?}", story.asked);
        assert_eq!(count("choria_provision#jwt"), 1, "{step:?}");
        assert_eq!(count("choria_provision#configure"), 1, "{step:?}");
    }
}

#[test]
fn a_host_that_was_configured_with_a_key_it_no_longer_has_is_configured_again_before_its_restart() {
    let mut world = world(all());
    world.late_key_at = Some(Step::Configure);
    let story = world.play();
    assert_eq!(story.outcome, AttemptOutcome::Provisioned);
    let order: Vec<&str> =
        story.asked.iter().rev().take(6).rev().map(|asked| asked.split(' ').next().unwrap()).collect();
    assert_eq!(
        order,
        [
            "choria_provision#gen25519",
            "rpcutil#inventory",
            "helper",
            "issue",
            "choria_provision#configure",
            "choria_provision#restart"
        ]
    );
}

#[test]
fn a_host_whose_key_was_replaced_during_its_restart_is_not_restarted_again() {
    let mut world = world(all()).on(Step::Restart, vec![Says::Nothing; 9]);
    world.late_key_at = Some(Step::Restart);
    world.late_keys_for_ever = true;
    let story = world.play();
    assert_eq!((cause(&story), story.reply_lost), ("key_proof", false));
}

#[test]
fn late_requests_without_end_end_the_attempt() {
    let mut world = world(all());
    world.late_key_at = Some(Step::Inventory);
    world.late_keys_for_ever = true;
    let story = world.play();
    assert_eq!(cause(&story), "key_proof");
    assert!(!story.asked.iter().any(|asked| asked.ends_with("#configure")));
}

/// The server's requests from an attempt that the roster replaces during this step.
fn requests_if_replaced_at(step: Step, world: World) -> Vec<String> {
    let asked = World { replaced_at: Some(step), ..world }.play().asked;
    asked.iter().filter_map(|asked| Some(asked.split_once('#')?.1.to_owned())).collect()
}

#[test]
fn replaced_attempt_sends_only_its_restart() {
    let silent_at = |step| world(all()).on(step, [Says::Nothing]);
    let late_key = World { late_key_at: Some(Step::Configure), ..world(all()) };
    let configured = ["jwt", "gen25519", "inventory", "configure"];

    assert_eq!(requests_if_replaced_at(Step::Jwt, world(all())), ["jwt"]);
    assert_eq!(requests_if_replaced_at(Step::Gen25519, silent_at(Step::Gen25519)), ["jwt", "gen25519"]);
    assert_eq!(requests_if_replaced_at(Step::Configure, silent_at(Step::Configure)), configured);
    assert_eq!(requests_if_replaced_at(Step::Configure, late_key), configured);
    assert_eq!(
        requests_if_replaced_at(Step::Configure, world(all())),
        [&configured[..], &["restart"]].concat()
    );
}
