//! Compares each helper of `wrapped.txt` with a wrapper and without it. One wrapper serves all cases with the same
//! list of modules, so each is also a deployment.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use quartermaster_test_support::files::write_program;
use quartermaster_test_support::require;
use serde_json::{Value, json};

use super::preloaded::{INSTALLED, Language, Wrapper};

const QUOTE: &str = "; last line on standard error: ";

struct Case {
    name: &'static str,
    steps: Vec<Step>,
}

enum Step {
    Write { extension: &'static str, file: &'static str, text: String },
    Shell(&'static str),
    Run,
}

fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for line in include_str!("wrapped.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        if let Some(name) = line.strip_prefix("== ") {
            cases.push(Case { name, steps: Vec::new() });
            continue;
        }

        let steps = &mut cases.last_mut().unwrap().steps;
        if let (Some(more), Some(Step::Write { text, .. })) = (line.strip_prefix("    "), steps.last_mut()) {
            text.extend([more, "\n"]);
            continue;
        }

        steps.push(match line.split_once(' ').unwrap_or((line, "")) {
            ("run", "") => Step::Run,
            ("sh", command) => Step::Shell(command),
            (extension @ ("py" | "rb"), rest) => match rest.split_once(' ') {
                Some((file, text)) => Step::Write { extension, file, text: format!("{text}\n") },
                None => Step::Write { extension, file: rest, text: String::new() },
            },
            _ => panic!("unknown step: {line}"),
        });
    }
    cases
}

#[derive(Debug, PartialEq)]
struct Outcome {
    reply: Option<Value>,
    /// Negative for a signal.
    status: i32,
    last_line: String,
}

/// The names in the working directory, with the content of those that are files.
type FilesLeft = BTreeMap<PathBuf, Option<Vec<u8>>>;

fn last_line(log: &str) -> String {
    log.trim_end().lines().last().unwrap_or_default().to_owned()
}

fn empty(folder: &Path) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).unwrap();
    }
}

struct Site {
    language: Language,
    interpreter: PathBuf,
    root: PathBuf,
}

impl Site {
    fn new(language: Language, root: &Path) -> Self {
        let interpreter = match language {
            Language::Python => require::python().to_owned(),
            Language::Ruby => {
                require::success("ruby", Command::new("ruby").args(["-e", "puts RbConfig.ruby"])).into()
            }
        };
        for folder in ["case", "work"] {
            fs::create_dir(root.join(folder)).unwrap();
        }
        Self { language, interpreter, root: root.to_owned() }
    }

    fn extension(&self) -> &'static str {
        self.language.pick("py", "rb")
    }

    /// The helper's command line, after the words of the wrapper.
    fn command(&self, wrapper: Vec<PathBuf>) -> Command {
        let case = self.root.join("case");
        let libraries = format!("{}:{}", case.join("own").display(), case.join(INSTALLED).display());
        let programs = format!("{}:/usr/bin:/bin", self.interpreter.parent().unwrap().display());

        let mut words = wrapper.into_iter().chain([case.join("app/helper")]);
        let mut command = Command::new(words.next().unwrap());
        command.args(words).args(["--site", "north sea"]).current_dir(self.root.join("work")).env_clear();
        command.envs([("PYTHONPATH", &libraries), ("RUBYLIB", &libraries), ("PATH", &programs)]);
        command.env("TMPDIR", self.root.join("work")).env("PYTHONDONTWRITEBYTECODE", "1");
        command
    }

    fn write(&self, file: &str, text: &str) {
        let case = self.root.join("case");
        let path =
            case.join(file.replace("INSTALLED", INSTALLED).replace(".X", &format!(".{}", self.extension())));
        let head = self.language.pick("python3\nimport json, os, sys", "ruby\nrequire 'json'");
        let text = if file.ends_with("helper") && !text.starts_with("#!") {
            format!("#!/usr/bin/env {head}\n{text}")
        } else {
            text.replace(
                self.language.pick("#!PYTHON", "#!RUBY"),
                &format!("#!{}", self.interpreter.display()),
            )
            .replace("#!CASE", &format!("#!{}", case.display()))
        };

        fs::create_dir_all(path.parent().unwrap()).unwrap();
        write_program(&path, text);
    }

    fn shell(&self, line: &str) {
        let mut shell = Command::new("sh");
        shell.args(["-c", &line.replace("INSTALLED", INSTALLED)]).env("X", self.extension());
        assert!(shell.current_dir(self.root.join("case")).status().unwrap().success(), "{line}");
    }

    fn play(&self, case: &Case, mut run: impl FnMut(&Value) -> Outcome) -> Vec<(Outcome, FilesLeft)> {
        empty(&self.root.join("case"));
        empty(&self.root.join("work"));

        let mut outcomes = Vec::new();
        for step in case.steps.iter().chain([&Step::Run]) {
            match step {
                Step::Write { extension, file, text } if *extension == self.extension() => {
                    self.write(file, text);
                }
                Step::Write { .. } => {}
                Step::Shell(line) => self.shell(line),
                Step::Run => {
                    let input = json!({
                        "identity": format!("web{}", outcomes.len()), "dry_run": outcomes.len() % 2 == 1,
                        "csr": null, "ed25519_pubkey": null, "inventory": null, "jwt": null,
                    });
                    outcomes.push((run(&input), self.files_left()));
                }
            }
        }
        outcomes
    }

    fn files_left(&self) -> FilesLeft {
        let paths = fs::read_dir(self.root.join("work")).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), fs::read(path).ok())).collect()
    }

    fn run_alone(&self, input: &Value) -> Outcome {
        let (reader, mut writer) = std::io::pipe().unwrap();
        serde_json::to_writer(&mut writer, input).unwrap();
        drop(writer);

        let output = self.command(Vec::new()).stdin(reader).output().unwrap();
        Outcome {
            reply: serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success()),
            status: output.status.code().unwrap_or_else(|| -output.status.signal().unwrap()),
            last_line: last_line(&String::from_utf8_lossy(&output.stderr)),
        }
    }
}

