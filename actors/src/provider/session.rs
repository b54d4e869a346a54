//! What was negotiated with one process: its schema and the extensions of both sides. Checks and converts the values in requests
//! and replies.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quartermaster_proto::provider::{
    self as wire, ActionSchema, AttrSchema, Attrs, CallContext, CallId, Cancel, Configure, Declared as _,
    EncodeError, ErrorCode, Execute, Executed, Extension, HostCode, HostHello, HostOffer, Invocation, Limits,
    Members, RawAction, Request, Schema, Type, UndoRequest, ValidationError, Value, encode, encode_cancel,
    encode_raw_action,
};
use quartermaster_proto::time::whole_ms;
use serde_json::value::RawValue;
use zeroize::Zeroizing;

use super::call::JsonAction;
use super::error::{CallError, CallOutcome};
use super::masks::Masks;
use super::settings::ProviderSettings;

/// Configuration attributes whose names contain one of these are treated as secrets even if the schema doesn't mark them as
/// sensitive.
const SECRET_NAMES: [&str; 7] =
    ["password", "passwd", "secret", "token", "private_key", "api_key", "credential"];

/// An encoded line, including the newline. May contain secrets.
pub type Frame = Zeroizing<Vec<u8>>;

/// The frame of a [`JsonAction`], or its parsed attributes if some have to be converted or masked.
pub enum JsonActionFrame {
    Unchanged(Frame),
    Parsed(Execute),
}

#[derive(Debug)]
pub struct ProviderSession {
    settings: Arc<ProviderSettings>,
    masks: Masks,
    schema: Arc<Schema>,
    /// `None` if the provider declares no extensions.
    host: Option<HostHello>,
}

impl ProviderSession {
    /// Combines the schema of a process with our settings.
    pub fn negotiate(
        schema: Arc<Schema>,
        settings: Arc<ProviderSettings>,
        masks: Masks,
    ) -> Result<Self, CallError> {
        let offer = HostOffer {
            name: "quartermaster".to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            extensions: Extension::ALL.to_vec(),
            max_in_flight: u32::try_from(settings.max_in_flight.get()).unwrap_or(u32::MAX),
            max_frame_bytes: settings.max_frame,
        };
        let host = schema.extensions.as_ref().map(|extensions| offer.agree(extensions)).transpose();
        let host = host.map_err(|mut error| {
            error.message = format!("provider `{}`: {}", settings.name, error.message);
            CallError::answered(error).with_outcome(CallOutcome::NotSent)
        })?;
        Ok(Self { settings, masks, schema, host })
    }

    pub fn settings(&self) -> &ProviderSettings {
        &self.settings
    }

    pub const fn schema(&self) -> &Arc<Schema> {
        &self.schema
    }

    /// Whether both sides support this extension.
    pub fn has(&self, extension: Extension) -> bool {
        self.host.as_ref().is_some_and(|host| host.has(extension))
    }

    /// Maximum number of open calls.
    pub fn max_in_flight(&self) -> usize {
        self.host.as_ref().map_or(1, |host| usize::try_from(host.max_in_flight).unwrap_or(usize::MAX))
    }

    /// Builds the `configure` request. Registers the secrets in the configuration for masking.
    pub fn configure(&self, id: CallId) -> Result<Frame, CallError> {
        let declared = &self.schema.config;
        let mut config = self.settings.config.clone();
        absolute_paths(declared, &mut config, &self.settings.folder);
        let is_secret = |name: &str| SECRET_NAMES.iter().any(|part| name.to_ascii_lowercase().contains(part));
        let by_name = config.iter().filter(|(name, _)| is_secret(name)).map(|(_, value)| value);
        self.masks.cover_config(declared.sensitive(&config).into_iter().chain(by_name));
        let config = declared.check(&config).map_err(|complaints| self.misfit("config", &complaints))?;
        let configure = Configure { config: declared.write(config), host: self.host.clone() };
        self.encode(&Request { id, call: wire::Call::Configure(configure) }, "configure")
    }

    pub fn encode(&self, request: &Request, name: &str) -> Result<Frame, CallError> {
        encode(request, &self.settings.limits()).map_err(|error| self.too_large(error, name))
    }

    /// Prepares an action for sending: checks its attributes against the schema. Attributes of an action that the schema doesn't
    /// declare are sent unchecked: an undo may use such an action.
    pub fn checked(&self, execute: &Execute, limit: Option<Duration>) -> Result<Execute, CallError> {
        let Execute { action, attrs, undo, context } = execute;
        self.mask_attrs(action, attrs);
        let attrs = match self.schema.actions.get(action) {
            Some(declared) => {
                let attrs = declared.attrs.check(attrs);
                declared
                    .attrs
                    .write(attrs.map_err(|complaints| self.misfit(&format!("`{action}`"), &complaints))?)
            }
            None => attrs.clone(),
        };
        let context = self.context(context.as_ref(), limit);
        Ok(Execute { action: action.clone(), attrs, undo: *undo, context })
    }

