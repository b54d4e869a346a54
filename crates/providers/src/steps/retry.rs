//! When a step's call to its provider is made again, and after what delay. A failed step is only repeated if it had
//! no effect.

use std::time::Duration;

use quartermaster_common::backoff::Backoff;
use quartermaster_kit::provider::{DoneState, ErrorCode, ProviderError};
use rand::RngExt as _;

/// How the attempts of a call follow each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepRetry {
    /// The longest delay after the first attempt. It doubles with each further attempt.
    pub base: Duration,
    /// The longest delay after any attempt.
    pub max: Duration,
    /// The errors after which a step is retried, besides those that the protocol defines as temporary. A listed
    /// error counts as having had no effect, unless the provider says otherwise.
    pub codes: Vec<ErrorCode>,
}

impl StepRetry {
    pub const DEFAULT: Self =
        Self { base: Duration::from_secs(1), max: Duration::from_secs(30), codes: Vec::new() };

    /// For `builtin/exec`. A command can't say whether its failure is temporary, so the operator does with `tries`.
    pub(super) fn of_failed_commands() -> Self {
        Self { codes: vec![ErrorCode::ExecuteFailed], ..Self::DEFAULT }
    }

    /// The delay after `attempts_made` attempts, unless the provider specifies one. It is random, so that many calls
    /// are not retried at the same time.
    pub(super) fn delay(&self, attempts_made: u32) -> Duration {
        let longest = Backoff { first: self.base, cap: self.max }.delay(attempts_made.saturating_sub(1));
        longest.mul_f64(rand::rng().random())
    }

    /// Whether a step that failed with this code is retried, if it had no effect.
    pub(super) fn covers(&self, code: &ErrorCode) -> bool {
        code.may_retry() || self.codes.contains(code)
    }

    /// Whether a step that failed certainly had no effect.
    pub(super) fn had_no_effect(&self, error: &ProviderError) -> bool {
        let by_code = error.code.nothing_done() || self.codes.contains(&error.code);
        // What the provider says about its progress overrides the code. If it returns a call to undo its
        // work, it has changed something.
        let nothing_done = error.more.state.map_or(by_code, |state| state == DoneState::None);
        nothing_done && error.more.undo.is_none()
    }
}
