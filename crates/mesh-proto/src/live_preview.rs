//! The messages of `diff --live`, which asks a machine what a change would do to its files.
//!
//! 1. The operator signs a [`PreviewRequest`], and encrypts the [`PreviewInputs`] for the machine's client.
//! 2. The client renders the files, and gives them to the engine with the request: a [`RenderedPreview`].
//! 3. The engine verifies the request itself, and plans the change. It signs the [`PreviewResult`] and encrypts it
//!    for the key in the request, so that neither the client nor the broker can read it.
//! 4. The client signs the [`PreviewReply`]. Both sign, because a broker can have anything signed with the engine's
//!    key as its nonce, and the client must not be able to make up a result.

use std::collections::BTreeMap;
use std::fmt;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quartermaster_kit::json;
use quartermaster_kit::time::WallClock;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::nkey::PublicNkey;
use super::plan::{Digest, OnChange};
use super::rollout::{SignedText, SignedTextError};
use super::transition::ChangeCause;

/// What is signed in place of a subject. No subject has a space, so the signature can't pass for that of an entry.
pub const REQUEST_PURPOSE: &str = "preview request";
/// A request is valid for this long before and after its time, because clocks differ.
pub const VALID_SECONDS: u64 = 300;
/// Maximum length of a signed [`PreviewResult`], in bytes.
// limit: a machine's reply to `diff --live`: {bytes}
pub const MAX_RESULT: usize = 512 * 1024;
/// Maximum length of a signed [`PreviewReply`], which has the result in base64.
pub const MAX_REPLY: usize = MAX_RESULT / 3 * 4 + 4096;

/// Bytes that are written in base64, and never printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Blob(pub Vec<u8>);

impl fmt::Debug for Blob {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Blob([redacted])")
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        json::as_base64(&self.0, out)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(from)?);
        bytes.map(Self).map_err(|_| serde::de::Error::custom("is not valid base64"))
    }
}

/// What a machine's client receives, as a part of a [`super::rollout::HealthRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewEnvelope {
    /// A [`PreviewRequest`].
    pub request: SignedText,
    /// The [`PreviewInputs`], encrypted for the key with which the client signs.
    pub inputs: Blob,
}

/// The change that one machine is asked about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewRequest {
    pub node: String,
    /// When it was signed, in Unix seconds.
    pub issued: i64,
    /// The X25519 key for which the engine encrypts its result.
    pub reply_key: [u8; 32],
    /// The SHA-256 of the encrypted inputs, in hexadecimal.
    pub inputs_sha256: String,
    /// The machine's other modules stay as they are.
    pub modules: BTreeMap<String, ProposedModule>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposedModule {
    /// As it would be stored in its bucket; `None` if the machine would not have the module.
    pub assignment: Option<String>,
    /// Set by `--restore` and `--keep-files`.
    pub removal: Option<ChangeCause>,
}

/// Why a machine doesn't answer a [`PreviewRequest`].
#[derive(Debug, thiserror::Error)]
pub enum RequestRefusal {
    #[error("the request is not valid for the controller key that the machine has pinned: {0}")]
    Signature(#[source] SignedTextError),
    #[error("the request is for another machine")]
    OtherMachine,
    #[error(
        "the request has expired, or the clocks of the operator and the machine differ by more than \
         {VALID_SECONDS} s: synchronize them"
    )]
    Expired,
}

impl PreviewRequest {
    /// Verifies a request to the machine `node`. Without `pins`, none is valid.
    pub fn open(
        signed: &SignedText,
        pins: &[PublicNkey],
        node: &str,
        now: WallClock,
    ) -> Result<Self, RequestRefusal> {
        let request: Self = signed.open(pins, REQUEST_PURPOSE).map_err(RequestRefusal::Signature)?;
        if request.node != node {
            return Err(RequestRefusal::OtherMachine);
        }
        if request.issued.abs_diff(now.seconds()) > VALID_SECONDS {
            return Err(RequestRefusal::Expired);
        }
        Ok(request)
    }
}

