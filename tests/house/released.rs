//! Living code doesn't use what is in `released`, neither there nor at the old paths that re-export it.
#![cfg(test)]

use std::collections::BTreeSet;

use regex::Regex;

use crate::code::{paths, shipped, within};
use crate::tree::{Offence, Tree, is_test_file};

const RULE: &str =
    "living code uses no released form: import the living one from its file, or from `internal`";

/// Callers can reach these fields of types that have not had to grow.
const FROZEN_FIELDS: [&str; 3] = [
    "pub settings: crate::admission::AdmissionSettings,",
    "pub reason: crate::model::FailureReason,",
    "pub reason: Option<crate::model::FailureReason>,",
];

/// The library and the modules down to this file.
fn module_of(file: &str) -> Option<Vec<String>> {
    let (package, inside) = file.split_once("src/")?;
    let library = format!("quartermaster_{package}").trim_end_matches(['/', '_']).to_owned();
    let modules = inside.trim_end_matches(".rs").split('/').filter(|name| !["mod", "lib"].contains(name));
    Some(std::iter::once(library).chain(modules.map(str::to_owned)).collect())
}

fn absolute(module: &[String], path: &str) -> String {
    let names: Vec<_> = path.split("::").collect();
    let up = names.iter().take_while(|name| **name == "super").count();
    let (kept, skipped) = match names[0] {
        "crate" => (1, 1),
        "self" => (module.len(), 1),
        "super" => (module.len().saturating_sub(up), up),
        name if name.starts_with("quartermaster") => (0, 0),
        // A module of this library that was imported by its name.
        _ => (1, 0),
    };
    let front = module[..kept].iter().map(String::as_str);
    front.chain(names[skipped..].iter().copied()).collect::<Vec<_>>().join("::")
}

pub fn living_code_uses_nothing_released(tree: &Tree) -> Vec<Offence> {
    let export = Regex::new("pub use crate::released::[^;]*;").unwrap();
    let is_living =
        |file: &str| !is_test_file(file) && !file.contains("/released/") && !file.ends_with("/old_paths.rs");

    let mut old_paths = BTreeSet::new();
    let mut files = Vec::new();
    for (file, text) in tree.rust("").filter(|(file, _)| is_living(file)) {
        let Some(module) = module_of(file) else { continue };
        let code = shipped(text);
        let exported = export.find_iter(&code).flat_map(|found| paths(found.as_str()));
        let names: Vec<_> = exported.map(|(_, path)| path.rsplit("::").next().unwrap().to_owned()).collect();

        old_paths.insert(format!("{}::released", module[0]));
        old_paths.extend(names.iter().map(|name| format!("{}::{name}", module.join("::"))));
        let lines_only = |found: &regex::Captures<'_>| "\n".repeat(found[0].matches('\n').count());
        let code = export.replace_all(&code, lines_only).into_owned();
        files.push((
            file,
            module,
            names,
            FROZEN_FIELDS.iter().fold(code, |code, field| code.replace(field, "")),
        ));
    }

    let is_old = |path: &str| {
        // A function can have the name of a module.
        let has_members = |old: &str| old.ends_with("::released") || old.contains(char::is_uppercase);
        old_paths.iter().any(|old| old == path || (has_members(old) && within(path, old)))
    };
    let mut offences = Vec::new();
    for (file, module, names, code) in files {
        let mut found = paths(&code);
        found.retain(|(_, path)| is_old(&absolute(&module, path)));

        // The module that re-exports a type can name it without a path.
        for name in names.into_iter().filter(|name| name.starts_with(char::is_uppercase)) {
            let bare = Regex::new(&format!(r"(^|[^:\w]){name}\b")).unwrap();
            let lines = (1..).zip(code.lines()).filter(|(_, line)| bare.is_match(line));
            found.extend(lines.map(|(line, _)| (line, name.clone())));
        }
        offences.extend(found.into_iter().map(|(line, found)| Offence {
            file: file.to_owned(),
            line,
            found,
            rule: RULE,
        }));
    }
    offences
}
