//! Tests that values are transferred unchanged (numbers, sets, maps, nulls and `any`), all forms of undo, and
//! the order and number of replies.

use std::time::Duration;

use futures::future::join_all;
use quartermaster_kit::provider::Executed;
use quartermaster_providers::provider::{CallError, absolute_path};

use super::support::{
    PythonProvider, RunningProvider, executed, json, limited, members, provider, shown, undoable, value,
};

/// Returns what it received without parsing it, because Python would convert numbers to floats.
const MIRROR: &str = r#"
for line in sys.stdin:
    note("received", line.rstrip("\n"))
    frame = json.loads(line)
    if frame["method"] == "describe": ok(frame["id"], {"schema": SCHEMA})
    elif frame["method"] == "execute":
        attrs = line[line.index('"attrs":') + 8:line.rindex("}}")]
        raw('{"id":%d,"result":{"outputs":{"got":%s}}}\n' % (frame["id"], attrs))
    else: ok(frame["id"])
"#;

fn mirror(attrs: &str) -> PythonProvider {
    let schema = format!(
        r#"SCHEMA = {{"name":"m","version":"1","protocol":"1","actions":{{"do":{{"attrs":{attrs},"outputs":{{"type":"any"}}}}}}}}"#
    );
    provider(&format!("{schema}\n{MIRROR}"))
}

/// The returned value of these attributes.
async fn back(bench: &RunningProvider, attrs: &str) -> Result<String, CallError> {
    let outputs = limited(bench.handle.execute("do", members(attrs))).await?.outputs;
    Ok(outputs["got"].to_json())
}

