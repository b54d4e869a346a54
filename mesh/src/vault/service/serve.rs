//! Requests of `quartermaster-mesh serve` and of operators' commands, over the broker.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use async_nats::Message;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use quartermaster_runtime::text::causes;

use super::operations::VaultService;
use super::{AdminReply, AdminRequest};
use crate::bus::Bus;
use crate::bus::login::Connections;
use crate::error::MeshError;
use crate::join::JoinTrust;
use crate::lock;
use crate::members::MemberRoll;
use crate::sealed::{BoxKey, seal};
use crate::signer::SigningNkey;
use crate::vault::SecretError;
use crate::wire::accounts::Account;
use crate::wire::join::purpose;
use crate::wire::key::VAULT_SERVICE;
use crate::wire::message::{decode, encode};
use crate::wire::nkey::PublicNkey;
use crate::wire::rollout::{ServiceReply, ServiceRequest, SignedText, TextId, VaultStatus};

/// Maximum number of concurrent requests. Further ones wait in the NATS client.
const MAX_REQUESTS: usize = 16;
/// Number of members in one reply.
const PAGE: usize = 200;
/// An operator's request must arrive within this many seconds, by the two clocks.
const MAX_SKEW: u64 = 300;
/// Largest request of an operator, in bytes. It grows by a third on its way.
const MAX_SEALED: usize = 2 * 1024 * 1024;

#[derive(Clone)]
pub(super) struct ServeSide {
    pub trust: JoinTrust,
    pub pins: Vec<PublicNkey>,
    /// The key of the vault's login.
    pub login: SigningNkey,
    /// The file of the [`MemberRoll`].
    pub roll: PathBuf,
}

struct Responder<'a> {
    service: &'a Arc<VaultService>,
    side: &'a ServeSide,
    roll: Mutex<MemberRoll>,
    /// For operators' requests. It only exists in memory, so that recorded requests can't be read or repeated later.
    key: BoxKey,
    /// The times and digests of the recent requests of operators.
    recent: Mutex<BTreeSet<(i64, TextId)>>,
}

/// Answers requests. Those that fail get no reply and are sent again.
pub(super) async fn answer_service(
    service: &Arc<VaultService>,
    bus: &Bus,
    side: &ServeSide,
) -> Result<(), String> {
    let requests = bus.client().subscribe(VAULT_SERVICE).await.map_err(|error| error.to_string())?;
    let inbox = Account::Service.inbox_prefix();
    let unreadable = |error| format!("failed to read {}: {error}", side.roll.display());
    let roll = Mutex::new(MemberRoll::open(&side.roll, &side.pins).map_err(unreadable)?);
    let responder = Responder { service, side, roll, key: BoxKey::generate(), recent: Mutex::default() };
    let answer = async |message: Message| {
        // A machine can have its own records delivered here, but not with such a reply subject.
        let reply_to = message.reply.filter(|reply| reply.starts_with(&inbox));
        let (Some(reply_to), Ok(request)) = (reply_to, decode(&message.payload)) else { return };
        let is_change = !matches!(
            request,
            ServiceRequest::ListStaged | ServiceRequest::Status | ServiceRequest::Versions(_)
        );
        let reply = responder.answer(request).await;
        if is_change {
            service.changed.notify_one();
        }
        match reply {
            Ok(reply) => drop(bus.client().publish(reply_to, encode(&reply).into()).await),
            Err(error) => tracing::warn!(error = causes(&error), "a request was not answered"),
        }
    };
    requests.for_each_concurrent(MAX_REQUESTS, answer).await;
    Err("the subscription ended".to_owned())
}

