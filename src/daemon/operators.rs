//! Commands of admins and readers, who log in to the broker as ordinary Choria clients.
//!
//! A Choria broker can't revoke credentials, and with certificates it lets every client and server use every subject.
//! So the instance decides: each operator shares a key with it, which encrypts and authenticates requests and replies.
//! A message only opens with the same key and the same *context*, a text that binds a request to its operation and
//! addressee, and a reply to its request. Readers may only send queries; admins may also send commands, which change
//! something, and the queries whose responses may contain secrets.
//!
//! The file of operators is read for each request, so a removed operator is refused at once. The ID of a request is
//! remembered for longer than its timestamp is accepted, which stops replays. The IDs are lost at a restart, so
//! commands that are dated before the start are refused too.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use quartermaster_actors::journal::Seal;
use quartermaster_actors::rules::AdminList;
use quartermaster_actors::service::{EndpointKind, EndpointReply, EndpointRequest, RequestHandler};
use quartermaster_actors::vault::Security;
use quartermaster_common::clock;
use quartermaster_common::file::{SMALL_FILE, read_text};
use quartermaster_common::threads::spawn_blocking;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::responder::ControlResponder;
use crate::api::client::ErrorBody;
use crate::api::{RequestFields, find_operation};
use crate::config::settings::Config;

/// The first word of the subjects of requests.
pub(crate) const REQUESTS: &str = "quartermaster_operators";
/// The first word of the subjects of replies.
pub(crate) const REPLIES: &str = "_INBOX_quartermaster";
/// How far the clocks of an operator and an instance may differ.
const MAX_CLOCK_SKEW_MS: u64 = 5 * 60 * 1000;
/// More than encryption adds to a reply, in bytes.
const ENCRYPTION_OVERHEAD: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum OperatorRole {
    Admin,
    Reader,
}

/// The content of a request, which is sent encrypted.
#[derive(Serialize, Deserialize)]
struct SealedRequest {
    id: String,
    /// Unix milliseconds.
    time: i64,
    fields: RequestFields,
}

fn now_ms() -> i64 {
    clock::now().nanos() / 1_000_000
}

/// Binds a request to its subject, so that it can't be sent again as another command or to other instances.
fn request_context(operation: &str, instance: Option<&str>) -> String {
    format!("request {operation} {}", instance.unwrap_or("*"))
}

/// Binds a reply to its request, and says whether it is an error.
fn reply_context(id: &str, is_error: bool) -> String {
    format!("{} {id}", if is_error { "error" } else { "reply" })
}

/// Why an operator's key, or the file of all operators, can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OperatorFileError {
    #[error("cannot read {}: {source}", file.display())]
    Read { file: PathBuf, source: std::io::Error },
    #[error("{} cannot be used: {why}", file.display())]
    Key { file: PathBuf, why: &'static str },
    /// Has no source, because the parser's message could quote a key.
    #[error("line {line} of {} is not valid", file.display())]
    Syntax { file: PathBuf, line: usize },
}

/// The key that one operator shares with the instances.
#[derive(Deserialize)]
#[serde(try_from = "&str")]
pub(crate) struct OperatorKey(Seal);

impl TryFrom<&str> for OperatorKey {
    type Error = &'static str;

    fn try_from(text: &str) -> Result<Self, Self::Error> {
        let bytes = zeroize::Zeroizing::new(hex::decode(text.trim()).unwrap_or_default());
        Seal::new(&bytes).map(Self).ok_or("the key must have 64 hexadecimal digits")
    }
}

impl OperatorKey {
    pub(crate) fn read(file: &Path) -> Result<Self, OperatorFileError> {
        let text = read_text(file, SMALL_FILE)
            .map_err(|source| OperatorFileError::Read { file: file.to_owned(), source })?;
        Self::try_from(text.as_str()).map_err(|why| OperatorFileError::Key { file: file.to_owned(), why })
    }

    /// Encrypts a request for one instance or, with `None`, for all. `id` must be new for each request.
    pub(crate) fn seal_request(
        &self,
        id: &str,
        operation: &str,
        instance: Option<&str>,
        fields: RequestFields,
    ) -> Option<Vec<u8>> {
        let request = SealedRequest { id: id.to_owned(), time: now_ms(), fields };
        let json = serde_json::to_string(&request).ok()?;
        self.0.encrypt(&request_context(operation, instance), &json)
    }

    /// Returns the body of a reply, and whether it is an error. `None` unless an instance sent it for this
    /// request.
    pub(crate) fn open_reply(&self, id: &str, sealed: &[u8]) -> Option<(Vec<u8>, bool)> {
        let open_as = |is_error| {
            let body = self.0.decrypt(&reply_context(id, is_error), sealed)?;
            Some((body.as_bytes().to_vec(), is_error))
        };

        // Only the context tells an error from an answer, so both are tried.
        open_as(false).or_else(|| open_as(true))
    }
}

#[derive(Deserialize)]
pub(crate) struct KnownOperator {
    pub role: OperatorRole,
    key: OperatorKey,
}

/// Reads the file that the configuration key `operators` names.
pub(crate) fn read_operators(file: &Path) -> Result<BTreeMap<String, KnownOperator>, OperatorFileError> {
    let text = read_text(file, SMALL_FILE)
        .map_err(|source| OperatorFileError::Read { file: file.to_owned(), source })?;
    serde_json::from_str(&text)
        .map_err(|error| OperatorFileError::Syntax { file: file.to_owned(), line: error.line() })
}

