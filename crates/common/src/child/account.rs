//! Acts as another user of this machine. Short checks, such as whether that user can read a file, run on a
//! thread of that user. Programs are started with `setpriv` of util-linux instead: while a thread of this
//! process has the user of a program, that program can kill this process.

use std::ffi::OsStr;
use std::io;
use std::path::PathBuf;
use std::process::{Child, Command};

use rustix::process::{Gid, Uid, getegid, geteuid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, clear_ambient_capability_set,
    configure_capability_in_ambient_set, set_capabilities, set_keep_capabilities, set_thread_groups,
    set_thread_res_gid, set_thread_res_uid,
};

use super::Launch;
use super::directory::{AccountDirectory, LookupError};
use super::session::detached_command;

/// A user account with all its groups.
#[derive(Debug, Clone)]
pub struct UnixAccount {
    pub name: String,
    pub home: PathBuf,
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

#[derive(Debug, thiserror::Error)]
pub enum AccountError {
    #[error("unknown user `{0}`")]
    User(String),
    #[error("unknown group `{0}`")]
    Group(String),
}

impl UnixAccount {
    /// Finds the account for `USER` or `USER:GROUP`. Without a group, it is the one with the name of the
    /// user.
    pub fn parse(user: &str) -> Result<Self, AccountError> {
        let (user, group) = user.split_once(':').unwrap_or((user, user));
        Self::find(user, Some(group), &[])
    }

    /// Finds a user by name or uid. `group` replaces the primary group.
    pub fn find(
        user: &str,
        group: Option<&str>,
        supplementary_groups: &[&str],
    ) -> Result<Self, AccountError> {
        let directory = AccountDirectory::default();
        let found = directory.user(user).inspect_err(LookupError::log).unwrap_or_default();
        let found = found.ok_or_else(|| AccountError::User(user.to_owned()))?;

        let gid = group.map_or_else(|| Ok(Gid::from_raw(found.gid)), group_id)?;
        let mut groups: Vec<Gid> = directory.groups_of(&found).into_iter().map(Gid::from_raw).collect();
        for name in supplementary_groups {
            groups.push(group_id(name)?);
        }

        Ok(Self { name: found.name, home: found.home, uid: Uid::from_raw(found.uid), gid, groups })
    }

    /// Runs `work` as this user, with at most the given capabilities. It runs on its own thread, because
    /// Linux credentials are per thread. Programs started by `work` inherit them.
    pub fn run_as<T: Send>(
        &self,
        kept_capabilities: CapabilitySet,
        work: impl FnOnce() -> T + Send,
    ) -> io::Result<T> {
        if self.uid == geteuid() && self.gid == getegid() {
            return Ok(work());
        }

        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || -> io::Result<T> {
                self.switch_thread_user(kept_capabilities)?;
                Ok(work())
            })?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn switch_thread_user(&self, kept_capabilities: CapabilitySet) -> io::Result<()> {
        let kept_capabilities = kept_capabilities & capabilities(None)?.permitted;

        // The user changes last, because that ends the right to change groups. Without this flag, it would
        // also drop the capabilities that are to stay.
        set_keep_capabilities(true)?;
        set_thread_groups(&self.groups)?;
        set_thread_res_gid(self.gid, self.gid, self.gid)?;
        set_thread_res_uid(self.uid, self.uid, self.uid)?;
        set_capabilities(
            None,
            CapabilitySets {
                effective: kept_capabilities,
                permitted: kept_capabilities,
                inheritable: kept_capabilities,
            },
        )?;
        Ok(())
    }
}

fn group_id(name: &str) -> Result<Gid, AccountError> {
    if let Ok(gid) = name.parse() {
        return Ok(Gid::from_raw(gid));
    }

    let found = AccountDirectory::default().group(name).inspect_err(LookupError::log).unwrap_or_default();
    found.map(|group| Gid::from_raw(group.gid)).ok_or_else(|| AccountError::Group(name.to_owned()))
}

/// The program that switches the user. Its error messages start with this name.
pub const SETPRIV: &str = "setpriv";

/// Builds the command that runs the program as `USER` or `USER:GROUP` with that user's groups and without
/// capabilities.
pub(crate) fn command_as(user: &str, launch: &Launch) -> Command {
    let (user, group) = user.split_once(':').unwrap_or((user, user));
    let mut command = detached_command(OsStr::new(SETPRIV), launch);
    command.args(["--reuid", user, "--regid", group, "--init-groups"]);
    command.args(["--inh-caps=-all", "--ambient-caps=-all", "--"]).arg(&launch.program);
    command
}

/// Starts a command of [`command_as`] with the capabilities for switching users, if this process has them.
/// The ambient set belongs to the thread and is cleared afterwards, so that no other program inherits the
/// capabilities.
pub(crate) fn spawn_with_setid_capabilities(command: &mut Command) -> io::Result<Child> {
    for capability in [CapabilitySet::SETUID, CapabilitySet::SETGID] {
        // This fails without the capabilities. Root doesn't need them; for other users, `setpriv` reports the
        // error.
        let _ = configure_capability_in_ambient_set(capability, true);
    }

    let child = command.spawn();
    clear_ambient_capability_set()?;
    child
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_is_found_by_name_and_number_and_its_groups_have_to_exist() {
        let root = UnixAccount::find("root", None, &[]).unwrap();
        assert_eq!((root.name.as_str(), root.uid), ("root", Uid::ROOT));
        assert_eq!(UnixAccount::find("0", Some("0"), &[]).unwrap().name, "root");

        let no_user = UnixAccount::find("no-such-user", None, &[]).unwrap_err();
        assert_eq!(no_user.to_string(), "unknown user `no-such-user`");

        let no_group = UnixAccount::find("root", None, &["no-such-group"]).unwrap_err();
        assert_eq!(no_group.to_string(), "unknown group `no-such-group`");
    }
}
