//! Requests of `quartermaster-mesh serve`: machines that have joined, and rollouts of secrets.

use std::sync::Arc;

use async_nats::Message;
use futures::StreamExt as _;
use quartermaster_runtime::text::causes;

use super::AdminReply;
use super::operations::VaultService;
use crate::bus::Bus;
use crate::join::JoinTrust;
use crate::vault::{ADMIN, SecretError, SecretValue};
use crate::wire::accounts::Account;
use crate::wire::key::VAULT_SERVICE;
use crate::wire::message::{decode, encode};
use crate::wire::nkey::PublicNkey;
use crate::wire::rollout::{ServiceReply, ServiceRequest, StagedSecret, StagingAction};
use crate::wire::vault::MAX_VALUE;

/// Maximum number of concurrent requests. Further ones wait in the NATS client.
const MAX_REQUESTS: usize = 16;

/// Answers requests. Those that fail get no reply and are sent again.
pub(super) async fn serve_rollouts(
    service: Arc<VaultService>,
    bus: Bus,
    trust: JoinTrust,
    pins: Vec<PublicNkey>,
) -> Result<(), String> {
    let requests = bus.client().subscribe(VAULT_SERVICE).await.map_err(|error| error.to_string())?;
    let inbox = Account::Service.inbox_prefix();
    let answer = async |message: Message| {
        // A machine can have its own records delivered here, but not with such a reply subject.
        let reply_to = message.reply.filter(|reply| reply.starts_with(&inbox));
        let (Some(reply_to), Ok(request)) = (reply_to, decode(&message.payload)) else { return };
        let is_change = request != ServiceRequest::ListStaged;
        let reply = match request {
            ServiceRequest::Member(member) => {
                let (trust, pins, now) = (trust.clone(), pins.clone(), service.now());
                let updated = service.on_vault(move |vault| vault.update_member(&member, &trust, &pins, now));
                updated.await.map(|result| result.map_or_else(ServiceReply::Refused, |()| ServiceReply::Done))
            }
            ServiceRequest::ListStaged => {
                service.on_vault(|vault| Ok(ServiceReply::Staged(vault.staged()))).await
            }
            ServiceRequest::Staged(secret, action) => service.advance(secret, action).await,
        };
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

impl VaultService {
    /// Whether a new value of this secret needs a rollout. The first value never does.
    pub(super) async fn needs_rollout(self: &Arc<Self>, name: &str) -> Result<bool, SecretError> {
        if !self.has_rollouts || !self.exists(name).await? {
            return Ok(false);
        }
        if !self.has_assignments(0).await {
            return Err(SecretError::NotLoaded);
        }
        Ok(self.vault().rollout_of(name).is_some())
    }

    pub(super) async fn stage(
        self: &Arc<Self>,
        name: String,
        value: SecretValue,
    ) -> Result<AdminReply, SecretError> {
        if value.expose().len() > MAX_VALUE {
            return Err(SecretError::TooLong);
        }
        let (_lock, now) = (self.staging.write().await, self.now());
        self.on_vault(move |vault| vault.stage(&name, &value, now).map(|_| AdminReply::Staged(name))).await
    }

    /// Changes a value for all machines at once. This ends a rollout of another value.
    pub(super) async fn change_now<T>(
        self: &Arc<Self>,
        name: &str,
        change: impl Future<Output = Result<T, SecretError>>,
    ) -> Result<T, SecretError> {
        if !self.vault().staged().iter().any(|staged| staged.name == name) {
            return change.await;
        }
        let _lock = self.staging.write().await;
        let (changed, name, now) = (change.await?, name.to_owned(), self.now());
        self.on_vault(move |vault| vault.unstage(ADMIN, &name, true, now)).await.map(|()| changed)
    }

    async fn advance(
        self: &Arc<Self>,
        secret: StagedSecret,
        action: StagingAction,
    ) -> Result<ServiceReply, SecretError> {
        if !self.has_assignments(0).await {
            return Err(SecretError::NotLoaded);
        }
        let (_lock, now) = (self.staging.write().await, self.now());
        if !self.vault().staged().contains(&secret) {
            return Ok(ServiceReply::Refused(
                "the new value was replaced or deleted in the vault".to_owned(),
            ));
        }
        let name = secret.name.clone();
        if action == StagingAction::Commit
            && let Some(value) = self.on_vault(move |vault| Ok(vault.staged_value(&name)?)).await?
        {
            self.set(&secret.name, value, now).await?;
        }
        let reply = self.on_vault(move |vault| {
            Ok(match action {
                StagingAction::ListMachines => vault
                    .rollout_of(&secret.name)
                    .map_or(ServiceReply::Done, |(nodes, policy)| ServiceReply::Machines(nodes, policy)),
                StagingAction::Apply(node) => ServiceReply::Version(vault.switch(&secret, &node, true, now)?),
                StagingAction::Revert(node) => {
                    ServiceReply::Version(vault.switch(&secret, &node, false, now)?)
                }
                StagingAction::Commit | StagingAction::Discard => {
                    vault.unstage(&Account::Service.name(), &secret.name, false, now)?;
                    ServiceReply::Done
                }
            })
        });
        reply.await
    }
}