/// The file of operators as a list of admins. `None` if the configuration doesn't name one.
pub(crate) fn admin_list(config: &Config) -> Option<AdminList> {
    let path = config.yaml_file.with_file_name("").join(config.operators.as_ref()?);
    // Servers only accept a client certificate whose name has this ending, so `init` and `site` add it.
    let ending = if matches!(config.security, Security::Choria { .. }) { "" } else { ".mcollective" };

    let read = move |file: &Path| {
        let operators = read_operators(file).map_err(|error| error.to_string())?;
        let admins = operators.into_iter().filter(|(_, known)| known.role == OperatorRole::Admin);
        let mut callers: Vec<_> = admins.map(|(name, _)| format!("choria={name}{ending}")).collect();
        callers.sort();
        Ok(callers)
    };
    Some(AdminList { path, read: Box::new(read) })
}

/// The caller IDs of the admins. Empty if they are unknown; `check` reports a file that can't be read.
pub(crate) fn admin_callers(config: &Config) -> Vec<String> {
    admin_list(config).and_then(|list| (list.read)(&list.path).ok()).unwrap_or_default()
}

/// Passes a request on if it comes from an operator whose role allows it.
pub(super) struct OperatorGate {
    file: PathBuf,
    instance: String,
    responder: ControlResponder,
    started_ms: i64,
    /// The IDs and times of recent requests.
    recent_requests: Mutex<HashMap<String, i64>>,
    /// Why the file could not be used for the last request.
    file_error: Mutex<Option<String>>,
}

impl OperatorGate {
    pub(super) fn handler(file: PathBuf, instance: String, responder: ControlResponder) -> RequestHandler {
        let gate = Arc::new(Self {
            file,
            instance,
            responder,
            started_ms: now_ms(),
            recent_requests: Mutex::default(),
            file_error: Mutex::default(),
        });
        Arc::new(move |request| {
            let gate = Arc::clone(&gate);
            Box::pin(async move {
                let reply = gate.respond(request).await;
                reply.unwrap_or_else(|| {
                    gate.refusal(
                        "the request is not from a known operator, or is a replay of an earlier request",
                    )
                })
            })
        })
    }

    /// Reads the file for each request, so that a removed operator is refused at once.
    async fn operators(&self) -> Option<BTreeMap<String, KnownOperator>> {
        let file = self.file.clone();
        let operators = spawn_blocking(move || read_operators(&file)).await.ok()?;
        let operators = operators.map_err(|error| error.to_string());

        // Any client can send requests, so an error is only logged when it is new.
        let mut logged = self.file_error.lock();
        if let Err(error) = &operators
            && logged.as_ref() != Some(error)
        {
            tracing::warn!(component = "control", "Refusing all admins and readers: {error}");
        }
        *logged = operators.as_ref().err().cloned();

        operators.ok()
    }

    /// `None` if the sender has not shown that it is an operator.
    async fn respond(&self, request: EndpointRequest) -> Option<EndpointReply> {
        let operators = self.operators().await?;

        // A request doesn't name its sender. It is from the operator whose key opens it.
        let addressee = if request.is_for_all { None } else { Some(self.instance.as_str()) };
        let context = request_context(request.endpoint, addressee);
        let (name, operator, text) = operators.into_iter().find_map(|(name, operator)| {
            let text = operator.key.0.decrypt(&context, &request.payload)?;
            Some((name, operator, text))
        })?;

        let SealedRequest { id, time, mut fields } = serde_json::from_str(&text).ok()?;
        let is_new = self.remember_request(&id, time);
        if !is_new {
            return None;
        }

        // The previous process may have carried out a command from before the start.
        let operation = find_operation(request.endpoint)?;
        let is_command = operation.kind == EndpointKind::Command;
        let is_stale = now_ms().abs_diff(time) > MAX_CLOCK_SKEW_MS || (is_command && time < self.started_ms);

        let reply = if is_stale {
            self.refusal(
                "the request's timestamp is outside the accepted range: synchronize the clocks of this machine and \
                 the instance",
            )
        } else if is_command && operator.role == OperatorRole::Reader {
            let operation = request.endpoint;
            tracing::warn!(
                component = "control",
                "Refused the command `{operation}` from {name}, who has read-only access"
            );
            self.responder.note_refusal(operation, &fields, &name).await;
            self.refusal(&format!("{name} has read-only access: ask an admin to run `{operation}`"))
        } else if operation.is_admin_query && operator.role == OperatorRole::Reader {
            self.refusal(&format!("{name} has read-only access"))
        } else {
            // The audit log gets the authenticated name, whatever the request says.
            if is_command {
                fields.insert("who".to_owned(), name.into());
            }
            let payload = Value::from(fields).to_string().into();
            // The broker limits the size of a reply, so room is left for the encryption.
            let most = request.most.saturating_sub(ENCRYPTION_OVERHEAD);
            self.responder.respond(EndpointRequest { payload, most, ..request }).await
        };

        let (body, is_error) = match reply {
            EndpointReply::Answer(body) => (body, false),
            EndpointReply::Fault { body, .. } => (body, true),
        };
        let sealed = operator.key.0.encrypt(&reply_context(&id, is_error), str::from_utf8(&body).ok()?)?;
        Some(EndpointReply::Answer(sealed.into()))
    }

    /// Records the ID of a request. Returns false if it was seen before, which means that the request is a
    /// replay.
    fn remember_request(&self, id: &str, time: i64) -> bool {
        let now = now_ms();
        let mut recent_requests = self.recent_requests.lock();
        // An older request is refused for its time, so its ID is no longer needed.
        recent_requests.retain(|_, time| now.abs_diff(*time) <= 2 * MAX_CLOCK_SKEW_MS);
        recent_requests.insert(id.to_owned(), time).is_none()
    }

    fn refusal(&self, message: &str) -> EndpointReply {
        let error =
            ErrorBody { code: "forbidden".to_owned(), status: 403, message: message.to_owned(), at: None };
        self.responder.failed(error)
    }
}
