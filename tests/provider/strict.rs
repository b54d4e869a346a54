//! Tests our host with a provider that parses as strictly as Orchard's, and the sample providers with a host that does
//! (`strict/main.go`).

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quartermaster_kit::provider::{Execute, Executed, Invocation, UndoRequest};
use quartermaster_providers::builtin::Builtin;
use quartermaster_providers::provider::{
    CallError, CallOutcome, ProviderCall, ProviderHandle, ProviderReply, ProviderRequest, ProviderSettings,
};
use quartermaster_test_support::require;
use tempfile::TempDir;

use super::builtins::{members, runner, script, shown};
use super::support::{go_program, rust_sample, sample, text};

const SOURCE: &str = "tests/provider/strict";

async fn act(
    handle: &ProviderHandle,
    action: &str,
    attrs: &str,
    undo: UndoRequest,
) -> Result<Executed, CallError> {
    let action = Execute { action: action.to_owned(), attrs: members(attrs), undo, context: None };
    match handle.call(ProviderCall::new(ProviderRequest::Execute(action)), None).await? {
        ProviderReply::Executed(done) => Ok(done),
        other => panic!("{other:?}"),
    }
}

#[actix::test]
async fn a_strict_provider_takes_every_line_of_this_host() {
    require::programs(&["go"]);
    let folder = TempDir::new().unwrap();
    let mut settings = ProviderSettings::new("tank", go_program(SOURCE, folder.path()));
    settings.config.0 = members(r#"{"depot":"yard","site":{"a":1}}"#);
    settings.folder = "/srv/site".into();
    settings.timeouts.describe = Duration::from_mins(1);
    let handle = runner(settings);
    handle.start().await.unwrap();

    let wrapped =
        r#""labels":{"a":{"type":"number","value":1},"b":{"type":["tuple",["bool"]],"value":[true]}}"#;
    for (undo, asked) in [
        (UndoRequest::Never, ""),
        (UndoRequest::Auto, r#","undo":{}"#),
        (UndoRequest::Always, r#","undo":{"requested":true}"#),
    ] {
        let given = r#"{"litres":"2.50","file":null,"free":"<a & b>","labels":{"b":[true],"a":1}}"#;
        let done = act(&handle, "fill", given, undo).await.unwrap();
        let got = format!(
            r#"{{"action":"fill","attrs":{{"file":null,"free":"\u003ca \u0026 b\u003e",{wrapped},"litres":2.50,"note":"\"quoted\""}}{asked}}}"#
        );
        assert_eq!(done.outputs["got"].as_str(), Some(got.as_str()));
        assert!(done.outputs["seal"].is_null(), "declared, but not answered");
        assert_eq!(done.undo.is_some(), undo != UndoRequest::Never);
        if let Some(Invocation { action, attrs }) = done.undo {
            assert_eq!(shown(&attrs), r#"{"labels":{"a":1,"b":[true]},"litres":2.50}"#);
            act(&handle, &action, &shown(&attrs), UndoRequest::Never).await.unwrap();
        }
    }
    for (code, nothing_done) in [
        ("invalid_request", true),
        ("unknown_method", true),
        ("unknown_action", true),
        ("validation_failed", true),
        ("configure_failed", true),
        ("execute_failed", false),
        ("internal_error", false),
        ("of_its_own", false),
    ] {
        let given = format!(r#"{{"code":"{code}"}}"#);
        let error = act(&handle, "burst", &given, UndoRequest::Auto).await.unwrap_err();
        assert_eq!((error.code().as_str(), error.outcome), (code, CallOutcome::Failed));
        assert_eq!(error.code().nothing_done(), nothing_done, "{code}");
    }
    assert_eq!(handle.snapshot().started, 1, "one process took it all");
    handle.close(Duration::ZERO).await;
}

/// Runs an action with the strict host and undoes it.
#[track_caller]
fn takes(host: &Path, program: &Path, config: &str, action: &str, attrs: &str) {
    let output = Command::new(host).arg("host").arg(program).args([config, action, attrs]).output().unwrap();
    let said = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success() && said.contains("taken"), "{}: {said}", program.display());
}

#[test]
fn a_strict_host_takes_every_answer_of_our_kits() {
    require::programs(&["go", "python3"]);
    let (folder, go) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let host = go_program(SOURCE, folder.path());
    let records = format!(r#"{{"file":{:?}}}"#, folder.path().join("records.json"));
    let record = r#"{"zone":"example.test","name":"www","ttl":300}"#;
    takes(&host, &sample("python/dns.py"), &records, "record_create", record);
    takes(&host, &go_program("examples/providers/go", go.path()), "{}", "reserve", r#"{"role":"web"}"#);
    takes(&host, &rust_sample(), "{}", "add", r#"{"name":"a","by":2}"#);
    let root = format!(r#"{{"root":{:?}}}"#, folder.path());
    let write = r#"{"path":"new","content":"x"}"#;
    takes(&host, &script(folder.path(), Builtin::File), &root, "write", write);
}
