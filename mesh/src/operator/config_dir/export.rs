//! Writes a declaration as a directory that reads back as exactly the same.
//!
//! This is the command `export`, the reverse of `apply`. Groups, assignments and short values go into `mesh.yaml`,
//! and other values into `files`. Each distinct plan gets a directory in `modules` with its templates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use quartermaster_common::config::yaml::{YamlValue, parse};
use quartermaster_mesh_proto::esc;
use quartermaster_mesh_proto::join::NamePattern;
use quartermaster_mesh_proto::message::decode;
use quartermaster_mesh_proto::plan::{Plan, Reference};
use quartermaster_mesh_proto::value::{Json, shown};
use quartermaster_mesh_render::archive::{self, Templates};
use quartermaster_mesh_render::check::mistakes::sign_of_jinja;
use quartermaster_mesh_render::offline::{MODULE, is_editor_file};
use quartermaster_mesh_render::yaml_value::read_value;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Map, Value};

use super::{ARCHIVE, FILE, MODULES, TEMPLATES};
use crate::broker::BrokerConnection;
use crate::broker::fetch::Fetcher;
use crate::control::state::{DeclaredState, ModuleSetting, read_plan};
use crate::error::MeshError;
use crate::operator::bundle;

/// Longer values get a file of their own.
const MAX_INLINE: usize = 200;

/// Lines of YAML by target and module.
type Section = BTreeMap<String, BTreeMap<String, Vec<String>>>;

/// The contents of the directory's files, by their paths in it.
#[derive(Default)]
struct Export {
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// The directories in `modules`, by module and plan.
    directories: BTreeMap<(String, String), String>,
}

/// Returns the files of the directory. The archives of the templates come from the broker.
pub(crate) async fn export(
    connection: &BrokerConnection,
    declared: &DeclaredState,
    secrets: &BTreeSet<String>,
) -> Result<BTreeMap<PathBuf, Vec<u8>>, MeshError> {
    let mut export = Export::default();
    let mut assignments = Section::new();
    let mut inline_values = Section::new();
    let mut value_files = Section::new();

    for (setting @ ModuleSetting { module, config }, values) in &declared.values {
        for (target, text) in values {
            let (section, lines) = match config {
                None => (&mut assignments, export.add_assignment(connection, declared, module, text).await?),
                Some(name) if is_inline(text) => {
                    (&mut inline_values, vec![format!("{}: {}", yaml_text(name), shown(text))])
                }
                Some(name) => {
                    let entry = export.add_value_file(setting, target, text);
                    (&mut value_files, vec![format!("{}: {entry}", yaml_text(name))])
                }
            };
            section.entry(target.clone()).or_default().entry(module.clone()).or_default().extend(lines);
        }
    }

    let mut lines = vec!["# See `quartermaster-mesh diff DIR` and `apply`.".to_owned()];
    lines.extend(group_lines(declared));
    lines.extend(section_lines("assignments", &assignments));
    lines.extend(section_lines("values", &inline_values));
    lines.extend(section_lines("value_files", &value_files));
    if !secrets.is_empty() {
        lines.push("secrets:".to_owned());
        lines.extend(secrets.iter().map(|name| format!("  - {}", yaml_text(name))));
    }

    export.files.insert(FILE.into(), (lines.join("\n") + "\n").into_bytes());
    Ok(export.files)
}

fn group_lines(declared: &DeclaredState) -> Vec<String> {
    let mut lines = vec!["groups:".to_owned()];
    for (name, group) in declared.ordered_groups() {
        lines.push(format!("  {}:", yaml_text(name.trim_start_matches('@'))));
        if group.priority != 0 {
            lines.push(format!("    priority: {}", group.priority));
        }

        lines.push("    machines:".to_owned());
        for pattern in NamePattern::covering(&group.machines) {
            lines.push(format!("      - {}", yaml_text(&pattern)));
        }
    }
    lines
}

fn section_lines(name: &str, section: &Section) -> Vec<String> {
    if section.is_empty() {
        return Vec::new();
    }

    let mut lines = vec![format!("{name}:")];
    for (target, modules) in section {
        lines.push(format!("  {}:", yaml_text(target)));
        for (module, inner) in modules {
            lines.push(format!("    {}:", yaml_text(module)));
            lines.extend(inner.iter().map(|line| format!("      {line}")));
        }
    }
    lines
}

/// Whether a value goes into `mesh.yaml` itself. It must read back from there as the same stored text.
fn is_inline(stored: &str) -> bool {
    // Marks record the YAML types of scalars such as `no`. A file of its own would lose them.
    let has_marks = Json::read(stored).is_some_and(|json| !json.marks().is_empty());
    (has_marks || stored.len() <= MAX_INLINE) && read_value(&shown(stored)).as_deref() == Some(stored)
}

/// A text in YAML, with quotes if it needs them.
fn yaml_text(text: &str) -> String {
    let quoted = Json::string(text).get().to_owned();
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte))
        && parse(text)
            .ok()
            .and_then(|document| document.root)
            .is_some_and(|root| matches!(root.value, YamlValue::Text(_)));
    if is_plain { text.to_owned() } else { quoted }
}

