//! The protocol of the engine's socket: one JSON object per line. Replies have the same order as requests,
//! unless the client's `hello` allows any.
//!
//! The client sends the files that it has rendered. The engine checks them against its own copy of the module's
//! plan, writes them, and notifies the programs that use them.

mod notice;
mod observed;
mod preview;
mod remaining;

pub use notice::{RevisionId, RevisionNotice};
pub use observed::CheckReply;
pub use preview::SealedReply;
pub use remaining::{RemainingModules, RemainingReply};

use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quartermaster_kit::json::{self, Limits};
use quartermaster_kit::named_enum;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{
    FieldError,
    live_preview::RenderedPreview,
    message::{Fields, encode},
    plan::Digest,
    report::{Action, ProgramReport},
    version::ProgramVersion,
};

/// The version of the protocol.
pub const PROTOCOL: u64 = 1;
/// Limits for one line.
pub const LIMITS: Limits = Limits { max_bytes: 64 * 1024 * 1024, max_depth: 16, max_items: 200_000 };
/// Maximum length of a file, in bytes.
// limit: a file that the engine writes or edits: {bytes} to write
pub const MAX_FILE: usize = 8 * 1024 * 1024;

/// A request of the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Request {
    /// Copied to the reply.
    pub id: u64,
    #[serde(flatten)]
    pub op: Op,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub enum Op {
    /// The first request on every connection.
    Hello {
        protocol: u64,
        /// The client accepts replies in any order. Otherwise a request that waits for a slow program holds
        /// back the replies to all later ones.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        unordered: bool,
    },
    Write(Write),
    /// Asks for the state of a module's programs. The reply is a `CheckReply`.
    Check {
        module: String,
    },
    /// Asks which modules the engine still has. The reply is a `RemainingReply`.
    Remaining,
    /// Names the revision that a module has. The reply is that of a `write`.
    Revision {
        notice: RevisionNotice,
    },
    /// Asks what an operator's change would do. The reply is a `SealedReply`.
    Preview {
        preview: RenderedPreview,
    },
}

/// Files of one module to write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Write {
    pub module: String,
    /// SHA-256 of the assignment, as stored in its bucket.
    #[serde(serialize_with = "json::as_text")]
    pub plan: Digest,
    /// The revision of the assignment in its bucket.
    pub revision: u64,
    pub files: Vec<RenderedFile>,
}

/// A file to write.
#[derive(Clone, PartialEq, Eq, Serialize)]
pub struct RenderedFile {
    /// The engine's own copy of the plan must contain this path.
    pub path: String,
    /// The whole file, or the module's part of a managed file.
    #[serde(serialize_with = "json::as_base64")]
    pub content: Vec<u8>,
    /// SHA-256 of the content in lower-case hex.
    pub sha256: String,
    /// Whether the content contains a secret.
    pub sensitive: bool,
    /// The names of those secrets.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
}

impl fmt::Debug for RenderedFile {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "FillFile({}, {} bytes, [redacted])", self.path, self.content.len())
    }
}

impl Request {
    /// Encodes the request as a line, including the line feed.
    pub fn encode(&self) -> Vec<u8> {
        encode_line(self)
    }

    /// Decodes a line without its line feed.
    ///
    /// # Errors
    /// The problem and, if readable, the id of the request for the reply.
    pub fn read(line: &[u8]) -> Result<Self, (Option<u64>, FieldError)> {
        let mut fields = Fields::read(line, &LIMITS).map_err(|fault| (None, fault))?;
        let id = fields.required_integer("id").map_err(|fault| (None, fault))?;
        let op = read_op(fields).map_err(|fault| (Some(id), fault))?;

        Ok(Self { id, op })
    }
}

fn read_op(mut fields: Fields<'_>) -> Result<Op, FieldError> {
    match fields.required_text("op")?.as_str() {
        "hello" => Ok(Op::Hello {
            protocol: fields.required_integer("protocol")?,
            unordered: fields.flag("unordered")?,
        }),
        "remaining" => Ok(Op::Remaining),
        "revision" => {
            let notice = fields.take("notice").ok_or_else(|| fields.field_error("notice", "is missing"))?;
            Ok(Op::Revision { notice: decode_field("notice", notice)? })
        }
        "preview" => {
            let preview =
                fields.take("preview").ok_or_else(|| fields.field_error("preview", "is missing"))?;
            Ok(Op::Preview { preview: decode_field("preview", preview)? })
        }
        "check" => Ok(Op::Check { module: fields.required_text("module")? }),
        "write" => {
            let module = fields.required_text("module")?;
            let plan =
                fields.required_text("plan")?.parse().map_err(|what| fields.field_error("plan", what))?;
            let revision = fields.required_integer("revision")?;

            let mut files = Vec::new();
            for (place, file) in fields.list("files")? {
                files.push(read_file(file, place)?);
            }
            Ok(Op::Write(Write { module, plan, revision, files }))
        }
        _ => Err(fields
            .field_error("op", "must be `hello`, `write`, `check`, `remaining`, `revision` or `preview`")),
    }
}

fn read_file(file: &RawValue, place: String) -> Result<RenderedFile, FieldError> {
    let mut fields = Fields::of(file, place)?;
    let path = fields.required_text("path")?;
    let sha256 = fields.required_text("sha256")?;
    let sensitive = fields.flag("sensitive")?;
    let secrets = fields.texts("secrets")?.into_iter().map(|(_, name)| name).collect();
    let content = read_content(&mut fields)?;

    Ok(RenderedFile { path, content, sha256, sensitive, secrets })
}