#[actix::test]
async fn numbers_keep_every_digit() {
    let site = mirror(r#"{"n": {"type": "number"}, "x": {"type": "any"}}"#);
    let bench = site.run();

    for number in
        ["9223372036854775808", "0.1", "123456789012345678901234567890", "-0.000000000000000000000000000001"]
    {
        let expected = format!(r#"{{"n":{number},"x":[{number}]}}"#);
        assert_eq!(back(&bench, &format!(r#"{{"n":{number},"x":[{number}]}}"#)).await.unwrap(), expected);
    }

    // The same value, but exponents are never sent.
    let large = back(&bench, r#"{"n":1e400}"#).await.unwrap();
    assert_eq!(large, format!("{{\"n\":1{}}}", "0".repeat(400)));
    bench.close().await;
}

#[actix::test]
async fn sets_and_maps_are_sorted_and_meaningful_nulls_kept() {
    let site = mirror(
        r#"{"s": {"type": "set(string)"}, "m": {"type": "map(number)"},
        "o": {"type": "object({a=string,b=optional(number)})"}, "l": {"type": "list(string)"}, "d": {"type": "number", "default": 7}}"#,
    );
    let bench = site.run();

    for (sent, expected) in [
        (r#"{"s":["b","a","b"]}"#, r#"{"d":7,"s":["a","b"]}"#),
        (r#"{"m":{"z":1,"a":2}}"#, r#"{"d":7,"m":{"a":2,"z":1}}"#),
        (r#"{"s":null,"d":null}"#, r#"{"d":null,"s":null}"#),
        (r#"{"o":{"a":"x"},"d":1}"#, r#"{"d":1,"o":{"a":"x","b":null}}"#),
        (r#"{"l":["x",null]}"#, r#"{"d":7,"l":["x",null]}"#),
        (r#"{"l":[1,true]}"#, r#"{"d":7,"l":["1","true"]}"#),
    ] {
        assert_eq!(back(&bench, sent).await.unwrap(), expected, "{sent}");
    }

    let error = back(&bench, r#"{"m":{"z":"many"},"o":{"b":1}}"#).await.unwrap_err();
    assert!(error.message().contains("m.z") && error.message().contains("o.a"), "{error}");
    bench.close().await;
}

#[actix::test]
async fn values_of_type_any_are_plain_or_carry_their_type() {
    let site = mirror(r#"{"x": {"type": "any"}, "m": {"type": "map(any)"}}"#);
    let bench = site.run();
    let wrapped = r#"{"m":{"k":{"type":"string","value":"y"}},"x":{"a":[1]}}"#;
    assert_eq!(back(&bench, r#"{"x":{"a":[1]},"m":{"k":"y"}}"#).await.unwrap(), wrapped);
    bench.close().await;
}

/// How this `result` of a reply is parsed.
async fn undo_of(result: &str) -> (Executed, Vec<String>) {
    let text = format!(
        "serve(LOOSE, lambda id, params: raw('{{\"id\":%d,\"result\":%s}}\\n' % (id, '''{result}''')))"
    );
    let bench = provider(&text).run();

    let answer = limited(bench.handle.call(undoable("do", "{}"), None)).await.unwrap();
    bench.close().await;
    let facts = bench.facts();
    (executed(answer), facts)
}

#[actix::test]
async fn undo_is_one_call_or_none() {
    let call = r#"{"action":"do","attrs":{"x":1}}"#;
    for (result, undo, outputs) in [
        (r#"{"outputs":{"a":1}}"#.to_owned(), false, r#"{"a":1}"#),
        (r#"{"outputs":{"a":1},"undo":null}"#.to_owned(), false, r#"{"a":1}"#),
        (format!(r#"{{"outputs":null,"undo":{call}}}"#), true, "{}"),
        ("null".to_owned(), false, "{}"),
        ("{}".to_owned(), false, "{}"),
    ] {
        let (done, _) = undo_of(&result).await;
        assert_eq!((done.undo.is_some(), json(&done.outputs).as_str()), (undo, outputs), "{result}");
        assert!(done.undo.iter().all(|undo| undo.action == "do" && json(&undo.attrs) == r#"{"x":1}"#));
    }

    let (done, facts) = undo_of(r#"{"outputs":{},"undo":{"action":"elsewhere","attrs":{}}}"#).await;
    assert_eq!(done.undo.unwrap().action, "elsewhere", "kept");
    assert!(facts.iter().any(|fact| fact.contains("elsewhere")), "and told: {facts:?}");
}

#[actix::test]
async fn invalid_outputs_warn_or_fail_and_keep_their_undo() {
    let text = r#"serve(SCHEMA, lambda id, params: ok(id, {"outputs": {"fqdn": 1, "record_id": {}}, "undo": {"action": "record_delete", "attrs": {}}}))"#;
    let attrs = r#"{"zone":"example.test","name":"www"}"#;

    for strict in [false, true] {
        let site = provider(text);
        let bench =
            site.config(r#"{"endpoint":"x"}"#).with(|settings| settings.strict_outputs = strict).run();

        let answer = limited(bench.handle.call(undoable("record_create", attrs), None)).await;
        if strict {
            let error = answer.unwrap_err();
            assert_eq!(error.code().as_str(), "host.bad_outputs");
            assert_eq!(error.error.more.undo.unwrap().action, "record_delete");
        } else {
            assert!(executed(answer.unwrap()).undo.is_some());
            assert!(bench.has_fact("do not match the schema"), "{:?}", bench.facts());
        }
        bench.close().await;
    }
}

#[actix::test]
async fn errors_keep_code_message_detail_and_what_is_ours() {
    let text = r#"
def execute(id, params):
    fail(id, "quota_exhausted", "second record refused", detail="10 of 10", x_state="partial", x_retry_after_ms=1500,
         x_undo={"action": "do", "attrs": {"x": 1}},
         x_diagnostics=[{"severity": "error", "path": ["records", 1, "ttl"], "message": "ttl below 30"}])
serve(LOOSE, execute)
"#;
    let site = provider(text);
    let bench = site.run();

    let error = bench.act("1").await.unwrap_err();
    assert_eq!(shown(&error), "quota_exhausted Failed: second record refused");
    let more = &error.error.more;
    assert_eq!((error.error.detail.as_deref(), more.undo.is_some()), (Some("10 of 10"), true));
    assert_eq!(more.retry_after, Some(Duration::from_millis(1500)));
    assert_eq!(more.diagnostics[0].path.to_string(), "records[1].ttl");

    assert!(
        bench.act("2").await.is_err_and(|error| error.code().as_str() == "quota_exhausted"),
        "and goes on"
    );
    bench.close().await;
}

#[actix::test]
async fn replies_may_arrive_in_any_order() {
    let text = r#"
held = []
def execute(id, params):
    held.append((id, params["attrs"]["x"]))
    if len(held) == 8:
        for id, x in reversed(held): ok(id, {"outputs": {"y": x}})
serve(declaring(max_in_flight=8), execute)
"#;
    let site = provider(text);
    let bench = site.run();

    let calls = (0..8).map(|number: i32| {
        let bench = &bench;
        async move { (number, json(&bench.act(&number.to_string()).await.unwrap().outputs)) }
    });

    for (number, outputs) in join_all(calls).await {
        assert_eq!(outputs, format!(r#"{{"y":{number}}}"#));
    }
    bench.close().await;
}

#[actix::test]
async fn a_provider_without_extensions_gets_one_call_at_a_time() {
    let text = r#"
import select
def execute(id, params):
    time.sleep(0.05)
    if select.select([sys.stdin], [], [], 0)[0]: note("crowded")
    ok(id)
serve(LOOSE, execute)
"#;
    let site = provider(text);
    let bench = site.run();

    let ends = join_all((0..5).map(|number| {
        let number = number.to_string();
        let bench = &bench;
        async move { bench.act(&number).await }
    }))
    .await;

    assert!(ends.iter().all(Result::is_ok));
    assert_eq!(bench.file("crowded"), "");
    bench.close().await;
}

#[actix::test]
async fn one_provider_handles_ten_thousand_concurrent_calls() {
    let text = r#"
import kit
kit.note = lambda *_: None
kit.send = lambda frame: (sys.stdout.write(json.dumps(frame) + "\n"), sys.stdout.flush())
serve(declaring(max_in_flight=64), lambda id, params: ok(id, {"outputs": {"y": params["attrs"]["x"]}}))
"#;
    let site = provider(text);
    let bench = site.with(|settings| settings.queue = 10_000).run();

    let calls = (0..10_000).map(|number: i32| {
        let bench = &bench;
        async move {
            json(&bench.act(&number.to_string()).await.unwrap().outputs) == format!(r#"{{"y":{number}}}"#)
        }
    });

    assert!(join_all(calls).await.into_iter().all(|right| right));
    let snapshot = bench.handle.snapshot();
    assert_eq!((snapshot.open, snapshot.queued, snapshot.started), (0, 0, 1));
    bench.close().await;
}

#[actix::test]
async fn a_full_queue_rejects_calls() {
    let text = "def execute(id, params):\n    while not os.path.exists(os.path.join(here, 'go')): time.sleep(0.01)\n    ok(id)\nserve(LOOSE, execute)";
    let site = provider(text);
    let bench = site.with(|settings| settings.queue = 2).run();
    limited(bench.handle.start()).await.unwrap();

    let calls = (0..4).map(|number: i32| {
        let bench = &bench;
        async move {
            let end = bench.act(&number.to_string()).await;
            if end.is_err() {
                std::fs::write(bench.dir.path().join("go"), "").unwrap();
            }
            end
        }
    });

    let ends = join_all(calls).await;
    let refused: Vec<_> = ends.into_iter().filter_map(Result::err).collect();

    assert_eq!(refused.len(), 1);
    assert_eq!(
        shown(&refused[0]),
        "host.overloaded NotSent: provider `dns` is overloaded: 2 calls are already queued"
    );
    bench.close().await;
}

#[test]
fn relative_paths_are_resolved_against_the_folder() {
    let folder = std::path::Path::new("/etc/q");
    for (given, expected) in [
        ("\"zones/a\"", "\"/etc/q/zones/a\""),
        ("\"/srv/a\"", "\"/srv/a\""),
        ("\":memory:\"", "\":memory:\""),
        ("\"\"", "\"\""),
        ("null", "null"),
        ("[\"a\"]", "[\"a\"]"),
    ] {
        assert_eq!(absolute_path(value(given), folder).to_json(), expected);
    }
}
