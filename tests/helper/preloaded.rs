//! Tests the wrappers that keep a Python or Ruby helper loaded. The truth is the same helper without them.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use quartermaster_test_support::files::write_program;
use quartermaster_test_support::require;
use quartermaster_test_support::wait::eventually_blocking;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::folder::HelperFolder;
use super::support::{IDENTITY, recorded, repository};

#[derive(Debug, Clone, Copy)]
pub enum Language {
    Python,
    Ruby,
}

const BOTH: [Language; 2] = [Language::Python, Language::Ruby];
/// Where a package manager has put its files, in both languages.
pub const INSTALLED: &str = "site-packages/gems/lib";

impl Language {
    pub fn pick<'a>(self, python: &'a str, ruby: &'a str) -> &'a str {
        match self {
            Self::Python => python,
            Self::Ruby => ruby,
        }
    }

    pub fn wrapper(self) -> PathBuf {
        require::programs(&[self.pick("python3", "ruby")]);
        repository().join("packaging").join(self.pick("preload.py", "preload.rb"))
    }

    fn write(self, path: &Path, python: &str, ruby: &str) {
        let head = self.pick("python3\nimport json, os, sys", "ruby\nrequire 'json'");
        write_program(path, format!("#!/usr/bin/env {head}\n{}\n", self.pick(python, ruby)));
    }
}

/// A wrapper with the file `helper`, spoken to as a host would.
pub struct Wrapper {
    dir: TempDir,
    process: Child,
    answers: BufReader<ChildStdout>,
    calls: u64,
}

impl Wrapper {
    fn start(language: Language, python: &str, ruby: &str) -> Self {
        Self::with_options(language, &[], python, ruby)
    }

    fn with_options(language: Language, options: &[&str], python: &str, ruby: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        language.write(&dir.path().join("helper"), python, ruby);
        let libraries = dir.path().join(INSTALLED);
        fs::create_dir_all(&libraries).unwrap();

        let mut command = Command::new(language.wrapper());
        command
            .args(options)
            .args(["./helper", "--site", "north sea"])
            .envs([("PYTHONPATH", &libraries), ("RUBYLIB", &libraries)])
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .current_dir(dir.path());
        Self::spawn(dir, &mut command)
    }

    pub fn spawn(dir: TempDir, command: &mut Command) -> Self {
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let answers = BufReader::new(process.stdout.take().unwrap());
        Self { dir, process, answers, calls: 0 }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn send(&mut self, frame: &Value) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{frame}").unwrap();
    }

    pub fn begin(&mut self, attrs: &Value) {
        self.calls += 1;
        self.send(&json!({"id": self.calls, "method": "execute", "params": {"action": "provision", "attrs": attrs}}));
    }

    /// The outputs, or the error.
    pub fn answer(&mut self) -> Value {
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        let answer: Value = serde_json::from_str(&line).unwrap();

        assert_eq!(answer["id"], self.calls);
        answer.pointer("/result/outputs").unwrap_or(&answer["error"]).clone()
    }

    fn call(&mut self, identity: &str) -> Value {
        self.begin(&json!({"identity": identity}));
        self.answer()
    }

    fn wait_for(&self, file: &str) -> String {
        let read = || fs::read_to_string(self.path(file)).unwrap_or_default();
        eventually_blocking(file, || read().ends_with('\n'));
        read()
    }
}

impl Drop for Wrapper {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        self.process.wait().unwrap();
    }
}

fn is_running(pid: &str) -> bool {
    Path::new("/proc").join(pid.trim()).exists()
}

