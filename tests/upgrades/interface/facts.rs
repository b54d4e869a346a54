//! Collects facts and compares them with the lists of the last release.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use quartermaster_test_support::repository;

use super::site::{CommandFolder, poll};

/// The last release, whose lists are in the directory of this name.
pub const RELEASE: &str = "0.6.0";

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

/// The name of a list, and a line in it.
type Fact = (String, String);

/// The facts of one part: those that were found, and those that the last release has.
pub struct Facts {
    part: Part,
    found: BTreeSet<Fact>,
    promised: BTreeSet<Fact>,
}

impl Facts {
    pub fn of(part: Part) -> Self {
        let mut promised = BTreeSet::new();
        for list in LISTS {
            let text = read(&lists(RELEASE).join(list).with_extension("txt"));
            let own = text.lines().filter(|fact| Part::of(list, fact) == part);
            promised.extend(own.map(|fact| (list.to_owned(), fact.to_owned())));
        }
        assert!(!promised.is_empty(), "{RELEASE} has no facts of {part:?}");
        Self { part, found: BTreeSet::new(), promised }
    }

    /// Records a fact. Those of other parts are ignored.
    pub fn note(&mut self, list: &str, fact: impl Into<String>) {
        assert!(LISTS.contains(&list), "{list}");
        let fact = fact.into();
        if Part::of(list, &fact) == self.part {
            self.found.insert((list.to_owned(), fact));
        }
    }

    fn missing(&self) -> impl Iterator<Item = &Fact> {
        self.promised.difference(&self.found)
    }

    /// The facts that the last release has and that were not found yet.
    pub fn wanted(&self) -> BTreeSet<String> {
        self.missing().map(|(_, fact)| fact.clone()).collect()
    }

    /// Collects again and again until nothing is missing or the time is up, because running programs show some facts late.
    /// It doesn't wait for facts that start with one of `later`.
    pub fn collect(&mut self, later: &[&str], mut collect: impl FnMut(&mut Self)) {
        poll(|| {
            collect(self);
            let is_later = |fact: &str| later.iter().any(|start| fact.starts_with(start));
            self.missing().all(|(_, fact)| is_later(fact))
        });
    }

    /// Fails if the programs lack a fact of the last release.
    pub fn compare(self) {
        if std::env::var_os("UPDATE_INTERFACE").is_some() {
            self.write(&lists(&version()));
        }
        self.assert_complete();
    }

    fn assert_complete(&self) {
        let missing: Vec<_> = self.missing().map(|(list, fact)| format!("{list}: {fact}")).collect();
        assert!(missing.is_empty(), "the interface of {RELEASE} has lost:\n{}", missing.join("\n"));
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

fn lists(release: &str) -> PathBuf {
    repository().join("tests/upgrades/interface").join(release)
}

pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The version of the programs that are tested.
pub fn version() -> String {
    CommandFolder::new().stdout("quartermaster --version").split_whitespace().last().unwrap().to_owned()
}

#[test]
#[should_panic(expected = "has lost:\nroutes: lost")]
fn comparison_reports_a_lost_fact() {
    let promised = ["kept", "lost"].map(|fact| ("routes".to_owned(), fact.to_owned())).into();
    let mut facts = Facts { part: Part::Instance, found: BTreeSet::new(), promised };
    facts.note("routes", "kept");
    facts.note("routes", "new");
    facts.note("nats", "lost");
    facts.assert_complete();
}
