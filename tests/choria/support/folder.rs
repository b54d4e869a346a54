//! A folder in which commands of the documentation run, with Choria's own program, and stand-ins for `scp` and `ssh`.
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use quartermaster_test_support::broker::free_port;
use quartermaster_test_support::files::write_script;
use quartermaster_test_support::manual::code_blocks;
use serde_json::Value;
use tempfile::TempDir;

use super::choria;
use super::process::Process;
use super::{PATIENCE, eventually_blocking_within};

const PROGRAM: &str = env!("CARGO_BIN_EXE_quartermaster");
const PROGRAMS: [(&str, &str); 4] = [
    // Tests run side by side, so each needs a port of its own.
    (
        "quartermaster",
        r#"case "$*" in init*--names*) set -- "$@" --listen "$LISTEN" ;; esac; exec "$QUARTERMASTER" "$@""#,
    ),
    (
        "boot",
        r#"choria="$HOME/bin/choria-${1##*/}"; [ -e "$choria" ] || choria="$HOME/bin/choria"
           exec on-machine "$1" "$choria" server --config=/etc/choria/server.conf"#,
    ),
    // These two only deliver provisioning.jwt and start Choria. tests/system/admission/install.rs runs the real
    // install script, which needs systemd.
    (
        "scp",
        r#"[ "$1" != -r ] || set -- "$2/provisioning.jwt" "$3"
           server="$HOME/servers/${2%%:*}.example.net"; mkdir -p "$server" && cp "$1" "$server""#,
    ),
    (
        "ssh",
        r#"case "$*" in *" systemctl restart choria-server" | *" image/install.sh") ;; *) exit 1 ;; esac
           exec boot "$HOME/servers/$1.example.net""#,
    ),
];

/// All its processes end on drop. After a failure the folder is kept.
pub struct Folder {
    pub processes: Vec<Process>,
    /// What the documentation says, and what stands for it here.
    pub replacements: Vec<(&'static str, String)>,
    listen: String,
    dir: TempDir,
}

/// The `sh` blocks of a page.
pub fn blocks(page: &str) -> Vec<String> {
    code_blocks(page).into_iter().filter(|(language, _)| language == "sh").map(|(_, text)| text).collect()
}

/// The first code block of `docs/<page>.md` that contains `words`.
pub fn block(page: &str, words: &str) -> String {
    let found = code_blocks(&format!("docs/{page}.md")).into_iter().find(|(_, text)| text.contains(words));
    found.unwrap_or_else(|| panic!("no block of {page} has {words}")).1
}

/// A line of a block without its link to the next one.
pub fn unchained(line: &str) -> &str {
    line.strip_suffix(" &&").unwrap_or(line)
}

impl Folder {
    pub fn new() -> Self {
        let dir = tempfile::Builder::new().prefix("choria-").tempdir().unwrap();
        fs::create_dir(dir.path().join("bin")).unwrap();
        for (name, script) in PROGRAMS {
            let file = dir.path().join("bin").join(name);
            write_script(&file, script);
        }
        let mesh = quartermaster_emulator::program("quartermaster-mesh").unwrap();
        for program in [mesh, choria::on_machine(), choria::program(choria::NEW)] {
            symlink(&program, dir.path().join("bin").join(program.file_name().unwrap())).unwrap();
        }
        let replacements = vec![("choria.example.net", format!("localhost:{}", free_port()))];
        Self { processes: Vec::new(), replacements, listen: format!("127.0.0.1:{}", free_port()), dir }
    }

