//! Tests that a reload gives calls new processes, and never takes a working provider away.

use std::fs;

use quartermaster_providers::provider::{reload, reload_error};

use super::support::{RunningProvider, eventually, json, provider};

/// Reads its credential at the start. The call `"slow"` lasts until the file `go` exists.
const TEXT: &str = r#"
import settings
def execute(id, params):
    while params["attrs"]["x"] == "slow" and not os.path.exists(here + "/go"): time.sleep(0.02)
    ok(id, {"outputs": {"token": settings.TOKEN}})
serve(dict(LOOSE, **settings.SCHEMA), execute)
"#;

fn set(bench: &RunningProvider, text: &str) {
    fs::write(bench.dir.path().join("settings.py"), format!("SCHEMA = {{}}\n{text}")).unwrap();
    let _ = fs::remove_dir_all(bench.dir.path().join("__pycache__"));
}

async fn token(bench: &RunningProvider, x: &str) -> String {
    json(&bench.act(x).await.unwrap().outputs)
}

#[actix::test]
async fn open_call_finishes_in_the_old_process_and_the_next_gets_a_new_one() {
    let bench = provider(TEXT).run();
    set(&bench, "TOKEN = 1");

    let change = async {
        eventually("the call is open", || bench.file("received").contains("slow")).await;
        set(&bench, "TOKEN = 2");
        reload(&bench.handle);
        assert_eq!(token(&bench, "1").await, r#"{"token":2}"#);

        fs::write(bench.dir.path().join("go"), "").unwrap();
    };
    let (slow, ()) = tokio::join!(token(&bench, "\"slow\""), change);

    assert_eq!(slow, r#"{"token":1}"#);
    eventually("the old process has ended", || bench.has_fact("Ended(1)")).await;
    assert!(bench.file("received").contains("shutdown"));
    assert!(!bench.has_fact("Crashed") && !bench.has_fact("Replaced"), "{:#?}", bench.facts());
    bench.close().await;
}

#[actix::test]
async fn old_process_stays_if_no_new_one_could_replace_it() {
    let bench = provider(TEXT).run();
    set(&bench, "TOKEN = 1");
    token(&bench, "1").await;

    for (text, error, expected) in [
        ("TOKEN = (", Some("did not answer"), 1),
        ("TOKEN = 2; SCHEMA = {'actions': {'other': {'attrs': {}}}}", Some("the schema has changed"), 1),
        ("TOKEN = 3; SCHEMA = {'version': '2'}", None, 3),
    ] {
        set(&bench, text);
        reload(&bench.handle);

        assert_eq!(token(&bench, "1").await, format!(r#"{{"token":{expected}}}"#));
        let found = reload_error(&bench.handle);
        assert_eq!(found.is_some(), error.is_some(), "{found:?}");
        assert!(found.as_deref().unwrap_or_default().contains(error.unwrap_or_default()), "{found:?}");
    }
    bench.close().await;
}

#[actix::test]
async fn disabled_provider_gets_another_chance() {
    let bench = provider(TEXT).with(|settings| settings.restart.limit = 1).run();
    assert!(bench.act("1").await.unwrap_err().message().contains("disabled"));

    set(&bench, "TOKEN = 1");
    reload(&bench.handle);

    assert_eq!(token(&bench, "1").await, r#"{"token":1}"#);
    bench.close().await;
}

#[actix::test]
async fn start_up_timeout_names_its_setting() {
    let timeout = std::time::Duration::from_millis(1);
    let bench = provider("time.sleep(600)").with(|settings| settings.timeouts.describe = timeout).run();

    let error = bench.act("1").await.unwrap_err();

    assert!(error.message().ends_with("raise `providers.dns.timeouts.describe`"), "{error}");
    bench.close().await;
}
