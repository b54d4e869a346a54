//! Rules about the existence and format of files.

use crate::conventions::code::shipped;
use crate::conventions::tree::{Offence, Tree, is_test_file};

fn offence(file: &str, line: usize, found: impl Into<String>, rule: &'static str) -> Offence {
    Offence { file: file.to_owned(), line, found: found.into(), rule }
}

pub fn modules_say_their_purpose(tree: &Tree) -> Vec<Offence> {
    let rule = "a module opens with its purpose: //!";
    let opens =
        |text: &str| text.lines().find(|line| !line.trim().is_empty()).is_some_and(|l| l.starts_with("//!"));
    tree.rust("")
        .filter(|(file, text)| !is_test_file(file) && !file.starts_with("fuzz/") && !opens(text))
        .map(|(file, text)| offence(file, 1, text.lines().next().unwrap_or("empty"), rule))
        .collect()
}

pub fn map_shows_every_actor(tree: &Tree) -> Vec<Offence> {
    let rule = "actors/README.md shows every actor: its mailbox, bound, restart policy and what happens when it is full";
    let map = tree.get("actors/README.md").unwrap_or_default();
    let mut offences = Vec::new();
    for (file, text) in ["actors/src/", "crates/providers/src/", "crates/common/src/"]
        .into_iter()
        .flat_map(|folder| tree.rust(folder))
        .filter(|(file, _)| !is_test_file(file))
    {
        for (number, line) in shipped(text).lines().enumerate() {
            let Some((_, actor)) =
                line.split_once("Actor for ").filter(|_| line.trim_start().starts_with("impl"))
            else {
                continue;
            };
            let actor = actor.trim_end_matches(['{', ' ']).split('<').next().unwrap_or(actor);
            if !file.starts_with("actors/src/testing/") && !map.contains(actor) {
                offences.push(offence(file, number + 1, actor, rule));
            }
        }
    }
    offences
}

fn section<'a>(page: Option<&'a str>, heading: &str) -> Option<&'a str> {
    page?.split_once(heading).unwrap().1.split("\n## ").next()
}

/// A path may be relative to any folder, as the text around it says.
pub fn map_names_existing_paths(tree: &Tree) -> Vec<Offence> {
    let rule = "the files and folders that a map of the code names exist";
    let paths: Vec<_> = tree.files().map(|(file, _)| format!("/{file}/")).collect();
    let is_path = |code: &&str| {
        let is_rust_file = code.rsplit_once('.').is_some_and(|(_, extension)| extension == "rs");
        !code.contains(' ') && (code.contains('/') || is_rust_file)
    };

    let mut offences = Vec::new();
    for (page, text) in [
        ("ARCHITECTURE.md", tree.get("ARCHITECTURE.md")),
        ("actors/README.md", tree.get("actors/README.md")),
        ("mesh/README.md", section(tree.get("mesh/README.md"), "## From a value to a file")),
        ("CONTRIBUTING.md", section(tree.get("CONTRIBUTING.md"), "## Where to put new code")),
    ] {
        for (number, line) in text.unwrap_or_default().lines().enumerate() {
            for named in line.split('`').skip(1).step_by(2).filter(is_path) {
                let part = format!("/{}/", named.trim_end_matches('/'));
                if !paths.iter().any(|path| path.contains(&part)) {
                    offences.push(offence(page, number + 1, named, rule));
                }
            }
        }
    }
    offences
}

pub fn no_machine_is_named(tree: &Tree) -> Vec<Offence> {
    let rule = "no file names the machine it was written on";
    // Built here, so that this file doesn't break the rule itself.
    let homes = ["work", "root"].map(|home| format!("/{home}/"));
    let mut offences = Vec::new();
    for (file, text) in tree.files() {
        let is_data = ["crates/proto/tests/vectors/", "Cargo.lock"].iter().any(|data| file.starts_with(data));
        for (number, line) in text.lines().enumerate() {
            let named = homes.iter().find(|home| {
                line.split(['"', '\'', ' ', '=', '(', '`', ':']).any(|word| word.starts_with(home.as_str()))
            });
            if let Some(home) = named.filter(|_| !is_data) {
                offences.push(offence(file, number + 1, home, rule));
            }
        }
    }
    offences
}

/// ARCHITECTURE.md quotes `Attempt::provision` as its first block of Rust.
pub fn map_quotes_the_real_sequence(tree: &Tree) -> Vec<Offence> {
    const SOURCE: &str = "actors/src/host/provision.rs";
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");

    let page = tree.get("ARCHITECTURE.md").unwrap_or_default();
    let quote = page.split("```rust\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap_or_default();
    if quote.contains("fn provision") && words(tree.get(SOURCE).unwrap_or_default()).contains(&words(quote)) {
        return Vec::new();
    }

    let rule = "ARCHITECTURE.md quotes `Attempt::provision` as it is";
    vec![Offence {
        file: "ARCHITECTURE.md".to_owned(),
        line: 0,
        found: format!("differs from {SOURCE}"),
        rule,
    }]
}
