//! What the configuration depends on besides its files: environment variables, the working directory, host names
//! (from DNS and from Puppet's `facter`), the number of CPUs and the user.
//!
//! The daemon and the commands pass these to the configuration loader, so that tests can replace them to simulate a
//! machine.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use quartermaster_actors::broker::SystemResolver;
use quartermaster_common::child::system_tool;

/// The context of this process on the real machine.
pub fn system_context() -> SystemContext<'static> {
    SystemContext {
        env: &ProcessEnvironment,
        names: &MachineNames,
        cwd: std::env::current_dir().unwrap_or_else(|_| PathBuf::from("/")),
        is_root: rustix::process::getuid().is_root(),
        cpus: std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN),
    }
}

/// The directory of this program in one of the user's base directories, such as `XDG_CACHE_HOME`. `default` is
/// relative to the home directory. `None` without a home directory.
pub(crate) fn user_folder(variable: &str, default: &str) -> Option<PathBuf> {
    let path_in = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = path_in(variable).or_else(|| path_in("HOME").map(|home| home.join(default)))?;
    Some(base.join("quartermaster"))
}

#[derive(Debug, Clone, Copy, Default)]
pub struct MachineNames;

const FACTER_DEADLINE: Duration = Duration::from_secs(5);
const FACTER_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl HostNames for MachineNames {
    fn hostname(&self) -> String {
        rustix::system::uname().nodename().to_string_lossy().into_owned()
    }

    fn full_name(&self) -> Option<String> {
        let hostname = self.hostname();
        reverse_name(&hostname).filter(|name| name != "localhost").or_else(|| facter("networking.fqdn"))
    }

    fn domain(&self) -> Option<String> {
        facter("networking.domain").or_else(|| {
            let hostname = self.hostname();
            let full = if hostname.contains('.') { Some(hostname) } else { self.full_name() };
            full.and_then(|name| name.split_once('.').map(|(_, domain)| domain.to_owned()))
        })
    }
}

/// The name of the first IPv4 address of `hostname`, from /etc/hosts or else from DNS.
fn reverse_name(hostname: &str) -> Option<String> {
    let address = (hostname, 0).to_socket_addrs().ok()?.map(|found| found.ip()).find(IpAddr::is_ipv4)?;
    let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
    hosts_name(&hosts, address).or_else(|| ptr_name(address))
}

/// The first name of `address` in the text of a hosts file.
fn hosts_name(hosts: &str, address: IpAddr) -> Option<String> {
    hosts.lines().find_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        let listed: IpAddr = words.next()?.parse().ok()?;
        let name = words.next()?;
        (listed == address).then(|| name.to_owned())
    })
}

fn ptr_name(address: IpAddr) -> Option<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(SystemResolver::default().name_of(address))
}

/// One fact from facter. `None` if it isn't installed, fails or takes longer than [`FACTER_DEADLINE`].
fn facter(fact: &str) -> Option<String> {
    let mut child = system_tool("facter")
        .arg(fact)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .ok()?;

    let deadline = Instant::now() + FACTER_DEADLINE;
    while child.try_wait().ok()?.is_none() {
        if Instant::now() > deadline {
            let _ = child.kill();
            let _ = child.wait();
            return None;
        }
        std::thread::sleep(FACTER_POLL_INTERVAL);
    }

    let output = child.wait_with_output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    let is_one_word = !text.is_empty() && !text.contains(char::is_whitespace);
    (output.status.success() && is_one_word).then_some(text)
}

pub trait Environment {
    fn get(&self, name: &str) -> Option<String>;
}

#[derive(Debug, Clone, Copy, Default)]
pub struct ProcessEnvironment;

impl Environment for ProcessEnvironment {
    fn get(&self, name: &str) -> Option<String> {
        std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
    }
}

impl Environment for BTreeMap<String, String> {
    fn get(&self, name: &str) -> Option<String> {
        BTreeMap::get(self, name).cloned()
    }
}

/// The names of this machine. Only query them if no file sets them, because each query may take a second.
pub trait HostNames {
    /// The host name reported by the operating system.
    fn hostname(&self) -> String;
    /// The fully qualified name, from DNS or else from facter.
    fn full_name(&self) -> Option<String>;
    /// The domain, from facter or else from the fully qualified name.
    fn domain(&self) -> Option<String>;
}

/// What the configuration depends on besides its files.
pub struct SystemContext<'a> {
    pub env: &'a dyn Environment,
    pub names: &'a dyn HostNames,
    /// The working directory, where relative paths and the search for project files start.
    pub cwd: PathBuf,
    /// True if the process runs as root.
    pub is_root: bool,
    /// Number of CPUs, the default for `workers`.
    pub cpus: NonZeroUsize,
}

impl SystemContext<'_> {
    /// Resolves `path` against the working directory.
    pub fn absolute(&self, path: &Path) -> PathBuf {
        self.cwd.join(path)
    }

    /// The value of an environment variable; `None` if it is empty.
    pub fn variable(&self, name: &str) -> Option<String> {
        self.env.get(name).filter(|value| !value.is_empty())
    }

    pub fn home(&self) -> Option<String> {
        self.variable("HOME")
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_first_name_of_an_address_is_the_full_one() {
        let hosts = "127.0.0.1 localhost\n# 10.0.0.1 no\n10.0.0.1\tprov.example.net prov # x\n";
        assert_eq!(hosts_name(hosts, "10.0.0.1".parse().unwrap()).as_deref(), Some("prov.example.net"));
        assert_eq!(hosts_name(hosts, "10.0.0.2".parse().unwrap()), None);
    }

    #[test]
    fn this_machine_has_a_name() {
        assert_ne!(MachineNames.hostname(), "");
    }
}
