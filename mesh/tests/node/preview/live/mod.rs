//! `diff --live`, which compares a change with the files that machines have.

mod findings;
mod guards;
mod links;
mod seeded;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use quartermaster_lab::mesh::fleet::EmulatedMachines;
use serde_json::Value;

use crate::support::{Fleet, Team};

/// A file, a link or a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Entry {
    content: Option<Vec<u8>>,
    target: Option<String>,
    mode: u32,
    owner: u32,
}

/// The files and directories below `root`, by their paths from there. One that vanishes meanwhile is left out.
fn tree(root: &Path) -> BTreeMap<String, Entry> {
    let mut entries = BTreeMap::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
            let Ok(found) = fs::symlink_metadata(&path) else { continue };
            let content = found.is_file().then(|| fs::read(&path).unwrap_or_default());
            let name = format!("/{}", path.strip_prefix(root).unwrap().display());
            let target = fs::read_link(&path).ok().map(|target| target.display().to_string());
            entries.insert(name, Entry { content, target, mode: found.mode() & 0o7777, owner: found.uid() });
            directories.extend(found.is_dir().then_some(path));
        }
    }
    entries
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Gives a machine a file that the mesh has not written, in directories that are open to all.
fn plant(team: &Team, node: &str, path: &str, content: impl AsRef<[u8]>, mode: u32) {
    let root = team.at(&format!("machines/{node}/root"));
    let file = root.join(&path[1..]);
    let new: Vec<_> = file.ancestors().skip(1).filter(|up| !up.exists() || *up == root).collect();

    fs::create_dir_all(file.parent().unwrap()).unwrap();
    for directory in new {
        chmod(directory, 0o755);
    }
    if file.is_symlink() {
        fs::remove_file(&file).unwrap();
    }
    fs::write(&file, content).unwrap();
    chmod(&file, mode);
}

/// Like [`plant`], for a symbolic link.
fn plant_link(team: &Team, node: &str, path: &str, target: &str) {
    plant(team, node, path, "", 0o644);
    let link = team.at(&format!("machines/{node}/root{path}"));
    fs::remove_file(&link).unwrap();
    std::os::unix::fs::symlink(target, link).unwrap();
}

/// Starts machines without modules, and waits until each answers a preview and the vault has its key.
async fn join(team: &Team, pattern: &str, count: usize) -> EmulatedMachines {
    let machines = team.machines_in("machines", pattern, "").await;
    team.write(
        "probe/mesh.yaml",
        format!("groups: {{web: ['{pattern}']}}\nassignments: {{'@web': [probe]}}"),
    );
    team.write("probe/modules/probe/module.json", r#"{"files":[]}"#);
    team.write("probe/modules/probe/templates/unused", "");

    let length = |list: &Value| list.as_array().unwrap().len();
    Fleet::until(count, async || length(&team.json("diff probe --live").await["live"]["unchanged"])).await;
    Fleet::until(count, async || length(&team.json("vault keys").await)).await;
    for directory in &machines.directories {
        chmod(&directory.join("root"), 0o755);
    }
    machines
}

/// The findings of `diff site --live` with these further words.
async fn live(team: &Team, more: &str) -> Value {
    team.json(format!("diff site --live {more}").trim()).await["live"].take()
}

/// These fields of each finding, as one line.
fn rows(findings: &Value, fields: &[&str]) -> Vec<String> {
    let text = |value: &Value| match value {
        Value::String(text) => text.clone(),
        other => other.to_string().replace('"', ""),
    };
    let row = |finding: &Value| {
        let words =
            fields.iter().map(|field| text(finding.pointer(&format!("/{field}")).unwrap_or(&Value::Null)));
        words.collect::<Vec<_>>().join(" ")
    };
    findings.as_array().unwrap().iter().map(row).collect()
}
