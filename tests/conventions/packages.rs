//! Rules about the dependencies of packages.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use cargo_metadata::{DependencyKind, MetadataCommand};

use crate::conventions::tree::{Offence, Tree};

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
            "" => &["actors", "providers", "vault-client", "proto", "common", "kit"],
            "-actors" => &["providers", "vault-client", "proto", "common", "kit"],
            "-lab" => &["emulator", "mesh", "mesh-proto", "mesh-render", "proto", "common", "kit"],
            "-emulator" => &["proto", "common", "kit"],
            "-mesh" => &["mesh-proto", "mesh-render", "vault-client", "proto", "common", "kit"],
            "-mesh-render" => &["mesh-proto", "proto", "common", "kit"],
            "-mesh-proto" => &["proto", "kit"],
            "-providers" => &["common", "kit"],
            "-proto" | "-common" => &["kit"],
            "-test-support" | "-vault-client" => &["common"],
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
            let is_pure = ["quartermaster-proto", "quartermaster-mesh-proto", "quartermaster-kit"]
                .contains(&package.as_str());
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

/// The features that only the test build has, as package, feature, and why it changes nothing that we ship.
///
/// Cargo gives a package the features that any dev-dependency asks for, also in the binaries that the tests start.
/// Before you add a line, read the code behind the feature. Otherwise replace the dependency that enables it.
const TEST_ONLY_FEATURES: [(&str, &str, &str); 10] = [
    ("quartermaster", "otel", "it only enables `quartermaster-common/otel`"),
    ("quartermaster-actors", "testing", "it adds fakes, and messages that only tests send"),
    ("quartermaster-common", "otel", "it adds no tracing layer unless the environment names a collector"),
    ("quartermaster-common", "testing", "it adds messages that only tests send"),
    ("reqwest", "blocking", "it adds the module `blocking`, which only the export of traces uses"),
    ("serde_json", "unbounded_depth", "the depth stays limited unless `disable_recursion_limit` is called"),
    ("stable_deref_trait", "alloc", "it only implements its trait for `Box` and the like"),
    ("zerocopy", "derive", "it only re-exports derive macros"),
    ("zerocopy", "zerocopy-derive", "it only re-exports derive macros"),
    ("zerofrom", "alloc", "it only implements its trait for `Cow` and `String`"),
];

/// The enabled features, by the name and version of each package.
type Features = BTreeMap<(String, String), BTreeSet<String>>;

/// The options that select packages and features, from the first line of this file that contains `marker`.
fn build_options<'a>(tree: &'a Tree, file: &str, marker: &str) -> Vec<&'a str> {
    let mut lines = tree.get(file).unwrap().lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut words = lines.find(|line| line.contains(marker)).unwrap().split_whitespace();

    let mut options = Vec::new();
    while let Some(word) = words.next() {
        let (name, value) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
        match name {
            "--workspace" | "--all-features" | "--no-default-features" => options.push(name),
            "--features" | "-F" | "--package" | "-p" | "--exclude" => {
                options.extend([name, value.or_else(|| words.next()).unwrap()]);
            }
            _ => {}
        }
    }
    options
}

/// Like `cargo build`, `cargo tree` only resolves the features of dev-dependencies if `edges` has `dev`. Build
/// scripts and macros are left out, because their dependencies are compiled separately.
fn features_of(options: &[&str], edges: &str) -> Features {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--color=never", "--prefix=none", "--format={p}|{f}|"]).args(options);
    let output = cargo.arg(format!("--edges={edges},no-proc-macro")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let mut features = Features::new();
    for line in String::from_utf8_lossy(&output.stdout).lines().filter(|line| !line.is_empty()) {
        let mut fields = line.rsplitn(3, '|').skip(1);
        let enabled = fields.next().unwrap().split_terminator(',').map(str::to_owned);
        let mut package = fields.next().unwrap().split(' ').map(str::to_owned);
        features.entry((package.next().unwrap(), package.next().unwrap())).or_default().extend(enabled);
    }
    features
}

/// Returns a message for each unreviewed difference between the packaged build and the test build.
///
/// tokio's `test-util` is no difference: async-nats enables it in both builds, through tryhard.
pub fn feature_differences(tree: &Tree) -> Vec<String> {
    let packaged = features_of(&build_options(tree, "tools/make-packages", "cargo build "), "normal");
    let tested = features_of(&build_options(tree, "Makefile", "WORKSPACE = "), "normal,dev");

    let mut unused = BTreeSet::from(TEST_ONLY_FEATURES.map(|(package, feature, _)| (package, feature)));
    let reviewed = unused.clone();
    let mut messages = Vec::new();
    for (package @ (name, _), shipped) in &packaged {
        let Some(in_tests) = tested.get(package) else {
            messages.push(format!("{name} is only in the packaged build"));
            continue;
        };

        for feature in shipped.difference(in_tests) {
            messages.push(format!("{name}/{feature} is only enabled in the packaged build"));
        }
        for feature in in_tests.difference(shipped) {
            unused.retain(|entry| *entry != (name.as_str(), feature.as_str()));
            if !reviewed.contains(&(name.as_str(), feature.as_str())) {
                messages.push(format!(
                    "{name}/{feature} is only enabled in the test build: find the cause with \
                     `cargo tree --workspace --edges features --invert {name}`, and see TEST_ONLY_FEATURES"
                ));
            }
        }
    }

    for (name, feature) in unused {
        messages
            .push(format!("{name}/{feature} is no longer a difference: remove it from TEST_ONLY_FEATURES"));
    }
    messages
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