fn read_content(fields: &mut Fields<'_>) -> Result<Vec<u8>, FieldError> {
    let encoded = fields.take("content").map(RawValue::get);
    // Base64 needs no escapes in JSON, so it is decoded directly from the line without another copy in
    // memory.
    let encoded = encoded.and_then(|text| text.strip_prefix('"')?.strip_suffix('"'));
    let encoded = encoded.ok_or_else(|| fields.field_error("content", "is not a string"))?;

    // This check bounds the allocation. The exact size is only known after decoding.
    if encoded.len() > MAX_FILE.div_ceil(3) * 4 {
        return Err(fields.field_error("content", "exceeds the maximum file size"));
    }

    let content =
        STANDARD.decode(encoded).map_err(|_| fields.field_error("content", "is not valid base64"))?;
    if content.len() > MAX_FILE {
        return Err(fields.field_error("content", "exceeds the maximum file size"));
    }
    Ok(content)
}

/// The engine's reply to `hello`, `write` or `revision`, or to any request that has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Reply {
    /// The id of the request.
    pub id: u64,
    #[serde(flatten)]
    pub body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub enum Body {
    /// Reply to `hello`.
    #[serde(rename = "ok")]
    Hello(Hello),
    /// Reply to `write`.
    #[serde(rename = "ok")]
    Written(Written),
    /// The whole request failed.
    #[serde(rename = "err")]
    Failed(Failure<RequestCode>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub protocol: u64,
    pub node: String,
    /// The version of the engine.
    #[serde(default)]
    pub version: ProgramVersion,
}

/// The result of writing files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// One result for each file, in the order of the request. Files that have left the plan follow, if they
    /// are still there.
    pub files: Vec<FileReply>,
    /// The programs that were restarted, reloaded or run because of the changes.
    #[serde(default)]
    pub programs: Vec<ProgramReport>,
}

/// The result of writing one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileReply {
    pub path: String,
    /// Set if the file was processed successfully.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub action: Option<Action>,
    /// SHA-256 of the whole file on disk, in lower-case hex.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
    /// Set if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub err: Option<FileFailure>,
    /// What the operator should know, such as that a secret made the mode tighter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{reason}")]
pub struct Failure<C> {
    pub code: C,
    /// A description of the error, for display.
    #[serde(default)]
    pub reason: String,
}

impl<C> Failure<C> {
    pub fn new(code: C, reason: impl Into<String>) -> Self {
        Self { code, reason: reason.into() }
    }
}

/// Why a file was not written. The reason may contain paths and keys, and the output of a
/// command, but never a secret.
pub type FileFailure = Failure<FileCode>;

named_enum! {
    /// Errors of a whole request.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub enum RequestCode {
        /// The request is invalid.
        BadRequest = "bad-request",
        /// The engine's copy of the assignments doesn't contain the module.
        UnknownModule = "unknown-module",
        /// The engine's copy of the assignment is older than the request's.
        Behind = "behind",
        /// The request's assignment is older than the engine's.
        Stale = "stale",
        TooLarge = "too-large",
        /// The engine itself failed, for example because it can't save its record of the written files.
        Internal = "internal",
        /// A code that this version doesn't know.
        #[serde(other)]
        Other = "other",
    }
}

named_enum! {
    /// Errors of a single file.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub enum FileCode {
        /// The plan doesn't contain this file.
        NotDeclared = "not-declared",
        /// The content doesn't match its SHA-256.
        HashMismatch = "hash-mismatch",
        /// Writing to this path is not allowed.
        PathRefused = "path-refused",
        /// The path belongs to another module.
        PathTaken = "path-taken",
        /// The managed file, or our part of it, can't be parsed.
        ManagedDamaged = "managed-damaged",
        /// The user or group doesn't exist.
        NoSuchUser = "no-such-user",
        NoSpace = "no-space",
        /// Another error of the file system.
        Io = "io",
        /// The file's `validate` command has not accepted it, or a code that this version doesn't know.
        #[serde(other)]
        Other = "other",
    }
}

impl Reply {
    /// Encodes the reply as a line, including the line feed.
    pub fn encode(&self) -> Vec<u8> {
        encode_line(self)
    }

    /// Decodes a line without its line feed.
    ///
    /// # Errors
    /// The reply doesn't have exactly one of `ok` and `err`, or `ok` has the wrong fields.
    pub fn read(line: &[u8]) -> Result<Self, FieldError> {
        let mut fields = Fields::read(line, &LIMITS)?;
        let id = fields.required_integer("id")?;

        let body = match (fields.take("ok"), fields.take("err")) {
            (Some(ok), None) => read_success(ok)?,
            (None, Some(err)) => Body::Failed(decode_field("err", err)?),
            _ => return Err(FieldError::new("", "must have either `ok` or `err`")),
        };
        Ok(Self { id, body })
    }
}

/// A reply doesn't name the operation, so its fields must show which one it answers.
fn read_success(ok: &RawValue) -> Result<Body, FieldError> {
    let mut members = Fields::of(ok, "ok".to_owned())?;

    if members.take("protocol").is_some() {
        decode_field("ok", ok).map(Body::Hello)
    } else {
        decode_field("ok", ok).map(Body::Written)
    }
}

/// Encodes a message as a line, including the line feed.
fn encode_line(message: &impl Serialize) -> Vec<u8> {
    let mut line = encode(message);
    line.push(b'\n');
    line
}

fn decode_field<'a, T: Deserialize<'a>>(place: &str, value: &'a RawValue) -> Result<T, FieldError> {
    json::object(value.get().as_bytes(), &LIMITS).map_err(|error| FieldError::json(place, &error))
}

#[cfg(test)]
mod tests;
