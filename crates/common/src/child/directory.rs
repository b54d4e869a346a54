//! Looks up users and groups: in `/etc/passwd` and `/etc/group`, and then with `getent`.
//!
//! The C library would load other sources, such as LDAP, as shared libraries, which crashes the static
//! programs of our packages. `getent` is the system's own program, so it can load them. Dynamic builds do the
//! same, so that the tests run the code that is shipped.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use super::system_tool;

/// How long a directory service may take to answer.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How much of an answer is read, in bytes. Only the members of a group, which come last, can exceed it.
const MAX_ANSWER: u64 = 1 << 20;
/// The exit code of `getent` for an unknown key.
const NOT_FOUND: i32 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserEntry {
    pub name: String,
    pub uid: u32,
    /// The primary group.
    pub gid: u32,
    pub home: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupEntry {
    pub name: String,
    pub gid: u32,
    members: Vec<String>,
}

/// It is unknown whether the account exists.
#[derive(Debug, thiserror::Error)]
#[error("cannot look up {key:?} with `getent {database}`")]
pub struct LookupError {
    database: &'static str,
    key: String,
    source: io::Error,
}

/// The accounts of this machine. Nothing is cached, because accounts may be new.
#[derive(Debug, Clone)]
pub struct AccountDirectory {
    etc: PathBuf,
    getent: String,
    timeout: Duration,
}

impl Default for AccountDirectory {
    fn default() -> Self {
        Self::in_folder(Path::new("/etc"))
    }
}

impl AccountDirectory {
    /// Uses the files `passwd` and `group` of this directory.
    pub fn in_folder(etc: &Path) -> Self {
        Self { etc: etc.to_owned(), getent: "getent".to_owned(), timeout: TIMEOUT }
    }

    /// Finds a user by name or uid.
    pub fn user(&self, key: &str) -> Result<Option<UserEntry>, LookupError> {
        let mut local = self.local_lines("passwd").filter_map(|line| parse_user(&line));
        match local.find(|user| is_key_of(key, &user.name, user.uid)) {
            Some(user) => Ok(Some(user)),
            None => Ok(parse_user(&self.run_getent("passwd", key)?)),
        }
    }

    /// Finds a group by name or gid.
    pub fn group(&self, key: &str) -> Result<Option<GroupEntry>, LookupError> {
        match self.local_groups().find(|group| is_key_of(key, &group.name, group.gid)) {
            Some(group) => Ok(Some(group)),
            None => Ok(parse_group(&self.run_getent("group", key)?)),
        }
    }

    /// All groups of a user, with the primary one. If the directory service fails, only the local ones.
    pub(crate) fn groups_of(&self, user: &UserEntry) -> Vec<u32> {
        let local = self.local_groups().filter(|group| group.members.contains(&user.name));
        let mut groups: Vec<u32> = local.map(|group| group.gid).collect();
        groups.push(user.gid);

        // The answer begins with the name, which may contain spaces.
        let answer =
            self.run_getent("initgroups", &user.name).inspect_err(LookupError::log).unwrap_or_default();
        let numbers = answer.strip_prefix(&user.name).unwrap_or_default().split_whitespace();
        groups.extend(numbers.filter_map(|number| number.parse::<u32>().ok()));

        groups.sort_unstable();
        groups.dedup();
        groups
    }

    fn local_groups(&self) -> impl Iterator<Item = GroupEntry> {
        self.local_lines("group").filter_map(|line| parse_group(&line))
    }

    /// The lines of a file. Like the C library, this goes on to the next source if it can't be read.
    fn local_lines(&self, database: &str) -> impl Iterator<Item = String> {
        let file = File::open(self.etc.join(database)).into_iter();
        let lines = file.flat_map(|file| BufReader::new(file).split(b'\n').map_while(Result::ok));

        // Full names are often in an older encoding. `+` and `-` begin references to NIS.
        lines
            .map(|line| String::from_utf8_lossy(&line).trim().to_owned())
            .filter(|line| !line.starts_with(['#', '+', '-']))
    }

    /// The line that `getent` prints; empty if it finds nothing.
    fn run_getent(&self, database: &'static str, key: &str) -> Result<String, LookupError> {
        let failed = |source| LookupError { database, key: key.to_owned(), source };

        // `getent` would wrap such a number around, and 4294967296 would be root.
        let digits = key.trim_start().trim_start_matches(['+', '-']);
        let is_invalid_number =
            digits.bytes().all(|byte| byte.is_ascii_digit()) && key.parse::<u32>().is_err();
        if is_invalid_number {
            return Ok(String::new());
        }

        let mut command = system_tool(&self.getent);
        command.args([database, "--", key]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = match command.spawn() {
            Ok(child) => child,
            // A system without it, such as a minimal container, has no other sources.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
            Err(error) => return Err(failed(error)),
        };

        let answer = first_line(&mut child, self.timeout);
        // This fails only if it has ended already.
        let _ = child.kill();
        let code = child.wait().ok().and_then(|status| status.code());

        let answer = answer.map_err(failed)?;
        match code {
            Some(code) if answer.is_empty() && code != 0 && code != NOT_FOUND => {
                Err(failed(io::Error::other(format!("`getent` exited with status {code}"))))
            }
            _ => Ok(answer),
        }
    }
}

impl LookupError {
    /// For callers that can only report the account as unknown.
    pub fn log(&self) {
        tracing::warn!(error = %self.source, "{self}");
    }
}

fn first_line(child: &mut Child, timeout: Duration) -> io::Result<String> {
    let output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let (sender, receiver) = mpsc::sync_channel(1);

    std::thread::Builder::new().name("getent".into()).spawn(move || {
        let mut line = Vec::new();
        let result = BufReader::new(output.take(MAX_ANSWER)).read_until(b'\n', &mut line);
        sender.send(result.map(|_| line))
    })?;

    let line = receiver.recv_timeout(timeout).map_err(|_| io::ErrorKind::TimedOut)??;
    Ok(String::from_utf8_lossy(&line).trim_end().to_owned())
}

fn is_key_of(key: &str, name: &str, id: u32) -> bool {
    key.parse::<u32>().map_or(key == name, |number| number == id)
}

fn parse_user(line: &str) -> Option<UserEntry> {
    let fields: Vec<&str> = line.split(':').collect();
    let &[name, _password, uid, gid, _full_name, home, ..] = fields.as_slice() else { return None };

    Some(UserEntry {
        name: name.to_owned(),
        uid: uid.parse().ok()?,
        gid: gid.parse().ok()?,
        home: home.into(),
    })
}

fn parse_group(line: &str) -> Option<GroupEntry> {
    let mut fields = line.split(':');
    let name = fields.next()?.to_owned();
    let gid = fields.nth(1)?.parse().ok()?;
    let members = fields.next().unwrap_or_default().split(',').map(str::to_owned).collect();
    Some(GroupEntry { name, gid, members })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quartermaster_test_support::files::write_with_mode;
    use tempfile::TempDir;

    use super::*;

    fn with_getent(script: &str) -> (AccountDirectory, TempDir) {
        let folder = tempfile::tempdir().unwrap();
        let users = b"#old:x:7:1::/:\n+::::::\nann:x:7:8:M\xfcller:/home/ann:/bin/sh\n";
        fs::write(folder.path().join("passwd"), users).unwrap();
        fs::write(folder.path().join("group"), "staff:x:50:bob 2,ann\nothers:x:51:anna\n").unwrap();

        let getent = folder.path().join("getent");
        write_with_mode(&getent, format!("#!/bin/sh\n{script}\n"), 0o755);
        let getent = getent.display().to_string();
        (AccountDirectory { getent, ..AccountDirectory::in_folder(folder.path()) }, folder)
    }

    #[test]
    fn local_accounts_need_no_getent() {
        let (directory, _folder) = with_getent("");
        fs::remove_file(&directory.getent).unwrap();

        let ann = UserEntry { name: "ann".to_owned(), uid: 7, gid: 8, home: "/home/ann".into() };
        assert_eq!(directory.user("ann").unwrap().unwrap(), ann);
        assert_eq!(directory.user("7").unwrap().unwrap(), ann);
        assert_eq!(directory.groups_of(&ann), [8, 50]);
        assert_eq!(directory.user("bob").unwrap(), None);
    }

    #[test]
    fn groups_come_from_both_sources() {
        let script =
            "case $1 in passwd) echo 'bob 2:*:900:901::/b:' ;; initgroups) echo 'bob 2   902 903' ;; esac";
        let (directory, _folder) = with_getent(script);

        let bob = directory.user("bob 2").unwrap().unwrap();

        assert_eq!(directory.groups_of(&bob), [50, 901, 902, 903]);
    }

    #[test]
    fn real_getent_finds_only_what_is_asked_for() {
        let empty = tempfile::tempdir().unwrap();
        let directory = AccountDirectory::in_folder(empty.path());

        assert_eq!(directory.user("root").unwrap().unwrap().uid, 0);
        assert_eq!(directory.group("0").unwrap().unwrap().name, "root");
        for key in ["", "-i", "4294967296", " 0", "-0", "no-such-user"] {
            assert_eq!(directory.user(key).unwrap(), None, "{key}");
        }
    }

    #[test]
    fn failed_getent_is_no_unknown_account() {
        assert!(with_getent("exit 127").0.user("bob").is_err());
        assert_eq!(with_getent("exit 2").0.user("bob").unwrap(), None);
    }

    #[test]
    fn silent_service_is_an_error() {
        let (mut directory, _folder) = with_getent("exec sleep 3600");
        directory.timeout = Duration::from_millis(10);

        let error = directory.user("bob").unwrap_err();

        assert_eq!(error.source.kind(), io::ErrorKind::TimedOut);
        assert!(directory.user("ann").unwrap().is_some());
    }
}
