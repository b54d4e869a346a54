//! Tests which calls an attempt makes, in which order, and how it ends.

use std::time::Duration;

use serde_json::{Value, json};

use super::world::{Says, World, all, cause, error, pki, plain, world};
use crate::helper::HelperError;
use crate::host::{Features, HelperFailure};
use crate::model::{AttemptOutcome, CALLS, Step};

#[test]
fn every_call_has_its_label_in_the_metrics() {
    let upgrade = world(all()).helper(r#"{"upgrade":"9","configuration":{"a":"b"}}"#);
    let shutdown = world(pki()).helper(r#"{"shutdown":true}"#);
    for story in [world(all()).play(), upgrade.play(), shutdown.play()] {
        for call in story.asked.iter().filter_map(|asked| asked.split_once('#')) {
            assert!(CALLS.iter().any(|known| (known.agent, known.name) == call), "{call:?}");
        }
    }
}

#[test]
fn the_whole_attempt_of_an_issuer_network_runs_in_order() {
    let story = world(all()).play();
    assert_eq!(story.outcome, AttemptOutcome::Provisioned);
    assert_eq!(
        story.asked,
        [
            "choria_provision#jwt",
            "verify",
            "choria_provision#gen25519",
            "rpcutil#inventory",
            "helper",
            "issue for web1.example.net in mcollective",
            "choria_provision#configure",
            "choria_provision#restart",
        ]
    );
}

#[test]
fn the_attempt_of_a_pki_network_fetches_a_csr_and_seals_the_key() {
    let story = world(pki())
        .helper(r#"{"key":"-----BEGIN RSA PRIVATE KEY-----","certificate":"c","ca":"a","configuration":{"a":"b"}}"#)
        .play();
    assert_eq!(story.outcome, AttemptOutcome::Provisioned);
    assert_eq!(
        story.asked,
        [
            "choria_provision#jwt",
            "verify",
            "rpcutil#inventory",
            "choria_provision#gencsr",
            "helper",
            "seal for c25f",
            "choria_provision#configure",
            "choria_provision#restart",
        ]
    );
    let sent = &story.data[&Step::Configure];
    assert_eq!(sent["key"], "sealed");
    assert_eq!(sent["ecdh_public"], "ours");
    assert_eq!(sent["ssldir"], "/etc/choria/ssl");
}

#[test]
fn without_features_only_inventory_helper_configure_and_restart_remain() {
    let story = world(plain()).play();
    assert_eq!(
        story.asked,
        ["rpcutil#inventory", "helper", "choria_provision#configure", "choria_provision#restart"]
    );
}

#[test]
fn configure_always_carries_all_ten_keys_and_the_config_as_text() {
    let story = world(plain()).play();
    let sent = story.data[&Step::Configure].as_object().unwrap();
    let keys: Vec<_> = sent.keys().map(String::as_str).collect();
    assert_eq!(
        keys,
        [
            "action_policies",
            "ca",
            "certificate",
            "config",
            "ecdh_public",
            "key",
            "opa_policies",
            "server_jwt",
            "ssldir",
            "token"
        ]
    );
    let config: Value = serde_json::from_str(sent["config"].as_str().unwrap()).unwrap();
    assert_eq!(config["plugin.choria.server.provision"], "false");
    assert_eq!(sent["token"], "s3cret");
}

#[test]
fn restart_asks_for_a_splay_of_one_second() {
    assert_eq!(world(plain()).play().data[&Step::Restart], json!({"splay": 1, "token": "s3cret"}));
}

#[test]
fn the_helper_gets_exactly_the_peers_five_keys() {
    let story = world(all()).play();
    let input = story.data[&Step::Helper].as_object().unwrap();
    let mut keys: Vec<_> = input.keys().map(String::as_str).collect();
    keys.sort_unstable();
    assert_eq!(keys, ["csr", "ed25519_pubkey", "identity", "inventory", "jwt"]);
    assert!(input["csr"].is_null() && input["jwt"].is_object() && input["inventory"].is_string());
}

#[test]
fn the_helper_gets_facts_digit_for_digit() {
    let text = r#"{"facts":{"serial":123456789012345678901234567890,"f":1.10},"version":"0.1"}"#;
    let reply = format!(r#"{{"action":"inventory","statuscode":0,"statusmsg":"OK","data":{text}}}"#);
    let story = world(plain()).on(Step::Inventory, [Says::Raw(reply)]).play();
    let inventory = story.data[&Step::Helper]["inventory"].as_str().unwrap();
    assert!(
        inventory.contains("123456789012345678901234567890") && inventory.contains("1.10"),
        "{inventory}"
    );
}

#[test]
fn a_reply_with_a_repeated_output_is_requested_again() {
    let data = r#"{"facts":{"a":"first"},"version":"other","version":"0.1"}"#;
    let reply = format!(r#"{{"action":"inventory","statuscode":0,"statusmsg":"OK","data":{data}}}"#);
    let story = world(plain()).on(Step::Inventory, [Says::Raw(reply)]).play();
    let inventory = story.data[&Step::Helper]["inventory"].as_str().unwrap();
    assert!(!inventory.contains("other") && !inventory.contains("first"), "{inventory}");
}

#[test]
fn every_step_that_fails_for_good_is_the_cause_and_is_tried_as_often_as_the_peer_does() {
    for (step, tries) in
        [(Step::Jwt, 3), (Step::Gen25519, 5), (Step::Inventory, 5), (Step::Configure, 5), (Step::Restart, 3)]
    {
        let story = world(all()).on(step, vec![Says::Nothing; 9]).play();
        assert_eq!(cause(&story), step.name());
        let asked = story.asked.iter().filter(|asked| asked.ends_with(&format!("#{}", step.name()))).count();
        assert_eq!(asked, tries, "{step:?}");
        assert!(error(&story).contains("no reply within 22 s"), "{}", error(&story));
    }
    let story = world(pki()).on(Step::Gencsr, vec![Says::Nothing; 9]).play();
    assert_eq!(story.asked.iter().filter(|asked| *asked == "choria_provision#gencsr").count(), 1);
    let story =
        world(plain()).helper(r#"{"shutdown":true}"#).on(Step::Shutdown, vec![Says::Nothing; 9]).play();
    assert_eq!(story.asked.iter().filter(|asked| *asked == "choria_provision#shutdown").count(), 3);
    assert_eq!(story.outcome, AttemptOutcome::ShutDown { message: String::new() });
    let refused = vec![Says::Refuses("something broke"); 9];
    let story = world(plain()).helper(r#"{"shutdown":true}"#).on(Step::Shutdown, refused).play();
    assert_eq!(cause(&story), "shutdown");
}

#[test]
fn every_step_that_fails_once_is_made_good_by_its_second_try() {
    for step in [Step::Jwt, Step::Gen25519, Step::Inventory, Step::Configure, Step::Restart] {
        for says in [Says::Nothing, Says::Garbage, Says::Refuses("something broke")] {
            let story = world(all()).on(step, vec![says]).play();
            assert_eq!(story.outcome, AttemptOutcome::Provisioned, "{step:?}");
            let pause = Duration::from_millis(375)..Duration::from_millis(1130);
            assert!(pause.contains(&story.took), "{step:?}: {:?}", story.took);
        }
    }
}

#[test]
fn a_payload_over_the_brokers_limit_is_not_tried_again() {
    let story = world(plain()).on(Step::Configure, [Says::TooLarge]).play();
    assert_eq!(cause(&story), "configure");
    assert!(error(&story).contains("after 1 attempt: the request has 2097152 bytes"), "{}", error(&story));
}

#[test]
fn a_wrong_token_is_sent_once_only() {
    let story = world(all()).on(Step::Jwt, [Says::Refuses("Incorrect provision token supplied")]).play();
    assert_eq!(cause(&story), "jwt");
    assert_eq!(story.asked, ["choria_provision#jwt"]);
}

#[test]
fn a_held_lock_means_busy_before_a_helper_has_run() {
    let story = world(all()).on(Step::Jwt, [Says::Refuses("Could not obtain provisioning lock")]).play();
    assert_eq!(story.outcome, AttemptOutcome::Busy);
    assert!(!story.asked.contains(&"helper".to_owned()));
}

#[test]
fn a_lock_met_at_configure_keeps_the_decision_so_that_no_helper_run_is_wasted_twice() {
    let story =
        world(plain()).on(Step::Configure, [Says::Refuses("Could not obtain provisioning lock")]).play();
    assert_eq!(story.outcome, AttemptOutcome::Busy);
    let mut next = world(plain());
    next.reply = story.reply;
    assert!(next.reply.is_some());
    let story = next.play();
    assert_eq!(story.asked, ["rpcutil#inventory", "choria_provision#configure", "choria_provision#restart"]);
}

#[test]
fn a_decision_about_a_key_dies_with_the_key() {
    let story =
        world(pki()).on(Step::Configure, [Says::Refuses("Could not obtain provisioning lock")]).play();
    assert_eq!((story.outcome, story.reply.is_none()), (AttemptOutcome::Busy, true));
}

#[test]
fn a_host_that_is_an_ordinary_server_already_is_left_alone() {
    let text = "Cannot reconfigure a server that is not in provisioning mode";
    assert_eq!(
        world(all()).on(Step::Jwt, [Says::Refuses(text)]).play().outcome,
        AttemptOutcome::AlreadyServing
    );
}

#[test]
fn defer_comes_first_and_carries_its_words_without_control_characters() {
    let story = world(plain()).helper(r#"{"defer":true,"shutdown":true,"msg":"not\nyet"}"#).play();
    let AttemptOutcome::Deferred { message } = &story.outcome else { panic!("{:?}", story.outcome) };
    assert!(message.starts_with("not") && !message.contains('\n'), "{message}");
}

#[test]
fn shutdown_stops_the_host_and_nothing_else() {
    let story = world(all()).helper(r#"{"shutdown":true,"msg":"not\nours"}"#).play();
    assert_eq!(story.outcome, AttemptOutcome::ShutDown { message: "not\\nours".into() });
    assert_eq!(story.asked.last().unwrap(), "choria_provision#shutdown");
    assert!(!story.asked.iter().any(|asked| asked.contains("configure") || asked.contains("issue")));
}

#[test]
fn an_empty_configuration_is_an_error() {
    assert_eq!(cause(&world(plain()).helper("{}").play()), "empty_configuration");
}

#[test]
fn a_helper_that_fails_or_cannot_be_started_fails_the_attempt_and_a_pause_does_not() {
    let program = || "/opt/helper".to_owned();
    let refused =
        HelperError::Start { program: program(), source: std::io::ErrorKind::PermissionDenied.into() };
    for error in [HelperError::Exited { program: program(), code: 1, stderr: Vec::new() }, refused] {
        let mut failing = world(plain());
        failing.helper = Err(HelperFailure::of(&error, false));
        assert_eq!(cause(&failing.play()), "helper", "{error}");
    }
    let mut paused = world(plain());
    paused.helper = Err(HelperFailure::of(&HelperError::Paused { program: program() }, false));
    assert_eq!(paused.play().outcome, AttemptOutcome::Interrupted);
}

#[test]
fn a_bad_provisioning_token_ends_the_attempt_before_anything_else_is_asked() {
    let mut world = world(all());
    world.token_ok = false;
    let story = world.play();
    assert_eq!(cause(&story), "token");
    assert_eq!(story.asked, ["choria_provision#jwt", "verify"]);
}

#[test]
fn a_key_that_cannot_be_proven_ends_the_attempt() {
    fn with(mut reply: Value, key: String) -> Value {
        reply["public_key"] = key.into();
        reply
    }
    let changed: [fn(Value) -> Value; 2] =
        [|reply| with(reply, "abcd".to_owned()), |reply| with(reply, "00".repeat(32))];
    for change in changed {
        assert_eq!(cause(&world(all()).on(Step::Gen25519, [Says::Changed(change)]).play()), "key_proof");
    }
}

#[test]
fn a_csr_for_somebody_else_or_none_at_all_never_reaches_the_helper() {
    for csr in ["", "not pem"] {
        let reply = json!({"csr": csr, "public_key": "", "ssldir": "/ssl"});
        let story = world(pki()).on(Step::Gencsr, [Says::Data(reply)]).play();
        assert_eq!(cause(&story), "csr");
        assert!(!story.asked.contains(&"helper".to_owned()));
    }
}

#[test]
fn the_helper_gets_the_request_and_the_key_that_were_checked() {
    let sent = World::usual(Step::Gencsr);
    let odd = sent["csr"].as_str().unwrap().replacen('\n', "\nComment: second request here\n\n", 1);
    let reply = json!({"csr": odd, "public_key": "another key", "ssldir": "/ssl"});
    let story = world(pki()).on(Step::Gencsr, [Says::Data(reply)]).play();
    let csr = &story.data[&Step::Helper]["csr"];
    assert_eq!(csr, &json!({"csr": sent["csr"], "public_key": sent["public_key"], "ssldir": "/ssl"}));

    let shout = |mut reply: Value| {
        for key in ["public_key", "signature"] {
            reply[key] = reply[key].as_str().unwrap().to_uppercase().into();
        }
        reply
    };
    let story = world(all()).on(Step::Gen25519, [Says::Changed(shout)]).play();
    let key = story.data[&Step::Helper]["ed25519_pubkey"].as_object().unwrap();
    for part in ["public_key", "signature"] {
        let text = key[part].as_str().unwrap();
        assert!(!text.is_empty() && *text == text.to_lowercase(), "{text}");
    }
}

#[test]
fn nobody_gets_a_certificate_for_the_provisioner_or_a_broker() {
    let world = world(pki());
    world.reserved_names.add("WEB1.example.net");
    let story = world.play();
    assert_eq!(cause(&story), "csr");
    assert!(error(&story).contains("web1.example.net is the name of the provisioner or of a broker"));
    assert!(!story.asked.contains(&"helper".to_owned()));
}

#[test]
fn wrong_types_and_missing_outputs_fail_with_their_key() {
    for (step, data, key) in [
        (Step::Jwt, json!({"jwt": 5}), "jwt"),
        (Step::Gen25519, json!({"public_key": ["x"]}), "public_key"),
        (Step::Inventory, json!({"version": {}, "facts": {}}), "version"),
        (Step::Configure, json!({}), "message"),
        (Step::Restart, json!({"message": 1}), "message"),
    ] {
        let story = world(all()).on(step, vec![Says::Data(data); 9]).play();
        assert_eq!(cause(&story), step.name());
        assert!(error(&story).contains(&format!("`{key}`")), "{}", error(&story));
    }
}

#[test]
fn a_pause_ends_the_attempt_at_every_step_but_never_between_configure_and_restart() {
    for step in [Step::Jwt, Step::Gen25519, Step::Inventory, Step::Helper, Step::ServerToken] {
        let story = World { pause_at: Some(step), ..world(all()) }.play();
        assert_eq!(story.outcome, AttemptOutcome::Interrupted, "{step:?}");
        assert!(!story.asked.contains(&"choria_provision#configure".to_owned()), "{step:?}");
    }
    for step in [Step::Configure, Step::Restart] {
        let story = World { pause_at: Some(step), ..world(all()) }.play();
        assert_eq!(story.outcome, AttemptOutcome::Provisioned, "{step:?}");
    }
}

#[test]
fn an_attempt_whose_right_has_lapsed_sends_nothing_more_not_even_the_restart() {
    for step in [Step::Jwt, Step::Gen25519, Step::Inventory, Step::Helper, Step::ServerToken] {
        let story = World { bar_at: Some(step), ..world(all()) }.play();
        assert_eq!(story.outcome, AttemptOutcome::Interrupted, "{step:?}");
    }
    let story = World { bar_at: Some(Step::Configure), ..world(all()) }.play();
    assert_eq!(cause(&story), "restart", "the host is known to need a look");
    assert!(!story.asked.contains(&"choria_provision#restart".to_owned()));
}

#[test]
fn a_lost_configure_reply_is_followed_up_even_while_paused() {
    let mut world = world(plain()).on(Step::Configure, [Says::Nothing]);
    world.pause_at = Some(Step::Configure);
    let story = world.play();
    assert_eq!(story.outcome, AttemptOutcome::Provisioned);
    assert_eq!(story.asked.iter().filter(|asked| asked.contains("configure")).count(), 2);
}

#[test]
fn conflicting_replies_end_the_attempt_before_configure() {
    for step in [Step::Jwt, Step::Inventory, Step::Helper, Step::ServerToken] {
        let story = World { conflict_at: Some(step), ..world(all()) }.play();
        assert_eq!(cause(&story), "conflict", "{step:?}");
        assert!(!story.asked.contains(&"choria_provision#configure".to_owned()));
    }
}

#[test]
fn a_private_key_needs_the_hosts_ecdh_key() {
    let story = world(plain()).helper(r#"{"key":"pem","configuration":{"a":"b"}}"#).play();
    assert_eq!(cause(&story), "seal_key");
    assert!(error(&story).contains("`features.jwt: true`"), "{}", error(&story));
}

#[test]
fn the_newest_ecdh_key_is_the_one_a_private_key_is_sealed_for() {
    let newer = "88a9a0ed27dc93c29466ea2bef99e078342b27e7a1d789fc35a9131f86c3a022";
    let again = json!({"jwt": World::usual(Step::Jwt)["jwt"], "ecdh_public": newer});
    let story = world(Features { jwt: true, ..plain() })
        .on(Step::Jwt, [Says::Nothing, Says::Data(again)])
        .helper(r#"{"key":"pem","configuration":{"a":"b"}}"#)
        .play();
    assert!(story.asked.contains(&"seal for 88a9".to_owned()), "{:?}", story.asked);
}

fn upgrade(version: &str) -> World {
    world(all()).helper(&format!(r#"{{"upgrade":"{version}","configuration":{{"a":"b"}}}}"#))
}

#[test]
fn a_different_version_is_installed_instead_of_configuring() {
    for version in ["99.0.0", "0.0.1"] {
        let story = upgrade(version).play();
        assert_eq!(story.outcome, AttemptOutcome::Updating, "{version}");
        assert_eq!(story.asked.last().unwrap(), "choria_provision#release_update");
        assert_eq!(story.data[&Step::Update]["version"], *version);
        assert_eq!(story.data[&Step::Update]["repository"], "http://updates.example.net");
    }
}

#[test]
fn configuration_is_only_needed_when_it_is_sent() {
    let only = |version: &str| world(all()).helper(&format!(r#"{{"upgrade":"{version}"}}"#)).play();
    assert_eq!(only("99.0.0").outcome, AttemptOutcome::Updating);
    assert_eq!(cause(&only("0.29.4")), "empty_configuration");
    let deferred = world(all()).helper(r#"{"defer":true,"configuration":{"a":null,"b":"1\n2"}}"#).play();
    assert!(matches!(deferred.outcome, AttemptOutcome::Deferred { .. }), "{:?}", deferred.outcome);
}

#[test]
fn an_equal_version_by_rpm_rules_is_not_installed_again() {
    // The recorded server runs version 0.29.4.
    for version in ["0.29.4", "0.29_4", "0.029.4"] {
        assert_eq!(upgrade(version).play().outcome, AttemptOutcome::Provisioned, "{version}");
    }
}

/// The expected reason of a failed update, and the test world in which it fails.
type UpdateCase = (&'static str, Box<dyn Fn() -> World>);

#[test]
fn impossible_and_failed_updates_end_the_attempt_or_are_passed_over_when_optional() {
    let not_upgradable = || Says::Data(json!({"version": "0.1.0", "upgradable": false, "facts": {}}));
    let no_version = || Says::Data(json!({"version": "", "upgradable": true, "facts": {}}));
    let cases: [UpdateCase; 4] = [
        ("`upgrades_repository` is not configured", Box::new(|| World { repository: None, ..upgrade("9") })),
        (
            "did not report its Choria version",
            Box::new(move || upgrade("9").on(Step::Inventory, [no_version()])),
        ),
        (
            "provisioning.jwt does not allow upgrades",
            Box::new(move || upgrade("9").on(Step::Inventory, [not_upgradable()])),
        ),
        ("no reply within", Box::new(|| upgrade("9").on(Step::Update, vec![Says::Nothing; 9]))),
    ];
    for (reason, make) in cases {
        let story = make().play();
        assert_eq!(cause(&story), "update");
        assert!(error(&story).contains(reason), "{}", error(&story));
        let story = World { optional: true, ..make() }.play();
        assert_eq!(story.outcome, AttemptOutcome::Provisioned, "{reason}");
    }
}

#[test]
fn without_the_feature_an_upgrade_is_not_even_looked_at() {
    let story = World { features: plain(), ..upgrade("9") }.play();
    assert_eq!(story.outcome, AttemptOutcome::Provisioned);
}
