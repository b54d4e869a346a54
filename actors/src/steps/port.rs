//! The interface through which steps call providers.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use quartermaster_proto::provider::{
    CallContext, ErrorCode, Execute, Executed, HostCode, LookupResult, Members, UndoRequest,
};

use crate::provider::{
    CallError, CallOutcome, ProgressSink, ProviderCall, ProviderHandle, ProviderReply, ProviderRequest,
    absolute_paths,
};

/// A boxed future that is not `Send`.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T>>>;

/// A provider call for a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepCall {
    pub step: String,
    /// The provider's name in the configuration.
    pub provider: String,
    pub action: String,
    /// May contain secrets.
    pub attrs: Members,
    /// Whether the response should contain an undo.
    pub undo: UndoRequest,
    /// True if this call undoes an earlier one.
    pub is_undo: bool,
    /// Identifies the call. All attempts use the same key.
    pub key: String,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// `None` uses the timeout of the action or the provider.
    pub timeout: Option<Duration>,
}

pub trait StepPort: Send + Sync {
    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>>;
    /// Looks up the outcome of the call with this key.
    fn lookup(&self, provider: String, key: String) -> Boxed<Result<LookupResult, CallError>>;
    /// Asks whether an action is idempotent, so that it can be repeated with the same attributes.
    fn repeatable(&self, provider: String, action: String) -> Boxed<Result<bool, CallError>>;
}

/// The providers of a site by their names in the configuration.
#[derive(Debug, Clone, Default)]
pub struct Providers {
    handles: BTreeMap<String, ProviderHandle>,
}

impl Providers {
    pub fn new(handles: impl IntoIterator<Item = ProviderHandle>) -> Self {
        Self { handles: handles.into_iter().map(|handle| (handle.name().to_owned(), handle)).collect() }
    }

    fn get(&self, name: &str) -> Result<ProviderHandle, CallError> {
        self.handles.get(name).cloned().ok_or_else(|| {
            let message = format!("the provider `{name}` no longer exists");
            CallError::host(CallOutcome::NotSent, HostCode::Closed, message)
        })
    }

    /// Executes a call. If `cancelled` completes first, cancels it; its answer then says what was done.
    pub fn execute_until(
        &self,
        call: StepCall,
        progress: Option<ProgressSink>,
        cancelled: impl Future<Output = ()> + 'static,
    ) -> Boxed<Result<Executed, CallError>> {
        let handle = self.get(&call.provider);
        Box::pin(async move {
            let handle = handle?;
            let StepCall { step, action, mut attrs, undo, key, attempt, timeout, is_undo, .. } = call;
            // Undo calls come from the provider itself, so their paths are already absolute.
            if !is_undo && let Some(declared) = handle.start().await?.actions.get(&action) {
                absolute_paths(&declared.attrs, &mut attrs, handle.folder());
            }
            let run = key.split('/').next().unwrap_or_default().to_owned();
            let context = CallContext { run, step, attempt, key, deadline_ms: None, traceparent: None };
            let request = ProviderRequest::Execute(Execute { action, attrs, undo, context: Some(context) });
            let call = ProviderCall { request, timeout, about: None };
            let reply = handle.call_until(call, progress, cancelled).await?;
            reply.executed().ok_or_else(|| unexpected_reply(CallOutcome::Unknown))
        })
    }
}

impl StepPort for Providers {
    fn execute(&self, call: StepCall) -> Boxed<Result<Executed, CallError>> {
        self.execute_until(call, None, std::future::pending())
    }

    fn lookup(&self, provider: String, key: String) -> Boxed<Result<LookupResult, CallError>> {
        let handle = self.get(&provider);
        Box::pin(async move {
            match handle?.call(ProviderCall::new(ProviderRequest::Lookup(key)), None).await? {
                ProviderReply::Found(found) => Ok(found),
                _ => Err(unexpected_reply(CallOutcome::NotSent)),
            }
        })
    }

    fn repeatable(&self, provider: String, action: String) -> Boxed<Result<bool, CallError>> {
        let handle = self.get(&provider);
        Box::pin(async move {
            let schema = handle?.start().await?;
            Ok(schema.actions.get(&action).is_some_and(|action| action.idempotent))
        })
    }
}

fn unexpected_reply(outcome: CallOutcome) -> CallError {
    CallError::refused(ErrorCode::InternalError, "the response belongs to another request")
        .with_outcome(outcome)
}
