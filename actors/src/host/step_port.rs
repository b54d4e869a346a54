//! Makes the provider calls of one server's steps, and keeps the provider's explanation of a failed call for the
//! operator. `provider_steps.rs` sends all its calls through this wrapper.
//!
//! The explanation is the provider's `detail` and the last lines of its standard error, with the server's secrets
//! masked. Standard output may contain a credential, and is never kept.

use std::sync::Arc;

use quartermaster_common::child::printable;
use quartermaster_kit::provider::{Executed, LookupResult, Mask};
use quartermaster_proto::choria::Identity;
use quartermaster_providers::provider::CallError;
use quartermaster_providers::steps::{Boxed, StepCall, StepPort};

use super::progress::{AttemptProgress, STEP_PREFIX, UNDO_PREFIX};
use crate::journal::attempts::StepFailure;

// limit: the explanation of a failed step: {} lines each of its detail and its standard error
const MAX_LINES: usize = 10;
// limit: the explanation of a failed step: {bytes} for each line
const MAX_LINE: usize = 300;

#[derive(Clone)]
pub(super) struct ServerStepPort {
    pub providers: Arc<dyn StepPort>,
    pub server: Identity,
    pub mask: Mask,
    pub progress: AttemptProgress,
}

impl StepPort for ServerStepPort {
    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        let step = format!("{}{}", if call.is_undo { UNDO_PREFIX } else { STEP_PREFIX }, call.step);
        let result = self.providers.execute_for(self.server.as_str(), call);
        let port = self.clone();

        Box::pin(async move {
            let mut result = result.await;
            // This result replaces that of an earlier try of the step, so a success leaves no explanation.
            port.progress.forget_failed_step(&step);
            if let Err(error) = &mut result
                && let Some(failed) = extract_explanation(step, error, &port.mask)
            {
                port.progress.note_failed_step(failed);
            }
            result
        })
    }

    fn lookup(&self, provider: String, key: String) -> Boxed<Result<LookupResult, CallError>> {
        self.providers.lookup(provider, key)
    }

    fn repeatable(&self, provider: String, action: String) -> Boxed<Result<bool, CallError>> {
        self.providers.repeatable(provider, action)
    }

    fn is_builtin(&self, provider: &str) -> bool {
        self.providers.is_builtin(provider)
    }
}

/// Returns the provider's explanation of a failed call, or `None` if it gave none. Also appends the explanation's last
/// line to the message of `error`.
fn extract_explanation(step: String, error: &mut CallError, mask: &Mask) -> Option<StepFailure> {
    // An error with a `host_code` was raised by us and not by the provider, for example for an invalid response. Its
    // detail may quote standard output, and is left out.
    let detail = error.error.detail.as_deref().filter(|_| error.host_code().is_none());
    let detail = last_lines(mask.text(detail.unwrap_or_default()).lines(), mask);
    let stderr = last_lines(error.stderr.iter().map(String::as_str), mask);

    let message_suffix = match (stderr.last(), detail.last()) {
        (Some(line), _) => format!("; last line on standard error: {line}"),
        (None, Some(line)) => format!(": {line}"),
        (None, None) => return None,
    };
    error.error.message.push_str(&message_suffix);
    Some(StepFailure { step, detail: (!detail.is_empty()).then(|| detail.join("\n")), stderr })
}

/// The last lines that are not blank, each masked and cut to `MAX_LINE`. `Mask::beginning` also masks a secret that
/// extends beyond the cut.
fn last_lines<'a>(lines: impl DoubleEndedIterator<Item = &'a str>, mask: &Mask) -> Vec<String> {
    let last = lines.rev().filter(|line| !line.trim().is_empty()).take(MAX_LINES);
    let mut kept: Vec<_> = last.map(|line| printable(mask.beginning(line, MAX_LINE).as_bytes())).collect();
    kept.reverse();
    kept
}

#[cfg(test)]
mod tests {
    use quartermaster_kit::provider::{ErrorCode, HostCode, ProviderError, Value};
    use quartermaster_providers::provider::CallOutcome;

    use super::*;

    #[test]
    fn secret_is_masked_where_its_line_is_cut() {
        let secret = "s3cret".repeat(20);
        let mut error = CallError::answered(ProviderError::new(ErrorCode::Denied, "refused"));
        error.stderr = (1..=11).map(|number| number.to_string()).collect();
        error.stderr.push(format!("{}{secret}", ".".repeat(290)));

        let failed =
            extract_explanation(String::new(), &mut error, &Mask::new([&Value::from(secret.as_str())]))
                .unwrap();

        assert_eq!((failed.stderr.len(), failed.stderr[0].as_str()), (10, "3"));
        assert_eq!(failed.stderr[9], format!("{}***", ".".repeat(290)));
    }

    #[test]
    fn quoted_standard_output_is_not_kept() {
        let mut error = CallError::host(CallOutcome::Unknown, HostCode::BadFrame, "not a frame");
        error.error.detail = Some("token=s3cret".to_owned());

        assert_eq!(extract_explanation(String::new(), &mut error, &Mask::default()), None);
        assert_eq!(error.message(), "not a frame");
    }
}
