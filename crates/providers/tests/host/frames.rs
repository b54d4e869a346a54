//! Tests lines from providers: split, joined, too long, invalid, and replies without a request.

use std::time::Duration;

use quartermaster_providers::provider::{CallOutcome, StrayStdout};

use super::support::{json, limited, provider, shown};

/// A reply of a given size in bytes, without the line end.
const SIZED: &str = r#"
def execute(id, params):
    size = params["attrs"]["x"]
    empty = '{"id":%d,"result":{"outputs":{"y":""}}}' % id
    raw('{"id":%d,"result":{"outputs":{"y":"%s"}}}\n' % (id, "a" * (size - len(empty))))
serve(LOOSE, execute)
"#;
const MIB16: usize = 16 * 1024 * 1024;

#[actix::test]
async fn replies_may_be_split_or_combined() {
    let text = r#"
waiting = []
def execute(id, params):
    if params["attrs"]["x"] == "bytes":
        for c in json.dumps({"id": id, "result": {"outputs": {"y": "ü"}}}, ensure_ascii=False) + "\n":
            for byte in c.encode():
                sys.stdout.buffer.write(bytes([byte])); sys.stdout.buffer.flush()
        return
    waiting.append(id)
    if len(waiting) == 2:
        raw("".join(json.dumps({"id": i, "result": {"outputs": {"y": i}}}) + "\n" for i in waiting))
serve(declaring(max_in_flight=2), execute)
"#;
    let site = provider(text);
    let bench = site.run();

    assert_eq!(json(&bench.act("\"bytes\"").await.unwrap().outputs), r#"{"y":"ü"}"#);
    let (first, second) = tokio::join!(bench.act("1"), bench.act("2"));
    assert_eq!([json(&first.unwrap().outputs), json(&second.unwrap().outputs)], [r#"{"y":4}"#, r#"{"y":5}"#]);

    bench.close().await;
}

#[actix::test]
async fn frames_over_sixteen_mebibytes_are_rejected() {
    let site = provider(SIZED);
    let bench = site.run();

    for size in [64 * 1024 - 1, 64 * 1024 + 1, 10 << 20, MIB16 - 1, MIB16] {
        let outputs = bench.act(&size.to_string()).await.unwrap().outputs;
        assert!(outputs["y"].as_str().unwrap().len() > size - 64);
    }

    let error = bench.act(&(MIB16 + 1).to_string()).await.unwrap_err();
    assert_eq!(
        shown(&error),
        "host.frame_too_large Unknown: provider `dns`: wrote a line of more than 16777216 bytes (`max_frame_bytes`)"
    );
    assert!(bench.act("100").await.is_ok(), "the next process serves");

    bench.close().await;
}

#[actix::test]
async fn a_call_that_is_too_large_is_not_sent() {
    let site = provider("serve(LOOSE, lambda id, params: ok(id))");
    let bench = site.run();
    let frame = r#"{"id":3,"method":"execute","params":{"action":"do","attrs":{"x":""}}}"#.len();

    assert!(bench.act(&format!("\"{}\"", "a".repeat(MIB16 - 1 - frame))).await.is_ok());
    let error = bench.act(&format!("\"{}\"", "a".repeat(MIB16 + 1 - frame))).await.unwrap_err();
    assert_eq!((error.outcome, error.code().as_str()), (CallOutcome::NotSent, "host.frame_too_large"));

    bench.close().await;
    assert_eq!(bench.received().len(), 4, "describe, configure, the one that fits, shutdown");
}

#[actix::test]
async fn endless_output_without_a_newline_is_an_error() {
    let text = r#"
def execute(id, params):
    while True: sys.stdout.write("x" * 65536)
serve(LOOSE, execute)
"#;
    let site = provider(text);
    let bench = site.run();

    let error = bench.act("1").await.unwrap_err();
    assert_eq!(error.code().as_str(), "host.frame_too_large", "{error}");
    bench.close().await;
}

#[actix::test]
async fn a_text_line_on_stdout_ends_the_process() {
    let banner = "raw('Welcome to dns 0.4\\n')\nserve(LOOSE, lambda id, params: ok(id))";
    let site = provider(banner);
    let bench = site.with(|settings| settings.restart.limit = 1).run();
    let error = limited(bench.handle.start()).await.unwrap_err();
    assert_eq!((error.outcome, error.code().as_str()), (CallOutcome::NotSent, "host.bad_frame"), "{error}");
    assert_eq!(error.error.detail.as_deref(), Some("Welcome to dns 0.4"));

    let later = "def execute(id, params): raw('Traceback: oh\\n'); ok(id)\nserve(LOOSE, execute)";
    let site = provider(later);
    let bench = site.run();
    let error = bench.act("1").await.unwrap_err();
    assert_eq!((error.outcome, error.code().as_str()), (CallOutcome::Unknown, "host.bad_frame"), "{error}");
    assert_eq!(error.error.detail.as_deref(), Some("Traceback: oh"));

    let site = provider(later);
    let bench = site.with(|settings| settings.compat.stray_stdout = StrayStdout::Log).run();
    assert!(bench.act("1").await.is_ok(), "forgiven where it is set so");
    assert!(
        bench.has_fact("wrote a line to standard output that is not a protocol message: Traceback: oh"),
        "{:?}",
        bench.facts()
    );
    bench.close().await;
}

#[actix::test]
async fn invalid_utf8_is_reported() {
    let text = r#"
def execute(id, params):
    sys.stdout.buffer.write(b'{"id":3,"result":{"outputs":{"y":"\xff"}}}\n'); sys.stdout.buffer.flush()
serve(LOOSE, execute)
"#;
    let site = provider(text);
    let bench = site.run();

    let error = bench.act("1").await.unwrap_err();
    assert_eq!(error.code().as_str(), "host.bad_frame");
    assert!(error.message().contains("UTF-8"), "{error}");
}

#[actix::test]
async fn a_reply_to_an_unknown_call_is_a_bad_frame() {
    for answer in [r#"{"id": 99, "result": {}}"#, r#"{"id": "3", "result": {}}"#] {
        let text = format!("def execute(id, params): send({answer}); ok(id)\nserve(LOOSE, execute)");
        let site = provider(&text);
        let bench = site.run();

        let error = bench.act("1").await.unwrap_err();
        assert_eq!(
            (error.outcome, error.code().as_str()),
            (CallOutcome::Unknown, "host.bad_frame"),
            "{answer}"
        );
    }
}

#[actix::test]
async fn second_and_late_replies_are_dropped_and_reported() {
    let text = r#"
told = threading.Event()
def execute(id, params):
    if params["attrs"]["x"] == "twice":
        ok(id); ok(id)
    elif params["attrs"]["x"] == "late":
        def late():
            while not os.path.exists(os.path.join(here, "go")): time.sleep(0.01)
            ok(id); told.set()
        threading.Thread(target=late).start()
    elif params["attrs"]["x"] == "slow":
        threading.Thread(target=lambda: (told.wait(), time.sleep(0.3), ok(id))).start()
    else:
        ok(id)
serve(declaring(max_in_flight=3), execute)
"#;
    let site = provider(text);
    let bench = site.with(|settings| settings.timeouts.abandon = Duration::from_millis(100)).run();

    bench.act("\"twice\"").await.unwrap();
    bench.act("1").await.unwrap();
    assert!(bench.has_fact("answered call 3 twice"), "{:?}", bench.facts());

    // Another call keeps the process running until the late reply has arrived.
    let mut late = quartermaster_providers::provider::ProviderCall::execute(
        "do",
        super::support::members(r#"{"x":"late"}"#),
    );
    late.timeout = Some(Duration::from_millis(200));
    let late = async {
        let end = limited(bench.handle.call(late, None)).await;
        std::fs::write(bench.dir.path().join("go"), "").unwrap();
        end
    };
    let (late, slow) = tokio::join!(late, bench.act("\"slow\""));

    assert_eq!(late.unwrap_err().outcome, CallOutcome::Unknown);
    slow.unwrap();
    super::support::eventually("the late answer was counted", || bench.has_fact("Late")).await;
    super::support::eventually("the process was replaced", || bench.has_fact("Replaced")).await;

    bench.close().await;
}

#[actix::test]
async fn unicode_line_separators_are_passed_on() {
    let text = "serve(LOOSE, lambda id, params: ok(id, {\"outputs\": {\"y\": params[\"attrs\"][\"x\"]}}))";
    let site = provider(text);
    let bench = site.run();

    let outputs = bench.act("\"a\\u2028b\\u2029c\\u0085d\\fe\"").await.unwrap().outputs;
    assert_eq!(outputs["y"].as_str().unwrap(), "a\u{2028}b\u{2029}c\u{85}d\u{c}e");

    bench.close().await;
    let sent = &bench.received()[2];
    assert!(!sent.contains(['\u{2028}', '\u{2029}']), "escaped in what we send: {sent}");
}
