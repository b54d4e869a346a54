//! Runs an engine in its own process: the test that uses it, started again with special environment
//! variables.
#![allow(dead_code, reason = "several test programs share this and each uses a part of it")]

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::{Duration, Instant},
};

use quartermaster_mesh::engine::service::{EngineConfig, EngineOptions, PlanSource, run};
use quartermaster_mesh_proto::engine_socket::{Body, Op, RenderedFile, Reply, Request, Write, Written};
use quartermaster_mesh_proto::plan::Digest;
use quartermaster_test_support::files::write_script;
use quartermaster_test_support::require;
pub use quartermaster_test_support::wait::eventually_blocking;

use super::child;

/// Size of a memory page in bytes.
const PAGE: usize = 4096;
/// User ID that may connect, if it isn't our own.
const CLIENT: &str = "QM_TEST_ENGINE_CLIENT";
/// Set if the engine is to use the system's service manager.
const SYSTEM_UNITS: &str = "QM_TEST_ENGINE_SYSTEM_UNITS";
const FOLDER: &str = "QM_TEST_ENGINE";

/// The configuration of an engine in this directory.
pub fn config(folder: &Path) -> EngineConfig {
    EngineConfig {
        node: "web1".to_owned(),
        options: EngineOptions {
            prefix: None,
            state: folder.join("state"),
            socket: folder.join("fill.sock"),
            roots: vec![folder.join("root").to_str().unwrap().to_owned()],
            commands: Some(folder.join("commands")),
            client: env::var(CLIENT).unwrap_or_else(|_| rustix::process::geteuid().as_raw().to_string()),
            user_units: env::var_os(SYSTEM_UNITS).is_none(),
        },
        source: PlanSource::Directory {
            directory: folder.join("declared"),
            every: Duration::from_millis(20),
        },
        metrics: None,
    }
}

/// Runs the engine if this is its process, and then doesn't return.
fn run_if_asked() {
    let Some(folder) = env::var_os(FOLDER) else { return };
    let running = run(config(folder.as_ref()), |_| (), std::future::pending());
    actix::System::new().block_on(running).unwrap();
    panic!("the engine has ended");
}

/// An engine's directory and process.
pub struct Engine {
    pub folder: PathBuf,
    /// The only user ID that may connect; `None` for our own.
    pub client: Option<u32>,
    process: Option<Child>,
    _dir: tempfile::TempDir,
}

impl Engine {
    /// Creates a directory for an engine without starting it. Call it first in a test: the engine's process
    /// runs the same test, and stays in this function.
    pub fn new() -> Self {
        run_if_asked();
        let dir = tempfile::tempdir().unwrap();
        let folder = fs::canonicalize(dir.path()).unwrap();
        for name in ["root", "declared", "commands"] {
            fs::create_dir(folder.join(name)).unwrap();
        }
        Self { folder, client: None, process: None, _dir: dir }
    }

    /// Starts the process.
    pub fn start(&mut self) {
        self.spawn(child::this_test());
    }

    /// Starts the process with this library in `LD_PRELOAD`.
    pub fn start_with_library(&mut self, library: &Path) {
        let mut command = child::this_test();
        command.env("LD_PRELOAD", library);
        self.spawn(command);
    }