impl Export {
    /// Adds a file for a value, and returns the entry for `value_files`. A string is written as plain text if
    /// it reads back the same, and anything else as JSON.
    fn add_value_file(&mut self, setting: &ModuleSetting, target: &str, json: &str) -> String {
        // `esc` writes special characters as `=XX`. A slash must not make a directory, and `@` may stay
        // readable.
        let part = |name: &str| esc(name).replace('/', "=2F").replace("=40", "@");
        let path = format!("files/{}/{}/{}", part(target), part(&setting.module), part(setting.name()));

        // A byte order mark would be lost when the file is read.
        let text = decode::<String>(json.as_bytes())
            .ok()
            .filter(|text| Json::string(text).get() == json && !text.contains(['\u{feff}', '\0']));
        let entry = if text.is_some() {
            yaml_text(&path)
        } else {
            format!("{{json: {}}}", Json::string(&path).get())
        };

        self.files.insert(path.into(), text.unwrap_or_else(|| format!("{json}\n")).into_bytes());
        entry
    }

    /// Writes the directory of a plan if it is new, and returns the options of its assignment.
    async fn add_assignment(
        &mut self,
        connection: &BrokerConnection,
        declared: &DeclaredState,
        module: &str,
        text: &str,
    ) -> Result<Vec<String>, MeshError> {
        let Some(plan) = read_plan(text) else { return Ok(vec!["plan: false".to_owned()]) };
        let assignment_fields: BTreeMap<String, Box<RawValue>> = decode(text.as_bytes())?;
        let mut fields: BTreeMap<String, Box<RawValue>> =
            decode(assignment_fields.get("provisioning").map_or("", |plan| plan.get()).as_bytes())?;

        let mut options = Vec::new();
        // Placement values, such as ports and directories, go into `mesh.yaml`, so that assignments which
        // differ only in them share a directory.
        let placement = fields.get("placement").map(|placement| placement.get().to_owned());
        if let Some(placement) = placement
            && is_inline(&placement)
        {
            fields.remove("placement");
            if placement != "{}" {
                options.push(format!("placement: {placement}"));
            }
        }

        let identity = (module.to_owned(), serde_json::to_string(&fields).unwrap_or_default());
        if !self.directories.contains_key(&identity) {
            let name = self.free_directory_name(declared, module);
            self.add_module_directory(connection, &Path::new(MODULES).join(&name), &plan, fields).await?;
            self.directories.insert(identity.clone(), name);
        }

        if let Some(name) = self.directories.get(&identity)
            && name != module
        {
            options.push(format!("from: {}", yaml_text(name)));
        }
        Ok(options)
    }

    /// Returns the module's name, or else the first of `NAME-2`, `NAME-3`, … that nothing else needs.
    fn free_directory_name(&self, declared: &DeclaredState, module: &str) -> String {
        let is_free = |name: &String| {
            let is_other_module =
                name != module && declared.values.keys().any(|setting| setting.module == *name);
            let is_taken = self.directories.values().any(|taken| taken == name);
            !is_other_module && !is_taken && name != "." && name != ".."
        };

        let numbered = (2..=u32::MAX).map(|number| format!("{module}-{number}"));
        std::iter::once(module.to_owned()).chain(numbered).find(is_free).unwrap_or_default()
    }

    async fn add_module_directory(
        &mut self,
        connection: &BrokerConnection,
        dir: &Path,
        plan: &Plan,
        mut fields: BTreeMap<String, Box<RawValue>>,
    ) -> Result<(), MeshError> {
        let mut unpacked = None;
        // Templates from elsewhere than the broker are not copied: the plan keeps their address.
        if let reference @ Reference::NatsObject { .. } = &plan.templates.reference {
            let fetched = Fetcher::new(Some(connection.clone())).fetch(reference).await;
            let bytes = fetched
                .map_err(|source| MeshError::Templates { reference: reference.to_string(), source })?;

            // The archive is only unpacked if `apply` would pack the same bytes, so that it keeps its digest.
            unpacked = archive::read(&bytes).ok();
            if let Some(templates) = &unpacked
                && !templates.keys().any(|name| is_editor_file(name))
                && bundle(templates).is_ok_and(|packed| packed == bytes)
            {
                fields.remove("templates");
                self.files.extend(
                    templates
                        .iter()
                        .map(|(name, content)| (dir.join(TEMPLATES).join(name), content.to_vec())),
                );
            } else {
                self.files.insert(dir.join(ARCHIVE), bytes);
            }
        }

        for list in ["files", "items"] {
            fields
                .entry(list.to_owned())
                .and_modify(|entries| add_default_engine(entries, unpacked.as_ref()));
        }

        let lines: Vec<_> = fields.iter().map(|(name, value)| json_field(name, value)).collect();
        let text = format!("{{\n{}\n}}\n", lines.join(",\n"));
        self.files.insert(dir.join(MODULE), text.into_bytes());
        Ok(())
    }
}

/// A stored plan doesn't name the default engine, but a module's file must if its template looks like Jinja.
fn add_default_engine(entries: &mut Box<RawValue>, templates: Option<&Templates>) {
    let Ok(mut list) = serde_json::from_str::<Vec<Map<String, Value>>>(entries.get()) else { return };
    for entry in &mut list {
        let template = entry.get("template").and_then(Value::as_str);
        if template.and_then(|name| sign_of_jinja(name, templates)).is_some() {
            entry.insert("engine".to_owned(), "placeholders".into());
        }
    }

    if let Ok(named) = to_raw_value(&list) {
        *entries = named;
    }
}

/// Formats a field of a module's file. Placement values keep their text, because templates get them as they
/// are written; the rest is indented.
fn json_field(name: &str, value: &RawValue) -> String {
    let text = match serde_json::from_str::<Value>(value.get()) {
        Ok(parsed) if name != "placement" => format!("{parsed:#}").replace('\n', "\n  "),
        _ => value.get().to_owned(),
    };
    format!("  \"{name}\": {text}")
}
