//! Called servers whose machines have returned under another host name.
//!
//! Choria takes the machine's host name when it loses its configuration. Only the instance that has verified the
//! host key knows that the two names belong together, and it learns that again with each attempt.

use quartermaster_proto::choria::Identity;

use super::RolloutState;
use crate::rollout::time::UnixMillis;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renaming {
    old: Identity,
    new: Identity,
    /// The start of the call that the machine has followed.
    called_at: UnixMillis,
}

impl Renaming {
    fn remedy(&self) -> String {
        let Self { old, new, .. } = self;
        format!(
            "restore the machine's old host name and restart Choria on it, or keep it as {new} and run: \
             quartermaster forget {old} --reason renamed"
        )
    }
}

impl RolloutState {
    /// Returns false if that was known already, or if `old` is not missing.
    pub fn note_renaming(&mut self, old: &Identity, new: &Identity) -> bool {
        let Some(called_at) = self.called_at(old) else { return false };
        let renaming = Renaming { old: old.clone(), new: new.clone(), called_at };
        let is_new = !self.census.renamings.contains(&renaming);

        // So there is at most one for each called server.
        self.census.renamings = self.open_renamings().filter(|other| other.old != *old).cloned().collect();
        self.census.renamings.push(renaming);
        is_new
    }

    /// What operators read about a called server whose machine has another name now.
    pub fn note_on_old_name(&self, host: &Identity) -> Option<String> {
        let renaming = self.open_renamings().find(|renaming| renaming.old == *host)?;
        Some(format!("this server came back under the name {}; {}", renaming.new, renaming.remedy()))
    }

    /// What they read about that machine.
    pub fn note_on_new_name(&self, host: &Identity) -> Option<String> {
        let renaming = self.open_renamings().find(|renaming| renaming.new == *host)?;
        Some(format!(
            "this machine has the SSH host key of the missing server {}; {}",
            renaming.old,
            renaming.remedy()
        ))
    }

    fn open_renamings(&self) -> impl Iterator<Item = &Renaming> {
        self.census
            .renamings
            .iter()
            .filter(|renaming| self.called_at(&renaming.old) == Some(renaming.called_at))
    }

    fn called_at(&self, host: &Identity) -> Option<UnixMillis> {
        let record = self.records.get(host).filter(|record| record.is_called())?;
        Some(record.change.as_ref()?.started)
    }
}
