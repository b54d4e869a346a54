//! Looks up the owners and groups of files.

use quartermaster_common::child::{AccountDirectory, LookupError};
use quartermaster_common::text::causes;
use quartermaster_mesh_proto::engine_socket::{FileCode, FileFailure};

use crate::logged::OrLog as _;

/// The users and groups of this machine, including those of a directory such as LDAP.
#[derive(Debug, Clone, Default)]
pub(crate) struct Accounts(pub(super) AccountDirectory);

impl Accounts {
    /// The ID of a user. `name` may also be a numeric ID, which is returned as is.
    ///
    /// # Errors
    /// [`FileCode::NoSuchUser`].
    pub(crate) fn user(&self, name: &str) -> Result<u32, FileFailure> {
        name.parse().or_else(|_| existing("user", name, self.0.user(name)).map(|user| user.uid))
    }

    /// The ID of a group. `name` may also be a numeric ID, which is returned as is.
    ///
    /// # Errors
    /// [`FileCode::NoSuchUser`].
    pub(crate) fn group(&self, name: &str) -> Result<u32, FileFailure> {
        name.parse().or_else(|_| existing("group", name, self.0.group(name)).map(|group| group.gid))
    }

    /// The names of a user and a group, or else their IDs.
    pub(crate) fn names(&self, user: u32, group: u32) -> (String, String) {
        let (user, group) = (user.to_string(), group.to_string());
        let user_name = self.0.user(&user).or_log("look up a user").flatten().map(|found| found.name);
        let group_name = self.0.group(&group).or_log("look up a group").flatten().map(|found| found.name);
        (user_name.unwrap_or(user), group_name.unwrap_or(group))
    }

    /// The primary group of a user, or `None` if `user` is not a known name.
    pub(crate) fn group_of(&self, user: &str) -> Option<u32> {
        if user.parse::<u32>().is_ok() {
            return None;
        }

        let found = self.0.user(user).or_log("look up a user")?;
        found.map(|found| found.gid)
    }
}

fn existing<T>(what: &str, name: &str, found: Result<Option<T>, LookupError>) -> Result<T, FileFailure> {
    let reason = match found {
        Ok(Some(entry)) => return Ok(entry),
        Ok(None) => format!("the {what} {name:?} does not exist on this machine"),
        Err(error) => causes(&error),
    };
    Err(FileFailure::new(FileCode::NoSuchUser, reason))
}
