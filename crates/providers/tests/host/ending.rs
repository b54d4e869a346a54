//! Tests how a provider is stopped: first asked, then with signals, and always without remaining processes.

use std::time::Duration;

use futures::future::join_all;
use quartermaster_providers::provider::{CallOutcome, StartMode};

use super::support::{alive, eventually, limited, members, provider, there};

/// Checks that a provider with this program ends, although it ignores some of the attempts to stop it.
async fn check_ends(what: &str, text: &str) {
    let site = provider(text);
    let bench = site.run();
    limited(bench.handle.start()).await.unwrap();
    let pids = bench.file("pids");

    bench.close().await;

    eventually("nothing is left, not even defunct", || pids.lines().all(|pid| !there(pid))).await;
    assert!(bench.has_fact("Ended"), "{what}: {:?}", bench.facts());
}

#[actix::test]
async fn a_provider_that_ignores_shutdown_and_sigterm_is_killed() {
    let describe = "note('pids', str(os.getpid()))\nfor frame in frames():\n    if frame['method'] == 'describe': ok(frame['id'], {'schema': LOOSE})\n    elif frame['method'] != 'shutdown': ok(frame['id'])\n";
    let ignore_term = "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n";
    let answer = "note('pids', str(os.getpid()))\nserve(LOOSE, None)\n";
    let cases = [
        ("shutdown ignored", describe.to_owned()),
        ("input ignored too", format!("{describe}time.sleep(600)")),
        ("TERM ignored too", format!("{ignore_term}{describe}time.sleep(600)")),
        ("answered, and stays", format!("{ignore_term}{answer}time.sleep(600)")),
    ];

    join_all(cases.iter().map(|(what, text)| check_ends(what, text))).await;
}

#[actix::test]
async fn children_of_a_provider_are_killed_with_it() {
    let child = "child = subprocess.Popen(['sleep', '600'])\nnote('pids', str(os.getpid())); note('pids', str(child.pid))\n";
    let site = provider(&format!("{child}serve(LOOSE, None)"));
    let bench = site.run();
    limited(bench.handle.start()).await.unwrap();
    let pids = bench.file("pids");

    bench.close().await;
    eventually("the child is gone too", || pids.lines().all(|pid| !alive(pid))).await;
}

#[actix::test]
async fn a_runner_that_ends_kills_its_processes_and_fails_open_calls() {
    let text = "child = subprocess.Popen(['sleep', '600'])\nnote('pids', str(os.getpid())); note('pids', str(child.pid))\nserve(LOOSE, lambda id, params: time.sleep(600))";
    let site = provider(text);
    let bench = site.run();
    limited(bench.handle.start()).await.unwrap();
    let pids = bench.file("pids");

    let stop = async {
        eventually("sent", || bench.received().len() == 3).await;
        bench.handle.slot().addr().unwrap().do_send(quartermaster_common::supervise::Stop);
    };
    let (end, ()) = tokio::join!(bench.act("1"), stop);

    let error = end.unwrap_err();
    assert_eq!((error.outcome, error.code().as_str()), (CallOutcome::Unknown, "host.exited"), "{error}");
    eventually("gone with its child", || pids.lines().all(|pid| !alive(pid))).await;
    let snapshot = bench.handle.snapshot();
    assert_eq!((snapshot.ready, snapshot.open), (0, 0));
}

#[actix::test]
async fn closing_finishes_open_calls_and_rejects_queued_ones() {
    let text = r#"
def execute(id, params):
    while not os.path.exists(os.path.join(here, "go")): time.sleep(0.01)
    ok(id)
serve(LOOSE, execute)
"#;
    let site = provider(text);
    let bench = site.run();
    limited(bench.handle.start()).await.unwrap();

    let close = async {
        eventually("one is open, one waits", || {
            let snapshot = bench.handle.snapshot();
            (snapshot.open, snapshot.queued) == (1, 1)
        })
        .await;
        limited(bench.handle.close(Duration::from_secs(30))).await;
    };
    // The first call stays open until the second has been rejected.
    let queued = async {
        let end = bench.act("2").await;
        std::fs::write(bench.dir.path().join("go"), "").unwrap();
        end
    };
    let (first, second, ()) = tokio::join!(bench.act("1"), queued, close);

    assert!(first.is_ok());
    let second = second.unwrap_err();
    assert_eq!((second.outcome, second.code().as_str()), (CallOutcome::NotSent, "host.closed"));
}

#[actix::test]
async fn closing_without_a_drain_time_leaves_open_calls_unknown() {
    let site = provider("serve(LOOSE, lambda id, params: time.sleep(600))");
    let bench = site.with(|settings| settings.timeouts.shutdown = Duration::from_millis(500)).run();
    limited(bench.handle.start()).await.unwrap();

    let close = async {
        eventually("open", || bench.handle.snapshot().open == 1).await;
        bench.close().await;
    };
    let (end, ()) = tokio::join!(bench.act("1"), close);

    let error = end.unwrap_err();
    assert_eq!((error.outcome, error.code().as_str()), (CallOutcome::Unknown, "host.closed"), "{error}");
}

#[actix::test]
async fn an_idle_provider_is_stopped_and_started_for_the_next_call() {
    let site = provider("serve(LOOSE, lambda id, params: ok(id))\nnote('left')");
    let bench = site.with(|settings| settings.idle_stop = Some(Duration::from_millis(100))).run();

    bench.act("1").await.unwrap();
    eventually("it was told to end", || bench.file("left") == "\n").await;
    eventually("it has ended", || bench.has_fact("Ended(1)")).await;

    bench.act("2").await.unwrap();
    assert_eq!(bench.handle.snapshot().started, 2);
    bench.close().await;
}

#[actix::test]
async fn processes_start_with_the_first_call_or_with_the_runner() {
    let text = "note('pids', str(os.getpid()))\nserve(LOOSE, lambda id, params: ok(id))";
    let site = provider(text);
    let lazy = site.run();
    let site = provider(text);
    let eager = site.with(|settings| settings.start = StartMode::Eager).run();

    eventually("the eager one runs", || eager.handle.snapshot().ready == 1).await;
    assert_eq!((lazy.handle.snapshot().started, lazy.file("pids")), (0, String::new()));

    limited(lazy.handle.execute("do", members("{}"))).await.unwrap();
    assert_eq!(lazy.handle.snapshot().started, 1);
    lazy.close().await;
    eager.close().await;
}
