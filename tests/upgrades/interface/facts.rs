//! Collects facts and compares them with the lists of the releases.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use quartermaster_testkit::repository;

use super::site::{CommandFolder, poll};

/// The lists of a release, each in a file of this name with the extension `txt`.
const LISTS: [&str; 9] = [
    "commands",
    "config-keys",
    "environment",
    "exit-codes",
    "json-output",
    "metrics",
    "nats",
    "routes",
    "units",
];

/// The share of the facts that one test collects. Every fact belongs to exactly one part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    Commands,
    MeshCommands,
    LabCommands,
    YamlKeys,
    ChoriaKeys,
    Environment,
    Packaged,
    Tools,
    Instance,
    Mesh,
}

impl Part {
    fn of(list: &str, fact: &str) -> Self {
        let starts = |words: &[&str]| words.iter().any(|word| fact.starts_with(word));
        match list {
            "commands" if starts(&["quartermaster-mesh"]) => Self::MeshCommands,
            "commands" if starts(&["quartermaster-lab"]) => Self::LabCommands,
            "commands" => Self::Commands,
            "config-keys" if starts(&["choria.cfg "]) => Self::ChoriaKeys,
            "config-keys" => Self::YamlKeys,
            "environment" => Self::Environment,
            "units" => Self::Packaged,
            "metrics" if starts(&["alert "]) => Self::Packaged,
            _ if starts(&["check", "run,", "helper ", "provider "]) => Self::Tools,
            _ if starts(&["mesh ", "node ", "node,", "engine ", "vault "]) => Self::Mesh,
            _ if starts(&["quartermaster_node_", "quartermaster_engine_", "quartermaster_vault_"]) => {
                Self::Mesh
            }
            _ => Self::Instance,
        }
    }
}

/// A line in a list of a release.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Promise {
    release: String,
    list: String,
    fact: String,
}

impl std::fmt::Display for Promise {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}: {}", self.release, self.list, self.fact)
    }
}

/// The facts of one part: those that were found, and those that the releases have.
pub struct Facts {
    part: Part,
    /// List and fact.
    found: BTreeSet<(String, String)>,
    promised: BTreeSet<Promise>,
    excepted: BTreeSet<Promise>,
    /// The release whose lists are written instead of read.
    updated: Option<String>,
}

impl Facts {
    pub fn of(part: Part) -> Self {
        let updated = std::env::var_os("UPDATE_INTERFACE").map(|_| version());
        let mut promised = BTreeSet::new();
        for folder in fs::read_dir(lists()).unwrap().map(|entry| entry.unwrap().path()) {
            let release = folder.file_name().unwrap().to_str().unwrap();
            if !folder.is_dir() || updated.as_deref() == Some(release) {
                continue;
            }
            for list in LISTS {
                let text = read(&folder.join(list).with_extension("txt"));
                let own = text.lines().filter(|fact| Part::of(list, fact) == part);
                promised.extend(own.map(|fact| Promise {
                    release: release.into(),
                    list: list.into(),
                    fact: fact.into(),
                }));
            }
        }
        assert!(!promised.is_empty(), "no release has facts of {part:?}");
        let mut excepted = exceptions(&read(&lists().join("exceptions.txt")));
        excepted.retain(|promise| Part::of(&promise.list, &promise.fact) == part);
        Self { part, found: BTreeSet::new(), promised, excepted, updated }
    }

    /// Records a fact. Those of other parts are ignored.
    pub fn note(&mut self, list: &str, fact: impl Into<String>) {
        assert!(LISTS.contains(&list), "{list}");
        let fact = fact.into();
        if Part::of(list, &fact) == self.part {
            self.found.insert((list.to_owned(), fact));
        }
    }

    fn missing(&self) -> impl Iterator<Item = &Promise> {
        self.promised
            .iter()
            .filter(|promise| !self.found.contains(&(promise.list.clone(), promise.fact.clone())))
    }

    /// The facts that a release has and that were not found yet.
    pub fn wanted(&self) -> BTreeSet<String> {
        self.missing().map(|promise| promise.fact.clone()).collect()
    }

