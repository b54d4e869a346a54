//! `quartermaster-mesh check` and `render` for a directory with mesh.yaml. They need neither keys nor a
//! broker.
//!
//! Both render the machines' files in a [`Preview`], with dummy values for secrets and other unknown values.
//! `check` prints what would go wrong on any machine, and `render` prints the files of one.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use quartermaster_common::cli::out::Out;
use quartermaster_common::exit::Exit;
use quartermaster_common::suggest::{hint, near};
use quartermaster_common::text::counted;
use quartermaster_mesh_proto::plan::JinjaRules;
use serde_json::{Value, json};

use super::file_changes::printable;
use super::site::{CommandResult, escaped, print, warn};
use crate::control::state::{ALL, DeclaredState, Snapshot};
use crate::error::MeshError;
use crate::operator::ModuleChange;
use crate::operator::config_dir::{ConfigDir, DirectoryDeclaration, MeshFacts};
use crate::operator::preview::{MachinePreview, Preview, PreviewFindings, plan_for_empty_mesh};

#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct JinjaArgs {
    /// Render files with "engine":"jinja" by the Jinja rules of version 0.2.0, which modules assigned by that
    /// version still use
    #[arg(long)]
    pub earlier_jinja: bool,
}

#[derive(Debug, Clone, clap::Args)]
pub struct RenderArgs {
    /// The directory with mesh.yaml and modules/
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The machine
    #[arg(value_name = "NODE")]
    node: String,
    /// Print only the content of this file, byte for byte
    #[arg(value_name = "PATH", conflicts_with_all = ["out", "json"])]
    path: Option<String>,
    /// Write the files below this directory, which must be new or empty
    #[arg(long, value_name = "DIR", conflicts_with = "json")]
    out: Option<PathBuf>,
    #[command(flatten)]
    jinja: JinjaArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A directory as if it were applied to an empty mesh.
struct OfflineSite {
    directory: ConfigDir,
    desired: DirectoryDeclaration,
    empty: Snapshot,
    modules: BTreeMap<String, ModuleChange>,
}

impl OfflineSite {
    async fn read(dir: &Path, jinja: JinjaArgs) -> Result<Self, MeshError> {
        let directory = ConfigDir::read(dir)?;
        let rules = if jinja.earlier_jinja { JinjaRules::Earlier } else { JinjaRules::Ansible };
        let desired = directory.desired(None, &DeclaredState::default(), rules).await?;
        let modules = plan_for_empty_mesh(desired.declared.clone());
        Ok(Self { directory, desired, empty: Snapshot::default(), modules })
    }

    async fn preview(&self) -> Preview<'_> {
        Preview::new(&self.empty, &self.modules, self.desired.archives(None)).await
    }

    fn review(&self, preview: &Preview<'_>) -> PreviewFindings {
        let mut found = self.directory.review(preview, &self.desired.declared, &MeshFacts::default());
        found.warnings.extend(self.desired.warnings.iter().cloned());
        found
    }
}

pub(super) async fn check_site(
    dir: &Path,
    jinja: JinjaArgs,
    is_strict: bool,
    is_json: bool,
    out: &mut Out,
) -> CommandResult {
    let (machines, found) = match OfflineSite::read(dir, jinja).await {
        Ok(site) => (site.desired.declared.machines(ALL).len(), site.review(&site.preview().await)),
        Err(MeshError::Refused(faults)) => (0, PreviewFindings { faults, ..PreviewFindings::default() }),
        Err(error) => return Err(error),
    };
    let PreviewFindings { mut faults, mut warnings, missing, .. } = found;
    if is_strict {
        faults.append(&mut warnings);
    }

    let mut lines: Vec<_> = faults.iter().map(|fault| format!("fault: {}\n", escaped(fault))).collect();
    lines.extend(warnings.iter().map(|warning| format!("warning: {}\n", escaped(warning))));
    lines.push(format!(
        "checked {}, {}\n",
        counted(machines, "machine", "machines"),
        counted(faults.len(), "fault", "faults")
    ));

    // The empty lists keep the shape that `check` prints for the file of a single module.
    let file = json!({
        "file": dir.to_string_lossy(), "faults": faults, "warnings": warnings, "unknown": [], "needs": [],
    });
    let value = json!({"ok": faults.is_empty(), "files": [file], "machines": machines, "missing": missing});
    print(out, is_json, &value, &lines.concat());
    Ok(if faults.is_empty() { Exit::Success } else { Exit::Failure })
}