#[test]
fn helper_sees_what_it_sees_alone() {
    let python = r#"if __name__ == "__main__":
    seen = [json.load(sys.stdin), sys.argv[1:], os.path.basename(__file__), os.getcwd(), os.getpgrp() == os.getpid()]
    sys.stdout.write('{"seen":' + json.dumps(seen))
    sys.stdout.flush()
    os.system("echo }")"#;
    let ruby = r#"if __FILE__ == $0
  seen = [JSON.parse($stdin.read), ARGV, File.basename(__FILE__), Dir.pwd, Process.getpgrp == Process.pid, DATA.read]
  print '{"seen":' + JSON.generate(seen)
  $stdout.flush
  system("echo }")
end
__END__
data"#;
    let mut input: Value = serde_json::from_slice(&recorded("v2")).unwrap();
    // More than a pipe holds, in both directions.
    input["inventory"] = "Zürich \u{2028} \"\\\n".repeat(20_000).into();
    input["jwt"]["large"] = u64::MAX.into();

    for language in BOTH {
        let mut wrapper = Wrapper::start(language, python, ruby);
        fs::write(wrapper.path("input"), input.to_string()).unwrap();
        let alone =
            std::os::unix::process::CommandExt::process_group(&mut Command::new(wrapper.path("helper")), 0)
                .args(["--site", "north sea"])
                .current_dir(wrapper.path(""))
                .stdin(fs::File::open(wrapper.path("input")).unwrap())
                .output()
                .unwrap();

        // A host leaves out what is null.
        let mut attrs = input.clone();
        attrs.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        wrapper.begin(&attrs);

        let is_same = wrapper.answer() == serde_json::from_slice::<Value>(&alone.stdout).unwrap();
        assert!(is_same, "{language:?}");
    }
}

#[test]
fn listed_libraries_load_once_and_runs_share_nothing() {
    let python = r#"import random, library, beside
library.calls.append(1)
os.environ["CALLS"] = os.environ.get("CALLS", "") + "x"
print(json.dumps({"calls": [len(library.calls), os.environ["CALLS"], beside.VALUE], "random": random.random(), "loaded": library.LOADED}))"#;
    let ruby = r#"require "library"
require_relative "beside"
CALLS << 1
ENV["CALLS"] = ENV.fetch("CALLS", "") + "x"
puts JSON.generate(calls: [CALLS.size, ENV["CALLS"], VALUE], random: rand, loaded: LOADED)"#;

    for language in BOTH {
        let mut wrapper = Wrapper::with_options(language, &["--preload=json,library"], python, ruby);
        let library = language.pick(
            "import os\ncalls = []\nLOADED = os.urandom(16).hex()",
            "CALLS = []\nLOADED = Random.new_seed.to_s",
        );
        fs::write(wrapper.path(INSTALLED).join(language.pick("library.py", "library.rb")), library).unwrap();
        let beside = wrapper.path(language.pick("beside.py", "beside.rb"));

        let mut numbers = Vec::new();
        let mut loads = Vec::new();
        for value in 1..=3 {
            fs::write(&beside, format!("VALUE = {value}")).unwrap();
            let reply = wrapper.call(IDENTITY);
            assert_eq!(reply["calls"], json!([1, "x", value]), "{language:?}: {reply}");
            numbers.push(reply["random"].to_string());
            loads.push(reply["loaded"].to_string());
        }

        numbers.dedup();
        assert_eq!(numbers.len(), 3, "{language:?}");
        loads.dedup();
        assert_eq!(loads.len(), 1, "{language:?}");
    }
}

#[test]
fn only_the_standard_library_is_preloaded_without_a_list() {
    let python = r#"import ssl, installed
print(json.dumps({"is_fresh": installed.PID == os.getpid(), "has_standard": installed.HAS_STANDARD}))"#;
    let ruby = r#"require "socket"
require "installed"
puts JSON.generate(is_fresh: PID == $$, has_standard: HAS_STANDARD)"#;

    for language in BOTH {
        let mut wrapper = Wrapper::start(language, python, ruby);
        // The parent of a run is the process that preloads.
        let library = language.pick(
            "import os\nPID = os.getpid()\nHAS_STANDARD = 'libssl' in open(f'/proc/{os.getppid()}/maps').read()",
            "PID = $$\nHAS_STANDARD = File.read(\"/proc/#{Process.ppid}/maps\").include?('socket.so')",
        );
        fs::write(wrapper.path(INSTALLED).join(language.pick("installed.py", "installed.rb")), library)
            .unwrap();

        assert_eq!(wrapper.call(IDENTITY), json!({"is_fresh": true, "has_standard": true}), "{language:?}");
    }
}

