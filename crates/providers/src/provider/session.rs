//! What was negotiated with one process: its schema and the extensions of both sides. Checks and converts the
//! values in requests and replies, and remembers the secrets among them for masking.
//!
//! Secrets are registered before their request is written and while their reply is read, so that logs, errors
//! and traces show `***` in their place. Those of the configuration are kept for good, and those of a call
//! for at least `REMEMBERED_CALLS` more calls.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_kit::provider::{
    ActionSchema, AnyEncoding, AttrSchema, Attrs, Call, CallContext, CallId, Configure, Declared as _,
    EncodeError, EncodedFrame, ErrorCode, Execute, Executed, Extension, HostCode, HostHello, HostOffer,
    Invocation, Mask, Members, Request, Schema, Type, UndoRequest, ValidationError, Value, encode,
    encode_raw_action, excerpt,
};
use quartermaster_kit::time::whole_ms;
use serde_json::value::RawValue;

use super::call::{CallError, CallOutcome, JsonAction};
use super::settings::ProviderSettings;

/// Configuration attributes whose names contain one of these are treated as secrets even if the schema
/// doesn't mark them as sensitive.
const SECRET_NAMES: [&str; 7] =
    ["password", "passwd", "secret", "token", "private_key", "api_key", "credential"];

#[derive(Debug)]
pub(super) struct ProviderSession {
    pub settings: Arc<ProviderSettings>,
    masks: Masks,
    pub schema: Arc<Schema>,
    /// `None` if the provider declares no extensions.
    host: Option<HostHello>,
}

impl ProviderSession {
    /// Combines the schema of a process with our settings.
    pub(crate) fn negotiate(
        schema: Arc<Schema>,
        settings: Arc<ProviderSettings>,
        masks: Masks,
    ) -> Result<Self, CallError> {
        let max_in_flight = u32::try_from(settings.max_in_flight()).unwrap_or(u32::MAX);
        let offer = HostOffer::new(max_in_flight, settings.max_frame_bytes);
        let host = schema.extensions.as_ref().map(|extensions| offer.agree(extensions)).transpose();
        let host = host.map_err(|mut error| {
            error.message = format!("provider `{}`: {}", settings.name, error.message);
            CallError::new(CallOutcome::NotSent, error)
        })?;

        Ok(Self { settings, masks, schema, host })
    }

    /// Whether both sides support this extension.
    pub(super) fn has(&self, extension: Extension) -> bool {
        self.host.as_ref().is_some_and(|host| host.has(extension))
    }

    /// Maximum number of open calls.
    pub(super) fn max_in_flight(&self) -> usize {
        self.host.as_ref().map_or(1, |host| usize::try_from(host.max_in_flight).unwrap_or(usize::MAX))
    }

    /// Builds the `configure` request. Registers the secrets in the configuration for masking.
    pub(super) fn configure(&self, id: CallId) -> Result<EncodedFrame, CallError> {
        let declared = &self.schema.config;
        let mut config = self.settings.config.0.clone();
        absolute_paths(declared, &mut config, &self.settings.folder);

        let is_secret = |name: &str| SECRET_NAMES.iter().any(|part| name.to_ascii_lowercase().contains(part));
        let by_name = config.iter().filter(|(name, _)| is_secret(name)).map(|(_, value)| value);
        self.masks.cover_config(declared.sensitive(&config).into_iter().chain(by_name));

        let config = declared.check(&config).map_err(|complaints| self.invalid("config", &complaints))?;
        let configure = Configure { config: declared.write(config), host: self.host.clone() };
        self.encode(&Request { id, call: Call::Configure(configure) }, "configure")
    }

    /// Encodes a request as a frame, one line of JSON. `name` is for the error.
    pub(super) fn encode(&self, request: &Request, name: &str) -> Result<EncodedFrame, CallError> {
        encode(request, &self.settings.limits()).map_err(|error| self.too_large(error, name))
    }

    /// Prepares an action for sending: checks its attributes against the schema. Attributes of an action that
    /// the schema doesn't declare are sent unchecked: an undo may use such an action.
    pub(super) fn check_execute(
        &self,
        execute: &Execute,
        limit: Option<Duration>,
    ) -> Result<Execute, CallError> {
        let Execute { action, attrs, undo, context } = execute;
        self.mask_attrs(action, attrs);
        let attrs = match self.schema.actions.get(action) {
            Some(declared) => {
                let invalid = |errors: Vec<_>| self.invalid(&format!("`{action}`"), &errors);
                declared.attrs.write(declared.attrs.check(attrs).map_err(invalid)?)
            }
            None => attrs.clone(),
        };

        let context = self.context_to_send(context.as_ref(), limit);
        Ok(Execute { action: action.clone(), attrs, undo: *undo, context })
    }

