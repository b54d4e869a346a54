//! Tests a long-running helper (provider) with the helper runner.

use std::time::Duration;

use quartermaster_actors::control::RunState;
use quartermaster_actors::helper::{
    HelperError, HelperHandle, HelperParts, HelperRun, HelperSettings, RunHelper,
};
use quartermaster_actors::metrics::Recorder;
use quartermaster_proto::choria::Identity;
use quartermaster_runtime::child::Orphans;
use tokio::sync::watch;

use super::support::{Bench, Site, eventually, limited, provider};

struct Helper {
    bench: Bench,
    handle: HelperHandle,
    state: watch::Sender<RunState>,
}

impl Helper {
    fn of(site: Site) -> Self {
        let bench = site.run();
        let (state, run_state) = watch::channel(RunState::working());
        let settings = HelperSettings::new("/opt/site-helper", Vec::new());
        let parts =
            HelperParts::new(settings, run_state, Recorder::new("test").unwrap(), Orphans::unadopted());
        let handle = HelperHandle::start_alone(parts.provided(bench.handle.clone()));
        Self { bench, handle, state }
    }

    async fn ask(&self) -> Result<HelperRun, HelperError> {
        let input = b"{\"identity\":\"web1\",\"csr\":null,\"inventory\":\"{}\",\"jwt\":null}".to_vec();
        let run = self.handle.run(RunHelper { identity: Identity::parse("web1").unwrap(), input });
        limited(run).await.map_err(|failed| failed.error)
    }
}

const SCHEMA: &str = "\
attrs = {'identity': {'type': 'string'}, 'inventory': {'type': 'string'}, 'jwt': {'type': 'any'}}
schema = dict(LOOSE, actions={'provision': {'attrs': attrs, 'outputs': {'type': 'any'}}})
";

#[actix::test]
async fn the_outputs_are_the_reply_and_errors_name_the_key() {
    let text = format!(
        "{SCHEMA}\nanswers = [{{'msg': 'hello', 'defer': True}}, {{'configuration': {{'a': 1}}}}]\nserve(schema, lambda id, params: ok(id, {{'outputs': answers.pop(0)}}))"
    );
    let site = provider(&text);
    let helper = Helper::of(site);
    let run = helper.ask().await.unwrap();
    assert_eq!((run.reply.msg.as_str(), run.reply.defer, run.exited), ("hello", true, false));
    let error = helper.ask().await.unwrap_err().chain();
    assert!(
        error.contains("/opt/site-helper") && error.contains("`configuration[\"a\"]` should be a string"),
        "{error}"
    );
    let frame = helper.bench.received().into_iter().nth(2).unwrap();
    assert_eq!(
        frame,
        r#"{"id":3,"method":"execute","params":{"action":"provision","attrs":{"identity":"web1","inventory":"{}"}}}"#
    );
    helper.bench.close().await;
}

#[actix::test]
async fn start_errors_are_reported_at_once_and_a_pause_ends_the_wait_for_a_restart() {
    let site = provider("note('starts'); sys.exit(1)");
    let site = site.with(|settings| {
        // The delay is random. Make it so long that the test always ends before.
        settings.restart.min = Duration::from_hours(24 * 365);
        settings.restart.max = settings.restart.min;
    });
    let helper = Helper::of(site);
    let error = helper.ask().await.unwrap_err().chain();
    assert!(error.contains("exited with status 1"), "{error}");
    let pause = async {
        eventually("it waits", || helper.bench.handle.snapshot().queued == 1).await;
        helper.state.send_replace(RunState { leading: false, ..RunState::working() });
    };
    let (end, ()) = tokio::join!(helper.ask(), pause);
    let error = end.unwrap_err();
    assert!(matches!(&error, HelperError::Paused { .. }), "{error:?}");
    assert!(error.to_string().contains("/opt/site-helper"), "{error}");
    eventually("the call has left the provider's queue", || helper.bench.handle.snapshot().queued == 0).await;
    assert_eq!(helper.bench.file("starts").lines().count(), 1);
    helper.bench.close().await;
}
