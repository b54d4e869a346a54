//! Checks that crates/proto/README.md lists every module that defines a wire format, with a fingerprint of the format. So a change of
//! a format can't be forgotten in the documentation.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use quartermaster_test_support::repository;
use sha2::{Digest as _, Sha256};

/// All Rust files in `folder` except tests, sorted.
fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    let mut entries: Vec<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs")
            && !path.ends_with("tests.rs")
            && !path.ends_with("fuzzing.rs")
        {
            found.push(path);
        }
    }
}

/// The parts of a source file that define a wire format: types that derive serde traits, enums with names, code that reads keys,
/// and string constants. Comments and tests are ignored.
fn shapes(source: &str) -> String {
    let lines: Vec<&str> = source
        .lines()
        .take_while(|line| !line.starts_with("#[cfg(test)]"))
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();
    let mut shapes = String::new();
    let mut taking = false;
    for line in lines {
        let derives =
            line.starts_with("#[derive(") && (line.contains("Serialize") || line.contains("Deserialize"));
        if derives || line.starts_with("named_enum!") {
            taking = true;
        }
        let constant = !line.starts_with(' ') && line.contains("const ") && line.contains(": &str =");
        let reads_a_key = line.contains("(\"") && line.ends_with("?,");
        if taking || constant || reads_a_key {
            shapes.push_str(line.trim());
            shapes.push('\n');
        }
        // The end of a top-level item.
        let ends = line == "}" || (line.ends_with(';') && !line.starts_with(' '));
        taking &= !ends;
    }
    shapes
}

/// The fingerprints of the modules that have a wire format.
fn modules() -> BTreeMap<String, String> {
    let folders = [
        ("choria", "crates/proto/src/choria"),
        ("helper", "crates/proto/src/helper"),
        ("mesh", "crates/mesh-proto/src"),
        ("provider", "kit/src/provider"),
    ];
    let files = folders.into_iter().flat_map(|(subject, folder)| {
        let (root, mut found) = (repository().join(folder), Vec::new());
        sources(&root, &mut found);
        found.into_iter().map(move |path| (Path::new(subject).join(path.strip_prefix(&root).unwrap()), path))
    });
    files
        .filter_map(|(name, path)| {
            let name = name.with_extension("");
            let name = name.iter().map(|part| part.to_str().unwrap()).collect::<Vec<_>>().join("::");
            let shapes = shapes(&fs::read_to_string(&path).unwrap());
            let fingerprint = hex::encode(&Sha256::digest(shapes.as_str())[..4]);
            (!shapes.is_empty()).then_some((name, fingerprint))
        })
        .collect()
}

/// The fingerprints in the page, by module.
fn listed() -> BTreeMap<String, String> {
    let page = fs::read_to_string(repository().join("crates/proto/README.md")).unwrap();
    page.lines()
        .filter_map(|line| line.strip_prefix("| `"))
        .map(|line| {
            let module = line.split('`').next().unwrap();
            let fingerprint = line.rsplit('`').nth(1).unwrap();
            (module.to_owned(), fingerprint.to_owned())
        })
        .collect()
}

#[test]
fn the_page_lists_every_module_with_the_fingerprint_of_its_shapes() {
    let (modules, listed) = (modules(), listed());
    assert!(modules.len() > 15, "the sources were found");
    let stale: Vec<String> = modules
        .iter()
        .filter(|(module, fingerprint)| listed.get(*module) != Some(fingerprint))
        .map(|(module, fingerprint)| format!("{module}: `{fingerprint}`"))
        .collect();
    let gone: Vec<&String> = listed.keys().filter(|module| !modules.contains_key(*module)).collect();
    assert!(
        stale.is_empty() && gone.is_empty(),
        "read crates/proto/README.md again, say there what changed on the wire, then set the fingerprints:\n{}\nno longer there: {gone:?}",
        stale.join("\n")
    );
}

#[test]
fn a_change_of_a_shape_changes_its_fingerprint_and_a_comment_does_not() {
    let source = "//! Doc.\n#[derive(Debug, Serialize)]\nstruct A {\n    b: u8,\n}\n\nfn c() {}\n";
    assert_eq!(shapes(source), "#[derive(Debug, Serialize)]\nstruct A {\nb: u8,\n}\n");
    assert_ne!(shapes(source), shapes(&source.replace("b: u8", "b: u16")));
    assert_eq!(shapes(source), shapes(&source.replace("    b", "    /// Why.\n    b")));
    assert_eq!(shapes(source), shapes(&source.replace("fn c() {}", "fn c() { d() }")));
    assert_eq!(shapes("const A: &str = \"x\";\nfn b() {}\n"), "const A: &str = \"x\";\n");
}