    /// The origin of a call, if the provider wants to know it. A builtin gets it without declaring that, which
    /// would change the digest of its schema.
    fn context_to_send(&self, context: Option<&CallContext>, limit: Option<Duration>) -> Option<CallContext> {
        let context = context.filter(|_| self.has(Extension::CallContext) || self.settings.is_builtin())?;
        Some(CallContext { deadline_ms: limit.map(whole_ms), ..context.clone() })
    }

    /// Registers the secrets in these attributes for masking.
    pub(crate) fn mask_attrs(&self, action: &str, attrs: &Members) {
        if let Some(declared) = self.schema.actions.get(action) {
            self.masks.cover_call(declared.attrs.sensitive(attrs));
        }
    }

    /// Encodes a [`JsonAction`], whose attributes are still JSON text. Those that the schema doesn't declare
    /// are dropped, and the others are only parsed if some have to be converted or masked.
    pub(crate) fn encode_json_action(
        &self,
        id: CallId,
        json_action: &JsonAction,
        limit: Option<Duration>,
    ) -> Result<EncodedFrame, CallError> {
        let JsonAction { action, attrs, context } = json_action;
        let Some(declared) = self.schema.actions.get(action) else {
            let message = format!("provider `{}` has no action `{action}`", self.settings.name);
            return Err(CallError::refused(ErrorCode::UnknownAction, message));
        };

        let refused = |what: &str| {
            let message = format!("provider `{}`, `{action}`: {what}", self.settings.name);
            CallError::refused(ErrorCode::ValidationFailed, message)
        };

        let mut texts: AttrTexts<'_> =
            serde_json::from_slice(attrs).map_err(|_| refused("the attributes are not a JSON object"))?;
        // These attributes are the input of a helper, the program that decides on a server's configuration.
        // There, null means that the value is absent.
        texts.retain(|_, text| text.get() != "null");

        if let Some(attrs) = raw_attrs(declared, &texts) {
            let context = self.context_to_send(context.as_ref(), limit);
            let frame = encode_raw_action(id, action, &attrs, context.as_ref(), &self.settings.limits());
            return frame.map_err(|error| self.too_large(error, action));
        }

        let mut attrs = Members::new();
        for (name, text) in texts.iter().filter(|(name, _)| declared.attrs.contains_key(name.as_ref())) {
            let value = Value::from_json(text.get(), &self.settings.limits())
                .map_err(|error| refused(&format!("{name}: {error}")))?;
            attrs.insert(name.clone().into_owned(), value);
        }

        let execute =
            Execute { action: action.clone(), attrs, undo: UndoRequest::Never, context: context.clone() };
        self.encode(&Request { id, call: Call::Execute(self.check_execute(&execute, limit)?) }, action)
    }

    /// Checks the undo that a provider returned and registers its secrets for masking. Returns warnings if
    /// something is wrong with it.
    pub(super) fn read_undo(&self, undo: &mut Option<Invocation>) -> Vec<String> {
        let Some(call) = undo else { return Vec::new() };
        let warning = self.schema.read_undo(call);
        self.mask_attrs(&call.action, &call.attrs);
        warning.iter().map(ToString::to_string).collect()
    }

    /// Converts the outputs to the types in the schema and registers sensitive ones for masking. If they
    /// don't match, leaves them unchanged and adds a warning, or fails the call if the settings say so.
    pub(super) fn read_outputs(
        &self,
        action: &str,
        done: &mut Executed,
        warnings: &mut Vec<String>,
    ) -> Result<(), CallError> {
        let Some(declared) = self.schema.actions.get(action) else { return Ok(()) };

        let read = declared.read_outputs(&done.outputs).map(|outputs| done.outputs = outputs);
        if declared.outputs.as_ref().is_some_and(|outputs| outputs.sensitive) {
            self.masks.cover_call(done.outputs.values());
        }

        let Err(complaints) = read else { return Ok(()) };
        let what = format!(
            "the outputs of `{action}` do not match the schema: {}",
            ValidationError::join(&complaints)
        );

        if !self.settings.strict_outputs {
            warnings.push(what);
            return Ok(());
        }

        let mut error = self.settings.error(CallOutcome::Failed, HostCode::BadOutputs, &what);
        // The action has taken effect; this call undoes it.
        error.error.more.undo = done.undo.take();
        Err(error)
    }

    fn invalid(&self, place: &str, complaints: &[ValidationError]) -> CallError {
        let message =
            format!("provider `{}`, {place}: {}", self.settings.name, ValidationError::join(complaints));
        CallError::refused(ErrorCode::ValidationFailed, message)
    }