    /// Starts an engine for system units that doesn't run as root. Its `systemctl` is the real one, but talks to
    /// the test's own service manager.
    pub fn start_unprivileged(&mut self) {
        let unshare = || {
            let mut command = Command::new("unshare");
            command.args(["--map-user=1000", "--map-group=1000"]);
            command
        };
        require::success("a user namespace", unshare().arg("true"));

        fs::create_dir(self.at("bin")).unwrap();
        write_script(self.at("bin/systemctl"), r#"PATH=${PATH#*:}; exec systemctl --user "$@""#);
        let path = format!("{}:{}", self.at("bin").display(), env::var("PATH").unwrap());

        let test = child::this_test();
        let mut command = unshare();
        command.arg(test.get_program()).args(test.get_args()).env("PATH", path).env(SYSTEM_UNITS, "1");
        self.spawn(command);
    }

    fn spawn(&mut self, mut command: Command) {
        let _ = fs::remove_file(self.folder.join("fill.sock"));
        if let Some(client) = self.client {
            command.env(CLIENT, client.to_string());
        }
        let process =
            command.env(FOLDER, &self.folder).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        self.process = Some(process);
        let end = Instant::now() + Duration::from_secs(30);
        while !self.folder.join("fill.sock").exists() {
            assert!(Instant::now() < end, "the engine does not listen");
            // Polling for the socket is the only way to find out when it listens.
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().unwrap().id()
    }

    /// Ends the process with this signal. Returns its exit status.
    pub fn end(&mut self, signal: rustix::process::Signal) -> ExitStatus {
        let mut process = self.process.take().unwrap();
        let pid = rustix::process::Pid::from_child(&process);
        rustix::process::kill_process(pid, signal).unwrap();
        process.wait().unwrap()
    }

    pub fn at(&self, rest: &str) -> PathBuf {
        self.folder.join(rest)
    }

    /// A path below the root, as used in a plan.
    pub fn path(&self, name: &str) -> String {
        self.at("root").join(name).to_str().unwrap().to_owned()
    }

    /// Declares a module with these files. Returns the plan's digest.
    pub fn declare(&self, module: &str, files: &str) -> Digest {
        let templates = format!(r#"{{"reference":"file:/t.tar","digest":"{}"}}"#, Digest::of(b""));
        let text = format!(
            r#"{{"node":"web1","module":"{module}","provisioning":{{"templates":{templates},"files":[{files}]}}}}"#
        );
        fs::write(self.at("declared/new"), &text).unwrap();
        fs::rename(self.at("declared/new"), self.at(&format!("declared/{module}.json"))).unwrap();
        Digest::of(text.as_bytes())
    }

    /// A file entry of a plan, with additional members.
    pub fn file(&self, name: &str, members: &str) -> String {
        format!(r#"{{"path":"{}","template":"t",{members}}}"#, self.path(name))
    }

    pub fn filled(&self, name: &str, content: &[u8]) -> RenderedFile {
        RenderedFile {
            path: self.path(name),
            content: content.to_vec(),
            sha256: Digest::of(content).hex(),
            sensitive: true,
            secrets: Vec::new(),
        }
    }

    /// Sends a write request without waiting for the reply.
    pub fn send(&self, module: &str, plan: Digest, files: Vec<RenderedFile>) -> UnixStream {
        self.try_send(module, plan, files).unwrap()
    }

    /// Like [`Self::send`], but the engine may reject it before everything is sent.
    pub fn try_send(
        &self,
        module: &str,
        plan: Digest,
        files: Vec<RenderedFile>,
    ) -> std::io::Result<UnixStream> {
        let mut stream = UnixStream::connect(self.at("fill.sock")).unwrap();
        let write = Write { module: module.to_owned(), plan, revision: 7, files };
        stream.write_all(&Request { id: 5, op: Op::Write(write) }.encode())?;
        Ok(stream)
    }

    /// Sends a write request and returns the reply.
    pub fn ask(&self, module: &str, plan: Digest, files: Vec<RenderedFile>) -> Body {
        let mut line = String::new();
        BufReader::new(self.send(module, plan, files)).read_line(&mut line).unwrap();
        Reply::read(line.trim_end().as_bytes()).unwrap().body
    }

    /// Sends a health check request, and returns the reply as it is sent.
    pub fn check(&self, module: &str) -> serde_json::Value {
        let mut stream = UnixStream::connect(self.at("fill.sock")).unwrap();
        stream.write_all(&Request { id: 5, op: Op::Check { module: module.to_owned() } }.encode()).unwrap();

        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line).unwrap();
        serde_json::from_str(&line).unwrap()
    }

    /// Writes files. Panics if the request is rejected.
    pub fn write(&self, module: &str, plan: Digest, files: Vec<RenderedFile>) -> Written {
        match self.ask(module, plan, files) {
            Body::Written(written) => written,
            other => panic!("{other:?}"),
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// How often each of these texts is in the memory of a process; `None` if it can't be read.
pub fn count_in_memory(pid: u32, wanted: &[String]) -> Option<Vec<usize>> {
    use std::os::unix::fs::FileExt as _;
    let memory = fs::File::open(format!("/proc/{pid}/mem")).ok()?;
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).ok()?;
    let mut counts = vec![0; wanted.len()];
    for line in
        maps.lines().filter(|line| line.split(' ').nth(1).is_some_and(|rights| rights.starts_with("rw")))
    {
        let (from, to) = line.split(' ').next()?.split_once('-')?;
        let (from, to) = (u64::from_str_radix(from, 16).ok()?, u64::from_str_radix(to, 16).ok()?);
        let mut part = vec![0; usize::try_from(to - from).ok()?];
        // Some ranges can't be read or no longer exist.
        if memory.read_exact_at(&mut part, from).is_err() {
            continue;
        }
        for page in (0..part.len()).step_by(PAGE) {
            if part[page..page + PAGE] == [0; PAGE] {
                continue;
            }
            for (wanted, count) in wanted.iter().zip(&mut counts) {
                let end = part.len().min(page + PAGE + wanted.len() - 1);
                *count += occurrences(&part[page..end], wanted.as_bytes());
            }
        }
    }
    Some(counts)
}

fn occurrences(part: &[u8], wanted: &[u8]) -> usize {
    // Compare the first byte before the rest, because this is compiled without optimisation.
    part.iter()
        .enumerate()
        .filter(|(at, byte)| **byte == wanted[0] && part[*at..].starts_with(wanted))
        .count()
}
