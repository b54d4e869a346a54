//! Tests attributes given as JSON text: what is passed on unchanged and what isn't.

use quartermaster_providers::provider::{CallError, CallOutcome, JsonAction, ProviderCall, ProviderRequest};
use zeroize::Zeroizing;

use super::support::{RunningProvider, json, limited, provider};

/// A provider whose action `do` declares these attributes, written in Python.
fn declaring(attrs: &str) -> String {
    format!(
        "schema = dict(LOOSE, actions={{'do': {{'attrs': {attrs}, 'outputs': {{'type': 'any'}}}}}})\n\
         serve(schema, lambda id, params: ok(id, {{'outputs': {{'got': sorted(params['attrs'].items())}}}}))"
    )
}

async fn relay(bench: &RunningProvider, attrs: &str) -> Result<String, CallError> {
    let attrs = Zeroizing::new(attrs.as_bytes().to_vec());
    let relayed = JsonAction { action: "do".to_owned(), attrs, context: None };
    let call = ProviderCall::new(ProviderRequest::ExecuteJson(relayed));
    match limited(bench.handle.call(call, None)).await? {
        quartermaster_providers::provider::ProviderReply::Executed(done) => Ok(json(&done.outputs)),
        other => panic!("{other:?}"),
    }
}

#[actix::test]
async fn declared_attributes_are_sent_unchanged_and_others_removed() {
    let site = provider(&declaring("{'a': {'type': 'string'}, 'b': {'type': 'any'}, 'c': {'type': 'any'}}"));
    let bench = site.run();

    let attrs = "{\"secret\":\"s3cret\", \"c\":null,\n \"b\":{\"n\": 1.50,\t\"list\":[1,2]},\r\n\"a\":\"x\u{2028}\u{85}\\n\u{e9}\"}";
    relay(&bench, attrs).await.unwrap();
    let frame = bench.received().pop().unwrap();

    assert_eq!(
        frame,
        "{\"id\":3,\"method\":\"execute\",\"params\":{\"action\":\"do\",\"attrs\":{\"a\":\"x\\u2028\\u0085\\n\u{e9}\",\"b\":{\"n\": 1.50, \"list\":[1,2]}}}}"
    );
    bench.close().await;
}

#[actix::test]
async fn attributes_are_parsed_if_they_need_conversion_masking_or_defaults() {
    let cases = [
        ("{'a': {'type': 'number'}}", "{\"a\":\"17\",\"x\":1}", "{\"got\":[[\"a\",17]]}"),
        (
            "{'a': {'type': 'any', 'x_sensitive': True}}",
            "{\"a\":{\"z\":1,\"b\":2}}",
            "{\"got\":[[\"a\",{\"b\":2,\"z\":1}]]}",
        ),
        (
            "{'a': {'type': 'any'}, 'b': {'type': 'number', 'default': 3}}",
            "{\"a\":1}",
            "{\"got\":[[\"a\",1],[\"b\",3]]}",
        ),
        ("{'a': {'type': 'string', 'x_enum': ['u', 'v']}}", "{\"a\":\"v\"}", "{\"got\":[[\"a\",\"v\"]]}"),
    ];

    for (declared, attrs, got) in cases {
        let site = provider(&declaring(declared));
        let bench = site.run();
        assert_eq!(relay(&bench, attrs).await.unwrap(), got, "{declared}");
        bench.close().await;
    }
}

#[actix::test]
async fn invalid_attributes_are_rejected_before_sending() {
    let site = provider(&declaring("{'a': {'type': 'string', 'required': True}}"));
    let bench = site.run();

    for (attrs, words) in [
        ("{\"b\":1}", "required"),
        ("{\"a\":null}", "required"),
        ("{\"a\":{}}", "a"),
        ("[1]", "not a JSON object"),
        ("{\"a\":", "not a JSON object"),
    ] {
        let error = relay(&bench, attrs).await.unwrap_err();
        assert_eq!(
            (error.outcome, error.code().as_str()),
            (CallOutcome::NotSent, "validation_failed"),
            "{attrs}"
        );
        assert!(error.message().contains(words), "{attrs}: {error}");
    }

    bench.close().await;
    assert_eq!(bench.received().len(), 3, "describe, configure, shutdown");
}
