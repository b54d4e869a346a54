//! Commands, flags and the values of flags.

use std::sync::LazyLock;

use regex::Regex;

use super::facts::{Facts, Part};
use super::site::CommandFolder;

/// Flags that every command has. They are listed for the program only.
const GLOBAL: [&str; 4] = ["--help", "--version", "--debug", "--log-format"];

static FLAG: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"^ {2,6}(?:(-[a-zA-Z]), )?(--[a-z0-9-]+)(.*)").unwrap());
static SUBCOMMAND: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"^  ([a-z][a-z0-9-]*)(  |$)").unwrap());

/// A flag in the help of a command.
struct Flag {
    short: Option<String>,
    long: String,
    /// Everything after its name, as one line.
    text: String,
}

impl Flag {
    /// The text in brackets that starts with `label`.
    fn remark(&self, label: &str) -> Option<&str> {
        self.text.split_once(&format!("[{label}: "))?.1.split(']').next()
    }

    fn values(&self) -> Vec<&str> {
        if let Some(listed) = self.remark("possible values") {
            return listed.split(", ").collect();
        }
        let explained = self.text.split_once("Possible values:").map_or("", |(_, rest)| rest);
        explained.split(" - ").skip(1).filter_map(|item| item.split([':', ' ']).next()).collect()
    }
}

/// Records everything in the help of `command` and of its subcommands.
pub fn note_help(site: &CommandFolder, facts: &mut Facts, command: &str) {
    facts.note("commands", command);
    let help = site.stdout(&format!("{command} --help"));
    let (mut section, mut flags) = ("", Vec::new());
    for line in help.lines() {
        if line.starts_with(|first: char| !first.is_whitespace()) {
            section = line.strip_suffix(':').unwrap_or_default();
        } else if let Some(found) = FLAG.captures(line) {
            let short = found.get(1).map(|short| short.as_str().to_owned());
            flags.push(Flag { short, long: found[2].to_owned(), text: found[3].to_owned() });
        } else if let Some(flag) = flags.last_mut().filter(|_| section.contains("ptions")) {
            flag.text = format!("{} {}", flag.text, line.trim());
        } else if let Some(found) = SUBCOMMAND.captures(line)
            && !["", "Examples", "Arguments"].contains(&section)
            && &found[1] != "help"
        {
            note_help(site, facts, &format!("{command} {}", &found[1]));
        }
    }
    for flag in flags.iter().filter(|flag| !command.contains(' ') || !GLOBAL.contains(&flag.long.as_str())) {
        for name in flag.short.iter().chain([&flag.long]) {
            facts.note("commands", format!("{command} {name}"));
        }
        for value in flag.values() {
            facts.note("commands", format!("{command} {} {value}", flag.long));
        }
        if let Some((variable, _)) = flag.remark("env").and_then(|remark| remark.split_once('=')) {
            facts.note("environment", variable);
        }
    }
}

/// True if the program knows every word of the line. Nothing is run: it stops at `--help`, or at the last flag's missing value.
pub fn is_accepted(site: &CommandFolder, line: &str) -> bool {
    let output = site.run(&format!("{line} --help --help"));
    output.status.success() || String::from_utf8_lossy(&output.stderr).contains("a value is required")
}

fn commands_hold(part: Part, program: &str) {
    let (site, mut facts) = (CommandFolder::new(), Facts::of(part));
    note_help(&site, &mut facts, program);
    for hidden in facts.wanted().into_iter().filter(|line| is_accepted(&site, line)) {
        facts.note("commands", hidden);
    }
    facts.compare();
}

#[test]
fn provisioner_commands_hold() {
    commands_hold(Part::Commands, "quartermaster");
}

#[test]
fn mesh_commands_hold() {
    commands_hold(Part::MeshCommands, "quartermaster-mesh");
}

#[test]
fn lab_commands_hold() {
    commands_hold(Part::LabCommands, "quartermaster-lab");
}

#[test]
fn unknown_words_are_not_accepted() {
    let site = CommandFolder::new();
    for words in [
        "nothing",
        "--log-format nothing",
        "apply --nothing",
        "apply --on-failure nothing",
        "mesh nothing",
        "mesh node add --nothing",
        "mesh report --fail-on nothing",
        "node check --nothing",
        "vault --nothing",
        "bench --network nothing",
    ] {
        assert!(!is_accepted(&site, &format!("quartermaster {words}")), "{words}");
    }
}