/// What a machine signs in place of a subject, so that its reply is only valid for this request.
pub fn reply_purpose(request: &SignedText) -> String {
    format!("preview reply {}", Digest::of(request.text.as_bytes()).hex())
}

/// What the client needs to render the proposed modules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewInputs {
    pub modules: BTreeMap<String, ModuleInputs>,
    /// Template archives by the digest in their plans. Those that the machine is meant to have already are left out.
    pub archives: BTreeMap<String, Blob>,
    /// The secrets that would change, by the names that the machine requests. `None` if the value isn't known.
    pub secrets: BTreeMap<String, Option<Blob>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleInputs {
    /// The declared config values, as they would be stored in their bucket.
    pub values: BTreeMap<String, String>,
    /// Other modules would start or stop using a service that this one provides.
    pub has_other_consumers: bool,
}

/// What the client gives to the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenderedPreview {
    /// The operator's [`PreviewRequest`].
    pub request: SignedText,
    pub modules: BTreeMap<String, RenderedModule>,
}

/// The texts are reasons.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RenderedModule {
    Files(Vec<ProposedFile>),
    /// It is not known what the files would be.
    NotCompared(String),
    /// The module would fail.
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposedFile {
    pub path: String,
    /// The content, or why it isn't known.
    pub content: Result<Blob, String>,
    /// Whether the content includes a secret.
    pub sensitive: bool,
}

/// What the client sends to the operator, as a [`SignedText`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PreviewReply {
    /// A [`SignedText`] of the engine with a [`PreviewResult`], padded with spaces and encrypted.
    Sealed(Blob),
    Refused(String),
    /// The engine doesn't know the request.
    OldEngine,
}

/// What a change would do to a machine. It has no digest or size of any file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewResult {
    pub paths: Vec<PathChange>,
    pub actions: Vec<PlannedAction>,
    /// What would fail.
    pub problems: Vec<Remark>,
    pub not_compared: Vec<Remark>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PathChange {
    pub path: String,
    pub module: String,
    pub kind: PathKind,
    pub action: PathAction,
    /// `None` if there is nothing at the path.
    pub before: Option<NamedAttributes>,
    pub after: Option<NamedAttributes>,
    /// Only a regular file has content.
    pub content: ContentChange,
    /// A unified diff, if `content` is [`ContentChange::Shown`].
    pub diff: Option<String>,
    pub note: Option<String>,
    /// It only happens once the problems of the module are solved.
    pub held_back: bool,
}

impl PathChange {
    pub fn is_deletion(&self) -> bool {
        self.action == PathAction::Delete && !self.held_back
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathKind {
    File,
    Directory,
    /// The path becomes a symbolic link, or one is deleted.
    Link,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PathAction {
    Create,
    Change,
    Delete,
    /// It stays as it is, and is no longer managed.
    Leave,
}

/// All but `Same` and `NotCompared` say that the content differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ContentChange {
    Same,
    Shown,
    /// The file has a secret before or after the change.
    Secret,
    /// Not every local user can read the file, before or after the change.
    Private,
    Binary,
    TooLarge,
    NotCompared,
}

/// An owner or a group that has no name is given by its ID.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamedAttributes {
    pub owner: String,
    pub group: String,
    /// Four octal digits.
    pub mode: String,
    /// Where a symbolic link points.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PlannedAction {
    pub action: OnChange,
    /// Why it would not be carried out.
    pub skipped: Option<String>,
}

/// A text about a module, or about one of its paths.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Remark {
    pub module: String,
    pub path: Option<String>,
    pub reason: String,
}

impl Remark {
    pub fn new(module: &str, path: Option<&str>, reason: impl Into<String>) -> Self {
        Self { module: module.to_owned(), path: path.map(str::to_owned), reason: reason.into() }
    }
}
