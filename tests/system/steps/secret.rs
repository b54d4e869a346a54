//! Tests that values from a helper's reply are secret when passed to steps: they appear in no journal, log, trace or message, no
//! matter what the provider's schema says.

use std::fs;

use quartermaster_test_support::files::write_program;
use rustix::process::Signal;

use super::site::Steps;
use crate::support::eventually;
use crate::support::site::PATIENCE;

const SECRET: &str = "hunter2-of-the-site";

/// A site whose helper returns a secret that is passed to two attributes of steps: one declared as sensitive, one not.
fn secretive() -> Steps {
    let steps = Steps::new().all_before_configure();
    let text = fs::read_to_string(&steps.site.files.helper).unwrap();
    let told = text.replace(
        r#"\"configuration\": {"#,
        &format!(r#"\"configuration\": {{ \"site.secret\": \"{SECRET}\","#),
    );
    assert!(told.contains(SECRET), "{text}");
    fs::remove_file(&steps.site.files.helper).unwrap();
    write_program(&steps.site.files.helper, &told);
    let yaml = fs::read_to_string(&steps.site.files.config).unwrap();
    let yaml = yaml.replace("plugin.choria.server.provision\\\"]", "site.secret\\\"]");
    let secret = r#"${helper.configuration[\"site.secret\"]}"#;
    let yaml =
        yaml.replace("certificate: \"${steps.certificate.id}\"", &format!("certificate: \"{secret}\""));
    assert_eq!(yaml.matches("site.secret").count(), 2);
    fs::write(&steps.site.files.config, yaml.replace("loglevel: info", "loglevel: debug")).unwrap();
    steps
}

#[tokio::test]
async fn what_the_helper_said_is_in_neither_the_journal_nor_the_log() {
    let steps = secretive();
    steps.hold("before", "enter");
    let mut process = steps.site.run();
    process.ready().await;
    let _fleet = steps.site.servers("web", 1, |_| {}).await;
    steps.seen("begin enter", 1).await;
    process.signal(Signal::KILL);
    process.wait(PATIENCE).await;
    let journal = fs::read(steps.site.path("state").join("journal.redb")).unwrap();
    let holds = |text: &str| journal.windows(text.len()).any(|window| window == text.as_bytes());
    assert!(holds("inventory") && !holds(SECRET), "the records are there, the secret is not");
    assert!(!process.log().contains(SECRET));
}

#[tokio::test]
async fn nor_is_it_in_the_trace_of_frames_or_in_what_is_said_of_an_error_that_repeats_it() {
    let steps = secretive();
    // A provider that includes its input in an error message.
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/steps/registry.py");
    let text = fs::read_to_string(example).unwrap();
    let telling = text.replace("\"the inventory takes no more\"", "\"no more of \" + attrs[\"certificate\"]");
    assert_ne!(text, telling);
    let program = steps.site.path("telling.py");
    write_program(&program, &telling);
    let yaml = fs::read_to_string(&steps.site.files.config).unwrap();
    fs::write(&steps.site.files.config, yaml.replace(example, program.to_str().unwrap())).unwrap();
    steps.refuse(true);
    let trace = steps.site.path("trace");
    let mut process = steps.site.run_with(&["--trace-wire", trace.to_str().unwrap()]);
    process.ready().await;
    let _fleet = steps.site.servers("web", 1, |_| {}).await;
    steps.seen("done remove", 2).await;
    eventually("the attempt is over", || process.log().contains("Step record undone")).await;
    let (_, host) = process.get("/api/v1/hosts/web1.example.net").unwrap();
    let page = process.get("/hosts/web1.example.net").unwrap().1;
    let frames = fs::read_to_string(&trace).unwrap();
    for action in ["record_create", "sign", "enter", "remove"] {
        assert!(frames.contains(action), "{action}: {frames}");
    }
    assert!(host.contains("no more of"), "the message is there: {host}");
    for (what, text) in [("log", process.log()), ("trace", frames), ("answer", host), ("page", page)] {
        let lines: Vec<&str> = text.lines().filter(|line| line.contains(SECRET)).collect();
        assert!(lines.is_empty(), "{what}: {lines:#?}");
    }
    process.signal(Signal::TERM);
    process.wait(PATIENCE).await;
}
