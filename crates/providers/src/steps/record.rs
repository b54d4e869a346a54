//! The records of provider steps: before a call is sent, after its response, and when it is undone. From
//! them, a run can be continued or undone after a crash.
//!
//! The caller stores them and encrypts their secrets. Only the fields that serde skips may be secret; `split`
//! encodes them separately.

use quartermaster_kit::provider::{Invocation, Limits, Members, Value};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// Limits for parsing records. The data was already checked when the provider sent it.
const LIMITS: Limits =
    Limits { max_bytes: usize::MAX, max_depth: Limits::PROVIDER.max_depth, max_items: 10_000_000 };

/// A record. Only values of the types [`Members`] and [`Invocation`] may contain secrets; strings don't.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "t", rename_all = "snake_case")]
pub enum LedgerRecord {
    /// The steps of a run start.
    Began {
        /// The id of the run. All keys start with it.
        run: String,
        /// Values that later steps refer to, besides the outputs of earlier ones; `None` if they could not be
        /// saved.
        #[serde(skip)]
        scope: Option<Members>,
    },
    /// A step is about to be sent. Without a later record, its outcome is unknown.
    Sent {
        step: String,
        /// The provider's name in the configuration.
        provider: String,
        action: String,
        /// By this key the provider can look the call up. The same for all attempts of this step in this run.
        key: String,
        /// Number of the attempt, from 1.
        attempt: u32,
        /// Unix time in milliseconds.
        at_ms: i64,
        /// `None` if they could not be saved.
        #[serde(skip)]
        attrs: Option<Members>,
    },
    Ok {
        step: String,
        /// Duration in milliseconds.
        ms: u64,
        /// `None` if they could not be saved.
        #[serde(skip)]
        outputs: Option<Members>,
        /// The calls that undo the step, in order; `None` if they could not be saved.
        #[serde(skip)]
        undo: Option<Vec<Invocation>>,
    },
    /// A step failed or was certainly not executed.
    Failed {
        step: String,
        /// Contains no secrets.
        error: String,
        /// True if the step certainly had no effect.
        clean: bool,
        /// Calls that clean up after the failed step.
        #[serde(skip)]
        undo: Option<Vec<Invocation>>,
    },
    /// A step was skipped: its condition is false, or its attributes could not be evaluated and its failure
    /// is ignored.
    Skipped {
        step: String,
        /// The error, if there was one. Contains no secrets.
        why: Option<String>,
    },
    /// All steps are undone from here on.
    Undoing {
        /// Contains no secrets.
        why: String,
    },
    /// An undo call is about to be sent.
    UndoSent {
        step: String,
        /// Position among the step's undo calls, from 0.
        index: usize,
        /// Number of the attempt, from 1.
        attempt: u32,
    },
    /// An undo call succeeded, or there was nothing to undo.
    Undone {
        step: String,
        /// Position among the step's undo calls, from 0.
        index: usize,
    },
    /// An undo call failed or was certainly not executed.
    UndoFailed {
        step: String,
        /// Position among the step's undo calls, from 0.
        index: usize,
        /// Contains no secrets.
        error: String,
    },
    /// The call of the last `Sent` or `UndoSent` was not sent, because the run was stopped while that record
    /// was written. After `Failed`, it says that the step is to be sent again.
    NotSent {
        step: String,
        /// Position among the step's undo calls; `None` for the step itself.
        index: Option<usize>,
    },
    /// An operator has decided about all unknown outcomes: steps count as not executed, and undo calls are
    /// sent again.
    Decided,
}

impl LedgerRecord {
    /// Encodes the record as two JSON texts: the public part, and the secrets, if there are any.
    pub fn split(&self) -> (String, Option<Zeroizing<String>>) {
        let mut secret = Members::new();
        let (values, undo) = match self {
            Self::Began { scope, .. } => (Some(("scope", scope)), None),
            Self::Sent { attrs, .. } => (Some(("attrs", attrs)), None),
            Self::Ok { outputs, undo, .. } => (Some(("outputs", outputs)), undo.clone()),
            Self::Failed { undo, .. } => (None, undo.clone()),
            _ => (None, None),
        };

        if let Some((name, Some(members))) = values {
            secret.insert(name.to_owned(), Value::Object(members.clone()));
        }
        if let Some(undo) = undo {
            secret.insert("undo".to_owned(), undo.into_iter().map(Value::from).collect());
        }

        // The public part contains only strings and numbers, so this can't fail.
        let public = serde_json::to_string(self).unwrap_or_default();
        let secret = (!secret.is_empty()).then(|| Zeroizing::new(Value::Object(secret).to_json()));
        (public, secret)
    }

    /// Restores a record from both parts. Secrets that can't be read become `None`. Returns `None` if the
    /// public part is invalid.
    pub fn join(public: &str, secret: Option<&str>) -> Option<Self> {
        let mut record: Self = serde_json::from_str(public).ok()?;

        let secret = secret.and_then(|secret| Value::from_json(secret, &LIMITS).ok());
        let members = |name| secret.as_ref()?.get(name)?.as_object().cloned();
        let calls = || secret.as_ref()?.get("undo")?.as_list()?.iter().map(invocation).collect();

        match &mut record {
            Self::Began { scope, .. } => *scope = members("scope"),
            Self::Sent { attrs, .. } => *attrs = members("attrs"),
            Self::Ok { outputs, undo, .. } => (*outputs, *undo) = (members("outputs"), calls()),
            Self::Failed { undo, .. } => *undo = calls(),
            _ => {}
        }

        Some(record)
    }

    pub fn step(&self) -> Option<&str> {
        match self {
            Self::Sent { step, .. }
            | Self::Ok { step, .. }
            | Self::Failed { step, .. }
            | Self::Skipped { step, .. }
            | Self::UndoSent { step, .. }
            | Self::NotSent { step, .. }
            | Self::Undone { step, .. }
            | Self::UndoFailed { step, .. } => Some(step),
            Self::Began { .. } | Self::Undoing { .. } | Self::Decided => None,
        }
    }
}

fn invocation(value: &Value) -> Option<Invocation> {
    let attrs = value.get("attrs")?.as_object()?.clone();
    Some(Invocation { action: value.get("action")?.as_str()?.to_owned(), attrs })
}
