//! What becomes of the words of a helper or of rules that fail.

use serde_json::json;
use tokio::time::sleep;

use super::client::CREDENTIALS;
use super::fleet::WEB1;
use super::site::{PLAIN, Site};
use super::wait::SOON;
use crate::model::launch::simulate;
use crate::month::deck::Layout;

#[test]
fn only_the_servers_name_is_replaced() {
    simulate(async {
        let mut site = Site::of(Layout { has_dry_runs: true, ..PLAIN });
        let _fleet = site.serve(2).await;
        site.set_helper_line(r#"echo "HOSTNAME $identity has no NAME" >&2; exit 1"#);

        let diff = site.command("diff").await.out;
        sleep(SOON).await;

        assert_eq!(diff.matches("HOSTNAME").count(), 1, "{diff}");
        let health_summary = site.status(0).await["verdict"].to_string();
        assert!(health_summary.contains("HOSTNAME web1.example.net has no NAME"), "{health_summary}");
    });
}

#[test]
fn last_words_come_first_also_after_a_restart() {
    simulate(async {
        let mut site = Site::of(PLAIN);
        site.set_helper_line("echo 'the server refused: no row' >&2; kill -9 $$");
        site.start(0).await;
        let _fleet = site.servers("web", 1).await;
        site.counts(0, "retrying", 1).await;

        site.stop(0).await;
        site.start(0).await;

        let failure = &site.host(0, WEB1).await["now"]["failure"];
        assert_eq!(failure["detail"], "the server refused: no row (the helper was killed by signal 9)");
    });
}

#[test]
fn rules_are_the_helper_only_for_programs() {
    simulate(async {
        let mut site = Site::of(Layout { has_rules: true, ..PLAIN });
        site.files.write(
            "rules.yaml",
            "rules: [{names: ['web*'], configuration: {loglevel: '${server.facts.missing}'}}]",
        );
        site.start(0).await;
        let _fleets = [site.servers("web", 1).await, site.servers("db", 1).await];
        site.counts(0, "retrying", 1).await;
        site.counts(0, "deferred", 1).await;

        for (name, mention) in [(WEB1, "the rules"), ("db1.example.net", "rules: answered")] {
            let text = site.command(&format!("host {name}")).await.out;
            let prose = text.replace("quartermaster helper test", "").replace("#helper", "");
            assert!(prose.contains(mention) && !prose.contains("helper"), "{text}");
        }
        for cause in ["helper", "rules"] {
            let found = site.ask(0, "hosts", json!({"cause": cause})).await;
            assert_eq!(found["hosts"][0]["failure"]["reason"], "helper");
        }
    });
}

async fn is_sealed(rolls_back: bool, line: &str, own_sentence: &str) {
    let mut site = Site::of(Layout { mode: "shared", rolls_back, ..PLAIN });
    let _fleet = site.serve(1).await;
    let client = site.client();
    let mut writes = client.tap(CREDENTIALS);
    site.set_helper_line(line);

    // The second call is stored together with the record of the first.
    for _ in 0..2 {
        sleep(SOON).await;
        site.command(&format!("reprovision {WEB1} --reason test")).await;
        sleep(SOON).await;
    }
    site.order("pause").await;
    site.lose_disk(0);
    site.start(0).await;
    site.shows(SOON, 0, "/rollout/credentials/known", 1).await;

    let problem = site.host(0, WEB1).await["now"]["credential"]["problem"].to_string()
        + &site.host(0, WEB1).await["now"]["note"].to_string();
    assert!(problem.contains("made-up-7391"), "{problem}");
    let written: Vec<u8> = writes.arrived().into_iter().flat_map(|write| write.payload).collect();
    let written = String::from_utf8(written).unwrap();
    assert!(written.contains(own_sentence) && !written.contains("made-up-7391"), "{written}");
}

#[test]
fn cause_of_a_rollback_is_sealed() {
    simulate(is_sealed(true, "echo made-up-7391 >&2; exit 1", "it got no usable reply"));
}

#[test]
fn message_of_a_deferral_is_sealed() {
    let defer = r#"echo '{"defer": true, "msg": "made-up-7391"}'; exit"#;
    simulate(is_sealed(false, defer, "it waits in provisioning mode"));
}

/// `invalid_jwt` would blame the server's image, and its runbook suspects an attack.
#[test]
fn missing_verification_key_is_not_the_servers_fault() {
    simulate(async {
        let mut site = Site::of(PLAIN);
        site.start(0).await;
        std::fs::remove_file(site.files.path("verify.public")).unwrap();
        let _fleet = site.servers("web", 1).await;
        site.counts(0, "retrying", 1).await;

        let failure = site.host(0, WEB1).await["now"]["failure"].take();
        assert_eq!(failure["reason"], "signing", "{failure}");
        assert!(failure["error"].to_string().contains("jwt_verify_cert"), "{failure}");
    });
}