#[test]
fn standard_module_after_from_is_preloaded() {
    // `urllib.request` loads libssl, and `urllib` doesn't. The parent of a run is the process that preloads.
    let python = r#"from urllib import request
print(json.dumps({"is_preloaded": "libssl" in open(f"/proc/{os.getppid()}/maps").read()}))"#;

    assert_eq!(Wrapper::start(Language::Python, python, "").call(IDENTITY), json!({"is_preloaded": true}));
}

#[test]
fn listed_module_is_reloaded_even_if_it_replaces_itself() {
    let python = r#"import library; print(json.dumps({"version": library.VERSION}))"#;
    let replacements = [
        "sys.modules[__name__].__class__ = type('Lazy', (types.ModuleType,), {})",
        "sys.modules[__name__] = types.SimpleNamespace(VERSION=VERSION)",
        "types.VERSION = VERSION; sys.modules[__name__] = types",
    ];

    for replacement in replacements {
        let mut wrapper = Wrapper::with_options(Language::Python, &["--preload=library"], python, "");
        for version in [1, 22] {
            let library = format!("import sys, types\nVERSION = {version}\n{replacement}");
            fs::write(wrapper.path(INSTALLED).join("library.py"), library).unwrap();
            assert_eq!(wrapper.call(IDENTITY), json!({"version": version}), "{replacement}");
        }
    }
}

#[test]
fn new_version_of_a_zip_archive_is_used() {
    let python = r#"import library; print(json.dumps({"version": library.VERSION}))"#;
    let pack =
        "import sys, zipfile\nwith zipfile.ZipFile(sys.argv[1], 'w') as it: it.writestr(*sys.argv[2:])";

    for options in [&["--preload=library"][..], &[]] {
        let dir = tempfile::tempdir().unwrap();
        let (helper, archive) = (dir.path().join("helper"), dir.path().join("libraries.zip"));
        Language::Python.write(&helper, python, "");
        let mut command = Command::new(Language::Python.wrapper());
        let mut wrapper = Wrapper::spawn(dir, command.args(options).arg(helper).env("PYTHONPATH", &archive));

        for version in [1, 22] {
            let mut packer = Command::new("python3");
            packer.args(["-c", pack]).arg(&archive).args(["library.py", &format!("VERSION = {version}")]);
            require::success("python3", &mut packer);
            assert_eq!(wrapper.call(IDENTITY), json!({"version": version}), "{options:?}");
        }
    }
}

#[test]
fn change_to_the_gemfile_that_bundler_finds_is_noticed() {
    let ruby =
        "require 'bundler/setup'\nputs JSON.generate(gems: Bundler.definition.dependencies.map(&:name))";

    for options in [&["--preload=bundler/setup"][..], &[]] {
        let mut wrapper = Wrapper::with_options(Language::Ruby, options, "", ruby);
        fs::write(wrapper.path("Gemfile"), "").unwrap();
        // The first call also writes Gemfile.lock, which is a change too.
        for _ in 0..2 {
            assert_eq!(wrapper.call(IDENTITY), json!({"gems": []}), "{options:?}");
        }

        fs::write(wrapper.path("Gemfile"), "gem 'json'").unwrap();
        assert_eq!(wrapper.call(IDENTITY), json!({"gems": ["json"]}), "{options:?}");
    }
}