/// What the wrapper's answer says about a run. `log` is what the run has added to the wrapper's log.
fn outcome_of(answer: Value, log: &str) -> Outcome {
    if answer.get("code").is_none() {
        let lines: Vec<_> = log.lines().filter(|line| !line.starts_with("[WARN]")).collect();
        return Outcome { reply: Some(answer), status: 0, last_line: last_line(&lines.join("\n")) };
    }

    let message = answer["message"].as_str().unwrap();
    let (fault, quoted) = message.split_once(QUOTE).unwrap_or((message, ""));
    let number_after = |words: &str| fault.strip_prefix(words)?.split(':').next()?.parse::<i32>().ok();
    let signal = number_after("the helper was killed by signal ").map(|signal| -signal);
    let status = number_after("the helper exited with status ").or(signal).unwrap_or_default();
    Outcome { reply: None, status, last_line: quoted.to_owned() }
}

fn compare_all(language: Language, lists_library: bool) {
    let dir = tempfile::tempdir().unwrap();
    let site = Site::new(language, dir.path());
    let option = lists_library.then(|| "--preload=library".into());
    let mut command = site.command([language.wrapper()].into_iter().chain(option).collect());
    command.stderr(File::create(dir.path().join("log")).unwrap());
    let mut log = File::open(dir.path().join("log")).unwrap();
    let mut wrapper = Wrapper::spawn(dir, &mut command);

    let is_ours =
        |step: &Step| matches!(step, Step::Write { extension, .. } if *extension == site.extension());
    let mut differences = Vec::new();
    let is_selected = |case: &&Case| case.name.contains("[listed]") == lists_library;
    for case in cases().iter().filter(is_selected).filter(|case| case.steps.iter().any(is_ours)) {
        let alone = site.play(case, |input| site.run_alone(input));
        let fails_alone = alone.last().unwrap().0.reply.is_none();
        assert_eq!(fails_alone, case.name.contains("[fails]"), "{}: {alone:?}", case.name);

        let mut whole_log = String::new();
        let preloaded = site.play(case, |input| {
            wrapper.begin(input);
            let answer = wrapper.answer();
            let start = whole_log.len();
            log.read_to_string(&mut whole_log).unwrap();
            outcome_of(answer, &whole_log[start..])
        });

        let starts_anew = whole_log.contains("is started anew for each server");
        let names_wrapper = whole_log.contains(language.pick("preload.py", "preload.rb"));
        if preloaded != alone || starts_anew != case.name.contains("[anew]") || names_wrapper {
            differences.push(format!(
                "{}\n  alone: {alone:?}\n  wrapped: {preloaded:?}\n  log: {whole_log}",
                case.name
            ));
        }
    }
    assert!(differences.is_empty(), "{} cases differ:\n{}", differences.len(), differences.join("\n"));
}

#[test]
fn python_helpers_behave_as_they_do_alone_slow() {
    compare_all(Language::Python, false);
}

#[test]
fn ruby_helpers_behave_as_they_do_alone_slow() {
    compare_all(Language::Ruby, false);
}

#[test]
fn helpers_with_a_listed_library_behave_as_they_do_alone_slow() {
    compare_all(Language::Python, true);
    compare_all(Language::Ruby, true);
}
