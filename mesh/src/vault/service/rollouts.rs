//! Values that reach their machines in a rollout. With an external store they are also kept there, for the vault that takes over.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::AdminReply;
use super::operations::VaultService;
use crate::lock;
use crate::vault::staging::{STAGED, TAKEN_OVER, staged_row};
use crate::vault::{ADMIN, ExternalValue, SecretError, SecretValue, secret_name};
use crate::wire::accounts::Account;
use crate::wire::rollout::{ServiceReply, StagedSecret, StagingAction};
use crate::wire::vault::MAX_VALUE;

/// How long a staged value waits for the command that has sent it.
const HOLD: Duration = Duration::from_secs(30);

impl VaultService {
    /// Whether a new value of this secret needs a rollout. The first value never does.
    pub(super) async fn needs_rollout(self: &Arc<Self>, name: &str) -> Result<bool, SecretError> {
        if !self.has_rollouts || !self.exists(name).await? {
            return Ok(false);
        }
        if !self.has_assignments(0).await {
            return Err(SecretError::NotLoaded);
        }
        Ok(self.vault().has_policy(name))
    }

    /// Returns the version. `staging` must be locked for writing.
    pub(super) async fn stage(self: &Arc<Self>, name: &str, value: SecretValue) -> Result<u64, SecretError> {
        if value.expose().len() > MAX_VALUE {
            return Err(SecretError::TooLong);
        }
        if let Some(external) = &self.external {
            external
                .write(&staged_row(name), &value, external.metadata(&staged_row(name)).await?.last)
                .await?;
        }
        lock(&self.held).remove(name);
        let (name, now) = (name.to_owned(), self.now());
        self.on_vault(move |vault| vault.stage(&name, &value, now)).await
    }

    /// `staging` must be locked for writing.
    async fn unstage(self: &Arc<Self>, by: String, name: &str) -> Result<(), SecretError> {
        if !self.vault().store.has(&staged_row(name)) {
            return Ok(());
        }
        if let Some(external) = &self.external {
            external.delete(&staged_row(name)).await?;
        }
        let (name, now) = (name.to_owned(), self.now());
        self.on_vault(move |vault| vault.unstage(&by, &name, now)).await
    }

    /// Changes a value for all machines at once. This ends a rollout of another value.
    pub(super) async fn change_now<T>(
        self: &Arc<Self>,
        name: &str,
        change: impl Future<Output = Result<T, SecretError>>,
    ) -> Result<T, SecretError> {
        if !self.vault().store.has(&staged_row(name)) {
            return change.await;
        }
        let _lock = self.staging.write().await;
        let changed = change.await?;
        self.unstage(ADMIN.to_owned(), name).await.map(|()| changed)
    }

    /// The value that a name has, or would have after its rollout, with the version if it is staged.
    async fn latest(self: &Arc<Self>, name: &str) -> Result<(Option<SecretValue>, Option<u64>), SecretError> {
        let row = name.to_owned();
        let own = self.on_vault(move |vault| {
            Ok((vault.staged_value(&row)?, vault.change_of(&staged_row(&row)), vault.store.get(&row)?))
        });
        Ok(match (own.await?, &self.external) {
            ((Some(staged), version, _), _) => (Some(staged), Some(version)),
            ((None, _, value), None) => (value, None),
            (_, Some(external)) => match external.read(name).await? {
                ExternalValue::Found { value, .. } => (Some(value), None),
                ExternalValue::Absent { .. } => (None, None),
            },
        })
    }

    /// Nothing is stored unless all names and values are valid, and no machine or rollout sees only some of them.
    pub(super) async fn set_all(
        self: &Arc<Self>,
        values: Vec<(String, SecretValue)>,
        at_once: bool,
        is_held: bool,
    ) -> Result<AdminReply, SecretError> {
        let mut is_staged = Vec::new();
        for (name, value) in &values {
            if value.expose().len() > MAX_VALUE {
                return Err(SecretError::TooLong);
            }
            let name = secret_name(name)?;
            is_staged.push(!at_once && self.needs_rollout(&name).await?);
        }
        let (_lock, mut stored, mut staged) = (self.staging.write().await, Vec::new(), Vec::new());
        for ((name, value), is_staged) in values.into_iter().zip(is_staged) {
            match self.latest(&name).await? {
                (Some(known), version)
                    if known == value
                        && !at_once
                        && (version.is_none() || version != lock(&self.abandoned).get(&name).copied()) =>
                {
                    staged.extend(version.map(|version| (name, version)));
                }
                _ if is_staged => {
                    staged.push((name.clone(), self.stage(&name, value).await?));
                    lock(&self.held).extend(is_held.then(|| (name, Instant::now())));
                }
                _ => {
                    stored.push((name.clone(), self.set(&name, value, self.now()).await?));
                    self.unstage(ADMIN.to_owned(), &name).await?;
                }
            }
        }
        Ok(AdminReply::Changed { stored, staged })
    }

    pub(super) async fn list_staged(self: &Arc<Self>) -> Result<ServiceReply, SecretError> {
        let _lock = self.staging.read().await;
        let staged = self.on_vault(|vault| Ok(vault.staged())).await?;
        let mut held = lock(&self.held);
        held.retain(|_, since| since.elapsed() < HOLD);
        Ok(ServiceReply::Staged(staged, held.keys().cloned().collect()))
    }

    pub(super) async fn advance(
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
        lock(&self.held).remove(&secret.name);
        let (is_applied, name) = (matches!(action, StagingAction::Apply(_)), secret.name.clone());
        match action {
            StagingAction::Apply(node) | StagingAction::Revert(node) => {
                return self
                    .on_vault(move |vault| {
                        Ok(ServiceReply::Version(vault.switch(&secret, &node, is_applied, now)?))
                    })
                    .await;
            }
            StagingAction::Abandon => {
                lock(&self.abandoned).insert(name, secret.version);
                return Ok(ServiceReply::Done);
            }
            StagingAction::Release => return Ok(ServiceReply::Done),
            StagingAction::Commit => {
                if let Some(value) = self.on_vault(move |vault| Ok(vault.staged_value(&name)?)).await? {
                    self.set(&secret.name, value, now).await?;
                }
            }
            StagingAction::Discard => {}
        }
        self.unstage(Account::Service.name(), &secret.name).await.map(|()| ServiceReply::Done)
    }

    /// Continues the work of another vault with the same external store: its staged values replace this one's.
    pub(super) async fn take_over(self: &Arc<Self>) -> Result<(), SecretError> {
        let Some(external) = &self.external else { return Ok(()) };
        let (_lock, now, mut names) = (self.staging.write().await, self.now(), BTreeSet::new());
        for module in external.list(&format!("{STAGED}own")).await? {
            let folder = format!("own/{}", module.trim_end_matches('/'));
            for name in
                external.list(&staged_row(&folder)).await?.into_iter().map(|name| format!("{folder}/{name}"))
            {
                if let ExternalValue::Found { value, .. } = external.read(&staged_row(&name)).await? {
                    names.insert(name.clone());
                    self.on_vault(move |vault| vault.stage(&name, &value, now)).await?;
                }
            }
        }
        let taken = self.on_vault(move |vault| {
            for secret in vault.staged().into_iter().filter(|secret| !names.contains(&secret.name)) {
                vault.unstage(ADMIN, &secret.name, now)?;
            }
            Ok(vault.store.put(TAKEN_OVER, &SecretValue::new(Vec::new()), now, &[]).map(drop)?)
        });
        taken.await
    }
}