pub(super) async fn render(args: &RenderArgs, out: &mut Out) -> CommandResult {
    let site = OfflineSite::read(&args.dir, args.jinja).await?;
    let known = site.desired.declared.machines(ALL);
    if !known.contains(&args.node) {
        let similar = hint(near(&args.node, known.iter().map(String::as_str)));
        return Err(MeshError::refused(format!(
            "{} declares no machine {}{similar}",
            args.dir.display(),
            args.node
        )));
    }

    let mut preview = site.preview().await;
    preview.narrow(std::slice::from_ref(&args.node));
    let found = site.review(&preview);
    let machine = preview.machine(&args.node);
    warn(&found.warnings);

    // Raw content is only given if there is no fault, while the listing is printed before the faults.
    if let Some(path) = &args.path {
        found.warnings_unless_faulty()?;
        out.bytes(content_of(&machine, path)?);
    } else if let Some(directory) = &args.out {
        found.warnings_unless_faulty()?;
        let count = write_files(&machine, directory)?;
        out.text(&format!("wrote {} into {}\n", counted(count, "file", "files"), directory.display()));
    } else {
        let value = json!({
            "machine": args.node, "files": files_json(&machine),
            "faults": found.faults, "warnings": found.warnings, "missing": found.missing,
        });
        print(out, args.json, &value, &files_text(&machine));
        found.warnings_unless_faulty()?;
    }
    Ok(Exit::Success)
}

fn content_of<'m>(machine: &'m MachinePreview<'_>, path: &str) -> Result<&'m [u8], MeshError> {
    let Some(file) = machine.files.get(path).filter(|file| file.write.has_content()) else {
        let similar = hint(near(path, machine.files.keys().copied()));
        return Err(MeshError::refused(format!("no module of this machine has the file {path}{similar}")));
    };
    file.content().ok_or_else(|| {
        MeshError::refused(format!(
            "{path} can only be rendered on the machine itself: the warnings give the reason"
        ))
    })
}

/// Writes the files that can be rendered, and returns their number. They stay inside the directory, because
/// the paths of a plan have no `..`, and an empty directory has no link that leads out of it.
fn write_files(machine: &MachinePreview<'_>, directory: &Path) -> Result<usize, MeshError> {
    fs::create_dir_all(directory).map_err(MeshError::write(directory))?;
    if directory.read_dir().map_err(MeshError::read(directory))?.next().is_some() {
        return Err(MeshError::refused(format!(
            "{} is not empty: choose another directory",
            directory.display()
        )));
    }

    let mut count = 0;
    for (path, file) in &machine.files {
        let Some(content) = file.content() else { continue };
        let path = directory.join(path.trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap_or(directory)).map_err(MeshError::write(&path))?;
        fs::write(&path, content).map_err(MeshError::write(&path))?;
        count += 1;
    }

    // Links come last, so that no file is written through one.
    let links = machine.files.iter().filter_map(|(path, file)| Some((path, file.write.link_target()?)));
    // In reverse order, a link that is declared below another one finds a directory, and makes that one fail.
    for (path, target) in links.rev() {
        let path = directory.join(path.trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap_or(directory)).map_err(MeshError::write(&path))?;
        std::os::unix::fs::symlink(target, &path).map_err(MeshError::write(&path))?;
        count += 1;
    }
    Ok(count)
}

fn files_json(machine: &MachinePreview<'_>) -> Value {
    let files = machine.files.iter().map(|(path, file)| {
        let dummy_values: Vec<_> = file.text.iter().flat_map(|text| &text.dummy_values).collect();
        json!({
            "path": path, "module": file.module, "owner_at_runtime": file.write.as_str(),
            "owner": file.attributes.owner, "group": file.attributes.group, "mode": file.attributes.mode,
            "content": file.as_text(), "stand_ins": dummy_values, "exact": file.is_exact(),
            "waits": machine.is_blocked(file.module), "target": file.write.link_target(),
        })
    });
    files.collect()
}

fn files_text(machine: &MachinePreview<'_>) -> String {
    let files = machine.files.iter().map(|(path, file)| {
        let doubt =
            if file.is_exact() || !file.write.has_content() { "" } else { ", depends on unknown values" };
        let heading = escaped(&format!("==> {path} ({}, {}{doubt}) <==", file.module, file.write.as_str()));
        match (file.as_text(), file.content()) {
            (Some(text), _) => format!("{heading}\n{}", printable(text)),
            (None, Some(bytes)) => {
                format!("{heading}\n(binary, {})\n", counted(bytes.len(), "byte", "bytes"))
            }
            (None, None) if let Some(target) = file.write.link_target() => {
                format!("{heading}\n-> {}", printable(target))
            }
            (None, None) if !file.write.has_content() => format!("{heading}\n"),
            (None, None) => format!("{heading}\n(not rendered)\n"),
        }
    });
    files.collect::<Vec<_>>().join("\n")
}