    /// Collects again and again until nothing is missing or the time is up, because running programs show some facts late.
    /// It doesn't wait for facts that start with one of `later`.
    pub fn collect(&mut self, later: &[&str], mut collect: impl FnMut(&mut Self)) {
        poll(|| {
            collect(self);
            let is_later = |fact: &str| later.iter().any(|start| fact.starts_with(start));
            self.missing().all(|promise| self.excepted.contains(promise) || is_later(&promise.fact))
        });
    }

    /// One line for each missing fact, and for each exception that is not needed.
    fn problems(&self) -> Vec<String> {
        let missing: BTreeSet<Promise> = self.missing().cloned().collect();
        let lost = missing.difference(&self.excepted).map(|promise| format!("missing: {promise}"));
        let unused =
            self.excepted.difference(&missing).map(|promise| format!("exception not needed: {promise}"));
        lost.chain(unused).collect()
    }

    /// Fails if the programs lack a fact of a release.
    pub fn compare(self) {
        if let Some(release) = &self.updated {
            self.write(&lists().join(release));
        }
        let problems = self.problems();
        assert!(problems.is_empty(), "the interface has changed:\n{}", problems.join("\n"));
    }

    /// Replaces the facts of this part in the lists of a release.
    fn write(&self, folder: &Path) {
        fs::create_dir_all(folder).unwrap();
        // The other parts write to the same files.
        let lock = File::open(folder).unwrap();
        lock.lock().unwrap();
        for list in LISTS {
            let path = folder.join(list).with_extension("txt");
            let before = if path.exists() { read(&path) } else { String::new() };
            let others = before.lines().filter(|fact| Part::of(list, fact) != self.part);
            let own = self.found.iter().filter(|(of, _)| of == list).map(|(_, fact)| fact.as_str());
            let all: BTreeSet<&str> = others.chain(own).collect();
            fs::write(path, all.into_iter().flat_map(|fact| [fact, "\n"]).collect::<String>()).unwrap();
        }
    }
}

/// The folder with the lists of all releases.
pub fn lists() -> PathBuf {
    repository().join("tests/upgrades/interface")
}

pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The version of the programs that are tested.
pub fn version() -> String {
    CommandFolder::new().stdout("quartermaster --version").split_whitespace().last().unwrap().to_owned()
}

/// Parses groups that are separated by empty lines. Each starts with its reason, as a comment.
fn exceptions(text: &str) -> BTreeSet<Promise> {
    let mut all = BTreeSet::new();
    for group in text.split("\n\n") {
        assert!(group.starts_with("# "), "these exceptions have no reason:\n{group}");
        for line in group.lines().filter(|line| !line.starts_with('#')) {
            let parts = line.split_once(": ").and_then(|(place, fact)| Some((place.split_once('/')?, fact)));
            let ((release, list), fact) =
                parts.unwrap_or_else(|| panic!("expected `RELEASE/LIST: FACT`: {line}"));
            all.insert(Promise { release: release.into(), list: list.into(), fact: fact.into() });
        }
    }
    all
}

#[test]
fn comparison_reports_losses_and_unused_exceptions() {
    let mut facts = Facts {
        part: Part::Instance,
        found: BTreeSet::new(),
        promised: exceptions(
            "# \n1/routes: kept\n1/routes: lost\n1/routes: back\n1/routes: gone\n2/routes: gone",
        ),
        excepted: exceptions("# Reason.\n1/routes: gone\n\n# Another.\n1/routes: back\n1/routes: unknown"),
        updated: None,
    };
    for fact in ["kept", "back", "new"] {
        facts.note("routes", fact);
    }
    facts.note("nats", "lost");
    let expected = [
        "missing: 1/routes: lost",
        "missing: 2/routes: gone",
        "exception not needed: 1/routes: back",
        "exception not needed: 1/routes: unknown",
    ];
    assert_eq!(facts.problems(), expected);
}

#[test]
#[should_panic(expected = "have no reason")]
fn exception_needs_a_reason() {
    exceptions("# Reason.\n1/routes: a\n\n1/routes: b");
}