    /// Gives a server its own copy of this version of Choria.
    pub fn install(&self, server: &str, version: &str) {
        let copy = format!("bin/choria-{server}.example.net");
        self.run(&format!("cp '{}' {copy}", choria::program(version).display()));
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn text(&self, name: &str) -> String {
        fs::read_to_string(self.file(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    pub fn change(&self, name: &str, old: &str, new: &str) {
        let text = self.text(name);
        assert!(text.contains(old), "{name} has no {old}");
        fs::write(self.file(name), text.replace(old, new)).unwrap();
    }

    fn shell(&self, script: &str) -> Command {
        let script = unchained(script);
        let script =
            self.replacements.iter().fold(script.to_owned(), |script, (old, new)| script.replace(old, new));
        let path = format!("{}:{}", self.file("bin").display(), std::env::var("PATH").unwrap());
        let mut shell = Command::new("sh");
        shell.args(["-ec", &script]).current_dir(self.dir.path()).env_clear();
        shell.envs([
            ("PATH", path.as_str()),
            ("USER", "ann"),
            ("LISTEN", &self.listen),
            ("SSL_CERT_FILE", "/dev/null"),
        ]);
        shell
            .env("HOME", self.dir.path())
            .env("QM_MESH_SITE", self.file("keys"))
            .env("QUARTERMASTER", std::env::var("QM_TESTED_PROGRAM").as_deref().unwrap_or(PROGRAM));
        shell
    }

    pub fn attempt(&self, script: &str) -> Output {
        self.shell(script).stdin(Stdio::null()).output().unwrap()
    }

    /// Returns its output.
    pub fn run(&self, script: &str) -> String {
        let output = self.attempt(script);
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{script}\n{text}");
        text
    }

    /// Starts a line whose last command keeps running.
    pub fn start(&mut self, line: &str) {
        let line = line.trim_end_matches(['&', ' ']);
        let script = line
            .split_once("&& ")
            .map_or_else(|| format!("exec {line}"), |(first, last)| format!("{first} && exec {last}"));
        let log =
            (0..1000).map(|number| self.file(&format!("{number}.log"))).find(|log| !log.exists()).unwrap();
        self.processes.push(Process::start(&mut self.shell(&script), &log));
    }

    /// Runs a line as a person would, who repeats `hosts` until it shows the server.
    pub fn follow(&mut self, line: &str) {
        let line = unchained(line);
        if line.ends_with('&') || line.contains("ssh ") {
            self.start(line);
        } else if line == "quartermaster hosts" {
            eventually_blocking_within(PATIENCE, "web1 to be serving", || {
                let shown = String::from_utf8(self.attempt(line).stdout).unwrap();
                shown
                    .lines()
                    .any(|line| line.contains("web1.example.net") && line.contains("serving"))
                    .then_some(())
            });
        } else {
            self.run(line);
        }
    }

    /// Repeats a command until its answer is as expected.
    pub fn answer(&self, command: &str, is: impl Fn(&Value) -> bool) -> Value {
        eventually_blocking_within(PATIENCE, &format!("the expected answer to `{command}`"), || {
            let output = self.attempt(&format!("quartermaster {command} --json")).stdout;
            Some(serde_json::from_slice::<Value>(&output).ok()?["answers"][0].clone())
                .filter(|answer| !answer.is_null() && is(answer))
        })
    }

    /// Waits until a process has logged a line with these words.
    pub fn logs(&self, words: &str) {
        eventually_blocking_within(PATIENCE, words, || {
            self.processes.iter().any(|process| process.output().contains(words)).then_some(())
        });
    }

    /// Waits until web1 obeys the admin of `init`.
    pub fn client_is_allowed(&self, collective: &str) {
        self.obey(&format!("client/choria req rpcutil ping --target {collective}"), &["web1"]);
    }

    /// Waits until a `choria req` succeeds on exactly these servers.
    pub fn obey(&self, request: &str, servers: &[&str]) {
        let expected: Vec<_> = servers.iter().map(|name| format!("{name}.example.net")).collect();

        eventually_blocking_within(PATIENCE, &format!("{servers:?} to obey `{request}`"), || {
            let output = self.attempt(&format!("timeout 30 {} --senders | sort", request.trim_end())).stdout;
            String::from_utf8(output).unwrap().lines().eq(&expected).then_some(())
        });
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.dir.disable_cleanup(true);
            eprintln!("the files of this test are in {}", self.dir.path().display());
            for output in self.processes.iter().map(Process::output) {
                let lines: Vec<_> = output.lines().collect();
                eprintln!("---\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
            }
        }
    }
}
