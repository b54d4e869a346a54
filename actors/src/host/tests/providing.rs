//! Tests when provider steps run, which values they see, and when they are undone.

use super::world::{Fails, Says, World, all, cause, error, plain, world};
use crate::host::{Features, Material, Resume};
use crate::model::{AttemptOutcome, Step};

fn with_steps() -> World {
    world(Features { steps: true, ..plain() })
}

fn undone(asked: &[String]) -> Vec<&str> {
    asked.iter().filter_map(|asked| asked.strip_prefix("undo ")).collect()
}

#[test]
fn steps_are_done_around_configure_and_see_the_server_and_the_decision() {
    let story = world(Features { steps: true, ..all() }).play();
    assert_eq!(story.outcome, AttemptOutcome::Provisioned);
    let at = |what: &str| story.asked.iter().position(|asked| asked.contains(what)).unwrap();
    assert!(at("issue for") < at("steps_before"), "{:?}", story.asked);
    assert!(at("steps_before") < at("#configure") && at("#configure") < at("steps_after"));
    assert!(at("steps_after") < at("#restart"));
    let seen = &story.data[&Step::Before];
    assert_eq!(seen["server"]["identity"], "web1.example.net");
    assert!(seen["server"]["facts"].is_object() && seen["server"]["jwt"].is_object());
    assert!(seen["server"]["ed25519_pubkey"]["public_key"].is_string());
    assert_eq!(seen["helper"]["configuration"]["plugin.choria.server.provision"], "false");
    assert_eq!(&story.data[&Step::After], seen);
}

#[test]
fn without_the_feature_no_provider_is_asked() {
    let story = world(plain()).play();
    assert!(!story.asked.iter().any(|asked| asked.contains("steps")));
}

#[test]
fn steps_are_undone_unless_the_server_holds_its_configuration() {
    let mut failing = with_steps();
    failing.failing = Some(("steps_after", Fails::Surely));
    let story = failing.play();
    assert!(
        undone(&story.asked).is_empty() && story.reply_lost,
        "the next cycle continues: {:?}",
        story.asked
    );
    assert_eq!(cause(&story), "step");
    assert!(error(&story).starts_with("step steps_after failed: "), "{}", error(&story));
    assert!(!story.asked.iter().any(|asked| asked.contains("#restart")));

    for step in [Step::Configure, Step::Restart] {
        let story = with_steps().on(step, vec![Says::Refuses("no"); 10]).play();
        assert_eq!(undone(&story.asked).last(), Some(&"steps_before"), "{:?}", story.asked);
        assert_eq!(cause(&story), step.name());
    }
}

#[test]
fn an_attempt_that_the_next_one_continues_undoes_nothing() {
    for step in [Step::Configure, Step::Restart] {
        let story = with_steps().on(step, vec![Says::Nothing; 10]).play();
        assert!(story.reply_lost, "its reply may be lost");
        assert!(undone(&story.asked).is_empty(), "{:?}", story.asked);
    }
}

#[test]
fn a_pause_between_steps_undoes_them_and_leaves_the_server_as_it_was() {
    let mut world = with_steps();
    world.steps[0].push("never");
    world.pause_at = Some(Step::Before);
    let story = world.play();
    assert_eq!(story.asked, ["rpcutil#inventory", "helper", "steps_before", "undo steps_before"]);
    assert_eq!(story.outcome, AttemptOutcome::Interrupted);
}

#[test]
fn what_cannot_be_undone_is_the_failure() {
    for (fails, expected) in [(Fails::Surely, "undo"), (Fails::Perhaps, "step_unknown")] {
        let mut world = with_steps();
        world.steps[0].push("second");
        world.failing = Some(("second", Fails::Surely));
        world.undo_fails = Some(fails);
        let story = world.play();
        assert_eq!(cause(&story), expected);
        let error = error(&story);
        assert!(error.starts_with("step second failed: ") && error.contains("not undone: "), "{error}");
    }
    let mut world = with_steps();
    world.failing = Some(("steps_before", Fails::Perhaps));
    assert_eq!(cause(&world.play()), "step_unknown");
}

#[test]
fn an_attempt_that_only_undoes_asks_nobody_else() {
    let story = World { resume: Some(Resume::Undo), steps_open: true, ..with_steps() }.play();
    assert_eq!((story.asked, story.outcome), (vec!["undo earlier".to_owned()], AttemptOutcome::Undone));
}

#[test]
fn a_server_that_another_instance_has_claimed_is_left_alone() {
    for resume in [Resume::Undo, Resume::Restart { sent: false }] {
        let world = World { resume: Some(resume), steps_open: true, claimed_elsewhere: true, ..with_steps() };
        let story = world.play();
        assert_eq!((story.asked, story.outcome), (Vec::new(), AttemptOutcome::Elsewhere));
    }
}

#[test]
fn an_attempt_that_continues_another_does_the_steps_that_are_left() {
    let play = |resume| World { resume: Some(resume), ..with_steps() }.play().asked;
    assert_eq!(play(Resume::Restart { sent: false }), ["steps_after", "choria_provision#restart"]);
    assert_eq!(play(Resume::Restart { sent: true }), ["choria_provision#restart"]);
    let material = Material::new(zeroize::Zeroizing::new(r#"{"token":"","config":"{}"}"#.to_owned()));
    let all = ["choria_provision#configure", "steps_after", "choria_provision#restart"];
    assert_eq!(play(Resume::Configure(material)), all);
}

#[test]
fn a_key_that_is_replaced_after_steps_ends_the_attempt() {
    // Before the steps that follow `configure`, and between those steps and the restart.
    for step in [Step::Configure, Step::After] {
        let mut world = world(Features { steps: true, ..all() });
        world.late_key_at = Some(step);
        let story = world.play();
        assert_eq!(cause(&story), "key_proof", "{step:?}");
        assert_eq!(undone(&story.asked).last(), Some(&"steps_before"), "{step:?}: {:?}", story.asked);
        assert!(!story.asked.contains(&"choria_provision#restart".to_owned()), "{step:?}");
        assert!(!story.reply_lost, "{step:?}: the next cycle would restart it with a token for the old key");
    }
}

#[test]
fn an_instance_that_lost_its_right_leaves_the_undo_for_later() {
    let mut world = with_steps();
    world.bar_at = Some(Step::Configure);
    let story = world.play();
    assert!(undone(&story.asked).is_empty(), "{:?}", story.asked);
}
