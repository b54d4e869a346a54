//! Rules about the dependencies of packages.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use cargo_metadata::{DependencyKind, MetadataCommand};

use crate::tree::{Offence, Tree};

/// The dependencies of each package in this workspace, except those only for tests.
pub type Packages = BTreeMap<String, Vec<String>>;

/// Names, or prefixes of names, of packages with runtimes, sockets, clocks or processes.
const IMPURE: [&str; 12] = [
    "tokio", "actix", "async-", "futures", "rand", "rustix", "hickory", "rustls", "process", "nix",
    "tempfile", "mio",
];

pub fn of_this_repository() -> Packages {
    let metadata = MetadataCommand::new()
        .manifest_path(concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml"))
        .no_deps()
        .exec()
        .unwrap();
    let packages = metadata.packages.into_iter().map(|package| {
        let shipped = package.dependencies.into_iter().filter(|dep| dep.kind == DependencyKind::Normal);
        (package.name.to_string(), shipped.map(|dep| dep.name).collect())
    });
    packages.collect()
}

/// Returns a message for each dependency that is not allowed.
pub fn check(packages: &Packages) -> Vec<String> {
    let mut offences = Vec::new();
    for (package, dependencies) in packages {
        let allowed: &[&str] = match package.trim_start_matches("quartermaster") {
            "" => &["actors", "providers", "vault-client", "proto", "runtime", "kit"],
            "-actors" => &["providers", "vault-client", "proto", "runtime", "kit"],
            "-lab" => &["mesh", "proto", "runtime", "kit"],
            "-mesh" => &["vault-client", "proto", "runtime", "kit"],
            "-providers" => &["runtime", "kit"],
            "-proto" | "-runtime" => &["kit"],
            "-testkit" | "-vault-client" => &["runtime"],
            "-kit" => &[],
            _ => {
                offences.push(format!(
                    "{package}: unknown package; only add one for code that must be compiled separately"
                ));
                continue;
            }
        };
        for name in dependencies {
            if name.starts_with("quartermaster")
                && !allowed.contains(&name.trim_start_matches("quartermaster-"))
            {
                offences.push(format!("{package} depends on {name}: packages depend downwards only"));
            }
            let is_pure = ["quartermaster-proto", "quartermaster-kit"].contains(&package.as_str());
            // The kit redirects standard input and output with it.
            let is_exception = package == "quartermaster-kit" && name == "rustix";
            if is_pure && !is_exception && IMPURE.iter().any(|impure| name.starts_with(impure)) {
                offences.push(format!(
                    "{package} depends on {name}: it must have no runtime, socket, clock or file"
                ));
            }
        }
    }
    offences
}

/// The packages that the author of a provider builds, including the kit itself.
pub fn tree_of_kit() -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args([
        "tree",
        "--offline",
        "--package",
        "quartermaster-kit",
        "--edges",
        "normal,build",
        "--prefix",
        "none",
    ]);
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(|line| line.split(' ').take(2).collect::<Vec<_>>().join(" "))
        .collect()
}

pub fn versions_stand_once(tree: &Tree) -> Vec<Offence> {
    let rule = "versions are only set in [workspace.dependencies] of the root's Cargo.toml";
    let mut offences = Vec::new();
    for (file, text) in
        tree.files().filter(|(file, _)| file.ends_with("Cargo.toml") && !file.contains("fuzz"))
    {
        let mut section = "";
        for (number, line) in text.lines().enumerate() {
            if line.starts_with('[') {
                section = line.trim_matches(['[', ']']);
            }
            let shared = section.ends_with("dependencies") && section != "workspace.dependencies";
            let itself = line.contains("path = \".\"");
            let own = (line.contains("version") || line.contains("= \"")) && !itself;
            if shared && own && !line.trim_start().starts_with('#') {
                offences.push(Offence {
                    file: file.to_owned(),
                    line: number + 1,
                    found: line.to_owned(),
                    rule,
                });
            }
        }
    }
    offences
}

pub fn panics_unwind(tree: &Tree) -> Vec<Offence> {
    let rule = "a panic ends one actor and its owner must see it, so no profile aborts";
    let manifest = tree.get("Cargo.toml").unwrap_or_default();
    let aborts =
        manifest.lines().enumerate().filter(|(_, line)| line.replace(' ', "").contains("panic=\"abort\""));
    let file = || "Cargo.toml".to_owned();
    let mut offences: Vec<_> = aborts
        .map(|(number, line)| Offence { file: file(), line: number + 1, found: line.to_owned(), rule })
        .collect();
    if !manifest.contains("panic = \"unwind\"") {
        offences.push(Offence { file: file(), line: 0, found: "no profile says unwind".to_owned(), rule });
    }
    offences
}
