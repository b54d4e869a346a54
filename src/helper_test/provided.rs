//! Tests a helper that is a provider.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use quartermaster_actors::child::Orphans;
use quartermaster_actors::provider::{
    CallOutcome, JsonAction, ProviderCall, ProviderEvent, ProviderHandle, ProviderParts, ProviderReply,
    ProviderRequest,
};
use quartermaster_proto::helper::{HelperReply, PROVISION, reply_of_outputs, schema_problems};
use quartermaster_proto::provider::Value;
use zeroize::Zeroizing;

use super::report::HelperReport;
use crate::app::settings;
use crate::config::Config;

/// Starts the provider, makes one call and stops it. Returns its reply, or why there is none.
pub fn call_once(
    config: &Config,
    limit: Duration,
    input: &[u8],
    report: &mut HelperReport,
) -> Result<HelperReply, String> {
    actix_rt::System::new().block_on(async {
        let stderr: Arc<Mutex<Vec<String>>> = Arc::default();
        let lines = Arc::clone(&stderr);
        let record = Arc::new(move |event: ProviderEvent| {
            let line = match event {
                ProviderEvent::Log(_, line) => line.text,
                ProviderEvent::Warning(_, what) => format!("(provider: {what})"),
                _ => return,
            };
            lines.lock().unwrap_or_else(PoisonError::into_inner).push(line);
        });
        let mut settings = settings::helper_provider(config);
        "test".clone_into(&mut settings.run);
        // Don't restart it after a failure.
        settings.restart.limit = 1;
        let provider =
            ProviderHandle::start_alone(ProviderParts::new(settings, record, Orphans::unadopted()));

        let reply = provision(&provider, config, limit, input, report).await;
        provider.close(Duration::ZERO).await;
        report.stderr = std::mem::take(&mut *stderr.lock().unwrap_or_else(PoisonError::into_inner));
        reply
    })
}

async fn provision(
    provider: &ProviderHandle,
    config: &Config,
    limit: Duration,
    input: &[u8],
    report: &mut HelperReport,
) -> Result<HelperReply, String> {
    report.answered(None);
    let schema = provider.start().await.map_err(|error| format!("the provider did not start: {error}"))?;
    let problems = schema_problems(&schema, config.features);
    if !problems.is_empty() {
        return Err(format!("the provider cannot be used as a helper: {}", problems.join("; ")));
    }
    let relayed = JsonAction {
        action: PROVISION.to_owned(),
        attrs: Zeroizing::new(input.to_vec()),
        ..JsonAction::default()
    };
    let call =
        ProviderCall { request: ProviderRequest::ExecuteJson(relayed), timeout: Some(limit), about: None };
    let begun = Instant::now();
    let answer = provider.call(call, None).await;
    report.took = begun.elapsed();
    let outputs = match answer {
        Ok(ProviderReply::Executed(done)) => Value::Object(done.outputs),
        Ok(_) => Value::Null,
        Err(mut error) => {
            if error.outcome == CallOutcome::Unknown {
                // It may quote standard output, which can contain secrets.
                error.error.detail = None;
            }
            return Err(error.to_string());
        }
    };
    report.answered(Some(&Zeroizing::new(outputs.to_json())));
    reply_of_outputs(&outputs).map_err(|error| format!("the outputs are invalid: {error}"))
}
