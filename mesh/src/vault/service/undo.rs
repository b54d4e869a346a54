//! `vault undo`: reverses the latest change of secrets. Nothing else gives a previous value to machines.
//!
//! A change that has replaced the stored value is reversed by storing the previous one, so a second undo reverses
//! the first. A change that is still staged, or was rolled back, has replaced nothing, and the stored value stays.

use std::collections::BTreeMap;
use std::sync::Arc;

use quartermaster_mesh_proto::revision::module_of;

use super::AdminReply;
use super::operations::VaultService;
use crate::vault::record::{NewValue, WriteIntent};
use crate::vault::{SecretError, SecretValue, secret_name};

/// How the latest change of a secret is reversed.
enum Reversal {
    /// Set this previous value.
    Restore(SecretValue),
    /// End the rollout of a staged change, by giving all machines this stored value.
    Cancel(Option<SecretValue>),
    /// A rollback has reversed it already.
    Accept,
}

impl VaultService {
    /// Reverses the changes of all these secrets, or of none. Without `at_once`, previous values may go
    /// through a rollout.
    pub(super) async fn undo(
        self: &Arc<Self>,
        names: Vec<String>,
        at_once: bool,
    ) -> Result<AdminReply, SecretError> {
        let mut restored = BTreeMap::new();
        let mut cancelled = BTreeMap::<String, Vec<NewValue>>::new();
        let mut kept = Vec::new();

        for name in names {
            match self.reversal(&secret_name(&name)?).await? {
                Reversal::Restore(value) => {
                    restored.insert(name, value);
                }
                Reversal::Cancel(value) => {
                    let values = cancelled.entry(module_of(&name).to_owned()).or_default();
                    values.push(NewValue { name: name.clone(), value, staged_in: None });
                    kept.push(name);
                }
                Reversal::Accept => kept.push(name),
            }
        }

        for (module, values) in cancelled {
            self.edit(&module).await?.write(WriteIntent { values, ..WriteIntent::default() }).await?;
        }
        for name in &kept {
            self.accept_rollback(name).await?;
        }

        // A rollout needn't wait for the sender of this request to start it.
        let is_held = false;
        Ok(match self.set_all(restored.into_iter().collect(), at_once, is_held).await? {
            AdminReply::Changed { stored, staged } if !kept.is_empty() => {
                AdminReply::Undone { kept, stored, staged }
            }
            reply => reply,
        })
    }

    async fn reversal(self: &Arc<Self>, name: &str) -> Result<Reversal, SecretError> {
        let editor = self.edit(module_of(name)).await?;
        let stored = self.values(self.now()).read(name).await?;

        let row = name.to_owned();
        let known = self.on_vault(move |vault| {
            Ok((vault.previous_value(&row)?, vault.is_lost(&row), vault.was_rolled_back(&row)))
        });
        let (previous, is_lost, was_rolled_back) = known.await?;
        if is_lost {
            return Err(SecretError::LostInRestore(name.to_owned()));
        }

        // The staged value is the previous one if an undo is repeated during its own rollout.
        let is_staged = editor.record().staged.contains_key(name);
        let is_repeated = previous.is_some() && !was_rolled_back && editor.latest(name).await? == previous;
        match previous {
            _ if is_staged && !is_repeated => Ok(Reversal::Cancel(stored)),
            _ if was_rolled_back => Ok(Reversal::Accept),
            _ if stored.is_none() => Err(SecretError::Absent(name.to_owned())),
            Some(previous) => Ok(Reversal::Restore(previous)),
            None => Err(SecretError::NoPrevious(name.to_owned())),
        }
    }

    /// Makes `status` stop reporting a rollback of this secret. Returns false if there was none.
    pub(super) async fn accept_rollback(self: &Arc<Self>, name: &str) -> Result<bool, SecretError> {
        let name = name.to_owned();
        let now = self.now();
        self.on_vault(move |vault| Ok(vault.accept_rollback(&name, now)?)).await
    }
}
