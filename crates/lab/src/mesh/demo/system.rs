//! Root rights and systemd, which the demo uses if they are available.
//!
//! A machine's client talks to the network and should be unprivileged, unlike its engine. Only root can run
//! them as different users, and only with systemd is there a real service to restart.

use std::path::Path;
use std::process::{Command, Output, Stdio};

/// An unprivileged account of this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClientUser {
    pub(super) name: String,
    pub(super) uid: u32,
    pub(super) gid: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ServiceManager {
    /// The system's.
    System,
    /// The user's.
    User,
}

#[derive(Debug)]
pub(super) struct LocalSystem {
    /// The account that runs the clients; `None` without root rights.
    pub(super) client: Option<ClientUser>,
    pub(super) manager: Option<ServiceManager>,
}

impl LocalSystem {
    pub(super) fn detect() -> Self {
        let is_root = rustix::process::geteuid().is_root();
        let accounts = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let manager = if is_root {
            Path::new("/run/systemd/system").is_dir().then_some(ServiceManager::System)
        } else {
            let mut command = ServiceManager::User.command("systemctl");
            let answers =
                command.arg("show-environment").output().is_ok_and(|output| output.status.success());
            answers.then_some(ServiceManager::User)
        };
        Self { client: if is_root { client_user(&accounts) } else { None }, manager }
    }

    pub(super) fn describe(&self) -> String {
        let rights = match &self.client {
            Some(client) => {
                format!("running as root: the clients run as {}, the engines as root", client.name)
            }
            None => "not running as root, which is not required".to_owned(),
        };
        let manager = match self.manager {
            Some(ServiceManager::System) => "systemd restarts the web app",
            Some(ServiceManager::User) => "the systemd user instance restarts the web app",
            None => "systemd is not available, so the web app is notified with a command",
        };
        format!("{rights}; {manager}")
    }
}

/// The account that runs the clients: the one created by the package, else `nobody`. `accounts` is the
/// content of `/etc/passwd`.
fn client_user(accounts: &str) -> Option<ClientUser> {
    let find = |wanted: &str| {
        accounts.lines().find_map(|line| {
            let mut fields = line.split(':');
            let name = fields.next().filter(|name| *name == wanted)?.to_owned();
            let (_, uid, gid) = (fields.next()?, fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
            Some(ClientUser { name, uid, gid })
        })
    };
    find("mesh-provisioner-client").or_else(|| find("nobody"))
}

impl ServiceManager {
    /// A command of systemd for this service manager.
    fn command(self, program: &str) -> Command {
        let mut command = Command::new(program);
        if self == Self::User {
            command.arg("--user");
        }
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        command
    }
}

/// The web app: a systemd unit that does nothing. It is stopped on drop.
#[derive(Debug)]
pub(super) struct WebAppUnit {
    pub(super) name: String,
    manager: ServiceManager,
}

impl WebAppUnit {
    /// Starts it. Returns `None` if the service manager refuses.
    pub(super) fn start(manager: ServiceManager) -> Option<Self> {
        let unit = Self { name: format!("quartermaster-demo-{}.service", std::process::id()), manager };
        let mut command = manager.command("systemd-run");
        command.args(["--quiet", "--collect", "--unit", &unit.name, "sleep", "3600"]);
        let is_started = command.output().is_ok_and(|output| output.status.success());
        is_started.then_some(unit)
    }

    /// An ID that changes with each restart; `None` if unknown.
    pub(super) fn invocation(&self) -> Option<String> {
        let mut command = self.manager.command("systemctl");
        command.args(["show", "--property", "InvocationID", "--value", &self.name]);
        let Output { status, stdout, .. } = command.output().ok()?;
        let id = String::from_utf8_lossy(&stdout).trim().to_owned();
        (status.success() && !id.is_empty()).then_some(id)
    }
}

impl Drop for WebAppUnit {
    fn drop(&mut self) {
        // Nothing to do if it is already gone.
        let _ = self.manager.command("systemctl").args(["stop", &self.name]).output();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_has_its_own_account_or_nobodys() {
        let nobody = "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65533:nobody:/:/usr/sbin/nologin\n";
        let expected = ClientUser { name: "nobody".to_owned(), uid: 65_534, gid: 65_533 };
        assert_eq!(client_user(nobody), Some(expected));
        let own = format!("{nobody}mesh-provisioner-client:x:990:980::/:/bin/false\n");
        assert_eq!(client_user(&own).map(|account| account.uid), Some(990));
        assert_eq!(client_user("root:x:0:0:::\nnobody:x:no"), None);
    }
}
