//! The vault's answers to `quartermaster-mesh serve` and to operators' commands, over the broker.
//!
//! `serve` reports the members, and steers the rollouts of secrets. The vault keeps its own member cache, which
//! `serve` can read back. An operator's request is *sealed*: encrypted for this run of the vault, and signed with
//! the controller's key. `ask_sealed` sends one.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

use async_nats::Message;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use parking_lot::Mutex;
use quartermaster_common::text::causes;
use quartermaster_kit::time::WallClock;
use quartermaster_mesh_proto::accounts::Account;
use quartermaster_mesh_proto::join::{MeshMember, purpose};
use quartermaster_mesh_proto::key::VAULT_SERVICE;
use quartermaster_mesh_proto::message::{decode, encode};
use quartermaster_mesh_proto::nkey::PublicNkey;
use quartermaster_mesh_proto::rollout::{ServiceReply, ServiceRequest, ShortDigest, SignedText, VaultStatus};
use quartermaster_mesh_proto::version::ProgramVersion;

use super::operations::VaultService;
use super::restore::MAX_NAMED;
use super::{AdminReply, OperatorRequest};
use crate::broker::BrokerConnection;
use crate::broker::auth::Connections;
use crate::control::members::MemberCache;
use crate::error::MeshError;
use crate::join::JoinTrust;
use crate::local::tasks::TaskError;
use crate::logged::OrLog as _;
use crate::sealed::{BoxKey, seal};
use crate::signer::SigningNkey;
use crate::vault::{SecretError, Vault};

/// Maximum number of concurrent requests. Further ones wait in the NATS client.
const MAX_REQUESTS: usize = 16;
const MEMBERS_PER_PAGE: usize = 200;
/// An operator's request must arrive within this many seconds, by the two clocks.
const MAX_SKEW_SECONDS: u64 = 300;
/// Largest request of an operator, in bytes. Base64 adds a third to it before it is sent.
const MAX_SEALED: usize = 2 * 1024 * 1024;

/// What the vault needs to answer these requests.
#[derive(Clone)]
pub(super) struct ServeAccess {
    /// Whose proofs are accepted from machines that join.
    pub trust: JoinTrust,
    /// The trusted public keys of the controller, which signs for the operators.
    pub pins: Vec<PublicNkey>,
    /// The key of the vault's account.
    pub account_key: SigningNkey,
    /// The file of the [`MemberCache`].
    pub member_cache: PathBuf,
}

struct Responder<'a> {
    service: &'a Arc<VaultService>,
    serve_access: &'a ServeAccess,
    member_cache: Mutex<MemberCache>,
    /// For operators' requests. It only exists in memory, so that recorded requests can't be read or repeated
    /// later.
    key: BoxKey,
    /// The times and digests of the recent requests of operators.
    recent: Mutex<BTreeSet<(i64, ShortDigest)>>,
}

/// Answers requests. Those that fail get no reply and are sent again.
pub(super) async fn answer_service(
    service: &Arc<VaultService>,
    connection: &BrokerConnection,
    serve_access: &ServeAccess,
) -> Result<(), TaskError> {
    let requests = connection.client().subscribe(VAULT_SERVICE).await?;
    let inbox = Account::Service.inbox_prefix();

    let unreadable = |source| TaskError::Read { path: serve_access.member_cache.clone(), source };
    let member_cache =
        Mutex::new(MemberCache::open(&serve_access.member_cache, &serve_access.pins).map_err(unreadable)?);
    let responder =
        Responder { service, serve_access, member_cache, key: BoxKey::generate(), recent: Mutex::default() };

    let answer = async |message: Message| {
        // A machine can make the broker deliver its own entries to this subject, but it can't give them an inbox
        // of `serve` as the reply subject.
        let reply_to = message.reply.filter(|reply| reply.starts_with(&inbox));
        let Some(reply_to) = reply_to else { return };

        let Some(reply) = responder.respond(&message.payload).await else { return };
        match reply {
            Ok(reply) => {
                connection.client().publish(reply_to, reply.into()).await.or_log("send a reply");
            }
            Err(error) => tracing::warn!(
                error = causes(&error),
                "could not process a request, so no response \
                was sent"
            ),
        }
    };

    requests.for_each_concurrent(MAX_REQUESTS, answer).await;
    Err(TaskError::RequestsEnded)
}

