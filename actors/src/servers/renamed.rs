//! Links a reprovisioned server that seems to be missing to the machine that came back under another host name, so
//! that operators are shown the cause under both names.
//!
//! Choria uses the machine's host name once it has discarded its configuration. Only the instance that has verified
//! the SSH host key knows that the two names belong together. The link is not stored, because each provisioning
//! attempt finds it again, and it only applies while the same reprovision request is open.
//!
//! For example, a machine was provisioned as `web1`, and its host name was later changed to `web2`. After a reprovision
//! request, `web1` never returns, and `web2` appears in provisioning mode with the host key of `web1`.

use quartermaster_proto::choria::Identity;

use crate::servers::state::TrackerState;
use crate::servers::time::UnixMillis;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Renaming {
    old: Identity,
    new: Identity,
    /// When `old` was sent the reprovision request. A later request has another time, which invalidates the link.
    reprovisioned_at: UnixMillis,
}

impl Renaming {
    fn fix(&self) -> String {
        let Self { old, new, .. } = self;
        format!(
            "restore the machine's old host name and restart Choria on it, or keep it as {new} and run: \
             quartermaster forget {old} --reason renamed"
        )
    }
}

impl TrackerState {
    /// Notes that the server `old` has come back as `new`. Returns false if that was known already, or if `old` is
    /// not being reprovisioned.
    pub(crate) fn note_renaming(&mut self, old: &Identity, new: &Identity) -> bool {
        let Some(reprovisioned_at) = self.reprovisioned_at(old) else { return false };
        let renaming = Renaming { old: old.clone(), new: new.clone(), reprovisioned_at };
        let is_new = !self.fleet_scan.renamings.contains(&renaming);

        // Keeps at most one entry for each server that is being reprovisioned.
        self.fleet_scan.renamings =
            self.open_renamings().filter(|other| other.old != *old).cloned().collect();
        self.fleet_scan.renamings.push(renaming);
        is_new
    }

    /// The message for operators about a reprovisioned server whose machine has another name now.
    pub(crate) fn note_on_old_name(&self, host: &Identity) -> Option<String> {
        let renaming = self.open_renamings().find(|renaming| renaming.old == *host)?;
        Some(format!("this server came back under the name {}; {}", renaming.new, renaming.fix()))
    }

    /// The message for operators about the machine with the new name.
    pub(crate) fn note_on_new_name(&self, host: &Identity) -> Option<String> {
        let renaming = self.open_renamings().find(|renaming| renaming.new == *host)?;
        Some(format!(
            "this machine has the SSH host key of the missing server {}; {}",
            renaming.old,
            renaming.fix()
        ))
    }

    /// The links whose old name is still waiting to return from the same reprovision request.
    fn open_renamings(&self) -> impl Iterator<Item = &Renaming> {
        self.fleet_scan
            .renamings
            .iter()
            .filter(|renaming| self.reprovisioned_at(&renaming.old) == Some(renaming.reprovisioned_at))
    }

    /// When the server was sent its reprovision request, which is the start of its current provisioning. `None` unless
    /// it was sent one and has not been configured since.
    fn reprovisioned_at(&self, host: &Identity) -> Option<UnixMillis> {
        let record = self.records.get(host).filter(|record| record.is_reprovisioning())?;
        Some(record.provisioning.as_ref()?.started)
    }
}
