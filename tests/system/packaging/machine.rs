//! Runs a separate systemd instance in which packages are installed.

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use quartermaster_test_support::require;
use tempfile::TempDir;

use super::shipped::{REPOSITORY, package, run, text_of};

/// A machine booted by `box.sh`. It ends on drop.
pub struct Machine {
    outside: Child,
    inside: u32,
    name: String,
    dir: TempDir,
}

impl Machine {
    /// Boots a copy of this machine's files.
    pub fn boot() -> Self {
        Self::boot_from("/")
    }

    /// Like [`Self::boot`], with a copy of this directory.
    pub fn boot_from(files: &str) -> Self {
        require::programs(&["unshare", "nsenter", "systemctl", "dpkg"]);
        require::root();
        let dir = tempfile::tempdir().unwrap();
        let name = format!(
            "quartermaster-box-{}-{}",
            std::process::id(),
            dir.path().file_name().unwrap().to_str().unwrap().trim_start_matches('.')
        );
        let script = Path::new(REPOSITORY).join("tests/system/packaging/box.sh");
        let said = std::fs::File::create(dir.path().with_extension("said")).unwrap();
        let outside = Command::new("sh")
            .arg(script)
            .args(["enter", &name, dir.path().to_str().unwrap(), files])
            .stdin(Stdio::null())
            .stdout(said.try_clone().unwrap())
            .stderr(said)
            .spawn()
            .unwrap();
        let mut machine = Self { outside, inside: 0, name, dir };
        let end = Instant::now() + Duration::from_mins(1);
        while !machine.is_up() {
            if machine.outside.try_wait().unwrap().is_some() || Instant::now() > end {
                let said = std::fs::read_to_string(machine.dir.path().with_extension("said"));
                require::skip(&format!("needs systemd in a namespace ({said:?})"));
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        machine
    }

    fn is_up(&mut self) -> bool {
        let pid = self.outside.id();
        let children =
            std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        let Ok(child) = children.trim().parse() else { return false };
        self.inside = child;
        std::fs::read_to_string(format!("/proc/{child}/comm")).is_ok_and(|name| name.trim() == "systemd")
            && self.run("systemctl is-system-running --wait").stdout.starts_with(b"running")
    }

    /// The start of a command line that runs a program on the machine.
    pub fn entrance(&self) -> String {
        format!("nsenter -m -p -u -i -C -r -w -t {}", self.inside)
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("timeout");
        command.args(["--kill-after=5", "120"]).args(self.entrance().split(' ')).args(["sh", "-c", script]);
        // Variables such as TMPDIR name folders that the machine doesn't have.
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("USER", "root");
        command
    }

    /// Runs a shell script on it as root.
    pub fn run(&self, script: &str) -> Output {
        self.command(script).stdin(Stdio::null()).output().unwrap()
    }

    /// Like [`Self::run`], but panics if the script fails. Returns its output.
    pub fn must(&self, script: &str) -> String {
        text_of(&self.run(script))
    }

    /// Writes a file that only root can read.
    pub fn put(&self, path: &str, text: &str) {
        use std::io::Write as _;
        let mut child = self.command(&format!("cat > {path}")).stdin(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
        assert!(child.wait().unwrap().success(), "{path}");
    }

    /// Copies a file or folder onto the machine, and returns its path there. The machine sees neither our
    /// temporary folder nor other mounts, so everything outside of the system's own folders must be brought.
    pub fn bring(&self, path: impl AsRef<Path>) -> String {
        let path = path.as_ref();
        let there = format!("/opt/brought/{}", path.file_name().unwrap().display());
        self.must("mkdir -p /opt/brought");

        let mut copy = Command::new("cp");
        copy.args(["-RHT", "--"]).arg(path).arg(format!("/proc/{}/root{there}", self.inside));
        text_of(&copy.output().unwrap());
        there
    }

    /// Like [`Self::bring`], for a file of another machine.
    pub fn bring_from(&self, other: &Self, path: &str) -> String {
        self.bring(format!("/proc/{}/root{path}", other.inside))
    }

    /// Brings the program of the Debian package with the same name, and returns its path on the machine.
    pub fn bring_debian_tool(&self, name: &str, libraries: &[&str]) -> String {
        let program = require::debian_tool(name, name, libraries);

        // A package that was fetched is a folder with a script that finds its libraries.
        let script = format!("/run-{name}");
        match program.strip_suffix(&script) {
            Some(folder) => format!("{}{script}", self.bring(folder)),
            None => self.bring(program),
        }
    }

    /// Installs the package. Its dependencies are on this machine, but maybe not as Debian packages.
    pub fn install(&self) {
        self.must(&format!("dpkg --install --force-depends --force-confold {}", self.bring(package())));
    }

    /// The journal of the service.
    pub fn journal(&self) -> String {
        self.must("journalctl --no-pager --output=cat --unit=quartermaster")
    }

    /// A property of the service.
    pub fn property(&self, name: &str) -> String {
        self.must(&format!("systemctl show --value --property={name} quartermaster")).trim().to_owned()
    }

    /// Repeats the script until it succeeds; panics with the journal after a time limit.
    pub fn until(&self, what: &str, script: &str) {
        let end = Instant::now() + Duration::from_mins(1);
        while !self.run(script).status.success() {
            let logs = || self.must("journalctl --no-pager --lines=150; tail -n 40 /tmp/*.log; true");
            assert!(Instant::now() < end, "not within a minute: {what}\n{:?}\n{}", self.run(script), logs());
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.outside.kill();
        let _ = self.outside.wait();
        let script = Path::new(REPOSITORY).join("tests/system/packaging/box.sh");
        let end = Instant::now() + Duration::from_secs(10);
        while Path::new(&format!("/proc/{}", self.inside)).exists() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(20));
        }
        let _ = std::fs::remove_file(self.dir.path().with_extension("said"));
        drop(run("sh", &[script.to_str().unwrap(), "clean", &self.name]));
    }
}
