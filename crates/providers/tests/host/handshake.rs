//! Tests `describe` and `configure`: what is accepted, and which errors end a process before its first call.

use std::time::Duration;

use quartermaster_providers::provider::CallOutcome;

use super::support::{RunningProvider, limited, provider, shown};

/// A provider that is only started once.
fn once(text: &str) -> RunningProvider {
    let site = provider(text).with(|settings| settings.restart.limit = 1);
    site.run()
}

#[track_caller]
fn check_error(error: &quartermaster_providers::provider::CallError, code: &str, parts: &[&str]) {
    assert_eq!((error.code().as_str(), error.outcome), (code, CallOutcome::NotSent), "{error}");
    for part in parts {
        assert!(error.message().contains(part), "{part}: {}", error.message());
    }
}

/// Checks that this schema is rejected with this code and message.
async fn check_schema(schema: &str, code: &str, part: &str) {
    let bench = once(&format!("serve({schema}, None)"));
    let error = limited(bench.handle.start()).await.unwrap_err();
    check_error(&error, code, &[part, "provider `dns`"]);
}

#[actix::test]
async fn carriage_returns_blank_lines_and_a_byte_order_mark_are_tolerated() {
    let text = r#"
import builtins
raw("\ufeff")
plain_send = send
def send(frame): raw("\r\n\n   \n" + json.dumps(frame) + "\r\n\r\n")
import kit
kit.send = send
serve(LOOSE, lambda id, params: send({"id": id, "result": {"outputs": {"y": params["attrs"]["x"]}}}))
"#;
    let bench = once(text);

    assert_eq!(super::support::json(&bench.act("[1]").await.unwrap().outputs), r#"{"y":[1]}"#);
    bench.close().await;
}

#[actix::test]
async fn a_provider_that_does_not_answer_describe_is_killed() {
    let site = provider("note('pid', str(os.getpid()))\ntime.sleep(600)");
    let bench = site
        .with(|settings| {
            settings.timeouts.describe = Duration::from_secs(1);
            settings.restart.limit = 1;
        })
        .run();

    let error = limited(bench.handle.start()).await.unwrap_err();
    check_error(&error, "host.timeout", &["within 1 s"]);

    // On a busy machine it may have been killed before it wrote its PID.
    let pid = bench.file("pid");
    super::support::eventually("it is gone", || pid.is_empty() || !super::support::there(&pid)).await;
}

#[actix::test]
async fn an_invalid_schema_is_rejected_with_its_path() {
    let with = |attr: &str| format!(r#"dict(LOOSE, actions={{"a": {{"attrs": {{"ttl": {attr}}}}}}})"#);
    check_schema(&with(r#"{"type": "list(strnig)"}"#), "host.bad_schema", "actions.a.attrs.ttl").await;
    check_schema(r#"dict(LOOSE, protocol="2")"#, "host.unsupported_protocol", "\"1\"").await;
    check_schema(r#"dict(LOOSE, name="")"#, "host.bad_schema", "name").await;
    check_schema(
        r#"dict(LOOSE, x_extensions={"require": ["teleport"]})"#,
        "host.unsupported_protocol",
        "teleport",
    )
    .await;
}

#[actix::test]
async fn a_failed_handshake_is_reported_at_once_and_the_next_call_tries_again() {
    let text = r#"
note("starts")
if open(os.path.join(here, "starts")).read().count("\n") == 1: sys.exit("no licence yet")
serve(LOOSE, lambda id, params: ok(id))
"#;
    let site = provider(text);
    let bench = site.run();

    let (started, asked) = tokio::join!(limited(bench.handle.start()), bench.act("1"));
    for error in [started.unwrap_err(), asked.unwrap_err()] {
        check_error(&error, "host.exited", &["before answering `describe`"]);
        assert_eq!(error.stderr, ["[dns] no licence yet"]);
    }

    assert_eq!(bench.file("starts").lines().count(), 1);
    bench.act("2").await.unwrap();
    bench.close().await;
}

#[actix::test]
async fn errors_of_configure_contain_the_providers_message() {
    let text = r#"
def configured(id, params): fail(id, "configure_failed", "no such endpoint", detail="tried 3 times")
serve(SCHEMA, None, configured=configured)
"#;
    let site = provider(text);
    let bench = site.config(r#"{"endpoint":"x"}"#).run();

    let error = limited(bench.handle.start()).await.unwrap_err();
    assert_eq!(shown(&error), "configure_failed NotSent: provider `dns`, configure: no such endpoint");
    assert_eq!(error.error.detail.as_deref(), Some("tried 3 times"));
}

#[actix::test]
async fn an_invalid_configuration_is_not_sent() {
    let site = provider("serve(SCHEMA, None)");
    let bench = site.config(r#"{"retries":"many","colour":1}"#).run();

    let error = limited(bench.handle.start()).await.unwrap_err();
    check_error(
        &error,
        "validation_failed",
        &["`endpoint`: required", "`retries`", "`colour`: unknown attribute"],
    );
    assert_eq!(bench.received().len(), 1, "only describe");
}

#[actix::test]
async fn a_crash_during_the_handshake_is_reported_with_the_last_lines() {
    for (text, part) in [
        (
            "sys.stderr.write('no licence\\n'); sys.exit(3)",
            "exited with status 3 before answering `describe`",
        ),
        (
            "sys.stdin.readline(); sys.stderr.write('no licence\\n'); os.kill(os.getpid(), 9)",
            "was killed by signal 9",
        ),
        (
            "def gone(id, params): sys.stderr.write('no licence\\n'); sys.stderr.flush(); os._exit(4)\nserve(LOOSE, None, configured=gone)",
            "exited with status 4 before answering `configure`",
        ),
    ] {
        let bench = once(text);
        let error = limited(bench.handle.start()).await.unwrap_err();
        check_error(&error, "host.exited", &[part, "disabled after 1 crash "]);
        assert_eq!(error.stderr, ["[dns] no licence"], "{part}");
    }
}

#[actix::test]
async fn extensions_are_confirmed_to_a_provider_that_declares_some_and_to_nobody_else() {
    let text = "serve(declaring(max_in_flight=8, cancel=True, telepathy=True), lambda id, params: ok(id))";
    let bench = once(text);

    limited(bench.handle.start()).await.unwrap();
    bench.close().await;

    let hello = &bench.received()[1];
    assert!(hello.contains(r#""x_host":{"name":"quartermaster""#), "{hello}");
    assert!(
        hello.contains(
            r#""extensions":["cancel","max_in_flight"],"max_in_flight":8,"max_frame_bytes":16777216"#
        ),
        "{hello}"
    );
}