    fn too_large(&self, error: EncodeError, name: &str) -> CallError {
        let message = format!("provider `{}`, `{name}`: {error}", self.settings.name);
        CallError::host(CallOutcome::NotSent, HostCode::FrameTooLarge, message)
    }
}

/// Resolves relative paths among these values against `folder`.
pub(crate) fn absolute_paths(declared: &Attrs, values: &mut Members, folder: &Path) {
    for (name, _) in declared.iter().filter(|(_, attr)| attr.is_path) {
        if let Some(value) = values.get_mut(name) {
            *value = absolute_path(std::mem::take(value), folder);
        }
    }
}

/// Resolves a relative path against `folder`. A text that starts with a colon, such as `:memory:`, is not a
/// path.
pub fn absolute_path(value: Value, folder: &Path) -> Value {
    match value.as_str() {
        Some(path) if !path.is_empty() && !path.starts_with(':') => {
            folder.join(path).to_string_lossy().into_owned().into()
        }
        _ => value,
    }
}

type AttrTexts<'a> = BTreeMap<Cow<'a, str>, &'a RawValue>;

/// The declared attributes as JSON text, if all of them can be sent without parsing them.
fn raw_attrs<'a>(declared: &'a ActionSchema, texts: &AttrTexts<'a>) -> Option<Vec<(&'a str, &'a str)>> {
    let mut attrs = Vec::with_capacity(declared.attrs.len());
    for (name, attr) in &declared.attrs {
        match texts.get(name.as_str()).map(|text| text.get()) {
            Some(text) if accepts_raw_json(attr, text) => attrs.push((name.as_str(), text)),
            None if !attr.required && attr.default.is_none() => {}
            _ => return None,
        }
    }
    Some(attrs)
}

fn accepts_raw_json(attr: &AttrSchema, text: &str) -> bool {
    let fits = match attr.ty {
        // With the encoding `Cty`, the value must be wrapped as `{"value":…,"type":…}`.
        Type::Any => attr.any_encoding != AnyEncoding::Cty,
        Type::String => text.starts_with('"'),
        _ => false,
    };
    // Secrets have to be registered for masking, and choices have to be compared.
    fits && !attr.sensitive && attr.choices.is_empty()
}

/// The secrets of at least this many calls are remembered, since a provider may mention them long after the
/// call.
const REMEMBERED_CALLS: usize = 256;
/// Maximum length of text shown in an error, in bytes. A provider's text can be as long as a frame.
const MAX_SHOWN: usize = 64 * 1024;

/// The secrets of one provider. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(super) struct Masks {
    state: Arc<Mutex<MaskState>>,
}

#[derive(Debug, Default)]
struct MaskState {
    config: Mask,
    /// Secrets of the configuration and of recent calls.
    all: Mask,
    /// Like `all`, but without the older calls. Replaces `all` after `REMEMBERED_CALLS` more calls.
    newer: Mask,
    /// Number of calls in `newer`.
    calls: usize,
}

impl Masks {
    /// Begins with these permanent secrets.
    pub(super) fn of(mask: &Mask) -> Self {
        let state = MaskState { config: mask.clone(), all: mask.clone(), newer: mask.clone(), calls: 0 };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Masks these values permanently.
    pub(crate) fn cover_config<'a>(&self, values: impl IntoIterator<Item = &'a Value> + Clone) {
        let mut state = self.lock();
        state.config.cover(values.clone());
        state.all.cover(values.clone());
        state.newer.cover(values);
    }

    /// Masks these values of one call. They are forgotten after at least `REMEMBERED_CALLS` more calls.
    pub(crate) fn cover_call<'a>(&self, values: impl IntoIterator<Item = &'a Value> + Clone) {
        if values.clone().into_iter().next().is_none() {
            return;
        }

        let mut state = self.lock();
        if state.calls == REMEMBERED_CALLS {
            state.calls = 0;
            let config = state.config.clone();
            state.all = std::mem::replace(&mut state.newer, config);
        }

        state.calls += 1;
        state.all.cover(values.clone());
        state.newer.cover(values);
    }

    pub(super) fn text(&self, text: &str) -> String {
        self.lock().all.text(text)
    }

    /// Masks every secret and truncates the text to `MAX_SHOWN`.
    pub(super) fn text_truncated(&self, text: &str) -> String {
        let shown = self.lock().all.beginning(text, MAX_SHOWN);
        if text.len() > MAX_SHOWN { format!("{shown}…") } else { shown }
    }

    /// The beginning of a line that is not a frame, for the detail of an error.
    pub(super) fn excerpt(&self, line: &[u8]) -> String {
        excerpt(line, &self.lock().all)
    }

    fn lock(&self) -> MutexGuard<'_, MaskState> {
        self.state.lock()
    }
}
