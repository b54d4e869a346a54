//! What operators are told about the verified SSH host key of a server: whether it protects the server's rollback, and
//! whether it has appeared under another name.

use quartermaster_proto::choria::Identity;
use quartermaster_proto::choria::attestation::MachineKey;

use super::Forecaster;

impl Forecaster {
    /// Warns if a machine with a new name has attested the host key of a reprovisioned server that is missing. This
    /// only informs operators.
    pub(crate) fn warn_if_renamed(&self, name: &Identity, host_keys: &[MachineKey]) {
        if host_keys.is_empty() || self.store.has_served(name) {
            return;
        }

        let reprovisioning = self.store.lock().records.reprovisioning().clone();
        let has_its_key = |host: &&Identity| {
            self.store.snapshots().verified_key(host).is_some_and(|key| host_keys.contains(&key))
        };
        let Some(missing) = reprovisioning.iter().filter(|host| *host != name).find(has_its_key) else {
            return;
        };

        let is_new = self.store.lock_mut().note_renaming(missing, name);
        if is_new {
            tracing::warn!(component = "rollout", host = %name, "this machine has the SSH host key of {missing}, which did not come back \
                after a reprovision request; it may have been renamed");
        }
    }

    /// A sentence for operators that says in which cases this server can be rolled back. `None` without
    /// `renewal.put_back`, or if the server has no snapshot.
    pub(crate) fn rollback_note(&self, host: &Identity) -> Option<String> {
        if !self.store.is_rollback_enabled() {
            return None;
        }

        let snapshot = self.store.snapshots().last_provisioned(host)?;
        let key = snapshot.input.machine.as_ref().and_then(|machine| machine.key.as_ref());
        Some(match key {
            _ if snapshot.reply.is_none() => "rollback is not possible, because no previous configuration is \
                stored for this server".to_owned(),
            Some(key) => format!("this server has the verified SSH host key {key}, so it is rolled back even if it \
                is deferred or its facts change"),
            None => "rollback is limited, because this server has no verified SSH host key: it is not rolled back \
                if it is deferred or its facts change. Install quartermaster-evidence on it and reprovision it; \
                see docs/reference/renewal.md#the-host-key"
                .to_owned(),
        })
    }
}