    /// The origin of a call, if the provider wants to know it.
    fn context(&self, context: Option<&CallContext>, limit: Option<Duration>) -> Option<CallContext> {
        let context = context.filter(|_| self.has(Extension::CallContext))?;
        Some(CallContext { deadline_ms: limit.map(whole_ms), ..context.clone() })
    }

    /// Registers the secrets in these attributes for masking.
    pub fn mask_attrs(&self, action: &str, attrs: &Members) {
        if let Some(declared) = self.schema.actions.get(action) {
            self.masks.cover_call(declared.attrs.sensitive(attrs));
        }
    }

    /// Builds the frame of a [`JsonAction`], or parses its attributes if they can't be sent unchanged.
    pub fn json_action(
        &self,
        id: CallId,
        json_action: &JsonAction,
        limit: Option<Duration>,
    ) -> Result<JsonActionFrame, CallError> {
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
        // In the input of a helper, null means that the value is absent.
        texts.retain(|_, text| text.get() != "null");
        if let Some(attrs) = unchanged(declared, &texts) {
            let context = self.context(context.as_ref(), limit);
            let relay = RawAction { action, attrs: &attrs, context: context.as_ref() };
            let frame = encode_raw_action(id, &relay, &self.settings.limits());
            return frame.map(JsonActionFrame::Unchanged).map_err(|error| self.too_large(error, action));
        }
        let mut attrs = Members::new();
        for (name, text) in texts.iter().filter(|(name, _)| declared.attrs.contains_key(name.as_ref())) {
            let value = Value::from_json(text.get(), &self.settings.limits())
                .map_err(|error| refused(&format!("{name}: {error}")))?;
            attrs.insert(name.clone().into_owned(), value);
        }
        let (action, context) = (action.clone(), context.clone());
        Ok(JsonActionFrame::Parsed(Execute { action, attrs, undo: UndoRequest::Never, context }))
    }

    /// Checks the undo that a provider returned and registers its secrets for masking. Returns a warning if something is wrong
    /// with it.
    pub fn read_undo(&self, undo: Option<&mut Invocation>) -> Option<String> {
        let undo = undo?;
        let warning = self.schema.read_undo(undo);
        self.mask_attrs(&undo.action, &undo.attrs);
        warning.map(|warning| warning.to_string())
    }

    /// Converts the outputs to the types in the schema and registers sensitive ones for masking. If they don't match, leaves them
    /// unchanged and adds a warning, or fails the call if the settings say so.
    pub fn read_outputs(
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

    fn misfit(&self, place: &str, complaints: &[ValidationError]) -> CallError {
        let message =
            format!("provider `{}`, {place}: {}", self.settings.name, ValidationError::join(complaints));
        CallError::refused(ErrorCode::ValidationFailed, message)
    }

    fn too_large(&self, error: EncodeError, name: &str) -> CallError {
        let message = format!("provider `{}`, `{name}`: {error}", self.settings.name);
        CallError::host(CallOutcome::NotSent, HostCode::FrameTooLarge, message)
    }
}

/// Encodes a request without values from users. It always fits.
pub fn plain(id: CallId, call: wire::Call) -> Frame {
    encode(&Request { id, call }, &Limits { max_bytes: usize::MAX, ..Limits::PROVIDER }).unwrap_or_default()
}

pub fn cancel(id: CallId, reason: &str, grace: Duration) -> Frame {
    let cancel = Cancel { id, reason: reason.to_owned(), grace_ms: whole_ms(grace) };
    encode_cancel(&cancel, &Limits { max_bytes: usize::MAX, ..Limits::PROVIDER }).unwrap_or_default()
}

/// Resolves relative paths among these values against `folder`.
pub fn absolute_paths(declared: &Attrs, values: &mut Members, folder: &Path) {
    for (name, _) in declared.iter().filter(|(_, attr)| attr.is_path) {
        if let Some(value) = values.get_mut(name) {
            *value = absolute_path(std::mem::take(value), folder);
        }
    }
}

/// Resolves a relative path against `folder`. A text that starts with a colon, such as `:memory:`, is not a path.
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
fn unchanged<'a>(declared: &'a ActionSchema, texts: &AttrTexts<'a>) -> Option<Vec<(&'a str, &'a str)>> {
    let mut attrs = Vec::with_capacity(declared.attrs.len());
    for (name, attr) in &declared.attrs {
        match texts.get(name.as_str()).map(|text| text.get()) {
            Some(text) if accepts(attr, text) => attrs.push((name.as_str(), text)),
            None if !attr.required && attr.default.is_none() => {}
            _ => return None,
        }
    }
    Some(attrs)
}

/// Whether the attribute accepts this JSON text without parsing it.
fn accepts(attr: &AttrSchema, text: &str) -> bool {
    let fits = match attr.ty {
        Type::Any => true,
        Type::String => text.starts_with('"'),
        _ => false,
    };
    fits && !attr.sensitive && attr.choices.is_empty()
}