#[test]
fn change_to_the_ca_bundle_is_noticed() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["old", "new"] {
        let authority = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        fs::write(dir.path().join(name), authority.cert.pem()).unwrap();
    }
    fs::copy(dir.path().join("old"), dir.path().join("bundle")).unwrap();
    let ruby = "require 'openssl'\nstore = OpenSSL::SSL::SSLContext::DEFAULT_CERT_STORE\n\
        puts JSON.generate(trusts: %w[old new].select { |name| store.verify(OpenSSL::X509::Certificate.new(File.read(name))) })";
    Language::Ruby.write(&dir.path().join("helper"), "", ruby);

    let mut command = Command::new(Language::Ruby.wrapper());
    command.arg("./helper").env("SSL_CERT_FILE", dir.path().join("bundle")).current_dir(dir.path());
    let mut wrapper = Wrapper::spawn(dir, &mut command);
    for _ in 0..2 {
        assert_eq!(wrapper.call(IDENTITY), json!({"trusts": ["old"]}));
    }

    fs::copy(wrapper.path("new"), wrapper.path("bundle")).unwrap();
    assert_eq!(wrapper.call(IDENTITY), json!({"trusts": ["new"]}));
}

#[test]
fn listed_module_sees_the_helper_as_the_main_module() {
    let python = r#"import library
REGION = "north"
print(json.dumps({"region": library.__main__.REGION}))"#;
    let mut wrapper = Wrapper::with_options(Language::Python, &["--preload=library"], python, "");
    fs::write(wrapper.path(INSTALLED).join("library.py"), "import __main__").unwrap();

    assert_eq!(wrapper.call(IDENTITY), json!({"region": "north"}));
}

#[test]
fn log_line_of_a_listed_module_is_not_taken_for_the_loaders_report() {
    let (python, ruby) = ("import library; print('{}')", "require 'library'; puts '{}'");

    for language in BOTH {
        let mut wrapper = Wrapper::with_options(language, &["--preload=library"], python, ruby);
        let library = language.pick("import sys; print('ready', file=sys.stderr)", "warn 'ready'");
        fs::write(wrapper.path(INSTALLED).join(language.pick("library.py", "library.rb")), library).unwrap();

        assert_eq!(wrapper.call(IDENTITY), json!({}), "{language:?}");
    }
}

#[test]
fn interpreter_before_the_wrapper_runs_the_helper() {
    let python = r#"print(json.dumps({"chosen": sys.flags.optimize == 1}))"#;
    let ruby = "puts JSON.generate(chosen: $VERBOSE.nil?)";

    for language in BOTH {
        let dir = tempfile::tempdir().unwrap();
        language.write(&dir.path().join("helper"), python, ruby);
        let mut command = Command::new(language.pick("python3", "ruby"));
        command.arg(language.pick("-O", "-W0")).arg(language.wrapper()).arg(dir.path().join("helper"));

        assert_eq!(Wrapper::spawn(dir, &mut command).call(IDENTITY), json!({"chosen": true}), "{language:?}");
    }
}

/// Stands for a shim of a version manager, or for the interpreter of a virtual environment.
fn marking_interpreter(site: &HelperFolder, language: Language, mark: &str) -> PathBuf {
    let real = language.pick("import sys; print(sys.executable)", "puts RbConfig.ruby");
    let name = language.pick("python3", "ruby");
    let real = require::success(name, Command::new(name).args([language.pick("-c", "-e"), real]));

    fs::create_dir(site.path(mark)).unwrap();
    site.program(&format!("{mark}/{name}"), &format!("MARK={mark} exec '{real}' \"$@\""))
}

#[test]
fn interpreter_does_not_depend_on_the_path() {
    let python = r#"import json, os; print(json.dumps({"defer": True, "msg": os.environ["MARK"]}))"#;
    let ruby = r##"puts %({"defer": true, "msg": "#{ENV["MARK"]}"})"##;

    for language in BOTH {
        let name = language.pick("python3", "ruby");
        for (before, expected) in [(String::new(), "own"), (format!("{name} "), "shim")] {
            let command = format!("\"{before}'{}' FOLDER/helper\"", language.wrapper().display());
            let site = HelperFolder::provider(&command, "");
            let own = marking_interpreter(&site, language, "own");
            marking_interpreter(&site, language, "shim");
            // The `#!` line also applies to a file that is not executable.
            fs::write(site.path("helper"), format!("#!{}\n{}\n", own.display(), language.pick(python, ruby)))
                .unwrap();

            let output = site
                .test_command(&["--identity", IDENTITY, "--json"])
                .env("PATH", format!("{}:/usr/bin:/bin", site.path("shim").display()))
                .output()
                .unwrap();
            let report: Value = serde_json::from_slice(&output.stdout).unwrap();
            assert_eq!(report["stdout"]["msg"], expected, "{command}: {report:#}");
        }
    }
}

