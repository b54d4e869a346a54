//! Tests a long-running helper (provider) with the helper runner.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_actors::control::RunState;
use quartermaster_actors::helper::{
    HelperError, HelperHandle, HelperParts, HelperRun, HelperSettings, RunHelper,
};
use quartermaster_actors::metrics::Recorder;
use quartermaster_common::child::Orphans;
use quartermaster_proto::choria::Identity;
use quartermaster_providers::provider::{ProviderHandle, ProviderSettings};
use quartermaster_test_support::files::set_mode;
use quartermaster_test_support::require;
use quartermaster_test_support::wait::eventually;
use tempfile::TempDir;
use tokio::sync::watch;

struct Helper {
    dir: TempDir,
    provider: ProviderHandle,
    handle: HelperHandle,
    state: watch::Sender<RunState>,
}

impl Helper {
    /// Runs this Python code. If it ends, it is not started again within the test.
    fn of(code: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let program = dir.path().join("provider");
        fs::write(dir.path().join("kit.py"), include_str!("../../crates/providers/tests/host/kit.py"))
            .unwrap();
        fs::write(&program, format!("#!{} -Ss\nfrom kit import *\n{code}\n", require::python().display()))
            .unwrap();
        set_mode(&program, 0o755);
        let mut settings = ProviderSettings::new("dns", program).with_environment();
        settings.restart.min = Duration::from_hours(24 * 365);
        settings.restart.max = settings.restart.min;
        // An interpreter starts slowly on a busy machine.
        settings.timeouts.describe = Duration::from_secs(30);
        let provider = ProviderHandle::start_alone(settings.into_parts(Arc::new(drop), Orphans::unadopted()));

        let (state, run_state) = watch::channel(RunState::working());
        let settings = HelperSettings::new("/opt/site-helper", Vec::new());
        let parts =
            HelperParts::new(settings, run_state, Recorder::new("test").unwrap(), Orphans::unadopted());
        let handle = HelperHandle::start_alone(parts.provided(provider.clone()));
        Self { dir, provider, handle, state }
    }

    /// The lines of a file that the provider has written.
    fn lines(&self, name: &str) -> Vec<String> {
        fs::read_to_string(self.dir.path().join(name)).unwrap().lines().map(str::to_owned).collect()
    }

    async fn ask(&self) -> Result<HelperRun, HelperError> {
        let input = b"{\"identity\":\"web1\",\"csr\":null,\"inventory\":\"{}\",\"jwt\":null}".to_vec();
        let run = self.handle.run(RunHelper { identity: Identity::parse("web1").unwrap(), input });
        run.await.map_err(|failed| failed.error)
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
    let helper = Helper::of(&text);
    let run = helper.ask().await.unwrap();
    assert_eq!((run.reply.msg.as_str(), run.reply.defer, run.exited), ("hello", true, false));
    let error = helper.ask().await.unwrap_err().chain();
    assert!(
        error.contains("/opt/site-helper") && error.contains("`configuration[\"a\"]` should be a string"),
        "{error}"
    );
    let frame = helper.lines("received").into_iter().nth(2).unwrap();
    assert_eq!(
        frame,
        r#"{"id":3,"method":"execute","params":{"action":"provision","attrs":{"identity":"web1","inventory":"{}"}}}"#
    );
    helper.provider.close(Duration::ZERO).await;
}

#[actix::test]
async fn start_errors_are_reported_at_once_and_a_pause_ends_the_wait_for_a_restart() {
    let helper = Helper::of("note('starts'); sys.exit(1)");
    let error = helper.ask().await.unwrap_err().chain();
    assert!(error.contains("exited with status 1"), "{error}");
    let pause = async {
        eventually("it waits", || helper.provider.snapshot().queued == 1).await;
        helper.state.send_replace(RunState { leading: false, ..RunState::working() });
    };
    let (end, ()) = tokio::join!(helper.ask(), pause);
    let error = end.unwrap_err();
    assert!(matches!(&error, HelperError::Paused { .. }), "{error:?}");
    assert!(error.to_string().contains("/opt/site-helper"), "{error}");
    eventually("the call has left the provider's queue", || helper.provider.snapshot().queued == 0).await;
    assert_eq!(helper.lines("starts").len(), 1);
    helper.provider.close(Duration::ZERO).await;
}
