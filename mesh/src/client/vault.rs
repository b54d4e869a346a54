//! The client for the vault. Responses are encrypted for a key that is created at the start and exists only
//! in memory. Requests are signed with the node's own key, which an operator has registered with the vault.

use std::time::Duration;

use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::FieldError;
use quartermaster_mesh_proto::registry::VaultSource;
use quartermaster_mesh_proto::revision::{SecretAnswer, SecretContext};
use quartermaster_mesh_proto::signature::next_serial;
use quartermaster_mesh_proto::vault::{GetReply, GetRequest, SecretChanged, SecretName};
use quartermaster_mesh_render::template::Value;
use tokio::time::timeout;

use crate::broker::{BrokerConnection, StreamEntry, StreamFilter};
use crate::logged::OrLog as _;
use crate::sealed::BoxKey;
use crate::signer::SigningNkey;

/// Timeout for a response.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How far a version, which is a timestamp, may be ahead of this node's clock.
const MAX_CLOCK_SKEW_MILLIS: u64 = 5 * 60 * 1_000;

/// The result of a request.
#[derive(Debug, Clone)]
pub enum VaultReply {
    /// The decrypted value and its version.
    Value(Value, u64),
    /// The vault doesn't have the value yet.
    Absent,
    /// The vault refused the request, for this reason.
    Refused(String),
    /// The vault doesn't know this node's key, or the two clocks differ too much.
    Unproven(String),
    /// There was no response, or an invalid one.
    NoReply,
}

/// Sends requests with the node's own account.
#[derive(Debug)]
pub struct VaultClient {
    connection: BrokerConnection,
    /// Signs the requests.
    machine: SigningNkey,
    /// Decrypts the responses.
    key: BoxKey,
}

impl VaultClient {
    /// Creates a client with a new decryption key. Requests are signed with the node's key.
    pub fn new(connection: BrokerConnection, machine: SigningNkey) -> Self {
        Self { connection, machine, key: BoxKey::generate() }
    }

    /// The public encryption key, which is part of every request.
    pub fn public_key(&self) -> [u8; 32] {
        self.key.public()
    }

    /// Requests a value from the vault at `source`. `revision` is that of the bucket entry which assigns the
    /// secret's module to this node; the vault doesn't answer before it has seen it. An invalid response
    /// counts as none. This includes values that can't be decrypted.
    pub async fn ask(
        &self,
        source: &VaultSource,
        name: &SecretName,
        revision: u64,
        now: WallClock,
    ) -> VaultReply {
        let (reply, _) = self.ask_with_context(source, name, revision, now).await;
        reply
    }

    /// Like [`Self::ask`]. The context says with which other inputs of a module the value may be used.
    pub(super) async fn ask_with_context(
        &self,
        source: &VaultSource,
        name: &SecretName,
        revision: u64,
        now: WallClock,
    ) -> (VaultReply, Option<SecretContext>) {
        let key = self.key.public();
        let get_request = GetRequest { name: name.clone(), key, revision, nonce: rand::random() };
        let request = get_request.encode();
        let subject = format!("{}.{}", source.request, self.connection.account().name());
        let headers = self.machine.sign_request(now, &subject, &request);

        let asked = self.connection.client().request_with_headers(subject, headers, request.into());
        let answer = timeout(TIMEOUT, asked).await.or_log("wait for the vault");
        let Some(answer) = answer.and_then(|answer| answer.or_log("send a request to the vault")) else {
            return (VaultReply::NoReply, None);
        };

        let (reply, context) = match SecretAnswer::read(&answer.payload) {
            Ok(SecretAnswer { reply, context }) => (Ok(reply), context),
            Err(fault) => (Err(fault), None),
        };
        (self.open(&get_request, reply, now), context)
    }

    /// Decrypts a response, and checks that its value was sealed for this request.
    fn open(
        &self,
        get_request: &GetRequest,
        reply: Result<GetReply, FieldError>,
        now: WallClock,
    ) -> VaultReply {
        let name = &get_request.name;
        match reply {
            Ok(GetReply::Sealed { sealed, version }) => {
                let opened = self.key.open(&sealed).unwrap_or_default();
                let Some(value) = get_request.value_in(version, &opened) else {
                    tracing::warn!(%name, "rejected the vault's response, because it was not encrypted for \
                        this request");
                    return VaultReply::NoReply;
                };

                // Older versions are rejected from now on, so a version in the far future would block all later
                // values.
                let now_millis = next_serial(0, now);
                let latest_plausible = now_millis.saturating_add(MAX_CLOCK_SKEW_MILLIS);
                let version = version.min(latest_plausible);
                VaultReply::Value(Value::bytes(value.to_vec()), version)
            }
            Ok(GetReply::Absent { .. }) => VaultReply::Absent,
            Ok(GetReply::Refused { reason }) => VaultReply::Refused(reason),
            Ok(GetReply::Unproven { reason }) => {
                let account = self.connection.account().name();
                let key = self.machine.public();
                tracing::warn!(
                    reason,
                    "the vault could not authenticate this machine. If the machine's key is not registered, \
                     run this on the vault's machine: quartermaster-mesh vault register {account} {key}"
                );
                VaultReply::Unproven(reason)
            }
            Err(error) => {
                tracing::warn!(%name, %error, "the vault's response is invalid");
                VaultReply::NoReply
            }
        }
    }

    /// The stream of the vault's change notifications for this account. Notifications that were missed are
    /// delivered first.
    pub fn changes(&self, source: &VaultSource) -> StreamFilter {
        let filter = format!("{}.{}.>", source.changed, self.connection.account().name());
        StreamFilter { stream: source.stream.clone(), filter, is_bucket: false }
    }

    /// Parses a change notification. Returns the name of the value and its version.
    pub(crate) fn read_change(entry: &StreamEntry) -> Option<(SecretName, u64)> {
        let changed = SecretChanged::read(entry.body.as_ref()?).ok()?;
        Some((changed.name.parse().ok()?, changed.version))
    }
}