impl Responder<'_> {
    async fn answer(&self, request: ServiceRequest) -> Result<ServiceReply, SecretError> {
        let (service, now) = (self.service, self.service.now());
        Ok(match request {
            ServiceRequest::Member(member) => {
                let (ServeSide { trust, pins, .. }, sent) = (self.side.clone(), member.clone());
                let result =
                    service.on_vault(move |vault| vault.update_member(&sent, &trust, &pins, now)).await?;
                if result.is_ok() && !member.is_ephemeral() {
                    let displaced = {
                        let mut roll = lock(&self.roll);
                        let known = roll.members.get(member.node()).filter(|known| {
                            known.removed.is_none()
                                && known.request.keys != member.request.keys
                                && roll.outranks(&member, known)
                        });
                        let displaced = known
                            .filter(|_| member.removed.is_some())
                            .map(|known| Account::Provisioner { node: known.node().to_owned() }.name());
                        roll.offer(&member);
                        displaced
                    };
                    // The name was removed, and has joined again while that was not known.
                    if let Some(account) = displaced {
                        service
                            .on_vault(move |vault| {
                                vault.unregister(&account, now).or_else(|error| {
                                    if matches!(error, SecretError::NoKey(_)) { Ok(()) } else { Err(error) }
                                })
                            })
                            .await?;
                    }
                }
                result.map_or_else(ServiceReply::Refused, |()| ServiceReply::Done)
            }
            ServiceRequest::MembersSent => service
                .on_vault(move |vault| Ok(vault.note_members_sent(now)?))
                .await
                .map(|()| ServiceReply::Done)?,
            ServiceRequest::Forget(node) => {
                for name in service.on_vault(move |vault| vault.forget_machine(&node, now)).await? {
                    service.delete(&name, now).await?;
                }
                ServiceReply::Done
            }
            ServiceRequest::Keep(access) => {
                lock(&self.roll).offer_access(&access);
                ServiceReply::Done
            }
            ServiceRequest::ListKept(after) => {
                let roll = lock(&self.roll);
                let members =
                    roll.members.range::<String, _>((Bound::Excluded(&after), Bound::Unbounded)).take(PAGE);
                let access =
                    roll.access.iter().take(after.is_empty().into()).map(|(_, signed)| signed.clone());
                ServiceReply::Kept(members.map(|(_, member)| member.clone()).collect(), access.collect())
            }
            ServiceRequest::ListStaged => service.list_staged().await?,
            ServiceRequest::Staged(secret, action) => service.advance(secret, action).await?,
            ServiceRequest::Status => {
                let key = SignedText::new(
                    &self.side.login.derive(purpose::VAULT_KEY),
                    purpose::VAULT_KEY,
                    &STANDARD.encode(self.key.public()),
                );
                let problem = Some(service.status()).filter(|status| *status != "answers").map(str::to_owned);
                ServiceReply::Status(VaultStatus { key, problem })
            }
            ServiceRequest::Versions(_) if service.assigned.borrow().is_none() => {
                ServiceReply::Refused(service.status().to_owned())
            }
            ServiceRequest::Versions(used) => {
                let versions = move |vault: &mut crate::vault::Vault| {
                    Ok(used.iter().map(|(node, name)| vault.announced_version(node, name)).collect())
                };
                ServiceReply::Versions(service.on_vault(versions).await?)
            }
            ServiceRequest::Sealed(sealed) => match self.open(&sealed, now.seconds()) {
                Ok(request) => ServiceReply::Answered(
                    serde_json::to_string(&service.administrate(request).await).unwrap_or_default(),
                ),
                Err(reason) => {
                    tracing::warn!(reason, "refused an operator's request");
                    ServiceReply::Refused(reason)
                }
            },
        })
    }

    fn open(&self, signed: &SignedText, now: i64) -> Result<AdminRequest, String> {
        let (at, sealed): (i64, String) = signed.open(&self.side.pins, purpose::ADMINISTRATE)?;
        if at.abs_diff(now) > MAX_SKEW {
            return Err(format!(
                "the clocks of this machine and the vault differ by {} s: synchronize them",
                at.abs_diff(now)
            ));
        }
        let mut recent = lock(&self.recent);
        recent.retain(|(at, _)| at.abs_diff(now) <= MAX_SKEW);
        if !recent.insert((at, TextId::of(&sealed))) {
            return Err("the request was replayed".to_owned());
        }
        let text = self
            .key
            .open(&STANDARD.decode(sealed).unwrap_or_default())
            .map_err(|_| "the vault was just restarted: try again")?;
        // Without the parser's error, because it may quote the request.
        serde_json::from_slice(&text).map_err(|_| "the request is not valid".to_owned())
    }
}

/// Sends an operator's request over the broker. Only the vault with this `login` can read it.
pub(crate) async fn ask_sealed(
    connections: &Connections,
    controller: &SigningNkey,
    login: &SigningNkey,
    request: &AdminRequest,
) -> Result<AdminReply, MeshError> {
    let status = connections.vault_status().await.ok_or(MeshError::NoVault)?;
    let key = status.key.open::<String>(&[login.derive(purpose::VAULT_KEY).public()], purpose::VAULT_KEY);
    let key = key.ok().and_then(|key| STANDARD.decode(key).ok()?.try_into().ok());
    let key = key.ok_or_else(|| {
        MeshError::refused("the vault that responds does not have this folder's accounts/mesh-vault")
    })?;
    let text = request.encode();
    if text.len() > MAX_SEALED {
        return Err(MeshError::refused(
            "the values are too large for one change: together they may have 1.5 MiB",
        ));
    }
    let sealed = STANDARD.encode(seal(&key, &text).map_err(|error| MeshError::refused(error.to_string()))?);
    let signed = SignedText::new(
        controller,
        purpose::ADMINISTRATE,
        &(quartermaster_runtime::clock::now().seconds(), sealed),
    );
    match connections.ask_vault(ServiceRequest::Sealed(signed)).await? {
        ServiceReply::Answered(reply) => Ok(decode(reply.as_bytes())?),
        ServiceReply::Refused(reason) => {
            Err(MeshError::refused(format!("the vault refused the request: {reason}")))
        }
        _ => Err(MeshError::NoVault),
    }
}