impl Responder<'_> {
    /// Decodes a request and returns the encoded reply, or `None` if the request is invalid.
    async fn respond(&self, payload: &[u8]) -> Option<Result<Vec<u8>, SecretError>> {
        let Ok(request) = decode::<ServiceRequest>(payload) else {
            // Requests about restores and about batches of secrets use the same subject.
            if let Ok(request) = decode(payload) {
                let lost = self.service.answer_restore(request).await;
                return Some(lost.map(|lost| encode(&lost)));
            }

            let request = decode(payload).or_log("read a request")?;
            let batches = self.service.answer_batches(request).await;
            return Some(batches.map(|batches| encode(&batches)));
        };

        let is_query = matches!(
            request,
            ServiceRequest::ListStaged | ServiceRequest::Status | ServiceRequest::Versions(_)
        );
        let reply = self.answer(request).await;
        if !is_query {
            self.service.changed.notify_one();
        }
        Some(reply.map(|reply| encode(&reply)))
    }

    async fn answer(&self, request: ServiceRequest) -> Result<ServiceReply, SecretError> {
        let service = self.service;
        let now = service.now();

        Ok(match request {
            ServiceRequest::Member(member) => self.update_member(&member, now).await?,
            // A proof is checked for the time at which its machine claims to have joined. The vault now has
            // all members, so it believes no earlier time from a new one.
            ServiceRequest::MembersSent => {
                service.on_vault(move |vault| Ok(vault.note_members_sent(now)?)).await?;
                ServiceReply::Done
            }
            // An ephemeral machine has stayed away, and loses its key and its credentials.
            ServiceRequest::Forget(node) => {
                let credentials = service.on_vault(move |vault| vault.forget_machine(&node, now)).await?;
                for name in credentials {
                    service.delete(&name, None).await?;
                }
                ServiceReply::Done
            }
            // The signed list of revoked keys is kept in case the broker loses it.
            ServiceRequest::Keep(access) => {
                self.member_cache.lock().merge_revocations_if_newer(&access);
                ServiceReply::Done
            }
            ServiceRequest::ListKept(after) => self.list_cached_members(&after),
            ServiceRequest::ListStaged => service.list_staged().await?,
            ServiceRequest::Staged(secret, action) => service.advance(secret, action).await?,
            ServiceRequest::Status => ServiceReply::Status(self.status()),
            // Until the assignments are loaded, every secret would seem to be denied.
            ServiceRequest::Versions(_) if service.assignments_revision.borrow().is_none() => {
                ServiceReply::Refused(service.status().to_owned())
            }
            ServiceRequest::Versions(used) => {
                let versions = move |vault: &mut Vault| {
                    Ok(used.iter().map(|(node, name)| vault.announced_version(node, name)).collect())
                };
                ServiceReply::Versions(service.on_vault(versions).await?)
            }
            ServiceRequest::Sealed(sealed) => match self.open(&sealed, now.seconds()) {
                Ok(request) => {
                    let reply = service.administrate(request).await;
                    ServiceReply::Answered(serde_json::to_string(&reply).unwrap_or_default())
                }
                Err(reason) => {
                    tracing::warn!(reason, "refused an operator's request");
                    ServiceReply::Refused(reason)
                }
            },
        })
    }

    /// Registers or removes the key of a member, and keeps the member in the member cache unless it is
    /// ephemeral.
    async fn update_member(&self, member: &MeshMember, now: WallClock) -> Result<ServiceReply, SecretError> {
        let trust = self.serve_access.trust.clone();
        let pins = self.serve_access.pins.clone();
        let copy = member.clone();
        let verdict =
            self.service.on_vault(move |vault| vault.update_member(&copy, &trust, &pins, now)).await?;
        if let Err(refusal) = verdict {
            return Ok(ServiceReply::Refused(refusal.to_string()));
        }
        if member.is_ephemeral() {
            return Ok(ServiceReply::Done);
        }

        let account_to_unregister = self.cache_member(member);
        if let Some(account) = account_to_unregister {
            match self.service.on_vault(move |vault| vault.unregister(&account, now)).await {
                Ok(()) | Err(SecretError::NoKey(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(ServiceReply::Done)
    }

    /// Adds a member to the member cache, unless that has a record of the same name which outranks it.
    /// Returns an account whose key must be removed: an operator has removed its name, and it has joined
    /// again with other keys while that was not known.
    fn cache_member(&self, member: &MeshMember) -> Option<String> {
        let mut member_cache = self.member_cache.lock();

        let mut account_to_unregister = None;
        if let Some(known) = member_cache.members.get(member.node()) {
            let has_rejoined = known.removed.is_none() && known.request.keys != member.request.keys;
            if has_rejoined && member_cache.outranks(member, known) && member.removed.is_some() {
                account_to_unregister = Some(Account::Client { node: known.node().to_owned() }.name());
            }
        }

        member_cache.offer(member);
        account_to_unregister
    }

    /// One page of the member cache: the members after this name. The first page also has the newest list of
    /// revoked keys.
    fn list_cached_members(&self, after: &str) -> ServiceReply {
        let member_cache = self.member_cache.lock();
        let following = member_cache.members.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
        let members = following.take(MEMBERS_PER_PAGE).map(|(_, member)| member.clone()).collect();

        // A list can exceed a megabyte, so several may not fit in one reply.
        let access = match member_cache.access.first() {
            Some((_, signed)) if after.is_empty() => vec![signed.clone()],
            _ => Vec::new(),
        };
        ServiceReply::Kept(members, access)
    }

    fn status(&self) -> VaultStatus {
        // Operators have the key of the vault's account too, so they can check that the key is the vault's.
        // The signing key is derived, because a broker can have anything signed with the account's key
        // itself, as a nonce.
        let signer = self.serve_access.account_key.derive(purpose::VAULT_KEY);
        let key = signer.sign_record(purpose::VAULT_KEY, &STANDARD.encode(self.key.public()));

        let problem = self.service.problem_with_fix();
        let rolled_back =
            self.service.vault().rolled_back_secrets().take(MAX_NAMED).map(str::to_owned).collect();
        VaultStatus { key, problem, rolled_back, version: ProgramVersion::CURRENT }
    }

    /// Verifies and decrypts an operator's request. `now` is in Unix seconds.
    fn open(&self, signed: &SignedText, now: i64) -> Result<OperatorRequest, String> {
        let (at, sealed): (i64, String) =
            signed.open(&self.serve_access.pins, purpose::ADMINISTRATE).map_err(|error| error.to_string())?;
        if at.abs_diff(now) > MAX_SKEW_SECONDS {
            return Err(format!(
                "the clocks of this machine and the vault differ by {} s: synchronize them",
                at.abs_diff(now)
            ));
        }

        let mut recent = self.recent.lock();
        recent.retain(|(at, _)| at.abs_diff(now) <= MAX_SKEW_SECONDS);
        let is_new = recent.insert((at, ShortDigest::of(&sealed)));
        if !is_new {
            return Err("the request was replayed".to_owned());
        }

        let encrypted = STANDARD.decode(sealed).unwrap_or_default();
        let text = self.key.open(&encrypted).map_err(|_| "the vault was just restarted: try again")?;
        OperatorRequest::read(&text).ok_or_else(|| "the request is not valid".to_owned())
    }
}

/// The key for operators' requests, if the status comes from the vault with this `account_key`.
fn verified_key(status: &VaultStatus, account_key: &SigningNkey) -> Option<[u8; 32]> {
    let signer = account_key.derive(purpose::VAULT_KEY).public();
    let encoded = status.key.open::<String>(&[signer], purpose::VAULT_KEY).ok()?;

    STANDARD.decode(encoded).ok()?.try_into().ok()
}

/// Sends an operator's request over the broker. Only the vault with this `account_key` can read it.
pub(crate) async fn ask_sealed(
    connections: &Connections,
    controller: &SigningNkey,
    account_key: &SigningNkey,
    request: &OperatorRequest,
) -> Result<AdminReply, MeshError> {
    let status = connections.vault_status().await.ok_or(MeshError::NoVault)?;
    let key = verified_key(&status, account_key).ok_or_else(|| {
        MeshError::refused(
            "the vault that responds does not use the credentials in accounts/mesh-vault of \
            this site directory",
        )
    })?;

    let text = request.encode();
    if text.len() > MAX_SEALED {
        return Err(MeshError::refused(
            "the secrets are too large for one change: the limit is 1.5 MiB in total",
        ));
    }

    let sealed = seal(&key, &text).map_err(|error| MeshError::refused(error.to_string()))?;
    let sealed = STANDARD.encode(sealed);
    let now = quartermaster_common::clock::now().seconds();
    let signed = controller.sign_record(purpose::ADMINISTRATE, &(now, sealed));

    match connections.ask_vault(ServiceRequest::Sealed(signed)).await? {
        ServiceReply::Answered(reply) => Ok(decode(reply.as_bytes())?),
        ServiceReply::Refused(reason) => {
            Err(MeshError::refused(format!("the vault refused the request: {reason}")))
        }
        _ => Err(MeshError::NoVault),
    }
}