#[test]
fn replaced_interpreter_in_the_path_is_noticed() {
    let (python, ruby) =
        (r#"print(json.dumps({"mark": os.environ["MARK"]}))"#, "puts JSON.generate(mark: ENV['MARK'])");

    for language in BOTH {
        let site = HelperFolder::provider("FOLDER/helper", "");
        language.write(&site.path("helper"), python, ruby);
        let [old, new] = ["old", "new"].map(|mark| marking_interpreter(&site, language, mark));
        let mut command = Command::new(language.wrapper());
        command.arg(site.path("helper")).env("X_PROVIDER_INTERPRETER", "script");
        command.env("PATH", format!("{}:/usr/bin:/bin", site.path("old").display()));
        let mut wrapper = Wrapper::spawn(tempfile::tempdir().unwrap(), &mut command);

        assert_eq!(wrapper.call(IDENTITY), json!({"mark": "old"}), "{language:?}");
        fs::rename(new, old).unwrap();
        assert_eq!(wrapper.call(IDENTITY), json!({"mark": "new"}), "{language:?}");
    }
}

#[test]
fn update_of_a_shared_library_is_noticed() {
    // The kernel marks a mapped file that has been replaced.
    let python = r#"print(json.dumps({"is_old": "libm.so.6 (deleted)" in open("/proc/self/maps").read()}))"#;
    let ruby = r#"puts JSON.generate(is_old: File.read("/proc/self/maps").include?("libm.so.6 (deleted)"))"#;
    let original = require::success("cc", Command::new("cc").arg("-print-file-name=libm.so.6"));

    for language in BOTH {
        let dir = tempfile::tempdir().unwrap();
        let [helper, library, update] = ["helper", "libm.so.6", "libm.new"].map(|name| dir.path().join(name));
        language.write(&helper, python, ruby);
        fs::copy(&original, &library).unwrap();
        fs::copy(&original, &update).unwrap();
        let mut command = Command::new(language.wrapper());
        let mut wrapper = Wrapper::spawn(dir, command.arg(helper).env("LD_PRELOAD", &library));

        assert_eq!(wrapper.call(IDENTITY), json!({"is_old": false}), "{language:?}");
        fs::rename(update, library).unwrap();
        assert_eq!(wrapper.call(IDENTITY), json!({"is_old": false}), "{language:?}");
    }
}

#[test]
fn variable_in_the_first_line_is_not_taken_for_the_interpreter() {
    let python = r#"#!/usr/bin/env -S LIBRARIES=/opt/python python3
import json, os; print(json.dumps({"is_set": "LIBRARIES" in os.environ}))"#;
    let ruby = r#"#!/usr/bin/env -S LIBRARIES=/opt/ruby ruby
require "json"; puts JSON.generate(is_set: ENV.key?("LIBRARIES"))"#;

    for language in BOTH {
        let dir = tempfile::tempdir().unwrap();
        write_program(dir.path().join("helper"), language.pick(python, ruby));
        let mut command = Command::new(language.wrapper());
        command.arg(dir.path().join("helper")).env("X_PROVIDER_INTERPRETER", "script");

        assert_eq!(Wrapper::spawn(dir, &mut command).call(IDENTITY), json!({"is_set": true}), "{language:?}");
    }
}

#[test]
fn helper_test_names_slow_imports_until_they_are_listed() {
    const ADVICE: &str = "add --preload=slow before the helper";

    for language in BOTH {
        for (option, is_named) in [("", true), ("--preload=slow", false)] {
            let variable = language.pick("PYTHONPATH", "RUBYLIB");
            let wrapper = language.wrapper();
            let command = format!("\"env {variable}=FOLDER '{}' {option} FOLDER/helper\"", wrapper.display());
            let site = HelperFolder::provider(&command, "");
            let slow = language.pick("import time; time.sleep(0.05)", "sleep 0.05");
            fs::write(site.path(language.pick("slow.py", "slow.rb")), slow).unwrap();
            let (python, ruby) =
                ("import slow\nprint('{\"defer\":true}')", "require 'slow'\nputs '{\"defer\":true}'");
            language.write(&site.path("helper"), python, ruby);

            let (report, code) = site.json(&["--identity", IDENTITY]);
            assert_eq!(
                (report["stderr"].to_string().contains(ADVICE), code),
                (is_named, Some(0)),
                "{report:#}"
            );
        }
    }
}

#[test]
fn helper_test_names_the_slow_module_of_a_package() {
    let wrapper = Language::Python.wrapper();
    for (option, import) in [("", "from package import slow"), ("--preload=package", "import package.slow")] {
        let site = HelperFolder::provider(&format!("\"'{}' {option} FOLDER/helper\"", wrapper.display()), "");
        fs::create_dir(site.path("package")).unwrap();
        fs::write(site.path("package/__init__.py"), "").unwrap();
        fs::write(site.path("package/slow.py"), "import time; time.sleep(0.05)").unwrap();
        Language::Python.write(&site.path("helper"), &format!("{import}\nprint('{{\"defer\":true}}')"), "");

        let (report, _) = site.json(&["--identity", IDENTITY]);
        assert!(report["stderr"].to_string().contains("package.slow before the helper"), "{report:#}");
    }
}

#[test]
fn check_examines_the_wrapped_helper() {
    let wrapper = Language::Python.wrapper();
    let site_with = |rest: &str| HelperFolder::provider(&format!("\"'{}' {rest}\"", wrapper.display()), "");
    let only = |faults: Vec<String>, words: &str| {
        let of_helper: Vec<_> = faults.iter().filter(|fault| fault.starts_with("helper ")).collect();
        assert!(matches!(of_helper[..], [fault] if fault.contains(words)), "{words}: {faults:?}");
    };

    only(site_with("--preload yaml FOLDER/helper").check(), "no helper for the wrapper to run");
    let site = site_with("--preload=yaml FOLDER/helper");
    only(site.check(), "cannot read");

    for (text, words) in [("print('{}')", "it has no `#!` line"), ("#!/missing/python3\n", "does not exist")]
    {
        fs::write(site.path("helper"), text).unwrap();
        assert_eq!(site.check(), [""; 0]);
        only(site.faults("warning"), words);
    }

    Language::Python.write(&site.path("helper"), "", "");
    let yaml = fs::read_to_string(site.path("c.yaml")).unwrap();
    fs::write(site.path("c.yaml"), yaml.replace("helper_protocol: provider\n", "")).unwrap();
    only(site.check(), "would be run as an ordinary helper");
}

#[test]
fn error_has_the_message_of_its_own_run() {
    let python = "if 'first' in sys.stdin.read(): raise KeyError('no rack')\nsys.exit(3)";
    let ruby = "def rack; raise KeyError, 'no rack'; end\nrack if $stdin.read.include?('first')\nexit 3";

    for language in BOTH {
        let mut wrapper = Wrapper::start(language, python, ruby);
        let message = wrapper.call("first")["message"].to_string();
        assert!(message.contains("no rack") && !message.contains("preload"), "{message}");
        assert_eq!(wrapper.call("second")["message"], "the helper exited with status 3", "{language:?}");
    }
}

/// RuboCop does the same for Ruby 2.5.
#[test]
fn wrapper_has_the_syntax_of_python_3_6() {
    let script = "import ast, sys; ast.parse(open(sys.argv[1]).read(), feature_version=(3, 6))";
    let wrapper = Language::Python.wrapper();

    assert!(Command::new(require::python()).args(["-c", script]).arg(&wrapper).status().unwrap().success());
    assert!(!fs::read_to_string(wrapper).unwrap().contains("__future__"));
}

#[test]
fn failure_concerns_one_run_and_quotes_no_output() {
    let cases = [
        ("print('{}'); sys.exit(3)", "puts '{}'; exit 3", "exited with status 3"),
        ("sys.exit('no rack')", "abort 'no rack'", "status 1; last line on standard error: no rack"),
        (
            r"os.write(2, b'x\n' * 99_999 + b'l\xffst\n')",
            r#"$stderr.write("x\n" * 99_999 + "l\xffst\n")"#,
            "zero bytes received from the helper; last line on standard error: l\u{fffd}st",
        ),
        ("raise KeyError()", "raise KeyError", "exited with status 1"),
        ("def (", "def (", "exited with status 1"),
        ("import not_installed", "require 'not_installed'", "exited with status 1"),
        ("os.kill(os.getpid(), 9)", "Process.kill(9, Process.pid); sleep", "killed by signal 9"),
        ("os.kill(0, 15)", "Process.kill(15, 0); sleep", "killed by signal 15"),
        ("pass", "nil", "zero bytes"),
        ("print('s3cret {}')", "puts 's3cret {}'", "not one JSON object"),
        ("print('{}{}')", "puts '{}{}'", "not one JSON object"),
        ("print('[]')", "puts '[]'", "not one JSON object"),
        (r#"os.write(1, b'{"a":"\xff"}')"#, r#"print "{\"a\":\"\xff\"}""#, "not one JSON object"),
        ("while True: print('s3cret' * 9999)", "loop { puts 's3cret' * 9999 }", "wrote more than"),
    ];

    for language in BOTH {
        let mut wrapper = Wrapper::start(language, "", "");
        for (python, ruby, words) in cases {
            language.write(&wrapper.path("helper"), python, ruby);
            let error = wrapper.call(IDENTITY);
            let message = error["message"].as_str().unwrap_or_default();
            assert!(
                message.contains(words) && !message.contains("s3cret"),
                "{language:?}, {python}: {error}"
            );
        }

        language.write(&wrapper.path("helper"), r#"print('{"defer":true}')"#, r#"puts '{"defer":true}'"#);
        assert_eq!(wrapper.call(IDENTITY), json!({"defer": true}), "{language:?}");
    }
}

#[test]
fn run_ends_like_a_program() {
    let python = r#"import atexit, threading, time
log = open("log", "w")
log.write("left open")
atexit.register(print, "}")
threading.Thread(target=lambda: (time.sleep(0.1), print('"defer":true'))).start()
print("{")"#;
    let ruby = r#"File.open("log", "w").write("left open")
at_exit { puts '"defer":true}' }
puts "{""#;

    for language in BOTH {
        let mut wrapper = Wrapper::start(language, python, ruby);
        assert_eq!(wrapper.call(IDENTITY), json!({"defer": true}), "{language:?}");
        assert_eq!(fs::read_to_string(wrapper.path("log")).unwrap(), "left open", "{language:?}");
    }
}

#[test]
fn common_habits_of_scripts_work() {
    let cases = [
        (
            "import io\nsys.stdout = io.TextIOWrapper(sys.stdout.detach())\nprint('{\"defer\":true}')",
            "require 'erb'\nanswer = true\nputs ERB.new('{\"defer\":<%= answer %>}').result\nreturn\nputs 1",
        ),
        (
            "import setup, library\nprint(json.dumps({'defer': library.IS_SET}))",
            "require_relative 'setup'\nrequire 'library'\nputs JSON.generate(defer: IS_SET)",
        ),
    ];

    for language in BOTH {
        for (python, ruby) in cases {
            let mut wrapper = Wrapper::start(language, python, ruby);
            let write = |name: &str, python, ruby| {
                language.write(&wrapper.path(name).with_extension(language.pick("py", "rb")), python, ruby);
            };
            write("setup", "os.environ['SET'] = '1'", "ENV['SET'] = '1'");
            write(
                &format!("{INSTALLED}/library"),
                "IS_SET = 'SET' in os.environ",
                "IS_SET = ENV.key?('SET')",
            );

            assert_eq!(wrapper.call(IDENTITY), json!({"defer": true}), "{}", language.pick(python, ruby));
        }
    }
}

#[test]
fn processes_of_a_run_end_with_it() {
    // The daemon has a session of its own, and keeps standard output open.
    let daemon = "setsid sh -c 'echo $$ > daemon; exec sleep 600' & until [ -s daemon ]; do sleep 0.02; done";
    let python = format!(
        "import signal, time\nos.system({daemon:?})\nif 'slow' in sys.stdin.read():\n    \
         signal.signal(15, signal.SIG_IGN)\n    os.system('echo > waits')\n    time.sleep(600)\nprint('{{}}')"
    );
    let ruby = format!(
        "system({daemon:?})\nif $stdin.read.include?('slow')\n  trap(15, 'IGNORE')\n  system('echo > waits')\n  \
         sleep\nend\nputs '{{}}'"
    );

    for language in BOTH {
        let mut wrapper = Wrapper::start(language, &python, &ruby);
        assert_eq!(wrapper.call("quick"), json!({}), "{language:?}");
        assert!(!is_running(&wrapper.wait_for("daemon")), "{language:?}");

        fs::remove_file(wrapper.path("daemon")).unwrap();
        wrapper.begin(&json!({"identity": "slow"}));
        wrapper.wait_for("waits");
        wrapper.send(
            &json!({"method": "x/cancel", "params": {"id": 2, "reason": "timeout", "grace_ms": 10_000}}),
        );
        assert_eq!(wrapper.answer()["code"], "cancelled", "{language:?}");
        assert!(!is_running(&wrapper.wait_for("daemon")), "{language:?}");

        assert_eq!(wrapper.call("quick"), json!({}), "{language:?}");
    }
}

#[test]
fn host_takes_the_wrappers_with_its_time_limit() {
    for language in BOTH {
        let command = format!("\"'{}' FOLDER/helper\"", language.wrapper().display());
        let site = HelperFolder::provider(&command, "helper_dry_run: true");
        let helper = site.path("helper");
        let reply = r#"'{"configuration":{"plugin.choria.server.provision":"false"}}'"#;

        language.write(&helper, &format!("print({reply})"), &format!("puts {reply}"));
        assert_eq!(site.check(), Vec::<String>::new());
        let (report, code) = site.json(&["--identity", IDENTITY]);
        assert_eq!((report["decision"].as_str(), code), (Some("configure"), Some(0)), "{report:#}");

        let site = HelperFolder::provider(&command, "helper_timeout: 1s");
        language.write(&site.path("helper"), "import time\ntime.sleep(600)", "sleep");
        let (report, _) = site.json(&["--identity", IDENTITY]);
        assert!(report["errors"][0].as_str().unwrap().contains("within 1 s"), "{report:#}");
    }
}

#[test]
fn wrappers_follow_the_protocol() {
    for language in BOTH {
        let dir = tempfile::tempdir().unwrap();
        let helper = dir.path().join("helper");
        language.write(&helper, "print('{}')", "puts '{}'");
        let provider = dir.path().join("provider");
        let command = format!("exec '{}' '{}' \"$@\"", language.wrapper().display(), helper.display());
        quartermaster_test_support::files::write_script(&provider, &command);

        let output = Command::new(env!("CARGO_BIN_EXE_quartermaster"))
            .args(["provider", "check", "--try", r#"provision={"identity":"web1"}"#])
            .arg(&provider)
            .output()
            .unwrap();

        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    }
}
