//! The background task `pki`, for deployments in which HashiCorp Vault signs the certificates of servers.
//!
//! The task renews our Vault token and checks the seal and the CA, so that problems show before a server needs a
//! certificate. The daemon starts it, and reads the latest result from [`PkiWatch`] without waiting for Vault.
//!
//! The client comes from [`VaultHandle`], which is not HashiCorp Vault but the part of this process that holds keys.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quartermaster_common::clock;
use quartermaster_common::supervise::{ChildSpec, RestartPolicy, Task, TaskResult, task};
use quartermaster_common::text::chain;
use quartermaster_vault_client::TokenLife;
use tokio::time::Instant;

use super::remote::RemoteCa;
use super::trial::TRIAL_EVERY;
use crate::model::{OwnCredential, VAULT_CA, VAULT_TOKEN};
use crate::vault::{VaultError, VaultHandle};

/// How often role and CA are read while there is no problem. Each request goes to Vault's audit log.
const INSPECT_EVERY: Duration = Duration::from_mins(1);
/// The delay when there is no client, for example because the token's file is missing.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// The latest result of the task. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct PkiWatch(Arc<Mutex<PkiCondition>>);

/// The dates are in Unix seconds, and are kept while Vault is unreachable.
#[derive(Debug, Default)]
struct PkiCondition {
    problem: Option<String>,
    token_expires: Option<i64>,
    ca_expires: Option<i64>,
    /// When role and CA were last read. A problem clears it, so that they are read again next
    /// time.
    inspected_at: Option<Instant>,
}

impl PkiWatch {
    /// The task, for its supervisor.
    pub fn child(&self, vault: VaultHandle) -> ChildSpec<Task> {
        let watch = self.clone();
        task("pki", RestartPolicy::standard(), move || watch.clone().run(vault.clone()))
    }

    /// Why no certificate can be issued now.
    pub fn problem(&self) -> Option<String> {
        self.condition().problem.clone()
    }

    /// The expiry dates to warn operators of: that of the CA, and of the token if renewal can't keep it
    /// alive.
    pub fn credentials(&self) -> Vec<OwnCredential> {
        let PkiCondition { token_expires, ca_expires, .. } = *self.condition();
        [(VAULT_TOKEN, token_expires), (VAULT_CA, ca_expires)]
            .into_iter()
            .filter_map(|(key, expires)| Some(OwnCredential { key: key.to_owned(), expires: expires? }))
            .collect()
    }

    fn condition(&self) -> MutexGuard<'_, PkiCondition> {
        self.0.lock()
    }

    async fn run(self, vault: VaultHandle) -> TaskResult {
        loop {
            let delay = match vault.remote_ca().await {
                Ok(Some(remote)) => {
                    let problem = self.renew_and_inspect(&remote).await.err();
                    self.publish(problem);
                    remote.client.keep_alive_interval().await
                }
                // Our own `VaultKeeper` is starting or busy, which says nothing about Vault.
                Ok(None) | Err(VaultError::Unanswered(_) | VaultError::Busy { .. }) => RETRY_AFTER,
                Err(error) => {
                    self.publish(Some(chain(&error)));
                    RETRY_AFTER
                }
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Checks that Vault is unsealed, and renews our token if that is due. Every `INSPECT_EVERY`, and after a problem,
    /// also checks that Vault can issue a usable certificate.
    ///
    /// The error tells operators why no certificate can be issued.
    async fn renew_and_inspect(&self, remote: &RemoteCa) -> Result<(), String> {
        let unavailable = |error| format!("Vault is unavailable: {error}");
        if remote.client.is_sealed().await.map_err(unavailable)? {
            return Err("Vault is sealed: unseal it".to_owned());
        }

        let life = remote.client.keep_alive().await.map_err(unavailable)?;
        // There is only a date to warn of if no renewal extends the token any further.
        let token_expires = match life {
            TokenLife::EndsIn(left) => Some(clock::now().seconds().saturating_add_unsigned(left.as_secs())),
            _ => None,
        };
        // An expired token has the life `Unknown`, so the known date is kept here, and only replaced at the end, after
        // the inspection has succeeded with the token.
        if life != TokenLife::Unknown {
            self.condition().token_expires = token_expires;
        }

        if self.condition().inspected_at.is_some_and(|at| at.elapsed() < INSPECT_EVERY) {
            return Ok(());
        }

        let limits = remote.limits(Duration::ZERO).await.map_err(|error| chain(&error))?;
        self.condition().ca_expires = limits.expires();
        if limits.defect().is_none() {
            // Have Vault sign a trial certificate, unless it has signed any certificate within `max_age`. After a
            // problem, only a new signature shows that Vault works again.
            let max_age = if self.problem().is_some() { Duration::ZERO } else { TRIAL_EVERY };
            remote.try_any_name(&limits, max_age).await.map_err(|refusal| refusal.to_string())?;
        }

        let mut condition = self.condition();
        condition.token_expires = token_expires;
        condition.inspected_at = Some(Instant::now());

        limits.defect().map_or(Ok(()), Err)
    }

    /// Stores the current problem, and logs it if it has changed.
    fn publish(&self, cause: Option<String>) {
        let problem = cause.map(|cause| format!("no certificate can be issued: {cause}"));
        let mut condition = self.condition();
        if problem.is_some() {
            condition.inspected_at = None;
        }
        if condition.problem == problem {
            return;
        }

        if let Some(problem) = &problem {
            tracing::warn!(target: "quartermaster::vault", "{problem}");
        } else {
            tracing::info!(target: "quartermaster::vault", "certificates can be issued by Vault again");
        }
        condition.problem = problem;
    }
}
