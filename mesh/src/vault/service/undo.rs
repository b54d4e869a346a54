//! Lets an operator bring back a secret that was emptied by accident.
//!
//! The vault keeps a value that is replaced by an empty one, which is what a failed command in a pipe leaves.
//! Other old values are not kept, because they are often replaced to get rid of them.

use std::sync::Arc;

use super::AdminReply;
use super::operations::VaultService;
use crate::vault::{SecretError, SecretValue, secret_name};
use crate::wire::revision::module_of;

/// The row of the vault's own store that has the kept value.
fn emptied_row(name: &str) -> String {
    format!("emptied/{name}")
}

impl SecretValue {
    pub(super) fn is_blank(&self) -> bool {
        self.expose().trim_ascii().is_empty()
    }
}

impl VaultService {
    /// Call this before an empty value is stored. A second empty value doesn't displace what is kept.
    pub(super) async fn keep_for_undo(self: &Arc<Self>, name: &str) -> Result<(), SecretError> {
        let now = self.now();
        let stored = self.values(now).read(name).await?;
        let Some(value) = stored.filter(|value| !value.is_blank()) else { return Ok(()) };

        let row = emptied_row(name);
        self.on_vault(move |vault| Ok(vault.store.put(&row, &value, now, &[]).map(drop)?)).await
    }

    /// Call this after a name has got a value that is not empty, or was deleted.
    pub(super) async fn forget_undo(self: &Arc<Self>, name: &str) -> Result<(), SecretError> {
        let row = emptied_row(name);
        let now = self.now();
        self.on_vault(move |vault| Ok(vault.store.delete(&row, now, &[]).map(drop)?)).await
    }

    /// Sets the kept values of all these names as one change, or none of them. Without `at_once`, it may go
    /// through a rollout.
    pub(super) async fn undo(
        self: &Arc<Self>,
        names: Vec<String>,
        at_once: bool,
    ) -> Result<AdminReply, SecretError> {
        let mut values = Vec::new();

        for name in names {
            // During a rollout, `latest` is the new value.
            let editor = self.edit(module_of(&secret_name(&name)?)).await?;
            let Some(latest) = editor.latest(&name).await? else { return Err(SecretError::Absent(name)) };

            let row = emptied_row(&name);
            let kept = self.on_vault(move |vault| Ok(vault.store.get(&row)?)).await?;

            // The latest value equals the kept one if an undo is repeated during its rollout.
            if let Some(kept) = kept
                && (latest.is_blank() || latest == kept)
            {
                values.push((name, kept));
                continue;
            }

            let refusal = if editor.record().staged.contains_key(&name) {
                format!("is being rolled out: run `quartermaster-mesh rollout undo {}`", module_of(&name))
            } else if latest.is_blank() {
                "has no previous value in the vault: set a value, or delete the secret".to_owned()
            } else {
                "is not empty, and the vault keeps a previous value only when a secret is emptied: set the \
                 previous value again"
                    .to_owned()
            };
            return Ok(AdminReply::Error(format!("{name} {refusal}")));
        }

        // `false`: a rollout needn't wait for the sender of this request to start it.
        self.set_all(values, at_once, false).await
    }
}
